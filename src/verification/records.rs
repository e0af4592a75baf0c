//! Reads the committed records of the topics that the selected rows are routed to.

use std::collections::{BTreeSet, HashSet};
use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

use bytemuck::{Pod, Zeroable};
use rdkafka::message::{BorrowedMessage, Message as _};
use tokio::task::spawn_blocking;

use super::fingerprint::{Fingerprint, RecordHasher};
use super::rows::{RowEntry, ScannedRows};
use super::scope::{RecordObserver, RecordScope, RecordSpan};
use super::sorter::Sorter;
use super::topic_log::{PartitionLog, TopicLog};
use crate::config::KafkaConfig;
use crate::error::{Error, Result};
use crate::kafka::retention;
use crate::output::ProgressMeter;
use crate::stored::offsets::{high_watermarks, wait_until_stable};
use crate::stored::records::headers_of;
use crate::stored::topic::TopicReader;

/// More than the framing of a record and of a batch that holds only that record, and than that of one
/// header (Kafka protocol, record batch version 2).
const RECORD_OVERHEAD: usize = 100;
const HEADER_OVERHEAD: usize = 10;
/// The number of records between two checks of the rate.
const PAUSE_EVERY: u64 = 256;

/// One record in a topic. Entries sort by their fingerprint, and then by their offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
#[repr(C)]
pub(super) struct RecordEntry {
    pub fingerprint: Fingerprint,
    pub offset: i64,
    pub partition: i32,
    pub is_republished: u32,
}

/// Returns the records, and one description for each of `scanned.topics` and then for each further topic.
pub(super) async fn read(
    kafka: &KafkaConfig,
    scanned: &ScannedRows,
    hasher: RecordHasher,
    scope: RecordScope,
    wait: Duration,
) -> Result<(Sorter<RecordEntry>, Vec<TopicLog>)> {
    let (topics, partitions) = places(scanned, &scope);
    if topics.is_empty() {
        return Ok((Sorter::new(), Vec::new()));
    }
    let high = high_watermarks(kafka, topics.iter().cloned().collect(), BTreeSet::new()).await?;
    if !wait.is_zero() {
        wait_until_stable(kafka, high.clone(), wait).await?;
    }
    // These settings explain absences, which a partial read does not establish.
    let explained = if matches!(scope.span, RecordSpan::Whole) {
        &topics[..]
    } else {
        &[]
    };
    let settings = retention::read(kafka, explained).await?;
    // With few rows, this keeps the records of a large topic from being written to temporary files.
    let wanted = scanned
        .rows
        .in_memory()
        .map(|rows| rows.iter().map(|row| row.fingerprint.identity).collect());
    let kafka = kafka.clone();
    let read = spawn_blocking(move || {
        let reader = TopicReader::new(&kafka)?;
        let stable = reader.end_offsets(&topics, |_, e| Err(e))?;
        let mut logs = Vec::new();
        for (name, partitions) in topics.into_iter().zip(partitions) {
            let ranges = ranges(&reader, &name, &stable[&name], &scope.span)?;
            let log = |(range, partition): (Range<i64>, usize)| {
                let is_read = partitions
                    .as_ref()
                    .is_none_or(|read| read.contains(&(partition as i32)));
                PartitionLog {
                    from: if is_read { range.start } else { range.end },
                    end: range.end,
                    has_open_transaction: high[&name]
                        .get(partition)
                        .is_some_and(|high| stable[&name][partition] < *high),
                    ..PartitionLog::default()
                }
            };
            logs.push(TopicLog {
                partitions: ranges.into_iter().zip(0..).map(log).collect(),
                retention: settings.get(&name).copied(),
                name,
                read_at_ms: 0,
            });
        }
        // The offsets before the log start hold no records any more.
        let starts =
            reader.start_offsets_of(logs.iter().map(|log| (&*log.name, log.partitions.len())))?;
        let partitions = logs.iter().flat_map(|log| &log.partitions).zip(starts);
        let offsets =
            partitions.map(|(partition, start)| (partition.end - partition.from.max(start)).max(0));
        let mut collector = RecordCollector {
            hasher,
            wanted,
            records: Sorter::new(),
            observer: scope.observer,
            rate: scope.rate,
            began: Instant::now(),
            count: 0,
            progress: ProgressMeter::estimated(
                "records read from Kafka",
                offsets.sum::<i64>().unsigned_abs(),
            ),
        };
        logs.iter_mut()
            .try_for_each(|log| collector.read_topic(&reader, log))?;
        Ok((collector.records, logs))
    });
    read.await
        .map_err(|e| Error::bug("the task that reads the topics failed").with_source(e))?
}

/// The partitions of a topic to read. `None` means all.
type Partitions = Option<BTreeSet<i32>>;

/// Returns the topics to read, and the partitions of each.
fn places(scanned: &ScannedRows, scope: &RecordScope) -> (Vec<String>, Vec<Partitions>) {
    let mut topics = scanned.topics.clone();
    let mut partitions: Vec<Partitions> = vec![Some(BTreeSet::new()); topics.len()];
    let rows = scanned
        .rows
        .in_memory()
        .filter(|_| scope.is_limited_to_expected_partitions);
    let mut add = |topic: &str, added: Partitions| {
        let at = topics
            .iter()
            .position(|known| known == topic)
            .unwrap_or_else(|| {
                topics.push(topic.to_owned());
                partitions.push(Some(BTreeSet::new()));
                topics.len() - 1
            });
        partitions[at] = partitions[at]
            .take()
            .zip(added)
            .map(|(known, added)| &known | &added);
    };
    for row in rows.unwrap_or_default() {
        let partition = row.has(RowEntry::HAS_KEY).then(|| [row.partition].into());
        add(&scanned.topics[row.topic as usize], partition);
    }
    for (topic, further) in &scope.further_topics {
        add(topic, further.map(|partition| [partition].into()));
    }
    if rows.is_none() {
        partitions.fill(None);
    }
    (topics, partitions)
}

/// Returns the offsets to read in each partition of a topic whose last stable offsets are `ends`.
fn ranges(
    reader: &TopicReader,
    topic: &str,
    ends: &[i64],
    span: &RecordSpan,
) -> Result<Vec<Range<i64>>> {
    let mut ranges = Vec::from_iter(ends.iter().map(|end| 0..*end));
    match span {
        RecordSpan::Whole => {}
        RecordSpan::From(offsets) => {
            for (range, from) in ranges
                .iter_mut()
                .zip(offsets.get(topic).into_iter().flatten())
            {
                // An offset beyond the end belongs to a topic that was recreated or truncated since.
                range.start = if *from <= range.end { *from } else { 0 };
            }
        }
        RecordSpan::Between {
            since_ms,
            until_ms,
            further,
        } => {
            let firsts = reader.offsets_for_time(topic, ends.len(), *since_ms)?;
            let lasts = reader.offsets_for_time(topic, ends.len(), *until_ms)?;
            for (range, (first, last)) in ranges.iter_mut().zip(firsts.into_iter().zip(lasts)) {
                range.end = last.map_or(range.end, |last| range.end.min(last + further));
                range.start = first.map_or(range.end, |first| first.min(range.end));
            }
        }
    }
    Ok(ranges)
}

struct RecordCollector {
    hasher: RecordHasher,
    /// The identities of all selected rows, if they fit in memory.
    wanted: Option<HashSet<u64>>,
    records: Sorter<RecordEntry>,
    observer: Option<RecordObserver>,
    rate: Option<u32>,
    began: Instant,
    count: u64,
    progress: ProgressMeter,
}

impl RecordCollector {
    fn read_topic(&mut self, reader: &TopicReader, log: &mut TopicLog) -> Result<()> {
        let ranges = Vec::from_iter(
            log.partitions
                .iter()
                .map(|partition| partition.from..partition.end),
        );
        reader.read_ranges(&log.name, &ranges, |message| {
            self.count_and_pause();
            self.observer
                .iter_mut()
                .for_each(|observe| observe(message));
            self.add(message, &mut log.partitions[message.partition() as usize])
        })?;
        let bounds = reader.bounds(&log.name, ranges.len())?;
        for (partition, bounds) in log.partitions.iter_mut().zip(bounds) {
            partition.start = bounds.start;
            partition.later_offsets = (bounds.end - partition.end).max(0);
        }
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        log.read_at_ms = now.as_millis().try_into().unwrap_or(i64::MAX);
        Ok(())
    }

    fn count_and_pause(&mut self) {
        self.count += 1;
        if !self.count.is_multiple_of(PAUSE_EVERY) {
            return;
        }
        self.progress.update(self.count);
        if let Some(rate) = self.rate {
            let due = Duration::from_secs(self.count) / rate;
            std::thread::sleep(due.saturating_sub(self.began.elapsed()));
        }
    }

    fn add(&mut self, message: &BorrowedMessage<'_>, partition: &mut PartitionLog) -> Result<()> {
        let mut bytes = RECORD_OVERHEAD + message.key_len() + message.payload_len();
        let headers = headers_of(message).inspect(|(name, value)| {
            bytes += HEADER_OVERHEAD + name.len() + value.map_or(0, <[u8]>::len);
        });
        let (fingerprint, is_republished) =
            self.hasher
                .fingerprint(message.topic(), message.key(), message.payload(), headers);
        partition.bytes += bytes as i64;
        partition.largest_record_bytes = partition.largest_record_bytes.max(bytes as i64);
        partition.records += 1;
        if self
            .wanted
            .as_ref()
            .is_some_and(|wanted| !wanted.contains(&fingerprint.identity))
        {
            return Ok(());
        }
        self.records.push(RecordEntry {
            fingerprint,
            offset: message.offset(),
            partition: message.partition(),
            is_republished: is_republished.into(),
        })
    }
}
