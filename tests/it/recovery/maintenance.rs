//! Recovery around ordinary database work: pruning, migrations and restores.

use std::sync::Arc;

use serde_json::{Value, json};

use super::recovers;
use crate::support::eventually;
use crate::support::outboxes::{REVISIONS, by_revision};
use crate::support::pruning::{EAGER, eager, prune, watermark_passed};
use crate::support::recovery::drop_slot;
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, OUTBOX, POSITIONS, TestEnv};
use crate::support::topics::delete_records;
use crate::support::unpublishable::configure_on_poison;

mod clones;
mod partitions;

/// Returns an outbox with text payloads, whose ids are the revisions of each key.
fn environment() -> TestEnv {
    environment_on(servers::shared_postgres())
}

fn environment_on(postgres: Arc<Postgres>) -> TestEnv {
    let mut env = TestEnv::with(postgres, servers::shared_kafka(), REVISIONS, &[]);
    env.exempt(EVENTS, "the ids are not unique");
    env.exempt(POSITIONS, "the slot is replaced");
    let outbox = by_revision("outbox_event", &env.topic.name);
    env.configure(set().worker(EAGER).outbox(outbox));
    env
}

/// Streams what `write` commits until a watermark covers it, and then drops the slot.
fn deliver_and_lose_slot(env: &mut TestEnv, write: impl FnOnce(&mut TestEnv)) {
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    watermark_passed(env);
    write(env);
    watermark_passed(env);
    worker.stop();
    drop_slot(env);
}

fn report(env: &TestEnv, arguments: &[&str]) -> Value {
    let output = recovers(env, &[&["--json"], arguments].concat());
    serde_json::from_str(output.stdout.lines().last().unwrap()).unwrap()
}

fn rows(env: &mut TestEnv) -> i64 {
    env.value("SELECT count(*) FROM outbox_event")
}

fn watermarks(env: &mut TestEnv) -> i64 {
    env.value("SELECT count(*) FROM outbox_tailer.watermark")
}

#[apply(test)]
fn a_recovery_does_not_postpone_pruning() {
    let mut env = environment();
    deliver_and_lose_slot(&mut env, |env| env.insert(1, 5));
    env.insert(2, 3);
    recovers(&env, &[]);
    prune(&env, &[]);
    assert_eq!(rows(&mut env), 3);
}

#[apply(test)]
fn check_and_status_note_an_outbox_that_is_never_pruned() {
    let postgres = Arc::new(Postgres::start(&[]));
    for next in [60_000, 70_000] {
        postgres.skip_transactions(next * 32_768);
    }
    let mut env = environment_on(postgres);
    env.run_ok(&["init", "--wait", "100"]);
    let is_noted = |env: &TestEnv| {
        let outputs = ["check", "status"].map(|command| env.run(&[command]).stdout);
        outputs.map(|output| output.contains("nothing has pruned"))
    };
    assert_eq!(is_noted(&env), [false; 2]);
    env.sql(&format!(
        "INSERT INTO outbox_tailer.watermark (slot, lsn, snapshot, taken_at) VALUES ('{}', '0/1', '1000:1000:', now() - interval '1 year')",
        env.slot
    ));
    assert_eq!(is_noted(&env), [true; 2]);
    env.configure(set().worker("[prune]\nretention = '7d'"));
    assert_eq!(is_noted(&env), [false; 2]);
}

#[apply(test)]
#[before_release]
fn a_recovery_discards_the_watermarks_of_a_logical_copy() {
    for copy in [
        // A dump is restored, or the server is another one, or its WAL lags behind.
        "UPDATE outbox_tailer.watermark SET lsn = lsn",
        "UPDATE outbox_tailer.position SET system_identifier = '1'",
        "UPDATE outbox_tailer.watermark SET lsn = lsn + 1e12, written_by = DEFAULT",
    ] {
        let mut env = environment();
        deliver_and_lose_slot(&mut env, |env| env.insert(1, 5));
        env.sql(copy);
        let is_other_server = copy.contains("system_identifier");
        recovers(
            &env,
            &Vec::from_iter(is_other_server.then_some("--accept-identity")),
        );
        assert_eq!(watermarks(&mut env), 0, "{copy}");
    }
}

#[apply(test)]
fn a_pruned_dead_letter_is_not_taken_for_lost() {
    let postgres = servers::shared_postgres();
    let limit = [("max.message.bytes", "100000")];
    let mut env = eager(TestEnv::with(
        postgres,
        servers::shared_kafka(),
        OUTBOX,
        &limit,
    ));
    env.exempt(EVENTS, "one is a dead letter");
    env.exempt(POSITIONS, "the slot is replaced");
    configure_on_poison(&mut env, "dead_letter");
    let insert = |env: &mut TestEnv, key: i64, revision: i64, hashes: i64| {
        env.sql(&format!(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload)
             SELECT {key}, {revision}, 'OrderPaid', to_jsonb(string_agg(md5(random()::text), '')) FROM generate_series(1, {hashes})"
        ));
    };
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    // The dead letter is the first event of key 1, in the middle for key 2, and the last for key 3.
    for key in 1..=3 {
        (1..=3).for_each(|revision| {
            insert(
                &mut env,
                key,
                revision,
                if revision == key { 6250 } else { 1 },
            )
        });
    }
    watermark_passed(&mut env);
    prune(&env, &[]);
    assert_eq!(rows(&mut env), 0);
    worker.stop();
    drop_slot(&mut env);
    for (key, revision) in [(1, 4), (2, 5), (3, 4)] {
        insert(&mut env, key, revision, 1);
    }
    let lost = json!([{ "table": "public.outbox_event", "key": "2", "from": 4, "to": 4 }]);
    assert_eq!(report(&env, &[])["missing"], lost);
}

const TO_JSONB: &str = "ALTER TABLE outbox_event ALTER payload TYPE jsonb USING payload::jsonb";

/// Inserts the first event of a key.
fn write(env: &mut TestEnv, key: i64, payload: &str) {
    env.sql(&format!(
        "INSERT INTO outbox_event (order_id, revision, payload) VALUES ({key}, 1, '{payload}')"
    ));
}

/// Makes a recovery start its search after the existing records.
fn let_hours_pass(env: &mut TestEnv) {
    env.sql("UPDATE outbox_tailer.watermark SET written_by = DEFAULT, taken_at = taken_at + interval '3 hours' WHERE lsn = (SELECT min(lsn) FROM outbox_tailer.watermark)");
}

#[apply(test)]
fn a_new_payload_type_repeats_no_event_and_hides_no_reused_id() {
    let mut env = environment();
    deliver_and_lose_slot(&mut env, |env| {
        write(env, 1, r#"{"total":1e2,"id":"\u00e9"}"#);
        write(env, 2, r#"{"n":12345678901234567890123}"#);
    });
    let_hours_pass(&mut env);
    env.sql("DELETE FROM outbox_event WHERE order_id = 2");
    write(&mut env, 2, r#"{"n":12345678901234567890124}"#);
    write(&mut env, 3, "{}");
    env.sql(TO_JSONB);
    write(&mut env, 4, "{}");
    let report = report(&env, &["--accept-deleted-rows"]);
    let counts = ["published", "unproven", "delivered"].map(|name| report[name].as_u64());
    assert_eq!(counts, [3, 1, 1].map(Some), "{report}");
}

#[apply(test)]
fn expired_events_of_a_rewritten_table_are_repeated_only_on_request() {
    let mut env = environment();
    deliver_and_lose_slot(&mut env, |env| env.insert(1, 5));
    delete_records(&env, 0);
    env.insert(2, 1);
    // This keeps each row's xmin.
    env.sql("VACUUM FULL outbox_event");
    assert_eq!(report(&env, &[])["published"], 1);
    drop_slot(&mut env);
    env.sql(TO_JSONB);
    let expected = ["5 events are not in topic", "--repeat-unproven"];
    env.assert_usage_error(&["recover"], &expected);
    assert_eq!(report(&env, &["--repeat-unproven"])["published"], 5);
}

#[apply(test)]
#[before_release]
fn an_updated_row_that_is_older_than_its_topic_is_repeated_only_on_request() {
    let mut env = environment();
    env.sql("ALTER TABLE outbox_event ADD created_at timestamptz DEFAULT now()");
    env.settings.outbox += "timestamp_column = 'created_at'\n";
    env.write_config();
    deliver_and_lose_slot(&mut env, |env| {
        env.insert(1, 2);
        watermark_passed(env);
        delete_records(env, 0);
        env.insert(1, 1);
    });
    env.sql("UPDATE outbox_event SET payload = payload");
    env.insert(2, 1);
    let expected = ["2 events are not in topic", "--repeat-unproven"];
    env.assert_usage_error(&["recover"], &expected);
}

const MIGRATE: &str = "UPDATE outbox_event SET payload = payload";

#[apply(test)]
fn updated_rows_are_searched_for_in_the_whole_topic() {
    let mut env = environment();
    deliver_and_lose_slot(&mut env, |env| env.insert(1, 5));
    let_hours_pass(&mut env);
    env.sql_counted(MIGRATE);
    env.insert(2, 1);
    assert_eq!(report(&env, &[])["published"], 1);
}

#[apply(test)]
#[before_release]
fn with_exactly_once_updated_rows_are_searched_for_after_a_cutover() {
    let mut env = environment();
    env.sql("ALTER TABLE outbox_event ADD published_at timestamptz");
    env.configure(set().kafka("delivery = 'exactly_once'"));
    env.run_ok(&["cutover", "--drain", "--wait", "100"]);
    let mut worker = env.start_streaming();
    watermark_passed(&mut env);
    env.insert(1, 5);
    watermark_passed(&mut env);
    worker.stop();
    drop_slot(&mut env);
    let_hours_pass(&mut env);
    env.sql_counted(MIGRATE);
    env.insert(2, 1);
    assert_eq!(report(&env, &[])["published"], 1);
}

#[apply(test)]
#[before_release]
fn with_exactly_once_a_crash_hides_no_update() {
    let mut env = environment_on(Arc::new(Postgres::start(&[])));
    env.configure(set().kafka("delivery = 'exactly_once'"));
    deliver_and_lose_slot(&mut env, |env| env.insert(1, 5));
    let_hours_pass(&mut env);
    env.sql("UPDATE outbox_event SET payload = payload; CHECKPOINT");
    env.postgres.stop("immediate");
    env.postgres.start_again();
    env.client = env.connect();
    env.insert(2, 1);
    assert_eq!(report(&env, &[])["published"], 1);
}

#[apply(test)]
#[before_release]
fn with_exactly_once_an_update_or_an_empty_partition_is_no_doubt() {
    let mut env = environment_on(Arc::new(Postgres::start(&[])));
    env.configure(set().kafka("delivery = 'exactly_once'"));
    let mut open = env.connect();
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    (1..20).for_each(|key| env.insert(key, 1));
    env.sql_counted("UPDATE outbox_event SET payload = payload WHERE order_id = 1");
    watermark_passed(&mut env);
    delete_records(&env, 0);
    env.insert(1, 1);
    watermark_passed(&mut env);
    open.batch_execute("BEGIN; INSERT INTO outbox_event VALUES (20, 1, 'E', '1')")
        .unwrap();
    env.insert(1, 1);
    let end: String = env.value("SELECT pg_current_wal_lsn()::text");
    let is_passed = format!("SELECT confirmed_lsn >= '{end}' FROM outbox_tailer.position");
    eventually("the position moves", || {
        env.value::<bool>(&is_passed).then_some(())
    });
    worker.stop();
    drop_slot(&mut env);
    open.batch_execute("COMMIT").unwrap();
    let_hours_pass(&mut env);
    env.settings.worker += "\n[recover]\nautomatic = true";
    env.write_config();
    let mut worker = env.start();
    assert_eq!(
        worker.wait_for_log("recovered automatically")["published"],
        1
    );
    worker.stop();
}
