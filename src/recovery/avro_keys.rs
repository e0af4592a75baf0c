//! Recognizes the records of the unproven events whose keys are encoded as Avro. A row's key is
//! compared under the schema id of the record, so the current schema plays no part.

use std::collections::HashMap;

use crate::core::schemas::InputKind;
use crate::error::Result;
use crate::outbox::digest::Digest;
use crate::outbox::fingerprints::{avro_fingerprint, event_digest};
use crate::outbox::record_schemas::{KeyTexts, RecordSchemas, key_schema_id};
use crate::outbox::records::RecordIdentity;
use crate::recovery::sightings::Sightings;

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
        let ids = self.unreadable.iter().flat_map(|(event, id)| {
            let rows = self.fingerprints[event].iter();
            rows.filter(|row| !sightings.has_proof(row))
                .map(move |_| *id)
        });
        let ids = Vec::from_iter(ids);
        Some((ids.len(), *ids.iter().min()?))
    }
}
