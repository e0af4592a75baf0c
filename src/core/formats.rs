//! The formats of keys, values and headers.
//!
//! - `convert` produces those of Kafka Connect's converters.
//! - `serializer` encodes keys and values as `avro`, with the cached `schemas` that their `subject`
//!   names.
//! - They share the scanner in `json`.

pub mod avro;
pub(super) mod bytes;
pub(super) mod calendar;
pub mod canonical_json;
pub mod convert;
pub(super) mod json;
pub mod schemas;
pub(super) mod serializer;
pub mod subject;
