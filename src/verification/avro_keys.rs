//! Compares Avro keys under the schema id of the record that was found.
//!
//! A row's identity contains its key as the current schema encodes it. The records whose keys have
//! another schema are joined with the rows by topic and event id instead. Each row's key is then
//! encoded with the record's schema, and a record that matches is given the row's identity.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use bytemuck::{Pod, Zeroable};
use rdkafka::message::{BorrowedMessage, Message as _};

use super::fingerprint::{RecordEntry, RecordHasher};
use super::history::StreamHistory;
use super::names::{EventNames, NameRef};
use super::sorter::{SmallSorter, Sorter};
use crate::config::Config;
use crate::core::record::{Partitioner, Record};
use crate::core::schemas::{SchemaName, SchemaVersion};
use crate::error::Result;
use crate::kafka::workarounds::headers::headers_of;
use crate::outbox::record_schemas::{RecordSchemas, key_encodings, key_schema_id};
use crate::outbox::records::RecordBuilder;
use crate::outbox::schemas::{FetchError, SchemaFetcher};

/// Chooses the key schema with which a row is searched for. That is the current version, or else the
/// newest earlier one that the key fits: the event might have been published before the schema changed.
///
/// Call `start_row` for each row, `supply` when the builder needs a schema, and `try_earlier` when
/// the row is unpublishable.
#[derive(Default)]
pub(super) struct KeyVersions {
    current: HashMap<String, SchemaVersion>,
    /// `None` is a version that has been deleted.
    earlier: HashMap<(String, u32), Option<SchemaVersion>>,
    missing_subjects: HashSet<String>,
    /// How many versions before the current one the builder is given.
    steps: u32,
    /// Whether the builder has been given no schema since the last step.
    is_unsupplied: bool,
    /// Whether one of the subjects that were supplied might have had several versions or encodings.
    pub has_several: bool,
}

impl KeyVersions {
    pub(super) fn start_row(&mut self, builder: &mut RecordBuilder) {
        self.is_unsupplied = false;
        if std::mem::take(&mut self.steps) > 0 {
            builder.clear_schemas();
        }
    }

    /// Returns whether to build the row again, which then requests its schema.
    pub(super) fn try_earlier(&mut self, builder: &mut RecordBuilder) -> bool {
        if self.current.is_empty() || std::mem::replace(&mut self.is_unsupplied, true) {
            return false;
        }
        self.steps += 1;
        builder.clear_schemas();
        true
    }

    /// Returns `false` if no version is left to try. A missing subject is an error if a schema
    /// `is_required`: an event that is pending or was skipped need not have one.
    pub(super) async fn supply(
        &mut self,
        builder: &mut RecordBuilder,
        name: SchemaName,
        fetcher: &SchemaFetcher,
        is_required: bool,
    ) -> Result<bool> {
        let subject = &name.subject;
        // Returns `None` if the registry has no such version.
        let fetch = async |version| match fetcher.fetch_version(subject, version).await {
            Err(e) if e.is_gone() => Ok(None),
            fetched => fetched.map(Some).map_err(FetchError::into_error),
        };
        if !is_required && self.missing_subjects.contains(subject) {
            return Ok(false);
        }
        if !self.current.contains_key(subject) {
            let schema = match fetcher.fetch(&name).await {
                Err(e) if !is_required && e.is_gone() => {
                    self.missing_subjects.insert(subject.clone());
                    return Ok(false);
                }
                fetched => fetched.map_err(FetchError::into_error)?,
            };
            self.has_several = self.has_several
                || schema.version > 1
                || schema.avro.is_bytes()
                || fetch(None)
                    .await?
                    .is_none_or(|latest| latest.id != schema.id);
            self.current.insert(subject.clone(), schema);
        }
        let current = &self.current[subject];
        let mut schema = (self.steps == 0).then(|| current.clone());
        while schema.is_none() && self.steps < current.version {
            let key = (subject.clone(), current.version - self.steps);
            if !self.earlier.contains_key(&key) {
                self.earlier.insert(key.clone(), fetch(Some(key.1)).await?);
            }
            schema = self.earlier[&key].clone();
            self.steps += u32::from(schema.is_none());
        }
        let Some(schema) = schema else {
            return Ok(false);
        };
        builder.add_schema(name.clone(), schema);
        self.is_unsupplied = false;
        Ok(true)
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

/// The scanned rows whose keys are encoded as Avro.
#[derive(Default)]
pub(super) struct AvroKeyRows {
    /// The hash of each row's topic and event id, its identity, and its name.
    rows: SmallSorter<[u64; 3]>,
    /// The ids of the schemas with which the identities were computed, by the hash of the topic.
    schema_ids: HashMap<u64, BTreeSet<u32>>,
}

impl AvroKeyRows {
    /// Adds a row. `record` has the key in the row's current schema.
    pub(super) fn add(
        &mut self,
        hasher: &RecordHasher,
        record: &Record<'_>,
        identity: u64,
        name: NameRef,
    ) -> Result<()> {
        if let Some(id) = key_schema_id(record.key) {
            self.schema_ids
                .entry(hasher.hash(record.topic))
                .or_default()
                .insert(id);
        }
        let (event, _) =
            hasher.fingerprint(record.topic, None, None, record.headers.iter().copied());
        self.rows.push([event.identity, identity, name])
    }
}

/// Finds the rows of the records whose keys have another schema.
///
/// Call `set_rows`, then `add` for each record, and then `finish`. The last two block.
pub(super) struct AvroKeyMatcher {
    schemas: RecordSchemas,
    hasher: RecordHasher,
    history: Arc<StreamHistory>,
    partitioner: Partitioner,
    rows: AvroKeyRows,
    /// The hash of the topic and the event id of every row, if the rows fit in memory.
    wanted: Option<HashSet<u64>>,
    records: SmallSorter<KeyedRecord>,
}

impl AvroKeyMatcher {
    pub(super) fn new(config: &Config, hasher: RecordHasher, history: Arc<StreamHistory>) -> Self {
        AvroKeyMatcher {
            schemas: RecordSchemas::new(config),
            hasher,
            history,
            partitioner: config.kafka.partitioner,
            rows: AvroKeyRows::default(),
            wanted: None,
            records: Sorter::default(),
        }
    }

    pub(super) fn set_rows(&mut self, rows: AvroKeyRows) {
        self.wanted = rows
            .rows
            .in_memory()
            .map(|rows| rows.iter().map(|&[event, ..]| event).collect());
        self.rows = rows;
    }

    /// Keeps a record if some row of its topic has another key schema or encoding. `entry` describes the record.
    pub(super) fn add(
        &mut self,
        message: &BorrowedMessage<'_>,
        mut entry: RecordEntry,
    ) -> Result<()> {
        let key = message.key().unwrap_or_default();
        let Some(schema_id) = key_schema_id(key) else {
            return Ok(());
        };
        let topic = message.topic();
        let Some(ids) = self.rows.schema_ids.get(&self.hasher.hash(topic)) else {
            return Ok(());
        };
        if ids.iter().eq([&schema_id])
            && !self
                .schemas
                .get(schema_id)?
                .iter()
                .any(|schema| schema.is_bytes())
        {
            return Ok(());
        }
        let event = self
            .hasher
            .fingerprint(topic, None, None, headers_of(message))
            .0
            .identity;
        if self
            .wanted
            .as_ref()
            .is_some_and(|wanted| !wanted.contains(&event))
        {
            return Ok(());
        }
        let earlier = &self.history.earlier_partitioners;
        let most = self.history.partition_count(topic);
        let fewest = if earlier.is_empty() { most } else { 1 };
        let mut partitioners = earlier.iter().chain([&self.partitioner]);
        if partitioners
            .any(|by| (fewest..=most).any(|count| by.partition(key, count) == entry.partition))
        {
            entry.key_match = RecordEntry::OTHER_KEY_SCHEMA;
        }
        let is_readable = self.schemas.is_readable(schema_id, key)?.into();
        self.records.push(KeyedRecord {
            event,
            is_readable,
            schema_id,
            key: self.hasher.hash(key),
            entry,
        })
    }

    /// Adds each kept record to `entries` under the identity of its row. If a record can belong to
    /// several rows, or its key is unreadable, those rows get an [`RecordEntry::UNCERTAIN_KEY`] entry.
    pub(super) fn finish(
        mut self,
        names: &EventNames,
        entries: &mut Sorter<RecordEntry>,
    ) -> Result<()> {
        let mut records = self.records.into_sorted()?;
        if records.peek().is_none() {
            return Ok(());
        }
        let mut rows = self.rows.rows.into_sorted()?;
        let mut same_rows = Vec::new();
        let mut last_event = None;
        // Each pass takes the records with one event id and one schema, or all of them that are unreadable.
        let group = |record: &KeyedRecord| {
            (
                record.event,
                (record.is_readable != 0).then_some(record.schema_id),
            )
        };
        while let Some((event, schema_id)) = records.peek().map(group) {
            if last_event.replace(event) != Some(event) {
                same_rows.clear();
                while let Some([other, identity, name]) = rows.pop_if(|row| row[0] <= event)? {
                    same_rows.extend((other == event).then_some((identity, name)));
                }
            }
            let mut identities: HashMap<_, BTreeSet<u64>> = HashMap::new();
            for &(identity, name) in &same_rows {
                // Without a schema, every row is a candidate for every record.
                let Some(id) = schema_id else {
                    identities.entry(None).or_default().insert(identity);
                    continue;
                };
                let (table, [_, key, ..]) = names.get(name)?;
                let kind = names.tables[table].key_kind;
                for encoded in
                    key_encodings(kind, &key.unwrap_or_default(), &self.schemas.get(id)?, id)
                {
                    identities
                        .entry(Some(self.hasher.hash(&encoded[..])))
                        .or_default()
                        .insert(identity);
                }
            }
            while let Some(record) = records.pop_if(|record| group(record) == (event, schema_id))? {
                let mut entry = record.entry;
                if same_rows
                    .binary_search_by_key(&entry.fingerprint.identity, |row| row.0)
                    .is_ok()
                {
                    continue;
                }
                let key = schema_id.and(Some(record.key));
                let mut candidates = identities.get(&key).into_iter().flatten();
                if let (Some(_), Some(&only), None) = (key, candidates.next(), candidates.next()) {
                    entry.fingerprint.identity = only;
                    entries.push(entry)?;
                    continue;
                }
                entry.fingerprint = Zeroable::zeroed();
                entry.schema_id = 0;
                entry.key_match = RecordEntry::UNCERTAIN_KEY;
                for identity in identities.remove(&key).unwrap_or_default() {
                    if key.is_none() {
                        self.schemas.note_once(
                            "key",
                            record.schema_id,
                            "and cannot be read with the registry's schemas",
                        );
                    }
                    entry.fingerprint.identity = identity;
                    entries.push(entry)?;
                }
            }
        }
        Ok(())
    }
}
