//! Reads the Avro records of a topic under the schemas with which they were written, so that a newer
//! version of a subject does not make them look different from their rows.
//!
//! Schema ids are looked up in the contexts that the configured subjects name literally, so the
//! schemas of a context whose name comes from a placeholder cannot be found. A schema of `bytes` is
//! tried with and without its length prefix. If an id repeats with the same key, and the earlier
//! payload is the later one with that prefix, the earlier record can therefore pass for the later
//! event.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use tokio::runtime::Handle;

use crate::config::Config;
use crate::core::avro::{AvroSchema, schema_id};
use crate::core::schemas::{AvroInput, InputKind, decode_key, encode_column_key};
use crate::core::subject::context_of;
use crate::error::{Error, Result};
use crate::outbox::schemas::SchemaFetcher;
use crate::output::note;

/// The ids come from records, which any producer can have written.
const CACHE_MAX: usize = 4096;
const NOTES_MAX: usize = 10;

/// Fetches schemas by their id. Its methods block, so they are for the threads that read topics.
pub(crate) struct RecordSchemas {
    fetcher: SchemaFetcher,
    runtime: Handle,
    /// The schema contexts of the configured subjects.
    contexts: BTreeSet<String>,
    known: HashMap<u32, Arc<[Arc<AvroSchema>]>>,
    noted: BTreeSet<u32>,
}

impl RecordSchemas {
    pub(crate) fn new(config: &Config) -> Self {
        let choices = config
            .entries()
            .flat_map(|entry| [&entry.key_schema, &entry.payload_schema]);
        let subjects = choices.flatten().map(|choice| choice.subject.to_string());
        RecordSchemas {
            contexts: subjects.map(|text| context_of(&text).to_owned()).collect(),
            fetcher: SchemaFetcher::new(config),
            runtime: Handle::current(),
            known: HashMap::new(),
            noted: BTreeSet::new(),
        }
    }

    /// Returns the schemas with which a record that has this id might have been written: one for each
    /// context, and a schema of `bytes` with and without its length prefix. An outage is an error.
    pub(crate) fn get(&mut self, id: u32) -> Result<Arc<[Arc<AvroSchema>]>> {
        if let Some(known) = self.known.get(&id) {
            return Ok(known.clone());
        }
        let mut schemas = Vec::new();
        for context in &self.contexts {
            match self
                .runtime
                .block_on(self.fetcher.registry()?.by_id(id, context))
            {
                Ok(schema) if schema.is_bytes() => {
                    schemas.extend([Arc::new(schema.with_length_prefix()), schema]);
                }
                Ok(schema) => schemas.push(schema),
                Err(e) if e.is_gone() => {}
                Err(e) => return Err(Error::transient(*e.diagnostic)),
            }
        }
        if self.known.len() >= CACHE_MAX {
            self.known.clear();
        }
        Ok(self.known.entry(id).or_insert(schemas.into()).clone())
    }

    /// Prints a note about the schema of a record's key or value, for each of the first few ids.
    pub(crate) fn note_once(&mut self, part: &str, id: u32, problem: &str) {
        if self.noted.len() < NOTES_MAX && self.noted.insert(id) {
            note(&format!("a record's {part} has schema id {id}, {problem}"));
        }
    }

    /// Returns whether the registry has the schema with this id, and `key` is valid under it.
    pub(crate) fn is_readable(&mut self, id: u32, key: &[u8]) -> Result<bool> {
        let schemas = self.get(id)?;
        Ok(schemas.iter().any(|schema| schema.decode(key).is_ok()))
    }
}

/// Returns the schema id of a record's key. No schema has id 0, with which a small integer key begins.
pub(crate) fn key_schema_id(key: &[u8]) -> Option<u32> {
    schema_id(key).filter(|id| *id != 0)
}

/// Returns the keys that the text of a column becomes under the result of [`RecordSchemas::get`].
pub(crate) fn key_encodings(
    kind: InputKind,
    text: &[u8],
    schemas: &[Arc<AvroSchema>],
    id: u32,
) -> BTreeSet<Vec<u8>> {
    let encode = |schema: &Arc<AvroSchema>| encode_column_key(kind, text, schema, id);
    schemas.iter().filter_map(encode).collect()
}

/// Returns the values that a payload becomes under the result of [`RecordSchemas::get`]. `name` is
/// what `payload_record` gives.
pub(crate) fn value_encodings(
    kind: InputKind,
    payload: &[u8],
    name: &[u8],
    schemas: &[Arc<AvroSchema>],
    id: u32,
) -> impl Iterator<Item = Vec<u8>> {
    schemas.iter().filter_map(move |schema| {
        let input = AvroInput {
            bytes: payload,
            kind,
            is_key: false,
            // A schema from before `payload_record` was set need not have the record.
            record: schema.find_record(name).map(|_| name),
        };
        let mut encoded = Vec::new();
        input.encode(schema, id, &mut encoded).ok()?;
        Some(encoded)
    })
}

/// Turns Avro keys back into the text of their column.
///
/// Decoding does not restore that text exactly, so the keys of interest are encoded and compared
/// instead. Insert all of them before the first lookup.
#[derive(Clone, Default)]
pub(crate) struct KeyTexts {
    texts: BTreeSet<(InputKind, Vec<u8>)>,
    /// The ids of the schemas with which `texts` have been encoded.
    schemas: BTreeSet<u32>,
    by_encoding: HashMap<Vec<u8>, Vec<Vec<u8>>>,
}

impl KeyTexts {
    pub(crate) fn new<'a>(kind: InputKind, texts: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let texts = texts
            .into_iter()
            .map(|text| (kind, text.to_vec()))
            .collect();
        KeyTexts {
            texts,
            ..Self::default()
        }
    }

    pub(crate) fn insert(&mut self, kind: InputKind, text: &[u8]) {
        self.texts.insert((kind, text.to_vec()));
    }

    /// Returns the keys of interest that the schema of `key` encodes as `key`. There can be several,
    /// such as `1` and `1.0`.
    pub(crate) fn encoded_as(
        &mut self,
        schemas: &mut RecordSchemas,
        key: &[u8],
    ) -> Result<&[Vec<u8>]> {
        if let Some(id) = key_schema_id(key).filter(|id| !self.schemas.contains(id))
            && let schemas @ [_, ..] = &*schemas.get(id)?
        {
            self.schemas.insert(id);
            for (kind, text) in &self.texts {
                for encoded in key_encodings(*kind, text, schemas, id) {
                    let texts = self.by_encoding.entry(encoded).or_default();
                    texts.push(text.clone());
                }
            }
        }
        Ok(self.by_encoding.get(key).map_or(&[], Vec::as_slice))
    }

    /// Returns the text of a key of interest. Any other key is decoded, or else returned as it is.
    pub(crate) fn text_of(&mut self, schemas: &mut RecordSchemas, key: &[u8]) -> Result<Vec<u8>> {
        if let Some(text) = self.encoded_as(schemas, key)?.first() {
            return Ok(text.clone());
        }
        let schemas = key_schema_id(key).map(|id| schemas.get(id)).transpose()?;
        let text = (schemas.unwrap_or_default().iter()).find_map(|schema| decode_key(schema, key));
        Ok(text.map_or_else(|| key.to_vec(), String::into_bytes))
    }
}
