//! Metadata requests, which block. They go through a producer rather than an admin client, because
//! only a polled client reports connection errors.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rdkafka::error::RDKafkaErrorCode::{self, TopicAuthorizationFailed, UnknownTopicOrPartition};
use rdkafka::metadata::{Metadata, MetadataTopic};

use super::tools;
use crate::config::KafkaConfig;
use crate::core::Diagnostic;
use crate::error::{Error, Result, blocking};
use crate::kafka::client::broker_errors::{ConnectionFailure, is_connection_error};
use crate::kafka::client::with_properties;
use crate::kafka::producer::polled::PolledProducer;

/// The leader of each partition, by topic. It is -1 for a partition without one.
pub(crate) type Leaders = BTreeMap<String, Vec<i32>>;

/// Creates a client that only requests metadata.
pub(in crate::kafka) fn connect(kafka: &KafkaConfig) -> Result<Arc<PolledProducer>> {
    PolledProducer::start(&with_properties(kafka)?, kafka)
}

/// Runs blocking `work` with a temporary client, which has `settings` in addition to the configured ones.
pub(crate) async fn with_client<T: Send + 'static>(
    kafka: &KafkaConfig,
    settings: &[(&str, &str)],
    work: impl FnOnce(&PolledProducer) -> T + Send + 'static,
) -> Result<T> {
    let mut config = with_properties(kafka)?;
    for &(name, value) in settings {
        config.set(name, value);
    }
    let client = PolledProducer::start(&config, kafka)?;
    blocking("queries the brokers", move || work(&client)).await
}

/// Fetches the metadata of one topic, or of all. The error gives the most likely reason why no
/// broker answers.
pub(crate) fn fetch(
    client: &PolledProducer,
    topic: Option<&str>,
    timeout: Duration,
) -> Result<Metadata, ConnectionFailure> {
    let deadline = Instant::now() + timeout;
    let errors = &client.context().broker_errors;
    client.client().fetch_metadata(topic, timeout).map_err(|e| {
        // A closed connection can fail the request before the polling thread has recorded why.
        if e.rdkafka_error_code() == Some(RDKafkaErrorCode::BrokerTransportFailure) {
            errors.wait_for_error(deadline);
        }
        errors.cause(false)
    })
}

/// Returns the transient error for brokers that do not answer.
pub(in crate::kafka) fn no_answer(client: &PolledProducer, cause: ConnectionFailure) -> Error {
    Error::transient(cause.no_answer(&client.kafka.brokers))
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

/// Returns the leader of each partition, in the order of their ids, or -1 for one that has none.
pub(crate) fn leaders(topic: &MetadataTopic) -> Vec<i32> {
    let mut partitions = Vec::from_iter(topic.partitions());
    partitions.sort_unstable_by_key(|partition| partition.id());
    partitions
        .iter()
        .map(|partition| partition.leader())
        .collect()
}

/// Returns the [`leaders`] of a topic, or `None` if it does not exist. `probed` is as in
/// [`probe_leaders`].
pub(in crate::kafka) fn partition_leaders(
    client: &PolledProducer,
    topic: &str,
    probed: &mut BTreeSet<i32>,
    timeout: Duration,
) -> Result<Option<Vec<i32>>> {
    let failed = |cause| no_answer(client, cause);
    match find_topic(&fetch(client, Some(topic), timeout).map_err(failed)?, topic) {
        Ok(found) => {
            probe_leaders(client, found, probed, timeout).map_err(failed)?;
            Ok(Some(leaders(found)))
        }
        Err(UnknownTopicOrPartition) => Ok(None),
        Err(TopicAuthorizationFailed) => {
            let denied = Diagnostic::new(format!(
                "this Kafka user is not authorized to describe topic {topic} (the Describe and Write ACLs are required)"
            ));
            let grant = tools::allow_topic(&client.kafka, topic, false);
            Err(Error::transient(denied.fixed_by(grant)))
        }
        Err(error) => Err(Error::transient(format!(
            "could not read the metadata of topic {topic}: {error}"
        ))),
    }
}

/// Fails if a leader of one of the topic's partitions is unreachable. The bootstrap server
/// can answer and still advertise unreachable addresses. Brokers in `probed` are skipped, and the
/// others are added to it.
pub(crate) fn probe_leaders(
    client: &PolledProducer,
    topic: &MetadataTopic,
    probed: &mut BTreeSet<i32>,
    timeout: Duration,
) -> Result<(), ConnectionFailure> {
    let is_unreachable = |partition| {
        let deadline = Instant::now() + timeout;
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            match client
                .client()
                .fetch_watermarks(topic.name(), partition, left)
            {
                Err(e) if is_connection_error(&e) => std::thread::sleep(Duration::from_millis(100)),
                _ => return false,
            }
        }
        true
    };
    for partition in topic.partitions() {
        let leader = partition.leader();
        if leader >= 0 && probed.insert(leader) && is_unreachable(partition.id()) {
            let connection = client.context().connected.lock().get(&leader).cloned();
            let address = connection.as_ref().map(|it| &*it.address);
            let cause = client.context().broker_errors.cause_at(leader);
            return Err(cause.at(leader, address));
        }
    }
    Ok(())
}
