//! The output formats of column values, and their options.

use crate::core::text::quote;

/// Debezium's `time.precision.mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[cfg_attr(
    feature = "worker",
    derive(serde::Deserialize),
    serde(rename_all = "snake_case")
)]
pub enum Precision {
    /// Milliseconds for columns with up to three fractional digits, and microseconds otherwise.
    /// Dates are days since 1970.
    #[default]
    Adaptive,
    /// Like `Adaptive`, except that a `time` is always in microseconds.
    AdaptiveTimeMicroseconds,
    /// Kafka Connect's built-in logical types, which have millisecond precision.
    Connect,
    Isostring,
    Microseconds,
    Nanoseconds,
}

/// Debezium's `decimal.handling.mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[cfg_attr(
    feature = "worker",
    derive(serde::Deserialize),
    serde(rename_all = "snake_case")
)]
pub enum Decimals {
    #[default]
    Precise,
    String,
    Double,
}

/// Debezium's `table.json.payload.null.behavior`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Nulls {
    /// Omits object members whose value is null.
    #[default]
    Ignore,
    OptionalBytes,
}

/// Debezium's `table.json.payload.empty.array.behavior`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum EmptyArrays {
    /// Omits object members whose value is an empty array.
    #[default]
    Ignore,
    OptionalString,
}

/// The format in which a column value is written to a record's key, value or header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Format {
    /// PostgreSQL's text output. A `bytea` is written as raw bytes, regardless of `bytea_output`.
    #[default]
    Text,
    /// The output of `SimpleHeaderConverter`, Kafka Connect's default for headers.
    Connect(Precision),
    /// The output of `StringConverter`, which calls Java's `toString()`. For a `bytea`, that
    /// contains only the length.
    Java(Precision),
    /// The output of Kafka Connect's integer converters: a `smallint`, `integer` or `bigint` in
    /// big-endian bytes.
    Integer,
    /// The output of `JsonConverter`. `schema` corresponds to `schemas.enable`.
    Json { schema: bool, precision: Precision },
    /// The output of `JsonConverter` with `table.expand.json.payload`. A value that is not a JSON
    /// object is written as with [`Format::Json`], and so is an object with an array of mixed types
    /// (`[1, 2.5]`, `[null]`, `[[], [1]]`, `[{"price": 5}, {"price": 5.5}]`) or with an integer
    /// beyond 64 bits.
    ///
    /// As with Debezium, expansion drops null and empty-array members (unless configured
    /// otherwise), all but the last value of a duplicate key, and any text after the object.
    /// Numbers with a fraction or an exponent become doubles, so `5.00` becomes `5.0` and excess
    /// digits are lost. Objects in an array are padded with nulls to have the same members, and an
    /// object nested in them keeps only the members of its largest instance. (Debezium picks the
    /// instance and the member order arbitrarily in each process.)
    ///
    /// It is an error if the output would have more than 1000 levels, or would exceed four times
    /// the payload's size by 32 MiB.
    Expanded {
        schema: bool,
        precision: Precision,
        nulls: Nulls,
        empty_arrays: EmptyArrays,
    },
    /// The output of `StringConverter` with `table.expand.json.payload`, such as
    /// `Struct{id=1,lines=[Struct{qty=2}]}`. A payload that cannot be expanded is written
    /// unchanged.
    ExpandedJava {
        precision: Precision,
        nulls: Nulls,
        empty_arrays: EmptyArrays,
    },
}

impl Format {
    pub(super) fn precision(self) -> Precision {
        match self {
            Format::Text | Format::Integer => Precision::default(),
            Format::Connect(precision)
            | Format::Java(precision)
            | Format::Json { precision, .. }
            | Format::Expanded { precision, .. }
            | Format::ExpandedJava { precision, .. } => precision,
        }
    }

    /// Returns whether a format of `JsonConverter` includes the schema, or `None` for other formats.
    pub(in crate::core) fn json_schema(self) -> Option<bool> {
        match self {
            Format::Json { schema, .. } | Format::Expanded { schema, .. } => Some(schema),
            _ => None,
        }
    }
}

/// The result of writing a value, which says where the caller finds the output bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Written {
    /// The output is null.
    Null,
    /// The output equals the input, so nothing was appended.
    AsIs,
    /// The output was appended to the buffer.
    Appended,
}

/// The unit of a numeric timestamp column, which counts from the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[cfg_attr(feature = "worker", derive(serde::Deserialize))]
pub enum Unit {
    #[default]
    #[cfg_attr(feature = "worker", serde(rename = "ms"))]
    Milliseconds,
    #[cfg_attr(feature = "worker", serde(rename = "us"))]
    Microseconds,
}

/// The reason why a value cannot be written in the requested format.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConvertError(pub(super) String);

pub(super) type Result<T = (), E = ConvertError> = std::result::Result<T, E>;

impl ConvertError {
    pub(super) fn new(reason: impl Into<String>) -> Self {
        ConvertError(quote::text(&reason.into()).into_owned())
    }

    /// Returns the error for a value that is not `expected`, such as "a valid number". Messages reach
    /// logs and HTTP responses, so they never contain a value.
    pub(super) fn invalid(expected: &str) -> Self {
        ConvertError::new(format!("does not contain {expected}"))
    }

    /// Prefixes the message with the column's name.
    pub(super) fn in_column(self, column: &str) -> Self {
        ConvertError(format!("column {column:?} {}", self.0))
    }
}
