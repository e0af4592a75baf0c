//! `cutover --for-good`: removes the cutover trigger, after which a handback is impossible.

use super::preflight;
use crate::config::qualified;
use crate::core::plural::counted_as;
use crate::error::{Error, Result};
use crate::output::{out_sql, outln};
use crate::setup::locks::alter_tables;
use crate::setup::trigger::{drop_trigger_sql, function_name, unnamed_delayed_value};
use crate::state::audit::{self, CutoverForGoodDetail};
use crate::state::context::Context;
use crate::state::rows::ownership::{Ownership, OwnershipPhase};
use crate::state::schema::SlotRows;
use crate::state::slot::position;

/// Makes the cutover permanent by removing the trigger. From then on every row is streamed
/// regardless of its ownership column, which may already have been dropped.
pub(super) async fn make_permanent(ctx: &Context<'_>) -> Result<()> {
    let (client, slot) = (ctx.client(), ctx.slot_name());
    let not_yet = Error::usage("cannot apply --for-good yet");
    let (
        Some(row),
        Some(
            ownership @ Ownership {
                phase: OwnershipPhase::Streaming,
                ..
            },
        ),
    ) = (
        position::read(client, slot).await?,
        Ownership::read(client, slot).await?,
    )
    else {
        return Err(Error::usage(
            "--for-good requires a completed cutover: the outbox has not been taken over from its pollers yet",
        ));
    };
    if let Some(pid) = ctx.active_pid().await? {
        return Err(Error::usage(format!(
            "cannot apply --for-good while replication slot {slot} is in use (PID {pid})"
        ))
        .because("the running worker relies on the values that the cutover trigger writes")
        .with_hint("stop the worker while this command runs"));
    }
    if ownership.cutover_lsn.is_none_or(|lsn| row.confirmed < lsn) {
        return Err(not_yet
            .because("the worker has not yet read the WAL up to the cutover LSN")
            .with_hint("start the worker, and stop it once it has caught up"));
    }
    preflight::privileges(ctx, true).await?;
    // Without the cutover state, `prune` would treat the rows that wait for a poller as published.
    // They cannot be counted if the ownership column was dropped.
    if ownership.may_count(client).await?
        && let rows @ 1.. = ownership.held(client).await?
    {
        return Err(not_yet
            .because(format!(
                "{} for a poller, and without the cutover trigger the worker would publish new rows of that kind immediately",
                counted_as(rows, "delayed event waits", "delayed events wait")
            ))
            .with_hint("let the pollers deliver them, and set delayed in [[outbox]] if the application still writes such rows"));
    }
    let now = ctx.describe().await?;
    let mut statements = Vec::new();
    for table in &ctx.config.tables {
        let name = table.name();
        if let Some(value) = unnamed_delayed_value(client, table).await? {
            return Err(not_yet
                .because(format!("without the cutover trigger, rows of table {name} with the status {value:?} would be published immediately"))
                .with_hint("name that status in delayed in [[outbox]]"));
        }
        if let Some(found) = now.table(&name)
            && ownership.columns.contains_key(&found.oid)
        {
            statements.push(drop_trigger_sql(
                &qualified(table),
                &function_name(client, found.oid).await?,
            ));
        }
    }
    statements.extend([
        SlotRows::Ownership.delete_sql(slot),
        position::increment_epoch_sql(slot),
        audit::insert_sql(slot, &CutoverForGoodDetail {}),
    ]);
    let statements = statements.join(";\n");
    if ctx.dry_run {
        out_sql!("BEGIN;\n{statements};\nCOMMIT;");
    } else {
        alter_tables(ctx, &statements).await?;
        outln!(
            "removed the cutover trigger; every new event is now streamed, and the pollers' column can be dropped"
        );
    }
    Ok(())
}
