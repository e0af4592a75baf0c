//! `recover`: publishes exactly the events that were missed because a slot was invalidated, dropped
//! or advanced (see [`crate::recovery`]).

use crate::check::{Purpose, hazards, require_privileges, require_replication};
use crate::config::Config;
use crate::core::{
    Diagnostic, Step,
    quote::{self, Command},
};
use crate::error::Result;
use crate::migration::bypass::warn_of_overtaken_keys;
use crate::output::{Report, note, print};
use crate::postgres::catalog::{columns::check_columns, descriptor::Descriptor};
use crate::recovery::{
    ProgressReporter, RecoverOptions, RecoveryPlan, RecoveryReport, run_recovery,
};
use crate::setup::preconditions::refuse_after_handback;
use crate::state::context::{Context, Lock};
use crate::state::rows::ownership::{Ownership, OwnershipPhase};

/// `--whole-topic` sounds like a full comparison, but rows that a watermark covers are never searched for.
const DELETED_RECORDS: &str = "--whole-topic does not find records that were deleted from a topic after Kafka acknowledged them; run `outbox-tailer verify` to find those";

/// Publishes the missing events from the outbox tables, and lets streaming resume after them.
///
/// Returns a usage error if an operator must decide something first, and a refusal for an
/// unpublishable event. The command can safely be rerun after any error.
pub(crate) async fn recover(config: &Config, args: &RecoverOptions) -> Result<()> {
    let locks = [Lock::Setup, Lock::Recovery];
    let mut ctx = Context::open(config, &locks, args.dry_run, args.wait).await?;
    let reporter = match args.dry_run {
        true => ProgressReporter::local("dry run"),
        false => ProgressReporter::announced(&config.postgres),
    };
    let slot = ctx.slot_name();
    require_replication(config).await?;
    refuse_after_handback(&ctx).await?;
    check_columns(ctx.client(), &config.tables).await?;
    if args.whole_topic {
        note(DELETED_RECORDS);
    }
    let mut plan = RecoveryPlan::read(&ctx, args).await?;
    let ownership = Ownership::read(ctx.client(), slot).await?;
    if let Some(ownership) = &ownership {
        // Pending poller-owned rows must be published before any stream-owned row.
        ownership.allows_stream(ctx.client()).await?;
    }
    if plan.cause.is_none() {
        print(&format!(
            "nothing to recover: replication slot {slot} can resume streaming from the stored position\n"
        ))?;
        if args.json {
            let empty = RecoveryReport {
                dry_run: args.dry_run,
                slot: slot.to_owned(),
                ..RecoveryReport::default()
            };
            empty.emit(true)?;
        }
        return Ok(());
    }
    if args.dry_run {
        hazards::warn(hazards::check_stream(config, plan.row.as_ref()).await);
    } else {
        require_privileges(config, Purpose::Recover).await?;
    }
    if let Some((ownership, row)) = ownership.as_ref().zip(plan.row.as_ref()) {
        follow_replaced_tables(&ctx, ownership, &row.descriptor).await?;
    }
    if ownership.is_some() {
        warn_of_overtaken_keys(ctx.client(), config, false).await;
    }
    plan.includes_bypassed =
        ownership.is_some_and(|ownership| ownership.phase == OwnershipPhase::Streaming);
    if let Some(row) = &plan.row
        && config.postgres.worker_role.is_some()
    {
        warn_of_new_tables(&row.descriptor, &ctx.describe().await?);
    }
    run_recovery(&mut ctx, &plan, reporter).await
}

/// A table that has replaced another does not inherit its grants.
fn warn_of_new_tables(recorded: &Descriptor, now: &Descriptor) {
    for name in recorded.tables.keys() {
        if now
            .table(name)
            .is_some_and(|table| recorded.by_oid(table.oid).is_none())
        {
            let name = quote::text(name);
            let init = Step::with("after the recovery, run", Command::tailer("init"));
            let warning = Diagnostic::new(format!(
                "table {name} was replaced, so the worker's role might lack privileges on it"
            ))
            .with_step(init.followed_by(" to grant them"));
            note(&format!("warning: {warning}"));
        }
    }
}

/// Keeps the cutover in force for a table that was replaced by a copy. The copy lacks the cutover
/// trigger, so the worker and a surviving poller would otherwise both publish its rows.
async fn follow_replaced_tables(
    ctx: &Context<'_>,
    ownership: &Ownership,
    recorded: &Descriptor,
) -> Result<()> {
    let (client, now) = (ctx.client(), ctx.describe().await?);
    for (name, oids) in ownership.replacements(client, recorded, &now).await? {
        if !ctx.dry_run {
            ownership.transfer(client, oids).await?;
        }
        let warning = Diagnostic::new(format!(
            "table {name} was replaced by one without the cutover trigger, so pollers see its new rows, and the worker will halt at the first"
        ))
        .with_step(Step::with("after the recovery, run", Command::tailer("cutover")))
        .with_step(Step::with("or, if the pollers are gone, run", Command::tailer("cutover --for-good")));
        note(&format!("warning: {warning}"));
    }
    Ok(())
}
