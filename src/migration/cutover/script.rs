//! Prints the actions of a cutover's plan as SQL and comments, for a dry run.

use super::args::CutoverArgs;
use super::plan::{Action, Plan};
use super::shared::{flagged_rows, triggers_sql, update_sql};
use super::{cautions, completion, old_rows, rerun, unpublished};
use crate::core::plural::counted;
use crate::error::Result;
use crate::output::{out_sql, outln};
use crate::setup::errors::handback_unfinished;
use crate::setup::locks::lock_command;
use crate::setup::trigger::{CutoverTable, TriggerMode};
use crate::setup::{init, options::InitOptions};
use crate::state::context::Context;
use crate::worker_role::{grant_to_worker, print_column_grants};

pub(super) async fn print(
    ctx: &mut Context<'_>,
    plan: &Plan,
    args: &CutoverArgs,
    setup: &InitOptions,
) -> Result<()> {
    let tables = &plan.tables[..];
    for action in &plan.actions {
        match *action {
            Action::UpdateTrigger(at, _) => out_sql!(
                "{};",
                tables[at].create_trigger_sql(TriggerMode::StreamOwned)
            ),
            Action::SetTimestamps => print_timestamps(tables),
            Action::SetUp => Box::pin(init::set_up(ctx, setup)).await?,
            Action::Caution => {
                cautions::note_all(tables);
                old_rows::warn(ctx, tables, args.drain).await?;
            }
            Action::RecordUnpublished => {
                for update in tables.iter().flat_map(unpublished::leave_sql) {
                    out_sql!(
                        "-- these rows are also recorded in outbox_tailer.not_streamed:\n{update};"
                    );
                }
            }
            Action::CreateTrigger => {
                out_sql!("BEGIN;\n{};", lock_command(&ctx.config.tables));
                out_sql!(
                    "{};\n-- record the current LSN: the pollers publish the rows committed before it, and the worker those after it\nCOMMIT;",
                    triggers_sql(tables, TriggerMode::StreamOwned)
                );
            }
            Action::ClearFailedAttempts { .. } => {
                outln!("-- clear the timestamps that failed attempts have set meanwhile")
            }
            Action::GrantToWorker => {
                grant_to_worker(ctx, setup).await?;
                if plan.actions.contains(&Action::SetUp) {
                    let oids = Vec::from_iter(tables.iter().map(|table| table.oid));
                    print_column_grants(ctx, setup, &oids).await?;
                }
            }
            Action::TakeOver => print_takeover(ctx, tables, args.drain).await?,
            Action::ReportComplete => completion::report_earlier(ctx, tables).await?,
            Action::UnblockHandback => {
                let hold = rerun::hold_sql(ctx, tables, args.drain).await?;
                out_sql!(
                    "{hold};\n-- once the rows that bypassed the trigger are delivered, move the cutover LSN past them"
                );
                return Err(handback_unfinished());
            }
        }
    }
    Ok(())
}

fn print_timestamps(tables: &[CutoverTable]) {
    for (table, which) in flagged_rows(tables) {
        let update = update_sql(table, &table.table, "now()", &which);
        out_sql!("-- in batches of pages:\n{update};");
    }
}

async fn print_takeover(ctx: &Context<'_>, tables: &[CutoverTable], drain: bool) -> Result<()> {
    print_timestamps(tables);
    for hold in tables.iter().filter_map(CutoverTable::hold_delayed_sql) {
        out_sql!("{hold};");
    }
    let mut pending = 0;
    for table in tables {
        pending += table.count(ctx.client(), &table.is_pending()).await?;
    }
    let who = if drain {
        "this command delivers"
    } else {
        "the pollers deliver"
    };
    outln!(
        "-- then {who} the pending rows (currently {}), and streaming starts",
        counted(pending, "event")
    );
    Ok(())
}
