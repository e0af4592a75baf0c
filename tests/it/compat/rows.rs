//! The queries of the current build, against the audit records and the notes that 0e46f41c has
//! written. Each test inserts such rows into a new installation, and compares what the commands
//! conclude from them.

use serde_json::{Value, json};

use crate::support::pruning::{calm, prune};
use crate::support::servers::ROOT;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};

fn installation() -> TestEnv {
    let mut env = calm();
    env.exempt(EVENTS, "no worker runs");
    env.exempt(POSITIONS, "no worker runs");
    env.run_ok(&["init", "--wait", "100"]);
    env
}

/// Returns the rows of a fixture, with the names of this test.
fn recorded(env: &TestEnv, file: &str) -> Vec<Value> {
    let text = std::fs::read_to_string(format!("{ROOT}/tests/compat/0e46f41c/{file}")).unwrap();
    let text = text.replace("{name}", &env.database);
    text.lines().map(|line| line.parse().unwrap()).collect()
}

/// Returns the first record of the action whose detail meets the condition.
fn record(env: &TestEnv, action: &str, is_meant: impl Fn(&Value) -> bool) -> Value {
    let mut records = recorded(env, "audit.jsonl").into_iter();
    let found = records.find(|record| record["action"] == action && is_meant(&record["detail"]));
    found.unwrap_or_else(|| panic!("the fixture has no such record of {action}"))
}

/// Inserts a record with a key that a later release might add, and returns its detail.
fn insert(env: &mut TestEnv, record: &Value) -> Value {
    let sql = r#"INSERT INTO outbox_tailer.audit (slot, action, detail)
                 SELECT $1::jsonb->>'slot', $1->>'action', ($1->'detail') || '{"later": [1]}'"#;
    env.client.execute(sql, &[record]).unwrap();
    record["detail"].clone()
}

fn replay(env: &mut TestEnv, action: &str, is_meant: impl Fn(&Value) -> bool) -> Value {
    let record = record(env, action, is_meant);
    insert(env, &record)
}

/// Inserts the first note whose name begins with `prefix`, and returns the rest of it.
fn replay_note(env: &mut TestEnv, prefix: &str) -> String {
    let prefix = format!("{}/{prefix}", env.slot);
    let notes = recorded(env, "notes.jsonl");
    let mut notes = notes.iter().map(|note| note["slot"].as_str().unwrap());
    let note = notes.find(|note| note.starts_with(&prefix)).expect(&prefix);
    let sql = "INSERT INTO outbox_tailer.watermark VALUES ($1, '0/0', '1:1:', 'epoch')";
    env.client.execute(sql, &[&note]).unwrap();
    note[prefix.len()..].to_owned()
}

fn any(_: &Value) -> bool {
    true
}

fn has_some(key: &str) -> impl Fn(&Value) -> bool {
    move |detail| detail[key].as_i64().is_some_and(|count| count != 0)
}

#[apply(test)]
fn a_skip_is_owed_until_it_is_undone_or_its_table_or_stream_ends() {
    let mut env = installation();
    let skipped = |env: &TestEnv| env.status()["owed"]["skipped_events"].take();
    let is_current = |detail: &Value| detail["undone"].is_null();
    replay(&mut env, "skip", |detail| !is_current(detail));
    assert_eq!(skipped(&env), 0);
    let skip = replay(&mut env, "skip", is_current);
    let unknown = json!({ "slot": env.slot, "action": "later", "detail": {} });
    insert(&mut env, &unknown);
    assert_eq!(skipped(&env), 1);

    let mut removal = record(&env, "remove-table", any);
    insert(&mut env, &removal);
    assert_eq!(skipped(&env), 1, "another table was removed");
    *removal.pointer_mut("/detail/table").unwrap() = skip["table"].clone();
    insert(&mut env, &removal);
    assert_eq!(skipped(&env), 0);

    for end in ["drop", "handback"] {
        replay(&mut env, "skip", is_current);
        assert_eq!(skipped(&env), 1);
        replay(&mut env, end, any);
        assert_eq!(skipped(&env), 0, "{end}");
    }
}

#[apply(test)]
fn the_counts_of_all_actions_add_up() {
    let mut env = installation();
    let expired = has_some("expired_events");
    let mut expected: i64 = replay_note(&mut env, "expired/streamed/").parse().unwrap();
    for action in ["init", "backfill"] {
        let detail = replay(&mut env, action, &expired);
        expected += detail["expired_events"].as_i64().unwrap();
    }
    let report = prune(&env, &["--dry-run", "--json"]).json();
    assert_eq!(report["expired_events"], expected);

    // This role may not read `not_streamed`, so it counts by the records.
    env.log_in_as_tailer();
    let mut expected = 0;
    // The records must add more entries than the backfill removes.
    for action in ["init", "accept-gap", "remove-table"].repeat(10) {
        let detail = replay(&mut env, action, has_some("rows_not_streamed"));
        expected += detail["rows_not_streamed"].as_i64().unwrap();
    }
    let backfill = replay(&mut env, "backfill", |detail| {
        detail["selection"]["not_streamed"] == true && detail["done"] == true
    });
    expected -= backfill["published"].as_i64().unwrap();
    assert!(expected > 0);
    assert_eq!(env.status()["not_streamed_events"], expected);
}

#[apply(test)]
fn a_topic_is_lost_by_its_journaled_offsets_until_the_loss_is_accepted() {
    let mut env = installation();
    let topic = env.topic.name.clone();
    // The new topic is empty.
    replay(&mut env, "offsets", |detail| {
        detail["ends"][&topic].is_object()
    });
    assert_eq!(env.status()["lost_topics"], json!([topic]));
    replay(&mut env, "accept-lost-topic", |detail| {
        detail["topic"] == topic
    });
    assert_eq!(env.status()["lost_topics"], json!([]));
}

#[apply(test)]
fn a_recovery_a_partitioner_and_a_seal_are_read_back() {
    let mut env = installation();
    replay(&mut env, "recover", |detail| detail["automatic"] == false);
    assert_eq!(env.status()["last_automatic_recovery"], Value::Null);
    let recovery = replay(&mut env, "recover", |detail| detail["automatic"] == true);
    let last = env.status()["last_automatic_recovery"].take();
    assert_eq!(last["published"], recovery["published"]);
    assert_eq!(last["cause"], recovery["why"]);

    let summary = |env: &TestEnv| env.status()["summary"].to_string();
    replay(&mut env, "seal", |detail| detail["held"].is_object());
    let sealed = summary(&env);
    assert!(sealed.contains("is sealed for a move"), "{sealed}");
    replay(&mut env, "unseal", any);
    let unsealed = summary(&env);
    assert!(!unsealed.contains("sealed"), "{unsealed}");

    let used = replay(&mut env, "partitioner", any)["used"].take();
    let current = used.as_array().unwrap().last().unwrap().as_str().unwrap();
    let check = env.run(&["check"]).stdout;
    let problem = format!("kafka.partitioner is murmur2, but the stream uses {current}");
    assert!(check.contains(&problem), "{check}");
}
