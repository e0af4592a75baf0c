//! Table `outbox_tailer.released_row`: the entries of `not_streamed` that an operator has released. Their
//! rows are not owed and need no record, and only a plain `backfill` publishes them.
//!
//! An entry of `not_streamed` keeps every row that it might name. A released one lets `prune` delete rows without
//! proof, so it covers only those that it certainly names: a row with its id that has its content, or that is older
//! than its date. The date of a copy does not count. Any other row needs its own proof.
//!
//! Pruning deletes an entry together with its row. The entry of a row that something else deletes stays.

use tokio_postgres::Transaction;

use super::{of_slots, values};
use crate::error::Result;
use crate::postgres::catalog::event::EventSql;
use crate::postgres::xid::is_older;
use crate::postgres::{Query, SqlResult};
use crate::state::dating;

/// The columns that a moved entry gets. The defaults of the others make it an original.
const COLUMNS: &str = "slot, table_oid, event_id, event_key, content, dated_xid, dated_exactly";

/// The released entries of one outbox table.
pub(crate) struct ReleasedRows {
    /// The FROM and WHERE clauses for the entries `n` that cover row `r`.
    covering: String,
    /// Those of them that can be deleted with the row.
    own: String,
}

impl ReleasedRows {
    /// Returns `None` if none of the slots has an entry for the table, not even an unreleased one, which
    /// could be released before the caller's next snapshot.
    ///
    /// `replaced` is a table whose name this one has taken. Its entries cover the copies of their rows.
    pub(crate) async fn read(
        client: &impl Query,
        slots: &[&str],
        event: &EventSql,
        replaced: Option<u32>,
    ) -> Result<Option<Self>> {
        let table = event.table;
        let replaced = replaced.map_or(String::new(), |oid| format!(", {oid}::oid"));
        let of_table = format!(
            "{} AND n.table_oid::oid IN ({table}::oid{replaced})",
            of_slots(slots)
        );
        let all = format!("FROM outbox_tailer.released_row n WHERE {of_table}");
        let sql = format!(
            "SELECT EXISTS (SELECT {all}) OR EXISTS (SELECT FROM outbox_tailer.not_streamed n WHERE {of_table})"
        );
        let what = "read the never streamed and the released rows";
        if !client.one::<bool>(what, &sql, &[]).await? {
            return Ok(None);
        }
        let [id, key, content] = values(event);
        let existed = is_older("r", format!("{} + 1", dating::exact("n")));
        let covering = format!(
            "{all} AND n.event_id = {id}
             AND (n.content = {content} OR (n.content = 0 AND {}) OR (n.table_oid = {table}::oid AND {existed}))",
            event.has_random_id()
        );
        if event.is_id_unique {
            let own = covering.clone();
            return Ok(Some(ReleasedRows { covering, own }));
        }
        let covering = format!("{covering} AND n.event_key = ANY (ARRAY['', {key}])");
        // An entry with other content is that of another row with this id and key.
        let own = format!("{covering} AND n.content IN (0, {content})");
        Ok(Some(ReleasedRows { covering, own }))
    }

    /// Returns the SQL condition, never NULL, that row `r` is released.
    pub(crate) fn covers(&self) -> String {
        // For EXISTS, the planner might read all entries once for each range of pages.
        format!("((SELECT count(*) {}) > 0)", self.covering)
    }

    /// Returns an SQL expression for the entries that end with row `r`, as [`delete`] takes them.
    pub(crate) fn of_row(&self) -> String {
        format!("ARRAY(SELECT n.ctid::text {})", self.own)
    }

    /// Returns the statement that deletes the entries of all rows `r` of the FROM item `from`.
    pub(crate) fn delete_for_rows_sql(&self, from: &str) -> String {
        format!(
            "DELETE FROM outbox_tailer.released_row
             WHERE ctid = ANY (ARRAY(SELECT place FROM {from}, LATERAL (SELECT n.ctid {}) e (place)))",
            self.own
        )
    }
}

/// Deletes the entries that [`ReleasedRows::of_row`] has returned in this transaction.
pub(crate) async fn delete(transaction: &Transaction<'_>, entries: &[String]) -> SqlResult<()> {
    if !entries.is_empty() {
        let sql = "DELETE FROM outbox_tailer.released_row WHERE ctid = ANY ($1::text[]::tid[])";
        transaction.execute(sql, &[&entries]).await?;
    }
    Ok(())
}

/// Returns the list with which a DELETE of entries `n` returns what [`insert_sql`] reads.
pub(in crate::state) fn returning_sql() -> String {
    format!(
        "slot, table_oid, event_id, event_key, content, dated_xid, {} IS NOT NULL AS dated_exactly",
        dating::exact("n")
    )
}

/// Returns the statement that stores the entries of `relation` as released. Each keeps its date.
pub(in crate::state) fn insert_sql(relation: &str) -> String {
    format!(
        "INSERT INTO outbox_tailer.released_row ({COLUMNS}) SELECT {COLUMNS} FROM {relation}
         ORDER BY table_oid, event_id ON CONFLICT DO NOTHING"
    )
}

/// Gives the entries of a replaced table to the one that has taken its name. That one can have older rows of its
/// own, so only their content counts from now on.
pub(crate) async fn move_to_table(
    client: &impl Query,
    slot: &str,
    replaced: u32,
    table: u32,
) -> Result<()> {
    let sql = format!(
        "WITH moved AS (
           DELETE FROM outbox_tailer.released_row WHERE slot = $1 AND table_oid = $2::oid
           RETURNING slot, $3::oid AS table_oid, event_id, event_key, content, dated_xid, false AS dated_exactly)
         {}",
        insert_sql("moved")
    );
    let what = "move the released rows to their new table";
    client.write(what, &sql, &[&slot, &replaced, &table]).await
}

/// Gives a copy of the entries for a table to the slot that continues a part of the stream of `origin`.
pub(in crate::state) async fn copy_to_slot(
    client: &impl Query,
    origin: &str,
    slot: &str,
    table: u32,
) -> Result<()> {
    let sql = insert_sql(&format!(
        "(SELECT $2::text AS slot, table_oid, event_id, event_key, content, dated_xid, dated_exactly
          FROM (SELECT {} FROM outbox_tailer.released_row n WHERE slot = $1 AND table_oid = $3::oid) entries) copied",
        returning_sql()
    ));
    let what = "carry over the released rows";
    client.write(what, &sql, &[&origin, &slot, &table]).await
}
