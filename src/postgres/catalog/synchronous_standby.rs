//! Detects commits that wait for the slot's confirmation because `synchronous_standby_names`
//! matches this worker.
//!
//! A commit waits after writing its WAL record, and its transaction counts as running until it is
//! released (PostgreSQL, `RecordTransactionCommit`). Every role can see a session's xid, but few
//! can see its wait event, so a session that only has an open transaction can appear to be waiting.
//! Such sessions must not cause endless position writes: each write generates WAL, which another
//! commit might then wait for.

use std::time::Duration;

use crate::core::Lsn;
use crate::postgres::APPLICATION_NAME;

/// The warning that is logged each time `synchronous_standby_names` starts to match this worker.
pub(crate) const SYNC_STANDBY_WARNING: &str = "synchronous_standby_names matches this worker, so PostgreSQL treats it as a synchronous standby: every commit on the \
    server waits until Kafka has acknowledged all earlier events, and blocks while neither a worker nor another standby is \
    connected; list the intended standby servers by name instead of '*'";

/// A query for the end of the WAL and then for the sessions that might be waiting for synchronous
/// replication. In this order, no session that waits for WAL before that LSN is missed; one that
/// starts waiting between the two reads does no harm.
///
/// `COMMIT PREPARED` waits in a session without an xid, but its transaction is still listed as
/// prepared.
pub(crate) const WAITING_SQL: &str = "
SELECT wal.lsn, ARRAY(
  SELECT concat(pid, ' ', backend_xid) FROM pg_stat_activity
  WHERE wal.lsn IS NOT NULL AND pid <> pg_backend_pid()
    AND (wait_event = 'SyncRep' OR backend_xid IS NOT NULL AND coalesce(state, '') NOT LIKE 'idle in transaction%')
  UNION ALL
  SELECT concat('prepared ', transaction) FROM pg_prepared_xacts WHERE wal.lsn IS NOT NULL)
FROM (SELECT pg_current_wal_insert_lsn() AS lsn OFFSET 0) wal";

/// The backoff unit for position writes that might be triggered only by the worker's own WAL. The
/// delay starts at zero, then is one unit, and then roughly doubles each time.
const BACKOFF_UNIT: Duration = Duration::from_millis(100);
const BACKOFF_STEPS_MAX: u32 = 7;

/// Returns whether a value of `synchronous_standby_names` contains the worker's application name or
/// `*`.
pub(crate) fn matches_worker(names: &str) -> bool {
    names.split([',', '(', ')', ' ']).any(|name| {
        let name = name.trim_matches('"');
        name == "*" || name.eq_ignore_ascii_case(APPLICATION_NAME)
    })
}

/// The result of [`WAITING_SQL`]: the end of the WAL and the sessions that might be waiting to
/// commit.
#[derive(Debug, Clone)]
pub(crate) struct WaitingCommits {
    pub wal_end: Lsn,
    pub sessions: Vec<String>,
}

/// Decides when to write the position in order to release commits that wait for synchronous
/// replication.
#[derive(Debug)]
pub(crate) struct SyncCommitTracker {
    /// No commit is waiting for WAL up to this LSN.
    no_waiters_up_to: Lsn,
    /// The waiting commits as of just after the worker's last position write.
    after_last_write: WaitingCommits,
    /// The number of position writes since another session was last known to write WAL.
    backoff_steps: u32,
}

impl Default for SyncCommitTracker {
    fn default() -> Self {
        SyncCommitTracker {
            no_waiters_up_to: Lsn::from(0),
            after_last_write: WaitingCommits {
                wal_end: Lsn::from(0),
                sessions: vec![],
            },
            backoff_steps: 0,
        }
    }
}

impl SyncCommitTracker {
    pub(crate) fn is_clear(&self, lsn: Lsn) -> bool {
        lsn <= self.no_waiters_up_to
    }

    /// Returns whether the position should be written now to release waiting commits. `since` is
    /// the time since the last write.
    pub(crate) fn should_write(&mut self, now: &WaitingCommits, since: Duration) -> bool {
        if now.sessions.is_empty() {
            (self.no_waiters_up_to, self.backoff_steps) = (now.wal_end, 0);
            return false;
        }
        let is_new = |who: &String| !self.after_last_write.sessions.contains(who);
        if now.wal_end > self.after_last_write.wal_end || now.sessions.iter().any(is_new) {
            self.backoff_steps = 0;
            return true;
        }
        // A commit that ran concurrently with the worker's own write cannot be distinguished from
        // that write, so retry with backoff.
        let due = since >= BACKOFF_UNIT * (2u32.pow(self.backoff_steps) - 1);
        if due {
            self.backoff_steps = (self.backoff_steps + 1).min(BACKOFF_STEPS_MAX);
        }
        due
    }

    /// Records the waiting commits as of just after a position write.
    pub(crate) fn record_write(&mut self, after: WaitingCommits) {
        if after.sessions.is_empty() {
            self.no_waiters_up_to = after.wal_end;
        }
        self.after_last_write = after;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATER: Duration = Duration::from_secs(60);

    fn waiting(wal_end: u64, who: &[&str]) -> WaitingCommits {
        WaitingCommits {
            wal_end: Lsn::from(wal_end),
            sessions: who.iter().map(|&who| who.to_owned()).collect(),
        }
    }

    #[test]
    fn synchronous_standby_names_can_match_the_worker() {
        for names in [
            "*",
            "\"*\"",
            "FIRST 1 (a, *)",
            "ANY 2 (a,\"Outbox-Tailer\", b)",
            "outbox-tailer",
        ] {
            assert!(matches_worker(names), "{names}");
        }
        for names in ["", "a", "FIRST 1 (a, b)", "\"outbox-tailer-2\""] {
            assert!(!matches_worker(names), "{names}");
        }
    }

    #[test]
    fn the_workers_own_wal_triggers_no_write() {
        let mut waits = SyncCommitTracker::default();
        assert!(waits.should_write(&waiting(100, &["1 7"]), LATER));
        waits.record_write(waiting(150, &["1 7"])); // the commit is released a moment later
        assert!(!waits.should_write(&waiting(150, &[]), LATER));
        assert!(waits.is_clear(Lsn::from(150)) && !waits.is_clear(Lsn::from(151)));
    }

    #[test]
    fn a_commit_concurrent_with_the_workers_write_is_not_delayed() {
        let mut waits = SyncCommitTracker::default();
        assert!(waits.should_write(&waiting(100, &["1 7"]), LATER));
        waits.record_write(waiting(200, &["1 7", "2 8"]));
        assert!(waits.should_write(&waiting(200, &["2 8"]), Duration::ZERO));
    }

    #[test]
    fn writes_back_off_while_a_transaction_stays_open() {
        let mut waits = SyncCommitTracker::default();
        let open = |end| waiting(end, &["1 7"]);
        let mut now = Duration::ZERO;
        let mut wrote = Duration::ZERO;
        let mut writes = 0;
        let mut end = 100;
        while now < Duration::from_secs(60) {
            if waits.should_write(&open(end), now - wrote) {
                end += 50;
                waits.record_write(open(end));
                (wrote, writes) = (now, writes + 1);
            }
            now += BACKOFF_UNIT;
        }
        assert!((8..=14).contains(&writes), "{writes} writes in a minute");
        assert!(
            waits.should_write(&open(end + 50), Duration::ZERO),
            "WAL from other sessions triggers a write immediately"
        );
    }
}
