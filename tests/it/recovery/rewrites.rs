//! A table that is rewritten appears empty to an older snapshot, and all its rows appear new to a later one.

use std::process::Child;
use std::sync::Arc;
use std::thread;

use postgres::Client;

use crate::support::eventually;
use crate::support::outboxes::with_uuids;
use crate::support::pruning::{eager, watermark_passed};
use crate::support::recovery::drop_slot;
use crate::support::servers::{self, Postgres};
use crate::support::test_env::{EVENTS, OUTBOX, POSITIONS, TestEnv};
use crate::support::worker::{self, CommandOutput};

const REWRITE: &str = "ALTER TABLE outbox_event ALTER event_type TYPE varchar(20)";
pub(super) const PARTITIONED: &str = "CREATE TABLE outbox_event (
    event_id uuid DEFAULT gen_random_uuid(), order_id bigint, revision bigint, event_type text, payload jsonb,
    PRIMARY KEY (order_id, revision)) PARTITION BY LIST (order_id);
    CREATE TABLE others PARTITION OF outbox_event DEFAULT";

pub(super) fn environment(tables: &str) -> TestEnv {
    let server = Arc::new(Postgres::start(&["autovacuum=off"]));
    let mut env = eager(TestEnv::with(server, servers::shared_kafka(), tables, &[]));
    env.exempt(EVENTS, "the events are published from the table");
    env.exempt(POSITIONS, "the new slot is there before the new position");
    env
}

/// Begins a transaction, and returns it with the condition on `pg_locks` for those who wait for it.
pub(super) fn begin(env: &TestEnv) -> (Client, String) {
    let mut client = env.connect();
    client.batch_execute("BEGIN").unwrap();
    let row = client.query_one("SELECT pg_current_xact_id()::xid::text", &[]);
    let xid: String = row.unwrap().get(0);
    (client, format!("transactionid::text = '{xid}'"))
}

pub(super) fn wait_until_blocked(env: &mut TestEnv, lock: &str) {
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
    finish_ok(command)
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

fn finish_ok(command: Child) -> CommandOutput {
    let output = worker::finish(command);
    assert_eq!(output.code, Some(0), "{output:#?}");
    output
}

/// Holds up a command with the statement `obstacle`, until `migration` has committed or waits for
/// the command.
fn migrate_meanwhile(
    env: &mut TestEnv,
    obstacle: &str,
    arguments: &[&str],
    migration: &'static str,
) -> CommandOutput {
    let mut holder = env.connect();
    holder.batch_execute(&format!("BEGIN; {obstacle}")).unwrap();
    let command = worker::spawn(&env.config, arguments);
    wait_until_blocked(env, "true");
    let mut client = env.connect();
    let migration = thread::spawn(move || client.batch_execute(migration).unwrap());
    let waits =
        "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND mode = 'AccessExclusiveLock')";
    eventually("the migration ends or waits", || {
        (migration.is_finished() || env.value::<bool>(waits)).then_some(())
    });
    holder.batch_execute("ROLLBACK").unwrap();
    let output = finish_ok(command);
    migration.join().unwrap();
    output
}

/// Returns an environment with three published events.
fn delivered(tables: &str) -> (TestEnv, worker::Worker) {
    let mut env = environment(tables);
    env.run_ok(&["init", "--wait", "100"]);
    let worker = env.start_streaming();
    env.insert(1, 3);
    watermark_passed(&mut env);
    (env, worker)
}

/// Runs a command that waits for the worker after it has taken its snapshot, and migrates meanwhile.
fn migrate_while_waiting(tables: &str, command: &str, migration: &str) -> CommandOutput {
    let (mut env, mut worker) = delivered(tables);
    worker.signal("STOP");
    env.insert(2, 1);
    let command = worker::spawn(&env.config, &[command, "--json", "--wait", "100"]);
    let waits = "SELECT EXISTS (SELECT FROM pg_stat_activity
                 WHERE state = 'idle in transaction' AND query LIKE 'SELECT pg_current_wal_insert_lsn()%')";
    eventually("the command waits", || {
        env.value::<bool>(waits).then_some(())
    });
    env.sql(migration);
    worker.signal("CONT");
    let output = finish_ok(command);
    worker.stop();
    output
}

#[apply(test)]
fn backfill_publishes_the_rows_of_a_table_that_is_rewritten_meanwhile() {
    let output = migrate_while_waiting(OUTBOX, "backfill", REWRITE);
    assert_eq!(output.json()["published"], 4);
}

#[apply(test)]
fn verify_compares_the_rows_of_a_table_that_is_rewritten_meanwhile() {
    let output = migrate_while_waiting(OUTBOX, "verify", REWRITE);
    assert_eq!(output.json()["verdicts"]["present"], 4);
}

#[apply(test)]
#[before_release]
fn verify_compares_the_rows_of_a_partition_that_is_replaced_meanwhile() {
    let replace = "ALTER TABLE outbox_event DETACH PARTITION others;
        CREATE TABLE copy (LIKE others INCLUDING ALL); INSERT INTO copy TABLE others;
        ALTER TABLE outbox_event ATTACH PARTITION copy DEFAULT";
    let output = migrate_while_waiting(PARTITIONED, "verify", replace);
    assert_eq!(output.json()["verdicts"]["present"], 4);
}

#[apply(test)]
fn accept_gap_records_the_rows_of_a_table_that_is_rewritten_meanwhile() {
    let (mut env, mut worker) = delivered(OUTBOX);
    worker.stop();
    env.wait_slot_released();
    env.insert(2, 2);
    env.sql(&format!(
        "SELECT pg_replication_slot_advance('{}', pg_current_wal_flush_lsn())",
        env.slot
    ));
    let arguments = ["accept-gap", "--reason", "test", "--json"];
    let obstacle = "LOCK outbox_tailer.watermark";
    let output = migrate_meanwhile(&mut env, obstacle, &arguments, REWRITE);
    assert_eq!(output.json()["rows_not_streamed"], 2);
}

#[apply(test)]
fn init_does_not_wait_behind_a_migration_that_waits_for_it() {
    let mut env = environment(OUTBOX);
    env.run_ok(&["init", "--wait", "100"]);
    env.run_ok(&["drop"]);
    env.insert(1, 3);
    // This holds up the first write, when the table is locked.
    let obstacle = "LOCK outbox_tailer.not_streamed IN SHARE MODE";
    migrate_meanwhile(&mut env, obstacle, &["init", "--publish-existing"], REWRITE);
    assert_eq!(env.topic.count(), 3);
}

#[apply(test)]
#[before_release]
fn the_check_of_commit_timestamps_gives_way_to_a_migration() {
    let server = Arc::new(Postgres::start(&["track_commit_timestamp=on"]));
    let mut env = with_uuids(server, "");
    env.sql("INSERT INTO outbox_event (aggregateid, type, payload) VALUES ('a', 'x', '1')");
    drop_slot(&mut env);
    let migration = "ALTER TABLE outbox_event ADD note text";
    let output = migrate_meanwhile(
        &mut env,
        "CREATE EXTENSION pageinspect",
        &["recover"],
        migration,
    );
    assert!(output.stderr.contains("starting again"), "{output:#?}");
    assert_eq!(env.topic.count(), 1);
}
