//! Reads the Avro records of a topic under the schemas with which they were written, so that a newer
//! version of a subject does not make them look different from their rows.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use tokio::runtime::Handle;

use crate::config::Config;
use crate::core::avro::{AvroSchema, schema_id};
use crate::core::schemas::{InputKind, decode_key, encode_column_key};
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
}

impl RecordSchemas {
    pub(crate) fn new(config: &Config) -> Self {
        RecordSchemas {
            fetcher: SchemaFetcher::new(config),
            runtime: Handle::current(),
            known: HashMap::new(),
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

    /// Returns whether the registry has the schema with this id, and `key` is valid under it.
    pub(crate) fn is_readable(&mut self, id: u32, key: &[u8]) -> Result<bool> {
        let schema = self.get(id)?;
        Ok(schema.is_some_and(|schema| schema.decode(key).is_ok()))
    }
}

/// Returns the schema id of a record's key. No schema has id 0, with which a small integer key begins.
pub(crate) fn key_schema_id(key: &[u8]) -> Option<u32> {
    schema_id(key).filter(|id| *id != 0)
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
        let mut keys = KeyTexts::default();
        texts.into_iter().for_each(|text| keys.insert(kind, text));
        keys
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
            && let Some(schema) = schemas.get(id)?
        {
            self.schemas.insert(id);
            for (kind, text) in &self.texts {
                if let Some(encoded) = encode_column_key(*kind, text, &schema, id) {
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
        let schema = match key_schema_id(key) {
            Some(id) => schemas.get(id)?,
            None => None,
        };
        let text = schema.and_then(|schema| decode_key(&schema, key));
        Ok(text.map_or_else(|| key.to_vec(), String::into_bytes))
    }
}
