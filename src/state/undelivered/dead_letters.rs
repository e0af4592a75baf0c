//! Counts the entries of dead letters, and reads and deletes them for a backfill that publishes their
//! events.

use crate::error::Result;
use crate::postgres::{Query, apply, from_row};
use crate::state::privileges::{self, DELETE_DEAD_LETTERS};

/// A dead letter as `outbox_tailer.set_aside` records it.
#[apply(from_row)]
pub(crate) struct DeadLetterEntry {
    pub row_id: i64,
    pub event_id: String,
    /// A NULL key is empty.
    pub key: Vec<u8>,
    /// Whether the entry has a copy of the row, because the dead letter lacks the value.
    pub is_kept: bool,
}

/// Counts the slot's dead letters that were not released.
pub(crate) async fn count(client: &impl Query, slot: &str) -> Result<u64> {
    let sql =
        "SELECT count(*) FROM outbox_tailer.set_aside WHERE slot = $1 AND way = 'dead_letter'";
    let count = client.one("count the dead letters", sql, &[&slot]).await?;
    Ok(i64::unsigned_abs(count))
}

/// Returns the entries of one table that have one of these event ids.
pub(crate) async fn read(
    client: &impl Query,
    slot: &str,
    table: u32,
    ids: &[&str],
) -> Result<Vec<DeadLetterEntry>> {
    let sql = "SELECT id AS row_id, event_id, coalesce(key, '') AS key, has_copy AS is_kept FROM outbox_tailer.set_aside
               WHERE slot = $1 AND way = 'dead_letter' AND table_oid::oid = $2 AND event_id = ANY ($3)";
    client
        .rows("read the dead letters", sql, &[&slot, &table, &ids])
        .await
}

/// Fails with a usage error if the role may not call [`delete`]. No other backfill needs that privilege.
pub(crate) async fn require_delete_privilege(client: &impl Query) -> Result<()> {
    privileges::require(
        client,
        &[&DELETE_DEAD_LETTERS],
        "use --include-dead-letters",
    )
    .await
}

/// Deletes entries together with their kept copies.
pub(crate) async fn delete(client: &impl Query, row_ids: &[i64]) -> Result<()> {
    let sql = "DELETE FROM outbox_tailer.set_aside WHERE id = ANY ($1)";
    let what = "release the published dead letters";
    client.write(what, sql, &[&row_ids]).await
}
