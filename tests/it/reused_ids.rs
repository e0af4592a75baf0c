//! The database loses published events and issues their ids again. The new events equal the lost ones in key, id and payload.

use std::sync::Arc;

use serde_json::Value;

use crate::handover::restored;
use crate::support::test_env::{TestEnv, EVENTS, POSITIONS};
use crate::support::eventually;
use crate::support::oracle::Topic;
use crate::support::servers::{self, Postgres};
use crate::support::worker::{self, CommandOutput};

const IDENTITY: &str = "bigint GENERATED ALWAYS AS IDENTITY";
const NO_WITNESS: &str = "kind = 'none'";
const WARNING: &str = "consumers that deduplicate by id will drop new events";
/// The numbers of events that the database keeps and loses in the failure.
const KEPT: usize = 10;
const LOST: usize = 60;

#[derive(Clone, Copy, PartialEq)]
enum Failure {
    Promotion,
    PromotionWithSlot,
    /// A base backup is started as it is, on the same timeline.
    Restore,
    /// A base backup is recovered to a new timeline.
    PointInTime,
}

fn environment(id: &str, witness: &str, delivery: &str) -> TestEnv {
    let table = format!(
        "CREATE TABLE outbox_event (event_id {id} PRIMARY KEY, order_id bigint NOT NULL, revision bigint NOT NULL,
           event_type text NOT NULL, payload jsonb NOT NULL, UNIQUE (order_id, revision))"
    );
    let mut bed = TestEnv::with(Arc::new(Postgres::start(&[])), servers::shared_kafka(), &table, &[]);
    bed.exempt(EVENTS, "two histories share one topic");
    bed.exempt(POSITIONS, "there are two slots and two rows");
    bed.settings.witness = witness.to_owned();
    bed.settings.kafka = format!("delivery = '{delivery}'");
    bed.write_config();
    bed.init();
    bed
}

/// Inserts events, and waits until the position has passed them.
fn publish(bed: &mut TestEnv, events: usize) {
    bed.sql("BEGIN");
    bed.insert(1, events.try_into().unwrap());
    let before_commit: String = bed.value("SELECT pg_current_wal_insert_lsn()::text");
    bed.sql("COMMIT");
    let passed = format!("SELECT confirmed_lsn > '{before_commit}' FROM outbox_tailer.position");
    eventually("the position passes the events", || bed.value::<bool>(&passed).then_some(()));
}

/// Publishes `KEPT` events and `lost` more, then switches to a server without the latter. Returns
/// the topic's record count.
fn fail_over(bed: &mut TestEnv, failure: Failure, lost: usize) -> usize {
    let mut worker = bed.start_streaming();
    let copy = if failure == Failure::PromotionWithSlot {
        bed.sql("SELECT pg_create_physical_replication_slot('standby', true)");
        let settings = ["hot_standby_feedback=on", "primary_slot_name=standby", "sync_replication_slots=on"];
        let standby = Postgres::standby_of(&bed.postgres, &settings);
        bed.wait_slot_synced(&standby);
        publish(bed, KEPT);
        stop_when_replayed(bed, standby)
    } else if failure == Failure::Promotion {
        let standby = Postgres::standby_of(&bed.postgres, &[]);
        publish(bed, KEPT);
        stop_when_replayed(bed, standby)
    } else {
        publish(bed, KEPT);
        Postgres::stopped_standby_of(&bed.postgres, &[])
    };
    if lost > 0 {
        publish(bed, lost);
    }
    worker.stop();
    let published = bed.value::<i64>("SELECT count(*) FROM outbox_event").try_into().unwrap();
    bed.postgres.stop("immediate");
    match failure {
        Failure::Restore => std::fs::remove_file(copy.data.join("standby.signal")).unwrap(),
        Failure::PointInTime => {
            std::fs::rename(copy.data.join("standby.signal"), copy.data.join("recovery.signal")).unwrap();
            std::fs::write(copy.data.join("postgresql.auto.conf"), "restore_command = 'false'\n").unwrap();
        }
        Failure::Promotion | Failure::PromotionWithSlot => {}
    }
    copy.start_again();
    if matches!(failure, Failure::Promotion | Failure::PromotionWithSlot) {
        copy.connect("postgres").batch_execute("SELECT pg_promote()").unwrap();
    }
    bed.move_to(Arc::new(copy));
    eventually("the server accepts writes", || {
        (!bed.value::<bool>("SELECT pg_is_in_recovery()")).then_some(())
    });
    bed.topic.wait_for_count(published).len()
}

fn stop_when_replayed(bed: &mut TestEnv, standby: Postgres) -> Postgres {
    let end: postgres::types::PgLsn = bed.value("SELECT pg_current_wal_flush_lsn()");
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

/// Inserts `events` again, with the ids that follow the last stored one. Returns the first of them.
fn reissue(bed: &mut TestEnv, events: usize) -> i64 {
    // A sequence skips up to 32 values after a crash; without that, the new events equal the lost ones.
    let last: i64 = bed.value(
        "SELECT setval(pg_get_serial_sequence('outbox_event', 'event_id'), max(event_id)) FROM outbox_event",
    );
    bed.insert(1, events.try_into().unwrap());
    last + 1
}

fn recover(bed: &TestEnv, arguments: &[&str]) -> (CommandOutput, Value) {
    let ended = bed.run_ok(&[&["recover", "--json", "--wait", "100"], arguments].concat());
    let report = serde_json::from_str(ended.stdout.lines().last().unwrap()).unwrap();
    (ended, report)
}

fn drop_slot(bed: &mut TestEnv) {
    bed.wait_slot_released();
    bed.sql(&format!("SELECT pg_drop_replication_slot('{}')", bed.slot));
}

/// Checks that `warning` lists the ids from `first` on, and that its statement moves the sequence past all lost ids.
fn check_warning(bed: &mut TestEnv, warning: &str, first: i64, reused: usize) {
    let after = |events: usize| first + i64::try_from(events).unwrap();
    let ids = format!("eused ids: {first} to {}.", after(reused) - 1);
    assert!(warning.contains(WARNING) && warning.contains(&ids), "{warning}");
    let setval = &warning[warning.find("SELECT setval(").unwrap()..];
    bed.sql(setval.split(';').next().unwrap());
    assert_eq!(
        bed.value::<i64>("SELECT nextval(pg_get_serial_sequence('outbox_event', 'event_id'))"),
        after(LOST)
    );
}

/// Checks that `recover` publishes exactly the new events after `failure`.
fn check_recovery(failure: Failure, witness: &str, delivery: &str, arguments: &[&str]) {
    let mut bed = environment(IDENTITY, witness, delivery);
    let before = fail_over(&mut bed, failure, LOST);
    let first = reissue(&mut bed, 20);
    // The worker's refusal rewrites the position row.
    let mut worker = bed.start();
    worker.wait_for_log("refused: ");
    bed.wait_refusal_recorded();
    let (ended, report) = recover(&bed, arguments);
    assert_eq!(report["published"], 20, "{ended:#?}");
    assert_eq!(report["unproven"], 20, "{ended:#?}");
    assert_eq!(bed.topic.wait_for_count(before + 20).len(), before + 20);
    let logged = worker.wait_for_log(WARNING);
    assert!(logged["message"].as_str().unwrap().contains(&format!("eused ids: {first} to ")), "{logged}");
    assert!(ended.stderr.contains("Possibly reused ids: "), "equal contents are no evidence: {ended:#?}");
    check_warning(&mut bed, &ended.stderr, first, 20);
    worker.wait_until_streaming();
    worker.stop();
}

#[apply(test)]
fn recover_publishes_reused_ids_after_a_lagging_standby_is_promoted() {
    check_recovery(Failure::Promotion, "", "at_least_once", &[]);
}

#[apply(test)]
fn recover_publishes_reused_ids_after_a_restore_without_a_witness() {
    check_recovery(Failure::Restore, NO_WITNESS, "at_least_once", &[]);
}

#[apply(test)]
#[before_release]
fn recover_publishes_reused_ids_after_a_point_in_time_recovery_with_exactly_once() {
    check_recovery(Failure::PointInTime, "", "exactly_once", &[]);
}

#[apply(test)]
#[before_release]
fn recover_publishes_reused_ids_after_a_promotion_without_a_witness() {
    check_recovery(Failure::Promotion, NO_WITNESS, "at_least_once", &[]);
}

#[apply(test)]
#[before_release]
fn recover_publishes_reused_ids_after_a_restore_with_exactly_once() {
    check_recovery(Failure::Restore, "", "exactly_once", &["--accept-identity"]);
}

/// The slot is lost later, when neither the position row nor the witness shows the promotion any more.
#[apply(test)]
fn a_worker_that_keeps_its_slot_warns_and_a_later_recover_still_distrusts_the_lost_records() {
    let mut bed = environment(IDENTITY, "", "at_least_once");
    let before = fail_over(&mut bed, Failure::PromotionWithSlot, LOST);
    let first = reissue(&mut bed, 20);
    let mut worker = bed.start_streaming();
    let logged = worker.wait_for_log(WARNING);
    publish(&mut bed, 1);
    worker.stop();
    assert_eq!(bed.topic.count(), i64::try_from(before + 21).unwrap());
    bed.insert(1, 5);
    drop_slot(&mut bed);
    let (ended, report) = recover(&bed, &[]);
    assert!(report["unproven"].as_u64().unwrap() >= 5, "{ended:#?}");
    let last = (first + 25).to_string();
    assert_eq!(bed.topic.read().iter().filter(|message| message.id() == last).count(), 2);
    check_warning(&mut bed, logged["message"].as_str().unwrap(), first, 20);
}

#[apply(test)]
fn a_rerun_recognizes_its_own_records_and_a_later_recover_remembers_the_loss() {
    let mut bed = environment(IDENTITY, "", "at_least_once");
    let before = fail_over(&mut bed, Failure::Restore, LOST);
    reissue(&mut bed, 20);
    let inventory = bed.inventory();
    let (ended, report) = recover(&bed, &["--accept-identity", "--dry-run"]);
    assert_eq!(report["published"], 20, "{ended:#?}");
    assert_eq!(bed.inventory(), inventory);

    // The new slot waits for this transaction, after the events are published.
    let mut open = bed.connect();
    open.batch_execute("BEGIN; SELECT pg_current_xact_id()").unwrap();
    let mut killed = worker::spawn(&bed.config, &["recover", "--accept-identity", "--wait", "100"]);
    bed.topic.wait_for_count(before + 20);
    killed.kill().unwrap();
    killed.wait().unwrap();
    open.batch_execute("ROLLBACK").unwrap();
    let (ended, report) = recover(&bed, &["--accept-identity"]);
    assert_eq!(report["published"], 0, "{ended:#?}");

    bed.insert(1, 7);
    drop_slot(&mut bed);
    let (ended, report) = recover(&bed, &[]);
    assert_eq!(report["published"], 7, "{ended:#?}");
    assert_eq!(bed.topic.read().len(), before + 27);
}

#[apply(test)]
fn a_promotion_that_loses_nothing_causes_neither_duplicates_nor_a_warning() {
    let mut bed = environment(IDENTITY, "", "at_least_once");
    let before = fail_over(&mut bed, Failure::Promotion, 0);
    bed.insert(1, 5);
    let mut worker = bed.start();
    worker.wait_for_refusal("gap");
    bed.wait_refusal_recorded();
    let (ended, report) = recover(&bed, &[]);
    assert_eq!(report["published"], 5, "{ended:#?}");
    assert_eq!(bed.topic.read().len(), before + 5);
    worker.wait_until_streaming();
    worker.stop();
    assert!(!ended.stderr.contains(WARNING) && worker.logged(WARNING).is_empty(), "{ended:#?}");
}

/// No sequence is involved: the application derives the id from the key and the revision.
#[apply(test)]
#[before_release]
fn recover_publishes_derived_ids_too() {
    let mut bed = environment("text", "", "at_least_once");
    bed.sql(
        "CREATE FUNCTION derive_id() RETURNS trigger LANGUAGE plpgsql AS
           $$ BEGIN NEW.event_id := md5(NEW.order_id || '/' || NEW.revision); RETURN NEW; END $$;
         CREATE TRIGGER derive_id BEFORE INSERT ON outbox_event FOR EACH ROW EXECUTE FUNCTION derive_id()",
    );
    fail_over(&mut bed, Failure::Promotion, LOST);
    bed.insert(1, 20);
    let (ended, report) = recover(&bed, &[]);
    assert_eq!(report["published"], 20, "{ended:#?}");
    assert!(!ended.stderr.contains("setval"), "{ended:#?}");
}

#[apply(test)]
#[before_release]
fn a_worker_that_may_not_read_the_outbox_still_prints_the_setval() {
    let mut bed = environment("bigserial", "", "at_least_once");
    bed.log_in_as_tailer();
    let url = bed.settings.url.clone();
    let port = bed.postgres.port.to_string();
    fail_over(&mut bed, Failure::Promotion, LOST);
    bed.settings.url = url.replace(&port, &bed.postgres.port.to_string());
    bed.write_config();
    let mut worker = bed.start();
    let logged = worker.wait_for_log(WARNING);
    assert!(logged["message"].as_str().unwrap().contains("permission denied"), "{logged}");
    assert!(logged["setval"].as_str().unwrap().contains(&format!("greatest({}, ", KEPT + LOST)), "{logged}");
    worker.kill();
}

/// After a logical restore, the old transaction ids and LSNs are meaningless.
#[apply(test)]
#[before_release]
fn recover_publishes_reused_ids_but_not_the_restored_rows_after_a_dump_is_restored() {
    let mut bed = environment(IDENTITY, "", "at_least_once");
    let mut worker = bed.start_streaming();
    publish(&mut bed, KEPT);
    let copy = restored(&bed, "--create");
    publish(&mut bed, LOST);
    worker.stop();
    bed.move_to(Arc::new(copy));
    let first = reissue(&mut bed, 20);
    bed.sql(&format!("UPDATE outbox_event SET payload = '[]' WHERE event_id >= {first}"));
    let (ended, report) = recover(&bed, &["--accept-identity"]);
    assert!(ended.stderr.contains(" Reused ids: ") && !ended.stderr.contains("Possibly"), "{ended:#?}");
    assert_eq!(report["published"], 20, "{ended:#?}");
    check_warning(&mut bed, &ended.stderr, first, 20);
}

#[apply(test)]
#[before_release]
fn without_a_witness_the_worker_warns_on_a_snapshot_that_has_its_slot() {
    let mut bed = environment(IDENTITY, NO_WITNESS, "at_least_once");
    let deliver = |bed: &mut TestEnv, events| {
        let mut worker = bed.start_streaming();
        publish(bed, events);
        worker.stop();
        assert!(worker.logged(WARNING).is_empty(), "{:#?}", worker.log());
        bed.postgres.stop("fast");
    };
    deliver(&mut bed, KEPT);
    let copy = Postgres::copy_of(&bed.postgres);
    bed.postgres.start_again();
    bed.client = bed.connect();
    deliver(&mut bed, LOST);
    copy.start_again();
    bed.move_to(Arc::new(copy));
    let first = reissue(&mut bed, 20);
    let mut worker = bed.start_streaming();
    let logged = worker.wait_for_log(WARNING);
    check_warning(&mut bed, logged["message"].as_str().unwrap(), first, 20);
    worker.stop();
}

/// Neither the rows nor the position row of the promoted server name the topic of the lost events.
#[apply(test)]
fn a_topic_that_only_the_lost_history_used_is_searched() {
    let mut bed = environment(IDENTITY, "", "at_least_once");
    let prefix = bed.topic.name.clone();
    Topic::create_all(&bed.brokers, &[format!("{prefix}.OrderPaid"), format!("{prefix}.Lost")], 1, &[]);
    bed.settings.outbox = format!("[[outbox]]\ntable = 'outbox_event'\ntopic = '{prefix}.{{event_type}}'\n");
    bed.write_config();
    let mut worker = bed.start_streaming();
    publish(&mut bed, KEPT);
    let standby = Postgres::stopped_standby_of(&bed.postgres, &[]);
    bed.sql(&format!(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload) SELECT 2, n, 'Lost', '0' FROM generate_series(1, {LOST}) n"
    ));
    Topic::at(&bed.brokers, &format!("{prefix}.Lost"), 1).wait_for_count(LOST);
    worker.stop();
    promote(&mut bed, standby, "immediate");
    let first = reissue(&mut bed, 20);
    let mut worker = bed.start();
    let logged = worker.wait_for_log("finished checking whether event ids are reused");
    let warnings = worker.logged(&format!(" Reused ids: {first} to {}.", first + 19));
    assert_eq!(warnings.len(), 1, "{logged}: {:#?}", worker.log());
    worker.kill();
    let (ended, _) = recover(&bed, &["--dry-run"]);
    check_warning(&mut bed, &ended.stderr, first, 20);
}

/// Stops the primary in this mode, and continues with the standby, which is started if it is stopped.
fn promote(bed: &mut TestEnv, standby: Postgres, mode: &str) {
    bed.postgres.stop(mode);
    if !standby.data.join("postmaster.pid").exists() {
        standby.start_again();
    }
    standby.connect("postgres").batch_execute("SELECT pg_promote()").unwrap();
    bed.move_to(Arc::new(standby));
}

/// The events published between the switchovers must not be mistaken for those of a lost history.
#[apply(test)]
#[before_release]
fn a_switchover_and_a_switchover_back_cause_no_warning() {
    let mut bed = environment(IDENTITY, "", "at_least_once");
    let settings = ["hot_standby_feedback=on", "primary_slot_name=standby", "sync_replication_slots=on"];
    let mut worker = bed.start_streaming();
    for _ in 0..2 {
        bed.sql("SELECT pg_create_physical_replication_slot('standby', true)");
        // The other server rejoins from a base backup.
        let standby = Postgres::standby_of(&bed.postgres, &settings);
        bed.wait_slot_synced(&standby);
        publish(&mut bed, KEPT);
        worker.stop();
        promote(&mut bed, standby, "fast");
        worker = bed.start_streaming();
        worker.wait_for_log("finished checking whether event ids are reused");
        assert!(worker.logged(WARNING).is_empty(), "{:#?}", worker.log());
    }
    worker.stop();
}
