//! `recover` and `repair` publish a blank payload only on request, if its table is known to be updated.

use std::sync::Arc;

use crate::support::eventually;
use crate::support::failovers::crash;
use crate::support::oracle::Message;
use crate::support::pruning::{calm, watermark_passed};
use crate::support::recovery::{declines, drop_slot, recovers, set_up};
use crate::support::servers::Postgres;
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, OUTBOX, POSITIONS, TestEnv};
use crate::support::verification::{miss_event, named, verify};
use crate::support::worker;

const RECOVER: [&str; 3] = ["recover", "--wait", "100"];

/// Delivers one event of key 1.
fn deliver(env: &mut TestEnv) {
    let mut worker = env.start_streaming();
    env.insert(1, 1);
    watermark_passed(env);
    worker.stop();
}

fn with_one_event() -> TestEnv {
    let mut env = calm();
    env.exempt(EVENTS, "the test loses events");
    env.exempt(POSITIONS, "the test replaces or advances the slot");
    env.init();
    deliver(&mut env);
    env
}

fn blank(env: &mut TestEnv, key: i64) {
    env.sql_counted(&format!(
        "UPDATE outbox_event SET payload = '{{}}' WHERE order_id = {key}"
    ));
}

fn insert_blank(env: &mut TestEnv, key: i64) {
    env.sql(&format!(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES ({key}, 1, 'T', '{{}}')"
    ));
}

/// Loses the slot, and writes the keys 2 and 3, of which a job blanks the first.
fn blank_in_gap(env: &mut TestEnv) {
    drop_slot(env);
    env.insert(2, 1);
    env.insert(3, 1);
    blank(env, 2);
}

/// Returns the sorted keys in the topic, with `{}` after those of blank records.
fn published(env: &TestEnv) -> String {
    let describe = |record: &Message| match &*record.value() {
        "{}" => record.key() + "{}",
        _ => record.key(),
    };
    let mut records = Vec::from_iter(env.topic.read().iter().map(describe));
    records.sort();
    records.join(" ")
}

#[apply(test)]
fn recover_asks_before_it_publishes_a_blanked_payload() {
    for (option, expected) in [("--omit-unproven", "1 3"), ("--repeat-unproven", "1 2{} 3")] {
        let mut env = with_one_event();
        blank_in_gap(&mut env);
        env.assert_usage_error(&RECOVER, &["1 missing event has a blank payload", option]);
        assert_eq!(published(&env), "1");

        env.run_ok(&[&RECOVER[..], &[option]].concat());
        assert_eq!(published(&env), expected);
        let listed: i64 = env.value("SELECT count(*) FROM outbox_tailer.not_streamed");
        assert_eq!(listed, i64::from(option == "--omit-unproven"));

        // `status` advises this command for an omitted event.
        let mut worker = env.start_streaming();
        let notes = env.run_ok(&["backfill", "--not-streamed"]).stderr;
        assert_eq!(notes.contains("blank payload"), listed == 1, "{notes}");
        assert_eq!(published(&env), expected);
        if listed == 1 {
            let id: String = env.value("SELECT event_id FROM outbox_tailer.not_streamed");
            env.run_ok(&["backfill", "--not-streamed", "--id", &id]);
            assert_eq!(published(&env), "1 2{} 3");
        }
        worker.stop();
    }
}

#[apply(test)]
fn a_worker_leaves_a_blanked_payload_to_the_operator_even_after_a_crash() {
    let mut env = set_up(Arc::new(Postgres::start(&[])), OUTBOX, "");
    deliver(&mut env);
    blank_in_gap(&mut env);
    declines(&mut env, "blank payload").stop();
    crash(&mut env);
    declines(&mut env, "blank payload").stop();
}

#[apply(test)]
fn after_a_crash_only_a_streamed_update_makes_a_blank_payload_doubtful() {
    let mut env = set_up(Arc::new(Postgres::start(&[])), OUTBOX, "");
    deliver(&mut env);
    drop_slot(&mut env);
    insert_blank(&mut env, 2);
    crash(&mut env);
    let mut worker = env.start();
    assert_eq!(recovers(&mut worker), 1);

    blank(&mut env, 1);
    watermark_passed(&mut env);
    worker.stop();
    drop_slot(&mut env);
    insert_blank(&mut env, 3);
    crash(&mut env);
    declines(&mut env, "blank payload").stop();
    assert_eq!(published(&env), "1 2{}");
}

#[apply(test)]
#[before_release]
fn a_blank_payload_is_an_event_if_it_becomes_a_tombstone() {
    let mut env = with_one_event();
    let topic = &env.topic.name;
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}'\nempty_payload = 'tombstone'"
    )));
    blank_in_gap(&mut env);
    env.run_ok(&RECOVER);
    assert_eq!(env.topic.count(), 3);
}

#[apply(test)]
fn a_row_that_is_blanked_during_a_recovery_is_not_published_again() {
    let mut env = with_one_event();
    drop_slot(&mut env);
    env.insert(2, 1);
    // The new slot waits for this transaction.
    let mut job = env.connect();
    job.batch_execute("BEGIN; UPDATE outbox_event SET payload = '{}' WHERE order_id = 1")
        .unwrap();
    let recovery = worker::spawn(&env.config, &RECOVER);
    eventually("the recovery creates its slot", || {
        let sql = "SELECT EXISTS (SELECT FROM pg_replication_slots WHERE temporary)";
        env.value::<bool>(sql).then_some(())
    });
    job.batch_execute("COMMIT").unwrap();
    drop(job);
    let output = worker::finish(recovery);
    assert!(output.stderr.contains("pause the job"), "{output:#?}");

    env.run_ok(&RECOVER);
    assert_eq!(published(&env), "1 2");
}

#[apply(test)]
fn repair_publishes_the_other_events_and_names_backfill_for_a_blanked_one() {
    let mut env = with_one_event();
    env.insert(2, 1);
    let blanked = miss_event(&mut env);
    blank(&mut env, -1);
    let mut worker = env.start_streaming();

    let output = env.run(&["repair"]);
    assert_eq!(output.code, Some(3), "{output:#?}");
    let left_out = format!("blank payload, left out: event {blanked}");
    assert!(output.stdout.contains(&left_out), "{output:#?}");
    assert!(output.stderr.contains("backfill --id"), "{output:#?}");
    assert_eq!(published(&env), "1 2");
    let missing = format!("missing - {blanked}");
    assert_eq!(named(&verify(&env, &[], 3)), [missing]);

    env.run_ok(&["backfill", "--id", &blanked]);
    assert_eq!(published(&env), "-1{} 1 2");
    worker.stop();
}
