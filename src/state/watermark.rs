//! Watermarks: a snapshot, and the end of the WAL read after it. Of every transaction before the snapshot's `xmin` the commit
//! record lies before that end. `pg_visible_in_snapshot` would not do: a snapshot lists no subtransactions, so it takes
//! those of an open transaction for ended.

use std::time::{Duration, SystemTime};

use postgres_protocol::escape::escape_literal;
use tokio_postgres::{Client, GenericClient};

use crate::core::Lsn;
use crate::error::Result;
use crate::postgres::sql_error;

/// Takes a watermark of slot `$1`, and gives its LSN: the snapshot is that of the statement, the
/// function reads the end of the WAL later.
///
/// The older watermarks are, the fewer are kept: their distance stays near a twentieth of their age.
const TAKE_SQL: &str = "
WITH thinned AS (
  DELETE FROM outbox_tailer.watermark WHERE slot = $1 AND lsn IN (
    SELECT lsn FROM (
      SELECT lsn, lag(taken_at) OVER by_lsn AS before, lead(taken_at) OVER by_lsn AS after
      FROM outbox_tailer.watermark WHERE slot = $1 WINDOW by_lsn AS (ORDER BY lsn)) neighbours
    WHERE after - before < (now() - after) / 20 ORDER BY lsn LIMIT 1))
INSERT INTO outbox_tailer.watermark (slot, lsn, snapshot)
VALUES ($1, pg_current_wal_insert_lsn(), pg_current_snapshot()) RETURNING lsn";

/// Takes one, and gives its LSN.
pub(crate) async fn take(client: &Client, slot: &str) -> Result<Lsn, tokio_postgres::Error> {
    Ok(client.query_one(TAKE_SQL, &[&slot]).await?.get(0))
}

/// The statement that forgets all of them.
pub(crate) fn forgetting(slot: &str) -> String {
    format!("DELETE FROM outbox_tailer.watermark WHERE slot = {}", escape_literal(slot))
}

/// What a watermark proves: everything that transactions before `xid` have committed lies before `lsn`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Watermark {
    pub lsn: Lsn,
    pub xid: i64,
    /// For people.
    pub taken_at: String,
}

impl Watermark {
    /// The newest one that is older than the retention and that the slot has confirmed.
    pub(crate) async fn find(
        client: &impl GenericClient,
        slot: &str,
        confirmed: Lsn,
        retention: Duration,
    ) -> Result<Option<Self>> {
        // While the clock was wrong, old times may have been written: what follows a young watermark is
        // young, too.
        let sql = "WITH mine AS (
                     SELECT lsn, snapshot, taken_at, taken_at > now() - make_interval(secs => $3) AS young
                     FROM outbox_tailer.watermark WHERE slot = $1 AND taken_at <= now())
                   SELECT lsn, pg_snapshot_xmin(snapshot)::text::bigint, date_trunc('second', taken_at)::text
                   FROM mine WHERE lsn <= $2 AND lsn < ALL (SELECT lsn FROM mine WHERE young)
                   ORDER BY lsn DESC LIMIT 1";
        let found = client.query_opt(sql, &[&slot, &confirmed, &retention.as_secs_f64()]).await;
        let found = found.map_err(|e| sql_error("could not read the watermarks", e))?;
        Ok(found.map(|row| Watermark { lsn: row.get(0), xid: row.get(1), taken_at: row.get(2) }))
    }

    /// The condition that the transaction which wrote a row, by the name of its table in the statement, had
    /// ended before the watermark was taken.
    ///
    /// `xmin` has 32 bits. The row is visible, so its transaction is older than the end of the statement's snapshot:
    /// the newest number that ends in these bits and is older than that is right, or, for a row that was
    /// frozen long ago, too young. Both sides count how many transactions ago that was.
    ///
    /// In the snapshot of a new slot `xmax` may be below `xmin`, when others have committed while the slot waited for
    /// old transactions. A row that is updated meanwhile is newer than either: it seems to be nearly 2^32
    /// transactions old, and the last 2^24 of these count as young.
    pub(crate) fn covers(&self, row: &str) -> String {
        let next = "(SELECT greatest(pg_snapshot_xmin(s)::text::bigint, pg_snapshot_xmax(s)::text::bigint) FROM pg_current_snapshot() s)";
        format!(
            "({next} - 1 - {row}.xmin::text::bigint + 4294967296) % 4294967296 BETWEEN {next} - {} AND 4278190079",
            self.xid
        )
    }

    /// When it was certain that no transaction had begun of which it proves nothing.
    pub(crate) async fn proves_all_until(&self, client: &Client, slot: &str) -> Result<Option<SystemTime>> {
        let sql = "SELECT max(taken_at) FROM outbox_tailer.watermark
                   WHERE slot = $1 AND pg_snapshot_xmax(snapshot)::text::bigint <= $2";
        let row = client.query_one(sql, &[&slot, &self.xid]).await;
        Ok(row.map_err(|e| sql_error("could not read the watermarks", e))?.get(0))
    }
}
