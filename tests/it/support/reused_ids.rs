//! A failover or restore after which the database reuses the ids of published events.

use std::sync::Arc;

use super::eventually;
use super::servers::{self, Postgres};
use super::settings::set;
use super::test_env::{EVENTS, POSITIONS, TestEnv};

pub const IDENTITY: &str = "bigint GENERATED ALWAYS AS IDENTITY";

/// The numbers of events that the database keeps and loses in the failure.
pub const KEPT: usize = 10;

#[derive(Clone, Copy, PartialEq)]
pub enum Failure {
    Promotion,
    PromotionWithSlot,
    /// A base backup is started as it is, on the same timeline.
    Restore,
    /// A base backup is recovered to a new timeline.
    PointInTime,
}

pub fn environment(id: &str, witness: &str, delivery: &str) -> TestEnv {
    let table = format!(
        "CREATE TABLE outbox_event (event_id {id} PRIMARY KEY, order_id bigint NOT NULL, revision bigint NOT NULL,
           event_type text NOT NULL, payload jsonb NOT NULL, UNIQUE (order_id, revision))"
    );
    let mut env = TestEnv::with(
        Arc::new(Postgres::start(&[])),
        servers::shared_kafka(),
        &table,
        &[],
    );
    env.exempt(EVENTS, "two histories share one topic");
    env.exempt(POSITIONS, "there are two slots and two rows");
    env.configure(
        set()
            .witness(witness.to_owned())
            .kafka(format!("delivery = '{delivery}'")),
    );
    env.init();
    env
}

/// Inserts events, and waits until the position has passed them.
pub fn publish(env: &mut TestEnv, events: usize) {
    env.sql("BEGIN");
    env.insert(1, events.try_into().unwrap());
    let before_commit: String = env.value("SELECT pg_current_wal_insert_lsn()::text");
    env.sql("COMMIT");
    let passed = format!("SELECT confirmed_lsn > '{before_commit}' FROM outbox_tailer.position");
    eventually("the position passes the events", || {
        env.value::<bool>(&passed).then_some(())
    });
}

pub fn stop_when_replayed(env: &mut TestEnv, standby: Postgres) -> Postgres {
    let end: postgres::types::PgLsn = env.value("SELECT pg_current_wal_flush_lsn()");
    let mut client = standby.connect("postgres");
    eventually("the standby has replayed everything", || {
        client
            .query_one("SELECT pg_last_wal_replay_lsn() >= $1", &[&end])
            .unwrap()
            .get::<_, bool>(0)
            .then_some(())
    });
    standby.stop("fast");
    standby
}

/// Publishes `KEPT` events and `lost` more, then switches to a server without the latter. Returns
/// the topic's record count.
pub fn fail_over(env: &mut TestEnv, failure: Failure, lost: usize) -> usize {
    let mut worker = env.start_streaming();
    // A worker that outlives the standby moves the witness past the standby's WAL.
    let stops_first = failure == Failure::Promotion && lost == 0;
    let copy = if failure == Failure::PromotionWithSlot {
        env.sql("SELECT pg_create_physical_replication_slot('standby', true)");
        let settings = [
            "hot_standby_feedback=on",
            "primary_slot_name=standby",
            "sync_replication_slots=on",
        ];
        let standby = Postgres::standby_of(&env.postgres, &settings);
        env.wait_slot_synced(&standby);
        publish(env, KEPT);
        stop_when_replayed(env, standby)
    } else if failure == Failure::Promotion {
        let standby = Postgres::standby_of(&env.postgres, &[]);
        publish(env, KEPT);
        if stops_first {
            worker.stop();
        }
        stop_when_replayed(env, standby)
    } else {
        publish(env, KEPT);
        Postgres::stopped_standby_of(&env.postgres, &[])
    };
    if lost > 0 {
        publish(env, lost);
    }
    if !stops_first {
        worker.stop();
    }
    let published = env
        .value::<i64>("SELECT count(*) FROM outbox_event")
        .try_into()
        .unwrap();
    env.postgres.stop("immediate");
    match failure {
        Failure::Restore => std::fs::remove_file(copy.data.join("standby.signal")).unwrap(),
        Failure::PointInTime => {
            std::fs::rename(
                copy.data.join("standby.signal"),
                copy.data.join("recovery.signal"),
            )
            .unwrap();
            std::fs::write(
                copy.data.join("postgresql.auto.conf"),
                "restore_command = 'false'\n",
            )
            .unwrap();
        }
        Failure::Promotion | Failure::PromotionWithSlot => {}
    }
    copy.start_again();
    if matches!(failure, Failure::Promotion | Failure::PromotionWithSlot) {
        copy.connect("postgres")
            .batch_execute("SELECT pg_promote()")
            .unwrap();
    }
    env.move_to(Arc::new(copy));
    eventually("the server accepts writes", || {
        (!env.value::<bool>("SELECT pg_is_in_recovery()")).then_some(())
    });
    env.topic.wait_for_count(published).len()
}
