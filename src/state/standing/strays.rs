//! Finds the rows that an entry might have named before the setting `id`, or the type of the id or
//! key column, was changed.
//!
//! A *stray* entry has the id and key of no row. Usually the application has deleted its row, and
//! that must not hold up `prune`. So a stray entry casts doubt only with one of two signs:
//!
//! - A row with its key has its id in another column, and is as old as the entry or as the table's
//!   definition, whose change might have rewritten it.
//! - The id or key column was altered or added after the entry, and a change of the definition has
//!   rewritten rows.

use postgres_protocol::escape::escape_identifier;

use crate::config::{TableConfig, qualified};
use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::catalog::event::{EventSql, output};
use crate::state::not_streamed::{Entries, KEY_CHARACTERS};

const WHAT: &str = "compare the unpublished events with the outbox rows";

/// The id of a skipped or quarantined event, its key if that is certain, and the transaction that
/// wrote its entry.
pub(super) type NamedEvent = (String, Option<String>, String);

/// Returns the `xmin` of the newest row that a stray entry might have named. It scans the table if
/// there are entries.
pub(super) async fn newest_in_doubt(
    client: &impl Query,
    table: &TableConfig,
    event: &EventSql,
    withheld: &[NamedEvent],
    not_streamed: Option<&Entries>,
) -> Result<Option<String>> {
    if withheld.is_empty() && not_streamed.is_none() {
        return Ok(None);
    }
    let not_streamed = not_streamed.map(|entries| format!("UNION ALL {}", entries.identities()));
    // A key begins with "=". Each row appears a second time with an empty one, which stands for an unknown key.
    let sql = format!(
        "WITH entries (id, key, age) AS (
           SELECT id, coalesce('=' || left(key, {KEY_CHARACTERS}), ''), age(xid::xid) FROM unnest($1::text[], $2::text[], $3::text[]) w (id, key, xid)
           {not_streamed}),
         definition (name, xid) AS (
           SELECT attname::text, xmin FROM pg_attribute WHERE attrelid = $4
           UNION ALL SELECT NULL, xmin FROM pg_class WHERE oid = $4
           UNION ALL SELECT NULL, xmin FROM pg_index WHERE indrelid = $4),
         stored AS NOT MATERIALIZED (
           SELECT r.xmin AS xid, {id} AS id, unnest(ARRAY['', '=' || left({key}, {KEY_CHARACTERS})]) AS key, ARRAY[{others}]::text[] AS others
           FROM {name} r),
         strays AS MATERIALIZED (
           SELECT id, key, min(age) AS newest, max(age) AS oldest
           FROM entries JOIN (SELECT id, key FROM entries EXCEPT SELECT id, key FROM stored) s USING (id, key) GROUP BY 1, 2)
         SELECT xid::text FROM (
           SELECT xid FROM (SELECT xid, key, unnest(others) AS id FROM stored) o JOIN strays USING (id, key)
           WHERE EXISTS (SELECT FROM strays) AND age(xid) >= least(newest, (SELECT min(age(xid)) FROM definition))
           UNION ALL
           SELECT r.xmin FROM {name} r
           WHERE EXISTS (SELECT FROM strays, definition WHERE oldest > age(xid) AND (name = $5 OR name = $6 AND key <> ''))
             AND r.xmin = ANY (ARRAY(SELECT xid FROM definition))) doubted
         ORDER BY age(xid) LIMIT 1",
        not_streamed = not_streamed.unwrap_or_default(),
        id = output(&event.id),
        key = output(&event.key),
        others = other_id_columns(client, table, event).await?,
        name = qualified(table),
    );
    let (ids, keys, xids): (Vec<_>, Vec<_>, Vec<_>) = withheld.iter().cloned().collect();
    // The statistics can predate the entries, and a nested loop would then take quadratic time.
    let settings = "SET enable_nestloop = off; SET jit = off";
    client.script(WHAT, settings).await?;
    let names = (&event.id_name, &event.key_name);
    let newest = client
        .optional(
            WHAT,
            &sql,
            &[&ids, &keys, &xids, &event.table, names.0, names.1],
        )
        .await;
    let reset = client
        .script(WHAT, "RESET enable_nestloop; RESET jit")
        .await;
    newest.and_then(|newest| reset.map(|()| newest))
}

/// Returns the values of the columns that could have been the id, as a list of SQL expressions.
async fn other_id_columns(
    client: &impl Query,
    table: &TableConfig,
    event: &EventSql,
) -> Result<String> {
    let sql = "SELECT attname::text FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
               WHERE attrelid = $1 AND attnum > 0 AND (typcategory IN ('N', 'S') OR 'uuid'::regtype IN (t.oid, typbasetype))";
    let mut names: Vec<String> = client.rows(WHAT, sql, &[&event.table]).await?;
    names.retain(|name| {
        *name != event.id_name && *name != event.key_name && !table.payload.0.contains(name)
    });
    let value = |name: &String| output(&format!("r.{}", escape_identifier(name)));
    Ok(Vec::from_iter(names.iter().map(value)).join(", "))
}
