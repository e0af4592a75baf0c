//! One probe of the brokers and topics. It uses the producer's own connections, because another client
//! might see a healthy cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode::UnknownTopicOrPartition;
use tokio::task::spawn_blocking;

use super::observer::Observer;
use super::polled::PolledProducer;
use super::silent::silent_brokers;
use crate::core::Diagnostic;
use crate::kafka::admin::metadata::{self, Leaders, find_topic, probe_leaders};
use crate::kafka::client::broker_errors::ConnectionFailure;
use crate::kafka::sender::Shared;

const TIMEOUT: Duration = Duration::from_secs(3);
/// After this many observers in a row have got no answer, the worker warns that it cannot watch the topics.
const LOST_OBSERVERS_MAX: u32 = 3;

/// The result of one periodic probe of the brokers and topics.
#[derive(Debug, Clone, Default)]
pub(crate) struct KafkaHealth {
    /// The reason why events cannot be delivered, if there is one.
    pub fault: Option<Diagnostic>,
    /// Whether `fault` is that a broker does not answer.
    is_unreachable: bool,
    /// Whether that was a request for metadata, which any broker can answer.
    lacks_metadata: bool,
    /// The partition count of each topic whose metadata was received.
    pub partitions: Vec<(String, i32)>,
    pub leaders: Leaders,
    /// Deleted topics that are not needed until the next event is routed to them, or is committed.
    pub deleted: Vec<String>,
    /// Required topics that do not exist.
    pub missing: Vec<String>,
}

impl KafkaHealth {
    fn probe(client: &PolledProducer, topics: BTreeMap<String, bool>) -> Self {
        let errors = &client.context().broker_errors;
        let mut health = KafkaHealth::default();
        if topics.is_empty()
            && let Err(cause) = metadata::fetch(client, None, TIMEOUT)
        {
            return health.without_metadata(client, cause);
        }
        // Probe only those leaders for which librdkafka has reported a connection error.
        let mut checked = BTreeSet::new();
        for (topic, is_required) in topics {
            let metadata = match metadata::fetch(client, Some(&topic), TIMEOUT) {
                Ok(metadata) => metadata,
                Err(cause) => return health.without_metadata(client, cause),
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
                    if let Err(cause) = probe_leaders(client, found, &mut checked, TIMEOUT) {
                        return health.unreachable(client, cause);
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
        health
    }

    fn unreachable(self, client: &PolledProducer, cause: ConnectionFailure) -> Self {
        KafkaHealth {
            fault: Some(metadata::no_answer(client, cause).diagnostic()),
            is_unreachable: true,
            ..self
        }
    }

    fn without_metadata(self, client: &PolledProducer, cause: ConnectionFailure) -> Self {
        KafkaHealth {
            lacks_metadata: true,
            ..self.unreachable(client, silent_brokers(client).unwrap_or(cause))
        }
    }

    /// Returns whether two probes found the same fault. All outages count as the same, because
    /// their error texts vary between probes.
    pub(super) fn has_same_fault(&self, other: &KafkaHealth) -> bool {
        self.fault == other.fault || self.is_unreachable && other.is_unreachable
    }
}

/// The probes of one session.
pub(super) struct Prober {
    observer: Weak<Observer>,
    builtin: Weak<Shared>,
    /// What the observer last found out about the topics.
    last_seen: KafkaHealth,
    /// How many probes since then have failed although the built-in sender got answers.
    lost_observers: u32,
}

impl Prober {
    pub(super) fn new(observer: &Arc<Observer>, builtin: Option<&Arc<Shared>>) -> Self {
        Prober {
            observer: Arc::downgrade(observer),
            builtin: builtin.map(Arc::downgrade).unwrap_or_default(),
            last_seen: KafkaHealth::default(),
            lost_observers: 0,
        }
    }

    /// Probes the topics, each with whether it must exist. Returns `None` once the producer is dropped.
    pub(super) async fn probe(&mut self, topics: BTreeMap<String, bool>) -> Option<KafkaHealth> {
        let (observer, sender) = (self.observer.upgrade()?, self.builtin.upgrade());
        let is_replaceable = sender.is_some();
        let probe = spawn_blocking(move || {
            if is_replaceable && let Err(e) = observer.replace_if_lost() {
                tracing::warn!(
                    "could not replace the Kafka client that watches the topics: {}",
                    e.line()
                );
            }
            KafkaHealth::probe(&observer.client(), topics)
        });
        let health = probe.await.unwrap_or_default();
        match sender {
            Some(sender) => self.consult(&sender, health).await,
            None => Some(health),
        }
    }

    /// Corrects the observer's findings with those of the built-in sender, whose connections carry the events.
    async fn consult(&mut self, sender: &Shared, mut health: KafkaHealth) -> Option<KafkaHealth> {
        sender.compare_leaders(&health.leaders);
        let is_lost = health.lacks_metadata && sender.is_answered(TIMEOUT).await;
        let client = self.observer.upgrade()?.client();
        if is_lost {
            client.is_lost.store(true, Ordering::Relaxed);
            self.lost_observers = self.lost_observers.saturating_add(1);
            if self.lost_observers == LOST_OBSERVERS_MAX {
                let unwatched = "the worker cannot detect deleted or truncated topics, because only the built-in sender reaches Kafka";
                let cause = client.context().broker_errors.cause(false);
                tracing::warn!("{}", cause.explain(unwatched));
            }
            health = self.last_seen.clone();
            health.leaders.clear(); // they might have moved
        } else if health.is_unreachable {
            return Some(health);
        } else {
            (self.last_seen, self.lost_observers) = (health.clone(), 0);
        }
        // While no coordinator is found, the failure of the connection to the former one is no cause.
        if let Some(rejection) = sender.rejection() {
            health.fault.get_or_insert(rejection);
        } else if let Some(cause) = sender.fault() {
            health = health.unreachable(&client, cause);
        }
        Some(health)
    }
}

/// Returns the topic to which each of the client's Kafka transactions writes its witness record.
pub(super) fn transactional_witness(client: &PolledProducer) -> Option<&String> {
    let kafka = &client.kafka;
    kafka.witness_topic.as_ref().filter(|_| kafka.exactly_once)
}

/// Returns that topic if it is deleted. librdkafka can keep waiting for it without reporting an error.
fn deleted_witness(client: &PolledProducer) -> Option<String> {
    let topic = transactional_witness(client)?;
    let metadata = metadata::fetch(client, Some(topic), TIMEOUT).ok()?;
    matches!(find_topic(&metadata, topic), Err(UnknownTopicOrPartition)).then(|| topic.clone())
}
