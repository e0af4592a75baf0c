//! Each kind of broker rejection and connection failure is reported with its own cause, by the
//! worker and by commands.

use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::support::eventually;
use crate::support::kafka_proxy::{API_VERSIONS, Action, KafkaProxy, LIST_OFFSETS};
use crate::support::servers::{self, Kafka, no_oldest_kafka};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, OUTBOX, TestEnv};
use crate::support::timeouts::run_parallel;
use crate::support::users::{send, string};

/// Inserts one event of key 2 with `bytes` bytes of random payload.
fn insert_large(env: &mut TestEnv, bytes: usize) {
    env.sql(&format!(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         SELECT 2, 1, 'Large', jsonb_build_object('large', string_agg(md5(random()::text), '')) FROM generate_series(1, {})",
        bytes / 32
    ));
}

#[apply(test)]
fn an_event_larger_than_a_log_segment_halts_the_worker_and_is_named() {
    let settings = [
        ("max.message.bytes", "5000000"),
        ("segment.bytes", "1048576"),
    ];
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        OUTBOX,
        &settings,
    );
    env.exempt(EVENTS, "the last event is unpublishable");
    env.init();
    let mut worker = env.start_streaming();
    env.insert_many(1, 20_000); // spans several segments, but each batch fits into one
    eventually("they are in the topic", || {
        (env.topic.count() >= 20_000).then_some(())
    });
    insert_large(&mut env, 2_000_000);
    let message = worker.wait_for_refusal("poison");
    for text in [
        "key 2",
        "segment.bytes is 1048576",
        "--add-config segment.bytes=2031616`",
        "outbox-tailer skip",
    ] {
        assert!(message.contains(text), "{text:?} is not in {message}");
    }
    worker.stop();
}

#[apply(test)]
fn an_oversized_compressed_event_is_reported_with_the_limit_that_applies() {
    let limit = [("max.message.bytes", "100000")];
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        OUTBOX,
        &limit,
    );
    env.exempt(EVENTS, "the event is unpublishable");
    env.configure(set().properties("\"compression.type\" = \"lz4\""));
    env.init();
    let mut worker = env.start_streaming();
    insert_large(&mut env, 200_000);
    let message = worker.wait_for_refusal("poison");
    for text in [
        "key 2",
        "the topic's max.message.bytes is 100000",
        "--add-config max.message.bytes=262144`",
    ] {
        assert!(message.contains(text), "{text:?} is not in {message}");
    }
    worker.stop();
}

#[apply(test)]
fn an_event_with_a_future_timestamp_column_halts_the_worker_and_can_be_skipped() {
    let mut env = TestEnv::new();
    env.sql("ALTER TABLE outbox_event ADD valid_from timestamptz DEFAULT now()");
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = {:?}\ntimestamp_column = 'valid_from'",
        env.topic.name
    )));
    env.init();
    env.insert(1, 3);
    let ahead = "INSERT INTO outbox_event (order_id, revision, event_type, payload, valid_from)
                 VALUES (2, 1, 'Price', '{}', now() + interval '1 year') RETURNING event_id::text";
    let id: String = env.value(ahead);
    env.insert(1, 3);
    let mut worker = env.start();
    let message = worker.wait_for_refusal("poison");
    for text in [
        "too far in the future",
        "message.timestamp.after.max.ms",
        &format!("skip {id}"),
    ] {
        assert!(message.contains(text), "{message}");
    }
    env.skipped_ids.insert(id.clone());
    env.wait_refusal_recorded();
    env.run_ok(&["skip", &id]);
    env.wait_delivered_except_skipped();
    worker.wait_for_log(&format!("event {id} is not published"));
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_rejected_timestamp_suggests_the_topic_setting_before_skip() {
    follow_advice_on_timestamps(servers::shared_kafka(), "message.timestamp.before.max.ms");
}

#[apply(test)]
#[before_release]
#[unless(no_oldest_kafka)]
fn a_rejected_timestamp_suggests_the_setting_that_an_old_broker_has() {
    let kafka = Arc::new(Kafka::start_oldest());
    follow_advice_on_timestamps(kafka, "message.timestamp.difference.max.ms");
}

fn follow_advice_on_timestamps(kafka: Arc<Kafka>, setting: &str) {
    let limit = [(setting, "4000")];
    let mut env = TestEnv::with(servers::shared_postgres(), kafka, OUTBOX, &limit);
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = {:?}\ntimestamp = 'commit'",
        env.topic.name
    )));
    env.init();
    eventually("check reports the limit", || {
        let checked = env.run(&["check", "--json"]).stdout;
        checked.contains("\"topic_time_limit\"").then_some(())
    });
    env.insert(1, 3);
    let committed = Instant::now();
    let age = Duration::from_secs(6);
    eventually("they are old", || (committed.elapsed() > age).then_some(()));
    let mut worker = env.start();
    let message = worker.wait_for_refusal("poison");
    let at = |text: &str| {
        message
            .find(text)
            .unwrap_or_else(|| panic!("{text:?} is not in {message}"))
    };
    assert!(
        at(&format!("raise {setting}")) < at("outbox-tailer skip"),
        "{message}"
    );
    at("currently 4000");
    worker.stop();
    env.topic.set(setting, "9223372036854775807");
    // The broker may apply the new limit only after a short delay.
    let mut worker = eventually("the topic accepts the events", || {
        let mut worker = env.start();
        let is_refused = eventually("the worker publishes or halts", || {
            match worker.halts().len() {
                0 => (env.topic.count() == 3).then_some(false),
                _ => Some(true),
            }
        });
        if is_refused {
            worker.stop();
        }
        (!is_refused).then_some(worker)
    });
    env.wait_delivered();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn the_worker_and_the_commands_report_the_same_connection_failure() {
    let [lost, nowhere, login] = [(); 3].map(|()| servers::free_port());
    let jaas =
        "org.apache.kafka.common.security.plain.PlainLoginModule required user_tailer=\"S3cr3t\";";
    let kafka = Arc::new(Kafka::start(&[
        "listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,LOST:PLAINTEXT,LOGIN:SASL_PLAINTEXT",
        &format!(
            "listeners=PLAINTEXT://127.0.0.1:{{port}},LOST://127.0.0.1:{lost},LOGIN://127.0.0.1:{login}"
        ),
        &format!(
            "advertised.listeners=PLAINTEXT://127.0.0.1:{{port}},LOST://127.0.0.1:{nowhere},LOGIN://127.0.0.1:{login}"
        ),
        "listener.name.login.sasl.enabled.mechanisms=PLAIN",
        &format!("listener.name.login.plain.sasl.jaas.config={jaas}"),
    ]));
    let mute = TcpListener::bind(("127.0.0.1", 0)).unwrap(); // accepts connections and never responds
    let silent = mute.local_addr().unwrap().port();
    let sasl = "'security.protocol' = 'SASL_PLAINTEXT'\n'sasl.mechanism' = 'PLAIN'\n'sasl.username' = 'tailer'";
    let cases = [
        (
            lost,
            "",
            format!("advertises broker address 127.0.0.1:{nowhere}"),
            "its advertised.listeners",
        ),
        (
            nowhere,
            "",
            format!("could not connect to 127.0.0.1:{nowhere}"),
            "correct kafka.brokers",
        ),
        (
            login,
            sasl,
            format!("127.0.0.1:{login} rejected the login"),
            "correct sasl.*",
        ),
        (
            login,
            "",
            format!("127.0.0.1:{login} expects another protocol"),
            "correct security.protocol",
        ),
        (
            kafka.port,
            sasl,
            format!("127.0.0.1:{} expects another protocol", kafka.port),
            "correct security.protocol",
        ),
        (silent, "", "in time".to_owned(), "firewall"),
    ];
    run_parallel(cases.map(|(port, properties, cause, remedy)| {
        let kafka = Arc::clone(&kafka);
        move || {
            let mut env = TestEnv::on(servers::shared_postgres(), kafka);
            env.init(); // uses the working listener
            env.start_and_deliver(1).stop();
            if !properties.is_empty() {
                env.settings.kafka = "sasl_password = 'wr0ng'".to_owned();
            }
            env.settings.properties = properties.to_owned();
            env.brokers = format!("127.0.0.1:{port}");
            env.write_config();
            let mut worker = env.start();
            let waits = worker.wait_for_log("waiting: no answer from Kafka");
            let output = env.run(&["init", "--accept-kafka"]);
            let checked = env.run(&["check"]);
            let verified = env.run(&["verify"]);
            assert_eq!(output.code, Some(4), "{output:#?}");
            for message in [
                waits["message"].as_str().unwrap(),
                output.line(),
                &checked.stdout,
                verified.line(),
            ] {
                let words = message.split_whitespace().collect::<Vec<_>>().join(" ");
                assert!(
                    words.contains(&cause) && words.contains(remedy),
                    "{cause:?}, {remedy:?}: {message}"
                );
                assert!(!words.contains("kafka-acls.sh"), "{message}");
            }
            assert_eq!(worker.get("/readyz").0, 503);
            worker.stop();
        }
    }));
}

#[apply(test)]
#[before_release]
fn an_outage_is_logged_when_it_begins_and_when_it_ends() {
    let kafka = Arc::new(Kafka::start(&[]));
    let mut env = TestEnv::on(servers::shared_postgres(), Arc::clone(&kafka));
    env.init();
    let mut worker = env.start_and_deliver(10);
    let outage = Instant::now();
    kafka.stop("KILL");
    let begins = worker.wait_for_log("no answer from Kafka");
    assert!(
        begins["message"]
            .as_str()
            .unwrap()
            .contains("could not connect to"),
        "{begins}"
    );
    env.insert(1, 10);
    kafka.start_again();
    worker.wait_for_log("Kafka is reachable again");
    env.wait_delivered();
    let is_loud = |line: &serde_json::Value| line["level"] == "WARN" || line["level"] == "ERROR";
    let loud: Vec<_> = worker.log().into_iter().filter(is_loud).collect();
    // A long outage is logged again periodically.
    assert!(
        loud.len() as u64 <= 2 + outage.elapsed().as_secs() / 30,
        "{loud:#?}"
    );
    assert_eq!(worker.stream_starts().len(), 1);
    worker.stop();
}

/// Sets the default `producer_byte_rate` quota with AlterClientQuotas, API key 49, version 0
/// (<https://kafka.apache.org/protocol>).
fn limit_producers(kafka: &Kafka, bytes_per_second: f64) {
    let mut request: Vec<u8> = [49i16, 0].map(i16::to_be_bytes).concat();
    request.extend(0i32.to_be_bytes()); // correlation id
    request.extend(string("test"));
    request.extend([1i32, 1].map(i32::to_be_bytes).concat()); // one entry of one entity
    request.extend(string("client-id"));
    request.extend((-1i16).to_be_bytes()); // the default entity
    request.extend(1i32.to_be_bytes());
    request.extend(string("producer_byte_rate"));
    request.extend(bytes_per_second.to_be_bytes());
    request.extend([0, 0]); // remove = false, validate_only = false
    send(kafka.port, &request);
}

#[apply(test)]
#[before_release]
fn quota_throttling_is_distinguished_from_an_outage() {
    let kafka = Arc::new(Kafka::start(&[]));
    let mut env = TestEnv::on(servers::shared_postgres(), Arc::clone(&kafka));
    env.exempt(EVENTS, "the quota delays some events");
    env.init();
    let mut worker = env.start_streaming();
    limit_producers(&kafka, 1000.0);
    env.insert(1, 1000);
    env.topic.wait_for_count(1000); // the broker throttles later requests for the bytes it has accepted
    env.insert(1, 1000);
    let throttled = worker.wait_for_log("quota is throttling").to_string();
    for quota in ["producer_byte_rate", "request_percentage"] {
        assert!(throttled.contains(quota), "{throttled}");
    }
    worker.kill();
}

/// The proxy announces a pause, and holds each sender's probes until it is over. It passes metadata
/// requests, which in a cluster can go to another broker.
#[apply(test)]
#[before_release]
fn a_connection_that_a_quota_has_paused_stays_open() {
    /// The statistics report a pause within 5 s.
    const NOTICED_AFTER: Duration = Duration::from_secs(8);
    /// It leaves time for a round of probes, and for their timeout.
    const PAUSE: Duration = Duration::from_secs(23);
    /// A Produce response ends with `throttle_time_ms` and an empty list of tagged fields.
    fn announce_pause(response: &mut [u8]) {
        let at = response.len() - 5;
        response[at..at + 4].copy_from_slice(&(PAUSE.as_millis() as i32).to_be_bytes());
    }

    let mut env = TestEnv::new();
    let proxy = KafkaProxy::start(&env.kafka.brokers());
    env.brokers = proxy.brokers();
    env.configure(set().kafka("producers = 1"));
    env.init();
    // The connection and the time of each batch of events.
    let batches = Arc::new(Mutex::new(Vec::<(u16, Instant)>::new()));
    let (seen, topic) = (Arc::clone(&batches), env.topic.name.clone());
    proxy.set_rule(move |request| {
        if request.batch_for(&topic).is_some() {
            seen.lock()
                .unwrap()
                .push((request.connection, Instant::now()));
            return Action::EditResponse(announce_pause);
        }
        let first = seen.lock().unwrap().first().copied();
        if let Some((paused, since)) = first
            && request.connection == paused
            && [LIST_OFFSETS, API_VERSIONS].contains(&request.api_key)
            && since.elapsed() > NOTICED_AFTER
        {
            std::thread::sleep(PAUSE.saturating_sub(since.elapsed()));
        }
        Action::Forward
    });
    let mut worker = env.start_streaming();
    env.insert(1, 1);
    env.topic.wait_for_count(1);
    std::thread::sleep(PAUSE);
    env.insert(1, 1);
    env.wait_confirmed();
    worker.stop();
    let batches = batches.lock().unwrap().clone();
    assert!(
        batches
            .iter()
            .all(|(connection, _)| *connection == batches[0].0),
        "the producer has reconnected: {batches:?}"
    );
}
