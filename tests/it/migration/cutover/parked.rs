//! Parked events beside pollers, which do not know them.

use super::{bypassing_trigger, lines, pay_all, pollers, shop, taken_over};
use crate::support::eventually;
use crate::support::poller::{self, Poller};
use crate::support::test_env::{EVENTS, TestEnv};
use crate::support::unpublishable::{configure_on_poison, insert_large, wait_for_parked};
use crate::support::worker::{self, Worker};

const ROLLBACK: &str = "roll its key back: key 2";

/// Parks revision 100 of order 2, and makes the worker halt at a row of `order` that bypassed the
/// trigger.
fn halted_with_a_parked_event(order: i64) -> (TestEnv, Worker) {
    let mut env = shop(poller::TABLES);
    env.exempt(EVENTS, "the revisions of order 2 begin at 100");
    configure_on_poison(&mut env, "park_key");
    env.topic.set("max.message.bytes", "100000");
    env.run_ok(&["cutover"]);
    let mut worker = env.start_streaming();
    insert_large(&mut env);
    env.sql("UPDATE sales_order SET revision = 100 WHERE order_id = 2");
    wait_for_parked(&mut env, 1);
    bypassing_trigger(&mut env, |env| pay_all(env, order..order + 1));
    worker.wait_for_refusal("fence");
    env.wait_slot_released();
    (env, worker)
}

fn retry_with_a_higher_limit(env: &TestEnv) {
    env.topic.set("max.message.bytes", "1000000");
    eventually("the broker applies the new limit", || {
        (env.run(&["parked", "--retry"]).code == Some(0)).then_some(())
    });
}

/// Waits for `count` records, and returns their revisions.
fn revisions(env: &TestEnv, count: usize) -> Vec<String> {
    let records = env.topic.wait_for_count(count);
    Vec::from_iter(records.iter().map(|it| it.header("revision").unwrap()))
}

#[apply(test)]
#[before_release]
fn a_drain_waits_for_the_parked_events_of_a_bypassed_rows_key() {
    let (mut env, mut worker) = halted_with_a_parked_event(2);
    let says = ["key 2 has parked events", "outbox-tailer parked --retry"];
    env.assert_usage_error(&["cutover", "--drain"], &says);
    retry_with_a_higher_limit(&env);
    eventually("the worker has halted again", || {
        (env.run(&["cutover", "--drain"]).code == Some(0)).then_some(())
    });
    assert_eq!(revisions(&env, 2), ["100", "101"]);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_drain_does_not_wait_for_the_parked_events_of_another_key() {
    let (env, mut worker) = halted_with_a_parked_event(3);
    let drain = env.run_ok(&["cutover", "--drain"]).stderr;
    assert!(!drain.contains("roll its key back"), "{drain}");
    assert_eq!(revisions(&env, 1), ["1"]);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn the_advice_ends_with_the_newest_event_after_a_poller_has_overtaken_a_parked_one() {
    let (mut env, mut worker) = halted_with_a_parked_event(2);
    let pollers = pollers(&env);
    let cutover = env.run_ok(&["cutover"]).stderr;
    pollers.into_iter().for_each(Poller::stop);
    assert!(cutover.contains(ROLLBACK), "{cutover}");
    // The limit still keeps the event parked.
    let retry = env.run(&["parked", "--retry"]).stderr;
    assert!(retry.contains(ROLLBACK), "{retry}");

    pay_all(&mut env, 2..3);
    retry_with_a_higher_limit(&env);
    assert_eq!(revisions(&env, 3), ["101", "100", "102"]);
    worker.stop();
}

#[apply(test)]
fn parked_events_are_not_handed_back() {
    let mut env = shop(poller::TABLES);
    configure_on_poison(&mut env, "park_key");
    let (mut env, mut worker) = taken_over(env);
    env.topic.set("max.message.bytes", "100000");
    worker.stop();
    let mut worker = env.start_streaming();
    let id = insert_large(&mut env);
    wait_for_parked(&mut env, 1);
    let reported = env.run(&["handback"]);
    assert!(
        reported.code == Some(2) && reported.stderr.contains("1 event is parked"),
        "{reported:#?}"
    );
    env.skipped_ids.insert(id.clone());
    env.run_ok(&["parked", "--give-up", &id]);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn an_event_that_is_parked_during_a_handback_stops_it_until_it_is_published() {
    let mut env = shop(poller::TABLES);
    configure_on_poison(&mut env, "park_key");
    env.topic.set("max.message.bytes", "100000");
    env.run_ok(&["cutover"]);
    let id = insert_large(&mut env);
    let mut handback = worker::spawn(&env.config, &["handback", "--wait", "100"]);
    let mut errors = lines(handback.stderr.take());
    assert!(errors.any(|line| line.starts_with("waiting for a worker")));
    let mut worker = env.start();
    let errors = String::from_iter(errors);
    assert_eq!(handback.wait().unwrap().code(), Some(2), "{errors}");
    assert!(
        errors.contains("1 event is parked") && errors.contains("held back"),
        "{errors}"
    );

    retry_with_a_higher_limit(&env);
    env.run_ok(&["handback"]);
    env.topic.wait_for([&id]);
    worker.stop();
}
