//! The state that a session shares with its sender's tasks, and what it says about their health.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use super::records::Records;
use super::reports::{Caller, not_started, report};
use super::settings::{Address, SAFE_REQUEST_BYTES, Settings};
use crate::core::Diagnostic;
use crate::core::sender::addresses::Silences;
use crate::core::sender::codes::{Code, NONE};
use crate::core::sender::{Next, Sender};
use crate::error::{Error, Result};
use crate::kafka::admin::metadata::Leaders;
use crate::kafka::client::OTHER_CLUSTER;
use crate::kafka::client::broker_errors::{BrokerErrors, ConnectionFailure};
use crate::kafka::producer::reports::ReportQueue;
use crate::kafka::producer::statistics::ProducerStatistics;

/// How long a connection must be down, or the producer be rejected, to make the worker unready. Leaders move sooner.
const FAULT_AFTER: Duration = Duration::from_secs(3);

pub(super) type Decisions = Sender<Records>;

/// The purpose of a connection. If several fail, the earliest variant is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Peer {
    Leader(i32),
    Coordinator,
    /// Any broker that is asked for the coordinator.
    Search,
    Metadata,
}

/// Why a connection has failed. It is kept until a request is answered.
pub(super) struct Outage {
    pub cause: ConnectionFailure,
    pub address: Address,
    /// `None` once the connection is open again.
    pub down_since: Option<Duration>,
}

pub(super) struct State {
    pub decisions: Decisions,
    /// When the first record since the last dispatch was queued.
    pub pushed_at: Option<Duration>,
    pub caller: Option<Caller>,
    /// The address of each broker that is listed or needed.
    pub addresses: BTreeMap<i32, Address>,
    /// The brokers of the last Metadata answer.
    pub listed: BTreeSet<i32>,
    pub silences: Silences<Address>,
    pub outages: BTreeMap<Peer, Outage>,
    /// The error that keeps the sender from a producer id or from its coordinator, and since when.
    rejection: Option<(Code, Duration)>,
    pub is_other_cluster: bool,
    /// Whether the last lookup on a connection of its own got no answer.
    pub has_lookup_failed: bool,
    /// Whether to connect to the leaders. Until then, the worker's start needs the connections that a broker allows.
    pub is_prepared: bool,
    pub answers: u64,
    pub request_errors: u64,
    /// How long each broker's last Produce request took.
    pub round_trips: BTreeMap<i32, Duration>,
}

impl State {
    /// Records the error code of an answer to FindCoordinator or InitProducerId.
    pub(super) fn note_answer(&mut self, code: Code, now: Duration) {
        let since = self.rejection.map_or(now, |(_, since)| since);
        self.rejection = (code != NONE).then_some((code, since));
    }

    fn outages(&self) -> impl Iterator<Item = (&Peer, &Outage)> {
        self.outages.iter().filter(|(peer, _)| match peer {
            Peer::Leader(broker) => self.decisions.needs(*broker),
            Peer::Coordinator | Peer::Search | Peer::Metadata => true,
        })
    }
}

pub(crate) struct Shared {
    pub(super) settings: Settings,
    pub(super) state: Mutex<State>,
    /// Words the failures, and remembers a quota.
    pub(super) errors: BrokerErrors,
    queue: Arc<ReportQueue>,
    changed: Notify,
    /// Makes each idle connection send a request.
    pub(super) probe_wanted: Notify,
    /// Starts the tasks of new leaders.
    pub(super) leaders_changed: Notify,
    began: Instant,
}

impl Shared {
    pub(super) fn new(settings: Settings, queue: Arc<ReportQueue>) -> Self {
        let witness = settings.kafka.witness_topic.as_deref();
        let witness = witness.filter(|_| settings.transactional_id.is_some());
        let state = State {
            decisions: Sender::new(settings.limits, witness),
            pushed_at: None,
            caller: None,
            addresses: BTreeMap::new(),
            listed: BTreeSet::new(),
            silences: Silences::new(),
            outages: BTreeMap::new(),
            rejection: None,
            is_other_cluster: false,
            has_lookup_failed: false,
            is_prepared: false,
            answers: 0,
            request_errors: 0,
            round_trips: BTreeMap::new(),
        };
        Shared {
            errors: BrokerErrors::new(&settings.kafka),
            settings,
            state: state.into(),
            queue,
            changed: Notify::new(),
            probe_wanted: Notify::new(),
            leaders_changed: Notify::new(),
            began: Instant::now(),
        }
    }

    /// Returns the time on the clock of the decisions.
    pub(super) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    pub(super) fn wake(&self) {
        self.changed.notify_waiters();
    }

    /// Changes the state, and wakes the tasks.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut State, Duration) -> T) -> T {
        let result = self.with_reports(change);
        self.wake();
        result
    }

    pub(super) fn decide<T>(&self, change: impl FnOnce(&mut Decisions, Duration) -> T) -> T {
        self.update(|state, now| change(&mut state.decisions, now))
    }

    /// Waits until `next` has something to do. Cancel-safe.
    pub(super) async fn wait<T>(&self, mut next: impl FnMut(&mut State, Duration) -> Next<T>) -> T {
        loop {
            let changed = self.changed.notified();
            let due = match self.with_reports(&mut next) {
                Next::Now(work) => return work,
                Next::At(due) => Some(due),
                Next::Nothing => None,
            };
            match due {
                Some(due) => _ = timeout_at(self.began + due, changed).await,
                None => changed.await,
            }
        }
    }

    /// Reports the outcomes of a change before the lock is released, which keeps them in order.
    fn with_reports<T>(&self, change: impl FnOnce(&mut State, Duration) -> T) -> T {
        let state = &mut *self.state.lock();
        let request_bytes = state.decisions.request_bytes();
        let intake = state.decisions.intake();
        let result = change(state, self.now());
        if state.decisions.intake() != intake {
            self.queue.ready.notify_one();
        }
        if state.decisions.request_bytes() < request_bytes {
            tracing::warn!(
                "Kafka requests are limited to {SAFE_REQUEST_BYTES} bytes until SIGHUP or a restart, because a larger one was rejected or not answered"
            );
        }
        for outcome in state.decisions.outcomes.drain(..) {
            report(
                outcome,
                &self.queue,
                &mut state.caller,
                &self.settings.kafka,
            );
        }
        result
    }

    /// Looks up the topics for which a probe has just seen other leaders.
    pub(crate) fn compare_leaders(&self, topics: &Leaders) {
        self.decide(|decisions, _| {
            for (topic, leaders) in topics {
                decisions.compare_leaders(topic, leaders);
            }
        });
    }

    /// Returns whether a lookup is due within a second.
    #[cfg(test)]
    pub(crate) fn wants_lookup(&self) -> bool {
        let soon = self.now() + Duration::from_secs(1);
        matches!(self.state.lock().decisions.next_lookup(soon), Next::Now(_))
    }

    /// Limits requests to the usual size, whatever `message.max.bytes` allows.
    pub(crate) fn reduce_requests(&self) {
        self.state.lock().decisions.reduce_requests();
    }

    pub(crate) fn has_reduced_requests(&self) -> bool {
        self.state.lock().decisions.request_bytes() < self.settings.limits.request_bytes
    }

    /// Probes the idle connections, and returns after `time` whether any broker has answered a request.
    pub(crate) async fn is_answered(&self, time: Duration) -> bool {
        let before = self.state.lock().answers;
        self.probe_wanted.notify_waiters();
        sleep(time).await;
        self.state.lock().answers > before
    }

    /// Returns why a connection that the next event would need is down, and names the brokers concerned.
    pub(crate) fn fault(&self) -> Option<ConnectionFailure> {
        let state = self.state.lock();
        let down = Vec::from_iter(state.outages().filter(|(peer, outage)| {
            let is_needed = **peer != Peer::Metadata || state.listed.is_empty();
            is_needed && (outage.down_since).is_some_and(|since| since + FAULT_AFTER <= self.now())
        }));
        let mut cause = down.first()?.1.cause.clone();
        for (broker, address) in &state.addresses {
            if down.iter().any(|(_, outage)| outage.address == *address) {
                cause = cause.at(*broker, Some(&address.to_string()));
            }
        }
        Some(cause)
    }

    /// Returns why the next event could not be sent, although the brokers answer.
    pub(crate) fn rejection(&self) -> Option<Diagnostic> {
        let (code, since) = self.state.lock().rejection?;
        (since + FAULT_AFTER <= self.now()).then(|| not_started(code, &self.settings))
    }

    /// Returns the likely reason why a request is not answered, if one is known.
    pub(crate) fn obstacle(&self) -> Option<ConnectionFailure> {
        let state = self.state.lock();
        let outage = state.outages().next().map(|(_, it)| it.cause.clone());
        outage.or_else(|| self.errors.throttling())
    }

    /// Fails if the sender has stopped for a reason that no delivery report gives.
    pub(crate) fn check(&self) -> Result<()> {
        match self.state.lock().is_other_cluster {
            true => Err(Error::transient(OTHER_CLUSTER)),
            false => Ok(()),
        }
    }

    pub(crate) fn statistics(&self) -> ProducerStatistics {
        let state = self.state.lock();
        let current = (state.round_trips.iter()).filter(|(id, _)| state.decisions.needs(**id));
        let slowest = current.map(|(_, took)| took.as_micros() as i64).max();
        ProducerStatistics {
            queue_messages: state.decisions.records() as u64,
            request_errors: state.request_errors,
            retries: state.decisions.retries,
            round_trip_micros: slowest.unwrap_or(0),
            ..ProducerStatistics::default()
        }
    }
}
