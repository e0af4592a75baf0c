//! `verify` names the events of real losses by id, and nothing is missing after `repair`. Failovers, added partitions and NULL
//! keys raise no false alarm.
//!
//! Release f51eefd loses events silently in four ways. The tests that use it let it do so, and then run the current build.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use outbox_tailer::core::router::partition;
use serde_json::json;

use super::{QUICK, edited_env};
use crate::support::copied_slots::after_a_lossy_failover;
use crate::support::eventually;
use crate::support::kafka_proxy::{Action, END_TXN, NOT_LEADER_OR_FOLLOWER};
use crate::support::proxied::{Flag, WITNESS, behind_proxy};
use crate::support::released::{self, missing as no_release};
use crate::support::reused_ids::{self, Failure, IDENTITY, KEPT};
use crate::support::settings::set;
use crate::support::test_env::TestEnv;
use crate::support::topics::{delete, delete_records, recreate};
use crate::support::verification::{named, sorted, verify};
use crate::support::worker::with_program;

const WAIT: &[&str] = &["--wait", "120", "--limit", "100"];

fn with_lossy_release(scenario: impl FnOnce() -> TestEnv) -> TestEnv {
    with_program(released::program("f51eefd").unwrap(), scenario)
}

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

/// Starts the current build's worker with a direct connection to Kafka, and then checks as [`assert_found_and_repaired`] does.
#[track_caller]
fn upgrade_and_repair(mut env: TestEnv, verdict: &str, condition: &str, repair: &[&str]) {
    env.brokers = env.kafka.brokers();
    env.configure(set().worker(QUICK));
    let mut worker = env.start_streaming();
    assert_found_and_repaired(&mut env, verdict, condition, repair);
    worker.stop();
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

/// The broker of a recreated topic does not know the producer, so it accepts a batch that has overtaken a rejected one.
#[apply(test)]
#[before_release]
#[unless(no_release)]
fn an_event_that_was_acknowledged_implicitly_is_missing() {
    let env = with_lossy_release(|| {
        let (mut env, proxy) = behind_proxy(edited_env(), false);
        let mut worker = env.start_and_deliver(1);
        recreate(&mut env, 6);
        let held = Flag::default();
        let rule = (env.topic.name.clone(), held.clone(), proxy.clone());
        proxy.set_rule(move |request| {
            let (topic, held, proxy) = &rule;
            if request.batch_for(topic).is_none() || !held.raise() {
                return Action::Forward;
            }
            eventually("a second batch follows", || {
                (proxy.overlaps() > 0).then_some(())
            });
            Action::Reject(NOT_LEADER_OR_FOLLOWER)
        });
        env.insert(1, 1);
        held.wait("the first batch reaches the proxy");
        env.insert(1, 3);
        env.wait_confirmed();
        worker.stop();
        env
    });
    // Revision 1 was deleted with the topic, and revision 2 never arrived.
    upgrade_and_repair(env, "missing -", "revision <= 2", &[]);
}

/// The late request commits the next transaction, which has its witness record but not yet its event.
#[apply(test)]
#[before_release]
#[unless(no_release)]
fn an_event_that_a_late_end_txn_cut_off_is_missing() {
    let env = with_lossy_release(|| {
        let (mut env, proxy) = behind_proxy(edited_env(), true);
        let mut worker = env.start_and_deliver(1);
        let flags = <[Flag; 4]>::default();
        let [orphaned, is_third, _, delivered] = flags.clone();
        let has_witness = AtomicBool::new(false);
        let topic = env.topic.name.clone();
        proxy.set_rule(move |request| {
            let [orphaned, is_third, release, delivered] = flags.clone();
            if request.api_key == END_TXN {
                has_witness.store(false, SeqCst);
                if orphaned.raise() {
                    return Action::Orphan {
                        until: Box::new(move || release.wait("the witness record is appended")),
                        then: Box::new(move || _ = delivered.raise()),
                    };
                }
            } else if request.batch_for(WITNESS).is_some() {
                has_witness.store(true, SeqCst);
            } else if request.batch_for(&topic).is_some()
                && is_third.is_raised()
                && !delivered.is_raised()
            {
                if !has_witness.load(SeqCst) {
                    return Action::Reject(NOT_LEADER_OR_FOLLOWER);
                }
                release.raise();
                delivered.wait("the late EndTxn arrives");
            }
            Action::Forward
        });
        env.insert(1, 1);
        orphaned.wait("an EndTxn is delayed");
        env.wait_confirmed();
        is_third.raise();
        env.insert(1, 1);
        delivered.wait("the late EndTxn arrives");
        // The worker would start a new session by itself, but only after two minutes.
        worker.kill();
        let mut worker = env.start_streaming();
        env.insert(1, 1);
        env.wait_confirmed();
        worker.stop();
        env
    });
    upgrade_and_repair(env, "missing -", "revision = 3", &[]);
}

#[apply(test)]
#[before_release]
#[unless(no_release)]
fn the_commits_that_a_copied_slot_skipped_are_missing() {
    let env = with_lossy_release(|| {
        let mut env = after_a_lossy_failover("16", "", false);
        let mut worker = env.start_streaming();
        let decoded = ids(&mut env, "order_id = 4");
        env.topic.wait_for(&decoded);
        worker.stop();
        env
    });
    // Key 3 was written just after the promotion, which might be before or after the consistent point.
    let has_third = env.topic.read().iter().any(|record| record.key() == "3");
    let skipped = if has_third {
        "order_id = 2"
    } else {
        "order_id IN (2, 3)"
    };
    upgrade_and_repair(env, "missing -", skipped, &[]);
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
#[unless(no_release)]
fn the_events_with_reused_ids_that_recover_skipped_are_different() {
    let env = with_lossy_release(|| {
        let mut env = reused_ids::environment(IDENTITY, "", "at_least_once");
        reused_ids::fail_over(&mut env, Failure::Promotion, 20);
        reuse_ids(&mut env);
        env.run_ok(&["recover", "--wait", "100"]);
        env
    });
    let reused = format!("event_id > {KEPT}");
    upgrade_and_repair(env, "different value", &reused, &["--different"]);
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
