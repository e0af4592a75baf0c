//! Tests the producer against expired producer state, delivery reports without an offset, and
//! delayed requests.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use outbox_tailer::core::record::partition;

use crate::support::eventually;
use crate::support::kafka_proxy::{
    Action, DUPLICATE_SEQUENCE_NUMBER, END_TXN, KafkaProxy, NOT_LEADER_OR_FOLLOWER,
    UNKNOWN_PRODUCER_ID,
};
use crate::support::oracle::{self, Committed, Topic};
use crate::support::proxied::{Flag, WITNESS, behind_proxy};
use crate::support::sender::is_builtin;
use crate::support::servers::{self, Kafka};
use crate::support::test_env::{EVENTS, Load, TestEnv, unique};
use crate::support::worker::Worker;

fn wait_for_in_flight(worker: &mut Worker, events: u32) {
    let line = format!("outbox_tailer_in_flight_events {events}.0\n");
    eventually("the worker has read the events", || {
        worker.get("/metrics").1.contains(&line).then_some(())
    });
}

/// Answers the next batch of key 1 with a retriable error, after three more events of that key have reached the worker.
/// With `other_key`, a broker first rejects that key's batch as coming from an unknown producer, which bumps the epoch.
fn reject_first_of_two_batches(
    env: &mut TestEnv,
    proxy: &KafkaProxy,
    worker: &mut Worker,
    other_key: Option<i64>,
) {
    let held = Flag::default();
    let release = Flag::default();
    let bumped = Flag::default();
    let topic = env.topic.name.clone();
    let flags = (held.clone(), release.clone(), bumped.clone());
    proxy.set_batch_rule(move |request| {
        match request
            .batch_for(&topic)
            .map(|batch| batch.partition == partition(b"1", 6))
        {
            Some(true) if flags.0.raise() => {
                flags.1.wait("the test releases the batch");
                Action::Reject(NOT_LEADER_OR_FOLLOWER)
            }
            Some(false) if flags.2.raise() => Action::Reject(UNKNOWN_PRODUCER_ID),
            _ => Action::Forward,
        }
    });
    env.insert(1, 1);
    held.wait("the first batch reaches the proxy");
    env.insert(1, 3);
    wait_for_in_flight(worker, 4);
    if let Some(key) = other_key {
        env.insert(key, 1);
        bumped.wait("the other partition's batch is rejected");
        // The built-in sender ends the session instead.
        if !is_builtin() {
            wait_for_in_flight(worker, 5);
        }
    }
    release.raise();
}

#[apply(test)]
fn a_retriable_error_in_a_recreated_topic_loses_and_reorders_nothing() {
    let (mut env, proxy) = behind_proxy(TestEnv::new(), false);
    env.exempt(EVENTS, "the first event is deleted with its topic");
    let mut worker = env.start_and_deliver(1);
    env.topic.delete();
    eventually("the topic is gone", || (!env.topic.exists()).then_some(()));
    env.topic = Topic::create(&env.topic.brokers, &env.topic.name, 6, &[]);
    reject_first_of_two_batches(&mut env, &proxy, &mut worker, None);
    let after = Committed {
        events: env.committed().events.split_off(1),
    };
    let messages = env.topic.wait_for(after.ids().skip(3));
    oracle::check(&after, &messages);
    assert_eq!(proxy.overlaps(), 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_forgotten_producer_loses_and_reorders_nothing_whatever_max_in_flight_is() {
    let expiry = [
        "producer.id.expiration.ms=1",
        "producer.id.expiration.check.interval.ms=10",
    ];
    let cluster = Kafka::cluster(&expiry);
    for (in_flight, bumps_epoch) in [(5, false), (1, true), (2, true)] {
        let mut env = TestEnv::on(servers::shared_postgres(), Arc::clone(&cluster[0]));
        env.settings.kafka = "producers = 1".to_owned(); // both keys must share an epoch
        env.settings.properties = format!("'max.in.flight' = {in_flight}");
        let (mut env, proxy) = behind_proxy(env, false);
        let mut worker = env.start_and_deliver(1);
        let other_key = bumps_epoch.then(|| {
            let led = || {
                cluster
                    .iter()
                    .filter_map(|broker| oracle::led_by(&env.topic, broker.port))
            };
            let colocated = eventually("key 1 has a leader", || {
                led().find(|led| led.contains(&partition(b"1", 6)))
            });
            (2..)
                .find(|key: &i64| !colocated.contains(&partition(key.to_string().as_bytes(), 6)))
                .unwrap()
        });
        reject_first_of_two_batches(&mut env, &proxy, &mut worker, other_key);
        let committed = env.committed();
        let last_of_key = committed.ids().skip(4);
        oracle::check(&committed, &env.topic.wait_for(last_of_key));
        assert_eq!(proxy.overlaps(), 0, "max.in.flight = {in_flight}");
        worker.stop();
    }
}

/// With the small batch limits, librdkafka would split the batches that it is given.
#[apply(test)]
#[before_release]
fn under_load_no_batch_is_sent_before_the_previous_one_of_its_partition_is_answered() {
    let small = "'batch.size' = 2000\n'batch.num.messages' = 3";
    for (properties, exactly_once) in [
        ("", false),
        (small, false),
        ("'linger.ms' = 2", false),
        ("", true),
    ] {
        let mut env = TestEnv::new();
        properties.clone_into(&mut env.settings.properties);
        let (mut env, proxy) = behind_proxy(env, exactly_once);
        let topic = env.topic.name.clone();
        let merged = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&merged);
        proxy.set_batch_rule(move |request| {
            counter.fetch_add(
                request
                    .batch_for(&topic)
                    .is_some_and(|batch| batch.records > 1)
                    .into(),
                SeqCst,
            );
            Action::Forward
        });
        proxy.set_round_trip(Duration::from_millis(5));
        let mut worker = env.start_streaming();
        let load = Load::start(&env, 2, Duration::from_millis(1));
        env.insert_many(1, 500);
        eventually("batches of several records flow", || {
            (merged.load(SeqCst) >= 30).then_some(())
        });
        load.stop();
        assert_eq!(env.wait_delivered().1.duplicates, 0);
        assert_eq!(proxy.overlaps(), 0, "{properties}");
        worker.stop();
    }
}

/// librdkafka turns DUPLICATE_SEQUENCE_NUMBER into a success without an offset, as it does an overtaken batch.
#[apply(test)]
#[before_release]
fn a_report_without_an_offset_is_not_an_acknowledgement() {
    for exactly_once in [false, true] {
        let (mut env, proxy) = behind_proxy(TestEnv::new(), exactly_once);
        let mut worker = env.start_and_deliver(1);
        let topic = env.topic.name.clone();
        let answered = Flag::default();
        proxy.set_rule(move |request| match request.batch_for(&topic) {
            Some(_) if answered.raise() => Action::Reject(DUPLICATE_SEQUENCE_NUMBER),
            _ => Action::Forward,
        });
        env.insert(1, 3);
        env.wait_confirmed();
        env.wait_delivered();
        worker.wait_for_log("without an offset");
        worker.stop();
    }
}

#[apply(test)]
fn the_witness_record_is_sent_after_the_events_of_its_transaction_are_acknowledged() {
    let (mut env, proxy) = behind_proxy(TestEnv::new(), true);
    let mut worker = env.start_and_deliver(1);
    let topic = env.topic.name.clone();
    let attempts = AtomicU32::new(0);
    let early = Flag::default();
    let seen_early = early.clone();
    proxy.set_rule(move |request| {
        if request.batch_for(WITNESS).is_some() && (1..=3).contains(&attempts.load(SeqCst)) {
            seen_early.raise();
        }
        match request.batch_for(&topic) {
            Some(_) if attempts.fetch_add(1, SeqCst) < 3 => Action::Reject(NOT_LEADER_OR_FOLLOWER),
            _ => Action::Forward,
        }
    });
    env.insert(1, 1);
    env.wait_delivered();
    assert!(
        !early.is_raised(),
        "the witness record was sent while its event was being retried"
    );
    worker.stop();
}

/// Orphans the next EndTxn request, and delivers it in the middle of the next transaction that writes to the topic:
/// after its first record is appended. Returns the producer epochs that have written to the topic.
fn deliver_end_txn_late(proxy: &KafkaProxy, topic: &str, delivered: &Flag) -> Arc<Mutex<Vec<i16>>> {
    let topic = topic.to_owned();
    let orphaned = Flag::default();
    let release = Flag::default();
    let delivered = delivered.clone();
    let epochs = Arc::new(Mutex::new(Vec::new()));
    let later_batches = AtomicU32::new(0);
    let seen = Arc::clone(&epochs);
    proxy.set_rule(move |request| {
        if let Some(batch) = request.batch_for(&topic) {
            seen.lock().unwrap().push(batch.producer_epoch);
            if orphaned.is_raised() && later_batches.fetch_add(1, SeqCst) == 1 {
                release.raise();
                delivered.wait("the late EndTxn arrives");
            }
        }
        if request.api_key != END_TXN || seen.lock().unwrap().is_empty() || !orphaned.raise() {
            return Action::Forward;
        }
        let release = release.clone();
        let delivered = delivered.clone();
        Action::Orphan {
            until: Box::new(move || release.wait("the next transaction begins")),
            then: Box::new(move || _ = delivered.raise()),
        }
    });
    epochs
}

#[apply(test)]
fn a_late_end_txn_is_fenced_and_neither_loses_nor_duplicates() {
    let mut env = TestEnv::new();
    env.settings.properties = "'batch.num.messages' = 1".to_owned();
    let (mut env, proxy) = behind_proxy(env, true);
    let mut worker = env.start_and_deliver(1);
    let delivered = Flag::default();
    let epochs = deliver_end_txn_late(&proxy, &env.topic.name, &delivered);
    env.insert(1, 1);
    env.wait_delivered();
    env.insert(1, 3);
    delivered.wait("the late EndTxn arrives");
    assert_eq!(env.wait_delivered().1.duplicates, 0);
    env.wait_confirmed();
    let epochs = epochs.lock().unwrap().clone();
    assert!(
        epochs[1] > epochs[0],
        "the epoch of the repeated EndTxn was used again: {epochs:?}"
    );
    worker.stop();
}

#[apply(test)]
fn a_backfill_continues_with_a_new_epoch_after_a_repeated_end_txn() {
    let mut env = TestEnv::new();
    env.settings.worker = "window_events = 2\nidle_interval_ms = 200".to_owned();
    env.exempt(EVENTS, "the events come from a backfill");
    let (mut env, _) = behind_proxy(env, true);
    let mut worker = env.start_and_deliver(50);
    // Only the backfill connects through this second proxy.
    let proxy = KafkaProxy::start(&env.kafka.brokers());
    let delivered = Flag::default();
    env.brokers = proxy.brokers();
    env.write_config();
    let epochs = deliver_end_txn_late(&proxy, &env.topic.name, &delivered);
    env.run_ok(&["backfill", "--key", "1", "--again"]);
    assert!(delivered.is_raised());
    assert_eq!(env.topic.wait_for_count(100).len(), 100);
    let epochs = epochs.lock().unwrap();
    assert!(epochs.last() > epochs.first(), "{epochs:?}");
    worker.stop();
}

#[apply(test)]
fn a_topic_from_a_column_gets_batches_within_its_own_size_limit() {
    let mut env = TestEnv::new();
    let prefix = unique();
    let topic = Topic::create(
        &env.topic.brokers,
        &format!("{prefix}.OrderPaid"),
        1,
        &[("max.message.bytes", "20000")],
    );
    env.settings.outbox =
        format!("[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{prefix}.{{event_type}}'\n");
    env.exempt(EVENTS, "the events are in a topic of their own");
    env.write_config();
    env.init();
    env.insert_many(1, 5000);
    let mut worker = env.start_streaming();
    eventually("the events arrive", || {
        assert!(
            worker.logged("rejected a record batch").is_empty(),
            "{:#?}",
            worker.log()
        );
        (topic.count() >= 5000).then_some(())
    });
    assert_eq!(oracle::check(&env.committed(), &topic.read()).duplicates, 0);
    worker.stop();
}
