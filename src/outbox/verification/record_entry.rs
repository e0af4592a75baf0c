//! The summary of a Kafka record that is sorted and matched with the rows.

use bytemuck::{Pod, Zeroable};

use super::fingerprint::Fingerprint;
use super::sorter::Entry;

/// One record in a topic. Entries sort by their fingerprint, and then by their offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
#[repr(C)]
pub(super) struct RecordEntry {
    pub fingerprint: Fingerprint,
    pub offset: i64,
    pub partition: i32,
    pub is_republished: u32,
    /// The id in the value's Avro header, or 0.
    pub schema_id: u32,
    /// [`RecordEntry::OTHER_KEY_SCHEMA`], [`RecordEntry::UNCERTAIN_KEY`], or 0.
    pub key_match: u32,
}

impl Entry for RecordEntry {
    fn first_field(&self) -> u64 {
        self.fingerprint.identity
    }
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
