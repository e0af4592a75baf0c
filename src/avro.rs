//! Parses the text of an Avro schema with `apache-avro`, and compiles it for the core's encoder.
//!
//! - `document` combines a schema with its references, and `translate` lists its types.

mod document;
mod translate;

#[cfg(test)]
mod property_tests;
#[cfg(test)]
mod tests;

use crate::core::avro::AvroSchema;
use crate::core::{Diagnostic, quote};

/// The maximum size of a schema together with its references.
pub(crate) const MAX_SCHEMA_BYTES: usize = 4 << 20;

/// Compiles a schema. Each of `references` must follow the schemas that it refers to.
pub fn compile(schema: &str, references: &[String]) -> Result<AvroSchema, Diagnostic> {
    let compile = || {
        let texts = references.iter().map(String::as_str).chain([schema]);
        if texts.clone().map(str::len).sum::<usize>() > MAX_SCHEMA_BYTES {
            return Err(format!("it exceeds {} MiB", MAX_SCHEMA_BYTES >> 20));
        }
        let parsed = apache_avro::Schema::parse(document::combine(texts)?);
        let types = translate::types_of(&parsed.map_err(|e| e.to_string())?)?;
        AvroSchema::new(types).map_err(|e| e.to_string())
    };
    compile().map_err(|why| {
        // The parser's errors can quote a large part of the schema.
        let why: String = why.chars().take(300).collect();
        Diagnostic::new("the Avro schema is invalid").with_detail(quote::text(&why))
    })
}
