//! A standby is promoted while the worker runs.

use std::sync::Arc;
use std::time::Duration;

use crate::kills::postgres_through_a_proxy;
use crate::servers_fail::wait_for_more_events;
use crate::support::test_env::{TestEnv, EVENTS, Load, POSITIONS};
use crate::support::eventually;
use crate::support::oracle::{self, Committed, Event};
use crate::support::servers::{self, Postgres};

/// Starts a primary and a streaming standby.
fn primary_and_standby(settings: &[&str]) -> (TestEnv, Postgres) {
    let mut bed = TestEnv::on(Arc::new(Postgres::start(&[])), servers::shared_kafka());
    bed.exempt(EVENTS, "the test's own slot is not on the standby");
    bed.exempt(POSITIONS, "there are two slots and two rows");
    bed.init();
    bed.sql("SELECT pg_create_physical_replication_slot('standby', true)");
    let standby = Postgres::standby_of(&bed.postgres, settings);
    (bed, standby)
}

/// Stops the primary and promotes the standby, without waiting for it to catch up.
fn promote(bed: &mut TestEnv, standby: Postgres) {
    bed.postgres.stop("immediate");
    standby.connect("postgres").batch_execute("SELECT pg_promote()").unwrap();
    bed.postgres = Arc::new(standby);
    bed.client = bed.connect();
}

/// Returns the stored events in commit order for each key, which is the order of their revisions.
fn in_the_table(bed: &mut TestEnv) -> Committed {
    let sql = "SELECT order_id::text, event_id::text FROM outbox_event ORDER BY order_id, revision";
    let event = |row: postgres::Row| Event { key: row.get(0), id: row.get(1), end_lsn: 0 };
    Committed { events: bed.client.query(sql, &[]).unwrap().into_iter().map(event).collect() }
}

/// With `synchronized_standby_slots`, the worker receives only WAL that the standby has, so a
/// failover loses no published event. Commits that the standby lacks are lost by the database
/// itself.
#[apply(test)]
fn a_promoted_standby_that_has_the_slot_loses_nothing_behind_the_same_address() {
    let settings = ["hot_standby_feedback=on", "primary_slot_name=standby", "sync_replication_slots=on"];
    let (mut bed, standby) = primary_and_standby(&settings);
    bed.reload("SET synchronized_standby_slots = 'standby'");
    let proxy = postgres_through_a_proxy(&mut bed);
    let mut worker = bed.start_streaming();
    bed.wait_slot_synced(&standby);
    let load = Load::start(&bed, 3, Duration::from_millis(2));
    wait_for_more_events(&bed, 300);
    proxy.repoint(standby.port);
    promote(&mut bed, standby);
    load.stop();
    worker.wait_for_session(2);
    bed.insert(1, 10);
    let committed = in_the_table(&mut bed);
    let verdict = oracle::check(&committed, &bed.topic.wait_for(committed.ids()));
    eprintln!("events={} lost=0 inverted=0 repeats={}", committed.events.len(), verdict.duplicates);
    assert!(worker.logged("no longer in the database").is_empty(), "{:#?}", worker.log());
    worker.stop();
}

#[apply(test)]
fn a_promoted_standby_without_the_slot_halts_the_worker() {
    let (mut bed, standby) = primary_and_standby(&["primary_slot_name=standby"]);
    let proxy = postgres_through_a_proxy(&mut bed);
    let mut worker = bed.start_streaming();
    bed.insert(1, 10);
    bed.topic.wait_for_count(10);
    let end: postgres::types::PgLsn = bed.value("SELECT pg_current_wal_flush_lsn()");
    eventually("the standby has all WAL", || {
        let replayed = "SELECT pg_last_wal_replay_lsn() >= $1";
        standby.connect("postgres").query_one(replayed, &[&end]).unwrap().get::<_, bool>(0).then_some(())
    });
    proxy.repoint(standby.port);
    promote(&mut bed, standby);
    let said = worker.wait_for_refusal("gap");
    assert!(said.contains("does not exist"), "{said}");
    bed.insert(1, 10);
    assert_eq!(bed.topic.count(), 10);
}

/// The server's warning that it waits for the standby has the same SQLSTATE as its warning about
/// skipped rows.
#[apply(test)]
fn an_absent_standby_delays_the_stream_and_is_not_a_gap() {
    let mut bed = TestEnv::on(Arc::new(Postgres::start(&[])), servers::shared_kafka());
    bed.init();
    bed.sql("SELECT pg_create_physical_replication_slot('standby', true)");
    let mut worker = bed.start_streaming();
    bed.insert(1, 5);
    bed.wait_delivered();
    bed.reload("SET synchronized_standby_slots = 'standby'");
    eventually("the setting is in force", || {
        let set: String = bed.value("SHOW synchronized_standby_slots");
        (set == "standby").then_some(())
    });
    bed.insert(1, 5);
    worker.wait_for_log("PostgreSQL sent a notice");
    assert_eq!(bed.topic.count(), 5);
    bed.reload("RESET synchronized_standby_slots");
    let (messages, verdict) = bed.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (10, 0));
    assert!(worker.logged("refused: ").is_empty(), "{:#?}", worker.log());
    worker.stop();
}
