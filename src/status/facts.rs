//! The responses of PostgreSQL, Kafka and the worker, and what they say about the worker.

pub(super) mod lag;
pub(super) mod postgres;
pub(super) mod topics;

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use self::postgres::PostgresStatus;
use crate::check::slot::FailoverRisk;
use crate::config::Config;
use crate::core::{Diagnostic, quote};
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::kafka::ClusterMetadata;
use crate::recovery::RecoveryProgress;
use crate::state::rows::ownership::OwnershipPhase::Returned;
use crate::state::undelivered::owed::Owed;
use crate::verification::cost::PassCost;
use crate::worker_status::{WorkerState, WorkerStatus};

/// The default of `--lag-seconds`, which the status page uses too.
pub(crate) const LAG_SECONDS: u64 = 60;

/// Everything from which the status is derived.
pub(crate) struct Facts<'a> {
    pub config: &'a Config,
    /// The lag from which the stream counts as lagging.
    pub lag_seconds_max: f64,
    /// When the last response arrived.
    pub at: SystemTime,
    pub server: Result<PostgresStatus>,
    pub kafka: Result<ClusterMetadata>,
    pub worker: Result<WorkerStatus>,
    pub worker_is_frozen: bool,
    /// Whether the slot is advancing, or the error that prevented finding out.
    pub progress: Result<SlotProgress>,
    /// The standby servers on which the slot would not survive a failover.
    pub failover_risks: Vec<FailoverRisk>,
    /// The witness topic, if it does not exist.
    pub missing_witness: Option<&'a str>,
    /// Topics that have lost acknowledged events.
    pub lost_topics: BTreeSet<String>,
    /// The description and the remaining steps for each of them.
    pub losses: Vec<Diagnostic>,
    /// A topic that the slot has used, and that no longer exists.
    pub deleted_topic: Option<String>,
    /// The description and the steps for the events that verification has listed.
    pub unverified: Option<Diagnostic>,
    /// The interval and the cost of verification passes that follow from this configuration.
    pub pass_cost: Option<PassCost>,
}

pub(crate) enum SlotProgress {
    /// The slot has advanced just now, or its worker reports that it streams.
    Advancing,
    /// The slot has confirmed every event.
    Idle,
    /// The oldest event that the slot has not confirmed was committed this long ago.
    Pending(Duration),
}

impl Facts<'_> {
    pub(crate) fn server(&self) -> Option<&PostgresStatus> {
        self.server.as_ref().ok()
    }

    pub(crate) fn worker(&self) -> Option<&WorkerStatus> {
        self.worker.as_ref().ok()
    }

    pub(crate) fn recovery(&self) -> Option<RecoveryProgress> {
        self.server()?.recovery
    }

    /// Returns the pause between two passes in seconds. Only the streaming worker knows whether it is stretched.
    pub(crate) fn pass_interval_seconds(&self) -> Option<u64> {
        let streaming = self.worker().filter(|worker| worker.ready);
        let reported = streaming.and_then(|worker| worker.verification_interval_seconds);
        reported.or(self.pass_cost.map(|cost| cost.interval.as_secs()))
    }

    /// Describes what verification passes read, if that is much.
    pub(crate) fn pass_cost_note(&self) -> Option<Diagnostic> {
        self.pass_cost?.note()
    }

    /// Returns what the slot still owes, with the lost topics that no worker has recorded yet.
    pub(crate) fn owed(&self) -> Option<Owed> {
        Some(Owed {
            lost_topics: self.lost_topics.clone(),
            ..self.server()?.owed.clone()?
        })
    }

    pub(crate) fn is_stopped(&self, server: &PostgresStatus) -> bool {
        self.refusal().is_some() || self.blocked_reason(server).is_some()
    }

    /// Returns why the worker has halted or is about to.
    pub(crate) fn refusal(&self) -> Option<(ErrorKind, Diagnostic)> {
        let error = match &self.server {
            Ok(server) if server.recovery.is_some() => return None,
            Ok(PostgresStatus {
                refusal: Some(refusal),
                ..
            }) => refusal,
            // The worker may have been unable to record its refusal in the position row. That does not count
            // while another worker is publishing, or after a handback, which the worker has yet to notice.
            Ok(server) if !server.sample.is_active() && server.phase != Some(Returned) => {
                let worker = self.worker()?;
                let refusal = Refusal::from_name(worker.refusal.as_ref()?).unwrap_or(Refusal::Gap);
                &Error::refusal(refusal, worker.diagnostic.clone())
            }
            Err(e) if matches!(e.kind, ErrorKind::Refusal(_)) => e,
            _ => return None,
        };
        Some((error.kind, error.diagnostic()))
    }

    /// Returns why publishing is blocked although PostgreSQL and Kafka both respond.
    pub(crate) fn blocked_reason(&self, server: &PostgresStatus) -> Option<Diagnostic> {
        if let Some(topic) = self.missing_witness {
            let missing = Diagnostic::new(format!("witness topic {topic} does not exist"));
            return Some(missing.run(quote::Command::tailer("init")));
        }
        if let Ok(worker) = &self.worker
            && (worker.state == WorkerState::Blocked
                || (worker.state == WorkerState::Disconnected
                    && (!server.sample.is_active() || server.was_acquired_by(worker))))
        {
            return Some(worker.diagnostic.clone());
        }
        let other = server.sample.foreign_consumer()?;
        Some(Diagnostic::new(format!(
            "the replication slot is in use by {other}, which is not an outbox-tailer worker"
        )))
    }
}
