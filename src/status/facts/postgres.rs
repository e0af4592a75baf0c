//! What PostgreSQL reports about the slot and the worker's tables.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use crate::config::SenderChoice;
use crate::core::{Diagnostic, Lsn};
use crate::error::Error;
use crate::output::seconds;
use crate::recovery::RecoveryProgress;
use crate::setup::open_transactions::OpenTransaction;
use crate::state::rows::ownership::OwnershipPhase;
use crate::state::rows::pruning::PruningStatus;
use crate::state::rows::verification::VerificationStatus;
use crate::state::slot::recovery::PastRecovery;
use crate::state::undelivered::lost_topics::TopicNotes;
use crate::state::undelivered::owed::Owed;
use crate::worker::observe::slot::{self, IDLE_BYTES, SampledSlot, SlotSample};
use crate::worker::observe::trend::OBSERVATION_MIN;
use crate::worker_status::WorkerStatus;

/// The state of the slot and of the worker's tables, as read from PostgreSQL.
pub(crate) struct PostgresStatus {
    pub sample: SlotSample,
    /// See [`SlotSample::headroom_bytes`].
    pub headroom: Option<u64>,
    /// The time and redo LSN of the last checkpoint.
    pub checkpoint: Option<(SystemTime, Lsn)>,
    /// `None` if reading it failed.
    pub owed: Option<Owed>,
    /// The number of dead letters that were not released. `None` if reading it failed.
    pub dead_letters: Option<u64>,
    pub not_streamed: Option<Diagnostic>,
    /// The tables on which a publication makes the application's UPDATE fail.
    pub failing_tables: Vec<Diagnostic>,
    /// Why the stream can lack a row's updates, although the user has not chosen that.
    pub missing_updates: Option<Diagnostic>,
    /// The tables that match a pattern and that `init` has not added.
    pub unstreamed_tables: Vec<String>,
    /// The dropped tables that the worker has not forgotten yet.
    pub dropped_tables: Vec<String>,
    /// The partition count that the partitioner uses for each topic.
    pub partition_counts: BTreeMap<String, i32>,
    /// The id of the Kafka cluster that is recorded in the position row.
    pub cluster: Option<String>,
    /// `None` without a position row.
    pub sender: Option<SenderChoice>,
    pub topic_notes: TopicNotes,
    /// Describes a change of `topic` that `init` has not recorded.
    pub topic_change: Option<Diagnostic>,
    /// `None` if continuous verification is off.
    pub verification: Option<VerificationStatus>,
    /// `None` if the worker does not prune, or has not tried yet.
    pub pruning: Option<PruningStatus>,
    pub retention_too_long: Option<Diagnostic>,
    /// Set if nothing has pruned for so long that old rows will appear to be new.
    pub never_pruned: Option<Diagnostic>,
    pub refusal: Option<Error>,
    /// Whether only a worker's record shows the refusal, whose cause might be gone.
    pub is_refusal_recorded: bool,
    /// The progress of the worker or the command that is recovering the slot.
    pub recovery: Option<RecoveryProgress>,
    /// The oldest transaction that the recovery or the walsender is waiting for.
    pub blocking: Option<OpenTransaction>,
    /// The oldest transaction for which the slot retains WAL, if most of that WAL is confirmed.
    pub retaining: Option<OpenTransaction>,
    pub last_recovery: Option<PastRecovery>,
    /// Set if the publication was altered but matches its recorded definition again. The worker
    /// verifies that automatically.
    pub altered: Option<Error>,
    /// The phase of the cutover or handback, if pollers have ever delivered this outbox.
    pub phase: Option<OwnershipPhase>,
}

impl PostgresStatus {
    pub(crate) fn slot(&self) -> Option<&SampledSlot> {
        self.sample.slot.as_ref()
    }

    pub(crate) fn parked_events(&self) -> u64 {
        self.owed.as_ref().map_or(0, |owed| owed.parked_events)
    }

    /// Returns how long before the sample `time` was.
    pub(crate) fn age(&self, time: SystemTime) -> Duration {
        self.sample.at.duration_since(time).unwrap_or_default()
    }

    /// Estimates the lag in time from a single sample.
    ///
    /// The age of the position row is not enough, because a worker also updates it while it is
    /// behind. So this interpolates from the last checkpoint, which is the only earlier LSN whose
    /// time is known.
    pub(crate) fn lag(&self) -> Option<Duration> {
        let mut lag = self.sample.estimated_lag()?;
        let unconfirmed = self.sample.unconfirmed_bytes()?;
        if let Some((since, written)) = self.since_checkpoint()
            && unconfirmed >= IDLE_BYTES
        {
            // The fraction is 1 if the slot is at or before the checkpoint.
            let part = (unconfirmed as f64 / written.max(1) as f64).min(1.0);
            if part >= 1.0 || self.sample.is_active() {
                lag = lag.max(since.mul_f64(part));
            }
        }
        Some(lag)
    }

    /// Returns whether `worker` was the last one to acquire the slot.
    pub(crate) fn was_acquired_by(&self, worker: &WorkerStatus) -> bool {
        let last = self
            .sample
            .row
            .as_ref()
            .and_then(|row| row.instance.as_ref());
        last.is_some_and(|last| last.starts_with(&format!("{}/", worker.instance)))
    }

    /// Describes how long the slot has been inactive. Before PostgreSQL 17 only an upper bound is known:
    /// the time since the last position write.
    pub(crate) fn inactivity(&self) -> String {
        let written = self.sample.row.as_ref().map(|row| self.age(row.updated_at));
        match self.slot().and_then(|slot| slot.inactive) {
            Some(inactive) => duration(inactive),
            None => format!("at most {}", duration(written.unwrap_or_default())),
        }
    }

    /// Estimates the time until a slot that does not advance is invalidated, at the WAL rate since
    /// the last checkpoint. Returns `None` if that checkpoint is too recent.
    pub(crate) fn until_lost(&self) -> Option<Duration> {
        let (since, written) = self.since_checkpoint()?;
        // Full-page writes inflate the rate just after a checkpoint.
        slot::until_lost(self.headroom, written.cast_signed(), since)
            .filter(|_| since >= OBSERVATION_MIN || self.headroom == Some(0))
    }

    /// Returns the time since the last checkpoint and the bytes of WAL written since then.
    fn since_checkpoint(&self) -> Option<(Duration, u64)> {
        let (at, end) = self.checkpoint?;
        Some((
            self.age(at),
            u64::from(self.sample.wal_end).saturating_sub(end.into()),
        ))
    }
}

pub(crate) fn duration(time: Duration) -> String {
    seconds(time.as_secs_f64())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::state::slot::position;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Returns a server with a checkpoint 100 s ago at 1 MB, the end of WAL at 3 MB, and a position
    /// written a second ago.
    pub(crate) fn server(confirmed: u64, active_pid: Option<i32>) -> PostgresStatus {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        let confirmed = Lsn::from(confirmed);
        let slot = slot::SampledSlot {
            active_pid,
            holder: Some(crate::core::start_check::WORKER_NAME.to_owned()),
            wal_status: Some("reserved".into()),
            safe_wal_bytes: Some(2_000_000),
            restart: Some(confirmed),
            confirmed: Some(confirmed),
            inactive: None,
        };
        let row = position::PositionView {
            confirmed,
            updated_at: now - Duration::from_secs(1),
            committed_at: None,
            instance: None,
            epoch: 1,
        };
        let sample = SlotSample {
            decoding: slot::DecodingStats::default(),
            at: now,
            wal_end: Lsn::from(3_000_000),
            slot: Some(slot),
            pollers_deliver: false,
            keep_bytes: None,
            idle_timeout: None,
            row: Some(row),
        };
        let checkpoint = Some((now - 100 * Duration::from_secs(1), Lsn::from(1_000_000)));
        PostgresStatus {
            headroom: sample.headroom_bytes(None),
            sample,
            checkpoint,
            owed: None,
            dead_letters: None,
            not_streamed: None,
            failing_tables: Vec::new(),
            missing_updates: None,
            unstreamed_tables: Vec::new(),
            topic_change: None,
            dropped_tables: Vec::new(),
            partition_counts: BTreeMap::new(),
            cluster: None,
            sender: None,
            topic_notes: TopicNotes::default(),
            verification: None,
            pruning: None,
            retention_too_long: None,
            never_pruned: None,
            refusal: None,
            is_refusal_recorded: false,
            recovery: None,
            blocking: None,
            retaining: None,
            last_recovery: None,
            altered: None,
            phase: None,
        }
    }

    #[test]
    fn lag_is_interpolated_from_the_last_checkpoint() {
        let lag = |confirmed, active_pid| server(confirmed, active_pid).lag().unwrap().as_secs();
        assert_eq!(lag(2_000_000, Some(1)), 50);
        assert_eq!(lag(500_000, Some(1)), 100);
        assert_eq!(lag(2_990_000, Some(1)), 0);
        // An inactive slot lags since the last position write, unless it is behind the checkpoint.
        assert_eq!(lag(2_000_000, None), 1);
        assert_eq!(lag(500_000, None), 100);
    }

    #[test]
    fn time_to_invalidation_follows_from_the_wal_rate() {
        assert_eq!(
            server(2_000_000, None).until_lost(),
            Some(MINUTE + Duration::from_secs(40))
        );
    }

    #[test]
    fn there_is_no_estimate_within_a_minute_of_a_checkpoint() {
        let mut server = server(2_000_000, None);
        server.checkpoint = Some((
            server.sample.at - Duration::from_secs(59),
            Lsn::from(1_000_000),
        ));
        assert_eq!(server.until_lost(), None);
        server.sample.slot.as_mut().unwrap().safe_wal_bytes = Some(0);
        server.headroom = server.sample.headroom_bytes(None);
        assert_eq!(
            server.until_lost(),
            Some(Duration::ZERO),
            "exhausted headroom is not an estimate"
        );
    }
}
