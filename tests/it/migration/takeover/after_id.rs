//! The standing of the rows that a poller had delivered before `cutover --after-id`.

use std::sync::Arc;

use serde_json::{Value, json};

use super::{ACCEPT, WITH_MESSAGE_ID, insert, librdkafka, poll, shop};
use crate::support::failovers::restored_in_one_transaction;
use crate::support::pruning::{
    EAGER, prune_leaving_unproven, release_incomparable, watermark_passed,
};
use crate::support::schema_4;
use crate::support::settings::set;
use crate::support::test_env::{POSITIONS, TestEnv};
use crate::support::verification::{named, next_pass, unverified_ids, verify};

/// Returns an outbox after a cutover at id 50. The records of the first ten rows have expired, the
/// poller has skipped row 45, and five more rows were pending.
fn after_cutover() -> TestEnv {
    cut_over(shop("bigserial PRIMARY KEY"))
}

fn cut_over(mut env: TestEnv) -> TestEnv {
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
    let printed = env.run_ok(&["cutover", "--after-id", "50", ACCEPT, "--wait", "100"]);
    let kept = "prune keeps the 1 event that has no record";
    assert!(printed.stderr.contains(kept), "{printed:#?}");
    env
}

fn accounted_for(env: &TestEnv) -> Value {
    env.run_retrying_timeouts(&["verify", "--json"]).json()["reasons"]["accounted_for"].take()
}

/// Writes rows that the stream misses. Each has an id and a key.
fn miss_rows(env: &mut TestEnv, rows: &str) {
    env.sql(&format!(
        "INSERT INTO outbox_event (event_id, order_id, revision, event_type, payload)
         SELECT id, key, 1, 'Late', '1' FROM (VALUES {rows}) late (id, key)"
    ));
    env.sql("UPDATE outbox_tailer.position SET confirmed_lsn = (pg_replication_slot_advance(slot, pg_current_wal_flush_lsn())).end_lsn");
}

/// Lists the rows up to id 11 as an earlier release did, under the slot's name with `suffix`.
fn list_as_earlier_release(env: &mut TestEnv, suffix: &str) {
    let list = format!("{}{suffix}", env.slot);
    env.sql(schema_4::DOWNGRADE);
    env.sql(&format!(
        r#"INSERT INTO outbox_tailer.unverified (slot, table_oid, event_id, key, verdict)
           SELECT '{list}', tableoid, event_id, order_id, CASE event_id WHEN 11 THEN 'different' ELSE 'missing' END
           FROM outbox_event WHERE event_id <= 11 ON CONFLICT DO NOTHING;
           INSERT INTO outbox_tailer.verification (slot) VALUES ('{list}') ON CONFLICT DO NOTHING;
           UPDATE outbox_tailer.verification SET unverified_events = '{{"missing": 11, "different": 1}}' WHERE slot = '{list}'"#
    ));
}

#[apply(test)]
fn rows_up_to_the_last_id_are_the_pollers_unless_they_lack_a_record_or_are_later() {
    let mut env = after_cutover();
    env.run_ok(&["init"]);
    // The stream misses a later row with a low id.
    miss_rows(&mut env, "(0, 99)");
    let mut worker = env.start_streaming();
    watermark_passed(&mut env);

    let report = verify(&env, &["--wait", "100"], 3);
    let reasons = json!({ "pollers": 49, "not_streamed": 1 });
    assert_eq!(report["reasons"]["accounted_for"], reasons, "{report:#}");
    assert_eq!(report["verdicts"]["present"], 5, "{report:#}");
    assert!(named(&report).contains(&"missing - 0".into()), "{report:#}");
    let status = env.run(&["status"]).stdout;
    assert!(status.contains("backfill --not-streamed"), "{status}");

    // Nothing proves the poller's rows, so only the worker's are deleted before a release.
    let kept = |env: &TestEnv| prune_leaving_unproven(env, &["--json"]).json()["kept"].take();
    assert_eq!(
        kept(&env),
        json!({ "incomparable": 49, "not_streamed": 1, "unverified": 1 })
    );
    release_incomparable(&env);
    assert_eq!(kept(&env), json!({ "not_streamed": 1, "unverified": 1 }));
    let left: Vec<String> = env.texts("SELECT event_id::text FROM outbox_event ORDER BY 1");
    assert_eq!(left, ["0", "45"]);
    worker.stop();
}

#[apply(test)]
fn no_upgrade_releases_a_pollers_row_that_an_earlier_release_has_listed() {
    let mut env = after_cutover();
    env.configure(set().worker(format!("{EAGER}\n[verify]\ninterval = '1s'")));
    list_as_earlier_release(&mut env, "/implicit");
    env.run_ok(&["init"]);
    let mut worker = env.start_streaming();
    next_pass(&mut env);
    watermark_passed(&mut env);
    // This event is in Kafka, so nothing is republished.
    env.run_ok(&["repair", "--id", "55"]);
    release_incomparable(&env);
    prune_leaving_unproven(&env, &[]);
    let listed = "SELECT count(*) FROM outbox_event WHERE event_id <= 11";
    assert_eq!(
        (env.value::<i64>(listed), unverified_ids(&env).len()),
        (11, 11)
    );
    worker.stop();
}

#[apply(test)]
fn a_row_up_to_the_last_id_is_not_missing_once_the_counter_has_passed_it_again() {
    let mut env = after_cutover();
    miss_rows(&mut env, "(0, 99)");
    let mut worker = env.start_streaming();
    watermark_passed(&mut env);
    worker.stop();
    env.wait_slot_released();
    assert_eq!(named(&verify(&env, &["--id", "0"], 3)), ["missing - 0"]);
    // The cutover would have recorded this for a row that is one cycle older than it looks.
    env.sql(
        "UPDATE outbox_tailer.audit SET detail = detail || jsonb_build_object('oldest_xid', (detail->>'oldest_xid')::bigint - 4294967296),
           written_by = DEFAULT
         WHERE action = 'cutover'",
    );
    miss_rows(&mut env, "(-1, 98)");
    let report = verify(&env, &["--id=-1"], 0);
    assert_eq!(report["reasons"]["accounted_for"], json!({ "pollers": 1 }));
}

#[apply(test)]
#[before_release]
fn a_dump_of_inserts_that_one_transaction_restores_gives_no_row_to_the_poller() {
    let mut env = shop("bigserial PRIMARY KEY");
    // `pg_dump` sorts by schema, so it writes the outbox before the audit records.
    env.sql(
        "CREATE SCHEMA app; ALTER TABLE outbox_event SET SCHEMA app; SET search_path = app, public",
    );
    let topic = &env.topic.name;
    let outbox = format!("[[outbox]]\ntable = 'app.outbox_event'\ntopic = '{topic}'\n");
    env.configure(set().outbox(outbox));
    let mut env = cut_over(env);
    env.run_ok(&["init"]);
    miss_rows(&mut env, "(0, 99)");
    env.sql(schema_4::DOWNGRADE);
    let new = restored_in_one_transaction(&env, "--inserts");
    env.drop_slot();
    env.move_to(Arc::new(new));
    // The upgrade writes every record again, and a copy must stay one.
    schema_4::convert(&mut env);
    env.run_ok(&["recover", "--accept-identity", "--wait", "100"]);
    let missed = verify(&env, &["--id", "0"], 0);
    assert_eq!(missed["verdicts"]["present"], 1, "{missed:#}");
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
    let topic = env.topic.name.clone();
    let section = |table| format!("[[outbox]]\ntable = '{table}'\ntopic = '{topic}'\n");
    env.configure(set().outbox(section("outbox_event") + &section("other")));
    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    let both = json!({ "pollers": 5, "not_streamed": 5 });
    assert_eq!(accounted_for(&env), both);

    env.sql("DELETE FROM outbox_tailer.not_streamed");
    assert_eq!(accounted_for(&env), json!({ "pollers": 5 }));
    env.sql("ALTER TABLE other RENAME TO renamed");
    env.configure(set().outbox(section("outbox_event") + &section("renamed")));
    assert_eq!(accounted_for(&env), json!({ "pollers": 5 }));

    env.sql(
        "ALTER TABLE outbox_event ALTER n DROP DEFAULT, ALTER n TYPE uuid USING gen_random_uuid()",
    );
    let report = env.run_retrying_timeouts(&["verify", "--json"]).json();
    assert_eq!(report["compared"], 10, "{report:#}");
    assert_eq!(report["verdicts"]["accounted_for"], 0, "{report:#}");
}
