//! Watches every connection of a session's producers and of its witness client.
//!
//! A firewall can forget an idle connection without closing it, so each idle one gets a request now
//! and then. A broker can also limit connections, so that one client reaches it and another does not.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use rdkafka::Offset;
use rdkafka::client::{Client, ClientContext};
use rdkafka::metadata::Metadata;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::polled::PolledProducer;
use crate::core::{Diagnostic, Step};
use crate::kafka::admin::metadata::{self, find_topic};
use crate::kafka::client::ClientState;
use crate::kafka::client::broker_errors::ConnectionFailureKind::Login;
use crate::kafka::client::broker_errors::RAISE_CONNECTION_LIMIT;
use crate::kafka::reading::offsets::list::list_offsets;

const INTERVAL: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(3);
/// How long one client must fail to reach a broker that answers another, before the pool is given up.
/// After a broker's restart, every client is connected again within one interval.
const LASTING_AFTER: Duration = Duration::from_secs(30);

/// A topic and a partition.
pub(in crate::kafka) type Partition = (String, i32);
/// One partition for each broker that leads any. librdkafka addresses a broker only as a leader.
pub(in crate::kafka) type LedPartitions = BTreeMap<i32, Partition>;

/// A client whose connections are watched. Its requests block.
pub(in crate::kafka) trait Probed: Send + Sync {
    fn state(&self) -> &ClientState;
    fn metadata(&self, topic: &str) -> Option<Metadata>;
    /// Sends one request to the partition's leader, and returns whether it succeeded.
    fn ask_leader(&self, partition: &Partition) -> bool;
}

pub(in crate::kafka) fn metadata_of(
    client: &Client<impl ClientContext>,
    topic: &str,
) -> Option<Metadata> {
    client.fetch_metadata(Some(topic), TIMEOUT).ok()
}

pub(in crate::kafka) fn ask_leader(
    client: &Client<impl ClientContext>,
    partition: &Partition,
) -> bool {
    let partitions = std::slice::from_ref(partition);
    list_offsets(client, partitions, Offset::End, TIMEOUT).is_some()
}

impl Probed for PolledProducer {
    fn state(&self) -> &ClientState {
        self.context()
    }

    fn metadata(&self, topic: &str) -> Option<Metadata> {
        metadata_of(self.client(), topic)
    }

    fn ask_leader(&self, partition: &Partition) -> bool {
        ask_leader(self.client(), partition)
    }
}

/// A client, and the brokers to which it writes.
#[derive(Clone)]
pub(in crate::kafka) struct Writer {
    pub client: Weak<dyn Probed>,
    pub needs: LedPartitions,
}

impl Writer {
    /// Uses each idle connection, and opens the missing ones. Returns the first broker that the client
    /// needs and cannot reach. Blocks.
    fn probe(&self, known: &LedPartitions) -> Option<i32> {
        let connected = self.client.upgrade()?.state().connected.lock().clone();
        for (broker, connection) in &connected {
            if connection.is_idle
                && !connection.is_throttled()
                && let Some(partition) = known.get(broker)
            {
                self.client.upgrade()?.ask_leader(partition);
            }
        }
        for (broker, partition) in &self.needs {
            if connected.contains_key(broker) {
                continue;
            }
            // With outdated metadata, the client would ask a former leader.
            let has_metadata = self.client.upgrade()?.metadata(&partition.0).is_some();
            if !(has_metadata && self.client.upgrade()?.ask_leader(partition)) {
                return Some(*broker);
            }
        }
        None
    }

    fn hears_from(&self, broker: i32) -> bool {
        self.client.upgrade().is_some_and(|client| {
            let connected = client.state().connected.lock();
            connected.get(&broker).is_some_and(|it| it.is_answering)
        })
    }
}

/// The watched clients of one session, and what the last probes have found.
#[derive(Default)]
pub(in crate::kafka) struct Connections {
    /// The producers, in the pool's order.
    pub producers: Vec<Writer>,
    /// The witness client, and its topic.
    pub witness: Option<(Weak<dyn Probed>, String)>,
    /// Why a client cannot reach a broker that it needs.
    pub failure: Option<Diagnostic>,
    /// Whether another client has reached that broker throughout [`LASTING_AFTER`].
    pub is_lasting: bool,
}

/// Probes the connections periodically, for as long as they exist.
pub(in crate::kafka) async fn watch(connections: Weak<Mutex<Connections>>) -> Option<()> {
    let mut rounds = interval_at(Instant::now() + INTERVAL, INTERVAL);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Skip);
    // Since when each client has been refused by a broker that answers others.
    let mut refused_since = BTreeMap::<_, Instant>::new();
    let mut was_repeated = false;
    loop {
        let now = rounds.tick().await;
        let writers = writers(&connections.upgrade()?).await;
        let earlier = std::mem::take(&mut refused_since);
        let mut failure = None;
        for (at, broker) in probe(&writers).await {
            let client = writers[at].client.upgrade()?;
            if writers.iter().any(|other| other.hears_from(broker)) {
                let since = earlier.get(&(at, broker)).copied();
                refused_since.insert((at, broker), since.unwrap_or(now));
                failure = Some(refusal(client.state(), broker));
            } else {
                let cause = client.state().broker_errors.cause(true);
                failure.get_or_insert(cause.explain(format!("broker {broker} does not answer")));
            }
        }
        let longest = refused_since.values().map(|since| now - *since).max();
        // A single failed probe can be a slow login.
        let is_repeated = longest >= Some(INTERVAL);
        if let Some(failure) = failure.as_ref().filter(|_| is_repeated && !was_repeated) {
            tracing::warn!("{failure}");
        }
        was_repeated = is_repeated;
        let connections = connections.upgrade()?;
        let mut connections = connections.lock();
        connections.failure = failure;
        connections.is_lasting = longest >= Some(LASTING_AFTER);
    }
}

/// Returns the producers, and then the witness client. The first producer looks up the witness topic's
/// leader, because the witness client might reach no broker at all.
async fn writers(connections: &Arc<Mutex<Connections>>) -> Vec<Writer> {
    let (mut writers, witness) = {
        let connections = connections.lock();
        (connections.producers.clone(), connections.witness.clone())
    };
    if let (Some(first), Some((client, topic))) = (writers.first(), witness) {
        let first = first.client.clone();
        let led = spawn_blocking(move || {
            let found = first.upgrade()?.metadata(&topic)?;
            let leader = metadata::leaders(find_topic(&found, &topic).ok()?)[0];
            (leader >= 0).then_some((leader, (topic, 0)))
        });
        let needs = LedPartitions::from_iter(led.await.ok().flatten());
        writers.push(Writer { client, needs });
    }
    writers
}

/// Probes all clients at once. Returns the index of each that cannot reach a broker, and that broker.
async fn probe(writers: &[Writer]) -> Vec<(usize, i32)> {
    let known = LedPartitions::from_iter(writers.iter().flat_map(|writer| writer.needs.clone()));
    let probes = writers.iter().cloned().enumerate().map(|(at, writer)| {
        let known = known.clone();
        spawn_blocking(move || Some((at, writer.probe(&known)?)))
    });
    let results = join_all(probes).await.into_iter();
    results.filter_map(|result| result.ok()?).collect()
}

/// Describes a client that cannot connect to a broker which answers another one.
fn refusal(client: &ClientState, broker: i32) -> Diagnostic {
    let refused = Diagnostic::new(format!(
        "one of the worker's Kafka clients gets no connection to broker {broker}, although another has one"
    ));
    let cause = client.broker_errors.cause(true);
    // An open connection outlives its password.
    if cause.kind == Login {
        return cause.explain(refused);
    }
    let errors = client.broker_errors.latest().into_iter();
    errors.fold(refused, Diagnostic::with_detail).with_steps([
        Step::new(RAISE_CONNECTION_LIMIT),
        Step::new("or lower kafka.producers, each of which connects to every broker"),
    ])
}
