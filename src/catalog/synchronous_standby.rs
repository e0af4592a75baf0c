//! Commits that wait for what the slot confirms, while `synchronous_standby_names` counts this worker as a
//! standby.
//!
//! A commit waits after it has written its record, and its transaction counts as running until it is let go
//! (PostgreSQL, `RecordTransactionCommit`). That number of a session is shown to every role, and what the
//! session waits for to few, so some are taken for waiting who only have a transaction open. They must not keep
//! us writing: each write makes WAL of our own, behind which somebody might wait again.

use std::time::Duration;

use crate::core::Lsn;
use crate::postgres::APPLICATION_NAME;

/// What is logged, once each time that it begins.
pub(crate) const COUNTED: &str = "synchronous_standby_names matches this worker, so PostgreSQL treats it as a synchronous standby: every commit on the \
    server waits until Kafka has acknowledged all earlier events, and blocks while neither a worker nor another standby is \
    connected; list the intended standby servers by name instead of '*'";

/// The end of the WAL, and who may wait for somebody to confirm what was written before it; in this order, for
/// who comes between the two is no matter, and who goes must not be missed.
///
/// `COMMIT PREPARED` waits in a session without a number; its transaction still shows as prepared.
pub(crate) const WAITING_SQL: &str = "
SELECT wal.lsn, ARRAY(
  SELECT concat(pid, ' ', backend_xid) FROM pg_stat_activity
  WHERE wal.lsn IS NOT NULL AND pid <> pg_backend_pid()
    AND (wait_event = 'SyncRep' OR backend_xid IS NOT NULL AND coalesce(state, '') NOT LIKE 'idle in transaction%')
  UNION ALL
  SELECT concat('prepared ', transaction) FROM pg_prepared_xacts WHERE wal.lsn IS NOT NULL)
FROM (SELECT pg_current_wal_insert_lsn() AS lsn OFFSET 0) wal";

/// Between two writes that may follow nothing but our own WAL: none, then this, and twice as much each time.
const DOUBT: Duration = Duration::from_millis(100);
const DOUBTS_MAX: u32 = 7;

/// Whether the value of `synchronous_standby_names` holds the name of our sessions, or stands for all.
pub(crate) fn counts_us(names: &str) -> bool {
    names.split([',', '(', ')', ' ']).any(|name| {
        let name = name.trim_matches('"');
        name == "*" || name.eq_ignore_ascii_case(APPLICATION_NAME)
    })
}

/// An answer to [`WAITING_SQL`].
#[derive(Debug, Clone)]
pub(crate) struct Waiting {
    pub wal_end: Lsn,
    pub who: Vec<String>,
}

/// What is known of those who wait.
#[derive(Debug)]
pub(crate) struct Waits {
    /// Nobody waits for what lies before it.
    clear: Lsn,
    /// How it was right after our last write.
    after: Waiting,
    /// Writes since anybody else is known to have written.
    doubts: u32,
}

impl Default for Waits {
    fn default() -> Self {
        Waits { clear: Lsn::from(0), after: Waiting { wal_end: Lsn::from(0), who: vec![] }, doubts: 0 }
    }
}

impl Waits {
    pub(crate) fn is_clear(&self, lsn: Lsn) -> bool {
        lsn <= self.clear
    }

    /// Whether the position is to follow, `since` our last write.
    pub(crate) fn call(&mut self, now: &Waiting, since: Duration) -> bool {
        if now.who.is_empty() {
            (self.clear, self.doubts) = (now.wal_end, 0);
            return false;
        }
        let is_new = |who: &String| !self.after.who.contains(who);
        if now.wal_end > self.after.wal_end || now.who.iter().any(is_new) {
            self.doubts = 0;
            return true;
        }
        // A commit beside our own write cannot be told from that.
        let due = since >= DOUBT * (2u32.pow(self.doubts) - 1);
        if due {
            self.doubts = (self.doubts + 1).min(DOUBTS_MAX);
        }
        due
    }

    /// Takes note of how it is after a write of ours.
    pub(crate) fn wrote(&mut self, after: Waiting) {
        if after.who.is_empty() {
            self.clear = after.wal_end;
        }
        self.after = after;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATER: Duration = Duration::from_secs(60);

    fn waiting(wal_end: u64, who: &[&str]) -> Waiting {
        Waiting { wal_end: Lsn::from(wal_end), who: who.iter().map(|&who| who.to_owned()).collect() }
    }

    #[test]
    fn synchronous_standby_names_can_match_the_worker() {
        for names in ["*", "\"*\"", "FIRST 1 (a, *)", "ANY 2 (a,\"Outbox-Tailer\", b)", "outbox-tailer"] {
            assert!(counts_us(names), "{names}");
        }
        for names in ["", "a", "FIRST 1 (a, b)", "\"outbox-tailer-2\""] {
            assert!(!counts_us(names), "{names}");
        }
    }

    #[test]
    fn the_workers_own_wal_triggers_no_write() {
        let mut waits = Waits::default();
        assert!(waits.call(&waiting(100, &["1 7"]), LATER));
        waits.wrote(waiting(150, &["1 7"])); // it is let go a moment later
        assert!(!waits.call(&waiting(150, &[]), LATER));
        assert!(waits.is_clear(Lsn::from(150)) && !waits.is_clear(Lsn::from(151)));
    }

    #[test]
    fn a_commit_concurrent_with_the_workers_write_is_not_delayed() {
        let mut waits = Waits::default();
        assert!(waits.call(&waiting(100, &["1 7"]), LATER));
        waits.wrote(waiting(200, &["1 7", "2 8"]));
        assert!(waits.call(&waiting(200, &["2 8"]), Duration::ZERO));
    }

    #[test]
    fn writes_back_off_while_a_transaction_stays_open() {
        let mut waits = Waits::default();
        let open = |end| waiting(end, &["1 7"]);
        let (mut now, mut wrote, mut writes) = (Duration::ZERO, Duration::ZERO, 0);
        let mut end = 100;
        while now < Duration::from_secs(60) {
            if waits.call(&open(end), now - wrote) {
                end += 50;
                waits.wrote(open(end));
                (wrote, writes) = (now, writes + 1);
            }
            now += DOUBT;
        }
        assert!((8..=14).contains(&writes), "{writes} writes in a minute");
        assert!(waits.call(&open(end + 50), Duration::ZERO), "WAL from other sessions triggers a write immediately");
    }
}
