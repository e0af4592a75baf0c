//! Limits a query to some pages from all parts of a table.

use crate::config::{TableConfig, qualified};
use crate::error::Result;
use crate::postgres::Query;

/// Returns the TABLESAMPLE clause for about `pages` pages of a table and its partitions. It is empty
/// if they have no more than that. One clause selects the same pages each time.
pub(crate) async fn clause(client: &impl Query, table: &TableConfig, pages: i64) -> Result<String> {
    let sql = "SELECT coalesce(sum(pg_relation_size(relid)), 0)::bigint / current_setting('block_size')::bigint
               FROM (SELECT $1::text::regclass UNION SELECT relid FROM pg_partition_tree($1::text::regclass)) tree (relid)";
    let what = "read the size of the outbox table";
    let all: i64 = client.one(what, sql, &[&qualified(table)]).await?;
    if all <= pages {
        return Ok(String::new());
    }
    let percent = 100.0 * pages as f64 / all as f64;
    Ok(format!("TABLESAMPLE SYSTEM ({percent}) REPEATABLE (0)"))
}
