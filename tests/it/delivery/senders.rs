//! Where the two senders meet, and what only the built-in one does. [`crate::both_senders`] selects
//! the tests of what they have in common.

use std::collections::HashSet;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use serde_json::Value;

use crate::support::findings::report_with_kafka;
use crate::support::kafka_proxy::{
    API_VERSIONS, Action, Batch, KafkaProxy, METADATA, NOT_LEADER_OR_FOLLOWER, Outcome, Request,
    UNKNOWN_PRODUCER_ID,
};
use crate::support::monitoring::wait_for_metric;
use crate::support::oracle::{Message, Topic};
use crate::support::progress::wait_until_confirmed;
use crate::support::proxied::{Flag, behind_proxy};
use crate::support::sender::Sender;
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, OUTBOX, TestEnv};
use crate::support::unpublishable::{configure_on_poison, insert_large};
use crate::support::worker::Worker;
use crate::support::{eventually, servers, topics};

const FIND_COORDINATOR: i16 = 10;
const INIT_PRODUCER_ID: i16 = 22;
const COORDINATOR_NOT_AVAILABLE: i16 = 15;
const CLUSTER_AUTHORIZATION_FAILED: i16 = 31;

fn start_builtin(env: &TestEnv) -> Worker {
    Sender::Builtin.run(|| env.start_streaming())
}

fn witness(env: &TestEnv) -> String {
    format!("witness.{}", env.database)
}

/// Returns an environment in which only a successor ends an open transaction.
fn with_long_transactions() -> (TestEnv, KafkaProxy) {
    let mut env = TestEnv::new();
    env.settings.properties = "'transaction.timeout.ms' = 900000".to_owned();
    env.settings.witness = format!("topic = '{}'", witness(&env));
    behind_proxy(env, true)
}

/// Hands over to the built-in sender and back. Each predecessor is killed when its events are
/// appended but not committed, and its witness record arrives after the takeover.
#[apply(test)]
#[before_release]
fn each_sender_aborts_the_open_transaction_of_the_other() {
    let (mut env, proxy) = with_long_transactions();
    let mut worker = env.start_streaming();
    env.insert_many(1, 20);
    env.wait_confirmed();
    let successors: [fn(&TestEnv) -> Worker; 2] = [start_builtin, TestEnv::start_streaming];
    for (batch, start) in (2..).zip(successors) {
        let [sent, held, release] = <[Flag; 3]>::default();
        let flags = (held.clone(), release.clone());
        let (topic, witness) = (env.topic.name.clone(), witness(&env));
        proxy.set_rule(move |request| {
            let (held, release) = &flags;
            if request.batch_for(&topic).is_some() {
                sent.raise();
            } else if request.batch_for(&witness).is_some() && sent.is_raised() && held.raise() {
                release.wait("the successor streams");
            }
            Action::Forward
        });
        env.insert_many(batch, 20);
        held.wait("a transaction is open");
        worker.kill();
        worker = start(&env);
        release.raise();
        env.wait_confirmed();
        assert_eq!(env.wait_delivered().1.duplicates, 0);
    }
    worker.stop();
}

/// Publishes fixed rows, and asserts that a batch has the codec with this number.
fn publish_with(sender: Sender, codec: &str, number: u8) -> Vec<Message> {
    let (postgres, kafka) = (servers::shared_postgres(), servers::shared_kafka());
    let mut env = TestEnv::with(postgres, kafka, OUTBOX, &[("retention.ms", "-1")]);
    env.sql("ALTER TABLE outbox_event ADD created timestamptz, ADD tag text");
    env.settings.properties = format!("'compression.type' = '{codec}'");
    env.settings.outbox = format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{}'\ntimestamp_column = 'created'
         headers = [{{ name = 'tag', column = 'tag' }}, {{ column = 'payload', spread = true }}]\n",
        env.topic.name
    );
    let (mut env, proxy) = behind_proxy(env, false);
    let has_codec = Flag::default();
    let (seen, topic) = (has_codec.clone(), env.topic.name.clone());
    proxy.set_batch_rule(move |request| {
        if request
            .batch_for(&topic)
            .is_some_and(|batch| batch.codec == number)
        {
            seen.raise();
        }
        Action::Forward
    });
    // Timestamps also go backwards within a batch, and one record exceeds a codec's block.
    env.sql(
        "INSERT INTO outbox_event
         SELECT md5(n::text)::uuid, n % 20, n, 'Paid',
                jsonb_build_object('tag', repeat('é', CASE n WHEN 100 THEN 70000 ELSE n END)),
                to_timestamp(1600000000 + n % 7 * 10000000), (ARRAY['', 'a'])[n % 3]
         FROM generate_series(1, 200) n",
    );
    let mut worker = sender.run(|| env.start_streaming());
    let (mut messages, _) = env.wait_delivered();
    worker.stop();
    assert!(has_codec.is_raised(), "no batch has the codec {codec}");
    messages.sort_by_key(|message| (message.partition, message.offset));
    messages
}

#[apply(test)]
#[before_release]
fn both_senders_publish_the_same_records_with_every_codec() {
    let expected = publish_with(Sender::Librdkafka, "none", 0);
    let tags = expected[0].headers.iter().filter(|(name, _)| name == "tag");
    assert_eq!(tags.count(), 2);
    for (number, codec) in (0..).zip(["none", "gzip", "snappy", "lz4", "zstd"]) {
        let found = publish_with(Sender::Builtin, codec, number);
        assert_eq!(found.len(), expected.len(), "{codec}");
        for (found, expected) in found.iter().zip(&expected) {
            assert_eq!(found, expected, "{codec}");
        }
    }
}

#[apply(test)]
#[before_release]
fn a_request_carries_several_partitions_and_one_of_them_can_fail_alone() {
    for exactly_once in [false, true] {
        let (mut env, proxy) = behind_proxy(TestEnv::new(), exactly_once);
        let mut worker = start_builtin(&env);
        let status: Value = serde_json::from_str(&worker.get("/status.json").1).unwrap();
        assert_eq!(status["sender"], "builtin");
        let combined = Flag::default();
        let seen = combined.clone();
        proxy.set_rule(move |request| {
            if request.batches.len() > 1 && seen.raise() {
                request.fail_one(1, Outcome::Rejected(NOT_LEADER_OR_FOLLOWER))
            } else {
                Action::Forward
            }
        });
        proxy.set_round_trip(Duration::from_millis(20)); // lets batches wait together
        env.insert_many(1, 500);
        assert_eq!(wait_until_confirmed(&mut env), 0);
        assert!(combined.is_raised());
        assert_eq!(worker.stream_starts().len(), 1, "{:#?}", worker.log());
        worker.stop();
    }
}

/// Tells the built-in sender's connections from those of librdkafka.
#[derive(Default)]
struct SenderConnections(Mutex<HashSet<u16>>);

impl SenderConnections {
    /// Returns whether a request is the built-in sender's. It must see every request.
    fn carry(&self, request: &Request) -> bool {
        let mut known = self.0.lock().unwrap();
        // librdkafka asks with a later version. It can get the port of a closed connection.
        match (request.api_key, request.version) {
            (API_VERSIONS, ..=2) => _ = known.insert(request.connection),
            (API_VERSIONS, _) => _ = known.remove(&request.connection),
            _ => {}
        }
        known.contains(&request.connection)
    }
}

/// Applies `fault` to the built-in sender's requests while the returned switch is on.
fn with_sender_fault(
    exactly_once: bool,
    fault: impl Fn(&Request, &AtomicBool) -> Action + Send + Sync + 'static,
) -> (TestEnv, Arc<AtomicBool>) {
    let mut env = TestEnv::new();
    env.settings.observe = format!("listen = '127.0.0.1:{}'", servers::free_port());
    let (env, proxy) = behind_proxy(env, exactly_once);
    let switch = Arc::new(AtomicBool::new(false));
    let (is_on, senders) = (switch.clone(), SenderConnections::default());
    proxy.set_rule(
        move |request| match senders.carry(request) && is_on.load(SeqCst) {
            true => fault(request, &is_on),
            false => Action::Forward,
        },
    );
    (env, switch)
}

/// Asserts that an idle worker reports `cause`, and that it delivers once the fault is switched off.
fn assert_unready_while(switch: &AtomicBool, cause: &str, env: &mut TestEnv, mut worker: Worker) {
    eventually(&format!("/readyz answers 503: {cause}"), || {
        let (code, text) = worker.get("/readyz");
        (code == 503 && text.contains(cause)).then_some(())
    });
    let status = env.run(&["status"]);
    assert!(
        status.code != Some(0) && !status.stdout.starts_with("FINE"),
        "{status:#?}"
    );
    switch.store(false, SeqCst);
    eventually("/readyz answers 200", || {
        (worker.get("/readyz").0 == 200).then_some(())
    });
    env.insert(1, 1);
    assert_eq!(wait_until_confirmed(env), 0);
    worker.stop();
}

/// Sets the error code of an answer to FindCoordinator 3 or InitProducerId 4.
fn with_error<const CODE: i16>(response: &mut [u8]) {
    // The length, the correlation id, the number of tagged fields and the throttle time precede it.
    response[13..15].copy_from_slice(&CODE.to_be_bytes());
}

#[apply(test)]
#[before_release]
fn an_idle_worker_is_not_ready_while_only_the_senders_connections_are_stuck() {
    let (mut env, switch) = with_sender_fault(false, |_, is_on| {
        eventually("the fault ends", || (!is_on.load(SeqCst)).then_some(()));
        Action::Forward
    });
    let worker = Sender::Builtin.run(|| env.start_and_deliver(1));
    switch.store(true, SeqCst);
    let cause = format!("({0}): broker {0} did not respond in time", env.brokers);
    assert_unready_while(&switch, &cause, &mut env, worker);
}

#[apply(test)]
#[before_release]
fn an_idle_worker_is_not_ready_while_it_is_denied_a_producer_id() {
    let (mut env, switch) = with_sender_fault(false, |request, _| match request.api_key {
        INIT_PRODUCER_ID => Action::EditResponse(with_error::<CLUSTER_AUTHORIZATION_FAILED>),
        _ => Action::Forward,
    });
    switch.store(true, SeqCst);
    let worker = start_builtin(&env);
    assert_unready_while(&switch, "could not get a producer id", &mut env, worker);
}

#[apply(test)]
#[before_release]
fn an_idle_worker_is_not_ready_without_its_transaction_coordinator() {
    /// The host, the port and the number of tagged fields end the answer.
    fn with_closed_port(response: &mut [u8]) {
        let port = response.len() - 5;
        response[port..][..4].copy_from_slice(&1_i32.to_be_bytes());
    }
    let unavailable: fn(&mut [u8]) = with_error::<COORDINATOR_NOT_AVAILABLE>;
    for (edit, cause) in [
        (
            unavailable,
            "could not find the Kafka transaction coordinator",
        ),
        (with_closed_port, "127.0.0.1:1 "),
    ] {
        let (mut env, switch) = with_sender_fault(true, move |request, _| {
            match request.api_key {
                FIND_COORDINATOR => Action::EditResponse(edit),
                // Closes a connection at its first probe, which makes the sender search again.
                API_VERSIONS if request.correlation_id > 1 => Action::DropResponse,
                _ => Action::Forward,
            }
        });
        let worker = Sender::Builtin.run(|| env.start_and_deliver(1));
        env.wait_confirmed();
        switch.store(true, SeqCst);
        assert_unready_while(&switch, cause, &mut env, worker);
    }
}

#[apply(test)]
#[before_release]
fn an_unknown_producer_id_ends_the_session_and_loses_nothing() {
    for exactly_once in [false, true] {
        let (mut env, proxy) = behind_proxy(TestEnv::new(), exactly_once);
        let mut worker = Sender::Builtin.run(|| env.start_and_deliver(1));
        let (topic, answered) = (env.topic.name.clone(), Flag::default());
        proxy.set_rule(move |request| match request.batch_for(&topic) {
            Some(_) if answered.raise() => Action::Reject(UNKNOWN_PRODUCER_ID),
            _ => Action::Forward,
        });
        env.insert(1, 3);
        worker.wait_for_log("session ended");
        assert_eq!(wait_until_confirmed(&mut env), 0);
        assert!(worker.halts().is_empty());
        worker.stop();
    }
}

#[apply(test)]
fn settings_that_only_librdkafka_implements_are_refused() {
    let mut env = TestEnv::new();
    env.init();
    env.configure(set().kafka("sender = 'builtin'\nproducers = 2"));
    env.assert_usage_error(&["run"], &["producers", "librdkafka"]);
    for (property, value) in [
        ("ssl.engine.location", "/absent"),
        ("plugin.library.paths", "/absent"),
        ("sasl.oauthbearer.method", "oidc"),
        ("enable.sasl.oauthbearer.unsecure.jwt", "true"),
    ] {
        let line = format!("'{property}' = '{value}'");
        env.configure(set().kafka("sender = 'builtin'").properties(line));
        env.assert_usage_error(&["run"], &[property, "librdkafka"]);
    }
}

#[apply(test)]
#[before_release]
fn a_witness_topic_that_is_deleted_under_a_transaction_is_named() {
    let mut env = TestEnv::new();
    let compacted = [("cleanup.policy", "compact")];
    let topic = Topic::create(&env.kafka.brokers(), &witness(&env), 1, &compacted);
    env.settings.witness = format!("topic = '{}'", topic.name);
    // Keeps the senders from giving up on the topic, so that only the health probe ends the session.
    env.settings.properties = "'topic.metadata.propagation.max.ms' = 3600000".to_owned();
    let (mut env, _proxy) = behind_proxy(env, true);
    let mut worker = env.start_and_deliver(1);
    env.wait_confirmed();
    topics::delete(&topic);
    env.insert(1, 1);
    worker.wait_for_log(&format!("witness topic {} does not exist", topic.name));
    env.run_ok(&["init"]);
    assert_eq!(wait_until_confirmed(&mut env), 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_partition_that_is_lost_under_the_worker_is_named() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "the records are deleted with the topic");
    env.init();
    let mut worker = env.start_and_deliver(1);
    env.wait_confirmed();
    let record = env.topic.read().remove(0);
    assert!(record.partition >= 2, "{record:?}");
    topics::delete(&env.topic);
    // librdkafka would keep a batch of several records for the lost partition forever.
    env.insert(record.key().parse().unwrap(), 50);
    wait_for_metric(&mut worker, "in_flight_events", |events| events >= 50.0);
    env.topic = Topic::create(&env.topic.brokers, &env.topic.name, 2, &[]);
    let halt = worker.wait_for_refusal("kafka");
    assert!(halt.contains("2 partitions"), "{halt}");
    worker.stop();
}

#[apply(test)]
fn the_sender_leaves_a_broker_that_assigns_no_producer_id() {
    const COORDINATOR_LOAD_IN_PROGRESS: i16 = 14;
    let first = OnceLock::new();
    let (mut env, switch) = with_sender_fault(false, move |request, _| {
        if request.api_key == INIT_PRODUCER_ID
            && *first.get_or_init(|| request.connection) == request.connection
        {
            Action::EditResponse(with_error::<COORDINATOR_LOAD_IN_PROGRESS>)
        } else {
            Action::Forward
        }
    });
    switch.store(true, SeqCst);
    Sender::Builtin.run(|| env.start_and_deliver(1)).stop();
}

#[apply(test)]
#[before_release]
fn a_lost_observer_is_replaced_and_its_successor_reports_losses_and_outages() {
    const OUTAGE: &str = "no answer from Kafka";
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "the records are deleted with the topic");
    env.settings.witness = "kind = 'none'".to_owned();
    let (mut env, proxy) = behind_proxy(env, false);
    let (cut_off, senders) = (Flag::default(), SenderConnections::default());
    let is_cut_off = cut_off.clone();
    proxy.set_rule(
        move |request| match !senders.carry(request) && is_cut_off.is_raised() {
            true => Action::DropResponse,
            false => Action::Forward,
        },
    );
    let mut worker = Sender::Builtin.run(|| env.start_and_deliver(5));
    cut_off.raise();
    worker.wait_for_log("replaced the Kafka client that watches the topics");
    env.insert(1, 5);
    assert_eq!(wait_until_confirmed(&mut env), 0);
    worker.wait_for_log("cannot detect deleted or truncated topics");
    assert!(worker.logged(OUTAGE).is_empty(), "{:#?}", worker.log());

    // No client sees the topic missing, so only the acknowledged offsets show the loss.
    topics::recreate(&mut env, 6);
    proxy.set_rule(|_| Action::Forward);
    worker.wait_for_log("has lost events that Kafka had acknowledged");
    topics::delete(&env.topic);
    worker.wait_for_log("no longer exists");
    proxy.set_rule(|_| Action::DropResponse);
    worker.wait_for_log(OUTAGE);
    assert_eq!(worker.stream_starts().len(), 1, "{:#?}", worker.log());
    worker.stop();
}

#[apply(test)]
fn only_the_invalid_event_of_a_rejected_request_becomes_a_dead_letter() {
    const INVALID_RECORD: i16 = 87;
    let mut env = TestEnv::new();
    let letters = Topic::create(&env.brokers, &format!("{}.dead", env.topic.name), 1, &[]);
    configure_on_poison(&mut env, "dead_letter");
    let (mut env, proxy) = behind_proxy(env, false);
    let combined = Flag::default();
    let (queued, senders) = (Flag::default(), SenderConnections::default());
    let (seen, both, topic) = (combined.clone(), queued.clone(), env.topic.name.clone());
    proxy.set_rule(move |request| {
        if senders.carry(request) && request.api_key == INIT_PRODUCER_ID {
            both.wait("both events are queued");
        }
        let mut batches = request.batches.iter();
        if !batches.any(|batch| batch.topic == topic && batch.bytes() > 100_000) {
            return Action::Forward;
        }
        if request.batches.len() > 1 {
            seen.raise();
        }
        Action::Reject(INVALID_RECORD)
    });
    // Each event is the first of its partition, and so has a batch of its own.
    env.sql("BEGIN");
    env.insert(1, 1);
    let invalid = insert_large(&mut env);
    env.sql("COMMIT");
    env.skipped_ids.insert(invalid.clone());
    let mut worker = start_builtin(&env);
    wait_for_metric(&mut worker, "in_flight_events", |events| events >= 2.0);
    queued.raise();
    assert_eq!(letters.wait_for_count(1)[0].id(), invalid);
    env.wait_delivered_except_skipped();
    worker.stop();
    assert!(combined.is_raised());
}

#[apply(test)]
fn a_configured_message_size_enlarges_requests_until_one_is_rejected() {
    const MESSAGE_TOO_LARGE: i16 = 10;
    let mut env = TestEnv::new();
    env.settings.properties = "'message.max.bytes' = 16000000".to_owned();
    let (mut env, proxy) = behind_proxy(env, false);
    let (queued, senders) = (Flag::default(), SenderConnections::default());
    let both = queued.clone();
    proxy.set_rule(move |request| {
        if senders.carry(request) && request.api_key == INIT_PRODUCER_ID {
            both.wait("both events are queued");
        }
        match request.batches.iter().map(Batch::bytes).sum::<usize>() {
            ..=1_000_000 => Action::Forward,
            _ => Action::Reject(MESSAGE_TOO_LARGE),
        }
    });
    env.sql(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         SELECT n, 1, 'OrderPaid', jsonb_build_object('note', repeat('x', 600000)) FROM generate_series(1, 2) n",
    );
    let mut worker = start_builtin(&env);
    wait_for_metric(&mut worker, "in_flight_events", |events| events >= 2.0);
    queued.raise();
    assert_eq!(wait_until_confirmed(&mut env), 0);
    worker.stop();
    let reductions = worker.logged("Kafka requests are limited to 1000000 bytes");
    assert_eq!(reductions.len(), 1, "{:#?}", worker.log());
    assert!(worker.logged("reducing the batch size").is_empty());
}

#[apply(test)]
#[before_release]
fn check_tries_the_builtin_sender_and_only_reads() {
    let requests = Arc::new(Mutex::new(HashSet::new()));
    let rejecting = Flag::default();
    let (seen, rejects, lookup) = (requests.clone(), rejecting.clone(), OnceLock::new());
    let (mut env, switch) = with_sender_fault(true, move |request, _| {
        seen.lock().unwrap().insert(request.api_key);
        // The first connection finds the leader.
        if rejects.is_raised() && *lookup.get_or_init(|| request.connection) != request.connection {
            Action::DropResponse
        } else {
            Action::Forward
        }
    });
    switch.store(true, SeqCst);
    let report = Sender::Builtin.run(|| report_with_kafka(&env));
    assert!(!report.contains("built-in sender"), "{report}");
    // With `exactly_once`, the first connections would ask for the brokers' version.
    env.settings.kafka.clear();
    env.write_config();
    rejecting.raise();
    let report = Sender::Builtin.run(|| report_with_kafka(&env));
    for expected in [
        "kafka_refused",
        "the built-in sender does not",
        "at broker ",
    ] {
        assert!(report.contains(expected), "{report}");
    }
    assert_eq!(*requests.lock().unwrap(), [API_VERSIONS, METADATA].into());
}

#[apply(test)]
#[before_release]
fn the_builtin_sender_needs_no_more_connections_than_librdkafka() {
    for (exactly_once, connections) in [(true, 4), (false, 3)] {
        let (mut env, proxy) = behind_proxy(TestEnv::new(), exactly_once);
        proxy.limit_connections(connections);
        let mut worker = start_builtin(&env);
        env.insert(1, 1);
        assert_eq!(wait_until_confirmed(&mut env), 0);
        worker.stop();
    }
}

#[apply(test)]
fn a_leader_is_looked_up_without_a_further_connection() {
    let (mut env, proxy) = behind_proxy(TestEnv::new(), false);
    let mut worker = Sender::Builtin.run(|| env.start_and_deliver(1));
    let (topic, writing, looked_up) = (env.topic.name.clone(), OnceLock::new(), Flag::default());
    proxy.limit_connections(0);
    // The leader rejects events until it is asked for metadata on their connection.
    proxy.set_rule(move |request| {
        if request.api_key == METADATA && writing.get() == Some(&request.connection) {
            looked_up.raise();
        } else if request.batch_for(&topic).is_some() && !looked_up.is_raised() {
            writing.get_or_init(|| request.connection);
            return Action::Reject(NOT_LEADER_OR_FOLLOWER);
        }
        Action::Forward
    });
    env.insert(2, 1);
    assert_eq!(wait_until_confirmed(&mut env), 0);
    assert_eq!(worker.stream_starts().len(), 1);
    worker.stop();
}
