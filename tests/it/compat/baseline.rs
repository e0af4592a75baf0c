//! The stored state of schema versions 4 and 5. The tests use only the program, so that a release's program
//! can record its fixture.

use std::path::PathBuf;

use serde_json::Value;

use super::observations::{self, Observations, expect, text};
use super::{file, shop, stored, upgrade};
use crate::support::oracle::Topic;
use crate::support::pruning::watermark_passed;
use crate::support::registry::Registry;
use crate::support::settings::set;
use crate::support::test_env::{POSITIONS, RESTRICT_MESSAGES, TestEnv};
use crate::support::verification::{named, next_pass, unverified_ids};
use crate::support::{Defer, eventually};

pub struct Release {
    /// The release's folder, and then those that hold the files which it shares with earlier releases.
    folders: &'static [&'static str],
    /// The keys of `[kafka]` that change what is stored.
    kafka: &'static str,
}

impl Release {
    pub fn file(&self, name: &str) -> PathBuf {
        let mut paths = self.folders.iter().map(|folder| file(folder, name));
        paths.find(|path| path.exists()).expect(name)
    }
}

/// Version 5 of the schema, which 4e5ef079 was the last to store.
pub const VERSION_5: Release = Release {
    folders: &["c81debb7", "81b2427"],
    kafka: "",
};
pub const NEWEST: Release = VERSION_5;

#[apply(test)]
fn the_state_of_81b2427_opens_whole() {
    check(&Release {
        folders: &["81b2427"],
        kafka: "",
    });
}

#[apply(test)]
fn the_state_of_5ee84c2c_opens_whole() {
    check(&Release {
        folders: &["5ee84c2c"],
        kafka: "partitioner = 'crc32'",
    });
}

#[apply(test)]
fn the_state_of_81a38d31_opens_whole() {
    check(&Release {
        folders: &["81a38d31", "81b2427"],
        kafka: "",
    });
}

#[apply(test)]
fn the_state_of_a8700472_opens_whole() {
    check(&Release {
        folders: &["a8700472", "81a38d31", "81b2427"],
        kafka: "",
    });
}

#[apply(test)]
fn the_state_of_1b62d7af_opens_whole() {
    check(&Release {
        folders: &["1b62d7af", "81a38d31", "81b2427"],
        kafka: "",
    });
}

#[apply(test)]
fn the_state_of_c81debb7_opens_whole() {
    check(&NEWEST);
}

fn check(release: &Release) {
    if std::env::var_os("OUTBOX_COMPAT_RECORD").is_some() {
        record(release);
    }
    let seen = continue_from(release);
    expect(&file("surface", "exit-codes.txt"), &text(&seen.codes));
}

/// Orders are parked, invoices halt the worker, and the topic of refunds loses its records.
const TABLES: &str = "
CREATE TABLE outbox_event (
    event_id text PRIMARY KEY, order_id bigint NOT NULL, revision bigint NOT NULL, event_type text NOT NULL, payload jsonb NOT NULL);
CREATE TABLE invoice_event (LIKE outbox_event INCLUDING ALL);
CREATE TABLE refund_event (LIKE outbox_event INCLUDING ALL)";
const ORDERS: &str = "outbox_event";
const INVOICES: &str = "invoice_event";
const REFUNDS: &str = "refund_event";

/// A payload that fits both versions of its schema.
const FITS: &str = r#"{"n": 1}"#;
/// A payload that is unpublishable with version 1.
const NEEDS_V2: &str = r#"{"n": 1, "note": "x"}"#;

/// Registers the schemas of keys and payloads. Their ids depend only on the order of the calls.
fn register(registry: &Registry, key: &str, more_fields: &str) {
    registry.register("key", key);
    registry.register(
        "payload",
        &format!(r#"{{"type": "record", "name": "Paid", "fields": [{{"name": "n", "type": "long"}}{more_fields}]}}"#),
    );
}

fn refund_topic(env: &TestEnv) -> Topic {
    Topic::at(&env.brokers, &format!("{}.refunds", env.topic.name), 1)
}

fn create_refund_topic(env: &TestEnv) {
    Topic::create(&env.brokers, &refund_topic(env).name, 1, &[]);
}

fn environment(release: &Release, tables: &str) -> (TestEnv, Registry) {
    let (mut env, registry) = (shop(tables), Registry::start());
    env.exempt(POSITIONS, "the test advances the slot");
    register(&registry, r#""long""#, "");
    create_refund_topic(&env);
    let topic = &env.topic.name;
    let avro = format!("topic = '{topic}'\npayload_format = 'avro'\npayload_subject = 'payload'");
    env.configure(set().outbox(format!(
        "{}
         [[outbox]]\ntable = '{ORDERS}'\n{avro}\non_poison = 'park_key'\nkey_format = 'avro'\nkey_subject = 'key'
         [[outbox]]\ntable = '{INVOICES}'\n{avro}\npayload_schema_version = 1
         [[outbox]]\ntable = 'public.refund_*'\ntopic = '{topic}.refunds'
         [[outbox]]\nprefix = 'orders'\n{avro}\non_poison = 'park_key'\n",
        registry.config()
    )).kafka(format!("delivery = 'exactly_once'\ntransactional_id_prefix = 'shop'\n{}", release.kafka)));
    (env, registry)
}

fn enable_verification(env: &mut TestEnv) {
    env.settings.worker += "\n[verify]\ninterval = '1s'";
    env.write_config();
}

/// Commits the next event of a key.
fn insert(env: &mut TestEnv, table: &str, key: i64, id: &str, payload: &str) {
    env.sql(&format!(
        "INSERT INTO {table} SELECT '{id}', {key}, count(*) + 1, 'Paid', '{payload}' FROM {table} WHERE order_id = {key}"
    ));
}

fn emit(env: &mut TestEnv, key: &str, id: &str, payload: &str) {
    env.sql(&format!(
        r#"SELECT pg_logical_emit_message(true, 'orders', '{{"id": "{id}", "aggregateid": "{key}", "payload": {payload}}}')"#
    ));
}

fn wait_for(env: &TestEnv, ids: &[&str]) {
    env.topic
        .wait_for(&Vec::from_iter(ids.iter().map(|id| (*id).to_owned())));
}

/// Commits an event and advances the slot past it. No worker may be running.
fn cause_gap(env: &mut TestEnv, key: i64, id: &str) {
    env.wait_slot_released();
    insert(env, INVOICES, key, id, FITS);
    let slot = env.slot.clone();
    env.sql(&format!(
        "SELECT pg_replication_slot_advance('{slot}', pg_current_wal_insert_lsn())"
    ));
}

/// Writes the fixture. Each event's id says what happens to it.
fn record(release: &Release) {
    let file = &|name: &str| file(release.folders[0], name);
    let (mut env, _registry) = environment(release, TABLES);
    env.sql(RESTRICT_MESSAGES);
    insert(&mut env, INVOICES, 10, "before-init", FITS);
    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    let mut worker = env.start_streaming();
    insert(&mut env, INVOICES, 11, "missing", FITS);
    wait_for(&env, &["missing"]);
    watermark_passed(&mut env);
    worker.stop();
    crate::support::topics::delete_records(&env, 0);

    enable_verification(&mut env);
    env.wait_slot_released();
    env.run_ok(&["init"]);
    cause_gap(&mut env, 12, "in-accepted-gap");
    env.run_ok(&["accept-gap", "--reason", "old"]);
    let mut worker = env.start_streaming();
    insert(&mut env, INVOICES, 13, "skipped", NEEDS_V2);
    worker.wait_for_refusal("poison");
    env.wait_refusal_recorded();
    env.run_ok(&["skip", "skipped", "--reason", "unfit"]);
    insert(&mut env, INVOICES, 13, "after-skipped", FITS);
    insert(&mut env, REFUNDS, 20, "in-lost-topic", FITS);
    insert(&mut env, ORDERS, 1, "published", FITS);
    insert(&mut env, ORDERS, 2, "parked", NEEDS_V2);
    insert(&mut env, ORDERS, 2, "parked-behind", FITS);
    insert(&mut env, ORDERS, 3, "given-up", NEEDS_V2);
    emit(&mut env, "a", "message-parked", NEEDS_V2);
    emit(&mut env, "b", "message-published", FITS);
    wait_for(&env, &["message-published"]);
    watermark_passed(&mut env);
    env.run_ok(&["parked", "--give-up", "given-up", "--reason", "unfit"]);
    next_pass(&mut env);
    worker.stop();

    crate::support::topics::delete(&refund_topic(&env));
    create_refund_topic(&env);
    let mut worker = env.start_streaming();
    let noted = "SELECT EXISTS (SELECT FROM outbox_tailer.lost_topic)";
    eventually("the loss is noted", || {
        env.value::<bool>(noted).then_some(())
    });
    watermark_passed(&mut env);
    worker.stop();
    stored::save_database(&mut env, file);
    stored::save_rows(&mut env, file);
    stored::save_topic(&env, file);
    refund_topic(&env).delete();
    stored::remove_witness(&env);
}

fn stored_ids(env: &mut TestEnv) -> Vec<String> {
    env.value(&format!(
        "SELECT ARRAY(SELECT event_id COLLATE \"C\" FROM (TABLE {ORDERS} UNION TABLE {INVOICES} UNION TABLE {REFUNDS}) e ORDER BY 1)"
    ))
}

fn ids(events: &[Value], key: &str) -> Vec<String> {
    let mut ids = Vec::from_iter(
        events
            .iter()
            .map(|event| event[key].as_str().unwrap().to_owned()),
    );
    ids.sort();
    ids
}

/// Restores a release's state, checks what the worker and the commands conclude from it, and returns what they have shown.
pub fn continue_from(release: &Release) -> Observations {
    let file = &|name: &str| release.file(name);
    let (mut env, registry) = environment(release, "");
    let (refunds, witness) = (refund_topic(&env), stored::witness(&env));
    let _cleanup = Defer(|| [&refunds, &witness].into_iter().for_each(Topic::delete));
    enable_verification(&mut env);
    // Payloads must now use version 2, and keys must stay at the recorded version 1.
    let note = r#", {"name": "note", "type": "string", "default": ""}"#;
    register(&registry, r#"["null", "long"]"#, note);
    stored::restore_topic(&env, file);
    stored::restore(&mut env, file, |env| {
        insert(env, ORDERS, 1, "new", FITS);
        insert(env, ORDERS, 2, "new-parked-behind", FITS);
        emit(env, "a", "new-message-parked-behind", FITS);
        emit(env, "b", "new-message", FITS);
    });
    upgrade(&env);
    let before = env.topic.end_offsets();
    let mut seen = Observations::default();
    let mut run =
        |env: &TestEnv, line: &str| seen.run_command(env, &Vec::from_iter(line.split(' ')));
    // What the commands conclude from the stored state.
    let mut results = Vec::new();
    let mut found = |what: &str, items: Vec<String>| {
        results.extend(items.iter().map(|item| format!("{what}: {item}")));
    };

    // The stored position is as old as the fixture.
    let status = "status --json --lag-seconds 1000000000";
    run(&env, status);
    let report = run(&env, "check --json --for run").remove(0);
    let findings = ids(report["findings"].as_array().unwrap(), "name");
    for name in ["parked", "topic_lost_events", "unverified_events"] {
        assert!(findings.iter().any(|found| found == name), "{report:#}");
    }
    run(&env, "peek --json");
    found("parked", ids(&run(&env, "parked --json"), "event_id"));
    let listed = named(&run(&env, "unverified --json")[0]);
    let (withheld, problems) = (listed.into_iter()).partition(|it| it.starts_with("accounted_for"));
    found("unverified", problems);
    let withheld: Vec<String> = withheld;
    let expected = [
        "not_streamed before-init",
        "not_streamed in-accepted-gap",
        "skipped given-up",
        "skipped skipped",
    ];
    assert_eq!(withheld, expected.map(|it| format!("accounted_for {it}")));

    let mut worker = env.start_streaming();
    wait_for(&env, &["new", "new-message"]);
    next_pass(&mut env);
    found(
        "parked by the next worker",
        ids(&run(&env, "parked --json"), "event_id"),
    );
    found("verify", named(&run(&env, "verify --json")[0]));
    run(&env, "verify --json --table outbox_event --key 1");
    for selection in [
        "--id published --group readers",
        "--key 2",
        "--key 13",
        "--id message-published",
        "--id missing",
        "--id before-init",
    ] {
        run(&env, &format!("locate --json {selection}"));
    }
    run(&env, "parked --retry");
    wait_for(&env, &["new-parked-behind", "new-message-parked-behind"]);
    let records = observations::messages(&env, &before);
    let count = env
        .topic
        .read()
        .iter()
        .filter(|record| record.offset >= before[record.partition as usize])
        .count();
    assert_eq!(records.len(), count, "there are duplicates");
    found(
        "record",
        Vec::from_iter(records.iter().map(|line| line.escape_debug().to_string())),
    );

    next_pass(&mut env);
    watermark_passed(&mut env);
    run(&env, "backfill --dry-run --json");
    run(&env, "prune --retention 0s --json");
    found("kept by prune", stored_ids(&mut env));
    run(&env, "backfill --not-streamed --json");
    // The worker's findings appear a few seconds after its start, and its count of missing events
    // disappears a few seconds after the repair.
    let mut endpoints = Observations::default();
    let report = eventually("the worker has findings and a missing event", || {
        let report = env.status();
        let missing = &report["worker"]["verification"]["unverified_events"]["missing"];
        (missing.is_number() && report["worker"]["findings"][0].is_object()).then_some(report)
    });
    observations::keys("status", &report, &mut endpoints.documents);
    let document: Value = worker.get("/status.json").1.parse().unwrap();
    observations::keys("/status.json", &document, &mut endpoints.documents);
    run(&env, "repair --id missing");
    wait_for(&env, &["before-init", "in-accepted-gap", "missing"]);
    run(&env, &format!("init --accept-lost-topic {}", refunds.name));

    // The remaining steps show the documents and exit codes of the other states.
    eventually("the history has a sample with latencies", || {
        let document: Value = worker.get("/status.json").1.parse().unwrap();
        let mut history = document["history"].as_array().unwrap().iter();
        history
            .any(|point| point["p50_ms"].is_number())
            .then_some(())
    });
    // For the oldest releases, a pass has compared the lost topic's row again, and has listed it.
    let release = "unverified --release --verdict missing --id in-lost-topic --table refund_event --reason lost";
    if unverified_ids(&env) == ["in-lost-topic"] {
        env.run_ok(&Vec::from_iter(release.split(' ')));
    }
    run(&env, status);
    endpoints.query_endpoints(&mut worker, "streaming");
    insert(&mut env, INVOICES, 14, "poison", NEEDS_V2);
    worker.wait_for_refusal("poison");
    endpoints.query_endpoints(&mut worker, "refused");
    worker.stop();
    env.wait_slot_released();
    run(&env, "run --exit-on-refusal");
    run(&env, status);
    run(&env, "check --json");
    run(&env, "skip poison");
    let mut worker = env.start_streaming();
    insert(&mut env, INVOICES, 14, "after-poison", FITS);
    wait_for(&env, &["after-poison"]);
    watermark_passed(&mut env);
    worker.stop();
    // `recover` rewrites this record without `in_transaction`.
    let workers_record = stored::record(&env);
    cause_gap(&mut env, 15, "recovered");
    run(&env, "run --exit-on-refusal");
    run(&env, "accept-gap --dry-run --json");
    run(&env, "recover --json");
    run(&env, "recover --abandon-messages --json");
    wait_for(&env, &["recovered"]);
    cause_gap(&mut env, 16, "not-recovered");
    run(&env, "accept-gap --json");
    let role = env.database.clone();
    env.sql(&format!("CREATE ROLE {role} LOGIN REPLICATION"));
    env.sql(&format!(
        "CREATE TABLE refund_more (LIKE {REFUNDS} INCLUDING ALL)"
    ));
    run(&env, &format!("init --json --worker-role {role}"));
    run(&env, "drop --dry-run");

    for record in [workers_record, stored::record(&env)] {
        observations::keys("witness", &record.parse().unwrap(), &mut seen.documents);
    }
    let documents = endpoints
        .documents
        .iter()
        .map(|line| line.replace(&role, "{name}"));
    seen.documents.extend(documents);
    expect(&file("results.txt"), &text(&results));
    Observations {
        routes: endpoints.routes,
        metrics: endpoints.metrics,
        ..seen
    }
}
