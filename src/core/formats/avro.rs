//! Encodes plain JSON as Avro in Confluent's wire format, and decodes it again. A record is a zero
//! byte, the schema id as four big-endian bytes, and the datum in the binary encoding of the Avro
//! specification. `docs/configuration.md` states how JSON maps to each Avro type.
//!
//! - `types` describes a schema, `node` adds lookup tables to it, and `schema` is the interface.
//! - `encode` writes records, arrays, maps and unions in one pass over the text. `scalar` writes the
//!   other types, with `number`, `time` and `binary`.
//! - `decode` reads a datum. `failure` says why a value does not fit, and `limits` bounds the work.
//! - `ambiguity` finds the branches of unions that can be confused.
//!
//! `apache-avro` does not serve: it needs a value tree, and takes the first branch of a union that
//! fits, so the bytes would differ.

mod ambiguity;
mod binary;
mod decode;
mod encode;
mod failure;
mod limits;
mod node;
mod number;
mod scalar;
mod schema;
mod time;
mod types;

pub use limits::{MAX_BYTES, MAX_DEPTH};
pub use schema::{AvroSchema, schema_id};
pub use types::{AvroField, AvroType, Resolution};
