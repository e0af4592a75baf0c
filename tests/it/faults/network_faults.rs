//! Tests network connections that are slow, silent, cut or corrupted.

use std::sync::Arc;
use std::time::Duration;

use crate::support::cost::RSS_LIMIT;
use crate::support::outboxes::insert_with_payload;
use crate::support::progress::{wait_for_more_events, wait_until_confirmed};
use crate::support::proxied::{SQL, STREAM, kafka_through_a_proxy, postgres_through_a_proxy};
use crate::support::proxy::Direction::{ToClient, ToServer};
use crate::support::proxy::Fault::{Corrupt, Cut, Hold};
use crate::support::proxy::Proxy;
use crate::support::servers::{self, Postgres, signal_all};
use crate::support::settings::set;
use crate::support::test_env::{Load, TestEnv};
use crate::support::worker::Worker;
use crate::support::{env_number, eventually};

/// Sets `wal_sender_timeout` for the worker's sessions: the time that the server waits for a silent
/// client.
fn wal_sender_timeout(env: &mut TestEnv, seconds: u32) {
    env.settings
        .url
        .push_str(&format!("?options=-c%20wal_sender_timeout%3D{seconds}s"));
    env.write_config();
}

#[apply(test)]
#[before_release]
fn high_latency_to_both_servers_only_slows_the_worker() {
    let (mut env, kafka) = kafka_through_a_proxy();
    let postgres = postgres_through_a_proxy(&mut env);
    kafka.delay(Duration::from_millis(50));
    postgres.delay(Duration::from_millis(50));
    let mut worker = env.start_streaming();
    for key in 0..20 {
        env.insert(key, 10);
    }
    assert_eq!(wait_until_confirmed(&mut env), 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_slow_broker_delays_the_stream_without_ending_the_session() {
    let (mut env, proxy) = kafka_through_a_proxy();
    wal_sender_timeout(&mut env, 10);
    let mut worker = env.start_streaming();
    env.insert(1, 1);
    env.wait_delivered();
    proxy.throttle(Some(100 << 10));
    env.insert_in_transactions(1, 30_000, 100);
    wait_for_more_events(&env, 6000); // at about 300 bytes each, this takes longer than the timeout
    assert!(env.topic.count() < 30_000, "the broker was not slow");
    proxy.heal();
    assert_eq!(wait_until_confirmed(&mut env), 0);
    assert_eq!(worker.stream_starts().len(), 1, "{:#?}", worker.log());
    assert!(worker.peak_rss_bytes() < RSS_LIMIT);
    worker.stop();
}

#[apply(test)]
fn an_acknowledgement_lost_after_the_append_causes_no_duplicates() {
    let (mut env, proxy) = kafka_through_a_proxy();
    let mut worker = env.start_streaming();
    for round in 1..=5 {
        // Each round uses a new key, which also covers a producer's first records in a partition.
        proxy.inject_on(ToServer, "a marked event", Cut(ToClient, 0));
        insert_with_payload(&mut env, round, "a marked event");
        env.insert(round, 10);
        proxy.wait_for_faults(usize::try_from(round).unwrap());
        env.wait_delivered();
    }
    assert_eq!(wait_until_confirmed(&mut env), 0);
    assert_eq!(worker.stream_starts().len(), 1, "{:#?}", worker.log());
    worker.stop();
}

fn random() -> fastrand::Rng {
    let seed = env_number("OUTBOX_SEED", fastrand::u64(..));
    eprintln!("OUTBOX_SEED={seed}");
    fastrand::Rng::with_seed(seed)
}

#[apply(test)]
#[before_release]
fn connections_to_kafka_cut_at_random_bytes_cause_no_duplicates() {
    let mut random = random();
    let (mut env, proxy) = kafka_through_a_proxy();
    let mut worker = env.start_streaming();
    let load = Load::start(&env, 3, Duration::from_millis(1));
    let cuts = env_number("OUTBOX_CUTS", 20);
    for cut in 1..=cuts {
        wait_for_more_events(&env, 20);
        let way = if random.bool() { ToServer } else { ToClient };
        proxy.inject_fault("", Cut(way, random.u64(0..3000)));
        proxy.wait_for_faults(usize::try_from(cut).unwrap());
    }
    load.stop();
    assert_eq!(
        wait_until_confirmed(&mut env),
        0,
        "the producer is idempotent"
    );
    assert_eq!(worker.stream_starts().len(), 1, "{:#?}", worker.log());
    worker.stop();
}

#[apply(test)]
#[before_release]
fn connections_to_postgresql_cut_at_random_bytes_lose_nothing() {
    let mut random = random();
    let mut env = TestEnv::new();
    env.init();
    let proxy = postgres_through_a_proxy(&mut env);
    let mut worker = env.start_streaming();
    let load = Load::start(&env, 3, Duration::from_millis(1));
    let cuts = usize::try_from(env_number("OUTBOX_CUTS", 20)).unwrap();
    for cut in 1..=cuts {
        wait_for_more_events(&env, 20);
        let connection = if random.bool() { SQL } else { STREAM };
        let way = if random.bool() { ToServer } else { ToClient };
        proxy.inject_fault(connection, Cut(way, random.u64(0..1000)));
        proxy.wait_for_faults(cut);
        worker.wait_for_session(cut + 1);
    }
    load.stop();
    let repeats = wait_until_confirmed(&mut env);
    eprintln!(
        "cuts={cuts} events={} lost=0 inverted=0 repeats={repeats}",
        env.committed().events.len()
    );
    worker.stop();
}

/// The broker detects the checksum mismatch, and librdkafka resends the batch.
#[apply(test)]
fn a_batch_corrupted_on_its_way_to_kafka_is_sent_again() {
    let (mut env, proxy) = kafka_through_a_proxy();
    let mut worker = env.start_streaming();
    env.insert(1, 10);
    env.wait_delivered();
    proxy.inject_on(ToServer, "a marked event", Corrupt(ToServer, 0, 0xff));
    insert_with_payload(&mut env, 1, "a marked event");
    env.insert(1, 10);
    proxy.wait_for_faults(1);
    assert_eq!(wait_until_confirmed(&mut env), 0);
    assert_eq!(worker.stream_starts().len(), 1, "{:#?}", worker.log());
    worker.stop();
}

/// librdkafka does not retry after this error, so the producer cannot continue.
#[apply(test)]
fn a_producer_is_replaced_after_a_fatal_error() {
    const INVALID_REQUEST: u8 = 42;
    let (mut env, proxy) = kafka_through_a_proxy();
    let mut worker = env.start_and_deliver(10);
    // ProduceResponse, from version 9 on: length, correlation id, no tags, one topic and its name, one
    // partition and its number, error code.
    let error = 4 + 4 + 1 + 1 + (1 + env.topic.name.len()) + 1 + 4 + 1;
    proxy.inject_on(
        ToServer,
        "a marked event",
        Corrupt(ToClient, error as u64, INVALID_REQUEST),
    );
    insert_with_payload(&mut env, 1, "a marked event");
    proxy.wait_for_faults(1);
    assert_eq!(
        worker.wait_for_log("could not deliver an event to Kafka")["ready"],
        false
    );
    worker.wait_for_session(2);
    assert_eq!(wait_until_confirmed(&mut env), 1, "it was appended");
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_corrupted_replication_message_is_not_published() {
    let mut env = TestEnv::new();
    env.init();
    let proxy = postgres_through_a_proxy(&mut env);
    let mut worker = env.start_streaming();
    // Corrupt the message's type, its length, and the type of its content, in turn.
    for (round, byte) in [0, 1, 5].into_iter().enumerate() {
        env.insert(1, 5);
        env.wait_delivered();
        env.wait_confirmed();
        proxy.inject_fault(STREAM, Corrupt(ToClient, byte, 0xff));
        env.insert(1, 5);
        proxy.wait_for_faults(round + 1);
        worker.wait_for_session(round + 2);
    }
    assert_eq!(wait_until_confirmed(&mut env), 0);
    assert!(worker.peak_rss_bytes() < RSS_LIMIT);
    assert!(worker.logged("panicked").is_empty());
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_silent_postgresql_connection_is_closed_and_reopened() {
    let mut env = TestEnv::new();
    env.init();
    let proxy = postgres_through_a_proxy(&mut env);
    wal_sender_timeout(&mut env, 3);
    env.configure(set().postgres("silence_timeout_ms = 2000\nconnect_timeout_ms = 1000"));
    let mut worker = env.start_streaming();
    env.insert(1, 10);
    env.wait_delivered();
    proxy.black_hole();
    env.insert(1, 10);
    assert_eq!(
        worker.wait_for_log("PostgreSQL has sent nothing")["ready"],
        false
    );
    assert_eq!(worker.wait_for_log(": timed out")["ready"], false);
    proxy.heal();
    worker.wait_for_session(2);
    wait_until_confirmed(&mut env);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_silent_sql_session_is_closed_even_while_the_stream_is_alive() {
    let mut env = TestEnv::new();
    env.init();
    let proxy = postgres_through_a_proxy(&mut env);
    env.configure(set().postgres("silence_timeout_ms = 1000"));
    let mut worker = env.start_and_deliver(10);
    proxy.inject_fault(SQL, Hold(ToServer));
    env.insert(1, 10);
    env.wait_delivered();
    assert_eq!(
        worker.wait_for_log("the connection that updates the position row")["ready"],
        false
    );
    worker.wait_for_session(2);
    wait_until_confirmed(&mut env);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_worker_waits_for_a_slot_held_by_a_dead_connection() {
    let mut env = TestEnv::new();
    env.init();
    let proxy = postgres_through_a_proxy(&mut env);
    wal_sender_timeout(&mut env, 30);
    let mut worker = env.start_streaming();
    env.insert(1, 10);
    env.wait_delivered();
    proxy.keep_upstream();
    worker.kill();
    let mut next = env.start();
    next.wait_for_log("in use by another worker");
    next.wait_until_streaming(); // wal_sender_timeout has ended the old session
    env.insert(1, 10);
    wait_until_confirmed(&mut env);
    next.stop();
}

#[apply(test)]
#[before_release]
fn the_worker_detects_and_survives_a_frozen_postgresql() {
    let mut env = TestEnv::on(
        Arc::new(Postgres::start(&["wal_sender_timeout=3s"])),
        servers::shared_kafka(),
    );
    env.init();
    env.configure(set().postgres("silence_timeout_ms = 2000\nconnect_timeout_ms = 1000"));
    let mut worker = env.start_streaming();
    env.insert(1, 10);
    env.wait_delivered();
    signal_all(&env.postgres, "STOP");
    assert_eq!(
        worker.wait_for_log("PostgreSQL has sent nothing")["ready"],
        false
    );
    worker.wait_for_log(": timed out");
    signal_all(&env.postgres, "CONT");
    worker.wait_for_session(2);
    env.client = env.connect();
    env.insert(1, 10);
    wait_until_confirmed(&mut env);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn an_unresponsive_broker_is_reported_while_nothing_is_in_flight() {
    let (mut env, proxy) = kafka_through_a_proxy();
    let mut worker = env.start_and_deliver(10);
    proxy.black_hole();
    assert_eq!(worker.wait_for_log("no answer from Kafka")["ready"], false);
    proxy.heal();
    assert_eq!(
        worker.wait_for_log("Kafka is reachable again")["ready"],
        true
    );
    env.insert(1, 10);
    assert_eq!(wait_until_confirmed(&mut env), 0);
    worker.stop();
}

/// Disables `wal_sender_timeout` in the database, and logs in through a proxy without privileges.
fn without_sender_timeout() -> (TestEnv, Proxy) {
    let mut env = TestEnv::new();
    env.init();
    env.sql(&format!(
        "ALTER DATABASE {} SET wal_sender_timeout = 0",
        env.database
    ));
    env.log_in_as_tailer();
    let proxy = postgres_through_a_proxy(&mut env);
    (env, proxy)
}

/// Makes the worker give up its session, without the walsender noticing.
fn abandon_walsender(env: &mut TestEnv, proxy: &Proxy, worker: &Worker) {
    proxy.inject_fault(STREAM, Hold(ToServer));
    proxy.inject_fault(STREAM, Hold(ToClient));
    worker.signal("HUP");
    env.insert(1, 1);
}

#[apply(test)]
fn status_has_a_statement_that_ends_only_the_previous_connection() {
    let (mut env, proxy) = without_sender_timeout();
    wal_sender_timeout(&mut env, 0);
    env.configure(set().observe(format!("listen = '127.0.0.1:{}'", servers::free_port())));
    let mut worker = env.start_and_deliver(1);
    abandon_walsender(&mut env, &proxy, &worker);
    let logged = worker.wait_for_log("previous connection").to_string();
    assert!(logged.contains("pg_terminate_backend"), "{logged}");
    let end = eventually("`status` has the statement", || {
        let command = env.status()["steps"][0]["command"].as_str()?.to_owned();
        command
            .contains(&format!("slot_name = '{}'", env.slot))
            .then_some(command)
    });
    assert_eq!(env.client.execute(&end, &[]).unwrap(), 1);
    proxy.heal();
    worker.wait_for_session(2);
    assert_eq!(env.client.execute(&end, &[]).unwrap(), 0);
    env.wait_delivered();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_dead_walsender_times_out_unless_the_url_disables_that() {
    let [mut disabled, mut default] = [true, false].map(|is_in_url| {
        let (mut env, proxy) = without_sender_timeout();
        if is_in_url {
            wal_sender_timeout(&mut env, 0);
        }
        let mut worker = env.start_and_deliver(1);
        abandon_walsender(&mut env, &proxy, &worker);
        worker.wait_for_log("previous connection");
        (worker, proxy, env)
    });
    default.0.wait_for_session(2);
    assert_eq!(disabled.0.stream_starts().len(), 1);
    disabled.2.terminate("walsender");
    for (worker, proxy, env) in [&mut disabled, &mut default] {
        proxy.heal();
        env.wait_delivered();
        worker.stop();
    }
}

#[apply(test)]
#[before_release]
fn a_start_that_waits_keeps_its_replication_connection() {
    let mut env = TestEnv::new();
    env.init();
    env.start_and_deliver(1).stop();
    wal_sender_timeout(&mut env, 6);
    let mut other = env.connect();
    other
        .batch_execute("BEGIN; SELECT FROM outbox_tailer.position FOR UPDATE")
        .unwrap();
    let mut worker = env.start();
    eventually("a walsender has outlived its timeout", || {
        let is_old = "SELECT EXISTS (SELECT FROM pg_stat_replication WHERE reply_time > backend_start + interval '12 s')";
        env.value::<bool>(is_old).then_some(())
    });
    drop(other);
    worker.wait_until_streaming();
    worker.stop();
}
