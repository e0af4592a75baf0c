//! `handback`: returns an outbox to its pollers while they and the application keep running.
//!
//! 1. The cutover trigger marks new rows as held, so that neither the worker nor the pollers
//!    deliver them.
//! 2. The worker publishes every event that was committed before the first held row.
//! 3. Unless an event is parked or not streamed, the worker releases the slot, and one
//!    transaction turns all held rows into pending ones.
//! 4. Streamed rows get an ordinary delivery timestamp. The trigger, slot, publication and position
//!    row are removed, so that the server does not retain WAL for an unused slot.
//!
//! Each step checks the current state first, so an interrupted handback can be rerun.

use std::cell::Cell;
use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use serde_json::json;
use tokio::time::{Instant, sleep};
use tokio_postgres::Client;

use crate::check::Purpose;
use crate::check::postgres::require_privileges;
use crate::cli::args::HandbackArgs;
use crate::config::{Config, TableConfig};
use crate::core::Diagnostic;
use crate::core::Lsn;
use crate::core::plural::{counted, counted_as};
use crate::core::quote::Command;
use crate::error::{Error, Result};
use crate::outbox::catch_up::nudge;
use crate::outbox::prune::limits::{PAGES, on_pages};
use crate::outbox::reading::unreadable;
use crate::output::{ProgressMeter, Waiter, note, out_sql, outln, visible};
use crate::postgres::catalog::slot::read_slot;
use crate::postgres::sql_error;
use crate::setup::guard::{self, Cleared, Step, Undelivered};
use crate::setup::init::{Init, InitOptions};
use crate::setup::locks::{COMPATIBLE_WITH_UPDATE, execute_with_retry, lock_command};
use crate::setup::teardown::unneeded_publication;
use crate::setup::trigger::{CutoverTable, TriggerMode, drop_trigger_sql};
use crate::signals::interruptible;
use crate::state::audit::{self, AuditAction};
use crate::state::heap::Heap;
use crate::state::ownership::{self, OwnerColumn, Ownership, OwnershipPhase};
use crate::state::position;
use crate::state::refusal::LastRefusal;
use crate::state::standing::{Standing, Standings};

/// How often to write WAL that prompts the worker to advance. An idle worker stores its position
/// only periodically, and only after enough WAL was written.
const NUDGE_INTERVAL: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The pause between two transactions that mark rows as delivered.
const PAUSE: Duration = Duration::from_millis(20);

/// Switches delivery from the worker back to the pollers, and prints each step.
///
/// Returns a usage error if the outbox was not taken over from pollers. The command can safely be
/// rerun after any error.
pub(crate) async fn handback(config: &Config, args: &HandbackArgs) -> Result<()> {
    let plan = InitOptions {
        dry_run: args.dry_run,
        wait: args.wait,
        ..InitOptions::default()
    };
    let init = Init::connect(config, &plan).await?;
    let unlimited = init
        .sql
        .client
        .batch_execute("SET statement_timeout = 0")
        .await;
    unlimited.map_err(|e| sql_error("could not disable statement_timeout", e))?;
    let row = position::read(&init.sql.client, &config.postgres.slot).await?;
    let Some(ownership) = Ownership::read(&init.sql.client, &config.postgres.slot).await? else {
        return Err(Error::usage(
            "there are no pollers to hand the outbox back to: it was never taken over with `outbox-tailer cutover`, or the cutover was made permanent with --for-good",
        ));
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
    if !args.dry_run {
        require_privileges(config, Purpose::Cutover).await?;
    }
    let now = init.describe().await?;
    if let Some(prefix) = row.descriptor.prefixes.keys().next() {
        return Err(Error::usage(
            Diagnostic::new(format!(
                "pollers cannot deliver the messages with prefix {prefix:?}"
            ))
            .with_detail(format!(
                "handback drops replication slot {}, so they would no longer be published",
                config.postgres.slot
            ))
            .with_hint("remove the prefix with `outbox-tailer init` first"),
        ));
    }
    guard::require_recorded_sources(config, &row, &now)?;
    // A table that never had pollers would have no publisher after the handback.
    let never = |table: &&TableConfig| {
        now.table(&table.name())
            .is_some_and(|table| !ownership.columns.contains_key(&table.oid))
    };
    if let Some(table) = config.tables.iter().find(never) {
        return Err(Error::usage(
            Diagnostic::new(format!("table {} never had pollers", table.name()))
                .with_detail(format!("handback drops replication slot {}, so the table's events would no longer be published", config.postgres.slot))
                .with_hint("give the table its own slot, publication and configuration first"),
        ));
    }
    let tables =
        CutoverTable::all(&init.sql.client, &config.tables, &now, column.name(), None).await?;
    if ownership.phase == OwnershipPhase::Streaming
        && audit::last_cutover(&init.sql.client, init.slot_name())
            .await?
            .keys_move
    {
        note(
            "warning: keys will move back to other partitions, because at the cutover the pollers used a different partitioner than the worker; start the pollers only after this command has finished and consumers have caught up, or switch them to the worker's partitioner (for murmur2 in librdkafka: partitioner=murmur2_random)",
        );
    }
    warn_of_delayed_rows(&init, &tables).await?;
    if args.dry_run {
        return print_plan(&init, &ownership, &tables).await;
    }
    if ownership.phase == OwnershipPhase::Draining && row.instance.is_some() {
        return Err(Error::usage(
            Diagnostic::new("a repeated cutover is still waiting for the pollers to deliver the events that bypassed the cutover trigger")
                .with_hint("run `outbox-tailer cutover` to finish it first")
                .suggesting(Command::tailer("cutover")),
        ));
    }
    let handback = Handback {
        init,
        args,
        tables,
        holds: Cell::new(false),
    };
    interruptible(handback.resume(ownership)).await.map_err(|e| match handback.holds.get() {
        true => Error::new(
            e.kind,
            e.diagnostic().with_hint("new events are held back until the handback finishes, so run `outbox-tailer handback` again"),
        ),
        false => e,
    })
}

/// Warns of delayed rows that were skipped or given up. The handback marks them as delivered.
async fn warn_of_delayed_rows(init: &Init<'_>, targets: &[CutoverTable]) -> Result<()> {
    let client = &init.sql.client;
    let now = init.describe().await?;
    let tables = init.config.tables.iter().zip(targets);
    for (table, target) in tables.filter(|(table, _)| table.delayed.is_some()) {
        let mut rows = 0;
        for heap in Heap::of(client, table, &now).await? {
            let which = format!(
                "{} AND {}",
                target.column.is_stream_owned(),
                heap.is_delayed()
            );
            let count = format!("SELECT count(*) FROM ONLY {} r WHERE {which}", heap.name);
            let found = client.query_one(&count, &[]).await;
            rows += found.map_err(unreadable)?.get::<_, i64>(0);
        }
        if rows > 0 {
            note(&visible(&format!(
                "warning: table {} has {} that the worker has not published and the pollers will treat as delivered; to have such an event sent, insert it again after the handback",
                table.name(),
                counted(rows, "delayed event")
            )));
        }
    }
    Ok(())
}

struct Handback<'a> {
    init: Init<'a>,
    args: &'a HandbackArgs,
    tables: Vec<CutoverTable>,
    /// Whether new events are currently held back, which an error must mention.
    holds: Cell<bool>,
}

impl Handback<'_> {
    fn slot(&self) -> &str {
        &self.init.config.postgres.slot
    }

    /// Runs the remaining steps, starting from the phase that an earlier run reached.
    async fn resume(&self, mut ownership: Ownership) -> Result<()> {
        if ownership.phase == OwnershipPhase::Draining {
            ownership = self.cancel_cutover().await?;
        }
        if ownership.phase == OwnershipPhase::Streaming {
            // Fail before any event is held back.
            let left =
                guard::undelivered(&self.init.sql.client, self.init.config, Step::Forget).await?;
            if left.parked > 0 {
                return Err(parked_error(left));
            }
            self.check_not_streamed().await?;
            self.wait_for_worker().await?;
            self.hold().await?;
            ownership.phase = OwnershipPhase::Returning;
        }
        self.holds.set(true);
        let mut end = None;
        if ownership.phase == OwnershipPhase::Returning {
            end = Some(self.wait_for_stream().await?);
        }
        let cleared = self.end_stream(&ownership).await?;
        if let Some(end) = end {
            outln!("the worker has published every event committed before {end}");
        }
        self.wait_for_slot_release().await?;
        self.release(&ownership).await?;
        self.holds.set(false);
        if cleared.drop_slot().await? {
            outln!("dropped replication slot {}", self.slot());
        }
        let cleaned = async {
            self.mark_delivered(&cleared).await?;
            self.remove_setup(&cleared).await
        };
        cleaned.await.map_err(|e| {
            Error::new(
                e.kind,
                format!(
                    "the pollers deliver the outbox again and the replication slot was dropped, but the cutover trigger, publication and position row could not be removed: {}",
                    e.line()
                ),
            )
        })
    }

    /// Runs statements in one transaction, under a table lock that waits for open writers and
    /// blocks new ones.
    async fn execute_locked(&self, wait: Duration, statements: &[String]) -> Result<()> {
        let tables = &self.init.config.tables;
        let all = format!("{};\n{}", lock_command(tables), statements.join(";\n"));
        execute_with_retry(
            &self.init.sql.client,
            tables,
            wait,
            COMPATIBLE_WITH_UPDATE,
            &all,
        )
        .await
        .map(drop)
    }

    fn wait(&self) -> Duration {
        Duration::from_secs(self.args.wait)
    }

    fn each(&self, statement: impl Fn(&CutoverTable) -> String) -> Vec<String> {
        self.tables.iter().map(statement).collect()
    }

    /// Cancels a cutover after which streaming has not started yet, and returns the resulting
    /// ownership.
    async fn cancel_cutover(&self) -> Result<Ownership> {
        let client = &self.init.sql.client;
        let slot = self.slot();
        // A worker might be starting to stream right now. It updates the same row, so only one of
        // the two succeeds.
        if ownership::cancel_cutover(client, slot).await? {
            outln!("cancelled the unfinished cutover of replication slot {slot}");
        }
        let ownership = Ownership::read(client, slot).await?;
        ownership.ok_or_else(|| Error::bug("outbox_tailer.ownership has no row for this handback"))
    }

    /// Makes the worker release the slot, unless a stream-owned event is undelivered. Until this
    /// commits, the worker can park an event and `accept-gap` can leave one out.
    async fn end_stream(&self, ownership: &Ownership) -> Result<Cleared<'_>> {
        let slot = self.slot();
        let cleared = Cleared::check(
            &self.init.sql.client,
            self.init.config,
            Step::Forget,
            self.wait(),
        );
        let cleared = cleared.await?.map_err(parked_error)?;
        // The stream-owned rows of a cancelled cutover all return to the pollers.
        if ownership.cutover_lsn.is_some() {
            self.check_not_streamed().await?;
        }
        let leave = [
            ownership::change_phase_sql(slot, OwnershipPhase::Returning, OwnershipPhase::Returned),
            position::increment_epoch_sql(slot),
        ];
        let what = "could not signal the worker to release the replication slot";
        cleared.commit(what, &leave.join(";")).await?;
        Ok(cleared)
    }

    /// Fails if stream-owned rows are listed in `outbox_tailer.not_streamed`, as after
    /// `accept-gap`. The handback would mark them as delivered although they were never published.
    async fn check_not_streamed(&self) -> Result<()> {
        let client = &self.init.sql.client;
        let slot = self.slot();
        for (table, target) in self.init.config.tables.iter().zip(&self.tables) {
            let standings = Standings::read(client, &[slot], table, target.oid).await?;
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
                | Standing::Bypassed
                | Standing::Polled
                | Standing::Unproven
                | Standing::Acknowledged => false,
            });
            let count = format!(
                "SELECT count(*) FROM {} r WHERE {} AND EXISTS (SELECT {}) AND {is_owed}",
                target.table,
                target.column.is_stream_owned(),
                entries.of_row
            );
            let found = client.query_one(&count, &[]).await;
            let left_out: i64 = found.map_err(unreadable)?.get(0);
            if left_out > 0 {
                return Err(Error::usage(
                    Diagnostic::new(format!("table {} has {} that the pollers would treat as delivered", table.name(), counted(left_out, "unpublished event")))
                        .with_hint(format!(
                            "run `outbox-tailer backfill --not-streamed` first; to abandon an event that it cannot publish, run: DELETE FROM outbox_tailer.not_streamed WHERE slot = {} AND event_id = '...'",
                            escape_literal(slot)
                        ))
                        .suggesting(Command::tailer("backfill --not-streamed")),
                ));
            }
        }
        Ok(())
    }

    /// Waits until a worker is streaming. Without one the handback could not finish, and new events
    /// would stay held.
    async fn wait_for_worker(&self) -> Result<()> {
        let client = &self.init.sql.client;
        let slot = self.slot();
        let began = Instant::now();
        let mut waiting = Waiter::without_timeout();
        while !has_worker(client, slot).await? {
            let row = position::read(client, slot).await?;
            let refusal = row
                .as_ref()
                .and_then(|row| row.refusal.as_ref())
                .map(LastRefusal::message);
            let why = match refusal {
                Some(refusal) => {
                    format!("the worker of replication slot {slot} has halted: {refusal}")
                }
                None => format!("no worker is streaming from replication slot {slot}; start one"),
            };
            if began.elapsed() >= self.wait() {
                return Err(Error::transient(format!(
                    "handback needs a running worker and has changed nothing: {why}"
                )));
            }
            waiting.note_once(&why, || format!("waiting for a worker: {why}"));
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn hold(&self) -> Result<()> {
        let mut statements = self.each(|table| table.create_trigger_sql(TriggerMode::Held));
        statements.push(ownership::change_phase_sql(
            self.slot(),
            OwnershipPhase::Streaming,
            OwnershipPhase::Returning,
        ));
        self.execute_locked(self.wait(), &statements).await?;
        outln!("new events are now held back until the pollers take over");
        Ok(())
    }

    /// Waits until everything that was committed before the first held row is published or
    /// parked, and returns the LSN that bounds it.
    async fn wait_for_stream(&self) -> Result<Lsn> {
        let client = &self.init.sql.client;
        let slot = self.slot();
        let failed = |e| sql_error("could not read the current WAL position", e);
        let end: Lsn = client
            .query_one("SELECT pg_current_wal_insert_lsn()", &[])
            .await
            .map_err(failed)?
            .get(0);
        let mut nudged: Option<Instant> = None;
        let mut waiting = Waiter::without_timeout();
        loop {
            let row = position::read(client, slot).await?;
            let row = row.ok_or_else(|| {
                Error::transient(format!(
                    "the position row of replication slot {slot} was deleted during the handback"
                ))
            })?;
            if row.confirmed >= end {
                return Ok(end);
            }
            if nudged.is_none_or(|at| at.elapsed() > NUDGE_INTERVAL) {
                if nudged.is_some() {
                    let active = has_worker(client, slot).await?;
                    let refusal = row.refusal.as_ref().map(LastRefusal::message);
                    let doing = match (active, refusal) {
                        (true, _) => "the worker is still publishing".to_owned(),
                        (false, Some(refusal)) => format!("the worker has halted: {refusal}"),
                        (false, None) => {
                            "no worker is streaming from the slot; start one".to_owned()
                        }
                    };
                    waiting.note_once(&doing, || {
                        format!("waiting until the events committed before {end} are published from replication slot {slot}: {doing}")
                    });
                }
                nudge(client).await?;
                nudged = Some(Instant::now());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the worker has released the slot, because it must not stream the poller-owned
    /// rows that follow.
    async fn wait_for_slot_release(&self) -> Result<()> {
        let mut waiting = Waiter::without_timeout();
        let slot = self.slot();
        loop {
            let found = read_slot(&self.init.sql.client, slot).await?;
            let Some(pid) = found.and_then(|slot| slot.active_pid) else {
                return Ok(());
            };
            if waiting.needs_note(NUDGE_INTERVAL) {
                note(&format!(
                    "waiting for PID {pid} to release replication slot {slot}"
                ));
                waiting = Waiter::without_timeout();
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Turns all held rows into pending rows. One transaction makes them visible to the pollers
    /// together, and the table lock ensures that no row stays held. The lock wait has no timeout,
    /// because held rows are not delivered until it succeeds.
    async fn release(&self, ownership: &Ownership) -> Result<()> {
        let (stamp, undelivered): (_, fn(&OwnerColumn) -> String) = match ownership.cutover_lsn {
            Some(_) => (TriggerMode::KeepDelivered, OwnerColumn::is_held),
            None => (TriggerMode::PassThrough, OwnerColumn::is_marked),
        };
        let mut statements = self.each(|table| table.create_trigger_sql(stamp));
        statements.extend(self.each(|table| reset_to_pending_sql(table, undelivered)));
        self.execute_locked(Duration::MAX, &statements).await?;
        outln!("the pollers deliver the outbox from now on");
        Ok(())
    }

    /// Replaces the stream-owned marker with the current time, for jobs that delete rows by age and
    /// for a later cutover.
    async fn mark_delivered(&self, cleared: &Cleared<'_>) -> Result<()> {
        let client = cleared.client();
        let config = self.init.config;
        let now = self.init.describe().await?;
        let mut marked = 0;
        for (table, target) in config.tables.iter().zip(&self.tables) {
            for heap in Heap::of(client, table, &now).await? {
                let what = format!("pages of {} scanned", heap.name);
                let mut progress = ProgressMeter::new(what, Some(heap.pages.into()));
                for page in (0..heap.pages).step_by(PAGES as usize) {
                    let pages = page..heap.pages.min(page.saturating_add(PAGES));
                    let mark = format!(
                        "UPDATE ONLY {} r SET {} = now() WHERE {} AND {}",
                        heap.name,
                        target.column.quoted(),
                        on_pages(&pages),
                        target.column.is_stream_owned()
                    );
                    let rows = execute_with_retry(
                        client,
                        &config.tables,
                        self.wait(),
                        COMPATIBLE_WITH_UPDATE,
                        &mark,
                    )
                    .await?;
                    marked += rows;
                    progress.update(page.into());
                    if rows > 0 {
                        sleep(PAUSE).await;
                    }
                }
            }
        }
        outln!("marked {} as delivered", counted(marked, "streamed event"));
        Ok(())
    }

    async fn remove_setup(&self, cleared: &Cleared<'_>) -> Result<()> {
        let client = &self.init.sql.client;
        let config = self.init.config;
        let removal = self
            .each(|table| drop_trigger_sql(&table.table, &table.function))
            .join(";\n");
        self.init.alter_tables(&removal).await?;
        let now = self.init.describe().await?;
        let publication = unneeded_publication(client, config, &now).await?;
        AuditAction::Handback
            .record(client, self.slot(), &json!({}))
            .await?;
        cleared.forget(publication.as_deref()).await?;
        outln!(
            "removed the cutover trigger and the position row{}",
            publication.map_or(String::new(), |name| {
                format!(", and dropped publication {name}")
            })
        );
        Ok(())
    }
}

/// Returns the error for parked events. The pollers would deliver later events of their keys, but
/// never the parked ones.
fn parked_error(left: Undelivered) -> Error {
    Error::usage(
        Diagnostic::new(format!(
            "{} parked and would never be delivered after a handback",
            counted_as(left.parked, "event is", "events are")
        ))
        .with_hint(
            "first run `outbox-tailer parked --retry` or `outbox-tailer parked --give-up EVENT_ID`, which leaves the event unpublished",
        )
        .suggesting(Command::tailer("parked --retry")),
    )
}

async fn has_worker(client: &Client, slot: &str) -> Result<bool> {
    Ok(read_slot(client, slot)
        .await?
        .is_some_and(|slot| slot.active_pid.is_some()))
}

fn reset_to_pending_sql(table: &CutoverTable, which: fn(&OwnerColumn) -> String) -> String {
    format!(
        "UPDATE {} r SET {} = NULL WHERE {}",
        table.table,
        table.column.quoted(),
        which(&table.column)
    )
}

async fn print_plan(init: &Init<'_>, ownership: &Ownership, tables: &[CutoverTable]) -> Result<()> {
    if ownership.phase == OwnershipPhase::Streaming
        && !has_worker(&init.sql.client, &ownership.slot).await?
    {
        outln!(
            "-- no worker is streaming from replication slot {}; start one first",
            ownership.slot
        );
    }
    out_sql!(
        "-- 1. hold back new events\nBEGIN;\n{};",
        lock_command(&init.config.tables)
    );
    tables
        .iter()
        .for_each(|table| out_sql!("{};", table.create_trigger_sql(TriggerMode::Held)));
    out_sql!(
        "COMMIT;\n-- 2. wait for the worker to publish the remaining events and release replication slot {}",
        ownership.slot
    );
    out_sql!(
        "-- 3. release the held events to the pollers\nBEGIN;\n{};",
        lock_command(&init.config.tables)
    );
    tables
        .iter()
        .for_each(|table| out_sql!("{};", reset_to_pending_sql(table, OwnerColumn::is_held)));
    let ours = ownership.stream_owned(&init.sql.client).await?;
    out_sql!(
        "COMMIT;\n-- 4. mark {} as delivered with the current time",
        counted(ours, "stream-owned event")
    );
    outln!(
        "-- 5. remove the cutover trigger, the replication slot, the position row and, unless it is still needed, the publication"
    );
    Ok(())
}
