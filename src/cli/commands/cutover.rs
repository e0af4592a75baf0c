//! `cutover`: takes over an outbox from pollers without losing or duplicating events. The
//! application keeps writing, and the pollers may keep running.
//!
//! 1. Create the publication, slot and position row as `init` does, and record that the pollers
//!    deliver.
//! 2. Create the cutover trigger, which marks every new row as stream-owned (see
//!    [`crate::state::ownership`]). The table lock waits for open writers, so no poller-owned row commits
//!    after the cutover LSN.
//! 3. Wait for the pollers to deliver their remaining rows, or deliver them with `--drain`.
//! 4. Let streaming start. The worker skips rows from before the cutover LSN, which are delivered.
//!
//! Each step checks the current state first, so an interrupted cutover can be rerun.

mod after_id;
mod delayed_rows;
mod delivery_timestamps;
pub(crate) mod drain;
mod flag_values;
mod keys;
mod permanent;
mod preflight;
mod publishable;
mod rerun;
mod trial;

use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};

use self::flag_values::FlagValues;
use crate::check::hazards;
use crate::check::postgres::require_replication;
use crate::check::worker_role;
use crate::cli::args::CutoverArgs;
use crate::config::{Config, TableConfig, qualified};
use crate::core::Diagnostic;
use crate::core::plural::{counted, counted_as};
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::output::{ProgressMeter, Waiter, note, out_sql, outln, visible};
use crate::postgres::catalog::delayed;
use crate::postgres::catalog::descriptor::check_table_kinds;
use crate::postgres::catalog::slot::read_slot;
use crate::postgres::{self, sql_error};
use crate::setup::init::{Init, InitOptions};
use crate::setup::locks::lock_out_writers;
use crate::setup::trigger::{CutoverTable, FlagColumn};
use crate::signals::interruptible;
use crate::state::audit::{AuditAction, CutoverDetail};
use crate::state::ownership::{self, Ownership, OwnershipPhase};
use crate::state::position;
use crate::state::snapshot::StateSnapshot;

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
    let mut init = Init::connect(config, &plan).await?;
    let column = match &args.column {
        Some(column) => column.clone(),
        None => rerun::recorded_column(&init.sql.client, &config.postgres.slot).await?,
    };
    init.ownership_column = Some(&column);
    require_replication(config).await?;
    worker_role::require(&init, init.args).await?;
    init.refuse_other_stream().await?;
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
        return worker_role::grant(&init, init.args).await.map(drop);
    }
    if args.for_good {
        return permanent::make_permanent(&init).await;
    }
    let mut tables = cutover_tables(&init, args, &column).await?;
    let begun = rerun::earlier_cutover(&init, &tables).await?;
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
    tables.iter().try_for_each(delayed_rows::check_values)?;
    delayed_rows::warn(config, &tables);
    let triggered_before = begun.filter(|ownership| ownership.cutover_lsn.is_some());
    if triggered_before.is_none() {
        flag_values::check(&init, args, &tables).await?;
    } else if args.no_flag && tables.iter().any(|table| table.flag.is_some()) {
        note(
            "warning: --no-flag has no effect, because the cutover trigger keeps the flag that it was created with",
        );
    }
    let keys_move = keys::compare(config, &init.sql.client).await?;
    let due = |table: &TableConfig| {
        let target = tables
            .iter()
            .find(|target| target.table == qualified(table));
        target.filter(|_| args.drain).map(CutoverTable::is_pending)
    };
    hazards::warn(hazards::check(config, due).await);
    let mut needs_trigger = true;
    if let Some(ownership) = &triggered_before {
        let stands = rerun::is_trigger_intact(&init, ownership, &tables).await?;
        if stands {
            delayed_rows::update_triggers(&init, &tables).await?;
        }
        let is_ours = ownership.phase == OwnershipPhase::Streaming;
        if is_ours {
            if stands && is_done(&init, ownership, &tables).await? {
                return worker_role::grant(&init, init.args).await.map(drop);
            }
            rerun::require_stream_caught_up(&init).await?;
            if args.drain {
                rerun::check_order(&init, &tables).await?;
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
        worker_role::grant(&init, init.args).await?;
        return print_plan(&init, args, &tables).await;
    }
    if needs_trigger {
        install_trigger(&init, args, &tables, keys_move).await?;
    }
    worker_role::grant(&init, init.args).await?;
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
    outln!("{}", boundary(&init, &ownership, &tables).await?);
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
    if args.drain {
        preflight::may_update(init).await?;
    }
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

async fn read_ownership(init: &Init<'_>) -> Result<Ownership> {
    let ownership = Ownership::read(&init.sql.client, &init.config.postgres.slot).await?;
    ownership.ok_or_else(|| Error::bug("outbox_tailer.ownership has no row for this cutover"))
}

/// Returns whether no row is pending, so that the cutover is complete. The cutover LSN must not
/// move under a running worker: that would end its streaming session and duplicate the events in
/// flight.
async fn is_done(init: &Init<'_>, ownership: &Ownership, tables: &[CutoverTable]) -> Result<bool> {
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
            outln!(
                "nothing to do{rest}: {}",
                boundary(init, ownership, tables).await?
            );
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

async fn boundary(
    init: &Init<'_>,
    ownership: &Ownership,
    tables: &[CutoverTable],
) -> Result<String> {
    let ours = ownership.stream_owned(&init.sql.client).await?;
    let fence = ownership
        .cutover_lsn
        .map_or_else(String::new, |fence| fence.to_string());
    let due = if tables.iter().any(|table| !table.delayed.is_empty()) {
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
