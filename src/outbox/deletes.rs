//! Looks for signs that something other than `prune` deletes outbox rows.

use std::fmt;

use crate::core::plural::counted;
use crate::error::Result;
use crate::outbox::reading::READ_TABLE;
use crate::outbox::rows::StoredTable;
use crate::postgres::{Query, apply, from_row};

/// A table or partition from which rows were deleted, according to the server's statistics.
#[apply(from_row)]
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
    client: &impl Query,
    tables: &[u32],
) -> Result<Vec<CountedDeletes>> {
    let sql = "SELECT oid, oid::regclass::text AS name, pg_stat_get_tuples_deleted(oid) AS rows
               FROM (SELECT t FROM unnest($1::oid[]) t
                     UNION SELECT relid::oid FROM unnest($1::oid[]) t, pg_partition_tree(t::regclass)) tree(oid)
               WHERE pg_stat_get_tuples_deleted(oid) > 0 ORDER BY 2";
    client
        .rows("read the statistics of the outbox tables", sql, &[&tables])
        .await
}

/// Returns whether the `order` column counts each key's events, so that a missing number is a
/// missing event. That is assumed if fewer than a quarter of the stored events skip a number.
pub(crate) async fn numbers_consecutively(
    client: &impl Query,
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
    client.one(READ_TABLE, &sql, &[]).await
}
