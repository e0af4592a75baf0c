//! The Avro schemas that the router has been given. It requests a schema that it lacks, as it does
//! a topic.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::sync::Arc;

use crate::core::formats::avro::{self, AvroSchema};
use crate::core::formats::convert::{JsonValue, bytea};
use crate::core::mapping::outbox_event::BYTEA_OID;
use crate::core::text::quote;
use crate::core::wal::event_position::Lsn;

/// The maximum number of cached schemas. Subjects can come from row data, so their number has no limit.
const CACHE_MAX: usize = 4096;

/// Identifies a schema as the configuration and an event choose it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SchemaName {
    pub subject: String,
    /// `None` stands for the latest version.
    pub version: Option<u32>,
    pub is_key: bool,
    /// Whether `payload_record` chooses the branch of a union at the root.
    pub is_record_named: bool,
}

impl SchemaName {
    /// Returns whether a new version of the subject replaces the schema. A key stays with its first
    /// version, because the schema id is part of the bytes that determine the partition.
    pub fn follows_latest(&self) -> bool {
        self.version.is_none() && !self.is_key
    }

    /// Names the part of a record that the schema is for.
    pub fn part(&self) -> &'static str {
        if self.is_key { "key" } else { "payload" }
    }
}

/// Asks the router's caller to fetch a schema from the registry, even if it was fetched before.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SchemaRequest {
    pub name: SchemaName,
    /// The commit LSN of the event that waits.
    pub commit_lsn: Lsn,
}

/// The schema that a key or a payload does not fit.
#[derive(Debug, Clone)]
pub struct UnfitSchema {
    pub name: SchemaName,
    pub id: u32,
}

/// One version of a subject.
#[derive(Debug, Clone)]
pub struct SchemaVersion {
    pub id: u32,
    pub version: u32,
    pub avro: Arc<AvroSchema>,
}

#[derive(Debug, Clone)]
pub(in crate::core) struct CachedSchema {
    pub name: SchemaName,
    pub schema: SchemaVersion,
    /// The transactions up to this commit LSN had ended before the schema was fetched, so their
    /// events were not written for a newer one.
    pub current_until: Lsn,
}

/// A bounded cache of schemas. When it is full, the subject that was added first is removed.
#[derive(Debug, Clone, Default)]
pub struct SchemaCache {
    by_subject: HashMap<Vec<u8>, Vec<CachedSchema>>,
    subjects: VecDeque<Vec<u8>>,
}

impl SchemaCache {
    /// Adds or replaces a schema that was fetched after the transactions up to `current_until` had
    /// committed. Returns the schema that it replaces.
    pub fn add(
        &mut self,
        name: SchemaName,
        schema: SchemaVersion,
        current_until: Lsn,
    ) -> Option<SchemaVersion> {
        let subject = name.subject.as_bytes().to_vec();
        if !self.by_subject.contains_key(&subject) {
            if self.subjects.len() >= CACHE_MAX
                && let Some(oldest) = self.subjects.pop_front()
            {
                self.by_subject.remove(&oldest);
            }
            self.subjects.push_back(subject.clone());
        }
        let cached = self.by_subject.entry(subject).or_default();
        if let Some(known) = cached.iter_mut().find(|known| known.name == name) {
            known.current_until = known.current_until.max(current_until);
            return Some(std::mem::replace(&mut known.schema, schema));
        }
        cached.push(CachedSchema {
            name,
            schema,
            current_until,
        });
        None
    }

    /// Removes a schema, so that the next event that needs it requests it.
    pub fn remove(&mut self, name: &SchemaName) {
        if let Some(cached) = self.by_subject.get_mut(name.subject.as_bytes()) {
            cached.retain(|known| known.name != *name);
        }
    }

    pub(in crate::core) fn get(
        &self,
        subject: &[u8],
        version: Option<u32>,
        input: AvroInput<'_>,
    ) -> Option<&CachedSchema> {
        let wanted = (version, input.is_key, input.record.is_some());
        let mut cached = self.by_subject.get(subject)?.iter();
        cached.find(|CachedSchema { name, .. }| {
            (name.version, name.is_key, name.is_record_named) == wanted
        })
    }

    pub fn iter(&self) -> impl Iterator<Item = (&SchemaName, &SchemaVersion)> {
        let cached = self.by_subject.values().flatten();
        cached.map(|known| (&known.name, &known.schema))
    }

    /// Returns the schema with which a key or a value was encoded.
    pub fn schema_of(&self, encoded: &[u8], is_key: bool) -> Option<&SchemaVersion> {
        let id = avro::schema_id(encoded)?;
        let mut schemas = self.iter().filter(|(name, _)| name.is_key == is_key);
        Some(schemas.find(|(_, schema)| schema.id == id)?.1)
    }
}

/// The format of a key or a value before it is encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum InputKind {
    Json,
    /// The raw bytes of a `bytea`. They are read as text unless the schema takes bytes.
    Bytes,
    /// The output of a column of any other type.
    Text,
}

impl InputKind {
    pub fn of_type(oid: u32) -> Self {
        match oid {
            114 | 3802 => InputKind::Json, // json and jsonb, from `pg_type.dat`
            BYTEA_OID => InputKind::Bytes,
            _ => InputKind::Text,
        }
    }
}

/// A key or a value to encode.
#[derive(Debug, Clone, Copy)]
pub struct AvroInput<'a> {
    pub bytes: &'a [u8],
    pub kind: InputKind,
    pub is_key: bool,
    /// The name that `payload_record` gives.
    pub record: Option<&'a [u8]>,
}

impl AvroInput<'_> {
    /// Replaces `out` with the encoding, and returns the number of objects that fit several branches of
    /// a union. A schema that is just a string takes the text of a JSON document, as it does with Debezium.
    pub fn encode(self, schema: &AvroSchema, id: u32, out: &mut Vec<u8>) -> Result<u32, String> {
        if let Some(name) = self.record {
            return schema.encode_record(id, name, self.bytes, out);
        }
        match self.kind {
            InputKind::Json => match schema.encode_json(id, self.bytes, out) {
                Err(_) if schema.is_string() => {
                    schema.encode_text(id, self.bytes, self.is_key, out)
                }
                encoded => encoded,
            },
            InputKind::Bytes => schema.encode_bytes(id, self.bytes, self.is_key, out),
            InputKind::Text => schema.encode_text(id, self.bytes, self.is_key, out),
        }
    }
}

/// Encodes the text output of a key column as the worker does. Returns `None` if it does not fit.
pub fn encode_column_key(
    kind: InputKind,
    text: &[u8],
    schema: &AvroSchema,
    id: u32,
) -> Option<Vec<u8>> {
    let (mut raw, mut encoded) = (Vec::new(), Vec::new());
    let mut input = AvroInput {
        bytes: text,
        kind,
        is_key: true,
        record: None,
    };
    if kind == InputKind::Bytes {
        bytea(text, &mut raw);
        input.bytes = &raw;
    }
    input
        .encode(schema, id, &mut encoded)
        .ok()
        .and(Some(encoded))
}

/// Decodes an Avro key. A string loses its JSON quotes, so that it reads as it does in its column.
pub fn decode_key(schema: &AvroSchema, key: &[u8]) -> Option<String> {
    let json = schema.decode(key).ok()?;
    let text = JsonValue(json.as_bytes()).text().unwrap_or_default();
    String::from_utf8(text.into_owned()).ok()
}

impl fmt::Display for SchemaName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(version) = self.version {
            write!(f, "version {version} of ")?;
        }
        write!(f, "subject {}", quote::value(&self.subject))
    }
}
