//! The worker's monitoring endpoints: metrics, health checks and a status page.
//!
//! ```text
//! run, session ──▶ SharedStatus ──▶ /metrics  /healthz  /readyz  /  /status.json
//!                                     ▲
//!                            sampler ─┘ queries the slot every 5 s on its own connection
//! ```
//!
//! The streaming session writes to [`SharedStatus`] and never waits for a reader. The endpoints run
//! on their own thread, so they keep working while Kafka is stalled, PostgreSQL is down or the
//! worker has halted.

pub(crate) mod entries;
pub(crate) mod http;
pub(crate) mod latency;
pub(crate) mod metrics;
pub(crate) mod sampler;
pub(crate) mod slot;
pub(crate) mod trend;

use std::collections::{BTreeMap, VecDeque};
use std::net::TcpListener;
use std::ops::Add;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use crate::check::Finding;
use crate::check::worker::document::RecoveryCounts;
pub(crate) use crate::check::worker::document::WorkerState;
use crate::config::Config;
use crate::core::convert::unexpanded::UnexpandedCounts;
use crate::core::fallback::FallbackReason;
use crate::core::hazards::Hazards;
use crate::core::schemas::SchemaName;
use crate::core::{Diagnostic, Ignored, Lsn, quarantine};
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::kafka::statistics::ProducerStatistics;
use crate::postgres::time::system_time;
use crate::worker::observe::entries::{EntryCounter, EntryCounts};
use crate::worker::observe::latency::LatencyHistogram;

/// The maximum number of recent events on the status page.
const LAST_EVENTS: usize = 20;
/// A session reports its state every second. A ready state that it has not renewed for this long has expired.
const READY_LEASE: Duration = Duration::from_secs(8);

/// Cumulative event counters, for one streaming session or for the whole process.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct EventCounts {
    /// Events sent to the producer, including duplicates.
    pub published: u64,
    pub acknowledged: u64,
    /// Events that an earlier session of this process had already published.
    pub duplicates: u64,
    pub ignored: Ignored,
    /// Messages with a configured prefix that were ignored because they are not transactional.
    pub non_transactional: u64,
    pub quarantined: quarantine::Counts,
    pub unexpanded: UnexpandedCounts,
    /// Published objects that fit several branches of an Avro union.
    pub ambiguous_objects: u64,
    /// Rows that the cutover trigger has held for the pollers.
    pub left_to_pollers: u64,
    /// The time from each event's commit to its acknowledgement.
    pub latency: LatencyHistogram,
}

impl Add for EventCounts {
    type Output = EventCounts;

    fn add(self, other: EventCounts) -> EventCounts {
        EventCounts {
            published: self.published + other.published,
            acknowledged: self.acknowledged + other.acknowledged,
            duplicates: self.duplicates + other.duplicates,
            ignored: self.ignored + other.ignored,
            non_transactional: self.non_transactional + other.non_transactional,
            quarantined: self.quarantined + other.quarantined,
            unexpanded: self.unexpanded + other.unexpanded,
            ambiguous_objects: self.ambiguous_objects + other.ambiguous_objects,
            left_to_pollers: self.left_to_pollers + other.left_to_pollers,
            latency: self.latency + other.latency,
        }
    }
}

/// The LSNs and in-flight totals of a streaming session.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamProgress {
    /// The highest LSN received from PostgreSQL.
    pub received: Lsn,
    /// Every event before this LSN has been sent to the producer.
    pub published: Lsn,
    /// Every event before this LSN has been acknowledged by Kafka.
    pub acknowledged: Lsn,
    /// The highest LSN that may be confirmed to the slot.
    pub confirmed: Lsn,
    pub in_flight_events: usize,
    pub in_flight_bytes: usize,
    /// The memory that the rows of open streamed transactions take.
    pub held_bytes: usize,
    pub is_in_fallback: bool,
    pub parked_events: u64,
    /// How long the next event has been waiting for its Avro schema.
    pub schema_wait: Duration,
    /// The commit time of the oldest event in flight, in microseconds since 2000-01-01 UTC.
    pub oldest_commit_micros: Option<i64>,
    /// The counters of the current session only.
    pub counts: EventCounts,
}

impl Default for StreamProgress {
    fn default() -> Self {
        let none = Lsn::from(0);
        StreamProgress {
            received: none,
            published: none,
            acknowledged: none,
            confirmed: none,
            in_flight_events: 0,
            in_flight_bytes: 0,
            held_bytes: 0,
            is_in_fallback: false,
            parked_events: 0,
            schema_wait: Duration::ZERO,
            oldest_commit_micros: None,
            counts: EventCounts::default(),
        }
    }
}

/// Identifies a published event on the status page. It never includes the payload.
#[derive(Debug, Clone)]
pub(crate) struct RecentEvent {
    pub at: SystemTime,
    pub table: String,
    pub id: String,
    pub key: String,
}

/// A recently published event, and whether Kafka is known to have acknowledged it.
#[derive(Debug, Clone)]
pub(crate) struct TrackedEvent {
    pub event: RecentEvent,
    pub acknowledged: bool,
    /// The number of the streaming session that published the event.
    session: u64,
    /// The first published LSN reported after the event. An acknowledgement beyond it covers the
    /// event.
    until: Option<Lsn>,
}

/// A topic's current partition count, and the count that the partitioner uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PartitionCounts {
    pub current: i32,
    pub used: i32,
}

/// The status that the worker last reported.
#[derive(Debug, Clone)]
pub(crate) struct StatusSnapshot {
    pub state: WorkerState,
    /// The reason for the state. It is empty for states that need none.
    pub reason: Diagnostic,
    pub since: Instant,
    /// When the state was last reported.
    renewed: Instant,
    pub refusal: Option<Refusal>,
    /// When the stream last received data from PostgreSQL.
    pub last_received: Instant,
    pub progress: StreamProgress,
    /// The summed counters of all earlier sessions.
    earlier_counts: EventCounts,
    /// The counters of all sessions, by `[[outbox]]` entry.
    pub entries: BTreeMap<String, EntryCounts>,
    pub hazards: Hazards,
    pub sessions: u64,
    pub refusals: BTreeMap<&'static str, u64>,
    /// `None` unless `recover.automatic` is set.
    pub recoveries: Option<RecoveryCounts>,
    pub fallbacks: BTreeMap<FallbackReason, u64>,
    pub topics: BTreeMap<String, PartitionCounts>,
    /// The number of topics that have lost acknowledged events.
    pub lost_topics: usize,
    /// The number of failed attempts to fetch a schema.
    pub registry_errors: u64,
    /// The warnings about each Avro schema in use that has any.
    pub schema_findings: BTreeMap<SchemaName, Vec<Finding>>,
    pub kafka: ProducerStatistics,
    /// The most recently published events, newest first.
    pub last_events: VecDeque<TrackedEvent>,
}

impl StatusSnapshot {
    pub(crate) fn counts(&self) -> EventCounts {
        self.earlier_counts + self.progress.counts
    }

    /// Returns the age of the oldest event in flight. It is 0 if there is none, or if clock skew
    /// would make it negative.
    pub(crate) fn oldest_seconds(&self) -> f64 {
        let committed = self.progress.oldest_commit_micros.map(system_time);
        let age = committed.and_then(|at| SystemTime::now().duration_since(at).ok());
        age.unwrap_or_default().as_secs_f64()
    }
}

/// The status that the worker writes and the HTTP endpoints read. Its locks are held only briefly.
#[derive(Debug)]
pub(crate) struct SharedStatus {
    pub started: Instant,
    snapshot: Mutex<StatusSnapshot>,
    /// When the worker's thread last showed that it is responsive.
    heartbeat: Mutex<Instant>,
}

impl SharedStatus {
    pub(crate) fn new() -> Arc<Self> {
        let now = Instant::now();
        let snapshot = StatusSnapshot {
            state: WorkerState::Starting,
            reason: Diagnostic::default(),
            since: now,
            renewed: now,
            refusal: None,
            last_received: now,
            progress: StreamProgress::default(),
            earlier_counts: EventCounts::default(),
            entries: BTreeMap::new(),
            hazards: Hazards::default(),
            sessions: 0,
            refusals: BTreeMap::new(),
            recoveries: None,
            fallbacks: BTreeMap::new(),
            topics: BTreeMap::new(),
            lost_topics: 0,
            registry_errors: 0,
            schema_findings: BTreeMap::new(),
            kafka: ProducerStatistics::default(),
            last_events: VecDeque::new(),
        };
        Arc::new(SharedStatus {
            started: now,
            snapshot: Mutex::new(snapshot),
            heartbeat: Mutex::new(now),
        })
    }

    pub(crate) fn snapshot(&self) -> StatusSnapshot {
        let mut snapshot = self.lock().clone();
        if snapshot.state.is_ready() && snapshot.renewed.elapsed() >= READY_LEASE {
            snapshot.state = WorkerState::Blocked;
            snapshot.since = snapshot.renewed;
            snapshot.reason = Diagnostic::new("the worker is not reading the stream")
                .with_detail("it is starting a new session, delivering parked events, or hanging");
        }
        snapshot
    }

    fn lock(&self) -> MutexGuard<'_, StatusSnapshot> {
        self.snapshot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the worker's state and the reason for it, and renews the lease of a ready state.
    pub(crate) fn set_state(&self, state: WorkerState, reason: impl Into<Diagnostic>) {
        let mut snapshot = self.lock();
        snapshot.renewed = Instant::now();
        if snapshot.state != state {
            snapshot.since = snapshot.renewed;
        }
        snapshot.state = state;
        snapshot.reason = reason.into();
        if state != WorkerState::Refused {
            snapshot.refusal = None;
        }
    }

    /// Sets the state that corresponds to the error which ended or prevented a streaming session.
    pub(crate) fn record_failure(&self, error: &Error) {
        let mut snapshot = self.lock();
        // The in-flight window ended with the session.
        snapshot.progress = StreamProgress {
            in_flight_events: 0,
            in_flight_bytes: 0,
            held_bytes: 0,
            schema_wait: Duration::ZERO,
            oldest_commit_micros: None,
            ..snapshot.progress
        };
        drop(snapshot);
        match error.kind {
            ErrorKind::Refusal(refusal) => {
                self.set_state(WorkerState::Refused, error.diagnostic());
                let mut snapshot = self.lock();
                snapshot.refusal = Some(refusal);
                *snapshot.refusals.entry(refusal.name()).or_default() += 1;
            }
            ErrorKind::Standby => {
                self.set_state(WorkerState::Standby, error.diagnostic());
                self.lock().progress.parked_events = 0; // the active worker reports them
            }
            ErrorKind::Usage | ErrorKind::Transient | ErrorKind::Bug => {
                self.set_state(WorkerState::Disconnected, error.diagnostic())
            }
        }
    }

    /// Records the start of a streaming session, keeping the counters of the previous ones.
    pub(crate) fn start_session(&self, topics: BTreeMap<String, PartitionCounts>) {
        let mut snapshot = self.lock();
        snapshot.earlier_counts = snapshot.counts();
        snapshot.progress.counts = EventCounts::default();
        snapshot.sessions += 1;
        snapshot.topics = topics;
    }

    pub(crate) fn set_progress(&self, flow: StreamProgress) {
        let mut snapshot = self.lock();
        let session = snapshot.sessions;
        for shown in snapshot
            .last_events
            .iter_mut()
            .filter(|shown| !shown.acknowledged)
        {
            let until = *shown.until.get_or_insert(flow.published);
            // An empty window proves nothing about an earlier session's events, which will be
            // published again.
            let nothing_left = shown.session == session && flow.in_flight_events == 0;
            shown.acknowledged = nothing_left || flow.acknowledged > until;
        }
        snapshot.progress = flow;
    }

    /// Removes an event from the recent events because the broker rejected it.
    pub(crate) fn forget_event(&self, event_id: &str) {
        self.lock()
            .last_events
            .retain(|shown| shown.event.id != event_id);
    }

    /// Records that the stream has received data from PostgreSQL.
    pub(crate) fn record_received(&self) {
        self.lock().last_received = Instant::now();
    }

    /// Updates the counters of automatic recovery, which exist from the first call on.
    pub(crate) fn count_recoveries(&self, update: impl FnOnce(&mut RecoveryCounts)) {
        update(self.lock().recoveries.get_or_insert_default());
    }

    pub(crate) fn record_fallback(&self, reason: FallbackReason) {
        *self.lock().fallbacks.entry(reason).or_default() += 1;
    }

    pub(crate) fn add_entry_counts(&self, counter: &mut EntryCounter) {
        counter.drain_into(&mut self.lock().entries);
    }

    /// Counts hazards, and returns a warning for each that is new in this process.
    pub(crate) fn add_hazards(&self, hazards: Hazards) -> Vec<String> {
        self.lock().hazards.add(hazards)
    }

    pub(crate) fn set_lost_topics(&self, count: usize) {
        self.lock().lost_topics = count;
    }

    pub(crate) fn record_registry_error(&self) {
        self.lock().registry_errors += 1;
    }

    /// Replaces the warnings about a schema, and returns the previous ones.
    pub(crate) fn set_schema_findings(
        &self,
        name: &SchemaName,
        findings: &[Finding],
    ) -> Vec<Finding> {
        let all = &mut self.lock().schema_findings;
        let previous = match findings {
            [] => all.remove(name),
            _ => all.insert(name.clone(), findings.to_vec()),
        };
        previous.unwrap_or_default()
    }

    pub(crate) fn set_kafka_metrics(&self, figures: ProducerStatistics) {
        self.lock().kafka = figures;
    }

    /// Adds a topic that an event has been routed to for the first time.
    pub(crate) fn add_topic(&self, topic: &str, partitions: PartitionCounts) {
        self.lock().topics.insert(topic.to_owned(), partitions);
    }

    /// Updates the current partition count of a known topic.
    pub(crate) fn set_partition_count(&self, topic: &str, count: i32) {
        if let Some(partitions) = self.lock().topics.get_mut(topic) {
            partitions.current = count;
        }
    }

    pub(crate) fn record_published(&self, event: RecentEvent) {
        let mut snapshot = self.lock();
        snapshot.last_events.truncate(LAST_EVENTS - 1);
        let session = snapshot.sessions;
        snapshot.last_events.push_front(TrackedEvent {
            event,
            acknowledged: false,
            session,
            until: None,
        });
    }

    /// Records that the worker's thread is responsive, for `/healthz`.
    pub(crate) fn heartbeat(&self) {
        *self
            .heartbeat
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    pub(crate) fn last_heartbeat(&self) -> Instant {
        *self
            .heartbeat
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// Starts the monitoring thread, unless `observe.listen` is off.
///
/// Fails with a configuration error if the address cannot be bound. An address that is merely in
/// use is retried in the background, because publishing matters more than metrics.
pub(crate) fn start(config: &Config, shared_status: &Arc<SharedStatus>) -> Result<()> {
    let Some(address) = config.observe.listen.clone() else {
        return Ok(());
    };
    let listener = match TcpListener::bind(&address) {
        Err(e) if e.kind() == std::io::ErrorKind::AddrInUse => {
            tracing::warn!(
                address,
                "observe.listen is already in use; metrics and health checks are unavailable until the address becomes free"
            );
            None
        }
        bound => Some(bound.map_err(|e| {
            let failed = Diagnostic::new(format!("could not listen on {address} (observe.listen)"));
            Error::usage(
                failed.with_hint("choose another address, or \"off\" to disable the HTTP server"),
            )
            .with_source(e)
        })?),
    };
    let config = config.clone();
    let shared_status = Arc::clone(shared_status);
    let observe = move || {
        let listener = listener.unwrap_or_else(|| wait_for(&address));
        if let Err(e) = http::run(listener, config, shared_status) {
            tracing::error!(error = %e, "could not start the HTTP server; metrics and health checks are unavailable");
        }
    };
    let thread = std::thread::Builder::new()
        .name("observer".to_owned())
        .spawn(observe);
    thread.map_err(|e| Error::bug("could not start the monitoring thread").with_source(e))?;
    Ok(())
}

fn wait_for(address: &str) -> TcpListener {
    loop {
        std::thread::sleep(Duration::from_secs(1));
        if let Ok(listener) = TcpListener::bind(address) {
            return listener;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publish(shared_status: &SharedStatus, id: &str) {
        let table = "t".to_owned();
        let key = "k".to_owned();
        shared_status.record_published(RecentEvent {
            at: SystemTime::now(),
            table,
            id: id.to_owned(),
            key,
        });
    }

    fn flow(
        shared_status: &SharedStatus,
        published: u64,
        acknowledged: u64,
        in_flight_events: usize,
    ) {
        let published = Lsn::from(published);
        let acknowledged = Lsn::from(acknowledged);
        shared_status.set_progress(StreamProgress {
            published,
            acknowledged,
            in_flight_events,
            ..StreamProgress::default()
        });
    }

    fn acknowledged(shared_status: &SharedStatus) -> Vec<(String, bool)> {
        shared_status
            .snapshot()
            .last_events
            .into_iter()
            .map(|shown| (shown.event.id, shown.acknowledged))
            .collect()
    }

    #[test]
    fn a_ready_state_expires_unless_it_is_renewed() {
        let shared_status = SharedStatus::new();
        shared_status.set_state(WorkerState::Streaming, "");
        shared_status.lock().renewed -= READY_LEASE;
        assert_eq!(shared_status.snapshot().state, WorkerState::Blocked);
        shared_status.set_state(WorkerState::Streaming, "");
        assert_eq!(shared_status.snapshot().state, WorkerState::Streaming);
    }

    #[test]
    fn a_recent_event_is_shown_as_acknowledged_only_after_its_acknowledgement() {
        let shared_status = SharedStatus::new();
        shared_status.start_session(BTreeMap::new());
        publish(&shared_status, "1");
        flow(&shared_status, 100, 50, 1);
        assert_eq!(acknowledged(&shared_status), [("1".to_owned(), false)]);
        publish(&shared_status, "2");
        flow(&shared_status, 200, 150, 1);
        assert_eq!(
            acknowledged(&shared_status),
            [("2".to_owned(), false), ("1".to_owned(), true)]
        );
        // The session ends. The new session's empty window must not mark the old in-flight event as
        // acknowledged.
        shared_status.start_session(BTreeMap::new());
        flow(&shared_status, 150, 150, 0);
        assert!(!acknowledged(&shared_status)[0].1);
        publish(&shared_status, "2");
        flow(&shared_status, 200, 200, 0);
        assert_eq!(
            acknowledged(&shared_status)
                .iter()
                .filter(|(_, acknowledged)| *acknowledged)
                .count(),
            2
        );
        flow(&shared_status, 300, 300, 0);
        assert!(
            acknowledged(&shared_status)
                .iter()
                .all(|(_, acknowledged)| *acknowledged)
        );
    }
}
