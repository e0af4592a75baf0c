//! Joins the sorted rows with the sorted records.

use super::fingerprint::{RecordEntry, RecordHasher};
use super::names::EventNames;
use super::order::OrderEntry;
use super::records::TopicLog;
use super::rows::{RowEntry, RowFlag};
use super::sorter::Sorter;
use super::summary::Tally;
use super::verdict::Verdict;
use crate::error::Result;
use crate::outbox::matching::{Comparable, Match, assign};
use crate::outbox::record_schemas::{RecordSchemas, value_encodings};

/// Decides for every row whether its record is present, and returns the results sorted by key.
pub(super) fn match_records(
    rows: Sorter<RowEntry>,
    records: Sorter<RecordEntry>,
    logs: &[TopicLog],
    mut schemas: RecordSchemas,
    hasher: &RecordHasher,
    tally: &mut Tally,
) -> Result<Sorter<OrderEntry>> {
    let mut rows = rows.into_sorted()?;
    let mut records = records.into_sorted()?;
    let mut results = Sorter::default();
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
        if same_rows.iter().any(|row| row.has(RowFlag::AvroValue)) {
            match_avro_values(
                &same_rows,
                &mut same_records,
                &tally.names,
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
                tally.summary.duplicates += copies.len() as u64 - 1;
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
        (Verdict::Missing, None) => {
            let excuse = |partition| {
                Some(log.explain_absence(partition, row.earliest_ms))
                    .filter(|&verdict| verdict != if_absent)
            };
            // An earlier key schema can have put the record in any partition.
            let found = if row.has(RowFlag::SeveralKeySchemas) {
                (0..log.partitions.len() as i32).find_map(excuse)
            } else {
                excuse(row.partition).or_else(|| earlier.find_map(excuse))
            };
            found.unwrap_or(if_absent)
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
