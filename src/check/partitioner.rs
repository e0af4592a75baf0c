//! Checks that other producers of a topic assign keys to the same partitions as the worker.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{BorrowedMessage, Message as _};
use rdkafka::{Offset, TopicPartitionList};
use tokio::task::spawn_blocking;

use crate::check::finding::Finding;
use crate::config::Config;
use crate::core::router::Partitioner;
use crate::kafka::{self, PartitionReader};

const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of most recent records sampled from each partition.
const NEWEST: i64 = 3;

/// Compares the partitions of a topic's records with those that each partitioner would choose.
pub(crate) struct KeySample {
    partitions: i32,
    /// The partitioners whose choices are expected.
    own: Vec<Partitioner>,
    /// The partitioners that agree with every record.
    matching: Vec<Partitioner>,
    keys: u64,
    moved: u64,
}

impl KeySample {
    pub(crate) fn new(partitions: i32, own: Vec<Partitioner>) -> Self {
        KeySample {
            partitions,
            own,
            matching: Partitioner::ALL.into(),
            keys: 0,
            moved: 0,
        }
    }

    pub(crate) fn add(&mut self, record: &BorrowedMessage<'_>) {
        // librdkafka puts an empty key in a random partition.
        let Some(key) = record.key().filter(|key| !key.is_empty()) else {
            return;
        };
        let agrees = |by: &Partitioner| by.partition(key, self.partitions) == record.partition();
        self.keys += 1;
        self.moved += u64::from(!self.own.iter().any(agrees));
        self.matching.retain(agrees);
    }

    /// Returns what was found and what to do, if a record is in an unexpected partition.
    pub(crate) fn disagreement(&self) -> Option<(String, String)> {
        let KeySample { keys, moved, .. } = self;
        let found = format!(
            "the worker's partitioner ({}) chooses another partition for {moved} of {keys} sampled recent messages",
            self.own.last()?.name()
        );
        let names = self.matching.iter().map(|by| format!("{:?}", by.name()));
        let fix = match Vec::from_iter(names).join(" or ").as_str() {
            "" => "no value of kafka.partitioner matches all of them, so let consumers catch up before the worker takes over".to_owned(),
            names => format!("set kafka.partitioner = {names}, which matches all of them; if the replication slot exists, also run `outbox-tailer init --accept-kafka`"),
        };
        (*moved > 0).then_some((found, fix))
    }
}

/// Returns a warning if a recent record is not in the partition that the worker would choose, since
/// the events of its key would then be split across two partitions. Needs the Read ACL, and fails
/// with the broker's error code.
pub(crate) async fn other_partitioner(
    config: &Config,
    topic: &str,
    partition_count: i32,
    mut sample: KeySample,
) -> Result<Option<Finding>, RDKafkaErrorCode> {
    if config
        .outboxes()
        .any(|table| table.partition.is_some() && table.topic.may_route_to(topic))
    {
        return Ok(None); // a column chooses the partition
    }
    let kafka = config.kafka.clone();
    let name = topic.to_owned();
    let looked = spawn_blocking(move || {
        let Ok(consumer) = kafka::consumer(&kafka, &[("auto.offset.reset", "earliest")]) else {
            return Ok(None);
        };
        let read = read_newest(&consumer, &name, partition_count, &mut sample);
        spawn_blocking(move || drop(consumer));
        read.map(|()| sample.disagreement())
            .map_err(|e| e.rdkafka_error_code().unwrap_or(RDKafkaErrorCode::Unknown))
    });
    Ok(looked.await.unwrap_or(Ok(None))?.map(|(found, fix)| {
        Finding::warning(
            "partitioner",
            format!(
                "topic {topic} has records from a producer with a different partitioner: {found}"
            ),
            "the same partitioner in every producer for this topic",
            fix,
        )
    }))
}

/// Adds the most recent records to the sample. Blocks the calling thread.
fn read_newest(
    reader: &PartitionReader,
    topic: &str,
    partition_count: i32,
    sample: &mut KeySample,
) -> Result<(), KafkaError> {
    let mut newest = TopicPartitionList::new();
    for partition in 0..partition_count {
        newest.add_partition_offset(topic, partition, Offset::OffsetTail(NEWEST))?;
    }
    let until = Instant::now() + READ_TIMEOUT;
    reader.read(&newest, READ_TIMEOUT, |message| {
        sample.add(message);
        // Stop at the deadline, because reading a busy topic might never reach its end.
        if Instant::now() < until {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    Ok(())
}
