//! The statements and steps that `cutover` and `handback` share.

use std::time::Duration;

use crate::error::{Error, Result};
use crate::postgres::page_ranges::in_pages;
use crate::prune::limits::page_ranges;
use crate::setup::locks::{COMPATIBLE_WITH_UPDATE, execute_with_retry};
use crate::setup::trigger::{CutoverTable, TriggerMode};
use crate::state::context::Context;
use crate::state::rows::acknowledged::Heap;
use crate::state::slot::position::{self, PositionRow};

/// The pause between two transactions that update rows.
const PAUSE: Duration = Duration::from_millis(20);

/// Returns the UPDATE that sets the ownership column to `value` in the rows of `relation` that
/// match `which`.
pub(crate) fn update_sql(table: &CutoverTable, relation: &str, value: &str, which: &str) -> String {
    format!(
        "UPDATE {relation} r SET {} = {value} WHERE {which}",
        table.column.quoted()
    )
}

/// Sets the ownership column to the current time in the rows that match `which`, and counts them.
/// It updates a range of pages at a time, so that the application and the pollers can keep running.
pub(crate) async fn mark_delivered(
    ctx: &Context<'_>,
    table: &CutoverTable,
    which: &str,
) -> Result<u64> {
    let mut marked = 0;
    for heap in Heap::of(ctx.client(), &table.config, &ctx.describe().await?).await? {
        for pages in page_ranges(&heap).map(in_pages) {
            let update = update_sql(
                table,
                &format!("ONLY {}", heap.name),
                "now()",
                &format!("{pages} AND {which}"),
            );
            let rows = execute_with_retry(
                ctx.client(),
                &ctx.config.tables,
                ctx.wait,
                COMPATIBLE_WITH_UPDATE,
                &update,
            )
            .await?;
            marked += rows;
            if rows > 0 {
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
    Ok(marked)
}

/// Returns each table whose pollers use a flag, with the condition for the delivered rows that lack
/// a timestamp.
pub(super) fn flagged_rows(
    tables: &[CutoverTable],
) -> impl Iterator<Item = (&CutoverTable, String)> {
    tables
        .iter()
        .filter_map(|table| Some((table, table.only_flagged()?)))
}

/// Joins one statement for each table.
pub(crate) fn script(
    tables: &[CutoverTable],
    statement: impl Fn(&CutoverTable) -> String,
) -> String {
    Vec::from_iter(tables.iter().map(statement)).join(";\n")
}

/// Returns the statements that create or replace the triggers.
pub(crate) fn triggers_sql(tables: &[CutoverTable], mode: TriggerMode) -> String {
    script(tables, |table| table.create_trigger_sql(mode))
}

/// Reads the position row, which existed when `command` began.
pub(crate) async fn position_row(ctx: &Context<'_>, command: &str) -> Result<PositionRow> {
    let slot = ctx.slot_name();
    let deleted =
        format!("the position row of replication slot {slot} was deleted during the {command}");
    position::read(ctx.client(), slot)
        .await?
        .ok_or_else(|| Error::transient(deleted))
}
