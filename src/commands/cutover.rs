//! `cutover`: takes over an outbox from pollers without losing or duplicating events. The
//! application keeps writing, and the pollers may keep running.
//!
//! 1. Create the publication, slot and position row as `init` does, and record that the pollers
//!    deliver.
//! 2. Create the cutover trigger, which marks every new row as stream-owned (see
//!    [`crate::ownership`]). The table lock waits for open writers, so no poller-owned row commits
//!    after the cutover LSN.
//! 3. Wait for the pollers to deliver their remaining rows, or deliver them with `--drain`.
//! 4. Let streaming start. The worker skips rows from before the cutover LSN, which are delivered.
//!
//! Each step checks the current state first, so an interrupted cutover can be rerun.

mod after_id;
mod delivery_timestamps;
pub(crate) mod drain;
mod flag_values;
mod keys;
mod preflight;
mod publishable;
mod trial;

use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};
use tokio_postgres::Client;

use self::flag_values::FlagValues;
use crate::catalog::delayed;
use crate::catalog::descriptor::check_table_kinds;
use crate::catalog::slot::read_slot;
use crate::cli::CutoverArgs;
use crate::config::{Config, qualified};
use crate::core::Diagnostic;
use crate::core::plural::{counted, counted_as};
use crate::core::quote::{self, Command};
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::inspect::postgres::require_replication;
use crate::inspect::worker_role;
use crate::output::{ProgressMeter, Waiter, note, out_sql, outln, visible};
use crate::ownership::{self, Ownership, OwnershipPhase, POLLERS_COLUMN};
use crate::postgres::{self, sql_error};
use crate::setup::errors::handback_unfinished;
use crate::setup::init::{Init, InitOptions};
use crate::setup::locks::{COMPATIBLE_WITH_ALTER, execute_with_retry, lock_out_writers};
use crate::setup::trigger::{
    CutoverTable, FlagColumn, TriggerMode, drop_trigger_sql, function_name, has_cutover_trigger,
    has_outdated_values,
};
use crate::signals::interruptible;
use crate::state::audit::{AuditAction, CutoverDetail};
use crate::state::position;
use crate::state::slot_state::SlotState;
use crate::state::snapshot::StateSnapshot;
use crate::stored::reading::unreadable;
use crate::stored::rows::StoredTable;
use crate::stored::slot_changes;

/// If the pollers deliver nothing for this long, the command warns that they might not be running.
const IDLE_POLLERS: Duration = Duration::from_secs(30);

/// Switches delivery from the pollers to the worker, and prints each step.
///
/// Returns a usage error, without changing anything, if the cutover trigger cannot hide new rows
/// from the pollers. The command can safely be rerun after any error.
pub(crate) async fn cutover(config: &Config, args: &CutoverArgs) -> Result<()> {
    config.require_table("cutover")?;
    postgres::setting_up(Box::pin(run_steps(config, args))).await
}

async fn run_steps(config: &Config, args: &CutoverArgs) -> Result<()> {
    let plan = InitOptions {
        dry_run: args.dry_run,
        from_now: true,
        wait: args.wait,
        worker_role: args.worker_role.clone(),
        ..InitOptions::default()
    };
    let sql = postgres::connect(&config.postgres).await?;
    let column = match &args.column {
        Some(column) => column.clone(),
        None => recorded_column(&sql.client, &config.postgres.slot).await?,
    };
    let mut init = Init {
        config,
        args: &plan,
        sql,
        epoch: 0,
        ownership_column: Some(&column),
    };
    if !args.dry_run {
        init.acquire_command_lock().await?;
    }
    require_replication(config).await?;
    worker_role::require(&init).await?;
    let unlimited = init
        .sql
        .client
        .batch_execute("SET statement_timeout = 0")
        .await;
    unlimited.map_err(|e| sql_error("could not disable statement_timeout", e))?;
    for warning in delayed::warnings(&init.sql.client, config).await? {
        note(&visible(&format!("warning: {warning}")));
    }
    if let Some(id) = &args.after_id {
        after_id::cutover(&mut init, args, id).await?;
        return worker_role::grant(&init).await.map(drop);
    }
    if args.for_good {
        return make_permanent(&init, args).await;
    }
    let mut tables = cutover_tables(&init, args, &column).await?;
    let begun = earlier_cutover(&init, &tables).await?;
    if let Some(ownership) = &begun {
        tables.retain(|table| ownership.columns.contains_key(&table.oid)); // the other tables never had pollers
    }
    if config.postgres.row_filter {
        return Err(Error::usage(
            Diagnostic::new("cutover does not support postgres.row_filter")
                .with_detail("a single replication slot must take over the whole outbox")
                .with_hint("run the cutover, and later `outbox-tailer cutover --for-good`, with a slot and a publication that have no row filter, and only then split the outbox with row filters"),
        ));
    }
    tables.iter().try_for_each(check_delayed_values)?;
    warn_of_hidden_delayed_rows(config, &tables);
    let triggered_before = begun.filter(|ownership| ownership.cutover_lsn.is_some());
    if triggered_before.is_none() {
        flag_values::check(&init, args, &tables).await?;
    }
    let keys_move = keys::compare(config, &init.sql.client).await?;
    let mut needs_trigger = true;
    if let Some(ownership) = &triggered_before {
        let stands = is_trigger_intact(&init, ownership, &tables).await?;
        if stands {
            update_delayed_values(&init, args, &tables).await?;
        }
        let is_ours = ownership.phase == OwnershipPhase::Streaming;
        if is_ours {
            if stands && is_done(&init, ownership).await? {
                return worker_role::grant(&init).await.map(drop);
            }
            require_stream_caught_up(&init).await?;
            if args.drain {
                check_order(&init, &tables).await?;
            }
        }
        needs_trigger = !stands || is_ours;
    }
    validate(
        &init,
        args,
        &tables,
        triggered_before.is_none(),
        needs_trigger,
    )
    .await?;

    // From here on, a dry run prints what a real run changes.
    if triggered_before.is_none() {
        create_slot(&mut init, args, &tables).await?;
    }
    if args.dry_run {
        worker_role::grant(&init).await?;
        return print_plan(&init, args, &tables).await;
    }
    if needs_trigger {
        install_trigger(&init, args, &tables, keys_move).await?;
    }
    worker_role::grant(&init).await?;
    let mut ownership = read_ownership(&init).await?;
    delivery_timestamps::set_remaining_timestamps(&init, args, &tables).await?;
    for hold in tables.iter().filter_map(CutoverTable::hold_delayed_sql) {
        let held = init.sql.client.execute(&hold, &[]).await;
        let held =
            held.map_err(|e| sql_error("could not leave the delayed rows to the pollers", e))?;
        outln!("left {} to the pollers", counted(held, "delayed event"));
    }
    interruptible(finish_pollers(&mut init, args, &ownership, &tables)).await?;
    ownership.take_over(&init.sql.client).await?;
    outln!("{}", boundary(&init, &ownership).await?);
    require_no_gap(&init).await?;
    if tables.iter().any(|table| !table.delayed.is_empty()) {
        outln!(
            "cutover complete: `outbox-tailer run` publishes all events from now on, except delayed ones; keep a poller running for those"
        );
    } else {
        outln!(
            "cutover complete: `outbox-tailer run` publishes all events from now on; the pollers will find no pending rows and can be stopped"
        );
    }
    Ok(())
}

/// Fails with the worker's refusal if the slot was dropped, invalidated or advanced since the cutover
/// began, so that the cutover does not report success.
async fn require_no_gap(init: &Init<'_>) -> Result<()> {
    let snapshot = StateSnapshot::of(&init.sql.client, init.config, None).await?;
    let mut errors = snapshot
        .problems()
        .into_iter()
        .map(|problem| problem.error());
    errors
        .find(|error| error.kind == ErrorKind::Refusal(Refusal::Gap))
        .map_or(Ok(()), Err)
}

/// Runs the checks of the later steps in advance, without changing anything.
async fn validate(
    init: &Init<'_>,
    args: &CutoverArgs,
    tables: &[CutoverTable],
    needs_slot: bool,
    needs_trigger: bool,
) -> Result<()> {
    preflight::privileges(init, needs_trigger).await?;
    if needs_slot {
        init.validate().await?;
    }
    for table in init.config.tables.iter().filter(|_| args.drain) {
        if let Some(target) = tables
            .iter()
            .find(|target| target.table == qualified(table))
        {
            preflight::stored_events(init, table, &target.is_pending()).await?;
        }
    }
    if needs_slot && args.dry_run {
        preflight::witness(init).await?;
    } else if needs_slot && init.is_fresh().await? {
        // Slot creation must wait for these transactions anyway. Waiting here does not block the
        // application, unlike the table lock of the trial.
        interruptible(init.wait_for_open_transactions()).await?;
    }
    if needs_trigger {
        trial::rehearse(init, args, tables).await?;
    }
    Ok(())
}

async fn cutover_tables(
    init: &Init<'_>,
    args: &CutoverArgs,
    column: &str,
) -> Result<Vec<CutoverTable>> {
    let now = init.describe().await?;
    check_table_kinds(&now)?;
    CutoverTable::all(
        &init.sql.client,
        &init.config.tables,
        &now,
        column,
        args.flag.to_flag().as_ref(),
    )
    .await
}

async fn create_slot(
    init: &mut Init<'_>,
    args: &CutoverArgs,
    tables: &[CutoverTable],
) -> Result<()> {
    if !args.dry_run && tables.iter().any(|table| table.flag.is_some()) {
        // Update the rows before the slot exists, so that it does not have to decode these updates.
        init.prepare().await?;
        delivery_timestamps::set_timestamps(init, args, tables).await?;
        for values in FlagValues::of(&init.sql.client, tables) {
            values.refuse_pending_with_timestamp().await?; // recheck: the updates can take hours
        }
    }
    init.set_up().await
}

/// Returns the ownership column of an earlier cutover, or the default column if there was none.
async fn recorded_column(client: &Client, slot: &str) -> Result<String> {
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
async fn earlier_cutover(init: &Init<'_>, tables: &[CutoverTable]) -> Result<Option<Ownership>> {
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

async fn read_ownership(init: &Init<'_>) -> Result<Ownership> {
    let ownership = Ownership::read(&init.sql.client, &init.config.postgres.slot).await?;
    ownership.ok_or_else(|| Error::bug("outbox_tailer.ownership has no row for this cutover"))
}

/// Returns whether the cutover trigger is enabled on every table and no row is known to have
/// bypassed it.
async fn is_trigger_intact(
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

/// Returns whether no row is pending, so that the cutover is complete. The cutover LSN must not
/// move under a running worker: that would end its streaming session and duplicate the events in
/// flight.
async fn is_done(init: &Init<'_>, ownership: &Ownership) -> Result<bool> {
    let pending = ownership.pending(&init.sql.client).await?;
    let slot = read_slot(&init.sql.client, &init.config.postgres.slot).await?;
    match (pending, slot.and_then(|slot| slot.active_pid)) {
        (0, worker) => {
            let rest = if worker.is_some() {
                ""
            } else {
                " except start the worker"
            };
            require_no_gap(init).await?;
            outln!("nothing to do{rest}: {}", boundary(init, ownership).await?);
            Ok(true)
        }
        (pending, Some(pid)) => Err(Error::usage(
            Diagnostic::new(format!(
                "{} pending after bypassing the cutover trigger",
                counted_as(pending, "event is", "events are")
            ))
            .with_hint(format!(
                "stop the worker (backend PID {pid}) and run this command again"
            )),
        )),
        (_, None) => Ok(false),
    }
}

/// Fails while the slot holds stream-owned events that precede the rows that bypassed the trigger.
/// The worker must publish those first; it halts at the first row that bypassed the trigger.
async fn require_stream_caught_up(init: &Init<'_>) -> Result<()> {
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
    match slot_changes::events(&mut reader.client, config, &now, slot_state.row.confirmed, async |_| Ok(()))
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
async fn check_order(init: &Init<'_>, tables: &[CutoverTable]) -> Result<()> {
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
        row.confirmed,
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
            id,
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
               SELECT {pending} AS is_pending, count(c.event_id) OVER (PARTITION BY {key} {order}) AS ours_before
               FROM {from} LEFT JOIN pg_temp.coming c ON c.table_oid = {} AND c.event_id = format('%s', {id}) AND NOT {pending}
               WHERE {key} IN (SELECT {key} FROM {from} WHERE {pending})) rows
             WHERE is_pending AND ours_before > 0)",
            target.oid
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

/// Creates or recreates the cutover trigger, and records the cutover LSN in the same transaction.
async fn install_trigger(
    init: &Init<'_>,
    args: &CutoverArgs,
    tables: &[CutoverTable],
    keys_move: bool,
) -> Result<()> {
    let client = &init.sql.client;
    let slot = &init.config.postgres.slot;
    let failed = |e| sql_error("could not create the cutover trigger", e);
    lock_out_writers(client, &init.config.tables, Duration::from_secs(args.wait)).await?;
    // The table may have changed since the rehearsal.
    trial::create_triggers(client, tables).await?;
    let fence = ownership::set_cutover_lsn(client, slot)
        .await
        .map_err(failed)?;
    let fence =
        fence.ok_or_else(|| Error::bug("outbox_tailer.ownership has no row for this cutover"))?;
    // A worker that uses an older cutover LSN must reread it. The row at which it halted precedes
    // the new LSN.
    position::clear_fence_refusal(client, slot)
        .await
        .map_err(failed)?;
    let detail = CutoverDetail {
        column: init.ownership_column.map(str::to_owned),
        fence: fence.to_string(),
        flag: tables
            .iter()
            .find_map(|table| table.flag.as_ref())
            .map(FlagColumn::options),
        keys_move,
    };
    AuditAction::Cutover
        .record(client, slot, &json!(detail))
        .await?;
    client.batch_execute("COMMIT").await.map_err(failed)?;
    outln!(
        "created the cutover trigger, which marks every new row as stream-owned; rows committed before {fence} remain poller-owned"
    );
    Ok(())
}

/// Waits until no poller-owned row is pending. With `--drain`, delivers those rows first.
async fn finish_pollers(
    init: &mut Init<'_>,
    args: &CutoverArgs,
    ownership: &Ownership,
    tables: &[CutoverTable],
) -> Result<()> {
    let all = ownership.pending(&init.sql.client).await?;
    outln!(
        "{} still to be delivered by the pollers",
        counted_as(all, "event is", "events are")
    );
    if args.drain && all > 0 {
        let delivered =
            drain::deliver(init.config, &mut init.sql.client, tables, ownership, all).await?;
        outln!(
            "delivered {} on behalf of the pollers",
            counted(delivered, "event")
        );
    }
    let mut progress = ProgressMeter::new("events delivered by the pollers", Some(all));
    let mut before = all;
    let mut idle = Waiter::without_timeout();
    loop {
        let began = Instant::now();
        let left = ownership.pending(&init.sql.client).await?;
        if left == 0 {
            return Ok(());
        }
        if left != before {
            progress.update(all.saturating_sub(left));
            (before, idle) = (left, Waiter::without_timeout());
        } else if idle.needs_note(IDLE_POLLERS) {
            note(&format!(
                "no poller has delivered an event for {} s, and {} still pending; restart the pollers, or stop them all and run this command with --drain; to skip an event that the pollers have abandoned, set its ownership column to the current time",
                IDLE_POLLERS.as_secs(),
                counted_as(left, "event is", "events are")
            ));
            for values in FlagValues::of(&init.sql.client, tables) {
                if let Some(text) = values.describe_stuck_rows().await? {
                    note(&visible(&text));
                }
            }
            idle = Waiter::without_timeout();
        }
        // Without an index, each count scans the whole table, so sleep in proportion to its
        // duration.
        sleep((began.elapsed() * 10).clamp(Duration::from_millis(200), Duration::from_secs(10)))
            .await;
    }
}

async fn boundary(init: &Init<'_>, ownership: &Ownership) -> Result<String> {
    let ours = ownership.stream_owned(&init.sql.client).await?;
    let fence = ownership
        .cutover_lsn
        .map_or_else(String::new, |fence| fence.to_string());
    let has_delayed = init
        .config
        .tables
        .iter()
        .any(|table| table.delayed.is_some());
    let due = if has_delayed {
        " that is not delayed and was"
    } else {
        ""
    };
    Ok(format!(
        "the pollers have delivered every event{due} committed before {fence}; {} committed since then {} stream-owned",
        counted(ours, "event"),
        if ours == 1 { "is" } else { "are" }
    ))
}

async fn print_plan(init: &Init<'_>, args: &CutoverArgs, tables: &[CutoverTable]) -> Result<()> {
    for timing in tables.iter().filter_map(delivery_timestamps::update_sql) {
        out_sql!(
            "-- in batches of pages, once before the slot is created and once after the trigger:\n{timing};"
        );
    }
    out_sql!(
        "BEGIN;\n{};",
        crate::setup::locks::lock_command(&init.config.tables)
    );
    out_sql!(
        "{};\n-- record the cutover LSN, after which every new row is stream-owned\nCOMMIT;",
        trial::statements(tables)
    );
    for hold in tables.iter().filter_map(CutoverTable::hold_delayed_sql) {
        out_sql!("{hold};");
    }
    let mut pending = 0;
    for table in tables {
        pending += table.count(&init.sql.client, &table.is_pending()).await?;
    }
    let who = if args.drain {
        "this command delivers"
    } else {
        "the pollers deliver"
    };
    outln!(
        "-- then {who} the pending rows (currently {}), and streaming starts",
        counted(pending, "event")
    );
    Ok(())
}

/// Warns of each table whose `delayed` setting is one that the trigger does not apply.
fn warn_of_hidden_delayed_rows(config: &Config, tables: &[CutoverTable]) {
    for table in config.tables.iter().filter(|table| table.delayed.is_some()) {
        let name = qualified(table);
        if tables
            .iter()
            .any(|t| t.table == name && t.delayed.is_empty())
        {
            note(&visible(&format!(
                "warning: the cutover trigger will hide the delayed rows of table {} from the pollers, and the worker cannot publish them, so nothing will; only rows whose --flag value is named in delayed are left to the pollers",
                table.name()
            )));
        }
    }
}

/// Fails if the trigger cannot leave the rows that `delayed` names to the pollers.
fn check_delayed_values(table: &CutoverTable) -> Result<()> {
    let is_own = |flag: &FlagColumn| {
        table.delayed.contains(&flag.pending) || table.delayed.contains(&flag.delivered)
    };
    let (detail, hint) = if table.flag.as_ref().is_some_and(is_own) {
        (
            "delayed includes the --pending or the --delivered value",
            "list only the values of rows that are meant for later",
        )
    } else if table.is_constrained {
        (
            "a CHECK constraint involves the ownership column, and might reject the marker that such a row gets",
            "drop the constraint",
        )
    } else {
        return Ok(());
    };
    let fact = format!(
        "cannot leave the delayed rows of {} to the pollers",
        table.table
    );
    Err(Error::usage(
        Diagnostic::new(fact).with_detail(detail).with_hint(hint),
    ))
}

/// Replaces the triggers that were created with other `delayed` values. No row bypasses the trigger
/// meanwhile, so the cutover LSN stays.
async fn update_delayed_values(
    init: &Init<'_>,
    args: &CutoverArgs,
    tables: &[CutoverTable],
) -> Result<()> {
    let client = &init.sql.client;
    for table in tables {
        if !has_outdated_values(client, table).await? {
            continue;
        }
        preflight::privileges(init, true).await?;
        let sql = table.create_trigger_sql(TriggerMode::StreamOwned);
        if args.dry_run {
            out_sql!("{sql};");
            continue;
        }
        let wait = Duration::from_secs(args.wait);
        execute_with_retry(
            client,
            &init.config.tables,
            wait,
            COMPATIBLE_WITH_ALTER,
            &sql,
        )
        .await?;
        outln!(
            "updated the cutover trigger of {} with the values of delayed; keep a poller running for such rows",
            table.table
        );
    }
    Ok(())
}

/// Fails while rows wait for a poller. Without the cutover state, `prune` would treat them as
/// published.
async fn refuse_rows_left_to_pollers(init: &Init<'_>, ownership: &Ownership) -> Result<()> {
    let client = &init.sql.client;
    if !ownership.may_count(client).await? {
        return Ok(()); // the ownership column was dropped
    }
    match ownership.held(client).await? {
        0 => Ok(()),
        rows => Err(Error::usage(
            Diagnostic::new("cannot apply --for-good yet")
                .with_detail(format!(
                    "{} for a poller, and without the cutover trigger the worker would publish new rows of that kind immediately",
                    counted_as(rows, "delayed event waits", "delayed events wait")
                ))
                .with_hint("let the pollers deliver them, and set delayed in [[outbox]] if the application still writes such rows"),
        )),
    }
}

/// Makes the cutover permanent by removing the trigger. From then on every row is streamed
/// regardless of its ownership column, which may already have been dropped.
async fn make_permanent(init: &Init<'_>, args: &CutoverArgs) -> Result<()> {
    let client = &init.sql.client;
    let name = &init.config.postgres.slot;
    let row = position::read(client, name).await?;
    let ownership = Ownership::read(client, name)
        .await?
        .filter(|ownership| ownership.phase == OwnershipPhase::Streaming);
    let Some((ownership, row)) = ownership.zip(row) else {
        return Err(Error::usage(
            "--for-good requires a completed cutover: the outbox has not been taken over from its pollers yet",
        ));
    };
    if let Some(pid) = read_slot(client, name)
        .await?
        .and_then(|slot| slot.active_pid)
    {
        return Err(Error::usage(
            Diagnostic::new(format!(
                "cannot apply --for-good while replication slot {name} is in use (PID {pid})"
            ))
            .with_detail("the running worker relies on the values that the cutover trigger writes")
            .with_hint("stop the worker while this command runs"),
        ));
    }
    if ownership
        .cutover_lsn
        .is_none_or(|fence| row.confirmed < fence)
    {
        return Err(Error::usage(
            Diagnostic::new("cannot apply --for-good yet")
                .with_detail("the worker has not streamed past the last poller-owned event")
                .with_hint("start the worker, and stop it once it has caught up"),
        ));
    }
    preflight::privileges(init, true).await?;
    refuse_rows_left_to_pollers(init, &ownership).await?;
    let now = init.describe().await?;
    let mut statements = Vec::new();
    for table in &init.config.tables {
        let oid = now.table(&table.name()).map(|found| found.oid);
        if let Some(oid) = oid.filter(|oid| ownership.columns.contains_key(oid)) {
            statements.push(drop_trigger_sql(
                &qualified(table),
                &function_name(client, oid).await?,
            ));
        }
    }
    statements.push(ownership::delete_sql(name));
    statements.push(position::increment_epoch_sql(name));
    statements.push(AuditAction::CutoverForGood.insert_sql(name, None));
    let statements = statements.join(";\n");
    if args.dry_run {
        out_sql!("BEGIN;\n{statements};\nCOMMIT;");
        return Ok(());
    }
    let wait = Duration::from_secs(args.wait);
    execute_with_retry(
        client,
        &init.config.tables,
        wait,
        COMPATIBLE_WITH_ALTER,
        &statements,
    )
    .await?;
    outln!(
        "removed the cutover trigger; every new event is now streamed, and the pollers' column can be dropped"
    );
    Ok(())
}
