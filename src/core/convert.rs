//! One value of a row to the bytes of a record, as Kafka Connect's converters write what Debezium's PostgreSQL
//! connector and outbox event router made of it. Pure; nothing is copied for a value that goes out as it came.
//!
//! - `form`: what can be asked for. `write`: one value, or several in an envelope.
//! - `headers`: headers out of a JSON object or of Java properties. `time`: the record's time out of a column.
//! - `column`, `value`, `schema`, `default`: what Debezium makes of a column by its type.
//! - `document`, `expand`: JSON as Jackson reads it, and what becomes of it with `table.expand.json.payload`.
//! - `text`, `digits`, `array`: how Java writes strings and numbers, and PostgreSQL arrays.
//!
//! `tests/golden/connect*` holds what the real Debezium published for every type and form.

mod array;
mod column;
mod default;
mod digits;
mod document;
mod expand;
mod form;
mod headers;
mod schema;
mod text;
mod time;
#[doc(hidden)]
pub mod unexpanded;
mod value;
mod write;

#[cfg(test)]
mod tests;

pub use column::Column;
pub use form::{ConvertError, Decimals, EmptyArrays, Form, Nulls, Precision, Unit, Written};
pub use headers::{span_context, spread};
pub use time::time_ms;
pub use write::{is_blank, write, write_envelope};
pub(super) use write::{write_payload, write_payload_envelope};
