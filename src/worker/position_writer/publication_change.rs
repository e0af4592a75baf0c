//! Finds how far the position may move while a publication change is written, but not visible yet.
//!
//! Waiting for the change could deadlock, because its commit might wait for this worker as a
//! synchronous standby. It is then in the WAL and affects the stream, but no query sees it. All
//! earlier commits were streamed completely, so the position may move up to the change's commit
//! record, which releases it. Only the WAL shows that LSN.
//!
//! The position cannot pass a transaction that alters the publication while it is open. A fallback
//! waits for the position to be stored, so one that begins during that time pauses delivery until
//! the transaction ends.

use std::time::{Duration, Instant};

use super::connection::Operation;
use crate::core::Lsn;
use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::catalog::slot::with_slot_copy;
use crate::state::slot::diagnosis::StartProblem;

/// How long a publication change may be in progress before the WAL is searched for its commit, and
/// the interval between searches.
const WAL_SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long the WAL search may keep failing before the worker halts.
const WAL_SEARCH_TIMEOUT: Duration = Duration::from_secs(15);

/// Lists the transactions that are running, or are committed and waiting. A transaction id lock is
/// released only after the transaction has become visible, and all locks are read at one moment
/// (PostgreSQL, `CommitTransaction`, `GetLockStatusData`).
const RUNNING_SQL: &str = "SELECT coalesce(array_agg('COMMIT ' || transactionid), '{}') FROM pg_locks
     WHERE locktype = 'transactionid' AND mode = 'ExclusiveLock' AND granted AND pid IS DISTINCT FROM pg_backend_pid()";
/// Finds the first commit in `($3, $2]` of the transactions in `$4`: its end, its xid, whether it
/// changed the publication or a partition (by `xmax` of the replaced catalog rows), and whether it
/// inserted rows, possibly into an outbox table that was not published at that moment.
const FIRST_SQL: &str = "
WITH logged AS MATERIALIZED (
  SELECT lsn, xid, data FROM pg_logical_slot_peek_changes($1::text::name, $2, NULL, 'skip-empty-xacts', '0')),
first AS (SELECT lsn, xid FROM logged WHERE lsn > $3 AND data = ANY ($4::text[]) ORDER BY lsn LIMIT 1)
SELECT lsn, xid::text,
       xid::text IN (SELECT xmax::text FROM pg_publication UNION ALL SELECT xmax::text FROM pg_publication_rel
                     UNION ALL SELECT xmax::text FROM pg_inherits),
       EXISTS (SELECT FROM logged WHERE logged.xid = first.xid AND data LIKE 'table %: INSERT: %')
FROM first";

#[derive(Default)]
pub(super) struct PublicationChange {
    /// When a change was first seen in progress, and when to search the WAL for its commit next.
    search: Option<(Instant, Instant)>,
    /// The xid of the change, once the position has reached its commit. The position stays there
    /// until the change is visible.
    held_at: Option<String>,
    /// Whether this session has seen a moment with no change in progress. Until then, a change
    /// might have committed before the position, where the slot no longer shows it.
    has_seen_none: bool,
}

impl PublicationChange {
    pub(super) fn none_in_progress(&mut self) {
        (self.search, self.held_at, self.has_seen_none) = (None, None, true);
    }

    /// Returns how far the position may move from `from` towards `to`, or the reason why it must
    /// stay. The caller must check for visible changes afterwards.
    pub(super) async fn safe_lsn(
        &mut self,
        db: Operation<'_>,
        publication: &str,
        is_standby: bool,
        from: Lsn,
        to: Lsn,
    ) -> Result<Result<Lsn, String>> {
        let now = Instant::now();
        let (since, due) = self.search.get_or_insert((now, now + WAL_SEARCH_INTERVAL));
        let why =
            format!("a transaction that changes publication {publication} is still in progress");
        if !is_standby || now < *due {
            return Ok(Err(why));
        }
        if let Some(xid) = &self.held_at {
            let running: Vec<String> = db.one(RUNNING_SQL, &[]).await?;
            if running.contains(&format!("COMMIT {xid}")) {
                return Ok(Err(why));
            }
        }
        let what = match db.connection.in_time(first_invisible(db, from, to)).await? {
            Ok(Some((_, _, is_change, has_inserts))) if is_change && has_inserts => format!(
                "a transaction that both changes publication {publication} and inserts rows is waiting for synchronous replication, and synchronous_standby_names matches this worker"
            ),
            // Waiting commits are released one at a time, so the next search stays due.
            Ok(Some((end, xid, is_change, _))) => {
                self.held_at = is_change.then_some(xid);
                return Ok(Ok(end.min(to)));
            }
            Ok(None) if !self.has_seen_none => return Ok(Err(why)),
            Ok(None) => {
                *due = now + WAL_SEARCH_INTERVAL; // an open transaction may take long
                return Ok(Ok(to));
            }
            Err(e) if db.client.is_closed() => return Err(e),
            Err(e) if since.elapsed() < WAL_SEARCH_TIMEOUT => {
                *due = now + WAL_SEARCH_INTERVAL;
                return Ok(Err(format!(
                    "{why}, and might be waiting for this worker as a synchronous standby: {}",
                    e.line()
                )));
            }
            Err(e) => format!(
                "a transaction that changes publication {publication} is waiting for synchronous replication, synchronous_standby_names matches this worker, and the LSN that is safe to confirm is unknown ({})",
                e.line()
            ),
        };
        Err(StartProblem::publication_changed(what).error())
    }
}

/// Returns the row of [`FIRST_SQL`] for the first commit in `(from, to]` that is not visible yet.
async fn first_invisible(
    db: Operation<'_>,
    from: Lsn,
    to: Lsn,
) -> Result<Option<(Lsn, String, bool, bool)>> {
    let what = "inspect the WAL";
    let running: Vec<String> = db.client.one(what, RUNNING_SQL, &[]).await?;
    with_slot_copy(db.client, what, db.slot, |copy| async move {
        db.client
            .optional(what, FIRST_SQL, &[&copy, &to, &from, &running])
            .await
    })
    .await
}
