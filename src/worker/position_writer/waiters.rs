//! Tracks the commits that wait for this worker because PostgreSQL treats it as a synchronous
//! standby, and the commands that wait for its position.

use std::time::Duration;

use super::connection::{Connection, Operation};
use crate::core::Lsn;
use crate::core::session_state::IDLE_ADVANCE_BYTES;
use crate::error::Result;
use crate::postgres::catalog::synchronous_standby::{
    SYNC_STANDBY_WARNING, SyncCommitTracker, WAITING_SQL, WaitingCommits, matches_worker,
};
use crate::state::slot::position::WAITERS_LOCK;
use crate::worker::task::Stopwatch;

/// How often the lock of waiting commands is tried at most.
const COMMAND_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Waiters {
    /// Whether `synchronous_standby_names` matches this worker.
    pub is_standby: bool,
    /// The time since the position last moved.
    pub written: Stopwatch,
    commands_checked: Stopwatch,
    commits: SyncCommitTracker,
}

impl Waiters {
    pub(super) fn set_standby_names(&mut self, names: &str) {
        let was_standby = std::mem::replace(&mut self.is_standby, matches_worker(names));
        if self.is_standby && !was_standby {
            tracing::warn!("{SYNC_STANDBY_WARNING}");
        }
    }

    /// Returns whether a command or a commit might be waiting for the position to move to `lsn`.
    pub(super) async fn wait_for(
        &mut self,
        db: Operation<'_>,
        position: Lsn,
        lsn: Lsn,
    ) -> Result<bool> {
        // A waiting command writes this much WAL, so a quiet database gets no such query.
        if u64::from(lsn) >= u64::from(position) + IDLE_ADVANCE_BYTES
            && self.commands_checked.elapsed() >= COMMAND_INTERVAL
        {
            self.commands_checked.restart();
            let sql = format!("SELECT NOT pg_try_advisory_xact_lock({WAITERS_LOCK})");
            if db.one(&sql, &[&db.slot]).await? {
                return Ok(true);
            }
        }
        if !self.is_standby || self.commits.is_clear(lsn) {
            return Ok(false);
        }
        let waiting = waiting_commits(db).await?;
        Ok(self.commits.should_write(&waiting, self.written.elapsed()))
    }

    /// Records the waiting transactions right after a position update, so that later WAL can be
    /// attributed to other sessions.
    pub(super) async fn record(&mut self, connection: &Connection) {
        if self.is_standby {
            // A connection error can be ignored here, because the next statement reports it.
            match waiting_commits(connection.to("read pg_stat_activity")).await {
                Ok(waiting) => self.commits.record_write(waiting),
                Err(_) => self.commits = SyncCommitTracker::default(),
            }
        }
    }
}

async fn waiting_commits(db: Operation<'_>) -> Result<WaitingCommits> {
    let (wal_end, sessions) = db.one(WAITING_SQL, &[]).await?;
    Ok(WaitingCommits { wal_end, sessions })
}
