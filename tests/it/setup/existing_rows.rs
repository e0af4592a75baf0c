//! `init --publish-existing` publishes the rows that a table already has before its streamed events.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Child;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::kafka_proxy::{Action, KafkaProxy};
use crate::support::oracle::Topic;
use crate::support::pruning::{calm, prune, watermark_passed};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Load, OUTBOX, TestEnv};
use crate::support::topics::recreate;
use crate::support::verification::verify;
use crate::support::{eventually, servers, worker};

const INIT: &[&str] = &["init", "--publish-existing", "--json", "--wait", "100"];

fn json(env: &TestEnv, arguments: &[&str]) -> Value {
    env.run_ok(arguments).json()
}

fn finish(init: Child) -> Value {
    let output = init.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:#?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

fn section(env: &TestEnv, table: &str, settings: &str) -> String {
    let topic = &env.topic.name;
    format!("[[outbox]]\ntable = '{table}'\ntopic = '{topic}'\n{settings}\n")
}

fn without_observer(mut env: TestEnv) -> TestEnv {
    env.exempt(EVENTS, "the observer slot does not see the existing rows");
    env
}

/// Sets up a stream of table `other`, which `outbox_event` can join later.
fn streaming_another_table(env: TestEnv) -> TestEnv {
    let mut env = without_observer(env);
    env.sql("CREATE TABLE other (LIKE outbox_event INCLUDING ALL)");
    env.configure(set().outbox(section(&env, "other", "")));
    env.init();
    env
}

fn add_section(env: &mut TestEnv, table: &str, settings: &str) {
    env.settings.outbox += &section(env, table, settings);
    env.write_config();
}

/// Inserts events for seven keys, the newest first, so that neither the heap nor the ids have their order.
fn insert_reversed(env: &mut TestEnv, table: &str, events: i64) {
    env.sql(&format!(
        "INSERT INTO {table} (order_id, revision, event_type, payload)
         SELECT n % 7, n, 'OrderPaid', '{{}}' FROM generate_series({events}, 1, -1) n"
    ));
}

/// Asserts that the topic has each row of `rows` exactly once, and each key in order.
#[track_caller]
fn assert_topic_has(env: &mut TestEnv, rows: &str) {
    let sql = format!("SELECT event_id::text, revision FROM {rows}");
    let found = env.client.query(&sql, &[]).unwrap();
    let mut revisions: BTreeMap<String, i64> =
        found.iter().map(|row| (row.get(0), row.get(1))).collect();
    let mut last = BTreeMap::new();
    for message in env.topic.wait_for_count(revisions.len()) {
        let revision = revisions.remove(&message.id());
        assert!(
            revision.is_some(),
            "a duplicate or an unexpected event: {}",
            message.id()
        );
        let before = last.insert(message.key(), revision).flatten();
        assert!(
            before < revision,
            "key {}: {revision:?} follows {before:?}",
            message.key()
        );
    }
    assert_eq!(revisions, BTreeMap::new());
}

fn assert_nothing_is_left_recorded(env: &mut TestEnv) {
    assert_eq!(
        env.value::<i64>("SELECT count(*) FROM (SELECT FROM outbox_tailer.not_streamed UNION ALL SELECT FROM outbox_tailer.published_row) entries"),
        0
    );
}

/// Begins a transaction that has inserted an event, and so keeps `init` from locking the table.
fn open_writer(env: &TestEnv, revision: i64) -> postgres::Client {
    let mut writer = env.connect();
    let insert = format!(
        "BEGIN; INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1, {revision}, 'OrderPaid', '{{}}')"
    );
    writer.batch_execute(&insert).unwrap();
    writer
}

fn wait_until_init_waits_for_the_lock(env: &mut TestEnv) {
    let waits = "SELECT EXISTS (SELECT FROM pg_locks l JOIN pg_database d ON d.oid = l.database
                   WHERE d.datname = current_database() AND l.relation = 'outbox_event'::regclass AND NOT l.granted)";
    eventually("init waits for the table lock", || {
        env.value::<bool>(waits).then_some(())
    });
}

#[apply(test)]
fn a_table_is_added_with_its_rows_while_it_is_written_and_the_worker_runs() {
    let mut env = streaming_another_table(TestEnv::new());
    let mut old = env.start_streaming();
    insert_reversed(&mut env, "outbox_event", 500);
    let mut writer = open_writer(&env, 1000);
    let load = Load::start_writers(&env, 1..3, Duration::from_millis(5));
    add_section(&mut env, "outbox_event", "");
    let init = worker::spawn(&env.config, INIT);
    wait_until_init_waits_for_the_lock(&mut env);
    writer.batch_execute("COMMIT").unwrap();
    let report = finish(init);
    assert_eq!(report["added_tables"], json!(["public.outbox_event"]));
    assert!(
        report["existing_rows"]["published"].as_u64() > Some(500),
        "{report:#}"
    );

    old.stop();
    let mut worker = env.start_streaming();
    env.insert(1, 3);
    load.stop();
    let again = json(&env, INIT);
    assert_eq!(again["existing_rows"]["published"], 0);
    assert_eq!(again["added_tables"], json!([]));
    assert_topic_has(&mut env, "outbox_event");
    assert_nothing_is_left_recorded(&mut env);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn the_first_init_publishes_the_rows_of_its_snapshot_and_verify_and_prune_agree() {
    let mut env = without_observer(calm());
    insert_reversed(&mut env, "outbox_event", 500);
    env.assert_usage_error(&["init"], &["--publish-existing", "--from-now"]);
    let dry = env.run_ok(&["init", "--publish-existing", "--dry-run"]);
    assert!(dry.stdout.contains("publish the existing rows"), "{dry:#?}");
    assert_eq!(env.topic.count(), 0);

    let load = Load::start_writers(&env, 1..3, Duration::from_millis(5));
    let report = json(&env, INIT);
    assert_eq!(report["created"], true);
    assert!(
        report["existing_rows"]["published"].as_u64() >= Some(500),
        "{report:#}"
    );
    // The worker must keep each key in the partition that `init` chose.
    env.topic.grow(9);
    let mut worker = env.start_streaming();
    (0..7).for_each(|key| env.insert(key, 2));
    load.stop();
    assert_eq!(json(&env, INIT)["created"], false);
    assert_topic_has(&mut env, "outbox_event");
    let messages = env.topic.read();
    assert!(messages.iter().all(|message| message.partition < 6));
    assert_nothing_is_left_recorded(&mut env);
    assert_eq!(json(&env, &["status", "--json"])["not_streamed_events"], 0);

    watermark_passed(&mut env);
    assert_eq!(verify(&env, &[], 0)["verdicts"]["present"], messages.len());
    prune(&env, &[]);
    assert_eq!(env.value::<i64>("SELECT count(*) FROM outbox_event"), 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn rows_of_unknown_order_keep_a_table_out_unless_any_order_is_accepted() {
    let mut env = streaming_another_table(TestEnv::new());
    env.sql(
        "CREATE TABLE unordered (id text PRIMARY KEY, aggregateid text, type text, payload text, at date);
         INSERT INTO unordered VALUES ('a', 'k', 't', '1', '2020-01-01'), ('b', 'k', 't', '2', '2020-01-01'), ('c', 'alone', 't', '3', NULL)",
    );
    let other = env.settings.outbox.clone();
    for order in ["", "order = 'at'"] {
        env.settings.outbox.clone_from(&other);
        add_section(
            &mut env,
            "unordered",
            &format!("preset = 'debezium'\n{order}"),
        );
        let says = [
            "public.unordered",
            "1 key has several events to publish (k)",
            "--any-order",
        ];
        env.assert_usage_error(&["init", "--publish-existing"], &says);
    }
    assert_eq!(env.topic.count(), 0);
    let report = json(&env, &[INIT, &["--any-order"]].concat());
    assert_eq!(report["existing_rows"]["published"], 3);
    let ids: BTreeSet<String> = env.topic.read().iter().map(|m| m.id()).collect();
    assert_eq!(ids, ["a", "b", "c"].map(str::to_owned).into());
}

#[apply(test)]
#[before_release]
fn a_run_that_stops_at_an_unpublishable_row_is_resumed_without_duplicates() {
    let mut env = without_observer(TestEnv::new());
    insert_reversed(&mut env, "outbox_event", 12_000);
    // The last key but for one has this row, in the second batch.
    env.sql(
        "UPDATE outbox_event SET payload = to_jsonb(repeat('x', 2000000)) WHERE revision = 11996",
    );
    let id: String = env.value("SELECT event_id::text FROM outbox_event WHERE revision = 11996");
    let mut counts = BTreeSet::new();
    for _ in 0..2 {
        let stopped = env.run_retrying_timeouts(INIT);
        assert_eq!(stopped.code, Some(3), "{stopped:#?}");
        assert!(
            stopped.stderr.contains(&id) && stopped.stdout.is_empty(),
            "{stopped:#?}"
        );
        assert_eq!(
            env.value::<i64>("SELECT count(*) FROM outbox_tailer.position"),
            0
        );
        counts.insert(env.topic.count());
    }
    assert!(
        counts.len() == 1 && counts.first() > Some(&10_000),
        "{counts:?}"
    );
    env.sql("UPDATE outbox_event SET payload = '{}' WHERE revision = 11996");
    json(&env, INIT);
    assert_topic_has(&mut env, "outbox_event");
    assert_nothing_is_left_recorded(&mut env);
}

/// Stops `init` after it has published some rows, lets `change` replace their topic, and checks that the
/// next run publishes all rows there.
fn assert_starts_again(mut env: TestEnv, fault: &str, change: fn(&mut TestEnv)) {
    insert_reversed(&mut env, "outbox_event", 70);
    env.sql(fault);
    add_section(&mut env, "outbox_event", "");
    assert_ne!(env.run_retrying_timeouts(INIT).code, Some(0));
    eventually("some rows are published", || {
        (env.topic.count() > 0).then_some(())
    });
    env.sql(
        "UPDATE outbox_event SET payload = '{}';
         ALTER TABLE outbox_tailer.published_row DROP CONSTRAINT IF EXISTS fails",
    );
    change(&mut env);
    // This also waits until the broker serves the new topic's offsets, which `init` asks for only once.
    assert_eq!(env.topic.count(), 0);
    assert_eq!(json(&env, INIT)["existing_rows"]["published"], 70);
    assert_topic_has(&mut env, "outbox_event");
}

const LAST_ROW_IS_TOO_LARGE: &str =
    "UPDATE outbox_event SET payload = to_jsonb(repeat('x', 2000000)) WHERE revision = 69";

#[apply(test)]
#[before_release]
fn an_interrupted_run_starts_again_if_its_topic_is_another_or_was_recreated() {
    let new = || streaming_another_table(TestEnv::new());
    assert_starts_again(new(), LAST_ROW_IS_TOO_LARGE, |env| recreate(env, 6));
    assert_starts_again(new(), LAST_ROW_IS_TOO_LARGE, |env| {
        let right = format!("{}.right", env.topic.name);
        env.settings.outbox = env.settings.outbox.replace(&env.topic.name, &right);
        env.topic = Topic::create(&env.brokers, &right, 6, &[]);
        env.write_config();
    });
}

#[apply(test)]
#[before_release]
fn a_batch_that_only_kafka_has_committed_is_published_again_to_a_recreated_topic() {
    let mut env = TestEnv::new();
    env.settings.kafka = "delivery = 'exactly_once'".to_owned();
    let fault = "ALTER TABLE outbox_tailer.published_row ADD CONSTRAINT fails CHECK (false)";
    assert_starts_again(streaming_another_table(env), fault, |env| recreate(env, 6));
}

#[apply(test)]
#[before_release]
fn with_exactly_once_a_failure_after_the_kafka_commit_neither_duplicates_nor_loses_parked_rows() {
    let limit = [("max.message.bytes", "100000")];
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        OUTBOX,
        &limit,
    );
    env.settings.kafka = "delivery = 'exactly_once'".to_owned();
    env.settings.worker = "window_events = 100".to_owned();
    let mut env = streaming_another_table(env);
    insert_reversed(&mut env, "outbox_event", 700);
    env.sql(
        "UPDATE outbox_event SET payload = to_jsonb(repeat('x', 2000000)) WHERE revision = 682;
         ALTER TABLE outbox_tailer.published_row ADD CONSTRAINT fails CHECK (false)",
    );
    add_section(&mut env, "outbox_event", "on_poison = 'park_key'");
    let failed = env.run_retrying_timeouts(INIT);
    assert!(
        failed.stderr.contains("could not track the published rows"),
        "{failed:#?}"
    );
    let unparked = "outbox_event WHERE order_id <> 3 OR revision < 682";
    assert_topic_has(&mut env, unparked);

    env.sql("ALTER TABLE outbox_tailer.published_row DROP CONSTRAINT fails");
    let report = json(&env, INIT);
    assert_eq!(
        report["existing_rows"],
        json!({ "published": 0, "expired_events": 0, "quarantined": 3, "not_streamed": 0 })
    );
    // The worker parks the key's next event behind them.
    let mut worker = env.start_streaming();
    env.insert(3, 1);
    env.insert(4, 1);
    let parked = format!(
        "SELECT count(*) FROM outbox_tailer.set_aside WHERE slot = '{}'",
        env.slot
    );
    eventually("four events are parked", || {
        (env.value::<i64>(&parked) == 4).then_some(())
    });
    assert_topic_has(&mut env, unparked);
    assert_nothing_is_left_recorded(&mut env);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn writers_do_not_wait_for_a_kafka_that_stalls_under_the_lock() {
    let mut env = streaming_another_table(TestEnv::new());
    let proxy = KafkaProxy::start(&env.brokers);
    env.brokers = proxy.brokers();
    insert_reversed(&mut env, "outbox_event", 50);
    let mut writer = open_writer(&env, 1000);
    add_section(&mut env, "outbox_event", "");
    let init = worker::spawn(&env.config, INIT);
    wait_until_init_waits_for_the_lock(&mut env);

    let [is_stalled, may_resume] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
    let (stalled, resume, topic) = (
        is_stalled.clone(),
        may_resume.clone(),
        env.topic.name.clone(),
    );
    proxy.set_rule(move |request| {
        if request.batch_for(&topic).is_some() {
            stalled.store(true, Ordering::Relaxed);
            eventually("Kafka may resume", || {
                resume.load(Ordering::Relaxed).then_some(())
            });
        }
        Action::Forward
    });
    writer.batch_execute("COMMIT").unwrap();
    eventually("Kafka stalls", || {
        is_stalled.load(Ordering::Relaxed).then_some(())
    });
    env.sql("SET lock_timeout = '20s'");
    env.insert(1, 2);
    may_resume.store(true, Ordering::Relaxed);
    assert_eq!(finish(init)["existing_rows"]["published"], 53);
    assert_topic_has(&mut env, "outbox_event");
}

#[apply(test)]
#[before_release]
fn a_partition_that_is_attached_meanwhile_has_its_rows_published() {
    let mut env = streaming_another_table(calm());
    env.sql(
        "ALTER TABLE outbox_event RENAME TO late; ALTER TABLE late DROP CONSTRAINT outbox_event_pkey;
         CREATE TABLE outbox_event (LIKE late INCLUDING DEFAULTS, PRIMARY KEY (event_id, order_id)) PARTITION BY RANGE (order_id);
         CREATE TABLE early PARTITION OF outbox_event FOR VALUES FROM (0) TO (7);
         INSERT INTO late (order_id, revision, event_type, payload) VALUES (7, 1, 'OrderPaid', '{}')",
    );
    insert_reversed(&mut env, "outbox_event", 50);
    add_section(&mut env, "outbox_event", "");
    // This lock lets `init` read the table and change the publication, but not lock out writers.
    let mut other = env.connect();
    other
        .batch_execute("BEGIN; LOCK outbox_event IN ROW EXCLUSIVE MODE")
        .unwrap();
    let init = worker::spawn(&env.config, INIT);
    wait_until_init_waits_for_the_lock(&mut env);
    let attach =
        "ALTER TABLE outbox_event ATTACH PARTITION late FOR VALUES FROM (7) TO (8); COMMIT";
    other.batch_execute(attach).unwrap();
    assert_eq!(finish(init)["existing_rows"]["published"], 51);
    assert_topic_has(&mut env, "outbox_event");
}

#[apply(test)]
#[before_release]
fn a_slot_with_a_row_filter_publishes_only_its_own_rows() {
    let mut env = without_observer(TestEnv::new());
    insert_reversed(&mut env, "outbox_event", 70);
    env.sql(&format!(
        "CREATE PUBLICATION {} FOR TABLE outbox_event WHERE (order_id < 3) WITH (publish = 'insert')",
        env.publication
    ));
    env.configure(set().postgres("row_filter = true\nupdates = false"));
    assert_eq!(json(&env, INIT)["existing_rows"]["published"], 30);
    assert_topic_has(&mut env, "outbox_event WHERE order_id < 3");
}

/// Creates the tenants in `numbers`, each with two events of its own key.
fn create_tenants(env: &mut TestEnv, numbers: std::ops::Range<u32>) {
    for n in numbers {
        env.sql(&format!(
            "CREATE SCHEMA tenant_{n}; CREATE TABLE tenant_{n}.outbox (LIKE outbox_event INCLUDING ALL);
             INSERT INTO tenant_{n}.outbox (order_id, revision, event_type, payload) VALUES ({n}, 2, 'x', '{{}}'), ({n}, 1, 'x', '{{}}')"
        ));
    }
}

#[apply(test)]
#[before_release]
fn five_hundred_matching_tables_are_added_although_one_has_no_order() {
    let mut env = without_observer(TestEnv::new());
    env.sql("SET synchronous_commit = off");
    env.configure(set().outbox(section(&env, "tenant_*.outbox", "")));
    let init = ["init", "--json", "--wait", "100"];
    create_tenants(&mut env, 0..1);
    assert_eq!(json(&env, &init)["existing_rows"]["published"], 2);

    create_tenants(&mut env, 1..501);
    env.sql(
        "ALTER TABLE tenant_77.outbox DROP CONSTRAINT outbox_order_id_revision_key;
         UPDATE tenant_77.outbox SET revision = 1",
    );
    let began = std::time::Instant::now();
    let partial = env.run(&init);
    println!("adding 499 tables took {:?}", began.elapsed());
    assert_eq!(partial.code, Some(2), "{partial:#?}");
    let report = partial.json();
    assert_eq!(report["added_tables"].as_array().unwrap().len(), 499);
    assert_eq!(report["left_out_tables"][0]["table"], "tenant_77.outbox");
    assert_eq!(env.topic.count(), 1000);

    env.sql("UPDATE tenant_77.outbox SET revision = 2 WHERE ctid = (SELECT min(ctid) FROM tenant_77.outbox)");
    assert_eq!(
        json(&env, &init)["added_tables"],
        json!(["tenant_77.outbox"])
    );
    let all = Vec::from_iter((0..501).map(|n| format!("TABLE tenant_{n}.outbox")));
    assert_topic_has(&mut env, &format!("({}) tenants", all.join(" UNION ALL ")));
    assert_nothing_is_left_recorded(&mut env);
}

#[apply(test)]
#[before_release]
fn faulty_tenants_do_not_keep_the_others_from_being_added() {
    let mut env = without_observer(TestEnv::new());
    let owner = format!("owner_{}", env.database);
    env.sql(&format!(
        "CREATE ROLE {owner} LOGIN REPLICATION; GRANT CREATE ON DATABASE {} TO {owner}",
        env.database
    ));
    env.settings.outbox = section(&env, "tenant_*.outbox", "");
    env.log_in_as(&owner);
    let init = ["init", "--json", "--wait", "100"];
    json(&env, &init);
    create_tenants(&mut env, 0..5);
    for n in [0, 1, 2, 4] {
        env.sql(&format!("ALTER SCHEMA tenant_{n} OWNER TO {owner}; ALTER TABLE tenant_{n}.outbox OWNER TO {owner}"));
    }
    env.sql(
        "UPDATE tenant_1.outbox SET payload = to_jsonb(repeat('x', 2000000));
         ALTER TABLE tenant_2.outbox DROP payload",
    );
    let partial = env.run_retrying_timeouts(&init);
    assert_eq!(partial.code, Some(2), "{partial:#?}");
    let report = partial.json();
    assert_eq!(
        report["added_tables"],
        json!(["tenant_0.outbox", "tenant_4.outbox"])
    );
    let left_out = report["left_out_tables"].as_array().unwrap().iter();
    assert_eq!(
        Vec::from_iter(left_out.map(|found| found["table"].as_str().unwrap())),
        ["tenant_1.outbox", "tenant_2.outbox", "tenant_3.outbox"]
    );
    assert_topic_has(
        &mut env,
        "(TABLE tenant_0.outbox UNION ALL TABLE tenant_4.outbox) added",
    );
}

#[apply(test)]
#[before_release]
fn a_row_that_the_broker_rejects_and_that_cannot_be_parked_does_not_count_as_published() {
    let limit = [("max.message.bytes", "10000")];
    let mut env = without_observer(TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        OUTBOX,
        &limit,
    ));
    // Only the broker can tell that a compressed record is too large.
    env.settings.properties = "'compression.type' = 'lz4'".to_owned();
    env.settings.worker = "set_aside_max_events = 1".to_owned();
    add_section(&mut env, "outbox_event", "on_poison = 'park_key'");
    insert_reversed(&mut env, "outbox_event", 70);
    env.sql(
        "UPDATE outbox_event SET payload = (SELECT to_jsonb(string_agg(md5(n::text), '')) FROM generate_series(1, 2000) n)
         WHERE revision IN (64, 31)",
    );
    let stopped = env.run_retrying_timeouts(INIT);
    assert_eq!(stopped.code, Some(3), "{stopped:#?}");
    env.sql("UPDATE outbox_event SET payload = '{}' WHERE revision = 31");
    let recorded = "SELECT count(*) FROM outbox_tailer.published_row";
    // Keys 0 to 2 and four rows of key 3 precede it, and one of those is parked.
    assert_eq!(env.value::<i64>(recorded), 34);
    json(&env, INIT);
    assert_topic_has(&mut env, "outbox_event WHERE revision <> 64");
}

#[apply(test)]
fn a_missing_topic_is_found_before_anything_is_created() {
    let mut env = TestEnv::new();
    env.insert(1, 3);
    env.configure(set().outbox("[[outbox]]\ntable = 'outbox_event'\ntopic = 'no_such_topic'"));
    let before = env.inventory();
    let output = env.run_retrying_timeouts(&["init", "--publish-existing"]);
    assert_eq!(output.code, Some(4), "{output:#?}");
    assert!(output.stderr.contains("no_such_topic"), "{output:#?}");
    assert_eq!(env.inventory(), before);
}

#[apply(test)]
fn the_dry_run_and_the_refusal_name_the_settings_for_null_keys() {
    let mut env = without_observer(TestEnv::new());
    env.sql("ALTER TABLE outbox_event ADD tenant text");
    env.insert(1, 3);
    env.configure(set().outbox(section(&env, "outbox_event", "key = 'tenant'")));
    let dry_run = ["init", "--publish-existing", "--dry-run"];
    let plan = env.run_ok(&dry_run).stderr;
    assert!(
        plan.contains("3 of 3 rows") && plan.contains("key = false"),
        "{plan}"
    );
    let refused = env.run_retrying_timeouts(INIT);
    assert!(
        refused.code == Some(3) && refused.stderr.contains("key = false"),
        "{refused:#?}"
    );

    env.configure(set().outbox(section(&env, "outbox_event", "key = false")));
    assert!(!env.run_ok(&dry_run).stderr.contains("key is NULL"));
    assert_eq!(json(&env, INIT)["existing_rows"]["published"], 3);
}
