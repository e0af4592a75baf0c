//! What a value can be written as.

use crate::core::quote;

/// Debezium's `time.precision.mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Precision {
    /// Milliseconds for columns of up to three digits, else microseconds; dates are days.
    #[default]
    Adaptive,
    /// The same, but a `time` is always microseconds.
    AdaptiveTimeMicroseconds,
    /// Connect's own types: milliseconds.
    Connect,
    Isostring,
    Microseconds,
    Nanoseconds,
}

/// Debezium's `decimal.handling.mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Decimals {
    #[default]
    Precise,
    String,
    Double,
}

/// Debezium's `table.json.payload.null.behavior`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Nulls {
    /// A member that is null is left out.
    #[default]
    Ignore,
    OptionalBytes,
}

/// Debezium's `table.json.payload.empty.array.behavior`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum EmptyArrays {
    /// A member that is an empty array is left out.
    #[default]
    Ignore,
    OptionalString,
}

/// How a value is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Form {
    /// As PostgreSQL prints it; `bytea`: its raw bytes, whatever `bytea_output` says.
    #[default]
    Text,
    /// `SimpleHeaderConverter`, the default for headers.
    Connect(Precision),
    /// `StringConverter`: Java's `toString()`. Of a `bytea` it writes only the length.
    Java(Precision),
    /// The converters for whole numbers: the bytes of a `smallint`, `integer` or `bigint`, the highest first.
    Integer,
    /// `JsonConverter`, with `schemas.enable` or without.
    Json { schema: bool, precision: Precision },
    /// `table.expand.json.payload`, then `JsonConverter`. A column that holds no JSON object stays as with
    /// [`Form::Json`], and so does an object with an array of mixed types (`[1, 2.5]`, `[null]`, `[[], [1]]`).
    ///
    /// What is lost or changed, as with Debezium: members that are null or empty arrays, unless asked for; the text
    /// of numbers with a fraction or an exponent (`5.00` becomes `5.0`, and digits beyond a double's are lost); all but the last
    /// of members with one name; what follows the object. Objects in an array all get the members of all, with
    /// nulls; of an object inside of them only the members that the largest one has remain. (Debezium chooses any one,
    /// and the order of the members, anew in each process.)
    ///
    /// Debezium's task fails at arrays, at whole numbers beyond 64 bits, and at objects in an array of which one member has two
    /// types (`[{"price": 5}, {"price": 5.5}]`): those are errors.
    Expanded { schema: bool, precision: Precision, nulls: Nulls, empty_arrays: EmptyArrays },
    /// The same with `StringConverter`: `Struct{id=1,lines=[Struct{qty=2}]}`. What would fail stays as it is.
    ExpandedJava { precision: Precision, nulls: Nulls, empty_arrays: EmptyArrays },
}

/// What came of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Written {
    /// There is no value at all.
    Null,
    /// The given bytes are the value.
    AsIs,
    /// It was appended.
    Appended,
}

/// What a column with a number counts from 1970 on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Unit {
    #[default]
    Milliseconds,
    Microseconds,
}

/// Why a value has no such form.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConvertError(pub(super) String);

impl ConvertError {
    pub(super) fn new(reason: impl Into<String>) -> Self {
        ConvertError(quote::text(&reason.into()).into_owned())
    }

    /// With the name of the column.
    pub(super) fn of(self, column: &str) -> Self {
        ConvertError(format!("column {column:?} {}", self.0))
    }
}

/// A value in a message about it: its beginning.
pub(super) fn shown(value: &[u8]) -> String {
    const MOST: usize = 60;
    let text = String::from_utf8_lossy(&value[..value.len().min(MOST)]);
    format!("{text:?}{}", if value.len() > MOST { " …" } else { "" })
}
