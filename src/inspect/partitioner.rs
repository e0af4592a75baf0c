//! Checks that other producers of a topic assign keys to the same partitions as the worker.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::Message;
use rdkafka::{Offset, TopicPartitionList};
use tokio::task::spawn_blocking;

use crate::config::Config;
use crate::core::router::partition;
use crate::inspect::finding::Finding;
use crate::kafka::{self, PartitionReader};

const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of most recent records sampled from each partition.
const NEWEST: i64 = 3;

/// Returns a warning if a recent record is not in the partition that the worker would choose, since
/// the events of its key would then be split across two partitions. Needs the Read ACL, and fails
/// with the broker's error code.
pub(crate) async fn other_partitioner(
    config: &Config,
    topic: &str,
    partition_count: i32,
    used_count: i32,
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
        let found = misplaced(&consumer, &name, partition_count, used_count);
        spawn_blocking(move || drop(consumer));
        found.map_err(|e| e.rdkafka_error_code().unwrap_or(RDKafkaErrorCode::Unknown))
    });
    let Some(found) = looked.await.unwrap_or(Ok(None))? else {
        return Ok(None);
    };
    Ok(Some(Finding::warning(
        "partitioner",
        format!("topic {topic} has records from a producer with a different partitioner: {found}"),
        "Java's default partitioner (murmur2 of the key) in every other producer for this topic",
        "set partitioner=murmur2_random in clients built on librdkafka; let consumers catch up before the worker takes over",
    )))
}

/// Describes a recent record whose key maps to a different partition, if there is one. Blocks the
/// calling thread.
fn misplaced(
    reader: &PartitionReader,
    topic: &str,
    partition_count: i32,
    used_count: i32,
) -> Result<Option<String>, KafkaError> {
    let mut newest = TopicPartitionList::new();
    for partition in 0..partition_count {
        newest.add_partition_offset(topic, partition, Offset::OffsetTail(NEWEST))?;
    }
    let mut found = None;
    let until = Instant::now() + READ_TIMEOUT;
    reader.read(&newest, READ_TIMEOUT, |message| {
        let at = message.partition();
        let offset = message.offset();
        let belongs = message.key().map_or(at, |key| partition(key, used_count));
        if belongs == at {
            // Stop at the deadline, because reading a busy topic might never reach its end.
            return if Instant::now() < until { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
        }
        found = Some(format!(
            "the record at offset {offset} of partition {at} has a key that the worker would send to partition {belongs}"
        ));
        ControlFlow::Break(())
    })?;
    Ok(found)
}
