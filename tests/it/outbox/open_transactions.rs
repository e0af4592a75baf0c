//! Tests reading a topic while a Kafka transaction is open, and while retention deletes records.

use outbox_tailer::internal::{ReadStart, config, read_topic, transactional_id};
use rdkafka::config::ClientConfig;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};

use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::topics::{TIMEOUT, delete_records, open_transaction};
use crate::support::{eventually, worker};

fn environment(delivery: &str) -> TestEnv {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "another producer writes to the topic");
    env.exempt(POSITIONS, "the slot is dropped");
    env.configure(set().kafka(format!("delivery = '{delivery}'")));
    env.init();
    env
}

/// Publishes 10 events, inserts 5 more and drops the slot.
fn publish_and_drop_slot(env: &mut TestEnv) {
    let mut worker = env.start_streaming();
    env.insert(1, 10);
    env.wait_confirmed();
    worker.stop();
    env.wait_slot_released();
    env.insert(1, 5);
    // Without a watermark, only the topic shows what was published.
    env.sql(&format!(
        "SELECT pg_drop_replication_slot('{}'); DELETE FROM outbox_tailer.watermark",
        env.slot
    ));
}

#[apply(test)]
#[before_release]
fn recover_waits_for_the_transaction_of_another_producer() {
    let mut env = environment("exactly_once");
    let other = open_transaction(&env.topic, &env.database, "other");
    publish_and_drop_slot(&mut env);
    let inventory = env.inventory();
    let output = env.run_retrying_timeouts(&["recover", "--wait", "1"]);
    assert_eq!(output.code, Some(4), "{output:#?}");
    assert!(
        output
            .stderr
            .contains("an open Kafka transaction hides the records from offset 0"),
        "{output:#?}"
    );
    assert_eq!(env.inventory(), inventory);
    assert!(
        env.run_ok(&["recover", "--dry-run"])
            .stderr
            .contains("hidden events are counted as missing")
    );

    let mut waiting = worker::spawn(&env.config, &["recover", "--wait", "100"]);
    let mut notes =
        std::io::BufRead::lines(std::io::BufReader::new(waiting.stderr.take().unwrap()));
    assert!(notes.any(|line| line.unwrap().contains("waiting: an open Kafka transaction")));
    other.abort_transaction(TIMEOUT).unwrap();
    let output = waiting.wait_with_output().unwrap();
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("published 5 events"),
        "{output:?}"
    );
    assert_eq!(env.topic.wait_for_count(15).len(), 15);
}

#[apply(test)]
#[before_release]
fn recover_aborts_the_transaction_of_a_killed_worker() {
    let mut env = environment("exactly_once");
    publish_and_drop_slot(&mut env);
    let system: String = env.value("SELECT system_identifier::text FROM pg_control_system()");
    let next: String = env.value("SELECT event_id::text FROM outbox_event WHERE revision = 11");
    let killed = open_transaction(
        &env.topic,
        &transactional_id("outbox-tailer", &system, &env.slot),
        &next,
    );
    let output = env.run_ok(&["recover", "--wait", "100"]);
    assert!(output.stdout.contains("published 5 events"), "{output:#?}");
    assert!(killed.commit_transaction(TIMEOUT).is_err());
    assert_eq!(env.topic.wait_for_count(15).len(), 15);
}

#[apply(test)]
#[before_release]
fn with_at_least_once_recover_reports_the_transaction_and_continues() {
    let mut env = environment("at_least_once");
    let other = open_transaction(&env.topic, &env.database, "other");
    publish_and_drop_slot(&mut env);
    let output = env.run_ok(&["recover", "--wait", "5"]);
    assert!(
        output.stderr.contains("hidden events are published again"),
        "{output:#?}"
    );
    other.abort_transaction(TIMEOUT).unwrap();
}

#[apply(test)]
fn a_reader_continues_at_the_oldest_record_that_retention_has_left() {
    let mut env = TestEnv::new();
    // One small batch per fetch, and no prefetching.
    env.configure(set().properties("'queued.min.messages' = 1\n'fetch.message.max.bytes' = 1"));
    let mut config = ClientConfig::new();
    config
        .set("bootstrap.servers", &env.topic.brokers)
        .set("batch.num.messages", "1");
    let producer: BaseProducer = config.create().unwrap();
    for n in 0..600 {
        producer
            .send(
                BaseRecord::<(), str>::to(&env.topic.name)
                    .partition(n % 6)
                    .payload("x"),
            )
            .unwrap();
    }
    producer.flush(TIMEOUT).unwrap();
    eventually("the records are in the topic", || {
        (env.topic.count() == 600).then_some(())
    });
    let kafka = config::load(
        Some(&env.config),
        [].into_iter(),
        &config::Overrides::default(),
    )
    .unwrap()
    .kafka;
    let mut deleted = false;
    let mut survivors = 0;
    let is_whole = read_topic(&kafka, &env.topic.name, ReadStart::Beginning, |message| {
        if !std::mem::replace(&mut deleted, true) {
            delete_records(&env, 1);
        }
        survivors += i32::from(rdkafka::Message::offset(message) == 99);
    });
    assert_eq!((is_whole.unwrap(), survivors), (false, 6));
}
