//! Joins the sorted rows with the sorted records, and checks the order of each key.

use bytemuck::{Pod, Zeroable};

use super::fingerprint::{RecordEntry, RecordHasher};
use super::names::{EventNames, NameRef};
use super::records::TopicLog;
use super::row_entry::{RowEntry, RowFlag};
use super::sorter::{SmallSorter, Sorter};
use super::summary::Summary;
use super::verdict::{Verdict, VerdictClass};
use crate::error::Result;
use crate::outbox::matching::{Comparable, Match, assign};
use crate::outbox::record_schemas::{RecordSchemas, value_encodings};

/// Decides for every row whether its record is present and in order.
pub(super) fn match_records(
    rows: Sorter<RowEntry>,
    records: Sorter<RecordEntry>,
    keys: SmallSorter<u64>,
    logs: &[TopicLog],
    mut schemas: RecordSchemas,
    hasher: &RecordHasher,
    summary: &mut Summary,
) -> Result<()> {
    let mut results = Sorter::<OrderEntry>::with_memory(rows.memory());
    let mut doubtful = SmallSorter::<MaybeCompacted>::default();
    let mut rows = rows.into_sorted()?;
    let mut records = records.into_sorted()?;
    let mut same_rows = Vec::new();
    let mut same_records = Vec::new();
    let mut copies = Vec::new();
    let mut present_values = Vec::new();
    while let Some(identity) = rows.peek().map(|row| row.fingerprint.identity) {
        same_rows.clear();
        same_records.clear();
        present_values.clear();
        while let Some(row) = rows.pop_if(|row| row.fingerprint.identity == identity)? {
            same_rows.push(row);
        }
        while let Some(record) = records.pop_if(|record| record.fingerprint.identity <= identity)? {
            if record.fingerprint.identity == identity {
                same_records.push(record);
            }
        }
        if same_rows.iter().any(|row| row.has(RowFlag::AvroValue)) {
            match_avro_values(
                &same_rows,
                &mut same_records,
                &summary.names,
                &mut schemas,
                hasher,
            )?;
        }
        // There are several rows only if tables on one topic use the same key and id.
        // If identical rows have too few records, the selected ones must not be called present.
        same_rows.sort_by_key(|row| (row.fingerprint, row.partition, row.has(RowFlag::Selected)));
        assign(&same_rows, &mut same_records, &mut copies, |row, found| {
            if !row.has(RowFlag::Selected) {
                return Ok(());
            }
            if let Match::Own(copies) | Match::Shared(copies) = found {
                summary.duplicates += copies.len() as u64 - 1;
                present_values.push(row.fingerprint.value);
            }
            let log = &logs[row.topic as usize];
            let without_copy = |other| OrderEntry::unordered(row, explain(row, other, log), other);
            let entry = match found {
                Match::Own(copies) => OrderEntry::present(row, copies, log),
                Match::Shared(copies) => {
                    OrderEntry::unordered(row, Verdict::UnknownOrder, copies.first())
                }
                Match::Different(other) => without_copy(Some(other)),
                Match::Absent => without_copy(None),
            };
            if entry.verdict == Verdict::Compaction as u8 && needs_other_record(row, log) {
                let record_key = row.record_key;
                return doubtful.push(MaybeCompacted { record_key, entry });
            }
            results.push(entry)
        })?;
        summary.similar_records += count_similar(&same_records, &present_values);
    }
    drop((rows, records)); // the next step needs their memory
    decide_compaction(doubtful, keys, &mut results)?;
    check_order(results, summary)
}

/// Counts the records that a second producer might have written for a present row. `unclaimed` are
/// the records of one identity that are a copy of no row. `present_values` is sorted.
fn count_similar(unclaimed: &[RecordEntry], present_values: &[u64]) -> u64 {
    let similar = unclaimed.iter().filter(|record| {
        record.is_republished == 0
            && record.key_match != RecordEntry::UNCERTAIN_KEY
            && present_values
                .binary_search(&record.fingerprint.value)
                .is_ok()
    });
    similar.count() as u64
}

/// A row whose absence compaction explains only if its key has another record.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
#[repr(C)]
struct MaybeCompacted {
    record_key: u64,
    entry: OrderEntry,
}

/// Returns whether only another record of the row's key would show that compaction can have removed
/// its own. Without the topic's settings, transaction markers look like the gaps that it leaves.
fn needs_other_record(row: &RowEntry, log: &TopicLog) -> bool {
    let may_have_other_bytes =
        row.has(RowFlag::SeveralKeySchemas) || row.has(RowFlag::HeadersRetyped);
    log.has_unknown_settings() && !row.has(RowFlag::Tombstones) && !may_have_other_bytes
}

/// Adds the rows to `results`, as missing unless their key is among `keys`.
fn decide_compaction(
    rows: SmallSorter<MaybeCompacted>,
    keys: SmallSorter<u64>,
    results: &mut Sorter<OrderEntry>,
) -> Result<()> {
    let (mut rows, mut keys) = (rows.into_sorted()?, keys.into_sorted()?);
    while let Some(mut row) = rows.pop()? {
        while keys.pop_if(|key| *key < row.record_key)?.is_some() {}
        if keys.peek() != Some(&row.record_key) {
            row.entry.verdict = Verdict::Missing as u8;
        }
        results.push(row.entry)?;
    }
    Ok(())
}

/// Gives a record the value hash of a row whose payload it encodes as Avro. The payload is encoded
/// under the record's schema id, so the current schema plays no part. All have the same identity.
fn match_avro_values(
    rows: &[RowEntry],
    records: &mut [RecordEntry],
    names: &EventNames,
    schemas: &mut RecordSchemas,
    hasher: &RecordHasher,
) -> Result<()> {
    for record in &mut *records {
        let (id, value) = (record.schema_id, record.fingerprint.value);
        if id == 0 || rows.iter().any(|row| row.fingerprint.value == value) {
            continue;
        }
        let candidates = schemas.get(id)?;
        if candidates.is_empty() {
            schemas.note_once("value", id, "which the registry does not have");
            record.schema_id = RecordEntry::UNKNOWN_SCHEMA;
            continue;
        }
        for row in rows {
            if let (table, [.., Some(payload), name]) = names.get(row.name)?
                && value_encodings(
                    names.tables[table].value_kind,
                    &payload,
                    &name.unwrap_or_default(),
                    &candidates,
                    id,
                )
                .any(|encoded| hasher.hash_value(Some(&encoded)) == value)
            {
                record.fingerprint.value = row.fingerprint.value;
                break;
            }
        }
    }
    records.sort_unstable();
    Ok(())
}

impl Comparable<RecordEntry> for RowEntry {
    fn is_copy(&self, record: &RecordEntry) -> bool {
        // A record without a key may be in any partition.
        record.fingerprint == self.fingerprint
            && (record.partition == self.partition
                || !self.has(RowFlag::HasKey)
                || record.is_moved_from(self.partition))
    }

    fn is_twin(&self, other: &Self) -> bool {
        other.fingerprint == self.fingerprint && other.partition == self.partition
    }
}

/// Returns the verdict for a row without an exact copy. `other` has the same topic, key and id.
fn explain(row: &RowEntry, other: Option<&RecordEntry>, log: &TopicLog) -> Verdict {
    let if_absent = Verdict::from_stored(row.if_absent);
    let mut earlier = row.earlier_partitions(log.partitions.len());
    match (if_absent, other) {
        (Verdict::Missing, None)
            if row.has(RowFlag::WasMissing)
                && !log.partition(row.partition).has_open_transaction =>
        {
            Verdict::Missing
        }
        (Verdict::Missing, None) if row.has(RowFlag::EarlierTopic) => Verdict::EarlierTopic,
        (Verdict::Missing, None) if row.has(RowFlag::EarlierCluster) => Verdict::EarlierCluster,
        (Verdict::Missing, None) if row.has(RowFlag::EarlierFormat) => Verdict::EarlierFormat,
        (Verdict::Missing, None) => {
            // An earlier key schema can have put the record in any partition.
            let others = match row.has(RowFlag::SeveralKeySchemas) {
                true => Vec::from_iter(0..log.partitions.len() as i32),
                false => Vec::from_iter(earlier),
            };
            let excuses = std::iter::once(row.partition)
                .chain(others)
                .map(|partition| log.explain_absence(partition, row.earliest_ms))
                .filter(|&verdict| verdict != if_absent);
            // Compaction comes last, because `decide_compaction` can rule it out.
            let excuse = excuses.min_by_key(|&verdict| verdict == Verdict::Compaction);
            excuse.unwrap_or(if_absent)
        }
        (Verdict::Missing | Verdict::NotSetUp, Some(record)) => {
            if log.partition(row.partition).has_open_transaction {
                Verdict::OpenTransaction
            } else if record.key_match == RecordEntry::UNCERTAIN_KEY {
                Verdict::UnknownSchema
            } else if record.fingerprint == row.fingerprint {
                if earlier.any(|partition| partition == record.partition) {
                    Verdict::PartitionCountChanged
                } else {
                    Verdict::DifferentPartition
                }
            } else if row.has(RowFlag::AvroValue) && record.schema_id == RecordEntry::UNKNOWN_SCHEMA
            {
                Verdict::UnknownSchema
            } else if row.has(RowFlag::WasMissing)
                && record.fingerprint.value != row.fingerprint.value
            {
                // The record has arrived since, and is that of another event with this key and id.
                Verdict::Missing
            } else if is_explained_by_types(row, record) {
                Verdict::TypeChanged
            } else if row.has(RowFlag::EarlierFormat)
                && record.fingerprint.value == row.fingerprint.value
            {
                Verdict::EarlierFormat
            } else if row.has(RowFlag::MaybeUpdated) {
                Verdict::RowUpdated
            } else if record.fingerprint.value != row.fingerprint.value {
                Verdict::DifferentValue
            } else {
                Verdict::DifferentHeaders
            }
        }
        _ => if_absent,
    }
}

/// Returns whether each part in which a record differs from its row can have had another type.
fn is_explained_by_types(row: &RowEntry, record: &RecordEntry) -> bool {
    let (built, found) = (row.fingerprint, record.fingerprint);
    (built.value == found.value || row.has(RowFlag::ValueRetyped))
        && (built.headers == found.headers || row.has(RowFlag::HeadersRetyped))
}

/// The result for one row so far. Entries sort by key, with the newest event first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
#[repr(C)]
struct OrderEntry {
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
    fn unordered(row: &RowEntry, verdict: Verdict, other: Option<&RecordEntry>) -> Self {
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
    fn present(row: &RowEntry, copies: &[RecordEntry], log: &TopicLog) -> Self {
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
        let is_accounted_for =
            Verdict::from_stored(row.if_absent).class() == VerdictClass::AccountedFor;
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

/// Checks that the events of each key first appear in Kafka in the order of their rows, and gives
/// every event its final verdict.
fn check_order(entries: Sorter<OrderEntry>, summary: &mut Summary) -> Result<()> {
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
        summary.add(entry.name, verdict, record, is_newer_present)?;
        previous = Some(entry);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_similar_record_has_a_present_rows_key_and_value_and_was_not_republished() {
        let mut record = RecordEntry::zeroed();
        record.fingerprint.value = 7;
        assert_eq!(count_similar(&[record, record], &[3, 7, 7]), 2);
        assert_eq!(count_similar(&[record], &[3]), 0);
        let republished = RecordEntry {
            is_republished: 1,
            ..record
        };
        let uncertain = RecordEntry {
            key_match: RecordEntry::UNCERTAIN_KEY,
            ..record
        };
        assert_eq!(count_similar(&[republished, uncertain], &[7]), 0);
    }
}
