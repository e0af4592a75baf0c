//! `handover`: stops streaming on one server and resumes on another that has the same tables, such
//! as after a major upgrade, a dump and restore, or a copy.
//!
//! LSNs of the old server are meaningless on the new one. So, with the application's writes
//! stopped, `--seal` waits until every event is published and writes an audit record that keeps
//! workers from streaming. That record moves with the tables, so `--accept` on the new server has
//! to publish only rows written since.
//!
//! The seal is written twice. The first record only stops the worker. The second is written while
//! the outbox is locked and the slot is empty, and holds a checksum of each table. Without the
//! second record, no row is assumed to be published and no other server accepts the handover.
//!
//! `pg_upgrade` (PostgreSQL 17) keeps a slot only if its confirmed_flush_lsn is at the end of the
//! WAL, including the commit of the seal. This is the only case in which the slot is advanced past
//! the position.
//!
//! The subscription of a logical replica must not be `binary`, or the replica loses track of which
//! events were poller-owned and which were never streamed. The command does not check this.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio_postgres::{Client, Transaction};

use crate::check::{Purpose, publication::subscription, require_privileges};
use crate::config::Config;
use crate::core::{
    Diagnostic, Lsn, Step, plural::counted_as, quote::Command, start_check::WORKER_NAME,
};
use crate::error::{Destructive::AcceptIdentity, Error, Result};
use crate::kafka::witness;
use crate::outbox::{
    catch_up::wait_until_published, reading::disable_timeouts, rows::StoredTable, slot_changes,
};
use crate::output::{note, outln, print};
use crate::postgres::catalog::{
    columns::check_columns, descriptor::Descriptor, row_filters::RowFilters, slot::database,
};
use crate::postgres::{CouldNot, Query};
use crate::recovery::{RecoverOptions, UnprovenOptions};
use crate::setup::guard::{self, Cleared};
use crate::setup::{
    emitters, errors::slot_in_use, kafka::prepare_witness, locks::lock_out_writers,
    open_transactions::wait_for_emitters, position::create_position_row,
};
use crate::signals::interruptible;
use crate::state::audit::{self, HandoverDetail, UnsealDetail};
use crate::state::context::{Context, Lock};
use crate::state::rows::acknowledged::{DeliveryProof, Heap, SlotState};
use crate::state::rows::ownership::{Ownership, OwnershipPhase};
use crate::state::rows::standing::Standings;
use crate::state::rows::watermark;
use crate::state::slot::position::{self, PositionRow};
use crate::state::slot::updates::{Decision, Intent, UpdateFacts};
use crate::state::undelivered::not_streamed;
use crate::state::undelivered::owed::Owed;

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("side").required(true))]
pub struct HandoverArgs {
    /// On the old server, after stopping writes to the outbox: publish the remaining events and end
    /// streaming there
    #[arg(long, group = "side")]
    #[arg(conflicts_with_all = ["repeat_unproven", "omit_unproven", "since"])]
    pub seal: bool,
    /// On the new server: publish any missing events and resume streaming there
    #[arg(long, group = "side")]
    pub accept: bool,
    /// Skip an event that cannot be published; can be repeated
    #[arg(long, value_name = "EVENT_ID", conflicts_with = "seal")]
    pub skip: Vec<String>,
    #[command(flatten)]
    pub unproven: UnprovenOptions,
    /// Continue although unpublished rows might have been deleted, whose events are then lost
    #[arg(long, hide_short_help = true, conflicts_with = "seal")]
    pub accept_deleted_rows: bool,
    /// Create a slot although logical decoding messages emitted since the seal cannot be recovered
    #[arg(long, hide_short_help = true, conflicts_with = "seal")]
    pub abandon_messages: bool,
    /// Print the planned steps without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Seconds to wait for locks and for the remaining events to be published
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    pub wait: u64,
}

/// Seals the slot on the old server (`--seal`), or resumes streaming on the new one (`--accept`).
/// If the slot has not moved with the tables, it returns the options of the recovery that replaces it.
///
/// Returns a usage error if the application is still writing, or the slot was not sealed. The
/// command can safely be rerun after any error.
pub(crate) async fn handover(
    config: &Config,
    args: &HandoverArgs,
) -> Result<Option<RecoverOptions>> {
    if !args.dry_run {
        require_privileges(config, Purpose::Cutover).await?;
    }
    // The session ends before a recovery, which takes the same lock.
    let outcome = interruptible(async {
        let ctx = &mut Context::open(config, &[Lock::Setup], args.dry_run, args.wait).await?;
        let slot = ctx.slot_name();
        let missing = || {
            Error::usage(format!(
                "replication slot {slot} has no position row in this database"
            ))
        };
        let row = position::read(ctx.client(), slot)
            .await?
            .ok_or_else(missing)?;
        if args.seal {
            seal(ctx, row).await.map(Some)
        } else {
            report_owed(ctx).await?;
            resume_with_slot(ctx, row).await
        }
    });
    if let Some(text) = outcome.await? {
        return print(&text).map(|_| None);
    }
    Ok(Some(RecoverOptions {
        accept_identity: true,
        wait: args.wait,
        dry_run: args.dry_run,
        skip: args.skip.clone(),
        unproven: args.unproven.clone(),
        accept_deleted_rows: args.accept_deleted_rows,
        abandon_messages: args.abandon_messages,
        ..RecoverOptions::default()
    }))
}

/// Seals the slot, and returns the text to print.
async fn seal(ctx: &mut Context<'_>, row: PositionRow) -> Result<String> {
    let (config, slot) = (ctx.config, ctx.slot_name());
    let reader = &mut ctx.connect().await?.client;
    let ownership = Ownership::read(ctx.client(), slot).await?;
    if let Some(ownership) = ownership.filter(|found| found.phase != OwnershipPhase::Streaming) {
        let command = match ownership.phase {
            OwnershipPhase::Returning => "handback",
            _ => "cutover",
        };
        return Err(
            Error::usage("cannot seal the stream during a cutover or handback")
                .with_step(Step::with(
                    &format!("to finish the {command}, run"),
                    Command::tailer(command),
                ))
                .with_hint("then run this command again"),
        );
    }
    let now = ctx.describe().await?;
    guard::require_recorded_sources(config, &row, &now)?;
    if let Some(obstacle) = emitters::obstacle_to_upgrade(ctx.client()).await? {
        note(&format!("warning: {obstacle}"));
    }
    if ctx.dry_run {
        return Ok(format!(
            "would seal replication slot {slot}, which stops streaming on this server, once every event is published\n"
        ));
    }
    if row.seal.is_none() {
        let client = &mut ctx.sql.client;
        SlotState::find(client, slot).await?; // fails if the worker cannot publish the rest
        if !now.prefixes.is_empty() {
            wait_for_emitters(client, ctx.wait).await?;
        }
        // While writers are locked out, the watermark covers every row written so far.
        lock_out_writers(reader, &config.tables, ctx.wait).await?;
        let end = watermark::take(client, slot).await?;
        reader.script("unlock the outbox table", "ROLLBACK").await?;
        wait_until_published(client, slot, end, ctx.wait).await?;
        write_seal(client, config, None).await?;
    }
    report_owed(ctx).await?;
    match complete_seal(ctx, reader, &now).await {
        Ok(SealOutcome::Sealed(end)) => Ok(format!(
            "sealed replication slot {slot} at {end}: every event is published, and no worker will stream from it\n\
             next, stop the server and upgrade it, or move its data; then run `outbox-tailer handover --accept` against the new server\n"
        )),
        Ok(SealOutcome::LateEvents(events)) => Err(Error::usage(format!(
            "could not seal replication slot {slot}"
        ))
        .because(format!(
            "{} written to the outbox during the handover, so the worker resumes streaming",
            counted_as(events, "event was", "events were")
        ))
        .with_hint("stop the applications that write to the outbox, then run this command again")),
        Err(e) => Err(Error::new(e.kind, e.diagnostic())
            .with_step(
                Step::with(
                    "streaming has stopped on this server, so run",
                    Command::tailer("handover --seal"),
                )
                .followed_by(" again to complete the seal"),
            )
            .with_step(
                Step::with("or run", Command::tailer("handover --accept"))
                    .followed_by(" to resume streaming here"),
            )),
    }
}

/// Names what the slot still owes. It moves to the new server with the tables.
async fn report_owed(ctx: &Context<'_>) -> Result<()> {
    let owed = Owed::read(ctx.client(), ctx.config).await?;
    if !owed.is_empty() {
        outln!("what the replication slot still owes stays recorded: {owed}");
    }
    Ok(())
}

enum SealOutcome {
    Sealed(Lsn),
    /// This many events were written during the handover and are unpublished, so the seal was
    /// removed.
    LateEvents(u64),
}

/// Completes the seal if the slot holds no unpublished events, and removes the seal otherwise. The
/// context's session holds the table locks meanwhile, so `writer` makes the changes.
async fn complete_seal(
    ctx: &Context<'_>,
    writer: &mut Client,
    now: &Descriptor,
) -> Result<SealOutcome> {
    let (config, slot) = (ctx.config, ctx.slot_name());
    disconnect_worker(ctx).await?;
    let late = match Cleared::check(ctx.client(), config, guard::Step::Seal, ctx.wait).await? {
        Err(left) => left.in_slot?,
        Ok(cleared) => {
            write_seal(writer, config, Some(now)).await?;
            if now.prefixes.is_empty() {
                return cleared.advance_slot(None).await.map(SealOutcome::Sealed);
            }
            // No lock keeps messages out, so the slot advances only over WAL that was checked.
            let end = writer
                .one(
                    "read the current WAL position",
                    "SELECT pg_current_wal_flush_lsn()",
                    &[],
                )
                .await?;
            let late = guard::undelivered(ctx.client(), config, guard::Step::Seal)
                .await?
                .in_slot?;
            if late == 0 {
                note(
                    "a logical decoding message that is emitted before `handover --accept` can be lost without notice",
                );
                return cleared.advance_slot(end).await.map(SealOutcome::Sealed);
            }
            late
        }
    };
    position::unseal(writer, slot).await?;
    audit::record(writer, slot, &UnsealDetail {}).await?;
    Ok(SealOutcome::LateEvents(late))
}

/// Writes the seal, which marks the stream as ended on this server in the position row.
///
/// Once it commits, no worker acquires the slot, and a running worker can no
/// longer advance the position.
///
/// `delivered` describes the tables once all their events are published. With `None`, the seal is
/// incomplete.
async fn write_seal(
    client: &mut Client,
    config: &Config,
    delivered: Option<&Descriptor>,
) -> Result<()> {
    let (slot, what) = (&config.postgres.slot, "seal the position row");
    let transaction = client.transaction().await.could_not(what)?;
    disable_timeouts(&transaction).await?;
    let mut held = None;
    if let Some(now) = delivered {
        record_untraced(&transaction, config, now).await?;
        let checksums = held.insert(BTreeMap::new());
        let filters = RowFilters::of(&transaction, config).await?;
        for table in &config.tables {
            let name = table.name();
            let oid = now.require_oid(&name)?;
            let stored = StoredTable::read(&transaction, slot, table, oid).await?;
            checksums.insert(
                name,
                stored
                    .with_row_filters(&filters)
                    .checksum(&transaction)
                    .await?,
            );
        }
    }
    position::increment_epoch(&transaction, slot).await?;
    audit::record(&transaction, slot, &audit::SealDetail { held }).await?;
    transaction.commit().await.could_not(what)
}

/// Records in `outbox_tailer.not_streamed` all rows of partitions that were not empty when the
/// worker first saw them. Some of those rows might never have been streamed, and the new server's
/// catalogs cannot identify them.
async fn record_untraced(
    transaction: &Transaction<'_>,
    config: &Config,
    now: &Descriptor,
) -> Result<()> {
    let slot = &config.postgres.slot;
    let row = position::read(transaction, slot).await?;
    for table in &config.tables {
        for heap in Heap::of(transaction, table, now).await? {
            if row.as_ref().is_some_and(|row| heap.is_traced(row, now)) {
                continue;
            }
            let event = Standings::without_state(transaction, table, heap.root)
                .await?
                .event;
            let (entry, name, id) = (not_streamed::entry(&event), &heap.name, &event.id);
            let rows = format!("SELECT {entry} FROM ONLY {name} r WHERE {id} IS NOT NULL");
            not_streamed::record(transaction, slot, &rows).await?;
        }
    }
    Ok(())
}

/// Terminates the worker's replication connection and waits until the slot is free. The worker sees
/// the seal when it reconnects.
async fn disconnect_worker(ctx: &Context<'_>) -> Result<()> {
    let waiting = ctx.waiter();
    while let Some(slot) = ctx.slot().await?
        && let Some(pid) = slot.active_pid
    {
        if slot.holder.as_deref() == Some(WORKER_NAME) && !waiting.has_timed_out() {
            // The role might lack the privilege. An operator must then stop the worker.
            let _ = ctx
                .client()
                .execute("SELECT pg_terminate_backend($1)", &[&pid])
                .await;
        }
        let given_up = || {
            format!(
                "replication slot {} is still in use (PID {pid})",
                ctx.slot_name()
            )
        };
        waiting
            .pause(Duration::from_millis(200), given_up)
            .await
            .map_err(|e| e.with_hint("stop the worker or other client that is using it"))?;
    }
    Ok(())
}

/// Resumes with the existing slot (kept by `pg_upgrade`, or still on the same server) if it holds
/// every event written since the seal. Returns the text to print, or `None` if a recovery is needed
/// instead.
async fn resume_with_slot(ctx: &mut Context<'_>, row: PositionRow) -> Result<Option<String>> {
    let (client, config, name) = (ctx.client(), ctx.config, ctx.slot_name());
    let mut replication = ctx.replication().await?;
    let system = replication.identify_system().await?;
    let is_same_server = row.system_identifier == system.identifier;
    let refuse = |problem, condition| Err(Error::usage(AcceptIdentity.suggest(problem, condition)));
    let Some(seal) = &row.seal else {
        if is_same_server {
            return Ok(Some(format!(
                "nothing to accept: replication slot {name} is not sealed, and its position already belongs to this server\n"
            )));
        }
        let problem = Diagnostic::new(format!("replication slot {name} is not sealed")).with_step(
            Step::run(Command::tailer("handover --seal"))
                .followed_by(" against the old server first"),
        );
        return refuse(problem, "if that server is gone");
    };
    let now = ctx.describe().await?;
    guard::require_recorded_sources(config, &row, &now)?;
    row.check_partitioner(config)?;
    // An upgrade can have needed the default privileges.
    emitters::refuse_new_prefix(client, config, None).await?;
    // Rows that a subscription still inserts into the outbox would be published a second time.
    if let Some(name) = subscription(client, &now).await? {
        return Err(Error::usage(format!(
            "subscription {name} is still replicating rows into the outbox"
        ))
        .with_hint("disable or drop it once it has caught up"));
    }
    if seal.held.is_none() && !is_same_server {
        let problem = Diagnostic::new(format!(
            "`handover --seal` did not finish for replication slot {name}"
        ))
        .with_detail("some events might not have been published")
        .with_step(
            Step::run(Command::tailer("handover --seal"))
                .followed_by(" against the old server again, then move the data again"),
        );
        return refuse(problem, "if that server is gone");
    }
    // A later witness record shows which server has accepted the handover.
    if let Some(later) = witness::read(config, &row.system_identifier).await?
        && later.epoch > row.epoch
        && let server = later.moved_to.unwrap_or(later.system_identifier)
        && server != system.identifier
    {
        let problem = Diagnostic::new(format!(
            "replication slot {name} was already handed over to the server with system identifier {server}"
        ));
        return refuse(
            problem.with_hint("set postgres.url to that server, on which `SELECT system_identifier FROM pg_control_system()` returns that number"),
            "to stream from this one instead, once the worker there is stopped",
        );
    }
    let updates = UpdateFacts::read(client, config, Intent::Recover).await?;
    // Only a recovery can restore updates, because the slot has its events without them.
    let has_lost_updates =
        updates.require()? == Decision::TurnOn && !updates.has_streamed_without_updates();
    if ctx.dry_run || has_lost_updates {
        return Ok(None);
    }

    audit::advance_sequence(client).await?;
    let Some(slot) = ctx.slot().await? else {
        return Ok(None);
    };
    if let Some(pid) = slot.active_pid {
        return Err(slot_in_use(name, pid));
    }
    let is_usable = slot.kind_mismatch(name, &database(client).await?).is_none()
        && slot.lost(name).is_none()
        && now.problem_message(ctx.publication()).is_none()
        && seal.same_files;
    let (true, Some(confirmed)) = (is_usable, slot.confirmed) else {
        return Ok(None);
    };
    check_columns(client, &config.tables).await?;
    let epoch = prepare_witness(ctx, false)
        .await?
        .max(row.epoch.saturating_add(1));
    let history = replication.timeline_history(system.timeline).await?;
    let reader = &mut ctx.connect().await?.client;
    let sealed = SlotState {
        slot: name.to_owned(),
        row: row.clone(),
        confirmed: row.confirmed,
    };
    let delivered = DeliveryProof::new(reader, &[sealed], Duration::ZERO).await?;

    let what = "write the position row";
    let transaction = ctx.sql.client.transaction().await.could_not(what)?;
    let missing = slot_changes::record_not_streamed(
        &transaction,
        reader,
        config,
        &now,
        Some(confirmed),
        delivered.as_ref(),
    )
    .await?;
    if missing > 0 {
        return Ok(None); // dropping the transaction rolls it back
    }
    position::delete(&transaction, name).await?;
    witness::record_move(config, &row.system_identifier, &system.identifier, epoch).await;
    create_position_row(
        config,
        &transaction,
        &system,
        history,
        &now,
        confirmed,
        epoch,
    )
    .await?;
    if let Some(cluster) = &row.kafka_cluster {
        position::record_kafka(&transaction, name, cluster, &row.partitions).await?;
    }
    let owed = Owed::read(&transaction, config).await?;
    let detail = HandoverDetail {
        position: confirmed.to_string(),
        owed: owed.into(),
    };
    audit::record(&transaction, name, &detail).await?;
    transaction.commit().await.could_not(what)?;
    Ok(Some(format!(
        "replication slot {name} holds every event written since `handover --seal` stopped the stream; the worker resumes at {confirmed}\n"
    )))
}
