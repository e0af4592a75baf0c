//! The fixed-size entry that stands for a row while it is sorted and matched.

use bytemuck::{Pod, Zeroable};

use super::fingerprint::Fingerprint;
use super::names::NameRef;
use crate::core::record::Partitioner;

/// What the comparison needs to know about one row. Entries sort by their fingerprint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
#[repr(C)]
pub(super) struct RowEntry {
    pub fingerprint: Fingerprint,
    /// The hash of the table, topic and key, within which events are ordered.
    pub key: u64,
    /// The `RecordHasher::hash_key` of the event's record.
    pub record_key: u64,
    /// The event's rank among those of its key. It is zero if that is unknown.
    pub order: [u64; 2],
    pub name: NameRef,
    /// The earliest timestamp that the record can have, which decides whether it can have expired.
    pub earliest_ms: i64,
    /// The index of the topic in `ScannedRows::topics`.
    pub topic: u32,
    pub partition: i32,
    /// The key's hash with each partitioner that can have placed it before keys moved, and zero for the others.
    pub earlier_hashes: [u32; Partitioner::ALL.len()],
    /// A set of [`RowFlag`].
    pub flags: u16,
    /// The `Verdict` if no record matches and the topic does not explain that.
    pub if_absent: u8,
    pub _padding: [u8; 1],
}

pub(super) enum RowFlag {
    HasKey,
    /// The row might have been updated after it was published.
    MaybeUpdated,
    /// The order column follows commit order even if writers of one key overlap.
    ExactOrder,
    Selected,
    /// The value is encoded as Avro, and `EventNames` has the payload.
    AvroValue,
    /// The key is encoded as Avro, and the record can have another version of its schema.
    SeveralKeySchemas,
    KeysMoved,
    /// An earlier comparison has found the event missing, before retention or a change could explain that.
    WasMissing,
    /// The event can have been published before an accepted change or loss of its topic, or by a poller.
    EarlierTopic,
    /// The event can have been published before an accepted change of cluster.
    EarlierCluster,
    /// The event can have been published before an accepted change of its key or of its id header.
    EarlierFormat,
    /// A column of the value can have had another type when the event was published.
    ValueRetyped,
    /// The key, the id or a header can have had another type when the event was published.
    HeadersRetyped,
    /// The table publishes tombstones, after which compaction leaves no record of a key.
    Tombstones,
}

impl RowFlag {
    pub(super) fn when(self, is_set: bool) -> u16 {
        u16::from(is_set) << self as u8
    }
}

impl RowEntry {
    pub(super) fn has(&self, flag: RowFlag) -> bool {
        self.flags & flag.when(true) != 0
    }

    /// Returns the partitions that the key can have had before keys moved, in a topic that now has this many.
    pub(super) fn earlier_partitions(&self, partitions: usize) -> impl Iterator<Item = i32> {
        let hashes = self
            .earlier_hashes
            .iter()
            .filter(|_| self.has(RowFlag::KeysMoved));
        hashes.flat_map(move |hash| (1..=partitions as u32).map(move |n| (hash % n) as i32))
    }
}
