//! Lists open transactions, which block slot creation and prevent WAL from being recycled.

use std::time::Duration;

use tokio_postgres::{Client, Row};

use crate::core::quote;
use crate::error::Result;
use crate::output::Waiter;
use crate::postgres::sql_error;

/// An open or prepared transaction that has a transaction id.
pub(crate) struct OpenTransaction {
    pub description: String,
    pub prepared: bool,
    /// The SQL statement that terminates or rolls back the transaction.
    pub end: String,
    /// Whether this role cannot see the transaction's start time, and its transaction id does not
    /// show that it is old.
    pub hidden: bool,
}

/// Returns the transactions that have been, or might have been, open for at least `open_for`. Slot
/// creation waits for them, and existing slots retain WAL from their start.
pub(crate) async fn open_transactions(
    client: &Client,
    open_for: Duration,
) -> Result<Vec<OpenTransaction>> {
    // Without pg_read_all_stats, a role sees the user of another session but not its transaction's
    // start time.
    let sql = "SELECT 'PID ' || pid || coalesce(' (' || nullif(concat_ws(', ', usename, state,
                      'open for ' || date_trunc('second', clock_timestamp() - xact_start)), '') || ')', ''),
                      false, 'SELECT pg_terminate_backend(' || pid || ');', xact_start IS NULL AND $1 > 0::double precision AND age(backend_xid) <= 1000000
               FROM pg_stat_activity
               WHERE backend_xid IS NOT NULL AND pid <> pg_backend_pid()
                 AND coalesce(clock_timestamp() - xact_start >= make_interval(secs => $1), true)
               UNION ALL
               SELECT 'prepared transaction ' || quote_literal(gid) || ' (in database ' || database || ', prepared at ' || prepared || ')',
                      true, 'ROLLBACK PREPARED ' || quote_literal(gid) || ';', false
               FROM pg_prepared_xacts WHERE clock_timestamp() - prepared >= make_interval(secs => $1)";
    let rows = client.query(sql, &[&open_for.as_secs_f64()]).await;
    let rows = rows.map_err(|e| sql_error("could not read pg_stat_activity", e))?;
    let open = |row: &Row| OpenTransaction {
        description: quote::text(row.get(0)).into_owned(),
        prepared: row.get(1),
        end: quote::sql(row.get(2)),
        hidden: row.get(3),
    };
    Ok(rows.iter().map(open).collect())
}

/// Waits until the transactions that have written to this database so far have ended.
///
/// Emitting a logical decoding message takes no table lock, but it does assign a transaction id
/// (`LogLogicalMessage` in `message.c`). Call this before locking a table that they might write to.
pub(crate) async fn wait_for_emitters(client: &Client, wait: Duration) -> Result<()> {
    let sql = "SELECT xid::text, name FROM (
                 SELECT backend_xid, 'PID ' || pid FROM pg_stat_activity
                 WHERE datname = current_database() AND backend_xid IS NOT NULL AND pid <> pg_backend_pid()
                 UNION ALL
                 SELECT transaction, 'prepared transaction ' || quote_literal(gid) FROM pg_prepared_xacts
                 WHERE database = current_database()) writing(xid, name)
               WHERE $1::text[] IS NULL OR xid::text = ANY ($1)";
    let mut waiting = Waiter::new(wait);
    let mut xids: Option<Vec<String>> = None;
    loop {
        let open = client.query(sql, &[&xids]).await;
        let open = open.map_err(|e| sql_error("could not read pg_stat_activity", e))?;
        if open.is_empty() {
            return Ok(());
        }
        xids = Some(open.iter().map(|row| row.get(0)).collect());
        let names = Vec::from_iter(open.iter().map(|row| quote::text(row.get(1)))).join(", ");
        let what = format!("open transactions that might have emitted a message: {names}");
        if waiting.needs_note(Duration::from_secs(5)) {
            waiting.note_once("", || format!("waiting for {what}"));
        }
        let given_up =
            || format!("timed out waiting for {what}; run this command again when they have ended");
        waiting.pause(Duration::from_millis(100), given_up).await?;
    }
}
