//! Many partitions and topics: the pool of producers, and the requests that a start needs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};

use crate::support::eventually;
use crate::support::kafka_proxy::{Action, KafkaProxy, POLICY_VIOLATION, PRODUCE};
use crate::support::oracle::{Topic, replicas_in_sync};
use crate::support::proxied::{Flag, WITNESS, behind_proxy};
use crate::support::routed::{insert, routed_env};
use crate::support::servers::{self, Kafka, free_port};
use crate::support::settings::set;
use crate::support::test_env::TestEnv;

const METADATA: i16 = 3;

/// Producer ids by topic and partition.
type ProducerIds = BTreeMap<(String, i32), BTreeSet<i64>>;

/// The producers that have sent events.
#[derive(Clone, Default)]
struct Senders(Arc<Mutex<ProducerIds>>);

impl Senders {
    fn watch(proxy: &KafkaProxy) -> Self {
        let senders = Senders::default();
        let seen = senders.clone();
        proxy.set_rule(move |request| {
            for batch in request
                .batches
                .iter()
                .filter(|batch| batch.topic != WITNESS)
            {
                let mut seen = seen.0.lock().unwrap();
                let ids = seen.entry((batch.topic.clone(), batch.partition));
                ids.or_default().insert(batch.producer_id);
            }
            Action::Forward
        });
        senders
    }

    /// Returns how many partitions each producer has, after asserting that none has changed its producer.
    fn shares(&self) -> Vec<usize> {
        let mut shares: BTreeMap<i64, usize> = BTreeMap::new();
        for (partition, ids) in self.0.lock().unwrap().iter() {
            assert_eq!(ids.len(), 1, "{partition:?}");
            *shares.entry(*ids.first().unwrap()).or_default() += 1;
        }
        let mut shares = Vec::from_iter(shares.into_values());
        shares.sort_unstable();
        shares
    }
}

fn with_partitions(partitions: i32, kafka: &str, exactly_once: bool) -> (TestEnv, KafkaProxy) {
    let mut env = TestEnv::new();
    if partitions > env.topic.partitions {
        env.topic.grow(partitions);
    }
    kafka.clone_into(&mut env.settings.kafka);
    behind_proxy(env, exactly_once)
}

fn shares_of(partitions: i32, kafka: &str, exactly_once: bool) -> Vec<usize> {
    let (mut env, proxy) = with_partitions(partitions, kafka, exactly_once);
    let senders = Senders::watch(&proxy);
    let mut worker = env.start_streaming();
    env.insert_many(1, 3000);
    assert_eq!(env.wait_delivered().1.duplicates, 0);
    worker.stop();
    assert_eq!(proxy.overlaps(), 0);
    senders.shares()
}

#[apply(test)]
fn many_partitions_are_dealt_to_at_most_eight_producers() {
    assert_eq!(shares_of(40, "", false), [5; 8]);
}

#[apply(test)]
fn six_partitions_get_three_producers() {
    assert_eq!(shares_of(6, "", false), [2; 3]);
}

#[apply(test)]
#[before_release]
fn the_setting_fixes_the_number_of_producers() {
    assert_eq!(shares_of(6, "producers = 2", false), [3, 3]);
    assert_eq!(shares_of(12, "producers = 1", false), [12]);
}

#[apply(test)]
#[before_release]
fn kafka_transactions_keep_one_producer() {
    assert_eq!(shares_of(12, "", true), [12]);
}

#[apply(test)]
fn an_impossible_number_of_producers_is_a_usage_error() {
    let mut env = TestEnv::new();
    for (kafka, says) in [
        ("producers = 0", "between 1 and 8"),
        ("producers = 9", "between 1 and 8"),
        (
            "producers = 2\ndelivery = 'exactly_once'",
            "has one producer",
        ),
    ] {
        env.configure(set().kafka(kafka));
        env.assert_usage_error(&["init"], &[says]);
    }
}

#[apply(test)]
fn the_pool_grows_for_a_new_topic_and_moves_no_partition() {
    let (mut env, prefix) = routed_env("");
    let proxy = KafkaProxy::start(&env.brokers);
    env.brokers = proxy.brokers();
    env.write_config();
    let senders = Senders::watch(&proxy);
    let [first, second] = ["a", "b"]
        .map(|kind| Topic::create(&env.topic.brokers, &format!("{prefix}.{kind}"), 6, &[]));
    let mut worker = env.start_streaming();
    insert(&mut env, "a", 0..200);
    first.wait_for_count(200);
    assert_eq!(senders.shares(), [2; 3]);
    insert(&mut env, "b", 0..200);
    insert(&mut env, "a", 0..200);
    second.wait_for_count(200);
    first.wait_for_count(400);
    assert_eq!(senders.shares(), [3; 4]);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn the_failure_of_one_producer_replaces_all_and_loses_nothing() {
    let (mut env, proxy) = with_partitions(12, "", false);
    let before = Senders::watch(&proxy);
    let mut worker = env.start_streaming();
    env.insert_many(1, 1000);
    env.wait_delivered();
    env.wait_confirmed();
    let (topic, rejected) = (env.topic.name.clone(), Flag::default());
    proxy.set_rule(move |request| match request.batch_for(&topic) {
        Some(batch) if batch.partition == 2 && rejected.raise() => Action::Reject(POLICY_VIOLATION),
        _ => Action::Forward,
    });
    env.insert_many(2, 1000);
    worker.wait_for_log("POLICY_VIOLATION");
    env.wait_delivered();
    let after = Senders::watch(&proxy);
    env.insert_many(3, 1000);
    env.wait_delivered();
    assert_eq!(after.shares(), [3; 4]);
    let [before, after] = [before, after].map(|senders| senders.0.lock().unwrap().clone());
    assert!(before.iter().all(|(at, ids)| ids.is_disjoint(&after[at])));
    worker.stop();
}

#[apply(test)]
#[before_release]
fn every_connection_that_has_carried_a_record_is_used_while_no_event_arrives() {
    let (mut env, proxy) = with_partitions(12, "", false);
    // By connection: whether its last request was a Produce request.
    let last = Arc::new(Mutex::new(BTreeMap::new()));
    let seen = last.clone();
    proxy.set_rule(move |request| {
        let (mut seen, is_write) = (seen.lock().unwrap(), request.api_key == PRODUCE);
        if is_write || seen.contains_key(&request.connection) {
            seen.insert(request.connection, is_write);
        }
        Action::Forward
    });
    let mut worker = env.start_streaming();
    env.insert_many(1, 1000);
    env.wait_delivered();
    env.wait_confirmed();
    // Those of four producers, and of the witness.
    assert!(last.lock().unwrap().len() >= 5);
    let mut unused = BTreeSet::from_iter(last.lock().unwrap().keys().copied());
    eventually("each connection has had another request", || {
        let last = last.lock().unwrap();
        unused.retain(|connection| last[connection]);
        unused.is_empty().then_some(())
    });
    assert_eq!(worker.stream_starts().len(), 1);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_limit_on_connections_is_named_and_one_producer_continues_until_sighup() {
    let (mut env, proxy) = with_partitions(24, "", false);
    env.configure(set().observe(format!("listen = '127.0.0.1:{}'", free_port())));
    proxy.limit_connections(6);
    let mut worker = env.start_streaming();
    env.insert_many(1, 1000);
    let refused = worker.wait_for_log("gets no connection").to_string();
    assert!(refused.contains("kafka.producers"), "{refused}");
    worker.wait_for_session(2);
    env.wait_delivered();
    env.wait_confirmed();
    proxy.limit_connections(u64::MAX);
    let shares = |env: &mut TestEnv, batch| {
        let senders = Senders::watch(&proxy);
        env.insert_many(batch, 1000);
        env.wait_delivered();
        senders.shares()
    };
    let is_shown = |env: &TestEnv| {
        env.run(&["status"])
            .stdout
            .contains("uses one Kafka producer")
    };
    assert_eq!(shares(&mut env, 2), [24]);
    eventually("status shows it", || is_shown(&env).then_some(()));
    let sessions = worker.stream_starts().len();
    worker.signal("HUP");
    worker.wait_for_session(sessions + 1);
    assert_eq!(shares(&mut env, 3), [3; 8]);
    assert!(!is_shown(&env));
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_rolling_restart_of_the_brokers_keeps_the_pool() {
    let cluster = Kafka::cluster(&[]);
    let mut env = TestEnv::on(servers::shared_postgres(), cluster[0].clone());
    env.topic.grow(24);
    env.init();
    let mut worker = env.start_streaming();
    for (batch, broker) in (1..).zip(&cluster) {
        broker.stop("TERM");
        env.insert_many(batch, 500);
        env.wait_delivered();
        broker.start_again();
        eventually("the broker has caught up", || {
            (replicas_in_sync(&env.topic) == Some(3)).then_some(())
        });
    }
    env.wait_confirmed();
    assert!(worker.logged("uses one Kafka producer").is_empty());
    worker.stop();
}

#[apply(test)]
fn the_first_record_of_a_partition_holds_back_no_other_partition() {
    let (mut env, proxy) = with_partitions(6, "producers = 1", false);
    let mut worker = env.start_streaming();
    let (topic, release) = (env.topic.name.clone(), Flag::default());
    let (released, batches) = (release.clone(), Arc::new(Mutex::new(Vec::new())));
    let sizes = batches.clone();
    proxy.set_rule(move |request| {
        if let Some(batch) = request.batch_for(&topic) {
            released.wait("the test releases the batches");
            sizes.lock().unwrap().push(batch.records);
        }
        Action::Forward
    });
    env.insert(1, 3);
    env.insert(2, 3);
    eventually("the worker has read all events", || {
        let metrics = worker.get("/metrics").1;
        metrics
            .contains("outbox_tailer_in_flight_events 6.0\n")
            .then_some(())
    });
    release.raise();
    env.wait_delivered();
    assert_eq!(*batches.lock().unwrap(), [1, 1, 2, 2]);
    worker.stop();
}

#[apply(test)]
fn a_restart_does_not_request_each_topic() {
    const TOPICS: usize = 60;
    // A pool would look up its topics in the background.
    let (mut env, prefix) = routed_env("producers = 1");
    let kinds = Vec::from_iter((0..TOPICS).map(|n| format!("t{n}")));
    let names = Vec::from_iter(kinds.iter().map(|kind| format!("{prefix}.{kind}")));
    let topics = Topic::create_all(&env.topic.brokers, &names, 1, &[]);
    kinds.iter().for_each(|kind| insert(&mut env, kind, 0..1));
    let mut worker = env.start_streaming();
    topics[TOPICS - 1].wait_for_count(1);
    env.wait_confirmed();
    worker.stop();

    let proxy = KafkaProxy::start(&env.brokers);
    env.brokers = proxy.brokers();
    env.write_config();
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = requests.clone();
    proxy.set_rule(move |request| {
        counter.fetch_add(usize::from(request.api_key == METADATA), SeqCst);
        Action::Forward
    });
    let mut worker = env.start_streaming();
    let requests = requests.load(SeqCst);
    assert!(requests < TOPICS, "{requests} Metadata requests");
    worker.stop();
}
