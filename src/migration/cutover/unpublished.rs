//! Records the rows that count as delivered after a cutover, although Kafka does not have their
//! events. `prune` keeps them, and `backfill --not-streamed` publishes them.

use std::collections::BTreeMap;

use postgres_protocol::escape::escape_literal;

use super::drain;
use crate::config::TableConfig;
use crate::core::Diagnostic;
use crate::core::plural::{counted, counted_as};
use crate::error::{Error, Result};
use crate::outbox::rows::StoredTable;
use crate::output::{note, outln};
use crate::postgres::catalog::event::output;
use crate::postgres::{CouldNot, Query};
use crate::setup::trigger::CutoverTable;
use crate::state::context::Context;
use crate::state::undelivered::not_streamed;

/// Returns the UPDATE statements after which neither the pollers nor the cutover wait for the rows of
/// `--leave-unpublished`. The last one marks those as delivered that a poller could still select.
pub(super) fn leave_sql(table: &CutoverTable) -> Vec<String> {
    let Some(is_left) = &table.leave_unpublished else {
        return Vec::new();
    };
    let others = format!("{} AND ({is_left})", table.is_undelivered());
    let all = (table.leave_with_status().into_iter()).chain([(others, table.set_delivered())]);
    let update = |(which, set)| format!("UPDATE {} r SET {set} WHERE {which}", table.table);
    all.map(update).collect()
}

/// Records the delivered rows with these ids, and those of `--leave-unpublished`. Returns their number.
pub(super) async fn record(
    ctx: &mut Context<'_>,
    tables: &[CutoverTable],
    unrecorded: &BTreeMap<String, Vec<String>>,
) -> Result<u64> {
    let slot = ctx.slot_name();
    let transaction = drain::begin(&mut ctx.sql.client).await?;
    let (mut absent, mut left) = (0, 0);
    for table in tables {
        let is_delivered = table.is_delivered();
        absent +=
            record_absent(&transaction, slot, &table.config, &is_delivered, unrecorded).await?;
        if table.leave_unpublished.is_some() {
            for update in leave_sql(table) {
                let what = "mark the events of --leave-unpublished";
                transaction.run(what, &update, &[]).await?;
            }
            let was_marked = "r.xmin = pg_current_xact_id()::xid";
            left +=
                record_rows(&transaction, slot, &table.config, |_| was_marked.to_owned()).await?;
        }
    }
    let what = "record the events that stay unpublished";
    transaction.commit().await.could_not(what)?;
    warn_of_absent(absent);
    if left > 0 {
        outln!(
            "left {} unpublished; prune keeps such rows (ids in outbox_tailer.not_streamed)",
            counted(left, "event")
        );
    }
    Ok(absent + left)
}

/// Records those of a table's `unrecorded` rows that match the SQL condition `is_delivered`, and
/// returns their number.
pub(super) async fn record_absent(
    client: &impl Query,
    slot: &str,
    table: &TableConfig,
    is_delivered: &str,
    unrecorded: &BTreeMap<String, Vec<String>>,
) -> Result<u64> {
    let Some(ids) = unrecorded.get(&table.name()) else {
        return Ok(0);
    };
    let ids = Vec::from_iter(ids.iter().map(|id| escape_literal(id))).join(", ");
    let condition = |id: &str| format!("{is_delivered} AND {} IN ({ids})", output(id));
    record_rows(client, slot, table, condition).await
}

/// Says what becomes of the delivered rows that have no record, if there are any.
pub(super) fn warn_of_absent(rows: u64) {
    if rows > 0 {
        let events = counted_as(rows, "event that has", "events that have");
        let kept = Diagnostic::new(format!(
            "prune keeps the {events} no record (ids in outbox_tailer.not_streamed)"
        ));
        note(&format!(
            "warning: {}",
            kept.with_step(not_streamed::remedy())
        ));
    }
}

/// `condition` is given the SQL of the id, and selects the rows.
async fn record_rows(
    client: &impl Query,
    slot: &str,
    table: &TableConfig,
    condition: impl Fn(&str) -> String,
) -> Result<u64> {
    let stored = StoredTable::find(client, table).await?;
    let stored = stored.ok_or_else(|| Error::usage(table.not_found()))?;
    let event = &stored.standings.event;
    let (entry, condition) = (not_streamed::entry(event), condition(&event.id));
    let events = format!("SELECT {entry} FROM {} WHERE {condition}", stored.from);
    not_streamed::record(client, slot, &events).await
}
