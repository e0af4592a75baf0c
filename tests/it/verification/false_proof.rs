//! Nothing that only resembles a delivery hides a lost event, or lets its row be deleted.

use serde_json::json;

use crate::support::eventually;
use crate::support::oracle::Topic;
use crate::support::pruning::{
    EAGER, calm, partitioned, prune, prune_leaving_unproven, stored, watermark_passed,
};
use crate::support::recovery::drop_slot;
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::topics::{delete_records, delete_records_of};
use crate::support::unpublishable::{configure_on_poison, insert_large, small_limit};
use crate::support::verification::{
    miss_event, miss_pending_events, named, next_pass, unverified_ids, verify,
};

fn with_losses(mut env: TestEnv) -> TestEnv {
    env.exempt(EVENTS, "the test loses events");
    env.exempt(POSITIONS, "the test advances the position");
    env
}

#[apply(test)]
fn compaction_explains_an_absence_only_if_the_key_has_a_newer_record() {
    let mut env = with_losses(calm());
    // Transaction markers leave a gap in every partition.
    env.configure(set().kafka("delivery = 'exactly_once'"));
    env.topic.set("cleanup.policy", "compact");
    env.init();
    env.insert(1, 1);
    let only_event = miss_event(&mut env);
    env.insert(1, 1);
    let mut worker = env.start_streaming();
    env.insert_many(1, 60);
    watermark_passed(&mut env);

    prune_leaving_unproven(&env, &[]);
    assert_eq!(Vec::from_iter(stored(&mut env)), [&*only_event]);
    assert_eq!(unverified_ids(&env), [only_event]);
    worker.stop();
}

#[apply(test)]
fn the_row_of_a_dead_letter_is_deleted_only_if_its_topic_has_it() {
    let mut env = with_losses(small_limit(""));
    env.configure(set().worker(EAGER));
    let name = format!("{}.dead", env.topic.name);
    let letters = Topic::create(&env.brokers, &name, 1, &[]);
    configure_on_poison(&mut env, "dead_letter");
    env.init();
    let mut worker = env.start_streaming();
    insert_large(&mut env);
    watermark_passed(&mut env);
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty());

    let lost = insert_large(&mut env);
    watermark_passed(&mut env);
    worker.stop();
    delete_records_of(&letters, &env, 0);
    let report = verify(&env, &[], 3);
    assert_eq!(named(&report), [format!("missing dead_letter {lost}")]);
    prune_leaving_unproven(&env, &[]);
    assert_eq!(Vec::from_iter(stored(&mut env)), [lost]);
}

#[apply(test)]
fn an_update_in_the_inserting_transaction_hides_no_loss() {
    let mut env = with_losses(calm());
    env.configure(set().worker(format!("{EAGER}\n[verify]\ninterval = '1s'")));
    // A row that might be as old as the stream might have expired.
    env.topic.set("retention.ms", "3600000");
    env.init();
    env.sql("UPDATE outbox_tailer.audit SET at = at - interval '30 days'");
    let mut worker = env.start_streaming();
    env.insert_many(1, 60);
    next_pass(&mut env);
    next_pass(&mut env);
    worker.stop();
    delete_records(&env, 0); // in a topic that is read from its origin, any absence counts

    let missed = miss_event(&mut env);
    env.sql_counted(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (7, 1, 'T', '0');
         UPDATE outbox_event SET payload = '1' WHERE order_id = 7",
    );
    let mut worker = env.start_streaming();
    next_pass(&mut env);
    assert_eq!(unverified_ids(&env), [missed]);
    worker.stop();
}

#[apply(test)]
fn the_lost_event_of_a_detached_partition_is_reported() {
    for is_first_pass in [true, false] {
        let mut env = with_losses(partitioned());
        env.configure(set().worker(format!("{EAGER}\n[verify]\ninterval = '1s'")));
        env.init();
        if !is_first_pass {
            let mut worker = env.start_streaming();
            next_pass(&mut env);
            worker.stop();
            env.wait_slot_released();
        }

        let missed: String = env.value(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload, at)
         VALUES (1, 1, 'T', '1', '2020-06-01') RETURNING event_id::text",
        );
        miss_pending_events(&mut env);
        env.sql("ALTER TABLE outbox_event DETACH PARTITION past");
        let mut worker = env.start_streaming();
        eventually("the event is listed", || {
            (unverified_ids(&env) == [&*missed]).then_some(())
        });
        let listed = &env.status()["verification"]["unverified_events"];
        assert_eq!(*listed, json!({ "missing": 1 }));
        worker.stop();
    }
}

#[apply(test)]
fn pruning_explains_only_its_own_deletes_to_a_recovery() {
    let mut env = with_losses(calm());
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 5);
    watermark_passed(&mut env);
    prune(&env, &[]);
    worker.stop();
    drop_slot(&mut env);
    env.insert(2, 1);
    env.run_ok(&["recover", "--wait", "100"]);

    drop_slot(&mut env);
    env.insert(3, 1);
    env.sql_counted("DELETE FROM outbox_event WHERE order_id = 3");
    let recover = ["recover", "--wait", "100"];
    env.assert_usage_error(&recover, &["1 deleted row", "--accept-deleted-rows"]);
}
