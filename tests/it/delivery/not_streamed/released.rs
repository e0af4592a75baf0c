//! A released row needs no record, and only a plain `backfill` publishes it. The release covers no other row.

use serde_json::{Value, json};

use crate::support::eventually;
use crate::support::findings::grant_for;
use crate::support::pruning::{
    EAGER, calm, partitioned, prune, prune_leaving_unproven, stored, watermark_passed,
};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::verification::{miss_pending_events, named, next_pass, unverified_ids, verify};

const RELEASE: &[&str] = &[
    "unverified",
    "--release",
    "--verdict",
    "not_streamed",
    "--reason",
    "test",
];
const FROM_NOW: &[&str] = &["init", "--from-now", "--wait", "100"];

fn verifying(mut env: TestEnv) -> TestEnv {
    env.exempt(EVENTS, "the released rows are not published");
    env.exempt(POSITIONS, "the slot is replaced or advanced");
    env.configure(set().worker(format!("{EAGER}\n[verify]\ninterval = '1s'")));
    env
}

/// Returns an outbox whose ids can repeat, because they are the column `number`.
fn numbered(constraint: &str) -> TestEnv {
    let mut env = verifying(calm());
    env.sql(&format!(
        "ALTER TABLE outbox_event ADD number bigint NOT NULL {constraint}"
    ));
    let topic = &env.topic.name;
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}'\nid = 'number'\n"
    )));
    env
}

/// Commits the next event of key 1.
fn write(env: &mut TestEnv, number: i64, payload: &str) {
    env.sql(&format!(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload, number)
         SELECT 1, coalesce(max(revision), 0) + 1, 'Test', to_jsonb('{payload}'::text), {number} FROM outbox_event"
    ));
}

fn payloads(env: &mut TestEnv) -> Vec<String> {
    env.texts("SELECT payload #>> '{}' FROM outbox_event ORDER BY 1")
}

fn released_ids(env: &mut TestEnv) -> Vec<String> {
    env.texts("SELECT event_id FROM outbox_tailer.released_row ORDER BY 1")
}

fn accounted_for(env: &TestEnv) -> Value {
    verify(env, &[], 0)["reasons"]["accounted_for"].take()
}

#[apply(test)]
fn a_released_row_is_accounted_for_and_only_a_plain_backfill_publishes_it() {
    let mut env = verifying(calm());
    env.insert(1, 3);
    env.run_ok(FROM_NOW);
    let dates = |env: &mut TestEnv, table: &str| -> Vec<String> {
        env.texts(&format!(
            "SELECT concat_ws(' ', event_id, dated_xid, dated_exactly, xmin = written_by::xid) FROM outbox_tailer.{table} ORDER BY 1"
        ))
    };
    let recorded = dates(&mut env, "not_streamed");
    env.run_ok(RELEASE);
    assert_eq!(dates(&mut env, "released_row"), recorded);
    assert!(dates(&mut env, "not_streamed").is_empty());

    let mut worker = env.start_streaming();
    env.insert(1, 1);
    next_pass(&mut env);
    let listed = "SELECT count(*) FROM outbox_tailer.unverified";
    assert_eq!(env.value::<i64>(listed), 0);
    assert_eq!(accounted_for(&env), json!({ "released": 3 }));
    assert_eq!(env.status()["owed"]["not_streamed_events"], 0);
    env.run_ok(&["repair"]);
    env.run_ok(&["backfill", "--not-streamed"]);
    assert_eq!(env.topic.count(), 1);

    // No watermark covers an updated row, so only its entry keeps a recovery from publishing it.
    worker.stop();
    env.drop_slot();
    env.sql_counted("UPDATE outbox_event SET event_type = event_type WHERE revision <= 3");
    env.insert(1, 1);
    env.run_ok(&["recover", "--wait", "100"]);
    assert_eq!(env.topic.count(), 2);

    let mut worker = env.start_streaming();
    assert_eq!(accounted_for(&env), json!({ "released": 3 }));
    env.run_ok(&["backfill", "--to-revision", "1"]);
    assert_eq!(env.topic.count(), 3);
    watermark_passed(&mut env);
    prune(&env, &["--max-rows", "2"]);
    let (rows, entries) = (stored(&mut env), released_ids(&mut env));
    assert!(entries.iter().all(|id| rows.contains(id)), "{entries:?}");
    let left = "SELECT count(*) FROM outbox_event WHERE revision <= 3";
    assert_eq!(env.value::<i64>(left), entries.len() as i64);
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty() && released_ids(&mut env).is_empty());
    worker.stop();
}

/// Leaves the never streamed row 1, and a row that has taken the id 2 of another, and that the stream has missed.
fn with_a_reused_id() -> TestEnv {
    let mut env = numbered("UNIQUE");
    write(&mut env, 1, "old");
    write(&mut env, 2, "deleted");
    env.run_ok(FROM_NOW);
    env.sql("DELETE FROM outbox_event WHERE number = 2");
    write(&mut env, 2, "missed");
    miss_pending_events(&mut env);
    env
}

/// Gives each row of a table the `xmin` of a new transaction, as restoring a dump does.
fn turn_into_copies(env: &mut TestEnv, table: &str) {
    env.sql(&format!("UPDATE outbox_tailer.{table} SET slot = slot"));
}

fn assert_only_the_old_row_is_pruned(env: &mut TestEnv) {
    let verdicts = named(&verify(env, &[], 3));
    assert_eq!(verdicts, ["accounted_for released 1", "missing - 2"]);
    watermark_passed(env);
    prune_leaving_unproven(env, &[]);
    assert_eq!(payloads(env), ["missed"]);
    assert_eq!(unverified_ids(env), ["2"]);
    // Nothing searches for an entry whose row is gone.
    assert_eq!(released_ids(env), ["2"]);
}

#[apply(test)]
fn a_later_row_with_a_released_id_needs_its_own_proof() {
    for is_copy in [false, true] {
        let mut env = with_a_reused_id();
        env.run_ok(RELEASE);
        if is_copy {
            turn_into_copies(&mut env, "released_row");
        }
        let mut worker = env.start_streaming();
        assert_only_the_old_row_is_pruned(&mut env);
        env.run_ok(&["repair"]);
        assert_eq!(env.topic.read()[0].value(), "\"missed\"");
        assert_eq!(env.topic.count(), 1);
        worker.stop();
    }
}

#[apply(test)]
fn the_release_of_a_copied_entry_covers_no_later_row() {
    let mut env = with_a_reused_id();
    turn_into_copies(&mut env, "not_streamed");
    let mut worker = env.start_streaming();
    next_pass(&mut env);
    assert_eq!(accounted_for(&env), json!({ "not_streamed": 2 }));
    env.run_ok(RELEASE);
    assert_only_the_old_row_is_pruned(&mut env);
    worker.stop();
}

#[apply(test)]
fn repair_omits_a_released_row_with_the_id_and_key_of_a_missing_event() {
    let mut env = numbered("");
    write(&mut env, 1, "old");
    env.run_ok(FROM_NOW);
    env.run_ok(RELEASE);
    write(&mut env, 1, "missed");
    miss_pending_events(&mut env);
    let mut worker = env.start_streaming();
    env.run_ok(&["repair"]);
    let values = Vec::from_iter(env.topic.read().iter().map(|record| record.value()));
    assert_eq!(values, ["\"missed\""]);
    worker.stop();
}

#[apply(test)]
fn a_row_is_kept_until_every_slot_has_released_it() {
    let mut env = verifying(calm());
    env.insert(1, 2);
    env.run_ok(FROM_NOW);
    let (own, other) = (env.slot.clone(), format!("{}_other", env.slot));
    env.init_second_slot(&other);
    let mut workers = [env.start_streaming(), env.start_with(&["--slot", &other])];
    let pruned = |env: &mut TestEnv| {
        for slot in [&other, &own] {
            env.slot.clone_from(slot);
            watermark_passed(env);
        }
        let xid: i64 = env.value("SELECT pg_current_xact_id()::text::bigint");
        let passed = format!(
            "SELECT count(*) = 2 FROM outbox_tailer.verification WHERE verified_before > {xid}"
        );
        eventually("both slots have had a pass", || {
            env.value::<bool>(&passed).then_some(())
        });
        prune(env, &["--json"]).json()
    };
    env.run_ok(RELEASE);
    assert_eq!(pruned(&mut env)["kept"], json!({ "not_streamed": 2 }));
    assert_eq!(released_ids(&mut env).len(), 2);
    env.run_ok(&[&["--slot", &other], RELEASE].concat());
    assert_eq!(pruned(&mut env)["rows"], 2);
    assert!(released_ids(&mut env).is_empty());
    workers.iter_mut().for_each(|worker| worker.stop());
}

#[apply(test)]
fn an_entry_ends_with_its_row_or_partition_and_not_before() {
    let mut env = verifying(partitioned());
    env.sql(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload, at)
         VALUES (1, 1, 'Test', '1', '2020-06-01'), (2, 1, 'Test', '1', now()), (3, 1, 'Kept', '1', now());
         CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
         CREATE TRIGGER keep BEFORE DELETE ON present FOR EACH ROW WHEN (OLD.event_type = 'Kept') EXECUTE FUNCTION keep()",
    );
    env.run_ok(FROM_NOW);
    env.run_ok(RELEASE);
    let mut worker = env.start_streaming();
    watermark_passed(&mut env);
    prune(&env, &[]);
    assert!(env.value::<bool>("SELECT to_regclass('past') IS NULL"));
    let kept = Vec::from_iter(stored(&mut env));
    assert_eq!(kept.len(), 1);
    assert_eq!(released_ids(&mut env), kept);

    // PostgreSQL rejects RETURNING for a table with such a rule.
    env.sql(
        "DROP TRIGGER keep ON present;
         CREATE RULE keep AS ON DELETE TO present WHERE OLD.event_type = 'Kept' DO INSTEAD NOTHING",
    );
    env.insert(4, 1);
    watermark_passed(&mut env);
    assert_eq!(prune(&env, &["--json"]).json()["rows"], 1);
    assert_eq!(released_ids(&mut env), kept);
    assert_eq!(accounted_for(&env), json!({ "released": 1 }));

    // This role reaches the partition's rows through the table.
    let role = format!("pruner_{}", env.database);
    env.sql(&format!(
        "DROP RULE keep ON present; CREATE ROLE {role} LOGIN"
    ));
    next_pass(&mut env);
    env.log_in_as(&role);
    grant_for(&env, "prune");
    env.configure(set().worker("[prune]\nverify = false"));
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty() && released_ids(&mut env).is_empty());
    worker.stop();
}

#[apply(test)]
fn a_release_outlasts_a_new_table_and_a_start_over_and_ends_with_the_stream() {
    let mut env = numbered("UNIQUE");
    write(&mut env, 1, "old");
    env.run_ok(FROM_NOW);
    env.run_ok(RELEASE);
    env.sql(&format!(
        "ALTER TABLE outbox_event RENAME TO old; CREATE TABLE outbox_event (LIKE old INCLUDING ALL);
         INSERT INTO outbox_event TABLE old; ALTER PUBLICATION {} SET TABLE outbox_event",
        env.publication
    ));
    write(&mut env, 2, "new");
    env.run_ok(&["recover", "--wait", "100"]);
    assert_eq!(env.topic.count(), 1);
    assert_eq!(accounted_for(&env), json!({ "released": 1 }));

    env.run_ok(&[FROM_NOW, &["--start-over"]].concat());
    let listed = named(&env.run_ok(&["unverified", "--json"]).json());
    assert_eq!(listed, ["accounted_for not_streamed 2"]);
    let slot = env.slot.clone();
    env.run_ok(&["drop", "--give-up-undelivered", &slot]);
    assert!(released_ids(&mut env).is_empty());
}
