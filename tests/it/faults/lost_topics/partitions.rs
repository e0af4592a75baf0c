//! Losses that the highest offset of a topic does not show, and losses of what commands have published.

use serde_json::json;

use super::{LOST, assert_rows_are_kept, status};
use crate::support::eventually;
use crate::support::findings::grant_for;
use crate::support::monitoring::wait_for_metric;
use crate::support::oracle::Message;
use crate::support::pruning::{calm, prune, prune_leaving_unproven, stored, watermark_passed};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::topics::{produce, recreate};
use crate::support::worker::CommandOutput;

/// A key whose partition is the longest, and a key in another partition.
const BUSY: i64 = 1;
const QUIET: i64 = 2;

pub(super) fn losing() -> TestEnv {
    let mut env = calm();
    env.exempt(EVENTS, "the topic loses records");
    env
}

/// Recreates the topic with those records that `keeps` accepts, as if the others had been truncated.
fn truncate(env: &mut TestEnv, keeps: impl Fn(&Message) -> bool) {
    let mut records = env.topic.read();
    records.retain(keeps);
    recreate(env, 6);
    produce(&env.topic, &records);
}

fn lose_quiet_partition(env: &mut TestEnv) {
    let used = env.topic.end_offsets().into_iter().filter(|end| *end > 0);
    assert_eq!(used.count(), 2, "the keys share a partition");
    truncate(env, |record| record.key() == BUSY.to_string());
}

fn insert_events(env: &mut TestEnv) {
    env.insert(BUSY, 20);
    env.insert(QUIET, 3);
}

/// Lets a worker prove all rows delivered.
fn stream(env: &mut TestEnv) {
    let mut worker = env.start_streaming();
    watermark_passed(env);
    worker.stop();
    env.wait_slot_released();
}

/// Drops the slot, and lets `recover` publish what it held.
fn recover(env: &mut TestEnv) -> CommandOutput {
    env.exempt(POSITIONS, "the slot is dropped");
    let slot = env.slot.clone();
    env.sql(&format!("SELECT pg_drop_replication_slot('{slot}')"));
    env.run_ok(&["recover"])
}

#[apply(test)]
#[before_release]
fn a_restarted_worker_notices_a_short_partition_that_it_then_refills() {
    let mut env = losing();
    env.init();
    insert_events(&mut env);
    stream(&mut env);
    lose_quiet_partition(&mut env);
    assert_rows_are_kept(&mut env);
    env.insert(QUIET, 30);
    let mut worker = env.start_streaming();
    worker.wait_for_log(LOST);
    watermark_passed(&mut env);
    assert_rows_are_kept(&mut env);
    worker.stop();
}

#[apply(test)]
fn an_idle_worker_stores_its_last_offsets_and_notices_a_short_partition() {
    let mut env = losing();
    env.init();
    let mut worker = env.start_streaming();
    insert_events(&mut env);
    watermark_passed(&mut env);
    env.insert(QUIET, 1);
    let ends = "SELECT string_agg(end_offset::text, ' ' ORDER BY end_offset) FROM outbox_tailer.topic_offset";
    eventually("each partition has its end stored", || {
        (env.value::<String>(ends) == "4 20").then_some(())
    });
    worker.signal("STOP");
    truncate(&mut env, |record| {
        record.key() == BUSY.to_string() || record.offset < 3
    });
    worker.signal("CONT");
    worker.wait_for_log(LOST);
    worker.stop();
}

#[apply(test)]
fn offsets_are_stored_when_the_session_ends() {
    let mut env = losing();
    env.configure(set().worker(""));
    env.init();
    let mut worker = env.start_and_deliver(3);
    env.insert(BUSY, 2);
    env.wait_confirmed();
    worker.stop();
    let ends = "SELECT end_offset::text FROM outbox_tailer.topic_offset";
    assert_eq!(env.texts::<Vec<String>>(ends), ["5"]);
}

#[apply(test)]
fn a_command_notices_the_loss_before_it_refills_the_partition() {
    let mut env = losing();
    env.init();
    insert_events(&mut env);
    stream(&mut env);
    lose_quiet_partition(&mut env);
    env.insert(QUIET, 30);
    let recovered = recover(&mut env);
    assert!(recovered.stderr.contains(LOST), "{recovered:#?}");
    stream(&mut env);
    assert_rows_are_kept(&mut env);
}

#[apply(test)]
fn recover_does_not_report_the_pruned_events_of_an_accepted_loss() {
    let mut env = losing();
    env.init();
    env.insert(BUSY, 5);
    stream(&mut env);
    prune(&env, &[]);
    recreate(&mut env, 6);
    env.run_ok(&["init", "--accept-lost-topic", &env.topic.name]);
    env.sql("INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1, 6, 'E', '{}')");
    let recovered = recover(&mut env);
    assert!(
        recovered.stdout.contains("published 1 event") && !recovered.stdout.contains("missing:"),
        "{recovered:#?}"
    );
}

#[apply(test)]
fn the_loss_of_what_init_has_published_keeps_the_rows() {
    let mut env = losing();
    env.configure(set().kafka("delivery = 'exactly_once'"));
    insert_events(&mut env);
    env.run_ok(&["init", "--publish-existing", "--wait", "100"]);
    stream(&mut env);
    recreate(&mut env, 6);
    assert_rows_are_kept(&mut env);
}

#[apply(test)]
fn the_loss_of_what_recover_has_published_keeps_the_rows() {
    let mut env = losing();
    env.init();
    insert_events(&mut env);
    recover(&mut env);
    stream(&mut env);
    lose_quiet_partition(&mut env);
    assert_rows_are_kept(&mut env);
}

#[apply(test)]
fn a_backfill_with_a_role_of_its_own_stores_its_offsets_and_the_worker_watches_them() {
    let mut env = losing();
    insert_events(&mut env);
    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    let mut worker = env.start_streaming();
    let role = format!("backfill_{}", env.database);
    env.sql(&format!("CREATE ROLE {role} LOGIN"));
    env.log_in_as(&role);
    grant_for(&env, "backfill");
    env.run_ok(&["backfill", "--not-streamed"]);
    env.log_in_as("postgres");
    watermark_passed(&mut env);
    lose_quiet_partition(&mut env);
    assert_rows_are_kept(&mut env);
    wait_for_metric(&mut worker, "lost_topics", |lost| lost == 1.0);

    let name = env.topic.name.clone();
    env.run_ok(&["init", "--accept-lost-topic", &name]);
    wait_for_metric(&mut worker, "lost_topics", |lost| lost == 0.0);
    assert_eq!(status(&env)["lost_topics"], json!([]));
    // A pass has listed the lost events before the loss was accepted.
    prune_leaving_unproven(&env, &[]);
    env.run_ok(&["unverified", "--release", "--reason", "test"]);
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty());
    worker.stop();
}
