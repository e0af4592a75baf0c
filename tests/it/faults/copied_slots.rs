//! A slot's state file is copied to a standby, as Patroni does, and the standby is promoted. The copy has no saved
//! snapshot, so PostgreSQL might skip commits.

use std::collections::BTreeSet;
use std::sync::Arc;

use postgres::types::PgLsn;

use crate::support::copied_slots::{
    after_a_lossy_failover, all_arrive, cluster, drain, fail_over, open_transaction,
    overlap_transactions,
};
use crate::support::eventually;
use crate::support::progress::has_streamed;
use crate::support::pruning::{stored, watermark_passed};
use crate::support::servers::{self, Postgres, before_postgres_17, no_postgres_19};
use crate::support::settings::set;
use crate::support::test_env::{POSITIONS, TestEnv};
use crate::support::worker::Worker;

fn ids(env: &mut TestEnv, query: &str) -> BTreeSet<String> {
    env.texts(query)
}

/// Starts a worker, which must halt without publishing or confirming anything.
fn halts(env: &mut TestEnv) -> Worker {
    let before = (env.positions(), env.topic.count());
    let mut worker = env.start();
    eventually("the worker halts or streams", || {
        (!worker.halts().is_empty() || has_streamed(&worker)).then_some(())
    });
    assert!(!has_streamed(&worker), "{:#?}", worker.log());
    let message = worker.wait_for_refusal("gap");
    let position = PgLsn::from(before.0.1).to_string();
    assert!(
        message.contains("consistent point") && message.contains(&position),
        "{message}"
    );
    env.wait_refusal_recorded();
    assert_eq!((env.positions(), env.topic.count()), before);
    worker
}

fn halts_and_recovers(version: &str, kafka: &str) {
    let mut env = after_a_lossy_failover(version, kafka, false);
    halts(&mut env).kill();
    let rows = stored(&mut env);
    crate::support::pruning::refused(&env, "consistent point");
    assert_eq!(stored(&mut env), rows);
    let status = eventually("the servers answer `status` in time", || {
        Some(env.run(&["status"])).filter(|status| status.code != Some(4))
    });
    assert!(
        status.code == Some(3) && status.stdout.contains("outbox-tailer recover"),
        "{status:#?}"
    );

    // The next process detects the gap again, even without the recorded refusal.
    env.sql("UPDATE outbox_tailer.position SET refusal = NULL");
    let mut worker = halts(&mut env);
    env.run_ok(&["recover"]);
    worker.wait_until_streaming();
    env.insert(2, 5);
    assert_eq!(all_arrive(&mut env), 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn skipped_commits_are_a_gap_that_recover_repairs() {
    halts_and_recovers("16", "");
}

#[apply(test)]
#[before_release]
fn skipped_commits_are_a_gap_on_every_version() {
    for version in ["14", "15", "17"] {
        halts_and_recovers(version, "");
    }
    halts_and_recovers("18", "delivery = 'exactly_once'");
}

#[apply(test)]
#[before_release]
#[unless(no_postgres_19)]
fn skipped_commits_are_a_gap_on_19() {
    halts_and_recovers("19", "");
}

#[apply(test)]
#[before_release]
fn commands_find_the_gap_before_a_worker_has_started() {
    let mut env = after_a_lossy_failover("18", "", false);
    let dropped = env.run(&["drop"]);
    assert!(
        dropped.code == Some(3) && dropped.stderr.contains("consistent point"),
        "{dropped:#?}"
    );
    let peeked = env.run(&["peek"]);
    assert!(
        peeked.code == Some(3) && peeked.stderr.contains("consistent point"),
        "{peeked:#?}"
    );
    let recovered = env.run_ok(&["recover"]);
    assert!(
        recovered.stderr.contains("consistent point"),
        "{recovered:#?}"
    );
    assert_eq!(all_arrive(&mut env), 0);
}

/// While the walsender waits for the transaction, it sends nothing and keeps the slot even after
/// its client has disconnected.
#[apply(test)]
#[before_release]
fn a_search_that_waits_for_a_transaction_is_a_gap_that_can_be_accepted() {
    let mut env = after_a_lossy_failover("15", "", true);
    let owner = env.settings.url.clone();
    env.log_in_as_tailer();
    let mut worker = halts(&mut env);
    env.configure(set().url(owner));
    let early = env.run(&["accept-gap", "--wait", "1"]);
    assert!(
        early.code == Some(4) && early.stderr.contains("older transactions"),
        "{early:#?}"
    );

    env.sql("COMMIT PREPARED 'long'");
    env.sql("CHECKPOINT");
    env.insert(5, 10);
    env.run_ok(&["accept-gap"]);
    worker.wait_until_streaming();
    let recorded = ids(&mut env, "SELECT event_id FROM outbox_tailer.not_streamed");
    let skipped = ids(
        &mut env,
        "SELECT event_id::text FROM outbox_event WHERE order_id IN (2, 3, 4)",
    );
    let decoded = ids(
        &mut env,
        "SELECT event_id::text FROM outbox_event WHERE order_id = 5",
    );
    assert!(recorded.is_superset(&skipped) && recorded.is_disjoint(&decoded));
    env.topic.wait_for(&decoded);
    watermark_passed(&mut env);
    crate::support::pruning::prune(&env, &[]);
    assert_eq!(stored(&mut env), recorded);
    worker.stop();
}

/// The consistent point is before the position, but the server restores it from a snapshot that another slot has saved.
#[apply(test)]
#[before_release]
fn a_transaction_that_is_open_at_another_slots_snapshot_is_not_partly_published() {
    let (mut env, standby) = cluster("17", "");
    let other = "other";
    env.sql(&format!(
        "SELECT pg_create_logical_replication_slot('{other}', 'pgoutput')"
    ));
    let worker = env.start_streaming();
    let mut long = overlap_transactions(&mut env);
    let insert = "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (2, 1, 'OrderPaid', '{}')";
    long.batch_execute(insert).unwrap();
    let inserted: PgLsn = env.value("SELECT pg_current_wal_insert_lsn()");
    env.sql("CHECKPOINT");
    env.insert(1, 1);
    drain(&mut env, worker);
    long.batch_execute("COMMIT").unwrap();
    let slot = env.slot.clone();
    fail_over(&mut env, standby, &[&slot, other]);
    // The other slot begins earlier and saves a snapshot at each record. Keep only those after the insert.
    env.sql(&format!("SELECT count(*) FROM pg_logical_slot_peek_binary_changes('{other}', NULL, NULL, 'proto_version', '1', 'publication_names', '{}')", env.publication));
    for file in std::fs::read_dir(env.postgres.data.join("pg_logical/snapshots")).unwrap() {
        let path = file.unwrap().path();
        let at: PgLsn = path
            .file_stem()
            .unwrap()
            .to_str()
            .unwrap()
            .replace('-', "/")
            .parse()
            .unwrap();
        if at < inserted {
            std::fs::remove_file(path).unwrap();
        }
    }
    let mut worker = halts(&mut env);
    assert!(
        worker.wait_for_refusal("gap").contains("from another slot"),
        "{:#?}",
        worker.log()
    );
    env.run_ok(&["accept-gap"]);
    worker.wait_until_streaming();
    let torn = ids(
        &mut env,
        "SELECT event_id::text FROM outbox_event WHERE order_id = 2",
    );
    assert!(ids(&mut env, "SELECT event_id FROM outbox_tailer.not_streamed").is_superset(&torn));
    worker.stop();
}

/// The server logs both "initial" points here, as it does at the first start of a slot that was
/// created under load.
#[apply(test)]
#[before_release]
fn a_copy_that_becomes_consistent_before_the_position_keeps_streaming() {
    let (mut env, standby) = cluster("18", "");
    let worker = env.start_streaming();
    let mut long = overlap_transactions(&mut env);
    env.sql("CHECKPOINT");
    // Copy the slot now and never advance the copy, so that it is older than the position.
    standby.stop("fast");
    standby.copy_slot_from(&env.postgres, &env.slot);
    standby.start_again();
    long.batch_execute("COMMIT").unwrap();
    env.sql("CHECKPOINT");
    env.insert(1, 1);
    drain(&mut env, worker);
    env.insert(2, 10);
    fail_over(&mut env, standby, &[]);
    env.insert(3, 10);
    let mut worker = env.start_streaming();
    assert_eq!(all_arrive(&mut env), 0);
    assert!(
        env.postgres.log().contains("initial consistent point"),
        "{}",
        env.postgres.log()
    );
    assert!(
        worker.logged("PostgreSQL sent a notice").is_empty(),
        "{:#?}",
        worker.log()
    );
    worker.stop();
}

/// While it waits for the standby, the walsender reads no WAL and so cannot report its consistent
/// point.
#[apply(test)]
#[unless(before_postgres_17)]
fn a_start_waits_for_a_synchronized_standby_and_reports_no_gap() {
    let mut env = TestEnv::on(Arc::new(Postgres::start(&[])), servers::shared_kafka());
    env.configure(set().observe(format!("listen = '127.0.0.1:{}'", servers::free_port())));
    env.init();
    env.sql("SELECT pg_create_physical_replication_slot('standby', true)");
    env.reload("SET synchronized_standby_slots = 'standby'");
    eventually("the setting is in force", || {
        (env.value::<String>("SHOW synchronized_standby_slots") == "standby").then_some(())
    });
    env.insert(1, 5);
    let mut worker = env.start();
    worker.wait_for_log("PostgreSQL sent a notice");
    let (code, body) = eventually("it is not ready", || {
        Some(worker.get("/readyz")).filter(|(_, body)| body.contains("blocked"))
    });
    assert!(code == 503 && body.contains("standby"), "{body}");
    let status = env.run(&["status"]);
    assert!(!status.stdout.starts_with("FINE"), "{status:#?}");
    env.reload("RESET synchronized_standby_slots");
    assert_eq!(env.wait_delivered().0.len(), 5);
    assert!(worker.halts().is_empty(), "{:#?}", worker.log());
    worker.stop();
}

/// The first start of such a slot passes both "initial" points, or restores the snapshot of another slot.
#[apply(test)]
#[before_release]
fn a_slot_that_was_created_under_load_starts_after_a_crash() {
    let mut env = TestEnv::on(
        Arc::new(Postgres::start_version("14", &[])),
        servers::shared_kafka(),
    );
    env.exempt(POSITIONS, "a crash loses the slot's unsaved progress");
    env.sql("CREATE TABLE other (n integer)");
    let mut open = open_transaction(&env);
    let mut init = crate::support::worker::spawn(&env.config, &["init", "--wait", "100"]);
    let waited = eventually("the slot is created", || {
        let next = open_transaction(&env);
        std::mem::replace(&mut open, next)
            .batch_execute("COMMIT")
            .unwrap();
        init.try_wait().unwrap()
    });
    assert!(waited.success());
    open.batch_execute("COMMIT").unwrap();
    env.create_observer();
    env.insert(1, 5);
    env.postgres.stop("immediate");
    env.postgres.start_again();
    env.client = env.connect();
    let mut worker = env.start_streaming();
    assert_eq!(env.wait_delivered().0.len(), 5);
    assert_eq!(
        env.postgres
            .log()
            .matches("initial consistent point")
            .count()
            .min(2),
        2
    );
    worker.stop();
}
