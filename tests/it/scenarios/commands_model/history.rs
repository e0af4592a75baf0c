//! Runs a plan in a database of its own: the worker, and the order of the steps.

use std::collections::{BTreeSet, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use postgres::Client;
use postgres::error::SqlState;
use postgres::types::PgLsn;
use serde_json::Value;

use super::application::Transaction;
use super::ledger::{Event, FIRST_SERIAL, Verdict, Violation};
use super::maintenance::Maintenance;
use super::operator::{Command, FinishedCommand};
use super::plan::Action::{self, *};
use super::plan::{Plan, Step};
use super::schema::{Schema, TABLES, Trait};
use super::second_slot::SecondSlot;
use super::topics::{FollowedTopic, LIMIT_BYTES, RAISED_LIMIT_BYTES};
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
    pub server: &'a Postgres,
    pub brokers: String,
    /// The name of the database, the slot and the publication.
    pub name: String,
    pub folder: PathBuf,
    pub config: PathBuf,
    pub client: Client,
    pub topics: Vec<FollowedTopic>,
    pub dead_letters: Option<FollowedTopic>,
    pub second: Option<SecondSlot>,
    worker: Option<Worker>,
    pub command: Option<Command>,
    pub last_command: FinishedCommand,

    /// The ledger, in commit order.
    pub events: Vec<Event>,
    pub serial: usize,
    /// The number of records that were read.
    pub arrivals: usize,
    /// The partition that takes new rows.
    pub period: usize,
    /// The tables that a migration has rewritten.
    pub rewritten: BTreeSet<usize>,
    pub maintenance: Maintenance,
    /// The last revision of each table, topic and key.
    pub revisions: HashMap<(usize, usize, &'static str), u64>,
    /// How often each key of a table was created again.
    pub incarnations: HashMap<(usize, &'static str), usize>,
    pub open: Option<Transaction>,
    /// The application's idle connections.
    pub idle: Vec<Client>,

    pub configured: BTreeSet<usize>,
    /// The tables all of whose new events the stream must deliver. Beside pollers, the cutover
    /// trigger decides that instead.
    pub streamed: BTreeSet<usize>,
    pub has_pollers: bool,
    pub is_cut_over: bool,
    has_header: bool,
    /// The actions of the steps so far.
    pub taken: BTreeSet<Action>,
    /// The faults have stopped, so every command is expected to end.
    pub is_settling: bool,
    /// The offsets of the events that the worker streams after this LSN are stored.
    pub offsets_since: u64,
    /// The LSN at which the worker last caught up.
    pub caught_up: u64,
    /// Kafka has lost or deleted records, so verification can have a reason to fail.
    pub may_raise_alarm: bool,
    /// The number of events that recoveries have reported as unproven.
    pub unproven: usize,
    /// Whether a recovery was killed before it counted its unproven events, and none has finished since.
    pub is_recovery_interrupted: bool,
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
        let topic = |n| FollowedTopic::create(&brokers, &format!("{name}-{n}"), LIMIT_BYTES);
        let dead_letters = schema.has_dead_letters().then(|| {
            let is_small = schema.has(Trait::KeptDeadLetters);
            let limit = if is_small {
                LIMIT_BYTES
            } else {
                RAISED_LIMIT_BYTES
            };
            FollowedTopic::create(&brokers, &format!("{name}.dead"), limit)
        });
        let mut history = History {
            topics: (0..schema.topic_count()).map(topic).collect(),
            dead_letters,
            second: None,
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
            last_command: FinishedCommand::default(),
            events: Vec::new(),
            serial: FIRST_SERIAL,
            arrivals: 0,
            period: 0,
            rewritten: BTreeSet::new(),
            maintenance: Maintenance::default(),
            revisions: HashMap::new(),
            incarnations: HashMap::new(),
            open: None,
            idle: Vec::new(),
            configured: schema.first_tables(),
            streamed: BTreeSet::new(),
            has_pollers: schema.has(Trait::Pollers),
            is_cut_over: false,
            has_header: false,
            taken: BTreeSet::new(),
            is_settling: false,
            offsets_since: 0,
            caught_up: 0,
            may_raise_alarm: false,
            unproven: 0,
            is_recovery_interrupted: false,
        };
        if schema.has(Trait::Compacted) {
            history.topics.iter_mut().for_each(FollowedTopic::compact);
        }
        history.config = history.config_with(&history.configured);
        history
    }

    fn take_all(&mut self, steps: &[Step]) -> Verdict {
        if self.schema.has(Trait::SecondSlot) {
            self.set_up_second_slot();
        }
        for step in steps {
            self.outcome.steps += 1;
            self.take(*step)?;
        }
        // These steps expose an event that is lost but has not been reported as delivered yet.
        for action in [Commit, Resolve, Prune] {
            self.take_plain(action)?;
        }
        self.settle()
    }

    pub fn take_plain(&mut self, action: Action) -> Verdict {
        self.take(Step::plain(action))
    }

    pub fn take(&mut self, step: Step) -> Verdict {
        // A topic can be recreated between an interrupted command and its rerun.
        let is_interrupted = self.command.as_ref().is_some_and(Command::is_interrupted);
        if !(step.action.overlaps() || step.action == RecreateTopic && is_interrupted) {
            self.finish_command()?;
        }
        self.log(&step.to_string());
        self.taken.insert(step.action);
        self.excuse_superseded();
        let mut written = Ok(());
        let topic = step.table % self.topics.len();
        match step.action {
            Write | WriteOversized | WriteAndDelete | WriteAndUpdate | WriteDraft | RecreateKey
            | Begin | Bypass => {
                written = self.write(step);
            }
            Update | Delete | DeleteOversized | Promote | Demote | Truncate | Rewrite
            | AddPartitions => {
                written = self.modify(step);
            }
            RewriteBeside => written = self.rewrite_beside(step),
            RemovePartition => self.remove_partition(step)?,
            ReplaceTable => self.replace_table(step.table),
            CopyWatermarks => self.copy_watermarks(),
            Commit => self.commit(),
            Rollback => self.open = None,
            Poll => self.poll(),
            Start => self.start_worker(),
            Stop | Kill => _ = self.stop_worker(step.action),
            DropSlot => self.drop_slot(),
            AdvanceSlot => self.advance_slot(),
            AdvanceUnnoticed => self.advance_unnoticed()?,
            ChangeHeaders => {
                self.has_header = !self.has_header;
                self.config = self.config_with(&self.configured);
                self.restart_worker();
            }
            Crash => self.crash(),
            RecreateTopic | TruncateTopic => self.lose_records(step.action, topic)?,
            Expire => self.expire(topic)?,
            RaiseLimit => self.raise_limits(),
            RunSecond => self.run_second_slot().iter_mut().for_each(Worker::stop),
            RecreateSecondTopic => self.recreate_second_topic()?,
            AwaitPruning => self.await_pruning()?,
            CatchUp => _ = self.catch_up(),
            Resolve => self.resolve()?,
            _ => self.start_command(step, None)?,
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
                history.write_noise();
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
            self.maintenance.known_period = self.period;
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
        self.refusal()
    }

    /// Writes the amount of WAL over which an idle worker advances its position.
    pub fn write_noise(&mut self) {
        let noise = "SELECT pg_logical_emit_message(true, 'noise', repeat('x', 70000))";
        self.client.batch_execute(noise).unwrap();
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

    /// Writes the configuration file for these tables, and returns its path.
    pub fn config_with(&self, tables: &BTreeSet<usize>) -> PathBuf {
        let name = String::from_iter(tables.iter().map(usize::to_string));
        let (suffix, headers) = match self.has_header {
            true => ("-header.toml", "{ name = 'kind', column = 'kind' }"),
            false => (".toml", ""),
        };
        let path = self.folder.join(name + suffix);
        if !path.exists() {
            let servers = [&*self.server.url(&self.name), &self.brokers];
            std::fs::write(
                &path,
                self.schema
                    .config(&self.name, servers, &self.folder, tables, headers),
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
        self.position_of(&self.name.clone())
    }

    pub fn position_of(&mut self, slot: &str) -> Option<u64> {
        let sql = "SELECT confirmed_lsn FROM outbox_tailer.position WHERE slot = $1";
        match self.client.query_opt(sql, &[&slot]) {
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
        let second = self.second.iter().map(|second| &second.topic);
        for followed in self.topics.iter().chain(&self.dead_letters).chain(second) {
            followed.topic.delete();
        }
        if self.schema.has(Trait::ExactlyOnce) {
            Topic::at(&self.brokers, &format!("{name}-witness"), 1).delete();
        }
        let _ = std::fs::remove_dir_all(&self.folder);
    }
}
