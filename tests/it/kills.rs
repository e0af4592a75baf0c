//! Kills the worker at each point between a commit and its confirmation. A proxy holds back the
//! next message, so that the kill happens exactly at that point.

use crate::servers_fail::{wait_until_confirmed, wait_until_sent};
use crate::support::test_env::TestEnv;
use crate::support::eventually;
use crate::support::proxy::Fault::{Cut, Hold};
use crate::support::proxy::Proxy;
use crate::support::proxy::Direction::{ToClient, ToServer};
use crate::support::servers;
use crate::support::worker::Worker;

/// Bytes that identify the startup message of an SQL session and of a walsender session,
/// respectively.
pub const SQL: &str = "lock_timeout";
pub const STREAM: &str = "replication\0database";

/// Routes the worker's PostgreSQL connections, but not the test's, through a proxy.
pub fn postgres_through_a_proxy(bed: &mut TestEnv) -> Proxy {
    let proxy = Proxy::start(bed.postgres.port);
    let (from, to) = (format!(":{}/", bed.postgres.port), format!(":{}/", proxy.port));
    bed.settings.url = bed.settings.url.replace(&from, &to);
    // Turn off the metrics sampler. Its session also names the slot, which some tests use to find
    // the worker's session.
    bed.settings.observe = "listen = 'off'".to_owned();
    bed.write_config();
    proxy
}

/// Routes the worker's Kafka connections, but not the test's, through a proxy.
pub fn kafka_through_a_proxy() -> (TestEnv, Proxy) {
    let (kafka, proxy) = servers::shared_kafka_through_a_proxy();
    let mut bed = TestEnv::on(servers::shared_postgres(), kafka);
    bed.init();
    bed.brokers = format!("127.0.0.1:{}", proxy.port);
    bed.write_config();
    (bed, proxy)
}

pub fn insert_with_payload(bed: &mut TestEnv, key: i64, text: &str) {
    let sql = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
               VALUES ($1, (SELECT coalesce(max(revision), 0) + 1 FROM outbox_event WHERE order_id = $1), 'OrderPaid', to_jsonb($2::text))";
    bed.client.execute(sql, &[&key, &text]).unwrap();
}

/// Starts a worker, and waits until it has published and confirmed ten events.
fn delivering(bed: &mut TestEnv) -> Worker {
    bed.start_and_deliver(10)
}

/// Kills the worker and discards the bytes that the proxy holds. Asserts that the next worker
/// publishes `repeats` duplicates.
fn kill_and_restart(bed: &mut TestEnv, proxy: &Proxy, worker: &mut Worker, repeats: usize) {
    worker.kill();
    proxy.cut_all();
    proxy.heal();
    let mut next = bed.start_streaming();
    bed.insert(2, 1);
    assert_eq!(wait_until_confirmed(bed), repeats);
    next.stop();
}

/// Returns bytes of the statement that moves the position: the slot name, followed by the length of the epoch.
fn position_write(bed: &TestEnv) -> String {
    format!("{}\0\0\0\x08", bed.slot)
}

fn last_end(bed: &mut TestEnv) -> u64 {
    bed.committed().events.last().unwrap().end_lsn
}

#[apply(test)]
fn a_kill_before_the_append_causes_no_duplicates() {
    let (mut bed, proxy) = kafka_through_a_proxy();
    let mut worker = delivering(&mut bed);
    proxy.inject_fault("", Hold(ToServer));
    bed.insert(1, 100);
    wait_until_sent(&mut bed);
    proxy.wait_for_faults(1);
    assert_eq!(bed.topic.count(), 10);
    kill_and_restart(&mut bed, &proxy, &mut worker, 0);
}

#[apply(test)]
fn a_kill_between_the_append_and_its_acknowledgement_duplicates_that_event() {
    let (mut bed, proxy) = kafka_through_a_proxy();
    let mut worker = delivering(&mut bed);
    proxy.inject_on(ToServer, "a marked event", Hold(ToClient));
    insert_with_payload(&mut bed, 1, "a marked event");
    bed.topic.wait_for_count(11);
    proxy.wait_for_faults(1);
    assert!(bed.positions().1 < last_end(&mut bed));
    kill_and_restart(&mut bed, &proxy, &mut worker, 1);
}

/// The first event of each partition is acknowledged before the next event is sent.
#[apply(test)]
fn a_kill_after_some_acknowledgements_of_a_transaction_duplicates_all_of_it() {
    let (mut bed, proxy) = kafka_through_a_proxy();
    let mut worker = bed.start_streaming();
    proxy.inject_on(ToServer, "a marked event", Hold(ToClient));
    bed.sql("BEGIN");
    bed.insert(1, 1);
    insert_with_payload(&mut bed, 2, "a marked event");
    bed.sql("COMMIT");
    bed.topic.wait_for_count(2);
    proxy.wait_for_faults(1);
    assert!(bed.positions().1 < last_end(&mut bed));
    kill_and_restart(&mut bed, &proxy, &mut worker, 2);
}

#[apply(test)]
fn a_kill_before_the_position_is_written_duplicates_the_acknowledged_events() {
    let mut bed = TestEnv::new();
    bed.init();
    let mut worker = delivering(&mut bed);
    let mut other = bed.connect();
    let mut lock = other.transaction().unwrap();
    // This lock assigns no xid. Every new slot on the shared server would wait for a transaction
    // that has one.
    lock.batch_execute("LOCK TABLE outbox_tailer.position IN SHARE MODE").unwrap();
    bed.insert(1, 50);
    bed.wait_delivered();
    let waiting = "FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()";
    let waits = format!("SELECT count(*) {waiting}");
    eventually("the write waits for the lock", || (bed.value::<i64>(&waits) == 1).then_some(()));
    worker.kill();
    // The server would execute the statement of a dead client once the lock is free. On a busy machine `lock_timeout`
    // may have ended it already.
    bed.sql(&format!("SELECT pg_terminate_backend(pid) {waiting}"));
    eventually("the write is cancelled", || (bed.value::<i64>(&waits) == 0).then_some(()));
    lock.rollback().unwrap();
    let mut next = bed.start_streaming();
    assert_eq!(wait_until_confirmed(&mut bed), 50);
    next.stop();
}

#[apply(test)]
fn a_kill_while_the_position_write_is_in_transit_duplicates_its_events() {
    let mut bed = TestEnv::new();
    bed.init();
    let proxy = postgres_through_a_proxy(&mut bed);
    let mut worker = delivering(&mut bed);
    proxy.inject_on(ToServer, &position_write(&bed), Hold(ToServer));
    bed.insert(1, 10);
    bed.wait_delivered();
    proxy.wait_for_faults(1);
    kill_and_restart(&mut bed, &proxy, &mut worker, 10);
}

#[apply(test)]
fn a_kill_before_the_position_write_is_answered_causes_no_duplicates() {
    let mut bed = TestEnv::new();
    bed.init();
    let proxy = postgres_through_a_proxy(&mut bed);
    let mut worker = delivering(&mut bed);
    proxy.inject_on(ToServer, &position_write(&bed), Hold(ToClient));
    bed.insert(1, 10);
    let end = last_end(&mut bed);
    eventually("the position is written", || (bed.positions().1 >= end).then_some(()));
    proxy.wait_for_faults(1);
    assert!(bed.positions().0 < end, "the slot was confirmed before the worker saw the result of the write");
    kill_and_restart(&mut bed, &proxy, &mut worker, 0);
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
    let mut bed = TestEnv::new();
    bed.init();
    let proxy = postgres_through_a_proxy(&mut bed);
    let mut worker = delivering(&mut bed);
    proxy.inject_on(ToServer, &position_write(&bed), cut);
    bed.insert(1, 10);
    proxy.wait_for_faults(1);
    worker.wait_for_session(2);
    assert_eq!(wait_until_confirmed(&mut bed), repeats);
    worker.stop();
}

#[apply(test)]
fn a_kill_between_the_position_write_and_the_confirmation_causes_no_duplicates() {
    let mut bed = TestEnv::new();
    bed.init();
    let proxy = postgres_through_a_proxy(&mut bed);
    let mut worker = delivering(&mut bed);
    proxy.inject_fault(STREAM, Hold(ToServer));
    bed.insert(1, 10);
    let end = last_end(&mut bed);
    eventually("the position is written", || (bed.positions().1 >= end).then_some(()));
    proxy.wait_for_faults(1);
    assert!(bed.positions().0 < end);
    kill_and_restart(&mut bed, &proxy, &mut worker, 0);
}

#[apply(test)]
fn a_kill_after_the_confirmation_causes_no_duplicates() {
    let mut bed = TestEnv::new();
    bed.init();
    for _ in 0..2 {
        delivering(&mut bed).kill();
    }
    let mut worker = bed.start_streaming();
    bed.insert(1, 1);
    assert_eq!(wait_until_confirmed(&mut bed), 0);
    worker.stop();
}
