//! `backfill`: republishes events from the outbox table, marked with a header, while the worker
//! keeps streaming.

use crate::check::{Purpose, hazards, require_privileges};
use crate::config::Config;
use crate::core::topics::TopicPattern;
use crate::error::Result;
use crate::output::Report;
use crate::postgres::catalog::columns::check_columns;
use crate::republish::backfill::{args::BackfillArgs, plan::BackfillPlan, publish::publish};
use crate::state::context::Context;
use crate::state::slot::position;
use crate::state::undelivered::dead_letters;

/// Republishes the selected events, or resumes an interrupted backfill of the same selection.
///
/// The command can safely be rerun after any error. If the selection has `id_keys`, it returns the
/// id and the key of each event that it has published. A NULL key is empty.
pub(crate) async fn backfill(
    config: &Config,
    args: &BackfillArgs,
) -> Result<Vec<(String, String)>> {
    args.selection.note_uncovered(config, "backfill")?;
    let mut config = args.selection.restrict(config)?;
    if let Some(topic) = &args.topic {
        for table in &mut config.tables {
            table.outbox.topic = TopicPattern::constant(topic);
        }
    }
    let config = &config;
    let ctx = &Context::open(config, &[], args.dry_run, args.wait).await?;
    let (client, slot) = (ctx.client(), ctx.slot_name());
    let row = position::require(client, slot).await?;
    check_columns(client, &config.tables).await?;
    if !args.dry_run {
        require_privileges(config, Purpose::Backfill).await?;
        if args.releases_dead_letters() {
            dead_letters::require_delete_privilege(client).await?;
        }
    }
    let mut plan = BackfillPlan::read(ctx, args).await?;
    if args.dry_run {
        hazards::warn(hazards::try_rows(config, |table| plan.condition(table)).await);
        plan.check_rollback(config, args).await?;
        // `repair` publishes single events.
        if args.selection.id_keys.is_empty() {
            plan.counts.note_pruning(client, slot).await?;
        }
        return plan.counts.emit(args.json).map(|_| Vec::new());
    }
    publish(ctx, args, &row, plan).await
}
