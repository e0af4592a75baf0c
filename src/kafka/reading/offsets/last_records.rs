//! Detects a partition that has lost records and has then grown past its old end offset, by the
//! hash of the record that was last in it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use rdkafka::consumer::Consumer as _;
use rdkafka::error::KafkaError;
use rdkafka::message::{BorrowedMessage, Message as _};
use rdkafka::{Offset, TopicPartitionList};
use sha2::{Digest as _, Sha256};

use super::list::PartitionsByLeader;
use super::{ComparedTopics, PartitionOffsets, offset_of};
use crate::config::KafkaConfig;
use crate::error::{Error, Result};
use crate::kafka::admin::cluster::existing_topics;
use crate::kafka::admin::metadata::find_topic;
use crate::kafka::client::REQUEST_TIMEOUT;
use crate::kafka::reading::reader::{IfUnknown, PartitionReader, current_consumer};
use crate::kafka::workarounds::headers::headers_of;
use crate::kafka::workarounds::watchdog::reading;

/// How many offsets before its end a partition is searched, in successive attempts. Transaction
/// markers and aborted records occupy offsets too.
const SEARCH_DEPTHS: [i64; 2] = [8, 4096];
const POLL_TIMEOUT: Duration = Duration::from_millis(20);
/// How long a read waits for other partitions after an error, such as a missing Read ACL.
const WAIT_AFTER_ERROR: Duration = Duration::from_millis(300);
const FAILURE: &str = "could not read the topics' last records";

/// A committed record that was the last of its partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LastRecord {
    pub offset: i64,
    /// Never 0. It is stored, so its definition must not change.
    pub hash: u64,
}

/// One [`LastRecord`] by topic and partition.
pub(crate) type LastRecords = BTreeMap<String, BTreeMap<i32, LastRecord>>;

/// A range of offsets by topic and partition.
type OffsetRanges = BTreeMap<(String, i32), Range<i64>>;

impl LastRecord {
    fn of(message: &BorrowedMessage<'_>) -> Self {
        let mut digest = Sha256::new();
        digest.update(message.timestamp().to_millis().unwrap_or(-1).to_be_bytes());
        let mut add = |bytes: Option<&[u8]>| {
            digest.update(bytes.map_or(-1, |bytes| bytes.len() as i64).to_be_bytes());
            digest.update(bytes.unwrap_or_default());
        };
        add(message.key());
        add(message.payload());
        for (_, value) in headers_of(message) {
            add(value);
        }
        let digest = digest.finalize();
        LastRecord {
            offset: message.offset(),
            hash: u64::from_be_bytes(std::array::from_fn(|at| digest[at])).max(1),
        }
    }
}

/// Returns the last committed record of each partition of these topics, if it is newer than the
/// `known` one and can be read within about `limit`.
pub(crate) async fn find_newer(
    kafka: &KafkaConfig,
    topics: Vec<String>,
    known: LastRecords,
    limit: Duration,
) -> Result<LastRecords> {
    let (kafka, deadline) = (kafka.clone(), Instant::now() + limit);
    reading("reads the last records", move || {
        let mut reader = Some(RangeReader::new(&kafka, &topics, deadline)?);
        let mut unsearched = reader.as_ref().map(RangeReader::logs).unwrap_or_default();
        for ((topic, partition), range) in &mut unsearched {
            if let Some(known) = known.get(topic).and_then(|known| known.get(partition)) {
                range.start = range.start.max(known.offset + 1);
            }
        }
        let mut found = LastRecords::new();
        for depth in SEARCH_DEPTHS {
            unsearched.retain(|(topic, partition), range| {
                let is_found = found
                    .get(topic)
                    .is_some_and(|of| of.contains_key(partition));
                !is_found && !range.is_empty()
            });
            if unsearched.is_empty() {
                break;
            }
            let tails = unsearched.iter_mut().map(|(partition, range)| {
                let tail = range.start.max(range.end - depth)..range.end;
                range.end = tail.start;
                (partition.clone(), tail)
            });
            let reader = match reader.take() {
                Some(reader) => reader,
                None => RangeReader::new(&kafka, &topics, deadline)?,
            };
            reader.read(&mut tails.collect(), |message| {
                let topic = found.entry(message.topic().to_owned()).or_default();
                topic.insert(message.partition(), LastRecord::of(message));
            })?;
        }
        Ok(found)
    })
    .await?
}

/// Checks that the `known` records are still there, unless retention or compaction can have removed
/// them. A topic that is now too short counts as unknown. Gives up after about `limit`.
pub(crate) async fn compare(
    kafka: &KafkaConfig,
    known: LastRecords,
    limit: Duration,
) -> Result<ComparedTopics> {
    if known.is_empty() {
        return Ok(ComparedTopics::default());
    }
    let (config, deadline) = (kafka.clone(), Instant::now() + limit);
    let read = move || compare_records(&config, &known, deadline);
    let (mut compared, with_gaps) = reading("reads the last records", read).await??;
    if !with_gaps.is_empty() {
        // Without compaction, a gap is a transaction marker or an aborted record in the record's place.
        let described = existing_topics(kafka, Vec::from_iter(with_gaps)).await?;
        let topics = described.topics.into_iter();
        let uncompacted = topics.filter(|(_, topic)| topic.is_uncompacted);
        compared.lost.extend(uncompacted.map(|(name, _)| name));
    }
    Ok(compared)
}

/// Also returns the topics in which a known record's offset is inside the log, but has no record. Blocks.
fn compare_records(
    kafka: &KafkaConfig,
    known: &LastRecords,
    deadline: Instant,
) -> Result<(ComparedTopics, BTreeSet<String>)> {
    let reader = RangeReader::new(kafka, &Vec::from_iter(known.keys().cloned()), deadline)?;
    let logs = reader.logs();
    let mut compared = ComparedTopics::default();
    let mut unread = OffsetRanges::new();
    for (topic, records) in known {
        for (&partition, record) in records {
            let partition = (topic.clone(), partition);
            match logs.get(&partition) {
                Some(log) if record.offset < log.start => {}
                Some(log) if record.offset < log.end => {
                    unread.insert(partition, record.offset..record.offset + 1);
                }
                _ => drop(compared.unknown.insert(topic.clone())),
            }
        }
    }
    let mut absent = unread.clone();
    reader.read(&mut unread, |message| {
        let (topic, partition) = (message.topic().to_owned(), message.partition());
        if LastRecord::of(message) != known[&topic][&partition] {
            compared.lost.insert(topic.clone());
        }
        absent.remove(&(topic, partition));
    })?;
    let mut with_gaps = BTreeSet::new();
    if !absent.is_empty() {
        // Retention can have deleted a record during the read.
        let starts = reader.offsets(Offset::Beginning);
        for (key, range) in absent {
            let start = offset_of(&starts, &key.0, key.1).filter(|_| !unread.contains_key(&key));
            match start {
                Some(start) if start > range.start => false,
                Some(_) => with_gaps.insert(key.0),
                None => compared.unknown.insert(key.0),
            };
        }
    }
    Ok((compared, with_gaps))
}

/// Reads a few committed records from each partition of many topics at once. Its methods block.
struct RangeReader {
    consumer: PartitionReader,
    partitions: PartitionsByLeader,
    deadline: Instant,
}

impl RangeReader {
    fn new(kafka: &KafkaConfig, topics: &[String], deadline: Instant) -> Result<Self> {
        let settings = [
            ("isolation.level", "read_committed"),
            ("queued.max.messages.kbytes", "16384"),
            ("fetch.max.bytes", "8388608"),
            ("fetch.queue.backoff.ms", "5"),
        ];
        let first = topics.first().map(String::as_str);
        let consumer = current_consumer(kafka, &settings, first, IfUnknown::Retry, FAILURE)?;
        let mut partitions = PartitionsByLeader::default();
        for topic in topics.iter().take_while(|_| Instant::now() < deadline) {
            let metadata = consumer.fetch_metadata(Some(topic), REQUEST_TIMEOUT);
            let metadata = metadata
                .map_err(|e| consumer.failure(format!("could not read topic {topic}"), e))?;
            let found = find_topic(&metadata, topic).map(|found| found.partitions());
            for partition in found.unwrap_or_default() {
                partitions.add(topic, partition);
            }
        }
        Ok(RangeReader {
            consumer,
            partitions,
            deadline,
        })
    }

    fn offsets(&self, which: Offset) -> PartitionOffsets {
        (self.consumer).call(|consumer| {
            self.partitions
                .offsets(consumer.client(), which, REQUEST_TIMEOUT)
        })
    }

    /// Returns the offsets from each partition's start to its last stable offset, if its leader answers.
    fn logs(&self) -> OffsetRanges {
        let starts = self.offsets(Offset::Beginning);
        let mut logs = OffsetRanges::new();
        for (topic, ends) in self.offsets(Offset::End) {
            for (partition, end) in ends {
                if let Some(start) = offset_of(&starts, &topic, partition) {
                    logs.insert((topic.clone(), partition), start..end);
                }
            }
        }
        logs
    }

    /// Passes the records in `ranges` to `take`, and removes each range that it has read to its end.
    /// It can be called only once, because it leaves the partitions paused.
    fn read(
        &self,
        ranges: &mut OffsetRanges,
        mut take: impl FnMut(&BorrowedMessage<'_>),
    ) -> Result<()> {
        let failed = |e| Error::transient(FAILURE).with_source(e);
        let mut from = TopicPartitionList::new();
        for ((topic, partition), range) in ranges.iter() {
            let mut element = from.add_partition(topic, *partition);
            element
                .set_offset(Offset::Offset(range.start))
                .map_err(failed)?;
        }
        self.consumer.assign(&from).map_err(failed)?;
        let (mut progressed, mut idle_timeout) = (Instant::now(), REQUEST_TIMEOUT);
        while !ranges.is_empty() && Instant::now() < self.deadline.min(progressed + idle_timeout) {
            let mut positions = Vec::new();
            match self.consumer.poll(POLL_TIMEOUT) {
                Some(Ok(message)) => {
                    let key = (message.topic().to_owned(), message.partition());
                    if ranges
                        .get(&key)
                        .is_some_and(|range| range.contains(&message.offset()))
                    {
                        take(&message);
                        progressed = Instant::now();
                    }
                    positions.push((key, message.offset() + 1));
                }
                // This error does not name its topic, so the positions show the ends instead.
                Some(Err(KafkaError::PartitionEOF(_))) => {}
                Some(Err(_)) => idle_timeout = WAIT_AFTER_ERROR,
                // A position also passes transaction markers, which are no messages.
                None => {
                    for at in self.consumer.position().map_err(failed)?.elements() {
                        if let Offset::Offset(next) = at.offset() {
                            positions.push(((at.topic().to_owned(), at.partition()), next));
                        }
                    }
                }
            }
            for (key, next) in positions {
                if ranges.get(&key).is_some_and(|range| next >= range.end) {
                    ranges.remove(&key);
                    self.consumer.pause(&key.0, key.1).map_err(failed)?;
                }
            }
        }
        Ok(())
    }
}
