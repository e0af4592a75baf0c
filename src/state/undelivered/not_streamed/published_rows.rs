//! Remembers which existing rows of a table `init` has published, until the table is streamed.
//!
//! The digests of the rows are kept in `outbox_tailer.not_streamed`, under names that no slot can
//! have (see [`crate::state::undelivered::quarantine::staging_name`]), so no other query sees them.
//!
//! | column `slot` | column `event_id` | meaning |
//! |---|---|---|
//! | `SLOT/published` | the digest | the row is in Kafka, or is quarantined |
//! | `SLOT/sending` | `BATCH:NUMBER:DIGEST` | the row is in a Kafka transaction whose outcome is not recorded yet |
//!
//! The slot's newest `publish-existing` audit record has the [`Destination`] of these rows.

use postgres_protocol::escape::escape_literal;
use tokio_postgres::types::Json;

use crate::error::Result;
use crate::kafka::reading::offsets::checks::Destination;
use crate::postgres::{Query, apply, from_row};
use crate::state::audit::{self, PublishExistingDetail};
use crate::state::schema;

const TRACK: &str = "track the published rows in outbox_tailer.not_streamed";

/// Returns an SQL condition that a row is not recorded as published, or `None` if no row of the
/// table is. `digest` is an SQL expression.
pub(crate) async fn is_unpublished(
    client: &impl Query,
    slot: &str,
    table: u32,
    digest: &str,
) -> Result<Option<String>> {
    if !schema::exists(client).await? {
        return Ok(None);
    }
    let rows = format!(
        "SELECT FROM outbox_tailer.not_streamed n WHERE n.slot = {} AND n.table_oid = {table}::oid",
        escape_literal(&format!("{slot}/published"))
    );
    let any: bool = client
        .one(TRACK, &format!("SELECT EXISTS ({rows})"), &[])
        .await?;
    // OFFSET keeps this an index lookup for each row, although the statistics predate these rows.
    Ok(any.then(|| format!("NOT EXISTS ({rows} AND n.event_id = {digest} OFFSET 0)")))
}

/// Returns where the slot's recorded rows were published. It is empty if there are none.
pub(crate) async fn destination(client: &impl Query, slot: &str) -> Result<Destination> {
    let sql = audit::last_sql(
        "detail",
        "action = 'publish-existing' AND EXISTS (SELECT FROM outbox_tailer.not_streamed WHERE slot = $1 || '/published')",
    );
    let found = client.optional(TRACK, &sql, &[&slot]).await?;
    Ok(found
        .map(|Json(PublishExistingDetail { destination })| destination)
        .unwrap_or_default())
}

/// Records rows as published to `destination`, and ends the batch that was being sent.
pub(crate) async fn record(
    client: &impl Query,
    slot: &str,
    tables: &[u32],
    digests: &[&str],
    destination: &Destination,
) -> Result<()> {
    let noted = audit::insert_selected_sql::<PublishExistingDetail>("$1::text", "$4::jsonb");
    let sql = format!(
        "WITH ended AS (DELETE FROM outbox_tailer.not_streamed WHERE slot = $1::text || '/sending'),
         noted AS ({noted} WHERE cardinality($2::oid[]) > 0)
         INSERT INTO outbox_tailer.not_streamed (slot, table_oid, event_id)
         SELECT $1::text || '/published', r.* FROM unnest($2::oid[], $3::text[]) r ON CONFLICT DO NOTHING"
    );
    let detail = PublishExistingDetail {
        destination: destination.clone(),
    };
    client
        .write(TRACK, &sql, &[&slot, &tables, &digests, &Json(detail)])
        .await
}

/// Records the rows of a batch, numbered from 1, before they are sent in Kafka transactions.
pub(crate) async fn begin_batch(
    client: &impl Query,
    slot: &str,
    batch: &str,
    tables: &[u32],
    digests: &[&str],
) -> Result<()> {
    let sql = "INSERT INTO outbox_tailer.not_streamed (slot, table_oid, event_id)
               SELECT $1::text || '/sending', r.oid, concat_ws(':', $2::text, r.number, r.digest)
               FROM unnest($3::oid[], $4::text[]) WITH ORDINALITY r (oid, digest, number)";
    client
        .write(TRACK, sql, &[&slot, &batch, &tables, &digests])
        .await
}

/// A row of a batch that an interrupted `init` was sending.
#[apply(from_row)]
pub(crate) struct SentRow {
    pub batch: String,
    pub number: i64,
    pub table: u32,
    pub digest: String,
}

/// Returns the rows of the batch that has not ended, if there is one.
pub(crate) async fn unfinished_batch(client: &impl Query, slot: &str) -> Result<Vec<SentRow>> {
    let sql = "SELECT split_part(event_id, ':', 1) AS batch, split_part(event_id, ':', 2)::bigint AS number,
                      table_oid::oid AS \"table\", split_part(event_id, ':', 3) AS digest
               FROM outbox_tailer.not_streamed WHERE slot = $1::text || '/sending'";
    client.rows(TRACK, sql, &[&slot]).await
}

/// Forgets the rows of the tables that the slot now streams, and of dropped tables.
pub(crate) async fn forget_finished(client: &impl Query, slot: &str) -> Result<()> {
    // An `init` that has nothing to do also works with the worker's role.
    let may = "SELECT has_table_privilege('outbox_tailer.not_streamed', 'DELETE')";
    if !client.one::<bool>(TRACK, may, &[]).await? {
        return Ok(());
    }
    let sql = "DELETE FROM outbox_tailer.not_streamed n
               WHERE n.slot IN ($1::text || '/published', $1::text || '/sending')
                 AND (n.table_oid IN (SELECT (t.value->>'oid')::oid FROM outbox_tailer.position p, jsonb_each(p.descriptor->'tables') t
                                      WHERE p.slot = $1::text)
                      OR NOT EXISTS (SELECT FROM pg_class c WHERE c.oid = n.table_oid))";
    client.write(TRACK, sql, &[&slot]).await
}

/// Forgets all rows of a slot, so that they are published again.
pub(crate) async fn forget_all(client: &impl Query, slot: &str) -> Result<()> {
    client
        .script(TRACK, &schema::SlotRows::Published.delete_sql(slot))
        .await
}
