//! How far the position may go while a change of the publication waits for synchronous replication, and so
//! for us.
//!
//! Such a change is in the WAL and takes effect in the stream, but nobody sees it yet. What was committed before
//! it has come whole, so the position may move up to its commit, which then ends. Only there does the log say
//! where that is: a temporary copy of the slot shows it through `test_decoding`.

use tokio_postgres::{Client, Error};

use crate::core::Lsn;

/// The transactions that run, or are committed and wait. A lock on a number ends after its transaction has become
/// visible, and all are read at one moment (PostgreSQL, `CommitTransaction`, `GetLockStatusData`).
const RUNNING_SQL: &str = "SELECT coalesce(array_agg('COMMIT ' || transactionid), '{}') FROM pg_locks
     WHERE locktype = 'transactionid' AND mode = 'ExclusiveLock' AND granted AND pid IS DISTINCT FROM pg_backend_pid()";
/// The server drops it by itself when the session or one of its statements fails.
const COPY_SQL: &str = "SELECT slot_name::text FROM pg_copy_logical_replication_slot($1::text::name,
     ('outbox_tailer_look_' || pg_backend_pid())::name, true, 'test_decoding')";
/// Also whether that transaction has changed the publication or a partition (`xmax` of the rows that it replaces), and
/// written rows.
const FIRST_SQL: &str = "
WITH logged AS MATERIALIZED (
  SELECT lsn, xid, data FROM pg_logical_slot_peek_changes($1::text::name, $2, NULL, 'skip-empty-xacts', '0')),
first AS (SELECT lsn, xid FROM logged WHERE lsn > $3 AND data = ANY ($4::text[]) ORDER BY lsn LIMIT 1)
SELECT lsn, xid::text,
       xid::text IN (SELECT xmax::text FROM pg_publication UNION ALL SELECT xmax::text FROM pg_publication_rel
                     UNION ALL SELECT xmax::text FROM pg_inherits),
       EXISTS (SELECT FROM logged WHERE logged.xid = first.xid AND data LIKE 'table %: INSERT: %')
FROM first";

/// The first commit that is not visible yet.
pub(crate) struct Invisible {
    pub end: Lsn,
    pub xid: String,
    /// It changes what is published.
    pub is_change: bool,
    /// It has written rows, too: perhaps to the outbox, while that was not published.
    pub writes: bool,
}

/// The first commit in `(from, to]` that is not visible yet: no change that is not visible lies before it. The visible
/// ones are for the caller to find, afterwards.
///
/// # Errors
/// Also when the server has no `test_decoding`, or no slot to spare.
pub(crate) async fn first_invisible(
    client: &Client,
    slot: &str,
    from: Lsn,
    to: Lsn,
) -> Result<Option<Invisible>, Error> {
    let running: Vec<String> = client.query_one(RUNNING_SQL, &[]).await?.get(0);
    let copy: String = client.query_one(COPY_SQL, &[&slot]).await?.get(0);
    let first = client.query_opt(FIRST_SQL, &[&copy, &to, &from, &running]).await;
    client.execute("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = $1::text::name", &[&copy]).await?;
    let invisible = |row: tokio_postgres::Row| Invisible {
        end: row.get(0),
        xid: row.get(1),
        is_change: row.get(2),
        writes: row.get(3),
    };
    Ok(first?.map(invisible))
}

/// Whether a transaction is not visible yet.
pub(crate) async fn is_running(client: &Client, xid: &str) -> Result<bool, Error> {
    let running: Vec<String> = client.query_one(RUNNING_SQL, &[]).await?.get(0);
    Ok(running.contains(&format!("COMMIT {xid}")))
}
