//! Reads the offsets that a consumer group has committed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, RDKafkaErrorCode::GroupAuthorizationFailed};
use rdkafka::{Offset, TopicPartitionList};

use super::reader::consumer;
use crate::config::KafkaConfig;
use crate::core::quote;
use crate::error::{Error, Result};

const TIMEOUT: Duration = Duration::from_secs(30);

/// The offset of the next record that a group will consume, by topic and partition.
pub(crate) type CommittedOffsets = BTreeMap<(String, i32), i64>;

/// Returns the offsets of those partitions in which the group has committed one. Blocks. It only
/// sends OffsetFetch, so it neither joins the group nor causes a rebalance.
pub(crate) fn committed_offsets(
    kafka: &KafkaConfig,
    group: &str,
    partitions: &BTreeSet<(String, i32)>,
) -> Result<CommittedOffsets> {
    if partitions.is_empty() {
        return Ok(CommittedOffsets::new());
    }
    let is_denied = |e: &KafkaError| e.rdkafka_error_code() == Some(GroupAuthorizationFailed);
    let failed = |e| {
        let message = format!(
            "could not read the offsets of consumer group {}",
            quote::value(group)
        );
        if is_denied(&e) {
            Error::usage(message).with_hint("grant this Kafka user the Describe ACL on the group")
        } else {
            Error::transient(message).with_source(e)
        }
    };
    let mut wanted = TopicPartitionList::new();
    for (topic, partition) in partitions {
        wanted.add_partition(topic, *partition);
    }
    let reader = consumer(kafka, &[("group.id", group)])?;
    let found = reader.committed_offsets(wanted, TIMEOUT).map_err(|e| {
        // librdkafka reports a denied FindCoordinator through the queue, and lets the request time out.
        let queued = std::iter::from_fn(|| (*reader).poll(Duration::ZERO)?.err());
        failed(queued.take(100).find(is_denied).unwrap_or(e))
    })?;
    let mut offsets = CommittedOffsets::new();
    for element in found.elements() {
        element.error().map_err(failed)?;
        if let Offset::Offset(offset) = element.offset() {
            offsets.insert((element.topic().to_owned(), element.partition()), offset);
        }
    }
    Ok(offsets)
}
