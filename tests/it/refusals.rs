//! If events might be lost, the worker reports that and halts until an operator's command resolves
//! it.

use std::collections::{HashMap, HashSet};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use crate::check::findings;
use crate::support::test_env::{TestEnv, EVENTS, Load, OUTBOX, POSITIONS, Invariant};
use crate::support::eventually;
use crate::support::oracle::{self, Committed, Topic};
use crate::support::servers::{self, Kafka, Postgres};
use crate::support::worker::Worker;
use crate::monitoring::{scrape, wait_for_metric};

/// Starts a worker and waits until it has published ten events of two keys.
fn streaming(bed: &mut TestEnv) -> Worker {
    bed.use_separate_publication();
    bed.init();
    let worker = bed.start_streaming();
    bed.insert(1, 5);
    bed.insert(2, 5);
    bed.wait_delivered();
    worker
}

fn slot_row(bed: &mut TestEnv) -> String {
    let sql = format!(
        "SELECT concat((SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = '{0}'), ' ',
           (SELECT confirmed_lsn FROM outbox_tailer.position WHERE slot = '{0}'))",
        bed.slot
    );
    bed.value(&sql)
}

/// Waits until the worker halts, and checks that it then publishes and confirms nothing, and that a
/// new process halts too. Returns the running worker and its message.
fn assert_stays_halted(bed: &mut TestEnv, mut worker: Worker, reason: &str) -> (Worker, String) {
    let said = worker.wait_for_refusal(reason);
    let line = worker.logged("refused: ").remove(0);
    assert_eq!(line["ready"], false, "{line}");
    let (ready, says) = worker.get("/readyz");
    assert!(ready == 503 && says.starts_with("refused: ") && says.contains(&said[9..]), "{says}: {said}");
    assert_eq!(worker.get("/healthz").0, 200, "a restart would not help");
    assert_eq!(scrape(&mut worker)[&format!("refusal{{refusal=\"{reason}\"}}")], 1.0);
    // The worker's last status update might still be in transit.
    let sql =
        format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{}' AND active", bed.slot);
    eventually("the slot is released", || (bed.value::<i64>(&sql) == 0).then_some(()));
    let before = (bed.topic.count(), slot_row(bed));
    // This row must not be published. The insert fails if the table was dropped.
    let insert = "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1, 77000, 'OrderPaid', '{}')";
    let _ = bed.client.batch_execute(insert);

    let mut leaving = Worker::start(&bed.config, &["--exit-on-refusal"]);
    assert_eq!(leaving.wait().code(), Some(3), "{:#?}", leaving.log());
    let mut restarted = bed.start();
    restarted.wait_for_refusal(reason);
    restarted.stop();
    if reason == "poison" {
        bed.wait_refusal_recorded(); // the running worker rewrites the refusal that the other one cleared
    }
    assert_eq!(worker.get("/readyz").0, 503);
    assert!(worker.logged("whether the worker can resume").is_empty(), "nothing but an operator's command clears it");
    assert_eq!((bed.topic.count(), slot_row(bed)), before);
    (worker, said)
}

/// Asserts that the topic has only committed events, in order, including all events before the
/// position.
fn assert_topic_is_consistent(bed: &mut TestEnv) {
    let committed = bed.committed();
    let persisted: Option<postgres::types::PgLsn> = bed
        .client
        .query_opt("SELECT confirmed_lsn FROM outbox_tailer.position WHERE slot = $1", &[&bed.slot])
        .unwrap()
        .map(|row| row.get(0));
    let messages = bed.topic.read();
    let there: HashSet<String> = messages.iter().map(|m| m.id()).collect();
    for event in &committed.events {
        let persisted = persisted.is_some_and(|p| event.end_lsn <= p.into());
        assert!(!persisted || there.contains(&event.id), "event {} is persisted and not published", event.id);
    }
    // Apart from the missing events, the topic is in order and has no unknown records.
    let events = committed.events.into_iter().filter(|e| there.contains(&e.id)).collect();
    oracle::check(&Committed { events }, &messages);
}

/// Runs `init --start-over --from-now`, and checks that the running worker then publishes new
/// events.
fn starts_over(bed: &mut TestEnv, worker: &mut Worker) {
    assert_topic_is_consistent(bed);
    let before: HashSet<String> = bed.topic.read().iter().map(|m| m.id()).collect();
    bed.run_ok(&["init", "--start-over", "--from-now", "--wait", "100"]);
    streams_on(worker);
    assert_new_events_arrive(bed, worker, &before);
}

/// Returns whether a log line announces the start of a streaming session.
fn is_session_start(line: &serde_json::Value) -> bool {
    line["message"].as_str().is_some_and(|text| text == "streaming" || text.starts_with("streaming: "))
}

pub fn has_streamed(worker: &Worker) -> bool {
    worker.log().iter().any(is_session_start)
}

/// Waits until the worker has started a session after its last refusal.
pub fn streams_on(worker: &mut Worker) {
    let is_refusal =
        |line: &serde_json::Value| line["message"].as_str().is_some_and(|text| text.contains("refused: "));
    let what = format!("the worker (pid {}) streams after the refusal", worker.pid());
    eventually(&what, || {
        let log = worker.log();
        (log.iter().rposition(is_session_start) > log.iter().rposition(is_refusal)).then_some(())
    });
}

fn assert_new_events_arrive(bed: &mut TestEnv, worker: &mut Worker, before: &HashSet<String>) {
    let from: postgres::types::PgLsn = bed.value("SELECT pg_current_wal_insert_lsn()");
    bed.insert(1, 5);
    bed.insert(3, 5);
    let all = bed.committed().events;
    let (events, given_up): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|e| before.contains(&e.id) || e.end_lsn > u64::from(from));
    bed.skipped_ids = given_up.into_iter().map(|e| e.id).collect();
    assert_eq!(events.len(), before.len() + 10);
    let committed = Committed { events };
    let messages = bed.topic.wait_for(committed.ids());
    oracle::check(&committed, &messages);
    bed.wait_confirmed();
    worker.stop();
}

/// Terminates the walsender and drops the slot.
fn drop_slot(bed: &mut TestEnv) {
    let drop = format!(
        "SELECT pg_terminate_backend(active_pid, 5000) FROM pg_replication_slots WHERE slot_name = '{0}';
         SELECT pg_drop_replication_slot('{0}')",
        bed.slot
    );
    eventually("the slot is dropped", || bed.client.batch_execute(&drop).ok());
}

fn make_slot(bed: &mut TestEnv) {
    bed.exempt(&[Invariant::SlotBehindPosition], "a newly created slot is ahead of the position");
    let make = format!("SELECT pg_create_logical_replication_slot('{}', 'pgoutput')", bed.slot);
    bed.sql(&make);
}

#[apply(test)]
fn a_dropped_slot_halts_the_worker() {
    let mut bed = TestEnv::new();
    let worker = streaming(&mut bed);
    bed.wait_confirmed();
    drop_slot(&mut bed);
    bed.insert(1, 3);
    let (worker, said) = assert_stays_halted(&mut bed, worker, "gap");
    assert!(said.contains("does not exist") && said.contains("run `outbox-tailer recover`"), "{said}");
    // Recreating the slot resolves nothing, for the running worker or for a new one.
    make_slot(&mut bed);
    let (mut worker, said) = assert_stays_halted(&mut bed, worker, "gap");
    assert!(said.contains("does not exist"), "{said}");
    starts_over(&mut bed, &mut worker);
}

#[apply(test)]
fn a_recreated_slot_halts_the_worker() {
    let mut bed = TestEnv::new();
    let mut worker = streaming(&mut bed);
    bed.wait_confirmed();
    worker.stop();
    drop_slot(&mut bed);
    bed.insert(1, 3); // never streamed
    make_slot(&mut bed);
    let worker = bed.start();
    let (mut worker, said) = assert_stays_halted(&mut bed, worker, "gap");
    assert!(said.contains("recreated"), "{said}");
    starts_over(&mut bed, &mut worker);
}

#[apply(test)]
fn a_slot_advanced_by_hand_halts_the_worker() {
    let mut bed = TestEnv::new();
    let mut worker = streaming(&mut bed);
    bed.wait_confirmed();
    worker.stop();
    bed.wait_slot_released();
    let position: postgres::types::PgLsn = bed.value("SELECT confirmed_lsn FROM outbox_tailer.position");
    bed.exempt(&[Invariant::SlotBehindPosition], "the slot is advanced by hand");
    bed.insert(1, 10);
    let advance =
        format!("SELECT end_lsn FROM pg_replication_slot_advance('{}', pg_current_wal_lsn())", bed.slot);
    let advanced: postgres::types::PgLsn = bed.value(&advance);
    let worker = bed.start();
    let (mut worker, said) = assert_stays_halted(&mut bed, worker, "gap");
    assert!(said.contains(&format!("({position}, {advanced}]")), "{said}");
    starts_over(&mut bed, &mut worker);
}

/// The worker contacts Kafka between its first read of the slot and the start of the stream.
#[apply(test)]
#[before_release]
fn a_slot_advanced_while_the_worker_starts_halts_it() {
    let mut bed = TestEnv::on(servers::shared_postgres(), Arc::new(Kafka::start(&[])));
    let mut worker = streaming(&mut bed);
    bed.wait_confirmed();
    worker.stop();
    bed.insert(1, 1);
    let broker = bed.kafka.pid();
    let signal = |name: &str| {
        let sent = std::process::Command::new("kill").args(["-s", name, &broker.to_string()]).status();
        assert!(sent.unwrap().success());
    };
    signal("STOP");
    let mut worker = bed.start();
    let sessions = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()
                    AND application_name = 'outbox-tailer'";
    eventually("the worker has connected", || (bed.value::<i64>(sessions) == 2).then_some(()));
    let looked = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()
                  AND application_name = 'outbox-tailer' AND query LIKE '%commit_lsn%'";
    eventually("the worker asks Kafka", || (bed.value::<i64>(looked) == 1).then_some(()));
    bed.exempt(&[Invariant::SlotBehindPosition], "the slot is advanced by hand");
    bed.sql(&format!("SELECT pg_replication_slot_advance('{}', pg_current_wal_lsn())", bed.slot));
    signal("CONT");
    worker.wait_for_refusal("gap");
}

/// Decoding sees a commit before queries do, and the position must not pass it.
#[apply(test)]
#[before_release]
fn a_change_that_waits_for_synchronous_replication_holds_back_the_position() {
    let mut bed = TestEnv::on(Arc::new(Postgres::start(&[])), servers::shared_kafka());
    bed.settings.worker = "idle_interval_ms = 50".to_owned();
    bed.write_config();
    let mut worker = streaming(&mut bed);
    bed.wait_confirmed();
    bed.sql("ALTER SYSTEM SET synchronous_standby_names = 'nobody'");
    bed.sql("SELECT pg_reload_conf()");
    eventually("the setting is in force", || {
        (bed.connect().query_one("SHOW synchronous_standby_names", &[]).unwrap().get::<_, String>(0)
            == "nobody")
            .then_some(())
    });
    bed.sql("CHECKPOINT"); // no commit waits before the checkpointer has seen the setting
    let before: postgres::types::PgLsn = bed.value("SELECT pg_current_wal_insert_lsn()");
    let (mut changing, publication) = (bed.connect(), bed.publication.clone());
    let change = std::thread::spawn(move || {
        changing.batch_execute(&format!("ALTER PUBLICATION {publication} SET (publish = 'update')")).unwrap();
    });
    let waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    eventually("the change waits", || (bed.value::<i64>(waits) == 1).then_some(()));
    let after: postgres::types::PgLsn = bed.value("SELECT pg_current_wal_insert_lsn()");
    bed.sql("SET synchronous_commit = local");
    bed.sql("CREATE TABLE noise AS SELECT repeat('x', 900) FROM generate_series(1, 2000)");
    worker.wait_for_log("changes publication");
    let persisted = bed.positions().1;
    assert!(
        persisted <= u64::from(after),
        "{persisted:X} has passed the change between {before} and {after}"
    );
    bed.sql("ALTER SYSTEM RESET synchronous_standby_names");
    bed.sql("SELECT pg_reload_conf()");
    change.join().unwrap();
    worker.wait_for_refusal("publication");
}

/// A batch above the new limit fails as a whole, although each of its events fits.
#[apply(test)]
fn lowering_the_size_limit_while_streaming_makes_no_event_unpublishable() {
    let mut bed = TestEnv::new();
    bed.settings.properties = "\"linger.ms\" = 100".to_owned();
    bed.write_config();
    let mut worker = streaming(&mut bed);
    bed.wait_confirmed();
    bed.topic.set("max.message.bytes", "3000");
    (1..5).for_each(|key| bed.insert(key, 300));
    bed.wait_delivered();
    bed.wait_confirmed();
    assert!(worker.logged("refused: ").is_empty(), "{:#?}", worker.log());
    worker.stop();
}

#[apply(test)]
fn a_lost_slot_halts_the_worker() {
    let mut bed = TestEnv::with_small_wal_limit();
    let mut worker = streaming(&mut bed);
    bed.wait_confirmed();
    worker.stop();
    bed.insert(1, 10);
    let delivered = bed.topic.read();
    bed.lose_slot();
    let worker = bed.start();
    let (mut worker, said) = assert_stays_halted(&mut bed, worker, "gap");
    assert!(said.contains("is lost (wal_removed)"), "{said}");
    crate::prune::refused(&bed, "is lost (wal_removed)");
    let all = wait_for_metric(&mut worker, "slot_wal_status{wal_status=\"lost\"}", |lost| lost == 1.0);
    assert!(all["slot_retained_bytes"].is_nan() && all["slot_headroom_bytes"] == 0.0, "{all:#?}");
    // The test's own slot must be recreated together with the worker's.
    bed.sql("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE NOT active");
    let ended = bed.run(&["init", "--start-over", "--from-now"]);
    assert_eq!(ended.code, Some(0), "{}", ended.stderr);
    bed.create_observer();
    streams_on(&mut worker);
    bed.insert(3, 5);
    let committed = bed.committed();
    let messages = bed.topic.wait_for(committed.ids());
    assert_eq!(messages.len(), delivered.len() + 5);
    let ids: HashSet<_> = delivered.iter().map(|m| m.id()).collect();
    let new: Vec<_> = messages.into_iter().filter(|m| !ids.contains(&m.id())).collect();
    oracle::check(&committed, &new);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_slot_that_was_idle_for_too_long_halts_the_worker() {
    let mut bed =
        TestEnv::on(Arc::new(Postgres::start(&["idle_replication_slot_timeout=1s"])), servers::shared_kafka());
    bed.exempt(EVENTS, "the test's own slot is lost as well");
    let mut worker = streaming(&mut bed);
    bed.wait_confirmed();
    worker.stop();
    let status = format!("SELECT wal_status FROM pg_replication_slots WHERE slot_name = '{}'", bed.slot);
    eventually("the slot is lost", || {
        bed.sql("CHECKPOINT");
        (bed.value::<String>(&status) == "lost").then_some(())
    });
    let said = bed.start().wait_for_refusal("gap");
    assert!(said.contains("is lost (idle_timeout)"), "{said}");
}

#[apply(test)]
#[before_release]
fn status_warns_before_an_idle_slot_is_invalidated() {
    let server = Postgres::start(&["idle_replication_slot_timeout=10s", "checkpoint_timeout=1d"]);
    let mut bed = TestEnv::on(Arc::new(server), servers::shared_kafka());
    bed.exempt(EVENTS, "the test's own slot may be lost as well");
    let mut worker = streaming(&mut bed);
    bed.wait_confirmed();
    worker.stop();
    eventually("status reports the idle slot", || {
        let ended = bed.run(&["status"]);
        let first = ended.stdout.lines().next().unwrap_or_default();
        let told = first.starts_with("LAGGING") && first.contains("the slot at its next checkpoint");
        (told && ended.code == Some(6)).then_some(())
    });
}

#[apply(test)]
fn a_publication_recreated_under_load_halts_the_worker() {
    let mut bed = TestEnv::new();
    let worker = streaming(&mut bed);
    let load = Load::start(&bed, 2, Duration::from_millis(2));
    let before = bed.topic.count();
    eventually("events flow", || (bed.topic.count() > before + 100).then_some(()));
    let name = bed.publication.clone();
    bed.sql(&format!("DROP PUBLICATION {name}"));
    let rows: i64 = bed.value("SELECT count(*) FROM outbox_event");
    eventually("rows are committed without a publication", || {
        (bed.value::<i64>("SELECT count(*) FROM outbox_event") > rows + 20).then_some(())
    });
    bed.sql(&format!("CREATE PUBLICATION {name} FOR TABLE outbox_event WITH (publish = 'insert')"));
    let mut worker = worker;
    worker.wait_for_refusal("publication");
    load.stop();
    let (mut worker, _) = assert_stays_halted(&mut bed, worker, "publication");
    starts_over(&mut bed, &mut worker);
}

/// Changes the publication and reverts the change, with rows in between that are never streamed.
fn changed_and_back(there: &str, back: &str) {
    let mut bed = TestEnv::new();
    // Both changes happen between two checks of the publication.
    bed.settings.worker = "position_interval_ms = 600000".to_owned();
    bed.write_config();
    let mut worker = streaming(&mut bed);
    let name = bed.publication.clone();
    bed.sql(&there.replace("$P", &name));
    bed.insert(1, 5); // never streamed
    bed.sql(&back.replace("$P", &name));
    bed.insert(1, 5);
    eventually("the events after the changes are published", || (bed.topic.count() >= 15).then_some(()));
    assert_eq!(bed.topic.count(), 15, "the events between the changes are not streamed");
    bed.terminate("walsender"); // the next session checks the publication
    worker.wait_for_refusal("publication");
    assert_topic_is_consistent(&mut bed);
    let (mut worker, said) = assert_stays_halted(&mut bed, worker, "publication");
    assert!(said.contains(&name), "{said}");
    bed.settings.worker.clear();
    bed.write_config();
    worker.stop();
    let mut worker = bed.start();
    worker.wait_for_refusal("publication");
    starts_over(&mut bed, &mut worker);
}

#[apply(test)]
fn a_publication_change_reverted_between_two_checks_halts_the_worker() {
    changed_and_back(
        "ALTER PUBLICATION $P SET (publish = 'update')",
        "ALTER PUBLICATION $P SET (publish = 'insert')",
    );
}

#[apply(test)]
fn a_table_removed_and_added_between_two_checks_halts_the_worker() {
    changed_and_back(
        "ALTER PUBLICATION $P DROP TABLE outbox_event",
        "ALTER PUBLICATION $P ADD TABLE outbox_event",
    );
}

#[apply(test)]
fn a_row_filter_halts_the_worker_and_start_over_does_not_accept_it() {
    let mut bed = TestEnv::new();
    let worker = streaming(&mut bed);
    bed.sql("ALTER TABLE outbox_event REPLICA IDENTITY FULL");
    let name = bed.publication.clone();
    bed.sql(&format!("ALTER PUBLICATION {name} SET TABLE outbox_event WHERE (order_id < 2)"));
    bed.insert(2, 1); // filtered out
    bed.insert(1, 1);
    let (mut worker, said) = assert_stays_halted(&mut bed, worker, "publication");
    assert!(said.contains("outbox_event"), "{said}");
    let before = slot_row(&mut bed);
    let ended = bed.run(&["init", "--start-over", "--from-now"]);
    assert_eq!(ended.code, Some(2), "{}", ended.stderr);
    assert!(ended.line().contains("row filter"), "{}", ended.stderr);
    assert_eq!(slot_row(&mut bed), before, "a usage error changes nothing");
    bed.sql(&format!("ALTER PUBLICATION {name} SET TABLE outbox_event"));
    starts_over(&mut bed, &mut worker);
}

#[apply(test)]
fn a_table_swapped_with_a_copy_halts_the_worker() {
    let mut bed = TestEnv::new();
    let worker = streaming(&mut bed);
    bed.sql(
        "BEGIN; ALTER TABLE outbox_event RENAME TO old_outbox;
         CREATE TABLE outbox_event (LIKE old_outbox INCLUDING ALL); COMMIT",
    );
    bed.insert(1, 5); // not in the publication
    bed.sql(
        "INSERT INTO old_outbox (order_id, revision, event_type, payload) VALUES (5, 1, 'OrderPaid', '{}')",
    );
    let (mut worker, said) = assert_stays_halted(&mut bed, worker, "publication");
    assert!(said.contains("replaced by another table"), "{said}");
    for publication in [&bed.publication.clone(), &bed.observer_publication.clone()] {
        bed.sql(&format!("ALTER PUBLICATION {publication} SET TABLE outbox_event, old_outbox"));
    }
    starts_over(&mut bed, &mut worker);
}

#[apply(test)]
fn a_dropped_table_halts_the_worker() {
    let mut bed = TestEnv::new();
    bed.settings.worker = "idle_interval_ms = 100".to_owned();
    bed.write_config();
    let worker = streaming(&mut bed);
    bed.wait_confirmed();
    bed.sql("DROP TABLE outbox_event; CREATE TABLE noise AS SELECT repeat('x', 900) FROM generate_series(1, 2000)");
    let mut worker = worker;
    worker.wait_for_refusal("publication");
    // A new table with the same name is still a different table.
    bed.sql(OUTBOX);
    let (mut worker, said) = assert_stays_halted(&mut bed, worker, "publication");
    assert!(said.contains("no longer exists"), "{said}");
    for publication in [&bed.publication.clone(), &bed.observer_publication.clone()] {
        bed.sql(&format!("ALTER PUBLICATION {publication} ADD TABLE outbox_event"));
    }
    starts_over(&mut bed, &mut worker);
}

#[apply(test)]
fn a_renamed_key_column_halts_the_worker_and_loses_nothing() {
    let mut bed = TestEnv::new();
    let mut worker = streaming(&mut bed);
    bed.sql("ALTER TABLE outbox_event RENAME order_id TO aggregateid");
    let row = "INSERT INTO outbox_event (aggregateid, revision, event_type, payload) VALUES (1, 100, 'OrderPaid', '{}')";
    bed.sql(row);
    let said = worker.wait_for_refusal("columns");
    assert!(said.contains("outbox_event") && said.contains("order_id"), "{said}");
    bed.sql("ALTER TABLE outbox_event RENAME aggregateid TO order_id");
    bed.insert(1, 1);
    // The WAL has the row with the other column name, so the configuration must list both.
    let (mut worker, _) = assert_stays_halted(&mut bed, worker, "columns");
    worker.stop();
    bed.settings.outbox = format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = {:?}\nkey = ['order_id', 'aggregateid']",
        bed.topic.name
    );
    bed.write_config();
    let mut worker = bed.start_streaming();
    bed.wait_delivered();
    bed.wait_confirmed();
    worker.stop();
}

#[apply(test)]
fn a_deleted_position_row_halts_the_worker() {
    let mut bed = TestEnv::new();
    let worker = streaming(&mut bed);
    bed.wait_confirmed();
    bed.sql("DELETE FROM outbox_tailer.position");
    bed.insert(1, 5);
    let (mut worker, said) = assert_stays_halted(&mut bed, worker, "gap");
    assert!(said.contains("position row") && said.contains("deleted"), "{said}");
    starts_over(&mut bed, &mut worker);
}

/// Injects the fault by editing the position row directly.
fn raise_position(bed: &mut TestEnv, to: &str) {
    bed.sql(&format!("UPDATE outbox_tailer.position SET confirmed_lsn = {to}"));
}

#[apply(test)]
fn a_position_raised_by_hand_past_the_last_write_halts_the_worker() {
    // Both the next update of the position and the next start check detect the change.
    for ends_the_session in [false, true] {
        let mut bed = TestEnv::new();
        if ends_the_session {
            bed.settings.worker = "position_interval_ms = 600000".to_owned();
            bed.write_config();
        }
        let mut worker = streaming(&mut bed);
        if !ends_the_session {
            bed.wait_confirmed();
        }
        bed.sql("SELECT pg_logical_emit_message(false, 'noise', 'noise', true)");
        raise_position(&mut bed, "pg_current_wal_insert_lsn()");
        let says = if ends_the_session {
            bed.terminate("walsender");
            "beyond the last position that this worker wrote"
        } else {
            bed.insert(1, 1);
            "modified externally"
        };
        let said = worker.wait_for_refusal("gap");
        assert!(said.contains(says), "{said}");
        // A new process cannot detect the change, so it relies on the stored refusal.
        eventually("the refusal is in the row", || {
            bed.value::<bool>("SELECT refusal IS NOT NULL FROM outbox_tailer.position").then_some(())
        });
        worker.kill();
        bed.settings.worker.clear();
        bed.write_config();
        worker = bed.start();
        let again = worker.wait_for_refusal("gap");
        assert_eq!(again, said);
        starts_over(&mut bed, &mut worker);
    }
}

#[apply(test)]
fn a_position_raised_by_hand_past_the_end_of_the_wal_halts_the_worker() {
    let mut bed = TestEnv::new();
    bed.exempt(&[Invariant::PositionBehindTopic], "the position is past everything");
    let mut worker = streaming(&mut bed);
    bed.wait_confirmed();
    worker.stop();
    raise_position(&mut bed, "'FFFFFFFF/0'");
    bed.insert(1, 3);
    let worker = bed.start();
    let (_worker, said) = assert_stays_halted(&mut bed, worker, "gap");
    assert!(said.contains("beyond the end of the server's WAL"), "{said}");
}

#[apply(test)]
#[before_release]
fn another_server_behind_the_url_halts_the_worker() {
    let mut bed = TestEnv::on(Arc::new(Postgres::start(&[])), servers::shared_kafka());
    bed.exempt(EVENTS, "the topic holds what another server committed");
    bed.exempt(POSITIONS, "the two servers' positions have nothing to do with each other");
    let worker = streaming(&mut bed);
    bed.wait_confirmed();
    let programs = Postgres::programs();
    let run = |program: &str, port: u16, arguments: &[&str], input: Option<std::fs::File>| {
        let mut command = Command::new(programs.join(program));
        command.args(["-h", "127.0.0.1", "-U", "postgres", "-p", &port.to_string()]).args(arguments);
        if let Some(input) = input {
            command.stdin(input);
        }
        let output = command.output().unwrap();
        assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    };
    let dump = servers::folder("dump").join("dump.sql");
    std::fs::write(&dump, run("pg_dump", bed.postgres.port, &[&bed.database], None)).unwrap();
    let mut other = Postgres::stopped("18", &[]);
    bed.postgres.stop("fast");
    other.port = bed.postgres.port;
    other.start_again();
    other.connect("postgres").batch_execute(&format!("CREATE DATABASE {}", bed.database)).unwrap();
    let original = std::mem::replace(&mut bed.postgres, Arc::new(other));
    bed.client = bed.connect();
    make_slot(&mut bed);
    let load = ["--single-transaction", "-q", "-v", "ON_ERROR_STOP=1", "-d", &bed.database];
    run("psql", bed.postgres.port, &load, Some(std::fs::File::open(&dump).unwrap()));
    bed.create_observer();
    let (mut worker, said) = assert_stays_halted(&mut bed, worker, "identity");
    assert!(said.contains("system identifier"), "{said}");
    // Everything that the topic holds now came from the first server.
    let before = bed.topic.read().len();
    let ended = bed.run(&["init", "--start-over", "--from-now"]);
    assert_eq!(ended.code, Some(0), "{}", ended.stderr);
    streams_on(&mut worker);
    let from: postgres::types::PgLsn = bed.value("SELECT pg_current_wal_insert_lsn()");
    bed.insert(9, 5);
    let mut committed = bed.committed();
    committed.events.retain(|e| e.end_lsn > u64::from(from));
    let messages = bed.topic.wait_for(committed.ids());
    assert_eq!(messages.len(), before + 5);
    let new: Vec<_> = messages.into_iter().filter(|m| m.key() == "9").collect();
    oracle::check(&committed, &new);
    worker.stop();
    drop(original);
}

/// Checks that the worker halts at event `id`, and that all other events arrive after an operator
/// skips it.
fn assert_halts_then_skip(bed: &mut TestEnv, worker: Worker, id: &str, says: &[&str]) {
    let (worker, said) = assert_stays_halted(bed, worker, "poison");
    for text in ["public.outbox_event", id, &format!("skip {id}")].iter().chain(says) {
        assert!(said.contains(text), "{text:?} is not in {said}");
    }
    let committed = bed.committed();
    let place = committed.events.iter().position(|e| e.id == id).unwrap();
    let before = Committed { events: committed.events[..place].to_vec() };
    oracle::check(&before, &bed.topic.read());
    let (confirmed, poisoned) = (bed.positions().0, &committed.events[place]);
    assert!(confirmed >= before.events.last().unwrap().end_lsn, "the earlier events are confirmed");
    assert!(confirmed < poisoned.end_lsn);

    skips(bed, worker, id, &before.events[0].id);
}

/// Checks that `skip` rejects `another` and accepts `id`, and that all other events then arrive.
fn skips(bed: &mut TestEnv, mut worker: Worker, id: &str, another: &str) {
    bed.wait_refusal_recorded();
    let other = bed.run(&["skip", another]);
    assert_eq!(other.code, Some(2), "{}", other.stderr);
    assert!(other.line().contains(id), "{}", other.stderr);
    assert!(worker.logged("whether the worker can resume").is_empty());
    let skipped = bed.run(&["skip", id, "--reason", "a test"]);
    assert_eq!(skipped.code, Some(0), "{}", skipped.stderr);
    bed.skipped_ids.insert(id.to_owned());
    streams_on(&mut worker);
    let mut committed = bed.committed();
    committed.events.retain(|e| e.id != id);
    let messages = bed.topic.wait_for(committed.ids());
    oracle::check(&committed, &messages);
    bed.wait_confirmed();
    let audit = format!(
        "SELECT count(*) FROM outbox_tailer.audit WHERE action = 'skip' AND slot = '{}'
           AND detail->>'event_id' = '{id}' AND detail->>'reason' = 'a test'",
        bed.slot
    );
    assert_eq!(bed.value::<i64>(&audit), 1);
    worker.stop();
}

/// Inserts a row with an incompressible payload of about 200 kB, and returns its id.
pub fn insert_large(bed: &mut TestEnv) -> String {
    bed.value(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         SELECT 2, 100, 'OrderPaid', jsonb_build_object('large', string_agg(md5(random()::text), ''))
         FROM generate_series(1, 6250) RETURNING event_id::text",
    )
}

pub fn small_limit(properties: &str) -> TestEnv {
    let limit = [("max.message.bytes", "100000")];
    let mut bed = TestEnv::with(servers::shared_postgres(), servers::shared_kafka(), OUTBOX, &limit);
    bed.settings.properties = properties.to_owned();
    bed.write_config();
    bed
}

#[apply(test)]
fn an_oversized_payload_halts_the_worker_until_it_is_skipped() {
    let mut bed = small_limit("");
    let worker = streaming(&mut bed);
    bed.insert(1, 5);
    let id = insert_large(&mut bed);
    bed.insert(1, 5);
    bed.insert(2, 5);
    let says = ["key 2", "max.message.bytes is 100000", "message.max.bytes is 1004096", "too large (200"];
    assert_halts_then_skip(&mut bed, worker, &id, &says);
}

/// With compression, only the broker can determine whether the record fits. The position covers the
/// events that it acknowledged earlier, so a restart duplicates nothing.
#[apply(test)]
fn a_payload_that_only_the_broker_rejects_halts_the_worker_until_it_is_skipped() {
    let mut bed = small_limit("\"compression.type\" = \"lz4\"");
    let mut worker = streaming(&mut bed);
    bed.wait_confirmed();
    bed.insert(1, 5);
    eventually("they are in the topic", || (bed.topic.count() >= 15).then_some(()));
    let id = insert_large(&mut bed);
    bed.insert(1, 5);
    bed.insert(2, 5);
    let said = worker.wait_for_refusal("poison");
    for text in ["public.outbox_event", "key 2", "rejected the record (200", &format!("skip {id}")] {
        assert!(said.contains(text), "{text:?} is not in {said}");
    }
    let published = bed.topic.read().len();
    let mut restarted = bed.start();
    restarted.wait_for_refusal("poison");
    restarted.stop();
    let skip = format!("outbox-tailer skip {id}");
    bed.wait_refusal_recorded();
    let found = findings(&bed, &[]);
    assert!(found.iter().any(|found| found["commands"][0] == skip), "{found:#?}");
    assert_topic_is_consistent(&mut bed);
    assert_eq!(bed.topic.read().len(), published, "the restart duplicated events");
    let committed = bed.committed();
    let poisoned = committed.events.iter().find(|e| e.id == id).unwrap();
    assert!(bed.positions().1 < poisoned.end_lsn);
    let after: HashSet<_> =
        committed.events.iter().filter(|e| e.end_lsn >= poisoned.end_lsn).map(|e| &e.id).collect();
    let past = bed.topic.read().iter().filter(|m| after.contains(&m.id())).count();
    assert_eq!(past, 0, "nothing after it is published");
    skips(&mut bed, worker, &id, &committed.events[0].id);
}

/// Raising the limit is the alternative to `skip`, and preserves the order of the key.
#[apply(test)]
fn a_rejected_payload_is_published_in_order_after_the_limit_is_raised() {
    let mut bed = small_limit("\"compression.type\" = \"lz4\"");
    let mut worker = streaming(&mut bed);
    insert_large(&mut bed);
    bed.insert(2, 5);
    bed.insert(1, 5);
    worker.wait_for_refusal("poison");
    worker.stop();
    let before = bed.topic.count();
    bed.topic.set("max.message.bytes", "1000000");
    // The broker may apply the new limit a moment after it was set.
    let mut worker = eventually("the topic accepts the event", || {
        let mut worker = bed.start_streaming();
        let is_refused = eventually("the worker publishes or halts", || match worker.logged("refused: ").len() {
            0 => (bed.topic.count() > before).then_some(false),
            _ => Some(true),
        });
        if is_refused {
            worker.stop();
        }
        (!is_refused).then_some(worker)
    });
    bed.wait_delivered();
    bed.wait_confirmed();
    worker.stop();
}

#[apply(test)]
fn a_null_key_halts_the_worker_until_it_is_skipped() {
    let table = OUTBOX.replace("order_id bigint NOT NULL", "order_id bigint");
    let mut bed = TestEnv::with(servers::shared_postgres(), servers::shared_kafka(), &table, &[]);
    let worker = streaming(&mut bed);
    let id: String = bed.value(
        "INSERT INTO outbox_event (revision, event_type, payload) VALUES (1, 'OrderPaid', '{}') RETURNING event_id::text",
    );
    bed.insert(1, 5);
    assert_halts_then_skip(&mut bed, worker, &id, &["key NULL", "key is NULL"]);
}

/// Two tables share a topic, and one uses the commit time as the timestamp, which the broker finds
/// too old. The broker rejects the whole batch without naming the record.
#[apply(test)]
fn the_invalid_event_in_a_rejected_batch_is_identified() {
    let late = OUTBOX.replace("outbox_event (", "late (").replace("outbox_order_revision_key", "late_key");
    let limit = [("message.timestamp.before.max.ms", "8000")];
    let tables = format!("{OUTBOX}; {late}");
    let mut bed = TestEnv::with(servers::shared_postgres(), servers::shared_kafka(), &tables, &limit);
    let outbox = |table: &str| format!("[[outbox]]\ntable = '{table}'\ntopic = '{}'\n", bed.topic.name);
    bed.settings.outbox = format!("{}{}timestamp = 'commit'\n", outbox("outbox_event"), outbox("late"));
    bed.settings.properties = "\"linger.ms\" = 100".to_owned();
    bed.write_config();
    bed.init();
    let mut worker = bed.start_and_deliver(1);
    // Suspend the worker until the commit is too old. It then sends the three transactions as one
    // batch.
    worker.signal("STOP");
    bed.insert(1, 5);
    let insert =
        "INSERT INTO late (order_id, revision, event_type, payload) VALUES (1, 1, 'OrderPaid', '{}')";
    let id: String = bed.value(&format!("{insert} RETURNING event_id::text"));
    let committed = std::time::Instant::now();
    bed.insert(1, 5);
    eventually("the commit is too old", || (committed.elapsed() > Duration::from_secs(9)).then_some(()));
    worker.signal("CONT");
    let said = worker.wait_for_refusal("poison");
    for text in ["public.late", "key 1", "too old for the topic", &format!("skip {id}")] {
        assert!(said.contains(text), "{text:?} is not in {said}");
    }
    assert_eq!(bed.topic.count(), 6, "only the events before it are published");
    let first = bed.committed().events[0].id.clone();
    skips(&mut bed, worker, &id, &first);
}

/// `skip` depends on the refusal in the position row.
#[apply(test)]
fn a_refusal_that_could_not_be_recorded_is_recorded_later() {
    let table = OUTBOX.replace("order_id bigint NOT NULL", "order_id bigint");
    let mut bed = TestEnv::with(servers::shared_postgres(), servers::shared_kafka(), &table, &[]);
    bed.init();
    let mut worker = bed.start_with(&["--log", "outbox_tailer=debug"]);
    worker.wait_until_streaming();
    bed.insert(1, 1);
    bed.wait_confirmed();
    bed.sql(
        "CREATE FUNCTION not_now() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE EXCEPTION ''not now''; END';
         CREATE TRIGGER not_now BEFORE UPDATE OF refusal ON outbox_tailer.position FOR EACH ROW EXECUTE FUNCTION not_now()",
    );
    let row = "INSERT INTO outbox_event (revision, event_type, payload) VALUES (1, 'OrderPaid', '{}') RETURNING event_id::text";
    let id: String = bed.value(row);
    worker.wait_for_refusal("poison");
    worker.wait_for_log("could not record the refusal");
    let early = bed.run(&["skip", &id]);
    assert_eq!(early.code, Some(2), "{}", early.stderr);
    bed.sql("DROP TRIGGER not_now ON outbox_tailer.position");
    let recorded = "SELECT refusal->'detail'->>'event_id' FROM outbox_tailer.position";
    eventually("the refusal is recorded", || {
        bed.value::<Option<String>>(recorded).filter(|found| *found == id)
    });
    let first = bed.committed().events[0].id.clone();
    skips(&mut bed, worker, &id, &first);
}

/// Checks that a new topic receives new events, and none of the `known` ones.
fn assert_only_new_events_arrive(bed: &mut TestEnv, worker: &mut Worker, known: &HashMap<String, ()>) {
    bed.insert(1, 5);
    bed.insert(3, 5);
    let mut committed = bed.committed();
    committed.events.retain(|e| !known.contains_key(&e.id));
    let messages = bed.topic.wait_for(committed.ids());
    oracle::check(&committed, &messages);
    bed.wait_confirmed();
    worker.stop();
}

fn known(bed: &mut TestEnv) -> HashMap<String, ()> {
    bed.committed().ids().map(|id| (id.clone(), ())).collect()
}

#[apply(test)]
#[before_release]
fn another_kafka_cluster_halts_the_worker_until_it_is_accepted() {
    let mut bed = TestEnv::new();
    bed.exempt(EVENTS, "they are in two topics");
    let mut worker = streaming(&mut bed);
    bed.wait_confirmed();
    let known = known(&mut bed);
    let ended = bed.run(&["init", "--accept-kafka"]);
    assert_eq!(ended.code, Some(2), "a running worker must be stopped first: {}", ended.stderr);
    worker.stop();
    bed.kafka = Arc::new(Kafka::start(&[]));
    bed.brokers = bed.kafka.brokers();
    bed.topic = Topic::create(&bed.kafka.brokers(), &bed.topic.name, 6, &[]);
    bed.write_config();
    let worker = bed.start();
    let (mut worker, said) = assert_stays_halted(&mut bed, worker, "kafka");
    assert!(said.contains("init --accept-kafka"), "{said}");
    worker.stop();
    let ended = bed.run(&["init", "--accept-kafka"]);
    assert_eq!(ended.code, Some(0), "{}", ended.stderr);
    let mut worker = bed.start_streaming();
    assert_only_new_events_arrive(&mut bed, &mut worker, &known);
}

#[apply(test)]
fn a_topic_recreated_with_fewer_partitions_halts_the_worker() {
    let mut bed = TestEnv::new();
    bed.exempt(EVENTS, "the records are deleted with the topic");
    let mut worker = streaming(&mut bed);
    bed.wait_confirmed();
    let known = known(&mut bed);
    worker.stop();
    bed.topic.delete();
    eventually("the topic is gone", || (!bed.topic.exists()).then_some(()));
    bed.topic = Topic::create(&bed.topic.brokers, &bed.topic.name, 3, &[]);
    let worker = bed.start();
    let (mut worker, said) = assert_stays_halted(&mut bed, worker, "kafka");
    assert!(said.contains("3 partitions") && said.contains("recorded 6"), "{said}");
    worker.stop();
    let ended = bed.run(&["init", "--accept-kafka"]);
    assert_eq!(ended.code, Some(0), "{}", ended.stderr);
    let mut worker = bed.start_streaming();
    assert_only_new_events_arrive(&mut bed, &mut worker, &known);
}

#[apply(test)]
fn keys_keep_their_partitions_when_partitions_are_added() {
    let mut bed = TestEnv::new();
    bed.init();
    let mut worker = bed.start_streaming();
    let insert = |bed: &mut TestEnv| (0..50).for_each(|key| bed.insert(key, 2));
    insert(&mut bed);
    bed.topic.grow(12);
    insert(&mut bed);
    bed.wait_delivered();
    worker.stop();
    worker = bed.start_streaming();
    let said = worker.wait_for_log("partitions were added");
    assert_eq!(
        (&said["level"], &said["partitions"], &said["recorded"]),
        (&"WARN".into(), &12.into(), &6.into())
    );
    insert(&mut bed);
    // This also checks that no key has changed partition.
    let (messages, verdict) = bed.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (300, 0));
    assert!(messages.iter().all(|m| m.partition < 6));
    assert!(worker.logged("refused: ").is_empty());
    bed.wait_confirmed();
    worker.stop();
}

#[apply(test)]
fn rows_written_under_another_table_name_halt_the_worker() {
    let replaced = "BEGIN; ALTER TABLE outbox_event RENAME TO archive;
        CREATE TABLE outbox_event (LIKE archive INCLUDING ALL); COMMIT";
    let moved = "CREATE SCHEMA attic; ALTER TABLE outbox_event SET SCHEMA attic";
    for (away, name) in [(replaced, "archive"), (moved, "attic.outbox_event")] {
        let mut bed = TestEnv::new();
        bed.exempt(
            &[EVENTS, POSITIONS].concat(),
            "rows written under the other name are not streamed, and recover creates a slot",
        );
        bed.init();
        let mut worker = bed.start_streaming();
        bed.insert(1, 1);
        bed.topic.wait_for_count(1);
        bed.sql(away);
        // One transaction, so that no check of the catalogs can interrupt it.
        bed.sql(&format!(
            "INSERT INTO {name} (order_id, revision, event_type, payload)
             SELECT 2, n, 'Old', '{{}}' FROM generate_series(1, 50) n"
        ));
        let said = worker.wait_for_refusal("publication");
        assert!(said.contains("recover"), "{said}");
        assert_eq!(bed.topic.count(), 1);
        let recorded = "SELECT refusal IS NOT NULL FROM outbox_tailer.position";
        eventually("the refusal is recorded", || bed.value::<bool>(recorded).then_some(()));
        let publication = bed.publication.clone();
        let back = if name == "archive" {
            format!("ALTER PUBLICATION {publication} SET TABLE outbox_event")
        } else {
            "ALTER TABLE attic.outbox_event SET SCHEMA public".to_owned()
        };
        bed.sql(&back);
        bed.insert(3, 2);
        bed.run_ok(&["recover", "--wait", "100"]);
        worker.wait_for_session(2);
        bed.insert(3, 1);
        let expected = if name == "archive" { 1 + 3 } else { 1 + 50 + 3 };
        assert_eq!(bed.topic.wait_for_count(expected).len(), expected);
        worker.stop();
    }
}

#[apply(test)]
fn deleted_rows_written_under_another_table_name_can_be_accepted_as_a_gap() {
    let mut bed = TestEnv::new();
    bed.exempt(EVENTS, "rows written under the other name are not streamed");
    bed.init();
    let mut worker = bed.start_streaming();
    bed.insert(1, 1);
    bed.topic.wait_for_count(1);
    // One transaction, so that no check of the catalogs sees the other name.
    bed.sql(
        "BEGIN; ALTER TABLE outbox_event RENAME TO attic;
         INSERT INTO attic (order_id, revision, event_type, payload) VALUES (2, 1, 'Old', '{}');
         DELETE FROM attic; ALTER TABLE attic RENAME TO outbox_event; COMMIT",
    );
    bed.insert(3, 2);
    worker.wait_for_refusal("publication");
    let recorded = "SELECT refusal IS NOT NULL FROM outbox_tailer.position";
    eventually("the refusal is recorded", || bed.value::<bool>(recorded).then_some(()));
    let named = bed.run(&["recover", "--wait", "100"]);
    assert!(named.code == Some(2) && named.line().contains("`outbox-tailer accept-gap`"), "{named:?}");
    bed.run_ok(&["accept-gap", "--wait", "100"]);
    worker.wait_for_session(2);
    let keys: Vec<_> = bed.topic.wait_for_count(3).iter().map(|message| message.key()).collect();
    assert_eq!(keys, ["1", "3", "3"]);
    worker.stop();
}
