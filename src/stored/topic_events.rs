//! Tracks which stored events have a record in their topic.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use sha2::{Digest as _, Sha256};

use crate::core::fork::{Fork, RecordOrigin, RowOrigin, proves};
use crate::stored::records::RecordIdentity;

/// The first 128 bits of a SHA-256 hash, enough to make collisions negligible.
pub(crate) type Digest = [u8; 16];

/// Hashes a list of optional byte strings. Length prefixes keep different lists from hashing the
/// same input.
pub(crate) fn digest<'a>(parts: impl IntoIterator<Item = Option<&'a [u8]>>) -> Digest {
    let mut digest = Sha256::new();
    for part in parts {
        digest.update(part.map_or(-1, |part| part.len() as i64).to_be_bytes());
        digest.update(part.unwrap_or_default());
    }
    let digest = digest.finalize();
    std::array::from_fn(|at| digest[at])
}

/// Returns the fingerprint that identifies an event's record.
pub(crate) fn fingerprint(RecordIdentity { topic, key, id }: RecordIdentity<'_>) -> Digest {
    digest([Some(topic.as_bytes()), key, id])
}

/// The identity of a stored event. It includes the table, because two tables can use the same ids.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EventIdentity<'a> {
    /// The OID of the event's table.
    pub table: u32,
    pub key: &'a [u8],
    pub id: &'a [u8],
}

impl EventIdentity<'_> {
    fn digest(&self) -> Digest {
        digest([
            Some(&self.table.to_be_bytes()[..]),
            Some(self.key),
            Some(self.id),
        ])
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DeliveryState {
    Missing,
    /// Treated as missing: another row has the same fingerprint, so a matching record proves
    /// nothing.
    Ambiguous,
    /// Treated as missing: the only matching records might be from a history that the database has
    /// lost.
    Unproven,
    Delivered,
}

/// The delivery state of the stored events that no watermark proves delivered.
#[derive(Default)]
pub(crate) struct DeliveryTracker {
    rows: HashMap<Digest, DeliveryState>,
    /// Maps each record fingerprint to its event, while the topics are being read.
    fingerprints: HashMap<Digest, Digest>,
    forks: Vec<Fork>,
    /// The origins of the rows that a fork in the database's history affects, by fingerprint.
    origins: HashMap<Digest, RowOrigin>,
}

impl DeliveryTracker {
    pub(crate) fn new(forks: &[Fork]) -> Self {
        DeliveryTracker {
            forks: forks.to_vec(),
            ..DeliveryTracker::default()
        }
    }

    /// Adds an event to search the topics for. `fingerprint` identifies its record, and is `None`
    /// if it cannot be computed.
    pub(crate) fn add(
        &mut self,
        event: EventIdentity<'_>,
        fingerprint: Option<Digest>,
        origin: RowOrigin,
    ) {
        let event = event.digest();
        self.rows.entry(event).or_insert(DeliveryState::Missing);
        let Some(label) = fingerprint else { return };
        if self.forks.iter().any(|fork| fork.affects(origin)) {
            // Of two rows with the same key and id, the newer one is harder to prove.
            let known = self.origins.entry(label).or_insert(origin);
            known.xid = known.xid.max(origin.xid);
        }
        match self.fingerprints.entry(label) {
            Entry::Vacant(free) => drop(free.insert(event)),
            Entry::Occupied(taken) if *taken.get() == event => {}
            Entry::Occupied(taken) => {
                let other = *taken.get();
                self.mark_ambiguous(event);
                self.mark_ambiguous(other);
            }
        }
    }

    /// Registers a row that is not searched for. A tracked event with the same fingerprint becomes
    /// ambiguous.
    pub(crate) fn add_untracked(&mut self, event: EventIdentity<'_>, fingerprint: Digest) {
        if let Some(other) = self
            .fingerprints
            .get(&fingerprint)
            .copied()
            .filter(|other| *other != event.digest())
        {
            self.mark_ambiguous(other);
        }
    }

    fn mark_ambiguous(&mut self, event: Digest) {
        if let Some(state @ DeliveryState::Missing) = self.rows.get_mut(&event) {
            *state = DeliveryState::Ambiguous;
        }
    }

    /// Records that a topic holds a record with this fingerprint.
    pub(crate) fn record_found(&mut self, fingerprint: Digest, record: RecordOrigin<'_>) {
        let state = self
            .fingerprints
            .get(&fingerprint)
            .and_then(|event| self.rows.get_mut(event));
        if let Some(state @ (DeliveryState::Missing | DeliveryState::Unproven)) = state {
            let is_proof = self
                .origins
                .get(&fingerprint)
                .is_none_or(|row| proves(&self.forks, *row, record));
            *state = if is_proof {
                DeliveryState::Delivered
            } else {
                DeliveryState::Unproven
            };
        }
    }

    /// Records that a topic holds a record with one of these fingerprints. If they are those of
    /// several events, the record proves the delivery of none.
    pub(crate) fn record_found_among(
        &mut self,
        candidates: impl Iterator<Item = Digest>,
        record: RecordOrigin<'_>,
    ) {
        let known = candidates.filter_map(|one| Some((one, *self.fingerprints.get(&one)?)));
        match &Vec::from_iter(known)[..] {
            [(only, _)] => self.record_found(*only, record),
            several => (several.iter()).for_each(|(_, event)| self.mark_ambiguous(*event)),
        }
    }

    /// Returns whether a record has proven the delivery of the event with this fingerprint.
    pub(crate) fn has_proof(&self, fingerprint: &Digest) -> bool {
        let event = self.fingerprints.get(fingerprint);
        event.and_then(|event| self.rows.get(event)) == Some(&DeliveryState::Delivered)
    }

    /// Frees the fingerprints once all topics have been read.
    pub(crate) fn finish_search(&mut self) {
        (self.fingerprints, self.origins) = Default::default();
    }

    pub(crate) fn published(&mut self, event: EventIdentity<'_>) {
        self.rows.insert(event.digest(), DeliveryState::Delivered);
    }

    pub(crate) fn is_delivered(&self, event: EventIdentity<'_>) -> bool {
        self.rows.get(&event.digest()) == Some(&DeliveryState::Delivered)
    }

    /// Returns whether the event was searched for, and no record has its key and id.
    pub(crate) fn has_no_record(&self, event: EventIdentity<'_>) -> bool {
        self.rows.get(&event.digest()) == Some(&DeliveryState::Missing)
    }

    pub(crate) fn count(&self, delivered: bool) -> u64 {
        self.rows
            .values()
            .filter(|state| (**state == DeliveryState::Delivered) == delivered)
            .count() as u64
    }

    /// Returns the number of events whose only matching records might be from a lost history.
    pub(crate) fn unproven(&self) -> u64 {
        self.rows
            .values()
            .filter(|state| **state == DeliveryState::Unproven)
            .count() as u64
    }

    pub(crate) fn ambiguous(&self) -> u64 {
        self.rows
            .values()
            .filter(|state| **state == DeliveryState::Ambiguous)
            .count() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROW: RowOrigin = RowOrigin {
        xid: 1,
        has_random_id: false,
    };
    const RECORD: RecordOrigin<'static> = RecordOrigin {
        topic: "t",
        partition: 0,
        offset: 0,
        timestamp_ms: None,
    };

    fn event(table: u32, id: &str) -> EventIdentity<'_> {
        EventIdentity {
            table,
            key: b"k",
            id: id.as_bytes(),
        }
    }

    fn fingerprint_of(topic: &str, id: &str) -> Digest {
        fingerprint(RecordIdentity {
            topic,
            key: Some(b"k"),
            id: Some(id.as_bytes()),
        })
    }

    #[test]
    fn an_event_is_delivered_when_its_record_is_in_its_topic_or_was_published_here() {
        let mut events = DeliveryTracker::default();
        for id in ["a", "b"] {
            events.add(event(1, id), Some(fingerprint_of("t", id)), ROW);
        }
        events.add(event(1, "x"), None, ROW);
        events.record_found(fingerprint_of("t", "a"), RECORD);
        events.record_found(fingerprint_of("elsewhere", "b"), RECORD);
        events.record_found(fingerprint_of("t", "other"), RECORD);
        events.add(event(1, "a"), Some(fingerprint_of("t", "a")), ROW);
        assert!(events.is_delivered(event(1, "a")));
        assert!(
            ["b", "c", "x"]
                .iter()
                .all(|id| !events.is_delivered(event(1, id)))
        );
        assert_eq!(
            (events.count(true), events.count(false), events.ambiguous()),
            (1, 2, 0)
        );
        events.published(event(1, "c"));
        assert!(events.is_delivered(event(1, "c")));
    }

    #[test]
    fn a_record_that_matches_several_rows_proves_no_delivery() {
        let mut events = DeliveryTracker::default();
        events.add(event(1, "a"), Some(fingerprint_of("t", "a")), ROW);
        events.add(event(2, "a"), Some(fingerprint_of("t", "a")), ROW);
        events.add(event(1, "b"), Some(fingerprint_of("t", "b")), ROW);
        events.add_untracked(event(1, "b"), fingerprint_of("t", "b"));
        events.add(event(1, "c"), Some(fingerprint_of("t", "c")), ROW);
        events.add_untracked(event(2, "c"), fingerprint_of("t", "c"));
        ["a", "b", "c"]
            .iter()
            .for_each(|id| events.record_found(fingerprint_of("t", id), RECORD));
        assert!(events.is_delivered(event(1, "b")));
        assert_eq!((events.count(true), events.ambiguous()), (1, 3));
    }
}
