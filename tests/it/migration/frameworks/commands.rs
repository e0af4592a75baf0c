//! Runs every command that builds SQL from the id, key, topic or time on a table like Eventuate's, in
//! which all of those are members of a JSON column.

use serde_json::json;

use super::with_tables;
use crate::support::eventually;
use crate::support::pruning::{prune, watermark_passed};
use crate::support::settings::set;
use crate::support::test_env::TestEnv;
use crate::support::verification::{next_pass, sorted, verify};

const TABLE: &str = "
CREATE TABLE message (n bigint PRIMARY KEY, headers text NOT NULL, payload text NOT NULL, published smallint DEFAULT 0, published_at timestamptz)
  PARTITION BY RANGE (n);
CREATE TABLE message_new PARTITION OF message FOR VALUES FROM (1) TO (100)";

const NOW_MS: &str = "floor(extract(epoch FROM now()) * 1000)";

/// Returns an environment whose `key` setting has this value.
fn new_env(key: &str) -> TestEnv {
    let mut env = with_tables(TABLE);
    env.configure(set().outbox(format!(
        "[[outbox]]
        table = 'message'
        topic = '{{destination}}'
        id = 'id'
        key = {key}
        timestamp_column = 'time'
        order = 'n'
        headers = []
        members.id = {{ column = 'headers', path = 'ID' }}
        members.partition_id = {{ column = 'headers', path = 'PARTITION_ID', fallback = 'ID' }}
        members.destination = {{ column = 'headers', path = 'DESTINATION' }}
        members.time = {{ column = 'headers', path = 'TIME', type = 'bigint' }}
        "
    )));
    env
}

/// Inserts the event `e<n>`. `time` is an SQL expression.
fn insert_into(env: &mut TestEnv, table: &str, n: i64, time: &str) {
    env.sql(&format!(
        "INSERT INTO {table} (n, headers, payload)
         VALUES ({n}, json_build_object('ID', 'e{n}', 'PARTITION_ID', 'k', 'DESTINATION', '{}', 'TIME', {time}), '{{}}')",
        env.topic.name
    ));
}

fn insert(env: &mut TestEnv, n: i64) {
    insert_into(env, "message", n, NOW_MS);
}

/// Asserts that the topic has exactly these ids, which are sorted and separated by spaces.
#[track_caller]
fn assert_published(env: &TestEnv, ids: &str) {
    let messages = env.topic.wait_for_count(ids.split(' ').count());
    assert_eq!(sorted(messages.iter().map(|m| m.id())).join(" "), ids);
}

fn not_streamed(env: &mut TestEnv) -> Vec<String> {
    env.value("SELECT ARRAY(SELECT event_id FROM outbox_tailer.not_streamed ORDER BY 1)")
}

fn operate(mut env: TestEnv) {
    insert(&mut env, 1);
    env.run_ok(&["init", "--publish-existing", "--wait", "100"]);
    let mut worker = env.start_streaming();
    insert(&mut env, 2);
    assert_published(&env, "e1 e2");
    let located = env.run_ok(&["locate", "--id", "e2"]).stdout;
    assert!(located.contains("present"), "{located}");
    let selection = ["--id", "e2", "--time-column", "time", "--since", "1"];
    env.run_ok(&[&["backfill", "--wait", "100"], &selection[..]].concat());
    assert_published(&env, "e1 e2 e2");

    watermark_passed(&mut env);
    worker.stop();
    insert(&mut env, 3);
    env.wait_slot_released();
    // The commit of the INSERT has flushed the WAL.
    env.sql(&format!(
        "SELECT pg_replication_slot_advance('{}', pg_current_wal_flush_lsn())",
        env.slot
    ));
    let mut worker = env.start();
    worker.wait_for_refusal("gap");
    env.wait_refusal_recorded();
    env.run_ok(&["accept-gap", "--wait", "100"]);
    assert_eq!(not_streamed(&mut env), ["e3"]);
    worker.wait_until_streaming();
    env.run_ok(&["backfill", "--not-streamed", "--wait", "100"]);
    assert_published(&env, "e1 e2 e2 e3");
    worker.stop();

    let mut worker = env.start_streaming();
    insert_into(&mut env, "message", 4, "'soon'");
    worker.wait_for_refusal("poison");
    eventually("the event is skipped", || {
        (env.run(&["skip", "e4"]).code == Some(0)).then_some(())
    });
    insert(&mut env, 5);
    assert_published(&env, "e1 e2 e2 e3 e5");
    watermark_passed(&mut env);
    worker.stop();
    insert(&mut env, 6);
    env.drop_slot();
    env.run_ok(&["recover", "--wait", "100"]);
    assert_published(&env, "e1 e2 e2 e3 e5 e6");

    env.settings.outbox += "on_poison = 'park_key'\n";
    env.settings.worker += "\n[verify]\ninterval = '1s'";
    env.write_config();
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    insert_into(&mut env, "message", 7, "'soon'");
    eventually("the event is parked", || {
        env.run(&["parked"]).stdout.contains("e7").then_some(())
    });
    let retried = env.run_retrying_timeouts(&["parked", "--retry", "--wait", "100"]);
    assert_eq!(retried.code, Some(3), "{retried:#?}");
    env.run_ok(&["parked", "--give-up", "e7", "--wait", "100"]);
    watermark_passed(&mut env);
    let report = verify(&env, &["--wait", "100"], 0);
    assert_eq!(report["verdicts"]["present"], 5, "{report:#}");
    assert_eq!(report["compared"], 7, "{report:#}");
    let pass = next_pass(&mut env);
    assert_eq!(pass["unverified_events"], json!({}), "{pass:#}");
    // A pass that saw the event while it was parked compares it again later.
    assert!(pass["compared_events"].as_u64() >= Some(7), "{pass:#}");
    watermark_passed(&mut env);
    prune(&env, &[]);
    let kept: Vec<i64> = env.value("SELECT ARRAY(SELECT n FROM message ORDER BY n)");
    assert_eq!(kept, [4, 7]);

    env.sql("CREATE TABLE message_old (LIKE message INCLUDING ALL)");
    insert_into(&mut env, "message_old", 0, NOW_MS);
    env.sql("ALTER TABLE message ATTACH PARTITION message_old FOR VALUES FROM (0) TO (1)");
    watermark_passed(&mut env);
    worker.wait_for_log("new partitions");
    env.run_ok(&["handover", "--seal", "--wait", "100"]);
    assert_eq!(not_streamed(&mut env), ["e0"]);
    worker.stop();
    env.run_ok(&["handover", "--accept", "--wait", "100"]);
    let mut worker = env.start_streaming();
    insert(&mut env, 8);
    assert_published(&env, "e1 e2 e2 e3 e5 e6 e8");
    worker.stop();
}

fn cut_over_and_hand_back(mut env: TestEnv) {
    insert(&mut env, 1);
    let flag = ["--flag", "published", "--pending", "0", "--delivered", "1"];
    env.run_ok(&[&["cutover", "--drain", "--wait", "100"], &flag[..]].concat());
    let mut worker = env.start_streaming();
    insert(&mut env, 2);
    assert_published(&env, "e1 e2");

    env.sql(r#"ALTER TABLE message DISABLE TRIGGER "~outbox_tailer""#);
    insert(&mut env, 3);
    worker.wait_for_refusal("fence");
    env.wait_refusal_recorded();
    worker.stop();
    env.wait_slot_released();
    env.run_ok(&[&["cutover", "--drain", "--wait", "100"], &flag[..]].concat());
    let mut worker = env.start_streaming();
    env.run_ok(&["handback", "--wait", "100"]);
    worker.stop();
    assert_published(&env, "e1 e2 e3");
    let delivered = "SELECT count(*) FROM message WHERE published = 1 AND published_at <= now()";
    assert_eq!(env.value::<i64>(delivered), 3);
}

fn cut_over_after_an_id(mut env: TestEnv) {
    insert(&mut env, 9);
    insert(&mut env, 10);
    let cutover = ["cutover", "--after-id", "9", "--wait", "100"];
    env.assert_usage_error(&cutover, &["compared as text", "--id-column"]);
    env.run_ok(&[&cutover[..], &["--id-column", "n"]].concat());
    assert_published(&env, "e10");
}

fn run_commands(key: &str) {
    cut_over_after_an_id(new_env(key));
    cut_over_and_hand_back(new_env(key));
    operate(new_env(key));
}

#[apply(test)]
#[before_release]
fn the_commands_work_with_a_key_from_a_member() {
    run_commands("'partition_id'");
}

#[apply(test)]
#[before_release]
fn the_commands_work_without_a_key() {
    run_commands("false");
}
