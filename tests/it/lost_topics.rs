//! A deleted topic loses events that Kafka had acknowledged. The loss is reported, and `prune`
//! keeps their rows.

use serde_json::{Value, json};

use crate::check::{findings, names};
use crate::prune::{calm, prune, stored, watermark_passed};
use crate::quarantine::configure_on_poison;
use crate::support::test_env::{TestEnv, EVENTS, unique};
use crate::support::eventually;
use crate::support::oracle::Topic;
use crate::support::worker::Worker;

const LOST: &str = "has lost events that Kafka had acknowledged";

/// Returns a worker that has delivered five events, which `prune` would delete.
fn delivered(kafka: &str) -> (TestEnv, Worker) {
    let mut bed = calm();
    bed.exempt(EVENTS, "the topic is deleted");
    kafka.clone_into(&mut bed.settings.kafka);
    bed.write_config();
    bed.init();
    let worker = bed.start_streaming();
    bed.insert(1, 5);
    bed.topic.wait_for_count(5);
    watermark_passed(&mut bed);
    assert!(prune(&bed, &["--dry-run"]).stdout.contains("would delete 5 delivered events"));
    (bed, worker)
}

fn delete(topic: &Topic) {
    topic.delete();
    eventually("the topic is deleted", || (!topic.exists()).then_some(()));
}

fn recreate(bed: &mut TestEnv, partitions: i32) {
    delete(&bed.topic);
    bed.topic = Topic::create(&bed.topic.brokers, &bed.topic.name, partitions, &[]);
}

fn status(bed: &TestEnv) -> Value {
    serde_json::from_str(&bed.run(&["status", "--json"]).stdout).unwrap()
}

fn assert_rows_are_kept(bed: &mut TestEnv) {
    let before = stored(bed);
    let pruned = prune(bed, &[]).stdout;
    assert_eq!(stored(bed), before, "{pruned}");
    assert!(pruned.contains(&format!("init --accept-lost-topic {}", bed.topic.name)), "{pruned}");
    let status = status(bed);
    assert_eq!(status["lost_topics"], json!([bed.topic.name]), "{status:#}");
    assert!(status["summary"].as_str().unwrap().contains("lost acknowledged events"), "{status:#}");
}

#[apply(test)]
fn a_topic_recreated_under_the_worker_keeps_its_rows_until_the_loss_is_accepted() {
    let (mut bed, mut worker) = delivered("");
    let name = bed.topic.name.clone();
    bed.assert_usage_error(&["init", "--accept-lost-topic", &name], &["is not known to have lost events"]);
    recreate(&mut bed, 6);
    // The new topic outgrows the old one at once, so only the offsets of the acknowledgements show the loss.
    bed.insert(1, 20);
    bed.topic.wait_for_count(20);
    assert_eq!(worker.wait_for_log(LOST)["topic"], name);
    watermark_passed(&mut bed);
    assert_rows_are_kept(&mut bed);
    assert!(names(&findings(&bed, &[])).contains(&"topic_lost_events"));
    worker.kill();
    let mut worker = bed.start_streaming();
    let has_lost = |worker: &mut Worker, count: u8| {
        let line = format!("outbox_tailer_lost_topics {count}");
        eventually(&line, || worker.get("/metrics").1.contains(&line).then_some(()));
    };
    has_lost(&mut worker, 1);

    bed.run_ok(&["backfill"]);
    let rows = stored(&mut bed);
    bed.topic.wait_for(&rows);
    bed.run_ok(&["init", "--accept-lost-topic", &name, "--dry-run"]);
    assert_rows_are_kept(&mut bed);
    bed.run_ok(&["init", "--accept-lost-topic", &name]);
    has_lost(&mut worker, 0);
    assert_eq!(status(&bed)["lost_topics"], json!([]));
    prune(&bed, &[]);
    assert!(stored(&mut bed).is_empty());
    worker.stop();
}

#[apply(test)]
fn a_topic_recreated_while_no_worker_runs_is_found_by_prune_and_by_the_next_worker() {
    let (mut bed, mut worker) = delivered("");
    worker.kill();
    delete(&bed.topic);
    assert_rows_are_kept(&mut bed);
    recreate(&mut bed, 6);
    assert_rows_are_kept(&mut bed);
    let mut worker = bed.start_streaming();
    worker.wait_for_log(LOST); // without a new event
    bed.insert(1, 20);
    watermark_passed(&mut bed);
    assert_rows_are_kept(&mut bed);
    worker.stop();
}

#[apply(test)]
fn a_loss_that_is_accepted_before_the_worker_notices_it_stays_accepted() {
    let (mut bed, mut worker) = delivered("");
    let name = bed.topic.name.clone();
    worker.signal("STOP");
    recreate(&mut bed, 6);
    assert_eq!(status(&bed)["lost_topics"], json!([name]));
    eventually("init gives up on the worker", || {
        let ended = bed.run(&["init", "--accept-lost-topic", &name, "--wait", "1"]);
        assert_eq!(ended.code, Some(4), "{ended:#?}");
        ended.stderr.contains("nothing was accepted").then_some(())
    });
    worker.signal("CONT");
    bed.run_ok(&["init", "--accept-lost-topic", &name, "--wait", "120"]);
    // At the latest, these acknowledgements show the loss to the worker.
    bed.insert(1, 20);
    bed.topic.wait_for_count(20);
    watermark_passed(&mut bed);
    assert_eq!(status(&bed)["lost_topics"], json!([]));
    prune(&bed, &[]);
    assert!(stored(&mut bed).is_empty());

    // The next loss is a new one, and without a worker there is nothing to wait for.
    worker.stop();
    bed.wait_slot_released();
    recreate(&mut bed, 6);
    assert_eq!(status(&bed)["lost_topics"], json!([name]));
    bed.run_ok(&["init", "--accept-lost-topic", &name, "--wait", "1"]);
    assert_eq!(status(&bed)["lost_topics"], json!([]));
}

#[apply(test)]
fn lost_dead_letters_are_counted_by_backfill_and_named_as_the_last_copy() {
    let mut bed = calm();
    bed.exempt(EVENTS, "the dead letters are lost");
    configure_on_poison(&mut bed, "dead_letter");
    bed.init();
    let mut worker = bed.start_streaming();
    bed.insert(1, 5);
    bed.sql(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         SELECT 2, n, 'OrderPaid', jsonb_build_object('large', repeat('x', 1100000)) FROM generate_series(1, 2) n",
    );
    let name = format!("{}.dead", bed.topic.name);
    let letters = Topic::at(&bed.brokers, &name, 1);
    letters.wait_for_count(2);
    watermark_passed(&mut bed);
    delete(&letters);
    let _letters = Topic::create(&bed.brokers, &name, 1, &[]);

    let advice = "their outbox rows are the last copy";
    worker.wait_for_log(advice);
    for said in [prune(&bed, &[]).stdout, bed.run(&["status"]).stdout, bed.run(&["check"]).stdout] {
        assert!(said.contains("last copy") && !said.contains("republish the events"), "{said}");
    }
    assert_eq!(stored(&mut bed).len(), 7);

    let dry = bed.run_ok(&["backfill", "--dry-run"]).stdout;
    assert!(dry.starts_with("would publish 5 events\nomitted 2: dead letters"), "{dry}");
    assert_eq!(bed.run_ok(&["backfill", "--dry-run", "--key", "1"]).stdout, "would publish 5 events\n");
    let real = bed.run_ok(&["backfill"]).stdout;
    assert!(real.starts_with("published 5 ") && real.contains("except for the omitted rows"), "{real}");
    assert!(real.contains("\nomitted 2: dead letters"), "{real}");
    for (arguments, key) in
        [(&["backfill", "--json"][..], "published"), (&["backfill", "--json", "--dry-run"], "events")]
    {
        let report: Value = serde_json::from_str(&bed.run_ok(arguments).stdout).unwrap();
        assert!(report[key] == 5 && report["omitted"]["dead_letter"] == 2, "{report}");
    }

    // The manual's query finds the rows.
    let found: i64 = bed.value(
        "SELECT count(*) FROM outbox_event WHERE event_id::text IN (SELECT event_id FROM outbox_tailer.set_aside
         WHERE way = 'dead_letter' AND table_oid = 'outbox_event'::regclass)",
    );
    assert_eq!(found, 2);
    for dry_run in [&["--dry-run"][..], &[]] {
        let said = bed.run_ok(&[&["init", "--accept-lost-topic", &name], dry_run].concat()).stdout;
        assert!(said.contains("rows of its dead letters, which are the last copy"), "{said}");
    }
    prune(&bed, &[]);
    assert!(stored(&mut bed).is_empty());
    worker.stop();

    // Rows are omitted for other reasons too.
    bed.insert(3, 1);
    let slot = bed.slot.clone();
    bed.sql(&format!(
        "INSERT INTO outbox_tailer.audit (slot, action, detail)
         SELECT '{slot}', 'skip', jsonb_build_object('table', 'public.outbox_event', 'event_id', event_id) FROM outbox_event;
         ALTER TABLE outbox_event ALTER order_id DROP NOT NULL;
         INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (NULL, 1, 'OrderPaid', '{{}}')"
    ));
    let dry = bed.run_ok(&["backfill", "--dry-run"]).stdout;
    assert!(
        dry.starts_with("would publish 0 events\nomitted 1: skipped") && dry.contains("\nomitted 1: the id or the key"),
        "{dry}"
    );
}

#[apply(test)]
#[before_release]
fn accepting_fewer_partitions_does_not_accept_the_lost_events() {
    let (mut bed, mut worker) = delivered("delivery = 'exactly_once'");
    worker.stop();
    recreate(&mut bed, 1);
    bed.wait_slot_released();
    bed.run_ok(&["init", "--accept-kafka"]);
    let mut worker = bed.start_streaming();
    worker.wait_for_log(LOST);
    assert_rows_are_kept(&mut bed);
    worker.stop();
}

/// The last stable offset of a partition is below its acknowledged offsets for as long as the transaction is open.
#[apply(test)]
fn an_open_transaction_of_another_producer_is_not_a_loss() {
    use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};

    let mut bed = calm();
    bed.exempt(EVENTS, "the topic has another producer's records");
    bed.init();
    let mut config = rdkafka::ClientConfig::new();
    config.set("bootstrap.servers", &bed.topic.brokers).set("transactional.id", unique());
    let other: BaseProducer = config.set("transaction.timeout.ms", "600000").create().unwrap();
    let limit = std::time::Duration::from_secs(120);
    other.init_transactions(limit).unwrap();
    other.begin_transaction().unwrap();
    for partition in 0..6 {
        other.send(BaseRecord::<(), str>::to(&bed.topic.name).partition(partition).payload("open")).unwrap();
    }
    other.flush(limit).unwrap();
    let mut worker = bed.start_streaming();
    bed.insert(1, 5);
    watermark_passed(&mut bed);
    worker.stop();
    let mut worker = bed.start_streaming(); // polls the offsets at once
    watermark_passed(&mut bed);
    assert_eq!(status(&bed)["lost_topics"], json!([]));
    prune(&bed, &[]);
    assert!(stored(&mut bed).is_empty() && worker.logged(LOST).is_empty());
    other.abort_transaction(limit).unwrap();
    worker.stop();
}

#[apply(test)]
fn a_witness_topic_that_expires_or_is_deleted_is_reported() {
    let mut bed = TestEnv::new();
    let policy = [("cleanup.policy", "compact,delete")];
    let witness = Topic::create(&bed.topic.brokers, &unique(), 1, &policy);
    bed.settings.witness = format!("topic = '{}'", witness.name);
    bed.write_config();
    bed.init();
    let found = findings(&bed, &[]);
    let warning = found.iter().find(|finding| finding["name"] == "witness_topic");
    assert!(warning.is_some_and(|warning| warning["found"].to_string().contains("can expire")), "{found:#?}");
    delete(&witness);
    let ended = bed.run(&["status"]);
    let first = ended.stdout.lines().next().unwrap();
    assert!(ended.code == Some(4) && first.contains(&format!("{} does not exist", witness.name)), "{ended:#?}");
    bed.run_ok(&["init"]);
    eventually("status is fine again", || (bed.run(&["status"]).code == Some(0)).then_some(()));
    witness.delete();
}
