//! Tests `kafka.partitioner` against librdkafka's own partitioners, and a change of it.

use std::collections::BTreeSet;
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use serde_json::Value;

use crate::support::eventually;
use crate::support::servers::{shared_kafka, shared_postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::verification::verify;

const TABLE: &str = "CREATE TABLE event (id serial PRIMARY KEY, aggregateid text, payload text DEFAULT '{}', published_at timestamptz)";
const INSERT: &str = "INSERT INTO event (aggregateid) SELECT generate_series(1, 20)";

fn choose(env: &mut TestEnv, partitioner: &str) {
    env.configure(set().kafka(format!("partitioner = '{partitioner}'")));
}

/// Returns an environment in whose topic a poller has put the keys 1 to 20, with the ids 1001 to 1020.
fn after_poller(partitioner: &str) -> TestEnv {
    let mut env = TestEnv::with(shared_postgres(), shared_kafka(), TABLE, &[]);
    env.exempt(EVENTS, "the events are in another table");
    env.exempt(POSITIONS, "recover creates the slot before the position");
    let topic = &env.topic.name.clone();
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'event'\npreset = 'debezium-router'\ntopic = '{topic}'"
    )));
    let poller: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", &env.brokers)
        .set("partitioner", partitioner)
        .create()
        .unwrap();
    for n in 1..=20 {
        let (key, id) = (n.to_string(), (1000 + n).to_string());
        let (name, value) = ("id", Some(&id));
        let headers = OwnedHeaders::new().insert(Header { key: name, value });
        let record = BaseRecord::to(topic).key(&key).payload("").headers(headers);
        poller.send(record).unwrap();
    }
    poller.flush(Duration::from_secs(30)).unwrap();
    env
}

/// Returns the number of distinct pairs of a key and a partition, once the topic has this many records.
fn placements(env: &TestEnv, records: usize) -> usize {
    let records = env.topic.wait_for_count(records).into_iter();
    BTreeSet::from_iter(records.map(|record| (record.key, record.partition))).len()
}

#[apply(test)]
#[before_release]
fn the_pollers_partitioner_is_named_and_keeps_every_key_in_place() {
    let mut env = after_poller("consistent_random");
    let advice = r#"set kafka.partitioner = "crc32", which"#;
    // `check` omits the warning if it cannot sample the topic within two seconds.
    eventually("check names the partitioner", || {
        env.run(&["check"]).stdout.contains(advice).then_some(())
    });
    let plan = env
        .run_ok(&["cutover", "--dry-run", "--accept-differences"])
        .stderr;
    assert!(plan.contains(advice), "{plan}");
    choose(&mut env, "CRC");
    env.assert_usage_error(&["init"], &["partitioner", "crc32"]);

    choose(&mut env, "crc32");
    env.sql(INSERT);
    let moved = env.run_ok(&["cutover", "--drain", "--wait", "100"]).stderr;
    assert!(!moved.contains("keys will move"), "{moved}");
    let mut worker = env.start_streaming();
    env.sql(INSERT);
    assert_eq!(placements(&env, 60), 20);
    verify(&env, &[], 0);
    worker.stop();

    env.settings.kafka.clear();
    env.write_config();
    let refused = env.run(&["backfill"]);
    assert_eq!(refused.code, Some(3), "{refused:#?}");
    assert!(refused.stderr.contains("the stream uses crc32"));
}

#[apply(test)]
#[before_release]
fn a_change_must_be_accepted_and_earlier_records_are_still_found() {
    let mut env = after_poller("fnv1a");
    env.run_ok(&["init", "--accept-differences", "--wait", "100"]);
    let mut worker = env.start_streaming();
    env.sql(INSERT);
    assert!(placements(&env, 40) > 20);
    // Nothing records that the poller's keys are elsewhere.
    for n in 1..=3 {
        let (id, key) = ((1000 + n).to_string(), n.to_string());
        let found = env.run(&["locate", "--id", &id, "--key", &key, "--wait", "0"]);
        assert!(found.stdout.contains("record: topic"), "{found:#?}");
    }
    worker.stop();
    env.wait_slot_released();

    choose(&mut env, "fnv1a");
    let mut worker = env.start();
    let refusal = worker.wait_for_refusal("kafka");
    assert!(refusal.contains("the stream uses murmur2"), "{refusal}");
    let checked = env.run_retrying_timeouts(&["check"]).stdout;
    assert!(checked.contains("FAULT  partitioner_changed"), "{checked}");
    worker.stop();
    env.wait_slot_released();
    let anew = env.run(&["init", "--start-over", "--from-now"]);
    assert!(
        anew.code == Some(3) && anew.stderr.contains("set it to murmur2 again"),
        "{anew:#?}"
    );
    env.run_ok(&["init", "--accept-kafka"]);

    // No watermark covers the first rows, so `recover` has to find their records.
    env.sql(INSERT);
    env.sql("DELETE FROM outbox_tailer.watermark");
    env.sql(&format!("SELECT pg_drop_replication_slot('{}')", env.slot));
    let before = placements(&env, 40);
    let recovered = env.run_ok(&["recover", "--json", "--wait", "100"]).stdout;
    let recovered: Value = serde_json::from_str(&recovered).unwrap();
    assert_eq!(recovered["published"], 20, "{recovered:#}");
    assert_eq!(placements(&env, 60), before, "as the poller placed them");
    let mut worker = env.start_streaming();
    let report = verify(&env, &[], 6);
    let count = |verdict: &str| report["verdicts"][verdict].as_u64().unwrap();
    assert_eq!(count("cannot_tell"), before as u64 - 20, "{report:#}");
    assert_eq!(count("present") + count("cannot_tell"), 40, "{report:#}");
    let found = env.run(&["locate", "--key", "1", "--wait", "0"]).stdout;
    assert_eq!(found.matches("record: topic").count(), 3, "{found}");
    let checked = env.run_retrying_timeouts(&["check"]).stdout;
    assert!(!checked.contains("partitioner"), "{checked}");
    worker.stop();
}
