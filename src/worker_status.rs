//! The status that a running worker serves as `/status.json`: its format, and how `status` and `check`
//! read it.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strum::{Display, IntoStaticStr, VariantArray};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tokio::time::timeout;

use crate::config::{Config, SenderReason};
use crate::core::Diagnostic;
use crate::error::{Error, Result};
use crate::state::rows::verification::VerificationStatus;

const CONNECT_LIMIT: Duration = Duration::from_secs(1);
const ANSWER_LIMIT: Duration = Duration::from_secs(3);
const ANSWER_MAX_BYTES: u64 = 8 << 20;

/// Reads `/status.json` from the worker of this configuration, if it runs on this machine. Sets
/// `is_frozen` if the connection was accepted but not answered, as happens when the process is suspended.
pub(crate) async fn fetch_status(config: &Config, is_frozen: &mut bool) -> Result<WorkerStatus> {
    let Some(address) = &config.observe.listen else {
        return Err(Error::transient(
            "the worker's status is unavailable because observe.listen is off",
        ));
    };
    if config.observe.status_page == Some(false) {
        return Err(Error::transient(
            "the worker's status is unavailable because observe.status_page is false",
        ));
    }
    let no_worker =
        || Error::transient(format!("no worker responds at {address} (observe.listen)"));
    let failed = |e: std::io::Error| no_worker().with_source(e);
    let connected = timeout(CONNECT_LIMIT, connect(address)).await;
    let mut stream = connected.map_err(|_| no_worker())?.map_err(failed)?;
    // With HTTP/1.0 the body is not chunked, and ends when the connection closes.
    let request =
        format!("GET /status.json HTTP/1.0\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    let mut answer = Vec::new();
    let get = async {
        stream.write_all(request.as_bytes()).await?;
        stream.take(ANSWER_MAX_BYTES).read_to_end(&mut answer).await
    };
    let answered = timeout(ANSWER_LIMIT, get).await;
    *is_frozen = answered.is_err();
    answered.map_err(|_| no_worker())?.map_err(failed)?;
    if answer.split(|byte| *byte == b' ').nth(1) == Some(b"403") {
        return Err(Error::transient(format!(
            "the worker at {address} shows its status only on its own host, because observe.status_page is not set"
        )));
    }
    let head = answer
        .windows(4)
        .position(|four| four == b"\r\n\r\n")
        .ok_or_else(no_worker)?;
    let status: WorkerStatus =
        serde_json::from_slice(&answer[head + 4..]).map_err(|e| no_worker().with_source(e))?;
    match status.slot.as_str() {
        "" => Err(no_worker()),
        slot if slot == config.postgres.slot => Ok(status),
        other => Err(Error::transient(format!(
            "the worker at {address} uses another replication slot, {other}"
        ))),
    }
}

/// Connects to the first address that accepts. For an address of this machine, it connects from
/// 127.0.0.1 or ::1, because by default the worker shows its status to no other peer.
async fn connect(address: &str) -> std::io::Result<TcpStream> {
    let mut result = Err(std::io::ErrorKind::AddrNotAvailable.into());
    for target in lookup_host(address).await? {
        let attempt = async {
            let (socket, loopback): (_, IpAddr) = match target {
                SocketAddr::V4(_) => (TcpSocket::new_v4()?, Ipv4Addr::LOCALHOST.into()),
                SocketAddr::V6(_) => (TcpSocket::new_v6()?, Ipv6Addr::LOCALHOST.into()),
            };
            // Only an address of this machine can be bound.
            if UdpSocket::bind((target.ip(), 0)).is_ok() {
                socket.bind((loopback, 0).into())?;
            }
            socket.connect(target).await
        };
        result = attempt.await;
        if result.is_ok() {
            break;
        }
    }
    result
}

/// The current activity of a worker, as named in the metrics, `/readyz` and `/status.json`.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    IntoStaticStr,
    VariantArray,
    Display,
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
    pub(crate) fn is_ready(self) -> bool {
        matches!(self, WorkerState::CatchingUp | WorkerState::Streaming)
    }
}

/// The `/status.json` document. During an upgrade, `status` reads that of the previous release, so a
/// missing key has a default.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct WorkerStatus {
    pub version: String,
    pub instance: String,
    pub database: String,
    pub slot: String,
    pub publication: String,
    /// It is empty until the worker has read a position row.
    pub sender: String,
    pub sender_reason: Option<SenderReason>,
    pub state: WorkerState,
    /// Why the worker is in that state: the keys `reason`, `message`, `detail` and `steps`.
    #[serde(flatten)]
    pub diagnostic: Diagnostic,
    pub ready: bool,
    pub refusal: Option<String>,
    /// The section of the runbook that explains the state.
    pub runbook: Option<String>,
    /// The address of that section, if `observe.runbook_url` is set.
    pub runbook_url: Option<String>,
    /// Where the worker's host has the manual.
    pub manual_location: String,
    pub since_seconds: f64,
    pub uptime_seconds: f64,
    pub positions: StagePositions,
    pub in_flight_events: usize,
    pub in_flight_bytes: usize,
    pub oldest_unacknowledged_seconds: f64,
    pub parked_events: u64,
    pub dead_letters: u64,
    /// The number of topics that have lost acknowledged events.
    pub lost_topics: usize,
    pub not_streamed_events: Option<u64>,
    pub left_to_pollers: u64,
    pub unexpanded_payloads: u64,
    pub ambiguous_objects: u64,
    pub non_transactional_messages: u64,
    /// A description of each hazard that has occurred, by its name.
    pub hazards: BTreeMap<String, String>,
    /// Set for an hour after the worker has found that the database might have lost published commits.
    pub lost_commits: Option<Diagnostic>,
    /// Why the worker has given up its pool of producers, if it has.
    pub pool_failure: Option<Diagnostic>,
    /// Why trace spans are not exported, or have recently been dropped.
    pub trace_failure: Option<Diagnostic>,
    /// `None` if continuous verification is off.
    pub verification: Option<VerificationStatus>,
    /// The pause between two passes. `None` while the worker runs none.
    pub verification_interval_seconds: Option<u64>,
    /// `None` unless `recover.automatic` is set.
    pub recoveries: Option<RecoveryCounts>,
    pub published: u64,
    pub acknowledged: u64,
    pub repeated: u64,
    pub reconnects: u64,
    pub recent_latency_ms: Quantiles,
    pub slot_sample: Option<SlotMetrics>,
    pub slot_sample_failure: String,
    pub history: VecDeque<HistoryPoint>,
    /// Only the status page reads `last_events`.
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
    pub seconds: f64,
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
