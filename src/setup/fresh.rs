//! Creates the publication, the slot and the position row, in an order that can be resumed after
//! any interruption.
//!
//! 1. Create the publication under a table lock that waits for open writers. A row inserted before
//!    the publication exists and committed after the slot's start would never be streamed.
//! 2. Create a *temporary* slot with an exported snapshot. Exactly the rows in that snapshot are
//!    never streamed.
//! 3. In one transaction with that snapshot, publish them or record their ids, and insert the
//!    position row.
//! 4. Copy the temporary slot to the permanent one. An interruption before this step leaves no
//!    slot, and at most a position row whose slot never existed.

use std::time::Duration;

use postgres_protocol::escape::{escape_identifier, escape_literal};

use crate::core::plural::counted_as;
use crate::error::{Error, Result};
use crate::outbox::order::{EventOrder, ORDER_HINT, order_of};
use crate::outbox::reading::{Restarts, lock_tables};
use crate::output::{out_sql, outln};
use crate::postgres::{CouldNot, catalog::descriptor::Descriptor};
use crate::setup::existing_rows::{self, NotStreamedChange};
use crate::setup::new_slot::{self, TemporarySlot};
use crate::setup::options::{InitOptions, Policy, RowCounts};
use crate::setup::{
    open_transactions::open_transactions, position::create_position_row, publication,
};
use crate::state::audit::{self, InitDetail, InitDoneDetail};
use crate::state::context::Context;
use crate::state::rows::deletes::DeleteCount;
use crate::state::rows::ownership;
use crate::state::schema::SlotRows;
use crate::state::slot::{position, updates::Intent};
use crate::state::undelivered::not_streamed;

pub(super) async fn create(
    ctx: &mut Context<'_>,
    args: &InitOptions,
    epoch: i64,
) -> Result<RowCounts> {
    let is_new_publication = publication::create(ctx, Intent::StartAnew).await?;
    let mut restarts = Restarts::default();
    let created = loop {
        match Box::pin(create_slot_and_position(ctx, args, epoch)).await {
            Ok(counts) => break Ok(counts),
            Err(error) => {
                if let Err(error) = restarts.allow(error) {
                    break Err(error);
                }
            }
        }
    };
    if created.is_err() && is_new_publication && ctx.slot().await?.is_none() {
        let drop = format!(
            "DROP PUBLICATION IF EXISTS {}",
            escape_identifier(ctx.publication())
        );
        ctx.execute("drop the new publication after slot creation failed", &drop)
            .await?;
    }
    created
}

/// Deletes the state of a setup that was interrupted before it had created the slot.
pub(super) async fn forget_unfinished(ctx: &Context<'_>) -> Result<()> {
    outln!("an earlier init did not finish; starting again");
    let slot = ctx.slot_name();
    let delete = [
        position::delete_sql(slot),
        SlotRows::NotStreamed.delete_sql(slot),
    ];
    let what = "delete the position row of the unfinished init";
    ctx.execute(what, &delete.join(";\n")).await
}

/// Prints the statements of [`create`].
pub(super) async fn print(ctx: &Context<'_>, args: &InitOptions) -> Result<()> {
    publication::create(ctx, Intent::StartAnew).await?;
    let open = open_transactions(ctx.client(), Duration::ZERO).await?;
    let open = Vec::from_iter(open.into_iter().map(|open| open.description));
    if !open.is_empty() {
        outln!("-- wait for these transactions to end: {}", open.join(", "));
    }
    outln!("-- on a replication connection:");
    out_sql!("{};", new_slot::create_command(ctx, "<temporary>"));
    let rows = if args.ownership_column.is_some() {
        "leave the existing rows to the pollers"
    } else if args
        .tables_with(Policy::Publish, &ctx.config.tables)
        .is_empty()
    {
        "record the ids of the existing rows, which will not be streamed"
    } else {
        "publish the existing rows"
    };
    outln!("-- {rows}, and store the LSN at which the worker will start in outbox_tailer.position");
    out_sql!(
        "SELECT pg_copy_logical_replication_slot('<temporary>', {});",
        escape_literal(ctx.slot_name())
    );
    if let Some(command) = new_slot::failover_command(ctx) {
        out_sql!("{command};");
    }
    Ok(())
}

async fn create_slot_and_position(
    ctx: &mut Context<'_>,
    args: &InitOptions,
    epoch: i64,
) -> Result<RowCounts> {
    let (config, slot) = (ctx.config, ctx.slot_name());
    let mut rows = existing_rows::publisher(config, args).await?;
    // The rows of these deletes were committed before the slot's first LSN.
    let deletes = DeleteCount::read(ctx.client(), config).await?;
    let mut temporary = TemporarySlot::create(ctx).await?;
    let point = temporary.point;

    let transaction = temporary
        .begin_in_snapshot(&mut ctx.sql.client, ctx.wait)
        .await?;
    if args.ownership_column.is_none() {
        // An earlier lock would deadlock: the slot waits for a queued ALTER TABLE, which has a transaction id.
        lock_tables(&transaction, &config.tables).await?;
    }
    let now = publication::describe_suitable(&transaction, config).await?;
    let mut existing = NotStreamedChange::default();
    if let Some(column) = &args.ownership_column {
        ownership::begin(&transaction, slot, &now.table_oids(), column).await?;
    } else {
        ownership::delete_returned(&transaction, slot).await?;
        existing = existing_rows::record_not_streamed(&transaction, config, args, &now).await?;
    }
    if existing.unexpected > 0 {
        let rows = counted_as(existing.unexpected, "row was", "rows were");
        return Err(Error::usage(format!("{rows} committed to the outbox just before the replication slot was created and would never be streamed")).with_steps(existing_rows::choices()));
    }
    if let Some(rows) = &mut rows {
        // This ends the transaction that exported the snapshot, which would idle meanwhile.
        temporary.replication.identify_system().await?;
        rows.observe(&now)?;
        rows.publish(&transaction).await?;
    }
    create_position_row(
        config,
        &transaction,
        &temporary.system,
        temporary.history.clone(),
        &now,
        point,
        epoch,
    )
    .await?;
    if let Some(rows) = &rows {
        rows.record_kafka(&transaction).await?;
    }
    let mut counts = RowCounts {
        not_streamed: existing.recorded,
        ..RowCounts::default()
    };
    existing_rows::report(rows, &mut counts);
    let lsn = point.to_string();
    let detail = InitDetail {
        lsn: lsn.clone(),
        rows_not_streamed: existing.net,
        rows_published: counts.published,
        expired_events: counts.expired_events,
    };
    audit::record(&transaction, slot, &detail).await?;
    transaction
        .commit()
        .await
        .could_not("write the position row")?;

    temporary.persist(ctx).await?;
    audit::record(ctx.client(), slot, &InitDoneDetail { lsn: Some(lsn) }).await?;
    if args.ownership_column.is_none() {
        deletes.store_first(ctx.client(), slot).await?;
    }
    outln!("created replication slot {slot}, position {point}");
    warn_of_unknown_order(ctx, &now).await?;
    if existing.recorded > 0 {
        outln!("{}", not_streamed::announcement(existing.recorded));
    }
    Ok(counts)
}

/// Warns about tables whose per-key event order is uncertain. `recover` needs that order, and once
/// the slot is lost it is too late to fix.
async fn warn_of_unknown_order(ctx: &Context<'_>, now: &Descriptor) -> Result<()> {
    for table in &ctx.config.tables {
        let name = table.name();
        if let Some(found) = now.table(&name)
            && let order @ (EventOrder::Unknown
            | EventOrder::Unreliable(..)
            | EventOrder::CommitTimes) = order_of(ctx.client(), table, found.oid).await?
        {
            outln!(
                "note: `outbox-tailer recover` needs the order of the events in table {name}: {order}; {ORDER_HINT}"
            );
        }
    }
    Ok(())
}
