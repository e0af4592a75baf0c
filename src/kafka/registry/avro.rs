//! Parses the text of an Avro schema, and compiles it for the core's encoder.
//!
//! `parser` reads only what affects the encoding. Registries hold schemas that break the
//! specification in other ways, such as in their names, and consumers read those.

mod parser;

#[cfg(test)]
mod property_tests;
#[cfg(test)]
mod tests;

use crate::core::avro::AvroSchema;
use crate::core::{Diagnostic, quote};

/// The maximum size of a schema together with its references.
pub(crate) const MAX_SCHEMA_BYTES: usize = 4 << 20;

/// Compiles a schema. Each of `references` is a description for messages, and the text of a schema.
pub fn compile(schema: &str, references: &[(String, String)]) -> Result<AvroSchema, Diagnostic> {
    let references = references.iter().map(|(name, text)| (&**name, &**text));
    let texts = Vec::from_iter(references.chain([("the schema itself", schema)]));
    let compile = || {
        if texts.iter().map(|(_, text)| text.len()).sum::<usize>() > MAX_SCHEMA_BYTES {
            return Err(format!("it exceeds {} MiB", MAX_SCHEMA_BYTES >> 20));
        }
        AvroSchema::new(parser::parse(&texts)?)
    };
    compile().map_err(|why| {
        // The error can quote a large part of the schema.
        let why: String = why.chars().take(1000).collect();
        Diagnostic::new("the Avro schema is invalid").with_detail(quote::text(&why))
    })
}
