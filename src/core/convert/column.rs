//! Maps PostgreSQL column types to Debezium's types.

use super::form::{Decimals, Precision};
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
pub(super) enum Kind<'a> {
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
    Digits(Option<u32>),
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
pub(super) struct Shape<'a> {
    pub kind: Kind<'a>,
    pub array: bool,
}

impl Column {
    pub(super) fn shape(&self) -> Shape<'_> {
        let ty = Type::from_oid(self.type_oid);
        let element = ty.as_ref().and_then(|ty| match ty.kind() {
            TypeKind::Array(element) => Some(element.oid()),
            _ => None,
        });
        let kind = self.kind(element.unwrap_or(self.type_oid));
        Shape { kind, array: element.is_some() }
    }

    /// Maps a type OID from `pg_type.dat` to its Debezium type. Extension types, and types that
    /// Debezium does not know (`name`, `pg_lsn`, `box`), map to text.
    fn kind(&self, oid: u32) -> Kind<'_> {
        match oid {
            16 => Kind::Boolean,
            17 => Kind::Bytes,
            20 | 26 => Kind::Int64, // int8, oid
            21 => Kind::Int16,
            23 => Kind::Int32,
            700 => Kind::Float32,
            701 => Kind::Float64,
            790 => Kind::Decimal { precision: None, scale: 2 }, // money
            1082 => Kind::Date,
            1083 => Kind::Time(self.digits()),
            1114 => Kind::Timestamp(self.digits()),
            1184 => Kind::TimestampTz(self.digits()),
            1186 => Kind::Interval,
            1266 => Kind::TimeTz,
            1560 | 1562 => match self.type_modifier {
                1 => Kind::Bit,
                length => Kind::Bits(u32::try_from(length).unwrap_or(i32::MAX as u32)),
            },
            1700 => match self.decimals {
                Decimals::Precise => self.numeric(),
                Decimals::String => match self.numeric() {
                    Kind::Decimal { scale, .. } => Kind::Digits(Some(scale)),
                    _ => Kind::Digits(None),
                },
                Decimals::Double => Kind::Float64,
            },
            114 | 3802 => Kind::Text(Some("io.debezium.data.Json")),
            142 => Kind::Text(Some("io.debezium.data.Xml")),
            2950 => Kind::Text(Some("io.debezium.data.Uuid")),
            3614 => Kind::Text(Some("io.debezium.data.Tsvector")),
            _ if !self.labels.is_empty() => Kind::Enum(&self.labels),
            _ => Kind::Text(None),
        }
    }

    fn digits(&self) -> u32 {
        u32::try_from(self.type_modifier).unwrap_or(6)
    }

    /// Decodes the type modifier of a `numeric`, like `numeric_typmod_precision()` and `_scale()`
    /// in PostgreSQL's `numeric.c`.
    fn numeric(&self) -> Kind<'_> {
        let Ok(modifier) = u32::try_from(self.type_modifier - 4) else { return Kind::Numeric };
        // The scale is a signed 11-bit field. A negative scale means no digits after the decimal
        // point.
        let scale = (modifier & 0x7ff) as i32;
        let scale = (scale ^ 1024) - 1024;
        Kind::Decimal { precision: Some(modifier >> 16), scale: u32::try_from(scale).unwrap_or(0) }
    }

    /// Returns whether the type is `jsonb`, whose objects never have duplicate keys.
    pub(super) fn is_jsonb(&self) -> bool {
        self.type_oid == 3802
    }

    /// Returns whether Debezium represents the column as a Java string, which
    /// `table.expand.json.payload` requires.
    pub(super) fn is_string(&self) -> bool {
        let Shape { kind, array } = self.shape();
        !array
            && matches!(
                kind,
                Kind::Text(_) | Kind::Enum(_) | Kind::Digits(_) | Kind::TimeTz | Kind::TimestampTz(_)
            )
    }
}

/// The representation of a date, time or timestamp without time zone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Measure {
    /// Milliseconds, or days for a `date`.
    Milliseconds,
    Microseconds,
    Nanoseconds,
    Iso,
    /// Milliseconds in a `java.util.Date`, which some converters format as text.
    Java,
}

impl Kind<'_> {
    pub(super) fn measure(self, precision: Precision) -> Measure {
        let by_digits = |digits| if digits <= 3 { Measure::Milliseconds } else { Measure::Microseconds };
        match (precision, self) {
            (Precision::Connect, _) => Measure::Java,
            (Precision::Isostring, _) => Measure::Iso,
            (_, Kind::Date) => Measure::Milliseconds,
            (Precision::Microseconds, _) => Measure::Microseconds,
            (Precision::Nanoseconds, _) => Measure::Nanoseconds,
            (Precision::AdaptiveTimeMicroseconds, Kind::Time(_)) => Measure::Microseconds,
            (_, Kind::Time(digits) | Kind::Timestamp(digits)) => by_digits(digits),
            _ => Measure::Microseconds,
        }
    }
}
