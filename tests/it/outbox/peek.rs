//! Tests that `peek` shows exactly the records that are later published, and changes nothing.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use crate::support::eventually;
use crate::support::oracle::Message;
use crate::support::servers::{self, Postgres, free_port};
use crate::support::settings::set;
use crate::support::test_env::{Load, OUTBOX, TestEnv};
use crate::support::worker::{self, CommandOutput};

/// Counts the temporary slot copies that `peek` has created in this database.
const COPIES: &str = "SELECT count(*) FROM pg_replication_slots WHERE slot_name ~ '^outbox_tailer_peek_' AND database = current_database()";

/// Reruns a command until Kafka answers in time. Without an answer, `peek` can succeed with a note.
fn run_with_kafka(env: &TestEnv, arguments: &[&str]) -> CommandOutput {
    eventually("Kafka answers in time", || {
        let output = env.run(arguments);
        (!output.stderr.contains("no answer from Kafka")).then_some(output)
    })
}

fn peek(env: &TestEnv, arguments: &[&str]) -> Vec<Value> {
    let output = run_with_kafka(env, &[&["peek", "--json"], arguments].concat());
    assert_eq!(
        (output.code, output.stderr.as_str()),
        (Some(0), ""),
        "{output:#?}"
    );
    messages(&output)
}

fn messages(output: &CommandOutput) -> Vec<Value> {
    output
        .stdout
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

/// Asserts that the shown records equal the published ones, except for offset and timestamp.
fn assert_published(shown: &[Value], published: &[Message]) {
    assert_eq!(shown.len(), published.len());
    for shown in shown {
        let message = published
            .iter()
            .find(|m| m.id() == shown["id"].as_str().unwrap())
            .unwrap();
        let text = |bytes: &Option<Vec<u8>>| bytes.clone().map(|b| String::from_utf8(b).unwrap());
        assert_eq!(shown["partition"], message.partition);
        assert_eq!(shown["key"].as_str().map(str::to_owned), text(&message.key));
        assert_eq!(
            shown["value"].as_str().map(str::to_owned),
            text(&message.value)
        );
        let headers = shown["headers"].as_object().unwrap();
        assert_eq!(headers.len(), message.headers.len());
        for (name, value) in &message.headers {
            assert_eq!(
                headers[name].as_str().map(str::to_owned),
                text(value),
                "header {name}"
            );
        }
    }
}

#[apply(test)]
fn peek_shows_the_records_that_are_then_published() {
    let mut env = TestEnv::new();
    env.init();
    for key in [1, 2, i64::MAX] {
        env.insert(key, 3);
    }
    env.sql("BEGIN; INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (9, 1, 'gone', '{}'); ROLLBACK");
    env.sql(
        r#"INSERT INTO outbox_event (order_id, revision, event_type, payload)
           VALUES (5, 1, E'é\t\x1b[2J', '{"a": "\u00e9\ud83d\ude00 \\ \"", "b": [1.50, null]}')"#,
    );
    let before = env.inventory();
    let shown = peek(&env, &["--limit", "100"]);
    assert_eq!(
        peek(&env, &["--limit", "100"]),
        shown,
        "nothing was consumed"
    );
    let for_people = run_with_kafka(&env, &["peek", "--limit", "100"]);
    assert_eq!(for_people.code, Some(0), "{for_people:#?}");
    assert!(!for_people.stdout.contains('\x1b'), "{}", for_people.stdout);
    for message in &shown {
        assert!(
            for_people.stdout.contains(message["id"].as_str().unwrap()),
            "{}",
            for_people.stdout
        );
    }
    eventually("the copies are gone", || {
        (env.value::<i64>(COPIES) == 0).then_some(())
    });
    assert_eq!(env.inventory(), before, "slot or position have changed");

    let committed = env.committed();
    let ids: Vec<&str> = shown.iter().map(|m| m["id"].as_str().unwrap()).collect();
    assert!(committed.ids().eq(ids), "in the order of the commits");
    let mut worker = env.start_streaming();
    let (published, _) = env.wait_delivered();
    assert_published(&shown, &published);
    worker.stop();
}

#[apply(test)]
fn peek_does_not_disturb_a_running_worker() {
    let mut env = TestEnv::new();
    env.init();
    let mut worker = env.start_streaming();
    let load = Load::start(&env, 2, Duration::from_millis(2));
    for _ in 0..5 {
        peek(&env, &["--limit", "3"]);
    }
    load.stop();
    let (_, verdict) = env.wait_delivered();
    assert_eq!(
        (verdict.duplicates, worker.stream_starts().len()),
        (0, 1),
        "the stream was disturbed"
    );
    worker.stop();
}

#[apply(test)]
fn peek_shows_the_events_that_a_suspended_worker_has_not_confirmed() {
    let mut env = TestEnv::new();
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 2);
    env.wait_confirmed();
    worker.signal("STOP");
    env.insert(1, 3);
    let shown = peek(&env, &[]);
    worker.signal("CONT");
    let (published, verdict) = env.wait_delivered();
    assert_eq!(verdict.duplicates, 0);
    let revision = |m: &Message| m.header("revision").unwrap().parse::<i32>().unwrap();
    let new: Vec<Message> = published.into_iter().filter(|m| revision(m) > 2).collect();
    assert_published(&shown, &new);
    worker.stop();
}

#[apply(test)]
fn peek_reports_that_no_records_are_pending() {
    let mut env = TestEnv::new();
    env.init();
    assert_eq!(peek(&env, &[]), [] as [Value; 0]);
    // The WAL of other tables produces no records.
    env.sql("CREATE TABLE other AS SELECT n FROM generate_series(1, 1000) n");
    let output = run_with_kafka(&env, &["peek"]);
    assert_eq!(output.code, Some(0), "{output:#?}");
    assert!(
        output.stdout.starts_with("no pending records"),
        "{output:#?}"
    );
}

#[apply(test)]
fn peek_filters_by_key_and_respects_the_limit() {
    let mut env = TestEnv::new();
    env.init();
    for _ in 0..3 {
        env.insert(1, 4);
        env.insert(2, 4);
    }
    assert_eq!(peek(&env, &[]).len(), 10);
    let shown = peek(&env, &["--key", "2", "--limit", "7"]);
    let revisions: Vec<_> = shown
        .iter()
        .map(|m| m["headers"]["revision"].as_str().unwrap())
        .collect();
    assert_eq!(revisions, ["1", "2", "3", "4", "5", "6", "7"]);
    assert!(shown.iter().all(|m| m["key"] == "2"));
    let none = run_with_kafka(&env, &["peek", "--key", "3"]);
    assert!(
        none.stdout.starts_with("no pending records with key 3"),
        "{none:#?}"
    );
}

#[apply(test)]
fn peek_stops_at_an_unpublishable_event() {
    let limit = [("max.message.bytes", "10000")];
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        OUTBOX,
        &limit,
    );
    env.init();
    env.insert(1, 2);
    env.sql(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         VALUES (7, 1, 'x', to_jsonb(repeat('x', 20000)))",
    );
    env.insert(1, 2);
    let output = run_with_kafka(&env, &["peek", "--json"]);
    assert_eq!(
        (output.code, messages(&output).len()),
        (Some(3), 2),
        "{output:#?}"
    );
    assert!(
        output.line().contains("key 7") && output.line().contains("outbox-tailer skip"),
        "{output:#?}"
    );
}

#[apply(test)]
fn peek_shows_pending_events_despite_a_refusal() {
    let mut env = TestEnv::new();
    env.init();
    env.insert(1, 2);
    let publication = env.publication.clone();
    env.sql(&format!(
        "ALTER PUBLICATION {publication} DROP TABLE outbox_event; ALTER PUBLICATION {publication} ADD TABLE outbox_event"
    ));
    let output = run_with_kafka(&env, &["peek", "--json"]);
    assert_eq!(
        (output.code, messages(&output).len()),
        (Some(0), 2),
        "{output:#?}"
    );
    assert!(
        output.line().starts_with("note: the worker cannot publish"),
        "{output:#?}"
    );
}

#[apply(test)]
fn peek_reports_a_renamed_column_once() {
    let mut env = TestEnv::new();
    env.exempt(
        crate::support::test_env::EVENTS,
        "the worker halts at the only event",
    );
    env.init();
    let mut worker = env.start_streaming();
    env.sql(
        "BEGIN; ALTER TABLE outbox_event RENAME revision TO renamed;
         INSERT INTO outbox_event (order_id, renamed, event_type, payload) VALUES (7, 1, 'x', '{}');
         ALTER TABLE outbox_event RENAME renamed TO revision; COMMIT",
    );
    worker.wait_for_refusal("columns");
    env.wait_refusal_recorded();
    let output = run_with_kafka(&env, &["peek"]);
    assert_eq!(
        (output.code, output.stderr.matches("has no column").count()),
        (Some(3), 1),
        "{output:#?}"
    );
    assert!(output.stderr.contains("preset"), "{output:#?}");
    worker.stop();
}

#[apply(test)]
#[before_release]
fn peek_works_without_kafka_once_the_partition_counts_are_recorded() {
    let mut env = TestEnv::new();
    env.init();
    env.start_streaming().stop();
    env.insert(1, 3);
    let shown = peek(&env, &[]);
    env.brokers = format!("127.0.0.1:{}", free_port());
    env.write_config();
    let output = env.run(&["peek", "--json"]);
    assert_eq!(
        (output.code, messages(&output)),
        (Some(0), shown),
        "{output:#?}"
    );
    assert!(
        output.line().starts_with("note: ") && output.line().contains("no answer from Kafka"),
        "{output:#?}"
    );
}

#[apply(test)]
fn peek_resolves_the_partitions_of_a_topic_without_events() {
    let mut env = TestEnv::new();
    env.sql(&format!(
        "ALTER TABLE outbox_event ADD topic text DEFAULT '{}'",
        env.topic.name
    ));
    env.configure(set().outbox("[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}'\n"));
    env.init();
    (1..9).for_each(|key| env.insert(key, 1));
    let shown = peek(&env, &[]);
    let mut worker = env.start_streaming();
    assert_published(&shown, &env.wait_delivered().0);
    worker.stop();
}

#[apply(test)]
fn a_killed_peek_leaves_no_slot_behind() {
    let mut env = TestEnv::new();
    env.init();
    env.insert_many(1, 5000);
    // SIGINT is not tested, because background processes of a script ignore it.
    for signal in ["TERM", "KILL"] {
        // The test does not read its output, so it blocks while it holds the slot copy.
        let mut peeking = worker::spawn(&env.config, &["peek", "--limit", "5000"]);
        eventually("the copy is there", || {
            (env.value::<i64>(COPIES) == 1).then_some(())
        });
        let sent = Command::new("kill")
            .args(["-s", signal, &peeking.id().to_string()])
            .status()
            .unwrap();
        assert!(sent.success());
        peeking.wait().unwrap();
        eventually("the copy is gone", || {
            (env.value::<i64>(COPIES) == 0).then_some(())
        });
    }
}

#[apply(test)]
fn peek_reports_that_no_slot_is_free() {
    // The worker's slot and the test's own slot use both.
    let server = Postgres::start(&["max_replication_slots=2"]);
    let mut env = TestEnv::on(Arc::new(server), servers::shared_kafka());
    env.init();
    let output = run_with_kafka(&env, &["peek"]);
    assert_eq!(
        (output.code, output.stdout.as_str()),
        (Some(4), ""),
        "{output:#?}"
    );
    assert!(
        output.line().contains("max_replication_slots"),
        "{output:#?}"
    );
}
