//! Answers the session's questions about streamed transactions.
//!
//! They use the position writer's connection, because the startup check has shown that it leads to
//! the same server as the replication connection.

use super::connection::Connection;
use crate::core::fallback::ServerProgress;
use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::xid::nearest_full_xid;

const PROGRESS_SQL: &str = "
SELECT pg_current_wal_flush_lsn(), coalesce((SELECT restart_lsn FROM pg_replication_slots WHERE slot_name = $1), '0/0')";

/// Returns whether it is certain that none of these subtransactions was rolled back.
///
/// A commit can be decoded before it is visible, and is "in progress" until then. A rollback to a
/// savepoint is recorded before its transaction can go on to commit (`RecordTransactionAbort` in
/// `xact.c`).
pub(super) async fn are_intact(connection: &Connection, xids: &[u32]) -> Result<bool> {
    all_are(connection, xids, &["committed", "in progress"]).await
}

/// Reads the server's progress, and whether transaction `xid` is still open.
pub(super) async fn progress(connection: &Connection, xid: Option<u32>) -> Result<ServerProgress> {
    let is_running = xid.is_some() && all_are(connection, xid.as_slice(), &["in progress"]).await?;
    let db = connection.to("read pg_replication_slots");
    let (wal_end, restart_lsn) = db.one(PROGRESS_SQL, &[&db.slot]).await?;
    Ok(ServerProgress {
        is_running,
        wal_end,
        restart_lsn,
    })
}

/// Returns whether each transaction is known to have one of these statuses. The server rejects an
/// id that it has not assigned yet, which can happen after a failover.
async fn all_are(connection: &Connection, xids: &[u32], statuses: &[&str]) -> Result<bool> {
    let (client, what) = (connection.client(), "read the status of a transaction");
    let sql = format!(
        "SELECT count(*) = cardinality($1::oid[]) FROM unnest($1::oid[]) xid
         WHERE pg_xact_status({}::text::xid8) = ANY ($2::text[])",
        nearest_full_xid("xid")
    );
    match connection
        .in_time(client.one(what, &sql, &[&xids, &statuses]))
        .await?
    {
        Err(e) if !client.is_closed() => {
            tracing::warn!("{}", e.line());
            Ok(false)
        }
        result => result,
    }
}
