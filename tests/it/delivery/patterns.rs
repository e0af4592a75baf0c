//! Tables that match a pattern are added by `init` and dropped by their owners, while workers run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use serde_json::{Value, json};

use crate::support::eventually;
use crate::support::monitoring::{scrape, wait_for_metric};
use crate::support::pruning::{EAGER, prune, watermark_passed};
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, OUTBOX, POSITIONS, TestEnv};
use crate::support::verification::verify;
use crate::support::worker::{self, Worker};

const PATTERN: &str = "tenant_*.outbox";

/// An environment whose tenants each have a schema with an outbox table.
struct Tenants {
    env: TestEnv,
    /// The ids of the events that must reach the topic.
    expected: BTreeSet<String>,
    /// The last revision of each key.
    revisions: BTreeMap<u32, i64>,
}

impl Tenants {
    fn new() -> Self {
        Self::of(TestEnv::new())
    }

    /// Uses a server without long transactions, on which watermarks advance promptly.
    fn calm() -> Self {
        let server = servers::shared_postgres();
        let mut env = TestEnv::on(server, servers::shared_kafka());
        env.settings.worker = EAGER.to_owned();
        Self::of(env)
    }

    fn of(mut env: TestEnv) -> Self {
        env.exempt(EVENTS, "`wait_delivered` checks the events of all tables");
        let mut tenants = Tenants {
            env,
            expected: BTreeSet::new(),
            revisions: BTreeMap::new(),
        };
        tenants.configure(&[PATTERN], "");
        tenants
    }

    fn configure(&mut self, tables: &[&str], more: &str) {
        let topic = &self.env.topic.name;
        let entry =
            |table: &&str| format!("[[outbox]]\ntable = '{table}'\ntopic = '{topic}'\n{more}\n");
        self.env
            .configure(set().outbox(tables.iter().map(entry).collect::<String>()));
    }

    fn create(&mut self, tenant: u32) {
        self.env.sql(&format!(
            "CREATE SCHEMA tenant_{tenant}; CREATE TABLE tenant_{tenant}.outbox (LIKE outbox_event INCLUDING ALL)"
        ));
    }

    fn remove(&mut self, tenant: u32) {
        self.env
            .sql(&format!("DROP SCHEMA tenant_{tenant} CASCADE"));
    }

    /// Inserts events with the tenant's number as their key, and returns their ids.
    fn insert(&mut self, tenant: u32, events: i64) -> Vec<String> {
        self.insert_into(&format!("tenant_{tenant}.outbox"), tenant, events)
    }

    fn insert_into(&mut self, table: &str, key: u32, events: i64) -> Vec<String> {
        let revision = self.revisions.entry(key).or_default();
        let sql = format!(
            "INSERT INTO {table} (order_id, revision, event_type, payload)
             SELECT {key}, {revision} + n, 'Paid', '{{}}' FROM generate_series(1, {events}) n RETURNING event_id::text"
        );
        *revision += events;
        let rows = self.env.client.query(&sql, &[]).unwrap();
        let ids = Vec::from_iter(rows.iter().map(|row| row.get::<_, String>(0)));
        self.expected.extend(ids.clone());
        ids
    }

    fn init(&self) -> Value {
        let output = self.env.run_ok(&["init", "--json", "--wait", "100"]);
        output.json()
    }

    /// Waits until the topic has exactly the expected events, each key in order. Returns the number
    /// of duplicates.
    #[track_caller]
    fn wait_delivered(&self) -> usize {
        let messages = self.env.topic.wait_for(&self.expected);
        let mut seen = BTreeSet::new();
        let mut revisions = BTreeMap::new();
        for message in messages.iter().filter(|message| seen.insert(message.id())) {
            let revision: i64 = message.header("revision").unwrap().parse().unwrap();
            let before = revisions.insert(message.key(), revision);
            assert!(before < Some(revision), "key {}", message.key());
        }
        assert_eq!(seen, self.expected);
        messages.len() - seen.len()
    }

    fn recorded(&mut self) -> Vec<String> {
        self.env.value(
            "SELECT ARRAY(SELECT jsonb_object_keys(descriptor->'tables') FROM outbox_tailer.position ORDER BY 1)",
        )
    }

    fn wait_forgotten(&mut self, tenant: u32) {
        let name = format!("tenant_{tenant}.outbox");
        eventually("the table is forgotten", || {
            (!self.recorded().contains(&name)).then_some(())
        });
    }

    fn status(&self) -> Value {
        eventually("PostgreSQL and Kafka answer", || {
            let output = self.env.run(&["status", "--json"]);
            let status = output.json();
            (status["status"] != "unreachable").then_some(status)
        })
    }

    /// Returns the findings of `check`, none of which may be a fault, by name.
    fn warnings(&self) -> BTreeMap<String, String> {
        let output = eventually("the servers answer", || {
            Some(self.env.run(&["check", "--json"])).filter(|output| output.code != Some(4))
        });
        assert!(matches!(output.code, Some(0 | 6)), "{output:#?}");
        let report = output.json();
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let findings = report["findings"].as_array().unwrap().iter();
        findings
            .map(|finding| (text(&finding["name"]), text(&finding["found"])))
            .collect()
    }

    fn drop_slot(&mut self) {
        self.env.exempt(POSITIONS, "the slot is replaced");
        self.env.wait_slot_released();
        let slot = &self.env.slot;
        let drop = format!("SELECT pg_drop_replication_slot('{slot}')");
        self.env.sql(&drop);
    }
}

fn stop(mut worker: Worker) {
    worker.stop();
    assert!(worker.halts().is_empty(), "{:#?}", worker.log());
}

fn by_entry(name: &str, entry: &str) -> String {
    format!("entry_events_{name}_total{{outbox=\"{entry}\"}}")
}

#[apply(test)]
fn tenants_come_and_go_while_the_worker_runs() {
    let mut tenants = Tenants::new();
    let first = tenants.init();
    assert!(first["messages"].to_string().contains("selects no table"));
    tenants.env.log_in_as_tailer();
    tenants.create(1);
    tenants.create(2);
    tenants.insert(1, 3);
    let mut worker = tenants.env.start_streaming();
    let metrics = wait_for_metric(&mut worker, "unstreamed_tables", |count| count == 2.0);
    assert_eq!(metrics[&by_entry("published", PATTERN)], 0.0);
    let status = tenants.status();
    assert_eq!(status["status"], "waiting", "{status:#}");
    let both = json!(["tenant_1.outbox", "tenant_2.outbox"]);
    assert_eq!(status["unstreamed_tables"], both);

    tenants.env.log_in_as("postgres");
    assert_eq!(tenants.init()["added_tables"], both);
    // The worker does not know the tables yet.
    tenants.insert(1, 2);
    tenants.insert(2, 2);
    tenants.wait_delivered();

    tenants.env.sql("BEGIN");
    tenants.insert(1, 4);
    tenants.remove(1);
    tenants.env.sql("COMMIT");
    tenants.wait_forgotten(1);
    assert_eq!(worker.wait_for_log("forgot")["table"], "tenant_1.outbox");

    tenants.create(1);
    tenants.insert(1, 1);
    tenants.init();
    tenants.insert(1, 1);
    tenants.insert(2, 1);
    tenants.wait_delivered();
    eventually("the entry has all events", || {
        let metrics = scrape(&mut worker);
        let is_all =
            |name| metrics[&by_entry(name, PATTERN)] == metrics[&format!("events_{name}_total")];
        (metrics["events_acknowledged_total"] >= 10.0
            && ["published", "acknowledged", "repeated"]
                .into_iter()
                .all(is_all))
        .then_some(())
    });
    stop(worker);
}

#[apply(test)]
#[before_release]
fn verify_is_incomplete_while_a_matching_table_is_not_streamed() {
    let mut tenants = Tenants::calm();
    tenants.create(1);
    tenants.init();
    let worker = tenants.env.start_streaming();
    tenants.insert(1, 1);
    tenants.wait_delivered();
    tenants.create(2);
    let waiting = tenants.insert(2, 1);

    let env = &mut tenants.env;
    assert_eq!(
        verify(env, &[], 6)["not_compared"],
        json!(["tenant_2.outbox"])
    );
    verify(env, &["--table", "tenant_1.outbox"], 0);
    env.assert_usage_error(&["verify", "--table", "tenant_2.outbox"], &["not streamed"]);
    for command in [
        &["repair"][..],
        &["backfill", "--dry-run"],
        &["locate", "--id", &waiting[0]],
    ] {
        let output = env.run_retrying_timeouts(command);
        let text = output.stdout + &output.stderr;
        assert!(
            text.contains("tenant_2.outbox, because it is not streamed"),
            "{text}"
        );
    }

    tenants.init();
    tenants.wait_delivered();
    assert_eq!(verify(&tenants.env, &[], 0)["compared"], 2);
    stop(worker);
}

#[apply(test)]
fn a_kafka_transaction_does_not_cover_the_ignored_events_of_an_added_table() {
    let mut tenants = Tenants::new();
    tenants.env.settings.kafka = "delivery = 'exactly_once'".to_owned();
    // Only the check before the commit can notice the table in time.
    tenants
        .env
        .configure(set().worker("position_interval_ms = 30000"));
    tenants.create(1);
    tenants.init();
    let worker = tenants.env.start_streaming();
    tenants.create(2);
    tenants.insert(2, 2);
    tenants.init();
    tenants.env.sql("BEGIN");
    tenants.insert(2, 1);
    tenants.insert(1, 1);
    tenants.env.sql("COMMIT");
    assert_eq!(tenants.wait_delivered(), 0);
    stop(worker);
}

#[apply(test)]
#[before_release]
fn the_commands_and_the_next_worker_cope_with_a_table_that_was_dropped_meanwhile() {
    let mut tenants = Tenants::calm();
    (1..=2).for_each(|tenant| tenants.create(tenant));
    let kept = tenants.insert(1, 3);
    tenants.init();
    let worker = tenants.env.start_streaming();
    tenants.insert(2, 1);
    tenants.wait_delivered();
    watermark_passed(&mut tenants.env);
    stop(worker);
    tenants.env.wait_slot_released();
    let last = tenants.insert(2, 2);
    tenants.remove(2);

    assert_eq!(tenants.init()["removed_tables"], json!([]));
    let status = tenants.status();
    assert_eq!(status["dropped_tables"], json!(["tenant_2.outbox"]));
    assert!(status["refusal"].is_null(), "{status:#}");
    let summary = status["summary"].as_str().unwrap();
    assert!(!summary.contains("not streamed"), "{summary}");
    assert!(!tenants.warnings().contains_key("unstreamed_tables"));
    let env = &tenants.env;
    assert!(env.run_ok(&["peek"]).stdout.contains(&last[1]));
    assert_eq!(verify(env, &[], 0)["compared"], 3);
    let located = env.run_ok(&["locate", "--id", &kept[0]]);
    assert!(located.stdout.contains(&env.topic.name), "{located:#?}");
    assert!(env.run_ok(&["repair"]).stdout.contains("among 3 events"));
    assert!(env.run_ok(&["recover"]).stdout.contains("nothing to"));
    env.run_ok(&["backfill", "--table", "tenant_1.outbox", "--dry-run"]);
    env.run_ok(&["parked"]);
    let kept_slot = env.run(&["drop"]);
    assert_eq!(kept_slot.code, Some(3), "{kept_slot:#?}");
    assert!(kept_slot.stderr.contains("2 undelivered"), "{kept_slot:#?}");
    prune(env, &[]);
    assert_eq!(
        tenants
            .env
            .value::<i64>("SELECT count(*) FROM tenant_1.outbox"),
        0
    );

    let worker = tenants.env.start_streaming();
    tenants.wait_forgotten(2);
    tenants.wait_delivered();
    stop(worker);
    // The last tenant goes too.
    tenants.remove(1);
    let worker = tenants.env.start_streaming();
    tenants.wait_forgotten(1);
    stop(worker);
    assert!(tenants.warnings()["pattern_unmatched"].contains(PATTERN));
    assert_eq!(verify(&tenants.env, &[], 6)["compared"], 0);
    prune(&tenants.env, &[]);
    tenants.env.wait_slot_released();
    tenants.env.run_ok(&["drop"]);
}

#[apply(test)]
#[before_release]
fn a_swapped_table_halts_the_worker() {
    let mut tenants = Tenants::new();
    tenants.env.exempt(POSITIONS, "recover replaces the slot");
    tenants.create(1);
    tenants.init();
    let mut worker = tenants.env.start_streaming();
    tenants.env.sql(
        "CREATE TABLE tenant_1.copy (LIKE outbox_event INCLUDING ALL);
         DROP TABLE tenant_1.outbox; ALTER TABLE tenant_1.copy RENAME TO outbox",
    );
    tenants.insert(1, 2);
    let refusal = worker.wait_for_refusal("publication");
    assert!(refusal.contains("replaced by another table"), "{refusal}");
    assert_eq!(tenants.env.run(&["init"]).code, Some(3));
    let publication = &tenants.env.publication;
    let add = format!("ALTER PUBLICATION {publication} ADD TABLE tenant_1.outbox");
    tenants.env.sql(&add);
    tenants.env.run_ok(&["recover", "--wait", "100"]);
    tenants.insert(1, 1);
    tenants.wait_delivered();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_renamed_table_is_neither_dropped_nor_new() {
    let mut tenants = Tenants::new();
    (1..=2).for_each(|tenant| tenants.create(tenant));
    tenants.insert(1, 2);
    tenants.init();
    let mut worker = tenants.env.start_streaming();
    tenants.env.sql("ALTER SCHEMA tenant_1 RENAME TO tenant_3");
    worker.wait_for_log("table tenant_1.outbox was renamed to tenant_3.outbox");
    assert_eq!(tenants.init()["added_tables"], json!([]));
    tenants.insert(3, 1);
    assert_eq!(tenants.wait_delivered(), 0);

    tenants.env.sql("ALTER SCHEMA tenant_2 RENAME TO archived");
    worker.wait_for_log("is not configured in [[outbox]]");
    tenants.env.wait_slot_released();
    assert_eq!(tenants.init()["removed_tables"], json!(["tenant_2.outbox"]));
    tenants.insert(3, 1);
    tenants.wait_delivered();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_dropped_table_is_kept_until_its_parked_events_are_published() {
    let limit = [("max.message.bytes", "100000")];
    let (postgres, kafka) = (servers::shared_postgres(), servers::shared_kafka());
    let mut tenants = Tenants::of(TestEnv::with(postgres, kafka, OUTBOX, &limit));
    tenants.configure(&[PATTERN], "on_poison = 'park_key'");
    (1..=2).for_each(|tenant| tenants.create(tenant));
    tenants.init();
    let large: String = tenants.env.value(
        "INSERT INTO tenant_1.outbox (order_id, revision, event_type, payload)
         SELECT 1, 1, 'Large', to_jsonb(string_agg(md5(n::text), '')) FROM generate_series(1, 10000) n RETURNING event_id::text",
    );
    tenants.expected.insert(large);
    tenants.revisions.insert(1, 1);
    tenants.insert(1, 1);
    tenants.remove(1);
    tenants.remove(2);
    let mut worker = tenants.env.start_streaming();
    tenants.wait_forgotten(2);
    assert_eq!(tenants.recorded(), ["tenant_1.outbox"]);
    wait_for_metric(&mut worker, &by_entry("parked", PATTERN), |n| n >= 2.0);
    let parked = tenants.env.run_ok(&["parked", "--json"]).stdout;
    assert!(parked.contains("tenant_1.outbox"), "{parked}");

    tenants.env.topic.set("max.message.bytes", "3000000");
    eventually("the retry succeeds", || {
        (tenants.env.run(&["parked", "--retry"]).code == Some(0)).then_some(())
    });
    tenants.wait_delivered();
    tenants.wait_forgotten(1);
    stop(worker);
}

#[apply(test)]
#[before_release]
fn recover_reports_a_dropped_table_and_leaves_a_new_one_to_init() {
    let mut tenants = Tenants::new();
    (1..=2).for_each(|tenant| tenants.create(tenant));
    tenants.init();
    tenants.drop_slot();
    tenants.insert(1, 2);
    tenants.remove(2);
    tenants.create(3);
    tenants.insert(3, 2);
    let recovered = tenants.env.run_ok(&["recover", "--wait", "100"]);
    assert!(
        recovered.stderr.contains("tenant_2.outbox"),
        "{recovered:#?}"
    );
    let audited: Value = tenants
        .env
        .value("SELECT detail->'dropped_tables' FROM outbox_tailer.audit WHERE action = 'recover'");
    assert_eq!(audited, json!(["tenant_2.outbox"]));
    assert!(tenants.warnings()["unstreamed_tables"].contains("tenant_3.outbox"));
    assert_eq!(tenants.init()["added_tables"], json!(["tenant_3.outbox"]));
    let worker = tenants.env.start_streaming();
    tenants.insert(3, 1);
    assert_eq!(tenants.wait_delivered(), 0);
    tenants.wait_forgotten(2);
    stop(worker);
}

#[apply(test)]
#[before_release]
fn automatic_recovery_verification_and_pruning_follow_the_tables() {
    let mut tenants = Tenants::calm();
    tenants.env.configure(set().worker(format!(
        "{EAGER}\n[verify]\ninterval = '1s'\n[prune]\nretention = '1s'\n[recover]\nautomatic = true"
    )));
    (1..=2).for_each(|tenant| tenants.create(tenant));
    tenants.init();
    let wait_pruned = |tenants: &mut Tenants, tenant: u32| {
        tenants.wait_delivered();
        let left = format!("SELECT count(*) FROM tenant_{tenant}.outbox");
        eventually("the rows are verified and pruned", || {
            watermark_passed(&mut tenants.env);
            (tenants.env.value::<i64>(&left) == 0).then_some(())
        });
    };
    let worker = tenants.env.start_streaming();
    tenants.create(3);
    tenants.insert(3, 2);
    tenants.init();
    tenants.insert(2, 2);
    tenants.insert(3, 1);
    tenants.insert(1, 2);
    tenants.remove(1);
    wait_pruned(&mut tenants, 3);
    tenants.wait_forgotten(1);
    stop(worker);

    tenants.drop_slot();
    tenants.insert(3, 2);
    tenants.remove(2);
    let mut worker = tenants.env.start();
    let outcome = eventually("the worker recovers or halts", || {
        let mut lines = worker.logged("recovered automatically");
        lines.pop().or_else(|| worker.halts().pop())
    });
    assert_eq!(outcome["published"], 2, "{outcome:#}");
    let warning = worker.wait_for_log("cannot be recovered");
    assert_eq!(warning["table"], "tenant_2.outbox");
    wait_pruned(&mut tenants, 3);
    tenants.wait_forgotten(2);
    stop(worker);
}

#[apply(test)]
#[before_release]
fn names_with_an_asterisk_keep_their_meaning() {
    let mut tenants = Tenants::new();
    tenants.env.sql(
        r#"CREATE TABLE "a*" (LIKE outbox_event INCLUDING ALL); CREATE TABLE ab (LIKE outbox_event INCLUDING ALL);
           CREATE TABLE "b*" (LIKE outbox_event INCLUDING ALL); CREATE TABLE bb (LIKE outbox_event INCLUDING ALL);
           CREATE TABLE c_named (LIKE outbox_event INCLUDING ALL); CREATE TABLE cxy (LIKE outbox_event INCLUDING ALL);
           CREATE VIEW c_view AS TABLE outbox_event; CREATE TABLE "c_"".1" (LIKE outbox_event INCLUDING ALL);
           CREATE TABLE c_parts (LIKE outbox_event INCLUDING DEFAULTS, PRIMARY KEY (order_id, revision)) PARTITION BY LIST (order_id);
           CREATE TABLE c_parts_1 PARTITION OF c_parts DEFAULT"#,
    );
    tenants.configure(&["a*", "\"b*\"", "c_*", "c_named"], "");
    tenants.init();
    let names = ["a*", "b*", "c_\".1", "c_named", "c_parts"].map(|name| format!("public.{name}"));
    assert_eq!(BTreeSet::from_iter(tenants.recorded()), names.into());

    // A later table with the pattern's name is one more match. A detached partition is none.
    tenants.env.sql(
        r#"CREATE TABLE "c_*" (LIKE outbox_event INCLUDING ALL); ALTER TABLE c_parts DETACH PARTITION c_parts_1"#,
    );
    assert_eq!(tenants.init()["added_tables"], json!(["public.c_*"]));
    tenants.insert_into("\"a*\"", 1, 1);
    tenants.insert_into("c_named", 2, 2);
    tenants.insert_into("\"c_\"\".1\"", 3, 3);
    tenants.env.sql("DROP TABLE \"c_\"\".1\", c_parts");
    let mut worker = tenants.env.start_streaming();
    tenants.wait_delivered();
    for (entry, events) in [("a*", 1.0), ("b*", 0.0), ("c_named", 2.0), ("c_*", 3.0)] {
        let name = by_entry("acknowledged", &format!("public.{entry}"));
        wait_for_metric(&mut worker, &name, |count| count == events);
    }
    eventually("the dropped tables are forgotten", || {
        (tenants.recorded().len() == 4).then_some(())
    });
    stop(worker);
    assert_eq!(tenants.init()["added_tables"], json!([]));
    tenants.drop_slot();
    tenants.env.run_ok(&["recover", "--wait", "100"]);
    assert_eq!(tenants.init()["added_tables"], json!([]));
}

#[apply(test)]
#[before_release]
fn a_table_that_is_added_while_the_worker_checks_the_wal_stays_recorded() {
    let mut tenants = Tenants::new();
    (1..=2).for_each(|tenant| tenants.create(tenant));
    tenants.init();
    // Repeat the end of `init` in a transaction that commits only when the worker waits for it.
    let env = &mut tenants.env;
    let added: Value = env.value("SELECT descriptor FROM outbox_tailer.position");
    env.sql(
        "UPDATE outbox_tailer.position SET descriptor = descriptor #- '{tables,tenant_2.outbox}'",
    );
    let alter = format!(
        "ALTER PUBLICATION {} SET (publish = 'insert, update')",
        env.publication
    );
    env.sql(&alter);
    let mut init = env.connect();
    init.batch_execute("BEGIN").unwrap();
    init.execute(
        "UPDATE outbox_tailer.position SET descriptor = $1",
        &[&added],
    )
    .unwrap();
    let mut worker = env.start();
    let waits = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock')";
    eventually("the worker waits", || {
        env.value::<bool>(waits).then_some(())
    });
    init.batch_execute("COMMIT").unwrap();
    worker.wait_until_streaming();
    assert_eq!(tenants.recorded(), ["tenant_1.outbox", "tenant_2.outbox"]);
    tenants.insert(2, 1);
    tenants.wait_delivered();
    stop(worker);
}

#[apply(test)]
#[before_release]
fn five_hundred_tables_are_streamed() {
    let server = Arc::new(Postgres::start(&["wal_level=logical"]));
    let mut tenants = Tenants::of(TestEnv::on(server, servers::shared_kafka()));
    let add = |tenants: &mut Tenants, all: std::ops::Range<u32>| {
        for tenant in all {
            tenants.create(tenant);
            tenants.insert(tenant, 2);
        }
        let began = Instant::now();
        tenants.init();
        println!("init took {:?}", began.elapsed());
    };
    add(&mut tenants, 0..400);
    let mut worker = tenants.env.start_streaming();
    add(&mut tenants, 400..500);
    (0..500).for_each(|tenant| drop(tenants.insert(tenant, 1)));
    (0..10).for_each(|tenant| tenants.remove(tenant));
    tenants.wait_delivered();
    eventually("the tables are forgotten", || {
        (tenants.recorded().len() == 490).then_some(())
    });
    let began = Instant::now();
    assert_eq!(verify(&tenants.env, &[], 0)["compared"], 1470);
    println!("verify took {:?}", began.elapsed());
    assert!(tenants.status()["refusal"].is_null());
    assert!(!tenants.warnings().contains_key("unstreamed_tables"));
    println!("with status and check: {:?}", began.elapsed());
    let metrics = scrape(&mut worker).into_keys();
    assert_eq!(metrics.filter(|name| name.starts_with("entry_")).count(), 5);
    stop(worker);
}

#[apply(test)]
#[before_release]
fn adopt_translates_include_lists_that_select_the_same_tables() {
    let mut tenants = Tenants::new();
    tenants.env.sql(
        "CREATE SCHEMA tenant_1; CREATE SCHEMA tenant_2; CREATE SCHEMA shop_1; CREATE SCHEMA shop_old;
         CREATE TABLE outbox (id uuid, aggregatetype text, aggregateid text, payload text);
         CREATE TABLE tenant_1.outbox (LIKE outbox); CREATE TABLE tenant_2.outbox (LIKE outbox);
         CREATE TABLE shop_1.outbox (LIKE outbox); CREATE TABLE shop_old.outbox (LIKE outbox)",
    );
    let env = &tenants.env;
    let translate = |list: &str, schemas: Option<&str>, host: &str| {
        let mut settings = json!({
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "database.hostname": host, "database.port": env.postgres.port.to_string(),
            "database.user": "postgres", "database.dbname": env.database,
            "topic.prefix": "shop", "plugin.name": "pgoutput", "table.include.list": list,
            "transforms": "outbox", "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
        });
        if let Some(schemas) = schemas {
            settings["schema.include.list"] = schemas.into();
        }
        let file = env.config.with_file_name("connector.json");
        let connector = json!({ "name": "shop", "config": settings });
        std::fs::write(&file, connector.to_string()).unwrap();
        let arguments = ["--brokers", &env.brokers, "adopt", file.to_str().unwrap()];
        let output = worker::run_in(&[], &arguments);
        assert_eq!(output.code, Some(0), "{output:#?}");
        let tables = output
            .stdout
            .lines()
            .filter_map(|line| line.strip_prefix("table = "));
        let tables = Vec::from_iter(tables.map(|table| table.trim_matches('"'))).join(" ");
        (tables, output.stdout.contains("! table.include.list"))
    };
    for (list, schemas, expected) in [
        (r"tenant_.*\.outbox", None, PATTERN),
        (r"^TENANT_\d+[.]outbox$", None, PATTERN),
        (r"tenant_[0-9]{1}.outbox", None, PATTERN),
        (r".*\.outbox", Some("tenant_.+"), PATTERN),
        (r".*outbox", None, "*.*outbox"),
        (
            r"(tenant|shop)_\w+\.outbox",
            None,
            "tenant_*.outbox shop_*.outbox",
        ),
        (
            r"public.outbox,tenant_.*.outbox",
            None,
            "public.outbox tenant_*.outbox",
        ),
    ] {
        let translated = translate(list, schemas, "127.0.0.1");
        assert_eq!(translated, (expected.to_owned(), false), "{list}");
    }
    // `shop_*` would also select `shop_old`.
    let listed = translate(r"shop_\d+\.outbox", None, "127.0.0.1");
    assert_eq!(listed, ("shop_1.outbox".to_owned(), true));
    let unchecked = translate(r"tenant_\d+\.outbox", None, "${env:HOST}");
    assert_eq!(unchecked, (PATTERN.to_owned(), false));
}
