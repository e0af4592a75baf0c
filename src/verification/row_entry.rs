//! The fixed-size entry that stands for a row while it is sorted and matched.

use bytemuck::{Pod, Zeroable};
use strum::VariantArray as _;

use super::fingerprint::Fingerprint;
use super::judgement::{Progress, RowFacts};
use super::names::NameRef;
use crate::core::record::Partitioner;
use crate::state::rows::standing::Standing;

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
    pub xmin: u32,
    /// A set of [`RowFlag`].
    pub flags: u32,
    /// The row's [`Standing`] once the stream has confirmed it.
    pub standing: u32,
}

#[derive(Clone, Copy)]
pub(super) enum RowFlag {
    HasKey,
    Selected,
    /// No slot is set up.
    NotSetUp,
    /// The stream has not confirmed the row yet.
    Pending,
    /// See [`RowFacts`] for these three.
    CanBeOld,
    PrecedesTakeover,
    MightBeUnstreamed,
    /// The row's `xmin` is certainly that of its INSERT.
    HasOriginalXid,
    /// The row might have been updated after it was published.
    MaybeUpdated,
    /// The payload might have been blanked after it was published, and the id names only this event.
    Blanked,
    /// The id is a random UUID, which not even a failover issues again. It is set only with `Blanked`.
    HasRandomId,
    /// The payload is unpublishable, and the entry was built with a placeholder instead.
    HasPlaceholder,
    /// The order column follows commit order even if writers of one key overlap.
    ExactOrder,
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
    /// The event can have been published with the id of another column.
    EarlierId,
    /// The event can have been published with other settings for its value.
    EarlierValue,
    /// The event can have been published with other settings for its headers.
    EarlierHeaders,
    /// A column of the value can have had another type when the event was published.
    ValueRetyped,
    /// A column of a header can have had another type when the event was published.
    HeadersRetyped,
    /// The key or the id can have had another type when the event was published.
    KeyRetyped,
    /// A table publishes tombstones to the row's topic, after which compaction leaves no record of a key.
    Tombstones,
    IsTombstone,
}

impl RowFlag {
    pub(super) fn when(self, is_set: bool) -> u32 {
        u32::from(is_set) << self as u8
    }

    pub(super) fn is_in(self, flags: u32) -> bool {
        flags & self.when(true) != 0
    }
}

impl RowEntry {
    pub(super) fn has(&self, flag: RowFlag) -> bool {
        flag.is_in(self.flags)
    }

    /// Returns what the database shows about the row, given its [`RowFacts::age_ms`].
    pub(super) fn facts(&self, age_ms: i64) -> RowFacts {
        RowFacts {
            standing: Standing::VARIANTS[self.standing as usize],
            progress: match (self.has(RowFlag::NotSetUp), self.has(RowFlag::Pending)) {
                (true, _) => Progress::NotSetUp,
                (_, true) => Progress::Pending,
                _ => Progress::Confirmed,
            },
            age_ms,
            can_be_old: self.has(RowFlag::CanBeOld),
            precedes_takeover: self.has(RowFlag::PrecedesTakeover),
            might_be_unstreamed: self.has(RowFlag::MightBeUnstreamed),
        }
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
