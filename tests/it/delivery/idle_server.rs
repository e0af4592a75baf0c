//! Tests on an idle server: the worker must still notice changes, and must not make commits wait.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use postgres::types::PgLsn;

use crate::support::eventually;
use crate::support::servers::{self, Postgres, no_row_filters};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, OUTBOX, TestEnv};
use crate::support::timeouts::assert_within;
use crate::support::worker::Worker;

/// Disables periodic position updates on an idle stream, so that only a waiting commit can trigger
/// one.
const NO_IDLE_UPDATES: &str = "idle_interval_ms = 600000";

/// Starts a worker with the documented role on a server that has no other writers.
fn quiet(server: &Arc<Postgres>, tables: &str, outbox: &str) -> (TestEnv, Worker) {
    let mut env = TestEnv::with(Arc::clone(server), servers::shared_kafka(), tables, &[]);
    env.configure(
        set()
            .worker(NO_IDLE_UPDATES)
            .outbox(outbox.replace("$T", &env.topic.name)),
    );
    env.init();
    env.log_in_as_tailer();
    let worker = env.start_streaming();
    (env, worker)
}

/// Waits until no WAL is written during two of the worker's catalog checks.
fn wait_for_idle_wal(env: &mut TestEnv) {
    let look = "SELECT max(query_start) FROM pg_stat_activity WHERE datname = current_database()
                AND application_name = 'outbox-tailer' AND query LIKE 'WITH now AS%'";
    eventually("no WAL is written", || {
        let before: PgLsn = env.value("SELECT pg_current_wal_insert_lsn()");
        for _ in 0..2 {
            let last: Option<SystemTime> = env.value(look);
            eventually("the worker checks the catalogs", || {
                (env.value::<Option<SystemTime>>(look) > last).then_some(())
            });
        }
        (env.value::<PgLsn>("SELECT pg_current_wal_insert_lsn()") == before).then_some(())
    });
}

#[apply(test)]
#[unless(no_row_filters)]
fn a_changed_publication_is_refused_although_nothing_is_written() {
    let server = Arc::new(Postgres::start(&[]));
    let changes = [
        (
            "ALTER PUBLICATION $P DROP TABLE outbox_event",
            "removed from publication",
        ),
        (
            "ALTER PUBLICATION $P SET TABLE outbox_event WHERE (order_id < 2)",
            "added again",
        ),
        (
            "ALTER TABLE outbox_event SET SCHEMA old",
            "no longer exists",
        ),
        (
            "BEGIN; ALTER TABLE outbox_event RENAME TO old_outbox; CREATE TABLE outbox_event (LIKE old_outbox INCLUDING ALL); COMMIT",
            "replaced by another table",
        ),
        ("DROP PUBLICATION $P", "no longer exists"),
    ];
    let started = changes.map(|(change, expected)| {
        let (mut env, worker) = quiet(&server, &format!("CREATE SCHEMA old; {OUTBOX}"), "");
        env.exempt(
            EVENTS,
            "the publication that the test's own slot is read with is changed",
        );
        env.sql("ALTER TABLE outbox_event REPLICA IDENTITY FULL");
        (env, worker, change, expected)
    });
    let refused = started.map(|(mut env, worker, change, expected)| {
        env.sql(&change.replace("$P", &env.publication));
        (env, worker, expected)
    });
    for (_env, mut worker, expected) in refused {
        let message = worker.wait_for_refusal("publication");
        assert!(
            message.contains(expected),
            "{message} does not say {expected:?}"
        );
        assert_eq!(worker.get("/readyz").0, 503);
    }
}

#[apply(test)]
fn a_new_partition_is_detected_although_nothing_is_written() {
    let tables = "CREATE TABLE outbox_event (event_id uuid NOT NULL DEFAULT gen_random_uuid(), order_id bigint NOT NULL,
        revision bigint NOT NULL, event_type text NOT NULL, payload jsonb NOT NULL) PARTITION BY RANGE (revision);
        CREATE TABLE first PARTITION OF outbox_event FOR VALUES FROM (1) TO (10)";
    let (mut env, mut worker) = quiet(&Arc::new(Postgres::start(&[])), tables, "");
    env.sql("CREATE TABLE second PARTITION OF outbox_event FOR VALUES FROM (10) TO (20)");
    worker.wait_for_log("new partitions");
    env.insert(1, 15);
    env.wait_delivered();
    worker.stop();
}

#[apply(test)]
fn an_idle_database_stays_idle() {
    let (mut env, mut worker) = quiet(&Arc::new(Postgres::start(&["autovacuum=off"])), OUTBOX, "");
    env.insert(1, 10);
    env.wait_delivered();
    env.wait_confirmed();
    wait_for_idle_wal(&mut env);
    worker.stop();
}

/// The worker's role cannot see the wait events of other sessions here.
#[apply(test)]
#[before_release]
fn commits_wait_only_briefly_for_a_worker_that_is_a_synchronous_standby() {
    let settings = ["autovacuum=off", "max_prepared_transactions=5"];
    let (mut env, mut worker) = quiet(&Arc::new(Postgres::start(&settings)), OUTBOX, "");
    env.sql("CREATE TABLE other (n int); SET synchronous_commit = local");
    env.reload("SET synchronous_standby_names = '*'");
    worker.wait_for_log("treats it as a synchronous standby");
    env.sql("SET synchronous_commit = on; SET statement_timeout = '60s'"); // a commit that keeps waiting is then cancelled
    let mut took = Vec::new();
    for n in 0..10 {
        let asked = Instant::now();
        env.sql(&format!("INSERT INTO other VALUES ({n})"));
        took.push(asked.elapsed());
    }
    assert_within(*took.iter().max().unwrap(), Duration::from_secs(5));
    took.sort_unstable();
    assert_within(took[5], Duration::from_secs(1));
    // Also test a commit in another database, which is not streamed, and COMMIT PREPARED, which has
    // no transaction id of its own.
    let mut elsewhere = env.postgres.connect("postgres");
    elsewhere
        .batch_execute("SET statement_timeout = '60s'")
        .unwrap();
    let asked = Instant::now();
    elsewhere
        .batch_execute("CREATE TABLE other (n int)")
        .unwrap();
    assert_within(asked.elapsed(), Duration::from_secs(5));
    for step in [
        "BEGIN; INSERT INTO other VALUES (1); PREPARE TRANSACTION 'two steps'",
        "COMMIT PREPARED 'two steps'",
    ] {
        let asked = Instant::now();
        env.sql(step);
        assert_within(asked.elapsed(), Duration::from_secs(5));
    }
    // Also test with a concurrent writer whose commits do not wait.
    let mut busy = env.connect();
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let writer = std::thread::spawn(move || {
        busy.batch_execute("SET synchronous_commit = local")
            .unwrap();
        while stopped.recv_timeout(Duration::from_millis(100)).is_err() {
            busy.batch_execute("INSERT INTO other SELECT generate_series(1, 1000)")
                .unwrap();
        }
    });
    for n in 0..5 {
        let asked = Instant::now();
        env.sql(&format!("INSERT INTO other VALUES ({n})"));
        assert_within(asked.elapsed(), Duration::from_secs(5));
    }
    stop.send(()).unwrap();
    writer.join().unwrap();
    env.insert(1, 10);
    env.wait_delivered();
    // The worker's own position writes must not trigger further writes.
    wait_for_idle_wal(&mut env);
    env.sql("SET synchronous_commit = local");
    env.reload("RESET synchronous_standby_names");
    worker.stop();
}

/// The worker cannot distinguish an open transaction from a commit that is waiting for it.
#[apply(test)]
#[before_release]
fn an_open_transaction_does_not_cause_constant_position_writes() {
    let (mut env, mut worker) = quiet(&Arc::new(Postgres::start(&["autovacuum=off"])), OUTBOX, "");
    env.sql("CREATE TABLE other (n int); SET synchronous_commit = local");
    env.reload("SET synchronous_standby_names = '*'");
    worker.wait_for_log("treats it as a synchronous standby");
    let mut open = env.connect();
    open.batch_execute("SET synchronous_commit = on; BEGIN; INSERT INTO other VALUES (1)")
        .unwrap();
    env.sql("INSERT INTO other VALUES (2)");
    let began = Instant::now();
    let mut seen = Vec::new();
    while began.elapsed() < Duration::from_secs(10) {
        seen.push(env.positions().1);
        std::thread::sleep(Duration::from_millis(50)); // the sampling interval
    }
    seen.dedup();
    assert!(seen.len() < 40, "{} positions in ten seconds", seen.len()); // a hundred are possible
    // A commit during one of these writes waits for the next. No periodic update could release it.
    let commit = std::thread::spawn(move || open.batch_execute("COMMIT"));
    eventually("the commit is released", || {
        commit.is_finished().then_some(())
    });
    commit.join().unwrap().unwrap();
    env.reload("RESET synchronous_standby_names");
    worker.stop();
}

/// The change's commit waits for the worker, which confirms exactly that commit, then sees the
/// change and halts.
#[apply(test)]
#[before_release]
fn a_change_of_the_publication_that_waits_for_the_worker_is_released() {
    // Up to version 14 the stream also has transactions without a published row.
    let server = Arc::new(Postgres::start_version("14", &["autovacuum=off"]));
    let (mut env, mut worker) = quiet(&server, OUTBOX, "");
    env.exempt(
        EVENTS,
        "the publication that the test's own slot is read with is changed",
    );
    env.insert(1, 10);
    env.wait_confirmed();
    env.sql("SET synchronous_commit = local");
    env.reload("SET synchronous_standby_names = '*'");
    worker.wait_for_log("treats it as a synchronous standby");
    let mut changing = env.connect();
    let publication = env.publication.clone();
    let change = std::thread::spawn(move || {
        changing
            .batch_execute(&format!(
                "ALTER PUBLICATION {publication} DROP TABLE outbox_event"
            ))
            .unwrap();
    });
    let waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    eventually("the change waits", || {
        (env.value::<i64>(waits) == 1).then_some(())
    });
    env.insert(2, 10); // never streamed
    let after: PgLsn = env.value("SELECT pg_current_wal_insert_lsn()");
    // There is no other standby, so only the worker can release the commit.
    eventually("the change is released", || {
        change.is_finished().then_some(())
    });
    change.join().unwrap();
    worker.wait_for_refusal("publication");
    assert!(
        env.positions().1 < u64::from(after),
        "the position has passed events that were never streamed"
    );
    env.reload("RESET synchronous_standby_names");
    let publication = env.publication.clone();
    env.sql(&format!(
        "ALTER PUBLICATION {publication} ADD TABLE outbox_event"
    ));
    env.log_in_as("postgres");
    env.stop_sampling(); // `recover` recreates the slot and the position row
    env.run_ok(&["recover"]);
    eventually("the unstreamed events are published", || {
        (env.topic.count() == 20).then_some(())
    });
    worker.stop();
}
