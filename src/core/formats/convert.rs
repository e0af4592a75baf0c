//! Converts column values to record bytes, identical to the output of Debezium's PostgreSQL
//! connector and outbox event router with Kafka Connect's converters. The code does no I/O, and
//! does not copy a value that is published unchanged.
//!
//! - `format` defines the output formats. `write` writes one value, or several in an envelope.
//! - `headers` reads headers from JSON or Java properties. `time` parses and formats dates
//!   and times.
//! - `column`, `value`, `schema` and `default` implement Debezium's mapping of each column type.
//! - `document` parses JSON as Jackson does, `inference` finds its schema, and `expand` implements
//!   `table.expand.json.payload`.
//! - `object` reads the members of a JSON object. `properties` parses Java properties.
//! - `number` formats numbers as Java does. `text` parses PostgreSQL's arrays and `bytea`.
//!
//! `tests/golden/connect*` contains Debezium's actual output for every type and format.

mod column;
mod default;
mod document;
mod expand;
mod format;
mod headers;
mod inference;
mod number;
mod object;
mod properties;
mod schema;
mod text;
mod time;
pub mod unexpanded;
mod value;
mod write;

#[cfg(test)]
mod tests;

pub use column::Column;
pub use format::{ConvertError, Decimals, EmptyArrays, Format, Nulls, Precision, Unit, Written};
pub use headers::{span_context, spread};
pub use time::{Rfc3339, time_ms};
pub use write::{is_blank, write, write_envelope};

pub(in crate::core) use headers::{base64_header, spread_base64};
pub(in crate::core) use object::{JsonObject, JsonValue};
#[cfg(feature = "worker")]
pub(crate) use properties::{MalformedEscape, parse_properties};
pub(in crate::core) use text::{base64, bytea};
#[cfg(feature = "worker")]
pub(crate) use write::write_key;
pub(in crate::core) use write::{Converter, ENVELOPE_PAYLOAD};
