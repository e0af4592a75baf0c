//! Reads the Avro records of a topic under the schemas with which they were written, so that a newer
//! version of a subject does not make them look different from their rows.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use tokio::runtime::Handle;

use crate::config::Config;
use crate::core::avro::{AvroSchema, schema_id};
use crate::core::convert::{self, Column, Format, Written};
use crate::core::schemas::{AvroInput, InputKind, decode_key};
use crate::error::{Error, Result};
use crate::registry::RegistryErrorKind;
use crate::stored::schemas::SchemaFetcher;

/// The ids come from records, which any producer can have written.
const CACHE_MAX: usize = 4096;

/// Fetches schemas by their id. Its methods block, so they are for the threads that read topics.
pub(crate) struct RecordSchemas {
    fetcher: SchemaFetcher,
    runtime: Handle,
    known: HashMap<u32, Option<Arc<AvroSchema>>>,
    /// The schema id of a key that [`RecordSchemas::translate_key`] could not read.
    pub unreadable_key: Option<u32>,
}

impl RecordSchemas {
    pub(crate) fn new(config: &Config) -> Self {
        RecordSchemas {
            fetcher: SchemaFetcher::new(config),
            runtime: Handle::current(),
            known: HashMap::new(),
            unreadable_key: None,
        }
    }

    /// Returns `None` if the registry answers that no Avro schema has this id. An outage is an error.
    pub(crate) fn get(&mut self, id: u32) -> Result<Option<Arc<AvroSchema>>> {
        if let Some(known) = self.known.get(&id) {
            return Ok(known.clone());
        }
        let schema = match self.runtime.block_on(self.fetcher.registry()?.by_id(id)) {
            Ok(schema) => Some(schema),
            Err(e) => match e.kind {
                RegistryErrorKind::NotFound | RegistryErrorKind::Unusable => None,
                RegistryErrorKind::Unavailable | RegistryErrorKind::Denied => {
                    return Err(Error::transient(*e.diagnostic));
                }
            },
        };
        if self.known.len() >= CACHE_MAX {
            self.known.clear();
        }
        self.known.insert(id, schema.clone());
        Ok(schema)
    }

    /// Returns a record's key as each other schema in `current` encodes it.
    pub(crate) fn translate_key(
        &mut self,
        current: &KeySchemaIds,
        topic: &str,
        key: Option<&[u8]>,
    ) -> Result<Vec<Vec<u8>>> {
        let mut keys = Vec::new();
        let (Some(ids), Some(key)) = (current.0.get(topic), key) else {
            return Ok(keys);
        };
        let Some(own) = schema_id(key).filter(|own| ids.iter().any(|id| id != own)) else {
            return Ok(keys);
        };
        let decode =
            |schema: Arc<AvroSchema>| schema.decode(key).ok().zip(decode_key(&schema, key));
        let Some((json, text)) = self.get(own)?.and_then(decode) else {
            // No schema has id 0, with which a small integer key of another table begins.
            self.unreadable_key = self.unreadable_key.or(Some(own).filter(|own| *own != 0));
            return Ok(keys);
        };
        for &id in ids.iter().filter(|id| **id != own) {
            let mut encoded = Vec::new();
            let encode = |schema: Arc<AvroSchema>| {
                schema
                    .encode_json(id, json.as_bytes(), &mut encoded)
                    .is_ok()
                    || schema.encode_key(id, text.as_bytes(), &mut encoded).is_ok()
            };
            if self.get(id)?.is_some_and(encode) {
                keys.push(encoded);
            }
        }
        Ok(keys)
    }
}

/// The ids of the schemas with which the keys of stored rows are encoded now, by topic.
#[derive(Debug, Clone, Default)]
pub(crate) struct KeySchemaIds(HashMap<String, BTreeSet<u32>>);

impl KeySchemaIds {
    /// Adds the schema of a key that is encoded as Avro.
    pub(crate) fn add(&mut self, topic: &str, key: &[u8]) {
        let Some(id) = schema_id(key) else { return };
        if !self.0.get(topic).is_some_and(|ids| ids.contains(&id)) {
            self.0.entry(topic.to_owned()).or_default().insert(id);
        }
    }

    pub(crate) fn extend(&mut self, other: &KeySchemaIds) {
        for (topic, ids) in &other.0 {
            self.0.entry(topic.clone()).or_default().extend(ids);
        }
    }
}

/// Turns Avro keys back into the text of their column.
///
/// Decoding does not restore that text exactly, so the keys of interest are encoded and compared instead.
#[derive(Clone)]
pub(crate) struct KeyTexts {
    column: Column,
    texts: BTreeSet<Vec<u8>>,
    /// The ids of the schemas with which `texts` have been encoded.
    schemas: BTreeSet<u32>,
    by_encoding: HashMap<Vec<u8>, Vec<u8>>,
}

impl KeyTexts {
    pub(crate) fn new<'a>(type_oid: u32, texts: impl IntoIterator<Item = &'a [u8]>) -> Self {
        KeyTexts {
            column: Column {
                type_oid,
                ..Column::default()
            },
            texts: texts.into_iter().map(<[u8]>::to_vec).collect(),
            schemas: BTreeSet::new(),
            by_encoding: HashMap::new(),
        }
    }

    /// Returns the text of a key of interest. Any other key is decoded, or else returned as it is.
    pub(crate) fn text_of(&mut self, schemas: &mut RecordSchemas, key: &[u8]) -> Result<Vec<u8>> {
        let Some(id) = schema_id(key) else {
            return Ok(key.to_vec());
        };
        let Some(schema) = schemas.get(id)? else {
            return Ok(key.to_vec());
        };
        if self.schemas.insert(id) {
            for text in &self.texts {
                let (mut raw, mut encoded) = (Vec::new(), Vec::new());
                let written = convert::write(Format::Text, &self.column, Some(text), &mut raw);
                let input = AvroInput {
                    bytes: if written == Ok(Written::Appended) {
                        &raw
                    } else {
                        text
                    },
                    kind: InputKind::of_type(self.column.type_oid),
                    is_key: true,
                };
                if input.encode(&schema, id, &mut encoded).is_ok() {
                    self.by_encoding.insert(encoded, text.clone());
                }
            }
        }
        let known = self.by_encoding.get(key).cloned();
        let text = known.or_else(|| decode_key(&schema, key).map(String::into_bytes));
        Ok(text.unwrap_or_else(|| key.to_vec()))
    }
}
