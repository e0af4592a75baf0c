//! Looks for signs that something other than `prune` deletes outbox rows.

use std::fmt;

use tokio_postgres::GenericClient;

use crate::core::plural::counted;
use crate::error::Result;
use crate::outbox::reading::unreadable;
use crate::outbox::rows::StoredTable;
use crate::postgres::sql_error;

/// A table or partition from which rows were deleted, according to the server's statistics.
pub(crate) struct CountedDeletes {
    pub oid: u32,
    /// The relation's name, quoted for SQL.
    name: String,
    rows: i64,
}

impl fmt::Display for CountedDeletes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "PostgreSQL has counted {} in table {}, although prune has deleted none",
            counted(self.rows, "deleted row"),
            self.name
        )
    }
}

/// Returns the deletes from these tables and their partitions. It is meaningful only where `prune`
/// has deleted nothing. A crash or a failover resets the statistics, so an empty result proves nothing.
pub(crate) async fn unexplained_deletes(
    client: &impl GenericClient,
    tables: &[u32],
) -> Result<Vec<CountedDeletes>> {
    let sql = "SELECT oid, oid::regclass::text, pg_stat_get_tuples_deleted(oid)
               FROM (SELECT t FROM unnest($1::oid[]) t
                     UNION SELECT relid::oid FROM unnest($1::oid[]) t, pg_partition_tree(t::regclass)) tree(oid)
               WHERE pg_stat_get_tuples_deleted(oid) > 0 ORDER BY 2";
    let rows = client.query(sql, &[&tables]).await;
    let rows =
        rows.map_err(|e| sql_error("could not read the statistics of the outbox tables", e))?;
    let deletes = |row: &tokio_postgres::Row| CountedDeletes {
        oid: row.get(0),
        name: row.get(1),
        rows: row.get(2),
    };
    Ok(rows.iter().map(deletes).collect())
}

/// Returns whether the `order` column counts each key's events, so that a missing number is a
/// missing event. That is assumed if fewer than a quarter of the stored events skip a number.
pub(crate) async fn numbers_consecutively(
    client: &impl GenericClient,
    table: &StoredTable,
) -> Result<bool> {
    let [number] = &*table.order else {
        return Ok(false);
    };
    let sql = format!(
        "SELECT count(*) FILTER (WHERE step > 1) * 4 < count(step)
         FROM (SELECT {number}::bigint - lag({number}::bigint) OVER (PARTITION BY {} ORDER BY {number}) AS step FROM {}) steps",
        table.key, table.from
    );
    let row = client.query_one(&sql, &[]).await;
    Ok(row.map_err(unreadable)?.get(0))
}
