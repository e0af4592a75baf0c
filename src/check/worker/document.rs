//! The format of `/status.json`, which the worker serves and `status` and `check` read.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::core::Diagnostic;
use crate::state::verification::VerificationStatus;

/// The current activity of a worker.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub(crate) enum WorkerState {
    #[default]
    Starting,
    /// Another worker is using the slot, or pollers deliver the events.
    Standby,
    CatchingUp,
    Streaming,
    /// The stream is connected, but writes to Kafka, the position row or the witness are not
    /// succeeding.
    Blocked,
    /// PostgreSQL or Kafka is unreachable or misconfigured.
    Disconnected,
    /// The worker is publishing missing events from the outbox tables, and replacing the slot.
    Recovering,
    Refused,
    Stopping,
}

impl WorkerState {
    pub(crate) const ALL: [WorkerState; 9] = [
        WorkerState::Starting,
        WorkerState::Standby,
        WorkerState::CatchingUp,
        WorkerState::Streaming,
        WorkerState::Blocked,
        WorkerState::Disconnected,
        WorkerState::Recovering,
        WorkerState::Refused,
        WorkerState::Stopping,
    ];

    /// Returns the name used in the metrics, `/readyz` and `/status.json`.
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }

    pub(crate) fn is_ready(self) -> bool {
        matches!(self, WorkerState::CatchingUp | WorkerState::Streaming)
    }
}

/// The `/status.json` document. A key that an earlier release does not send is read as `None` or as
/// empty.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct WorkerStatus {
    pub version: String,
    pub instance: String,
    pub database: String,
    pub slot: String,
    pub publication: String,
    pub state: WorkerState,
    /// Why the worker is in that state: the keys `reason`, `message`, `detail`, `hint` and `commands`.
    #[serde(flatten)]
    pub diagnostic: Diagnostic,
    pub ready: bool,
    pub refusal: Option<String>,
    pub since_seconds: f64,
    pub uptime_seconds: f64,
    pub positions: StagePositions,
    pub in_flight_events: usize,
    pub in_flight_bytes: usize,
    pub oldest_unacknowledged_seconds: f64,
    pub parked_events: Option<u64>,
    pub dead_letters: Option<u64>,
    /// The number of topics that have lost acknowledged events.
    pub lost_topics: Option<usize>,
    pub not_streamed_events: Option<u64>,
    pub left_to_pollers: Option<u64>,
    pub unexpanded_payloads: Option<u64>,
    pub ambiguous_objects: Option<u64>,
    pub non_transactional_messages: Option<u64>,
    /// A description of each hazard that has occurred, by its name.
    pub hazards: BTreeMap<String, String>,
    /// `None` if continuous verification is off.
    pub verification: Option<VerificationStatus>,
    /// `None` unless `recover.automatic` is set.
    pub recoveries: Option<RecoveryCounts>,
    pub published: u64,
    pub acknowledged: u64,
    pub repeated: u64,
    pub reconnects: u64,
    pub latency_ms: Quantiles,
    pub recent_latency_ms: Quantiles,
    pub slot_sample: Option<SlotMetrics>,
    pub slot_sample_failure: String,
    pub history: VecDeque<HistoryPoint>,
    /// Only the status page reads `last_events` and `findings`.
    pub last_events: Vec<serde_json::Value>,
    pub findings: Vec<serde_json::Value>,
}

/// The results of a process's attempts to recover automatically.
#[derive(Debug, Default, Clone, Copy, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RecoveryCounts {
    pub completed: u64,
    pub failed: u64,
    pub declined: u64,
    /// The number of events that the completed attempts have published.
    pub published: u64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct StagePositions {
    pub received: String,
    pub published: String,
    pub acknowledged: String,
    pub confirmed: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Quantiles {
    pub p50: Option<f64>,
    pub p99: Option<f64>,
    /// The length of the period that the quantiles cover.
    pub seconds: Option<f64>,
}

/// The worker's latest sample of the slot. `None` means unknown, or no limit.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SlotMetrics {
    pub age_seconds: f64,
    pub wal_status: Option<String>,
    pub active: bool,
    pub unconfirmed_bytes: Option<u64>,
    pub retained_bytes: Option<u64>,
    pub lag_seconds: Option<f64>,
    pub headroom_bytes: Option<u64>,
    /// Also `None` until the retained WAL has grown steadily for a minute.
    pub seconds_until_lost: Option<f64>,
    pub seconds_until_idle_timeout: Option<f64>,
    /// The rate at which the backlog grows, negative while it shrinks. `None` until it has been steady for a minute.
    pub unconfirmed_bytes_per_second: Option<f64>,
}

/// One point of the status page's charts.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HistoryPoint {
    /// The Unix time of the sample, in seconds.
    pub at: f64,
    pub lag_seconds: Option<f64>,
    pub unconfirmed_bytes: Option<u64>,
    pub retained_bytes: Option<u64>,
    pub events_per_second: f64,
    pub p50_ms: Option<f64>,
    pub p99_ms: Option<f64>,
}
