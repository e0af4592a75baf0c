//! Finds how far the position may move while a publication change waits for this worker as a
//! synchronous standby.
//!
//! Such a change is in the WAL and affects the stream, but no query sees it yet. All earlier
//! commits were streamed completely, so the position may move up to the change's commit record,
//! which releases it. Only the WAL shows that LSN, so it is read from a temporary copy of the slot
//! with `test_decoding`.

use tokio_postgres::{Client, Error};

use crate::core::Lsn;
use crate::postgres::catalog::slot::PREPARE_TEST_DECODING_SQL;

/// Lists the transactions that are running, or are committed and waiting. A transaction id lock is
/// released only after the transaction has become visible, and all locks are read at one moment
/// (PostgreSQL, `CommitTransaction`, `GetLockStatusData`).
const RUNNING_SQL: &str = "SELECT coalesce(array_agg('COMMIT ' || transactionid), '{}') FROM pg_locks
     WHERE locktype = 'transactionid' AND mode = 'ExclusiveLock' AND granted AND pid IS DISTINCT FROM pg_backend_pid()";
/// Creates a temporary copy of the slot, which the server drops if the session or one of its
/// statements fails.
const COPY_SQL: &str =
    "SELECT slot_name::text FROM pg_copy_logical_replication_slot($1::text::name,
     ('outbox_tailer_look_' || pg_backend_pid())::name, true, 'test_decoding')";
/// Finds the first commit of the listed transactions, whether it changed the publication or a
/// partition (by `xmax` of the replaced catalog rows), and whether it inserted rows.
const FIRST_SQL: &str = "
WITH logged AS MATERIALIZED (
  SELECT lsn, xid, data FROM pg_logical_slot_peek_changes($1::text::name, $2, NULL, 'skip-empty-xacts', '0')),
first AS (SELECT lsn, xid FROM logged WHERE lsn > $3 AND data = ANY ($4::text[]) ORDER BY lsn LIMIT 1)
SELECT lsn, xid::text,
       xid::text IN (SELECT xmax::text FROM pg_publication UNION ALL SELECT xmax::text FROM pg_publication_rel
                     UNION ALL SELECT xmax::text FROM pg_inherits),
       EXISTS (SELECT FROM logged WHERE logged.xid = first.xid AND data LIKE 'table %: INSERT: %')
FROM first";

/// A transaction whose commit record is in the WAL but whose changes are not visible yet.
pub(crate) struct InvisibleCommit {
    pub end: Lsn,
    pub xid: String,
    /// Whether the transaction changes the publication or a partition.
    pub is_change: bool,
    /// Whether the transaction inserted rows, possibly into an outbox table that was not published
    /// at that moment.
    pub writes: bool,
}

/// Returns the first commit in `(from, to]` that is not visible yet. The caller must check for
/// visible publication changes afterwards.
///
/// Fails if the server lacks `test_decoding` or a free replication slot.
pub(crate) async fn first_invisible(
    client: &Client,
    slot: &str,
    from: Lsn,
    to: Lsn,
) -> Result<Option<InvisibleCommit>, Error> {
    let running: Vec<String> = client.query_one(RUNNING_SQL, &[]).await?.get(0);
    client.batch_execute(PREPARE_TEST_DECODING_SQL).await?;
    let copy: String = client.query_one(COPY_SQL, &[&slot]).await?.get(0);
    let first = client
        .query_opt(FIRST_SQL, &[&copy, &to, &from, &running])
        .await;
    client.execute("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = $1::text::name", &[&copy]).await?;
    let invisible = |row: tokio_postgres::Row| InvisibleCommit {
        end: row.get(0),
        xid: row.get(1),
        is_change: row.get(2),
        writes: row.get(3),
    };
    Ok(first?.map(invisible))
}

/// Returns whether a transaction is still running, or is committed but not visible yet.
pub(crate) async fn is_running(client: &Client, xid: &str) -> Result<bool, Error> {
    let running: Vec<String> = client.query_one(RUNNING_SQL, &[]).await?.get(0);
    Ok(running.contains(&format!("COMMIT {xid}")))
}
