//! Maps PostgreSQL column types to Debezium's types.

use super::format::{Decimals, Precision};
use postgres_types::{Kind, Type};

/// A column, as described by the pgoutput Relation message and the system catalogs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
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
    /// A string in PostgreSQL's text output format, with the name of its Kafka Connect schema in
    /// package `io.debezium.data` if it has one.
    Text(Option<&'static str>),
    Enum(&'a [String]),
    Bytes,
    /// An integer of this many bits.
    Int(usize),
    Float32,
    Float64,
    Boolean,
    /// A `numeric` without a declared scale, so each value carries its own scale.
    Numeric,
    /// A `numeric` that is written as a string, with its declared scale if it has one.
    DecimalString(Option<u32>),
    /// A `numeric` with its declared precision and scale, or `money`, which has no precision.
    Decimal(Option<u32>, u32),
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
        let (oid, array) = match Type::from_oid(self.type_oid).as_ref().map(Type::kind) {
            Some(Kind::Array(element)) => (element.oid(), true),
            _ => (self.type_oid, false),
        };
        ColumnType {
            kind: self.scalar_type(oid),
            array,
        }
    }

    /// Maps a type OID from `pg_type.dat` to its Debezium type. Extension types, and types that
    /// Debezium does not know (`name`, `pg_lsn`, `box`), map to text.
    fn scalar_type(&self, oid: u32) -> ScalarType<'_> {
        let modifier = u32::try_from(self.type_modifier);
        let fractional_digits = modifier.unwrap_or(6);
        match oid {
            16 => ScalarType::Boolean,
            17 => ScalarType::Bytes,
            20 | 26 => ScalarType::Int(64), // int8, oid
            21 => ScalarType::Int(16),
            23 => ScalarType::Int(32),
            700 => ScalarType::Float32,
            701 => ScalarType::Float64,
            790 => ScalarType::Decimal(None, 2), // money
            1082 => ScalarType::Date,
            1083 => ScalarType::Time(fractional_digits),
            1114 => ScalarType::Timestamp(fractional_digits),
            1184 => ScalarType::TimestampTz(fractional_digits),
            1186 => ScalarType::Interval,
            1266 => ScalarType::TimeTz,
            1560 | 1562 if modifier == Ok(1) => ScalarType::Bit,
            1560 | 1562 => ScalarType::Bits(modifier.unwrap_or(i32::MAX as u32)),
            1700 => self.numeric(),
            114 | 3802 => ScalarType::Text(Some("Json")),
            142 => ScalarType::Text(Some("Xml")),
            2950 => ScalarType::Text(Some("Uuid")),
            3614 => ScalarType::Text(Some("Tsvector")),
            _ if !self.labels.is_empty() => ScalarType::Enum(&self.labels),
            _ => ScalarType::Text(None),
        }
    }

    /// Decodes the type modifier of a `numeric`, like `numeric_typmod_precision()` and `_scale()`
    /// in PostgreSQL's `numeric.c`.
    fn numeric(&self) -> ScalarType<'_> {
        let modifier = u32::try_from(self.type_modifier - 4).ok();
        // The scale is a signed 11-bit field. A negative scale means no digits after the decimal
        // point.
        let scale = |modifier: u32| {
            if modifier & 0x400 == 0 {
                modifier & 0x3ff
            } else {
                0
            }
        };
        match (self.decimals, modifier) {
            (Decimals::Precise, Some(modifier)) => {
                ScalarType::Decimal(Some(modifier >> 16), scale(modifier))
            }
            (Decimals::Precise, None) => ScalarType::Numeric,
            (Decimals::String, _) => ScalarType::DecimalString(modifier.map(scale)),
            (Decimals::Double, _) => ScalarType::Float64,
        }
    }
}

impl ColumnType<'_> {
    /// Returns whether Debezium represents the column as a Java string, which
    /// `table.expand.json.payload` requires.
    pub(super) fn is_string(self) -> bool {
        use ScalarType::{DecimalString, Enum, Text, TimeTz, TimestampTz};
        !self.array
            && matches!(
                self.kind,
                Text(_) | Enum(_) | DecimalString(_) | TimeTz | TimestampTz(_)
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
        match (precision, self) {
            (Precision::Connect, _) => TimeEncoding::Java,
            (Precision::Isostring, _) => TimeEncoding::Iso,
            (_, ScalarType::Date) => TimeEncoding::Milliseconds,
            (Precision::Nanoseconds, _) => TimeEncoding::Nanoseconds,
            (Precision::Adaptive, ScalarType::Time(..=3))
            | (
                Precision::Adaptive | Precision::AdaptiveTimeMicroseconds,
                ScalarType::Timestamp(..=3),
            ) => TimeEncoding::Milliseconds,
            _ => TimeEncoding::Microseconds,
        }
    }
}
