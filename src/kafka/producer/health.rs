//! Diagnoses the producer's client: outages, deleted topics and lost brokers. The probes use that
//! client's own connections, because another client might see a healthy cluster. The built-in sender
//! probes its connections itself, and its findings are added here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rdkafka::error::RDKafkaErrorCode::UnknownTopicOrPartition;
use rdkafka::producer::Producer as _;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::Producer;
use super::delivery_errors::{missing, unacknowledged};
use super::polled::PolledProducer;
use super::statistics::ProducerStatistics;
use super::{connections, fenced};
use crate::core::Diagnostic;
use crate::error::{Error, Result};
use crate::kafka::admin::metadata::{self, Leaders, find_topic, probe_leaders};
use crate::kafka::client::broker_errors::ConnectionFailure;
use crate::kafka::sender::Shared;
use crate::kafka::workarounds::broker_loss::client_lost;
use crate::output::Throttle;

/// The interval between health probes. Together with `WATCH_TIMEOUT`, it detects a frozen broker
/// within 8 s.
const WATCH_INTERVAL: Duration = Duration::from_secs(5);
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between health probes after one has failed.
const WATCH_INTERVAL_AFTER_FAILURE: Duration = Duration::from_secs(1);

/// The topics that the health probe checks, each with whether it must exist. A topic that was
/// discovered from an event need not exist until the next event is routed to it.
#[derive(Debug, Clone, Default)]
pub(crate) struct WatchedTopics(Arc<Mutex<BTreeMap<String, bool>>>);

impl WatchedTopics {
    pub(crate) fn add(&self, topic: String, is_required: bool) {
        self.0.lock().insert(topic, is_required);
    }
}

/// The result of one periodic probe of the brokers and topics.
#[derive(Debug, Clone, Default)]
pub(crate) struct KafkaHealth {
    /// The reason why events cannot be delivered, if there is one.
    pub fault: Option<Diagnostic>,
    /// Whether `fault` is that a broker does not answer.
    is_unreachable: bool,
    /// The partition count of each topic whose metadata was received.
    pub partitions: Vec<(String, i32)>,
    pub leaders: Leaders,
    /// Deleted topics that are not needed until the next event is routed to them, or is committed.
    pub deleted: Vec<String>,
    /// Required topics that do not exist.
    pub missing: Vec<String>,
}

impl KafkaHealth {
    fn probe(
        client: &PolledProducer,
        builtin: &Weak<Shared>,
        topics: BTreeMap<String, bool>,
    ) -> Self {
        let errors = &client.context().broker_errors;
        let mut health = KafkaHealth::default();
        let unreachable = |health, cause: ConnectionFailure| KafkaHealth {
            fault: Some(metadata::no_answer(client, cause).diagnostic()),
            is_unreachable: true,
            ..health
        };
        if topics.is_empty()
            && let Err(cause) = metadata::fetch(client, None, WATCH_TIMEOUT)
        {
            return unreachable(health, cause);
        }
        // Probe only those leaders for which librdkafka has reported a connection error.
        let mut checked = BTreeSet::new();
        for (topic, is_required) in topics {
            let metadata = match metadata::fetch(client, Some(&topic), WATCH_TIMEOUT) {
                Ok(metadata) => metadata,
                Err(cause) => return unreachable(health, cause),
            };
            let brokers = metadata.brokers().iter().map(|broker| broker.id());
            checked.extend(brokers.filter(|id| !errors.has_recent_error(*id)));
            match find_topic(&metadata, &topic) {
                Ok(found) => {
                    health
                        .leaders
                        .insert(topic.clone(), metadata::leaders(found));
                    health
                        .partitions
                        .push((topic, found.partitions().len() as i32));
                    if let Err(cause) = probe_leaders(client, found, &mut checked, WATCH_TIMEOUT) {
                        return unreachable(health, cause);
                    }
                }
                _ if !is_required => health.deleted.push(topic),
                Err(UnknownTopicOrPartition) => {
                    let gone = Diagnostic::new(format!("topic {topic} no longer exists"));
                    health.fault = Some(gone.with_hint("recreate it"));
                    health.missing.push(topic);
                }
                Err(error) => {
                    let unread = format!("could not read the metadata of topic {topic}");
                    health.fault = Some(Diagnostic::new(unread).with_detail(error));
                }
            }
        }
        health.deleted.extend(deleted_witness(client));
        if let Some(sender) = builtin.upgrade() {
            // While no coordinator is found, the failure of the connection to the former one is no cause.
            if let Some(rejection) = sender.rejection() {
                health.fault.get_or_insert(rejection);
            } else if let Some(cause) = sender.fault() {
                return unreachable(health, cause);
            }
        }
        health
    }

    /// Returns whether two probes found the same fault. All outages count as the same, because
    /// their error texts vary between probes.
    fn has_same_fault(&self, other: &KafkaHealth) -> bool {
        self.fault == other.fault || self.is_unreachable && other.is_unreachable
    }
}

impl Producer {
    /// Probes the brokers and topics periodically for as long as the producer lives. Nothing else
    /// detects a broker that freezes while no record is in flight.
    pub(crate) fn watch(&self, topics: &WatchedTopics) -> watch::Receiver<KafkaHealth> {
        tokio::spawn(connections::watch(Arc::downgrade(&self.connections)));
        let (sender, receiver) = watch::channel(KafkaHealth::default());
        let (client, topics) = (Arc::downgrade(&self.observer), topics.clone());
        let builtin = self
            .engine
            .builtin()
            .map(Arc::downgrade)
            .unwrap_or_default();
        tokio::spawn(async move {
            let mut outage: Option<(Instant, Throttle)> = None;
            loop {
                tokio::time::sleep(match outage {
                    None => WATCH_INTERVAL,
                    Some(_) => WATCH_INTERVAL_AFTER_FAILURE,
                })
                .await;
                let Some(client) = client.upgrade() else {
                    return;
                };
                let (topics, builtin) = (topics.0.lock().clone(), builtin.clone());
                let probe = spawn_blocking(move || KafkaHealth::probe(&client, &builtin, topics));
                let health = probe.await.unwrap_or_default();
                match (&health.fault, &mut outage) {
                    (None, _) => outage = None,
                    // The session logs the start of the outage.
                    (Some(_), None) => outage = Some((Instant::now(), Throttle::after(""))),
                    (Some(fault), Some((since, log))) => {
                        if log.allows("") {
                            tracing::warn!(
                                ready = false,
                                seconds = since.elapsed().as_secs(),
                                "events still cannot be delivered: {fault}"
                            );
                        }
                    }
                }
                sender.send_if_modified(|latest| {
                    !std::mem::replace(latest, health).has_same_fault(latest)
                });
            }
        });
        receiver
    }

    /// Returns a transient error if a client has permanently lost its brokers and must be
    /// replaced.
    pub(crate) fn check(&self) -> Result<()> {
        if self.clients().any(|client| client.must_be_replaced()) {
            return Err(client_lost());
        }
        self.engine
            .builtin()
            .map_or(Ok(()), |sender| sender.check())
    }

    /// Returns why the pool must be given up, if a broker has long been accepting only some clients.
    pub(crate) fn pool_failure(&self) -> Option<Diagnostic> {
        let connections = self.connections.lock();
        let is_fatal = connections.is_lasting && !self.engine.other_clients().is_empty();
        is_fatal.then(|| connections.failure.clone())?
    }

    /// Returns what holds up the built-in sender, if there is one and it knows.
    pub(crate) fn obstacle(&self) -> Option<ConnectionFailure> {
        self.engine.builtin()?.obstacle()
    }

    /// Describes a write that Kafka has not acknowledged, with the cause if it is known.
    pub(crate) fn explain_wait(&self, message: impl Into<String>) -> Diagnostic {
        if let Some(cause) = self.obstacle() {
            return cause.explain(message);
        }
        if let Some(failure) = &self.connections.lock().failure {
            let waiting = Diagnostic::new(message).with_detail(failure.cause());
            return waiting.with_steps(failure.steps());
        }
        let mut errors = self.clients().map(|client| &client.context().broker_errors);
        match errors.find_map(|errors| errors.throttling()) {
            Some(quota) => quota.explain(message),
            None => unacknowledged(message),
        }
    }

    /// Returns a transient error if the waiting events need a topic or a partition that does not exist;
    /// the topic must then be resolved or created again. librdkafka would keep the batch forever: pausing a
    /// partition marks it as desired, so it outlives its topic
    /// (`rd_kafka_topic_partition_cnt_update`).
    pub(crate) fn check_topics(&self, health: &KafkaHealth) -> Result<()> {
        let shrunk = health.partitions.iter().filter_map(|(topic, count)| {
            ((*count as usize) < self.engine.bound_partitions(topic)).then_some(topic)
        });
        for topic in health.deleted.iter().chain(&health.missing).chain(shrunk) {
            let is_awaited = self.engine.has_unresolved(topic);
            if is_awaited || transactional_witness(&self.observer) == Some(topic) {
                return Err(Error::transient(missing(topic, UnknownTopicOrPartition)));
            }
        }
        Ok(())
    }

    /// Finds out in the background whether the client follows a fenced broker, which would never
    /// acknowledge a record. [`Producer::check`] then fails. The built-in sender leaves such a broker by
    /// itself: see [`crate::core::sender::leaders`].
    pub(crate) fn suspect_fenced_broker(&self, topic: Option<String>) {
        // Each client has its own metadata.
        let others = self.engine.other_clients().iter();
        let waiting = others.filter(|client| client.inner.in_flight_count() > 0);
        for client in waiting.chain([&self.observer]).cloned() {
            let topic = topic.clone();
            spawn_blocking(move || {
                if fenced::is_misled(
                    client.client(),
                    client.context(),
                    &client.kafka,
                    topic.as_deref(),
                ) {
                    client.is_lost.store(true, Ordering::Relaxed);
                }
            });
        }
    }

    /// Returns the totals of the clients' latest statistics, which are a few seconds old.
    pub(crate) fn statistics(&self) -> ProducerStatistics {
        self.engine.statistics()
    }

    /// Returns the structured diagnostic of a failed delivery, which `core` passes on only as the
    /// text `line`.
    pub(crate) fn diagnose(&self, line: String) -> Diagnostic {
        let diagnostics = self.reports.rejections().diagnostics.lock();
        diagnostics
            .get(&line)
            .cloned()
            .unwrap_or_else(|| line.into())
    }
}

/// Returns the topic to which each of the client's Kafka transactions writes its witness record.
fn transactional_witness(client: &PolledProducer) -> Option<&String> {
    let kafka = &client.kafka;
    kafka.witness_topic.as_ref().filter(|_| kafka.exactly_once)
}

/// Returns that topic if it is deleted. librdkafka can keep waiting for it without reporting an error.
fn deleted_witness(client: &PolledProducer) -> Option<String> {
    let topic = transactional_witness(client)?;
    let metadata = metadata::fetch(client, Some(topic), WATCH_TIMEOUT).ok()?;
    matches!(find_topic(&metadata, topic), Err(UnknownTopicOrPartition)).then(|| topic.clone())
}
