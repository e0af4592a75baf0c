//! A partition that is detached or dropped during a gap can take events with it.

use super::report;
use crate::support::pruning::{EAGER, watermark_passed};
use crate::support::recovery::{drop_slot, log_in_as_worker};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::worker::Worker;
use crate::support::{eventually, servers};

const COLUMNS: &str = "CREATE TABLE outbox_event (
    event_id uuid DEFAULT gen_random_uuid(), order_id bigint, revision bigint, event_type text, payload jsonb,
    at timestamptz DEFAULT now(), day date DEFAULT current_date, PRIMARY KEY (event_id, order_id, at, day))";
const BY_KEY: &str = "PARTITION BY RANGE (order_id);
    CREATE TABLE one PARTITION OF outbox_event FOR VALUES FROM (1) TO (2);
    CREATE TABLE two PARTITION OF outbox_event FOR VALUES FROM (2) TO (3);
    CREATE TABLE others PARTITION OF outbox_event DEFAULT";

/// Returns a streaming worker that recovers automatically, and has
/// published two events each of keys 1 and 2.
fn streaming(partitions: &str) -> (TestEnv, Worker) {
    let (postgres, kafka) = (servers::shared_postgres(), servers::shared_kafka());
    let mut env = TestEnv::with(postgres, kafka, &format!("{COLUMNS} {partitions}"), &[]);
    env.exempt(EVENTS, "partitions take events with them");
    env.exempt(POSITIONS, "the slot is replaced");
    env.configure(set().worker(format!("{EAGER}\n[recover]\nautomatic = true")));
    env.run_ok(&["init", "--wait", "100"]);
    let worker = env.start_streaming();
    watermark_passed(&mut env);
    (1..=2).for_each(|key| env.insert(key, 2));
    let are_named = "SELECT bool_and(value ? 'name') FROM outbox_tailer.position, jsonb_each(descriptor->'leaves')";
    eventually("the partitions are named", || {
        env.value::<bool>(are_named).then_some(())
    });
    // The second watermark proves when all transactions before the first had ended.
    (0..2).for_each(|_| watermark_passed(&mut env));
    (env, worker)
}

fn lose_slot(env: &mut TestEnv, mut worker: Worker) {
    worker.stop();
    drop_slot(env);
    env.insert(3, 1);
}

fn assert_recovers(env: &TestEnv) {
    let mut worker = env.start();
    let line = eventually("the worker recovers or halts", || {
        let refusals = worker.halts();
        assert!(refusals.is_empty(), "{refusals:#?}");
        worker.logged("recovered automatically").pop()
    });
    assert_eq!(line["published"], 1);
    worker.stop();
}

fn assert_declines(env: &mut TestEnv, partitions: &str) {
    let mut worker = env.start();
    let message = worker.wait_for_refusal("gap");
    assert!(message.contains(partitions), "{message}");
    env.wait_refusal_recorded();
    worker.stop();
    assert_eq!(env.topic.count(), 4);
}

#[apply(test)]
#[before_release]
fn partitions_that_leave_during_a_gap_are_named() {
    let (mut env, worker) = streaming(BY_KEY);
    lose_slot(&mut env, worker);
    env.insert(1, 3);
    env.sql("ALTER TABLE outbox_event DETACH PARTITION one; DROP TABLE two");
    let names = "public.one (detached, 3 such events), public.two (dropped)";
    assert_declines(&mut env, names);
    let output = env.run_ok(&["recover", "--dry-run"]);
    assert!(output.stderr.contains(names), "{output:#?}");
    env.assert_usage_error(&["recover"], &[names, "attach it again", "--omit-unproven"]);
    assert_eq!(env.topic.count(), 4);
    env.sql("ALTER TABLE outbox_event ATTACH PARTITION one FOR VALUES FROM (1) TO (2)");
    env.assert_usage_error(
        &["recover"],
        &["public.two (dropped)", "--accept-deleted-rows"],
    );
    let report = report(&env, &["--accept-deleted-rows"]);
    assert_eq!(report["published"], 4);
    assert!(
        report["doubts"]
            .to_string()
            .contains("public.two (dropped)")
    );
    // The operator has dealt with it.
    drop_slot(&mut env);
    env.insert(3, 1);
    assert_recovers(&env);
}

#[apply(test)]
fn the_events_of_a_detached_partition_are_omitted_only_on_request() {
    let (mut env, worker) = streaming(BY_KEY);
    lose_slot(&mut env, worker);
    env.insert(1, 3);
    env.sql("ALTER TABLE outbox_event DETACH PARTITION one");
    env.assert_usage_error(&["recover"], &["public.one (detached"]);
    assert_eq!(report(&env, &["--omit-unproven"])["published"], 1);
}

#[apply(test)]
fn accept_gap_names_a_partition_that_has_left() {
    let (mut env, mut worker) = streaming(BY_KEY);
    worker.stop();
    env.insert(1, 3);
    env.sql("ALTER TABLE outbox_event DETACH PARTITION one");
    let advance = format!(
        "SELECT pg_replication_slot_advance('{}', pg_current_wal_flush_lsn())",
        env.slot
    );
    eventually("the slot is free", || {
        env.client.batch_execute(&advance).ok()
    });
    let output = env.run_ok(&["accept-gap", "--wait", "100"]);
    assert!(
        output
            .stdout
            .contains("public.one (detached, 3 such events)"),
        "{output:#?}"
    );
}

#[apply(test)]
#[before_release]
fn partitions_that_leave_while_streaming_are_forgotten() {
    let (mut env, mut worker) = streaming(BY_KEY);
    env.sql("ALTER TABLE outbox_event DETACH PARTITION one; DROP TABLE two");
    env.sql("UPDATE one SET event_type = 'Archived'");
    worker.wait_for_log("forgot detached or dropped partitions");
    let recorded = "SELECT count(*) FROM outbox_tailer.position, jsonb_each(descriptor->'leaves')";
    assert_eq!(env.value::<i64>(recorded), 2);
    lose_slot(&mut env, worker);
    assert_recovers(&env);
}

#[apply(test)]
#[before_release]
fn a_detached_partition_whose_rows_precede_the_watermark_is_no_doubt() {
    let (mut env, worker) = streaming(BY_KEY);
    lose_slot(&mut env, worker);
    env.sql("ALTER TABLE outbox_event DETACH PARTITION one; CREATE SCHEMA archive; ALTER TABLE one SET SCHEMA archive");
    assert_recovers(&env);
}

#[apply(test)]
#[before_release]
fn a_detached_partition_that_the_role_cannot_read_is_a_doubt() {
    let (mut env, worker) = streaming(BY_KEY);
    lose_slot(&mut env, worker);
    env.sql("ALTER TABLE outbox_event DETACH PARTITION one");
    log_in_as_worker(&mut env);
    assert_declines(&mut env, "public.one (detached, and not readable");
}

fn by_time(column: &str) -> String {
    format!(
        "PARTITION BY RANGE ({column});
         CREATE TABLE first PARTITION OF outbox_event FOR VALUES FROM (MINVALUE) TO ('2019-01-01');
         CREATE TABLE past PARTITION OF outbox_event FOR VALUES FROM ('2019-01-01') TO ('2020-01-01') PARTITION BY HASH (order_id);
         CREATE TABLE past_0 PARTITION OF past FOR VALUES WITH (MODULUS 1, REMAINDER 0);
         CREATE TABLE present PARTITION OF outbox_event FOR VALUES FROM ('2020-01-01') TO ('2200-01-01');
         CREATE TABLE future PARTITION OF outbox_event FOR VALUES FROM ('2200-01-01') TO ('infinity')"
    )
}

#[apply(test)]
fn partitions_whose_time_range_precedes_the_watermark_are_no_doubt() {
    let (mut env, worker) = streaming(&by_time("at"));
    lose_slot(&mut env, worker);
    env.sql("ALTER TABLE outbox_event DETACH PARTITION first; DROP TABLE past");
    log_in_as_worker(&mut env);
    assert_recovers(&env);
}

#[apply(test)]
#[before_release]
fn a_dropped_partition_of_the_present_is_a_doubt() {
    let (mut env, worker) = streaming(&by_time("day"));
    lose_slot(&mut env, worker);
    env.sql("DROP TABLE first, past, present");
    assert_declines(&mut env, "1 partition was detached or dropped");
}
