//! An UPDATE gives an old row a new `xmin`. That neither raises an alarm nor hides a loss, even if PostgreSQL
//! forgets the UPDATE, or a job runs very often.

use std::sync::Arc;

use serde_json::json;

use crate::support::eventually;
use crate::support::failovers::crash;
use crate::support::pruning::{EAGER, eager, prune_leaving_unproven, stored, watermark_passed};
use crate::support::recovery::drop_slot;
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::topics::delete_records;
use crate::support::verification::{miss_event, next_pass, unverified_ids, verify};
use crate::support::worker::Worker;

fn on_own_server() -> TestEnv {
    let postgres = Arc::new(Postgres::start(&[]));
    let mut env = eager(TestEnv::on(postgres, servers::shared_kafka()));
    env.exempt(EVENTS, "the test loses events and deletes records");
    env.exempt(POSITIONS, "the test advances the position");
    env
}

fn start_verifying(env: &mut TestEnv) -> Worker {
    env.configure(set().worker(format!("{EAGER}\n[verify]\ninterval = '1s'")));
    env.start_streaming()
}

/// Starts a worker without passes, which stands for the hours between two of them.
fn start_between_passes(env: &mut TestEnv) -> Worker {
    env.configure(set().worker(EAGER));
    env.start_streaming()
}

/// Returns a month-old stream with 60 verified rows, whose records have expired.
fn with_expired_records() -> TestEnv {
    let mut env = on_own_server();
    env.topic.set("retention.ms", "3600000");
    env.init();
    env.sql("UPDATE outbox_tailer.audit SET at = at - interval '30 days'");
    let mut worker = start_verifying(&mut env);
    env.insert_many(1, 60);
    next_pass(&mut env);
    next_pass(&mut env);
    worker.stop();
    delete_records(&env, 0);
    env
}

/// Updates older rows, and waits until the worker has stored a closed range with that transaction.
fn run_job(env: &mut TestEnv, condition: &str) {
    let xid: i64 = env.value(&format!(
        "WITH updated AS (UPDATE outbox_event SET revision = revision WHERE {condition})
         SELECT pg_current_xact_id()::text::bigint"
    ));
    let is_closed = format!(
        "SELECT updaters @> {xid}::bigint AND upper(updaters) < {} FROM outbox_tailer.row_ages",
        i64::MAX
    );
    eventually("the range is closed", || {
        env.value::<bool>(&is_closed).then_some(())
    });
}

fn assert_no_alarm_after(failure: fn(&mut TestEnv)) {
    let mut env = with_expired_records();
    let mut worker = start_between_passes(&mut env);
    run_job(&mut env, "true");
    watermark_passed(&mut env);
    worker.stop();
    failure(&mut env);

    let mut worker = start_verifying(&mut env);
    assert_eq!(next_pass(&mut env)["unverified_events"], json!({}));
    let report = verify(&env, &[], 6);
    assert_eq!(report["reasons"]["cannot_tell"], json!({ "retention": 60 }));
    worker.stop();
}

#[apply(test)]
fn updated_rows_do_not_count_as_new_after_a_crash() {
    assert_no_alarm_after(crash);
}

#[apply(test)]
#[before_release]
fn updated_rows_do_not_count_as_new_after_a_crash_and_a_recovery() {
    assert_no_alarm_after(|env| {
        crash(env);
        drop_slot(env);
        env.run_ok(&["recover", "--wait", "100"]);
    });
}

#[apply(test)]
fn after_a_crash_an_updated_row_does_not_replace_a_newer_one_in_a_compacted_topic() {
    let mut env = on_own_server();
    // Transaction markers leave a gap in every partition.
    env.configure(set().kafka("delivery = 'exactly_once'"));
    env.topic.set("cleanup.policy", "compact");
    env.init();
    let mut worker = start_between_passes(&mut env);
    env.sql("INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (-1, 1, 'Old', '1')");
    watermark_passed(&mut env);
    worker.stop();
    env.sql("ALTER TABLE outbox_event DROP CONSTRAINT outbox_order_revision_key");
    let newest = miss_event(&mut env);
    let mut worker = start_between_passes(&mut env);
    watermark_passed(&mut env);
    run_job(&mut env, "event_type = 'Old'");
    watermark_passed(&mut env);
    worker.stop();
    crash(&mut env);

    prune_leaving_unproven(&env, &[]);
    assert_eq!(Vec::from_iter(stored(&mut env)), [newest]);
}

#[apply(test)]
#[before_release]
fn fifty_runs_of_a_job_between_two_passes_hide_no_loss() {
    const ONE_ROW: &str = "order_id = 1000001";
    let mut env = with_expired_records();
    let mut worker = start_between_passes(&mut env);
    run_job(&mut env, ONE_ROW);
    worker.stop();
    let missed = miss_event(&mut env);
    let mut worker = start_between_passes(&mut env);
    for _ in 0..50 {
        run_job(&mut env, ONE_ROW);
    }
    worker.stop();

    let mut worker = start_verifying(&mut env);
    next_pass(&mut env);
    assert_eq!(unverified_ids(&env), [missed]);
    run_job(&mut env, ONE_ROW);
    let ranges = "SELECT count(*) FROM outbox_tailer.row_ages, unnest(updaters)";
    assert_eq!(env.value::<i64>(ranges), 48);
    worker.stop();
}
