//! Runs `prune`, and waits for the watermarks that it needs.

use std::collections::BTreeSet;

use super::eventually;
use super::servers;
use super::settings::set;
use super::test_env::TestEnv;
use super::worker::CommandOutput;

/// Worker settings that record a watermark with every position update, and follow unrelated WAL
/// immediately.
pub const EAGER: &str = "watermark_interval_ms = 0\nidle_interval_ms = 20";

pub fn eager(mut env: TestEnv) -> TestEnv {
    env.configure(set().worker(EAGER));
    env
}

/// Returns an environment with [`EAGER`] settings.
pub fn calm() -> TestEnv {
    eager(TestEnv::on(
        servers::shared_postgres(),
        servers::shared_kafka(),
    ))
}

pub const PARTITIONED: &str = "CREATE TABLE outbox_event (
    event_id uuid NOT NULL DEFAULT gen_random_uuid(), order_id bigint NOT NULL, revision bigint NOT NULL,
    event_type text NOT NULL, payload jsonb NOT NULL, at timestamptz NOT NULL DEFAULT now(), PRIMARY KEY (event_id, at))
  PARTITION BY RANGE (at);
  CREATE TABLE past PARTITION OF outbox_event FOR VALUES FROM ('2020-01-01') TO ('2021-01-01');
  CREATE TABLE present PARTITION OF outbox_event FOR VALUES FROM ('2021-01-01') TO (MAXVALUE)";

pub fn partitioned() -> TestEnv {
    eager(TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        PARTITIONED,
        &[],
    ))
}

pub fn stored(env: &mut TestEnv) -> BTreeSet<String> {
    let rows = env
        .client
        .query("SELECT event_id::text FROM outbox_event", &[])
        .unwrap();
    rows.iter().map(|row| row.get(0)).collect()
}

/// Waits until the slot has confirmed a watermark `w` that matches an SQL condition.
pub fn watermark_after(env: &mut TestEnv, condition: &str) {
    let passed = format!(
        "SELECT EXISTS (SELECT FROM outbox_tailer.watermark w JOIN pg_replication_slots s ON s.slot_name = w.slot
         WHERE w.slot = '{}' AND w.lsn <= s.confirmed_flush_lsn AND {condition})",
        env.slot
    );
    eventually("a watermark is passed", || {
        // Write unrelated WAL, so that the position advances.
        env.sql("SELECT pg_logical_emit_message(true, 'noise', repeat('x', 100000))");
        env.value::<bool>(&passed).then_some(())
    });
}

/// Waits until the slot has confirmed a watermark that is newer than now. No transaction may be open.
pub fn watermark_passed(env: &mut TestEnv) {
    let next: i64 = env.value("SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint");
    watermark_after(
        env,
        &format!("pg_snapshot_xmin(w.snapshot)::text::bigint >= {next}"),
    );
}

fn run_prune(env: &TestEnv, arguments: &[&str], code: i32) -> CommandOutput {
    let all = [
        &["prune", "--retention", "0s", "--pause-ms", "0"],
        arguments,
    ]
    .concat();
    let output = env.run_retrying_timeouts(&all);
    assert_eq!(
        output.code,
        Some(code),
        "{arguments:?}: {}{}",
        output.stdout,
        output.stderr
    );
    output
}

pub fn prune(env: &TestEnv, arguments: &[&str]) -> CommandOutput {
    run_prune(env, arguments, 0)
}

/// Runs a `prune` that must keep unverified or incomparable rows.
pub fn prune_leaving_unproven(env: &TestEnv, arguments: &[&str]) -> CommandOutput {
    let output = run_prune(env, arguments, 3);
    assert!(output.stderr.contains("old rows"), "{output:#?}");
    output
}

/// Runs a `prune` for the rows that it leaves, which can include unverified ones.
pub fn prune_what_is_proven(env: &TestEnv) {
    let output =
        env.run_retrying_timeouts(&["prune", "--retention", "0s", "--pause-ms", "0", "--json"]);
    let has_unverified = output.json()["kept"]["unverified"].is_number();
    assert_eq!(
        output.code,
        Some(if has_unverified { 3 } else { 0 }),
        "{output:#?}"
    );
}

pub fn release_incomparable(env: &TestEnv) {
    env.run_ok(&[
        "unverified",
        "--release",
        "--incomparable",
        "--reason",
        "test",
    ]);
}

pub fn refused(env: &TestEnv, expected: &str) {
    let output = env.run(&["prune", "--retention", "0s"]);
    assert_eq!(output.code, Some(3), "{output:#?}");
    assert!(
        output.stderr.contains(expected),
        "{expected:?} is not in {}",
        output.stderr
    );
}
