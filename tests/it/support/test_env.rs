//! A database, a topic, a configuration file and a worker for one test.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::fmt::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use outbox_tailer::core::pgoutput::{self, Value};
use postgres::types::PgLsn;
use postgres::{Client, NoTls, Statement};

use super::oracle::{self, Committed, Event, Message, Topic, Verdict};
use super::servers::{self, Kafka, Postgres};
use super::settings::{Changes, Settings};
use super::timeouts;
use super::worker::{self, CommandOutput, Worker};

/// Name prefix of the observer slot, from which a test reads the committed events independently of
/// the worker.
const OBSERVER: &str = "observer";

/// Leaves `pg_logical_emit_message` to superusers, without which `init` refuses a new prefix.
pub const RESTRICT_MESSAGES: &str = "DO $$ BEGIN EXECUTE (
    SELECT format('REVOKE EXECUTE ON FUNCTION %s FROM PUBLIC', string_agg(oid::regprocedure::text, ', '))
    FROM pg_proc WHERE proname = 'pg_logical_emit_message'); END $$";

pub struct TestEnv {
    pub postgres: Arc<Postgres>,
    pub kafka: Arc<Kafka>,
    pub database: String,
    pub slot: String,
    pub publication: String,
    pub topic: Topic,
    /// The bootstrap servers in the worker's configuration. The test's own clients use the broker's
    /// plaintext listener.
    pub brokers: String,
    /// Length of the padding in each payload that `insert_many` writes.
    pub note_bytes: i32,
    /// The publication that the observer slot is read with. It is the worker's, unless the test
    /// modifies that one.
    pub observer_publication: String,
    /// A superuser connection to the test's database.
    pub client: Client,
    pub config: PathBuf,
    pub settings: Settings,
    /// The connection string that the sampler uses to reach the current primary.
    pub primary_url: String,
    /// Events already consumed from the observer slot.
    consumed: Vec<Event>,
    /// Ids of events that an operator command skipped, which the final check does not expect in the
    /// topic.
    pub skipped_ids: HashSet<String>,
    exempt: Vec<Invariant>,
    /// Whether the observer slot exists.
    observing: Cell<bool>,
    /// Starts when the first worker does.
    sampler: RefCell<Option<Sampler>>,
}

/// An invariant that is checked at the end of every test that runs a worker; see
/// [`TestEnv::exempt`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Invariant {
    /// The slot's confirmed_flush_lsn never exceeds the position.
    SlotBehindPosition,
    /// The slot's confirmed_flush_lsn never decreases.
    SlotForward,
    /// The position never decreases.
    PositionForward,
    /// Every event before the position is in the topic.
    PositionBehindTopic,
    /// The topic contains only committed events, and for each key a prefix of them in commit order.
    Topic,
}

/// The invariants about the topic's contents.
pub const EVENTS: &[Invariant] = &[Invariant::PositionBehindTopic, Invariant::Topic];
/// The invariants about the slot and the position row.
pub const POSITIONS: &[Invariant] = &[
    Invariant::SlotBehindPosition,
    Invariant::SlotForward,
    Invariant::PositionForward,
];

/// The sample schema's outbox table without the orders table, which most tests do not need.
pub const OUTBOX: &str = "CREATE TABLE outbox_event (
    event_id uuid PRIMARY KEY DEFAULT gen_random_uuid(), order_id bigint NOT NULL, revision bigint NOT NULL CHECK (revision > 0),
    event_type text NOT NULL, payload jsonb NOT NULL, CONSTRAINT outbox_order_revision_key UNIQUE (order_id, revision))";

/// Inserts `$2` events for batch number `$1`, with `$3` bytes of padding each.
const MANY: &str = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
    SELECT 1000000 + n % 1000, $1::bigint * 1000000 + n, 'OrderPaid', jsonb_build_object('n', n, 'note', repeat('x', $3::integer))
    FROM generate_series(1, $2::bigint) n";

impl TestEnv {
    /// Creates an environment on the shared servers, with the sample outbox and a six-partition
    /// topic.
    pub fn new() -> Self {
        Self::on(servers::shared_postgres(), servers::shared_kafka())
    }

    pub fn on(postgres: Arc<Postgres>, kafka: Arc<Kafka>) -> Self {
        Self::with(postgres, kafka, OUTBOX, &[])
    }

    /// Creates an environment on a dedicated server that invalidates a slot after about 16 MB of
    /// WAL; see [`TestEnv::lose_slot`].
    pub fn with_small_wal_limit() -> Self {
        let settings = [
            "max_slot_wal_keep_size=16MB",
            "max_wal_size=32MB",
            "min_wal_size=32MB",
        ];
        let mut env = Self::on(
            Arc::new(Postgres::start(&settings)),
            servers::shared_kafka(),
        );
        env.exempt(EVENTS, "the observer slot is invalidated too");
        env
    }

    pub fn with(
        postgres: Arc<Postgres>,
        kafka: Arc<Kafka>,
        tables: &str,
        topic_settings: &[(&str, &str)],
    ) -> Self {
        let name = unique();
        postgres.create_database(&name);
        let topic = Topic::create(&kafka.brokers(), &name, 6, topic_settings);
        let mut client = postgres.connect(&name);
        client.batch_execute(tables).unwrap();
        let settings = Settings {
            url: postgres.url(&name),
            ..Settings::default()
        };
        let config = servers::folder("config").join("outbox-tailer.toml");
        let slot = format!("s_{name}");
        let brokers = kafka.brokers();
        let env = TestEnv {
            primary_url: postgres.url(&name),
            consumed: Vec::new(),
            note_bytes: 100,
            brokers,
            postgres,
            kafka,
            slot,
            publication: name.clone(),
            observer_publication: name.clone(),
            database: name,
            topic,
            client,
            config,
            settings,
            skipped_ids: HashSet::new(),
            exempt: Vec::new(),
            observing: Cell::new(false),
            sampler: RefCell::new(None),
        };
        env.write_config();
        env
    }

    /// Replaces some sections, and writes the configuration file.
    pub fn configure(&mut self, changes: Changes) {
        changes.apply(&mut self.settings);
        self.write_config();
    }

    /// Writes the configuration file from the settings.
    pub fn write_config(&self) {
        let s = &self.settings;
        let mut text = format!(
            "[postgres]\nurl = {:?}\nslot = {:?}\npublication = {:?}\n",
            s.url, self.slot, self.publication
        );
        // On a busy machine, connecting and shutting down can take longer than the default ten
        // seconds.
        if !s.postgres.contains("connect_timeout_ms") {
            text.push_str("connect_timeout_ms = 30000\n");
        }
        writeln!(
            text,
            "{}\n{}\n[kafka]\nbrokers = {:?}\n{}",
            s.postgres, s.updates, self.brokers, s.kafka
        )
        .unwrap();
        let shutdown_timeout = if s.worker.contains("shutdown_timeout_ms") {
            ""
        } else {
            "shutdown_timeout_ms = 100000"
        };
        writeln!(
            text,
            "[kafka.properties]\n{}\n[witness]\n{}\n[worker]\nreconnect_max_ms = 1000\n{shutdown_timeout}\n{}",
            s.properties, s.witness, s.worker
        )
        .unwrap();
        let observe = if s.observe.is_empty() {
            "listen = '127.0.0.1:0'"
        } else {
            &s.observe
        };
        writeln!(text, "[observe]\n{observe}").unwrap();
        if s.outbox.is_empty() {
            writeln!(
                text,
                "[[outbox]]\ntable = 'public.outbox_event'\ntopic = {:?}",
                self.topic.name
            )
            .unwrap();
        } else {
            text.push_str(&s.outbox);
        }
        std::fs::write(&self.config, text).unwrap();
    }

    pub fn run(&self, arguments: &[&str]) -> CommandOutput {
        super::recorded_rows::collect(self);
        worker::run(&self.config, arguments)
    }

    /// Runs a command and asserts that it succeeds.
    pub fn run_ok(&self, arguments: &[&str]) -> CommandOutput {
        let ended = self.run_retrying_timeouts(arguments);
        assert_eq!(
            ended.code,
            Some(0),
            "{arguments:?}: {}{}",
            ended.stdout,
            ended.stderr
        );
        ended
    }

    /// Runs a command, and reruns it if it fails only because a server responded too slowly, which
    /// is normal on a busy machine.
    pub fn run_retrying_timeouts(&self, arguments: &[&str]) -> CommandOutput {
        worker::retry_timeouts(arguments, || self.run(arguments))
    }

    /// Runs `init`, and creates the observer slot at the same LSN.
    pub fn init(&mut self) {
        self.init_with(&[]);
    }

    /// Sets up another slot that streams the same table to the same topic.
    pub fn init_second_slot(&self, slot: &str) {
        let init = [
            "init",
            "--from-now",
            "--accept-differences",
            "--wait",
            "100",
        ];
        self.run_ok(&[&["--slot", slot], &init[..]].concat());
    }

    pub fn init_with(&mut self, arguments: &[&str]) {
        // Creating a slot waits for all older transactions on the server.
        self.run_ok(&[&["init", "--wait", "100"], arguments].concat());
        self.create_observer();
    }

    /// Creates the observer slot as a copy of the worker's slot.
    pub fn create_observer(&self) {
        let sql = "SELECT pg_copy_logical_replication_slot(slot_name, $2::text::name)
                   FROM pg_replication_slots WHERE slot_name = $1 AND database = current_database()";
        let Ok(mut client) = Client::connect(&self.postgres.url(&self.database), NoTls) else {
            return;
        };
        let made = client
            .execute(sql, &[&self.slot, &self.observer()])
            .unwrap();
        self.observing.set(made > 0);
    }

    /// Runs `init`, and creates an observer slot that is synchronized to standbys. No events may be
    /// written meanwhile.
    pub fn init_with_failover(&mut self) {
        self.run_ok(&["init"]);
        let sql = "SELECT pg_create_logical_replication_slot($1::text::name, 'pgoutput', false, false, true)";
        self.client.execute(sql, &[&self.observer()]).unwrap();
        self.observing.set(true);
    }

    /// Creates the observer slot before the worker has a slot, so that it also sees the events that
    /// pollers deliver.
    pub fn create_observer_now(&mut self) {
        self.use_separate_publication();
        let sql = "SELECT pg_create_logical_replication_slot($1::text::name, 'pgoutput')";
        self.client.execute(sql, &[&self.observer()]).unwrap();
        self.observing.set(true);
    }

    pub fn observer(&self) -> String {
        format!("{OBSERVER}_{}", self.database)
    }

    /// Configures the worker and the commands to connect as `role`.
    pub fn log_in_as(&mut self, role: &str) {
        self.settings.url = self
            .postgres
            .url(&self.database)
            .replace("postgres@", &format!("{role}@"));
        self.write_config();
    }

    /// Creates a role with the worker privileges from docs/stored-state.md, configures the worker
    /// to use it, and returns its name.
    pub fn log_in_as_tailer(&mut self) -> String {
        let role = format!("tailer_{}", self.database);
        let manual = include_str!("../../../docs/stored-state.md");
        let (_, section) = manual.split_once("### Worker privileges").unwrap();
        let grants = section.split("```").nth(1).unwrap();
        let grants = grants
            .replacen("sql", "", 1)
            .replace("TO tailer", &format!("TO {role}"));
        let create = format!("CREATE ROLE {role} LOGIN REPLICATION; {grants}");
        self.connect().batch_execute(&create).unwrap();
        self.log_in_as(&role);
        role
    }

    pub fn start(&self) -> Worker {
        self.start_with(&[])
    }

    /// Starts a worker with these arguments, and starts sampling the invariants if this is the
    /// first one.
    pub fn start_with(&self, arguments: &[&str]) -> Worker {
        if !self.observing.get() && EVENTS.iter().any(|rule| !self.exempt.contains(rule)) {
            self.create_observer();
        }
        self.start_sampling();
        Worker::start(&self.config, arguments)
    }

    /// Starts sampling the slot, the position and the topic's end offsets.
    pub fn start_sampling(&self) {
        self.sampler
            .borrow_mut()
            .get_or_insert_with(|| Sampler::start(self));
    }

    /// Stops sampling and returns the samples, for a test that checks them itself.
    pub fn stop_sampling(&mut self) -> Samples {
        Samples(self.sampler.take().map_or_else(Vec::new, Sampler::stop))
    }

    /// Excludes invariants from the final check. `_why` documents why they do not apply to this
    /// test.
    pub fn exempt(&mut self, rules: &[Invariant], _why: &str) {
        self.exempt.extend(rules);
    }

    /// Starts a worker and waits until it is streaming.
    pub fn start_streaming(&self) -> Worker {
        let mut worker = self.start();
        worker.wait_until_streaming();
        worker
    }

    /// Starts a worker, inserts `events` events with key 1, and waits until they are published and
    /// confirmed.
    pub fn start_and_deliver(&mut self, events: i64) -> Worker {
        let worker = self.start_streaming();
        self.insert(1, events);
        self.wait_delivered();
        self.wait_confirmed();
        worker
    }

    /// Switches to another server that has the same database. The worker follows at its next start.
    pub fn move_to(&mut self, server: Arc<Postgres>) {
        self.settings.url = server.url(&self.database);
        self.primary_url.clone_from(&self.settings.url);
        self.write_config();
        self.postgres = server;
        self.client = self.postgres.connect(&self.database);
    }

    /// Drops the worker's slot, once no worker uses it.
    pub fn drop_slot(&mut self) {
        self.wait_slot_released();
        self.sql(&format!("SELECT pg_drop_replication_slot('{}')", self.slot));
    }

    /// Returns the JSON of `status`, once PostgreSQL has answered in time.
    pub fn status(&self) -> serde_json::Value {
        super::eventually("PostgreSQL answers", || {
            let status = self.run(&["status", "--json"]).json();
            status["errors"]["postgres"].is_null().then_some(status)
        })
    }

    /// Returns the first column of a query's rows.
    pub fn texts<C: FromIterator<String>>(&mut self, sql: &str) -> C {
        let rows = self.client.query(sql, &[]).unwrap();
        rows.iter().map(|row| row.get::<_, String>(0)).collect()
    }

    pub fn connect(&self) -> Client {
        Client::connect(&self.postgres.url(&self.database), NoTls).unwrap()
    }

    pub fn sql(&mut self, sql: &str) {
        self.client
            .batch_execute(sql)
            .unwrap_or_else(|e| panic!("{sql}: {e:?}"));
    }

    /// Runs `sql`, and returns once other sessions see its rows in the cumulative statistics.
    pub fn sql_counted(&mut self, sql: &str) {
        if self.postgres.version == "14" {
            // A session reports at most every 500 ms, and a reader accepts statistics of that age
            // (`PGSTAT_STAT_INTERVAL`). Nothing forces either.
            self.sql(sql);
            self.sql("SELECT pg_sleep(0.5)");
            self.sql("SELECT pg_sleep(0.6)");
        } else {
            self.sql(&format!("{sql}; SELECT pg_stat_force_next_flush()"));
        }
    }

    pub fn value<T>(&mut self, sql: &str) -> T
    where
        T: for<'a> postgres::types::FromSql<'a>,
    {
        self.client
            .query_one(sql, &[])
            .unwrap_or_else(|e| panic!("{sql}: {e:?}"))
            .get(0)
    }

    /// Lists the publications, slots, and the worker's tables and rows, none of which a usage error
    /// may change.
    pub fn inventory(&mut self) -> Vec<String> {
        self.inventory_ignoring_progress(false)
    }

    /// Lists the inventory. If `streams` is set, omits the values that a streaming worker advances.
    fn inventory_ignoring_progress(&mut self, streams: bool) -> Vec<String> {
        let made = "SELECT 'publication ' || pubname || ' ' || oid || ' ' || xmin FROM pg_publication
            UNION ALL SELECT 'slot ' || slot_name || ' ' || coalesce(plugin, '') || ' ' || coalesce(CASE WHEN NOT $2 THEN confirmed_flush_lsn END::text, '')
                      FROM pg_replication_slots WHERE database = current_database() OR slot_name::text = $1
            UNION ALL SELECT 'relation ' || oid::regclass || ' ' || oid FROM pg_class WHERE relnamespace = to_regnamespace('outbox_tailer')
            UNION ALL SELECT 'schema ' || nspname FROM pg_namespace WHERE nspname = 'outbox_tailer' ORDER BY 1";
        let mut all: Vec<String> = self
            .client
            .query(made, &[&self.slot, &streams])
            .unwrap()
            .iter()
            .map(|r| r.get(0))
            .collect();
        if self.value("SELECT to_regclass('outbox_tailer.audit') IS NOT NULL") {
            let rows = "SELECT (to_jsonb(p) - CASE WHEN $1 THEN ARRAY['confirmed_lsn', 'last_commit_at', 'updated_at'] ELSE '{}' END)::text
                        FROM outbox_tailer.position p UNION ALL SELECT a::text FROM outbox_tailer.audit a
                        UNION ALL SELECT n::text FROM outbox_tailer.not_streamed n ORDER BY 1";
            all.extend(
                self.client
                    .query(rows, &[&streams])
                    .unwrap()
                    .iter()
                    .map(|r| r.get::<_, String>(0)),
            );
        }
        all
    }

    /// Asserts that a command exits with code 2, prints one line that contains all of `says`, and
    /// changes nothing.
    pub fn assert_usage_error(&mut self, arguments: &[&str], says: &[&str]) -> CommandOutput {
        // A streaming worker advances its position while the command runs.
        let streams: bool = self.value(
            "SELECT EXISTS (SELECT FROM pg_replication_slots WHERE active AND database = current_database())",
        );
        let before = self.inventory_ignoring_progress(streams);
        let ended = self.run_retrying_timeouts(&[&["--log", "error"], arguments].concat());
        assert_eq!(ended.code, Some(2), "{arguments:?}: {ended:#?}");
        // Creating a slot waits for older transactions, and prints a note if that is slow.
        // So does a recovery whose phase takes a second.
        let progress = ["waiting for older transactions", "recovery: phase"];
        let lines = ended.stderr.lines();
        let errors = lines.filter(|line| !progress.iter().any(|it| line.starts_with(it)));
        assert_eq!(errors.count(), 1, "{arguments:?}: {}", ended.stderr);
        for text in says {
            assert!(
                ended.line().contains(text),
                "{arguments:?} does not say {text:?}: {}",
                ended.line()
            );
        }
        assert_eq!(
            self.inventory_ignoring_progress(streams),
            before,
            "{arguments:?} changed something"
        );
        ended
    }

    /// Generates WAL until the server invalidates the slot. The slot must be inactive, and
    /// `max_slot_wal_keep_size` small.
    pub fn lose_slot(&mut self) {
        self.sql("CREATE TABLE noise (t text)");
        let status = format!(
            "SELECT wal_status FROM pg_replication_slots WHERE slot_name = '{}'",
            self.slot
        );
        super::eventually("the slot is lost", || {
            self.sql("INSERT INTO noise SELECT repeat('x', 900) FROM generate_series(1, 20000)");
            self.sql("CHECKPOINT");
            (self.value::<String>(&status) == "lost").then_some(())
        });
    }

    /// Inserts events for one key in one transaction, continuing from the key's last revision.
    pub fn insert(&mut self, key: i64, events: i64) {
        let sql = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
                   SELECT $1, coalesce((SELECT max(revision) FROM outbox_event WHERE order_id = $1), 0) + n, 'OrderPaid',
                          jsonb_build_object('n', n) FROM generate_series(1, $2::bigint) n";
        self.client.execute(sql, &[&key, &events]).unwrap();
    }

    /// Inserts events across a thousand reserved keys in one transaction. Each call needs a
    /// different `batch`.
    pub fn insert_many(&mut self, batch: i64, events: i64) {
        self.client
            .execute(MANY, &[&batch, &events, &self.note_bytes])
            .unwrap();
    }

    /// Returns the row count for a memory test, and sizes the payloads so that the rows exceed the
    /// memory limit. `OUTBOX_ROWS` sets the count instead, with 100-byte payloads.
    pub fn rows_exceeding_memory(&mut self) -> i64 {
        let few = 40_000;
        let rows = super::env_number("OUTBOX_ROWS", 0);
        if rows == 0 {
            self.note_bytes = 1000;
        }
        i64::try_from(if rows == 0 { few } else { rows }).unwrap()
    }

    /// Inserts events as `insert_many` does, but in transactions of `size` events.
    pub fn insert_in_transactions(&mut self, batch: i64, events: i64, size: i64) {
        self.sql("SET synchronous_commit = off");
        let insert = MANY
            .replace("$1", &batch.to_string())
            .replace("$3", &self.note_bytes.to_string())
            .replace(
                "generate_series(1, $2::bigint)",
                "generate_series(i, i + size - 1)",
            );
        self.sql(&format!(
            "DO $do$ DECLARE size bigint := {size}; BEGIN
               FOR i IN 1..{events} BY {size} LOOP {insert}; COMMIT; END LOOP; END $do$"
        ));
        self.sql("RESET synchronous_commit");
    }

    /// Returns all events committed since `init`, in commit order, from the observer slot. The id
    /// and key columns must have one of the names listed below.
    pub fn committed(&mut self) -> Committed {
        let sql = "SELECT data FROM pg_logical_slot_peek_binary_changes($1::text::name, NULL, NULL,
                     'proto_version', '1', 'publication_names', quote_ident($2))";
        let slot = self.observer();
        let rows = self
            .client
            .query(sql, &[&slot, &self.observer_publication])
            .unwrap();
        let mut events = self.consumed.clone();
        let mut columns = std::collections::HashMap::new();
        // A crash or a failover can move the slot backwards.
        let taken = events.last().map_or(0, |event| event.end_lsn);
        let mut open: Vec<(String, String)> = Vec::new();
        for row in &rows {
            let data: &[u8] = row.get(0);
            match pgoutput::decode(data).unwrap() {
                pgoutput::Message::Relation(relation) => {
                    let find = |names: &[&str]| {
                        relation
                            .columns
                            .iter()
                            .position(|c| names.contains(&c.name.as_str()))
                    };
                    let keys = ["order_id", "aggregateid", "clé", "'quoted'"];
                    let places = find(&["event_id", "id"]).zip(find(&keys));
                    columns.insert(relation.oid, places);
                }
                pgoutput::Message::Insert { relation, new } => {
                    let Some((id, key)) = columns[&relation] else {
                        continue;
                    };
                    let values: Vec<_> = new.values().collect();
                    let text = |at: usize| match values[at] {
                        Value::Text(text) => String::from_utf8(text.to_vec()).unwrap(),
                        Value::Null => String::new(),
                    };
                    open.push((text(key), text(id)));
                }
                pgoutput::Message::Commit(commit) => {
                    let end_lsn = commit.end_lsn.into();
                    let open = open.drain(..).filter(|_| end_lsn > taken);
                    events.extend(open.map(|(key, id)| Event { key, id, end_lsn }));
                }
                _ => {}
            }
        }
        Committed { events }
    }

    /// Returns all committed events, and advances the observer slot past them.
    pub fn take_committed(&mut self) -> Committed {
        let committed = self.committed();
        self.consumed.clone_from(&committed.events);
        if let Some(last) = committed.events.last() {
            let sql = "SELECT pg_replication_slot_advance($1::text::name, $2)";
            self.client
                .execute(sql, &[&self.observer(), &PgLsn::from(last.end_lsn)])
                .unwrap();
        }
        committed
    }

    /// Removes and returns the events committed after `end`, which a failover has lost.
    pub fn forget_past(&mut self, end: u64) -> Vec<Event> {
        let survived = self.consumed.partition_point(|event| event.end_lsn <= end);
        self.consumed.split_off(survived)
    }

    /// Waits until every committed event is in the topic, and checks the delivery guarantees.
    pub fn wait_delivered(&mut self) -> (Vec<Message>, Verdict) {
        let committed = self.committed();
        let messages = self.topic.wait_for(committed.ids());
        let verdict = oracle::check(&committed, &messages);
        (messages, verdict)
    }

    /// Waits until every committed event except the skipped ones is in the topic, and checks the
    /// delivery guarantees.
    pub fn wait_delivered_except_skipped(&mut self) -> (Vec<Message>, Verdict) {
        let mut committed = self.committed();
        committed
            .events
            .retain(|event| !self.skipped_ids.contains(&event.id));
        let messages = self.topic.wait_for(committed.ids());
        let verdict = oracle::check(&committed, &messages);
        (messages, verdict)
    }

    /// Returns the slot's confirmed_flush_lsn and the position, read in that order.
    pub fn positions(&mut self) -> (u64, u64) {
        positions(&mut self.client, &self.slot)
    }

    /// Gives the observer slot a separate publication, so that it sees events which the worker's
    /// publication omits.
    pub fn use_separate_publication(&mut self) {
        self.observer_publication = format!("{}_observed", self.database);
        let make = format!(
            "CREATE PUBLICATION {} FOR TABLE outbox_event WITH (publish = 'insert')",
            self.observer_publication
        );
        self.sql(&make);
    }

    /// Terminates the worker's backends of this type: `walsender`, or `client backend` for its SQL
    /// connection.
    pub fn terminate(&mut self, backend_type: &str) {
        let sql = format!(
            "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
             WHERE application_name = 'outbox-tailer' AND datname = current_database() AND backend_type = '{backend_type}'"
        );
        assert!(
            self.value::<i64>(&sql) > 0,
            "no {backend_type} of the worker"
        );
    }

    /// Waits until the server has released the slot.
    pub fn wait_slot_released(&mut self) {
        let active = format!(
            "SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{}' AND active",
            self.slot
        );
        super::eventually("the slot is released", || {
            (self.value::<i64>(&active) == 0).then_some(())
        });
    }

    /// Waits until the refusal is stored in the position row. The worker logs it after a second
    /// even if that write is pending.
    pub fn wait_refusal_recorded(&mut self) {
        let recorded = "SELECT refusal IS NOT NULL FROM outbox_tailer.position";
        super::eventually("the refusal is in the row", || {
            self.value::<bool>(recorded).then_some(())
        });
    }

    /// Waits until the worker's slot is synchronized to the standby.
    pub fn wait_slot_synced(&mut self, standby: &Postgres) {
        let mut there = standby.connect(&self.database);
        super::eventually("the slot is on the standby", || {
            // The standby persists a slot only once the slot needs no catalog rows that the standby
            // has removed.
            self.insert(1, 1);
            self.sql("CHECKPOINT");
            let synced = "SELECT count(*) FROM pg_replication_slots WHERE synced AND NOT temporary AND slot_name = $1";
            (there
                .query_one(synced, &[&self.slot])
                .unwrap()
                .get::<_, i64>(0)
                == 1)
                .then_some(())
        });
    }

    /// Changes a setting of a dedicated server and reloads its configuration.
    pub fn reload(&mut self, change: &str) {
        self.sql(&format!("ALTER SYSTEM {change}"));
        self.sql("SELECT pg_reload_conf()");
    }

    /// Waits until the slot has confirmed every event committed so far.
    pub fn wait_confirmed(&mut self) {
        let committed = self.committed();
        let last = committed
            .events
            .last()
            .expect("something was committed")
            .end_lsn;
        super::eventually("the slot is confirmed past the last commit", || {
            (self.positions().0 >= last).then_some(())
        });
    }
}

impl TestEnv {
    /// Returns the slot's confirmed_flush_lsn from each sample so far.
    pub fn sampled(&self) -> Vec<u64> {
        let sampler = self.sampler.borrow();
        let samples = sampler
            .as_ref()
            .expect("a worker was started")
            .samples
            .lock()
            .unwrap();
        samples.iter().map(|sample| sample.confirmed).collect()
    }

    /// Checks the invariants against the samples and the topic's final contents.
    fn check_invariants(&mut self, samples: &[Sample]) {
        self.check_positions(samples);
        let holds = |rule| !self.exempt.contains(&rule);
        let persisted = holds(Invariant::PositionBehindTopic);
        let topic = holds(Invariant::Topic);
        if samples.is_empty() || !(persisted || topic) {
            return;
        }
        // Read the topic before the commits, because a running worker can publish in between.
        let messages = self.topic.read();
        self.client = self.connect(); // the test may have left the old connection in a transaction, or stopped its server
        let mut committed = self.committed();
        committed
            .events
            .retain(|event| !self.skipped_ids.contains(&event.id));
        if persisted {
            check_persisted(samples, &committed, &messages);
        }
        if topic {
            oracle::check_so_far(&committed, &messages);
        }
    }

    /// Checks that every sample has confirmed_flush_lsn ≤ position ≤ the topic's contents.
    pub fn check_samples(&self, samples: &Samples, committed: &Committed, messages: &[Message]) {
        self.check_positions(&samples.0);
        if !self.exempt.contains(&Invariant::PositionBehindTopic) {
            check_persisted(&samples.0, committed, messages);
        }
    }

    fn check_positions(&self, samples: &[Sample]) {
        let holds = |rule| !self.exempt.contains(&rule);
        let is_same_slot = !worker::may_have_replaced_slot(&self.config);
        for Sample {
            confirmed,
            persisted,
            ..
        } in samples
        {
            if is_same_slot && holds(Invariant::SlotBehindPosition) {
                assert!(
                    confirmed <= persisted,
                    "confirmed {confirmed:X} > persisted {persisted:X}"
                );
            }
        }
        for pair in samples.windows(2) {
            let [(c0, p0), (c1, p1)] = [&pair[0], &pair[1]].map(|s| (s.confirmed, s.persisted));
            assert!(
                c0 <= c1 || !holds(Invariant::SlotForward),
                "the slot went back from {c0:X} to {c1:X}"
            );
            assert!(
                p0 <= p1 || !holds(Invariant::PositionForward),
                "the position went back from {p0:X} to {p1:X}"
            );
        }
    }
}

impl Drop for TestEnv {
    fn drop(&mut self) {
        super::recorded_rows::collect(self);
        let samples = self.sampler.take().map(Sampler::stop);
        let verdict = samples.map_or(Ok(()), |samples| {
            if !std::thread::panicking() {
                catch_unwind(AssertUnwindSafe(|| self.check_invariants(&samples)))
            } else if timeouts::take_timed_out()
                && EVENTS.iter().all(|rule| !self.exempt.contains(rule))
            {
                // Use another thread, because a second panic on this one would abort the process.
                let judged = super::panics::catch_in_thread(|| self.check_invariants(&samples));
                judged.map(|()| timeouts::mark_timed_out())
            } else {
                Ok(())
            }
        });
        // The test may have stopped the servers.
        if let Ok(mut client) = Client::connect(&self.postgres.url("postgres"), NoTls) {
            let _ = client.batch_execute(&format!(
                "SELECT pg_terminate_backend(active_pid, 10000) FROM pg_replication_slots WHERE database = '{0}' AND active;
                 SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE database = '{0}' AND NOT active;",
                self.database
            ));
        }
        // Hundreds of tests share one broker, and each partition uses some of its memory.
        if servers::is_shared(&self.kafka.brokers()) {
            self.topic.delete();
        }
        if let Err(found) = verdict
            && !std::thread::panicking()
        {
            resume_unwind(found);
        }
    }
}

pub fn unique() -> String {
    static NUMBER: AtomicU32 = AtomicU32::new(0);
    format!(
        "t{}_{}",
        std::process::id(),
        NUMBER.fetch_add(1, Ordering::Relaxed)
    )
}

fn positions(client: &mut Client, slot: &str) -> (u64, u64) {
    let confirmed = "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = $1";
    let persisted = "SELECT confirmed_lsn FROM outbox_tailer.position WHERE slot = $1";
    let confirmed = client
        .query_one(confirmed, &[&slot])
        .unwrap()
        .get::<_, PgLsn>(0)
        .into();
    (
        confirmed,
        client
            .query_one(persisted, &[&slot])
            .unwrap()
            .get::<_, PgLsn>(0)
            .into(),
    )
}

/// The slot's and the topic's state, as sampled during a test.
pub struct Samples(Vec<Sample>);

impl Samples {
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the highest confirmed_flush_lsn in any sample.
    pub fn confirmed(&self) -> u64 {
        self.0
            .iter()
            .map(|sample| sample.confirmed)
            .max()
            .unwrap_or(0)
    }
}

/// Periodically reads the slot's confirmed_flush_lsn, the position and the topic's end offsets, in
/// that order. It reconnects if the server is unreachable.
struct Sampler {
    stop: Arc<AtomicBool>,
    samples: Arc<Mutex<Vec<Sample>>>,
    thread: JoinHandle<()>,
}

#[derive(Debug)]
struct Sample {
    confirmed: u64,
    persisted: u64,
    /// The end offset of each partition, or `None` if Kafka did not respond.
    ends: Option<Vec<i64>>,
}

impl Sampler {
    fn start(env: &TestEnv) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let samples = Arc::new(Mutex::new(Vec::new()));
        let stopped = Arc::clone(&stop);
        let sink = Arc::clone(&samples);
        let url = env.primary_url.clone();
        let slot = env.slot.clone();
        let ends = oracle::EndOffsets::high_watermarks(&env.topic);
        let thread = std::thread::spawn(move || {
            let mut session = None;
            let mut before = None;
            loop {
                let last = stopped.load(Ordering::Relaxed);
                let seen = sample(&mut session, &url, &slot);
                if let Some((confirmed, persisted)) = seen {
                    // If the position is unchanged, reuse the earlier end offsets, which must
                    // already cover it.
                    let known = sink.lock().unwrap().last().and_then(|last: &Sample| {
                        last.ends.clone().filter(|_| last.persisted == persisted)
                    });
                    // A new leader's first answer can be too low: see `faults::new_leaders`.
                    let ends = known.or_else(|| ends.now().and_then(|_| ends.now()));
                    sink.lock().unwrap().push(Sample {
                        confirmed,
                        persisted,
                        ends,
                    });
                }
                if last {
                    return;
                }
                // Sample more often while the LSNs are changing, because only then can one run
                // ahead.
                std::thread::sleep(Duration::from_millis(if seen == before {
                    300
                } else {
                    100
                }));
                before = seen;
            }
        });
        Sampler {
            stop,
            samples,
            thread,
        }
    }

    /// Takes one more sample, stops, and returns all samples.
    fn stop(self) -> Vec<Sample> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap();
        std::mem::take(&mut self.samples.lock().unwrap())
    }
}

/// A connection with the sampler's prepared statements.
struct SamplerConnection {
    client: Client,
    confirmed: Statement,
    persisted: Statement,
}

impl SamplerConnection {
    fn open(url: &str) -> Result<Self, postgres::Error> {
        let mut client = Client::connect(url, NoTls)?;
        let confirmed = client
            .prepare("SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = $1")?;
        let persisted =
            client.prepare("SELECT confirmed_lsn FROM outbox_tailer.position WHERE slot = $1")?;
        Ok(SamplerConnection {
            client,
            confirmed,
            persisted,
        })
    }

    /// Returns confirmed_flush_lsn and the position, or `None` if the test or `init` has removed
    /// either.
    fn query(&mut self, slot: &str) -> Result<Option<(u64, u64)>, postgres::Error> {
        let confirmed = self.client.query_opt(&self.confirmed, &[&slot])?;
        let persisted = self.client.query_opt(&self.persisted, &[&slot])?;
        let lsn = |row: postgres::Row| row.get::<_, Option<PgLsn>>(0).map(u64::from);
        Ok(confirmed.and_then(lsn).zip(persisted.and_then(lsn)))
    }
}

fn sample(session: &mut Option<SamplerConnection>, url: &str, slot: &str) -> Option<(u64, u64)> {
    if session.is_none() {
        *session = SamplerConnection::open(url).ok();
    }
    let seen = session.as_mut()?.query(slot);
    if seen.is_err() {
        *session = None; // the server may be restarting
    }
    seen.ok().flatten()
}

/// Asserts that every event before a sampled position was already in the topic when the sample was
/// taken.
fn check_persisted(samples: &[Sample], committed: &Committed, messages: &[Message]) {
    let mut first: HashMap<String, (usize, i64)> = HashMap::new();
    for message in messages {
        let place = (message.partition as usize, message.offset);
        first
            .entry(message.id())
            .and_modify(|p| *p = (*p).min(place))
            .or_insert(place);
    }
    let mut events = committed.events.iter().peekable();
    // For each partition, the highest offset of an event at or below the position.
    let mut needed: Vec<(i64, &str)> = Vec::new();
    for (at, sample) in samples.iter().enumerate() {
        let (persisted, ends) = (&sample.persisted, &sample.ends);
        while let Some(event) = events.next_if(|e| e.end_lsn <= *persisted) {
            let Some(&(partition, offset)) = first.get(&event.id) else {
                panic!(
                    "{persisted:X} was persisted, and event {} is not in the topic",
                    event.id
                )
            };
            needed.resize(needed.len().max(partition + 1), (-1, ""));
            needed[partition] = needed[partition].max((offset, &event.id));
        }
        for ((offset, id), end) in needed.iter().zip(ends.iter().flatten()) {
            // The neighbouring samples show whether an end offset has moved backwards.
            assert!(
                offset < end,
                "{persisted:X} was persisted before event {id} was in the topic: its partition and offset are {:?}, \
                 and the end offset was {end}; the samples around it are {:?}",
                first[*id],
                &samples[at.saturating_sub(5)..samples.len().min(at + 4)]
            );
        }
    }
}

/// Writer threads that commit a mix of transactions until they are stopped.
pub struct Load {
    stop: Arc<AtomicBool>,
    writers: Vec<JoinHandle<u64>>,
}

impl Load {
    /// Starts the writers, each with its own keys. Some transactions have several events, some roll
    /// back to a savepoint, and some roll back entirely.
    pub fn start(env: &TestEnv, writers: i64, pause: std::time::Duration) -> Self {
        Self::start_writers(env, 0..writers, pause)
    }

    /// Starts the writers with these numbers. Do not reuse a number, because that writer would
    /// repeat its revisions.
    pub fn start_writers(
        env: &TestEnv,
        writers: std::ops::Range<i64>,
        pause: std::time::Duration,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let writer = |number: i64| {
            let stop = Arc::clone(&stop);
            let url = env.postgres.url(&env.database);
            std::thread::spawn(move || {
                let mut client = None;
                let mut commits = 0;
                let mut revision = 0;
                while !stop.load(Ordering::Relaxed) {
                    if client.is_none() {
                        client = Client::connect(&url, NoTls).ok();
                    }
                    match client
                        .as_mut()
                        .map(|c| transaction(c, number, &mut revision))
                    {
                        Some(Ok(())) => commits += 1,
                        _ => client = None, // the server may be restarting
                    }
                    std::thread::sleep(pause); // limits the rate of the load
                }
                commits
            })
        };
        let writers = writers.map(writer).collect();
        Load { stop, writers }
    }

    /// Stops the writers and returns the number of transactions that completed.
    pub fn stop(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.writers.into_iter().map(|w| w.join().unwrap()).sum()
    }
}

fn transaction(
    client: &mut Client,
    writer: i64,
    revision: &mut i64,
) -> Result<(), postgres::Error> {
    *revision += 10; // each transaction reserves ten revisions, so that none is used twice
    let base = *revision;
    let kind = *revision / 10 % 7;
    let key = writer * 100 + base / 10 % 5;
    let mut t = client.transaction()?;
    let insert = "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES ($1, $2, 'OrderPaid', $3::text::jsonb)";
    let payload = format!(r#"{{"writer": {writer}, "revision": {base}}}"#);
    t.execute(insert, &[&key, &base, &payload])?;
    match kind {
        0 => {
            for n in 1..6 {
                t.execute(insert, &[&key, &(base + n), &payload])?;
            }
        }
        1 => {
            let mut savepoint = t.transaction()?;
            savepoint.execute(insert, &[&key, &(base + 1), &payload])?;
            savepoint.rollback()?;
            t.execute(insert, &[&key, &(base + 2), &payload])?;
        }
        2 => return t.rollback(),
        _ => {}
    }
    t.commit()
}
