//! Tests on an idle server: the worker must still notice changes.

use std::sync::Arc;
use std::time::SystemTime;

use postgres::types::PgLsn;

use crate::support::eventually;
use crate::support::servers::{self, Postgres, no_row_filters};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, OUTBOX, TestEnv};
use crate::support::worker::Worker;

/// Disables periodic position updates on an idle stream.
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
#[before_release]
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
#[before_release]
fn a_new_partition_is_detected_although_nothing_is_written() {
    let tables = "CREATE TABLE outbox_event (event_id uuid NOT NULL DEFAULT gen_random_uuid(), order_id bigint NOT NULL,
        revision bigint NOT NULL, event_type text NOT NULL, payload jsonb NOT NULL, PRIMARY KEY (order_id, revision))
                  PARTITION BY RANGE (revision);
        CREATE TABLE first PARTITION OF outbox_event FOR VALUES FROM (1) TO (10)";
    let (mut env, mut worker) = quiet(&Arc::new(Postgres::start(&[])), tables, "");
    env.sql("CREATE TABLE second PARTITION OF outbox_event FOR VALUES FROM (10) TO (20)");
    worker.wait_for_log("new partitions");
    env.insert(1, 15);
    env.wait_delivered();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn an_idle_database_stays_idle() {
    let (mut env, mut worker) = quiet(&Arc::new(Postgres::start(&["autovacuum=off"])), OUTBOX, "");
    env.insert(1, 10);
    env.wait_delivered();
    env.wait_confirmed();
    wait_for_idle_wal(&mut env);
    worker.stop();
}
