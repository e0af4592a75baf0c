//! Tests an outbox without a table, whose events come from `pg_logical_emit_message`.

use std::sync::Arc;

use serde_json::{Value, json};

use crate::support::eventually;
use crate::support::findings::{finding, findings, names};
use crate::support::monitoring::scrape;
use crate::support::oracle::{Message, Topic};
use crate::support::servers::{self, Postgres, free_port, no_postgres_19};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, RESTRICT_MESSAGES, TestEnv};
use crate::support::worker::{CommandOutput, Worker};

const TABLES: &str = "CREATE TABLE event (id text PRIMARY KEY, aggregateid text, payload text);
                      CREATE TABLE ledger (note text)";
const TABLE: &str = "table = 'event'\npreset = 'debezium-router'";
const PREFIX: &str = "prefix = 'orders'";
/// Makes a server with `logical_decoding_work_mem = 64kB` stream the transaction so far.
const FILL: &str = "INSERT INTO ledger SELECT repeat('x', 100) FROM generate_series(1, 600);";

fn env_on(postgres: Arc<Postgres>, sections: &[&str]) -> TestEnv {
    let mut env = TestEnv::with(postgres, servers::shared_kafka(), TABLES, &[]);
    env.exempt(EVENTS, "the observer slot shows only rows");
    env.sql(RESTRICT_MESSAGES);
    env.settings.observe = format!("listen = '127.0.0.1:{}'", free_port());
    configure(&mut env, sections);
    env
}

fn new_env(sections: &[&str]) -> TestEnv {
    env_on(servers::shared_postgres(), sections)
}

/// Writes an `[[outbox]]` for each section. All of them publish to the test's topic.
fn configure(env: &mut TestEnv, sections: &[&str]) {
    let section = |keys: &&str| format!("[[outbox]]\ntopic = '{}'\n{keys}\n", env.topic.name);
    env.configure(set().outbox(sections.iter().map(section).collect::<String>()));
}

fn init(env: &TestEnv) -> CommandOutput {
    env.run_ok(&["init", "--wait", "100"])
}

/// Returns a statement that emits the value of the SQL expression `content`.
fn emit_raw(prefix: &str, content: &str) -> String {
    format!("SELECT pg_logical_emit_message(true, '{prefix}', {content});")
}

fn emit_json(prefix: &str, content: Value) -> String {
    emit_raw(prefix, &format!("$json${content}$json$"))
}

/// Returns a statement that emits an event with the same key as [`insert`].
fn emit(id: &str) -> String {
    emit_json(
        "orders",
        json!({ "id": id, "aggregateid": "k", "payload": { "n": id } }),
    )
}

fn insert(id: &str) -> String {
    format!("INSERT INTO event VALUES ('{id}', 'k', 'row');")
}

fn commit(env: &mut TestEnv, statements: &[&str]) {
    env.sql(&format!("BEGIN; {} COMMIT", statements.concat()));
}

/// Waits for the last of the ids, and asserts that the topic has exactly these, in this order.
#[track_caller]
fn assert_published(env: &TestEnv, ids: &str) -> Vec<Message> {
    let ids = Vec::from_iter(ids.split(' ').map(str::to_owned));
    let messages = env.topic.wait_for(ids.last());
    assert_eq!(Vec::from_iter(messages.iter().map(Message::id)), ids);
    messages
}

fn stop(env: &mut TestEnv, mut worker: Worker) {
    worker.stop();
    env.wait_slot_released();
}

#[track_caller]
fn assert_fails(env: &TestEnv, arguments: &[&str], code: i32, says: &str) -> CommandOutput {
    let ended = env.run_retrying_timeouts(arguments);
    let is_said = ended.stdout.contains(says) || ended.stderr.contains(says);
    assert!(
        ended.code == Some(code) && is_said,
        "{arguments:?}: {ended:#?}"
    );
    ended
}

#[apply(test)]
fn committed_messages_are_published_in_order_with_rows() {
    let mut env = new_env(&[TABLE, PREFIX]);
    init(&env);
    let loose = |prefix| format!("SELECT pg_logical_emit_message(false, '{prefix}', '{{}}');");
    commit(
        &mut env,
        &[
            &emit("m1"),
            &insert("r1"),
            "SAVEPOINT s;",
            &emit("rolled-back"),
            "ROLLBACK TO s;",
            &emit_raw("orders.other", "'not JSON'"),
            &emit_raw("outbox-tailer", "' '"),
            &loose("other"),
            &emit("m2"),
            &insert("r2"),
        ],
    );
    env.sql(&format!(
        "BEGIN; {} {} ROLLBACK",
        emit("aborted"),
        loose("orders")
    ));
    env.sql(&emit("m3"));

    let peeked = env.run_ok(&["peek", "--json"]);
    let id = |line| serde_json::from_str::<Value>(line).unwrap()["id"].clone();
    let ids = Vec::from_iter(peeked.stdout.lines().map(id));
    assert_eq!(ids, ["m1", "r1", "m2", "r2", "m3"]);
    assert_fails(&env, &["drop"], 3, "still holds 5 undelivered events");

    env.log_in_as_tailer();
    let mut worker = env.start_streaming();
    let published = assert_published(&env, "m1 r1 m2 r2 m3");
    assert_eq!(
        (&*published[0].key(), &*published[0].value()),
        ("k", r#"{"n":"m1"}"#)
    );
    let warning = worker.wait_for_log("a non-transactional message was not published");
    assert_eq!(warning["table"], "prefix:orders");
    eventually("the ignored messages are counted", || {
        let metrics = scrape(&mut worker);
        let ignored = |kind| metrics[&format!("ignored_total{{kind=\"{kind}\"}}")];
        ((
            ignored("non_transactional_message"),
            ignored("logical_message"),
        ) == (1.0, 3.0))
            .then_some(())
    });
    eventually("status shows the non-transactional message", || {
        let screen = env.run(&["status"]).stdout;
        screen
            .contains("1 non-transactional message was not published")
            .then_some(())
    });
    stop(&mut env, worker);
}

#[apply(test)]
fn a_prefix_that_looks_like_a_pattern_is_a_configuration_error() {
    let mut env = new_env(&["prefix = 'orders.*'"]);
    env.assert_usage_error(&["init"], &["prefix cannot be a pattern"]);
}

#[apply(test)]
#[before_release]
fn a_prefix_is_not_added_while_every_role_may_emit() {
    const OPEN: &str = "messages_from_any_role";
    let mut env = new_env(&[PREFIX]);
    env.sql(
        &RESTRICT_MESSAGES
            .replace("REVOKE", "GRANT")
            .replace("FROM PUBLIC", "TO PUBLIC"),
    );
    let severity = |env: &TestEnv| Some(finding(env, "run", OPEN)?["severity"].clone());
    assert_eq!(severity(&env), Some(json!("fault")));
    for arguments in [&["init"][..], &["init", "--dry-run"]] {
        env.assert_usage_error(arguments, &["prefix:orders", "REVOKE", OPEN]);
    }
    assert!(env.value::<bool>("SELECT to_regnamespace('outbox_tailer') IS NULL"));

    env.configure(set().postgres(format!("{OPEN} = true")));
    init(&env);
    assert_eq!(severity(&env), None);
    env.configure(set().postgres(""));
    init(&env);
    assert_eq!(severity(&env), Some(json!("warning")));

    let worker = format!("{}_worker", env.database);
    env.sql(&format!("CREATE ROLE {worker} REPLICATION"));
    env.run_ok(&["init", "--worker-role", &worker]);
    configure(&mut env, &[PREFIX, "prefix = 'returns'"]);
    for command in ["init", "recover"] {
        env.assert_usage_error(&[command], &["REVOKE"]);
    }
    let fault = finding(&env, "run", OPEN).unwrap();
    let remedy = fault["steps"][0]["command"].as_str().unwrap();
    let application = env.database.clone();
    env.sql(&format!("CREATE ROLE {application}"));
    env.sql(&remedy.replace("APPLICATION_ROLE", &application));
    assert!(init(&env).stdout.contains("added prefix \"returns\""));
    assert_eq!(severity(&env), None);
    let emit_as = |role: &str| {
        let sql = format!("SET ROLE {role}; {}", emit("m1"));
        env.connect().batch_execute(&sql)
    };
    emit_as(&application).unwrap();
    emit_as(&worker).unwrap();
    emit_as("pg_monitor").unwrap_err();
}

#[apply(test)]
fn a_role_that_may_not_emit_still_waits_for_the_worker() {
    let mut env = new_env(&[TABLE]);
    init(&env);
    let mut worker = env.start_streaming();
    worker.signal("STOP");
    env.sql(&insert("r1"));
    let role = env.database.clone();
    env.sql(&format!(
        "CREATE ROLE {role} LOGIN IN ROLE pg_read_all_data"
    ));
    env.log_in_as(&role);
    let verified = env.run(&["verify", "--wait", "3"]);
    assert!(
        verified.stderr.contains("grant this role EXECUTE"),
        "{verified:#?}"
    );
    worker.kill();
}

#[apply(test)]
#[before_release]
fn commands_say_what_they_cannot_do_for_a_prefix() {
    let mut env = new_env(&[TABLE, PREFIX]);
    init(&env);
    let worker = env.start_streaming();
    commit(&mut env, &[&insert("r1"), &emit("m1")]);
    assert_published(&env, "r1 m1");
    assert_fails(&env, &["verify"], 6, "not compared: prefix:orders");
    let verified = env.run_ok(&["verify", "--table", "public.event"]).stdout;
    assert!(
        verified.starts_with("VERIFIED: compared 1 event"),
        "{verified}"
    );
    assert_fails(
        &env,
        &["verify", "--table", "prefix:orders"],
        2,
        "has no rows",
    );
    assert_fails(
        &env,
        &["backfill", "--dry-run"],
        0,
        "backfill does not cover prefix:orders",
    );
    assert_fails(
        &env,
        &["locate", "--id", "r1"],
        0,
        "locate does not cover prefix:orders",
    );
    assert_fails(
        &env,
        &["locate", "--id", "m1"],
        0,
        "event m1 of public.event or prefix:orders",
    );
    stop(&mut env, worker);

    let mut open = env.connect();
    open.batch_execute(&format!("BEGIN; {}", emit("open")))
        .unwrap();
    let waits = "open transactions that might have emitted a message: PID";
    for (command, sections) in [("drop", &[TABLE, PREFIX][..]), ("init", &[TABLE])] {
        configure(&mut env, sections);
        let ended = env.run(&[command, "--wait", "1"]);
        assert!(
            ended.code == Some(4) && ended.stderr.contains(waits),
            "{command}: {ended:#?}"
        );
    }
    open.batch_execute("COMMIT").unwrap();
    assert_fails(&env, &["init"], 2, "still holds");
    configure(&mut env, &[TABLE, PREFIX]);

    let checked = env.run(&["check"]).stdout;
    assert!(
        checked.contains("note  messages_unrecoverable"),
        "{checked}"
    );

    let second = ["--slot", "second_of_a_prefix", "init", "--from-now"];
    env.assert_usage_error(&second, &["is already published through replication slot"]);
    env.configure(set().postgres("row_filter = true\nupdates = false"));
    env.assert_usage_error(&["init"], &["publications do not filter messages"]);
    env.settings.postgres.clear();
    for (section, says) in [
        ("prefix = 'outbox-tailer'", "is reserved"),
        ("prefix = ''", "printable ASCII"),
        ("prefix = 'a'\ntable = 'event'", "both set"),
        (PREFIX, "more than one"),
    ] {
        configure(&mut env, &[PREFIX, section]);
        env.assert_usage_error(&["init"], &[says]);
    }
    configure(&mut env, &[PREFIX]);
    for command in ["backfill", "repair", "prune", "cutover"] {
        env.assert_usage_error(&[command], &["needs an outbox table"]);
    }
}

/// Starts a worker, kills it once it has halted at an unpublishable event, and returns that event's id.
fn run_until_halted(env: &mut TestEnv, published: &str) -> String {
    let mut worker = env.start();
    worker.wait_for_refusal("poison");
    assert_published(env, published);
    let halted = "SELECT refusal->'detail'->>'event_id' FROM outbox_tailer.position";
    let id = eventually("the refusal is stored", || {
        env.value::<Option<String>>(halted)
    });
    worker.kill();
    env.wait_slot_released();
    id
}

/// Each unpublishable event ends a worker at a known place in the one transaction.
#[apply(test)]
#[before_release]
fn prefixes_change_in_the_middle_of_a_transaction_without_loss_or_duplicates() {
    let mut env = new_env(&[TABLE]);
    env.configure(set().kafka("delivery = 'exactly_once'"));
    init(&env);
    let malformed = emit_raw("orders", "'{'");
    commit(
        &mut env,
        &[
            &emit("m1"),
            &insert("r1"),
            &malformed,
            &emit("m2"),
            &insert("r2"),
            "INSERT INTO event VALUES ('no-key', NULL, 'row');",
            &emit("m3"),
            &insert("r3"),
            &emit("m4"),
            &malformed,
            &emit("abandoned"),
            &insert("r4"),
        ],
    );
    // The row is skipped by an ordinal that was counted without messages.
    assert_eq!(run_until_halted(&mut env, "r1 r2"), "no-key");
    env.run_ok(&["skip", "no-key"]);

    configure(&mut env, &[TABLE, PREFIX]);
    assert_fails(
        &env,
        &["run", "--exit-on-refusal"],
        3,
        "has not been set up",
    );
    assert!(init(&env).stdout.contains("added prefix \"orders\""));
    let first = run_until_halted(&mut env, "r1 r2 m1");
    assert!(first.ends_with("#m1"), "{first}");
    env.run_ok(&["skip", &first]);
    run_until_halted(&mut env, "r1 r2 m1 m2 m3 r3 m4");

    configure(&mut env, &[TABLE]);
    assert_fails(&env, &["run", "--exit-on-refusal"], 3, "is not configured");
    env.assert_usage_error(&["init"], &["still holds 7 messages", "--abandon-messages"]);
    env.run_ok(&["init", "--abandon-messages"]);
    let worker = env.start_streaming();
    commit(&mut env, &[&emit("ignored"), &insert("r5")]);
    assert_published(&env, "r1 r2 m1 m2 m3 r3 m4 r4 r5");
    stop(&mut env, worker);
}

#[apply(test)]
#[before_release]
fn a_running_worker_halts_before_it_passes_the_messages_of_an_added_prefix() {
    let mut env = new_env(&[TABLE]);
    env.configure(set().kafka("delivery = 'exactly_once'"));
    init(&env);
    let mut old = env.start_streaming();
    configure(&mut env, &[TABLE, PREFIX]);
    init(&env);
    commit(&mut env, &[&emit("m1"), &insert("r1")]);
    assert!(
        old.wait_for_refusal("publication")
            .contains("prefix \"orders\"")
    );
    stop(&mut env, old);
    let worker = env.start_streaming();
    env.sql(&emit("m2"));
    // The old worker might have published the row.
    let mut ids = Vec::from_iter(
        env.topic
            .wait_for(&["m2".to_owned()])
            .iter()
            .map(Message::id),
    );
    ids.sort();
    assert_eq!(ids, ["m1", "m2", "r1"]);

    configure(&mut env, &[TABLE]);
    env.assert_usage_error(&["init"], &["is in use"]);
    stop(&mut env, worker);
    assert!(init(&env).stdout.contains("removed prefix \"orders\""));
}

#[apply(test)]
#[before_release]
fn on_poison_applies_to_invalid_content() {
    let mut env = new_env(&[]);
    let dead = Topic::create(&env.brokers, &format!("{}.dead", env.topic.name), 1, &[]);
    let letters = format!(
        "prefix = 'letters'\non_poison = 'dead_letter'\ndead_letter_topic = '{}'",
        dead.name
    );
    let parks = format!("{PREFIX}\non_poison = 'park_key'");
    configure(&mut env, &[&parks, &letters]);
    env.topic.set("max.message.bytes", "2000");
    env.configure(set().properties("\"compression.type\" = 'gzip'"));
    init(&env);
    let worker = env.start_streaming();

    let invalid = [
        ("'[1]'", "does not contain a JSON object"),
        ("'{} {}'", "does not contain valid JSON"),
        ("''", "does not contain valid JSON"),
        (r"'\xff7b7d'::bytea", "is not valid UTF-8"),
        ("'{\"payload\":' || repeat('[', 1000)", "1000 levels"),
        (r#"'{"id":"a\u0000","aggregateid":"k","payload":1}'"#, "NUL"),
        (
            r#"'{"id":"a","aggregateid":"k","body":1}'"#,
            "has no member \"payload\"",
        ),
        (
            r#"'{"id":"a","aggregateid":"?\ud800","payload":1}'"#,
            "half a surrogate pair",
        ),
        ("repeat(' ', 16777215) || '{}'", "the limit is 16777216"),
    ];
    for (content, _) in invalid {
        env.sql(&emit_raw("letters", content));
    }
    let found = dead.wait_for_count(invalid.len());
    for (letter, (_, reason)) in found.iter().zip(invalid) {
        let why = letter.header("dead_letter_reason").unwrap();
        assert!(why.contains(reason), "{why}");
        assert_eq!(
            letter.header("dead_letter_table").unwrap(),
            "prefix:letters"
        );
    }
    assert_eq!(found[3].value.as_deref(), Some(&b"\xff{}"[..]));
    assert_eq!(found[6].value(), r#"{"id":"a","aggregateid":"k","body":1}"#);
    assert!(found[8].header("dead_letter_kept_in").is_some());

    // Only the broker can find that a compressed record is too large.
    let noise = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 300) n)";
    let large =
        format!("json_build_object('id', 'large', 'aggregateid', 'l', 'payload', {noise})::text");
    env.sql(&emit_raw("orders", &large));
    env.sql(&emit_json(
        "orders",
        json!({ "id": "m1", "aggregateid": "k", "body": "kept" }),
    ));
    env.sql(&emit("m2"));
    let listed = eventually("three events are parked", || {
        let listed = env.run(&["parked", "--json"]).stdout;
        (listed.matches("\"prefix:orders\"").count() == 3).then_some(listed)
    });
    assert!(listed.contains("the broker rejected"), "{listed}");
    assert_eq!(env.topic.count(), 0);
    stop(&mut env, worker);
    configure(&mut env, &[&letters]);
    env.assert_usage_error(&["init"], &["are parked"]);

    // The parked copy has the member that the old configuration did not read.
    configure(
        &mut env,
        &[&format!("{parks}\npayload = ['payload', 'body']"), &letters],
    );
    let worker = env.start_streaming();
    env.run_ok(&["parked", "--retry", "k", "--wait", "100"]);
    assert_eq!(assert_published(&env, "m1 m2")[0].value(), "kept");
    stop(&mut env, worker);
    dead.delete();
}

#[apply(test)]
#[before_release]
fn members_choose_the_topic_the_headers_and_the_timestamp() {
    let mut env = new_env(&[]);
    env.configure(set().outbox(format!(
        "[[outbox]]\n{PREFIX}\ntopic = '{{aggregatetype}}'\nkey_format = 'integer'\ntimestamp_column = 'at'
         missing_columns = 'ignore'\nheader_format = 'connect'\npayload_format = 'expanded'
         headers = [{{ name = 'paid', column = 'paid' }}, {{ name = 'absent', column = 'absent' }}, {{ column = 'more', spread = true }}]"
    )));
    init(&env);
    let worker = env.start_streaming();
    let content = json!({
        "id": "é\"", "aggregatetype": env.topic.name, "aggregateid": 7, "payload": { "total": 1.5 },
        "paid": true, "more": { "trace": "t" }, "at": "2026-03-01T01:00:00.123456789Z",
    });
    env.sql(&emit_json("orders", content));
    let record = assert_published(&env, "é\"").remove(0);
    assert_eq!(record.key, Some(7_i64.to_be_bytes().to_vec()));
    assert_eq!(record.value(), r#"{"total":1.5}"#);
    assert_eq!(record.timestamp_ms, Some(1_772_326_800_123));
    let header = |name: &str, value: &str| (name.to_owned(), Some(value.as_bytes().to_vec()));
    assert_eq!(
        record.headers[1..],
        [header("paid", "true"), header("trace", "t")]
    );
    stop(&mut env, worker);
}

#[apply(test)]
#[before_release]
fn a_dead_letter_has_the_content_unchanged_if_the_payload_is_a_nested_member() {
    let mut env = new_env(&[]);
    let dead = Topic::create(&env.brokers, &format!("{}.dead", env.topic.name), 1, &[]);
    let section = format!(
        "{PREFIX}\nkey = false\npayload = 'body'\non_poison = 'dead_letter'\ndead_letter_topic = '{}'
         members.body = {{ column = 'data', path = 'body', type = 'base64' }}",
        dead.name
    );
    configure(&mut env, &[&section]);
    init(&env);
    let worker = env.start_streaming();
    let no_base64 = json!({ "id": "bad", "data": { "body": "\\" } });
    env.sql(&emit_json("orders", no_base64.clone()));
    env.sql(&emit_json(
        "orders",
        json!({ "id": "m1", "data": { "body": "/w==" } }),
    ));
    let record = assert_published(&env, "m1").remove(0);
    assert_eq!((record.key, record.value), (None, Some(vec![0xff])));
    assert_eq!(dead.wait_for_count(1)[0].value(), no_base64.to_string());
    stop(&mut env, worker);
    dead.delete();
}

#[apply(test)]
#[before_release]
fn an_event_can_be_parked_and_skipped_although_the_database_lacks_its_characters() {
    let parks = "prefix = 'parks'\non_poison = 'park_key'";
    let mut env = new_env(&[PREFIX, parks]);
    env.database += "_latin1";
    env.sql(&format!(
        "CREATE DATABASE {} ENCODING 'LATIN1' TEMPLATE template0 LC_COLLATE 'C' LC_CTYPE 'C'",
        env.database
    ));
    env.settings.url = env.postgres.url(&env.database);
    env.primary_url.clone_from(&env.settings.url);
    env.client = env.connect();
    env.sql(RESTRICT_MESSAGES);
    env.write_config();
    init(&env);
    assert!(names(&findings(&env, &[])).contains("messages_encoding"));
    let no_payload = r#"'{"id":"\u65e5","aggregateid":"\u672c"}'"#;
    let converted = r#"convert_to('{"id":"é","aggregateid":"k"}', 'UTF8')"#;
    for content in ["'{\"é\":1}'", "repeat('x', 100)", converted, no_payload] {
        env.sql(&emit_raw("parks", content));
    }
    env.sql(&emit_raw("orders", no_payload));
    env.sql(&emit("m1"));
    let mut worker = env.start();
    worker.wait_for_refusal("poison");
    env.wait_refusal_recorded();
    env.run_ok(&["skip", "日"]);
    assert_published(&env, "m1");
    let ids = "SELECT array_agg(event_id ORDER BY id) FROM outbox_tailer.set_aside";
    assert_eq!(env.value::<Vec<String>>(ids)[2..], ["é", "U+65E5"]);
    assert!(env.run(&["parked"]).stdout.contains("not valid UTF-8"));
    assert_fails(
        &env,
        &["parked", "--retry", "本", "--wait", "100"],
        3,
        "has no member",
    );
    env.run_ok(&["parked", "--give-up", "日", "--wait", "100"]);
    stop(&mut env, worker);
}

fn fallbacks(worker: &mut Worker) -> usize {
    let lines = worker.logged("reconnecting to read a large transaction");
    assert!(
        lines.iter().all(|line| line["reason"] == "logical_message"),
        "{lines:#?}"
    );
    lines.len()
}

fn stream_savepoints(version: &str) {
    let server = Postgres::start_version(version, &["logical_decoding_work_mem=64kB"]);
    let mut env = env_on(Arc::new(server), &[TABLE, PREFIX]);
    init(&env);
    let mut worker = env.start_streaming();
    env.sql(&emit("m1"));
    let foreign = emit_raw("other", "'x'");
    let savepoint = [
        "SAVEPOINT s;",
        &insert("undone"),
        &foreign,
        FILL,
        "ROLLBACK TO s;",
    ]
    .concat();
    commit(
        &mut env,
        &[&insert("r1"), &foreign, FILL, &savepoint, "RELEASE s;"],
    );
    assert_published(&env, "m1 r1");
    assert_eq!(fallbacks(&mut worker), 0);

    let mut open = env.connect();
    let begin = ["BEGIN;", &emit("m2"), "SAVEPOINT s;", &emit("undone"), FILL].concat();
    open.batch_execute(&begin).unwrap();
    env.sql(&insert("r2")); // flushes the WAL
    eventually("the worker falls back", || {
        (fallbacks(&mut worker) == 1).then_some(())
    });
    let rest = ["ROLLBACK TO s;", &insert("r3"), &emit("m3"), "COMMIT"].concat();
    open.batch_execute(&rest).unwrap();
    assert_published(&env, "m1 r1 r2 m2 r3 m3");
    stop(&mut env, worker);
}

#[apply(test)]
#[before_release]
fn a_streamed_message_of_a_rolled_back_savepoint_is_not_published() {
    ["14", "15", "16", "17", "18"]
        .into_iter()
        .for_each(stream_savepoints);
}

#[apply(test)]
#[before_release]
#[unless(no_postgres_19)]
fn a_streamed_message_of_a_rolled_back_savepoint_is_not_published_on_19() {
    stream_savepoints("19");
}

#[apply(test)]
#[before_release]
fn no_recovery_claims_to_have_closed_a_gap_with_messages() {
    let mut env = new_env(&[TABLE, PREFIX]);
    env.exempt(POSITIONS, "the slot is replaced");
    env.configure(set().worker("[recover]\nautomatic = true"));
    init(&env);
    assert!(names(&findings(&env, &[])).contains("recovery_unavailable"));
    commit(&mut env, &[&insert("r1"), &emit("lost")]);
    env.sql(&format!("SELECT pg_drop_replication_slot('{}')", env.slot));
    assert_fails(
        &env,
        &["check"],
        3,
        "logical decoding messages after position",
    );
    let declined = "the logical decoding messages in the gap cannot be recovered";
    assert_fails(&env, &["run", "--exit-on-refusal"], 3, declined);

    // Removing the section does not hide the loss.
    for sections in [&[TABLE][..], &[TABLE, PREFIX]] {
        configure(&mut env, sections);
        let before = env.inventory();
        assert_fails(
            &env,
            &["recover"],
            3,
            "cannot recover the messages with prefix \"orders\"",
        );
        assert_fails(&env, &["recover", "--dry-run"], 3, "would be incomplete");
        assert_eq!((env.inventory(), env.topic.count()), (before, 0));
    }
    let abandon = ["recover", "--abandon-messages", "--json", "--wait", "100"];
    let report = assert_fails(&env, &abandon, 3, "the recovery is incomplete").stdout;
    let report: Value = serde_json::from_str(report.lines().last().unwrap()).unwrap();
    assert_eq!(report["lost_messages"]["prefixes"], json!(["orders"]));

    env.sql(&emit("skipped"));
    let advance = "SELECT pg_replication_slot_advance(slot, pg_current_wal_lsn()) FROM outbox_tailer.position";
    env.sql(advance);
    assert_fails(
        &env,
        &["accept-gap"],
        0,
        "not recoverable: the messages with prefix \"orders\"",
    );
    let worker = env.start_streaming();
    env.sql(&emit("m1"));
    assert_published(&env, "r1 m1");
    stop(&mut env, worker);
}

#[apply(test)]
#[before_release]
fn a_setup_without_a_table_is_watched_handed_over_and_dropped() {
    let server = Arc::new(Postgres::start(&["autovacuum=off"]));
    let mut env = env_on(server, &[PREFIX]);
    env.exempt(POSITIONS, "the seal advances the slot");
    env.configure(set().observe("listen = 'off'"));
    init(&env);
    let found = findings(&env, &[]);
    assert!(
        found.iter().all(|found| found["severity"] != "fault"),
        "{found:#?}"
    );
    let mut worker = env.start_streaming();
    worker.signal("STOP");
    env.sql(&emit("m1"));
    eventually("status finds the pending message", || {
        let screen = env.run(&["status", "--lag-seconds", "600"]).stdout;
        screen
            .starts_with("WAITING: events are pending")
            .then_some(())
    });
    worker.signal("CONT");
    assert_published(&env, "m1");
    assert_fails(&env, &["verify"], 6, "not compared: prefix:orders");

    let sealed = env.run_ok(&["handover", "--seal"]);
    assert!(sealed.stderr.contains("can be lost"), "{sealed:#?}");
    worker.kill();
    env.sql(&emit("m2"));
    env.run_ok(&["handover", "--accept"]);
    let worker = env.start_streaming();
    assert_published(&env, "m1 m2");
    stop(&mut env, worker);
    env.stop_sampling();
    env.run_ok(&["drop"]);
}

/// The shipped deployments allow 256 MiB, and a killed worker would meet the same WAL again.
#[apply(test)]
#[before_release]
fn a_large_foreign_message_and_a_large_expanded_row_fit_into_memory() {
    let table = format!("{TABLE}\npayload_format = 'expanded'");
    let mut env = new_env(&[&table, PREFIX]);
    init(&env);
    let mut worker = env.start_streaming();
    // Only the second exceeds logical_decoding_work_mem, and is streamed.
    for (id, bytes) in [("a", 50_000_000), ("b", 100_000_000)] {
        env.sql(&emit_raw("other", &format!("repeat('x', {bytes})")));
        env.sql(&emit(id));
    }
    assert_published(&env, "a b");
    let before = worker.peak_rss_bytes();
    assert!(before < 70 << 20, "{before}");
    env.sql("INSERT INTO event VALUES ('c', 'k', '{\"a\":[' || repeat('1, ', 2000000) || '1]}')");
    assert!(worker.wait_for_refusal("poison").contains("too large"));
    let more = worker.peak_rss_bytes().saturating_sub(before);
    assert!(more < 8 * 6_000_000, "{more}");
    worker.stop();
}

#[apply(test)]
#[before_release]
fn the_steps_of_a_handover_take_restricted_messages_through_pg_upgrade() {
    let mut env = env_on(Arc::new(Postgres::start_version("16", &[])), &[PREFIX]);
    env.exempt(POSITIONS, "the server is replaced");
    init(&env);
    let mut worker = env.start_streaming();
    let sealed = env.run_ok(&["handover", "--seal", "--wait", "100"]);
    worker.stop();
    let mut quoted = sealed.stderr.split('`');
    let undo = quoted.find(|text| text.starts_with("GRANT"));
    env.sql(undo.expect(&sealed.stderr));
    env.postgres.stop("fast");
    let upgraded = Postgres::upgraded(&env.postgres, &[]);
    env.move_to(Arc::new(upgraded));

    let accept = ["handover", "--accept", "--abandon-messages"];
    env.assert_usage_error(&accept, &["REVOKE"]);
    env.sql(RESTRICT_MESSAGES);
    let accepted = env.run(&accept);
    assert!(
        accepted.stdout.contains("created replication slot"),
        "{accepted:#?}"
    );
}
