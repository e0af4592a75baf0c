//! The status that the worker writes and the HTTP endpoints read. Its counters last as long as the
//! process.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;

use super::latency::LatencyHistogram;
use super::lost_commits::LostCommits;
use crate::check::Finding;
use crate::config::{Config, SenderChoice};
use crate::core::convert::unexpanded::UnexpandedCounts;
use crate::core::fallback::FallbackReason;
use crate::core::hazards::Hazards;
use crate::core::schemas::SchemaName;
use crate::core::{Diagnostic, Ignored, quarantine};
use crate::error::{Cause, Error, ErrorKind, Refusal};
use crate::kafka::producer::statistics::ProducerStatistics;
use crate::postgres::time::system_time;
use crate::traces::stats::SharedSpanStats;
use crate::worker::task::Stopwatch;
use crate::worker_status::RecoveryCounts;
pub(crate) use crate::worker_status::WorkerState;

/// The maximum number of recent events on the status page.
pub(crate) const LAST_EVENTS: usize = 20;
/// The maximum length of an id or a key on the status page.
const SHOWN_CHARACTERS: usize = 100;
/// A session reports its state every second. A ready state that it has not renewed for this long has expired.
const READY_LEASE: Duration = Duration::from_secs(8);

/// A handle to the [`Status`], whose lock is held only briefly.
#[derive(Clone, Default)]
pub(crate) struct SharedStatus(Arc<Mutex<Status>>);

#[derive(Clone, Default)]
pub(crate) struct Status {
    pub started: Stopwatch,
    /// The time since the worker's thread last showed that it is responsive.
    pub heartbeat: Stopwatch,
    pub state: WorkerState,
    /// The reason for the state. It is empty for states that need none.
    pub reason: Diagnostic,
    pub since: Stopwatch,
    /// The time since the state was last reported.
    renewed: Stopwatch,
    pub refusal: Option<Refusal>,
    /// Whether the worker is disconnected because a table lacks a configured column.
    pub lacks_column: bool,
    /// The time since the stream last received data from PostgreSQL.
    pub last_received: Stopwatch,
    pub progress: StreamProgress,
    pub counts: EventCounts,
    /// The counters of each `[[outbox]]` entry, ordered by name.
    pub entries: Vec<EntryCounts>,
    pub hazards: Hazards,
    pub sessions: u64,
    /// Grows with each incident that brings the next verification pass forward, and while one lasts.
    pub incidents: u64,
    /// How often the position has passed the last event of a detached partition.
    pub detaches: u64,
    /// The pause between two verification passes, which can be stretched. `None` while the worker runs none.
    pub pass_interval: Option<Duration>,
    pub refusals: BTreeMap<&'static str, u64>,
    pub recovers_automatically: bool,
    pub recoveries: RecoveryCounts,
    pub lost_commits: LostCommits,
    pub fallbacks: BTreeMap<FallbackReason, u64>,
    pub topics: BTreeMap<String, PartitionCounts>,
    /// The topics that have lost acknowledged events.
    pub lost_topics: BTreeSet<String>,
    /// The number of failed attempts to fetch a schema.
    pub registry_errors: u64,
    /// The warnings about each Avro schema in use.
    pub schema_findings: BTreeMap<SchemaName, Vec<Finding>>,
    /// `None` until the worker has read a position row.
    pub sender: Option<SenderChoice>,
    pub kafka: ProducerStatistics,
    pub spans: SharedSpanStats,
    /// Why the worker uses one producer until SIGHUP or a restart, if it does.
    pub pool_failure: Option<Diagnostic>,
    /// Whether a large request of the built-in sender has failed since the last SIGHUP.
    pub has_reduced_requests: bool,
    /// The most recently published events, newest first.
    pub last_events: VecDeque<RecentEvent>,
}

#[derive(Default, Clone, Copy)]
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

/// The event counters of one `[[outbox]]` entry. All tables of a pattern share one entry, so the
/// number of label values does not grow with the tables.
#[derive(Default, Clone)]
pub(crate) struct EntryCounts {
    pub name: String,
    pub published: u64,
    pub acknowledged: u64,
    pub duplicates: u64,
    pub parked: u64,
    pub dead_letters: u64,
}

/// How far the latest streaming session has come. LSNs are byte offsets.
#[derive(Default, Clone, Copy)]
pub(crate) struct StreamProgress {
    /// The highest LSN received from PostgreSQL.
    pub received: u64,
    /// Every event before this LSN has been sent to the producer.
    pub published: u64,
    /// Every event before this LSN has been acknowledged by Kafka.
    pub acknowledged: u64,
    /// The highest LSN that may be confirmed to the slot.
    pub confirmed: u64,
    pub is_in_fallback: bool,
    pub parked_events: u64,
    pub window: WindowUsage,
}

/// What a session has in flight, which ends with it.
#[derive(Default, Clone, Copy)]
pub(crate) struct WindowUsage {
    pub events: usize,
    pub bytes: usize,
    /// The memory that the rows of open streamed transactions take.
    pub held_bytes: usize,
    /// The commit time of the oldest event in flight, in microseconds since 2000-01-01 UTC.
    pub oldest_commit_micros: Option<i64>,
    /// How long the next event has been waiting for its Avro schema.
    pub schema_wait: Duration,
}

/// Identifies a published event on the status page. It never includes the payload.
#[derive(Clone, Serialize)]
pub(crate) struct RecentEvent {
    at: f64,
    table: String,
    pub id: String,
    key: String,
    /// Whether Kafka is known to have acknowledged the event.
    acknowledged: bool,
    /// The number of the streaming session that published the event.
    #[serde(skip)]
    session: u64,
    /// The first published LSN reported after the event. An acknowledgement beyond it covers the
    /// event.
    #[serde(skip)]
    until: Option<u64>,
}

/// A topic's current partition count, and the count that the partitioner uses.
#[derive(Clone, Copy)]
pub(crate) struct PartitionCounts {
    pub current: i32,
    pub used: i32,
}

impl SharedStatus {
    pub(crate) fn new(config: &Config) -> Self {
        let names = BTreeSet::from_iter(config.entries().map(|entry| entry.name()));
        let entries = names.into_iter().map(|name| EntryCounts {
            name,
            ..EntryCounts::default()
        });
        SharedStatus(Arc::new(Mutex::new(Status {
            entries: entries.collect(),
            recovers_automatically: config.recover.automatic,
            ..Status::default()
        })))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Status> {
        self.0.lock()
    }

    /// Returns a copy of the status, in which an expired ready state is replaced.
    pub(crate) fn snapshot(&self) -> Status {
        let mut status = self.lock().clone();
        if status.state.is_ready() && status.renewed.elapsed() >= READY_LEASE {
            status.state = WorkerState::Blocked;
            status.since = status.renewed;
            status.reason = Diagnostic::new("the worker is not reading the stream")
                .with_detail("it is starting a new session, delivering parked events, or hanging");
        }
        status
    }

    pub(crate) fn set_state(&self, state: WorkerState, reason: impl Into<Diagnostic>) {
        self.lock().set_state(state, reason);
    }

    pub(crate) fn uptime(&self) -> Duration {
        self.lock().started.elapsed()
    }
}

impl Status {
    /// Sets the worker's state and the reason for it, and renews the lease of a ready state.
    pub(crate) fn set_state(&mut self, state: WorkerState, reason: impl Into<Diagnostic>) {
        self.renewed.restart();
        if self.state != state {
            self.since = self.renewed;
        }
        (self.state, self.reason, self.refusal) = (state, reason.into(), None);
        self.lacks_column = false;
    }

    /// Sets the state that corresponds to the error which ended or prevented a streaming session.
    pub(crate) fn record_failure(&mut self, error: &Error) {
        self.progress.window = WindowUsage::default();
        match error.kind {
            ErrorKind::Refusal(refusal) => {
                self.set_state(WorkerState::Refused, error.diagnostic());
                self.refusal = Some(refusal);
                *self.refusals.entry(refusal.name()).or_default() += 1;
            }
            ErrorKind::Standby => {
                self.set_state(WorkerState::Standby, error.diagnostic());
                self.progress.parked_events = 0; // the active worker reports them
            }
            _ => {
                self.set_state(WorkerState::Disconnected, error.diagnostic());
                self.lacks_column = error.typed_cause() == Some(&Cause::MissingColumn);
            }
        }
    }

    pub(crate) fn start_session(&mut self, topics: BTreeMap<String, PartitionCounts>) {
        self.sessions += 1;
        self.topics = topics;
    }

    pub(crate) fn set_progress(&mut self, progress: StreamProgress, counts: EventCounts) {
        for event in self
            .last_events
            .iter_mut()
            .filter(|event| !event.acknowledged)
        {
            let until = *event.until.get_or_insert(progress.published);
            // An empty window proves nothing about an earlier session's events, which will be
            // published again.
            let is_drained = event.session == self.sessions && progress.window.events == 0;
            event.acknowledged = is_drained || progress.acknowledged > until;
        }
        (self.progress, self.counts) = (progress, counts);
    }

    pub(crate) fn show_event(&mut self, table: String, id: String, key: String) {
        self.last_events.truncate(LAST_EVENTS - 1);
        self.last_events.push_front(RecentEvent {
            at: unix_seconds(SystemTime::now()),
            table,
            id: shortened(id),
            key: shortened(key),
            acknowledged: false,
            session: self.sessions,
            until: None,
        });
    }

    /// Returns the age of the oldest event in flight. It is 0 if there is none, or if clock skew
    /// would make it negative.
    pub(super) fn oldest_age(&self) -> Duration {
        let committed = self.progress.window.oldest_commit_micros;
        committed
            .and_then(|at| system_time(at).elapsed().ok())
            .unwrap_or_default()
    }
}

pub(crate) fn unix_seconds(at: SystemTime) -> f64 {
    at.duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs_f64()
}

fn shortened(text: String) -> String {
    match text.char_indices().nth(SHOWN_CHARACTERS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publish(shared_status: &SharedStatus, id: &str) {
        shared_status
            .lock()
            .show_event("t".into(), id.into(), "k".into());
    }

    fn flow(
        shared_status: &SharedStatus,
        published: u64,
        acknowledged: u64,
        in_flight_events: usize,
    ) {
        let window = WindowUsage {
            events: in_flight_events,
            ..WindowUsage::default()
        };
        let progress = StreamProgress {
            published,
            acknowledged,
            window,
            ..StreamProgress::default()
        };
        shared_status
            .lock()
            .set_progress(progress, EventCounts::default());
    }

    fn acknowledged(shared_status: &SharedStatus) -> Vec<(String, bool)> {
        shared_status
            .snapshot()
            .last_events
            .into_iter()
            .map(|shown| (shown.id, shown.acknowledged))
            .collect()
    }

    #[test]
    fn a_ready_state_expires_unless_it_is_renewed() {
        let shared_status = SharedStatus::default();
        shared_status.set_state(WorkerState::Streaming, "");
        shared_status.lock().renewed.0 -= READY_LEASE;
        assert_eq!(shared_status.snapshot().state, WorkerState::Blocked);
        shared_status.set_state(WorkerState::Streaming, "");
        assert_eq!(shared_status.snapshot().state, WorkerState::Streaming);
    }

    #[test]
    fn a_recent_event_is_shown_as_acknowledged_only_after_its_acknowledgement() {
        let shared_status = SharedStatus::default();
        shared_status.lock().start_session(BTreeMap::new());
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
        shared_status.lock().start_session(BTreeMap::new());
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
