//! Reads the committed records of the topics that the selected rows are routed to.

use std::collections::{BTreeSet, HashSet};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use rdkafka::message::{BorrowedMessage, Message as _};
use tokio::task::spawn_blocking;

use super::avro_keys::AvroKeyMatcher;
use super::fingerprint::RecordHasher;
use super::record_entry::RecordEntry;
use super::rows::{RowEntry, ScannedRows};
use super::scope::{RecordScope, RecordSpan};
use super::sorter::Sorter;
use super::topic_log::{PartitionLog, TopicLog};
use crate::config::{Config, KafkaConfig};
use crate::core::avro::schema_id;
use crate::error::{Error, Result};
use crate::kafka::retention;
use crate::outbox::offsets::{high_watermarks, wait_until_stable};
use crate::outbox::records::headers_of;
use crate::outbox::topic::TopicReader;
use crate::output::ProgressMeter;

/// More than the framing of a record and of a batch that holds only that record, and than that of one
/// header (Kafka protocol, record batch version 2).
const RECORD_OVERHEAD: usize = 100;
const HEADER_OVERHEAD: usize = 10;
/// The number of records between two checks of the rate.
const PAUSE_EVERY: u64 = 256;

/// Reads the topics of one comparison, each of them once.
pub(super) struct RecordReader {
    kafka: KafkaConfig,
    scope: RecordScope,
    wait: Duration,
    hasher: Arc<RecordHasher>,
    /// Whether the rows are still being scanned. The reader stops when the comparison drops this flag.
    is_scanning: Weak<AtomicBool>,
    records: Sorter<RecordEntry>,
    logs: Vec<TopicLog>,
    avro_keys: AvroKeyMatcher,
}

impl RecordReader {
    pub(super) fn new(
        config: &Config,
        hasher: &Arc<RecordHasher>,
        scope: RecordScope,
        wait: Duration,
        is_scanning: &Arc<AtomicBool>,
    ) -> Self {
        RecordReader {
            kafka: config.kafka.clone(),
            avro_keys: AvroKeyMatcher::new(config, hasher),
            scope,
            wait,
            hasher: Arc::clone(hasher),
            is_scanning: Arc::downgrade(is_scanning),
            records: Sorter::new(),
            logs: Vec::new(),
        }
    }

    /// Reads the first topics of a scan that is still running. A reader with a rate limit is in no
    /// hurry, and leaves them for later.
    pub(super) async fn read_ahead(self, topics: Vec<String>) -> Result<Self> {
        if self.scope.rate.is_some() {
            return Ok(self);
        }
        let partitions = vec![None; topics.len()];
        self.read(topics, partitions, None).await
    }

    /// Reads the remaining topics. Returns all records, and one description for each of
    /// `scanned.topics` and then for each further topic.
    pub(super) async fn finish(
        mut self,
        scanned: &mut ScannedRows,
    ) -> Result<(Sorter<RecordEntry>, Vec<TopicLog>)> {
        (self.avro_keys).set_rows(std::mem::take(&mut scanned.avro_keys));
        let (mut topics, mut partitions) = places(scanned, &self.scope);
        topics.drain(..self.logs.len());
        partitions.drain(..self.logs.len());
        // With few rows, this keeps the records of a large topic from being written to temporary files.
        let wanted = scanned
            .rows
            .in_memory()
            .map(|rows| rows.iter().map(|row| row.fingerprint.identity).collect());
        let mut reader = self.read(topics, partitions, wanted).await?;
        let names = scanned.names.payloads()?;
        let matched = spawn_blocking(move || {
            reader.avro_keys.finish(&names, &mut reader.records)?;
            Ok((reader.records, reader.logs))
        });
        matched
            .await
            .map_err(|e| Error::bug("the task that compares Avro keys failed").with_source(e))?
    }

    async fn read(
        mut self,
        topics: Vec<String>,
        partitions: Vec<Partitions>,
        wanted: Option<HashSet<u64>>,
    ) -> Result<Self> {
        if topics.is_empty() {
            return Ok(self);
        }
        let kafka = &self.kafka;
        let high =
            high_watermarks(kafka, topics.iter().cloned().collect(), BTreeSet::new()).await?;
        if !self.wait.is_zero() {
            wait_until_stable(kafka, high.clone(), self.wait).await?;
        }
        // These settings explain absences, which a partial read does not establish.
        let explained = if matches!(self.scope.span, RecordSpan::Whole) {
            &topics[..]
        } else {
            &[]
        };
        let settings = retention::read(kafka, explained).await?;
        let read = spawn_blocking(move || {
            let reader = TopicReader::new(&self.kafka)?;
            let stable = reader.end_offsets(&topics, |_, e| Err(e))?;
            let mut logs = Vec::new();
            for (name, partitions) in topics.into_iter().zip(partitions) {
                let ranges = ranges(&reader, &name, &stable[&name], &self.scope.span)?;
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
            let mut collector = RecordCollector {
                progress: progress_meter(&reader, &logs)?,
                owner: &mut self,
                wanted,
                began: Instant::now(),
                count: 0,
            };
            logs.iter_mut()
                .try_for_each(|log| collector.read_topic(&reader, log))?;
            self.logs.extend(logs);
            Ok(self)
        });
        read.await
            .map_err(|e| Error::bug("the task that reads the topics failed").with_source(e))?
    }
}

fn progress_meter(reader: &TopicReader, logs: &[TopicLog]) -> Result<ProgressMeter> {
    // The offsets before the log start hold no records any more.
    let starts =
        reader.start_offsets_of(logs.iter().map(|log| (&*log.name, log.partitions.len())))?;
    let partitions = logs.iter().flat_map(|log| &log.partitions).zip(starts);
    let offsets =
        partitions.map(|(partition, start)| (partition.end - partition.from.max(start)).max(0));
    Ok(ProgressMeter::estimated(
        "records read from Kafka",
        offsets.sum::<i64>().unsigned_abs(),
    ))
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

struct RecordCollector<'a> {
    owner: &'a mut RecordReader,
    /// The identities of all selected rows, if they fit in memory.
    wanted: Option<HashSet<u64>>,
    began: Instant,
    count: u64,
    progress: ProgressMeter,
}

impl RecordCollector<'_> {
    fn read_topic(&mut self, reader: &TopicReader, log: &mut TopicLog) -> Result<()> {
        let ranges = Vec::from_iter(
            log.partitions
                .iter()
                .map(|partition| partition.from..partition.end),
        );
        reader.read_ranges(&log.name, &ranges, |message| {
            self.count_and_pause()?;
            if let Some(observe) = &mut self.owner.scope.observer {
                observe(message)?;
            }
            let partition = &mut log.partitions[message.partition() as usize];
            self.add(&log.name, message, partition)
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

    fn count_and_pause(&mut self) -> Result<()> {
        self.count += 1;
        if !self.count.is_multiple_of(PAUSE_EVERY) {
            return Ok(());
        }
        let Some(is_scanning) = self.owner.is_scanning.upgrade() else {
            return Err(Error::transient("the comparison was canceled"));
        };
        // There is one line for progress, which belongs to the scan while that runs.
        if !is_scanning.load(Ordering::Relaxed) {
            self.progress.update(self.count);
        }
        if let Some(rate) = self.owner.scope.rate {
            let due = Duration::from_secs(self.count) / rate;
            std::thread::sleep(due.saturating_sub(self.began.elapsed()));
        }
        Ok(())
    }

    fn add(
        &mut self,
        topic: &str,
        message: &BorrowedMessage<'_>,
        partition: &mut PartitionLog,
    ) -> Result<()> {
        let mut bytes = RECORD_OVERHEAD + message.key_len() + message.payload_len();
        let headers = headers_of(message).inspect(|(name, value)| {
            bytes += HEADER_OVERHEAD + name.len() + value.map_or(0, <[u8]>::len);
        });
        let (fingerprint, is_republished) =
            self.owner
                .hasher
                .fingerprint(topic, message.key(), message.payload(), headers);
        partition.bytes += bytes as i64;
        partition.largest_record_bytes = partition.largest_record_bytes.max(bytes as i64);
        partition.records += 1;
        let entry = RecordEntry {
            fingerprint,
            offset: message.offset(),
            partition: message.partition(),
            is_republished: is_republished.into(),
            schema_id: message.payload().and_then(schema_id).unwrap_or(0),
            key_match: 0,
        };
        self.owner.avro_keys.add(message, entry)?;
        let is_wanted = |wanted: &HashSet<u64>| wanted.contains(&entry.fingerprint.identity);
        if self.wanted.as_ref().is_none_or(is_wanted) {
            self.owner.records.push(entry)?;
        }
        Ok(())
    }
}
