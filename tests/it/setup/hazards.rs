//! Tests that likely configuration errors are reported before and while they destroy events.

use serde_json::Value;

use crate::support::eventually;
use crate::support::oracle::Topic;
use crate::support::pruning::{EAGER, watermark_passed};
use crate::support::servers::{free_port, shared_kafka, shared_postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, RESTRICT_MESSAGES, TestEnv};
use crate::support::worker::{CommandOutput, Worker};

const TABLE: &str = "CREATE TABLE event (id serial PRIMARY KEY, aggregateid text DEFAULT 'k', kind text DEFAULT 'week',
                       at timestamptz DEFAULT now(), payload jsonb DEFAULT '{}', published_at timestamptz)";
const EXPIRED: &str = "already older than retention.ms";

fn new_env(outbox: &str) -> TestEnv {
    let mut env = TestEnv::with(shared_postgres(), shared_kafka(), TABLE, &[]);
    env.exempt(EVENTS, "the events are in another table");
    env.exempt(POSITIONS, "recover creates the slot before the position");
    env.configure(
        set()
            .observe(format!("listen = '127.0.0.1:{}'", free_port()))
            .worker(EAGER)
            .outbox(outbox.replace('@', &env.topic.name)),
    );
    env
}

/// Returns an environment with ten old rows for a topic that keeps records for a week.
fn with_backlog() -> TestEnv {
    let mut env = new_env(
        "[[outbox]]\ntable = 'event'\npreset = 'debezium-router'\ntopic = '@.{kind}'\ntimestamp_column = 'at'",
    );
    let name = format!("{}.week", env.topic.name);
    Topic::create(&env.brokers, &name, 1, &[("retention.ms", "604800000")]);
    env.sql("INSERT INTO event (at) SELECT now() - interval '8 days' FROM generate_series(1, 10)");
    env
}

fn json(output: &CommandOutput) -> Value {
    serde_json::from_str(&output.stdout).unwrap_or_else(|_| panic!("{output:#?}"))
}

/// Repeats a command until the servers respond in time for its trial of the stored rows.
fn tried(run: impl Fn() -> CommandOutput) -> CommandOutput {
    let is_late = |text: &str| text.contains("_unreachable\"") || text.contains("not all tried");
    eventually("the stored rows are tried", || {
        Some(run()).filter(|output| !is_late(&output.stdout) && !is_late(&output.stderr))
    })
}

/// Returns the text of the warning of `check` that has this name, or an empty one.
fn warning(env: &TestEnv, name: &str) -> String {
    let report = json(&tried(|| env.run(&["check", "--json"])));
    let mut all = report["findings"].as_array().unwrap().iter();
    let found = all.find(|finding| finding["name"] == name);
    found.map_or(String::new(), |finding| finding["found"].to_string())
}

/// Waits for a count in the metrics.
fn wait_for_count(worker: &mut Worker, kind: &str, count: u64) {
    let line = format!("outbox_tailer_hazards_total{{kind=\"{kind}\"}} {count}\n");
    eventually(&line, || {
        worker.get("/metrics").1.contains(&line).then_some(())
    });
}

/// Returns the output of `status` once it has `text`. It omits the warnings of a worker that is slow to answer.
fn status_with(env: &TestEnv, text: &str) -> String {
    eventually(text, || {
        Some(env.run(&["status"]).stdout).filter(|status| status.contains(text))
    })
}

fn audited(env: &mut TestEnv, action: &str) -> String {
    env.value(&format!(
        "SELECT coalesce(detail->>'expired_events', expired_events::text)
         FROM outbox_tailer.audit LEFT JOIN outbox_tailer.backfill USING (id) WHERE action = '{action}'"
    ))
}

#[apply(test)]
#[before_release]
fn timestamps_past_retention_are_announced_and_counted() {
    let mut env = with_backlog();
    let topics = [
        ("both", "cleanup.policy", "compact,delete"),
        ("compacted", "cleanup.policy", "compact"),
        ("appended", "message.timestamp.type", "LogAppendTime"),
        ("forever", "retention.ms", "-1"),
    ];
    for (kind, name, value) in topics {
        let topic = format!("{}.{kind}", env.topic.name);
        let mut settings = vec![(name, value)];
        settings.extend((kind != "forever").then_some(("retention.ms", "604800000")));
        Topic::create(&env.brokers, &topic, 1, &settings);
    }
    // Of these, only the row for `both` is past the retention.
    let neighbours = "INSERT INTO event (kind, at) SELECT unnest('{both,compacted,appended,forever}'::text[]), now() - interval '1 year';
                      INSERT INTO event (at) VALUES (now() - interval '6 days'), (NULL);";
    env.sql(neighbours);
    let found = warning(&env, "expired_timestamp");
    assert!(found.contains("11 events"), "{found}");
    let plan = env.run_ok(&["init", "--from-now", "--dry-run"]);
    assert!(!plan.stderr.contains(EXPIRED), "{plan:#?}");
    let plan = tried(|| env.run_ok(&["init", "--publish-existing", "--dry-run"]));
    assert!(plan.stderr.contains(EXPIRED), "{plan:#?}");
    let created = env.run_ok(&["init", "--publish-existing", "--json", "--wait", "100"]);
    assert_eq!(json(&created)["existing_rows"]["expired_events"], 11);
    assert_eq!(audited(&mut env, "init"), "11");

    env.sql(neighbours);
    let found = warning(&env, "expired_timestamp");
    assert!(found.contains(" 1 event:"), "only the backlog: {found}");
    let mut worker = env.start_streaming();
    env.sql(neighbours);
    wait_for_count(&mut worker, "expired_timestamp", 2);
    status_with(&env, "2 events: the timestamp is");
    assert_eq!(worker.logged(EXPIRED).len(), 1);
    // Rows that were published earlier are no reason for a warning, however old they are.
    assert_eq!(warning(&env, "expired_timestamp"), "");
    watermark_passed(&mut env);
    let plan = json(&env.run_ok(&["prune", "--retention", "0s", "--dry-run", "--json"]));
    assert_eq!([&plan["rows"], &plan["expired_events"]], [28, 13]);

    // Kafka's log cleaner soon deletes a segment with only old records, and `prune` would lack its proof.
    env.sql("INSERT INTO event (kind) VALUES ('both')");
    watermark_passed(&mut env);
    let plan = tried(|| env.run_ok(&["backfill", "--dry-run"]));
    assert!(plan.stderr.contains(EXPIRED), "{plan:#?}");
    let again = env.run_ok(&["backfill", "--json", "--wait", "100"]);
    assert!(again.stderr.contains(EXPIRED), "{again:#?}");
    assert_eq!(json(&again)["expired_events"], 13);
    let pruned = env.run_ok(&["prune", "--retention", "0s"]).stdout;
    assert!(pruned.contains("26 events were published with"), "{pruned}");
    worker.stop();
}

#[apply(test)]
#[before_release]
fn cutover_and_recover_count_timestamps_past_retention() {
    let mut env = with_backlog();
    let plan = env.run_ok(&["cutover", "--drain", "--dry-run"]);
    assert!(plan.stderr.contains(EXPIRED), "{plan:#?}");
    let drained = env.run_ok(&["cutover", "--drain", "--wait", "100"]).stdout;
    assert!(drained.contains("10 events were published"), "{drained}");
    let expired: i64 = env.value("SELECT events FROM outbox_tailer.expired_events");
    assert_eq!(expired, 10);

    let mut worker = env.start_streaming();
    watermark_passed(&mut env);
    worker.stop();
    env.wait_slot_released();
    env.sql("INSERT INTO event (aggregateid, at) VALUES ('new', now() - interval '8 days')");
    env.sql(&format!("SELECT pg_drop_replication_slot('{}')", env.slot));
    let plan = env.run_ok(&["recover", "--dry-run"]);
    assert!(plan.stderr.contains("1 event: the timestamp"), "{plan:#?}");
    let recovered = env.run_ok(&["recover", "--json", "--wait", "100"]);
    assert!(recovered.stderr.contains(EXPIRED), "{recovered:#?}");
    assert_eq!(json(&recovered)["expired_events"], 1, "{recovered:#?}");
    assert_eq!(audited(&mut env, "recover"), "1");
}

#[apply(test)]
#[before_release]
fn a_commit_time_past_retention_is_counted() {
    let mut env = new_env(
        "[[outbox]]\ntable = 'event'\npreset = 'debezium-router'\ntopic = '@'\ntimestamp = 'commit'",
    );
    env.topic.set("retention.ms", "1");
    env.run_ok(&["init", "--wait", "100"]);
    env.sql("INSERT INTO event DEFAULT VALUES");
    let mut worker = env.start_streaming();
    wait_for_count(&mut worker, "expired_timestamp", 1);
    worker.stop();
}

#[apply(test)]
fn an_event_without_its_payload_member_is_unpublishable() {
    let mut env = new_env(
        "[[outbox]]\ntable = 'event'\npreset = 'debezium-router'\ntopic = '@'\npayload = 'body'
         members.body = { column = 'payload', path = 'data', type = 'json' }",
    );
    env.init();
    env.sql(r#"INSERT INTO event (payload) VALUES ('{"data": 1}'), ('{"data": null}')"#);
    let mut worker = env.start_streaming();
    env.topic.wait_for_count(2);
    env.sql(r#"INSERT INTO event (payload) VALUES ('{"Data": 1}')"#);
    let refusal = worker.wait_for_refusal("poison");
    assert!(refusal.contains("although it is the payload"), "{refusal}");
    assert_eq!(env.topic.count(), 2);
    assert!(warning(&env, "missing_payload").contains("1 event"));
    worker.stop();
}

#[apply(test)]
fn a_missing_payload_member_and_ignored_prefixes_are_reported() {
    let mut env = new_env(
        "[[outbox]]\ntable = 'event'\npreset = 'debezium-router'\ntopic = '@'\npayload = 'body'
missing_columns = 'ignore'
         members.body = { column = 'payload', path = ['event', 'data'], type = 'json' }
         [[outbox]]\nprefix = 'app_%'\ntopic = '@'\nmissing_columns = 'ignore'",
    );
    env.sql(RESTRICT_MESSAGES);
    // The last two rows are deliberate tombstones.
    let rows = r#"INSERT INTO event (payload) VALUES ('{"event": {"Data": 1}}'), ('{"event": 1}'), ('{"data": 1}'),
                    ('{"event": {"data": null}}'), (NULL);"#;
    env.sql(rows);
    let found = warning(&env, "missing_payload");
    assert!(found.contains("3 events") && found.contains("public.event"));
    let created = env.run_ok(&["init", "--from-now", "--wait", "100"]).stderr;
    for text in ["payload member is missing", "looks like a pattern"] {
        assert!(created.contains(text), "{created}");
    }

    let mut worker = env.start_streaming();
    env.sql(&format!(
        r#"{rows} INSERT INTO event (payload) VALUES ('{{"event": {{"data": 1}}}}');
           SELECT pg_logical_emit_message(true, 'app_%', '{{"id": 1, "aggregateid": 1, "Payload": 1}}');
           SELECT pg_logical_emit_message(true, prefix, '') FROM unnest('{{app_order,app_order,outbox-tailer}}'::text[]) prefix;
           SELECT pg_logical_emit_message(true, 'other' || n, '') FROM generate_series(1, 30) n"#
    ));
    wait_for_count(&mut worker, "missing_payload", 4);
    wait_for_count(&mut worker, "ignored_prefix", 32);
    let status = status_with(&env, "4 events: the payload member");
    assert!(status.contains("prefix app_order, other1,") && !status.contains("other30"));
    assert_eq!(worker.logged("payload member is missing").len(), 2);
    assert_eq!(worker.logged("is not configured").len(), 10);
    assert_eq!(warning(&env, "missing_payload"), "", "one row has it");
    assert!(warning(&env, "ignored_prefix").contains("app_%"));
    worker.stop();
}
