//! Kills the worker at each point between a commit and its confirmation. A proxy holds back the
//! next message, so that the kill happens exactly at that point.

use std::time::{Duration, Instant};

use crate::support::eventually;
use crate::support::outboxes::insert_with_payload;
use crate::support::progress::{wait_until_confirmed, wait_until_sent};
use crate::support::proxied::{STREAM, kafka_through_a_proxy, postgres_through_a_proxy};
use crate::support::proxy::Direction::{ToClient, ToServer};
use crate::support::proxy::Fault::{Cut, Hold};
use crate::support::proxy::Proxy;
use crate::support::settings::set;
use crate::support::test_env::TestEnv;
use crate::support::timeouts::assert_within;
use crate::support::worker::Worker;

/// Starts a worker, and waits until it has published and confirmed ten events.
fn delivering(env: &mut TestEnv) -> Worker {
    env.start_and_deliver(10)
}

/// Returns the number of duplicates once the slot is confirmed. Until then, a worker can still
/// repeat events that the topic already has.
fn count_duplicates(env: &mut TestEnv) -> usize {
    wait_until_confirmed(env);
    env.wait_delivered().1.duplicates
}

/// Kills the worker and discards the bytes that the proxy holds. Asserts that the next worker
/// publishes `repeats` duplicates.
fn kill_and_restart(env: &mut TestEnv, proxy: &Proxy, worker: &mut Worker, repeats: usize) {
    worker.kill();
    proxy.cut_all();
    proxy.heal();
    let mut next = env.start_streaming();
    env.insert(2, 1);
    assert_eq!(count_duplicates(env), repeats);
    next.stop();
}

/// Returns bytes of the statement that moves the position: the slot name, followed by the length of the epoch.
fn position_write(env: &TestEnv) -> String {
    format!("{}\0\0\0\x08", env.slot)
}

fn last_end(env: &mut TestEnv) -> u64 {
    env.committed().events.last().unwrap().end_lsn
}

#[apply(test)]
fn a_kill_before_the_append_causes_no_duplicates() {
    let (mut env, proxy) = kafka_through_a_proxy();
    let mut worker = delivering(&mut env);
    proxy.inject_fault("", Hold(ToServer));
    env.insert(1, 100);
    wait_until_sent(&mut env);
    proxy.wait_for_faults(1);
    assert_eq!(env.topic.count(), 10);
    kill_and_restart(&mut env, &proxy, &mut worker, 0);
}

#[apply(test)]
fn a_kill_between_the_append_and_its_acknowledgement_duplicates_that_event() {
    let (mut env, proxy) = kafka_through_a_proxy();
    let mut worker = delivering(&mut env);
    proxy.inject_on(ToServer, "a marked event", Hold(ToClient));
    insert_with_payload(&mut env, 1, "a marked event");
    env.topic.wait_for_count(11);
    proxy.wait_for_faults(1);
    assert!(env.positions().1 < last_end(&mut env));
    kill_and_restart(&mut env, &proxy, &mut worker, 1);
}

/// The first event of each partition is acknowledged before the next event is sent.
#[apply(test)]
fn a_kill_after_some_acknowledgements_of_a_transaction_duplicates_all_of_it() {
    let (mut env, proxy) = kafka_through_a_proxy();
    let mut worker = env.start_streaming();
    proxy.inject_on(ToServer, "a marked event", Hold(ToClient));
    env.sql("BEGIN");
    env.insert(1, 1);
    insert_with_payload(&mut env, 2, "a marked event");
    env.sql("COMMIT");
    env.topic.wait_for_count(2);
    proxy.wait_for_faults(1);
    assert!(env.positions().1 < last_end(&mut env));
    kill_and_restart(&mut env, &proxy, &mut worker, 2);
}

#[apply(test)]
fn a_kill_before_the_position_is_written_duplicates_the_acknowledged_events() {
    let mut env = TestEnv::new();
    env.init();
    let mut worker = delivering(&mut env);
    let mut other = env.connect();
    let mut lock = other.transaction().unwrap();
    // This lock assigns no xid. Every new slot on the shared server would wait for a transaction
    // that has one.
    lock.batch_execute("LOCK TABLE outbox_tailer.position IN SHARE MODE")
        .unwrap();
    env.insert(1, 50);
    env.wait_delivered();
    let waiting =
        "FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()";
    let waits = format!("SELECT count(*) {waiting}");
    eventually("the write waits for the lock", || {
        (env.value::<i64>(&waits) == 1).then_some(())
    });
    worker.kill();
    // The server would execute the statement of a dead client once the lock is free. On a busy machine `lock_timeout`
    // may have ended it already.
    env.sql(&format!("SELECT pg_terminate_backend(pid) {waiting}"));
    eventually("the write is cancelled", || {
        (env.value::<i64>(&waits) == 0).then_some(())
    });
    lock.rollback().unwrap();
    let mut next = env.start_streaming();
    assert_eq!(count_duplicates(&mut env), 50);
    next.stop();
}

#[apply(test)]
#[before_release]
fn a_kill_while_the_position_write_is_in_transit_duplicates_its_events() {
    let mut env = TestEnv::new();
    env.init();
    let proxy = postgres_through_a_proxy(&mut env);
    let mut worker = delivering(&mut env);
    proxy.inject_on(ToServer, &position_write(&env), Hold(ToServer));
    env.insert(1, 10);
    env.wait_delivered();
    proxy.wait_for_faults(1);
    kill_and_restart(&mut env, &proxy, &mut worker, 10);
}

#[apply(test)]
fn a_kill_before_the_position_write_is_answered_causes_no_duplicates() {
    let mut env = TestEnv::new();
    env.init();
    let proxy = postgres_through_a_proxy(&mut env);
    let mut worker = delivering(&mut env);
    proxy.inject_on(ToServer, &position_write(&env), Hold(ToClient));
    env.insert(1, 10);
    let end = last_end(&mut env);
    eventually("the position is written", || {
        (env.positions().1 >= end).then_some(())
    });
    proxy.wait_for_faults(1);
    assert!(
        env.positions().0 < end,
        "the slot was confirmed before the worker saw the result of the write"
    );
    kill_and_restart(&mut env, &proxy, &mut worker, 0);
}

#[apply(test)]
fn the_worker_recovers_from_a_position_write_cut_off_in_transit() {
    position_write_cut_off(Cut(ToServer, 0), 10);
}

#[apply(test)]
fn a_position_write_whose_response_is_cut_off_causes_no_duplicates() {
    position_write_cut_off(Cut(ToClient, 0), 0);
}

fn position_write_cut_off(cut: crate::support::proxy::Fault, repeats: usize) {
    let mut env = TestEnv::new();
    env.init();
    let proxy = postgres_through_a_proxy(&mut env);
    let mut worker = delivering(&mut env);
    proxy.inject_on(ToServer, &position_write(&env), cut);
    env.insert(1, 10);
    proxy.wait_for_faults(1);
    worker.wait_for_session(2);
    assert_eq!(count_duplicates(&mut env), repeats);
    worker.stop();
}

#[apply(test)]
fn a_kill_between_the_position_write_and_the_confirmation_causes_no_duplicates() {
    let mut env = TestEnv::new();
    env.init();
    let proxy = postgres_through_a_proxy(&mut env);
    let mut worker = delivering(&mut env);
    proxy.inject_fault(STREAM, Hold(ToServer));
    env.insert(1, 10);
    let end = last_end(&mut env);
    eventually("the position is written", || {
        (env.positions().1 >= end).then_some(())
    });
    proxy.wait_for_faults(1);
    assert!(env.positions().0 < end);
    kill_and_restart(&mut env, &proxy, &mut worker, 0);
}

#[apply(test)]
fn a_kill_after_the_confirmation_causes_no_duplicates() {
    let mut env = TestEnv::new();
    env.init();
    for _ in 0..2 {
        delivering(&mut env).kill();
    }
    let mut worker = env.start_streaming();
    env.insert(1, 1);
    assert_eq!(count_duplicates(&mut env), 0);
    worker.stop();
}

#[apply(test)]
fn a_standby_worker_that_loses_the_race_for_the_slot_keeps_standing_by() {
    let mut env = TestEnv::new();
    env.init();
    let mut active = env.start_and_deliver(1);
    let direct = env.settings.url.clone();
    let proxy = postgres_through_a_proxy(&mut env);
    proxy.inject_on(ToServer, "START_REPLICATION", Hold(ToServer));
    let mut standby = env.start();
    standby.wait_for_log("this is a standby worker");
    active.stop();
    proxy.wait_for_faults(1);
    env.configure(set().url(direct));
    let mut winner = env.start_streaming();
    proxy.heal();
    assert_eq!(standby.wait_for_log("SQLSTATE 55006")["level"], "INFO");
    winner.stop();
    standby.wait_until_streaming();
    standby.stop();
}

#[apply(test)]
#[before_release]
fn a_standby_worker_takes_over_without_waiting_for_its_next_attempt() {
    let mut env = TestEnv::new();
    env.init();
    let mut active = env.start_and_deliver(1);
    let slow = [("OUTBOX_TAILER_WORKER_RECONNECT_MAX_MS", "600000")];
    let mut standby = Worker::start_in(&slow, &env.config, &[]);
    // By then, the pause between two attempts is 12 s or more.
    let polls = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database()
                 AND query LIKE '%pg_replication_slots s WHERE%' AND backend_start < now() - interval '26 s'
                 AND state_change > now() - interval '2 s')";
    eventually("it has been polling on one connection", || {
        env.value::<bool>(polls).then_some(())
    });
    let killed = Instant::now();
    active.kill();
    standby.wait_until_streaming();
    assert_within(killed.elapsed(), Duration::from_secs(8));
    env.insert(1, 1);
    env.wait_delivered();
    standby.stop();
}
