//! What a column is to Debezium, by its type.

use super::form::{Decimals, Precision};
use postgres_types::{Kind as TypeKind, Type};

/// A column, as the Relation message and the catalogs describe it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Column {
    pub name: String,
    /// Of a domain: its base type, like the modifier.
    pub type_oid: u32,
    pub type_modifier: i32,
    /// It may be NULL.
    pub optional: bool,
    /// Its DEFAULT, as `pg_get_expr` prints it: Debezium publishes that for a NULL, and names it in schemas.
    /// `None`: a NULL stays one. [`Form::Text`](super::Form::Text) does not look at it.
    pub default: Option<String>,
    /// Of an enum: its labels, in their order.
    pub labels: Vec<String>,
    /// What a `numeric` is to Debezium.
    pub decimals: Decimals,
}

/// What a value is, one element of an array too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind<'a> {
    /// Text as PostgreSQL prints it, with the name of its schema.
    Text(Option<&'static str>),
    Enum(&'a [String]),
    Bytes,
    Int16,
    Int32,
    Int64,
    Float32,
    Float64,
    Boolean,
    /// `numeric` without a scale: each value brings its own.
    Numeric,
    /// The same, or one with this scale, as a string.
    Digits(Option<u32>),
    Decimal {
        /// `money` has none.
        precision: Option<u32>,
        scale: u32,
    },
    Date,
    /// With its digits after the second, and so on.
    Time(u32),
    TimeTz,
    Timestamp(u32),
    TimestampTz(u32),
    Interval,
    Bit,
    Bits(u32),
}

/// What a column is: one value, or an array of them.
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

    /// The OIDs are those of `pg_type.dat`. Types that Debezium does not know (`name`, `pg_lsn`, `box`), or that only an
    /// extension brings, are text.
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

    /// `numeric_typmod_precision()` and `_scale()` of PostgreSQL's `numeric.c`.
    fn numeric(&self) -> Kind<'_> {
        let Ok(modifier) = u32::try_from(self.type_modifier - 4) else { return Kind::Numeric };
        // Eleven bits with a sign; a negative scale has no digits after the point.
        let scale = (modifier & 0x7ff) as i32;
        let scale = (scale ^ 1024) - 1024;
        Kind::Decimal { precision: Some(modifier >> 16), scale: u32::try_from(scale).unwrap_or(0) }
    }

    /// Is it JSON by its type, in which PostgreSQL leaves no name twice?
    pub(super) fn is_jsonb(&self) -> bool {
        self.type_oid == 3802
    }

    /// Can it hold JSON for `table.expand.json.payload`? Debezium asks for a Java string.
    pub(super) fn is_string(&self) -> bool {
        let Shape { kind, array } = self.shape();
        !array
            && matches!(
                kind,
                Kind::Text(_) | Kind::Enum(_) | Kind::Digits(_) | Kind::TimeTz | Kind::TimestampTz(_)
            )
    }
}

/// How a date or time without a zone is told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Measure {
    /// Days for a date.
    Milliseconds,
    Microseconds,
    Nanoseconds,
    Iso,
    /// Milliseconds in a `java.util.Date`, which some converters print.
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
