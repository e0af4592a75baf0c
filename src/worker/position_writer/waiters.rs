//! Detects commands that wait for the position to move.

use std::time::Duration;

use super::connection::Operation;
use crate::core::Lsn;
use crate::core::session_state::IDLE_ADVANCE_BYTES;
use crate::error::Result;
use crate::state::slot::position::WAITERS_LOCK;
use crate::worker::task::Stopwatch;

/// How often the lock of waiting commands is tried at most.
const COMMAND_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Waiters {
    checked: Stopwatch,
}

impl Waiters {
    /// Returns whether a command might be waiting for the position to move to `lsn`.
    pub(super) async fn wait_for(
        &mut self,
        db: Operation<'_>,
        position: Lsn,
        lsn: Lsn,
    ) -> Result<bool> {
        // A waiting command writes this much WAL, so a quiet database gets no such query.
        if u64::from(lsn) < u64::from(position) + IDLE_ADVANCE_BYTES
            || self.checked.elapsed() < COMMAND_INTERVAL
        {
            return Ok(false);
        }
        self.checked.restart();
        let sql = format!("SELECT NOT pg_try_advisory_xact_lock({WAITERS_LOCK})");
        db.one(&sql, &[&db.slot]).await
    }
}
