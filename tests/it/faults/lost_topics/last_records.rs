//! A partition that has lost records and was refilled is found by the hash of its last record.

use serde_json::json;

use super::partitions::losing;
use super::{LOST, status};
use crate::support::eventually;
use crate::support::monitoring::wait_for_metric;
use crate::support::oracle::Message;
use crate::support::pruning::{prune, stored, watermark_passed};
use crate::support::settings::set;
use crate::support::test_env::TestEnv;
use crate::support::topics::{delete_records, produce, produce_with_header_name, recreate};
use crate::support::verification::{next_pass, verify};
use crate::support::worker::Worker;

const HASHED: &str = "SELECT (last_record_offset + 1)::text FROM outbox_tailer.topic_offset WHERE last_record_hash IS NOT NULL";

/// Returns a worker, with only its own privileges, whose pass has read the last of five events.
fn verified(kafka: &str) -> (TestEnv, Worker) {
    let mut env = losing();
    env.settings.worker += "\n[verify]\ninterval = '1s'";
    env.configure(set().kafka(kafka));
    let role = format!("tailer_{}", env.database);
    env.sql(&format!("CREATE ROLE {role} LOGIN REPLICATION"));
    env.run_ok(&["init", "--worker-role", &role, "--wait", "100"]);
    env.log_in_as(&role);
    let worker = env.start_streaming();
    env.log_in_as("postgres");
    env.insert(1, 5);
    watermark_passed(&mut env);
    next_pass(&mut env);
    // With `exactly_once`, a transaction marker can precede the last record.
    let end = env.topic.read().last().unwrap().offset + 1;
    assert_eq!(env.texts::<Vec<String>>(HASHED), [end.to_string()]);
    (env, worker)
}

/// Replaces the topic's records with more of another producer, while no worker runs.
fn refill(env: &mut TestEnv, worker: &mut Worker) {
    worker.stop();
    env.wait_slot_released();
    let other = Message {
        headers: vec![("id".into(), Some("other".into()))],
        ..env.topic.read().remove(0)
    };
    recreate(env, 6);
    produce(&env.topic, &vec![other; 20]);
}

fn assert_prune_keeps_the_rows(env: &mut TestEnv) {
    let pruned = prune(env, &[]).stdout;
    assert!(pruned.contains(LOST), "{pruned}");
    assert_eq!(stored(env).len(), 5);
}

fn accept_and_prune(env: &mut TestEnv) {
    let name = env.topic.name.clone();
    env.run_ok(&["init", "--accept-lost-topic", &name]);
    prune(env, &[]);
    assert!(stored(env).is_empty());
}

#[apply(test)]
#[before_release]
fn a_pass_records_the_loss_of_a_refilled_partition() {
    let (mut env, mut worker) = verified("delivery = 'exactly_once'");
    refill(&mut env, &mut worker);
    let mut worker = env.start_streaming();
    wait_for_metric(&mut worker, "lost_topics", |lost| lost == 1.0);
    assert_prune_keeps_the_rows(&mut env);
    accept_and_prune(&mut env);
    next_pass(&mut env);
    wait_for_metric(&mut worker, "lost_topics", |lost| lost == 0.0);
    worker.stop();
}

#[apply(test)]
fn prune_finds_a_refilled_partition_without_a_worker() {
    let (mut env, mut worker) = verified("");
    refill(&mut env, &mut worker);
    assert_prune_keeps_the_rows(&mut env);
    accept_and_prune(&mut env);
}

#[apply(test)]
#[before_release]
fn a_header_name_that_is_not_utf8_stops_neither_a_pass_nor_verify() {
    let (mut env, mut worker) = verified("");
    produce_with_header_name(&env.topic, env.topic.read()[0].partition, c"gr\xF6\xDFe");
    eventually("a pass hashes the record", || {
        next_pass(&mut env);
        (env.texts::<Vec<String>>(HASHED) == ["6"]).then_some(())
    });
    assert_eq!(verify(&env, &[], 0)["verdicts"]["present"], 5);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_transaction_marker_in_the_place_of_the_last_record_is_a_loss_unless_the_topic_is_compacted() {
    use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};

    let (mut env, mut worker) = verified("");
    worker.stop();
    let partition = env.topic.read()[0].partition;
    recreate(&mut env, 6);
    let other: BaseProducer = rdkafka::ClientConfig::new()
        .set("bootstrap.servers", &env.topic.brokers)
        .set("transactional.id", &env.topic.name)
        .create()
        .unwrap();
    let limit = std::time::Duration::from_secs(120);
    other.init_transactions(limit).unwrap();
    for _ in 0..2 {
        other.begin_transaction().unwrap();
        for _ in 0..4 {
            let record = BaseRecord::to(&env.topic.name).partition(partition);
            other.send(record.key("k").payload("other")).unwrap();
        }
        other.commit_transaction(limit).unwrap();
    }
    assert_prune_keeps_the_rows(&mut env);
    // To a reader, a record that compaction has removed leaves the same gap.
    env.topic.set("cleanup.policy", "compact");
    eventually("prune deletes the rows", || {
        prune(&env, &[]);
        stored(&mut env).is_empty().then_some(())
    });
}

#[apply(test)]
#[before_release]
fn deleted_records_are_no_loss_and_a_newer_record_replaces_the_hash() {
    let (mut env, mut worker) = verified("");
    delete_records(&env, 0);
    next_pass(&mut env);
    env.insert(1, 2);
    watermark_passed(&mut env);
    next_pass(&mut env);
    assert_eq!(env.texts::<Vec<String>>(HASHED), ["7"]);
    assert_eq!(status(&env)["lost_topics"], json!([]));
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty() && worker.logged(LOST).is_empty());
    worker.stop();
}
