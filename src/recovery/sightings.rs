//! Keeps the records that have the topic, key and id of an unproven row, and assigns them to rows.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use crate::core::avro::{AvroSchema, schema_id};
use crate::core::fork::{Fork, RecordOrigin, RowOrigin, proves};
use crate::core::schemas::InputKind;
use crate::error::Result;
use crate::outbox::fingerprints::{avro_fingerprint, event_digest, value_digest};
use crate::outbox::matching::{Comparable, Match, assign};
use crate::outbox::record_schemas::{KeyTexts, RecordSchemas, key_schema_id};
use crate::outbox::records::{Digest, RecordIdentity};
use crate::recovery::deliveries::{Deliveries, Delivery};

/// A row to which a record with its fingerprint might belong.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Candidate {
    pub fingerprint: Digest,
    /// The hashes of the values that its record can have, or `None` if any value matches.
    pub values: Option<Box<[Digest]>>,
    pub event: Digest,
}

/// A record that has the fingerprint of a row.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Sighting {
    fingerprint: Digest,
    schema_id: Option<u32>,
    value: Digest,
    /// What it shows about the row that it is a copy of.
    shows: Delivery,
}

impl Comparable<Sighting> for &Candidate {
    fn is_copy(&self, record: &Sighting) -> bool {
        (self.values.as_ref()).is_none_or(|values| values.contains(&record.value))
    }

    fn is_twin(&self, other: &Self) -> bool {
        let both = self.values.as_ref().zip(other.values.as_ref());
        both.is_none_or(|(ours, theirs)| ours.iter().any(|value| theirs.contains(value)))
    }
}

/// The rows that have one fingerprint.
struct Wanted {
    /// That of the newest row, which is the hardest to prove.
    origin: RowOrigin,
    has_avro_value: bool,
    /// Whether a table rewrite might have changed the text of a row's payload.
    is_rewritten: bool,
    is_proven: bool,
}

/// Add the rows, then the records, and then call [`Sightings::sort`].
#[derive(Default)]
pub(super) struct Sightings {
    forks: Vec<Fork>,
    wanted: HashMap<Digest, Wanted>,
    records: Vec<Sighting>,
    /// The schemas of the records' values.
    schemas: BTreeMap<u32, Arc<[Arc<AvroSchema>]>>,
}

impl Sightings {
    pub(super) fn new(forks: &[Fork]) -> Self {
        Sightings {
            forks: forks.to_vec(),
            ..Sightings::default()
        }
    }

    pub(super) fn add_row(
        &mut self,
        fingerprint: Digest,
        origin: RowOrigin,
        has_avro_value: bool,
        is_rewritten: bool,
    ) {
        let wanted = self.wanted.entry(fingerprint).or_insert(Wanted {
            origin,
            has_avro_value,
            is_rewritten,
            is_proven: false,
        });
        wanted.origin.xid = wanted.origin.xid.max(origin.xid);
        wanted.has_avro_value |= has_avro_value;
        wanted.is_rewritten |= is_rewritten;
    }

    pub(super) fn is_rewritten(&self, fingerprint: Digest) -> bool {
        (self.wanted.get(&fingerprint)).is_some_and(|row| row.is_rewritten)
    }

    /// Adds a record that has one of these fingerprints. If rows have several of them, it proves
    /// none. This blocks.
    pub(super) fn add_record(
        &mut self,
        fingerprints: &[Digest],
        origin: RecordOrigin<'_>,
        value: Option<&[u8]>,
        schemas: &mut RecordSchemas,
    ) -> Result<()> {
        let rows = || (fingerprints.iter()).filter_map(|one| self.wanted.get_key_value(one));
        for (&fingerprint, row) in rows() {
            let schema_id = value.filter(|_| row.has_avro_value).and_then(schema_id);
            if let Some(id) = schema_id {
                self.schemas.insert(id, schemas.get(id)?);
            }
            self.records.push(Sighting {
                fingerprint,
                schema_id,
                value: value_digest(value, row.is_rewritten),
                shows: match proves(&self.forks, row.origin, origin) {
                    _ if rows().count() > 1 => Delivery::Ambiguous,
                    true => Delivery::Delivered,
                    false => Delivery::LostHistory,
                },
            });
        }
        Ok(())
    }

    /// Returns whether there is any record.
    pub(super) fn sort(&mut self) -> bool {
        self.records.sort_unstable();
        self.records.dedup();
        !self.records.is_empty()
    }

    fn of(&self, fingerprint: Digest) -> &[Sighting] {
        let records = &self.records;
        let rest = &records[records.partition_point(|one| one.fingerprint < fingerprint)..];
        &rest[..rest.partition_point(|one| one.fingerprint == fingerprint)]
    }

    /// Returns the schemas of the records with this fingerprint, or `None` if there is no record.
    pub(super) fn schemas_of(
        &self,
        fingerprint: Digest,
    ) -> Option<BTreeMap<u32, &[Arc<AvroSchema>]>> {
        let records = self.of(fingerprint);
        let ids = records.iter().filter_map(|record| record.schema_id);
        let schemas = ids.map(|id| (id, &*self.schemas[&id]));
        (!records.is_empty()).then(|| schemas.collect())
    }

    /// Gives each record to at most one of the rows, and records the results in `events`.
    pub(super) fn judge(
        &mut self,
        mut rows: Vec<&Candidate>,
        events: &mut Deliveries,
    ) -> Result<()> {
        rows.sort_unstable();
        let mut copies = Vec::new();
        for rows in rows.chunk_by(|a, b| a.fingerprint == b.fingerprint) {
            let mut records = self.of(rows[0].fingerprint).to_vec();
            let has_records = !records.is_empty();
            let mut is_proven = true;
            assign(rows, &mut records, &mut copies, |row, found| {
                let has_twin = rows.iter().filter(|other| row.is_twin(other)).count() > 1;
                let found = match found {
                    _ if has_twin && has_records => Delivery::Ambiguous,
                    Match::Shared(_) => Delivery::Ambiguous,
                    Match::Own(copies) => copies.iter().map(|c| c.shows).max().unwrap_or_default(),
                    Match::Different(_) => Delivery::Different,
                    Match::Absent => Delivery::NoRecord,
                };
                events.set(row.event, found);
                is_proven &= found == Delivery::Delivered;
                Ok(())
            })?;
            if let Some(wanted) = self.wanted.get_mut(&rows[0].fingerprint) {
                wanted.is_proven = is_proven;
            }
        }
        Ok(())
    }
}

/// Recognizes the records of the unproven events whose keys are encoded as Avro. A row's key is
/// compared under the schema id of the record, so the current schema plays no part.
///
/// Call `add_row` for each unproven row with an Avro key, and then `fingerprints` for each record.
#[derive(Default)]
pub(super) struct AvroKeySearch {
    /// The keys of the rows, by topic.
    keys: HashMap<String, KeyTexts>,
    /// The fingerprints of the rows, by their [`event_digest`].
    fingerprints: HashMap<Digest, Vec<Digest>>,
    /// The schema id of each unreadable key whose record has the [`event_digest`] of a row.
    unreadable: HashMap<Digest, u32>,
}

impl AvroKeySearch {
    pub(super) fn add_row(&mut self, topic: &str, event: Digest, kind: InputKind, key: &[u8]) {
        let keys = self.keys.entry(topic.to_owned()).or_default();
        keys.insert(kind, key);
        let fingerprints = self.fingerprints.entry(event).or_default();
        fingerprints.push(avro_fingerprint(event, key));
    }

    /// Returns the fingerprints of the rows to which a record might belong. This blocks.
    pub(super) fn fingerprints(
        &mut self,
        identity: RecordIdentity<'_>,
        schemas: &mut RecordSchemas,
    ) -> Result<Vec<Digest>> {
        let key = identity.key.unwrap_or_default();
        let Some((keys, id)) = self.keys.get_mut(identity.topic).zip(key_schema_id(key)) else {
            return Ok(Vec::new());
        };
        let event = event_digest(identity);
        if !self.fingerprints.contains_key(&event) {
            return Ok(Vec::new());
        }
        let texts = keys.encoded_as(schemas, key)?;
        if texts.is_empty() && !schemas.is_readable(id, key)? {
            self.unreadable.insert(event, id);
        }
        Ok(Vec::from_iter(
            texts.iter().map(|text| avro_fingerprint(event, text)),
        ))
    }

    /// Returns the number of undelivered events whose id is that of a record with an unreadable
    /// key, and the lowest schema id of those keys. Returns `None` if there is no such event.
    pub(super) fn uncertain(&self, sightings: &Sightings) -> Option<(usize, u32)> {
        let mut ids = Vec::new();
        for (event, id) in &self.unreadable {
            let is_unproven =
                |row: &&Digest| sightings.wanted.get(*row).is_none_or(|row| !row.is_proven);
            ids.extend(
                self.fingerprints[event]
                    .iter()
                    .filter(is_unproven)
                    .map(|_| *id),
            );
        }
        Some((ids.len(), *ids.iter().min()?))
    }
}
