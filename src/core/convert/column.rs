//! Maps PostgreSQL column types to Debezium's types.

use super::format::{Decimals, Precision};
use postgres_types::{Kind as TypeKind, Type};

/// A column, as described by the pgoutput Relation message and the system catalogs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Column {
    pub name: String,
    /// The type's OID. For a domain, this and `type_modifier` describe the base type.
    pub type_oid: u32,
    pub type_modifier: i32,
    /// Whether the column is nullable.
    pub optional: bool,
    /// The column's DEFAULT, as `pg_get_expr` prints it. Debezium publishes the default in place of
    /// NULL, and includes it in schemas. With `None`, NULL stays NULL.
    /// [`Format::Text`](super::Format::Text) ignores this field.
    pub default: Option<String>,
    /// The labels of an enum type, in sort order.
    pub labels: Vec<String>,
    /// How `numeric` values are represented (Debezium's `decimal.handling.mode`).
    pub decimals: Decimals,
}

/// The Debezium type of a scalar value or an array element.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ScalarType<'a> {
    /// A string in PostgreSQL's text output format, with the name of its Kafka Connect schema if it
    /// has one.
    Text(Option<&'static str>),
    Enum(&'a [String]),
    Bytes,
    Int16,
    Int32,
    Int64,
    Float32,
    Float64,
    Boolean,
    /// A `numeric` without a declared scale, so each value carries its own scale.
    Numeric,
    /// A `numeric` that is written as a string, with its declared scale if it has one.
    DecimalString(Option<u32>),
    Decimal {
        /// The declared precision, or `None` for `money`.
        precision: Option<u32>,
        scale: u32,
    },
    Date,
    /// A `time`. As for the timestamp types, the number is the count of fractional second digits.
    Time(u32),
    TimeTz,
    Timestamp(u32),
    TimestampTz(u32),
    Interval,
    Bit,
    Bits(u32),
}

/// The Debezium type of a column: a scalar, or an array of scalars.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ColumnType<'a> {
    pub kind: ScalarType<'a>,
    pub array: bool,
}

impl Column {
    pub(super) fn column_type(&self) -> ColumnType<'_> {
        let ty = Type::from_oid(self.type_oid);
        let element = ty.as_ref().and_then(|ty| match ty.kind() {
            TypeKind::Array(element) => Some(element.oid()),
            _ => None,
        });
        let kind = self.scalar_type(element.unwrap_or(self.type_oid));
        ColumnType {
            kind,
            array: element.is_some(),
        }
    }

    /// Maps a type OID from `pg_type.dat` to its Debezium type. Extension types, and types that
    /// Debezium does not know (`name`, `pg_lsn`, `box`), map to text.
    fn scalar_type(&self, oid: u32) -> ScalarType<'_> {
        match oid {
            16 => ScalarType::Boolean,
            17 => ScalarType::Bytes,
            20 | 26 => ScalarType::Int64, // int8, oid
            21 => ScalarType::Int16,
            23 => ScalarType::Int32,
            700 => ScalarType::Float32,
            701 => ScalarType::Float64,
            790 => ScalarType::Decimal {
                precision: None,
                scale: 2,
            }, // money
            1082 => ScalarType::Date,
            1083 => ScalarType::Time(self.fractional_digits()),
            1114 => ScalarType::Timestamp(self.fractional_digits()),
            1184 => ScalarType::TimestampTz(self.fractional_digits()),
            1186 => ScalarType::Interval,
            1266 => ScalarType::TimeTz,
            1560 | 1562 => match self.type_modifier {
                1 => ScalarType::Bit,
                length => ScalarType::Bits(u32::try_from(length).unwrap_or(i32::MAX as u32)),
            },
            1700 => match self.decimals {
                Decimals::Precise => self.numeric(),
                Decimals::String => match self.numeric() {
                    ScalarType::Decimal { scale, .. } => ScalarType::DecimalString(Some(scale)),
                    _ => ScalarType::DecimalString(None),
                },
                Decimals::Double => ScalarType::Float64,
            },
            114 | 3802 => ScalarType::Text(Some("io.debezium.data.Json")),
            142 => ScalarType::Text(Some("io.debezium.data.Xml")),
            2950 => ScalarType::Text(Some("io.debezium.data.Uuid")),
            3614 => ScalarType::Text(Some("io.debezium.data.Tsvector")),
            _ if !self.labels.is_empty() => ScalarType::Enum(&self.labels),
            _ => ScalarType::Text(None),
        }
    }

    fn fractional_digits(&self) -> u32 {
        u32::try_from(self.type_modifier).unwrap_or(6)
    }

    /// Decodes the type modifier of a `numeric`, like `numeric_typmod_precision()` and `_scale()`
    /// in PostgreSQL's `numeric.c`.
    fn numeric(&self) -> ScalarType<'_> {
        let Ok(modifier) = u32::try_from(self.type_modifier - 4) else {
            return ScalarType::Numeric;
        };
        // The scale is a signed 11-bit field. A negative scale means no digits after the decimal
        // point.
        let scale = (modifier & 0x7ff) as i32;
        let scale = (scale ^ 1024) - 1024;
        ScalarType::Decimal {
            precision: Some(modifier >> 16),
            scale: u32::try_from(scale).unwrap_or(0),
        }
    }

    /// Returns whether the type is `jsonb`, whose objects never have duplicate keys.
    pub(super) fn is_jsonb(&self) -> bool {
        self.type_oid == 3802
    }

    /// Returns whether Debezium represents the column as a Java string, which
    /// `table.expand.json.payload` requires.
    pub(super) fn is_string(&self) -> bool {
        let ColumnType { kind, array } = self.column_type();
        !array
            && matches!(
                kind,
                ScalarType::Text(_)
                    | ScalarType::Enum(_)
                    | ScalarType::DecimalString(_)
                    | ScalarType::TimeTz
                    | ScalarType::TimestampTz(_)
            )
    }
}

/// The representation of a date, time or timestamp without time zone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TimeEncoding {
    /// Milliseconds, or days for a `date`.
    Milliseconds,
    Microseconds,
    Nanoseconds,
    Iso,
    /// Milliseconds in a `java.util.Date`, which some converters format as text.
    Java,
}

impl ScalarType<'_> {
    pub(super) fn time_encoding(self, precision: Precision) -> TimeEncoding {
        let by_digits = |digits| {
            if digits <= 3 {
                TimeEncoding::Milliseconds
            } else {
                TimeEncoding::Microseconds
            }
        };
        match (precision, self) {
            (Precision::Connect, _) => TimeEncoding::Java,
            (Precision::Isostring, _) => TimeEncoding::Iso,
            (_, ScalarType::Date) => TimeEncoding::Milliseconds,
            (Precision::Microseconds, _) => TimeEncoding::Microseconds,
            (Precision::Nanoseconds, _) => TimeEncoding::Nanoseconds,
            (Precision::AdaptiveTimeMicroseconds, ScalarType::Time(_)) => {
                TimeEncoding::Microseconds
            }
            (_, ScalarType::Time(digits) | ScalarType::Timestamp(digits)) => by_digits(digits),
            _ => TimeEncoding::Microseconds,
        }
    }
}
