//! Notes the 64-bit ids of the transactions that wrote the catalog rows of the outbox tables, and the
//! primary keys of the worker's own tables. Catalog rows have no time.
//!
//! A note is `<32 bits>/<64 bits>/<its own writer>`, and lasts while one of those rows has that `xmin`.
//! In a logical copy, the note has another `xmin` than it says, and does not count.
//! There can be thousands of partitions, so only their [`rewriters_sql`] are noted.

use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::xid::{FullXid, full_xid};
use crate::state::notes::NoteKind;

/// The condition that a note is not a copy.
const IS_OWN: &str = "split_part(slot, '/', 5) = xmin::text";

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

/// A query for the OIDs of the tables of slot `$2`.
const TABLES_SQL: &str = "
SELECT (t.value->>'oid')::oid FROM outbox_tailer.position p, jsonb_each(p.descriptor->'tables') t WHERE p.slot = $2";

/// A query for the `xmin` of the catalog rows of the `tables` themselves, and of the primary keys.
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
WHERE contype = 'p' AND conrelid IN ('outbox_tailer.position'::regclass, 'outbox_tailer.watermark'::regclass)";

/// Adds the notes that are missing, and deletes those that are copies or no longer needed. It must
/// run at least once in 2^32 transactions.
pub(crate) async fn note(client: &impl Query, slot: &str) -> Result<()> {
    let sql = format!(
        "WITH tables (oid) AS ({TABLES_SQL}),
         writers (xid) AS ({WRITERS_SQL} UNION SELECT xid::text FROM ({rewriters}) rewriters),
         kept AS (
           SELECT slot, split_part(slot, '/', 3) AS xid FROM outbox_tailer.watermark
           WHERE starts_with(slot, $1) AND {IS_OWN} AND split_part(slot, '/', 3) IN (SELECT xid FROM writers)),
         deleted AS (
           DELETE FROM outbox_tailer.watermark WHERE starts_with(slot, $1) AND slot NOT IN (SELECT slot FROM kept))
         INSERT INTO outbox_tailer.watermark (slot, lsn, snapshot, taken_at)
         SELECT $1 || concat_ws('/', xid, {}, pg_current_xact_id()::xid), '0/0', '1:1:', 'epoch'
         FROM writers WHERE xid NOT IN (SELECT xid FROM kept) ON CONFLICT DO NOTHING",
        full_xid("xid"),
        rewriters = rewriters_sql(TREE_SQL)
    );
    let kind = NoteKind::Catalog;
    client
        .write(&kind.what("record"), &sql, &[&kind.prefix(slot), &slot])
        .await
}

/// Returns the noted transactions.
pub(super) async fn read(client: &impl Query, slot: &str) -> Result<Vec<FullXid>> {
    let sql = format!(
        "SELECT split_part(slot, '/', 4)::bigint FROM outbox_tailer.watermark WHERE starts_with(slot, $1) AND {IS_OWN}"
    );
    let kind = NoteKind::Catalog;
    client
        .rows(&kind.what("read"), &sql, &[&kind.prefix(slot)])
        .await
}
