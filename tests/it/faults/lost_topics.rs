//! A deleted topic loses events that Kafka had acknowledged. The loss is reported, and `prune`
//! keeps their rows.

mod last_records;
mod partitions;

use std::io::{BufRead as _, BufReader};

use serde_json::{Value, json};

use crate::support::eventually;
use crate::support::findings::{findings, names};
use crate::support::kafka_proxy::{Action, KafkaProxy, LIST_OFFSETS};
use crate::support::monitoring::assert_incomplete;
use crate::support::oracle::Topic;
use crate::support::pruning::{
    calm, prune, prune_leaving_unproven, release_incomparable, stored, watermark_passed,
};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, TestEnv, unique};
use crate::support::topics::{delete, recreate};
use crate::support::unpublishable::configure_on_poison;
use crate::support::worker::{self, Worker};

const LOST: &str = "has lost events that Kafka had acknowledged";
const NO_BACKFILL: &str = "no backfill of all rows of public.outbox_event";

/// Returns a worker that has delivered five events, which `prune` would delete.
fn delivered(kafka: &str) -> (TestEnv, Worker) {
    let mut env = calm();
    env.exempt(EVENTS, "the topic is deleted");
    env.configure(set().kafka(kafka));
    env.init();
    let worker = env.start_streaming();
    env.insert(1, 5);
    env.topic.wait_for_count(5);
    watermark_passed(&mut env);
    assert!(
        prune(&env, &["--dry-run"])
            .stdout
            .contains("would delete 5 delivered events")
    );
    (env, worker)
}

fn status(env: &TestEnv) -> Value {
    eventually("both servers answer in time", || {
        let json = env.run(&["status", "--json"]).json();
        let kafka = json["errors"]["kafka"].as_str();
        let answered = kafka.is_none_or(|error| error.contains("does not exist"));
        (answered && json["errors"]["postgres"].is_null()).then_some(json)
    })
}

/// Returns the status once it reports the topic as lost. It omits a loss that no worker has recorded
/// if Kafka does not return the offsets in time.
fn status_with_loss(env: &TestEnv) -> Value {
    let status = eventually("status reports a lost topic", || {
        Some(status(env)).filter(|status| status["lost_topics"] != json!([]))
    });
    assert_eq!(status["lost_topics"], json!([env.topic.name]), "{status:#}");
    status
}

fn assert_rows_are_kept(env: &mut TestEnv) {
    let before = stored(env);
    let pruned = prune(env, &[]).stdout;
    assert_eq!(stored(env), before, "{pruned}");
    assert!(
        pruned.contains(&format!("init --accept-lost-topic {}", env.topic.name)),
        "{pruned}"
    );
    let status = status_with_loss(env);
    assert!(
        status["summary"]
            .as_str()
            .unwrap()
            .contains("lost acknowledged events"),
        "{status:#}"
    );
}

#[apply(test)]
fn a_topic_recreated_under_the_worker_keeps_its_rows_until_the_loss_is_accepted() {
    let (mut env, mut worker) = delivered("");
    let name = env.topic.name.clone();
    env.assert_usage_error(
        &["init", "--accept-lost-topic", &name],
        &["is not known to have lost events"],
    );
    env.run_ok(&["backfill"]);
    recreate(&mut env, 6);
    // The new topic outgrows the old one at once, so only the offsets of the acknowledgements show the loss.
    env.insert(1, 20);
    env.topic.wait_for_count(20);
    assert_eq!(worker.wait_for_log(LOST)["topic"], name);
    watermark_passed(&mut env);
    eventually("the status page has a finding", || {
        let status = worker.get("/status.json").1;
        status.contains("\"topic_lost_events\"").then_some(())
    });
    assert_rows_are_kept(&mut env);
    assert!(names(&findings(&env, &[])).contains(&"topic_lost_events"));
    worker.kill();
    let mut worker = env.start_streaming();
    let has_lost = |worker: &mut Worker, count: u8| {
        let line = format!("outbox_tailer_lost_topics {count}");
        eventually(&line, || {
            worker.get("/metrics").1.contains(&line).then_some(())
        });
    };
    has_lost(&mut worker, 1);

    // Neither the backfill before the loss nor a partial one counts.
    env.run_ok(&["backfill", "--to-revision", "2"]);
    let plan = env.run_ok(&["init", "--accept-lost-topic", &name, "--dry-run"]);
    assert!(
        plan.stdout.contains("would release 25 rows") && plan.stderr.contains(NO_BACKFILL),
        "{plan:#?}"
    );
    env.run_ok(&["backfill"]);
    let rows = stored(&mut env);
    env.topic.wait_for(&rows);
    assert_rows_are_kept(&mut env);
    let accepted = env.run_ok(&["init", "--accept-lost-topic", &name]);
    assert!(
        accepted.stdout.contains("released 25 rows") && !accepted.stderr.contains(NO_BACKFILL),
        "{accepted:#?}"
    );
    has_lost(&mut worker, 0);
    assert_eq!(status(&env)["lost_topics"], json!([]));
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty());
    worker.stop();
}

#[apply(test)]
fn prune_asks_again_if_kafka_does_not_return_the_offsets() {
    let (mut env, mut worker) = delivered("");
    worker.kill();
    recreate(&mut env, 6);
    let proxy = KafkaProxy::start(&env.brokers);
    proxy.set_rule(|request| match request.api_key {
        LIST_OFFSETS => Action::DropResponse,
        _ => Action::Forward,
    });
    env.brokers = proxy.brokers();
    env.write_config();
    let mut pruning = worker::spawn(&env.config, &["prune", "--retention", "0s"]);
    let mut notes = BufReader::new(pruning.stderr.take().unwrap()).lines();
    assert!(notes.any(|line| line.unwrap().contains("waiting for Kafka")));
    proxy.set_rule(|_| Action::Forward);
    let pruned = worker::finish(pruning).stdout;
    assert!(pruned.contains("init --accept-lost-topic"), "{pruned}");
    assert_eq!(stored(&mut env).len(), 5);
}

#[apply(test)]
fn a_topic_recreated_while_no_worker_runs_is_found_by_prune_and_by_the_next_worker() {
    let (mut env, mut worker) = delivered("");
    worker.kill();
    delete(&env.topic);
    assert_eq!(status(&env)["runbook"], "docs/operations.md#a-lost-topic");
    assert_rows_are_kept(&mut env);
    recreate(&mut env, 6);
    assert_rows_are_kept(&mut env);
    let mut worker = env.start_streaming();
    worker.wait_for_log(LOST); // without a new event
    env.insert(1, 20);
    watermark_passed(&mut env);
    assert_rows_are_kept(&mut env);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_loss_that_is_accepted_before_the_worker_notices_it_stays_accepted() {
    let (mut env, mut worker) = delivered("");
    let name = env.topic.name.clone();
    worker.signal("STOP");
    recreate(&mut env, 6);
    status_with_loss(&env);
    eventually("init gives up on the worker", || {
        let output = env.run(&["init", "--accept-lost-topic", &name, "--wait", "1"]);
        assert_eq!(output.code, Some(4), "{output:#?}");
        output.stderr.contains("nothing was accepted").then_some(())
    });
    worker.signal("CONT");
    env.run_ok(&["init", "--accept-lost-topic", &name, "--wait", "120"]);
    // At the latest, these acknowledgements show the loss to the worker.
    env.insert(1, 20);
    env.topic.wait_for_count(20);
    watermark_passed(&mut env);
    assert_eq!(status(&env)["lost_topics"], json!([]));
    prune_leaving_unproven(&env, &[]);
    release_incomparable(&env);
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty());

    // The next loss is a new one, and without a worker there is nothing to wait for.
    worker.stop();
    env.wait_slot_released();
    recreate(&mut env, 6);
    status_with_loss(&env);
    let accepted = env.run_ok(&["init", "--accept-lost-topic", &name, "--wait", "1"]);
    assert!(accepted.stderr.contains(NO_BACKFILL), "{accepted:#?}");
    assert_eq!(status(&env)["lost_topics"], json!([]));
}

#[apply(test)]
#[before_release]
fn lost_dead_letters_are_counted_by_backfill_and_named_as_the_last_copy() {
    let mut env = calm();
    env.exempt(EVENTS, "the dead letters are lost");
    configure_on_poison(&mut env, "dead_letter");
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 5);
    env.sql(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         SELECT 2, n, 'OrderPaid', jsonb_build_object('large', repeat('x', 1100000)) FROM generate_series(1, 2) n",
    );
    let name = format!("{}.dead", env.topic.name);
    let letters = Topic::at(&env.brokers, &name, 1);
    letters.wait_for_count(2);
    watermark_passed(&mut env);
    delete(&letters);
    let _letters = Topic::create(&env.brokers, &name, 1, &[]);

    let advice = "their outbox rows are the last copy";
    worker.wait_for_log(advice);
    assert_incomplete(&env, "has lost acknowledged events");
    eventually("the status page has the loss", || {
        worker
            .get("/status.json")
            .1
            .contains(r#""lost_topics":1"#)
            .then_some(())
    });
    for message in [
        prune(&env, &[]).stdout,
        eventually("status reports the loss", || {
            Some(env.run(&["status"]).stdout).filter(|screen| screen.contains("last copy"))
        }),
        env.run(&["check"]).stdout,
    ] {
        assert!(
            message.contains("last copy") && !message.contains("republish the events"),
            "{message}"
        );
    }
    assert_eq!(stored(&mut env).len(), 7);

    let dry = env.run_ok(&["backfill", "--dry-run"]).stdout;
    assert!(
        dry.starts_with("would publish 5 events\nomitted 2: dead letters"),
        "{dry}"
    );
    assert_eq!(
        env.run_ok(&["backfill", "--dry-run", "--key", "1"]).stdout,
        "would publish 5 events\n"
    );
    let real = env.run_ok(&["backfill"]).stdout;
    assert!(real.starts_with("published 5 "), "{real}");
    assert!(real.contains("\nomitted 2: dead letters"), "{real}");
    let none = env.run_ok(&["backfill", "--key", "2"]).stdout;
    assert!(
        none.starts_with("published 0 events, because every selected row was omitted\nomitted 2"),
        "{none}"
    );
    for (arguments, key) in [
        (&["backfill", "--json"][..], "published"),
        (&["backfill", "--json", "--dry-run"], "events"),
    ] {
        let report = env.run_ok(arguments).json();
        assert!(
            report[key] == 5 && report["omitted"]["dead_letter"] == 2,
            "{report}"
        );
    }

    // The manual's query finds the rows.
    let found: i64 = env.value(
        "SELECT count(*) FROM outbox_event WHERE event_id::text IN (SELECT event_id FROM outbox_tailer.set_aside
         WHERE way = 'dead_letter' AND table_oid = 'outbox_event'::regclass)",
    );
    assert_eq!(found, 2);
    for dry_run in [&["--dry-run"][..], &[]] {
        let message = env
            .run_ok(&[&["init", "--accept-lost-topic", &name], dry_run].concat())
            .stdout;
        assert!(
            message.contains("rows of its dead letters, which are the last copy"),
            "{message}"
        );
    }
    // The pass of the first `prune` has listed them.
    let kept = prune_leaving_unproven(&env, &["--json"]).json()["kept"].take();
    assert_eq!(kept, json!({ "unverified": 2 }));
    let advice = env.run_ok(&["unverified"]).stdout;
    assert!(advice.contains("--include-dead-letters"), "{advice}");
    env.run_ok(&["unverified", "--release", "--reason", "test"]);
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty());
    worker.stop();

    // Rows are omitted for other reasons too.
    env.insert(3, 1);
    let slot = env.slot.clone();
    env.sql(&format!(
        "WITH recorded AS (INSERT INTO outbox_tailer.audit (slot, action) VALUES ('{slot}', 'skip') RETURNING id)
         INSERT INTO outbox_tailer.skip SELECT id, '{slot}', 'public.outbox_event', event_id, NULL, NULL, 0, false FROM recorded, outbox_event;
         ALTER TABLE outbox_event ALTER order_id DROP NOT NULL;
         INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (NULL, 1, 'OrderPaid', '{{}}')"
    ));
    let dry = env.run_ok(&["backfill", "--dry-run"]).stdout;
    assert!(
        dry.starts_with("would publish 0 events\nomitted 1: skipped")
            && dry.contains("\nomitted 1: the id or the key"),
        "{dry}"
    );
}

#[apply(test)]
#[before_release]
fn accepting_fewer_partitions_does_not_accept_the_lost_events() {
    let (mut env, mut worker) = delivered("delivery = 'exactly_once'");
    worker.stop();
    recreate(&mut env, 1);
    env.wait_slot_released();
    env.run_ok(&["init", "--accept-kafka"]);
    let mut worker = env.start_streaming();
    worker.wait_for_log(LOST);
    assert_rows_are_kept(&mut env);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn restoring_the_partitions_ends_the_halt_but_not_the_alarm() {
    let (mut env, mut worker) = delivered("");
    worker.stop();
    recreate(&mut env, 1);
    env.wait_slot_released();
    let mut worker = env.start();
    worker.wait_for_refusal("kafka");
    env.wait_refusal_recorded();
    let halt = &status(&env)["problems"][0];
    let restore = format!("--alter --topic {} --partitions 6", env.topic.name);
    let (first, last) = (&halt["steps"][0], &halt["steps"][2]);
    assert!(
        first["command"].as_str().unwrap().ends_with(&restore)
            && first["role"] == "kafka_administrator"
            && first["gives_up"] == false
            && last["gives_up"] == true,
        "{halt:#}"
    );

    env.topic.grow(6);
    env.insert(2, 1);
    env.topic.wait_for_count(1);
    worker.wait_for_log(LOST);
    assert_rows_are_kept(&mut env);
    // The tables of other topics must not be republished.
    assert_eq!(
        status(&env)["problems"][0]["steps"][0]["command"],
        "outbox-tailer backfill --table public.outbox_event"
    );
    worker.stop();
}

/// The last stable offset of a partition is below its acknowledged offsets for as long as the transaction is open.
#[apply(test)]
fn an_open_transaction_of_another_producer_is_not_a_loss() {
    use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};

    let mut env = calm();
    env.exempt(EVENTS, "the topic has another producer's records");
    env.init();
    let mut config = rdkafka::ClientConfig::new();
    config
        .set("bootstrap.servers", &env.topic.brokers)
        .set("transactional.id", unique());
    let other: BaseProducer = config
        .set("transaction.timeout.ms", "600000")
        .create()
        .unwrap();
    let limit = std::time::Duration::from_secs(120);
    other.init_transactions(limit).unwrap();
    other.begin_transaction().unwrap();
    for partition in 0..6 {
        other
            .send(
                BaseRecord::<(), str>::to(&env.topic.name)
                    .partition(partition)
                    .payload("open"),
            )
            .unwrap();
    }
    other.flush(limit).unwrap();
    let mut worker = env.start_streaming();
    env.insert(1, 5);
    watermark_passed(&mut env);
    worker.stop();
    let mut worker = env.start_streaming(); // polls the offsets at once
    watermark_passed(&mut env);
    assert_eq!(status(&env)["lost_topics"], json!([]));
    other.abort_transaction(limit).unwrap();
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty() && worker.logged(LOST).is_empty());
    worker.stop();
}

#[apply(test)]
fn a_witness_topic_that_expires_or_is_deleted_is_reported() {
    let mut env = TestEnv::new();
    let policy = [("cleanup.policy", "compact,delete")];
    let witness = Topic::create(&env.topic.brokers, &unique(), 1, &policy);
    env.configure(set().witness(format!("topic = '{}'", witness.name)));
    env.init();
    let found = findings(&env, &[]);
    let warning = found
        .iter()
        .find(|finding| finding["name"] == "witness_topic");
    assert!(
        warning.is_some_and(|warning| warning["found"].to_string().contains("can expire")),
        "{found:#?}"
    );
    delete(&witness);
    let output = eventually("both servers answer in time", || {
        Some(env.run(&["status"])).filter(|output| output.stdout.contains("does not exist"))
    });
    let first = output.stdout.lines().next().unwrap();
    assert!(
        output.code == Some(4) && first.contains(&format!("{} does not exist", witness.name)),
        "{output:#?}"
    );
    env.run_ok(&["init"]);
    eventually("status is fine again", || {
        (env.run(&["status"]).code == Some(0)).then_some(())
    });
    witness.delete();
}
