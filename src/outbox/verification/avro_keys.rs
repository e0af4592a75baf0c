//! Compares Avro keys under the schema id of the record that was found.
//!
//! A row's identity contains its key as the current schema encodes it. The records whose keys have
//! another schema are joined with the rows by topic and event id instead. Each row's key is then
//! encoded with the record's schema, and a record that matches is given the row's identity.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytemuck::{Pod, Zeroable};
use rdkafka::message::{BorrowedMessage, Message as _};

use super::fingerprint::{Fingerprint, RecordHasher};
use super::names::{NameRef, Payloads};
use super::record_entry::RecordEntry;
use super::sorter::{Entry, Sorter};
use crate::config::Config;
use crate::core::router::{Partitioner, Record};
use crate::core::schemas::InputKind;
use crate::error::Result;
use crate::outbox::record_schemas::{RecordSchemas, key_encodings, key_schema_id};
use crate::outbox::records::{RecordHeader, headers_of};
use crate::output::note;

const NOTES_MAX: usize = 10;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
#[repr(C)]
struct KeyedRow {
    /// The hash of the topic and the event id.
    event: u64,
    identity: u64,
    name: NameRef,
    /// The index in [`AvroKeyRows::kinds`].
    kind: u64,
}

impl Entry for KeyedRow {
    fn first_field(&self) -> u64 {
        self.event
    }
}

/// A record whose key might have another schema than that of its row.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
#[repr(C)]
struct KeyedRecord {
    /// The hash of the topic and the event id.
    event: u64,
    /// Whether the registry has the key's schema, and the key is valid under it.
    is_readable: u32,
    schema_id: u32,
    /// The hash of the key.
    key: u64,
    entry: RecordEntry,
}

impl Entry for KeyedRecord {
    fn first_field(&self) -> u64 {
        self.event
    }
}

struct TopicKeys {
    /// The ids of the schemas with which the identities of the rows were computed.
    schema_ids: BTreeSet<u32>,
    /// The partition counts that the partitioner might have used.
    partition_counts: RangeInclusive<i32>,
    partitioners: Vec<Partitioner>,
}

/// The scanned rows whose keys are encoded as Avro.
pub(super) struct AvroKeyRows {
    rows: Sorter<KeyedRow>,
    kinds: Vec<InputKind>,
    topics: HashMap<String, TopicKeys>,
}

impl Default for AvroKeyRows {
    fn default() -> Self {
        AvroKeyRows {
            rows: Sorter::small(),
            kinds: Vec::new(),
            topics: HashMap::new(),
        }
    }
}

impl AvroKeyRows {
    pub(super) fn add_topic(
        &mut self,
        name: &str,
        partitions: i32,
        config: &Config,
        earlier: &[Partitioner],
    ) {
        let fewest = if earlier.is_empty() { partitions } else { 1 };
        self.topics.entry(name.to_owned()).or_insert(TopicKeys {
            schema_ids: BTreeSet::new(),
            partition_counts: fewest..=partitions,
            partitioners: [earlier, &[config.kafka.partitioner]].concat(),
        });
    }

    /// Adds a row whose topic has been added. `record` has the key in the row's current schema.
    pub(super) fn add(
        &mut self,
        hasher: &RecordHasher,
        record: &Record<'_>,
        kind: InputKind,
        identity: u64,
        name: NameRef,
    ) -> Result<()> {
        if let Some(topic) = self.topics.get_mut(record.topic) {
            topic.schema_ids.extend(key_schema_id(record.key));
        }
        if self.kinds.last() != Some(&kind) {
            self.kinds.push(kind);
        }
        self.rows.push(KeyedRow {
            event: event_hash(hasher, record.topic, record.headers.iter().copied()),
            identity,
            name,
            kind: self.kinds.len() as u64 - 1,
        })
    }
}

fn event_hash<'a>(
    hasher: &RecordHasher,
    topic: &str,
    headers: impl Iterator<Item = RecordHeader<'a>>,
) -> u64 {
    hasher.fingerprint(topic, None, None, headers).0.identity
}

/// Finds the rows of the records whose keys have another schema.
///
/// Call `set_rows`, then `add` for each record, and then `finish`. The last two block.
pub(super) struct AvroKeyMatcher {
    schemas: RecordSchemas,
    hasher: Arc<RecordHasher>,
    rows: AvroKeyRows,
    /// The `event` of every row, if the rows fit in memory.
    wanted: Option<HashSet<u64>>,
    records: Sorter<KeyedRecord>,
}

impl AvroKeyMatcher {
    pub(super) fn new(config: &Config, hasher: &Arc<RecordHasher>) -> Self {
        AvroKeyMatcher {
            schemas: RecordSchemas::new(config),
            hasher: Arc::clone(hasher),
            rows: AvroKeyRows::default(),
            wanted: None,
            records: Sorter::small(),
        }
    }

    pub(super) fn set_rows(&mut self, rows: AvroKeyRows) {
        let few = rows.rows.in_memory();
        self.wanted = few.map(|rows| rows.iter().map(|row| row.event).collect());
        self.rows = rows;
    }

    /// Keeps a record if some row of its topic has another key schema or encoding. `entry` describes the record.
    pub(super) fn add(&mut self, message: &BorrowedMessage<'_>, entry: RecordEntry) -> Result<()> {
        let key = message.key().unwrap_or_default();
        let Some(schema_id) = key_schema_id(key) else {
            return Ok(());
        };
        let topic = self.rows.topics.get(message.topic());
        let Some(topic) = topic.filter(|topic| !topic.schema_ids.is_empty()) else {
            return Ok(());
        };
        if topic.schema_ids.iter().all(|id| *id == schema_id)
            && !(self.schemas.get(schema_id)?.iter()).any(|schema| schema.is_bytes())
        {
            return Ok(());
        }
        let event = event_hash(&self.hasher, message.topic(), headers_of(message));
        if (self.wanted.as_ref()).is_some_and(|wanted| !wanted.contains(&event)) {
            return Ok(());
        }
        let has_placed = |by: &Partitioner| {
            let mut counts = topic.partition_counts.clone();
            counts.any(|count| by.partition(key, count) == entry.partition)
        };
        let key_match = if topic.partitioners.iter().any(has_placed) {
            RecordEntry::OTHER_KEY_SCHEMA
        } else {
            entry.key_match
        };
        self.records.push(KeyedRecord {
            event,
            is_readable: self.schemas.is_readable(schema_id, key)?.into(),
            schema_id,
            key: self.hasher.hash(key),
            entry: RecordEntry { key_match, ..entry },
        })
    }

    /// Adds each kept record to `entries` under the identity of its row. If a record can belong to
    /// several rows, or its key is unreadable, those rows get an [`RecordEntry::UNCERTAIN_KEY`] entry.
    pub(super) fn finish(
        mut self,
        names: &Payloads,
        entries: &mut Sorter<RecordEntry>,
    ) -> Result<()> {
        if self.records.in_memory().is_some_and(<[_]>::is_empty) {
            return Ok(());
        }
        let mut rows = self.rows.rows.into_sorted()?;
        let mut records = self.records.into_sorted()?;
        let mut same_rows: Vec<KeyedRow> = Vec::new();
        let mut noted = BTreeSet::new();
        let mut last_event = None;
        // Each pass takes the records with one event id and one schema, or all of them that are unreadable.
        let group = |record: &KeyedRecord| {
            let schema_id = (record.is_readable != 0).then_some(record.schema_id);
            (record.event, schema_id)
        };
        while let Some((event, schema_id)) = records.peek().map(group) {
            if last_event.replace(event) != Some(event) {
                same_rows.clear();
                while let Some(row) = rows.pop_if(|row| row.event <= event)? {
                    same_rows.extend((row.event == event).then_some(row));
                }
            }
            let schema = match schema_id {
                Some(id) => Some((self.schemas.get(id)?, id)),
                None => None,
            };
            // Without a schema, every row is a candidate for every record.
            let mut identities: HashMap<Option<u64>, BTreeSet<u64>> = HashMap::new();
            for row in &same_rows {
                let Some((schemas, id)) = &schema else {
                    identities.entry(None).or_default().insert(row.identity);
                    continue;
                };
                let (kind, text) = (self.rows.kinds[row.kind as usize], names.key(row.name)?);
                for encoded in key_encodings(kind, &text, schemas, *id) {
                    let key = Some(self.hasher.hash(&encoded[..]));
                    identities.entry(key).or_default().insert(row.identity);
                }
            }
            while let Some(record) = records.pop_if(|record| group(record) == (event, schema_id))? {
                let mut entry = record.entry;
                let own = entry.fingerprint.identity;
                if (same_rows.binary_search_by_key(&own, |row| row.identity)).is_ok() {
                    continue;
                }
                let key = schema.as_ref().map(|_| record.key);
                let mut candidates = identities.get(&key).into_iter().flatten();
                if let (Some(_), Some(only), None) = (key, candidates.next(), candidates.next()) {
                    entry.fingerprint.identity = *only;
                    entries.push(entry)?;
                    continue;
                }
                for identity in identities.remove(&key).unwrap_or_default() {
                    if key.is_none() && noted.len() < NOTES_MAX && noted.insert(record.schema_id) {
                        note(&format!(
                            "a record's key has schema id {}, and cannot be read with the registry's schemas",
                            record.schema_id
                        ));
                    }
                    entries.push(RecordEntry {
                        fingerprint: Fingerprint {
                            identity,
                            ..Fingerprint::zeroed()
                        },
                        schema_id: 0,
                        key_match: RecordEntry::UNCERTAIN_KEY,
                        ..entry
                    })?;
                }
            }
        }
        Ok(())
    }
}
