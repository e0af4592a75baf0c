//! Reduces a record to hashes, in the same way whether it was built from a row or read from Kafka.
//!
//! A fingerprint leaves out the record's timestamp, null headers, the trace context, the `backfill`
//! header and Debezium's `__debezium.context` headers. It is never stored.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, Hash, Hasher, RandomState};

use bytemuck::{Pod, Zeroable};
use polymur_hash::PolymurHash;
use tokio_postgres::Client;

use super::history::retyped::{Alterations, Spelling};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::outbox::records::{
    REPUBLISHED_HEADER, RecordHeader, RecordIdentity, is_event_header, is_trace_header,
};
use crate::postgres::catalog::columns::read_columns;
use crate::state::chronology::Chronology;

/// The hashes of a record. Two different inputs of `n` bytes have equal hashes with a
/// probability of at most `n` × 2^-60, whatever they contain (PolymurHash's universality proof).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
#[repr(C)]
pub(super) struct Fingerprint {
    /// The hash of the [`RecordIdentity`], by which a row finds its records.
    pub identity: u64,
    pub value: u64,
    pub headers: u64,
}

/// One record in a topic. Entries sort by their fingerprint, and then by their offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
#[repr(C)]
pub(super) struct RecordEntry {
    pub fingerprint: Fingerprint,
    pub offset: i64,
    pub partition: i32,
    pub is_republished: u16,
    /// Whether it can be from a history that the database has lost, whose ids might have been issued again.
    pub precedes_fork: u16,
    /// The id in the value's Avro header, or 0.
    pub schema_id: u32,
    /// [`RecordEntry::OTHER_KEY_SCHEMA`], [`RecordEntry::UNCERTAIN_KEY`], or 0.
    pub key_match: u32,
}

impl RecordEntry {
    /// Replaces a `schema_id` that the registry does not have.
    pub(super) const UNKNOWN_SCHEMA: u32 = u32::MAX;
    /// The key has another Avro schema than the row's, and is in the partition of its own bytes.
    pub(super) const OTHER_KEY_SCHEMA: u32 = 1;
    /// The record has the row's event id, and might have its key. Only the identity is hashed.
    pub(super) const UNCERTAIN_KEY: u32 = 2;

    /// Returns whether only the schema of its key explains why the record is not in its row's `partition`.
    pub(super) fn is_moved_from(&self, partition: i32) -> bool {
        self.key_match == Self::OTHER_KEY_SCHEMA && self.partition != partition
    }
}

/// Hashes with a key that is random for each run, so that no event can be crafted to collide.
#[derive(Clone)]
pub(super) struct RecordHasher {
    function: PolymurHash,
    id_headers: Vec<String>,
    /// Whether the value is part of the identity, because some table's id header is not unique.
    is_identified_by_value: bool,
    /// Whether the identity ignores the spelling of the key and the id, because their type might have
    /// changed. The hash of the headers then covers the exact key.
    ignores_spelling: bool,
}

impl RecordHasher {
    pub(super) async fn new(client: &Client, config: &Config) -> Result<Self> {
        let mut is_identified_by_value = false;
        let mut is_identity_altered = false;
        for table in &config.tables {
            is_identified_by_value |= !table.has_ids(&read_columns(client, table).await?);
            // It does not matter when a column was altered.
            let alterations = Alterations::read(client, table, &Chronology::default()).await?;
            is_identity_altered |= alterations.identity.is_any();
        }
        if is_identified_by_value && config.uses_avro() {
            return Err(
                Error::usage("Avro records cannot be compared with their rows")
                    .because("a table has a bytea id, of which its records contain only the length")
                    .with_hint("set header_format = \"text\" in [[outbox]]"),
            );
        }
        let has_avro_keys = config.tables.iter().any(|table| table.key_schema.is_some());
        let id_headers =
            BTreeSet::from_iter(config.tables.iter().map(|table| table.id_header.clone()));
        Ok(RecordHasher {
            function: random_function(),
            id_headers: Vec::from_iter(id_headers),
            is_identified_by_value,
            ignores_spelling: is_identity_altered && !has_avro_keys,
        })
    }

    pub(super) fn hash(&self, value: impl Hash) -> u64 {
        let mut hasher = BufferedHasher::new(&self.function);
        value.hash(&mut hasher);
        hasher.finish()
    }

    /// Hashes a record's value without copying it.
    pub(super) fn hash_value(&self, value: Option<&[u8]>) -> u64 {
        value.map_or(0, |bytes| self.function.hash(bytes))
    }

    /// Hashes a key as compaction distinguishes it.
    pub(super) fn hash_key(&self, topic: &str, key: Option<&[u8]>) -> u64 {
        self.hash((topic, key))
    }

    /// Returns the record's fingerprint, and whether `backfill` or `repair` published the record.
    pub(super) fn fingerprint<'a>(
        &self,
        topic: &str,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: impl Iterator<Item = RecordHeader<'a>>,
    ) -> (Fingerprint, bool) {
        let mut is_republished = false;
        let mut headers_hash = BufferedHasher::new(&self.function);
        let mut headers = headers
            .inspect(|(name, _)| is_republished |= *name == REPUBLISHED_HEADER)
            .filter(is_event_header)
            .filter(|(name, _)| !is_trace_header(name, &self.id_headers))
            .inspect(|header| header.hash(&mut headers_hash));
        let identity = RecordIdentity::new(topic, key, &mut headers, &self.id_headers);
        headers.for_each(drop);
        let value = self.hash_value(value);
        let tie_breaker = (self.is_identified_by_value || identity.id.is_none()).then_some(value);
        let identity = if self.ignores_spelling {
            key.hash(&mut headers_hash);
            let spellings = [key, identity.id].map(|part| part.map(Spelling::of));
            self.hash((topic, spellings, tie_breaker))
        } else {
            self.hash((identity, tie_breaker))
        };
        (
            Fingerprint {
                identity,
                value,
                headers: headers_hash.finish(),
            },
            is_republished,
        )
    }
}

fn random_function() -> PolymurHash {
    let random = RandomState::new();
    PolymurHash::from_u64x2_seed(random.hash_one(0), random.hash_one(1))
}

/// Joins the writes of a [`Hash`] implementation into one input, without allocating if it is short.
struct BufferedHasher<'a> {
    function: &'a PolymurHash,
    short: [u8; 160],
    len: usize,
    /// The whole input, once it no longer fits in `short`.
    long: Vec<u8>,
}

impl<'a> BufferedHasher<'a> {
    fn new(function: &'a PolymurHash) -> Self {
        BufferedHasher {
            function,
            short: [0; _],
            len: 0,
            long: Vec::new(),
        }
    }

    #[inline(never)]
    fn write_long(&mut self, bytes: &[u8]) {
        if self.long.is_empty() {
            self.long.extend_from_slice(&self.short[..self.len]);
        }
        self.long.extend_from_slice(bytes);
    }
}

impl Hasher for BufferedHasher<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        match self.short.get_mut(self.len..self.len + bytes.len()) {
            Some(free) => free.copy_from_slice(bytes),
            None => self.write_long(bytes),
        }
        self.len += bytes.len();
    }

    /// Writes a length, usually as one byte.
    #[inline]
    fn write_usize(&mut self, number: usize) {
        match u8::try_from(number) {
            Ok(small) if small < u8::MAX => self.write(&[small]),
            _ => {
                self.write(&[u8::MAX]);
                self.write(&number.to_ne_bytes());
            }
        }
    }

    fn finish(&self) -> u64 {
        let input = self.short.get(..self.len).unwrap_or(&self.long);
        self.function.hash(input)
    }
}

/// The key of a record in a topic that might be compacted. Entries sort by that key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
#[repr(C)]
pub(super) struct RecordKey(pub u64);

impl RecordKey {
    /// `is_recent`: the record follows the offset that the previous pass has stored. That replaces the
    /// last bit of the hash.
    pub(super) fn new(hash: u64, is_recent: bool) -> Self {
        RecordKey(hash & !1 | u64::from(is_recent))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    fn hasher(id_header: &str) -> RecordHasher {
        RecordHasher {
            function: random_function(),
            id_headers: vec![id_header.to_owned()],
            is_identified_by_value: false,
            ignores_spelling: false,
        }
    }

    /// Returns whether one more header changes the fingerprint of a record.
    fn is_compared(id_header: &str, name: &str, value: Option<&str>) -> bool {
        let hasher = hasher(id_header);
        let header = (name, value.map(str::as_bytes));
        let [with, without] = [Some(header), None]
            .map(|header| hasher.fingerprint("t", None, None, header.into_iter()));
        with != without
    }

    #[test]
    fn a_null_header_counts_as_absent() {
        assert!(!is_compared("id", "tenant", None));
        assert!(is_compared("id", "tenant", Some("")));
    }

    #[test]
    fn the_trace_context_is_ignored_unless_it_is_the_id() {
        for name in ["traceparent", "tracestate"] {
            assert!(!is_compared("id", name, Some("a")));
            assert!(is_compared(name, name, Some("a")));
        }
    }

    #[test]
    fn every_byte_of_a_short_or_long_value_changes_the_hash() {
        let hasher = hasher("id");
        let mut hashes = HashSet::new();
        for len in [1, 79, 80, 159, 160, 254, 255, 500] {
            for changed in 0..2 * len {
                let mut bytes = vec![0_u8; 2 * len];
                bytes[changed] = 1;
                assert!(hashes.insert(hasher.hash(bytes.split_at(len))));
                assert!(hashes.insert(hasher.hash_value(Some(&bytes))));
            }
        }
        assert_ne!(hasher.hash_value(None), hasher.hash_value(Some(b"")));
    }
}
