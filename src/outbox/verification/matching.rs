//! Joins the sorted rows with the sorted records.

mod avro;

pub(super) use avro::ValueMatcher;

use super::order::OrderEntry;
use super::record_entry::RecordEntry;
use super::rows::RowEntry;
use super::sorter::Sorter;
use super::summary::Tally;
use super::topic_log::TopicLog;
use super::verdict::Verdict;
use crate::error::Result;
use crate::outbox::matching::{Comparable, Match, assign};

/// Decides for every row whether its record is present, and returns the results sorted by key.
pub(super) fn match_records(
    rows: Sorter<RowEntry>,
    records: Sorter<RecordEntry>,
    logs: &[TopicLog],
    values: &mut ValueMatcher,
    tally: &mut Tally,
) -> Result<Sorter<OrderEntry>> {
    let mut rows = rows.into_sorted()?;
    let mut records = records.into_sorted()?;
    let mut results = Sorter::new();
    let mut same_rows = Vec::new();
    let mut same_records = Vec::new();
    let mut copies = Vec::new();
    while let Some(identity) = rows.peek().map(|row| row.fingerprint.identity) {
        same_rows.clear();
        same_records.clear();
        while let Some(row) = rows.pop_if(|row| row.fingerprint.identity == identity)? {
            same_rows.push(row);
        }
        while let Some(record) = records.pop_if(|record| record.fingerprint.identity <= identity)? {
            if record.fingerprint.identity == identity {
                same_records.push(record);
            }
        }
        if same_rows.iter().any(|row| row.has(RowEntry::AVRO_VALUE)) {
            values.reconcile(&same_rows, &mut same_records)?;
        }
        // There are several rows only if tables on one topic use the same key and id.
        // If identical rows have too few records, the selected ones must not be called present.
        same_rows.sort_by_key(|row| (row.fingerprint, row.partition, row.has(RowEntry::SELECTED)));
        assign(&same_rows, &mut same_records, &mut copies, |row, found| {
            if !row.has(RowEntry::SELECTED) {
                return Ok(());
            }
            if let Match::Own(copies) | Match::Shared(copies) = found {
                tally.duplicates += copies.len() as u64 - 1;
            }
            let log = &logs[row.topic as usize];
            let without_copy = |other| OrderEntry::unordered(row, explain(row, other, log), other);
            results.push(match found {
                Match::Own(copies) => OrderEntry::present(row, copies, log),
                Match::Shared(copies) => {
                    OrderEntry::unordered(row, Verdict::UnknownOrder, copies.first())
                }
                Match::Different(other) => without_copy(Some(other)),
                Match::Absent => without_copy(None),
            })
        })?;
    }
    Ok(results)
}

impl Comparable<RecordEntry> for RowEntry {
    fn is_copy(&self, record: &RecordEntry) -> bool {
        // A record without a key may be in any partition.
        record.fingerprint == self.fingerprint
            && (record.partition == self.partition
                || !self.has(RowEntry::HAS_KEY)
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
        // An earlier key schema can have put the record in any partition.
        (Verdict::Missing, None) if row.has(RowEntry::SEVERAL_KEY_SCHEMAS) => {
            (0..log.partitions.len())
                .map(|partition| log.explain_absence(partition as i32, row.earliest_ms))
                .find(|verdict| *verdict != Verdict::Missing)
                .unwrap_or(Verdict::Missing)
        }
        (Verdict::Missing, None) => std::iter::once(row.partition)
            .chain(earlier)
            .map(|partition| log.explain_absence(partition, row.earliest_ms))
            .find(|verdict| *verdict != Verdict::Missing)
            .unwrap_or(Verdict::Missing),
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
            } else if row.has(RowEntry::AVRO_VALUE)
                && record.schema_id == RecordEntry::UNKNOWN_SCHEMA
            {
                Verdict::UnknownSchema
            } else if row.has(RowEntry::MAYBE_UPDATED) {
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
