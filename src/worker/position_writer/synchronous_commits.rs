//! Tracks the commits that wait for this worker because PostgreSQL treats it as a synchronous
//! standby, and the commands that wait for its position.

use tokio::time::Instant;

use crate::core::Lsn;
use crate::core::session_state::IDLE_ADVANCE_BYTES;
use crate::error::Result;
use crate::postgres::catalog::synchronous_standby::{
    SYNC_STANDBY_WARNING, SyncCommitTracker, WAITING_SQL, WaitingCommits, matches_worker,
};
use crate::state::position::WAITERS_LOCK;
use crate::worker::position_writer::{AdvanceError, POLL_INTERVAL, PositionStore};

impl PositionStore {
    pub(super) fn note_standby(&mut self, names: &str) {
        let was_standby =
            std::mem::replace(&mut self.is_synchronous_standby, matches_worker(names));
        if self.is_synchronous_standby && !was_standby {
            tracing::warn!("{SYNC_STANDBY_WARNING}");
        }
    }

    /// Returns whether a command or a commit might be waiting for this worker to confirm `lsn`.
    pub(super) async fn is_awaited(&mut self, lsn: Lsn) -> Result<bool, AdvanceError> {
        // A waiting command writes this much WAL, so a quiet database gets no such query.
        if u64::from(lsn) >= u64::from(self.confirmed) + IDLE_ADVANCE_BYTES
            && self.commands_checked.elapsed() >= POLL_INTERVAL
        {
            self.commands_checked = Instant::now();
            let sql = format!("SELECT NOT pg_try_advisory_xact_lock({WAITERS_LOCK})");
            let client = &self.sql.client;
            if self
                .query_in_time(client.query_one(&sql, &[&self.slot]))
                .await?
                .get(0)
            {
                return Ok(true);
            }
        }
        if !self.is_synchronous_standby || self.waits.is_clear(lsn) {
            return Ok(false);
        }
        let waiting = self.read_waiters().await?;
        Ok(self.waits.should_write(&waiting, self.written.elapsed()))
    }

    /// Records the waiting transactions right after a position update, so that later WAL can be
    /// attributed to other sessions.
    pub(super) async fn record_waiters(&mut self) {
        if self.is_synchronous_standby {
            // A connection error can be ignored here, because the next statement reports it.
            match self.read_waiters().await {
                Ok(waiting) => self.waits.record_write(waiting),
                Err(_) => self.waits = SyncCommitTracker::default(),
            }
        }
    }

    async fn read_waiters(&self) -> Result<WaitingCommits, AdvanceError> {
        let row = self
            .query_in_time(self.sql.client.query_one(WAITING_SQL, &[]))
            .await?;
        Ok(WaitingCommits {
            wal_end: row.get(0),
            sessions: row.get(1),
        })
    }
}
