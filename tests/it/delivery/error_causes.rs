//! A failed delivery is attributed to the event or to the broker, or left for an operator to
//! decide.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::support::eventually;
use crate::support::findings::{findings, names};
use crate::support::kafka_proxy::{Action, KafkaProxy, POLICY_VIOLATION};
use crate::support::oracle::Topic;
use crate::support::sender::Sender;
use crate::support::servers::{self, Kafka, free_port};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, TestEnv, unique};
use crate::support::unpublishable::{configure_on_poison, wait_for_parked};
use crate::support::worker::Worker;

/// Gives the worker an HTTP port, so that `status` can reach it.
fn observed(mut env: TestEnv) -> TestEnv {
    env.settings.observe = format!("listen = '127.0.0.1:{}'", free_port());
    env
}

/// Waits until `status` names the event as the oldest blocked one, skips it, and returns the first line of `status`.
fn skip_blocked(env: &mut TestEnv, id: &str) -> String {
    let first = eventually("status names the event", || {
        let first = env.run(&["status"]).stdout.lines().next()?.to_owned();
        first
            .contains(&format!("oldest blocked event is {id} "))
            .then_some(first)
    });
    assert!(
        first.starts_with("UNREACHABLE") && !first.contains("outbox-tailer skip"),
        "{first}"
    );
    eventually("skip knows the event", || {
        let other = env.run(&["skip", "another"]);
        assert_eq!(other.code, Some(2), "{other:#?}");
        other
            .stderr
            .contains(&format!("is blocked by event {id}"))
            .then_some(())
    });
    env.skipped_ids.insert(id.to_owned());
    env.log_in_as("postgres");
    let skipped = env.run_ok(&["skip", id]);
    assert!(skipped.stderr.contains("nothing shows"), "{skipped:#?}");
    first
}

fn set_aside_count(env: &mut TestEnv) -> i64 {
    env.value("SELECT count(*) FROM outbox_tailer.set_aside")
}

/// Inserts one event of key 2 with a payload of about `bytes` bytes, and returns its id.
fn insert_sized(env: &mut TestEnv, bytes: usize) -> String {
    env.value(&format!(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         VALUES (2, 1, 'Large', to_jsonb(repeat('x', {bytes}))) RETURNING event_id::text"
    ))
}

fn throttling_is_waited_out(on_poison: &str, delivery: &str) {
    let mut env = observed(TestEnv::new());
    let proxy = KafkaProxy::start(&env.brokers);
    (env.brokers, env.settings.kafka) = (proxy.brokers(), format!("delivery = '{delivery}'"));
    configure_on_poison(&mut env, on_poison);
    env.init();
    env.log_in_as_tailer();
    let mut worker = env.start_and_deliver(5);
    let topic = env.topic.name.clone();
    let rejected = AtomicUsize::new(0);
    proxy.set_batch_rule(move |request| match request.batch_for(&topic) {
        Some(_) if rejected.fetch_add(1, Ordering::Relaxed) < 3 => Action::Reject(POLICY_VIOLATION),
        _ => Action::Forward,
    });
    env.insert(1, 20);
    worker.wait_for_log("POLICY_VIOLATION");
    env.wait_delivered();
    env.wait_confirmed();
    assert_eq!(set_aside_count(&mut env), 0);

    // A policy that permanently rejects one event looks like throttling, so only an operator can
    // decide.
    let topic = env.topic.name.clone();
    let partition = outbox_tailer::core::record::partition(b"2", 6);
    assert_ne!(partition, outbox_tailer::core::record::partition(b"1", 6));
    proxy.set_batch_rule(move |request| match request.batch_for(&topic) {
        Some(batch) if batch.partition == partition => Action::Reject(POLICY_VIOLATION),
        _ => Action::Forward,
    });
    env.insert(1, 3);
    let id = insert_sized(&mut env, 10);
    env.insert(1, 3);
    assert!(skip_blocked(&mut env, &id).contains("POLICY_VIOLATION"));
    env.wait_delivered_except_skipped();
    assert_eq!(set_aside_count(&mut env), 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn throttling_quarantines_no_event_and_an_event_that_stays_rejected_can_be_skipped() {
    throttling_is_waited_out("dead_letter", "at_least_once");
}

#[apply(test)]
#[before_release]
fn throttling_parks_no_event_in_kafka_transactions() {
    throttling_is_waited_out("park_key", "exactly_once");
}

/// One broker serves both cases, because starting it takes longer than they do.
#[apply(test)]
#[before_release]
fn a_broker_that_closes_the_connection_or_has_no_transaction_topic_is_named() {
    let limits = [
        "socket.request.max.bytes=200000",
        "transaction.state.log.replication.factor=3",
    ];
    let kafka = Arc::new(Kafka::start(&limits));
    let sender = Sender::current();
    std::thread::scope(|scope| {
        scope.spawn(|| sender.run(|| no_transaction_topic(Arc::clone(&kafka))));
        let mut env = observed(TestEnv::on(servers::shared_postgres(), Arc::clone(&kafka)));
        configure_on_poison(&mut env, "park_key");
        env.init();
        env.log_in_as_tailer();
        let mut worker = env.start_and_deliver(3);
        let id = insert_sized(&mut env, 300_000);
        let first = skip_blocked(&mut env, &id);
        assert!(
            first.contains("(3000") && first.contains("socket.request.max.bytes"),
            "{first}"
        );
        assert!(
            worker.logged("security.protocol").is_empty(),
            "{:#?}",
            worker.log()
        );
        env.insert(1, 3);
        env.wait_delivered_except_skipped();
        assert_eq!(set_aside_count(&mut env), 0);
        worker.stop();
    });
}

fn no_transaction_topic(kafka: Arc<Kafka>) {
    let mut env = observed(TestEnv::on(servers::shared_postgres(), kafka));
    env.configure(set().kafka("delivery = 'exactly_once'"));
    env.init();
    let mut worker = env.start();
    let found = findings(&env, &[]);
    let names = names(&found);
    assert!(
        names.contains("transactions_silent") && !names.contains("postgres_unreachable"),
        "{found:#?}"
    );
    worker.wait_for_log("__transaction_state");
    let status = env.run(&["status"]);
    assert!(
        status.code == Some(4) && status.stdout.contains("__transaction_state"),
        "{status:#?}"
    );
    worker.kill();
}

/// Returns a test environment whose topics are named `PREFIX.EVENT_TYPE`, and the prefix.
fn routed(kafka: &str, outbox: &str) -> (TestEnv, String) {
    let mut env = observed(TestEnv::new());
    let prefix = unique();
    env.exempt(EVENTS, "they are in topics of their own");
    env.configure(set().kafka(kafka).outbox(format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{prefix}.{{event_type}}'\n{outbox}\n"
    )));
    env.init();
    (env, prefix)
}

fn insert_typed(env: &mut TestEnv, key: i64, event_type: &str) -> String {
    env.value(&format!(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         SELECT {key}, count(*) + 1, '{event_type}', '1' FROM outbox_event RETURNING event_id::text"
    ))
}

#[apply(test)]
#[before_release]
fn an_event_whose_topic_collides_is_parked_and_stays_parked_until_the_topic_can_exist() {
    let (mut env, prefix) = routed(
        "new_topics = { partitions = 1 }\ntopics_max = 2",
        "on_poison = 'park_key'",
    );
    let [dotted, underscored] =
        ["a.b", "a_b"].map(|name| Topic::at(&env.topic.brokers, &format!("{prefix}.{name}"), 1));
    let mut worker = env.start_streaming();
    for (key, event_type) in [(1, "a.b"), (2, "a_b"), (3, "a_b"), (1, "a.b")] {
        insert_typed(&mut env, key, event_type);
    }
    wait_for_parked(&mut env, 2);
    assert_eq!(dotted.wait_for_count(2).len(), 2);
    let parked = env.run_ok(&["parked"]).stdout;
    assert!(
        parked.contains(&format!("collides with topic {}", dotted.name)),
        "{parked}"
    );
    env.run(&["parked", "--retry"]);
    worker.wait_for_log("still parked: its topic");
    insert_typed(&mut env, 1, "a.b");
    dotted.wait_for_count(3);
    dotted.delete();
    eventually("it is deleted", || (!dotted.exists()).then_some(()));
    env.run(&["parked", "--retry"]);
    eventually("both are delivered", || {
        (set_aside_count(&mut env) == 0).then_some(())
    });
    assert_eq!(underscored.wait_for_count(2).len(), 2);
    worker.stop();
    underscored.delete();
}

#[apply(test)]
#[before_release]
fn events_whose_topics_collide_or_are_missing_can_be_skipped() {
    let (mut env, prefix) = routed("", "");
    let topic = Topic::create(&env.topic.brokers, &format!("{prefix}.a_b"), 1, &[]);
    let mut worker = env.start_streaming();
    let [colliding, missing, _] =
        ["a.b", "typo", "a_b"].map(|event_type| insert_typed(&mut env, 1, event_type));
    let message = worker.wait_for_refusal("poison");
    assert!(
        message.contains(&format!("collides with topic {}", topic.name)),
        "{message}"
    );
    let found = findings(&env, &[]);
    assert!(
        found
            .iter()
            .any(|finding| finding["found"].to_string().contains("collides")),
        "{found:#?}"
    );
    env.wait_refusal_recorded();
    env.run_ok(&["skip", &colliding]);
    assert!(skip_blocked(&mut env, &missing).contains("does not exist"));
    assert_eq!(topic.wait_for_count(1).len(), 1);
    worker.stop();
    topic.delete();
}

/// The first session discovers the topic from an event; the second knows it at startup.
fn small_limit_is_respected(kafka: &str) {
    let (mut env, prefix) = routed(kafka, "");
    let limit = [("max.message.bytes", "20000")];
    let topic = Topic::create(
        &env.topic.brokers,
        &format!("{prefix}.OrderPaid"),
        2,
        &limit,
    );
    for batch in 1..=2 {
        env.insert_many(batch, 2000);
        let mut worker = env.start();
        let failed = |worker: &Worker| worker.logged("waiting: ");
        eventually("all are published, or a batch is rejected", || {
            (topic.count() >= batch * 2000 || !failed(&worker).is_empty()).then_some(())
        });
        assert!(failed(&worker).is_empty(), "{:#?}", failed(&worker));
        assert_eq!(
            topic.wait_for_count(batch as usize * 2000).len() as i64,
            batch * 2000
        );
        worker.stop();
        env.wait_slot_released();
    }
    env.run_ok(&["backfill", "--topic", &topic.name, "--rate", "1000000"]);
    let mut worker = env.start_streaming();
    env.run_ok(&["backfill", "--rate", "1000000"]);
    assert_eq!(topic.wait_for_count(12_000).len(), 12_000);
    worker.stop();
    topic.delete();
}

#[apply(test)]
#[before_release]
fn batches_fit_a_small_limit_of_a_topic_that_a_column_names() {
    small_limit_is_respected("");
}

#[apply(test)]
#[before_release]
fn batches_fit_a_small_limit_in_kafka_transactions() {
    small_limit_is_respected("delivery = 'exactly_once'");
}

/// The proxy stands in for a limit that the worker cannot read.
#[apply(test)]
#[before_release]
fn batches_shrink_until_a_topic_with_an_unknown_limit_takes_them() {
    const MESSAGE_TOO_LARGE: i16 = 10;
    let mut env = TestEnv::new();
    let proxy = KafkaProxy::start(&env.brokers);
    env.brokers = proxy.brokers();
    env.configure(set().worker("window_events = 1000"));
    env.init();
    let topic = env.topic.name.clone();
    let requests = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&requests);
    proxy.set_batch_rule(move |request| {
        let Some(batch) = request.batch_for(&topic) else {
            return Action::Forward;
        };
        counted.fetch_add(1, Ordering::Relaxed);
        if batch.records > 50 {
            Action::Reject(MESSAGE_TOO_LARGE)
        } else {
            Action::Forward
        }
    });
    proxy.set_round_trip(std::time::Duration::from_millis(20)); // lets batches grow
    env.insert_many(1, 2000);
    let mut worker = env.start();
    worker.wait_for_log("reducing the batch size");
    env.wait_delivered();
    assert!(
        requests.load(Ordering::Relaxed) < 1000,
        "the events were sent one by one"
    );
    worker.stop();
}
