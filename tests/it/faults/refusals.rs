//! If events might be lost, the worker reports that and halts until an operator's command resolves
//! it.

use std::collections::{HashMap, HashSet};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use crate::support::eventually;
use crate::support::findings::findings;
use crate::support::kafka_proxy::{Action, KafkaProxy, METADATA};
use crate::support::monitoring::{scrape, wait_for_metric};
use crate::support::oracle::{self, Committed, Topic};
use crate::support::progress::streams_on;
use crate::support::servers::{self, Kafka, Postgres, is_at_least, no_row_filters};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Invariant, Load, OUTBOX, POSITIONS, TestEnv};
use crate::support::timeouts::run_parallel;
use crate::support::unpublishable::{insert_large, small_limit};
use crate::support::worker::Worker;

/// Starts a worker and waits until it has published ten events of two keys.
fn streaming(env: &mut TestEnv) -> Worker {
    env.use_separate_publication();
    env.init();
    let worker = env.start_streaming();
    env.insert(1, 5);
    env.insert(2, 5);
    env.wait_delivered();
    worker
}

fn slot_row(env: &mut TestEnv) -> String {
    let sql = format!(
        "SELECT concat((SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = '{0}'), ' ',
           (SELECT confirmed_lsn FROM outbox_tailer.position WHERE slot = '{0}'))",
        env.slot
    );
    env.value(&sql)
}

/// Waits until the worker halts, and checks that it then publishes and confirms nothing, and that a
/// new process halts too. Returns the running worker and its message.
fn assert_stays_halted(env: &mut TestEnv, mut worker: Worker, reason: &str) -> (Worker, String) {
    let message = worker.wait_for_refusal(reason);
    let line = worker.halts().remove(0);
    assert_eq!(line["ready"], false, "{line}");
    let (ready, says) = worker.get("/readyz");
    assert!(
        ready == 503
            && says.starts_with("refused: ")
            && says.contains(message.trim_start_matches("the worker halts: ")),
        "{says}: {message}"
    );
    assert_eq!(worker.get("/healthz").0, 200, "a restart would not help");
    assert_eq!(
        scrape(&mut worker)[&format!("refusal{{refusal=\"{reason}\"}}")],
        1.0
    );
    // The worker's last status update might still be in transit.
    let sql = format!(
        "SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{}' AND active",
        env.slot
    );
    eventually("the slot is released", || {
        (env.value::<i64>(&sql) == 0).then_some(())
    });
    let before = (env.topic.count(), slot_row(env));
    // This row must not be published. The insert fails if the table was dropped.
    let insert = "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1, 77000, 'OrderPaid', '{}')";
    let _ = env.client.batch_execute(insert);

    let mut leaving = Worker::start(&env.config, &["--exit-on-refusal"]);
    assert_eq!(leaving.wait().code(), Some(3), "{:#?}", leaving.log());
    let mut restarted = env.start();
    restarted.wait_for_refusal(reason);
    restarted.stop();
    if reason == "poison" {
        env.wait_refusal_recorded(); // the running worker rewrites the refusal that the other one cleared
    }
    assert_eq!(worker.get("/readyz").0, 503);
    assert!(
        worker.logged("whether the worker can resume").is_empty(),
        "nothing but an operator's command clears it"
    );
    assert_eq!((env.topic.count(), slot_row(env)), before);
    (worker, message)
}

/// Asserts that the topic has only committed events, in order, including all events before the
/// position.
fn assert_topic_is_consistent(env: &mut TestEnv) {
    let committed = env.committed();
    let persisted: Option<postgres::types::PgLsn> = env
        .client
        .query_opt(
            "SELECT confirmed_lsn FROM outbox_tailer.position WHERE slot = $1",
            &[&env.slot],
        )
        .unwrap()
        .map(|row| row.get(0));
    let messages = env.topic.read();
    let there: HashSet<String> = messages.iter().map(|m| m.id()).collect();
    for event in &committed.events {
        let persisted = persisted.is_some_and(|p| event.end_lsn <= p.into());
        assert!(
            !persisted || there.contains(&event.id),
            "event {} is persisted and not published",
            event.id
        );
    }
    // Apart from the missing events, the topic is in order and has no unknown records.
    let events = committed
        .events
        .into_iter()
        .filter(|e| there.contains(&e.id))
        .collect();
    oracle::check(&Committed { events }, &messages);
}

/// Runs `init --start-over --from-now`, and checks that the running worker then publishes new
/// events.
fn starts_over(env: &mut TestEnv, worker: &mut Worker) {
    assert_topic_is_consistent(env);
    let before: HashSet<String> = env.topic.read().iter().map(|m| m.id()).collect();
    env.run_ok(&["init", "--start-over", "--from-now", "--wait", "100"]);
    streams_on(worker);
    assert_new_events_arrive(env, worker, &before);
}

fn assert_new_events_arrive(env: &mut TestEnv, worker: &mut Worker, before: &HashSet<String>) {
    let from: postgres::types::PgLsn = env.value("SELECT pg_current_wal_insert_lsn()");
    env.insert(1, 5);
    env.insert(3, 5);
    let all = env.committed().events;
    let (events, given_up): (Vec<_>, Vec<_>) = all
        .into_iter()
        .partition(|e| before.contains(&e.id) || e.end_lsn > u64::from(from));
    env.skipped_ids = given_up.into_iter().map(|e| e.id).collect();
    assert_eq!(events.len(), before.len() + 10);
    let committed = Committed { events };
    let messages = env.topic.wait_for(committed.ids());
    oracle::check(&committed, &messages);
    env.wait_confirmed();
    worker.stop();
}

/// Terminates the walsender and drops the slot.
fn drop_slot(env: &mut TestEnv) {
    let drop = format!(
        "SELECT pg_terminate_backend(active_pid, 5000) FROM pg_replication_slots WHERE slot_name = '{0}';
         SELECT pg_drop_replication_slot('{0}')",
        env.slot
    );
    eventually("the slot is dropped", || {
        env.client.batch_execute(&drop).ok()
    });
}

fn make_slot(env: &mut TestEnv) {
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "a newly created slot is ahead of the position",
    );
    let make = format!(
        "SELECT pg_create_logical_replication_slot('{}', 'pgoutput')",
        env.slot
    );
    env.sql(&make);
}

#[apply(test)]
fn a_dropped_slot_halts_the_worker() {
    let mut env = TestEnv::new();
    let worker = streaming(&mut env);
    env.wait_confirmed();
    drop_slot(&mut env);
    env.insert(1, 3);
    let (worker, said) = assert_stays_halted(&mut env, worker, "gap");
    assert!(
        said.contains("does not exist") && said.contains("run `outbox-tailer recover`"),
        "{said}"
    );
    // Recreating the slot resolves nothing, for the running worker or for a new one.
    make_slot(&mut env);
    let (mut worker, said) = assert_stays_halted(&mut env, worker, "gap");
    assert!(said.contains("does not exist"), "{said}");
    starts_over(&mut env, &mut worker);
}

#[apply(test)]
#[before_release]
fn a_recreated_slot_halts_the_worker() {
    let mut env = TestEnv::new();
    let mut worker = streaming(&mut env);
    env.wait_confirmed();
    worker.stop();
    drop_slot(&mut env);
    env.insert(1, 3); // never streamed
    make_slot(&mut env);
    let worker = env.start();
    let (mut worker, said) = assert_stays_halted(&mut env, worker, "gap");
    assert!(said.contains("recreated"), "{said}");
    starts_over(&mut env, &mut worker);
}

#[apply(test)]
fn a_slot_advanced_by_hand_halts_the_worker() {
    let mut env = TestEnv::new();
    let mut worker = streaming(&mut env);
    env.wait_confirmed();
    worker.stop();
    env.wait_slot_released();
    let position: postgres::types::PgLsn =
        env.value("SELECT confirmed_lsn FROM outbox_tailer.position");
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the slot is advanced by hand",
    );
    env.insert(1, 10);
    let advance = format!(
        "SELECT end_lsn FROM pg_replication_slot_advance('{}', pg_current_wal_lsn())",
        env.slot
    );
    let advanced: postgres::types::PgLsn = env.value(&advance);
    let worker = env.start();
    let (mut worker, said) = assert_stays_halted(&mut env, worker, "gap");
    assert!(
        said.contains(&format!("({position}, {advanced}]")),
        "{said}"
    );
    starts_over(&mut env, &mut worker);
}

/// The worker contacts Kafka between its first read of the slot and the start of the stream.
#[apply(test)]
#[before_release]
fn a_slot_advanced_while_the_worker_starts_halts_it() {
    let mut env = TestEnv::on(servers::shared_postgres(), Arc::new(Kafka::start(&[])));
    let mut worker = streaming(&mut env);
    env.wait_confirmed();
    worker.stop();
    env.insert(1, 1);
    let broker = env.kafka.pid();
    let signal = |name: &str| {
        let sent = std::process::Command::new("kill")
            .args(["-s", name, &broker.to_string()])
            .status();
        assert!(sent.unwrap().success());
    };
    signal("STOP");
    let mut worker = env.start();
    let sessions = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()
                    AND application_name = 'outbox-tailer'";
    eventually("the worker has connected", || {
        (env.value::<i64>(sessions) == 2).then_some(())
    });
    let looked = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()
                  AND application_name = 'outbox-tailer' AND query LIKE '%commit_lsn%'";
    eventually("the worker asks Kafka", || {
        (env.value::<i64>(looked) == 1).then_some(())
    });
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the slot is advanced by hand",
    );
    env.sql(&format!(
        "SELECT pg_replication_slot_advance('{}', pg_current_wal_lsn())",
        env.slot
    ));
    signal("CONT");
    worker.wait_for_refusal("gap");
}

/// Decoding sees a commit before queries do, and the position must not pass it.
#[apply(test)]
#[before_release]
fn a_change_that_waits_for_synchronous_replication_holds_back_the_position() {
    let mut env = TestEnv::on(Arc::new(Postgres::start(&[])), servers::shared_kafka());
    env.configure(set().worker("idle_interval_ms = 50"));
    let mut worker = streaming(&mut env);
    env.wait_confirmed();
    env.sql("ALTER SYSTEM SET synchronous_standby_names = 'nobody'");
    env.sql("SELECT pg_reload_conf()");
    eventually("the setting is in force", || {
        (env.connect()
            .query_one("SHOW synchronous_standby_names", &[])
            .unwrap()
            .get::<_, String>(0)
            == "nobody")
            .then_some(())
    });
    env.sql("CHECKPOINT"); // no commit waits before the checkpointer has seen the setting
    let before: postgres::types::PgLsn = env.value("SELECT pg_current_wal_insert_lsn()");
    let mut changing = env.connect();
    let publication = env.publication.clone();
    let change = std::thread::spawn(move || {
        changing
            .batch_execute(&format!(
                "ALTER PUBLICATION {publication} SET (publish = 'update')"
            ))
            .unwrap();
    });
    let waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    eventually("the change waits", || {
        (env.value::<i64>(waits) == 1).then_some(())
    });
    let after: postgres::types::PgLsn = env.value("SELECT pg_current_wal_insert_lsn()");
    env.sql("SET synchronous_commit = local");
    env.sql("CREATE TABLE noise AS SELECT repeat('x', 900) FROM generate_series(1, 2000)");
    worker.wait_for_log("changes publication");
    let persisted = env.positions().1;
    assert!(
        persisted <= u64::from(after),
        "{persisted:X} has passed the change between {before} and {after}"
    );
    env.sql("ALTER SYSTEM RESET synchronous_standby_names");
    env.sql("SELECT pg_reload_conf()");
    change.join().unwrap();
    worker.wait_for_refusal("publication");
}

/// A batch above the new limit fails as a whole, although each of its events fits.
#[apply(test)]
fn lowering_the_size_limit_while_streaming_makes_no_event_unpublishable() {
    let mut env = TestEnv::new();
    env.configure(set().properties("\"linger.ms\" = 100"));
    let mut worker = streaming(&mut env);
    env.wait_confirmed();
    env.topic.set("max.message.bytes", "3000");
    (1..5).for_each(|key| env.insert(key, 300));
    env.wait_delivered();
    env.wait_confirmed();
    assert!(worker.halts().is_empty(), "{:#?}", worker.log());
    worker.stop();
}

#[apply(test)]
fn a_lost_slot_halts_the_worker() {
    let mut env = TestEnv::with_small_wal_limit();
    let mut worker = streaming(&mut env);
    env.wait_confirmed();
    worker.stop();
    env.insert(1, 10);
    let delivered = env.topic.read();
    env.lose_slot();
    let worker = env.start();
    let (mut worker, said) = assert_stays_halted(&mut env, worker, "gap");
    let lost = if is_at_least(17) {
        "is lost (wal_removed)"
    } else {
        "is lost (it exceeded max_slot_wal_keep_size"
    };
    assert!(said.contains(lost), "{said}");
    crate::support::pruning::refused(&env, lost);
    let all = wait_for_metric(
        &mut worker,
        "slot_wal_status{wal_status=\"lost\"}",
        |lost| lost == 1.0,
    );
    assert!(
        all["slot_retained_bytes"].is_nan() && all["slot_headroom_bytes"] == 0.0,
        "{all:#?}"
    );
    // The test's own slot must be recreated together with the worker's.
    env.sql(
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE NOT active",
    );
    let output = env.run(&["init", "--start-over", "--from-now"]);
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    env.create_observer();
    streams_on(&mut worker);
    env.insert(3, 5);
    let committed = env.committed();
    let messages = env.topic.wait_for(committed.ids());
    assert_eq!(messages.len(), delivered.len() + 5);
    let ids: HashSet<_> = delivered.iter().map(|m| m.id()).collect();
    let new: Vec<_> = messages
        .into_iter()
        .filter(|m| !ids.contains(&m.id()))
        .collect();
    oracle::check(&committed, &new);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_slot_that_was_idle_for_too_long_halts_the_worker() {
    let mut env = TestEnv::on(
        Arc::new(Postgres::start(&["idle_replication_slot_timeout=1s"])),
        servers::shared_kafka(),
    );
    env.exempt(EVENTS, "the test's own slot is lost as well");
    let mut worker = streaming(&mut env);
    env.wait_confirmed();
    worker.stop();
    let status = format!(
        "SELECT wal_status FROM pg_replication_slots WHERE slot_name = '{}'",
        env.slot
    );
    eventually("the slot is lost", || {
        env.sql("CHECKPOINT");
        (env.value::<String>(&status) == "lost").then_some(())
    });
    let message = env.start().wait_for_refusal("gap");
    assert!(message.contains("is lost (idle_timeout)"), "{message}");
}

#[apply(test)]
#[before_release]
fn status_warns_before_an_idle_slot_is_invalidated() {
    let server = Postgres::start(&["idle_replication_slot_timeout=10s", "checkpoint_timeout=1d"]);
    let mut env = TestEnv::on(Arc::new(server), servers::shared_kafka());
    env.exempt(EVENTS, "the test's own slot may be lost as well");
    let mut worker = streaming(&mut env);
    env.wait_confirmed();
    worker.stop();
    eventually("status reports the idle slot", || {
        let output = env.run(&["status"]);
        let first = output.stdout.lines().next().unwrap_or_default();
        let reported =
            first.starts_with("LAGGING") && first.contains("the slot at its next checkpoint");
        (reported && output.code == Some(6)).then_some(())
    });
}

#[apply(test)]
fn a_publication_recreated_under_load_halts_the_worker() {
    let mut env = TestEnv::new();
    let worker = streaming(&mut env);
    let load = Load::start(&env, 2, Duration::from_millis(2));
    let before = env.topic.count();
    eventually("events flow", || {
        (env.topic.count() > before + 100).then_some(())
    });
    let name = env.publication.clone();
    env.sql(&format!("DROP PUBLICATION {name}"));
    let rows: i64 = env.value("SELECT count(*) FROM outbox_event");
    eventually("rows are committed without a publication", || {
        (env.value::<i64>("SELECT count(*) FROM outbox_event") > rows + 20).then_some(())
    });
    env.sql(&format!(
        "CREATE PUBLICATION {name} FOR TABLE outbox_event WITH (publish = 'insert, update')"
    ));
    let mut worker = worker;
    worker.wait_for_refusal("publication");
    load.stop();
    let (mut worker, _) = assert_stays_halted(&mut env, worker, "publication");
    starts_over(&mut env, &mut worker);
}

/// Changes the publication and reverts the change, with rows in between that are never streamed.
fn changed_and_back(mut env: TestEnv, there: &str, back: &str) {
    // Both changes happen between two checks of the publication.
    env.configure(set().worker("position_interval_ms = 600000"));
    let mut worker = streaming(&mut env);
    let name = env.publication.clone();
    env.sql(&there.replace("$P", &name));
    env.insert(1, 5); // never streamed
    env.sql(&back.replace("$P", &name));
    env.insert(1, 5);
    eventually("the events after the changes are published", || {
        (env.topic.count() >= 15).then_some(())
    });
    assert_eq!(
        env.topic.count(),
        15,
        "the events between the changes are not streamed"
    );
    env.terminate("walsender"); // the next session checks the publication
    worker.wait_for_refusal("publication");
    assert_topic_is_consistent(&mut env);
    let (mut worker, said) = assert_stays_halted(&mut env, worker, "publication");
    assert!(said.contains(&name), "{said}");
    env.settings.worker.clear();
    env.write_config();
    worker.stop();
    let mut worker = env.start();
    worker.wait_for_refusal("publication");
    starts_over(&mut env, &mut worker);
}

#[apply(test)]
#[before_release]
fn a_publication_change_reverted_between_two_checks_halts_the_worker() {
    let mut env = TestEnv::new();
    // With updates, the worker would notice this change before it publishes a later event.
    env.configure(set().without_updates());
    changed_and_back(
        env,
        "ALTER PUBLICATION $P SET (publish = 'update')",
        "ALTER PUBLICATION $P SET (publish = 'insert')",
    );
}

#[apply(test)]
fn a_table_removed_and_added_between_two_checks_halts_the_worker() {
    changed_and_back(
        TestEnv::new(),
        "ALTER PUBLICATION $P DROP TABLE outbox_event",
        "ALTER PUBLICATION $P ADD TABLE outbox_event",
    );
}

#[apply(test)]
#[unless(no_row_filters)]
fn a_row_filter_halts_the_worker_and_start_over_does_not_accept_it() {
    let mut env = TestEnv::new();
    let worker = streaming(&mut env);
    env.sql("ALTER TABLE outbox_event REPLICA IDENTITY FULL");
    let name = env.publication.clone();
    env.sql(&format!(
        "ALTER PUBLICATION {name} SET TABLE outbox_event WHERE (order_id < 2)"
    ));
    env.insert(2, 1); // filtered out
    env.insert(1, 1);
    let (mut worker, said) = assert_stays_halted(&mut env, worker, "publication");
    assert!(said.contains("outbox_event"), "{said}");
    let before = slot_row(&mut env);
    let output = env.run(&["init", "--start-over", "--from-now"]);
    assert_eq!(output.code, Some(2), "{}", output.stderr);
    assert!(output.line().contains("row filter"), "{}", output.stderr);
    assert_eq!(slot_row(&mut env), before, "a usage error changes nothing");
    env.sql(&format!("ALTER PUBLICATION {name} SET TABLE outbox_event"));
    starts_over(&mut env, &mut worker);
}

#[apply(test)]
#[before_release]
fn a_table_swapped_with_a_copy_halts_the_worker() {
    let mut env = TestEnv::new();
    let worker = streaming(&mut env);
    env.sql(
        "BEGIN; ALTER TABLE outbox_event RENAME TO old_outbox;
         CREATE TABLE outbox_event (LIKE old_outbox INCLUDING ALL); COMMIT",
    );
    env.insert(1, 5); // not in the publication
    env.sql(
        "INSERT INTO old_outbox (order_id, revision, event_type, payload) VALUES (5, 1, 'OrderPaid', '{}')",
    );
    let (mut worker, said) = assert_stays_halted(&mut env, worker, "publication");
    assert!(said.contains("replaced by another table"), "{said}");
    for publication in [&env.publication.clone(), &env.observer_publication.clone()] {
        env.sql(&format!(
            "ALTER PUBLICATION {publication} SET TABLE outbox_event, old_outbox"
        ));
    }
    starts_over(&mut env, &mut worker);
}

#[apply(test)]
fn a_dropped_table_halts_the_worker() {
    let mut env = TestEnv::new();
    env.configure(set().worker("idle_interval_ms = 100"));
    let worker = streaming(&mut env);
    env.wait_confirmed();
    env.sql("DROP TABLE outbox_event; CREATE TABLE noise AS SELECT repeat('x', 900) FROM generate_series(1, 2000)");
    let mut worker = worker;
    worker.wait_for_refusal("publication");
    // A new table with the same name is still a different table.
    env.sql(OUTBOX);
    let (mut worker, said) = assert_stays_halted(&mut env, worker, "publication");
    assert!(said.contains("no longer exists"), "{said}");
    for publication in [&env.publication.clone(), &env.observer_publication.clone()] {
        env.sql(&format!(
            "ALTER PUBLICATION {publication} ADD TABLE outbox_event"
        ));
    }
    starts_over(&mut env, &mut worker);
}

#[apply(test)]
#[before_release]
fn a_renamed_key_column_halts_the_worker_and_loses_nothing() {
    let mut env = TestEnv::new();
    let mut worker = streaming(&mut env);
    env.sql("ALTER TABLE outbox_event RENAME order_id TO aggregateid");
    let row = "INSERT INTO outbox_event (aggregateid, revision, event_type, payload) VALUES (1, 100, 'OrderPaid', '{}')";
    env.sql(row);
    let message = worker.wait_for_refusal("columns");
    assert!(
        message.contains("outbox_event") && message.contains("order_id"),
        "{message}"
    );
    env.sql("ALTER TABLE outbox_event RENAME aggregateid TO order_id");
    env.insert(1, 1);
    // The WAL has the row with the other column name, so the configuration must list both.
    let (mut worker, _) = assert_stays_halted(&mut env, worker, "columns");
    worker.stop();
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = {:?}\nkey = ['order_id', 'aggregateid']",
        env.topic.name
    )));
    let mut worker = env.start_streaming();
    env.wait_delivered();
    env.wait_confirmed();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_deleted_position_row_halts_the_worker() {
    let mut env = TestEnv::new();
    let worker = streaming(&mut env);
    env.wait_confirmed();
    env.sql("DELETE FROM outbox_tailer.position");
    env.insert(1, 5);
    let (mut worker, said) = assert_stays_halted(&mut env, worker, "gap");
    assert!(
        said.contains("position row") && said.contains("deleted"),
        "{said}"
    );
    starts_over(&mut env, &mut worker);
}

/// Injects the fault by editing the position row directly.
fn raise_position(env: &mut TestEnv, to: &str) {
    env.sql(&format!(
        "UPDATE outbox_tailer.position SET confirmed_lsn = {to}"
    ));
}

#[apply(test)]
#[before_release]
fn a_position_raised_by_hand_past_the_last_write_halts_the_worker() {
    // Both the next update of the position and the next start check detect the change.
    for ends_the_session in [false, true] {
        let mut env = TestEnv::new();
        if ends_the_session {
            env.configure(set().worker("position_interval_ms = 600000"));
        }
        let mut worker = streaming(&mut env);
        if !ends_the_session {
            env.wait_confirmed();
        }
        env.sql("SELECT pg_logical_emit_message(true, 'noise', 'noise')");
        raise_position(&mut env, "pg_current_wal_insert_lsn()");
        let expected = if ends_the_session {
            env.terminate("walsender");
            "beyond the last position that this worker wrote"
        } else {
            env.insert(1, 1);
            "modified externally"
        };
        let message = worker.wait_for_refusal("gap");
        assert!(message.contains(expected), "{message}");
        // A new process cannot detect the change, so it relies on the stored refusal.
        eventually("the refusal is in the row", || {
            env.value::<bool>("SELECT refusal IS NOT NULL FROM outbox_tailer.position")
                .then_some(())
        });
        worker.kill();
        env.settings.worker.clear();
        env.write_config();
        worker = env.start();
        let again = worker.wait_for_refusal("gap");
        assert_eq!(again, message);
        starts_over(&mut env, &mut worker);
    }
}

#[apply(test)]
fn a_position_raised_by_hand_past_the_end_of_the_wal_halts_the_worker() {
    let mut env = TestEnv::new();
    env.exempt(
        &[Invariant::PositionBehindTopic],
        "the position is past everything",
    );
    let mut worker = streaming(&mut env);
    env.wait_confirmed();
    worker.stop();
    raise_position(&mut env, "'FFFFFFFF/0'");
    env.insert(1, 3);
    let worker = env.start();
    let (_worker, said) = assert_stays_halted(&mut env, worker, "gap");
    assert!(
        said.contains("beyond the end of the server's WAL"),
        "{said}"
    );
}

#[apply(test)]
#[before_release]
fn another_server_behind_the_url_halts_the_worker() {
    let mut env = TestEnv::on(Arc::new(Postgres::start(&[])), servers::shared_kafka());
    env.exempt(EVENTS, "the topic holds what another server committed");
    env.exempt(
        POSITIONS,
        "the two servers' positions have nothing to do with each other",
    );
    let worker = streaming(&mut env);
    env.wait_confirmed();
    let programs = Postgres::programs();
    let run = |program: &str, port: u16, arguments: &[&str], input: Option<std::fs::File>| {
        let mut command = Command::new(programs.join(program));
        command
            .args(["-h", "127.0.0.1", "-U", "postgres", "-p", &port.to_string()])
            .args(arguments);
        if let Some(input) = input {
            command.stdin(input);
        }
        let output = command.output().unwrap();
        assert!(
            output.status.success(),
            "{program}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        output.stdout
    };
    let dump = servers::folder("dump").join("dump.sql");
    std::fs::write(
        &dump,
        run("pg_dump", env.postgres.port, &[&env.database], None),
    )
    .unwrap();
    let mut other = Postgres::stopped("18", &[]);
    env.postgres.stop("fast");
    other.port = env.postgres.port;
    other.start_again();
    other
        .connect("postgres")
        .batch_execute(&format!("CREATE DATABASE {}", env.database))
        .unwrap();
    let original = std::mem::replace(&mut env.postgres, Arc::new(other));
    env.client = env.connect();
    make_slot(&mut env);
    let load = [
        "--single-transaction",
        "-q",
        "-v",
        "ON_ERROR_STOP=1",
        "-d",
        &env.database,
    ];
    run(
        "psql",
        env.postgres.port,
        &load,
        Some(std::fs::File::open(&dump).unwrap()),
    );
    env.create_observer();
    let (mut worker, said) = assert_stays_halted(&mut env, worker, "identity");
    assert!(said.contains("system identifier"), "{said}");
    // Everything that the topic holds now came from the first server.
    let before = env.topic.read().len();
    let ended = env.run(&["init", "--start-over", "--from-now"]);
    assert_eq!(ended.code, Some(0), "{}", ended.stderr);
    streams_on(&mut worker);
    let from: postgres::types::PgLsn = env.value("SELECT pg_current_wal_insert_lsn()");
    env.insert(9, 5);
    let mut committed = env.committed();
    committed.events.retain(|e| e.end_lsn > u64::from(from));
    let messages = env.topic.wait_for(committed.ids());
    assert_eq!(messages.len(), before + 5);
    let new: Vec<_> = messages.into_iter().filter(|m| m.key() == "9").collect();
    oracle::check(&committed, &new);
    worker.stop();
    drop(original);
}

/// Checks that the worker halts at event `id`, and that all other events arrive after an operator
/// skips it.
fn assert_halts_then_skip(env: &mut TestEnv, worker: Worker, id: &str, expected: &[&str]) {
    let (worker, said) = assert_stays_halted(env, worker, "poison");
    for text in ["public.outbox_event", id, &format!("skip {id}")]
        .iter()
        .chain(expected)
    {
        assert!(said.contains(text), "{text:?} is not in {said}");
    }
    let committed = env.committed();
    let place = committed.events.iter().position(|e| e.id == id).unwrap();
    let before = Committed {
        events: committed.events[..place].to_vec(),
    };
    oracle::check(&before, &env.topic.read());
    let confirmed = env.positions().0;
    let poisoned = &committed.events[place];
    assert!(
        confirmed >= before.events.last().unwrap().end_lsn,
        "the earlier events are confirmed"
    );
    assert!(confirmed < poisoned.end_lsn);

    skips(env, worker, id, &before.events[0].id);
}

/// Checks that `skip` rejects `another` and accepts `id`, and that all other events then arrive.
fn skips(env: &mut TestEnv, mut worker: Worker, id: &str, another: &str) {
    env.wait_refusal_recorded();
    let other = env.run(&["skip", another]);
    assert_eq!(other.code, Some(2), "{}", other.stderr);
    assert!(other.line().contains(id), "{}", other.stderr);
    assert!(worker.logged("whether the worker can resume").is_empty());
    let skipped = env.run(&["skip", id, "--reason", "a test"]);
    assert_eq!(skipped.code, Some(0), "{}", skipped.stderr);
    env.skipped_ids.insert(id.to_owned());
    streams_on(&mut worker);
    let mut committed = env.committed();
    committed.events.retain(|e| e.id != id);
    let messages = env.topic.wait_for(committed.ids());
    oracle::check(&committed, &messages);
    env.wait_confirmed();
    let audit = format!(
        "SELECT count(*) FROM outbox_tailer.audit WHERE action = 'skip' AND slot = '{}'
           AND detail->>'event_id' = '{id}' AND detail->>'reason' = 'a test'",
        env.slot
    );
    assert_eq!(env.value::<i64>(&audit), 1);
    worker.stop();
}

#[apply(test)]
fn an_oversized_payload_halts_the_worker_until_it_is_skipped() {
    let mut env = small_limit("");
    let worker = streaming(&mut env);
    env.insert(1, 5);
    let id = insert_large(&mut env);
    env.insert(1, 5);
    env.insert(2, 5);
    let expected = [
        "key 2",
        "max.message.bytes is 100000",
        "--add-config max.message.bytes=262144`",
        "too large (200",
    ];
    assert_halts_then_skip(&mut env, worker, &id, &expected);
}

/// With compression, only the broker can determine whether the record fits. The position covers the
/// events that it acknowledged earlier, so a restart duplicates nothing.
#[apply(test)]
#[before_release]
fn a_payload_that_only_the_broker_rejects_halts_the_worker_until_it_is_skipped() {
    let mut env = small_limit("\"compression.type\" = \"lz4\"");
    let mut worker = streaming(&mut env);
    env.wait_confirmed();
    env.insert(1, 5);
    eventually("they are in the topic", || {
        (env.topic.count() >= 15).then_some(())
    });
    let id = insert_large(&mut env);
    env.insert(1, 5);
    env.insert(2, 5);
    let message = worker.wait_for_refusal("poison");
    for text in [
        "public.outbox_event",
        "key 2",
        "rejected the record (200",
        &format!("skip {id}"),
    ] {
        assert!(message.contains(text), "{text:?} is not in {message}");
    }
    let published = env.topic.read().len();
    let mut restarted = env.start();
    restarted.wait_for_refusal("poison");
    restarted.stop();
    let skip = format!("outbox-tailer skip {id}");
    env.wait_refusal_recorded();
    let found = findings(&env, &[]);
    let halt = found.iter().find(|found| found["name"] == "poison");
    let steps = &halt.expect("check reports the halt")["steps"];
    assert!(
        steps[1]["text"].to_string().contains("on_poison"),
        "{steps:#}"
    );
    assert_eq!(steps[2]["command"], skip, "{steps:#}");
    assert_topic_is_consistent(&mut env);
    assert_eq!(
        env.topic.read().len(),
        published,
        "the restart duplicated events"
    );
    let committed = env.committed();
    let poisoned = committed.events.iter().find(|e| e.id == id).unwrap();
    assert!(env.positions().1 < poisoned.end_lsn);
    let after: HashSet<_> = committed
        .events
        .iter()
        .filter(|e| e.end_lsn >= poisoned.end_lsn)
        .map(|e| &e.id)
        .collect();
    let past = env
        .topic
        .read()
        .iter()
        .filter(|m| after.contains(&m.id()))
        .count();
    assert_eq!(past, 0, "nothing after it is published");
    skips(&mut env, worker, &id, &committed.events[0].id);
}

/// Raising the limit is the alternative to `skip`, and preserves the order of the key.
#[apply(test)]
#[before_release]
fn an_oversized_payload_is_published_in_order_once_the_limit_is_raised() {
    run_parallel(["", "\"compression.type\" = \"lz4\""].map(|properties| {
        move || {
            let mut env = small_limit(properties);
            let mut worker = streaming(&mut env);
            insert_large(&mut env);
            env.insert(2, 5);
            env.insert(1, 5);
            let message = worker.wait_for_refusal("poison");
            let raise = format!(
                "--alter --topic {} --add-config max.message.bytes=262144`",
                env.topic.name
            );
            assert!(message.contains(&raise), "{message}");
            assert!(!message.contains("message.max.bytes"), "{message}");
            env.topic.set("max.message.bytes", "262144");
            env.wait_delivered();
            env.wait_confirmed();
            worker.stop();
        }
    }));
}

#[apply(test)]
fn commands_suggest_raising_a_limit_before_giving_up_an_event() {
    let mut env = small_limit("'compression.type' = 'none'");
    env.exempt(crate::support::test_env::POSITIONS, "the slot is replaced");
    env.init();
    insert_large(&mut env);
    let peeked = env.run(&["peek"]).stderr;
    let (before, _) = peeked.split_once(" skip ").expect(&peeked);
    assert!(before.contains("max.message.bytes=262144"), "{peeked}");
    crate::support::recovery::drop_slot(&mut env);
    let refusal = env.run(&["recover", "--wait", "100"]).stderr;
    let raise = format!(
        "--topic {} --add-config max.message.bytes=262144",
        env.topic.name
    );
    let (before, _) = refusal.split_once("--skip").expect(&refusal);
    assert!(before.contains(&raise), "{refusal}");
    env.topic.set("max.message.bytes", "262144");
    eventually("the limit is raised", || {
        (env.run(&["recover", "--wait", "100"]).code == Some(0)).then_some(())
    });
    assert_eq!(env.topic.count(), 1);
}

/// The worker read the limit when it started, and would keep to it for batches and for `on_poison`.
#[apply(test)]
#[before_release]
fn a_streaming_worker_notices_a_raised_limit() {
    let mut env = small_limit("");
    let mut worker = streaming(&mut env);
    env.topic.set("max.message.bytes", "150000");
    worker.wait_for_session(2);
    env.topic.set("max.message.bytes", "1000000");
    insert_large(&mut env);
    env.wait_delivered();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_null_key_halts_the_worker_until_it_is_skipped() {
    let table = OUTBOX.replace("order_id bigint NOT NULL", "order_id bigint");
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        &table,
        &[],
    );
    let worker = streaming(&mut env);
    let id: String = env.value(
        "INSERT INTO outbox_event (revision, event_type, payload) VALUES (1, 'OrderPaid', '{}') RETURNING event_id::text",
    );
    env.insert(1, 5);
    assert_halts_then_skip(&mut env, worker, &id, &["key NULL", "key is NULL"]);
}

/// Two tables share a topic, and one uses the commit time as the timestamp, which the broker finds
/// too old. The broker rejects the whole batch without naming the record.
#[apply(test)]
#[before_release]
fn the_invalid_event_in_a_rejected_batch_is_identified() {
    let late = OUTBOX
        .replace("outbox_event (", "late (")
        .replace("outbox_order_revision_key", "late_key");
    let limit = [("message.timestamp.before.max.ms", "8000")];
    let tables = format!("{OUTBOX}; {late}");
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        &tables,
        &limit,
    );
    let outbox = |table: &str| {
        format!(
            "[[outbox]]\ntable = '{table}'\ntopic = '{}'\n",
            env.topic.name
        )
    };
    env.configure(
        set()
            .outbox(format!(
                "{}{}timestamp = 'commit'\n",
                outbox("outbox_event"),
                outbox("late")
            ))
            .properties("\"linger.ms\" = 100"),
    );
    env.init();
    let mut worker = env.start_and_deliver(1);
    // Suspend the worker until the commit is too old. It then sends the three transactions as one
    // batch.
    worker.signal("STOP");
    env.insert(1, 5);
    let insert = "INSERT INTO late (order_id, revision, event_type, payload) VALUES (1, 1, 'OrderPaid', '{}')";
    let id: String = env.value(&format!("{insert} RETURNING event_id::text"));
    let committed = std::time::Instant::now();
    env.insert(1, 5);
    eventually("the commit is too old", || {
        (committed.elapsed() > Duration::from_secs(9)).then_some(())
    });
    worker.signal("CONT");
    let message = worker.wait_for_refusal("poison");
    for text in [
        "public.late",
        "key 1",
        "too old for the topic",
        &format!("skip {id}"),
    ] {
        assert!(message.contains(text), "{text:?} is not in {message}");
    }
    assert_eq!(
        env.topic.count(),
        6,
        "only the events before it are published"
    );
    let first = env.committed().events[0].id.clone();
    skips(&mut env, worker, &id, &first);
}

/// `skip` depends on the refusal in the position row.
#[apply(test)]
#[before_release]
fn a_refusal_that_could_not_be_recorded_is_recorded_later() {
    let table = OUTBOX.replace("order_id bigint NOT NULL", "order_id bigint");
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        &table,
        &[],
    );
    env.init();
    let mut worker = env.start_with(&["--log", "outbox_tailer=debug"]);
    worker.wait_until_streaming();
    env.insert(1, 1);
    env.wait_confirmed();
    env.sql(
        "CREATE FUNCTION not_now() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE EXCEPTION ''not now''; END';
         CREATE TRIGGER not_now BEFORE UPDATE OF refusal ON outbox_tailer.position FOR EACH ROW EXECUTE FUNCTION not_now()",
    );
    let row = "INSERT INTO outbox_event (revision, event_type, payload) VALUES (1, 'OrderPaid', '{}') RETURNING event_id::text";
    let id: String = env.value(row);
    worker.wait_for_refusal("poison");
    worker.wait_for_log("could not record the halt");
    let early = env.run(&["skip", &id]);
    assert_eq!(early.code, Some(2), "{}", early.stderr);
    env.sql("DROP TRIGGER not_now ON outbox_tailer.position");
    let recorded = "SELECT refusal->'detail'->>'event_id' FROM outbox_tailer.position";
    eventually("the refusal is recorded", || {
        env.value::<Option<String>>(recorded)
            .filter(|found| *found == id)
    });
    let first = env.committed().events[0].id.clone();
    skips(&mut env, worker, &id, &first);
}

/// Checks that a new topic receives new events, and none of the `known` ones.
fn assert_only_new_events_arrive(
    env: &mut TestEnv,
    worker: &mut Worker,
    known: &HashMap<String, ()>,
) {
    env.insert(1, 5);
    env.insert(3, 5);
    let mut committed = env.committed();
    committed.events.retain(|e| !known.contains_key(&e.id));
    let messages = env.topic.wait_for(committed.ids());
    oracle::check(&committed, &messages);
    env.wait_confirmed();
    worker.stop();
}

fn known(env: &mut TestEnv) -> HashMap<String, ()> {
    env.committed().ids().map(|id| (id.clone(), ())).collect()
}

#[apply(test)]
#[before_release]
fn another_kafka_cluster_halts_the_worker_until_it_is_accepted() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "they are in two topics");
    let mut worker = streaming(&mut env);
    env.wait_confirmed();
    let known = known(&mut env);
    let output = env.run(&["init", "--accept-kafka"]);
    assert_eq!(
        output.code,
        Some(2),
        "a running worker must be stopped first: {}",
        output.stderr
    );
    worker.stop();
    env.kafka = Arc::new(Kafka::start(&[]));
    env.brokers = env.kafka.brokers();
    env.topic = Topic::create(&env.kafka.brokers(), &env.topic.name, 6, &[]);
    env.write_config();
    let worker = env.start();
    let (mut worker, said) = assert_stays_halted(&mut env, worker, "kafka");
    assert!(said.contains("init --accept-kafka"), "{said}");
    worker.stop();
    let output = env.run(&["init", "--accept-kafka"]);
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    let mut worker = env.start_streaming();
    assert_only_new_events_arrive(&mut env, &mut worker, &known);
}

#[apply(test)]
#[before_release]
fn another_cluster_id_at_the_same_address_halts_a_running_worker() {
    let mut env = TestEnv::new();
    let proxy = KafkaProxy::start(&env.kafka.brokers());
    env.brokers = proxy.brokers();
    env.write_config();
    let mut worker = streaming(&mut env);
    env.wait_confirmed();
    let recorded: String = env.value("SELECT kafka_cluster FROM outbox_tailer.position");
    proxy.set_rule(move |request| {
        let id = recorded.clone().into_bytes();
        match request.api_key {
            METADATA => Action::Rewrite(Box::new(move |response, _| {
                let mut response = response.to_vec();
                let at = response.windows(id.len()).position(|it| it == id).unwrap();
                response[at..at + id.len()].fill(b'x');
                response
            })),
            _ => Action::Forward,
        }
    });
    let said = worker.wait_for_refusal("kafka");
    assert!(said.contains("belong to Kafka cluster xxx"), "{said}");
    env.insert(1, 5);
    worker.stop();
    assert_eq!(env.topic.count(), 10);

    proxy.set_rule(|_| Action::Forward);
    let mut worker = env.start_streaming();
    env.wait_delivered();
    worker.stop();
}

#[apply(test)]
fn a_topic_recreated_with_fewer_partitions_halts_the_worker() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "the records are deleted with the topic");
    let mut worker = streaming(&mut env);
    env.wait_confirmed();
    let known = known(&mut env);
    worker.stop();
    env.topic.delete();
    eventually("the topic is gone", || (!env.topic.exists()).then_some(()));
    env.topic = Topic::create(&env.topic.brokers, &env.topic.name, 3, &[]);
    let worker = env.start();
    let (mut worker, said) = assert_stays_halted(&mut env, worker, "kafka");
    assert!(
        said.contains("3 partitions") && said.contains("recorded 6"),
        "{said}"
    );
    worker.stop();
    let output = env.run(&["init", "--accept-kafka"]);
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    let mut worker = env.start_streaming();
    assert_only_new_events_arrive(&mut env, &mut worker, &known);
}

#[apply(test)]
fn keys_keep_their_partitions_when_partitions_are_added() {
    let mut env = TestEnv::new();
    env.init();
    let mut worker = env.start_streaming();
    let insert = |env: &mut TestEnv| (0..50).for_each(|key| env.insert(key, 2));
    insert(&mut env);
    env.topic.grow(12);
    insert(&mut env);
    env.wait_delivered();
    worker.stop();
    worker = env.start_streaming();
    let message = worker.wait_for_log("partitions were added");
    assert_eq!(
        (
            &message["level"],
            &message["partitions"],
            &message["recorded"]
        ),
        (&"WARN".into(), &12.into(), &6.into())
    );
    insert(&mut env);
    // This also checks that no key has changed partition.
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (300, 0));
    assert!(messages.iter().all(|m| m.partition < 6));
    assert!(worker.halts().is_empty());
    env.wait_confirmed();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn rows_written_under_another_table_name_halt_the_worker() {
    let replaced = "BEGIN; ALTER TABLE outbox_event RENAME TO archive;
        CREATE TABLE outbox_event (LIKE archive INCLUDING ALL); COMMIT";
    let moved = "CREATE SCHEMA attic; ALTER TABLE outbox_event SET SCHEMA attic";
    for (away, name) in [(replaced, "archive"), (moved, "attic.outbox_event")] {
        let mut env = TestEnv::new();
        env.exempt(
            &[EVENTS, POSITIONS].concat(),
            "rows written under the other name are not streamed, and recover creates a slot",
        );
        env.init();
        let mut worker = env.start_streaming();
        env.insert(1, 1);
        env.topic.wait_for_count(1);
        env.sql(away);
        // One transaction, so that no check of the catalogs can interrupt it.
        env.sql(&format!(
            "INSERT INTO {name} (order_id, revision, event_type, payload)
             SELECT 2, n, 'Old', '{{}}' FROM generate_series(1, 50) n"
        ));
        let message = worker.wait_for_refusal("publication");
        assert!(message.contains("recover"), "{message}");
        assert_eq!(env.topic.count(), 1);
        let recorded = "SELECT refusal IS NOT NULL FROM outbox_tailer.position";
        eventually("the refusal is recorded", || {
            env.value::<bool>(recorded).then_some(())
        });
        let publication = env.publication.clone();
        let back = if name == "archive" {
            format!("ALTER PUBLICATION {publication} SET TABLE outbox_event")
        } else {
            "ALTER TABLE attic.outbox_event SET SCHEMA public".to_owned()
        };
        env.sql(&back);
        env.insert(3, 2);
        if name == "archive" {
            let refused = env.run_retrying_timeouts(&["recover", "--wait", "100"]);
            assert!(
                refused.code == Some(2) && refused.line().contains("50 events are in"),
                "{refused:?}"
            );
            env.sql("INSERT INTO outbox_event SELECT * FROM archive WHERE order_id = 2");
        }
        env.run_ok(&["recover", "--wait", "100"]);
        worker.wait_for_session(2);
        env.insert(3, 1);
        let expected = 1 + 50 + 3;
        assert_eq!(env.topic.wait_for_count(expected).len(), expected);
        worker.stop();
    }
}

#[apply(test)]
fn deleted_rows_written_under_another_table_name_can_be_accepted_as_a_gap() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "rows written under the other name are not streamed");
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 1);
    env.topic.wait_for_count(1);
    // One transaction, so that no check of the catalogs sees the other name.
    env.sql(
        "BEGIN; ALTER TABLE outbox_event RENAME TO attic;
         INSERT INTO attic (order_id, revision, event_type, payload) VALUES (2, 1, 'Old', '{}');
         DELETE FROM attic; ALTER TABLE attic RENAME TO outbox_event; COMMIT",
    );
    env.insert(3, 2);
    worker.wait_for_refusal("publication");
    let recorded = "SELECT refusal IS NOT NULL FROM outbox_tailer.position";
    eventually("the refusal is recorded", || {
        env.value::<bool>(recorded).then_some(())
    });
    let named = env.run(&["recover", "--wait", "100"]);
    assert!(
        named.code == Some(2) && named.line().contains("test_decoding"),
        "{named:?}"
    );
    env.run_ok(&["accept-gap", "--wait", "100"]);
    worker.wait_for_session(2);
    let keys: Vec<_> = env
        .topic
        .wait_for_count(3)
        .iter()
        .map(|message| message.key())
        .collect();
    assert_eq!(keys, ["1", "3", "3"]);
    worker.stop();
}
