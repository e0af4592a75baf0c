//! A failover to a standby that has a copy of the slot.

use std::sync::Arc;

use postgres::Client;
use postgres::types::PgLsn;

use super::eventually;
use super::oracle::{self, Committed, Event};
use super::pruning::{eager, watermark_passed};
use super::servers::{self, Postgres};
use super::test_env::{EVENTS, POSITIONS, TestEnv};
use super::worker::Worker;

pub const SETTINGS: &[&str] = &[
    "max_prepared_transactions=2",
    "autovacuum=off",
    "wal_keep_size=256MB",
];

/// Starts a primary with an outbox, and a standby that lacks the snapshots that decoding saves from
/// now on.
pub fn cluster(version: &str, kafka: &str) -> (TestEnv, Postgres) {
    let mut env = TestEnv::on(
        Arc::new(Postgres::start_version(version, SETTINGS)),
        servers::shared_kafka(),
    );
    env.settings.kafka = kafka.to_owned();
    let mut env = eager(env);
    env.exempt(EVENTS, "the test's own slot is not on the standby");
    env.exempt(POSITIONS, "there are two slots and two rows");
    env.sql("CREATE TABLE other (n integer)");
    env.init();
    let standby = Postgres::standby_of(&env.postgres, SETTINGS);
    env.client = env.connect();
    (env, standby)
}

pub fn open_transaction(env: &TestEnv) -> Client {
    let mut client = env.connect();
    client
        .batch_execute("BEGIN; INSERT INTO other VALUES (1)")
        .unwrap();
    client
}

/// Logs which transactions are running, and moves the slot's `restart_lsn` to that record or a later one.
pub fn restart_from_here(env: &mut TestEnv) {
    let here: PgLsn = env.value("SELECT pg_current_wal_insert_lsn()");
    let moved = format!(
        "SELECT restart_lsn >= '{here}' FROM pg_replication_slots WHERE slot_name = '{}'",
        env.slot
    );
    eventually("the restart LSN moves", || {
        env.sql("CHECKPOINT");
        env.insert(1, 1);
        env.value::<bool>(&moved).then_some(())
    });
}

/// Leaves the slot's `restart_lsn` at a record that lists a running transaction, and returns a transaction that began
/// after that record and is still open. No snapshot can be built from there until it has ended.
pub fn overlap_transactions(env: &mut TestEnv) -> Client {
    restart_from_here(env);
    let mut short = open_transaction(env);
    let here: PgLsn = env.value("SELECT pg_current_wal_insert_lsn()");
    env.sql("CHECKPOINT");
    let long = open_transaction(env);
    short.batch_execute("COMMIT").unwrap();
    let moved = format!(
        "SELECT restart_lsn >= '{here}' FROM pg_replication_slots WHERE slot_name = '{}'",
        env.slot
    );
    eventually("the restart LSN reaches the overlap", || {
        env.sql("CHECKPOINT");
        env.insert(1, 1);
        env.value::<bool>(&moved).then_some(())
    });
    long
}

pub fn in_table(env: &mut TestEnv) -> Committed {
    let sql = "SELECT order_id::text, event_id::text FROM outbox_event ORDER BY order_id, revision";
    let event = |row: postgres::Row| Event {
        key: row.get(0),
        id: row.get(1),
        end_lsn: 0,
    };
    Committed {
        events: env
            .client
            .query(sql, &[])
            .unwrap()
            .into_iter()
            .map(event)
            .collect(),
    }
}

/// Waits until the topic has every stored event in order, and returns the number of duplicates.
pub fn all_arrive(env: &mut TestEnv) -> usize {
    let committed = in_table(env);
    oracle::check(&committed, &env.topic.wait_for(committed.ids())).duplicates
}

/// Stops the worker once it has published everything.
pub fn drain(env: &mut TestEnv, mut worker: Worker) {
    all_arrive(env);
    worker.stop();
    env.wait_slot_released();
}

/// Copies the slots to the standby, and promotes it once it has all WAL.
pub fn fail_over(env: &mut TestEnv, standby: Postgres, slots: &[&str]) {
    standby.stop("fast");
    for slot in slots {
        standby.copy_slot_from(&env.postgres, slot);
    }
    standby.start_again();
    let end: PgLsn = env.value("SELECT pg_current_wal_flush_lsn()");
    let mut there = standby.connect("postgres");
    eventually("the standby has all WAL", || {
        there
            .query_one("SELECT pg_last_wal_replay_lsn() >= $1", &[&end])
            .unwrap()
            .get::<_, bool>(0)
            .then_some(())
    });
    env.postgres.stop("immediate");
    there.batch_execute("SELECT pg_promote()").unwrap();
    env.move_to(Arc::new(standby));
}

/// Fails over so that PostgreSQL skips the events of keys 2 and 3, and decodes those of key 4. `prepare` keeps the long
/// transaction open on the new primary, where the search for a consistent point then never ends.
pub fn after_a_lossy_failover(version: &str, kafka: &str, prepare: bool) -> TestEnv {
    let (mut env, standby) = cluster(version, kafka);
    let worker = env.start_streaming();
    env.insert(1, 5);
    watermark_passed(&mut env);
    let mut long = overlap_transactions(&mut env);
    drain(&mut env, worker);
    if prepare {
        long.batch_execute("PREPARE TRANSACTION 'long'").unwrap();
    }
    env.insert(2, 10);
    let slot = env.slot.clone();
    fail_over(&mut env, standby, &[&slot]);
    env.insert(3, 10);
    env.sql("CHECKPOINT");
    env.insert(4, 10);
    env
}
