//! In the new slot's snapshot, `recover` skips most rows, but none whose event is missing.

use super::rewrites::{PARTITIONED, begin, environment, wait_until_blocked};
use crate::support::recovery::drop_slot;
use crate::support::worker;

/// Recovers one event of each of the keys 1 and 2, and runs `change` while the new slot waits.
/// That must add a third event.
fn check_event_is_published(change: &str) {
    let mut env = environment(PARTITIONED);
    env.run_ok(&["init", "--wait", "100"]);
    drop_slot(&mut env);
    env.insert(1, 1);
    env.insert(2, 1);
    env.sql(
        "CREATE TABLE later (LIKE outbox_event INCLUDING ALL);
         INSERT INTO later (order_id, revision, event_type, payload) VALUES (3, 1, 'T', '1')",
    );
    let (mut open, lock) = begin(&env);
    let recover = worker::spawn(&env.config, &["recover", "--wait", "100"]);
    wait_until_blocked(&mut env, &lock);
    env.sql(change);
    open.batch_execute("COMMIT").unwrap();
    let output = worker::finish(recover);
    assert!(output.stdout.contains("published 3 events"), "{output:#?}");
    assert_eq!(env.topic.count(), 3);
}

#[apply(test)]
fn a_new_row_with_the_key_and_id_of_a_recovered_one_is_published() {
    check_event_is_published(
        "INSERT INTO outbox_event SELECT event_id, order_id, 2, event_type, payload FROM outbox_event WHERE order_id = 1",
    );
}

#[apply(test)]
fn the_old_rows_of_a_partition_that_is_attached_during_a_recovery_are_published() {
    check_event_is_published("ALTER TABLE outbox_event ATTACH PARTITION later FOR VALUES IN (3)");
}
