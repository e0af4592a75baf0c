//! Whether others who write to a topic place keys as the worker does.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::Message;
use rdkafka::{Offset, TopicPartitionList};
use tokio::task::spawn_blocking;

use crate::config::Config;
use crate::core::router::partition;
use crate::inspect::finding::Finding;
use crate::kafka::{self, Reader};

const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// How many records of each partition are looked at.
const NEWEST: i64 = 3;

/// Others who write to the topic must place keys as the worker does, or a key's events are in two
/// partitions. Shows only to a user who may read.
///
/// # Errors
/// What the brokers say to whoever reads the topic.
pub(crate) async fn other_partitioner(
    config: &Config,
    topic: &str,
    there: i32,
    placed: i32,
) -> Result<Option<Finding>, RDKafkaErrorCode> {
    if config.tables.iter().any(|table| table.partition.is_some() && table.topic.may_be(topic)) {
        return Ok(None); // a column places them
    }
    let (kafka, name) = (config.kafka.clone(), topic.to_owned());
    let looked = spawn_blocking(move || {
        let Ok(consumer) = kafka::consumer(&kafka, &[("auto.offset.reset", "earliest")]) else {
            return Ok(None);
        };
        let found = misplaced(&consumer, &name, there, placed);
        spawn_blocking(move || drop(consumer));
        found.map_err(|e| e.rdkafka_error_code().unwrap_or(RDKafkaErrorCode::Unknown))
    });
    let Some(found) = looked.await.unwrap_or(Ok(None))? else { return Ok(None) };
    Ok(Some(Finding::warning(
        "partitioner",
        format!("topic {topic} has records from a producer with a different partitioner: {found}"),
        "Java's default partitioner (murmur2 of the key) in every other producer for this topic",
        "set partitioner=murmur2_random in clients built on librdkafka; let consumers catch up before the worker takes over",
    )))
}

/// One of the newest records whose key belongs elsewhere. Blocks.
fn misplaced(reader: &Reader, topic: &str, there: i32, placed: i32) -> Result<Option<String>, KafkaError> {
    let mut newest = TopicPartitionList::new();
    for partition in 0..there {
        newest.add_partition_offset(topic, partition, Offset::OffsetTail(NEWEST))?;
    }
    let (mut found, until) = (None, Instant::now() + READ_TIMEOUT);
    reader.read(&newest, READ_TIMEOUT, |message| {
        let (at, offset) = (message.partition(), message.offset());
        let belongs = message.key().map_or(at, |key| partition(key, placed));
        if belongs == at {
            // A topic that is written to all the time may have no end.
            return if Instant::now() < until { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
        }
        found = Some(format!(
            "the record at offset {offset} of partition {at} has a key that the worker would send to partition {belongs}"
        ));
        ControlFlow::Break(())
    })?;
    Ok(found)
}
