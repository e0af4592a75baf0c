//! `recover` treats an event that cannot be published as the worker does.

use std::collections::HashSet;

use serde_json::Value;

use super::recovers;
use crate::support::cost::measured;
use crate::support::kafka_proxy::{Action, KafkaProxy};
use crate::support::oracle::{self, Topic};
use crate::support::recovery::{drop_slot, stored};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::unpublishable::{configure_on_poison, small_limit};
use crate::support::{eventually, worker};

mod withheld;

const LZ4: &str = "'compression.type' = 'lz4'";
const EXACTLY_ONCE: &str = "delivery = 'exactly_once'";
const MESSAGE_TOO_LARGE: i16 = 10;
const INVALID_RECORD: i16 = 87;

/// Returns an outbox without a slot, and the ids of its oversized events: two of key 2 and one of key 4. Keys 1 to 5 have two
/// small events before those, and two after them.
fn environment(on_poison: &str, properties: &str, kafka: &str) -> (TestEnv, Vec<String>) {
    let mut env = small_limit(properties);
    kafka.clone_into(&mut env.settings.kafka);
    configure_on_poison(&mut env, on_poison);
    env.exempt(EVENTS, "some are never published");
    env.exempt(
        POSITIONS,
        "recover creates a slot, and then writes the position",
    );
    env.init();
    drop_slot(&mut env);
    (1..=5).for_each(|key| env.insert(key, 2));
    let large = [(2, 3), (2, 4), (4, 3)].map(|(key, revision)| {
        env.value(&format!(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload)
             SELECT {key}, {revision}, 'OrderPaid', to_jsonb(string_agg(md5(random()::text), ''))
             FROM generate_series(1, 6250) RETURNING event_id::text"
        ))
    });
    (1..=5).for_each(|key| env.insert(key, 2));
    (env, large.into())
}

fn report(env: &TestEnv) -> [u64; 4] {
    let output = recovers(env, &["--json"]);
    let report: Value = serde_json::from_str(output.stdout.lines().last().unwrap()).unwrap();
    ["published", "unpublishable", "parked", "dead_letters"]
        .map(|key| report[key].as_u64().unwrap_or(0))
}

/// Checks that the topic has every row in order, except for the absent ones. Returns the number of duplicates.
fn check_topic(env: &mut TestEnv, absent: &[String]) -> usize {
    let mut committed = stored(env);
    committed.events.retain(|event| !absent.contains(&event.id));
    oracle::check(&committed, &env.topic.wait_for(committed.ids())).duplicates
}

fn quarantined_ids(env: &mut TestEnv) -> Vec<String> {
    env.value("SELECT ARRAY(SELECT event_id FROM outbox_tailer.set_aside ORDER BY id)")
}

fn check_dead_letters(properties: &str, kafka: &str) {
    let (mut env, large) = environment("dead_letter", properties, kafka);
    assert_eq!(report(&env), [20, 0, 0, 3]);
    let duplicates = check_topic(&mut env, &large);
    assert!(duplicates == 0 || kafka != EXACTLY_ONCE);
    let letters = Topic::at(&env.brokers, &format!("{}.dead", env.topic.name), 1).wait_for_count(3);
    assert_eq!(
        letters.iter().map(oracle::Message::id).collect::<Vec<_>>(),
        large
    );
    assert_eq!(quarantined_ids(&mut env), large);
    drop_slot(&mut env);
    assert_eq!(report(&env), [0; 4]);
}

#[apply(test)]
fn oversized_events_become_dead_letters() {
    check_dead_letters("", "");
}

#[apply(test)]
#[before_release]
fn events_that_only_the_broker_rejects_become_dead_letters_exactly_once() {
    check_dead_letters(LZ4, EXACTLY_ONCE);
}

#[apply(test)]
fn events_that_only_the_broker_rejects_are_parked_with_their_keys() {
    let (mut env, _) = environment("park_key", LZ4, "");
    assert_eq!(report(&env), [16, 2, 5, 0]);
    let waiting: Vec<String> = env.value(
        "SELECT ARRAY(SELECT event_id::text FROM outbox_event WHERE order_id IN (2, 4) AND revision > 2 ORDER BY order_id, revision)",
    );
    assert_eq!(quarantined_ids(&mut env), waiting);
    check_topic(&mut env, &waiting);
}

#[apply(test)]
#[before_release]
fn large_rows_are_parked_in_bounded_memory() {
    let (mut env, _) = environment("park_key", "", "");
    env.configure(set().worker("window_bytes = 4000000\nset_aside_max_bytes = 500000000"));
    env.sql(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         SELECT 6, n, 'Large', to_jsonb(repeat('x', 1000000)) FROM generate_series(1, 150) n",
    );
    let (peak, _) = measured(&env, &["recover", "--wait", "100"]);
    assert!(peak < 96 << 20, "{} MiB", peak >> 20);
    let copies = format!(
        "SELECT count(*) FROM outbox_tailer.set_aside WHERE slot = '{}' AND length(message) > 1000000",
        env.slot
    );
    assert_eq!(env.value::<i64>(&copies), 150);
}

/// Starts `recover` with a window of two events, and holds it at the new slot: an open transaction
/// delays its creation. Calls `meanwhile` once the seven parked events are staged.
fn hold_recovery(
    env: &mut TestEnv,
    meanwhile: impl FnOnce(&mut TestEnv, &mut std::process::Child),
) -> std::process::Output {
    env.configure(set().worker("window_events = 2"));
    let mut other = env.connect();
    let mut open = other.transaction().unwrap();
    open.batch_execute("SELECT pg_current_xact_id()").unwrap();
    let mut recover = worker::spawn(&env.config, &["recover", "--wait", "100"]);
    eventually("events are staged", || {
        (quarantined_ids(env).len() == 7).then_some(())
    });
    meanwhile(env, &mut recover);
    open.rollback().unwrap();
    recover.wait_with_output().unwrap()
}

#[apply(test)]
#[before_release]
fn what_a_killed_recovery_has_staged_is_invisible_and_parked_once() {
    let (mut env, _) = environment("park_key", "", "");
    hold_recovery(&mut env, |env, recover| {
        assert_eq!(
            env.run_ok(&["parked"]).stdout,
            "no events are parked or dead-lettered\n"
        );
        recover.kill().unwrap();
    });
    assert_eq!(report(&env)[1..], [2, 5, 0]);
    let waiting: Vec<String> = env.value(
        "SELECT ARRAY(SELECT event_id::text FROM outbox_event WHERE order_id IN (2, 4) AND revision > 2 ORDER BY order_id, revision)",
    );
    assert_eq!(quarantined_ids(&mut env), waiting);
    env.topic.set("max.message.bytes", "1000000");
    let mut worker = env.start_streaming();
    eventually("the retry succeeds", || {
        (env.run(&["parked", "--retry"]).code == Some(0)).then_some(())
    });
    worker.stop();
    check_topic(&mut env, &[]);
}

#[apply(test)]
fn a_recovery_whose_staged_events_were_deleted_fails() {
    let (mut env, _) = environment("park_key", "", "");
    let output = hold_recovery(&mut env, |env, _| {
        env.sql("DELETE FROM outbox_tailer.set_aside");
    });
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && stderr.contains("were deleted"),
        "{stderr}"
    );
    assert_eq!(report(&env), [0, 2, 5, 0]);
}

#[apply(test)]
fn a_worker_discards_what_a_recovery_has_staged_unless_a_command_is_running() {
    let (mut env, _) = environment("park_key", "", "");
    report(&env);
    env.sql("UPDATE outbox_tailer.set_aside SET slot = NULL, staged_for = slot, staged_recovery = now()");
    for (function, rows) in [("pg_advisory_lock", 7), ("pg_advisory_unlock", 0)] {
        env.sql(&format!(
            "SELECT {function}(hashtextextended('outbox-tailer init', 0))"
        ));
        env.start_streaming().stop();
        assert_eq!(quarantined_ids(&mut env).len(), rows);
    }
}

#[apply(test)]
fn repeated_dead_letters_are_not_reported_as_out_of_order() {
    let (mut env, _) = environment("dead_letter", "", "");
    report(&env);
    // A killed run leaves the same state: everything is published, and nothing is recorded.
    env.sql("DELETE FROM outbox_tailer.set_aside");
    drop_slot(&mut env);
    let output = recovers(&env, &[]);
    assert!(
        output.stdout.contains("published 3 dead letters")
            && !output.stdout.contains("out of order"),
        "{output:#?}"
    );
}

#[apply(test)]
#[before_release]
fn backfill_does_not_apply_on_poison_and_names_the_event_that_the_broker_rejects() {
    let (mut env, large) = environment("park_key", LZ4, EXACTLY_ONCE);
    report(&env);
    env.sql("DELETE FROM outbox_tailer.set_aside");
    let mut worker = env.start_streaming();
    let output = env.run_retrying_timeouts(&["backfill", "--key", "4"]);
    worker.stop();
    assert!(
        output.code == Some(3) && output.stderr.contains(&large[2]),
        "{output:#?}"
    );
    // A Kafka transaction that `backfill` has left open would outlast this wait.
    drop_slot(&mut env);
    let output = env.run_retrying_timeouts(&["recover", "--wait", "15"]);
    assert_eq!(output.code, Some(0), "{output:#?}");
}

#[apply(test)]
#[before_release]
fn the_limit_on_parked_events_holds() {
    let (mut env, _) = environment("park_key", "", "");
    env.configure(set().worker("set_aside_max_events = 5"));
    let output = env.run_retrying_timeouts(&["recover", "--wait", "100"]);
    assert!(
        output.code == Some(3) && output.stderr.contains("worker.set_aside_max_events is 5"),
        "{output:#?}"
    );
    assert!(quarantined_ids(&mut env).is_empty());
}

#[apply(test)]
fn one_run_reports_all_unpublishable_events() {
    let (mut env, large) = environment("stop", "", "");
    let output = env.run_retrying_timeouts(&["recover", "--wait", "100"]);
    assert!(
        output.code == Some(3) && output.stderr.contains("3 events cannot be published"),
        "{output:#?}"
    );
    assert_eq!(env.topic.count(), 6, "nothing follows the first of them");
    let skips: Vec<&str> = output
        .stderr
        .rsplit_once(", add ")
        .unwrap()
        .1
        .split_whitespace()
        .collect();
    assert_eq!(
        skips
            .iter()
            .skip(1)
            .step_by(2)
            .map(|id| (*id).to_owned())
            .collect::<HashSet<_>>(),
        large.iter().cloned().collect()
    );
    recovers(&env, &skips);
    assert_eq!(check_topic(&mut env, &large), 0);
}

/// Recovers through a proxy that rejects every batch of more than `records` records as a whole.
fn check_rejected_batches(code: i16, records: i32, events: i64) {
    let mut env = TestEnv::new();
    env.exempt(
        POSITIONS,
        "recover creates a slot, and then writes the position",
    );
    let proxy = KafkaProxy::start(&env.brokers);
    env.brokers = proxy.brokers();
    env.configure(set().properties("'linger.ms' = 1000")); // large batches form on a busy machine too
    env.init();
    drop_slot(&mut env);
    env.insert(1, events);
    let topic = env.topic.name.clone();
    proxy.set_rule(move |request| match request.batch_for(&topic) {
        Some(batch) if batch.records > records => Action::Reject(code),
        _ => Action::Forward,
    });
    let output = recovers(&env, &["--log", "info"]);
    assert!(
        output.stderr.contains("resending with a new producer"),
        "{output:#?}"
    );
    check_topic(&mut env, &[]);
}

#[apply(test)]
#[before_release]
fn batches_shrink_to_a_limit_that_cannot_be_read() {
    check_rejected_batches(MESSAGE_TOO_LARGE, 50, 300);
}

#[apply(test)]
#[before_release]
fn an_invalid_batch_is_resent_one_by_one() {
    check_rejected_batches(INVALID_RECORD, 1, 30);
}
