//! Tests the question whether a broker is cut off from the controller. A proxy presents one real
//! broker as two, of which broker 2 claims to lead every partition.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use crate::support::eventually;
use crate::support::kafka_proxy::{
    Action, KafkaProxy, METADATA, NOT_LEADER_OR_FOLLOWER, rewrite_metadata,
};
use crate::support::oracle::Topic;
use crate::support::proxied::{Flag, behind_proxy};
use crate::support::sender;
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};

const UNKNOWN: &str = "might be cut off from the controller";

/// At first, broker 1 is listed but does not answer.
#[derive(Clone, Default)]
struct TwoBrokers {
    /// Broker 1 answers, leads every partition and lists only itself. Broker 2 completes no Produce request.
    has_fenced: Flag,
    /// Releases the Produce requests that broker 2 holds.
    has_ended: Flag,
    /// The producer ids of the events that broker 2 has received since it was fenced.
    misled: Arc<Mutex<BTreeSet<i64>>>,
}

impl TwoBrokers {
    /// Configures broker 2 as the only bootstrap server, and also returns the list of both.
    fn before(env: &mut TestEnv) -> (Self, String) {
        let proxy = KafkaProxy::start(&format!("{0},{0}", env.kafka.brokers()));
        let both = proxy.brokers();
        let port = |address: &str| address.rsplit_once(':').unwrap().1.parse().unwrap();
        let ports: Vec<u16> = both.split(',').map(port).collect();
        env.brokers = format!("127.0.0.1:{}", ports[1]);
        env.write_config();
        let brokers = TwoBrokers::default();
        let (shared, topic) = (brokers.clone(), env.topic.name.clone());
        proxy.set_rule(move |request| {
            let (is_first, has_fenced) = (request.port == ports[0], shared.has_fenced.is_raised());
            if is_first && !has_fenced {
                Action::DropResponse
            } else if request.api_key == METADATA {
                let listed = ports[..if is_first { 1 } else { 2 }].to_vec();
                Action::Rewrite(Box::new(move |response, version| {
                    rewrite_metadata(response, version, &listed, if is_first { 1 } else { 2 })
                }))
            } else if !request.batches.is_empty() && !is_first && has_fenced {
                let producer = request.batch_for(&topic).map(|batch| batch.producer_id);
                shared.misled.lock().unwrap().extend(producer);
                while !shared.has_ended.is_raised() {
                    thread::sleep(Duration::from_millis(100));
                }
                Action::Reject(NOT_LEADER_OR_FOLLOWER)
            } else {
                Action::Forward
            }
        });
        (brokers, both)
    }
}

/// The producer's only connection is blocked by its Produce request, unless it happens to be still
/// trying to reach broker 1.
#[apply(test)]
#[before_release]
fn a_producer_leaves_a_fenced_broker_that_holds_its_request_and_does_not_return() {
    let mut env = TestEnv::new();
    env.settings.witness = "kind = 'none'".to_owned();
    env.write_config();
    env.init();
    let (brokers, both) = TwoBrokers::before(&mut env);
    let mut worker = env.start_and_deliver(5);
    brokers.has_fenced.raise();
    env.insert(1, 5);
    env.wait_confirmed();
    worker.stop();

    // The built-in sender can start at a fenced broker if `kafka.brokers` names no other.
    let before_restart = brokers.misled.lock().unwrap().clone();
    env.start_and_deliver(5).stop();
    if sender::is_builtin() {
        *brokers.misled.lock().unwrap() = before_restart;
    }
    env.brokers = both;
    env.write_config();
    env.start_and_deliver(5).stop();
    // A producer that was still trying learns of the new leader from broker 1, possibly before it
    // sends an event. The test cannot prevent that, so it cannot require a misled producer.
    let misled = brokers.misled.lock().unwrap().len();
    let was_replaced = !worker
        .logged("follows one that the controller has fenced")
        .is_empty();
    assert!(misled == 1 || misled == 0 && !was_replaced, "{misled}");
    brokers.has_ended.raise();
}

#[apply(test)]
#[before_release]
fn at_least_once_streams_without_a_second_opinion_and_its_witness_leaves_a_fenced_broker() {
    let mut env = TestEnv::new();
    env.settings.worker = "idle_interval_ms = 100".to_owned();
    env.write_config();
    env.init();
    let (brokers, _) = TwoBrokers::before(&mut env);
    let mut worker = env.start_and_deliver(5);
    brokers.has_fenced.raise();
    let (confirmed, _) = env.positions();
    // WAL without events advances the position, so only the witness record is sent.
    env.sql("CREATE TABLE other AS SELECT generate_series(1, 10000)");
    eventually("the slot confirms that WAL", || {
        (env.positions().0 > confirmed + 100_000).then_some(())
    });
    let has_restarted = worker.stream_starts().len() > 1;
    assert!(
        !(has_restarted && sender::is_builtin()),
        "{:#?}",
        worker.log()
    );
    env.insert(1, 5);
    env.wait_confirmed();
    // The witness's client can learn of the new leader by itself, if it was still trying to reach
    // broker 1. No new session begins then, so the events' producer can still follow broker 2.
    let misled = brokers.misled.lock().unwrap().len();
    assert!(misled == 0 || misled == 1 && !has_restarted, "{misled}");
    worker.stop();
    brokers.has_ended.raise();
}

#[apply(test)]
#[before_release]
fn exactly_once_and_verify_wait_for_a_second_opinion() {
    let (mut env, _) = behind_proxy(TestEnv::new(), true);
    env.start_and_deliver(5).stop();
    let (brokers, _) = TwoBrokers::before(&mut env);
    let mut worker = env.start();
    let output = env.run(&["verify"]);
    assert!(
        output.code == Some(4) && output.stderr.contains(UNKNOWN),
        "{output:#?}"
    );
    worker.wait_for_log(UNKNOWN);
    assert!(worker.stream_starts().is_empty());

    brokers.has_fenced.raise();
    env.insert(1, 5);
    assert_eq!(env.wait_delivered().1.duplicates, 0);
    env.run_ok(&["verify"]);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn recover_publishes_nothing_without_a_second_opinion() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "the test counts the records");
    env.exempt(POSITIONS, "the new slot is there before the new position");
    env.init();
    env.start_and_deliver(5).stop();
    env.drop_slot();
    env.insert(1, 5);
    let (brokers, _) = TwoBrokers::before(&mut env);
    let output = env.run(&["recover"]);
    assert!(
        output.code == Some(4) && output.stderr.contains(UNKNOWN),
        "{output:#?}"
    );
    assert_eq!(env.topic.read().len(), 5);
    brokers.has_fenced.raise();
    env.run_ok(&["recover"]);
    assert_eq!(env.topic.read().len(), 10);
}

/// A recreated topic looks like a fenced broker's old end offsets.
#[apply(test)]
#[before_release]
fn a_topic_counts_as_lost_only_with_a_second_opinion() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "the events are deleted with their topic");
    env.exempt(POSITIONS, "the events are deleted with their topic");
    env.configure(set().witness("kind = 'none'"));
    env.init();
    env.start_and_deliver(5).stop();
    env.topic.delete();
    eventually("the topic is gone", || (!env.topic.exists()).then_some(()));
    env.topic = Topic::create(&env.topic.brokers, &env.topic.name, 6, &[]);
    let (brokers, _) = TwoBrokers::before(&mut env);
    let is_lost = || {
        env.run(&["check"])
            .stdout
            .contains("was deleted, recreated")
    };
    assert!(!is_lost());
    brokers.has_fenced.raise();
    eventually("the loss is reported", || is_lost().then_some(()));
}
