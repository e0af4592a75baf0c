//! `cutover`: takes over an outbox from pollers without losing or duplicating events. The
//! application keeps writing, and the pollers may keep running.
//!
//! 1. Create the publication, slot and position row as `init` does, and record that the pollers
//!    deliver.
//! 2. Create the cutover trigger, which marks every new row as stream-owned (see
//!    [`crate::state::rows::ownership`]). The table lock waits for open writers, so no poller-owned row commits
//!    after the cutover LSN.
//! 3. Wait for the pollers to deliver their remaining rows, or deliver them with `--drain`.
//! 4. Let streaming start. The worker skips rows from before the cutover LSN, which are delivered.
//!
//! `gather` reads the `facts`, from which `plan` decides without I/O what to refuse, to check and to change.
//! `checks` makes the tests that need a lock, a wait or Kafka. Then `apply` takes the plan's actions, or
//! `script` prints them. The plan starts from the current state, so an interrupted cutover can be rerun.

mod after_id;
mod apply;
mod args;
pub(super) mod cautions;
mod checks;
mod completion;
mod drain;
mod facts;
mod flag_rules;
mod flag_values;
mod gather;
mod go_ahead;
mod old_rows;
mod permanent;
mod plan;
mod preflight;
pub(crate) mod preview;
mod privileges;
mod rerun;
mod script;
mod settle;
pub(super) mod shared;
mod trial;
mod unpublished;

pub(crate) use self::args::CutoverArgs;
use self::plan::Plan;
use crate::check::require_replication;
use crate::config::Config;
use crate::error::Result;
use crate::output::{note, with_notes_last};
use crate::postgres;
use crate::postgres::catalog::{columns::ambiguous_lists, delayed};
use crate::setup::errors::fail_with_all;
use crate::setup::migrations;
use crate::setup::preconditions::refuse_other_stream;
use crate::state::context::{Context, Lock};
use crate::worker_role::{grant_to_worker, require_worker_role};

/// Switches delivery from the pollers to the worker, and prints each step.
///
/// Returns a usage error, without changing anything, if the cutover trigger cannot hide new rows
/// from the pollers, or if consumers would notice the takeover. The command can safely be rerun after any error.
pub(crate) async fn cutover(config: &Config, args: &CutoverArgs) -> Result<()> {
    config.require_table("cutover")?;
    let steps = postgres::setting_up(Box::pin(run_steps(config, args)));
    match args.dry_run {
        true => with_notes_last(steps).await,
        false => steps.await,
    }
}

async fn run_steps(config: &Config, args: &CutoverArgs) -> Result<()> {
    let ctx = &mut Context::open_to_set_up(config, &[Lock::Setup], args.dry_run, args.wait).await?;
    if args.consumers_caught_up {
        return go_ahead::give(ctx).await;
    }
    let column = gather::ownership_column(ctx, args).await?;
    let setup = &args.setup(&column);
    require_replication(config).await?;
    require_worker_role(ctx, setup).await?;
    refuse_other_stream(ctx).await?;
    if migrations::upgrade_for_takeover(ctx).await?.is_break() {
        return Ok(());
    }
    ctx.disable_statement_timeout().await?;
    let delayed = delayed::Signs::read(ctx.client(), config).await?;
    // After the cutover, no poller waits for a due time any more.
    for warning in delayed.warnings.iter().cloned().chain(delayed.notes()) {
        note(&format!("warning: {warning}"));
    }
    for list in ambiguous_lists(ctx.client(), &config.tables).await? {
        note(&format!("note: {list}"));
    }
    if let Some(id) = &args.after_id {
        after_id::cutover(ctx, setup, id, args.id_column.as_deref()).await?;
        return grant_to_worker(ctx, setup).await.map(drop);
    }
    if args.for_good {
        return permanent::make_permanent(ctx).await;
    }

    let mut plan = Plan::new(&gather::facts(ctx, args, &column).await?, args);
    fail_with_all(std::mem::take(&mut plan.refusals))?;
    let checked = Box::pin(checks::run(ctx, &plan, args, setup)).await?;
    match args.dry_run {
        true => Box::pin(script::print(ctx, &plan, args, setup)).await,
        false => Box::pin(apply::run(ctx, &plan, &checked, args, setup)).await,
    }
}
