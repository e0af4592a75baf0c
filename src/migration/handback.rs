//! `handback`: returns an outbox to its pollers while they and the application keep running.
//!
//! 1. The cutover trigger marks new rows as held, so that neither the worker nor the pollers
//!    deliver them.
//! 2. The worker publishes every event that was committed before the first held row.
//! 3. Unless the slot still owes events that would be lost, the worker releases it, and one
//!    transaction turns all held rows into pending ones.
//! 4. Streamed rows get an ordinary delivery timestamp. The trigger, slot, publication and position
//!    row are removed, so that the server does not retain WAL for an unused slot.
//!
//! Each step checks the current state first, so an interrupted handback can be rerun.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::cutover::shared::{mark_delivered, position_row, script, triggers_sql, update_sql};
use crate::check::{Purpose, require_privileges};
use crate::config::Config;
use crate::core::plural::{counted, counted_as};
use crate::core::{Diagnostic, Lsn, Step, quote::Command};
use crate::error::{Destructive, Error, Refusal, Result};
use crate::outbox::{catch_up::nudge, reading::READ_TABLE};
use crate::output::{Waiter, note, out_sql, outln};
use crate::postgres::{Query, catalog::descriptor::Descriptor};
use crate::setup::errors::kept_dead_letters;
use crate::setup::guard::{self, Cleared};
use crate::setup::locks::{COMPATIBLE_WITH_UPDATE, alter_tables, execute_with_retry, lock_command};
use crate::setup::publication::unneeded_publication;
use crate::setup::trigger::{CutoverTable, TriggerMode, drop_trigger_sql};
use crate::signals::interruptible;
use crate::state::audit::{self, HandbackDetail};
use crate::state::context::{Context, Lock};
use crate::state::rows::acknowledged::Heap;
use crate::state::rows::ownership::OwnershipPhase::{Draining, Returned, Returning, Streaming};
use crate::state::rows::ownership::{self, OwnerColumn, Ownership, change_phase_sql};
use crate::state::rows::standing::{Standing, Standings};
use crate::state::slot::position;
use crate::state::undelivered::lost_topics::{self, TopicNotes};
use crate::state::undelivered::owed::Owed;

/// How often to write WAL that prompts the worker to advance. An idle worker stores its position
/// only periodically, and only after enough WAL was written.
const NUDGE_INTERVAL: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for the topics' offsets. Without them, only the recorded losses count.
const KAFKA_LIMIT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub struct HandbackArgs {
    /// Print the planned steps without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Hand back even if Kafka lacks events that the pollers will not deliver; give the slot's name to confirm
    #[arg(long, hide_short_help = true, value_name = "SLOT")]
    pub give_up_undelivered: Option<String>,
    /// Seconds to wait for a worker and for locks; there is no limit once new events are being held
    /// back for the pollers
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    pub wait: u64,
}

/// Switches delivery from the worker back to the pollers, and prints each step.
///
/// Returns a usage error if the outbox was not taken over from pollers. The command can safely be
/// rerun after any error.
pub(crate) async fn handback(config: &Config, args: &HandbackArgs) -> Result<()> {
    let gives_up = guard::gives_up(config, args.give_up_undelivered.as_deref())?;
    let ctx = &Context::open(config, &[Lock::Setup], args.dry_run, args.wait).await?;
    let (client, slot) = (ctx.client(), ctx.slot_name());
    ctx.disable_statement_timeout().await?;
    let row = position::read(client, slot).await?;
    let Some(ownership) = Ownership::read(client, slot).await? else {
        return Err(Error::usage(
            "there are no pollers to hand the outbox back to: it was never taken over with `outbox-tailer cutover`, or the cutover was made permanent with --for-good",
        ).with_step(Step::with("to stop streaming without a handback, stop the worker and run", Command::tailer("drop"))));
    };
    let Some(row) = row else {
        outln!("nothing to do: the pollers already deliver the outbox");
        return Ok(());
    };
    let Some(column) = ownership.columns.values().next() else {
        return Err(Error::bug(
            "outbox_tailer.ownership records no ownership column",
        ));
    };
    if !ctx.dry_run {
        require_privileges(config, Purpose::Cutover).await?;
    }
    let now = ctx.describe().await?;
    if let Some(prefix) = row.descriptor.prefixes.keys().next() {
        return Err(Error::usage(format!(
            "pollers cannot deliver the messages with prefix {prefix:?}"
        ))
        .because(format!(
            "handback drops replication slot {slot}, so they would no longer be published"
        ))
        .with_step(
            Step::with("remove the prefix with", Command::tailer("init")).followed_by(" first"),
        ));
    }
    guard::require_recorded_sources(config, &row, &now)?;
    for name in config.tables.iter().map(|table| table.name()) {
        if now
            .table(&name)
            .is_some_and(|table| !ownership.columns.contains_key(&table.oid))
        {
            return Err(Error::usage(format!("cannot hand the outbox back, because table {name} never had pollers"))
                .because(format!("handback drops replication slot {slot}, so the table's events would no longer be published"))
                .with_hint("give the table its own slot, publication and configuration first (see docs/scaling.md)")
                .with_hint("then run this command again"));
        }
    }
    let tables =
        &CutoverTable::all(ctx.client(), &config.tables, &now, column.name(), None).await?;
    if ownership.phase == Streaming && audit::last_cutover(client, slot).await?.keys_move {
        note(
            "warning: keys will move back to other partitions, because at the cutover the pollers used other keys or another partitioner than the worker; start the pollers only after this command has finished and consumers have caught up, or switch them to the worker's partitioner (for murmur2 in librdkafka: partitioner=murmur2_random)",
        );
    }
    for table in tables.iter().filter(|table| table.config.delayed.is_some()) {
        warn_of_delayed_rows(ctx, table, &now).await?;
    }
    if ctx.dry_run {
        return print_plan(ctx, &ownership, tables).await;
    }
    if ownership.phase == Draining && row.instance.is_some() {
        return Err(Error::usage("a repeated cutover is still waiting for the pollers to deliver the events that bypassed the cutover trigger")
            .with_step(Step::run(Command::tailer("cutover")).followed_by(" to finish it first")));
    }
    let mut holds_events = false;
    match interruptible(run_steps(
        ctx,
        tables,
        ownership,
        gives_up,
        &mut holds_events,
    ))
    .await
    {
        Err(e) if holds_events => Err(Error::new(e.kind, e.diagnostic()).with_step(
            Step::with(
                "new events are held back until the handback finishes, so run",
                Command::tailer("handback"),
            )
            .followed_by(" again"),
        )),
        result => result,
    }
}

/// Warns of delayed rows that were skipped or given up. The handback marks them as delivered.
async fn warn_of_delayed_rows(
    ctx: &Context<'_>,
    table: &CutoverTable,
    now: &Descriptor,
) -> Result<()> {
    let mut rows = 0;
    for heap in Heap::of(ctx.client(), &table.config, now).await? {
        let count = format!(
            "SELECT count(*) FROM ONLY {} r WHERE {} AND {}",
            heap.name,
            table.column.is_stream_owned(),
            heap.is_delayed
        );
        rows += ctx.client().one::<i64>(READ_TABLE, &count, &[]).await?;
    }
    if rows > 0 {
        note(&format!(
            "warning: table {} has {} that the worker has not published and the pollers will treat as delivered; to have such an event sent, insert it again after the handback",
            table.config.name(),
            counted(rows, "delayed event")
        ));
    }
    Ok(())
}

/// Runs the remaining steps, starting from the phase that an earlier run reached. `holds_events` is
/// set while new events are held back, which an error must mention.
async fn run_steps(
    ctx: &Context<'_>,
    tables: &[CutoverTable],
    mut ownership: Ownership,
    gives_up: bool,
    holds_events: &mut bool,
) -> Result<()> {
    let (client, config, slot) = (ctx.client(), ctx.config, ctx.slot_name());
    // The table lock waits for open writers and blocks new ones.
    let execute_locked = async |wait, statements: [String; 2]| {
        let all = format!(
            "{};\n{}",
            lock_command(&config.tables),
            statements.join(";\n")
        );
        execute_with_retry(client, &config.tables, wait, COMPATIBLE_WITH_UPDATE, &all).await
    };
    if ownership.phase == Draining {
        // A worker might be starting to stream right now. It updates the same row, so only one of
        // the two succeeds.
        if ownership::cancel_cutover(client, slot).await? {
            outln!("cancelled the unfinished cutover of replication slot {slot}");
        }
        let missing = || Error::bug("outbox_tailer.ownership has no row for this handback");
        ownership = Ownership::read(client, slot).await?.ok_or_else(missing)?;
    }
    if ownership.phase == Streaming {
        // Fail before any event is held back.
        if !gives_up {
            let mut owed = Owed::read(client, config).await?;
            owed.lost_topics.extend(find_lost_topics(ctx).await?);
            if owed.stored_copies() > 0 {
                return Err(stored_copies_error(slot, &owed));
            }
            check_rows(ctx, tables, &owed).await?;
        }
        wait_for_worker(ctx).await?;
        let hold = [
            triggers_sql(tables, TriggerMode::Held),
            change_phase_sql(slot, Streaming, Returning),
        ];
        execute_locked(ctx.wait, hold).await?;
        outln!("new events are now held back until the pollers take over");
        ownership.phase = Returning;
    }
    *holds_events = true;
    let end = match ownership.phase {
        Returning => Some(wait_for_stream(ctx).await?),
        _ => None,
    };

    // Make the worker release the slot, unless a stream-owned event is undelivered. Until this
    // commits, the worker can park an event and `accept-gap` can leave one out.
    let lost_topics = find_lost_topics(ctx).await?;
    let step = if gives_up {
        guard::Step::GiveUp
    } else {
        guard::Step::Forget
    };
    let mut cleared = Cleared::check(client, config, step, ctx.wait)
        .await?
        .map_err(|left| stored_copies_error(slot, &left.owed))?;
    cleared.owed.lost_topics.extend(lost_topics);
    let (mode, undelivered): (_, fn(&OwnerColumn) -> String) = if ownership.cutover_lsn.is_some() {
        if !gives_up {
            check_rows(ctx, tables, &cleared.owed).await?;
        }
        (TriggerMode::KeepDelivered, OwnerColumn::is_held)
    } else {
        // The stream-owned rows of a cancelled cutover all return to the pollers.
        (TriggerMode::PassThrough, OwnerColumn::is_marked)
    };
    let leave = [
        change_phase_sql(slot, Returning, Returned),
        position::increment_epoch_sql(slot),
    ];
    cleared
        .commit(
            "signal the worker to release the replication slot",
            &leave.join(";"),
        )
        .await?;
    if let Some(end) = end {
        outln!("the worker has published every event committed before {end}");
    }
    // The worker must not stream the poller-owned rows that follow.
    let mut noted = Instant::now();
    while let Some(pid) = ctx.active_pid().await? {
        if noted.elapsed() >= NUDGE_INTERVAL {
            note(&format!(
                "waiting for PID {pid} to release replication slot {slot}"
            ));
            noted = Instant::now();
        }
        sleep(POLL_INTERVAL).await;
    }

    // One transaction makes the held rows visible to the pollers together, and the table lock
    // ensures that no row stays held. The lock wait has no timeout, because held rows are not
    // delivered until it succeeds.
    execute_locked(
        Duration::MAX,
        [
            triggers_sql(tables, mode),
            reset_to_pending_sql(tables, undelivered),
        ],
    )
    .await?;
    outln!("the pollers deliver the outbox from now on");
    *holds_events = false;
    if cleared.drop_slot().await? {
        outln!("dropped replication slot {slot}");
    }
    clean_up(ctx, tables, &cleared).await.map_err(|e| {
        Error::new(
            e.kind,
            format!(
                "the pollers deliver the outbox again and the replication slot was dropped, but the cutover trigger, publication and position row could not be removed: {}",
                e.cause()
            ),
        )
        .with_steps(e.diagnostic().steps())
    })
}

/// Returns the topics that have lost events, even if the worker has not noticed yet.
async fn find_lost_topics(ctx: &Context<'_>) -> Result<BTreeSet<String>> {
    let notes = TopicNotes::read(ctx.client(), ctx.config, ctx.slot_name()).await?;
    Ok(notes.compare(ctx.config, KAFKA_LIMIT).await.lost)
}

/// Fails if the handback would mark rows as delivered whose events Kafka does not have.
async fn check_rows(ctx: &Context<'_>, tables: &[CutoverTable], owed: &Owed) -> Result<()> {
    let error = if let Some(topic) = owed.lost_topics.first() {
        Error::usage(lost_topics::describe(&ctx.config.tables, topic))
            .because("a handback would mark those rows as delivered")
    } else if let missing @ 1.. = owed.missing_events() {
        let events = counted_as(missing, "event is", "events are");
        Error::usage(format!(
            "{events} missing from Kafka, and the pollers would treat their rows as delivered"
        ))
        .with_step(
            Step::with("first run", Command::tailer("repair"))
                .giving_up("puts them behind newer events")
                .followed_by(", then wait until `outbox-tailer unverified` no longer lists them"),
        )
    } else {
        return check_not_streamed(ctx, tables).await;
    };
    Err(or_give_up(error, ctx.slot_name()))
}

fn or_give_up(error: Error, slot: &str) -> Error {
    error.or_give_up(
        "or, to hand back anyway",
        Destructive::GiveUpUndelivered(slot),
    )
}

/// Fails if rows are listed in `outbox_tailer.not_streamed`, as after `accept-gap`. The
/// handback would mark them as delivered although they were never published.
async fn check_not_streamed(ctx: &Context<'_>, tables: &[CutoverTable]) -> Result<()> {
    let (client, slot) = (ctx.client(), ctx.slot_name());
    for table in tables {
        let standings = Standings::read(client, &[slot], &table.config, table.oid).await?;
        let Some(entries) = &standings.not_streamed else {
            continue;
        };
        let is_owed = standings.any("true", |standing| match standing {
            Standing::NotStreamed | Standing::Disputed | Standing::PartialDeadLetter => true,
            // The guard counts the parked events.
            Standing::Parked
            | Standing::Skipped
            | Standing::Pollers
            | Standing::DeadLetter
            | Standing::Released
            | Standing::Bypassed
            | Standing::Polled
            | Standing::Unproven
            | Standing::Acknowledged => false,
        });
        let which = format!(
            "(EXISTS (SELECT {}) OR ({} AND {})) AND {is_owed}",
            entries.of_row,
            table.column.is_stream_owned(),
            standings.is_in_doubt()
        );
        if let rows @ 1.. = table.count(client, &which).await? {
            let rows = counted(rows, "unpublished event");
            let error = Error::usage(format!(
                "table {} has {rows} that the pollers would treat as delivered",
                table.config.name()
            ))
            .with_step(
                Step::run(Command::tailer("backfill --not-streamed"))
                    .followed_by(" first")
                    .giving_up("puts them behind newer events"),
            );
            return Err(or_give_up(error, slot));
        }
    }
    Ok(())
}

/// Waits until a worker is streaming. Without one the handback could not finish, and new events
/// would stay held.
async fn wait_for_worker(ctx: &Context<'_>) -> Result<()> {
    let slot = ctx.slot_name();
    let mut waiting = ctx.waiter();
    while ctx.active_pid().await?.is_none() {
        let refusal = position::read(ctx.client(), slot)
            .await?
            .and_then(|row| row.refusal);
        let (why, steps) = match refusal {
            Some(refusal) => {
                let halt = refusal.error();
                let why = format!(
                    "the worker of replication slot {slot} has halted: {}",
                    halt.cause()
                );
                (why, halt.diagnostic().steps())
            }
            None => (
                format!("no worker is streaming from replication slot {slot}"),
                vec![Step::new("start one, and run this command again")],
            ),
        };
        if waiting.has_timed_out() {
            return Err(Error::transient(
                "handback needs a running worker and has changed nothing",
            )
            .because(why)
            .with_steps(steps));
        }
        let why = Diagnostic::new(why).with_steps(steps).to_string();
        waiting.note_once(&why, || format!("waiting for a worker: {why}"));
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Waits until everything that was committed before the first held row is published or parked, and
/// returns the LSN that bounds it.
async fn wait_for_stream(ctx: &Context<'_>) -> Result<Lsn> {
    let (client, slot) = (ctx.client(), ctx.slot_name());
    let end = client
        .one(
            "read the current WAL position",
            "SELECT pg_current_wal_insert_lsn()",
            &[],
        )
        .await?;
    let mut nudged: Option<Instant> = None;
    let mut waiting = Waiter::without_timeout();
    loop {
        let row = position_row(ctx, "handback").await?;
        if row.confirmed >= end {
            return Ok(end);
        }
        // The remedy is `cutover`, which cannot run beside this command.
        if let Some(refusal) = &row.refusal
            && refusal.is(Refusal::Fence)
        {
            return Err(refusal.error());
        }
        if nudged.is_none_or(|at| at.elapsed() > NUDGE_INTERVAL) {
            if nudged.is_some() {
                let doing = match (ctx.active_pid().await?, row.refusal) {
                    (Some(_), _) => "the worker is still publishing",
                    (None, Some(refusal)) => {
                        &format!("the worker has halted: {}", refusal.message())
                    }
                    (None, None) => "no worker is streaming from the slot; start one",
                };
                waiting.note_once(doing, || {
                    format!("waiting until the events committed before {end} are published from replication slot {slot}: {doing}")
                });
            }
            nudge(client).await?;
            nudged = Some(Instant::now());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Replaces the stream-owned marker with the current time, for jobs that delete rows by age and for
/// a later cutover. Then removes the trigger, the publication and the position row.
async fn clean_up(ctx: &Context<'_>, tables: &[CutoverTable], cleared: &Cleared<'_>) -> Result<()> {
    let mut marked = 0;
    for table in tables {
        marked += mark_delivered(ctx, table, &table.column.is_stream_owned()).await?;
    }
    outln!("marked {} as delivered", counted(marked, "streamed event"));
    alter_tables(
        ctx,
        &script(tables, |table| {
            drop_trigger_sql(&table.table, &table.function)
        }),
    )
    .await?;
    let publication =
        unneeded_publication(ctx.client(), ctx.config, &ctx.describe().await?).await?;
    let owed = &cleared.owed;
    let detail = HandbackDetail {
        owed: owed.clone().into(),
    };
    audit::record(ctx.client(), ctx.slot_name(), &detail).await?;
    cleared.forget(publication.as_deref()).await?;
    if !owed.is_empty() {
        outln!("gave up what the replication slot still owed: {owed}");
    }
    let dropped = publication.map(|name| format!(", and dropped publication {name}"));
    outln!(
        "removed the cutover trigger and the position row{}",
        dropped.unwrap_or_default()
    );
    Ok(())
}

/// Returns the error for parked events or kept dead letters. The pollers would deliver later events
/// of their keys, but never these.
fn stored_copies_error(slot: &str, owed: &Owed) -> Error {
    if owed.parked_events == 0 {
        return or_give_up(Error::usage(kept_dead_letters(owed)), slot);
    }
    let parked = counted_as(owed.parked_events, "event is", "events are");
    Error::usage(format!(
        "{parked} parked and would never be delivered after a handback"
    ))
    .with_step(Step::with("first run", Command::tailer("parked --retry")))
    .or_give_up(
        "or, for an event that can never be published",
        Destructive::GiveUpParked,
    )
}

fn reset_to_pending_sql(tables: &[CutoverTable], which: fn(&OwnerColumn) -> String) -> String {
    script(tables, |table| {
        update_sql(table, &table.table, "NULL", &which(&table.column))
    })
}

async fn print_plan(
    ctx: &Context<'_>,
    ownership: &Ownership,
    tables: &[CutoverTable],
) -> Result<()> {
    let (slot, lock) = (ctx.slot_name(), lock_command(&ctx.config.tables));
    if ownership.phase == Streaming && ctx.active_pid().await?.is_none() {
        outln!("-- no worker is streaming from replication slot {slot}; start one first");
    }
    let owed = Owed::read(ctx.client(), ctx.config).await?;
    if !owed.is_empty() {
        outln!("-- replication slot {slot} still owes {owed}");
    }
    out_sql!(
        "-- 1. hold back new events\nBEGIN;\n{lock};\n{};\nCOMMIT;\n\
         -- 2. wait for the worker to publish the remaining events and release replication slot {slot}\n\
         -- 3. release the held events to the pollers\nBEGIN;\n{lock};\n{};\nCOMMIT;\n\
         -- 4. mark the rows that the worker has published ({}) as delivered, with the current time\n\
         -- 5. remove the cutover trigger, the replication slot, the position row and, unless it is still needed, the publication",
        triggers_sql(tables, TriggerMode::Held),
        reset_to_pending_sql(tables, OwnerColumn::is_held),
        counted(ownership.stream_owned(ctx.client()).await?, "event")
    );
    Ok(())
}
