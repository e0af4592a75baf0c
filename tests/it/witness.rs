//! Failovers, restored copies and clones, which cannot be detected from inside the database. The
//! worker is always stopped while they happen, so that only the witness record can show them.

use std::collections::HashSet;
use std::sync::Arc;

use crate::support::test_env::{TestEnv, EVENTS, POSITIONS};
use crate::support::eventually;
use crate::support::oracle::Topic;
use crate::support::servers::{self, Postgres};

fn new_env(server: Postgres, witness: &str) -> TestEnv {
    let mut bed = TestEnv::on(Arc::new(server), servers::shared_kafka());
    bed.exempt(EVENTS, "two histories share one topic");
    bed.exempt(POSITIONS, "there are two slots and two rows");
    bed.settings.witness = witness.to_owned();
    bed.write_config();
    bed
}

/// Starts a worker, delivers `events` events, and stops it.
fn deliver(bed: &mut TestEnv, events: i64) {
    let mut worker = bed.start_streaming();
    let before = bed.topic.count();
    bed.insert(1, events);
    eventually("the events arrive", || (bed.topic.count() >= before + events).then_some(()));
    worker.stop();
}

/// Inserts five events and waits until they are in the topic.
fn new_events_arrive(bed: &mut TestEnv) {
    let sql = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
               SELECT 77, (SELECT coalesce(max(revision), 0) FROM outbox_event WHERE order_id = 77) + n, 'OrderPaid', '{}'
               FROM generate_series(1, 5) n RETURNING event_id::text";
    let ids: HashSet<String> = bed.client.query(sql, &[]).unwrap().iter().map(|r| r.get(0)).collect();
    eventually("new events arrive", || {
        let there: HashSet<String> = bed.topic.read().iter().map(|m| m.id()).collect();
        ids.is_subset(&there).then_some(())
    });
}

/// Promotes a standby that has the slot but lacks the last ten published events.
fn promote_a_lagging_standby(witness: &str) -> TestEnv {
    let mut bed = new_env(Postgres::start(&[]), witness);
    bed.init();
    bed.sql("SELECT pg_create_physical_replication_slot('standby', true)");
    let settings = ["hot_standby_feedback=on", "primary_slot_name=standby", "sync_replication_slots=on"];
    let standby = Postgres::standby_of(&bed.postgres, &settings);
    let mut standby_client = standby.connect(&bed.database);
    let mut worker = bed.start_streaming();
    bed.wait_slot_synced(&standby);
    worker.stop();
    let end: postgres::types::PgLsn = bed.value("SELECT pg_current_wal_flush_lsn()");
    eventually("the standby has replayed everything", || {
        let replayed = "SELECT pg_last_wal_replay_lsn() >= $1";
        standby_client.query_one(replayed, &[&end]).unwrap().get::<_, bool>(0).then_some(())
    });
    standby.stop("fast");
    deliver(&mut bed, 10);
    bed.postgres.stop("immediate");
    standby.start_again();
    standby.connect("postgres").batch_execute("SELECT pg_promote()").unwrap();
    bed.move_to(Arc::new(standby));
    bed
}

#[apply(test)]
fn a_promoted_standby_without_the_last_events_is_detected_by_the_witness() {
    let mut bed = promote_a_lagging_standby("");
    let mut worker = bed.start();
    let said = worker.wait_for_log("no longer in the database");
    assert_eq!(said["level"], "ERROR");
    let lsn = |name: &str| said[name].as_str().unwrap().parse::<postgres::types::PgLsn>().unwrap();
    assert!(lsn("phantom_from") < lsn("phantom_to"), "{said}");
    worker.wait_until_streaming();
    new_events_arrive(&mut bed);
    worker.stop();
    // The loss is reported only once, because the witness record now has the new timeline.
    let mut again = bed.start_streaming();
    assert!(again.logged("no longer in the database").is_empty());
    again.stop();
}

#[apply(test)]
#[before_release]
fn a_slot_recreated_on_the_new_timeline_is_refused() {
    let mut bed = promote_a_lagging_standby("");
    let slot = bed.slot.clone();
    bed.insert(3, 5);
    bed.sql(&format!("SELECT pg_drop_replication_slot('{slot}')"));
    bed.sql(&format!("SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')"));
    let before = bed.topic.count();
    let mut worker = bed.start();
    worker.wait_for_refusal("gap");
    assert_eq!(bed.topic.count(), before);
    worker.kill();
}

/// This is the case that the witness exists for. The worker logs at startup that it has none.
#[apply(test)]
fn without_a_witness_a_lagging_promotion_goes_undetected() {
    let mut bed = promote_a_lagging_standby("kind = 'none'");
    let mut worker = bed.start_streaming();
    assert!(worker.logged("no longer in the database").is_empty());
    worker.wait_for_log("witness.kind is none");
    new_events_arrive(&mut bed);
    worker.stop();
}

/// Delivers ten events, copies the data directory, delivers ten more, and switches to the copy.
pub fn restore_a_copy(witness: &str) -> TestEnv {
    let mut bed = new_env(Postgres::start(&[]), witness);
    bed.init();
    deliver(&mut bed, 10);
    bed.postgres.stop("fast");
    let copy = Postgres::copy_of(&bed.postgres);
    bed.postgres.start_again();
    bed.client = bed.connect();
    deliver(&mut bed, 10);
    bed.postgres.stop("fast");
    copy.start_again();
    bed.move_to(Arc::new(copy));
    bed
}

fn assert_halts_until_start_over(bed: &mut TestEnv, expected: &str) {
    let before = bed.topic.count();
    let mut worker = bed.start();
    let said = worker.wait_for_refusal("identity");
    assert!(said.contains(expected), "{said}");
    worker.kill();
    assert_eq!(bed.topic.count(), before);
    bed.run_ok(&["init", "--start-over", "--from-now", "--wait", "100"]);
    let mut worker = bed.start_streaming();
    new_events_arrive(bed);
    worker.stop();
}

#[apply(test)]
fn a_restored_copy_is_refused() {
    assert_halts_until_start_over(&mut restore_a_copy(""), "the database is a restored or older copy");
}

/// `pg_basebackup` omits replication slots, so only the witness record shows that this is a copy.
#[apply(test)]
#[before_release]
fn a_restored_copy_without_its_slot_is_recovered_only_with_accept_identity() {
    let mut bed = restore_a_copy("");
    bed.sql(&format!("SELECT pg_drop_replication_slot('{}')", bed.slot));
    bed.insert(7, 5);
    let before = bed.topic.count();
    let refused = bed.run(&["recover"]);
    assert_eq!(refused.code, Some(3), "{refused:#?}");
    for text in ["restored or older copy", "--accept-identity"] {
        assert!(refused.line().contains(text), "{refused:#?}");
    }
    assert_eq!(bed.topic.count(), before);
    bed.run_ok(&["recover", "--accept-identity"]);
    let mut worker = bed.start_streaming();
    new_events_arrive(&mut bed);
    worker.stop();
}

#[apply(test)]
fn on_another_server_recover_warns_of_ids_that_a_sequence_issues_twice() {
    let table = "CREATE TABLE outbox (id bigserial PRIMARY KEY, aggregateid text, payload text)";
    let mut bed = TestEnv::with(servers::shared_postgres(), servers::shared_kafka(), table, &[]);
    bed.settings.outbox = format!(
        "[[outbox]]\ntable = 'outbox'\npreset = 'debezium'\nheaders = []\ntopic = '{}'\n",
        bed.topic.name
    );
    bed.write_config();
    bed.init();
    bed.exempt(POSITIONS, "the position row is altered to look like another server's");
    bed.sql("UPDATE outbox_tailer.position SET system_identifier = '1'");
    let recovered = bed.run(&["recover", "--accept-identity"]);
    assert_eq!(recovered.code, Some(0), "{recovered:#?}");
    assert!(recovered.stderr.contains("table public.outbox has numeric ids"), "{recovered:#?}");
}

#[apply(test)]
#[before_release]
fn a_restored_copy_is_refused_by_a_witness_in_a_file() {
    let file = servers::folder("witness").join("witness.json");
    let mut bed = restore_a_copy(&format!("kind = 'file'\nfile = '{}'", file.display()));
    assert_halts_until_start_over(&mut bed, "the database is a restored or older copy");
    assert!(std::fs::read_to_string(file).unwrap().contains(&bed.slot));
}

/// `--start-over` must change nothing until it is certain that it can complete.
#[apply(test)]
fn an_unparsable_witness_halts_the_worker_and_start_over_rewrites_it() {
    let file = servers::folder("witness").join("witness.json");
    let mut bed = TestEnv::new();
    bed.exempt(EVENTS, "--start-over abandons events");
    bed.exempt(POSITIONS, "--start-over creates another slot");
    bed.settings.witness = format!("kind = 'file'\nfile = '{}'", file.display());
    bed.write_config();
    bed.init();
    deliver(&mut bed, 10);
    std::fs::write(&file, "").unwrap();
    let mut worker = bed.start();
    let said = worker.wait_for_refusal("identity");
    assert!(said.contains("could not parse the witness record"), "{said}");
    eventually("the refusal is recorded", || {
        bed.value::<bool>("SELECT refusal IS NOT NULL FROM outbox_tailer.position").then_some(())
    });
    worker.kill();
    let folder = file.parent().unwrap();
    let away = folder.with_extension("away");
    std::fs::rename(folder, &away).unwrap();
    let before = bed.inventory();
    assert_eq!(bed.run(&["init", "--start-over", "--from-now"]).code, Some(4));
    assert_eq!(bed.inventory(), before, "a start-over that cannot be completed changes nothing");
    std::fs::rename(&away, folder).unwrap();
    bed.run_ok(&["init", "--start-over", "--from-now", "--wait", "100"]);
    let mut worker = bed.start_streaming();
    new_events_arrive(&mut bed);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_restored_copy_whose_wal_has_grown_past_the_witness_is_refused() {
    let mut bed = restore_a_copy("");
    bed.sql("CREATE TABLE noise AS SELECT repeat('x', 900) FROM generate_series(1, 20000)");
    bed.insert(2, 10);
    assert_halts_until_start_over(&mut bed, "the database is a restored or older copy");
}

fn flush_lsn(bed: &mut TestEnv) -> u64 {
    bed.value::<postgres::types::PgLsn>("SELECT pg_current_wal_flush_lsn()").into()
}

/// Slot synchronization uses SQL rather than the WAL, so the standby can have the confirmed slot
/// without the position row that was written before it.
#[apply(test)]
fn a_slot_that_reached_the_standby_before_its_position_row_is_taken_over() {
    let mut bed = new_env(Postgres::start(&[]), "");
    bed.settings.worker = "idle_interval_ms = 600000".to_owned(); // only events move the position
    bed.write_config();
    bed.init();
    bed.sql("SELECT pg_create_physical_replication_slot('standby', true)");
    let settings = ["hot_standby_feedback=on", "primary_slot_name=standby", "sync_replication_slots=on"];
    let standby = Postgres::standby_of(&bed.postgres, &settings);
    let standby_client = standby.connect(&bed.database);
    let slot = bed.slot.clone();
    let mut synchronised = || {
        let confirmed =
            "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = $1 AND NOT temporary";
        standby_client.query_opt(confirmed, &[&slot]).unwrap().map(|row| row.get::<_, postgres::types::PgLsn>(0))
    };
    let mut worker = bed.start_streaming();
    // The standby's slot starts out ahead, and does not move until the primary's slot has caught
    // up.
    let (mut first, mut end) = (None, 0);
    eventually("the slot is on the standby, and follows", || {
        end = flush_lsn(&mut bed);
        bed.insert(1, 1);
        bed.sql("CHECKPOINT");
        let confirmed = synchronised()?;
        (confirmed > *first.get_or_insert(confirmed)).then_some(())
    });

    eventually("all is confirmed", || (bed.positions().0 > end).then_some(()));

    let mut other = bed.connect();
    let mut lock = other.transaction().unwrap();
    lock.execute("SELECT FROM outbox_tailer.position FOR UPDATE", &[]).unwrap();
    let (published, begin) = (bed.topic.count(), flush_lsn(&mut bed));
    bed.insert(1, 1);
    eventually("the event arrives", || (bed.topic.count() > published).then_some(()));
    let end = postgres::types::PgLsn::from(flush_lsn(&mut bed));
    let mut replayed = standby.connect("postgres");
    eventually("the standby has the event", || {
        let sql = "SELECT pg_last_wal_replay_lsn() >= $1";
        replayed.query_one(sql, &[&end]).unwrap().get::<_, bool>(0).then_some(())
    });
    let rules: String = bed.value("SHOW hba_file");
    let open = std::fs::read_to_string(&rules).unwrap();
    std::fs::write(&rules, format!("host replication all all reject\n{open}")).unwrap();
    bed.sql("SELECT pg_reload_conf()");
    eventually("the standby receives no more WAL", || {
        bed.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_replication WHERE application_name = 'walreceiver'");
        standby.log().contains("pg_hba.conf rejects replication connection").then_some(())
    });
    lock.rollback().unwrap();
    let confirmed = eventually("the event is confirmed", || {
        let (confirmed, _) = bed.positions();
        (confirmed > begin).then_some(confirmed)
    });
    worker.kill();
    eventually("the standby's slot has the confirmed LSN", || (u64::from(synchronised()?) == confirmed).then_some(()));

    bed.postgres.stop("immediate");
    replayed.batch_execute("SELECT pg_promote()").unwrap();
    let published = bed.topic.count();
    bed.move_to(Arc::new(standby));
    let (confirmed, persisted) = bed.positions();
    assert!(persisted < confirmed, "{persisted} {confirmed}");
    let mut worker = bed.start_streaming();
    eventually("the row follows the slot", || {
        let (_, persisted) = bed.positions();
        (persisted >= confirmed).then_some(())
    });
    new_events_arrive(&mut bed);
    assert_eq!(bed.topic.count(), published + 5, "an event was duplicated");
    worker.stop();
}

/// Returns an environment and a running clone of its server.
fn clone() -> (TestEnv, Postgres) {
    let mut bed = new_env(Postgres::start(&[]), "");
    bed.init();
    deliver(&mut bed, 10);
    bed.postgres.stop("fast");
    let copy = Postgres::copy_of(&bed.postgres);
    bed.postgres.start_again();
    copy.start_again();
    bed.client = bed.connect();
    (bed, copy)
}

#[apply(test)]
#[before_release]
fn a_clone_that_streams_first_locks_the_original_out() {
    let (mut bed, copy) = clone();
    let original = Arc::clone(&bed.postgres);
    bed.move_to(Arc::new(copy));
    bed.start_streaming().stop(); // this is indistinguishable from a server that was moved
    bed.move_to(original);
    assert_halts_until_start_over(&mut bed, "copy");
}

#[apply(test)]
fn a_clone_of_a_streaming_original_is_refused() {
    let (mut bed, copy) = clone();
    deliver(&mut bed, 10);
    let mut worker = bed.start_streaming();
    bed.move_to(Arc::new(copy));
    assert_halts_until_start_over(&mut bed, "the database is a restored or older copy");
    // The clone was refused only until `--start-over` gave it the slot's witness record.
    bed.insert(5, 1);
    worker.kill();
}

#[apply(test)]
fn the_position_row_precedes_the_witness_and_the_witness_precedes_the_slot() {
    let mut bed = TestEnv::new();
    let topic = format!("{}.witness", bed.database);
    bed.settings.witness = format!("topic = '{topic}'");
    bed.write_config();
    bed.init();
    let witness = Topic::at(&bed.brokers, &topic, 1);
    let mut worker = bed.start_streaming();
    let mut moved = HashSet::new();
    eventually("the witness moves with the stream", || {
        bed.insert(1, 20);
        let slot = bed.slot.clone();
        let confirmed = "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = $1";
        let confirmed: postgres::types::PgLsn = bed.client.query_one(confirmed, &[&slot]).unwrap().get(0);
        let last = witness.read().pop().unwrap().value();
        let record: serde_json::Value = serde_json::from_str(&last).unwrap();
        let witnessed: postgres::types::PgLsn = record["position"].as_str().unwrap().parse().unwrap();
        let persisted: postgres::types::PgLsn = bed.value("SELECT confirmed_lsn FROM outbox_tailer.position");
        assert!(confirmed <= witnessed && witnessed <= persisted, "{confirmed} {witnessed} {persisted}");
        moved.insert(u64::from(witnessed));
        (moved.len() > 10).then_some(())
    });
    bed.wait_confirmed();
    worker.stop();
}

#[apply(test)]
fn the_worker_waits_for_a_missing_witness_topic_and_init_creates_it() {
    let mut bed = TestEnv::new();
    bed.init();
    bed.settings.witness = format!("topic = '{}.late'", bed.database);
    bed.write_config();
    let mut worker = bed.start();
    let said = worker.wait_for_log(&format!("witness topic {}.late does not exist", bed.database));
    assert!(said["message"].as_str().unwrap().contains("run `outbox-tailer init`"), "{said}");
    let ended = bed.run_ok(&["init"]);
    assert!(ended.stdout.contains("created witness topic"), "{}", ended.stdout);
    worker.wait_until_streaming();
    bed.insert(1, 5);
    bed.wait_delivered();
    worker.stop();
}
