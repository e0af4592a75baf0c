//! Reads the state that an earlier cutover left, and checks that it can be resumed or repeated.

use tokio_postgres::Client;

use crate::config::qualified;
use crate::core::plural::counted;
use crate::core::quote::{self, Command};
use crate::core::{Diagnostic, Lsn};
use crate::error::{Error, Refusal, Result};
use crate::outbox::reading::unreadable;
use crate::outbox::rows::StoredTable;
use crate::outbox::slot_changes;
use crate::postgres;
use crate::postgres::catalog::slot::read_slot;
use crate::setup::errors::handback_unfinished;
use crate::setup::init::Init;
use crate::setup::trigger::{CutoverTable, has_cutover_trigger};
use crate::state::ownership::{self, Ownership, OwnershipPhase, POLLERS_COLUMN};
use crate::state::position;
use crate::state::slot_state::SlotState;

/// Returns the ownership column of an earlier cutover, or the default column if there was none.
pub(super) async fn recorded_column(client: &Client, slot: &str) -> Result<String> {
    let recorded = if ownership::table_exists(client).await? {
        Ownership::read(client, slot).await?
    } else {
        None
    };
    let column = recorded
        .and_then(|ownership| Some(ownership.columns.into_values().next()?.name().to_owned()));
    Ok(column.unwrap_or_else(|| POLLERS_COLUMN.to_owned()))
}

/// Returns the state that an earlier run of this cutover recorded, or an error if the current state
/// rules out a cutover.
pub(super) async fn earlier_cutover(
    init: &Init<'_>,
    tables: &[CutoverTable],
) -> Result<Option<Ownership>> {
    let client = &init.sql.client;
    let name = &init.config.postgres.slot;
    let row = init.row().await?;
    let slot = read_slot(client, name).await?;
    let there = ownership::table_exists(client).await?;
    let ownership = if there {
        Ownership::read(client, name).await?
    } else {
        None
    };
    if there {
        let oids: Vec<u32> = tables.iter().map(|table| table.oid).collect();
        if let Some(other) = ownership::other_owner(client, name, &oids).await? {
            return Err(Error::usage(format!(
                "replication slot {other} has already taken over this outbox from its pollers"
            )));
        }
    }
    match ownership {
        Some(ownership) if matches!(ownership.phase, OwnershipPhase::Draining | OwnershipPhase::Streaming) => {
            let differs =
                |table: &&CutoverTable| ownership.columns.get(&table.oid).is_some_and(|c| *c != table.column);
            if let Some(table) = tables.iter().find(differs) {
                let column = ownership.columns[&table.oid].name();
                return Err(Error::usage(
                    Diagnostic::new("--column differs from the ownership column with which this cutover was started")
                        .with_hint(format!("use {}", quote::option("--column", column))),
                ));
            }
            let streamed = |oid| {
                let mut tables = row.iter().flat_map(|row| row.descriptor.tables.values().flatten());
                tables.any(|table| table.oid == oid)
            };
            if let Some(table) = tables.iter().find(|table| !streamed(table.oid)) {
                return Err(Error::usage(
                    Diagnostic::new(format!("replication slot {name} was created without table {}", table.table))
                        .with_hint("cut that table over with its own slot, publication and configuration"),
                ));
            }
            Ok(Some(ownership))
        }
        Some(ownership) if ownership.phase == OwnershipPhase::Returning || row.is_some() => Err(handback_unfinished()),
        _ if row.is_some() && slot.is_some() => Err(Error::usage(
            Diagnostic::new("there is nothing to take over from pollers")
                .with_detail(format!("replication slot {name} was created by init and has streamed every new event since"))
                .with_hint("to migrate from pollers instead, run `outbox-tailer drop` first")
                .suggesting(Command::tailer("drop")),
        )),
        _ => Ok(None),
    }
}

/// Returns whether the cutover trigger is enabled on every table and no row is known to have
/// bypassed it.
pub(super) async fn is_trigger_intact(
    init: &Init<'_>,
    ownership: &Ownership,
    tables: &[CutoverTable],
) -> Result<bool> {
    let client = &init.sql.client;
    let refusal = init.row().await?.and_then(|row| row.refusal);
    // Even if a poller has since delivered the row that bypassed the trigger, the worker needs a
    // new cutover LSN to get past it.
    let is_passed = refusal.is_some_and(|refusal| refusal.is(Refusal::Fence));
    if ownership.cutover_lsn.is_none() || is_passed {
        return Ok(false);
    }
    for table in tables {
        if !has_cutover_trigger(client, table.oid).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Fails while the slot holds stream-owned events that precede the rows that bypassed the trigger.
/// The worker must publish those first; it halts at the first row that bypassed the trigger.
pub(super) async fn require_stream_caught_up(init: &Init<'_>) -> Result<()> {
    let client = &init.sql.client;
    let config = init.config;
    let slot_state = SlotState::find(client, &config.postgres.slot).await?;
    if slot_state
        .row
        .refusal
        .is_some_and(|refusal| refusal.is(Refusal::Fence))
    {
        return Ok(());
    }
    if let Some(pid) = read_slot(client, &slot_state.slot)
        .await?
        .and_then(|slot| slot.active_pid)
    {
        return Err(Error::usage(
            Diagnostic::new("the cutover trigger on the outbox table was dropped or disabled")
                .with_hint(format!(
                    "stop the worker (backend PID {pid}) and run this command again"
                )),
        ));
    }
    let mut reader = postgres::connect(&config.postgres).await?;
    let now = init.describe().await?;
    match slot_changes::count(&mut reader.client, config, &now, slot_state.row.confirmed)
        .await?
    {
        0 => Ok(()),
        events => Err(Error::usage(
            Diagnostic::new(format!("the replication slot still holds {} that must be published before the cutover is repeated", counted(events, "event")))
                .with_hint("start the worker, stop it once it has caught up or halted, and run this command again"),
        )),
    }
}

/// Fails if a stream-owned event that is still in the slot precedes a pending row with the same
/// key. This happens if the trigger was disabled twice, and then neither group can be published
/// first.
pub(super) async fn check_order(init: &Init<'_>, tables: &[CutoverTable]) -> Result<()> {
    let client = &init.sql.client;
    let config = init.config;
    let Some(row) = position::read(client, &config.postgres.slot).await? else {
        return Ok(());
    };
    let now = init.describe().await?;
    let mut checker = postgres::connect(&config.postgres).await?;
    let mut reader = postgres::connect(&config.postgres).await?;
    let transaction = checker.client.transaction().await.map_err(unreadable)?;
    slot_changes::store_pending_ids(
        &transaction,
        &mut reader.client,
        config,
        &now,
        row.confirmed..Lsn::from(u64::MAX),
    )
    .await?;
    for target in tables {
        let Some(table) = config
            .tables
            .iter()
            .find(|table| qualified(table) == target.table)
        else {
            continue;
        };
        let StoredTable {
            key,
            standings,
            order,
            from,
            ..
        } = StoredTable::read(&transaction, &config.postgres.slot, table, target.oid).await?;
        let pending = target.column.is_pending();
        // Without an ordering column, any stream-owned event of the key might precede the pending
        // row.
        let order = if order.is_empty() {
            String::new()
        } else {
            format!("ORDER BY {}", order.join(", "))
        };
        let sql = format!(
            "SELECT EXISTS (SELECT FROM (
               SELECT {pending} AS is_pending, count(c.event) OVER (PARTITION BY {key} {order}) AS ours_before
               FROM {from} LEFT JOIN pg_temp.coming c ON c.table_oid = {} AND c.event = {} AND NOT {pending}
               WHERE {key} IN (SELECT {key} FROM {from} WHERE {pending})) rows
             WHERE is_pending AND ours_before > 0)",
            target.oid,
            slot_changes::event_of_row(&standings.event)
        );
        if transaction
            .query_one(&sql, &[])
            .await
            .map_err(unreadable)?
            .get(0)
        {
            return Err(Error::usage(
                Diagnostic::new(format!("--drain would publish the events of table {} out of order", table.name()))
                    .with_detail("events that bypassed the cutover trigger are interleaved with stream-owned events of the same key")
                    .with_hint("run `outbox-tailer recover`, which publishes all of them in order")
                    .suggesting(Command::tailer("recover")),
            ));
        }
    }
    Ok(())
}
