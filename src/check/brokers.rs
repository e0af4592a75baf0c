//! Queries the brokers through a producer that is configured like the worker's.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rdkafka::client::OAuthToken;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::producer::{DeliveryResult, Producer, ProducerContext, ThreadedProducer};
use rdkafka::{ClientContext, Statistics};

use crate::config::KafkaConfig;
use crate::error::Result;
use crate::kafka;
use crate::kafka::broker_errors::ConnectionFailure;
use crate::kafka::client::{ErrorContext, with_properties};
use crate::kafka::topics::has_unreachable_leader;

pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a producer id. librdkafka normally obtains one in half a second.
const PRODUCER_ID_TIMEOUT: Duration = Duration::from_secs(3);

/// A client context that collects librdkafka's errors and notes whether a producer id was assigned.
pub(crate) struct ProbeContext {
    errors: ErrorContext,
    producer_id: AtomicBool,
}

impl ClientContext for ProbeContext {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        self.errors.broker_errors.log(level, facility, message);
    }

    fn stats(&self, statistics: Statistics) {
        if statistics
            .eos
            .is_some_and(|eos| eos.idemp_state == "Assigned")
        {
            self.producer_id.store(true, Ordering::Relaxed);
        }
    }

    fn error(&self, error: KafkaError, reason: &str) {
        self.errors.broker_errors.error(&error, reason);
    }

    fn generate_oauth_token(
        &self,
        _: Option<&str>,
    ) -> Result<OAuthToken, Box<dyn std::error::Error>> {
        self.errors.token()
    }
}

impl ProducerContext for ProbeContext {
    type DeliveryOpaque = ();
    fn delivery(&self, _: &DeliveryResult<'_>, (): ()) {}
}

/// The cluster and topic metadata that the brokers returned.
pub(crate) struct ProbeResult {
    pub cluster: String,
    /// The number of brokers in the cluster.
    pub brokers: usize,
    pub topics: BTreeMap<String, Result<TopicReplicas, RDKafkaErrorCode>>,
    /// Why no producer id was assigned, if none was.
    pub producer_id_failure: Option<ProducerIdFailure>,
}

pub(crate) enum ProducerIdFailure {
    Denied(String),
    TimedOut(ConnectionFailure),
}

pub(crate) struct TopicReplicas {
    pub partitions: i32,
    /// The smallest number of replicas of any partition.
    pub replicas: usize,
    pub in_sync: usize,
}

/// Creates an idempotent producer. It obtains a producer id only if the user may write, which tests
/// the ACLs.
pub(crate) fn producer(kafka: &KafkaConfig) -> Result<ThreadedProducer<ProbeContext>> {
    producer_with(kafka, &[("statistics.interval.ms", "100")])
}

pub(crate) fn producer_with(
    kafka: &KafkaConfig,
    settings: &[(&str, &str)],
) -> Result<ThreadedProducer<ProbeContext>> {
    let mut client = with_properties(kafka)?;
    client.set("acks", "all").set("enable.idempotence", "true");
    settings.iter().for_each(|(name, value)| {
        client.set(*name, *value);
    });
    let watched = ProbeContext {
        errors: ErrorContext::new(kafka),
        producer_id: AtomicBool::new(false),
    };
    client
        .create_with_context(watched)
        .map_err(kafka::property_error)
}

/// Fetches the metadata of the topics and waits for a producer id. Blocks the calling thread.
pub(crate) fn fetch_metadata(
    producer: &ThreadedProducer<ProbeContext>,
    names: &[String],
) -> Result<ProbeResult, ConnectionFailure> {
    let client = producer.client();
    let broker_errors = &producer.context().errors.broker_errors;
    let mut leaders = BTreeSet::new();
    let mut topics = BTreeMap::new();
    let mut brokers = 0;
    for name in names {
        let metadata = client
            .fetch_metadata(Some(name), REQUEST_TIMEOUT)
            .map_err(|_| broker_errors.cause(false))?;
        brokers = metadata.brokers().len();
        let found = metadata.topics().iter().find(|topic| topic.name() == name);
        let error = found
            .and_then(|topic| topic.error())
            .map(RDKafkaErrorCode::from);
        let partitions = found.map_or(&[][..], |topic| topic.partitions());
        if found.is_some_and(|topic| {
            has_unreachable_leader(client, topic, &mut leaders, REQUEST_TIMEOUT)
        }) {
            return Err(broker_errors.cause(true));
        }
        let least = |count: fn(&rdkafka::metadata::MetadataPartition) -> usize| {
            partitions.iter().map(count).min().unwrap_or(0)
        };
        let topic = match error {
            Some(error) => Err(error),
            None if partitions.is_empty() => Err(RDKafkaErrorCode::UnknownTopicOrPartition),
            None => Ok(TopicReplicas {
                partitions: i32::try_from(partitions.len()).unwrap_or(i32::MAX),
                replicas: least(|partition| partition.replicas().len()),
                in_sync: least(|partition| {
                    if partition.leader() < 0 {
                        0
                    } else {
                        partition.isr().len()
                    }
                }),
            }),
        };
        topics.insert(name.clone(), topic);
    }
    let cluster = client.fetch_cluster_id(REQUEST_TIMEOUT).unwrap_or_default();
    let until = Instant::now() + PRODUCER_ID_TIMEOUT;
    let barred = loop {
        if producer.context().producer_id.load(Ordering::Relaxed) {
            break None;
        }
        // An authorization failure for the producer id is a fatal error (librdkafka,
        // `rd_kafka_idemp_check_error`).
        if let Some((_, reason)) = client.fatal_error() {
            break Some(ProducerIdFailure::Denied(reason));
        }
        if Instant::now() > until {
            break Some(ProducerIdFailure::TimedOut(broker_errors.cause(true)));
        }
        std::thread::sleep(Duration::from_millis(20));
    };
    Ok(ProbeResult {
        cluster,
        brokers,
        topics,
        producer_id_failure: barred,
    })
}
