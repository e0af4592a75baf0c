//! Reads what a topic holds.

use std::ops::ControlFlow;
use std::time::{Duration, SystemTime};

use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{BorrowedMessage, Message as _};
use rdkafka::{Offset, TopicPartitionList};

use crate::config::Kafka;
use crate::core::fork::RecordOrigin;
use crate::error::{Error, Result};
use crate::kafka;
use crate::output::Progress;

/// How long one question to the brokers may take.
const ASK_TIMEOUT: Duration = Duration::from_secs(10);
/// Kafka may say nothing for so long while a topic is read.
const SILENCE: Duration = Duration::from_secs(70);
pub(crate) use crate::state::forks::CLOCK_SKEW as CLOCKS;

/// From where a topic is read.
#[derive(Debug, Clone, Copy)]
pub enum Since {
    Beginning,
    /// Only where no record's time comes out of a column, which may hold any.
    Time(SystemTime),
    /// So many messages of each partition.
    Last(i64),
}

/// Reads what a topic holds to its end. Blocks. Gives whether it still holds all that was ever published
/// there, and all of it was read.
///
/// # Errors
/// A mistake when the topic may not be read, a wait when Kafka does not answer.
pub fn read_topic(
    kafka: &Kafka,
    topic: &str,
    start: Since,
    take: impl FnMut(&BorrowedMessage<'_>),
) -> Result<bool> {
    let reader = TopicReader::new(kafka)?;
    let missing = || Error::wait(format!("topic {topic} cannot be read: there is none"));
    let partitions = reader.partitions(topic)?.ok_or_else(missing)?;
    reader.read(topic, partitions, start, false, take)
}

/// The same for many topics, with one client.
pub(crate) struct TopicReader(kafka::Reader);

impl TopicReader {
    /// # Errors
    /// A mistake for a property that librdkafka refuses.
    pub(crate) fn new(kafka: &Kafka) -> Result<Self> {
        // What a transaction of others has published and taken back is not delivered. At the end of a topic nobody waits for more:
        // the next questions to that broker come after it.
        let settings = [("isolation.level", "read_committed"), ("fetch.wait.max.ms", "10")];
        kafka::consumer(kafka, &settings).map(TopicReader)
    }

    /// Creates a reader that also sees the records of open and aborted transactions.
    ///
    /// # Errors
    /// Fails if librdkafka rejects a property.
    pub(crate) fn uncommitted(kafka: &Kafka) -> Result<Self> {
        kafka::consumer(kafka, &[("isolation.level", "read_uncommitted")]).map(TopicReader)
    }

    /// Returns the offset up to which this reader can read each partition: the last stable offset, or the high watermark for
    /// [`TopicReader::uncommitted`]. A topic that does not exist has no partitions.
    ///
    /// # Errors
    /// As [`read_topic`].
    pub(crate) fn end_offsets(&self, topic: &str) -> Result<Vec<i64>> {
        self.partitions(topic)?
            .map_or(Ok(Vec::new()), |partitions| self.offsets(topic, partitions, Offset::End))
    }

    /// Resolves `Offset::Beginning` or `Offset::End` in each partition, with one request per broker: ListOffsets takes their
    /// values, -2 and -1, as timestamps.
    fn offsets(&self, topic: &str, partitions: i32, which: Offset) -> Result<Vec<i64>> {
        let failed = |e| failed(topic, e);
        let mut wanted = TopicPartitionList::new();
        for partition in 0..partitions {
            wanted.add_partition_offset(topic, partition, which).map_err(failed)?;
        }
        let found = self.0.offsets_for_times(wanted, ASK_TIMEOUT).map_err(failed)?;
        let offsets = found.elements().into_iter().map(|element| match (element.error(), element.offset()) {
            (Err(e), _) => Err(failed(e)),
            (Ok(()), Offset::Offset(offset)) => Ok(offset),
            (Ok(()), _) => {
                Err(Error::wait(format!("topic {topic} cannot be read: the broker returned no offset")))
            }
        });
        offsets.collect()
    }

    /// Returns the names of all topics that this user may describe.
    ///
    /// # Errors
    /// Fails if Kafka does not answer.
    pub(crate) fn topics(&self) -> Result<Vec<String>> {
        let metadata = self.0.fetch_metadata(None, ASK_TIMEOUT);
        let metadata = metadata.map_err(|e| Error::wait("Kafka does not list its topics").because(e))?;
        Ok(metadata.topics().iter().map(|topic| topic.name().to_owned()).collect())
    }

    /// How many a topic has; `None`: there is no such topic.
    ///
    /// # Errors
    /// As [`read_topic`].
    pub(crate) fn partitions(&self, topic: &str) -> Result<Option<i32>> {
        let metadata = self.0.fetch_metadata(Some(topic), ASK_TIMEOUT).map_err(|e| failed(topic, e))?;
        let found = metadata.topics().iter().find(|found| found.name() == topic);
        let error = found.and_then(|found| found.error()).map(RDKafkaErrorCode::from);
        match found.map_or(0, |found| found.partitions().len()) {
            _ if error == Some(RDKafkaErrorCode::UnknownTopicOrPartition) => Ok(None),
            partitions if partitions > 0 && error.is_none() => Ok(i32::try_from(partitions).ok()),
            _ => {
                Err(Error::wait(format!("topic {topic} cannot be read: Kafka does not tell its partitions")))
            }
        }
    }

    /// `keeps_middle`: whatever offset has no message never had one; ends of transactions take some.
    ///
    /// # Errors
    /// As [`read_topic`].
    pub(crate) fn read(
        &self,
        topic: &str,
        partitions: i32,
        start: Since,
        keeps_middle: bool,
        mut take: impl FnMut(&BorrowedMessage<'_>),
    ) -> Result<bool> {
        let failed = |e| failed(topic, e);
        let mut from = TopicPartitionList::new();
        let mut published = 0;
        for partition in 0..partitions {
            let (low, high) = self.0.fetch_watermarks(topic, partition, ASK_TIMEOUT).map_err(failed)?;
            published += high;
            let at = match start {
                Since::Beginning => low,
                Since::Last(messages) => low.max(high - messages),
                Since::Time(since) => {
                    let since = since.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
                    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
                }
            };
            from.add_partition_offset(topic, partition, Offset::Offset(at)).map_err(failed)?;
        }
        if matches!(start, Since::Time(_)) {
            from = self.0.offsets_for_times(from, ASK_TIMEOUT).map_err(failed)?;
        }
        let mut progress = Progress::new(format!("messages of {topic} looked at"), None);
        let mut read = 0;
        let all = self.0.read(&from, SILENCE, |message| {
            read += 1;
            take(message);
            progress.tell(read);
            ControlFlow::Continue(())
        });
        all.map_err(|e| match e {
            KafkaError::MessageConsumption(RDKafkaErrorCode::OperationTimedOut) => {
                Error::wait(format!("topic {topic} cannot be read: Kafka does not answer"))
            }
            e => failed(e),
        })?;
        // Retention deletes records at the beginning, also while they are being read; compaction deletes them anywhere.
        let trimmed = self.offsets(topic, partitions, Offset::Beginning)?.iter().any(|start| *start > 0);
        let has_all = keeps_middle && matches!(start, Since::Beginning)
            || i64::try_from(read).is_ok_and(|read| read >= published);
        Ok(!trimmed && has_all)
    }
}

fn failed(topic: &str, e: KafkaError) -> Error {
    match e.rdkafka_error_code() {
        Some(RDKafkaErrorCode::TopicAuthorizationFailed) => Error::mistake(format!(
            "Kafka does not let this user read topic {topic}, which tells what is delivered (Read is needed)"
        )),
        _ => Error::wait(format!("topic {topic} cannot be read")).because(e),
    }
}

/// Returns where and when a record was written. `has_column_timestamps`: its timestamp does not say when.
pub(crate) fn origin<'a>(message: &'a BorrowedMessage<'_>, has_column_timestamps: bool) -> RecordOrigin<'a> {
    RecordOrigin {
        topic: message.topic(),
        partition: message.partition(),
        offset: message.offset(),
        timestamp_ms: message.timestamp().to_millis().filter(|_| !has_column_timestamps),
    }
}

/// The text of a message's header.
pub(crate) fn header<'a>(message: &'a BorrowedMessage<'_>, name: &str) -> Option<&'a [u8]> {
    use rdkafka::message::Headers as _;
    message.headers()?.iter().find(|header| header.key == name)?.value
}
