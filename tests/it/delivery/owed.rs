//! `status` lists what a slot still owes, and no command discards or forgets any of it silently.

use serde_json::{Value, json};

use crate::support::monitoring::wait_until_owed;
use crate::support::oracle::Topic;
use crate::support::outboxes::by_revision;
use crate::support::pruning::{EAGER, calm, eager, prune_what_is_proven, watermark_passed};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::topics::recreate;
use crate::support::unpublishable::{configure_on_poison, insert_large};
use crate::support::verification::{next_pass, record_missing};
use crate::support::worker::Worker;
use crate::support::{poller, servers};

fn with_tables(tables: &str) -> TestEnv {
    let postgres = servers::shared_postgres();
    let limit = [("max.message.bytes", "100000")];
    let env = TestEnv::with(postgres, servers::shared_kafka(), tables, &limit);
    let mut env = eager(env);
    env.exempt(EVENTS, "events are given up");
    env.exempt(POSITIONS, "the slot is dropped");
    env
}

fn polled() -> TestEnv {
    let mut env = with_tables(poller::TABLES);
    env.sql("INSERT INTO sales_order VALUES (1), (2)");
    env
}

/// Returns the detail of the newest audit record with this action.
fn audited(env: &mut TestEnv, action: &str) -> Value {
    let detail: String = env.value(&format!(
        "SELECT detail::text FROM outbox_tailer.audit WHERE action = '{action}' ORDER BY id DESC LIMIT 1"
    ));
    serde_json::from_str(&detail).unwrap()
}

/// Runs `setup`, and starts a worker that has an event which is too large even for its dead letter.
fn keep_a_dead_letter(env: &mut TestEnv, setup: &[&str]) -> Worker {
    configure_on_poison(env, "dead_letter");
    let letters = format!("{}.dead", env.topic.name);
    Topic::create(
        &env.brokers,
        &letters,
        1,
        &[("max.message.bytes", "100000")],
    );
    env.run_ok(setup);
    let worker = env.start_streaming();
    insert_large(env);
    wait_until_owed(env, "kept_dead_letters", 1);
    worker
}

/// Asserts that `handback` refuses without changing anything, and then gives the events up. Returns
/// the list in its audit record.
fn hand_back_anyway(env: &mut TestEnv, refusal: &str, given_up: &str) -> Value {
    let refused = env.run(&["handback"]);
    assert!(
        refused.code == Some(2)
            && refused.stdout.is_empty()
            && refused.stderr.contains(refusal)
            && refused.stderr.contains("--give-up-undelivered"),
        "{refused:#?}"
    );
    let done = env.run_ok(&["handback", "--give-up-undelivered", &env.slot]);
    assert!(done.stdout.contains(given_up), "{done:#?}");
    audited(env, "handback")["owed"].take()
}

#[apply(test)]
fn every_command_that_ends_a_stream_names_what_is_owed() {
    let mut env = calm();
    env.exempt(EVENTS, "events are given up");
    env.exempt(POSITIONS, "the slot is replaced");
    env.topic.set("max.message.bytes", "100000");
    env.insert(1, 3);
    let mut worker = keep_a_dead_letter(&mut env, &["init", "--from-now", "--wait", "100"]);
    let list = "1 kept dead letter, 3 never streamed events";
    let assert_names = |env: &TestEnv, command: &[&str]| {
        let output = env.run(command);
        assert!(output.stdout.contains(list), "{output:#?}");
    };
    assert_names(&env, &["status"]);
    assert_names(&env, &["handover", "--seal", "--wait", "100"]);
    worker.stop();
    assert_names(&env, &["handover", "--accept"]);
    let refused = env.run(&["drop"]);
    assert!(
        refused.code == Some(3) && refused.stderr.contains("1 dead letter"),
        "{refused:#?}"
    );
    assert_names(
        &env,
        &["init", "--start-over", "--from-now", "--wait", "100"],
    );
    assert_eq!(
        audited(&mut env, "start-over")["owed"]["kept_dead_letters"],
        1
    );
    let dropped = env.run_ok(&["drop", "--give-up-undelivered", &env.slot]);
    assert!(
        dropped.stdout.contains("1 kept dead letter"),
        "{dropped:#?}"
    );
    let detail = audited(&mut env, "drop");
    assert_eq!(detail["undelivered"], 1);
    assert_eq!(detail["owed"]["kept_dead_letters"], 1);
}

#[apply(test)]
fn removing_a_table_names_what_is_owed_for_it() {
    let mut env = calm();
    env.exempt(EVENTS, "no event is streamed");
    env.use_separate_publication();
    env.insert(1, 3);
    env.sql("CREATE TABLE extra (LIKE outbox_event INCLUDING ALL); INSERT INTO extra SELECT * FROM outbox_event LIMIT 2");
    let topic = env.topic.name.clone();
    let section = |table| format!("[[outbox]]\ntable = 'public.{table}'\ntopic = '{topic}'\n");
    env.configure(set().outbox(section("outbox_event") + &section("extra")));
    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    env.configure(set().outbox(section("outbox_event")));
    let removed = env.run_ok(&["init"]);
    assert!(
        removed
            .stdout
            .contains("table public.extra: 2 never streamed events"),
        "{removed:#?}"
    );
    assert_eq!(
        audited(&mut env, "remove-table")["owed"]["not_streamed_events"],
        2
    );
}

#[apply(test)]
fn handback_refuses_to_delete_the_kept_copy_of_a_dead_letter() {
    let mut env = polled();
    let mut worker = keep_a_dead_letter(&mut env, &["cutover"]);
    let owed = hand_back_anyway(&mut env, "1 dead letter", "1 kept dead letter");
    assert_eq!(owed["kept_dead_letters"], 1);
    worker.stop();
}

#[apply(test)]
fn handback_refuses_to_mark_missing_rows_or_those_of_a_lost_topic() {
    let mut env = polled();
    env.configure(set().worker(format!("{EAGER}\n[verify]\ninterval = '1s'")));
    env.run_ok(&["cutover"]);
    let mut worker = env.start_streaming();
    env.insert(1, 3);
    env.topic.wait_for_count(3);
    watermark_passed(&mut env);
    next_pass(&mut env);
    worker.stop();
    record_missing(&mut env, 1);
    env.assert_usage_error(&["handback"], &["1 event is missing from Kafka"]);

    recreate(&mut env, 6);
    let mut worker = env.start_streaming();
    worker.wait_for_log("has lost events");
    let lost = format!("1 unverified event, 1 lost topic ({})", env.topic.name);
    let owed = hand_back_anyway(&mut env, "has lost events", &lost);
    assert_eq!(owed["lost_topics"], json!([env.topic.name]));
    worker.stop();
}

/// An event store whose rows also have a unique id.
const STORE: &str = "CREATE TABLE outbox_event (order_id text, revision bigint DEFAULT 1, event_type text DEFAULT 'E',
    event_id bigint UNIQUE GENERATED ALWAYS AS IDENTITY (START 1000), payload text, PRIMARY KEY (order_id, revision))";

fn write(env: &mut TestEnv, payload: &str) {
    env.sql(&format!(
        "INSERT INTO outbox_event (order_id, payload) VALUES (upper(gen_random_uuid()::text), '{payload}')"
    ));
}

/// Prunes all that was delivered until now, and returns the beginnings of the other payloads.
fn kept(env: &mut TestEnv) -> Vec<String> {
    watermark_passed(env);
    prune_what_is_proven(env);
    env.texts("SELECT left(payload, 5) FROM outbox_event ORDER BY 1")
}

fn use_event_id(env: &mut TestEnv) {
    env.settings.outbox = env
        .settings
        .outbox
        .replace("id = 'revision'", "id = 'event_id'");
    env.write_config();
}

/// Returns an event store with a row that was never streamed, and one whose row is gone.
fn never_streamed() -> TestEnv {
    let mut env = with_tables(STORE);
    env.configure(set().outbox(by_revision("outbox_event", &env.topic.name)));
    write(&mut env, "old");
    write(&mut env, "gone");
    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    env.sql("DELETE FROM outbox_event WHERE payload = 'gone'");
    env
}

#[apply(test)]
fn a_never_streamed_row_is_kept_after_the_id_setting_has_changed() {
    let mut env = never_streamed();
    use_event_id(&mut env);
    let mut worker = env.start_streaming();
    write(&mut env, "new");
    assert_eq!(kept(&mut env), ["old"]);
    worker.stop();
}

#[apply(test)]
fn a_never_streamed_row_is_kept_after_the_type_of_the_key_has_changed() {
    let mut env = never_streamed();
    let mut worker = env.start_streaming();
    // Neither a deleted row nor a rewrite that leaves the id and key alone holds up pruning.
    write(&mut env, "new");
    env.sql("ALTER TABLE outbox_event ADD noise float8 DEFAULT random()");
    assert_eq!(kept(&mut env), ["old"]);

    // The entry no longer matches, so a pass lists the old row, which keeps all rows with its id.
    env.sql("ALTER TABLE outbox_event ALTER order_id TYPE uuid USING order_id::uuid");
    env.sql("INSERT INTO outbox_event (order_id, revision, payload) VALUES (gen_random_uuid(), 2, 'new')");
    assert_eq!(kept(&mut env), ["old"]);
    worker.stop();
}

#[apply(test)]
fn a_skipped_row_is_kept_after_the_id_setting_has_changed() {
    let mut env = with_tables(STORE);
    let parks = by_revision("outbox_event", &env.topic.name) + "on_poison = 'park_key'\n";
    env.configure(set().outbox(parks));
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    write(&mut env, &"large".repeat(30_000));
    wait_until_owed(&env, "parked_events", 1);
    env.run_ok(&["parked", "--give-up", "1"]);
    wait_until_owed(&env, "skipped_events", 1);
    worker.stop();
    use_event_id(&mut env);
    let mut worker = env.start_streaming();
    write(&mut env, "new");
    assert_eq!(kept(&mut env), ["large"]);
    worker.stop();
}
