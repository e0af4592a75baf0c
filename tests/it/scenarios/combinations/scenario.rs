//! Runs one configuration: an application writes, an operator follows the manual, and the topics
//! are checked at the end.

use std::collections::{BTreeSet, HashSet};
use std::time::{Duration, Instant};

use fastrand::Rng;
use serde_json::Value;

use super::events::{self, Event, EventKind, PREFIX, TABLE, TYPES};
use super::options::Options;
use crate::support::oracle::{self, Committed, Message, Reader, Topic};
use crate::support::registry::Registry;
use crate::support::test_env::{RESTRICT_MESSAGES, TestEnv};
use crate::support::verification::{ConcurrentRuns, verify};
use crate::support::worker::{self, CommandOutput, Worker};
use crate::support::{eventually, poll, servers};

/// Events are lost if none is accounted for in this many checks in a row. Past the quick ones, each
/// check runs `status`, so that a slow machine gets more time.
const IDLE_CHECKS_MAX: u32 = 400;
const QUICK_CHECKS: u32 = 50;
const PARTITIONS: i32 = 3;
/// Exceeds `logical_decoding_work_mem = 64kB`.
const FILL: &str = "INSERT INTO ledger SELECT repeat('x', 1000) FROM generate_series(1, 70);";

const ACCEPT_LOSS: &str = "--abandon-messages";

#[derive(Debug, Clone, Copy)]
enum Step {
    /// With Avro, the registry is down until the next step.
    Kill,
    /// With Avro, the next worker finds a new version of the schema.
    Restart,
    Retry,
    KillDuringRetry,
    GiveUp,
    RaiseLimit,
    Backfill,
    LoseSlot,
}

const STEPS: [Step; 5] = [
    Step::Kill,
    Step::Restart,
    Step::RaiseLimit,
    Step::Backfill,
    Step::LoseSlot,
];
const PARKING_STEPS: [Step; 3] = [Step::Retry, Step::KillDuringRetry, Step::GiveUp];

pub struct Scenario {
    /// This field comes first so that the worker is dropped before the environment drops its slot.
    worker: Worker,
    env: TestEnv,
    options: Options,
    rng: Rng,
    /// The event topics, and then the dead letter topic.
    topics: Vec<Topic>,
    readers: Vec<Reader>,
    /// All written events, in commit order.
    events: Vec<Event>,
    /// The ids that the operator has skipped or given up.
    skipped: HashSet<String>,
    /// The ids of the logical messages that a lost slot might have taken with it.
    at_risk: HashSet<String>,
    registry: Option<Registry>,
    /// The id of each version of the Avro schema.
    schema_ids: Vec<u32>,
    /// The ids that a backfill had to publish again.
    backfilled: HashSet<String>,
    /// The number of events that were accounted for at the last check.
    settled: usize,
    is_limit_raised: bool,
    /// The steps so far, which are printed after a failure.
    history: Vec<String>,
}

impl Scenario {
    pub fn run(options: Options, mut rng: Rng) {
        let mut steps = STEPS.to_vec();
        if options.on_poison == "park_key" {
            steps.extend(PARKING_STEPS);
        }
        rng.shuffle(&mut steps);
        let mut scenario = Scenario::start(options, rng);
        let mut verifications = ConcurrentRuns::default();
        for (number, step) in steps.into_iter().enumerate() {
            scenario.write();
            scenario.end_outage();
            // The steps are shuffled, so `verify` overlaps with each kind in some configuration.
            if number % 3 == 1 && options.source != "messages" {
                verifications.start(&scenario.env);
            }
            scenario.history.push(format!("{step:?}"));
            scenario.take(step);
        }
        scenario.end_outage();
        verifications.finish();
        let report = scenario.finish();
        scenario.compare(report.as_ref());
    }

    fn start(options: Options, rng: Rng) -> Self {
        let Options {
            delivery,
            on_poison,
            topic_suffix,
            payload_format,
            encoding,
            compression,
            ..
        } = options;
        let mut env = TestEnv::with(servers::shared_postgres(), servers::shared_kafka(), "", &[]);
        let name = format!("{}_events", env.database);
        env.sql(&format!(
            "CREATE DATABASE {name} ENCODING '{encoding}' TEMPLATE template0 LC_COLLATE 'C' LC_CTYPE 'C'"
        ));
        env.database.clone_from(&name);
        env.settings.url = env.postgres.url(&name);
        env.client = env.connect();
        env.sql(TABLE);
        if options.is_streamed {
            env.sql("CREATE TABLE ledger (note text)");
            env.sql(&format!(
                "ALTER DATABASE {name} SET logical_decoding_work_mem = '64kB'"
            ));
        }
        env.settings.kafka = format!("delivery = '{delivery}'");
        env.settings.properties = format!("'compression.type' = '{compression}'");
        env.settings.witness = format!("topic = '{name}-witness'");
        options.window.clone_into(&mut env.settings.worker);
        let mut mapping = format!(
            "preset = 'order'\ntopic = '{name}{topic_suffix}'\npayload_format = '{payload_format}'\non_poison = '{on_poison}'\n"
        );
        if on_poison == "dead_letter" {
            mapping += &format!("dead_letter_topic = '{name}-dead'\n");
        }
        let registry = (payload_format == "avro").then(Registry::start);
        let mut schema_ids = Vec::new();
        if let Some(registry) = &registry {
            schema_ids.push(register(registry, &env, &options, 0));
            env.settings.outbox += &registry.config();
        }
        if options.source != "messages" {
            env.settings.outbox += options.verify;
            env.settings.outbox += &format!("[[outbox]]\ntable = 'outbox_event'\n{mapping}");
        }
        if options.source != "rows" {
            env.sql(RESTRICT_MESSAGES);
            env.settings.outbox += &format!("[[outbox]]\nprefix = '{PREFIX}'\n{mapping}");
        }
        env.write_config();

        let names = BTreeSet::from(TYPES.map(|event_type| topic_name(&env, &options, event_type)));
        let limit = options.limit_bytes.to_string();
        let settings = [("max.message.bytes", limit.as_str())];
        let mut topics =
            Topic::create_all(&env.brokers, &Vec::from_iter(names), PARTITIONS, &settings);
        topics.push(Topic::create(&env.brokers, &format!("{name}-dead"), 1, &[]));
        env.run_ok(&["init", "--wait", "100"]);
        let mut worker = Worker::start(&env.config, &[]);
        worker.wait_until_streaming();
        Scenario {
            worker,
            env,
            options,
            rng,
            readers: topics.iter().map(Reader::new).collect(),
            topics,
            events: Vec::new(),
            skipped: HashSet::new(),
            at_risk: HashSet::new(),
            registry,
            schema_ids,
            backfilled: HashSet::new(),
            settled: 0,
            is_limit_raised: false,
            history: Vec::new(),
        }
    }

    /// Commits some transactions with ordinary events and one unusual event.
    fn write(&mut self) {
        let mut unusual = vec![
            EventKind::NearLimit,
            EventKind::NearLimit,
            EventKind::TooLarge,
            EventKind::TooLarge,
            EventKind::NullKey,
        ];
        if self.options.encoding == "WIN1252" && self.options.source != "messages" {
            unusual.push(EventKind::NotUtf8);
        }
        if self.registry.is_some() {
            unusual.extend([EventKind::Misfit; 2]);
        }
        let mut kinds = vec![EventKind::Ordinary; self.rng.usize(4..16)];
        let at = self.rng.usize(..kinds.len());
        kinds[at] = self.rng.choice(unusual).unwrap();
        self.history.push(format!(
            "e{} is {:?}",
            self.events.len() + at + 1,
            kinds[at]
        ));
        for transaction in kinds.chunks(self.rng.usize(1..16)) {
            let mut statements = String::new();
            for kind in transaction {
                let event = Event::draw(self.events.len() + 1, *kind, &self.options, &mut self.rng);
                let insert = event.statement(&self.options);
                if self.options.is_streamed {
                    // The event is first inserted and rolled back, and then kept in a subtransaction.
                    statements +=
                        &format!("SAVEPOINT a; {insert} {FILL} ROLLBACK TO a; {insert} {FILL}");
                } else {
                    statements += &insert;
                }
                self.events.push(event);
            }
            let transaction = format!("BEGIN; {statements} COMMIT");
            self.env.client.batch_execute(&transaction).unwrap();
        }
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Kill => {
                self.worker.kill();
                self.registry.iter().for_each(Registry::down);
                self.start_worker();
            }
            Step::Restart => {
                if let Some(registry) = &self.registry {
                    let version = self.schema_ids.len();
                    let id = register(registry, &self.env, &self.options, version);
                    self.schema_ids.push(id);
                }
                self.worker.address(); // its signal handlers are installed by then
                self.worker.stop();
                self.start_worker();
            }
            Step::Retry => {
                self.settle();
                self.ask_worker(&["--retry"]);
            }
            Step::KillDuringRetry => {
                self.settle();
                let sessions = self.worker.logged("session ended").len();
                let mut retry =
                    worker::spawn(&self.env.config, &["parked", "--retry", "--wait", "100"]);
                eventually("the retry begins", || {
                    let has_begun = self.worker.logged("session ended").len() > sessions;
                    (has_begun || retry.try_wait().unwrap().is_some()).then_some(())
                });
                // This sleep randomizes the moment of the kill.
                std::thread::sleep(Duration::from_millis(self.rng.u64(..1000)));
                self.take(Step::Kill);
                self.end_outage();
                self.settle();
                retry.wait().unwrap();
            }
            Step::GiveUp => {
                self.settle();
                self.give_up_first();
            }
            Step::RaiseLimit => self.raise_limit(),
            Step::Backfill => self.backfill(),
            Step::LoseSlot => self.lose_slot(),
        }
    }

    fn end_outage(&self) {
        self.registry.iter().for_each(Registry::up);
    }

    fn start_worker(&mut self) {
        self.worker = Worker::start(&self.env.config, &[]);
    }

    fn event(&self, id: &str) -> &Event {
        let event = self.events.iter().find(|event| event.id == id);
        event.unwrap_or_else(|| panic!("event {id} was never committed"))
    }

    /// Returns the id in the `skip` or `--skip` that a command suggests.
    fn suggested_skip(&self, ended: &CommandOutput) -> Option<String> {
        let text = format!("{}{}", ended.stdout, ended.stderr);
        let digits = |rest: &str| {
            rest.chars()
                .take_while(char::is_ascii_digit)
                .collect::<String>()
        };
        let number = text
            .split("skip e")
            .skip(1)
            .map(digits)
            .filter(|number| !number.is_empty())
            .last()?;
        let id = format!("e{number}");
        assert_ne!(self.event(&id).kind, EventKind::Ordinary, "{text}");
        assert_eq!(self.options.on_poison, "stop", "{text}");
        Some(id)
    }

    /// Waits until each event is published, a dead letter, parked or skipped. Skips the events that halt the worker.
    fn settle(&mut self) {
        let began = Instant::now();
        let (mut fewest_missing, mut idle_checks) = (usize::MAX, 0);
        loop {
            let mut accounted = &self.skipped | &self.at_risk;
            for reader in &mut self.readers {
                let mut before = None;
                while before.replace(reader.messages.len()) != Some(reader.messages.len()) {
                    reader.poll();
                }
                accounted.extend(reader.messages.iter().map(Message::id));
            }
            if self.options.on_poison == "park_key" {
                let sql = "SELECT event_id FROM outbox_tailer.set_aside WHERE way = 'parked' AND wanted IS NULL";
                accounted.extend(
                    self.env
                        .client
                        .query(sql, &[])
                        .unwrap()
                        .iter()
                        .map(|row| row.get(0)),
                );
            }
            let missing = self
                .events
                .iter()
                .filter(|event| !accounted.contains(&event.id));
            let missing: Vec<_> = missing
                .map(|event| (event.id.clone(), event.kind))
                .collect();
            if missing.is_empty() {
                self.settled = self.events.len();
                return;
            }
            assert!(self.worker.try_wait().is_none(), "the worker has ended");
            if missing.len() < fewest_missing {
                (fewest_missing, idle_checks) = (missing.len(), 0);
            }
            idle_checks += 1;
            if idle_checks > QUICK_CHECKS {
                let status = self.env.run(&["status"]).stdout;
                assert!(
                    idle_checks < IDLE_CHECKS_MAX,
                    "not accounted for: {missing:?}\n{status}"
                );
            }
            if self
                .env
                .value("SELECT refusal IS NOT NULL FROM outbox_tailer.position")
                && let Some(id) = self.suggested_skip(&self.env.run(&["status"]))
                && !accounted.contains(&id)
            {
                // A restarted worker clears the refusal until it reaches the event again.
                let skip = self.env.run_retrying_timeouts(&["skip", &id]);
                if !skip.stderr.contains("the worker has not halted") {
                    assert_eq!(skip.code, Some(0), "{skip:#?}");
                    self.skipped.insert(id);
                }
            }
            poll(began);
        }
    }

    /// Returns the ids of the events that are parked for a reason of their own, not behind another.
    fn blockers(&self) -> Vec<String> {
        let listed = self.env.run_ok(&["parked", "--json"]).stdout;
        let listed = listed
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap());
        let blockers = listed.filter(|event| event["why"].is_string());
        let id = |event: Value| {
            let id = event["event_id"].as_str().unwrap();
            assert_ne!(self.event(id).kind, EventKind::Ordinary, "{event}");
            id.to_owned()
        };
        blockers.map(id).collect()
    }

    /// Runs `parked`, which exits with 3 if events stay parked.
    fn ask_worker(&self, arguments: &[&str]) {
        let ended = self
            .env
            .run(&[&["parked", "--wait", "100"], arguments].concat());
        assert!(
            matches!(ended.code, Some(0 | 3)),
            "{arguments:?}: {ended:#?}"
        );
    }

    fn give_up_first(&mut self) -> Option<String> {
        let id = self.blockers().into_iter().next()?;
        self.ask_worker(&["--give-up", &id]);
        assert!(self.skipped.insert(id.clone()), "{id} was given up before");
        Some(id)
    }

    fn raise_limit(&mut self) {
        self.settle();
        self.worker.stop();
        let limit = (self.options.limit_bytes * 4).to_string();
        self.topics[..self.topics.len() - 1]
            .iter()
            .for_each(|topic| topic.set("max.message.bytes", &limit));
        self.is_limit_raised = true;
        self.start_worker();
        self.worker.wait_until_streaming();
    }

    fn backfill(&mut self) {
        self.settle();
        let mut rows = self.events.iter().rev().filter(|event| !event.is_message);
        let Some(key) = rows.find_map(|event| event.key.clone()) else {
            return; // messages are not stored
        };
        let streamed = self.readers[..self.readers.len() - 1]
            .iter()
            .flat_map(|reader| &reader.messages);
        let ids: Vec<_> = streamed
            .filter(|record| record.key() == key)
            .map(Message::id)
            .collect();
        let ended = self.env.run_retrying_timeouts(&["backfill", "--key", &key]);
        // The header that a backfill adds can take an event above the limit.
        let is_near_limit = |id: &String| {
            self.event(id).kind == EventKind::NearLimit && ended.stderr.contains(&format!("{id} "))
        };
        if ended.code == Some(3) && !self.is_limit_raised && ids.iter().any(is_near_limit) {
            return;
        }
        assert_eq!(ended.code, Some(0), "{ended:#?}");
        self.backfilled.extend(ids);
    }

    fn lose_slot(&mut self) {
        self.worker.kill();
        let drop_slot = format!("SELECT pg_drop_replication_slot('{}')", self.env.slot);
        eventually("the slot is dropped", || {
            self.env.client.batch_execute(&drop_slot).ok()
        });
        self.write();
        let has_messages = self.options.source != "rows";
        if has_messages {
            let refused = self
                .env
                .run_retrying_timeouts(&["recover", "--wait", "100"]);
            assert!(
                refused.code == Some(3) && refused.stderr.contains(ACCEPT_LOSS),
                "{refused:#?}"
            );
            let messages = self.events[self.settled..]
                .iter()
                .filter(|event| event.is_message);
            self.at_risk.extend(messages.map(|event| event.id.clone()));
        }
        let mut skips: Vec<String> = Vec::new();
        loop {
            let mut arguments = vec!["recover", "--wait", "100"];
            arguments.extend(has_messages.then_some(ACCEPT_LOSS));
            arguments.extend(skips.iter().flat_map(|id| ["--skip", id]));
            let ended = self.env.run_retrying_timeouts(&arguments);
            let exists = "SELECT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = $1)";
            let exists = self.env.client.query_one(exists, &[&self.env.slot]);
            if exists.unwrap().get(0) {
                // A gap that might have held messages is never reported as a success.
                let code = if has_messages { 3 } else { 0 };
                assert_eq!(ended.code, Some(code), "{ended:#?}");
                break;
            }
            let id = self
                .suggested_skip(&ended)
                .filter(|id| ended.code == Some(3) && !skips.contains(id));
            skips.push(id.unwrap_or_else(|| panic!("{arguments:?}: {ended:#?}")));
        }
        self.skipped.extend(skips);
        self.start_worker();
        self.worker.wait_until_streaming();
    }

    /// Retries all parked events, and skips those that can never be published. The size limit has
    /// been raised by now. Returns the report of `verify`, if there is a table.
    fn finish(&mut self) -> Option<Value> {
        self.settle();
        if self.options.on_poison == "park_key" {
            self.ask_worker(&["--retry"]);
            while let Some(id) = self.give_up_first() {
                assert!(
                    self.event(&id).kind.is_never_publishable(),
                    "{id} stayed parked"
                );
            }
            assert_eq!(self.env.run_ok(&["parked", "--json"]).stdout, "");
            self.settle();
        }
        eventually("`status` is FINE", || {
            self.env
                .run(&["status"])
                .stdout
                .starts_with("FINE")
                .then_some(())
        });
        let code = match self.options.source {
            "rows" => Some(0),
            "both" => Some(6), // the messages cannot be verified
            _ => None,
        };
        let report = code.map(|code| verify(&self.env, &["--wait", "120"], code));
        self.worker.stop();
        report
    }

    /// Compares the topics with the events that were written, and with the report of `verify`.
    fn compare(&self, report: Option<&Value>) {
        let (dead_letter_topic, topics) = self.topics.split_last().unwrap();
        let is_exactly_once = self.options.delivery == "exactly_once";
        let mut dead_letters = HashSet::new();
        for record in dead_letter_topic.read() {
            let id = record.id();
            self.event(&id)
                .assert_is_dead_letter(&record, &self.options);
            assert!(
                dead_letters.insert(id.clone()) || !is_exactly_once,
                "{id} has two dead letters"
            );
        }
        if let Some(report) = report {
            let rows = self.events.iter().filter(|event| !event.is_message);
            let (accounted_for, present): (Vec<_>, Vec<_>) = rows.partition(|event| {
                self.skipped.contains(&event.id) || dead_letters.contains(&event.id)
            });
            let verdicts = &report["verdicts"];
            assert_eq!(verdicts["accounted_for"], accounted_for.len(), "{report:#}");
            assert_eq!(verdicts["present"], present.len(), "{report:#}");
        }
        let mut backfilled = HashSet::new();
        for topic in topics {
            let records = topic.read();
            records.iter().for_each(|record| {
                self.event(&record.id())
                    .assert_is_record(record, &self.options, &self.schema_ids)
            });
            let (copies, streamed): (Vec<_>, Vec<_>) = records
                .into_iter()
                .partition(|record| record.header("backfill").is_some());
            let published: HashSet<String> = streamed.iter().map(Message::id).collect();
            let expected = self.events.iter().filter(|event| {
                topic_name(&self.env, &self.options, event.event_type) == topic.name
                    && !self.skipped.contains(&event.id)
                    && !dead_letters.contains(&event.id)
                    && (published.contains(&event.id) || !self.at_risk.contains(&event.id))
            });
            let as_committed = |event: &Event| oracle::Event {
                key: event.key.clone().unwrap_or_default(),
                id: event.id.clone(),
                end_lsn: 0,
            };
            let committed = Committed {
                events: expected.map(as_committed).collect(),
            };
            let duplicates = oracle::check(&committed, &streamed).duplicates;
            assert!(
                duplicates == 0 || !is_exactly_once,
                "{} has {duplicates} duplicates",
                topic.name
            );
            oracle::check_so_far(&committed, &copies);
            backfilled.extend(copies.iter().map(Message::id));
        }
        assert!(
            backfilled.is_superset(&self.backfilled),
            "{backfilled:?} lacks some of {:?}",
            self.backfilled
        );
    }
}

impl Drop for Scenario {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "{:?} failed after: {}",
                self.options,
                self.history.join(", ")
            );
        }
        self.topics.iter().for_each(Topic::delete);
        Topic::at(
            &self.env.brokers,
            &format!("{}-witness", self.env.database),
            1,
        )
        .delete();
    }
}

/// Registers a version of the schema for each topic, and returns its id.
fn register(registry: &Registry, env: &TestEnv, options: &Options, version: usize) -> u32 {
    let ids = TYPES.map(|event_type| {
        let subject = format!("{}-value", topic_name(env, options, event_type));
        registry.register(&subject, &events::schema(version))
    });
    assert_eq!(ids[0], ids[1], "a schema has one id in all subjects");
    ids[0]
}

fn topic_name(env: &TestEnv, options: &Options, event_type: &str) -> String {
    format!(
        "{}{}",
        env.database,
        options.topic_suffix.replace("{event_type}", event_type)
    )
}
