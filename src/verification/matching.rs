//! Joins the sorted rows with the sorted records, and checks the order of each key.

use std::collections::HashMap;

use bytemuck::{Pod, Zeroable};

use super::answer;
use super::compaction::CompactionSearch;
use super::dead_letters;
use super::fingerprint::{RecordEntry, RecordHasher, RecordKey};
use super::history::StreamHistory;
use super::judgement::{Answer, Judgement, Policy, Proof, judge};
use super::names::{EventNames, NameRef};
use super::records::TopicLog;
use super::row_entry::{RowEntry, RowFlag};
use super::sorter::{SmallSorter, Sorter};
use super::summary::Summary;
use super::verdict::{Verdict, VerdictClass};
use crate::error::Result;
use crate::outbox::matching::{Comparable, Match, assign};
use crate::outbox::record_schemas::{RecordSchemas, value_encodings};
use crate::state::rows::standing::Standing;

/// Gives each row its judgement.
pub(super) struct Matcher<'a> {
    pub logs: &'a [TopicLog],
    pub history: &'a StreamHistory,
    pub hasher: &'a RecordHasher,
    pub schemas: RecordSchemas,
    /// The answers for the rows that have a dead letter.
    pub letters: HashMap<NameRef, Answer>,
    pub ignores_values: bool,
}

impl Matcher<'_> {
    /// Adds the rows from which no record can be built.
    pub(super) fn add_unpublishable(
        &self,
        rows: SmallSorter<RowEntry>,
        summary: &mut Summary,
    ) -> Result<()> {
        let mut rows = rows.into_sorted()?;
        while let Some(row) = rows.pop()? {
            // A new id column can be NULL in the rows that were published with the earlier one.
            let reason = match row.has(RowFlag::EarlierId) {
                true => Verdict::EarlierFormat,
                false => Verdict::Unpublishable,
            };
            let judgement = self.judge(&row, Answer::CannotTell(reason), None);
            summary.add(row.name, judgement, None, false)?;
        }
        Ok(())
    }

    /// Decides for every row whether its record is present and in order.
    pub(super) fn match_records(
        &mut self,
        rows: Sorter<RowEntry>,
        records: Sorter<RecordEntry>,
        keys: SmallSorter<RecordKey>,
        summary: &mut Summary,
    ) -> Result<()> {
        let mut results = Sorter::<OrderEntry>::with_memory(rows.memory());
        let mut compaction = CompactionSearch::default();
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
            while let Some(record) =
                records.pop_if(|record| record.fingerprint.identity <= identity)?
            {
                if record.fingerprint.identity == identity {
                    same_records.push(record);
                }
            }
            if same_rows.iter().any(|row| row.has(RowFlag::AvroValue)) {
                match_avro_values(
                    &same_rows,
                    &mut same_records,
                    &summary.names,
                    &mut self.schemas,
                    self.hasher,
                )?;
            }
            // There are several rows only if tables on one topic use the same key and id.
            // If identical rows have too few records, the selected ones must not be called present.
            same_rows
                .sort_by_key(|row| (row.fingerprint, row.partition, row.has(RowFlag::Selected)));
            assign(&same_rows, &mut same_records, &mut copies, |row, found| {
                let log = &self.logs[row.topic as usize];
                let (answer, records) = match found {
                    Match::Own(copies) => (Answer::There(Proof::Present), copies),
                    Match::Shared(copies) => (Answer::There(Proof::UnknownOrder), copies),
                    Match::Different(other) => (
                        answer::with_other_record(row, other, log),
                        std::slice::from_ref(other),
                    ),
                    Match::Absent => (answer::without_record(row, log), &[][..]),
                };
                let is_there = matches!(answer, Answer::There(_));
                compaction.add_row(row, if is_there { records } else { &[] }, log)?;
                if !row.has(RowFlag::Selected) {
                    return Ok(());
                }
                if let Match::Own(copies) | Match::Shared(copies) = found {
                    summary.duplicates += copies.len() as u64 - 1;
                    present_values.push(row.fingerprint.value);
                }
                if answer == Answer::CannotTell(Verdict::Compaction) && row.facts(0).needs_record()
                {
                    return compaction.add_doubt(row);
                }
                let judgement = self.judge(row, answer, Some(log));
                results.push(match found {
                    Match::Own(copies) => OrderEntry::present(row, judgement, copies, log),
                    _ => OrderEntry::unordered(row, judgement, records.first()),
                })
            })?;
            summary.similar_records += count_similar(&same_records, &present_values);
        }
        drop((rows, records)); // the next step needs their memory
        compaction.decide(keys, self.logs, self.history, |row, answer| {
            let judgement = self.judge(row, answer, self.logs.get(row.topic as usize));
            results.push(OrderEntry::unordered(row, judgement, None))
        })?;
        check_order(results, summary)
    }

    /// Judges a row by the `answer` of its topic, or by that of its dead letter.
    fn judge(&self, row: &RowEntry, mut answer: Answer, log: Option<&TopicLog>) -> Judgement {
        let mut facts = row.facts(0);
        if let (Answer::CannotTell(Verdict::Retention), Some(log)) = (answer, log) {
            let xid = self.history.widen(row.xmin.into());
            let inserted_by = row.has(RowFlag::HasOriginalXid).then_some(xid);
            let published_ms = self.history.earliest_publication_ms(inserted_by);
            facts.age_ms = log.read_at_ms.saturating_sub(published_ms);
        }
        let has_copy = matches!(answer, Answer::There(Proof::Present | Proof::UnknownOrder));
        if facts.standing == Standing::DeadLetter && !has_copy {
            answer = (self.letters.get(&row.name).copied()).unwrap_or(dead_letters::UNKNOWN);
        }
        let policy = Policy {
            topic: log.and_then(|log| log.retention),
            ignores_values: self.ignores_values,
        };
        judge(answer, facts, policy)
    }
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

impl RowEntry {
    /// Returns whether `record` is in the row's partition. A record without a key may be in any.
    pub(super) fn may_have_record_at(&self, record: &RecordEntry) -> bool {
        record.partition == self.partition
            || !self.has(RowFlag::HasKey)
            || record.is_moved_from(self.partition)
    }
}

impl Comparable<RecordEntry> for RowEntry {
    fn is_copy(&self, record: &RecordEntry) -> bool {
        record.fingerprint == self.fingerprint && self.may_have_record_at(record)
    }

    fn is_twin(&self, other: &Self) -> bool {
        other.fingerprint == self.fingerprint && other.partition == self.partition
    }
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
    _padding: [u8; 5],
    /// A stored [`Judgement`]. The order can change only its verdict.
    judgement: u32,
    /// The partition of the record that was found, or -1.
    partition: i32,
    first_offset: i64,
    last_offset: i64,
    name: NameRef,
}

impl OrderEntry {
    /// Describes a row whose order is not checked. `other` is the record to name in the output.
    fn unordered(row: &RowEntry, judgement: Judgement, other: Option<&RecordEntry>) -> Self {
        OrderEntry {
            key: if row.has(RowFlag::HasKey) {
                row.key
            } else {
                row.fingerprint.identity
            },
            reversed_order: row.order.map(|word| !word),
            is_order_exact: row.has(RowFlag::ExactOrder).into(),
            judgement: judgement.to_stored(),
            partition: other.map_or(-1, |record| record.partition),
            first_offset: other.map_or(0, |record| record.offset),
            name: row.name,
            ..OrderEntry::zeroed()
        }
    }

    /// Describes a row with these exact copies, which are sorted by offset.
    fn present(
        row: &RowEntry,
        judgement: Judgement,
        copies: &[RecordEntry],
        log: &TopicLog,
    ) -> Self {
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
        let if_absent = Verdict::from(row.facts(0).standing);
        let is_accounted_for = if_absent.class() == VerdictClass::AccountedFor;
        OrderEntry {
            is_checked: (has_key && !is_accounted_for && first.is_republished == 0).into(),
            might_have_holes: log.might_have_holes(partition).into(),
            last_offset: comparable.next_back().unwrap_or(first).offset,
            ..OrderEntry::unordered(row, judgement, Some(first))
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
        let mut judgement = Judgement::from_stored(entry.judgement);
        is_any_present |= judgement.verdict == Verdict::Present;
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
                judgement.verdict = Verdict::OutOfOrder;
            } else if is_late || is_tied {
                judgement.verdict = Verdict::UnknownOrder;
            }
            seen.first = seen.first.min(entry.first_offset);
            seen.last = seen.last.min(entry.last_offset);
        }
        let record = (entry.partition >= 0).then_some((entry.partition, entry.first_offset));
        summary.add(entry.name, judgement, record, is_newer_present)?;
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
