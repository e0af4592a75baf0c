//! A standby is promoted while the worker runs.

use std::sync::Arc;
use std::time::Duration;

use crate::support::eventually;
use crate::support::failovers::{primary_and_standby, promote, with_standby};
use crate::support::oracle::{self, Committed, Event};
use crate::support::progress::wait_for_more_events;
use crate::support::proxied::postgres_through_a_proxy;
use crate::support::servers::{self, Postgres, before_postgres_17, no_postgres_19};
use crate::support::test_env::{Load, TestEnv};

/// Returns the stored events in commit order for each key, which is the order of their revisions.
fn in_the_table(env: &mut TestEnv) -> Committed {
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

/// With `synchronized_standby_slots`, the worker receives only WAL that the standby has, so a
/// failover loses no published event. Commits that the standby lacks are lost by the database
/// itself.
#[apply(test)]
#[before_release]
fn a_promoted_standby_that_has_the_slot_loses_nothing_behind_the_same_address() {
    fail_over_with_the_slot("18");
}

#[apply(test)]
#[before_release]
#[unless(no_postgres_19)]
fn a_failover_loses_nothing_on_19() {
    fail_over_with_the_slot("19");
}

fn fail_over_with_the_slot(version: &str) {
    let settings = [
        "hot_standby_feedback=on",
        "primary_slot_name=standby",
        "sync_replication_slots=on",
    ];
    let (mut env, standby) = with_standby(Postgres::start_version(version, &[]), &settings);
    env.reload("SET synchronized_standby_slots = 'standby'");
    let proxy = postgres_through_a_proxy(&mut env);
    let mut worker = env.start_streaming();
    env.wait_slot_synced(&standby);
    let load = Load::start(&env, 3, Duration::from_millis(2));
    wait_for_more_events(&env, 300);
    proxy.repoint(standby.port);
    promote(&mut env, standby);
    load.stop();
    worker.wait_for_session(2);
    env.insert(1, 10);
    let committed = in_the_table(&mut env);
    let verdict = oracle::check(&committed, &env.topic.wait_for(committed.ids()));
    eprintln!(
        "events={} lost=0 inverted=0 repeats={}",
        committed.events.len(),
        verdict.duplicates
    );
    assert!(
        worker.logged("no longer in the database").is_empty(),
        "{:#?}",
        worker.log()
    );
    worker.stop();
}

#[apply(test)]
fn a_promoted_standby_without_the_slot_halts_the_worker() {
    let (mut env, standby) = primary_and_standby(&["primary_slot_name=standby"]);
    let proxy = postgres_through_a_proxy(&mut env);
    let mut worker = env.start_streaming();
    env.insert(1, 10);
    env.topic.wait_for_count(10);
    let end: postgres::types::PgLsn = env.value("SELECT pg_current_wal_flush_lsn()");
    eventually("the standby has all WAL", || {
        let replayed = "SELECT pg_last_wal_replay_lsn() >= $1";
        standby
            .connect("postgres")
            .query_one(replayed, &[&end])
            .unwrap()
            .get::<_, bool>(0)
            .then_some(())
    });
    proxy.repoint(standby.port);
    promote(&mut env, standby);
    let message = worker.wait_for_refusal("gap");
    assert!(message.contains("does not exist"), "{message}");
    env.insert(1, 10);
    assert_eq!(env.topic.count(), 10);
}

/// The server's warning that it waits for the standby has the same SQLSTATE as its warning about
/// skipped rows.
#[apply(test)]
#[unless(before_postgres_17)]
fn an_absent_standby_delays_the_stream_and_is_not_a_gap() {
    let mut env = TestEnv::on(Arc::new(Postgres::start(&[])), servers::shared_kafka());
    env.init();
    env.sql("SELECT pg_create_physical_replication_slot('standby', true)");
    let mut worker = env.start_streaming();
    env.insert(1, 5);
    env.wait_delivered();
    env.reload("SET synchronized_standby_slots = 'standby'");
    eventually("the setting is in force", || {
        let set: String = env.value("SHOW synchronized_standby_slots");
        (set == "standby").then_some(())
    });
    env.insert(1, 5);
    worker.wait_for_log("PostgreSQL sent a notice");
    assert_eq!(env.topic.count(), 5);
    env.reload("RESET synchronized_standby_slots");
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (10, 0));
    assert!(worker.halts().is_empty(), "{:#?}", worker.log());
    worker.stop();
}
