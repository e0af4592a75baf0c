//! Reads the committed records of the topics that the selected rows are routed to, and decides
//! whether Kafka can have removed a record or might be hiding it.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Weak;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rdkafka::Offset;
use rdkafka::message::{BorrowedMessage, Message as _};

use super::avro_keys::AvroKeyMatcher;
use super::fingerprint::{RecordEntry, RecordHasher, RecordKey};
use super::identity_filter::IdentityFilter;
use super::judgement::CLOCK_MARGIN_MS;
use super::row_entry::RowFlag;
use super::rows::ScannedRows;
use super::sorter::{SmallSorter, Sorter};
use super::verdict::Verdict;
use crate::config::KafkaConfig;
use crate::core::avro::schema_id;
use crate::core::fork::Fork;
use crate::error::{Error, Result};
use crate::kafka::admin::cluster::retention;
use crate::kafka::admin::topics::Retention;
use crate::kafka::reading::offsets::ask_twice;
use crate::kafka::workarounds::headers::headers_of;
use crate::outbox::topic::{Offsets, TopicReader, high_watermarks, origin, wait_until_stable};
use crate::output::ProgressMeter;
use crate::postgres::time::now_ms;

/// More than the framing of a record and of a batch that holds only that record, and than that of one
/// header (Kafka protocol, record batch version 2).
const RECORD_OVERHEAD: usize = 100;
const HEADER_OVERHEAD: usize = 10;
/// The number of records between two checks of the rate.
const PAUSE_EVERY: u64 = 256;

/// Looking back adds this many times the new records of a partition, and at least `LOOK_BACK_MIN`.
const LOOK_BACK_FACTOR: i64 = 2;
const LOOK_BACK_MIN: i64 = 1_000;

/// Sees every record that is read.
type RecordObserver = Box<dyn FnMut(&BorrowedMessage<'_>) -> Result<()> + Send>;

/// The records to read. Only if that is everything can the absence of a record be trusted.
#[derive(Default)]
pub(super) struct RecordScope {
    pub span: RecordSpan,
    /// Whether to read some records before [`RecordSpan::From`] too, in proportion to those after it.
    pub looks_back: bool,
    /// Whether to read the topics from their start despite [`RecordSpan::From`]. Unlike with
    /// [`RecordSpan::Whole`], retention and compaction before those offsets explain the absence only of
    /// rows that can be old.
    pub reads_whole_topics: bool,
    /// Whether to read only the partitions to which the rows are routed.
    pub is_limited_to_expected_partitions: bool,
    /// Topics to read even if no row is routed to them, each with its partition, or `None` for all.
    pub further_topics: Vec<(String, Option<i32>)>,
    /// The maximum number of records to read per second.
    pub rate: Option<u32>,
    pub observer: Option<RecordObserver>,
}

/// The part of each partition to read.
#[derive(Debug, Clone, Default)]
pub(super) enum RecordSpan {
    #[default]
    Whole,
    /// From these offsets, before which no row is expected to have its record, to the end. Other
    /// topics and partitions are read from their start.
    From(Offsets),
    /// From the start to the first record with this timestamp or a later one.
    Until(i64),
    /// From where the record of the oldest row probably is, to this timestamp.
    FromOldestRow { until_ms: i64 },
    /// The records between two timestamps, in milliseconds since 1970, and `further` more.
    Between {
        since_ms: i64,
        until_ms: i64,
        further: i64,
    },
}

/// Reads the topics of one comparison, each of them once.
pub(super) struct RecordReader {
    pub kafka: KafkaConfig,
    pub scope: RecordScope,
    pub wait: Duration,
    pub hasher: RecordHasher,
    /// Whether the rows are still being scanned. The reader stops when the comparison drops this flag.
    pub is_scanning: Weak<AtomicBool>,
    pub records: Sorter<RecordEntry>,
    /// The keys of the records that can have replaced a row's own.
    pub keys: SmallSorter<RecordKey>,
    /// The forks that recoveries have found, and whether a table takes its records' timestamps from a column.
    pub forks: Vec<Fork>,
    pub has_column_timestamps: bool,
    /// One for each of [`ScannedRows::topics`], and then for each further topic.
    pub logs: Vec<TopicLog>,
    pub avro_keys: AvroKeyMatcher,
}

impl RecordReader {
    /// Reads the topics that were not read during the scan.
    pub(super) async fn read_rest(mut self, scanned: &mut ScannedRows) -> Result<Self> {
        self.avro_keys
            .set_rows(std::mem::take(&mut scanned.avro_keys));
        if let RecordSpan::FromOldestRow { until_ms } = self.scope.span {
            let since_ms = scanned.likely_since_ms.unwrap_or(i64::MAX);
            self.scope.span = RecordSpan::Between {
                since_ms: since_ms.saturating_sub(CLOCK_MARGIN_MS),
                until_ms,
                further: 0,
            };
        }
        let mut topics = scanned.topics.clone();
        let further = &mut self.scope.further_topics;
        for (topic, _) in &*further {
            if !topics.contains(topic) {
                topics.push(topic.clone());
            }
        }
        let rows = scanned.rows.in_memory();
        self.scope.is_limited_to_expected_partitions &= rows.is_some();
        if self.scope.is_limited_to_expected_partitions {
            let rows = rows.into_iter().flatten();
            let places = BTreeSet::from_iter(
                rows.map(|row| (row.topic, row.has(RowFlag::HasKey).then_some(row.partition))),
            );
            further.extend(
                places
                    .into_iter()
                    .map(|(topic, partition)| (topics[topic as usize].clone(), partition)),
            );
        }
        let wanted = std::mem::take(&mut scanned.identities);
        topics.drain(..self.logs.len());
        self.read(topics, Some(wanted)).await
    }

    /// Reads some topics. `wanted` has the identities of all rows, once the scan has ended.
    pub(super) async fn read(
        mut self,
        topics: Vec<String>,
        wanted: Option<IdentityFilter>,
    ) -> Result<Self> {
        if topics.is_empty() {
            return Ok(self);
        }
        self.scope.is_limited_to_expected_partitions &= wanted.is_some();
        let kafka = &self.kafka.clone();
        let high =
            high_watermarks(kafka, topics.iter().cloned().collect(), BTreeSet::new()).await?;
        if !self.wait.is_zero() {
            wait_until_stable(kafka, high.clone(), self.wait).await?;
        }
        let explained = match self.scope.explains_absences() {
            true => &topics[..],
            false => &[],
        };
        let settings = retention(kafka, explained).await?;
        TopicReader::run(kafka, move |reader| {
            let stable = reader.end_offsets(&topics, |_, e| Err(e))?;
            let existing =
                Vec::from_iter(topics.iter().map(|topic| (&**topic, stable[topic].len())));
            let starts = reader.offsets(&existing, |_| Offset::Beginning)?;
            let mut logs = Vec::new();
            let mut total = 0;
            for name in topics {
                let mut partitions = self.scope.partitions(reader, &name, &stable[&name])?;
                for (at, log) in partitions.iter_mut().enumerate() {
                    log.has_open_transaction = high[&name].get(at) > Some(&stable[&name][at]);
                    // The offsets before the log start hold no records any more.
                    total += (log.end - log.from.max(starts[&name][at])).max(0);
                }
                logs.push(TopicLog {
                    retention: settings.get(&name).copied(),
                    name,
                    partitions,
                    read_at_ms: 0,
                });
            }
            let progress = ProgressMeter::estimated("records read from Kafka", total as u64);
            self.read_logs(reader, logs, wanted, progress)?;
            Ok(self)
        })
        .await
    }

    fn read_logs(
        &mut self,
        reader: &TopicReader,
        logs: Vec<TopicLog>,
        wanted: Option<IdentityFilter>,
        mut progress: ProgressMeter,
    ) -> Result<()> {
        let began = Instant::now();
        let mut count = 0;
        for mut log in logs {
            let name = &log.name;
            let needs_keys = log.may_compact() && self.scope.explains_absences();
            let ranges = Vec::from_iter(log.partitions.iter().map(|log| log.from..log.end));
            reader.read_ranges(name, &ranges, |message| {
                count += 1;
                if count % PAUSE_EVERY == 0 {
                    let is_scanning = self
                        .is_scanning
                        .upgrade()
                        .ok_or_else(|| Error::transient("the comparison was canceled"))?;
                    // There is one line for progress, which belongs to the scan while that runs.
                    if !is_scanning.load(Ordering::Relaxed) {
                        progress.update(count);
                    }
                    if let Some(rate) = self.scope.rate {
                        let due = Duration::from_secs(count) / rate;
                        std::thread::sleep(due.saturating_sub(began.elapsed()));
                    }
                }
                if let Some(observe) = &mut self.scope.observer {
                    observe(message)?;
                }
                let partition = &mut log.partitions[message.partition() as usize];
                let mut entry = partition.add(&self.hasher, name, message);
                let precedes =
                    |fork: &Fork| !fork.precedes(origin(message, self.has_column_timestamps));
                entry.precedes_fork = self.forks.iter().any(precedes).into();
                if needs_keys {
                    let hash = self.hasher.hash_key(name, message.key());
                    self.keys
                        .push(RecordKey::new(hash, partition.is_recent(entry.offset)))?;
                }
                self.avro_keys.add(message, entry)?;
                if wanted
                    .as_ref()
                    .is_none_or(|wanted| wanted.might_contain(entry.fingerprint.identity))
                {
                    self.records.push(entry)?;
                }
                Ok(())
            })?;
            let starts = reader.topic_offsets(name, ranges.len(), Offset::Beginning)?;
            let ends = ask_twice(|| reader.topic_offsets(name, ranges.len(), Offset::End))?;
            for (at, log) in log.partitions.iter_mut().enumerate() {
                log.start = starts[at];
                log.later_offsets = (ends[at] - log.end).max(0);
            }
            log.read_at_ms = now_ms();
            // A record that has arrived during the read can have replaced one that was yet to be read.
            let unread =
                log.partitions
                    .iter()
                    .map(|partition| match log.has_gap(*partition, true) {
                        true => partition.end..partition.end + partition.later_offsets,
                        false => 0..0,
                    });
            let unread = Vec::from_iter(unread);
            if needs_keys
                && !matches!(self.scope.span, RecordSpan::Until(_))
                && unread.iter().any(|offsets| !offsets.is_empty())
            {
                reader.read_ranges(name, &unread, |message| {
                    let hash = self.hasher.hash_key(name, message.key());
                    self.keys.push(RecordKey::new(hash, true))
                })?;
            }
            self.logs.push(log);
        }
        Ok(())
    }
}

impl RecordScope {
    /// A search between two timestamps can only find records.
    pub(super) fn explains_absences(&self) -> bool {
        !matches!(self.span, RecordSpan::Between { .. })
    }

    /// Returns what to read in each partition of a topic whose last stable offsets are `ends`.
    fn partitions(
        &self,
        reader: &TopicReader,
        topic: &str,
        ends: &[i64],
    ) -> Result<Vec<PartitionLog>> {
        let mut logs = Vec::from_iter(ends.iter().map(|&end| PartitionLog {
            end,
            ..Default::default()
        }));
        match self.span {
            RecordSpan::Whole | RecordSpan::FromOldestRow { .. } => {}
            RecordSpan::From(ref offsets) => {
                for (log, &from) in logs
                    .iter_mut()
                    .zip(offsets.get(topic).into_iter().flatten())
                {
                    // An offset beyond the end belongs to a topic that was recreated or truncated since.
                    log.from = if from <= log.end { from } else { 0 };
                    log.expected_from = log.from;
                    if self.reads_whole_topics {
                        log.from = 0;
                    } else if self.looks_back {
                        let further = LOOK_BACK_MIN.max(LOOK_BACK_FACTOR * (log.end - log.from));
                        log.from = (log.from - further).max(0);
                    }
                }
            }
            RecordSpan::Until(ms) => {
                let lasts = reader.topic_offsets(topic, ends.len(), Offset::Offset(ms.max(0)))?;
                for (log, last) in logs.iter_mut().zip(lasts).filter(|(_, last)| *last >= 0) {
                    log.end = log.end.min(last);
                }
            }
            RecordSpan::Between {
                since_ms,
                until_ms,
                further,
            } => {
                let [firsts, lasts] = [since_ms, until_ms]
                    .map(|ms| reader.topic_offsets(topic, ends.len(), Offset::Offset(ms.max(0))));
                for ((log, first), last) in logs.iter_mut().zip(firsts?).zip(lasts?) {
                    if last >= 0 {
                        log.end = log.end.min(last + further);
                    }
                    log.from = if first >= 0 {
                        first.min(log.end)
                    } else {
                        log.end
                    };
                }
            }
        }
        for (partition, log) in (0..).zip(&mut logs) {
            let is_expected = |(name, only): &(String, Option<i32>)| {
                name == topic && only.is_none_or(|only| only == partition)
            };
            if self.is_limited_to_expected_partitions
                && !self.further_topics.iter().any(is_expected)
            {
                log.from = log.end;
            }
        }
        Ok(logs)
    }
}

/// The part of a topic that was read. A topic that does not exist has no partitions.
#[derive(Debug, Default)]
pub(super) struct TopicLog {
    pub name: String,
    /// `None` if the topic's configuration cannot be read.
    pub retention: Option<Retention>,
    pub partitions: Vec<PartitionLog>,
    /// When the read ended, in milliseconds since 1970.
    pub read_at_ms: i64,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PartitionLog {
    /// The log start offset after the read.
    start: i64,
    /// The offset at which the read started, or 0 if it started at the beginning.
    from: i64,
    /// The offset before which no row is expected to have its record.
    expected_from: i64,
    /// The offset at which the read ended, which is at most the last stable offset.
    end: i64,
    /// The number of offsets after `end`, at the end of the read.
    later_offsets: i64,
    pub has_open_transaction: bool,
    /// The number of committed records that were read.
    records: i64,
    /// The number of those before `expected_from`.
    earlier_records: i64,
    /// An upper bound for the size of the records read, as the broker stores them.
    bytes: i64,
    largest_record_bytes: i64,
}

impl PartitionLog {
    /// Returns whether a record at this offset can be that of a new row.
    pub(super) fn is_recent(&self, offset: i64) -> bool {
        offset >= self.expected_from
    }

    pub(super) fn is_read_from_start(&self) -> bool {
        self.from <= self.start
    }

    /// Counts a record of this partition, and returns its entry.
    fn add(
        &mut self,
        hasher: &RecordHasher,
        topic: &str,
        message: &BorrowedMessage<'_>,
    ) -> RecordEntry {
        let mut bytes = RECORD_OVERHEAD + message.key_len() + message.payload_len();
        let headers = headers_of(message).inspect(|(name, value)| {
            bytes += HEADER_OVERHEAD + name.len() + value.unwrap_or_default().len();
        });
        let (fingerprint, is_republished) =
            hasher.fingerprint(topic, message.key(), message.payload(), headers);
        self.bytes += bytes as i64;
        self.largest_record_bytes = self.largest_record_bytes.max(bytes as i64);
        self.records += 1;
        self.earlier_records += i64::from(message.offset() < self.expected_from);
        RecordEntry {
            fingerprint,
            offset: message.offset(),
            partition: message.partition(),
            is_republished: is_republished.into(),
            precedes_fork: 0,
            schema_id: message.payload().and_then(schema_id).unwrap_or(0),
            key_match: 0,
        }
    }
}

impl TopicLog {
    /// Returns the offsets that were read in each partition.
    pub(super) fn offsets(&self) -> Vec<Range<i64>> {
        self.partitions
            .iter()
            .map(|log| log.start.max(log.from)..log.end)
            .collect()
    }

    pub(super) fn partition(&self, partition: i32) -> PartitionLog {
        self.partitions
            .get(partition as usize)
            .copied()
            .unwrap_or_default()
    }

    /// Returns whether retention or compaction can have removed any record of a partition.
    pub(super) fn might_have_holes(&self, partition: i32) -> bool {
        let log = self.partition(partition);
        log.start > log.from || self.has_gap(log, false)
    }

    /// Returns whether the topic might be compacted, and offsets lack a record where a row can have had
    /// one. Transaction markers and aborted records also take offsets, so that is no proof.
    fn has_gap(&self, log: PartitionLog, can_be_old: bool) -> bool {
        let (from, records) = match can_be_old {
            true => (log.from, log.records),
            false => (
                log.from.max(log.expected_from),
                log.records - log.earlier_records,
            ),
        };
        self.may_compact() && records < log.end - from
    }

    pub(super) fn may_compact(&self) -> bool {
        self.retention
            .is_none_or(|retention| retention.is_compacted)
    }

    /// Returns the time before which a tombstone must have been written for compaction to remove it.
    pub(super) fn tombstones_expire_ms(&self) -> Option<i64> {
        Some(
            self.read_at_ms
                .saturating_sub(self.retention?.tombstone_ms?),
        )
    }

    /// Returns why Kafka might not show the record of a confirmed event, whose timestamp would be `earliest_ms`
    /// or later. Only the record of a row that `can_be_old` can precede the offsets of the previous pass.
    pub(super) fn explain_absence(
        &self,
        partition: i32,
        earliest_ms: i64,
        can_be_old: bool,
    ) -> Option<Verdict> {
        let log = self.partition(partition);
        // `kafka-delete-records.sh` moves the log start offset too, so that alone explains nothing.
        let might_have_expired = self.retention.is_none_or(|retention| {
            let age_ms = self
                .read_at_ms
                .saturating_sub(earliest_ms)
                .saturating_add(CLOCK_MARGIN_MS);
            // A broker deletes a segment for its size only if the rest still reaches the limit
            // (`UnifiedLog.deleteRetentionSizeBreachedSegments`).
            let unseen = (log.end - log.start - log.records).max(0) + log.later_offsets;
            let size = log
                .bytes
                .saturating_add(unseen.saturating_mul(log.largest_record_bytes));
            retention.max_age_ms.is_some_and(|limit| age_ms > limit)
                || retention.max_bytes.is_some_and(|limit| size >= limit)
        });
        let expected_from = if can_be_old { 0 } else { log.expected_from };
        if log.has_open_transaction {
            Some(Verdict::OpenTransaction)
        } else if log.start > expected_from && might_have_expired {
            Some(Verdict::Retention)
        } else {
            self.has_gap(log, can_be_old).then_some(Verdict::Compaction)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    /// Explains the absence of an event from a partition that ends at 10 and holds 100 bytes.
    fn explain(retention: Option<Retention>, start: i64, records: i64, age_ms: i64) -> Verdict {
        let log = PartitionLog {
            start,
            end: 10,
            records,
            bytes: 100,
            ..PartitionLog::default()
        };
        TopicLog {
            retention,
            partitions: vec![log],
            ..TopicLog::default()
        }
        .explain_absence(0, -age_ms, false)
        .unwrap_or(Verdict::Missing)
    }

    #[test]
    fn retention_explains_only_what_its_limits_allow() {
        let by_age = Some(Retention {
            max_age_ms: Some(HOUR),
            ..Retention::default()
        });
        assert_eq!(explain(by_age, 4, 6, 2 * HOUR), Verdict::Retention);
        assert_eq!(explain(by_age, 4, 6, HOUR / 2), Verdict::Missing);
        assert_eq!(explain(by_age, 0, 10, 2 * HOUR), Verdict::Missing);
        let by_size = |limit| {
            Some(Retention {
                max_bytes: Some(limit),
                ..Retention::default()
            })
        };
        assert_eq!(explain(by_size(100), 4, 6, 0), Verdict::Retention);
        assert_eq!(explain(by_size(101), 4, 6, 0), Verdict::Missing);
        assert_eq!(explain(None, 4, 6, 0), Verdict::Retention);
    }

    #[test]
    fn compaction_explains_nothing_in_a_partition_without_gaps() {
        let compacted = Some(Retention {
            is_compacted: true,
            ..Retention::default()
        });
        assert_eq!(explain(compacted, 0, 9, 0), Verdict::Compaction);
        assert_eq!(explain(compacted, 0, 10, 0), Verdict::Missing);
        assert_eq!(explain(None, 0, 9, 0), Verdict::Compaction);
        assert_eq!(
            explain(Some(Retention::default()), 0, 9, 0),
            Verdict::Missing
        );
    }
}
