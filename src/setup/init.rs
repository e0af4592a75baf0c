//! Brings a slot's setup in line with the configuration, in three stages: [`plan()`] changes
//! nothing, [`prepare`] creates what a worker needs besides the slot, and [`complete`] creates,
//! adopts or changes the publication, the slot and the position row. A dry run prints the last two.

use super::errors::fail_with_all;
use super::open_transactions::wait_for_open_transactions;
use super::options::{InitOptions, SetupOutcome};
use super::plan::{Check, Facts, Plan};
use super::{apply, emitters, existing_rows, kafka, preconditions, script, shared_ids, updates};
use crate::error::Result;
use crate::postgres::catalog::columns::{check_columns, check_new_tables};
use crate::postgres::catalog::{descriptor::check_table_kinds, row_filters, slot::database};
use crate::signals::interruptible;
use crate::state::context::Context;
use crate::state::slot::updates::Intent;
use crate::state::slot::{position, renames, twins};
use crate::state::{audit, schema};

/// Reads the existing setup, and returns what to do with it. Fails if one of those steps would fail.
pub(crate) async fn plan(ctx: &Context<'_>, args: &InitOptions) -> Result<Plan> {
    let mut plan = Plan::new(ctx.config, gather(ctx).await?, args)?;
    for check in plan.checks.clone() {
        Box::pin(run_check(ctx, args, &mut plan, check)).await?;
    }
    Ok(plan)
}

/// Fails if the configuration does not describe these tables, this stream or a server that is safe.
async fn gather(ctx: &Context<'_>) -> Result<Facts> {
    let (client, config, name) = (ctx.client(), ctx.config, ctx.slot_name());
    check_columns(client, &config.tables).await?;
    row_filters::check_keys(client, config).await?;
    let now = ctx.describe().await?;
    check_table_kinds(&now)?;
    preconditions::refuse_other_stream(ctx).await?;
    let (mut row, mut renames) = (ctx.row().await?, Vec::new());
    if let Some(row) = &mut row {
        renames = renames::find(client, config, &row.descriptor, &now).await?;
        renames.iter().for_each(|it| row.descriptor.rename(it));
    }
    if schema::exists(client).await? {
        position::check_unshared(client, name, &config.prefix_ids()).await?;
    }
    preconditions::refuse_unsafe_server(ctx).await?;
    Ok(Facts {
        database: database(client).await?,
        slot: ctx.slot().await?,
        was_completed: row.is_some() && audit::was_completed(client, name).await?,
        row,
        renames,
        now,
    })
}

async fn run_check(
    ctx: &Context<'_>,
    args: &InitOptions,
    plan: &mut Plan,
    check: Check,
) -> Result<()> {
    let (client, config) = (ctx.client(), ctx.config);
    match check {
        Check::SecondSlot if !schema::exists(client).await? => Ok(()),
        Check::SecondSlot => twins::refuse(client, config, &plan.facts.now).await,
        Check::NewTables => check_new_tables(client, &plan.new_tables).await,
        Check::SharedIds => shared_ids::refuse(client, config, &plan.new_tables).await,
        Check::RowsOfAllTables => {
            fail_with_all(existing_rows::check(ctx, args, &config.tables).await?)
        }
        Check::RowsOfAddedTables => plan.changes.check_added_rows(ctx, args).await,
        Check::NewPrefixes => {
            emitters::refuse_new_prefix(client, config, plan.facts.row.as_ref()).await
        }
        Check::UpdatesOfNewSlot => updates::require(ctx, Intent::StartAnew).await.map(drop),
        Check::UpdatesOfKeptSlot => updates::require_for_slot(ctx, &plan.changes.added).await,
        Check::NewTopics => kafka::validate_new_topics(ctx).await,
        Check::TopicCount => kafka::check_topic_count(ctx).await,
    }
}

/// Waits for open transactions, and then works like [`create_topics_and_schema`].
pub(crate) async fn prepare(ctx: &Context<'_>, args: &InitOptions, plan: &Plan) -> Result<i64> {
    if !ctx.dry_run && plan.creates_slot() {
        interruptible(wait_for_open_transactions(ctx)).await?;
    }
    create_topics_and_schema(ctx, args).await
}

/// Creates what a worker needs besides the slot, and returns the epoch for a new position row. Call
/// [`kafka::validate_new_topics`] first.
pub(crate) async fn create_topics_and_schema(ctx: &Context<'_>, args: &InitOptions) -> Result<i64> {
    match ctx.dry_run {
        true => script::topics_and_schema(ctx, args).await.map(|()| 0),
        false => apply::topics_and_schema(ctx, args).await,
    }
}

/// Takes the plan's actions. `epoch` is the result of [`prepare`].
pub(crate) async fn complete(
    ctx: &mut Context<'_>,
    args: &InitOptions,
    mut plan: Plan,
    epoch: i64,
) -> Result<SetupOutcome> {
    let mut outcome = SetupOutcome {
        created: plan.creates_position_row(),
        left_out: std::mem::take(&mut plan.changes.left_out),
        ..SetupOutcome::default()
    };
    if outcome.created {
        outcome.added = ctx.config.outboxes().map(|table| table.name()).collect();
    }
    for action in &plan.actions {
        match ctx.dry_run {
            true => Box::pin(script::print(ctx, args, &plan, *action, &mut outcome)).await?,
            false => Box::pin(apply::run(ctx, args, &plan, *action, epoch, &mut outcome)).await?,
        }
    }
    outcome.removed = plan
        .changes
        .removed
        .iter()
        .map(|source| source.name())
        .collect();
    Ok(outcome)
}

/// Runs all three stages.
pub(crate) async fn set_up(ctx: &mut Context<'_>, args: &InitOptions) -> Result<()> {
    let plan = plan(ctx, args).await?;
    let epoch = prepare(ctx, args, &plan).await?;
    complete(ctx, args, plan, epoch).await.map(drop)
}
