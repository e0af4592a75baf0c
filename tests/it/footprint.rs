//! What a healthy installation costs its servers. These
//! tests count pages, scans, bytes and rows, and measure no times.
//!
//! The installations have the tutorial's production settings, with a short retention. A worker
//! records one watermark when it starts and then none, so no row grows old until the test restarts it.
//!
//! They count what the tutorial's production setup costs, with each kind of verification and with a scheduled `prune`. They repeat the count with ten times the old rows and records.
//!
//! | counted | limit | measured |
//! |---|---|---|
//! | pages of an outbox that one statement of a pass or of `prune` reads | one range of 8 MiB, at both sizes | up to 1,031 pages |
//! | scans of the table in a pass, even if it fails | one | one |
//! | bytes fetched from Kafka by a pass or a `prune` that finds everything | the same at both sizes, within a factor of two | for 300 kB of events: 0.8 to 1.0 MB by passes, 0.4 to 0.6 MB by `prune` |
//! | pages of an outbox that `check` or a standby worker reads after a cutover, without `delayed` | the same at both sizes | none |
//! | reads of each page by the worker's search for rows to prune, in one retention period without kept rows or restarts | 4 | 2.4, with six searches of 3,600 pages |
//! | expired rows left after a CLUSTER, a reuse of pages, or the release of a kept row | none | none |
//! | `TMPDIR` of the first pass after a cutover | the same at both sizes | none |
//! | bytes fetched from Kafka after a restart with an unverified event | the same at both sizes, within a factor of two | within the limit |
//! | dead rows in the worker's tables besides the position row, with 50 active partitions | 2 a second | 0.8 |
//! | pages of those tables read for each position write, after eight hours of an open snapshot | 100 | about 40, at ten writes a second |
//! | bytes that `prune` sends for each further range of pages or batch of rows, with 10,000 dead letters | 10 kB | 2.7 kB |
//! | reads of each missing row by `recover`, not counting those that stay in PostgreSQL | 2 | 2 |
//! | alarms, and rows left unpruned | none | none |
//!
//! The first and the last limit also hold after a new column, a GRANT, batched updates, a change of leaders, and another producer's transactions.
//! A search reads whole ranges, and a retention of days has about 40 searches. So the pages of a table below about 160 MiB can be read more than four times.

mod cut_over;
mod dead_letters;
mod own_tables;
mod passes;
mod recovery;
mod statements;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI32, AtomicU64};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rdkafka::ClientConfig;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use serde_json::json;

use self::statements::Statement;
use crate::support::kafka_proxy::{
    Action, FETCH, KafkaProxy, METADATA, NOT_LEADER_OR_FOLLOWER, rewrite_metadata,
};
use crate::support::monitoring::scrape;
use crate::support::pruning::{prune, watermark_passed};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, TestEnv};
use crate::support::timeouts::run_parallel;
use crate::support::verification::next_pass;
use crate::support::worker::Worker;
use crate::support::{eventually, servers};

/// The pages of one range, and an allowance for the other tables in a statement's conditions.
const RANGE_PAGES_MAX: u64 = 1024 + 64;
/// The table and the topic at size 1. At size 10, the table has more pages than two ranges.
const TABLE_PAGES: u64 = 250;
const HISTORY_RECORDS: u64 = 100;
const HISTORY_RECORD_BYTES: usize = 10_000;
/// The number of new events, of 1.5 kB each.
const NEW_EVENTS: u64 = 200;
const KAFKA_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Setup {
    Implicit,
    Explicit,
    /// The worker does not prune; the command does.
    Scheduled,
}

impl Setup {
    fn sections(self, retention: &str) -> String {
        let prune = format!("[prune]\nretention = '{retention}'");
        let pruning = match self {
            Self::Implicit => prune,
            Self::Explicit => prune + "\n[verify]\ninterval = '1s'",
            Self::Scheduled => String::new(),
        };
        format!("[recover]\nautomatic = true\n{pruning}")
    }
}

/// Runs `init`, and configures the worker to use a role with only the privileges that it grants.
fn init(env: &mut TestEnv) -> String {
    let role = format!("tailer_{}", env.database);
    env.sql(&format!("CREATE ROLE {role} LOGIN REPLICATION"));
    // The topic can have filler records from another producer.
    env.run_ok(&[
        "init",
        "--accept-differences",
        "--worker-role",
        &role,
        "--wait",
        "100",
    ]);
    env.log_in_as(&role);
    role
}

/// One broker that clients see as two, of which `leader` leads all partitions.
struct Cluster {
    leader: AtomicI32,
    fetched_bytes: AtomicU64,
}

impl Cluster {
    fn before(env: &mut TestEnv) -> Arc<Self> {
        let proxy = KafkaProxy::start(&format!("{0},{0}", env.brokers));
        env.brokers = proxy.brokers();
        let port = |address: &str| address.rsplit_once(':').unwrap().1.parse().unwrap();
        let ports: Vec<u16> = env.brokers.split(',').map(port).collect();
        let cluster = Arc::new(Cluster {
            leader: AtomicI32::new(1),
            fetched_bytes: AtomicU64::new(0),
        });
        let shared = Arc::clone(&cluster);
        proxy.set_rule(move |request| {
            let (cluster, ports) = (Arc::clone(&shared), ports.clone());
            let leader = cluster.leader.load(Relaxed);
            match request.api_key {
                METADATA => Action::Rewrite(Box::new(move |response, version| {
                    rewrite_metadata(response, version, &ports, leader)
                })),
                FETCH => Action::Rewrite(Box::new(move |response, _| {
                    let bytes = response.len() as u64;
                    cluster.fetched_bytes.fetch_add(bytes, Relaxed);
                    response.to_vec()
                })),
                _ if !request.batches.is_empty() && request.port != ports[leader as usize - 1] => {
                    Action::Reject(NOT_LEADER_OR_FOLLOWER)
                }
                _ => Action::Forward,
            }
        });
        cluster
    }
}

struct Installation {
    worker: Worker,
    env: TestEnv,
    setup: Setup,
    role: String,
    cluster: Arc<Cluster>,
    /// The bytes that were fetched to compare [`NEW_EVENTS`] events.
    comparison_bytes: u64,
}

impl Installation {
    /// Creates an installation, and measures how it compares the new events.
    fn measured(setup: Setup, size: u64) -> Self {
        let postgres = Arc::new(statements::logging_server());
        let mut env = TestEnv::on(postgres, servers::shared_kafka());
        env.exempt(EVENTS, "the topic has records of other producers");
        env.sql("SET auto_explain.log_min_duration = -1");
        // Each row takes a page, and only `payload` is published.
        env.sql(
            "ALTER TABLE outbox_event SET (fillfactor = 10), ADD padding text DEFAULT repeat('x', 500)",
        );
        produce_history(&env, size * HISTORY_RECORDS);
        let cluster = Cluster::before(&mut env);
        let intervals = "watermark_interval_ms = 3_600_000\nidle_interval_ms = 20";
        env.configure(
            set()
                .worker(format!("{intervals}\n{}", setup.sections("2s")))
                // A fetch returns whole batches, whose size would otherwise depend on timing.
                .properties("'batch.num.messages' = '4'"),
        );
        let role = init(&mut env);
        // These are older than the watermark. The command compares them, or the worker prunes them now.
        insert_new_events(&mut env);
        let mut installation = Installation {
            worker: env.start_streaming(),
            env,
            setup,
            role,
            cluster,
            comparison_bytes: 0,
        };
        installation.fill_table(size * TABLE_PAGES);
        match setup {
            Setup::Scheduled => installation.measure_command(),
            Setup::Implicit | Setup::Explicit => installation.measure_pass(),
        }
        installation
    }

    fn fill_table(&mut self, pages: u64) {
        let env = &mut self.env;
        let has_watermark = format!(
            "SELECT EXISTS (SELECT FROM outbox_tailer.watermark w JOIN pg_replication_slots s ON s.slot_name = w.slot
                            WHERE w.slot = '{}' AND w.lsn <= s.confirmed_flush_lsn)",
            env.slot
        );
        eventually("the watermark is confirmed", || {
            move_position(env);
            env.value::<bool>(&has_watermark).then_some(())
        });
        if self.setup != Setup::Scheduled {
            wait_until_empty(env);
        }
        env.sql(&format!(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload)
             SELECT n, 1, 'T', '1' FROM generate_series(1, {pages}) n"
        ));
        self.catch_up();
    }

    /// Waits until all events are published, and verified if the worker does that.
    fn catch_up(&mut self) {
        let env = &mut self.env;
        let end: String = env.value("SELECT pg_current_wal_insert_lsn()::text");
        let is_passed = format!("SELECT confirmed_lsn >= '{end}' FROM outbox_tailer.position");
        eventually("the events are published", || {
            move_position(env);
            env.value::<bool>(&is_passed).then_some(())
        });
        if self.setup != Setup::Scheduled {
            assert_eq!(next_pass(env)["unverified_events"], json!({}));
        }
    }

    fn measure_command(&mut self) {
        let before = self.cluster.fetched_bytes.load(Relaxed);
        assert_eq!(self.run_prune(), NEW_EVENTS);
        self.comparison_bytes = self.cluster.fetched_bytes.load(Relaxed) - before;
    }

    /// Runs `prune` as the owner, and returns how many rows it has compared and deleted.
    fn run_prune(&mut self) -> u64 {
        self.env.log_in_as("postgres");
        let report = prune(&self.env, &["--json"]).json();
        self.env.log_in_as(&self.role);
        assert_eq!(report["kept"], json!({}), "{report:#}");
        report["rows"].as_u64().unwrap()
    }

    fn measure_pass(&mut self) {
        let before = self.cluster.fetched_bytes.load(Relaxed);
        let log_start = self.env.postgres.log().len();
        insert_new_events(&mut self.env);
        self.catch_up();
        self.comparison_bytes = self.cluster.fetched_bytes.load(Relaxed) - before;
        self.assert_one_scan_per_pass(log_start);
    }

    fn statements_since(&self, log_start: usize) -> Vec<Statement> {
        statements::parse(&self.env.postgres.log()[log_start..])
    }

    fn assert_one_scan_per_pass(&mut self, log_start: usize) {
        let pages: i64 = self
            .env
            .value("SELECT pg_relation_size('outbox_event') / 8192");
        let statements = self.statements_since(log_start);
        let passes = statements.split(|statement| statement.starts_pass);
        let read = passes.map(|pass| pass.iter().map(|s| s.outbox_pages).sum::<u64>());
        let scans = read.max().unwrap() as f64 / pages as f64;
        println!("{:?}: {scans:.2} scans of {pages} pages", self.setup);
        assert!((0.9..1.1).contains(&scans), "{scans} scans in one pass");
    }

    /// Lets the pass of one event fail at its last step, and stops the worker.
    fn fail_a_pass(&mut self) {
        let log_start = self.env.postgres.log().len();
        self.env.sql(
            "ALTER TABLE outbox_tailer.verification ADD CONSTRAINT fail CHECK (last_pass_events <> 1)",
        );
        self.env.insert(-1, 1);
        self.worker.wait_for_log("could not verify");
        self.assert_one_scan_per_pass(log_start);
        self.worker.stop();
        self.env
            .sql("ALTER TABLE outbox_tailer.verification DROP CONSTRAINT fail");
    }

    /// Does what happens to any installation sooner or later.
    fn disturb(&mut self) {
        let env = &mut self.env;
        env.sql("ALTER TABLE outbox_event ADD note text");
        env.sql("GRANT SELECT ON outbox_event TO PUBLIC");
        env.sql(
            "DO $$ BEGIN FOR batch IN 0..3 LOOP
               UPDATE outbox_event SET note = 'x' WHERE order_id % 40 = batch; COMMIT;
             END LOOP; END $$",
        );
        self.cluster.leader.store(2, Relaxed);
        insert_new_events(env);
        produce_transactions(env);
        insert_new_events(env);
        self.catch_up();
    }

    fn assert_no_alarm(&mut self) {
        let mut log = self.worker.log();
        log.retain(|line| line["level"] == "ERROR");
        assert!(log.is_empty(), "{log:#?}");
        let alarms = ["unverified_events", "lost_topics", "prune_failing"];
        for (name, value) in scrape(&mut self.worker) {
            let is_alarm = alarms.iter().any(|alarm| name.starts_with(alarm));
            assert!(!(is_alarm && value > 0.0), "{name} is {value}");
        }
        let status = self.env.status();
        assert_eq!(status["lost_topics"], json!([]), "{status:#}");
    }

    /// Lets all rows grow old, and waits until they are pruned.
    fn prune_everything(&mut self) {
        let env = &mut self.env;
        env.settings.worker = env.settings.worker.replace("3_600_000", "500");
        env.write_config();
        self.worker = env.start_streaming();
        watermark_passed(env);
        if self.setup == Setup::Scheduled {
            self.run_prune();
        }
        wait_until_empty(&mut self.env);
    }

    fn assert_no_statement_exceeds_a_range(&self) {
        let statements = self.statements_since(0);
        let largest = statements.iter().max_by_key(|s| s.outbox_pages).unwrap();
        let (pages, sql) = (largest.outbox_pages, &largest.sql);
        println!("{:?}: at most {pages} pages in a statement", self.setup);
        assert!(
            (TABLE_PAGES..=RANGE_PAGES_MAX).contains(&pages),
            "{pages} pages: {sql}"
        );
    }
}

fn insert_new_events(env: &mut TestEnv) {
    env.sql(&format!(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload, padding)
         SELECT n, 1 + pg_current_xact_id()::text::bigint, 'T',
                (SELECT to_jsonb(string_agg(md5(n || ' ' || i), '')) FROM generate_series(1, 48) i), ''
         FROM generate_series(1, {NEW_EVENTS}) n"
    ));
}

/// Writes unrelated WAL, so that an idle worker advances its position.
fn move_position(env: &mut TestEnv) {
    env.sql("SELECT pg_logical_emit_message(true, 'noise', repeat('x', 100000))");
}

fn wait_until_empty(env: &mut TestEnv) {
    eventually("all rows are pruned", || {
        move_position(env);
        let is_empty = "SELECT NOT EXISTS (SELECT FROM outbox_event)";
        env.value::<bool>(is_empty).then_some(())
    });
}

fn producer(env: &TestEnv, properties: &[(&str, &str)]) -> BaseProducer {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", &env.topic.brokers);
    for (name, value) in properties {
        config.set(*name, *value);
    }
    config.create().unwrap()
}

/// Writes the records of yesterday's events, whose rows are long pruned.
fn produce_history(env: &TestEnv, records: u64) {
    let producer = producer(env, &[]);
    let yesterday = SystemTime::now() - Duration::from_secs(24 * 3600);
    let timestamp = yesterday.duration_since(UNIX_EPOCH).unwrap().as_millis() as i64;
    let payload = "x".repeat(HISTORY_RECORD_BYTES);
    for number in 0..records {
        let key = number.to_string();
        let record = BaseRecord::to(&env.topic.name).timestamp(timestamp);
        producer.send(record.key(&key).payload(&payload)).unwrap();
    }
    producer.flush(KAFKA_TIMEOUT).unwrap();
}

/// Lets another producer commit one transaction and abort one, in every partition.
fn produce_transactions(env: &TestEnv) {
    let producer = producer(env, &[("transactional.id", &env.topic.name)]);
    producer.init_transactions(KAFKA_TIMEOUT).unwrap();
    for commits in [true, false] {
        producer.begin_transaction().unwrap();
        for partition in 0..env.topic.partitions {
            let record = BaseRecord::to(&env.topic.name).partition(partition);
            producer.send(record.key("other").payload("other")).unwrap();
        }
        producer.flush(KAFKA_TIMEOUT).unwrap();
        match commits {
            true => producer.commit_transaction(KAFKA_TIMEOUT).unwrap(),
            false => producer.abort_transaction(KAFKA_TIMEOUT).unwrap(),
        }
    }
}

fn check_footprint(setup: Setup) {
    let run = |size| {
        let mut installation = Installation::measured(setup, size);
        let is_large = size > 1;
        installation.assert_no_alarm();
        if is_large {
            installation.disturb();
            installation.assert_no_alarm();
        }
        if is_large && setup != Setup::Scheduled {
            installation.fail_a_pass();
        } else {
            installation.worker.stop();
        }
        installation.prune_everything();
        installation.assert_no_alarm();
        installation.worker.stop();
        installation.assert_no_statement_exceeds_a_range();
        installation.comparison_bytes
    };
    let bytes = run_parallel([1, 10].map(|size| move || run(size)));
    println!("{setup:?}: fetched {bytes:?} bytes");
    let (small, large) = (bytes[0], bytes[1]);
    assert!(small > NEW_EVENTS * 500, "nothing was compared: {bytes:?}");
    assert!(large <= 2 * small && small <= 2 * large, "{bytes:?}");
}

#[apply(test)]
#[before_release]
fn implicit_verification_stays_within_its_limits() {
    check_footprint(Setup::Implicit);
}

#[apply(test)]
#[before_release]
fn explicit_verification_stays_within_its_limits() {
    check_footprint(Setup::Explicit);
}

#[apply(test)]
#[before_release]
fn a_scheduled_prune_stays_within_its_limits() {
    check_footprint(Setup::Scheduled);
}
