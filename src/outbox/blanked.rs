//! Recognizes the rows whose payload a job has blanked after their publication.
//!
//! Only the key and the id can still show that a record is such a row's. They suffice if the id cannot
//! have named another event. A failover can issue any id from a sequence again, so the callers also check
//! the record against the [forks](crate::core::fork).
//!
//! If Kafka lacks the record, the row cannot replace it. So `recover` and `repair` publish a blank payload
//! only on request, unless nothing is known to update its table.

use tokio::time::Instant;

use super::reading::READ_TABLE;
use super::reused_ids::numbered_table;
use super::rows::StoredTable;
use crate::config::{Config, TableConfig};
use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::catalog::event::{EventSql, output};
use crate::postgres::catalog::row_filters::was_updated;
use crate::postgres::xid::{FullXid, Xid};
use crate::state::chronology::Chronology;
use crate::state::milestones;
use crate::state::rows::ages::RowAges;

/// Returns the SQL condition, never NULL, that the payload of row `r` is NULL, empty or `{}`.
pub(crate) fn is_blank(event: &EventSql) -> String {
    let payload = &event.payload;
    // The size is known without reading or formatting a large value.
    format!(
        "(CASE WHEN pg_column_size({payload}) > 32 THEN false ELSE {} IN ('', '{{}}', E'\\\\x', E'\\\\x7b7d') END)",
        output(payload)
    )
}

/// Returns whether a blank payload in this table might have replaced the committed one, because the table is
/// known to be updated. A crash or a failover alone is no evidence.
///
/// A negative answer can wait until `counted_at`, when PostgreSQL has counted the latest updates.
pub(crate) async fn is_possible(
    client: &impl Query,
    slot: &str,
    settings: &TableConfig,
    table: &StoredTable,
    counted_at: Instant,
) -> Result<bool> {
    // With `empty_payload = "tombstone"`, blanks are events.
    if settings.tombstones {
        return Ok(false);
    }
    let ages = RowAges::read_since_takeover(client, slot).await?;
    let ages = ages.with_statistics(client, slot).await?;
    if ages.has_uncounted_update(FullXid::ZERO..FullXid::MAX) {
        return Ok(true);
    }
    let pollers_explain_count = table.standings.owner_column.is_some() && !ages.has_updates();
    Ok(!pollers_explain_count && was_updated(client, table.oid, counted_at).await?)
}

/// Returns whether a table takes its ids from a sequence that has not started again since the stream was set
/// up, and no other table sends ids to its topics. `config` must have all tables of the slot.
pub(crate) async fn has_lasting_ids(
    client: &impl Query,
    config: &Config,
    table: &TableConfig,
) -> Result<bool> {
    let mut others = config.outboxes().filter(|it| it.name() != table.name());
    if others.any(|other| other.topic.may_overlap(&table.topic)) {
        return Ok(false);
    }
    let numbered = numbered_table(client, table).await?;
    let Some(sequence) = numbered.as_ref().and_then(|table| table.sequence()) else {
        return Ok(false);
    };
    // `TRUNCATE ... RESTART IDENTITY` and `ALTER SEQUENCE ... RESTART` give the sequence a new file.
    let sql = "SELECT s.seqcycle, CASE WHEN c.relfilenode <> c.oid THEN c.xmin END, s.xmin
               FROM pg_sequence s JOIN pg_class c ON c.oid = s.seqrelid WHERE s.seqrelid = $1";
    let (cycles, restarted_by, defined_by): (bool, Option<Xid>, Xid) =
        client.one(READ_TABLE, sql, &[&sequence]).await?;
    let (slot, chronology) = (&config.postgres.slot, Chronology::read(client).await?);
    let set_up = milestones::set_up(client, slot).await?;
    let is_recent = |xmin| Some(chronology.of_catalog_row(xmin)) > set_up;
    // A table that replaces another one can bring a new sequence, and needs a recovery.
    let may_be_replaced = is_recent(defined_by) && milestones::has_recovered(client, slot).await?;
    Ok(!cycles && !restarted_by.is_some_and(is_recent) && !may_be_replaced)
}
