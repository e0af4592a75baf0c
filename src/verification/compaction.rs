//! Decides whether compaction explains why a row has no record.
//!
//! A gap in the offsets proves nothing, because transaction markers leave gaps too. Compaction removes
//! a record only in favour of a later one with its key, and removes a key's last record only if that
//! is a tombstone older than `delete.retention.ms`. So the other rows and records of the key decide.
//!
//! | the key has | the row without a record is |
//! |---|---|
//! | a record that is known to be newer, in the same partition | deleted |
//! | no record, and its newest row is a tombstone older than `delete.retention.ms` | deleted |
//! | only records that are known to be older, or no record and no tombstone that can have expired | listed as `missing` |
//! | anything else, such as a record from a backfill | kept as incomparable |
//!
//! An event is known to be newer if it has a higher revision, follows within the same transaction, or has a
//! watermark between it and the other. A sequence alone does not show commit order.

use bytemuck::{Pod, Zeroable};

use super::fingerprint::{RecordEntry, RecordKey};
use super::history::StreamHistory;
use super::judgement::{Absence, Answer, CLOCK_MARGIN_MS};
use super::records::TopicLog;
use super::row_entry::{RowEntry, RowFlag};
use super::sorter::SmallSorter;
use super::verdict::Verdict;
use crate::error::Result;

/// A row of a topic that might be compacted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
#[repr(C)]
struct KeyRow {
    record_key: RecordKey,
    /// These fields are those of its [`RowEntry`].
    key: u64,
    order: [u64; 2],
    xmin: u32,
    flags: u32,
    /// The partition of its record, or -1.
    partition: i64,
    /// Its records that no command has republished.
    streamed: RecordCounts,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
#[repr(C)]
struct RecordCounts {
    all: u32,
    /// Those after the offset that the previous pass has stored.
    recent: u32,
}

impl RecordCounts {
    fn add(&mut self, is_recent: bool) {
        self.all += 1;
        self.recent += u32::from(is_recent);
    }
}

/// A row that has no record, in a partition with gaps.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
#[repr(C)]
struct DoubtfulRow {
    record_key: RecordKey,
    row: RowEntry,
}

/// Call [`add_row`](Self::add_row) for every row, [`add_doubt`](Self::add_doubt) for those in question,
/// and then [`decide`](Self::decide).
#[derive(Default)]
pub(super) struct CompactionSearch {
    rows: SmallSorter<KeyRow>,
    doubtful: SmallSorter<DoubtfulRow>,
}

impl CompactionSearch {
    /// `records` are those that count as the row's own.
    pub(super) fn add_row(
        &mut self,
        row: &RowEntry,
        records: &[RecordEntry],
        log: &TopicLog,
    ) -> Result<()> {
        if !log.may_compact() || (records.is_empty() && !row.facts(0).needs_record()) {
            return Ok(());
        }
        let mut streamed = RecordCounts::default();
        for record in records.iter().filter(|record| record.is_republished == 0) {
            streamed.add(log.partition(record.partition).is_recent(record.offset));
        }
        self.rows.push(KeyRow {
            partition: records.last().map_or(-1, |record| record.partition.into()),
            streamed,
            ..KeyRow::of(row)
        })
    }

    pub(super) fn add_doubt(&mut self, &row: &RowEntry) -> Result<()> {
        let record_key = KeyRow::of(&row).record_key;
        self.doubtful.push(DoubtfulRow { record_key, row })
    }

    /// Passes each doubtful row to `report`, with its answer. `keys` are those of all records read.
    pub(super) fn decide(
        self,
        keys: SmallSorter<RecordKey>,
        logs: &[TopicLog],
        history: &StreamHistory,
        mut report: impl FnMut(&RowEntry, Answer) -> Result<()>,
    ) -> Result<()> {
        let mut doubtful = self.doubtful.into_sorted()?;
        if doubtful.peek().is_none() {
            return Ok(());
        }
        let (mut rows, mut keys) = (self.rows.into_sorted()?, keys.into_sorted()?);
        while let Some(wanted) = doubtful.peek().map(|next| next.record_key) {
            let mut evidence = KeyEvidence::default();
            let recent = RecordKey::new(wanted.0, true);
            while let Some(key) = keys.pop_if(|key| *key <= recent)? {
                if key >= wanted {
                    evidence.records.add(key == recent);
                }
            }
            while let Some(row) = rows.pop_if(|row| row.record_key <= wanted)? {
                if row.record_key == wanted {
                    evidence.add(row.event(history), row.partition, row.streamed);
                }
            }
            while let Some(DoubtfulRow { row, .. }) =
                doubtful.pop_if(|next| next.record_key == wanted)?
            {
                let log = &logs[row.topic as usize];
                let question = Question {
                    event: KeyRow::of(&row).event(history),
                    partition: (!row.has(RowFlag::KeysMoved)).then_some(row.partition.into()),
                    can_be_old: row.has(RowFlag::CanBeOld),
                    has_tombstones: row.has(RowFlag::Tombstones),
                    may_have_other_key: row.has(RowFlag::SeveralKeySchemas)
                        || row.has(RowFlag::KeyRetyped),
                    is_read_from_start: log.partition(row.partition).is_read_from_start(),
                    tombstones_expire_ms: log.tombstones_expire_ms(),
                };
                report(&row, evidence.answer(&question))?;
            }
        }
        Ok(())
    }
}

impl KeyRow {
    fn of(row: &RowEntry) -> Self {
        KeyRow {
            record_key: RecordKey::new(row.record_key, false),
            key: row.key,
            order: row.order,
            xmin: row.xmin,
            flags: row.flags,
            ..KeyRow::zeroed()
        }
    }

    fn event(&self, history: &StreamHistory) -> Event {
        let xid = history.widen(self.xmin.into());
        let inserted_by = RowFlag::HasOriginalXid.is_in(self.flags).then_some(xid);
        Event {
            key: self.key,
            order: self.order,
            is_revision: RowFlag::ExactOrder.is_in(self.flags),
            xid,
            inserted_by,
            earliest_commit_ms: history.earliest_commit_ms(inserted_by),
            latest_commit_ms: history.latest_commit_ms(xid),
            earliest_publication_ms: history.earliest_publication_ms(inserted_by),
            is_tombstone: RowFlag::IsTombstone.is_in(self.flags),
        }
    }
}

/// What shows the place of an event among the others of its key.
#[derive(Debug, Default, Clone, Copy, PartialEq)]
struct Event {
    /// The hash of the table, topic and key, within which `order` applies.
    key: u64,
    /// Zero if the order is unknown.
    order: [u64; 2],
    is_revision: bool,
    xid: i64,
    inserted_by: Option<i64>,
    earliest_commit_ms: i64,
    latest_commit_ms: i64,
    earliest_publication_ms: i64,
    is_tombstone: bool,
}

impl Event {
    /// Returns whether the event was certainly committed after `other`. A sequence or a clock shows that
    /// only within a transaction, because two writers of a key can overlap.
    fn follows(&self, other: &Event) -> bool {
        let is_one_transaction =
            self.inserted_by.is_some() && self.inserted_by == other.inserted_by;
        let is_ranked_higher = self.key == other.key
            && other.order != [0; 2]
            && self.order > other.order
            && (self.is_revision || is_one_transaction);
        // The revisions of a key that was created again contradict the times.
        self.earliest_commit_ms >= other.latest_commit_ms
            || is_ranked_higher && other.earliest_commit_ms < self.latest_commit_ms
    }

    /// Returns whichever event is probably the newer one.
    fn newer(self, other: Option<Event>) -> Event {
        let rank = |event: &Event| (event.order, event.xid);
        other.filter(|it| rank(it) > rank(&self)).unwrap_or(self)
    }
}

/// What is known about a row without a record.
#[derive(Debug, Clone, Copy)]
struct Question {
    event: Event,
    /// `None` if its record can have been in any partition.
    partition: Option<i64>,
    /// Whether its record can precede the offset that the previous pass has stored.
    can_be_old: bool,
    /// Whether a table publishes tombstones to its topic.
    has_tombstones: bool,
    /// Whether the records of its key can have other bytes as their key.
    may_have_other_key: bool,
    is_read_from_start: bool,
    /// The time before which a tombstone must have been written to be gone, if the topic's settings are known.
    tombstones_expire_ms: Option<i64>,
}

/// What the rows and the records of one key show together.
#[derive(Default)]
struct KeyEvidence {
    records: RecordCounts,
    /// Those that the stream has written for a compared row. A backfill's record is later than others,
    /// and can replace them, although its event is older.
    streamed: RecordCounts,
    newest: Option<Event>,
    /// The newest event that has a record, and the partition of that.
    newest_published: Option<(Event, i64)>,
    /// The time by which all events with a record were committed.
    published_until_ms: Option<i64>,
    has_several_tables: bool,
}

impl KeyEvidence {
    fn add(&mut self, event: Event, partition: i64, streamed: RecordCounts) {
        self.has_several_tables |= self.newest.is_some_and(|it| it.key != event.key);
        self.newest = Some(event.newer(self.newest));
        if partition < 0 {
            return;
        }
        self.streamed.all += streamed.all;
        self.streamed.recent += streamed.recent;
        self.published_until_ms = self.published_until_ms.max(Some(event.latest_commit_ms));
        if event.newer(self.newest_published.map(|(it, _)| it)) == event {
            self.newest_published = Some((event, partition));
        }
    }

    fn answer(&self, row: &Question) -> Answer {
        if self.has_newer_record(row) || self.has_expired_tombstone(row) {
            Answer::Absent(Absence::Replaced)
        } else if self.rules_out_compaction(row) {
            Answer::Absent(Absence::Missing)
        } else {
            Answer::CannotTell(Verdict::Compaction)
        }
    }

    fn has_newer_record(&self, row: &Question) -> bool {
        self.newest_published.is_some_and(|(event, partition)| {
            event.follows(&row.event) && row.partition.is_none_or(|own| own == partition)
        })
    }

    fn has_expired_tombstone(&self, row: &Question) -> bool {
        let is_expired = |newest: Event| {
            let published_ms = newest.latest_commit_ms.max(newest.earliest_publication_ms);
            newest.is_tombstone
                && Some(published_ms) < row.tombstones_expire_ms
                && (newest == row.event || newest.follows(&row.event))
        };
        row.is_read_from_start && self.records.all == 0 && self.newest.is_some_and(is_expired)
    }

    fn rules_out_compaction(&self, row: &Question) -> bool {
        let event = &row.event;
        let has_only_known_records = match row.can_be_old {
            true => self.records.all == self.streamed.all,
            false => self.records.recent == self.streamed.recent,
        };
        let follows_them = self.newest_published.is_none_or(|(newest, _)| {
            Some(event.earliest_commit_ms) >= self.published_until_ms
                || event.is_revision && !self.has_several_tables && event.follows(&newest)
        });
        // A tombstone would have removed the older records too.
        let is_too_young =
            |expire_ms: i64| event.earliest_publication_ms > expire_ms + CLOCK_MARGIN_MS;
        let had_no_tombstone = !row.has_tombstones
            || self.records.all > 0
            || row.tombstones_expire_ms.is_some_and(is_too_young);
        has_only_known_records && follows_them && had_no_tombstone && !row.may_have_other_key
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400_000;
    const REPLACED: Answer = Answer::Absent(Absence::Replaced);
    const MISSING: Answer = Answer::Absent(Absence::Missing);
    const IN_DOUBT: Answer = Answer::CannotTell(Verdict::Compaction);

    /// Returns a revision that was committed between the watermarks of day 0 and day 1.
    fn revision(number: u64) -> Event {
        Event {
            order: [number, 0],
            is_revision: true,
            xid: number as i64,
            inserted_by: Some(number as i64),
            latest_commit_ms: DAY,
            ..Event::default()
        }
    }

    fn about(event: Event) -> Question {
        Question {
            event,
            partition: Some(0),
            can_be_old: false,
            has_tombstones: false,
            may_have_other_key: false,
            is_read_from_start: true,
            tombstones_expire_ms: Some(2 * DAY),
        }
    }

    /// Returns the evidence of a key whose only record is that of `event`.
    fn published(event: Event) -> KeyEvidence {
        let one = RecordCounts { all: 1, recent: 1 };
        let mut evidence = KeyEvidence {
            records: one,
            ..KeyEvidence::default()
        };
        evidence.add(event, 0, one);
        evidence
    }

    #[test]
    fn only_a_newer_record_in_the_partition_explains_an_absence() {
        let row = about(revision(2));
        assert_eq!(KeyEvidence::default().answer(&row), MISSING);
        assert_eq!(published(revision(1)).answer(&row), MISSING);
        assert_eq!(published(revision(3)).answer(&row), REPLACED);
        let elsewhere = Question {
            partition: Some(1),
            ..row
        };
        assert_eq!(published(revision(3)).answer(&elsewhere), IN_DOUBT);
    }

    #[test]
    fn a_sequence_shows_the_order_only_within_a_transaction_or_across_a_watermark() {
        let serial = |number| Event {
            is_revision: false,
            ..revision(number)
        };
        let row = about(serial(2));
        assert_eq!(published(serial(1)).answer(&row), IN_DOUBT);
        assert_eq!(published(serial(3)).answer(&row), IN_DOUBT);
        let together = Event {
            inserted_by: Some(2),
            ..serial(3)
        };
        assert_eq!(published(together).answer(&row), REPLACED);
        let next_day = Event {
            earliest_commit_ms: DAY,
            latest_commit_ms: 2 * DAY,
            ..serial(3)
        };
        assert_eq!(published(next_day).answer(&row), REPLACED);
        assert_eq!(published(serial(2)).answer(&about(next_day)), MISSING);
    }

    #[test]
    fn a_backfill_of_an_older_row_proves_nothing_and_rules_nothing_out() {
        let mut evidence = published(revision(1));
        evidence.records.add(true);
        assert_eq!(evidence.answer(&about(revision(2))), IN_DOUBT);
    }

    #[test]
    fn a_record_without_a_row_is_older_only_if_it_precedes_the_stored_offset() {
        let with_record = |is_recent| {
            let mut evidence = KeyEvidence::default();
            evidence.records.add(is_recent);
            evidence
        };
        let row = about(revision(2));
        assert_eq!(with_record(false).answer(&row), MISSING);
        assert_eq!(with_record(true).answer(&row), IN_DOUBT);
        let updated = Question {
            can_be_old: true,
            ..row
        };
        assert_eq!(with_record(false).answer(&updated), IN_DOUBT);
    }

    #[test]
    fn a_key_without_a_record_needs_an_expired_tombstone_as_its_newest_row() {
        let answer = |is_tombstone, tombstones_expire_ms| {
            let mut evidence = KeyEvidence::default();
            let newest = Event {
                is_tombstone,
                ..revision(3)
            };
            evidence.add(newest, -1, RecordCounts::default());
            evidence.answer(&Question {
                has_tombstones: true,
                tombstones_expire_ms,
                ..about(revision(2))
            })
        };
        assert_eq!(answer(true, Some(2 * DAY)), REPLACED);
        assert_eq!(answer(false, Some(2 * DAY)), IN_DOUBT);
        assert_eq!(answer(true, Some(DAY / 2)), IN_DOUBT);
        assert_eq!(answer(true, Some(-DAY)), MISSING);
        assert_eq!(answer(true, None), IN_DOUBT);
    }

    #[test]
    fn the_revisions_of_a_key_that_was_created_again_prove_nothing() {
        let created_again = Event {
            earliest_commit_ms: DAY,
            latest_commit_ms: 2 * DAY,
            ..revision(1)
        };
        assert_eq!(
            published(revision(5)).answer(&about(created_again)),
            MISSING
        );
    }
}
