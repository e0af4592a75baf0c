//! Diagnoses a producer: outages, deleted topics and lost brokers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rdkafka::error::RDKafkaErrorCode::UnknownTopicOrPartition;
use rdkafka::producer::Producer as _;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::Producer;
use super::delivery_errors::{missing, unacknowledged};
use super::probe::{KafkaHealth, Prober, transactional_witness};
use super::statistics::ProducerStatistics;
use super::{connections, fenced};
use crate::core::Diagnostic;
use crate::error::{Error, Result};
use crate::kafka::client::{OTHER_CLUSTER, broker_errors::ConnectionFailure};
use crate::output::Throttle;

/// The interval between health probes.
const WATCH_INTERVAL: Duration = Duration::from_secs(5);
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

impl Producer {
    /// Probes the brokers and topics periodically for as long as the producer lives. Nothing else
    /// detects a broker that freezes while no record is in flight.
    pub(crate) fn watch(&self, topics: &WatchedTopics) -> watch::Receiver<KafkaHealth> {
        tokio::spawn(connections::watch(Arc::downgrade(
            &self.observer.connections,
        )));
        let (sender, receiver) = watch::channel(KafkaHealth::default());
        let mut prober = Prober::new(&self.observer, self.engine.builtin());
        let topics = topics.clone();
        tokio::spawn(async move {
            let mut outage: Option<(Instant, Throttle)> = None;
            loop {
                tokio::time::sleep(match outage {
                    None => WATCH_INTERVAL,
                    Some(_) => WATCH_INTERVAL_AFTER_FAILURE,
                })
                .await;
                let topics = topics.0.lock().clone();
                let Some(health) = prober.probe(topics).await else {
                    return;
                };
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

    /// Returns a transient error if the producer must be replaced, as when a client that sends has
    /// permanently lost its brokers, or any client has reached another cluster.
    pub(crate) fn check(&self) -> Result<()> {
        if self.clients().any(|it| it.context().is_other_cluster()) {
            return Err(Error::transient(OTHER_CLUSTER));
        }
        self.engine.check()
    }

    /// Returns why the pool must be given up, if a broker has long been accepting only some clients.
    pub(crate) fn pool_failure(&self) -> Option<Diagnostic> {
        let connections = self.observer.connections.lock();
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
        if let Some(failure) = &self.observer.connections.lock().failure {
            let waiting = Diagnostic::new(message).with_detail(failure.cause());
            return waiting.with_steps(failure.steps());
        }
        let mut clients = self.clients();
        match clients.find_map(|client| client.context().broker_errors.throttling()) {
            Some(quota) => quota.explain(message),
            None => unacknowledged(message),
        }
    }

    /// Describes events that Kafka has not acknowledged. The built-in sender can stall where librdkafka
    /// would not, because it needs more connections.
    pub(crate) fn explain_stuck_events(&self, message: impl Into<String>) -> Diagnostic {
        let waiting = self.explain_wait(message);
        if self.engine.builtin().is_none() {
            return waiting;
        }
        waiting
            .with_step("if only the built-in sender is stuck, set kafka.sender to \"librdkafka\"")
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
            if is_awaited || transactional_witness(&self.observer.client()) == Some(topic) {
                return Err(Error::transient(missing(topic, UnknownTopicOrPartition)));
            }
        }
        Ok(())
    }

    /// Finds out in the background whether the client follows a fenced broker, which would never
    /// acknowledge a record. [`Producer::check`] then fails. The built-in sender leaves such a broker by
    /// itself (see [`crate::core::sender::leaders`]), so only its observer is replaced.
    pub(crate) fn suspect_fenced_broker(&self, topic: Option<String>) {
        // Each client has its own metadata.
        let others = self.engine.other_clients().iter();
        let waiting = others.filter(|client| client.inner.in_flight_count() > 0);
        for client in waiting.cloned().chain([self.observer.client()]) {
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

#[cfg(test)]
mod tests {
    use rdkafka::mocking::MockCluster;

    use super::*;
    use crate::config::{self, Config, SenderKind};

    fn config_for(brokers: &str) -> Config {
        let file = format!(
            "postgres.url = 'host=127.0.0.1 user=u'
             kafka.brokers = '{brokers}'
             outbox = [{{ table = 'public.outbox', topic = 'events' }}]"
        );
        let mut config = config::parse(
            Some(&file),
            String::new(),
            std::iter::empty(),
            &Default::default(),
        )
        .unwrap();
        config.kafka.brokers_report_limits = false;
        config
    }

    #[tokio::test]
    async fn only_the_builtin_sender_is_suspected_of_its_own_limits() {
        let mock = MockCluster::new(1).unwrap();
        mock.create_topic("events", 1, 1).unwrap();
        let config = config_for(&mock.bootstrap_servers());
        for (kind, is_named) in [(SenderKind::Builtin, true), (SenderKind::Librdkafka, false)] {
            let (producer, _) = Producer::connect_with(kind, &config, None).await.unwrap();
            let text = producer.explain_stuck_events("stuck").to_string();
            let setting = "kafka.sender to \"librdkafka\"";
            assert_eq!(text.contains(setting), is_named, "{text}");
        }
    }

    #[tokio::test]
    async fn the_builtin_sender_compares_its_leaders_with_each_probe_once() {
        let mock = MockCluster::new(2).unwrap();
        mock.create_topic("events", 1, 2).unwrap();
        mock.partition_leader("events", 0, Some(1)).unwrap();
        let config = config_for(&mock.bootstrap_servers());
        let connected = Producer::connect_with(SenderKind::Builtin, &config, None);
        let (mut producer, _) = connected.await.unwrap();
        producer.spread(&[("events".to_owned(), vec![1])].into());
        let sender = producer.engine.builtin().unwrap().clone();
        let looked_up = || {
            tokio::time::timeout(Duration::from_secs(60), async {
                while sender.wants_lookup() {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            })
        };
        looked_up().await.unwrap();

        mock.partition_leader("events", 0, Some(2)).unwrap();
        let mut prober = Prober::new(&producer.observer, Some(&sender));
        let topics = [("events".to_owned(), true)];
        let probed = prober.probe(topics.into()).await.unwrap();
        assert_eq!(probed.leaders["events"], [2]);
        assert!(sender.wants_lookup());

        // The session passes the same result at every tick, although it is outdated by now.
        mock.partition_leader("events", 0, Some(1)).unwrap();
        looked_up().await.unwrap();
        producer.follow_leaders(&probed.leaders);
        assert!(!sender.wants_lookup());
    }

    #[tokio::test]
    async fn a_lost_client_ends_the_session_only_if_it_sends() {
        let mock = MockCluster::new(1).unwrap();
        mock.create_topic("events", 1, 1).unwrap();
        let config = config_for(&mock.bootstrap_servers());
        for (kind, survives) in [(SenderKind::Builtin, true), (SenderKind::Librdkafka, false)] {
            let (producer, _) = Producer::connect_with(kind, &config, None).await.unwrap();
            let lost = producer.observer.client();
            lost.is_lost.store(true, Ordering::Relaxed);
            assert_eq!(producer.check().is_ok(), survives);
            let mut prober = Prober::new(&producer.observer, producer.engine.builtin());
            prober.probe(BTreeMap::new()).await.unwrap();
            let is_replaced = !Arc::ptr_eq(&lost, &producer.observer.client());
            assert_eq!(is_replaced, survives);
        }
    }
}
