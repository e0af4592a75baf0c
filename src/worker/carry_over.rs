//! The state that the worker keeps from one streaming session to the next.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::incidents::IncidentWatch;
use super::observe::status::SharedStatus;
use super::standby::SlotWatch;
use super::takeover::TakeoverWatch;
use super::task::AbortOnDrop;
use crate::config::{Config, WitnessConfig};
use crate::core::Lsn;
use crate::core::fallback::{Doubt, Fallback, FallbackReason};
use crate::core::schemas::SchemaCache;
use crate::core::startup::Startup;
use crate::core::{Diagnostic, EventPosition};
use crate::error::Error;
use crate::traces::queue::SpanQueue;

/// How long a successful takeover check stays valid.
const STANDBY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct CarryOver {
    pub status: SharedStatus,
    pub incidents: IncidentWatch,
    /// Whether the last session ended only to switch the protocol or to retry parked events.
    pub is_routine_restart: bool,
    pub startup: Startup<Error>,
    /// The error with which the last session ended, if the broker was not accepting its oldest
    /// event, or the session had to postpone a transaction.
    pub blocked_reason: Option<Diagnostic>,
    /// Batch sizes for topics that have rejected larger batches, because their limit is unknown or was lowered.
    pub batch_limits: BTreeMap<String, usize>,
    /// Whether the last session ended because the witness record could not be written.
    pub witness_failed: bool,
    /// Whether the last session ended with a failed delivery.
    pub delivery_failed: bool,
    /// The last event that was published.
    pub published: Option<EventPosition>,
    /// The number of sessions that have ended with a silent server since the position last moved.
    pub silences: u32,
    /// Whether to stream text in the database's encoding, because the server failed to convert a
    /// value to UTF-8.
    pub uses_database_encoding: bool,
    pub fallback: Fallback,
    /// When this worker last found that it could take over from the one that has the slot.
    pub standby_checked: Option<Instant>,
    pub slot_watch: SlotWatch,
    pub takeover_watch: TakeoverWatch,
    /// The PID of this worker's last walsender, and the position row's epoch while it had the slot.
    pub last_stream: Option<(i32, i64)>,
    /// The cutover LSN at the last start.
    pub cutover_lsn: Option<Lsn>,
    /// The server's timeline and the row's epoch at the last search for reused ids.
    pub ids_checked: Option<(u32, i64)>,
    pub id_search: Option<AbortOnDrop<()>>,
    /// The schemas that this process has fetched.
    pub schemas: Arc<Mutex<SchemaCache>>,
    /// `None` unless spans are exported.
    pub span_queue: Option<Arc<SpanQueue>>,
}

impl CarryOver {
    pub(super) fn new(
        config: &Config,
        status: SharedStatus,
        span_queue: Option<Arc<SpanQueue>>,
    ) -> Self {
        CarryOver {
            incidents: IncidentWatch::new(status.clone()),
            is_routine_restart: false,
            status,
            startup: Startup::new(&config.postgres.slot, config.witness != WitnessConfig::None)
                .fencing(config.kafka.exactly_once),
            blocked_reason: None,
            batch_limits: BTreeMap::new(),
            witness_failed: false,
            delivery_failed: false,
            published: None,
            silences: 0,
            uses_database_encoding: false,
            fallback: Fallback::default(),
            standby_checked: None,
            slot_watch: SlotWatch::default(),
            takeover_watch: TakeoverWatch::default(),
            last_stream: None,
            cutover_lsn: None,
            ids_checked: None,
            id_search: None,
            schemas: Arc::default(),
            span_queue,
        }
    }

    pub(super) fn is_checked_standby(&self) -> bool {
        self.standby_checked
            .is_some_and(|at| at.elapsed() < STANDBY_CHECK_INTERVAL)
    }

    /// Logs why a session could not hold a streamed transaction, and begins a fallback.
    pub(super) fn fall_back(&mut self, doubt: Doubt) {
        let why = match doubt.reason {
            FallbackReason::Memory => "its outbox rows exceed worker.streaming_buffer_bytes",
            FallbackReason::Subtransaction => {
                "one of its subtransactions might have been rolled back without notice"
            }
            FallbackReason::Server | FallbackReason::Publication => {
                "PostgreSQL could not decode it while it was open"
            }
            FallbackReason::Unexpected => "it contains a message that cannot be held",
            FallbackReason::LogicalMessage => {
                "it contains a logical decoding message, whose savepoint might be rolled back without notice"
            }
        };
        tracing::info!(
            xid = doubt.xid,
            reason = doubt.reason.name(),
            "reconnecting to read a large transaction after its commit: {why}"
        );
        self.begin_fallback(doubt);
    }

    /// Has the next sessions read the slot without streamed transactions.
    pub(super) fn begin_fallback(&mut self, doubt: Doubt) {
        self.fallback.begin(doubt, self.status.uptime());
        *self
            .status
            .lock()
            .fallbacks
            .entry(doubt.reason)
            .or_default() += 1;
    }
}
