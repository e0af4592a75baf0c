//! `handback`: gives an outbox back to pollers, while they and the producers run.
//!
//! 1. New rows are held: nobody delivers them yet.
//! 2. The stream goes on until it has delivered everything that was committed before.
//! 3. The worker leaves the slot, and all that is held becomes the pollers' at once.
//! 4. What we have delivered gets an ordinary time; trigger, slot, publication and position go, so that the
//!    server keeps no log for nobody.
//!
//! Each step looks at what is there, so that a run after a kill goes on with it.

use std::cell::Cell;
use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use serde_json::json;
use tokio::time::{Instant, sleep};
use tokio_postgres::Client;

use crate::catalog::slot::read_slot;
use crate::cli::HandbackArgs;
use crate::config::{Config, TableConfig};
use crate::core::Lsn;
use crate::error::{Error, Result};
use crate::output::{Progress, Waiting, note, tell, tell_sql};
use crate::ownership::{self, OwnerColumn, Ownership, Phase};
use crate::postgres::{self, sql_error};
use crate::prune::bounds::{PAGES, on_pages};
use crate::setup::fence::{Fenced, Stamp, removal};
use crate::setup::forget::{forget_statements, unneeded_publication};
use crate::setup::init::{Init, InitOptions};
use crate::setup::locks::{BESIDE_ALTER, BESIDE_UPDATE, change, lock_command};
use crate::signals::interruptible;
use crate::state::aside;
use crate::state::audit::{self, Action};
use crate::state::heap::Heap;
use crate::state::not_streamed::is_on_record;
use crate::state::position;
use crate::state::refusal::LastRefusal;
use crate::stored::catch_up::nudge;

/// An idle worker moves the position only now and then, and only once so much was written.
const NUDGE_INTERVAL: Duration = Duration::from_secs(5);
const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// Rest between two transactions that mark what was delivered.
const PAUSE: Duration = Duration::from_millis(20);

/// Makes the pollers the ones that deliver, and prints each step.
///
/// # Errors
/// A mistake when the outbox was not taken over from pollers; a wait when somebody holds the table for long.
/// It can be run again after any of them.
pub(crate) async fn handback(config: &Config, args: &HandbackArgs) -> Result<()> {
    let plan = InitOptions { dry_run: args.dry_run, wait: args.wait, ..InitOptions::default() };
    let sql = postgres::connect(&config.postgres).await?;
    let init = Init { config, args: &plan, sql, epoch: 0, shared: None };
    if !args.dry_run {
        init.wait_for_others().await?;
    }
    let unlimited = init.sql.client.batch_execute("SET statement_timeout = 0").await;
    unlimited.map_err(|e| sql_error("cannot set the time limits", e))?;
    let row = position::read(&init.sql.client, &config.postgres.slot).await?;
    let Some(ownership) = Ownership::read(&init.sql.client, &config.postgres.slot).await? else {
        return Err(Error::mistake(
            "no poller's column is on record: the outbox was not taken over with `outbox-tailer cutover`, or for good",
        ));
    };
    let Some(row) = row else {
        tell!("nothing to do: the pollers deliver");
        return Ok(());
    };
    let Some(column) = ownership.columns.values().next() else {
        return Err(Error::bug("no column is on record"));
    };
    let now = init.describe().await?;
    // Its events would be nobody's.
    let never = |table: &&TableConfig| {
        now.table(&table.name()).is_some_and(|table| !ownership.columns.contains_key(&table.oid))
    };
    if let Some(table) = config.tables.iter().find(never) {
        return Err(Error::mistake(format!(
            "table {} never had pollers, and slot {} goes with the handback: give it a slot, a publication and a configuration of its own first",
            table.name(),
            config.postgres.slot
        )));
    }
    let tables = Fenced::all(&init.sql.client, &config.tables, &now, column.name(), None).await?;
    if ownership.phase == Phase::Ours
        && audit::last_cutover(&init.sql.client, init.slot_name()).await?.keys_move
    {
        note(
            "warning: keys will move back: at the cutover the pollers chose other partitions than the worker. Start them only after this command, once consumers have caught up; or give them its partitioner (librdkafka: partitioner=murmur2_random)",
        );
    }
    if args.dry_run {
        return tell_plan(&init, &ownership, &tables).await;
    }
    if ownership.phase == Phase::Draining && row.instance.is_some() {
        return Err(Error::mistake(
            "the pollers finish what was written past the trigger: run `outbox-tailer cutover` to its end first",
        ));
    }
    let handback = Handback { init, args, tables, holds: Cell::new(false) };
    interruptible(handback.go_on(ownership)).await.map_err(|e| match handback.holds.get() {
        true => Error::new(
            e.kind,
            format!("{}; new events are held until `outbox-tailer handback` has come to its end", e.line()),
        ),
        false => e,
    })
}

struct Handback<'a> {
    init: Init<'a>,
    args: &'a HandbackArgs,
    tables: Vec<Fenced>,
    /// Nobody delivers new events.
    holds: Cell<bool>,
}

impl Handback<'_> {
    fn slot(&self) -> &str {
        &self.init.config.postgres.slot
    }

    /// From wherever an earlier run has come to.
    async fn go_on(&self, mut ownership: Ownership) -> Result<()> {
        if ownership.phase == Phase::Draining {
            ownership = self.give_up_cutover().await?;
        }
        if matches!(ownership.phase, Phase::Ours | Phase::Returning) {
            self.check_parked().await?;
            self.check_record().await?;
        }
        if ownership.phase == Phase::Ours {
            self.worker_is_there().await?;
            self.hold().await?;
            ownership.phase = Phase::Returning;
        }
        self.holds.set(true);
        if ownership.phase == Phase::Returning {
            self.stream_finishes().await?;
        }
        self.worker_leaves().await?;
        self.release(&ownership).await?;
        self.holds.set(false);
        self.drop_slot().await?;
        let cleaned = async {
            self.mark_delivered().await?;
            self.forget().await
        };
        cleaned.await.map_err(|e| {
            Error::new(
                e.kind,
                format!(
                    "the pollers deliver, and the slot is gone; trigger, publication and position are left: {}",
                    e.line()
                ),
            )
        })
    }

    /// Runs statements while nobody writes to the outbox, and nobody who has written is still at it.
    async fn between_writers(&self, wait: Duration, statements: &[String]) -> Result<()> {
        let tables = &self.init.config.tables;
        let all = format!("{};\n{}", lock_command(tables), statements.join(";\n"));
        change(&self.init.sql.client, tables, wait, BESIDE_UPDATE, &all).await.map(drop)
    }

    fn wait(&self) -> Duration {
        Duration::from_secs(self.args.wait)
    }

    fn each(&self, statement: impl Fn(&Fenced) -> String) -> Vec<String> {
        self.tables.iter().map(statement).collect()
    }

    /// Before the stream has begun.
    async fn give_up_cutover(&self) -> Result<Ownership> {
        let (client, slot) = (&self.init.sql.client, self.slot());
        // A worker may have begun this moment: it changes the same row.
        if ownership::give_up_cutover(client, slot).await? {
            tell!("gave up the cutover of slot {slot}");
        }
        let ownership = Ownership::read(client, slot).await?;
        ownership.ok_or_else(|| Error::bug("nothing is on record of the pollers"))
    }

    /// Pollers would deliver the later events of a key first, and never those that wait.
    async fn check_parked(&self) -> Result<()> {
        match aside::waiting(&self.init.sql.client, self.slot()).await? {
            0 => Ok(()),
            waiting => Err(Error::mistake(format!(
                "{waiting} events are parked, and nobody would deliver them: first `outbox-tailer parked --retry`, or `outbox-tailer parked --give-up EVENT_ID`"
            ))),
        }
    }

    /// What `accept-gap` has left out would be marked as delivered with all that is ours.
    async fn check_record(&self) -> Result<()> {
        let (client, slot) = (&self.init.sql.client, self.slot());
        let now = self.init.describe().await?;
        for (table, fenced) in self.init.config.tables.iter().zip(&self.tables) {
            for Heap { name, id, .. } in Heap::of(client, table, &now).await? {
                let count = format!(
                    "SELECT count(*) FROM ONLY {name} r WHERE {} AND {} AND NOT {}",
                    fenced.column.is_ours(),
                    is_on_record("$1", "$2::oid", &format!("r.{id}")),
                    audit::is_skipped("$1", &format!("r.{id}"))
                );
                let found = client.query_one(&count, &[&slot, &fenced.oid]).await;
                let left_out: i64 = found.map_err(|e| sql_error("cannot read what is on record", e))?.get(0);
                if left_out > 0 {
                    return Err(Error::mistake(format!(
                        "{left_out} events of table {} were never published, and the pollers would take them for delivered: publish them first with `outbox-tailer backfill --not-streamed`; one that it cannot publish is given up with: DELETE FROM outbox_tailer.not_streamed WHERE slot = {} AND event_id = '...'",
                        table.name(),
                        escape_literal(slot)
                    )));
                }
            }
        }
        Ok(())
    }

    /// Without one, what is held would stay so.
    async fn worker_is_there(&self) -> Result<()> {
        let (client, slot, began) = (&self.init.sql.client, self.slot(), Instant::now());
        let mut waiting = Waiting::for_ever();
        while !has_worker(client, slot).await? {
            let row = position::read(client, slot).await?;
            let refusal = row.as_ref().and_then(|row| row.refusal.as_ref()).map(LastRefusal::message);
            let why = match refusal {
                Some(refusal) => format!("the worker of slot {slot} refuses: {refusal}"),
                None => format!("no worker has slot {slot}: start one"),
            };
            if began.elapsed() >= self.wait() {
                return Err(Error::wait(format!(
                    "{why}; without it nothing can be handed back, and nothing was changed"
                )));
            }
            waiting.say(&why, || format!("waiting: {why}"));
            sleep(LOOK_INTERVAL).await;
        }
        Ok(())
    }

    async fn hold(&self) -> Result<()> {
        let mut statements = self.each(|table| table.stamping(Stamp::Held));
        statements.push(ownership::entering(self.slot(), Phase::Ours, Phase::Returning));
        self.between_writers(self.wait(), &statements).await?;
        tell!("new events are held from now on");
        Ok(())
    }

    /// Waits until everything that was committed before the first held row is delivered.
    async fn stream_finishes(&self) -> Result<()> {
        let (client, slot) = (&self.init.sql.client, self.slot());
        let failed = |e| sql_error("cannot read the position", e);
        let end: Lsn =
            client.query_one("SELECT pg_current_wal_insert_lsn()", &[]).await.map_err(failed)?.get(0);
        let mut nudged: Option<Instant> = None;
        let mut waiting = Waiting::for_ever();
        loop {
            let row = position::read(client, slot).await?;
            let row = row.ok_or_else(|| Error::wait(format!("the position row of slot {slot} is gone")))?;
            if row.confirmed >= end {
                break;
            }
            if nudged.is_none_or(|at| at.elapsed() > NUDGE_INTERVAL) {
                if nudged.is_some() {
                    let active = has_worker(client, slot).await?;
                    let refusal = row.refusal.as_ref().map(LastRefusal::message);
                    let doing = match (active, refusal) {
                        (true, _) => "its worker is at it".to_owned(),
                        (false, Some(refusal)) => format!("its worker refuses: {refusal}"),
                        (false, None) => "no worker has the slot: start one".to_owned(),
                    };
                    waiting.say(&doing, || {
                        format!("waiting for slot {slot} to deliver what was committed before {end}: {doing}")
                    });
                }
                nudge(client).await?;
                nudged = Some(Instant::now());
            }
            sleep(LOOK_INTERVAL).await;
        }
        let leave = format!(
            "BEGIN; {}; {}; COMMIT",
            ownership::entering(self.slot(), Phase::Returning, Phase::Returned),
            position::taking_away(self.slot())
        );
        client.batch_execute(&leave).await.map_err(|e| sql_error("cannot tell the worker to leave", e))?;
        tell!("the stream has delivered everything that was committed before {end}");
        Ok(())
    }

    /// It must not see the rows of the pollers.
    async fn worker_leaves(&self) -> Result<()> {
        let (mut waiting, slot) = (Waiting::for_ever(), self.slot());
        loop {
            let found = read_slot(&self.init.sql.client, slot).await?;
            let Some(pid) = found.and_then(|slot| slot.active_pid) else { return Ok(()) };
            if waiting.is_long(NUDGE_INTERVAL) {
                note(&format!("waiting for PID {pid} to leave slot {slot}"));
                waiting = Waiting::for_ever();
            }
            sleep(LOOK_INTERVAL).await;
        }
    }

    /// In one transaction, so that pollers see all of it or nothing; and after the lock, so that nothing stays
    /// held. Until it has succeeded nobody delivers what is held: it does not give up.
    async fn release(&self, ownership: &Ownership) -> Result<()> {
        let (stamp, undelivered): (_, fn(&OwnerColumn) -> String) = match ownership.fence {
            Some(_) => (Stamp::Delivered, OwnerColumn::is_held),
            None => (Stamp::Nothing, OwnerColumn::is_ours),
        };
        let mut statements = self.each(|table| table.stamping(stamp));
        statements.extend(self.each(|table| make_pending(table, undelivered)));
        self.between_writers(Duration::MAX, &statements).await?;
        tell!("the pollers deliver from now on");
        Ok(())
    }

    async fn drop_slot(&self) -> Result<()> {
        let drop =
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = $1";
        let dropped = self.init.sql.client.execute(drop, &[&self.slot()]).await;
        if dropped.map_err(|e| sql_error("cannot drop the slot", e))? > 0 {
            tell!("dropped slot {}", self.slot());
        }
        Ok(())
    }

    /// For jobs that clean up by age, and for a later cutover.
    async fn mark_delivered(&self) -> Result<()> {
        let (client, config) = (&self.init.sql.client, self.init.config);
        let now = self.init.describe().await?;
        let mut marked = 0;
        for (table, fenced) in config.tables.iter().zip(&self.tables) {
            for heap in Heap::of(client, table, &now).await? {
                let what = format!("pages of {} looked through", heap.name);
                let mut progress = Progress::new(what, Some(heap.pages.into()));
                for page in (0..heap.pages).step_by(PAGES as usize) {
                    let pages = page..heap.pages.min(page.saturating_add(PAGES));
                    let mark = format!(
                        "UPDATE ONLY {} r SET {} = now() WHERE {} AND {}",
                        heap.name,
                        fenced.column.quoted(),
                        on_pages(&pages),
                        fenced.column.is_ours()
                    );
                    let rows = change(client, &config.tables, self.wait(), BESIDE_UPDATE, &mark).await?;
                    marked += rows;
                    progress.tell(page.into());
                    if rows > 0 {
                        sleep(PAUSE).await;
                    }
                }
            }
        }
        tell!("marked {marked} events that the stream has delivered");
        Ok(())
    }

    async fn forget(&self) -> Result<()> {
        let (client, config) = (&self.init.sql.client, self.init.config);
        let removal = self.each(|table| removal(&table.table, &table.function)).join(";\n");
        change(client, &config.tables, self.wait(), BESIDE_ALTER, &removal).await?;
        let now = self.init.describe().await?;
        let publication = unneeded_publication(client, config, &now).await?;
        Action::Handback.record(client, self.slot(), &json!({})).await?;
        let forget = forget_statements(&self.init.sql.client, self.slot(), publication.as_deref()).await?;
        let forget = format!("BEGIN; {forget}; COMMIT");
        client.batch_execute(&forget).await.map_err(|e| sql_error("cannot forget the position", e))?;
        tell!(
            "removed the trigger, the position{}",
            publication.map_or(String::new(), |name| { format!(" and publication {name}") })
        );
        Ok(())
    }
}

async fn has_worker(client: &Client, slot: &str) -> Result<bool> {
    Ok(read_slot(client, slot).await?.is_some_and(|slot| slot.active_pid.is_some()))
}

fn make_pending(table: &Fenced, which: fn(&OwnerColumn) -> String) -> String {
    format!("UPDATE {} r SET {} = NULL WHERE {}", table.table, table.column.quoted(), which(&table.column))
}

async fn tell_plan(init: &Init<'_>, ownership: &Ownership, tables: &[Fenced]) -> Result<()> {
    if ownership.phase == Phase::Ours && !has_worker(&init.sql.client, &ownership.slot).await? {
        tell!("-- no worker has slot {}: start one first", ownership.slot);
    }
    tell_sql!("-- 1. new events are held\nBEGIN;\n{};", lock_command(&init.config.tables));
    tables.iter().for_each(|table| tell_sql!("{};", table.stamping(Stamp::Held)));
    tell_sql!("COMMIT;\n-- 2. the worker of slot {} finishes and leaves", ownership.slot);
    tell_sql!("-- 3. what is held becomes the pollers'\nBEGIN;\n{};", lock_command(&init.config.tables));
    tables.iter().for_each(|table| tell_sql!("{};", make_pending(table, OwnerColumn::is_held)));
    let ours = ownership.ours(&init.sql.client).await?;
    tell_sql!("COMMIT;\n-- 4. {ours} events that the stream delivers get an ordinary time");
    tell!("-- 5. trigger, slot, position and, where nobody else needs it, publication are removed");
    Ok(())
}
