//! Takes the actions of a cutover's plan.

use super::args::CutoverArgs;
use super::checks::Checked;
use super::completion::{self, NO_OWNERSHIP};
use super::flag_values::FlagValues;
use super::plan::{Action, Plan};
use super::shared::{flagged_rows, mark_delivered, update_sql};
use super::{cautions, flag_rules, old_rows, preflight, rerun, settle, trial, unpublished};
use crate::core::Lsn;
use crate::error::{Error, Result};
use crate::output::outln;
use crate::postgres::{CouldNot, Query};
use crate::setup::errors::handback_unfinished;
use crate::setup::locks::{alter_tables, lock_out_writers};
use crate::setup::trigger::{CutoverTable, TriggerMode};
use crate::setup::{init, options::InitOptions};
use crate::state::audit::{self, CutoverDetail};
use crate::state::context::Context;
use crate::state::rows::{deletes, ownership};
use crate::state::slot::position;
use crate::worker_role::grant_to_worker;

pub(super) async fn run(
    ctx: &mut Context<'_>,
    plan: &Plan,
    checked: &Checked<'_>,
    args: &CutoverArgs,
    setup: &InitOptions,
) -> Result<()> {
    let tables = &plan.tables[..];
    let mut not_streamed = 0;
    for action in &plan.actions {
        match *action {
            Action::UpdateTrigger(at, why) => {
                let table = &tables[at];
                alter_tables(ctx, &table.create_trigger_sql(TriggerMode::StreamOwned)).await?;
                outln!("updated the cutover trigger of {}{why}", table.table);
            }
            Action::SetTimestamps => {
                // Whatever can still fail in the setup should do so before a row is changed.
                let setup_plan = init::plan(ctx, setup).await?;
                init::prepare(ctx, setup, &setup_plan).await?;
                set_timestamps(ctx, tables).await?;
            }
            Action::SetUp => {
                Box::pin(init::set_up(ctx, setup)).await?;
                for table in &checked.untested {
                    preflight::stored_events(ctx, &table.config, &table.is_pending()).await?;
                }
            }
            Action::Caution => {
                cautions::note_all(tables);
                old_rows::warn(ctx, tables, args.drain).await?;
            }
            Action::RecordUnpublished => {
                not_streamed = unpublished::record(ctx, tables, &checked.unrecorded).await?
            }
            Action::CreateTrigger => {
                let detail = CutoverDetail {
                    column: setup.ownership_column.clone(),
                    flag: tables
                        .iter()
                        .find_map(|table| Some(table.flag.as_ref()?.options())),
                    keys_move: checked.keys_move,
                    rows_not_streamed: Some(not_streamed).filter(|rows| *rows > 0),
                    ..CutoverDetail::default()
                };
                create_trigger(ctx, tables, detail).await?;
            }
            Action::ClearFailedAttempts { unless_streamed } => {
                // A worker might have started since the plan was made.
                if !unless_streamed || ctx.row().await?.is_some_and(|row| row.instance.is_none()) {
                    clear_failed_attempts(ctx, tables).await?;
                }
            }
            Action::GrantToWorker => drop(grant_to_worker(ctx, setup).await?),
            Action::TakeOver => {
                let mut ownership = completion::ownership(ctx).await?;
                settle::pollers_rows(ctx, tables, &ownership, args.drain).await?;
                ownership.take_over(ctx.client()).await?;
                completion::report_new(ctx, &ownership, tables).await?;
            }
            Action::ReportComplete => completion::report_earlier(ctx, tables).await?,
            Action::UnblockHandback => {
                unblock_handback(ctx, tables, args.drain).await?;
                return Err(handback_unfinished());
            }
        }
    }
    Ok(())
}

/// Sets the ownership column of rows that pollers have marked as delivered only with a flag or a
/// status. After the cutover, that column alone determines whether a row is delivered.
async fn set_timestamps(ctx: &Context<'_>, tables: &[CutoverTable]) -> Result<()> {
    for (table, which) in flagged_rows(tables) {
        mark_delivered(ctx, table, &which).await?;
    }
    // The updates can take hours, so the plan's test is repeated.
    for table in tables {
        if let Some(values) = FlagValues::new(ctx.client(), table) {
            flag_rules::refuse_stamped(table, values.stamped().await?.as_ref())?;
        }
    }
    Ok(())
}

/// Clears the timestamps that failed attempts have written between the last check and the creation
/// of the trigger, so that the cutover waits for these rows.
async fn clear_failed_attempts(ctx: &Context<'_>, tables: &[CutoverTable]) -> Result<()> {
    for table in tables {
        if let Some(which) = table.only_stamped()
            && table.count(ctx.client(), &which).await? > 0
        {
            let update = update_sql(table, &table.table, "NULL", &which);
            let what = "clear the timestamps of undelivered events";
            ctx.client().write(what, &update, &[]).await?;
        }
    }
    Ok(())
}

/// Creates or recreates the cutover trigger, and records the cutover LSN and `detail` in the same transaction.
async fn create_trigger(
    ctx: &Context<'_>,
    tables: &[CutoverTable],
    detail: CutoverDetail,
) -> Result<()> {
    let (client, slot) = (ctx.client(), ctx.slot_name());
    let what = "create the cutover trigger";
    lock_out_writers(client, &ctx.config.tables, ctx.wait).await?;
    // The table may have changed since the rehearsal.
    trial::create_triggers(client, tables).await?;
    let oids = Vec::from_iter(tables.iter().map(|table| table.oid));
    let counted_deletes = deletes::baseline(client, slot, &oids).await?;
    let lsn = ownership::set_cutover_lsn(client, slot).await?;
    let lsn = lsn.ok_or_else(|| Error::bug(NO_OWNERSHIP))?;
    // A worker that uses an older cutover LSN must reread it. The row at which it halted precedes
    // the new LSN.
    position::clear_fence_refusal(client, slot).await?;
    let detail = CutoverDetail {
        fence: Some(lsn.to_string()),
        counted_deletes,
        ..detail
    };
    audit::record(client, slot, &detail).await?;
    client.script(what, "COMMIT").await?;
    outln!(
        "created the cutover trigger, which hides new rows from the pollers so that only the worker publishes them; the pollers still publish the rows committed before LSN {lsn}"
    );
    Ok(())
}

/// New events stay held, and `--drain` publishes no row ahead of them.
async fn unblock_handback(
    ctx: &mut Context<'_>,
    tables: &[CutoverTable],
    drain: bool,
) -> Result<()> {
    let begun = completion::ownership(ctx).await?;
    // This waits for the open writers, and enables a disabled trigger.
    alter_tables(ctx, &rerun::hold_sql(ctx, tables, drain).await?).await?;
    let (what, sql) = (
        "read the current WAL position",
        "SELECT pg_current_wal_insert_lsn()",
    );
    let lsn: Lsn = ctx.client().one(what, sql, &[]).await?;
    settle::pollers_rows(ctx, tables, &begun, drain).await?;
    // The halted worker watches the cutover LSN.
    let (slot, what) = (ctx.slot_name(), "record the cutover LSN");
    let transaction = ctx.sql.client.transaction().await.could_not(what)?;
    ownership::move_cutover_lsn(&transaction, slot, lsn).await?;
    position::clear_fence_refusal(&transaction, slot).await?;
    transaction.commit().await.could_not(what)?;
    outln!("the events that bypassed the cutover trigger are delivered, so the worker resumes");
    Ok(())
}
