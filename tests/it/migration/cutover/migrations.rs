//! What the application's migrations, and other roles, can do to a table that has the cutover trigger.

use std::ops::Range;

use crate::support::findings::{finding, fix_of};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::worker::Worker;
use crate::support::{eventually, servers};

const FLAG: &[&str] = &[
    "--flag",
    "status",
    "--pending",
    "NEW",
    "--delivered",
    "SENT",
];

/// Creates an outbox whose pollers have a timestamp, and a status of this type.
fn polled(types: &str, status: &str) -> TestEnv {
    let tables = format!(
        "{types}; CREATE TABLE outbox_event (
           event_id uuid PRIMARY KEY DEFAULT gen_random_uuid(), order_id bigint NOT NULL, revision bigint NOT NULL DEFAULT 1,
           event_type text DEFAULT 'T', payload jsonb DEFAULT '1', status {status} NOT NULL DEFAULT 'NEW', published_at timestamptz)"
    );
    let postgres = servers::shared_postgres();
    let mut env = TestEnv::with(postgres, servers::shared_kafka(), &tables, &[]);
    env.exempt(EVENTS, "the tests count the records");
    env.exempt(POSITIONS, "commands replace the slot");
    env
}

fn insert(env: &mut TestEnv, keys: Range<i64>) {
    for key in keys {
        env.sql(&format!(
            "INSERT INTO outbox_event (order_id) VALUES ({key})"
        ));
    }
}

/// Repeats `cutover` until the server has ended the session of the halted worker.
fn cut_over(env: &TestEnv, options: &[&str]) {
    let arguments = [&["cutover", "--wait", "60"], options].concat();
    eventually("the slot is free", || {
        let output = env.run(&arguments);
        let is_in_use = output.stderr.contains("stop the worker");
        assert!(output.code == Some(0) || is_in_use, "{output:#?}");
        (output.code == Some(0)).then_some(())
    });
}

/// Asserts that the worker publishes another event, after which each key has one record.
fn assert_streams(env: &mut TestEnv, mut worker: Worker, key: i64) {
    insert(env, key..key + 1);
    let last: String = env.value(&format!(
        "SELECT event_id::text FROM outbox_event WHERE order_id = {key}"
    ));
    env.topic.wait_for([&last]);
    worker.stop();
    let mut keys = Vec::from_iter(env.topic.read().iter().map(|record| record.key()));
    keys.sort_by_key(|key| key.parse::<i64>().unwrap());
    assert_eq!(keys, Vec::from_iter((0..=key).map(|key| key.to_string())));
}

#[apply(test)]
#[before_release]
fn a_rename_halts_the_worker_but_not_the_application() {
    let mut env = polled("CREATE TYPE state AS ENUM ('NEW', 'SENT')", "state");
    cut_over(&env, FLAG);
    let mut key = 0;
    for (rename, name, refusal) in [
        ("ALTER TABLE outbox_event RENAME", "published_at", "columns"),
        ("ALTER TABLE outbox_event RENAME", "status", "fence"),
        ("ALTER TYPE state RENAME VALUE", "'SENT'", "fence"),
    ] {
        let mut worker = env.start_streaming();
        let other = name.replace(char::is_alphabetic, "x");
        env.sql(&format!("{rename} {name} TO {other}"));
        env.client = env.connect(); // the old session has resolved the enum's labels already
        insert(&mut env, key..key + 2);
        worker.wait_for_refusal(refusal);
        env.wait_refusal_recorded();
        assert_eq!(env.topic.count(), key);
        if rename.contains("TABLE") {
            env.assert_usage_error(&["cutover"], &["rename it back"]);
        }
        env.sql(&format!("{rename} {other} TO {name}"));
        cut_over(&env, &["--drain"]);
        assert_streams(&mut env, worker, key + 2);
        key += 3;
    }

    let mut worker = env.start_streaming();
    env.sql("ALTER TABLE outbox_event RENAME status TO unused");
    insert(&mut env, key..key + 1);
    worker.wait_for_refusal("fence");
    cut_over(&env, &["--for-good"]);
    assert_streams(&mut env, worker, key + 1);
}

#[apply(test)]
fn the_application_survives_a_marker_column_of_another_type() {
    let mut env = polled("SELECT", "text");
    cut_over(&env, FLAG);
    insert(&mut env, 0..1); // this session now has a plan for the old type
    env.sql("ALTER TABLE outbox_event RENAME published_at TO former");
    env.sql("ALTER TABLE outbox_event ADD published_at boolean");
    insert(&mut env, 1..2);
    let unmarked =
        "SELECT count(*) FROM outbox_event WHERE former IS NULL AND published_at IS NULL";
    assert_eq!(env.value::<i64>(unmarked), 1);
}

#[apply(test)]
#[before_release]
fn the_trigger_takes_no_transaction_id_and_only_a_cutover_upgrades_an_old_one() {
    let mut env = polled("SELECT", "text");
    cut_over(&env, &["--no-flag"]);
    insert(&mut env, 0..1);
    env.sql("BEGIN");
    insert(&mut env, 1..3);
    let is_own =
        "SELECT bool_and(xmin = pg_current_xact_id()::xid) FROM outbox_event WHERE order_id > 0";
    assert!(env.value::<bool>(is_own));
    env.sql("COMMIT");
    assert!(finding(&env, "run", "old_trigger").is_none());

    let function: String =
        env.value("SELECT tgfoid::regproc::text FROM pg_trigger WHERE tgname = '~outbox_tailer'");
    env.sql(&format!(
        "CREATE OR REPLACE FUNCTION {function}() RETURNS trigger LANGUAGE plpgsql
         AS $$ BEGIN NEW.published_at := '9000-01-01'; RETURN NEW; END $$"
    ));
    let worker = env.start_streaming();
    env.run_ok(&["init"]);
    assert_eq!(
        finding(&env, "run", "old_trigger").unwrap()["severity"],
        "note"
    );
    env.run_ok(&["cutover"]);
    assert!(finding(&env, "run", "old_trigger").is_none());
    assert_streams(&mut env, worker, 3);
}

#[apply(test)]
#[before_release]
fn cutover_replaces_a_trigger_that_takes_a_failed_attempt_for_a_delivery() {
    let mut env = polled("", "text");
    cut_over(&env, FLAG);
    assert!(finding(&env, "run", "old_trigger").is_none());
    let definition: String = env
        .value("SELECT pg_get_functiondef(tgfoid) FROM pg_trigger WHERE tgname = '~outbox_tailer'");
    env.sql(&definition.replace("-- only the flag", "--"));
    assert!(finding(&env, "run", "old_trigger").is_some());
    env.run_ok(&["cutover"]);
    assert!(finding(&env, "run", "old_trigger").is_none());
}

#[apply(test)]
#[before_release]
fn a_copy_of_the_table_is_cut_over_again() {
    let mut env = polled("SELECT", "text");
    cut_over(&env, FLAG);
    let worker = env.start_streaming();
    assert_streams(&mut env, worker, 0);
    env.sql(&format!(
        "BEGIN; CREATE TABLE copy (LIKE outbox_event INCLUDING ALL); INSERT INTO copy TABLE outbox_event;
         DROP TABLE outbox_event; ALTER TABLE copy RENAME TO outbox_event; COMMIT;
         ALTER PUBLICATION {} ADD TABLE outbox_event",
        env.publication
    ));
    insert(&mut env, 1..2);
    env.wait_slot_released();
    let recovered = env.run_ok(&["recover", "--wait", "100"]);
    assert!(
        recovered.stderr.contains("without the cutover trigger"),
        "{recovered:#?}"
    );
    assert!(finding(&env, "run", "fence_missing").is_some());

    let mut worker = env.start_streaming();
    insert(&mut env, 2..3);
    worker.wait_for_refusal("fence");
    env.wait_refusal_recorded();
    env.assert_usage_error(&["cutover"], &["the previous cutover used --flag status"]);
    cut_over(&env, &[FLAG, &["--drain"]].concat());
    assert_streams(&mut env, worker, 3);
    assert!(
        env.value::<bool>("SELECT bool_and(status = 'SENT') FROM outbox_event WHERE order_id > 1")
    );
}

#[apply(test)]
fn the_trigger_never_calls_a_planted_operator() {
    for (types, status, sent) in [
        ("SELECT", "varchar(20)", "SENT"),
        ("CREATE TYPE state AS ENUM ('NEW', 'SENT')", "state", "SENT"),
        (
            "CREATE EXTENSION citext; CREATE DOMAIN state AS citext",
            "state",
            "sent",
        ),
    ] {
        let mut env = polled(types, status);
        env.sql(
            "INSERT INTO outbox_event (order_id, status, published_at) VALUES (0, 'SENT', now())",
        );
        // A sequence counts the calls in transactions that are rolled back, too.
        env.sql("CREATE SEQUENCE calls");
        for kind in [status, "text", "timestamptz"] {
            env.sql(&format!(
                "CREATE FUNCTION same({kind}, {kind}) RETURNS boolean LANGUAGE sql AS 'SELECT nextval(''public.calls'') IS NULL';
                 CREATE OPERATOR = (LEFTARG = {kind}, RIGHTARG = {kind}, FUNCTION = same);
                 CREATE OPERATOR <> (LEFTARG = {kind}, RIGHTARG = {kind}, FUNCTION = same)"
            ));
        }
        cut_over(&env, &[FLAG, &["--dry-run"]].concat());
        cut_over(&env, FLAG);
        env.sql("SET search_path = public, pg_catalog");
        insert(&mut env, 1..2);
        // A poller marks a row that has bypassed the trigger.
        env.sql(&format!(
            "ALTER TABLE outbox_event DISABLE TRIGGER USER; INSERT INTO outbox_event (order_id) VALUES (2);
             ALTER TABLE outbox_event ENABLE TRIGGER USER; UPDATE outbox_event SET status = '{sent}'; RESET search_path"
        ));
        assert!(
            !env.value::<bool>("SELECT is_called FROM calls"),
            "{status}"
        );
        assert_eq!(
            env.value::<i64>("SELECT count(published_at) FROM outbox_event"),
            3,
            "{status}"
        );
    }
}

#[apply(test)]
fn a_second_slot_for_the_same_table_and_topic_is_refused() {
    let mut env = polled("SELECT", "text");
    cut_over(&env, &["--no-flag"]);
    insert(&mut env, 0..1);
    let first = format!("replication slot {} already streams", env.slot);
    env.slot += "_chart";
    env.publication += "_chart";
    env.write_config();
    env.assert_usage_error(&["init", "--from-now"], &[&first, "--accept second-slot"]);
    let advice = finding(&env, "init", "not_set_up").unwrap();
    assert!(
        fix_of(&advice).starts_with("to continue that stream"),
        "{advice:#}"
    );
    assert_eq!(
        finding(&env, "init", "second_slot").unwrap()["severity"],
        "warning"
    );

    let topic = env.topic.name.clone();
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}.other'\n"
    )));
    assert!(finding(&env, "init", "second_slot").is_none());
    env.configure(set().outbox(""));
    env.init_second_slot(&env.slot);
    assert_eq!(
        finding(&env, "run", "second_slot").unwrap()["severity"],
        "note"
    );
}
