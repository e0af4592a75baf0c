//! `cutover --for-good`: removes the cutover trigger, after which a handback is impossible.

use super::privileges;
use crate::config::qualified;
use crate::core::{Lsn, plural::counted_as};
use crate::error::{Error, Result};
use crate::output::{out_sql, outln};
use crate::setup::locks::alter_tables;
use crate::setup::trigger::{drop_trigger_sql, function_name, unnamed_delayed_value};
use crate::state::audit::{self, CutoverForGoodDetail};
use crate::state::context::Context;
use crate::state::rows::ownership::{Ownership, OwnershipPhase};
use crate::state::schema::SlotRows;
use crate::state::slot::position;

/// The facts that decide whether a complete cutover can be made permanent.
struct Facts {
    active_pid: Option<i32>,
    position: Lsn,
    cutover_lsn: Option<Lsn>,
    missing_privileges: Vec<String>,
    /// The number of delayed rows that wait for a poller.
    held_rows: u64,
    /// A table, and a status that its trigger leaves to the pollers although `delayed` does not name it.
    unnamed_status: Option<(String, String)>,
}

impl Facts {
    async fn read(ctx: &Context<'_>, position: Lsn, ownership: &Ownership) -> Result<Self> {
        let client = ctx.client();
        let mut facts = Facts {
            active_pid: ctx.active_pid().await?,
            position,
            cutover_lsn: ownership.cutover_lsn,
            missing_privileges: privileges::read(client, ctx.config)
                .await?
                .to_change_triggers,
            held_rows: 0,
            unnamed_status: None,
        };
        // The rows cannot be counted if the ownership column was dropped.
        if ownership.may_count(client).await? {
            facts.held_rows = ownership.held(client).await?;
        }
        for table in &ctx.config.tables {
            if let Some(status) = unnamed_delayed_value(client, table).await? {
                facts.unnamed_status.get_or_insert((table.name(), status));
            }
        }
        Ok(facts)
    }

    fn require(&self, slot: &str) -> Result<()> {
        if let Some(pid) = self.active_pid {
            return Err(Error::usage(format!(
                "cannot apply --for-good while replication slot {slot} is in use (PID {pid})"
            ))
            .because("the running worker relies on the values that the cutover trigger writes")
            .with_hint("stop the worker while this command runs"));
        }
        let not_yet = Error::usage("cannot apply --for-good yet");
        if self.cutover_lsn.is_none_or(|lsn| self.position < lsn) {
            return Err(not_yet
                .because("the worker has not yet read the WAL up to the cutover LSN")
                .with_hint("start the worker, and stop it once it has caught up"));
        }
        privileges::require(&self.missing_privileges)?;
        // Without the cutover state, `prune` would treat these rows as published.
        if self.held_rows > 0 {
            return Err(not_yet
                .because(format!(
                    "{} for a poller, and without the cutover trigger the worker would publish new rows of that kind immediately",
                    counted_as(self.held_rows, "delayed event waits", "delayed events wait")
                ))
                .with_hint("let the pollers deliver them, and set delayed in [[outbox]] if the application still writes such rows"));
        }
        if let Some((table, status)) = &self.unnamed_status {
            return Err(not_yet
                .because(format!("without the cutover trigger, rows of table {table} with the status {status:?} would be published immediately"))
                .with_hint("name that status in delayed in [[outbox]]"));
        }
        Ok(())
    }
}

/// Makes the cutover permanent by removing the trigger. From then on every row is streamed
/// regardless of its ownership column, which may already have been dropped.
pub(super) async fn make_permanent(ctx: &Context<'_>) -> Result<()> {
    let (client, slot) = (ctx.client(), ctx.slot_name());
    let row = position::read(client, slot).await?;
    let ownership = Ownership::read(client, slot).await?;
    let Some((row, ownership)) =
        row.zip(ownership.filter(|it| it.phase == OwnershipPhase::Streaming))
    else {
        return Err(Error::usage(
            "--for-good requires a completed cutover: the outbox has not been taken over from its pollers yet",
        ));
    };
    Facts::read(ctx, row.confirmed, &ownership)
        .await?
        .require(slot)?;
    let now = ctx.describe().await?;
    let mut statements = Vec::new();
    for table in &ctx.config.tables {
        if let Some(found) = now.table(&table.name())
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
