//! Remembers which existing rows of a table `init` has published, until the table is streamed.
//!
//! Table `outbox_tailer.published_row` has the digests of the rows that are in Kafka or are quarantined.
//! Table `outbox_tailer.sending_row` has those of a Kafka transaction whose outcome is not recorded yet.
//! The slot's newest `publish-existing` audit record has the [`Destination`] of these rows.

use postgres_protocol::escape::escape_literal;
use tokio_postgres::types::Json;

use crate::error::Result;
use crate::kafka::reading::offsets::checks::Destination;
use crate::postgres::{Query, apply, from_row};
use crate::state::audit::{self, PublishExistingDetail};
use crate::state::schema::{self, Shape};

const TRACK: &str = "track the published rows in outbox_tailer.published_row";

/// Returns an SQL condition that a row is not recorded as published, or `None` if no row of the
/// table is. `digest` is an SQL expression.
pub(crate) async fn is_unpublished(
    client: &impl Query,
    slot: &str,
    table: u32,
    digest: &str,
) -> Result<Option<String>> {
    if Shape::read(client).await? != Shape::Current {
        return Ok(None);
    }
    let rows = format!(
        "SELECT FROM outbox_tailer.published_row n WHERE n.slot = {} AND n.table_oid = {table}::oid",
        escape_literal(slot)
    );
    let any: bool = client
        .one(TRACK, &format!("SELECT EXISTS ({rows})"), &[])
        .await?;
    // OFFSET keeps this an index lookup for each row, although the statistics predate these rows.
    Ok(any.then(|| format!("NOT EXISTS ({rows} AND n.digest = {digest} OFFSET 0)")))
}

/// Returns where the slot's recorded rows were published. It is empty if there are none.
pub(crate) async fn destination(client: &impl Query, slot: &str) -> Result<Destination> {
    let sql = audit::last_sql(
        "detail",
        "action = 'publish-existing' AND EXISTS (SELECT FROM outbox_tailer.published_row WHERE slot = $1)",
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
        "WITH ended AS (DELETE FROM outbox_tailer.sending_row WHERE slot = $1::text),
         noted AS ({noted} WHERE cardinality($2::oid[]) > 0)
         INSERT INTO outbox_tailer.published_row
         SELECT $1, r.* FROM unnest($2::oid[], $3::text[]) r ON CONFLICT DO NOTHING"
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
    let sql = "INSERT INTO outbox_tailer.sending_row
               SELECT $1, $2, r.number, r.oid, r.digest FROM unnest($3::oid[], $4::text[]) WITH ORDINALITY r (oid, digest, number)";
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
    let sql = r#"SELECT batch, number, table_oid::oid AS "table", digest FROM outbox_tailer.sending_row WHERE slot = $1"#;
    client.rows(TRACK, sql, &[&slot]).await
}

/// Forgets the rows of the tables that the slot now streams, and of dropped tables.
pub(crate) async fn forget_finished(client: &impl Query, slot: &str) -> Result<()> {
    for table in ["published_row", "sending_row"] {
        let finished = format!(
            "FROM outbox_tailer.{table} n
             WHERE n.slot = $1
               AND (n.table_oid IN (SELECT (t.value->>'oid')::oid FROM outbox_tailer.position p, jsonb_each(p.descriptor->'tables') t WHERE p.slot = $1)
                    OR NOT EXISTS (SELECT FROM pg_class c WHERE c.oid = n.table_oid))"
        );
        // An `init` that has nothing to do writes nothing, so that it also works with the worker's role.
        let any = format!("SELECT EXISTS (SELECT {finished})");
        if client.one(TRACK, &any, &[&slot]).await? {
            let delete = format!("DELETE {finished}");
            client.write(TRACK, &delete, &[&slot]).await?;
        }
    }
    Ok(())
}

/// Forgets all rows of a slot, so that they are published again.
pub(crate) async fn forget_all(client: &impl Query, slot: &str) -> Result<()> {
    client
        .script(TRACK, &schema::SlotRows::Published.delete_sql(slot))
        .await
}
