//! Kills the worker at each point between a commit and its confirmation. A proxy holds back the
//! next message, so that the kill happens exactly at that point.

use crate::servers_fail::{wait_until_confirmed, wait_until_sent};
use crate::support::bed::Bed;
use crate::support::eventually;
use crate::support::proxy::Fault::{Cut, Hold};
use crate::support::proxy::Proxy;
use crate::support::proxy::Way::{ToClient, ToServer};
use crate::support::servers;
use crate::support::worker::Worker;

/// Bytes that identify the startup message of an SQL session and of a walsender session,
/// respectively.
pub const SQL: &str = "lock_timeout";
pub const STREAM: &str = "replication\0database";

/// Routes the worker's PostgreSQL connections, but not the test's, through a proxy.
pub fn postgres_through_a_proxy(bed: &mut Bed) -> Proxy {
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
pub fn kafka_through_a_proxy() -> (Bed, Proxy) {
    let (kafka, proxy) = servers::shared_kafka_through_a_proxy();
    let mut bed = Bed::on(servers::shared_postgres(), kafka);
    bed.init();
    bed.brokers = format!("127.0.0.1:{}", proxy.port);
    bed.write_config();
    (bed, proxy)
}

pub fn insert_with_payload(bed: &mut Bed, key: i64, text: &str) {
    let sql = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
               VALUES ($1, (SELECT coalesce(max(revision), 0) + 1 FROM outbox_event WHERE order_id = $1), 'OrderPaid', to_jsonb($2::text))";
    bed.client.execute(sql, &[&key, &text]).unwrap();
}

/// Starts a worker, and waits until it has published and confirmed ten events.
fn delivering(bed: &mut Bed) -> Worker {
    bed.delivering(10)
}

/// Kills the worker and discards the bytes that the proxy holds. Asserts that the next worker
/// publishes `repeats` duplicates.
fn kill_and_restart(bed: &mut Bed, proxy: &Proxy, worker: &mut Worker, repeats: usize) {
    worker.kill();
    proxy.cut_all();
    proxy.heal();
    let mut next = bed.streaming();
    bed.insert(2, 1);
    assert_eq!(wait_until_confirmed(bed), repeats);
    next.stop();
}

/// Returns bytes of the statement that moves the position: the slot name, followed by the length of the epoch.
fn position_write(bed: &Bed) -> String {
    format!("{}\0\0\0\x08", bed.slot)
}

fn last_end(bed: &mut Bed) -> u64 {
    bed.committed().events.last().unwrap().end_lsn
}

#[apply(test)]
fn a_kill_before_the_append_causes_no_duplicates() {
    let (mut bed, proxy) = kafka_through_a_proxy();
    let mut worker = delivering(&mut bed);
    proxy.spoil("", Hold(ToServer));
    bed.insert(1, 100);
    wait_until_sent(&mut bed);
    proxy.happened(1);
    assert_eq!(bed.topic.count(), 10);
    kill_and_restart(&mut bed, &proxy, &mut worker, 0);
}

#[apply(test)]
fn a_kill_between_the_append_and_its_acknowledgement_duplicates_that_event() {
    let (mut bed, proxy) = kafka_through_a_proxy();
    let mut worker = delivering(&mut bed);
    proxy.when(ToServer, "a marked event", Hold(ToClient));
    insert_with_payload(&mut bed, 1, "a marked event");
    bed.topic.wait_for_count(11);
    proxy.happened(1);
    assert!(bed.positions().1 < last_end(&mut bed));
    kill_and_restart(&mut bed, &proxy, &mut worker, 1);
}

/// The first event of each partition is acknowledged before the next event is sent.
#[apply(test)]
fn a_kill_after_some_acknowledgements_of_a_transaction_duplicates_all_of_it() {
    let (mut bed, proxy) = kafka_through_a_proxy();
    let mut worker = bed.streaming();
    proxy.when(ToServer, "a marked event", Hold(ToClient));
    bed.sql("BEGIN");
    bed.insert(1, 1);
    insert_with_payload(&mut bed, 2, "a marked event");
    bed.sql("COMMIT");
    bed.topic.wait_for_count(2);
    proxy.happened(1);
    assert!(bed.positions().1 < last_end(&mut bed));
    kill_and_restart(&mut bed, &proxy, &mut worker, 2);
}

#[apply(test)]
fn a_kill_before_the_position_is_written_duplicates_the_acknowledged_events() {
    let mut bed = Bed::new();
    bed.init();
    let mut worker = delivering(&mut bed);
    let mut other = bed.connect();
    let mut lock = other.transaction().unwrap();
    // This lock assigns no xid. Every new slot on the shared server would wait for a transaction
    // that has one.
    lock.batch_execute("LOCK TABLE outbox_tailer.position IN SHARE MODE").unwrap();
    bed.insert(1, 50);
    bed.arrived();
    let waiting = "FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()";
    let waits = format!("SELECT count(*) {waiting}");
    eventually("the write waits for the lock", || (bed.value::<i64>(&waits) == 1).then_some(()));
    worker.kill();
    // The server would execute the statement of a dead client once the lock is free. On a busy machine `lock_timeout`
    // may have ended it already.
    bed.sql(&format!("SELECT pg_terminate_backend(pid) {waiting}"));
    eventually("the write is cancelled", || (bed.value::<i64>(&waits) == 0).then_some(()));
    lock.rollback().unwrap();
    let mut next = bed.streaming();
    assert_eq!(wait_until_confirmed(&mut bed), 50);
    next.stop();
}

#[apply(test)]
fn a_kill_while_the_position_write_is_in_transit_duplicates_its_events() {
    let mut bed = Bed::new();
    bed.init();
    let proxy = postgres_through_a_proxy(&mut bed);
    let mut worker = delivering(&mut bed);
    proxy.when(ToServer, &position_write(&bed), Hold(ToServer));
    bed.insert(1, 10);
    bed.arrived();
    proxy.happened(1);
    kill_and_restart(&mut bed, &proxy, &mut worker, 10);
}

#[apply(test)]
fn a_kill_before_the_position_write_is_answered_causes_no_duplicates() {
    let mut bed = Bed::new();
    bed.init();
    let proxy = postgres_through_a_proxy(&mut bed);
    let mut worker = delivering(&mut bed);
    proxy.when(ToServer, &position_write(&bed), Hold(ToClient));
    bed.insert(1, 10);
    let end = last_end(&mut bed);
    eventually("the position is written", || (bed.positions().1 >= end).then_some(()));
    proxy.happened(1);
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
    let mut bed = Bed::new();
    bed.init();
    let proxy = postgres_through_a_proxy(&mut bed);
    let mut worker = delivering(&mut bed);
    proxy.when(ToServer, &position_write(&bed), cut);
    bed.insert(1, 10);
    proxy.happened(1);
    worker.streams_again(2);
    assert_eq!(wait_until_confirmed(&mut bed), repeats);
    worker.stop();
}

#[apply(test)]
fn a_kill_between_the_position_write_and_the_confirmation_causes_no_duplicates() {
    let mut bed = Bed::new();
    bed.init();
    let proxy = postgres_through_a_proxy(&mut bed);
    let mut worker = delivering(&mut bed);
    proxy.spoil(STREAM, Hold(ToServer));
    bed.insert(1, 10);
    let end = last_end(&mut bed);
    eventually("the position is written", || (bed.positions().1 >= end).then_some(()));
    proxy.happened(1);
    assert!(bed.positions().0 < end);
    kill_and_restart(&mut bed, &proxy, &mut worker, 0);
}

#[apply(test)]
fn a_kill_after_the_confirmation_causes_no_duplicates() {
    let mut bed = Bed::new();
    bed.init();
    for _ in 0..2 {
        delivering(&mut bed).kill();
    }
    let mut worker = bed.streaming();
    bed.insert(1, 1);
    assert_eq!(wait_until_confirmed(&mut bed), 0);
    worker.stop();
}
