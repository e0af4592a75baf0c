//! `cutover`: takes over an outbox from pollers without losing or duplicating events. The
//! application keeps writing, and the pollers may keep running.
//!
//! 1. Create the publication, slot and position row as `init` does, and record that the pollers
//!    deliver.
//! 2. Create the cutover trigger, which marks every new row as stream-owned (see
//!    [`crate::state::rows::ownership`]). The table lock waits for open writers, so no poller-owned row commits
//!    after the cutover LSN.
//! 3. Wait for the pollers to deliver their remaining rows, or deliver them with `--drain`.
//! 4. Let streaming start. The worker skips rows from before the cutover LSN, which are delivered.
//!
//! Each step checks the current state first, so an interrupted cutover can be rerun.

mod after_id;
pub(super) mod cautions;
mod drain;
mod flag_values;
mod go_ahead;
mod old_rows;
mod permanent;
mod preflight;
mod rerun;
pub(super) mod shared;
mod trial;
mod unpublished;

use std::time::Duration;

use tokio::time::{Instant, sleep};

use self::flag_values::FlagValues;
use self::shared::{mark_delivered, triggers_sql, update_sql};
use crate::check::{hazards, require_replication};
use crate::config::accept::Accepted;
use crate::config::{Config, TableConfig};
use crate::core::plural::{counted, counted_as};
use crate::core::{Lsn, Step, quote::Command};
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::kafka;
use crate::migration::bypass::warn_of_overtaken_keys;
use crate::output::with_notes_last;
use crate::output::{ProgressMeter, note, out_sql, outln};
use crate::postgres::catalog::{columns::ambiguous_lists, delayed, descriptor::check_table_kinds};
use crate::postgres::{self, CouldNot, Query};
use crate::predecessor;
use crate::setup::errors::handback_unfinished;
use crate::setup::kafka::require_topics;
use crate::setup::locks::{alter_tables, lock_command, lock_out_writers};
use crate::setup::open_transactions::wait_for_open_transactions;
use crate::setup::preconditions::refuse_other_stream;
use crate::setup::trigger::{CutoverTable, FlagArgs, TriggerMode};
use crate::setup::{init, migrations, options::InitOptions};
use crate::signals::interruptible;
use crate::state::audit::{self, CutoverDetail};
use crate::state::context::{Context, Lock};
use crate::state::rows::deletes;
use crate::state::rows::ownership::{self, Ownership, OwnershipPhase};
use crate::state::slot::position;
use crate::state::slot::snapshot::StateSnapshot;
use crate::state::slot::updates::{Intent, UpdateFacts};
use crate::worker_role::{grant_to_worker, print_column_grants, require_worker_role};

/// If the pollers deliver nothing for this long, the command warns that they might not be running.
const IDLE_POLLERS: Duration = Duration::from_secs(30);
/// The maximum number of passes that set a table's delivery timestamps. A rewrite during a pass
/// (VACUUM FULL, CLUSTER) can move rows to pages that were already processed.
const PASSES: usize = 3;
const NO_OWNERSHIP: &str = "outbox_tailer.ownership has no row for this cutover";

#[derive(Debug, clap::Args)]
pub struct CutoverArgs {
    /// Timestamp column that pollers set when they publish a row; a repeated cutover reuses the
    /// previous one [default: published_at]
    #[arg(long, value_name = "NAME")]
    pub column: Option<String>,
    #[command(flatten)]
    pub flag: FlagArgs,
    /// Confirm that pollers select rows by the timestamp column only, even if the table has a
    /// status column or the previous cutover used --flag
    #[arg(long, hide_short_help = true, conflicts_with = "flag")]
    pub no_flag: bool,
    /// Publish the pending rows that stopped pollers left behind
    #[arg(long)]
    pub drain: bool,
    /// Keep the pending rows that match this SQL condition unpublished, such as those that the
    /// pollers have given up; they are marked as delivered, and recorded as not streamed
    #[arg(long, value_name = "CONDITION", conflicts_with_all = ["after_id", "for_good"])]
    pub leave_unpublished: Option<String>,
    /// For a poller that tracks its progress by ID and is stopped: the last ID that it published
    #[arg(long, value_name = "ID", conflicts_with_all = ["column", "flag", "drain", "for_good"])]
    pub after_id: Option<String>,
    /// Column that --after-id refers to [default: the configured id column]
    #[arg(long, value_name = "NAME", requires = "after_id")]
    pub id_column: Option<String>,
    /// Remove the cutover trigger, so that the pollers' timestamp column can be dropped; handback
    /// is then impossible
    #[arg(long, conflicts_with_all = ["flag", "drain", "accept", "accept_differences"])]
    pub for_good: bool,
    #[command(flatten)]
    pub accepted: Accepted,
    /// Let a waiting worker stream after a cutover that moves keys to other partitions
    #[arg(long, hide_short_help = true, conflicts_with_all = ["after_id", "drain", "for_good"])]
    pub consumers_caught_up: bool,
    /// Grant this role the privileges that the worker needs [default: postgres.worker_role]
    #[arg(long, value_name = "ROLE")]
    pub worker_role: Option<String>,
    /// Print the planned steps without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Seconds to wait for locks, for older transactions, and for the pollers to retry a row
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    pub wait: u64,
}

/// Switches delivery from the pollers to the worker, and prints each step.
///
/// Returns a usage error, without changing anything, if the cutover trigger cannot hide new rows
/// from the pollers, or if consumers would notice the takeover. The command can safely be rerun after any error.
pub(crate) async fn cutover(config: &Config, args: &CutoverArgs) -> Result<()> {
    config.require_table("cutover")?;
    let steps = postgres::setting_up(Box::pin(run_steps(config, args)));
    match args.dry_run {
        true => with_notes_last(steps).await,
        false => steps.await,
    }
}

async fn run_steps(config: &Config, args: &CutoverArgs) -> Result<()> {
    let ctx = &mut Context::open_to_set_up(config, &[Lock::Setup], args.dry_run, args.wait).await?;
    if args.consumers_caught_up {
        return go_ahead::give(ctx).await;
    }
    let column = match &args.column {
        Some(column) => column.clone(),
        None => rerun::recorded_column(ctx).await?,
    };
    let setup = &InitOptions {
        from_now: true,
        accepted: args.accepted.clone(),
        worker_role: args.worker_role.clone(),
        ownership_column: Some(column.clone()),
        ..InitOptions::default()
    };
    require_replication(config).await?;
    require_worker_role(ctx, setup).await?;
    refuse_other_stream(ctx).await?;
    if migrations::upgrade_for_takeover(ctx).await?.is_break() {
        return Ok(());
    }
    ctx.disable_statement_timeout().await?;
    let delayed = delayed::Signs::read(ctx.client(), config).await?;
    // After the cutover, no poller waits for a due time any more.
    for warning in delayed.warnings.iter().cloned().chain(delayed.notes()) {
        note(&format!("warning: {warning}"));
    }
    for list in ambiguous_lists(ctx.client(), &config.tables).await? {
        note(&format!("note: {list}"));
    }
    if let Some(id) = &args.after_id {
        after_id::cutover(ctx, setup, id, args.id_column.as_deref()).await?;
        return grant_to_worker(ctx, setup).await.map(drop);
    }
    if args.for_good {
        return permanent::make_permanent(ctx).await;
    }

    let now = ctx.describe().await?;
    check_table_kinds(&now)?;
    let mut tables = CutoverTable::all(
        ctx.client(),
        &config.tables,
        &now,
        &column,
        args.flag.to_flag().as_ref(),
    )
    .await?;
    let begun = rerun::earlier_cutover(ctx, &tables).await?;
    if let Some(ownership) = &begun {
        tables.retain(|table| ownership.columns.contains_key(&table.oid)); // the other tables never had pollers
    }
    for table in &mut tables {
        table.leave_unpublished.clone_from(&args.leave_unpublished);
    }
    let tables = &tables[..];
    if let Some(ownership) = &begun
        && ownership.phase == OwnershipPhase::Returning
    {
        unblock_handback(ctx, tables, ownership, args.drain).await?;
        return Err(handback_unfinished());
    }
    if config.postgres.row_filter {
        return Err(Error::usage("cutover does not support postgres.row_filter")
            .because("a single replication slot must take over the whole outbox")
            .with_hint("remove postgres.row_filter and the publication's row filter, and run this command again")
            .with_step(Step::with("once the pollers are gone, run", Command::tailer("cutover --for-good")))
            .with_hint("only then split the outbox with row filters"));
    }
    unpublished::check(ctx, tables).await?;
    tables.iter().try_for_each(flag_values::check_delayed)?;
    tables.iter().for_each(flag_values::warn_of_delayed);
    let has_flag = tables.iter().any(|table| table.flag.is_some());
    let triggered_before = begun.filter(|ownership| ownership.cutover_lsn.is_some());
    let needs_slot = triggered_before.is_none();
    if needs_slot {
        flag_values::check(ctx, tables, args.flag.flag.is_none() && !args.no_flag).await?;
    } else if !args.no_flag && tables.iter().any(|table| table.flag.is_none()) {
        // The flag is stored with the trigger, and is lost with it.
        flag_values::require_previous_flag(ctx).await?;
    } else if args.no_flag && has_flag {
        note(
            "warning: --no-flag has no effect, because the cutover trigger keeps the flag that it was created with",
        );
    }
    if needs_slot {
        require_topics(config).await?;
    } else {
        kafka::preflight(&config.kafka, config.topics()).await?;
    }
    let to_drain = |table: &TableConfig| {
        let polled = tables
            .iter()
            .find(|polled| args.drain && polled.config.name() == table.name())?;
        Some(polled.is_pending())
    };
    hazards::warn(hazards::check(config, to_drain).await);
    let mut needs_trigger = true;
    if let Some(ownership) = &triggered_before {
        // A repeated cutover restores a stream that has begun, whatever has become of its tables.
        let updates = UpdateFacts::read(ctx.client(), config, Intent::Continue).await?;
        if !updates.has_streamed() {
            updates.require()?;
        }
        let is_intact = rerun::is_trigger_intact(ctx, tables).await?;
        if is_intact {
            rerun::update_triggers(ctx, tables).await?;
        }
        if ownership.phase != OwnershipPhase::Streaming {
            needs_trigger = !is_intact;
        } else if is_intact && is_done(ctx, ownership, tables).await? {
            return grant_to_worker(ctx, setup).await.map(drop);
        } else {
            rerun::require_stream_caught_up(ctx).await?;
            if args.drain {
                rerun::check_order(ctx, tables).await?;
                rerun::check_parked_keys(ctx, tables).await?;
            }
        }
        if needs_trigger {
            warn_of_overtaken_keys(ctx.client(), config, !args.drain).await;
        }
    }

    // Run the checks of the later steps in advance.
    preflight::privileges(ctx, needs_trigger).await?;
    if args.drain {
        preflight::may_update(ctx).await?;
    }
    if needs_slot {
        init::validate(ctx, setup).await?;
    }
    let mut untested = Vec::new();
    for table in tables.iter().filter(|_| args.drain) {
        if !preflight::stored_events(ctx, &table.config, &table.is_pending()).await? {
            untested.push(table);
        }
    }
    if needs_slot && ctx.dry_run {
        preflight::witness(ctx).await?;
    } else if needs_slot && ctx.is_fresh().await? {
        // Slot creation must wait for these transactions anyway. Waiting here does not block the
        // application, unlike the table lock of the trial.
        interruptible(wait_for_open_transactions(ctx)).await?;
    }
    if needs_trigger {
        trial::rehearse(ctx, tables).await?;
    }
    let review = if needs_slot {
        preflight::rows_and_records(ctx, tables, args.drain, &args.accepted).await?
    } else {
        // The newest rows are no longer the pollers'. A repeated cutover restores a stream that has
        // begun, so it refuses no difference.
        let polled = tables.iter().map(|table| preflight::polled(table, "false"));
        preflight::records(ctx, polled.collect(), &Accepted::ALL).await?
    };

    // From here on, a dry run prints what a real run changes.
    if needs_slot {
        if has_flag && !ctx.dry_run {
            // Update the rows before the slot exists, so that it does not have to decode these updates.
            let found = init::validate(ctx, setup).await?;
            init::prepare(ctx, setup, found).await?;
            set_timestamps(ctx, tables).await?;
        }
        init::set_up(ctx, setup).await?;
        for table in untested.into_iter().filter(|_| !ctx.dry_run) {
            preflight::stored_events(ctx, &table.config, &table.is_pending()).await?;
        }
        note(cautions::SECOND_PRODUCER);
        let flag = tables.iter().find_map(|table| table.flag.as_ref());
        preflight::note_effects_of_trigger(&column, flag);
        for table in tables {
            old_rows::warn(ctx, table, args.drain).await?;
        }
    }
    if !ctx.dry_run {
        let not_streamed = unpublished::record(ctx, tables, &review.unrecorded).await?;
        if needs_trigger {
            install_trigger(ctx, tables, column, review.report.keys_move, not_streamed).await?;
        }
    }
    // Later, such a row is one that an operator has given up in the way of an earlier release.
    if !ctx.dry_run && (needs_slot || ctx.row().await?.is_some_and(|row| row.instance.is_none())) {
        clear_failed_attempts(ctx, tables).await?;
    }
    grant_to_worker(ctx, setup).await?;
    if needs_slot && ctx.dry_run {
        let oids = Vec::from_iter(tables.iter().map(|table| table.oid));
        print_column_grants(ctx, setup, &oids).await?;
    }
    if ctx.dry_run {
        print_plan(ctx, tables, args.drain).await
    } else {
        take_over(ctx, tables, args).await
    }
}

/// Returns whether no row is pending, so that the cutover is complete. The cutover LSN must not
/// move under a running worker: that would end its streaming session and duplicate the events in
/// flight.
async fn is_done(
    ctx: &Context<'_>,
    ownership: &Ownership,
    tables: &[CutoverTable],
) -> Result<bool> {
    match (
        ownership.pending(ctx.client()).await?,
        ctx.active_pid().await?,
    ) {
        (0, worker) => {
            let rest = worker.map_or(" except start the worker", |_| "");
            require_no_gap(ctx).await?;
            outln!(
                "nothing to do{rest}: {}",
                boundary(ctx, ownership, tables).await?
            );
            Ok(true)
        }
        (pending, Some(pid)) => Err(Error::usage(format!(
            "{} pending after bypassing the cutover trigger",
            counted_as(pending, "event is", "events are")
        ))
        .because("such rows were inserted while the trigger did not fire, and this command can take them over only while no worker is streaming")
        .with_hint(format!(
            "stop the worker (backend PID {pid}) and run this command again"
        ))
        .with_hint("then start the worker")),
        (_, None) => Ok(false),
    }
}

/// Sets the ownership column of rows that pollers have marked as delivered only with a flag or a
/// status. After the cutover, that column alone determines whether a row is delivered.
async fn set_timestamps(ctx: &Context<'_>, tables: &[CutoverTable]) -> Result<()> {
    for (table, which) in flagged_rows(tables) {
        mark_delivered(ctx, table, &which).await?;
    }
    for values in FlagValues::of(ctx, tables) {
        values.refuse_undelivered_with_timestamp().await?; // recheck: the updates can take hours
    }
    Ok(())
}

/// Clears the timestamps that failed attempts have written between the last check and the creation
/// of the trigger, so that the cutover waits for these rows.
async fn clear_failed_attempts(ctx: &Context<'_>, tables: &[CutoverTable]) -> Result<()> {
    for table in tables {
        if let Some(which) = table.only_stamped()
            && table.count(ctx.client(), &which).await? > 0
        {
            let update = update_sql(table, &table.table, "NULL", &which);
            let what = "clear the timestamps of undelivered events";
            ctx.client().write(what, &update, &[]).await?;
        }
    }
    Ok(())
}

/// Returns each table whose pollers use a flag, with the condition for the delivered rows that lack
/// a timestamp.
fn flagged_rows(tables: &[CutoverTable]) -> impl Iterator<Item = (&CutoverTable, String)> {
    tables
        .iter()
        .filter_map(|table| Some((table, table.only_flagged()?)))
}

/// Creates or recreates the cutover trigger, and records the cutover LSN in the same transaction.
async fn install_trigger(
    ctx: &Context<'_>,
    tables: &[CutoverTable],
    column: String,
    keys_move: bool,
    not_streamed: u64,
) -> Result<()> {
    let (client, slot) = (ctx.client(), ctx.slot_name());
    let what = "create the cutover trigger";
    lock_out_writers(client, &ctx.config.tables, ctx.wait).await?;
    // The table may have changed since the rehearsal.
    trial::create_triggers(client, tables).await?;
    let oids = Vec::from_iter(tables.iter().map(|table| table.oid));
    let counted_deletes = deletes::baseline(client, slot, &oids).await?;
    let lsn = ownership::set_cutover_lsn(client, slot).await?;
    let lsn = lsn.ok_or_else(|| Error::bug(NO_OWNERSHIP))?;
    // A worker that uses an older cutover LSN must reread it. The row at which it halted precedes
    // the new LSN.
    position::clear_fence_refusal(client, slot).await?;
    let detail = CutoverDetail {
        column: Some(column),
        fence: Some(lsn.to_string()),
        flag: tables
            .iter()
            .find_map(|table| Some(table.flag.as_ref()?.options())),
        keys_move,
        rows_not_streamed: Some(not_streamed).filter(|rows| *rows > 0),
        counted_deletes,
        ..CutoverDetail::default()
    };
    audit::record(client, slot, &detail).await?;
    client.script(what, "COMMIT").await?;
    outln!(
        "created the cutover trigger, which hides new rows from the pollers so that only the worker publishes them; the pollers still publish the rows committed before LSN {lsn}"
    );
    Ok(())
}

/// Lets a worker pass the rows that bypassed the trigger, so that a handback can finish. New events
/// stay held, and `--drain` publishes no row ahead of them.
async fn unblock_handback(
    ctx: &mut Context<'_>,
    tables: &[CutoverTable],
    ownership: &Ownership,
    drain: bool,
) -> Result<()> {
    preflight::privileges(ctx, true).await?;
    if drain {
        rerun::check_order(ctx, tables).await?;
        rerun::check_parked_keys(ctx, tables).await?;
        preflight::may_update(ctx).await?;
    }
    warn_of_overtaken_keys(ctx.client(), ctx.config, !drain).await;
    let mut triggers = triggers_sql(tables, TriggerMode::Held);
    for table in tables.iter().filter(|_| drain) {
        triggers += &format!(";\n{}", rerun::hold_followers_sql(ctx, table).await?);
    }
    if ctx.dry_run {
        out_sql!(
            "{triggers};\n-- once the rows that bypassed the trigger are delivered, move the cutover LSN past them"
        );
        return Ok(());
    }
    // This waits for the open writers, and enables a disabled trigger.
    alter_tables(ctx, &triggers).await?;
    let (what, sql) = (
        "read the current WAL position",
        "SELECT pg_current_wal_insert_lsn()",
    );
    let lsn: Lsn = ctx.client().one(what, sql, &[]).await?;
    settle_pollers_rows(ctx, tables, ownership, drain).await?;
    // The halted worker watches the cutover LSN.
    let (slot, what) = (ctx.slot_name(), "record the cutover LSN");
    let transaction = ctx.sql.client.transaction().await.could_not(what)?;
    ownership::move_cutover_lsn(&transaction, slot, lsn).await?;
    position::clear_fence_refusal(&transaction, slot).await?;
    transaction.commit().await.could_not(what)?;
    outln!("the events that bypassed the cutover trigger are delivered, so the worker resumes");
    Ok(())
}

/// Settles the poller-owned rows, once the trigger exists, and lets streaming start.
async fn take_over(
    ctx: &mut Context<'_>,
    tables: &[CutoverTable],
    args: &CutoverArgs,
) -> Result<()> {
    let ownership = Ownership::read(ctx.client(), ctx.slot_name()).await?;
    let mut ownership = ownership.ok_or_else(|| Error::bug(NO_OWNERSHIP))?;
    settle_pollers_rows(ctx, tables, &ownership, args.drain).await?;
    ownership.take_over(ctx.client()).await?;
    outln!("{}", boundary(ctx, &ownership, tables).await?);
    require_no_gap(ctx).await?;
    let pollers = if has_delayed(tables) {
        ", except delayed ones; keep a poller running for those"
    } else {
        "; now stop the pollers"
    };
    outln!("cutover complete: `outbox-tailer run` publishes all events from now on{pollers}");
    go_ahead::note_if_needed(ctx).await
}

/// Returns once every poller-owned row is delivered and has its timestamp, or is delayed.
async fn settle_pollers_rows(
    ctx: &mut Context<'_>,
    tables: &[CutoverTable],
    ownership: &Ownership,
    drain: bool,
) -> Result<()> {
    // The pollers delivered these rows between `set_timestamps` and the creation of the trigger,
    // which sets the timestamp of later ones.
    for (table, which) in flagged_rows(tables) {
        let mut passes = 0;
        while let rows @ 1.. = table.count(ctx.client(), &which).await? {
            if passes == PASSES {
                let rows = counted(rows, "delivered event");
                return Err(Error::transient(format!("could not set the delivery timestamp of {rows} in {}", table.table))
                    .with_hint("check for a trigger, rule or policy that suppresses updates of the table, or a concurrent VACUUM FULL or CLUSTER")
                    .with_hint("then run this command again"));
            }
            mark_delivered(ctx, table, &which).await?;
            passes += 1;
        }
    }
    for hold in tables.iter().filter_map(CutoverTable::hold_delayed_sql) {
        let held = ctx
            .client()
            .run("leave the delayed rows to the pollers", &hold, &[])
            .await?;
        outln!("left {} to the pollers", counted(held, "delayed event"));
    }
    interruptible(finish_pollers(ctx, ownership, tables, drain)).await
}

/// Waits until no poller-owned row is pending. With `--drain`, delivers those rows first.
async fn finish_pollers(
    ctx: &mut Context<'_>,
    ownership: &Ownership,
    tables: &[CutoverTable],
    drain: bool,
) -> Result<()> {
    let all = ownership.pending(ctx.client()).await?;
    outln!(
        "{} still to be delivered by the pollers",
        counted_as(all, "event is", "events are")
    );
    if drain && all > 0 {
        let delivered = drain::deliver(ctx, tables, ownership, all).await?;
        outln!(
            "delivered {} on behalf of the pollers",
            counted(delivered, "event")
        );
    }
    let mut progress = ProgressMeter::new("events delivered by the pollers", Some(all));
    let (mut before, mut idle_since) = (all, Instant::now());
    loop {
        let began = Instant::now();
        let left = ownership.pending(ctx.client()).await?;
        if left == 0 {
            return Ok(());
        }
        if left != before {
            progress.update(all.saturating_sub(left));
            (before, idle_since) = (left, Instant::now());
        } else if idle_since.elapsed() >= IDLE_POLLERS {
            note(&format!(
                "no poller has delivered an event for {} s, and {} still pending; restart the pollers, or stop them all and run this command with --drain; if they have abandoned an event, interrupt this command, and repeat it with --leave-unpublished",
                IDLE_POLLERS.as_secs(),
                counted_as(left, "event is", "events are")
            ));
            for values in FlagValues::of(ctx, tables) {
                values.note_stuck_rows().await?;
            }
            idle_since = Instant::now();
        }
        sleep(predecessor::pause_after(began.elapsed())).await;
    }
}

/// Fails with the worker's refusal if the slot was dropped, invalidated or advanced since the cutover
/// began, so that the cutover does not report success.
async fn require_no_gap(ctx: &Context<'_>) -> Result<()> {
    for problem in StateSnapshot::of(ctx.client(), ctx.config, None)
        .await?
        .problems()
    {
        let error = problem.error();
        if error.kind == ErrorKind::Refusal(Refusal::Gap) {
            return Err(error);
        }
    }
    Ok(())
}

fn has_delayed(tables: &[CutoverTable]) -> bool {
    tables.iter().any(|table| !table.delayed.is_empty())
}

async fn boundary(
    ctx: &Context<'_>,
    ownership: &Ownership,
    tables: &[CutoverTable],
) -> Result<String> {
    let ours = ownership.stream_owned(ctx.client()).await?;
    let lsn = ownership
        .cutover_lsn
        .map_or_else(String::new, |lsn| lsn.to_string());
    let due = if has_delayed(tables) {
        " that is not delayed and was"
    } else {
        ""
    };
    Ok(format!(
        "the pollers have delivered every event{due} committed before LSN {lsn}; the worker will publish the later ones ({} so far)",
        counted(ours, "event"),
    ))
}

async fn print_plan(ctx: &Context<'_>, tables: &[CutoverTable], drain: bool) -> Result<()> {
    for (table, which) in flagged_rows(tables) {
        let update = update_sql(table, &table.table, "now()", &which);
        out_sql!(
            "-- in batches of pages, once before the slot is created and once after the trigger:\n{update};"
        );
    }
    for update in tables.iter().flat_map(unpublished::leave_sql) {
        out_sql!("-- these rows are also recorded in outbox_tailer.not_streamed:\n{update};");
    }
    out_sql!("BEGIN;\n{};", lock_command(&ctx.config.tables));
    out_sql!(
        "{};\n-- record the current LSN: the pollers publish the rows committed before it, and the worker those after it\nCOMMIT;",
        triggers_sql(tables, TriggerMode::StreamOwned)
    );
    for hold in tables.iter().filter_map(CutoverTable::hold_delayed_sql) {
        out_sql!("{hold};");
    }
    let mut pending = 0;
    for table in tables {
        pending += table.count(ctx.client(), &table.is_pending()).await?;
    }
    let who = if drain {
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
