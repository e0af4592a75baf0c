//! Builds the query that pairs rows with the previous event number of their key.

use crate::error::Result;
use crate::outbox::{reading::READ_TABLE, rows::StoredTable};
use crate::postgres::Query;
use crate::postgres::xid::long_age;
use crate::state::rows::standing::Standing;

/// Returns a query for the rows that match `condition`. Its columns are `key`, `number`, the
/// predecessor's number `before`, and, if a gap follows the predecessor, whether that [`is_kept`].
pub(super) async fn query(
    client: &impl Query,
    table: &StoredTable,
    number: &str,
    condition: &str,
) -> Result<String> {
    Ok(match has_index(client, table).await? {
        true => by_lookup(table, number, condition),
        false => by_sorting(table, number, condition),
    })
}

/// Sorts only the matching rows, and uses the index where they lack a row's predecessor.
fn by_lookup(table: &StoredTable, number: &str, condition: &str) -> String {
    let StoredTable { from, key, .. } = table;
    // OFFSET 0 keeps the planner from reading the whole table in the order of the index.
    // Of two rows with one number, the one that does not match `condition` comes first.
    format!(
        "SELECT wanted.key, wanted.number, coalesce(found.number, wanted.before) AS before, found.is_kept IS TRUE AS is_kept
         FROM (SELECT *, lag(number) OVER (PARTITION BY key ORDER BY number) AS before
               FROM (SELECT {key} AS key, {number}::bigint AS number FROM {from}
                     WHERE {key} IS NOT NULL AND {number} IS NOT NULL AND ({condition}) OFFSET 0) matching) wanted
         LEFT JOIN LATERAL (
           SELECT {number}::bigint AS number, {} AS is_kept FROM {from}
           WHERE (wanted.before IS NULL OR wanted.number > wanted.before + 1)
             AND {key} = wanted.key AND {number} <= wanted.number
             AND ({number} <> wanted.number OR ({condition}) IS NOT TRUE)
           ORDER BY {number} DESC LIMIT 1) found ON true",
        is_kept(table)
    )
}

/// Sorts the whole table.
fn by_sorting(table: &StoredTable, number: &str, condition: &str) -> String {
    let StoredTable { from, key, .. } = table;
    format!(
        "SELECT * FROM (
           SELECT {key} AS key, {number}::bigint AS number, {condition} AS wanted,
                  lag({number}::bigint) OVER events AS before, lag({}, 1, false) OVER events AS is_kept
           FROM {from} WHERE {key} IS NOT NULL AND {number} IS NOT NULL
           WINDOW events AS (PARTITION BY {key} ORDER BY {number})) all_rows
         WHERE wanted",
        is_kept(table)
    )
}

/// Returns whether the table, or each of its partitions, has a usable B-tree index that begins with
/// the key and the event number. Without one, each lookup would scan the table.
pub(super) async fn has_index(client: &impl Query, table: &StoredTable) -> Result<bool> {
    let [number] = table.order_source.columns() else {
        return Ok(false);
    };
    // The operators of an extension's type, such as citext, are not in the search path. A domain
    // over an enum has none. `indcheckxmin` hides a new index from older snapshots (manual, "pg_index").
    let index_age = long_age("i.xmin");
    let sql = format!("SELECT NOT EXISTS (
                 SELECT FROM pg_class t
                 WHERE t.oid IN (SELECT $1::oid UNION SELECT relid::oid FROM pg_partition_tree($1::oid)) AND t.relkind <> 'p'
                   AND NOT EXISTS (
                     SELECT FROM pg_index i
                     WHERE i.indrelid = t.oid AND i.indisvalid AND i.indpred IS NULL
                       AND (NOT i.indcheckxmin OR {index_age} > age(pg_snapshot_xmin(pg_current_snapshot())::xid))
                       AND 2 = (SELECT count(*) FROM (VALUES (0, $2::text), (1, $3::text)) wanted (place, name)
                                JOIN pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = i.indkey[place]
                                JOIN pg_opclass c ON c.oid = i.indclass[place]
                                JOIN pg_am m ON m.oid = c.opcmethod
                                WHERE a.attname::text = name AND a.attcollation = i.indcollation[place] AND m.amname = 'btree'
                                  AND c.opcdefault AND c.opcnamespace = 'pg_catalog'::regnamespace AND c.opcname <> 'enum_ops')))");
    let key = &table.columns[table.key_at].name;
    client
        .one(READ_TABLE, &sql, &[&table.oid, key, number])
        .await
}

/// Returns the SQL condition that `prune` keeps row `r` although it deletes later ones.
pub(super) fn is_kept(table: &StoredTable) -> String {
    table.standings.any("true", |standing| match standing {
        Standing::Parked
        | Standing::Skipped
        | Standing::PartialDeadLetter
        | Standing::Pollers
        | Standing::NotStreamed
        | Standing::DeadLetter
        | Standing::Bypassed
        | Standing::Disputed => true,
        Standing::Released | Standing::Polled | Standing::Unproven | Standing::Acknowledged => {
            false
        }
    })
}
