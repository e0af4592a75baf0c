//! Metadata requests, which block. They go through a producer rather than an admin client, because
//! only a polled client reports connection errors and fetches OAuth tokens.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rdkafka::ClientContext;
use rdkafka::client::Client;
use rdkafka::error::RDKafkaErrorCode::{self, TopicAuthorizationFailed, UnknownTopicOrPartition};
use rdkafka::metadata::{Metadata, MetadataTopic};

use super::broker_errors::is_connection_error;
use super::client::with_properties;
use super::polled_producer::PolledProducer;
use super::tools;
use crate::config::KafkaConfig;
use crate::core::Diagnostic;
use crate::error::{Error, Result};

/// Creates a client that only requests metadata.
pub(super) fn connect(kafka: &KafkaConfig) -> Result<Arc<PolledProducer>> {
    PolledProducer::start(&with_properties(kafka)?, kafka)
}

/// Fetches the metadata of one topic, or of all. The error gives the most likely reason why no
/// broker answers.
pub(super) fn fetch(
    client: &PolledProducer,
    topic: Option<&str>,
    timeout: Duration,
) -> Result<Metadata> {
    let metadata = client.client().fetch_metadata(topic, timeout);
    metadata.map_err(|_| no_answer(client, false))
}

fn no_answer(client: &PolledProducer, has_metadata: bool) -> Error {
    let cause = client.context().broker_errors.cause(has_metadata);
    cause.into_error(format!("no answer from Kafka at {}", client.kafka.brokers))
}

/// Finds a topic that has partitions. The error is the broker's, or else `UnknownTopicOrPartition`.
pub(crate) fn find_topic<'a>(
    metadata: &'a Metadata,
    name: &str,
) -> Result<&'a MetadataTopic, RDKafkaErrorCode> {
    let found = metadata.topics().iter().find(|topic| topic.name() == name);
    let found = found.ok_or(UnknownTopicOrPartition)?;
    match found.error() {
        Some(error) => Err(error.into()),
        None if found.partitions().is_empty() => Err(UnknownTopicOrPartition),
        None => Ok(found),
    }
}

/// Returns a topic's partition count, or `None` if it does not exist. `probed` is as in
/// [`has_unreachable_leader`].
pub(super) fn partition_count(
    client: &PolledProducer,
    topic: &str,
    probed: &mut BTreeSet<i32>,
    timeout: Duration,
) -> Result<Option<i32>> {
    match find_topic(&fetch(client, Some(topic), timeout)?, topic) {
        Ok(found) if has_unreachable_leader(client.client(), found, probed, timeout) => {
            Err(no_answer(client, true))
        }
        Ok(found) => Ok(Some(found.partitions().len() as i32)),
        Err(UnknownTopicOrPartition) => Ok(None),
        Err(TopicAuthorizationFailed) => {
            let denied = Diagnostic::new(format!(
                "this Kafka user is not authorized to describe topic {topic} (the Describe and Write ACLs are required)"
            ));
            let grant =
                tools::allow(&client.kafka, tools::TOPIC_OPERATIONS).option("--topic", topic);
            Err(Error::transient(denied.fixed_by(grant)))
        }
        Err(error) => Err(Error::transient(format!(
            "could not read the metadata of topic {topic}: {error}"
        ))),
    }
}

/// Returns whether a leader of one of the topic's partitions is unreachable. The bootstrap server
/// can answer and still advertise unreachable addresses. Brokers in `probed` are skipped, and the
/// others are added to it.
pub(crate) fn has_unreachable_leader(
    client: &Client<impl ClientContext>,
    topic: &MetadataTopic,
    probed: &mut BTreeSet<i32>,
    timeout: Duration,
) -> bool {
    let is_unreachable = |partition| {
        let deadline = Instant::now() + timeout;
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            match client.fetch_watermarks(topic.name(), partition, left) {
                Err(e) if is_connection_error(&e) => std::thread::sleep(Duration::from_millis(100)),
                _ => return false,
            }
        }
        true
    };
    topic.partitions().iter().any(|partition| {
        partition.leader() >= 0
            && probed.insert(partition.leader())
            && is_unreachable(partition.id())
    })
}
