//! Table `outbox_tailer.catalog_writer`: the 64-bit ids of the transactions that wrote the catalog rows of the
//! outbox tables, and the primary key of the position table.
//!
//! An id stays while one of those rows has its bits as its `xmin`. There can be thousands of partitions, so only
//! their [`rewriters_sql`] are stored.

use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::xid::{CYCLE, FullXid, full_xid};
use crate::state::dating::is_copy;

pub(super) const READ: &str = "read the age of the catalog rows";

/// Returns a query for the transactions `xid` that can have rewritten some relations. `relations` is a
/// query for their OIDs.
pub(crate) fn rewriters_sql(relations: &str) -> String {
    // The row of a system column keeps the id of the transaction that created the relation. A rewrite
    // creates a new TOAST table, whose columns outlast later changes to the other rows.
    format!(
        "SELECT writer.xid FROM pg_class c
         JOIN pg_attribute created ON created.attrelid = c.oid AND created.attnum = -1
         LEFT JOIN pg_attribute toast ON toast.attrelid = c.reltoastrelid AND toast.attnum = -1,
         LATERAL (VALUES (c.xmin), (toast.xmin)) AS writer (xid)
         WHERE c.oid IN ({relations}) AND NOT writer.xid = created.xmin"
    )
}

/// A query for the OIDs of the `tables` and their partitions. `pg_partition_tree` would wait for their locks.
const TREE_SQL: &str = "
WITH RECURSIVE tree (oid) AS (SELECT oid FROM tables UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = tree.oid)
SELECT oid FROM tree";

/// A query for the OIDs of the tables of slot `$1`.
const TABLES_SQL: &str = "
SELECT (t.value->>'oid')::oid FROM outbox_tailer.position p, jsonb_each(p.descriptor->'tables') t WHERE p.slot = $1";

/// A query for the `xmin` of the catalog rows of the `tables` themselves, and of the primary key.
const WRITERS_SQL: &str = "
SELECT writer.xmin::text
FROM tables t, LATERAL (
  SELECT oid, xmin, reltype, reltoastrelid FROM pg_class WHERE oid = t.oid) c, LATERAL (
  SELECT c.xmin
  UNION ALL SELECT xmin FROM pg_attribute WHERE attrelid IN (c.oid, c.reltoastrelid)
  UNION ALL SELECT xmin FROM pg_type WHERE oid = c.reltype
  UNION ALL SELECT xmin FROM pg_index WHERE indrelid = c.oid
  UNION ALL SELECT xmin FROM pg_publication_rel WHERE prrelid = c.oid) writer
UNION
SELECT xmin::text FROM pg_constraint
WHERE contype = 'p' AND conrelid = 'outbox_tailer.position'::regclass";

/// Adds the ids that are missing, and deletes those that are copies or no longer needed. It must run at
/// least once in 2^32 transactions.
pub(crate) async fn record(client: &impl Query, slot: &str) -> Result<()> {
    // The count makes the DELETE run before the INSERT, which can have the id of a deleted copy.
    let sql = format!(
        "WITH tables (oid) AS ({TABLES_SQL}),
         writers (bits) AS (SELECT xid::bigint FROM ({WRITERS_SQL} UNION SELECT xid::text FROM ({rewriters}) rewriters) found (xid)),
         kept AS (
           SELECT xid FROM outbox_tailer.catalog_writer c WHERE slot = $1 AND NOT {is_copy} AND xid % {CYCLE} IN (TABLE writers)),
         deleted AS (DELETE FROM outbox_tailer.catalog_writer WHERE slot = $1 AND xid NOT IN (TABLE kept) RETURNING 1)
         INSERT INTO outbox_tailer.catalog_writer (slot, xid)
         SELECT $1, {widened} FROM writers WHERE bits NOT IN (SELECT xid % {CYCLE} FROM kept) AND (SELECT count(*) FROM deleted) >= 0
         ON CONFLICT DO NOTHING",
        rewriters = rewriters_sql(TREE_SQL),
        is_copy = is_copy("c"),
        widened = full_xid("bits"),
    );
    let what = "record the age of the catalog rows";
    client.write(what, &sql, &[&slot]).await
}

/// Returns the transactions that the workers of all slots have stored.
pub(super) async fn read(client: &impl Query) -> Result<Vec<FullXid>> {
    let sql = format!(
        "SELECT xid FROM outbox_tailer.catalog_writer c WHERE NOT {}",
        is_copy("c")
    );
    client.rows(READ, &sql, &[]).await
}
