//! Brings a slot's setup in line with the configuration, in three stages: [`validate`] changes
//! nothing, [`prepare`] creates what a worker needs besides the slot, and [`complete`] creates,
//! adopts or changes the publication, the slot and the position row.

use postgres_protocol::escape::escape_literal;

use crate::config::accept::Acceptable;
use crate::core::{Step, plural::counted, quote::Command, start_check::Slot};
use crate::error::{Error, Result};
use crate::output::{out_sql, outln};
use crate::postgres::catalog::{
    columns::{check_columns, check_new_tables},
    descriptor::check_table_kinds,
    row_filters,
};
use crate::setup::guard::{self, Cleared, Undelivered, undelivered};
use crate::setup::open_transactions::wait_for_open_transactions;
use crate::setup::options::{InitOptions, SetupOutcome};
use crate::setup::publication::publication_may_be_newer;
use crate::setup::sources::{self, SourceChanges};
use crate::setup::{
    emitters, fresh, kafka, migrations, new_slot, new_tables, preconditions, sender, updates,
};
use crate::signals::interruptible;
use crate::state::audit::{self, InitDoneDetail, StartOverDetail};
use crate::state::context::Context;
use crate::state::schema;
use crate::state::schema::SlotRows;
use crate::state::slot::position::{self, PositionRow};
use crate::state::slot::twins;
use crate::state::slot::updates::Intent;
use crate::state::undelivered::not_streamed::published_rows;

/// The position row and the slot that exist before a setup.
pub(crate) struct ExistingSetup {
    row: Option<PositionRow>,
    slot: Option<Slot>,
    pub changes: SourceChanges,
    /// The epoch for a new position row, once [`prepare`] has run.
    epoch: i64,
}

/// Reads the existing setup and fails if a later step would fail. It changes nothing.
pub(crate) async fn validate(ctx: &Context<'_>, args: &InitOptions) -> Result<ExistingSetup> {
    let (client, config) = (ctx.client(), ctx.config);
    check_columns(client, &config.tables).await?;
    row_filters::check_keys(client, config).await?;
    check_table_kinds(&ctx.describe().await?)?;
    preconditions::refuse_other_stream(ctx).await?;
    let row = ctx.row().await?;
    if schema::exists(client).await? {
        position::check_unshared(client, ctx.slot_name(), &config.prefix_ids()).await?;
        if row.is_none() && !args.accepted.includes(Acceptable::SecondSlot) {
            twins::refuse(client, config, &ctx.describe().await?).await?;
        }
    }
    let slot = ctx.slot().await?;
    let mut new = config.tables.clone();
    new.retain(|table| match &row {
        Some(row) => !row.descriptor.tables.contains_key(&table.name()),
        None => slot.is_none(),
    });
    check_new_tables(client, &new).await?;
    // Pollers have already published such ids.
    if args.ownership_column.is_none() && !args.accepted.includes(Acceptable::SharedIds) {
        super::shared_ids::refuse(client, config, &new).await?;
    }
    preconditions::check(ctx, args, row.as_ref(), slot.as_ref()).await?;
    emitters::refuse_new_prefix(client, config, row.as_ref()).await?;
    let changes = match (&row, &slot) {
        (Some(row), Some(_)) if !args.start_over => SourceChanges::find(ctx, args, row).await?,
        _ => SourceChanges::default(),
    };
    if slot.is_none() || args.start_over {
        updates::require(ctx, Intent::StartAnew).await?;
    } else {
        updates::require_for_slot(ctx, &changes.added).await?;
    }
    kafka::validate_new_topics(ctx).await?;
    if args.ownership_column.is_none() {
        kafka::check_topic_count(ctx).await?;
    }
    Ok(ExistingSetup {
        row,
        slot,
        changes,
        epoch: 0,
    })
}

/// Waits for open transactions, and then creates the Kafka topics and the worker's schema.
pub(crate) async fn prepare(
    ctx: &mut Context<'_>,
    args: &InitOptions,
    mut found: ExistingSetup,
) -> Result<ExistingSetup> {
    if !ctx.dry_run && (found.slot.is_none() || args.start_over) {
        interruptible(wait_for_open_transactions(ctx)).await?;
    }
    found.epoch = create_topics_and_schema(ctx, args).await?;
    Ok(found)
}

/// Creates what a worker needs besides the slot, and returns the epoch for a new position row. Call
/// [`kafka::validate_new_topics`] first.
pub(crate) async fn create_topics_and_schema(
    ctx: &mut Context<'_>,
    args: &InitOptions,
) -> Result<i64> {
    let epoch = kafka::prepare_witness(ctx, args.start_over).await?;
    kafka::create_topics(ctx).await?;
    migrations::create(ctx, args.ownership_column.is_some()).await?;
    Box::pin(sender::choose(ctx)).await?;
    Ok(epoch)
}

/// Runs all three stages.
pub(crate) async fn set_up(ctx: &mut Context<'_>, args: &InitOptions) -> Result<()> {
    let found = validate(ctx, args).await?;
    let found = prepare(ctx, args, found).await?;
    complete(ctx, args, found).await.map(drop)
}

/// Creates whichever of the publication, the slot and the position row are missing, and keeps
/// suitable existing ones.
pub(crate) async fn complete(
    ctx: &mut Context<'_>,
    args: &InitOptions,
    ExistingSetup {
        row,
        slot,
        changes,
        epoch,
    }: ExistingSetup,
) -> Result<SetupOutcome> {
    let (name, publication) = (ctx.slot_name(), ctx.publication());
    let mut outcome = SetupOutcome::default();
    if args.start_over || row.is_none() || slot.is_none() {
        outcome.created = true;
        outcome.added = ctx.config.outboxes().map(|table| table.name()).collect();
    }
    match (row, slot) {
        (row, slot) if args.start_over => {
            start_over(ctx, args, row, slot).await?;
            let again = match (args.from_now, args.publish_existing) {
                (true, _) => "init --from-now",
                (_, true) => "init --publish-existing",
                _ => "init",
            };
            outcome.existing_rows = fresh::create(ctx, args, epoch).await.map_err(|e| {
                let gone = "the old replication slot and its position row are already dropped, so continue with";
                let step = Step::with(gone, Command::tailer(again)).followed_by(", without --start-over");
                Error::new(e.kind, e.diagnostic().with_step(step))
            })?;
        }
        (Some(row), Some(_)) => outcome = keep(ctx, args, &row, changes).await?,
        (None, Some(slot)) => {
            crate::setup::position::adopt(ctx, &slot, epoch).await?;
            if !ctx.dry_run && publication_may_be_newer(ctx.client(), publication, name).await? {
                outln!(
                    "note: publication {publication} might have been created or altered after the position of replication slot {name}; rows committed in between will not be streamed"
                );
            }
            updates::adjust(ctx).await?;
        }
        (row, None) => {
            if row.is_some() {
                outln!("an earlier init did not finish; starting again");
                let delete = [
                    position::delete_sql(name),
                    SlotRows::NotStreamed.delete_sql(name),
                ];
                let what = "delete the position row of the unfinished init";
                ctx.execute(what, &delete.join(";\n")).await?;
            }
            outcome.existing_rows = fresh::create(ctx, args, epoch).await?;
        }
    }
    kafka::accept_topics(ctx, outcome.created).await?;
    if !ctx.dry_run {
        published_rows::forget_finished(ctx.client(), name).await?;
    }
    Ok(outcome)
}

/// Keeps a complete existing setup, and applies the changes to its tables and prefixes.
async fn keep(
    ctx: &mut Context<'_>,
    args: &InitOptions,
    row: &PositionRow,
    changes: SourceChanges,
) -> Result<SetupOutcome> {
    let slot = ctx.slot_name();
    let is_unchanged = changes.is_empty();
    let mut outcome = SetupOutcome {
        left_out: changes.left_out,
        ..SetupOutcome::default()
    };
    // Remove first: that step can fail until a worker has caught up, and nothing has been changed
    // by then.
    for source in &changes.removed {
        sources::remove(ctx, args, &row.descriptor, source).await?;
        outcome.removed.push(source.name());
    }
    new_tables::add(ctx, args, changes.added, &mut outcome).await?;
    updates::adjust(ctx).await?;
    let prefixes = sources::add_prefixes(ctx, row).await?;
    if is_unchanged && prefixes.is_empty() {
        outln!(
            "kept publication {}, replication slot {slot}, position {}",
            ctx.publication(),
            row.confirmed
        );
    }
    outcome.added.extend(prefixes);
    if !ctx.dry_run && !audit::was_completed(ctx.client(), slot).await? {
        // An earlier run was interrupted after creating the slot, possibly before enabling
        // failover on it.
        if new_slot::failover_command(ctx).is_some() {
            new_slot::enable_failover(ctx, &mut ctx.replication().await?).await?;
        }
        audit::record(ctx.client(), slot, &InitDoneDetail { lsn: None }).await?;
    }
    Ok(outcome)
}

/// Drops the slot, then deletes the position row. In this order, an interruption leaves a state
/// that `init` accepts only with `--start-over`.
async fn start_over(
    ctx: &Context<'_>,
    args: &InitOptions,
    row: Option<PositionRow>,
    slot: Option<Slot>,
) -> Result<()> {
    let (client, config, name) = (ctx.client(), ctx.config, ctx.slot_name());
    if let Some(row) = &row
        && !args.accept_kafka
    {
        row.check_partitioner(config)?;
    }
    let was = row.map(|row| row.confirmed.to_string());
    let confirmed = slot
        .as_ref()
        .and_then(|slot| Some(slot.confirmed?.to_string()));
    // A slot that cannot be read is a usual reason to start over.
    let Undelivered { in_slot, owed } = undelivered(client, config, guard::Step::Seal).await?;
    let in_slot = in_slot.ok();
    let detail = StartOverDetail {
        position: was.clone(),
        slot_confirmed: confirmed,
        undelivered: in_slot,
        owed: owed.clone().into(),
    };
    let record = audit::insert_sql(name, &detail);
    // The audit record lets a halted worker resume, so it must not be visible before the slot is gone.
    let forget = format!("{record};\n{}", position::delete_sql(name));
    if let Some(count @ 1..) = in_slot {
        outln!(
            "the replication slot has {} to discard",
            counted(count, "event")
        );
    }
    if !owed.is_empty() {
        outln!("the new replication slot takes over what the old one still owes: {owed}");
    }
    if ctx.dry_run {
        if slot.is_some() {
            out_sql!("SELECT pg_drop_replication_slot({});", escape_literal(name));
        }
        out_sql!("{forget};");
    } else {
        let cleared = Cleared::check(
            client,
            config,
            guard::Step::GiveUp,
            std::time::Duration::ZERO,
        )
        .await?
        .map_err(|_| Error::bug("abandoned events were counted"))?;
        cleared.drop_slot().await?;
        cleared.commit("delete the position row", &forget).await?;
    }
    outln!(
        "starting over: events after {} that have not been streamed yet will never be streamed",
        was.as_deref().unwrap_or("the slot's start")
    );
    Ok(())
}
