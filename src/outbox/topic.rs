//! Reads the records and offsets of Kafka topics.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::time::{Duration, SystemTime};

use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{BorrowedMessage, Message as _};
use rdkafka::{Offset, TopicPartitionList};

use crate::config::KafkaConfig;
use crate::core::Diagnostic;
use crate::core::fork::RecordOrigin;
use crate::error::{Error, Result};
use crate::kafka;
use crate::output::ProgressMeter;

/// The timeout of one request to the brokers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of topics in one request. With thousands of topics, a round trip and a fetch for each
/// would take minutes.
const BATCH_TOPICS: usize = 100;
/// For more topics than this, one list of all topics is faster than a Metadata request for each.
const LIST_ALL_ABOVE: usize = 10;
/// Reading a topic fails if nothing arrives for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(70);

/// Where the read of a topic starts.
#[derive(Debug, Clone, Copy)]
pub enum ReadStart {
    Beginning,
    /// The first record at or after this time. Do not use it if record timestamps come from a
    /// column, which can hold any value.
    Time(SystemTime),
    /// This many records before the end of each partition.
    Last(i64),
}

/// Passes a topic's records from `start` to its end to `take`. Blocks. Returns whether the records
/// read are all that were ever published to it.
pub fn read_topic(
    kafka: &KafkaConfig,
    topic: &str,
    start: ReadStart,
    take: impl FnMut(&BorrowedMessage<'_>),
) -> Result<bool> {
    let read =
        TopicReader::new(kafka)?.read(&[(topic.to_owned(), start)].into(), take, |_, e| Err(e))?;
    let missing = || Error::transient(format!("could not read topic {topic}: it does not exist"));
    Ok(read.get(topic).ok_or_else(missing)?.is_complete(false))
}

/// How much of a topic was read.
pub(crate) struct Coverage {
    /// Whether retention has deleted records at the beginning of a partition.
    is_trimmed: bool,
    /// Whether a record was read for every offset. Compaction and transaction markers leave gaps.
    is_dense: bool,
    /// Whether retention has emptied a partition, or reached the time from which it was read.
    pub is_cut: bool,
}

impl Coverage {
    /// Returns whether every record ever published was read. Set `gaps_are_empty` if the topic is
    /// not compacted and was read from its start.
    pub(crate) fn is_complete(&self, gaps_are_empty: bool) -> bool {
        !self.is_trimmed && (gaps_are_empty || self.is_dense)
    }
}

/// A topic's name and its number of partitions.
type Partitioned<'a> = (&'a str, i32);

/// Reads many topics with one client. All methods block.
pub(crate) struct TopicReader(kafka::PartitionReader);

impl TopicReader {
    pub(crate) fn new(kafka: &KafkaConfig) -> Result<Self> {
        // Records of aborted transactions do not count as delivered. The fetch wait is short
        // because later requests to the same broker queue behind a fetch at the end of a topic.
        let settings = [
            ("isolation.level", "read_committed"),
            ("fetch.wait.max.ms", "10"),
            // By default, librdkafka prefetches 64 MiB and then pauses for a second (CONFIGURATION.md).
            ("queued.max.messages.kbytes", "16384"),
            ("fetch.queue.backoff.ms", "5"),
        ];
        kafka::current_consumer(kafka, &settings, None).map(TopicReader)
    }

    /// Creates a reader that also sees the records of open and aborted transactions.
    pub(crate) fn uncommitted(kafka: &KafkaConfig) -> Result<Self> {
        kafka::current_consumer(kafka, &[("isolation.level", "read_uncommitted")], None)
            .map(TopicReader)
    }

    /// Returns the offset up to which this reader can read each partition: the last stable offset, or the high watermark for
    /// [`TopicReader::uncommitted`]. A topic that does not exist has no partitions. One whose error `on_error` accepts is left out.
    pub(crate) fn end_offsets<'a>(
        &self,
        topics: impl IntoIterator<Item = &'a String>,
        mut on_error: impl FnMut(&str, Error) -> Result<()>,
    ) -> Result<BTreeMap<String, Vec<i64>>> {
        let topics: Vec<&String> = topics.into_iter().collect();
        let mut ends: BTreeMap<_, _> = topics
            .iter()
            .map(|topic| ((*topic).clone(), Vec::new()))
            .collect();
        let mut unreadable = Vec::new();
        let request = |batch: &[Partitioned<'_>]| {
            let names = batch.iter().map(|(topic, _)| (*topic).to_owned());
            ends.extend(names.zip(self.offsets(batch, |_| Offset::End)?));
            Ok(())
        };
        self.in_batches(&topics, request, |topic, e| {
            unreadable.push(topic.to_owned());
            on_error(topic, e)
        })?;
        unreadable.iter().for_each(|topic| drop(ends.remove(topic)));
        Ok(ends)
    }

    /// Returns the log start offset and the end offset of each of the first `partitions` of a topic.
    pub(crate) fn bounds(&self, topic: &str, partitions: usize) -> Result<Vec<Range<i64>>> {
        let starts = self.topic_offsets(topic, partitions, Offset::Beginning)?;
        let ends = self.topic_offsets(topic, partitions, Offset::End)?;
        Ok(starts
            .into_iter()
            .zip(ends)
            .map(|(start, end)| start..end)
            .collect())
    }

    /// Returns the offset of each partition's first record with this timestamp or a later one.
    pub(crate) fn offsets_for_time(
        &self,
        topic: &str,
        partitions: usize,
        timestamp_ms: i64,
    ) -> Result<Vec<Option<i64>>> {
        let offsets = self.topic_offsets(topic, partitions, Offset::Offset(timestamp_ms.max(0)))?;
        Ok(offsets
            .into_iter()
            .map(|offset| (offset >= 0).then_some(offset))
            .collect())
    }

    fn topic_offsets(&self, topic: &str, partitions: usize, time: Offset) -> Result<Vec<i64>> {
        if partitions == 0 {
            return Ok(Vec::new());
        }
        Ok(self
            .offsets(&[(topic, partitions as i32)], |_| time)?
            .concat())
    }

    /// Passes each record in these offset ranges, one for each partition, to `take` exactly once.
    pub(crate) fn read_ranges(
        &self,
        topic: &str,
        ranges: &[Range<i64>],
        mut take: impl FnMut(&BorrowedMessage<'_>) -> Result<()>,
    ) -> Result<()> {
        let mut result = Ok(());
        let read = self.0.read_ranges(topic, ranges, IDLE_TIMEOUT, |message| {
            result = take(message);
            if result.is_ok() {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        read.map_err(|e| failed(topic, e))?;
        result
    }

    /// Returns the log start offsets of these topics, partition by partition. Each topic comes with its number of partitions.
    pub(crate) fn start_offsets_of<'a>(
        &self,
        topics: impl Iterator<Item = (&'a str, usize)>,
    ) -> Result<Vec<i64>> {
        let existing = topics.filter(|(_, partitions)| *partitions > 0);
        let existing =
            Vec::from_iter(existing.map(|(topic, partitions)| (topic, partitions as i32)));
        let mut starts = Vec::new();
        for batch in existing.chunks(BATCH_TOPICS) {
            starts.extend(self.offsets(batch, |_| Offset::Beginning)?.concat());
        }
        Ok(starts)
    }

    /// Calls `request` for batches of the topics that exist. A batch that fails is retried topic by topic, so that `on_error`
    /// learns which topic has failed.
    fn in_batches(
        &self,
        topics: &[&String],
        mut request: impl FnMut(&[Partitioned<'_>]) -> Result<()>,
        mut on_error: impl FnMut(&str, Error) -> Result<()>,
    ) -> Result<()> {
        let listed = if topics.len() > LIST_ALL_ABOVE {
            self.topics()?
        } else {
            BTreeMap::new()
        };
        let mut attempt = |batch: &[&String]| {
            let mut existing = Vec::new();
            for topic in batch {
                // The list also omits the topics that this user may not describe.
                let listed = listed
                    .get(*topic)
                    .copied()
                    .filter(|partitions| *partitions > 0);
                let partitions = if listed.is_some() {
                    listed
                } else {
                    self.partitions(topic)?
                };
                existing.extend(partitions.map(|partitions| (topic.as_str(), partitions)));
            }
            if existing.is_empty() {
                Ok(())
            } else {
                request(&existing)
            }
        };
        for batch in topics.chunks(BATCH_TOPICS) {
            if batch.len() == 1 || attempt(batch).is_err() {
                batch
                    .iter()
                    .try_for_each(|topic| attempt(&[topic]).or_else(|e| on_error(topic, e)))?;
            }
        }
        Ok(())
    }

    /// Resolves a timestamp in each partition, with one request per broker; -1 if no record is that new. ListOffsets takes the
    /// values of `Offset::Beginning` and `Offset::End`, -2 and -1, as timestamps too.
    fn offsets(
        &self,
        batch: &[Partitioned<'_>],
        time: impl Fn(&str) -> Offset,
    ) -> Result<Vec<Vec<i64>>> {
        let failed = |e| failed(batch[0].0, e);
        let mut wanted = TopicPartitionList::new();
        for &(topic, partitions) in batch {
            for partition in 0..partitions {
                wanted
                    .add_partition(topic, partition)
                    .set_offset(time(topic))
                    .map_err(failed)?;
            }
        }
        let found = self
            .0
            .offsets_for_times(wanted, REQUEST_TIMEOUT)
            .map_err(failed)?;
        let offset = |topic: &str, partition| {
            let element = found.find_partition(topic, partition);
            element
                .iter()
                .try_for_each(|element| element.error())
                .map_err(failed)?;
            match (element.map(|element| element.offset()), time(topic)) {
                (Some(Offset::Offset(offset)), _) => Ok(offset),
                (Some(Offset::End), Offset::Offset(_)) => Ok(-1),
                _ => Err(Error::transient(format!(
                    "could not read topic {topic}: the broker returned no offset"
                ))),
            }
        };
        batch
            .iter()
            .map(|&(topic, partitions)| (0..partitions).map(|n| offset(topic, n)).collect())
            .collect()
    }

    /// Returns the number of partitions of all topics that this user may describe.
    pub(crate) fn topics(&self) -> Result<BTreeMap<String, i32>> {
        let metadata = self.0.fetch_metadata(None, REQUEST_TIMEOUT);
        let metadata = metadata
            .map_err(|e| Error::transient("could not list the Kafka topics").with_source(e))?;
        let topics = metadata.topics().iter();
        Ok(topics
            .map(|topic| {
                (
                    topic.name().to_owned(),
                    topic.partitions().len().try_into().unwrap_or(0),
                )
            })
            .collect())
    }

    /// Returns the number of partitions of a topic, or `None` if it does not exist.
    pub(crate) fn partitions(&self, topic: &str) -> Result<Option<i32>> {
        let metadata = self
            .0
            .fetch_metadata(Some(topic), REQUEST_TIMEOUT)
            .map_err(|e| failed(topic, e))?;
        let found = metadata.topics().iter().find(|found| found.name() == topic);
        let error = found
            .and_then(|found| found.error())
            .map(RDKafkaErrorCode::from);
        match found.map_or(0, |found| found.partitions().len()) {
            _ if error == Some(RDKafkaErrorCode::UnknownTopicOrPartition) => Ok(None),
            partitions if partitions > 0 && error.is_none() => Ok(i32::try_from(partitions).ok()),
            _ => Err(Error::transient(format!(
                "could not read topic {topic}: Kafka returned no partitions for it"
            ))),
        }
    }

    /// Passes the records of these topics to `take`; if there are several topics, possibly twice. The result leaves out the topics
    /// that do not exist, and those whose error `on_error` accepts.
    pub(crate) fn read(
        &self,
        topics: &BTreeMap<String, ReadStart>,
        mut take: impl FnMut(&BorrowedMessage<'_>),
        on_error: impl FnMut(&str, Error) -> Result<()>,
    ) -> Result<BTreeMap<String, Coverage>> {
        let mut progress = ProgressMeter::new("records read from Kafka", None);
        let mut records = 0;
        let mut read = BTreeMap::new();
        let request = |batch: &[Partitioned<'_>]| {
            let coverage = self.read_batch(batch, topics, |message| {
                take(message);
                records += 1;
                progress.update(records);
            })?;
            read.extend(
                batch
                    .iter()
                    .map(|(topic, _)| (*topic).to_owned())
                    .zip(coverage),
            );
            Ok(())
        };
        self.in_batches(&Vec::from_iter(topics.keys()), request, on_error)?;
        Ok(read)
    }

    fn read_batch(
        &self,
        batch: &[Partitioned<'_>],
        starts: &BTreeMap<String, ReadStart>,
        mut take: impl FnMut(&BorrowedMessage<'_>),
    ) -> Result<Vec<Coverage>> {
        let failed = |e| failed(batch[0].0, e);
        let firsts = self.offsets(batch, |topic| match starts[topic] {
            ReadStart::Time(since) => {
                let since = since
                    .duration_since(SystemTime::UNIX_EPOCH)
                    .unwrap_or_default();
                Offset::Offset(i64::try_from(since.as_millis()).unwrap_or(i64::MAX))
            }
            ReadStart::Beginning | ReadStart::Last(_) => Offset::Beginning,
        })?;
        let ends = self.offsets(batch, |_| Offset::End)?;
        let mut from = TopicPartitionList::new();
        let mut assigned = Vec::new();
        for ((&(topic, _), firsts), ends) in batch.iter().zip(&firsts).zip(&ends) {
            for (partition, (&first, &end)) in (0..).zip(firsts.iter().zip(ends)) {
                let first = if let ReadStart::Last(last) = starts[topic] {
                    first.max(end - last)
                } else {
                    first
                };
                if (0..end).contains(&first) {
                    from.add_partition(topic, partition)
                        .set_offset(Offset::Offset(first))
                        .map_err(failed)?;
                    assigned.push((topic, partition, end));
                }
            }
        }
        let mut counts: BTreeMap<&str, i64> = batch.iter().map(|(topic, _)| (*topic, 0)).collect();
        let all = self.0.read(&from, IDLE_TIMEOUT, |message| {
            counts
                .get_mut(message.topic())
                .into_iter()
                .for_each(|count| *count += 1);
            take(message);
            ControlFlow::Continue(())
        });
        all.map_err(failed)?;
        if batch.len() > 1 {
            // A partition that grows reports its end again, which can pass for the end of another topic's partition.
            let positions = self.0.position().map_err(failed)?;
            let position = |topic, partition| {
                positions
                    .find_partition(topic, partition)?
                    .offset()
                    .to_raw()
            };
            if assigned
                .iter()
                .any(|&(topic, partition, end)| position(topic, partition) < Some(end))
            {
                return Err(Error::transient(
                    "a topic partition was not read to its end offset",
                ));
            }
        }
        // Retention deletes records at the beginning, also while they are being read; compaction deletes them anywhere.
        let log_starts = self.offsets(batch, |_| Offset::Beginning)?;
        let coverage = batch.iter().enumerate().map(|(at, (topic, _))| {
            let is_timed = matches!(starts[*topic], ReadStart::Time(_));
            let mut partitions = log_starts[at].iter().zip(&firsts[at]).zip(&ends[at]);
            Coverage {
                is_trimmed: log_starts[at].iter().any(|start| *start > 0),
                is_dense: counts[topic] >= ends[at].iter().sum(),
                is_cut: partitions.any(|((&start, first), &end)| {
                    start > 0 && (start >= end || is_timed && (0..=start).contains(first))
                }),
            }
        });
        Ok(coverage.collect())
    }
}

fn failed(topic: &str, e: KafkaError) -> Error {
    match e.rdkafka_error_code() {
        Some(RDKafkaErrorCode::TopicAuthorizationFailed) => Error::usage(
            Diagnostic::new(format!(
                "this Kafka user is not authorized to read topic {topic}"
            ))
            .with_detail("the topic is read to find out which events were delivered")
            .with_hint("grant the Read ACL on it"),
        ),
        Some(RDKafkaErrorCode::OperationTimedOut) => Error::transient(format!(
            "could not read topic {topic}: Kafka does not answer"
        )),
        _ => Error::transient(format!("could not read topic {topic}")).with_source(e),
    }
}

/// Returns where and when a record was written. `has_column_timestamps`: its timestamp does not say when.
pub(crate) fn origin<'a>(
    message: &'a BorrowedMessage<'_>,
    has_column_timestamps: bool,
) -> RecordOrigin<'a> {
    RecordOrigin {
        topic: message.topic(),
        partition: message.partition(),
        offset: message.offset(),
        timestamp_ms: message
            .timestamp()
            .to_millis()
            .filter(|_| !has_column_timestamps),
    }
}

/// Returns the value of a record's header.
pub(crate) fn header<'a>(message: &'a BorrowedMessage<'_>, name: &str) -> Option<&'a [u8]> {
    use rdkafka::message::Headers as _;
    message
        .headers()?
        .iter()
        .find(|header| header.key == name)?
        .value
}
