//! Runs a plan in a database of its own: the worker, the faults, and the order of the steps.

use std::collections::{BTreeSet, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use postgres::Client;
use postgres::error::SqlState;
use postgres::types::PgLsn;
use serde_json::Value;

use super::application::Transaction;
use super::ledger::{Backup, Event, Record, Row, Verdict, Violation};
use super::operator::Command;
use super::plan::Action::{self, *};
use super::plan::{Plan, Step};
use super::schema::{Schema, TABLES, Trait};
use super::topics::FollowedTopic;
use crate::support::oracle::Topic;
use crate::support::servers::{self, Postgres};
use crate::support::test_env::unique;
use crate::support::worker::Worker;
use crate::support::{eventually, poll};

/// How long a step waits for the worker or a command. Giving up is no failure, because a random
/// history has many states in which neither can proceed.
pub const PATIENCE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Outcome {
    /// The number of steps that were begun.
    pub steps: usize,
    pub violation: Option<Violation>,
    /// The steps, with the commits and the output of the commands.
    pub trace: String,
    /// The commands and the waits for the worker, and whether each succeeded.
    pub attempts: Vec<(Action, bool)>,
}

pub struct History<'a> {
    pub schema: &'a Schema,
    pub outcome: Outcome,
    server: &'a Postgres,
    pub brokers: String,
    /// The name of the database, the slot and the publication.
    pub name: String,
    folder: PathBuf,
    pub config: PathBuf,
    pub client: Client,
    pub topics: Vec<FollowedTopic>,
    worker: Option<Worker>,
    pub command: Option<Command>,

    /// The ledger, in commit order.
    pub events: Vec<Event>,
    pub serial: usize,
    /// The last revision of each table, topic and key.
    pub revisions: HashMap<(usize, usize, &'static str), u64>,
    pub open: Option<Transaction>,
    /// The application's idle connections.
    pub idle: Vec<Client>,

    pub configured: BTreeSet<usize>,
    /// The tables all of whose new events the stream must deliver. Beside pollers, the cutover
    /// trigger decides that instead.
    pub streamed: BTreeSet<usize>,
    pub has_pollers: bool,
    pub is_cut_over: bool,
    /// Only the worker has published since this LSN.
    pub streamed_since: u64,
    /// The LSN at which the worker last caught up.
    caught_up: u64,
}

impl<'a> History<'a> {
    pub fn run(server: &'a Postgres, plan: &'a Plan) -> Outcome {
        let mut history = History::begin(server, &plan.schema);
        let verdict = catch_unwind(AssertUnwindSafe(|| history.take_all(&plan.steps)));
        let verdict = verdict.unwrap_or_else(|panic| {
            let detail = panic.downcast_ref::<String>().cloned().unwrap_or_default();
            Err(Violation {
                rule: "the test panicked",
                detail,
            })
        });
        history.stop_worker(Kill);
        history.outcome.violation = verdict.err();
        std::mem::take(&mut history.outcome)
    }

    fn begin(server: &'a Postgres, schema: &'a Schema) -> Self {
        let name = unique();
        let create = format!("CREATE DATABASE {name}");
        server.connect("postgres").batch_execute(&create).unwrap();
        let mut client = server.connect(&name);
        client
            .batch_execute(&TABLES.map(|table| schema.create_table(table)).join(";"))
            .unwrap();
        let brokers = servers::shared_kafka().brokers();
        let topic = |n| FollowedTopic::create(&brokers, &format!("{name}-{n}"));
        let mut history = History {
            topics: (0..schema.topic_count()).map(topic).collect(),
            schema,
            outcome: Outcome::default(),
            server,
            brokers,
            name,
            folder: servers::folder("model"),
            config: PathBuf::new(),
            client,
            worker: None,
            command: None,
            events: Vec::new(),
            serial: 0,
            revisions: HashMap::new(),
            open: None,
            idle: Vec::new(),
            configured: schema.first_tables(),
            streamed: BTreeSet::new(),
            has_pollers: schema.has(Trait::Pollers),
            is_cut_over: false,
            streamed_since: 0,
            caught_up: 0,
        };
        history.config = history.config_with(&history.configured);
        history
    }

    fn take_all(&mut self, steps: &[Step]) -> Verdict {
        for step in steps {
            self.outcome.steps += 1;
            self.take(*step)?;
        }
        // These steps expose an event that is lost but has not been reported as delivered yet.
        [Commit, Resolve, Prune]
            .into_iter()
            .try_for_each(|action| self.take(Step::plain(action)))
    }

    fn take(&mut self, step: Step) -> Verdict {
        // A topic can be recreated between an interrupted command and its rerun.
        let is_interrupted = self.command.as_ref().is_some_and(Command::is_interrupted);
        if !(step.action.overlaps() || step.action == RecreateTopic && is_interrupted) {
            self.finish_command()?;
        }
        self.log(&step.to_string());
        let mut written = Ok(());
        match step.action {
            Write | WriteOversized | WriteAndDelete | WriteDraft | Begin | Bypass => {
                written = self.write(step);
            }
            Update | Delete | DeleteOversized | Promote | Truncate | Rewrite => {
                written = self.modify(step);
            }
            Commit => self.commit(),
            Rollback => self.open = None,
            Poll => self.poll(),
            Start => self.start_worker(),
            Stop | Kill => _ = self.stop_worker(step.action),
            DropSlot => self.damage_slot("pg_drop_replication_slot(slot_name)"),
            AdvanceSlot => {
                self.damage_slot("pg_replication_slot_advance(slot_name, pg_current_wal_lsn())");
            }
            RecreateTopic => self.recreate_topic(step.table % self.topics.len())?,
            RaiseLimit => {
                let topics = self.topics.iter();
                topics.for_each(|followed| followed.topic.set("max.message.bytes", "100000"));
                self.restart_worker();
            }
            CatchUp => _ = self.catch_up(),
            Resolve => self.resolve()?,
            _ => self.start_command(step)?,
        }
        if let Err(e) = written {
            let expected = [
                SqlState::LOCK_NOT_AVAILABLE,
                SqlState::T_R_DEADLOCK_DETECTED,
            ];
            assert!(
                e.code().is_some_and(|code| expected.contains(code)),
                "{e:?}"
            );
            self.log("  rolled back, because a table is locked");
        }
        self.judge()
    }

    /// Sets up a stream if there is none, and resolves the worker's refusals as the runbook says.
    fn resolve(&mut self) -> Verdict {
        if self.position().is_none() {
            self.take(Step::plain(if self.has_pollers {
                Cutover
            } else {
                InitFromNow
            }))?;
        }
        let mut tried = Vec::new();
        for _ in 0..6 {
            let refusal = self.catch_up().unwrap_or_default();
            self.judge()?;
            let remedies: &[Action] = match refusal["refusal"].as_str() {
                Some("poison") => &[Skip],
                Some("gap" | "publication") => &[RecoverSkipping, AcceptGap],
                Some("fence") => &[Cutover],
                Some("sealed") => &[Unseal],
                _ => &[],
            };
            let is_new = |action: &&Action| **action == Skip || !tried.contains(*action);
            let Some(&action) = remedies.iter().find(is_new) else {
                break;
            };
            tried.push(action);
            self.take(Step::plain(action))?;
        }
        Ok(())
    }

    /// Runs the worker until the position has passed the present, and then the watermark for it.
    /// Returns the log line of the refusal if it halts instead.
    pub fn catch_up(&mut self) -> Option<Value> {
        self.position()?;
        // A halted worker notices a resolved refusal only after a pause.
        if self.refusal().is_some() {
            self.stop_worker(Kill);
        }
        self.start_worker();
        let began = Instant::now();
        let start = self.lsn();
        let passes = |history: &mut Self| {
            let target = history.lsn();
            loop {
                // An idle worker advances its position only over a certain amount of WAL.
                let noise = "SELECT pg_logical_emit_message(true, 'noise', repeat('x', 70000))";
                history.client.batch_execute(noise).unwrap();
                poll(began);
                if history.position() > Some(target) {
                    return true;
                }
                let has_exited = history.worker.as_mut().unwrap().try_wait().is_some();
                if has_exited || history.refusal().is_some() || began.elapsed() > PATIENCE {
                    return false;
                }
            }
        };
        let has_caught_up = (0..3).all(|_| passes(self));
        self.outcome.attempts.push((CatchUp, has_caught_up));
        if has_caught_up {
            self.caught_up = start;
        } else {
            let last = self
                .worker
                .as_ref()
                .unwrap()
                .log()
                .pop()
                .unwrap_or_default();
            self.log(&format!(
                "  the worker has not caught up: {}",
                last["message"]
            ));
        }
        self.recheck_parked();
        self.refusal()
    }

    /// Returns the log line of the refusal at which the worker is halted.
    fn refusal(&self) -> Option<Value> {
        let mut states = self.worker.as_ref()?.log().into_iter();
        states
            .rfind(|line| !line["ready"].is_null())
            .filter(|line| line["refusal"].is_string())
    }

    pub fn start_worker(&mut self) {
        if self
            .worker
            .as_mut()
            .is_none_or(|worker| worker.try_wait().is_some())
        {
            self.worker = Some(Worker::start(&self.config, &[]));
        }
    }

    /// Ends the worker as `Stop` or `Kill` says. Returns whether one was running.
    pub fn stop_worker(&mut self, how: Action) -> bool {
        let Some(mut worker) = self.worker.take_if(|worker| worker.try_wait().is_none()) else {
            return false;
        };
        worker.signal(if how == Stop { "TERM" } else { "KILL" });
        worker.wait();
        let active =
            "SELECT FROM pg_replication_slots WHERE slot_name = current_database() AND active";
        eventually("the slot is released", || {
            let is_released = self.client.query(active, &[]).unwrap().is_empty();
            (is_released || self.command.is_some()).then_some(())
        });
        true
    }

    pub fn restart_worker(&mut self) {
        if self.stop_worker(Stop) {
            self.start_worker();
        }
    }

    /// Applies an SQL function to the slot, after which it has none of the events so far.
    fn damage_slot(&mut self, call: &str) {
        self.stop_worker(Kill);
        let sql =
            format!("SELECT {call} FROM pg_replication_slots WHERE slot_name = current_database()");
        eventually("the slot is free", || self.client.batch_execute(&sql).ok());
        self.change(|e| e.backup == Backup::Slot, |e| e.backup = Backup::None);
    }

    fn recreate_topic(&mut self, topic: usize) -> Verdict {
        let was_running = self.stop_worker(Stop);
        self.read_topics(true)?;
        self.judge()?;
        let is_erased = |e: &Event| e.topic == topic && e.record == Record::Present;
        // The loss is detectable only if the worker has stored an offset of this topic.
        let streamed = self.streamed_since + 1..=self.caught_up;
        let is_detectable = !self.schema.has(Trait::AutomaticRecovery)
            && self
                .events
                .iter()
                .any(|e| is_erased(e) && streamed.contains(&e.lsn));
        self.change(is_erased, |e| {
            let is_kept = is_detectable && e.row == Row::Stored;
            e.record = if is_kept {
                Record::Erased
            } else {
                Record::Forgotten
            };
        });
        self.topics[topic].topic.delete();
        self.topics[topic] = FollowedTopic::create(&self.brokers, &self.topics[topic].topic.name);
        if was_running {
            self.start_worker();
        }
        Ok(())
    }

    /// Writes the configuration file for these tables, and returns its path.
    pub fn config_with(&self, tables: &BTreeSet<usize>) -> PathBuf {
        let name = String::from_iter(tables.iter().map(usize::to_string));
        let path = self.folder.join(name + ".toml");
        if !path.exists() {
            let servers = [&*self.server.url(&self.name), &self.brokers];
            std::fs::write(
                &path,
                self.schema
                    .config(&self.name, servers, &self.folder, tables),
            )
            .unwrap();
        }
        path
    }

    pub fn connect(&self) -> Client {
        self.server.connect(&self.name)
    }

    pub fn lsn(&mut self) -> u64 {
        let row = self
            .client
            .query_one("SELECT pg_current_wal_insert_lsn()", &[]);
        row.unwrap().get::<_, PgLsn>(0).into()
    }

    /// Returns the position, or `None` if there is no stream.
    pub fn position(&mut self) -> Option<u64> {
        match self
            .client
            .query_opt("SELECT confirmed_lsn FROM outbox_tailer.position", &[])
        {
            Err(e) if e.code() == Some(&SqlState::UNDEFINED_TABLE) => None,
            row => Some(row.unwrap()?.get::<_, PgLsn>(0).into()),
        }
    }

    pub fn has_slot(&mut self) -> bool {
        let sql = "SELECT FROM pg_replication_slots WHERE slot_name = current_database() AND confirmed_flush_lsn IS NOT NULL";
        !self.client.query(sql, &[]).unwrap().is_empty()
    }

    pub fn log(&mut self, line: &str) {
        self.outcome.trace += &format!("{line}\n");
    }
}

impl Drop for History<'_> {
    fn drop(&mut self) {
        self.command = None;
        let mut client = self.server.connect("postgres");
        let name = &self.name;
        // Dropping a database also drops its slots, once they are inactive.
        let terminate = format!(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{name}'"
        );
        eventually("the database is dropped", || {
            client.batch_execute(&terminate).unwrap();
            client.batch_execute(&format!("DROP DATABASE {name}")).ok()
        });
        self.topics
            .iter()
            .for_each(|followed| followed.topic.delete());
        if self.schema.has(Trait::ExactlyOnce) {
            Topic::at(&self.brokers, &format!("{name}-witness"), 1).delete();
        }
        let _ = std::fs::remove_dir_all(&self.folder);
    }
}
