//! What one row can do to the worker and to other services.

use std::sync::Arc;

use rdkafka::config::ClientConfig;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use serde_json::Value;

use crate::support::oracle::Topic;
use crate::support::pruning::{EAGER, calm, prune, watermark_passed};
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::unpublishable::configure_on_poison;
use crate::support::verification::next_pass;

const MIB: u64 = 1 << 20;

/// Inserts an event whose payload is stored in a few bytes, and has this size as text.
fn insert_huge(env: &mut TestEnv, key: i64, bytes: u64) -> String {
    env.value(&format!(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         SELECT {key}, 100, 'T', jsonb_agg(1e131071) FROM generate_series(1, {}) RETURNING event_id::text",
        bytes >> 17
    ))
}

fn insert_small(env: &mut TestEnv, key: i64, event_type: &str) -> String {
    env.value(&format!(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         VALUES ({key}, 1, '{event_type}', '1') RETURNING event_id::text"
    ))
}

#[apply(test)]
fn no_row_is_routed_to_a_reserved_topic() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "events become dead letters");
    let topic = env.topic.name.clone();
    let (witness, dead) = (format!("{topic}.witness"), format!("{topic}.dead"));
    let outbox = |topic: &str| {
        format!(
            "[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}'\non_poison = 'dead_letter'\ndead_letter_topic = '{dead}'\n"
        )
    };
    env.configure(
        set()
            .witness(format!("topic = '{witness}'"))
            .outbox(outbox(&witness)),
    );
    env.assert_usage_error(&["init"], &["is reserved"]);
    env.configure(set().outbox(outbox("{event_type}")));
    env.init();
    let mut worker = env.start_streaming();
    let reserved = [
        &*witness,
        &dead,
        "outbox-tailer.witness",
        "outbox-tailer.dead-letters",
        "__consumer_offsets",
    ];
    let ids = Vec::from_iter(
        (1..)
            .zip(reserved)
            .map(|(key, to)| insert_small(&mut env, key, to)),
    );
    let next = insert_small(&mut env, 9, &topic);
    env.topic.wait_for([&next]);
    let dead = Topic::at(&env.brokers, &dead, 1);
    for letter in dead.wait_for(&ids) {
        let reason = letter.header("dead_letter_reason").unwrap();
        assert!(reason.contains("is reserved"), "{reason}");
    }
    worker.stop();
    dead.delete();
    Topic::at(&env.brokers, &witness, 1).delete();
}

#[apply(test)]
#[before_release]
fn recover_replaces_a_witness_record_with_an_implausible_epoch() {
    let mut env = TestEnv::new();
    env.exempt(POSITIONS, "recover replaces the slot");
    let witness = Topic::at(&env.brokers, &format!("{}.witness", env.topic.name), 1);
    env.configure(set().witness(format!("topic = '{}'", witness.name)));
    env.init();
    env.start_and_deliver(3).stop();
    let last = witness.read().pop().unwrap();
    let mut forged: Value = serde_json::from_str(&last.value()).unwrap();
    forged["epoch"] = i64::MAX.into();
    let producer: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", &env.brokers)
        .create()
        .unwrap();
    let (key, value) = (last.key(), forged.to_string());
    let record = BaseRecord::to(&witness.name).key(&key).payload(&value);
    producer.send(record).unwrap();
    producer.flush(None).unwrap();

    let mut worker = env.start();
    let message = worker.wait_for_refusal("identity");
    assert!(message.contains("is implausible"), "{message}");
    env.insert(1, 2);
    let recovered = env.run_ok(&["recover", "--accept-identity", "--wait", "100"]);
    assert!(!recovered.stdout.contains("nothing to recover"));
    worker.wait_for_session(1);
    env.insert(1, 2);
    assert_eq!(env.wait_delivered().1.duplicates, 0);
    worker.stop();
    env.start_streaming().stop();
    witness.delete();
}

#[apply(test)]
fn a_large_row_is_parked_with_one_copy() {
    let mut env = TestEnv::new();
    configure_on_poison(&mut env, "park_key");
    env.exempt(EVENTS, "an event stays parked");
    env.configure(set().worker("row_bytes_max = 100_000_000"));
    env.init();
    let mut worker = env.start_and_deliver(2);
    let before = worker.peak_rss_bytes();
    insert_huge(&mut env, 2, 40 * MIB);
    worker.wait_for_log("it was parked");
    let growth = worker.peak_rss_bytes() - before;
    assert!(growth < 100 * MIB, "{} MiB", growth / MIB);
    let stored: i32 = env.value("SELECT length(message) FROM outbox_tailer.set_aside");
    assert!(stored as u64 > 40 * MIB);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_row_above_the_limit_halts_the_worker_without_being_held_and_can_be_skipped() {
    let mut env = calm();
    configure_on_poison(&mut env, "park_key");
    env.exempt(EVENTS, "an event is skipped");
    let limit = "row_bytes_max = 1_000_000\n[prune]\nretention = '1s'";
    env.configure(set().worker(format!("{EAGER}\n{limit}")));
    // The id follows the payload in the row.
    env.sql(
        "ALTER TABLE outbox_event DROP event_id, ADD event_id uuid PRIMARY KEY DEFAULT gen_random_uuid()",
    );
    env.init();
    let mut worker = env.start_streaming();
    next_pass(&mut env);
    let before = worker.peak_rss_bytes();

    // This transaction is large enough to be streamed before it is rolled back.
    let rows = env.rows_exceeding_memory();
    env.sql("BEGIN");
    insert_huge(&mut env, 1, 20 * MIB);
    env.insert_many(1, rows);
    env.sql("ROLLBACK");
    let first = insert_small(&mut env, 2, "T");
    let huge = insert_huge(&mut env, 3, 100 * MIB);
    let next = insert_small(&mut env, 4, "T");
    let message = worker.wait_for_refusal("poison");
    assert!(
        message.contains(&huge) && message.contains("worker.row_bytes_max"),
        "{message}"
    );
    env.wait_refusal_recorded();
    env.run_ok(&["skip", &huge]);
    assert_eq!(env.topic.wait_for([&first, &next]).len(), 2);
    next_pass(&mut env);
    let growth = worker.peak_rss_bytes() - before;
    assert!(growth < 60 * MIB, "{} MiB", growth / MIB);
    assert!(env.value::<bool>(&format!(
        "SELECT EXISTS (SELECT FROM outbox_event WHERE event_id = '{huge}')"
    )));
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_huge_key_is_not_copied_into_the_refusal() {
    let mut env = calm();
    env.exempt(EVENTS, "an event is skipped");
    env.sql("ALTER TABLE outbox_event ADD name text NOT NULL DEFAULT 'k'");
    let topic = &env.topic.name;
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{topic}'\nkey = 'name'\n"
    )));
    env.configure(set().worker(format!("{EAGER}\nrow_bytes_max = 10_000_000")));
    env.init();
    let mut worker = env.start_streaming();
    let before = worker.peak_rss_bytes();
    let huge: String = env.value(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload, name)
         VALUES (1, 1, 'T', '1', repeat('k', 20000000)) RETURNING event_id::text",
    );
    let next = insert_small(&mut env, 2, "T");
    assert!(worker.wait_for_refusal("poison").len() < 1000);
    env.wait_refusal_recorded();
    env.run_ok(&["skip", &huge]);
    assert_eq!(env.topic.wait_for([&next]).len(), 1);
    let growth = worker.peak_rss_bytes() - before;
    assert!(growth < 60 * MIB, "{} MiB", growth / MIB);
    watermark_passed(&mut env);
    worker.stop();
    prune(&env, &[]);
    let kept: Vec<String> = env.value("SELECT array_agg(event_id::text) FROM outbox_event");
    assert_eq!(kept, [huge]);
}

#[apply(test)]
#[before_release]
fn a_row_that_postgresql_cannot_send_is_a_refusal_whose_advice_works() {
    let mut env = TestEnv::on(Arc::new(Postgres::start(&[])), servers::shared_kafka());
    env.exempt(EVENTS, "the observer cannot decode the row either");
    env.exempt(POSITIONS, "recover replaces the slot");
    env.init();
    let mut worker = env.start_streaming();
    let huge = insert_huge(&mut env, 1, 1060 * MIB);
    let next = insert_small(&mut env, 2, "T");
    let message = worker.wait_for_refusal("poison");
    env.wait_refusal_recorded();
    assert!(env.run(&["status"]).stdout.starts_with("REFUSED"));

    let (_, advice) = message.split_once("find the row with ").unwrap();
    let (condition, _) = advice.split_once(',').unwrap();
    env.sql(&format!(
        "CREATE TABLE saved AS SELECT * FROM outbox_event {condition}; DELETE FROM outbox_event {condition}"
    ));
    assert_eq!(
        env.value::<String>("SELECT event_id::text FROM saved"),
        huge
    );
    env.drop_slot();
    env.run_ok(&["recover", "--accept-deleted-rows", "--wait", "100"]);
    worker.wait_for_session(2);
    env.topic.wait_for([&next]);
    worker.stop();
}
