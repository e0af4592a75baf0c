//! Remembers which existing rows of a table `init` has published, until the table is streamed.
//!
//! The digests of the rows are kept in `outbox_tailer.not_streamed`, under names that no slot can
//! have (see [`crate::state::quarantine::staging_name`]), so no other query sees them.
//!
//! | column `slot` | column `event_id` | meaning |
//! |---|---|---|
//! | `SLOT/published` | the digest | the row is in Kafka, or is quarantined |
//! | `SLOT/sending` | `BATCH:NUMBER:DIGEST` | the row is in a Kafka transaction whose outcome is not recorded yet |
//!
//! The slot's newest `publish-existing` audit record has the [`Destination`] of these rows.

use postgres_protocol::escape::escape_literal;
use tokio_postgres::GenericClient;
use tokio_postgres::types::Json;

use crate::error::{Error, Result};
use crate::kafka::offsets::checks::Destination;
use crate::postgres::sql_error;

fn failed(e: tokio_postgres::Error) -> Error {
    sql_error(
        "could not track the published rows in outbox_tailer.not_streamed",
        e,
    )
}

/// Returns an SQL condition that a row is not recorded as published, or `None` if no row of the
/// table is. `digest` is an SQL expression.
pub(crate) async fn is_unpublished(
    client: &impl GenericClient,
    slot: &str,
    table: u32,
    digest: &str,
) -> Result<Option<String>> {
    let exists = "SELECT to_regclass('outbox_tailer.not_streamed') IS NOT NULL";
    let exists: bool = client.query_one(exists, &[]).await.map_err(failed)?.get(0);
    if !exists {
        return Ok(None);
    }
    let rows = format!(
        "SELECT FROM outbox_tailer.not_streamed n WHERE n.slot = {} AND n.table_oid = {table}::oid",
        escape_literal(&format!("{slot}/published"))
    );
    let any = client
        .query_one(&format!("SELECT EXISTS ({rows})"), &[])
        .await;
    let any: bool = any.map_err(failed)?.get(0);
    // OFFSET keeps this an index lookup for each row, although the statistics predate these rows.
    Ok(any.then(|| format!("NOT EXISTS ({rows} AND n.event_id = {digest} OFFSET 0)")))
}

/// Returns where the slot's recorded rows were published. It is empty if there are none.
pub(crate) async fn destination(client: &impl GenericClient, slot: &str) -> Result<Destination> {
    let sql =
        "SELECT detail FROM outbox_tailer.audit WHERE slot = $1 AND action = 'publish-existing'
                 AND EXISTS (SELECT FROM outbox_tailer.not_streamed WHERE slot = $1 || '/published')
               ORDER BY id DESC LIMIT 1";
    let found = client.query_opt(sql, &[&slot]).await.map_err(failed)?;
    let found = found.map(|row| row.try_get(0)).transpose();
    Ok(found
        .map_err(failed)?
        .map(|Json(to)| to)
        .unwrap_or_default())
}

/// Records rows as published to `destination`, and ends the batch that was being sent.
pub(crate) async fn record(
    client: &impl GenericClient,
    slot: &str,
    tables: &[u32],
    digests: &[&str],
    destination: &Destination,
) -> Result<()> {
    let sql = "WITH ended AS (DELETE FROM outbox_tailer.not_streamed WHERE slot = $1::text || '/sending'),
               noted AS (INSERT INTO outbox_tailer.audit (slot, action, detail)
                         SELECT $1::text, 'publish-existing', $4::jsonb WHERE cardinality($2::oid[]) > 0)
               INSERT INTO outbox_tailer.not_streamed (slot, table_oid, event_id)
               SELECT $1::text || '/published', r.* FROM unnest($2::oid[], $3::text[]) r ON CONFLICT DO NOTHING";
    let recorded = client
        .execute(sql, &[&slot, &tables, &digests, &Json(destination)])
        .await;
    recorded.map(drop).map_err(failed)
}

/// Records the rows of a batch, numbered from 1, before they are sent in Kafka transactions.
pub(crate) async fn begin_batch(
    client: &impl GenericClient,
    slot: &str,
    batch: &str,
    tables: &[u32],
    digests: &[&str],
) -> Result<()> {
    let sql = "INSERT INTO outbox_tailer.not_streamed (slot, table_oid, event_id)
               SELECT $1::text || '/sending', r.oid, concat_ws(':', $2::text, r.number, r.digest)
               FROM unnest($3::oid[], $4::text[]) WITH ORDINALITY r (oid, digest, number)";
    let begun = client
        .execute(sql, &[&slot, &batch, &tables, &digests])
        .await;
    begun.map(drop).map_err(failed)
}

/// A row of a batch that an interrupted `init` was sending.
pub(crate) struct SentRow {
    pub batch: String,
    pub number: u64,
    pub table: u32,
    pub digest: String,
}

/// Returns the rows of the batch that has not ended, if there is one.
pub(crate) async fn unfinished_batch(
    client: &impl GenericClient,
    slot: &str,
) -> Result<Vec<SentRow>> {
    let sql = "SELECT split_part(event_id, ':', 1), split_part(event_id, ':', 2)::bigint, table_oid::oid, split_part(event_id, ':', 3)
               FROM outbox_tailer.not_streamed WHERE slot = $1::text || '/sending'";
    let rows = client.query(sql, &[&slot]).await.map_err(failed)?;
    let sent = |row: &tokio_postgres::Row| SentRow {
        batch: row.get(0),
        number: row.get::<_, i64>(1).unsigned_abs(),
        table: row.get(2),
        digest: row.get(3),
    };
    Ok(rows.iter().map(sent).collect())
}

/// Forgets the rows of the tables that the slot now streams, and of dropped tables.
pub(crate) async fn forget_finished(client: &impl GenericClient, slot: &str) -> Result<()> {
    // An `init` that has nothing to do also works with the worker's role.
    let may = "SELECT has_table_privilege('outbox_tailer.not_streamed', 'DELETE')";
    let may: bool = client.query_one(may, &[]).await.map_err(failed)?.get(0);
    if !may {
        return Ok(());
    }
    let sql = "DELETE FROM outbox_tailer.not_streamed n
               WHERE n.slot IN ($1::text || '/published', $1::text || '/sending')
                 AND (n.table_oid IN (SELECT (t.value->>'oid')::oid FROM outbox_tailer.position p, jsonb_each(p.descriptor->'tables') t
                                      WHERE p.slot = $1::text)
                      OR NOT EXISTS (SELECT FROM pg_class c WHERE c.oid = n.table_oid))";
    client
        .execute(sql, &[&slot])
        .await
        .map(drop)
        .map_err(failed)
}

/// Forgets all rows of a slot, so that they are published again.
pub(crate) async fn forget_all(client: &impl GenericClient, slot: &str) -> Result<()> {
    client
        .batch_execute(&delete_sql(slot))
        .await
        .map_err(failed)
}

/// Returns the statement that forgets all rows of a slot.
pub(crate) fn delete_sql(slot: &str) -> String {
    format!(
        "DELETE FROM outbox_tailer.not_streamed WHERE slot IN ({}, {})",
        escape_literal(&format!("{slot}/published")),
        escape_literal(&format!("{slot}/sending"))
    )
}
