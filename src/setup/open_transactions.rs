//! Transactions that keep a slot from being made, and the log from being recycled.

use std::time::Duration;

use tokio_postgres::{Client, Row};

use crate::core::quote;
use crate::error::Result;
use crate::postgres::sql_error;

/// A transaction that writes and is still open.
pub(crate) struct OpenTransaction {
    pub what: String,
    pub prepared: bool,
    /// The statement that ends it.
    pub end: String,
    /// This role may not see how old it is, and few have come after it.
    pub hidden: bool,
}

/// Those that have been open for so long, or may have been: the server starts no slot before they end, and keeps the
/// log from their beginning on for each one that there is.
pub(crate) async fn open_transactions(client: &Client, open_for: Duration) -> Result<Vec<OpenTransaction>> {
    // A role without pg_read_all_stats sees of others who they are, and not since when.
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
        what: quote::text(row.get(0)).into_owned(),
        prepared: row.get(1),
        end: quote::sql(row.get(2)),
        hidden: row.get(3),
    };
    Ok(rows.iter().map(open).collect())
}
