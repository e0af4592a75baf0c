//! Answers the session's questions about streamed transactions.
//!
//! They use the position writer's connection, because the startup check has shown that it leads to
//! the same server as the replication connection.

use crate::core::fallback::ServerProgress;
use crate::error::Result;
use crate::postgres::sql_error;
use crate::worker::position_writer::{PositionStore, TransactionQuery, WriterEvent};

/// Counts the transaction ids in `$1` whose status is one of `$2`. Each is widened to the nearest
/// 64-bit id.
const COUNT_SQL: &str = "
SELECT count(*) FROM unnest($1::oid[]) xid, (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS next) now
WHERE pg_xact_status((next + ((xid::bigint - next + 2147483648) & 4294967295) - 2147483648)::text::xid8) = ANY ($2::text[])";

const PROGRESS_SQL: &str = "
SELECT pg_current_wal_flush_lsn(), coalesce((SELECT restart_lsn FROM pg_replication_slots WHERE slot_name = $1), '0/0')";

impl PositionStore {
    pub(super) async fn answer(&self, query: TransactionQuery) -> Result<WriterEvent> {
        match query {
            // A commit can be decoded before it is visible, and is "in progress" until then. A
            // rollback to a savepoint is recorded before its transaction can go on to commit
            // (`RecordTransactionAbort` in `xact.c`).
            TransactionQuery::Subtransactions(xids) => Ok(WriterEvent::Subtransactions {
                is_intact: self.all_are(&xids, &["committed", "in progress"]).await?,
            }),
            TransactionQuery::Fallback(xid) => {
                let is_running = match xid {
                    Some(xid) => self.all_are(&[xid], &["in progress"]).await?,
                    None => false,
                };
                let row = self
                    .in_time(self.sql.client.query_one(PROGRESS_SQL, &[&self.slot]))
                    .await?
                    .map_err(|e| sql_error("could not read pg_replication_slots", e))?;
                Ok(WriterEvent::Fallback(ServerProgress {
                    is_running,
                    wal_end: row.get(0),
                    restart_lsn: row.get(1),
                }))
            }
        }
    }

    /// Returns whether each transaction is known to have one of these statuses. The server rejects
    /// an id that it has not assigned yet, which can happen after a failover.
    async fn all_are(&self, xids: &[u32], statuses: &[&str]) -> Result<bool> {
        let counted = self
            .in_time(self.sql.client.query_one(COUNT_SQL, &[&xids, &statuses]))
            .await?;
        match counted.map_err(|e| sql_error("could not read the status of a transaction", e)) {
            Ok(row) => Ok(usize::try_from(row.get::<_, i64>(0)) == Ok(xids.len())),
            Err(e) if self.sql.client.is_closed() => Err(e),
            Err(e) => {
                tracing::warn!("{}", e.line());
                Ok(false)
            }
        }
    }
}
