//! The standing of the rows that a poller had delivered before `cutover --after-id`.

use serde_json::{Value, json};

use super::{WITH_MESSAGE_ID, insert, librdkafka, poll, shop};
use crate::support::pruning::{EAGER, prune, watermark_passed};
use crate::support::settings::set;
use crate::support::test_env::{POSITIONS, TestEnv};
use crate::support::verification::{named, verify};

/// Returns an outbox after a cutover at id 50. The records of the first ten rows have expired, the
/// poller has skipped row 45, and five more rows were pending.
fn after_cutover() -> TestEnv {
    let mut env = shop("bigserial PRIMARY KEY");
    env.exempt(POSITIONS, "the cutover and the test move the position");
    env.configure(set().worker(EAGER));
    env.sql(&insert(10));
    env.sql(&insert(40));
    env.sql("CREATE TEMPORARY TABLE sent (LIKE outbox_event)");
    let claim =
        "INSERT INTO sent SELECT * FROM outbox_event WHERE event_id > 10 AND event_id <> 45";
    let mut send = librdkafka(&env, "murmur2_random");
    poll(&mut env.client, claim, WITH_MESSAGE_ID, &mut send);
    env.sql("ALTER TABLE outbox_event DROP published_at");
    env.sql(&insert(5));
    let printed = env.run_ok(&["cutover", "--after-id", "50", "--wait", "100"]);
    let kept = "prune keeps the 1 event that has no record";
    assert!(printed.stderr.contains(kept), "{printed:#?}");
    env
}

fn accounted_for(env: &TestEnv) -> Value {
    env.run_retrying_timeouts(&["verify", "--json"]).json()["reasons"]["accounted_for"].take()
}

#[apply(test)]
fn rows_up_to_the_last_id_are_the_pollers_unless_they_lack_a_record_or_are_later() {
    let mut env = after_cutover();
    env.run_ok(&["init"]);
    // The stream misses a later row with a low id.
    env.sql("INSERT INTO outbox_event (event_id, order_id, revision, event_type, payload) VALUES (0, 99, 1, 'Late', '1')");
    env.sql("UPDATE outbox_tailer.position SET confirmed_lsn = (pg_replication_slot_advance(slot, pg_current_wal_flush_lsn())).end_lsn");
    let mut worker = env.start_streaming();
    watermark_passed(&mut env);

    let report = verify(&env, &["--wait", "100"], 3);
    let reasons = json!({ "pollers": 49, "not_streamed": 1 });
    assert_eq!(report["reasons"]["accounted_for"], reasons, "{report:#}");
    assert_eq!(report["verdicts"]["present"], 5, "{report:#}");
    assert!(named(&report).contains(&"missing - 0".into()), "{report:#}");
    let status = env.run(&["status"]).stdout;
    assert!(status.contains("backfill --not-streamed"), "{status}");

    prune(&env, &[]);
    let left: Vec<String> = env.texts("SELECT event_id::text FROM outbox_event ORDER BY 1");
    assert_eq!(left, ["0", "45"]);
    worker.stop();
}

#[apply(test)]
fn the_last_id_says_nothing_about_another_table_or_a_column_of_another_type() {
    let mut env = shop("bigserial PRIMARY KEY");
    env.exempt(POSITIONS, "the cutover moves the position");
    env.sql("ALTER TABLE outbox_event DROP published_at, ADD n bigserial");
    env.sql(&insert(5));
    env.sql(
        "CREATE TABLE other AS TABLE outbox_event; ALTER TABLE other ADD PRIMARY KEY (event_id)",
    );
    env.run_ok(&[
        "cutover",
        "--after-id",
        "5",
        "--id-column",
        "n",
        "--wait",
        "100",
    ]);
    let topic = &env.topic.name;
    let section = |table| format!("[[outbox]]\ntable = '{table}'\ntopic = '{topic}'\n");
    env.configure(set().outbox(section("outbox_event") + &section("other")));
    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    let both = json!({ "pollers": 5, "not_streamed": 5 });
    assert_eq!(accounted_for(&env), both);

    env.sql("DELETE FROM outbox_tailer.not_streamed");
    assert_eq!(accounted_for(&env), json!({ "pollers": 5 }));

    env.sql(
        "ALTER TABLE outbox_event ALTER n DROP DEFAULT, ALTER n TYPE uuid USING gen_random_uuid()",
    );
    let report = env.run_retrying_timeouts(&["verify", "--json"]).json();
    assert_eq!(report["compared"], 10, "{report:#}");
    assert_eq!(report["verdicts"]["accounted_for"], 0, "{report:#}");
}
