//! The sender that a stream gets without `kafka.sender`.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::eventually;
use crate::support::findings::report_with_kafka;
use crate::support::kafka_proxy::{
    API_VERSIONS, Action, KafkaProxy, POLICY_VIOLATION, PRODUCE, Request,
};
use crate::support::monitoring::scrape;
use crate::support::sender::Sender;
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, TestEnv};

const EXACTLY_ONCE: &str = "delivery = 'exactly_once'";
const MANY_PARTITIONS: i32 = 24;

/// Creates the stream with these settings of `[kafka]`, and returns what `init` has printed.
fn create(env: &mut TestEnv, kafka: &str) -> String {
    env.exempt(EVENTS, "there is no observer slot");
    env.configure(set().kafka(kafka));
    let init = Sender::Unset.run(|| env.run_ok(&["init", "--wait", "100"]));
    init.stdout + &init.stderr
}

fn check(env: &TestEnv) -> Value {
    report_with_kafka(env).parse().unwrap()
}

fn advises_a_switch(env: &TestEnv) -> bool {
    report_with_kafka(env).contains("builtin_sender")
}

/// Asserts that a worker publishes with this sender, and that every interface says so.
fn assert_sender(env: &mut TestEnv, kind: &str, reason: &str) {
    let mut worker = env.start_streaming();
    let published = env.topic.count();
    env.insert(1, 1);
    eventually("the event is published", || {
        (env.topic.count() > published).then_some(())
    });
    let start = &worker.stream_starts()[0];
    assert_eq!([&start["sender"], &start["sender_reason"]], [kind, reason]);
    let metrics = scrape(&mut worker);
    assert_eq!(metrics[&format!("sender_info{{sender=\"{kind}\"}}")], 1.0);
    assert_eq!(
        metrics[&format!("sender_reason_info{{reason=\"{reason}\"}}")],
        1.0
    );
    let shown: Value = worker.get("/status.json").1.parse().unwrap();
    assert_eq!([&shown["sender"], &shown["sender_reason"]], [kind, reason]);
    worker.stop();
    assert_eq!(
        check(env)["sender"],
        json!({ "kind": kind, "reason": reason })
    );
    let status = env.run(&["status"]).stdout;
    assert!(status.contains(&format!("{kind}, because")), "{status}");
}

fn with_proxy(rule: impl Fn(&Request) -> Action + Send + Sync + 'static) -> TestEnv {
    let mut env = TestEnv::new();
    let proxy = KafkaProxy::start(&env.kafka.brokers());
    proxy.set_rule(rule);
    env.brokers = proxy.brokers();
    env
}

/// Only the trial writes with a producer id during `init`.
fn is_trial(request: &Request) -> bool {
    (request.batches.iter()).any(|batch| batch.producer_id >= 0)
}

#[apply(test)]
fn a_broker_that_delays_some_answers_is_not_slow() {
    let writes = AtomicU32::new(0);
    let mut env = with_proxy(move |request| {
        if is_trial(request) && writes.fetch_add(1, Ordering::Relaxed) < 6 {
            std::thread::sleep(Duration::from_millis(120)); // a saturated broker
        }
        Action::Forward
    });
    let output = create(&mut env, EXACTLY_ONCE);
    assert!(output.contains("chose sender builtin"), "{output}");
}

#[apply(test)]
#[before_release]
fn exactly_once_gets_the_builtin_sender_after_a_trial_that_writes_no_event() {
    let written = Arc::new(Mutex::new(Vec::new()));
    let seen = written.clone();
    let mut env = with_proxy(move |request| {
        let batches = request.batches.iter().filter(|_| is_trial(request));
        (seen.lock().unwrap()).extend(batches.map(|batch| batch.topic.clone()));
        Action::Forward
    });
    let output = create(&mut env, EXACTLY_ONCE);
    assert!(output.contains("chose sender builtin"), "{output}");
    let topics = written.lock().unwrap().clone();
    assert!(!topics.is_empty() && !topics.contains(&env.topic.name));
    assert_sender(&mut env, "builtin", "exactly_once");
    assert!(!advises_a_switch(&env));

    env.configure(set().kafka(format!("{EXACTLY_ONCE}\nsender = 'librdkafka'")));
    assert_sender(&mut env, "librdkafka", "configured");
}

#[apply(test)]
#[before_release]
fn a_stream_keeps_its_sender_when_its_topic_grows_and_a_new_stream_chooses_again() {
    let mut env = TestEnv::new();
    create(&mut env, "");
    assert!(!advises_a_switch(&env));
    env.topic.grow(MANY_PARTITIONS);
    eventually("check sees the new partitions", || {
        advises_a_switch(&env).then_some(())
    });
    let again = create(&mut env, "");
    assert!(!again.contains("sender"), "{again}");
    assert_eq!(check(&env)["sender"]["reason"], "few_partitions");

    env.run_ok(&["drop"]);
    create(&mut env, "");
    assert_sender(&mut env, "builtin", "many_partitions");
}

#[apply(test)]
#[before_release]
fn a_stream_without_a_stored_choice_keeps_librdkafka() {
    let mut env = TestEnv::new();
    create(&mut env, EXACTLY_ONCE);
    env.run_ok(&["drop"]);
    create(&mut env, &format!("{EXACTLY_ONCE}\nsender = 'librdkafka'"));
    create(&mut env, EXACTLY_ONCE);
    assert_sender(&mut env, "librdkafka", "not_chosen");
    assert!(advises_a_switch(&env));
}

#[apply(test)]
fn the_partitions_of_topics_that_the_worker_will_create_count() {
    let mut env = TestEnv::new();
    env.settings.outbox = format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{}.{{event_type}}'",
        env.topic.name
    );
    let output = create(
        &mut env,
        &format!("new_topics.partitions = {MANY_PARTITIONS}"),
    );
    assert!(output.contains("chose sender builtin"), "{output}");
}

#[apply(test)]
fn a_trial_without_the_write_acl_prints_the_whole_grant() {
    const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
    let mut env = with_proxy(|request| match is_trial(request) {
        true => Action::Reject(TOPIC_AUTHORIZATION_FAILED),
        false => Action::Forward,
    });
    let output = create(&mut env, EXACTLY_ONCE);
    assert!(output.contains("kafka-acls.sh"), "{output}");
}

/// Makes the built-in sender use a version of Produce in which the broker rejects zstd.
fn hide_zstd(request: &Request) -> Action {
    match (request.api_key, request.version) {
        (API_VERSIONS, 0) => Action::EditResponse(without_zstd),
        _ => Action::Forward,
    }
}

/// Lowers the highest version of Produce to 6, in an ApiVersions response of version 0.
fn without_zstd(response: &mut [u8]) {
    // The length, the correlation id, the error code and the number of entries precede the entries.
    let mut entries = response[14..].as_chunks_mut::<6>().0.iter_mut();
    let produce = entries.find(|entry| entry[..2] == PRODUCE.to_be_bytes());
    produce.unwrap()[5] = 6;
}

#[apply(test)]
fn a_codec_that_is_configured_later_does_not_stall_the_chosen_sender() {
    let mut env = with_proxy(hide_zstd);
    create(&mut env, EXACTLY_ONCE);
    env.configure(set().properties("'compression.type' = 'zstd'"));
    assert_sender(&mut env, "builtin", "exactly_once");
}

#[apply(test)]
#[before_release]
fn brokers_that_do_not_suit_the_builtin_sender_get_librdkafka() {
    type Rule = fn(&Request) -> Action;
    let cases: [(&str, Rule); 3] = [
        ("trial_failed", |request| match is_trial(request) {
            true => Action::Reject(POLICY_VIOLATION),
            false => Action::Forward,
        }),
        ("slow_brokers", |request| {
            if request.api_key == PRODUCE {
                std::thread::sleep(Duration::from_millis(200)); // a write to object storage
            }
            Action::Forward
        }),
        ("missing_codec", hide_zstd),
    ];
    for (reason, rule) in cases {
        let mut env = with_proxy(rule);
        env.settings.properties = "'compression.type' = 'zstd'".to_owned();
        let output = create(&mut env, EXACTLY_ONCE);
        let expected = json!({ "kind": "librdkafka", "reason": reason });
        assert_eq!(check(&env)["sender"], expected, "{output}");
        let has_failed = reason == "trial_failed";
        assert_eq!(output.contains("POLICY_VIOLATION"), has_failed, "{output}");
    }
}
