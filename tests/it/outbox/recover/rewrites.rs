//! A table that is rewritten appears empty to an older snapshot, and all its rows appear new to a later one.

use std::sync::Arc;

use postgres::Client;

use super::drop_slot;
use crate::outbox::prune::{eager, watermark_passed};
use crate::support::eventually;
use crate::support::servers::{self, Postgres};
use crate::support::test_env::{EVENTS, OUTBOX, POSITIONS, TestEnv};
use crate::support::worker::{self, CommandOutput};

const REWRITE: &str = "ALTER TABLE outbox_event ALTER event_type TYPE varchar(20)";
const PARTITIONED: &str = "CREATE TABLE outbox_event (
    event_id uuid DEFAULT gen_random_uuid(), order_id bigint, revision bigint, event_type text, payload jsonb,
    PRIMARY KEY (order_id, revision)) PARTITION BY LIST (order_id);
    CREATE TABLE others PARTITION OF outbox_event DEFAULT";

fn environment(tables: &str) -> TestEnv {
    let server = Arc::new(Postgres::start(&["autovacuum=off"]));
    let mut env = eager(TestEnv::with(server, servers::shared_kafka(), tables, &[]));
    env.exempt(EVENTS, "the events are published from the table");
    env.exempt(POSITIONS, "the new slot is there before the new position");
    env
}

/// Begins a transaction, and returns it with the condition on `pg_locks` for those who wait for it.
fn begin(env: &TestEnv) -> (Client, String) {
    let mut client = env.connect();
    client.batch_execute("BEGIN").unwrap();
    let row = client.query_one("SELECT pg_current_xact_id()::text", &[]);
    let xid: String = row.unwrap().get(0);
    (client, format!("transactionid::text = '{xid}'"))
}

fn wait_until_blocked(env: &mut TestEnv, lock: &str) {
    let waits = format!("SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND {lock})");
    eventually(lock, || env.value::<bool>(&waits).then_some(()));
}

/// Runs `init`, and commits a rewrite right after the snapshot of its new slot was taken. The
/// command waits for one generation of transactions and the slot for two more, but not for a fourth.
fn rewrite_after_snapshot(env: &mut TestEnv, arguments: &[&str]) -> CommandOutput {
    let (mut earliest, _) = begin(env);
    let command = worker::spawn(&env.config, &[arguments, &["--wait", "100"]].concat());
    let polls = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE query LIKE 'SELECT pg_snapshot_xmin(%) < %')";
    eventually("init waits", || env.value::<bool>(polls).then_some(()));
    let (mut first, lock) = begin(env);
    earliest.batch_execute("COMMIT").unwrap();
    wait_until_blocked(env, &lock);
    let (mut second, lock) = begin(env);
    first.batch_execute("COMMIT").unwrap();
    wait_until_blocked(env, &lock);
    let (mut migration, _) = begin(env);
    migration.batch_execute(REWRITE).unwrap();
    second.batch_execute("COMMIT").unwrap();
    wait_until_blocked(env, "locktype = 'relation'");
    migration.batch_execute("COMMIT").unwrap();
    let output = worker::finish(command);
    assert_eq!(output.code, Some(0), "{output:#?}");
    output
}

fn check_publish_existing(tables: &str) {
    let mut env = environment(tables);
    env.insert(1, 3);
    let output = rewrite_after_snapshot(&mut env, &["init", "--publish-existing"]);
    assert_eq!(env.topic.count(), 3);
    assert!(output.stderr.contains("starting again"), "{output:#?}");
}

#[apply(test)]
fn init_publishes_the_rows_of_a_table_that_is_rewritten_meanwhile() {
    check_publish_existing(OUTBOX);
}

#[apply(test)]
#[before_release]
fn init_publishes_the_rows_of_a_partition_that_is_rewritten_meanwhile() {
    check_publish_existing(PARTITIONED);
}

#[apply(test)]
#[before_release]
fn init_records_the_rows_of_a_table_that_is_rewritten_meanwhile() {
    let mut env = environment(OUTBOX);
    env.insert(1, 3);
    rewrite_after_snapshot(&mut env, &["init", "--from-now"]);
    let recorded = "SELECT count(*) FROM outbox_tailer.not_streamed";
    assert_eq!(env.value::<i64>(recorded), 3);
}

#[apply(test)]
fn a_rewrite_between_the_passes_of_a_recovery_repeats_no_event() {
    let mut env = environment(OUTBOX);
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    env.insert(1, 5);
    watermark_passed(&mut env);
    worker.stop();
    drop_slot(&mut env);
    env.insert(1, 2);
    let (mut open, lock) = begin(&env);
    let recover = worker::spawn(&env.config, &["recover", "--wait", "100"]);
    wait_until_blocked(&mut env, &lock);
    env.insert(1, 1);
    env.sql(REWRITE);
    open.batch_execute("COMMIT").unwrap();
    let output = worker::finish(recover);
    assert_eq!(output.code, Some(0), "{output:#?}");
    assert_eq!(env.topic.count(), 8);
}
