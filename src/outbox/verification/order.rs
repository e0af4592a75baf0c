//! Checks that the events of each key first appear in Kafka in the order of their rows.

use bytemuck::{Pod, Zeroable};

use super::names::NameRef;
use super::record_entry::RecordEntry;
use super::rows::RowEntry;
use super::sorter::{Entry, Sorter};
use super::summary::Tally;
use super::topic_log::TopicLog;
use super::verdict::Verdict;
use crate::error::Result;

/// The result for one row so far. Entries sort by key, with the newest event first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
#[repr(C)]
pub(super) struct OrderEntry {
    key: u64,
    reversed_order: [u64; 2],
    /// Whether the order is checked. It is not for an event without a key, one that the stream did
    /// not have to publish, or one that was republished, which is late on purpose.
    is_checked: u8,
    /// Whether a record after that of a newer event proves an inversion.
    is_order_exact: u8,
    might_have_holes: u8,
    verdict: u8,
    /// The partition of the record that was found, or -1.
    partition: i32,
    first_offset: i64,
    last_offset: i64,
    name: NameRef,
}

impl Entry for OrderEntry {
    fn first_field(&self) -> u64 {
        self.key
    }
}

impl OrderEntry {
    /// Describes a row whose order is not checked. `other` is the record to name in the output.
    pub(super) fn unordered(row: &RowEntry, verdict: Verdict, other: Option<&RecordEntry>) -> Self {
        OrderEntry {
            key: if row.has(RowEntry::HAS_KEY) {
                row.key
            } else {
                row.fingerprint.identity
            },
            reversed_order: row.order.map(|word| !word),
            is_order_exact: row.has(RowEntry::EXACT_ORDER).into(),
            verdict: verdict as u8,
            partition: other.map_or(-1, |record| record.partition),
            first_offset: other.map_or(0, |record| record.offset),
            name: row.name,
            ..OrderEntry::zeroed()
        }
    }

    /// Describes a row with these exact copies, which are sorted by offset.
    pub(super) fn present(row: &RowEntry, copies: &[RecordEntry], log: &TopicLog) -> Self {
        // Offsets are comparable only within a partition, and each key schema has its own. The
        // stream's record counts, and of those the one with an earlier schema.
        let preference =
            |copy: &&RecordEntry| (copy.is_republished, !copy.is_moved_from(row.partition));
        let partition = copies
            .iter()
            .min_by_key(preference)
            .unwrap_or(&copies[0])
            .partition;
        let has_key = row.has(RowEntry::HAS_KEY);
        let mut comparable = (copies.iter()).filter(|copy| !has_key || copy.partition == partition);
        let first = comparable.next().unwrap_or(&copies[0]);
        let is_accounted_for = Verdict::from_stored(row.if_absent).class() == "accounted_for";
        OrderEntry {
            is_checked: (has_key && !is_accounted_for && first.is_republished == 0).into(),
            might_have_holes: log.might_have_holes(partition).into(),
            last_offset: comparable.next_back().unwrap_or(first).offset,
            ..OrderEntry::unordered(row, Verdict::Present, Some(first))
        }
    }

    fn is_tied_with(&self, other: &OrderEntry) -> bool {
        (
            self.key,
            self.reversed_order,
            self.is_checked,
            self.partition,
        ) == (
            other.key,
            other.reversed_order,
            other.is_checked,
            other.partition,
        )
    }
}

/// The smallest first offset and the smallest last offset among some records of one partition.
#[derive(Clone, Copy)]
struct LowestOffsets {
    partition: i32,
    first: i64,
    last: i64,
}

/// Some events of one key.
#[derive(Default)]
struct KeyEvents {
    /// There are several partitions only if the key's Avro schema has changed.
    offsets: Vec<LowestOffsets>,
    is_any_present: bool,
}

impl KeyEvents {
    fn clear(&mut self) {
        self.offsets.clear();
        self.is_any_present = false;
    }

    fn copy_from(&mut self, other: &KeyEvents) {
        self.offsets.clone_from(&other.offsets);
        self.is_any_present = other.is_any_present;
    }

    fn lowest(&mut self, partition: i32) -> &mut LowestOffsets {
        let known = (self.offsets.iter()).position(|lowest| lowest.partition == partition);
        let at = known.unwrap_or_else(|| {
            self.offsets.push(LowestOffsets {
                partition,
                first: i64::MAX,
                last: i64::MAX,
            });
            self.offsets.len() - 1
        });
        &mut self.offsets[at]
    }
}

/// Gives every event its final verdict.
pub(super) fn check(entries: Sorter<OrderEntry>, tally: &mut Tally) -> Result<()> {
    let mut entries = entries.into_sorted()?;
    let mut previous: Option<OrderEntry> = None;
    let mut newer = KeyEvents::default();
    let mut seen = KeyEvents::default();
    while let Some(entry) = entries.pop_if(|_| true)? {
        if previous.is_none_or(|previous| previous.key != entry.key) {
            seen.clear();
            newer.clear();
        } else if previous.is_some_and(|previous| previous.reversed_order != entry.reversed_order) {
            newer.copy_from(&seen);
        }
        let mut verdict = Verdict::from_stored(entry.verdict);
        seen.is_any_present |= verdict == Verdict::Present;
        if entry.is_checked != 0 {
            let (newer, seen) = (newer.lowest(entry.partition), seen.lowest(entry.partition));
            // If the original record might be gone, the first one left can be a duplicate from a
            // replay. That is in order if the newer events were replayed after it.
            let limit = if entry.might_have_holes != 0 {
                newer.last
            } else {
                newer.first
            };
            let is_late = entry.first_offset > limit;
            let is_tied = previous
                .iter()
                .chain(entries.peek())
                .any(|other| entry.is_tied_with(other));
            if is_late && entry.is_order_exact != 0 {
                verdict = Verdict::OutOfOrder;
            } else if is_late || is_tied {
                verdict = Verdict::UnknownOrder;
            }
            seen.first = seen.first.min(entry.first_offset);
            seen.last = seen.last.min(entry.last_offset);
        }
        let record = (entry.partition >= 0).then_some((entry.partition, entry.first_offset));
        tally.add(entry.name, verdict, record, newer.is_any_present)?;
        previous = Some(entry);
    }
    Ok(())
}
