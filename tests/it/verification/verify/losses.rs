//! `verify` names the events of real losses by id, and nothing is missing after `repair`. Failovers, added partitions and NULL
//! keys raise no false alarm.

use outbox_tailer::core::record::partition;
use serde_json::json;

use super::{QUICK, edited_env};
use crate::support::copied_slots::after_a_lossy_failover;
use crate::support::reused_ids::{self, Failure, IDENTITY, KEPT};
use crate::support::settings::set;
use crate::support::test_env::TestEnv;
use crate::support::topics::{delete, delete_records, recreate};
use crate::support::verification::{miss_pending_events, named, sorted, verify};

const WAIT: &[&str] = &["--wait", "120", "--limit", "100"];

fn ids(env: &mut TestEnv, condition: &str) -> Vec<String> {
    let sql = format!("SELECT event_id::text FROM outbox_event WHERE {condition}");
    let rows = env.client.query(&sql, &[]).unwrap();
    rows.iter().map(|row| row.get(0)).collect()
}

/// Asserts that `verify` names exactly the rows that match `condition`, each with this verdict and reason.
#[track_caller]
fn assert_named(env: &mut TestEnv, code: i32, verdict: &str, condition: &str) {
    let expected = sorted(
        ids(env, condition)
            .iter()
            .map(|id| format!("{verdict} {id}")),
    );
    assert!(!expected.is_empty());
    assert_eq!(named(&verify(env, WAIT, code)), expected);
}

/// Asserts that `verify` names the rows that match `condition`, and that `repair` publishes exactly those. A worker must be running.
#[track_caller]
fn assert_found_and_repaired(env: &mut TestEnv, verdict: &str, condition: &str, repair: &[&str]) {
    assert_named(env, 3, verdict, condition);
    env.run_ok(&[&["repair", "--wait", "120"], repair].concat());
    let rows: i64 = env.value("SELECT count(*) FROM outbox_event");
    assert_eq!(verify(env, WAIT, 0)["verdicts"]["present"], rows);
    let records = env.topic.read().into_iter();
    let repaired = records.filter(|record| record.header("backfill").is_some());
    assert_eq!(
        sorted(repaired.map(|record| record.id())),
        sorted(ids(env, condition))
    );
}

#[apply(test)]
fn the_events_of_a_recreated_topic_are_missing() {
    let mut env = edited_env();
    env.init();
    let mut worker = env.start_and_deliver(3);
    delete(&env.topic);
    assert_named(&mut env, 3, "missing -", "true");
    recreate(&mut env, 6);
    // The partition gets more records than it has lost, so its offsets reveal nothing.
    env.insert(1, 4);
    assert_found_and_repaired(&mut env, "missing -", "revision <= 3", &[]);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn an_event_that_never_reached_a_recreated_topic_is_missing() {
    let mut env = edited_env();
    env.init();
    env.start_and_deliver(1).stop();
    recreate(&mut env, 6);
    env.insert(1, 1);
    miss_pending_events(&mut env);
    env.insert(1, 3);
    let mut worker = env.start_streaming();
    // Revision 1 was deleted with the topic, and revision 2 never arrived.
    assert_found_and_repaired(&mut env, "missing -", "revision <= 2", &[]);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn an_event_between_two_kafka_transactions_is_missing() {
    let mut env = edited_env();
    env.configure(set().kafka("delivery = 'exactly_once'"));
    env.init();
    env.start_and_deliver(2).stop();
    env.insert(1, 1);
    miss_pending_events(&mut env);
    env.insert(1, 1);
    let mut worker = env.start_streaming();
    assert_found_and_repaired(&mut env, "missing -", "revision = 3", &[]);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn the_commits_that_a_copied_slot_skipped_are_missing() {
    let mut env = after_a_lossy_failover("16", "", false);
    // The position moves on as if a worker had not noticed the skipped commits.
    env.sql("UPDATE outbox_tailer.position SET timeline = 2");
    miss_pending_events(&mut env);
    env.insert(5, 10);
    env.configure(set().worker(QUICK));
    let mut worker = env.start_streaming();
    assert_found_and_repaired(&mut env, "missing -", "order_id IN (2, 3, 4)", &[]);
    worker.stop();
}

/// Inserts ten events with the key, ids and revisions of events that a failover has lost, but with other payloads.
fn reuse_ids(env: &mut TestEnv) {
    env.sql(
        "INSERT INTO outbox_event OVERRIDING SYSTEM VALUE
         SELECT last_id + n, 1, last_revision + n, 'OrderPaid', '\"new\"' FROM generate_series(1, 10) n,
           (SELECT max(event_id), max(revision) FROM outbox_event) last (last_id, last_revision)",
    );
}

#[apply(test)]
#[before_release]
fn missed_events_with_reused_ids_are_different() {
    let mut env = reused_ids::environment(IDENTITY, "", "at_least_once");
    reused_ids::fail_over(&mut env, Failure::Promotion, 20);
    env.configure(set().worker(QUICK));
    env.run_ok(&["recover", "--wait", "100"]);
    reuse_ids(&mut env);
    miss_pending_events(&mut env);
    let mut worker = env.start_streaming();
    let reused = format!("event_id > {KEPT}");
    assert_found_and_repaired(&mut env, "different value", &reused, &["--different"]);
    worker.stop();
}

/// The topic has records that the promoted standby has no rows for, and some of their ids are used again.
#[apply(test)]
#[before_release]
fn a_failover_raises_no_false_alarm_and_hides_no_loss() {
    let mut env = reused_ids::environment(IDENTITY, "", "at_least_once");
    reused_ids::fail_over(&mut env, Failure::Promotion, 20);
    env.configure(set().worker(QUICK));
    reuse_ids(&mut env);
    assert_named(&mut env, 6, "pending -", &format!("event_id > {KEPT}"));
    env.run_ok(&["recover", "--wait", "100"]);
    let mut worker = env.start_streaming();
    let report = verify(&env, WAIT, 0);
    assert_eq!(report["verdicts"]["present"], KEPT + 10);
    assert_eq!(report["duplicates"], 0);
    delete_records(&env, 0);
    assert_found_and_repaired(&mut env, "missing -", "true", &[]);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn added_partitions_move_keys_without_a_false_alarm() {
    let is_moved = |key: &i64| {
        let key = key.to_string();
        partition(key.as_bytes(), 6) != partition(key.as_bytes(), 9)
    };
    let moved = (1..).find(is_moved).unwrap();
    let unmoved = (1..).find(|key| !is_moved(key)).unwrap();
    let insert = |env: &mut TestEnv| [moved, unmoved].map(|key| env.insert(key, 2));
    let mut env = edited_env();
    env.init();
    let mut worker = env.start_streaming();
    env.topic.grow(9);
    insert(&mut env);
    // The worker keeps using six partitions until an operator accepts the new count.
    assert_eq!(verify(&env, WAIT, 0)["verdicts"]["present"], 4);
    worker.stop();
    env.wait_slot_released();

    env.run_ok(&["init", "--accept-kafka"]);
    let mut worker = env.start_streaming();
    insert(&mut env);
    let earlier = format!("order_id = {moved} AND revision <= 2");
    assert_named(&mut env, 6, "cannot_tell partition_count_changed", &earlier);
    delete_records(&env, 0);
    assert_found_and_repaired(&mut env, "missing -", "true", &[]);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn events_without_a_key_are_found_in_any_partition_and_repaired() {
    let mut env = edited_env();
    env.sql("ALTER TABLE outbox_event ALTER order_id DROP NOT NULL");
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{}'\nnull_key = 'spread'\n",
        env.topic.name
    )));
    env.init();
    let mut worker = env.start_streaming();
    // Their revisions descend, which would be out of order within a key.
    let insert = |env: &mut TestEnv, event_type: &str| {
        env.sql(&format!(
            "INSERT INTO outbox_event (revision, event_type, payload) SELECT n, '{event_type}', '0' FROM generate_series(20, 1, -1) n"
        ));
    };
    insert(&mut env, "Lost");
    env.topic.wait_for_count(20);
    delete_records(&env, 0);
    insert(&mut env, "Kept");
    env.topic.wait_for_count(20);
    worker.stop();
    env.wait_slot_released();
    // Most of the kept events would go to another partition now.
    env.topic.grow(7);
    env.run_ok(&["init", "--accept-kafka"]);

    let mut worker = env.start_streaming();
    assert_eq!(
        verify(&env, WAIT, 3)["events"][0].get("key"),
        Some(&json!(null))
    );
    let text = env.run_retrying_timeouts(&["verify", "--wait", "120"]);
    assert!(text.stdout.contains(", key NULL\n"), "{text:#?}");
    assert_found_and_repaired(&mut env, "missing -", "event_type = 'Lost'", &[]);
    worker.stop();
}
