//! Reads the records and offsets of Kafka topics.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::message::{BorrowedMessage, Message as _};
use rdkafka::{Offset, TopicPartitionList};

use crate::config::KafkaConfig;
use crate::core::fork::RecordOrigin;
use crate::error::{Error, Result};
use crate::kafka::client::REQUEST_TIMEOUT;
use crate::kafka::reading::offsets::ask_twice;
use crate::kafka::reading::reader::{IfUnknown, PartitionReader, current_consumer};
use crate::kafka::workarounds::headers::headers_of;
use crate::kafka::workarounds::watchdog::reading;
use crate::output::{ProgressMeter, Waiter};

/// The number of topics in one request. With thousands of topics, a round trip and a fetch for each
/// would take minutes.
const BATCH_TOPICS: usize = 100;
/// For more topics than this, one list of all topics is faster than a Metadata request for each.
const LIST_ALL_ABOVE: usize = 10;
/// Reading a topic fails if nothing arrives for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(70);
/// Reading a sample fails sooner, because a command can continue without one.
const SAMPLE_IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause before a new leader is asked for an offset again.
const NEW_LEADER_PAUSE: Duration = Duration::from_millis(200);
/// The errors of ListOffsets while a partition changes its leader. librdkafka refreshes its metadata
/// after each, but repeats the request briefly or not at all (`rd_kafka_handle_ListOffsets`).
const LEADER_CHANGES: [RDKafkaErrorCode; 6] = [
    RDKafkaErrorCode::FencedLeaderEpoch,
    RDKafkaErrorCode::LeaderNotAvailable,
    RDKafkaErrorCode::NotLeaderForPartition,
    RDKafkaErrorCode::OffsetNotAvailable,
    RDKafkaErrorCode::ReplicaNotAvailable,
    RDKafkaErrorCode::UnknownLeaderEpoch,
];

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
    let missing = || unreadable(topic, "it does not exist");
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

/// An offset for each partition, by topic. A topic that does not exist has no partitions.
pub(crate) type Offsets = BTreeMap<String, Vec<i64>>;

/// A topic's name and its number of partitions.
type Partitioned<'a> = (&'a str, usize);

/// Reads many topics with one client. All methods but `run` block.
pub(crate) struct TopicReader(PartitionReader);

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
        Self::with_settings(kafka, &settings)
    }

    /// Returns a reader for which a partition ends at its high watermark.
    pub(crate) fn uncommitted(kafka: &KafkaConfig) -> Result<Self> {
        Self::with_settings(kafka, &[("isolation.level", "read_uncommitted")])
    }

    fn with_settings(kafka: &KafkaConfig, settings: &[(&str, &str)]) -> Result<Self> {
        let failure = "could not read the Kafka topics";
        current_consumer(kafka, settings, None, IfUnknown::Retry, failure).map(TopicReader)
    }

    /// Runs `work` with a new reader, on a thread that may block. Fails if the reader deadlocks.
    pub(crate) async fn run<T: Send + 'static>(
        kafka: &KafkaConfig,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let kafka = kafka.clone();
        reading("reads topics", move || work(&Self::new(&kafka)?)).await?
    }

    /// Returns the offset up to which this reader can read each partition: the last stable offset, or the high watermark with
    /// `read_uncommitted`. A topic whose error `on_error` accepts is left out.
    pub(crate) fn end_offsets<'a>(
        &self,
        topics: impl IntoIterator<Item = &'a String>,
        on_error: impl FnMut(&str, Error) -> Result<()>,
    ) -> Result<Offsets> {
        self.in_batches(
            Vec::from_iter(topics),
            |batch| ask_twice(|| self.offsets(batch, |_| Offset::End)),
            on_error,
        )
    }

    /// Works like [`TopicReader::offsets`] for one topic.
    pub(crate) fn topic_offsets(
        &self,
        topic: &str,
        partitions: usize,
        time: Offset,
    ) -> Result<Vec<i64>> {
        Ok(self.offsets(&[(topic, partitions)], |_| time)?[topic].clone())
    }

    /// Resolves a timestamp in each partition, with one request per broker and batch; -1 if no record is that new. ListOffsets takes the
    /// values of `Offset::Beginning` and `Offset::End`, -2 and -1, as timestamps too.
    pub(crate) fn offsets(
        &self,
        topics: &[Partitioned<'_>],
        time: impl Fn(&str) -> Offset,
    ) -> Result<Offsets> {
        let mut offsets = Offsets::new();
        for batch in topics.chunks(BATCH_TOPICS) {
            let failed = |e| self.failed(batch[0].0, e);
            let mut list = TopicPartitionList::new();
            for &(topic, partitions) in batch {
                offsets.insert(topic.into(), vec![-1; partitions]);
                for partition in 0..partitions as i32 {
                    list.add_partition_offset(topic, partition, time(topic))
                        .map_err(failed)?;
                }
            }
            if list.count() == 0 {
                continue;
            }
            for found in self.list_offsets(&list).map_err(failed)?.elements() {
                found.error().map_err(failed)?;
                let topic = found.topic();
                match (found.offset(), time(topic), offsets.get_mut(topic)) {
                    (Offset::Offset(offset), _, Some(all)) => {
                        all[found.partition() as usize] = offset
                    }
                    (Offset::End, Offset::Offset(_), _) => {}
                    _ => return Err(unreadable(topic, "the broker returned no offset")),
                }
            }
        }
        Ok(offsets)
    }

    /// Sends ListOffsets requests, and waits briefly for the end of [`LEADER_CHANGES`].
    fn list_offsets(&self, list: &TopicPartitionList) -> KafkaResult<TopicPartitionList> {
        let ask =
            || (self.0).call(|consumer| consumer.offsets_for_times(list.clone(), REQUEST_TIMEOUT));
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let mut answer = ask();
        while let Err(e) = &answer
            && let Some(code) = e.rdkafka_error_code()
            && LEADER_CHANGES.contains(&code)
            && Instant::now() < deadline
        {
            std::thread::sleep(NEW_LEADER_PAUSE);
            answer = ask_twice(ask);
        }
        answer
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
        read.map_err(|e| self.failed(topic, e))?;
        result
    }

    /// Passes the records at the last `count` offsets of each partition to `take`, until it breaks.
    /// Returns those offsets.
    pub(crate) fn read_newest(
        &self,
        (topic, partitions): Partitioned<'_>,
        count: i64,
        take: impl FnMut(&BorrowedMessage<'_>) -> ControlFlow<()>,
    ) -> Result<Vec<Range<i64>>> {
        let starts = self.topic_offsets(topic, partitions, Offset::Beginning)?;
        let ends = self.topic_offsets(topic, partitions, Offset::End)?;
        let newest = |(start, end): (i64, i64)| start.max(end - count)..end;
        let ranges = Vec::from_iter(starts.into_iter().zip(ends).map(newest));
        let read = self
            .0
            .read_ranges(topic, &ranges, SAMPLE_IDLE_TIMEOUT, take);
        read.map_err(|e| self.failed(topic, e))?;
        Ok(ranges)
    }

    /// Calls `request` for batches of the topics, and joins the results. A batch that fails is retried topic by topic, so that
    /// `on_error` learns which topic has failed.
    fn in_batches<T>(
        &self,
        topics: Vec<&String>,
        mut request: impl FnMut(&[Partitioned<'_>]) -> Result<BTreeMap<String, T>>,
        mut on_error: impl FnMut(&str, Error) -> Result<()>,
    ) -> Result<BTreeMap<String, T>> {
        let listed = if topics.len() > LIST_ALL_ABOVE {
            self.topics()?
        } else {
            BTreeMap::new()
        };
        let mut results = BTreeMap::new();
        let mut attempt = |batch: &[&String]| {
            let mut partitioned = Vec::new();
            for &topic in batch {
                let partitions = match listed.get(topic) {
                    Some(&partitions @ 1..) => partitions,
                    // The list also omits the topics that this user may not describe.
                    _ => self.partitions(topic)?.unwrap_or(0),
                };
                partitioned.push((topic.as_str(), partitions as usize));
            }
            request(&partitioned).map(|found| results.extend(found))
        };
        for batch in topics.chunks(BATCH_TOPICS) {
            if batch.len() == 1 || attempt(batch).is_err() {
                for topic in batch {
                    attempt(&[topic]).or_else(|e| on_error(topic, e))?;
                }
            }
        }
        Ok(results)
    }

    /// Returns the number of partitions of all topics that this user may describe.
    pub(crate) fn topics(&self) -> Result<BTreeMap<String, i32>> {
        let metadata = self.0.fetch_metadata(None, REQUEST_TIMEOUT);
        let metadata =
            metadata.map_err(|e| self.0.failure("could not list the Kafka topics".into(), e))?;
        Ok(metadata
            .topics()
            .iter()
            .map(|topic| (topic.name().into(), topic.partitions().len() as i32))
            .collect())
    }

    /// Returns the number of partitions of a topic, or `None` if it does not exist.
    pub(crate) fn partitions(&self, topic: &str) -> Result<Option<i32>> {
        let metadata = self
            .0
            .fetch_metadata(Some(topic), REQUEST_TIMEOUT)
            .map_err(|e| self.failed(topic, e))?;
        let found = metadata.topics().iter().find(|found| found.name() == topic);
        match found.map(|found| (found.error().map(Into::into), found.partitions().len())) {
            Some((Some(RDKafkaErrorCode::UnknownTopicOrPartition), _)) => Ok(None),
            Some((None, partitions @ 1..)) => Ok(Some(partitions as i32)),
            _ => Err(unreadable(topic, "Kafka returned no partitions for it")),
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
        let mut take = |message: &BorrowedMessage<'_>| {
            take(message);
            records += 1;
            progress.update(records);
        };
        self.in_batches(
            topics.keys().collect(),
            |batch| self.read_batch(batch, topics, &mut take),
            on_error,
        )
    }

    fn read_batch(
        &self,
        batch: &[Partitioned<'_>],
        starts: &BTreeMap<String, ReadStart>,
        mut take: impl FnMut(&BorrowedMessage<'_>),
    ) -> Result<BTreeMap<String, Coverage>> {
        let failed = |e| self.failed(batch[0].0, e);
        let firsts = self.offsets(batch, |topic| match starts[topic] {
            ReadStart::Time(since) => Offset::Offset(
                since
                    .duration_since(UNIX_EPOCH)
                    .unwrap_or_default()
                    .as_millis() as i64,
            ),
            ReadStart::Beginning | ReadStart::Last(_) => Offset::Beginning,
        })?;
        let ends = ask_twice(|| self.offsets(batch, |_| Offset::End))?;
        let mut from = TopicPartitionList::new();
        let mut assigned = Vec::new();
        // The number of offsets for which no record has been read, by topic.
        let mut unread = BTreeMap::new();
        for (topic, ends) in ends.iter().filter(|(_, ends)| !ends.is_empty()) {
            unread.insert(topic.as_str(), ends.iter().sum::<i64>());
            for (partition, (&(mut first), &end)) in (0..).zip(firsts[topic].iter().zip(ends)) {
                if let ReadStart::Last(last) = starts[topic] {
                    first = first.max(end - last);
                }
                if (0..end).contains(&first) {
                    from.add_partition_offset(topic, partition, Offset::Offset(first))
                        .map_err(failed)?;
                    assigned.push((topic, partition, end));
                }
            }
        }
        let read = self.0.read(&from, IDLE_TIMEOUT, |message| {
            if let Some(unread) = unread.get_mut(message.topic()) {
                *unread -= 1;
            }
            take(message);
            ControlFlow::Continue(())
        });
        read.map_err(failed)?;
        if unread.len() > 1 {
            // A partition that grows reports its end again, which can pass for the end of another topic's partition.
            let positions = self.0.position().map_err(failed)?;
            for (topic, partition, end) in assigned {
                if positions
                    .find_partition(topic, partition)
                    .and_then(|at| at.offset().to_raw())
                    < Some(end)
                {
                    return Err(Error::transient(
                        "a topic partition was not read to its end offset",
                    ));
                }
            }
        }
        // Retention deletes records at the beginning, also while they are being read; compaction deletes them anywhere.
        let log_starts = self.offsets(batch, |_| Offset::Beginning)?;
        let coverage = unread.into_iter().map(|(topic, unread)| {
            let is_timed = matches!(starts[topic], ReadStart::Time(_));
            let mut partitions = log_starts[topic]
                .iter()
                .zip(&firsts[topic])
                .zip(&ends[topic]);
            let coverage = Coverage {
                is_trimmed: log_starts[topic].iter().any(|&start| start > 0),
                is_dense: unread <= 0,
                is_cut: partitions.any(|((&start, first), &end)| {
                    start > 0 && (start >= end || is_timed && (0..=start).contains(first))
                }),
            };
            (topic.into(), coverage)
        });
        Ok(coverage.collect())
    }

    fn failed(&self, topic: &str, e: KafkaError) -> Error {
        match e.rdkafka_error_code() {
            Some(RDKafkaErrorCode::TopicAuthorizationFailed) => Error::usage(format!(
                "this Kafka user is not authorized to read topic {topic}"
            ))
            .because("the topic is read to find out which events were delivered")
            .with_hint("grant the Read ACL on it"),
            _ => self.0.failure(format!("could not read topic {topic}"), e),
        }
    }
}

fn unreadable(topic: &str, why: &str) -> Error {
    Error::transient(format!("could not read topic {topic}: {why}"))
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
    headers_of(message).find(|&(key, _)| key == name)?.1
}

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the high watermarks of the `required` topics, and of those `optional` topics that can be
/// described.
pub(crate) async fn high_watermarks(
    kafka: &KafkaConfig,
    required: BTreeSet<String>,
    optional: BTreeSet<String>,
) -> Result<Offsets> {
    let kafka = kafka.clone();
    reading("reads end offsets", move || {
        TopicReader::uncommitted(&kafka)?.end_offsets(required.union(&optional), |topic, e| {
            tracing::debug!("{}", e.line());
            if required.contains(topic) {
                Err(e)
            } else {
                Ok(())
            }
        })
    })
    .await?
}

/// Waits until every record below `ends` is committed or aborted. If that takes longer than `limit`, returns a description of a
/// partition in which a transaction is still open.
///
/// A `read_committed` consumer reads only up to the last stable offset: the first offset of the oldest open transaction of any
/// producer (Kafka's manual, consumer setting `isolation.level`). Committed records after it are hidden, too.
pub(crate) async fn wait_until_stable(
    kafka: &KafkaConfig,
    mut ends: Offsets,
    limit: Duration,
) -> Result<Option<String>> {
    let mut waiting = Waiter::new(limit);
    let caller = Arc::new(());
    let waiting_caller = Arc::downgrade(&caller);
    TopicReader::run(kafka, move |reader| {
        loop {
            match first_unstable(reader, &mut ends)? {
                Some(open) if !waiting.has_timed_out() && waiting_caller.strong_count() > 0 => {
                    if waiting.needs_note(Duration::from_secs(2)) {
                        waiting.note_once("transaction", || format!("waiting: {open}"));
                    }
                    std::thread::sleep(POLL_INTERVAL);
                }
                open => return Ok(open),
            }
        }
    })
    .await
}

/// Removes the topics without open transactions from `ends`, and describes the first partition that
/// has one.
fn first_unstable(reader: &TopicReader, ends: &mut Offsets) -> Result<Option<String>> {
    let stable = reader.end_offsets(ends.keys(), |_, e| Err(e))?;
    let mut first = None;
    ends.retain(|topic, ends| {
        let open = stable[topic].iter().zip(&*ends).enumerate().find(|(_, (stable, end))| stable < end);
        let Some((partition, (offset, _))) = open else { return false };
        first.get_or_insert(format!("an open Kafka transaction hides the records from offset {offset} in partition {partition} of topic {topic}"));
        true
    });
    Ok(first)
}
