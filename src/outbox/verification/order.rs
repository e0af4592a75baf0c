//! Checks that the events of each key first appear in Kafka in the order of their rows.

use bytemuck::{Pod, Zeroable};

use super::fingerprint::RecordEntry;
use super::names::NameRef;
use super::records::TopicLog;
use super::rows::{RowEntry, RowFlag};
use super::sorter::Sorter;
use super::summary::Tally;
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

impl OrderEntry {
    /// Describes a row whose order is not checked. `other` is the record to name in the output.
    pub(super) fn unordered(row: &RowEntry, verdict: Verdict, other: Option<&RecordEntry>) -> Self {
        OrderEntry {
            key: if row.has(RowFlag::HasKey) {
                row.key
            } else {
                row.fingerprint.identity
            },
            reversed_order: row.order.map(|word| !word),
            is_order_exact: row.has(RowFlag::ExactOrder).into(),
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
        let has_key = row.has(RowFlag::HasKey);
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

    /// Returns a value that is equal for events whose order no column decides.
    fn rank(&self) -> impl PartialEq + use<> {
        (
            self.key,
            self.reversed_order,
            self.is_checked,
            self.partition,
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

/// Finds or adds a partition of one key. There are several only if the key's Avro schema has changed.
fn lowest(all: &mut Vec<LowestOffsets>, partition: i32) -> &mut LowestOffsets {
    let at = all
        .iter()
        .take_while(|lowest| lowest.partition != partition)
        .count();
    if at == all.len() {
        all.push(LowestOffsets {
            partition,
            first: i64::MAX,
            last: i64::MAX,
        });
    }
    &mut all[at]
}

/// Gives every event its final verdict.
pub(super) fn check(entries: Sorter<OrderEntry>, tally: &mut Tally) -> Result<()> {
    let mut entries = entries.into_sorted()?;
    let mut previous = None::<OrderEntry>;
    // The key's events so far, and those of them that are newer than the current one.
    let (mut seen, mut newer) = (Vec::new(), Vec::new());
    let (mut is_any_present, mut is_newer_present) = (false, false);
    while let Some(entry) = entries.pop()? {
        let same_key = previous.filter(|previous| previous.key == entry.key);
        if same_key.is_none() {
            seen.clear();
            is_any_present = false;
        }
        if same_key.is_none_or(|previous| previous.reversed_order != entry.reversed_order) {
            newer.clone_from(&seen);
            is_newer_present = is_any_present;
        }
        let mut verdict = Verdict::from_stored(entry.verdict);
        is_any_present |= verdict == Verdict::Present;
        if entry.is_checked != 0 {
            let (newer, seen) = (
                lowest(&mut newer, entry.partition),
                lowest(&mut seen, entry.partition),
            );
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
                .any(|other| entry.rank() == other.rank());
            if is_late && entry.is_order_exact != 0 {
                verdict = Verdict::OutOfOrder;
            } else if is_late || is_tied {
                verdict = Verdict::UnknownOrder;
            }
            seen.first = seen.first.min(entry.first_offset);
            seen.last = seen.last.min(entry.last_offset);
        }
        let record = (entry.partition >= 0).then_some((entry.partition, entry.first_offset));
        tally.add(entry.name, verdict, record, is_newer_present)?;
        previous = Some(entry);
    }
    Ok(())
}
