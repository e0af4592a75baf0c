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

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::json;
use tokio_postgres::{Client, Transaction};

use super::recover::recover;
use crate::check::Purpose;
use crate::check::postgres::require_privileges;
use crate::check::subscription::subscription;
use crate::cli::args::HandoverArgs;
use crate::config::Config;
use crate::core::Diagnostic;
use crate::core::Lsn;
use crate::core::plural::counted_as;
use crate::core::start_check::WORKER_NAME;
use crate::error::{Destructive, Error, Result};
use crate::kafka::witness::{self, record_move};
use crate::outbox::catch_up::wait_until_published;
use crate::outbox::reading::disable_timeouts;
use crate::outbox::rows::StoredTable;
use crate::outbox::slot_changes;
use crate::output::{Waiter, note, print};
use crate::postgres::catalog::columns::check_columns;
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::row_filters::RowFilters;
use crate::postgres::catalog::slot::{database, read_slot};
use crate::postgres::{self, replication, sql_error};
use crate::recovery::RecoverOptions;
use crate::setup::errors::slot_in_use;
use crate::setup::first_position::create_position_row;
use crate::setup::guard::{self, Cleared, Step};
use crate::setup::init::{Init, InitOptions};
use crate::setup::locks::lock_out_writers;
use crate::setup::open_transactions::wait_for_emitters;
use crate::signals::interruptible;
use crate::state::acknowledged::DeliveryProof;
use crate::state::audit::{self, AuditAction};
use crate::state::heap::Heap;
use crate::state::ownership::{Ownership, OwnershipPhase};
use crate::state::position::{self, PositionRow, Seal};
use crate::state::slot_state::SlotState;
use crate::state::standing::Standings;
use crate::state::{not_streamed, watermark};

/// Seals the slot on the old server (`--seal`), or resumes streaming on the new one (`--accept`).
///
/// Returns a usage error if the application is still writing, or the slot was not sealed. The
/// command can safely be rerun after any error.
pub(crate) async fn handover(config: &Config, args: &HandoverArgs) -> Result<()> {
    if !args.dry_run {
        require_privileges(config, Purpose::Cutover).await?;
    }
    if args.seal {
        interruptible(seal(config, args)).await
    } else {
        accept(config, args).await
    }
}

async fn seal(config: &Config, args: &HandoverArgs) -> Result<()> {
    let slot = &config.postgres.slot;
    let wait = Duration::from_secs(args.wait);
    let settings = InitOptions {
        wait: args.wait,
        dry_run: args.dry_run,
        ..InitOptions::default()
    };
    let mut init = Init::connect(config, &settings).await?;
    let sql = &mut init.sql;
    let mut reader = postgres::connect(&config.postgres).await?;
    let row = position_row(&sql.client, slot).await?;
    let ownership = Ownership::read(&sql.client, slot).await?;
    if ownership.is_some_and(|ownership| ownership.phase != OwnershipPhase::Streaming) {
        return Err(Error::usage(
            Diagnostic::new("cannot seal the stream during a cutover or handback")
                .with_hint("finish `outbox-tailer cutover` or `outbox-tailer handback` first"),
        ));
    }
    let now = position::describe(&sql.client, config).await?;
    guard::require_recorded_sources(config, &row, &now)?;
    if args.dry_run {
        return print(&format!("would seal replication slot {slot}, which stops streaming on this server, once every event is published\n"))
            .map(drop);
    }
    if row.seal.is_none() {
        SlotState::find(&sql.client, slot).await?; // fails if the worker cannot publish the rest
        if !now.prefixes.is_empty() {
            wait_for_emitters(&sql.client, wait).await?;
        }
        let end = take_watermark(&sql.client, &reader.client, config, wait).await?;
        wait_until_published(&sql.client, slot, end, wait).await?;
        write_seal(&mut sql.client, config, None).await?;
    }
    match finish(&sql.client, &mut reader.client, config, &now, wait).await {
        Ok(SealOutcome::Sealed(end)) => print(&format!(
            "sealed replication slot {slot} at {end}: every event is published, and no worker will stream from it\n\
             next, stop the server and upgrade it, or move its data; then run `outbox-tailer handover --accept` against the new server\n"
        ))
        .map(drop),
        Ok(SealOutcome::LateEvents(events)) => Err(Error::usage(
            Diagnostic::new(format!("could not seal replication slot {slot}"))
                .with_detail(format!("{} written to the outbox during the handover, so the worker resumes streaming", counted_as(events, "event was", "events were")))
                .with_hint("stop the applications that write to the outbox, then run this command again"),
        )),
        Err(e) => Err(Error::new(
            e.kind,
            e.diagnostic().with_hint(
                "streaming has stopped on this server, so run `outbox-tailer handover --seal` again to complete the seal, or `outbox-tailer handover --accept` to resume streaming here",
            ),
        )),
    }
}

enum SealOutcome {
    Sealed(Lsn),
    /// This many events were written during the handover and are unpublished, so the seal was
    /// removed.
    LateEvents(u64),
}

/// Completes the seal if the slot holds no unpublished events, and removes the seal otherwise.
async fn finish(
    locker: &Client,
    reader: &mut Client,
    config: &Config,
    now: &Descriptor,
    wait: Duration,
) -> Result<SealOutcome> {
    let slot = &config.postgres.slot;
    disconnect_worker(locker, slot, wait).await?;
    let late = match Cleared::check(locker, config, Step::Seal, wait).await? {
        Err(left) => left.in_slot?,
        Ok(cleared) => {
            write_seal(reader, config, Some(now)).await?;
            if now.prefixes.is_empty() {
                return cleared.advance_slot(None).await.map(SealOutcome::Sealed);
            }
            // No lock keeps messages out, so the slot advances only over WAL that was checked.
            let end = reader
                .query_one("SELECT pg_current_wal_flush_lsn()", &[])
                .await;
            let end = end.map_err(|e| sql_error("could not read the current WAL position", e))?;
            let late = guard::undelivered(locker, config, Step::Seal)
                .await?
                .in_slot?;
            if late == 0 {
                note(
                    "a logical decoding message that is emitted before `handover --accept` can be lost without notice",
                );
                return cleared
                    .advance_slot(end.get(0))
                    .await
                    .map(SealOutcome::Sealed);
            }
            late
        }
    };
    break_seal(reader, slot).await?;
    Ok(SealOutcome::LateEvents(late))
}

async fn position_row(client: &Client, slot: &str) -> Result<PositionRow> {
    let missing = || {
        Error::usage(format!(
            "replication slot {slot} has no position row in this database"
        ))
    };
    position::read(client, slot).await?.ok_or_else(missing)
}

/// Records a watermark while the outbox is locked against writers, so that it covers every row
/// written so far.
async fn take_watermark(
    client: &Client,
    locker: &Client,
    config: &Config,
    wait: Duration,
) -> Result<Lsn> {
    lock_out_writers(locker, &config.tables, wait).await?;
    let end = watermark::take(client, &config.postgres.slot).await;
    let end = end.map_err(|e| sql_error("could not record a watermark", e))?;
    let unlocked = locker.batch_execute("ROLLBACK").await;
    unlocked.map_err(|e| sql_error("could not unlock the outbox table", e))?;
    Ok(end)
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
    let slot = &config.postgres.slot;
    let failed = |e| sql_error("could not seal the position row", e);
    let transaction = client.transaction().await.map_err(failed)?;
    disable_timeouts(&transaction).await?;
    let held = match delivered {
        Some(now) => {
            record_untraced(&transaction, config, now).await?;
            Some(checksums(&transaction, config, now).await?)
        }
        None => None,
    };
    position::increment_epoch(&transaction, slot)
        .await
        .map_err(failed)?;
    audit::record_seal(&transaction, slot, held.as_ref()).await?;
    transaction.commit().await.map_err(failed)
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
            let recorded = not_streamed::record(transaction, slot, &rows).await;
            recorded.map_err(|e| {
                sql_error(
                    "could not record the rows that might not have been streamed",
                    e,
                )
            })?;
        }
    }
    Ok(())
}

/// Returns a checksum of each outbox table's rows, by table name.
async fn checksums(
    transaction: &Transaction<'_>,
    config: &Config,
    now: &Descriptor,
) -> Result<BTreeMap<String, String>> {
    let mut held = BTreeMap::new();
    let filters = RowFilters::read(transaction, &[&config.postgres.publication]).await?;
    for table in &config.tables {
        let name = table.name();
        let oid = now.table(&name).map(|table| table.oid);
        let oid = oid.ok_or_else(|| Error::usage(format!("table {name} does not exist")))?;
        let stored = StoredTable::read(transaction, &config.postgres.slot, table, oid)
            .await?
            .with_row_filters(&filters);
        held.insert(name, stored.checksum(transaction).await?);
    }
    Ok(held)
}

/// Terminates the worker's replication connection and waits until the slot is free. The worker sees
/// the seal when it reconnects.
async fn disconnect_worker(client: &Client, slot: &str, wait: Duration) -> Result<()> {
    let waiting = Waiter::new(wait);
    while let Some((pid, holder)) = read_slot(client, slot)
        .await?
        .and_then(|slot| Some((slot.active_pid?, slot.holder)))
    {
        if holder.as_deref() == Some(WORKER_NAME) && !waiting.has_timed_out() {
            // The role might lack the privilege. An operator must then stop the worker.
            let _ = client
                .execute("SELECT pg_terminate_backend($1)", &[&pid])
                .await;
        }
        let given_up = || {
            format!(
                "replication slot {slot} is still in use (PID {pid}); stop the worker or other client that is using it"
            )
        };
        waiting.pause(Duration::from_millis(200), given_up).await?;
    }
    Ok(())
}

/// Removes the seal, so that the worker resumes streaming.
async fn break_seal(client: &Client, slot: &str) -> Result<()> {
    position::unseal(client, slot)
        .await
        .map_err(|e| sql_error("could not undo `handover --seal` in the position row", e))?;
    AuditAction::Unseal.record(client, slot, &json!({})).await
}

async fn accept(config: &Config, args: &HandoverArgs) -> Result<()> {
    if interruptible(resume_with_slot(config, args)).await? {
        return Ok(());
    }
    let rest = RecoverOptions {
        accept_identity: true,
        wait: args.wait,
        dry_run: args.dry_run,
        skip: args.skip.clone(),
        repeat_unproven: args.repeat_unproven,
        abandon_messages: args.abandon_messages,
        ..RecoverOptions::default()
    };
    recover(config, &rest).await
}

/// Resumes with the existing slot (kept by `pg_upgrade`, or still on the same server) if it holds
/// every event written since the seal. Returns `false` if a recovery is needed instead.
async fn resume_with_slot(config: &Config, args: &HandoverArgs) -> Result<bool> {
    let settings = InitOptions {
        wait: args.wait,
        dry_run: args.dry_run,
        ..InitOptions::default()
    };
    let mut init = Init::connect(config, &settings).await?;
    let name = &config.postgres.slot;
    let row = position_row(&init.sql.client, name).await?;
    let mut replication =
        replication::ReplicationSession::connect(&config.postgres, &init.sql.endpoint).await?;
    let system = replication.identify_system().await?;
    let Some(seal) = &row.seal else {
        if row.system_identifier == system.identifier {
            print(&format!(
                "nothing to accept: replication slot {name} is not sealed, and its position already belongs to this server\n"
            ))?;
            return Ok(true);
        }
        return Err(Error::usage(
            Destructive::AcceptIdentity.suggest(
                Diagnostic::new(format!("replication slot {name} is not sealed"))
                    .with_hint("run `outbox-tailer handover --seal` against the old server first"),
                "if that server is gone",
            ),
        ));
    };
    let now = init.describe().await?;
    guard::require_recorded_sources(config, &row, &now)?;
    refuse_unfinished_move(&init, &now, &row, seal, &system.identifier).await?;
    if args.dry_run {
        return Ok(false);
    }
    audit::advance_sequence(&init.sql.client).await?;
    let Some(slot) = read_slot(&init.sql.client, name).await? else {
        return Ok(false);
    };
    if let Some(pid) = slot.active_pid {
        return Err(slot_in_use(name, pid));
    }
    let fits = slot
        .kind_mismatch(name, &database(&init.sql.client).await?)
        .is_none()
        && slot.lost(name).is_none();
    let (Some(confirmed), None, true) = (
        slot.confirmed,
        now.problem_message(&config.postgres.publication),
        fits && seal.same_files,
    ) else {
        return Ok(false);
    };
    check_columns(&init.sql.client, &config.tables).await?;
    init.prepare_witness().await?;
    let epoch = init.epoch.max(row.epoch + 1);
    let history = replication.timeline_history(system.timeline).await?;
    let mut reader = postgres::connect(&config.postgres).await?;
    let sealed = SlotState {
        slot: name.clone(),
        row: row.clone(),
        confirmed: row.confirmed,
    };
    let delivered = DeliveryProof::new(&reader.client, &[sealed], Duration::ZERO).await?;

    let failed = |e| sql_error("could not write the position row", e);
    let transaction = init.sql.client.transaction().await.map_err(failed)?;
    let from = Some(confirmed);
    let missing = slot_changes::record_not_streamed(
        &transaction,
        &mut reader.client,
        config,
        &now,
        from,
        delivered.as_ref(),
    )
    .await?;
    if missing > 0 {
        return Ok(false); // dropping the transaction rolls it back
    }
    position::delete(&transaction, name).await.map_err(failed)?;
    record_move(config, &row.system_identifier, &system.identifier, epoch).await;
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
    AuditAction::Handover
        .record(
            &transaction,
            name,
            &json!({ "position": confirmed.to_string() }),
        )
        .await?;
    transaction.commit().await.map_err(failed)?;
    print(&format!(
        "replication slot {name} holds every event written since `handover --seal` stopped the stream; the worker resumes at {confirmed}\n"
    ))?;
    Ok(true)
}

/// Fails if rows are still being replicated to this server, the seal is incomplete, or another
/// server has already accepted the handover.
async fn refuse_unfinished_move(
    init: &Init<'_>,
    now: &Descriptor,
    row: &PositionRow,
    seal: &Seal,
    here: &str,
) -> Result<()> {
    let name = init.slot_name();
    row.check_partitioner(init.config)?;
    // Rows that a subscription still inserts into the outbox would be published a second time.
    if let Some(name) = subscription(&init.sql.client, now).await? {
        return Err(Error::usage(
            Diagnostic::new(format!(
                "subscription {name} is still replicating rows into the outbox"
            ))
            .with_hint("disable or drop it once it has caught up"),
        ));
    }
    if seal.held.is_none() && row.system_identifier != here {
        return Err(Error::usage(Destructive::AcceptIdentity.suggest(
            Diagnostic::new(format!("`handover --seal` did not finish for replication slot {name}"))
                .with_detail("some events might not have been published")
                .with_hint("run `outbox-tailer handover --seal` against the old server again, then move the data again"),
            "if that server is gone",
        )));
    }
    if let Some(server) = accepted_by(init.config, row, here).await? {
        return Err(Error::usage(Destructive::AcceptIdentity.suggest(
            Diagnostic::new(format!("replication slot {name} was already handed over to the server with system identifier {server}"))
                .with_hint("connect to that server"),
            "to stream from this one instead, once the worker there is stopped",
        )));
    }
    Ok(())
}

/// Returns the system identifier of another server that has accepted the handover, according to the
/// witness record.
async fn accepted_by(config: &Config, row: &PositionRow, here: &str) -> Result<Option<String>> {
    let witness = witness::read(config, &row.system_identifier).await?;
    let later = witness.filter(|witness| witness.epoch > row.epoch);
    Ok(later
        .map(|it| it.moved_to.unwrap_or(it.system_identifier))
        .filter(|server| server != here))
}
