//! Keeps each key in order when a cutover is repeated, after rows have bypassed its trigger.

use tokio_postgres::Transaction;

use super::shared::triggers_sql;
use crate::core::quote::{self, Command};
use crate::core::{Lsn, Step, plural::counted};
use crate::error::{Destructive, Error, Result};
use crate::outbox::{reading::READ_TABLE, rows::StoredTable, slot_changes};
use crate::postgres::{CouldNot, Query, catalog::event::output};
use crate::setup::trigger::{CutoverTable, TriggerMode};
use crate::state::context::Context;
use crate::state::rows::acknowledged::SlotState;
use crate::state::slot::position;
use crate::state::undelivered::parked;

/// Fails while the slot holds stream-owned events that precede the rows that bypassed the trigger.
/// The worker must publish those first; it halts at the first row that bypassed the trigger.
pub(super) async fn require_stream_caught_up(ctx: &Context<'_>) -> Result<()> {
    let row = SlotState::find(ctx.client(), ctx.slot_name()).await?.row;
    if row.refusal.is_some_and(|it| it.is_unmarked_row()) {
        return Ok(());
    }
    if let Some(pid) = ctx.active_pid().await? {
        return Err(Error::usage(
            "the cutover trigger on the outbox table is missing, or is not enabled ALWAYS",
        )
        .with_hint(format!(
            "stop the worker (backend PID {pid}) and run this command again"
        )));
    }
    let mut reader = ctx.connect().await?;
    match slot_changes::count(&mut reader.client, ctx.config, &ctx.describe().await?, row.confirmed).await? {
        0 => Ok(()),
        events => Err(Error::usage(format!(
            "the replication slot still holds {} that must be published before the cutover is repeated",
            counted(events, "event")
        ))
        .with_hint("start the worker, stop it once it has caught up or halted, and run this command again")),
    }
}

/// Fails if a stream-owned event that is still in the slot precedes a pending row with the same
/// key. This happens if the trigger was disabled twice, and then neither group can be published
/// first.
pub(super) async fn check_order(ctx: &Context<'_>, tables: &[CutoverTable]) -> Result<()> {
    let Some(row) = position::read(ctx.client(), ctx.slot_name()).await? else {
        return Ok(());
    };
    let now = ctx.describe().await?;
    let (mut checker, mut reader) = (ctx.connect().await?, ctx.connect().await?);
    let transaction = checker.client.transaction().await.could_not(READ_TABLE)?;
    let unpublished = row.confirmed..Lsn::from(u64::MAX);
    slot_changes::store_pending_ids(
        &transaction,
        &mut reader.client,
        ctx.config,
        &now,
        unpublished,
    )
    .await?;
    for table in tables {
        let stored =
            StoredTable::read(&transaction, ctx.slot_name(), &table.config, table.oid).await?;
        let pending = table.column.is_pending();
        // Without an ordering column, any stream-owned event of the key might precede the pending
        // row.
        let order = window_order(&transaction, &stored, &pending).await?;
        let StoredTable {
            name,
            key,
            standings,
            from,
            ..
        } = stored;
        let sql = format!(
            "SELECT EXISTS (SELECT FROM (
               SELECT {pending} AS is_pending, count(c.event) OVER (PARTITION BY {key} {order}) AS ours_before
               FROM {from} LEFT JOIN pg_temp.coming c ON c.table_oid = {} AND c.event = {} AND NOT {pending} AND NOT {}
               WHERE {key} IN (SELECT {key} FROM {from} WHERE {pending})) rows
             WHERE is_pending AND ours_before > 0)",
            table.oid,
            slot_changes::event_of_row(&standings.event),
 table.column.is_held()
        );
        if transaction.one(READ_TABLE, &sql, &[]).await? {
            return Err(Error::usage(format!("--drain would publish the events of table {name} out of order"))
                .because("events that bypassed the cutover trigger alternate with events of the same key that the worker must publish")
                .with_step(Step::run(Command::tailer("recover")).followed_by(", which publishes all of them in order")));
        }
    }
    Ok(())
}

/// Returns the ORDER BY clause for a window over a key's rows, which is empty if their order is unknown.
async fn window_order(
    transaction: &Transaction<'_>,
    stored: &StoredTable,
    pending: &str,
) -> Result<String> {
    let exceeds = stored
        .exceeds_sequence(transaction, pending, |_| true)
        .await?;
    Ok(match stored.order.is_empty() || exceeds == Some(true) {
        true => String::new(),
        false => format!("ORDER BY {}", stored.order.join(", ")),
    })
}

/// Returns the statements that hold new events during a handback. With `drain`, they also hold the pending rows
/// that it must not publish.
pub(super) async fn hold_sql(
    ctx: &Context<'_>,
    tables: &[CutoverTable],
    drain: bool,
) -> Result<String> {
    let mut statements = vec![triggers_sql(tables, TriggerMode::Held)];
    for table in tables.iter().filter(|_| drain) {
        statements.push(hold_followers_sql(ctx, table).await?);
    }
    Ok(statements.join(";\n"))
}

/// Returns the statements that hold each pending row which might follow a held row of its key. The
/// pollers then publish both, in order, after the handback. Every stream-owned event precedes the held
/// rows; where the order is unknown, [`check_order`] has ruled out that one is left.
///
/// The caller must lock the table against writers, and create the trigger first.
async fn hold_followers_sql(ctx: &Context<'_>, table: &CutoverTable) -> Result<String> {
    let mut reader = ctx.connect().await?;
    let transaction = reader.client.transaction().await.could_not(READ_TABLE)?;
    let stored = StoredTable::describe(&transaction, &table.config, table.oid).await?;
    let (pending, held) = (table.is_pending(), table.is_held_back());
    let order = window_order(&transaction, &stored, &pending).await?;
    let StoredTable { from, key, .. } = stored;
    Ok(table.hold_back_sql(&format!(
        "(r.tableoid, r.ctid) IN (SELECT heap, place FROM (
  SELECT r.tableoid AS heap, r.ctid AS place, {pending} AS is_pending, bool_or({held}) OVER (PARTITION BY {key} {order}) AS follows
  FROM {from} WHERE {pending} OR {held}) rows WHERE is_pending AND follows)"
    )))
}

/// Fails if `--drain` would publish a pending row ahead of a parked event of its key.
pub(super) async fn check_parked_keys(ctx: &Context<'_>, tables: &[CutoverTable]) -> Result<()> {
    let quarantined = parked::list(ctx.client(), ctx.slot_name()).await?;
    for table in tables {
        let name = table.config.name();
        let of_table =
            (quarantined.iter()).filter(|event| event.is_parked() && event.table == name);
        let keys = Vec::from_iter(of_table.filter_map(|event| event.key()));
        if keys.is_empty() {
            continue;
        }
        let stored = StoredTable::describe(ctx.client(), &table.config, table.oid).await?;
        let sql = format!(
            "SELECT {key} FROM {} WHERE {} AND {key} = ANY ($1) LIMIT 1",
            stored.from,
            table.is_pending(),
            key = output(&stored.key)
        );
        let found: Option<String> = ctx.client().optional(READ_TABLE, &sql, &[&keys]).await?;
        if let Some(key) = found {
            let retry = Command::tailer("parked --retry");
            return Err(Error::usage(format!(
                "--drain would publish the events of table {name} out of order"
            ))
            .because(format!(
                "key {} has parked events, and a row that bypassed the cutover trigger",
                quote::value(&key)
            ))
            .with_step(Step::with(
                "fix the cause that `outbox-tailer parked` shows, and run",
                retry,
            ))
            .with_hint("then run this command again")
            .or_give_up(
                "for an event that can never be published",
                Destructive::GiveUpParked,
            ));
        }
    }
    Ok(())
}
