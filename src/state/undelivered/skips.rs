//! Table `outbox_tailer.skip`: the events that an operator has decided not to publish.
//!
//! Each row has the id of its audit record, which dates it. No row is ever deleted, because `repair` would then
//! publish the event.

use std::collections::BTreeSet;

use serde_json::json;

use super::unverified::{UnverifiedEvent, UnverifiedFilter};
use crate::core::EventPosition;
use crate::error::Result;
use crate::postgres::Query;
use crate::state::audit::{self, RemoveTableDetail, SkipDetail, with_keys};

const READ: &str = "read the skipped events";

/// Skips events, and writes an audit record for each.
pub(crate) async fn record(client: &impl Query, slot: &str, skips: &[SkipDetail]) -> Result<()> {
    let records = audit::insert_selected_sql::<SkipDetail>("$1::text", "unnest($2::jsonb[])");
    let details = Vec::from_iter(skips.iter().map(|detail| json!(detail)));
    client
        .write("record the skip", &insert_sql(&records), &[&slot, &details])
        .await
}

/// Returns the statement that runs `records`, an INSERT of audit records, and skips their events.
pub(in crate::state) fn insert_sql(records: &str) -> String {
    with_keys!(SkipDetail { table, event_id, key, commit_lsn, ordinal, reason } =>
        "WITH recorded AS ({records} RETURNING id, slot, detail)
         INSERT INTO outbox_tailer.skip (id, slot, table_name, event_id, key, commit_lsn, ordinal, covers_all_rows)
         SELECT id, slot, detail->>'{table}', detail->>'{event_id}', detail->>'{key}', nullif(detail->>'{commit_lsn}', '0/0')::pg_lsn,
                (detail->>'{ordinal}')::bigint, detail->>'{reason}' IS NOT DISTINCT FROM '{by_recover}'
         FROM recorded",
        by_recover = SkipDetail::BY_RECOVER
    )
}

/// Returns the WAL position and the id of each event that an operator has skipped.
pub(crate) async fn read(
    client: &impl Query,
    slot: &str,
) -> Result<BTreeSet<(EventPosition, String)>> {
    let sql = "SELECT coalesce(commit_lsn, '0/0'), ordinal, event_id FROM outbox_tailer.skip WHERE slot = $1";
    let rows = client.rows(READ, sql, &[&slot]).await?;
    let skip = |(commit_lsn, ordinal, id)| {
        let ordinal = i64::unsigned_abs(ordinal);
        (
            EventPosition {
                commit_lsn,
                ordinal,
            },
            id,
        )
    };
    Ok(rows.into_iter().map(skip).collect())
}

/// Returns an SQL condition that an event was skipped. `slot` and `id` are SQL expressions.
pub(crate) fn is_skipped(slot: &str, id: &str) -> String {
    format!(
        "EXISTS (SELECT FROM outbox_tailer.skip s WHERE s.slot = {slot} AND s.event_id = format('%s', {id}))"
    )
}

/// Returns an SQL condition that `init` has removed the table of skip `s` from the slot since.
pub(in crate::state) fn is_table_removed() -> String {
    with_keys!(RemoveTableDetail { table } =>
        "EXISTS (SELECT FROM outbox_tailer.audit removal
                 WHERE removal.slot = s.slot AND removal.action = 'remove-table' AND removal.detail->>'{table}' = s.table_name AND removal.id > s.id)"
    )
}

/// Marks skips as undone, so that their events count as published. `rows` is a query for the
/// id and the key of every row with one of those ids, and whether it was published.
pub(crate) async fn undo(client: &impl Query, slot: &str, table: &str, rows: &str) -> Result<()> {
    // A skip that has the key of no row might name any of them.
    let sql = format!(
        "WITH rows (id, key, is_published) AS ({rows})
         UPDATE outbox_tailer.skip s SET undone_at = now()
         WHERE slot = $1 AND table_name = $2 AND undone_at IS NULL
           AND (SELECT coalesce(bool_and(is_published) FILTER (WHERE rows.key = s.key), bool_and(is_published))
                FROM rows WHERE rows.id = s.event_id)"
    );
    client
        .write("record that the skip was undone", &sql, &[&slot, &table])
        .await
}

/// Works like [`UnverifiedFilter::select`] for the skips that keep a row. A released one is still a skip.
pub(crate) async fn select(
    client: &impl Query,
    slot: &str,
    filter: &UnverifiedFilter<'_>,
    limit: u32,
    release: bool,
) -> Result<(u64, Vec<UnverifiedEvent>)> {
    let (verb, returning) = match release {
        true => (
            "UPDATE outbox_tailer.skip s SET released_at = now()",
            "RETURNING *",
        ),
        false => ("SELECT * FROM outbox_tailer.skip s", ""),
    };
    // An event can be skipped twice.
    let sql = format!(
        r#"WITH selected AS (
             {verb} WHERE slot = $1 AND undone_at IS NULL AND released_at IS NULL
               AND coalesce(table_name = $2, true) AND (cardinality($3::text[]) = 0 OR event_id = ANY ($3))
               AND (NOT {} OR (SELECT descriptor->'tables' FROM outbox_tailer.position WHERE slot = $1) ? table_name) {returning})
           SELECT count(*) OVER (), 0::oid AS table_oid, table_name AS "table", event_id AS id, coalesce(key, '') AS key,
                  'accounted_for' AS verdict, 'skipped' AS reason
           FROM selected GROUP BY table_name, event_id, selected.key, commit_lsn, ordinal ORDER BY min(selected.id)"#,
        is_table_removed()
    );
    let table = filter.table.map(|(_, name)| name);
    UnverifiedEvent::first(client, &sql, &[&slot, &table, &filter.ids], limit).await
}
