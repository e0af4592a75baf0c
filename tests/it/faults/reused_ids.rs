//! The database loses published events and issues their ids again. The new events equal the lost ones in key, id and payload.

use std::sync::Arc;

use rdkafka::producer::Producer as _;
use serde_json::Value;

use crate::support::eventually;
use crate::support::failovers::restored;
use crate::support::monitoring::scrape;
use crate::support::oracle::Topic;
use crate::support::reused_ids::{
    Failure, IDENTITY, KEPT, environment, fail_over, publish, stop_when_replayed,
};
use crate::support::servers::{self, Postgres, before_postgres_17};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv, unique};
use crate::support::topics::{TIMEOUT, open_transaction};
use crate::support::worker::{self, CommandOutput};

const NO_WITNESS: &str = "kind = 'none'";
const WARNING: &str = "consumers that deduplicate by id will drop new events";
const LOST: usize = 60;

/// Inserts `events` again, with the ids that follow the last stored one. Returns the first of them.
fn reissue(env: &mut TestEnv, events: usize) -> i64 {
    // A sequence skips up to 32 values after a crash; without that, the new events equal the lost ones.
    let last: i64 = env.value(
        "SELECT setval(pg_get_serial_sequence('outbox_event', 'event_id'), max(event_id)) FROM outbox_event",
    );
    env.insert(1, events.try_into().unwrap());
    last + 1
}

fn recover(env: &TestEnv, arguments: &[&str]) -> (CommandOutput, Value) {
    let output = env.run_ok(&[&["recover", "--json", "--wait", "100"], arguments].concat());
    let report = serde_json::from_str(output.stdout.lines().last().unwrap()).unwrap();
    (output, report)
}

/// Kills `recover` once the topic has that many `records`.
fn kill_recover_at(env: &TestEnv, arguments: &[&str], records: usize) {
    // The new slot waits for this transaction, after the events are published.
    let mut open = env.connect();
    open.batch_execute("BEGIN; SELECT pg_current_xact_id()")
        .unwrap();
    let arguments = [&["recover", "--wait", "100"], arguments].concat();
    let mut killed = worker::spawn(&env.config, &arguments);
    env.topic.wait_for_count(records);
    killed.kill().unwrap();
    killed.wait().unwrap();
    open.batch_execute("ROLLBACK").unwrap();
}

/// Checks that `warning` lists the ids from `first` on, and that its statement moves the sequence past all lost ids.
fn check_warning(env: &mut TestEnv, warning: &str, first: i64, reused: usize) {
    let after = |events: usize| first + i64::try_from(events).unwrap();
    let ids = format!("eused ids: {first} to {}.", after(reused) - 1);
    assert!(
        warning.contains(WARNING) && warning.contains(&ids),
        "{warning}"
    );
    let setval = &warning[warning.find("SELECT setval(").unwrap()..];
    env.sql(setval.split(';').next().unwrap());
    assert_eq!(
        env.value::<i64>("SELECT nextval(pg_get_serial_sequence('outbox_event', 'event_id'))"),
        after(LOST)
    );
}

/// Checks that `recover` publishes exactly the new events after `failure`.
fn check_recovery(failure: Failure, witness: &str, delivery: &str, arguments: &[&str]) {
    let mut env = environment(IDENTITY, witness, delivery);
    let before = fail_over(&mut env, failure, LOST);
    let first = reissue(&mut env, 20);
    // The worker's refusal rewrites the position row.
    let mut worker = env.start();
    worker.wait_for_halt();
    env.wait_refusal_recorded();
    let (ended, report) = recover(&env, arguments);
    assert_eq!(report["published"], 20, "{ended:#?}");
    assert_eq!(report["unproven"], 20, "{ended:#?}");
    assert_eq!(env.topic.wait_for_count(before + 20).len(), before + 20);
    let logged = worker.wait_for_log(WARNING);
    assert!(
        logged["message"]
            .as_str()
            .unwrap()
            .contains(&format!("eused ids: {first} to ")),
        "{logged}"
    );
    assert!(
        ended.stderr.contains("Possibly reused ids: "),
        "equal contents are no evidence: {ended:#?}"
    );
    check_warning(&mut env, &ended.stderr, first, 20);
    worker.wait_until_streaming();
    worker.stop();
}

#[apply(test)]
fn recover_publishes_reused_ids_after_a_lagging_standby_is_promoted() {
    check_recovery(Failure::Promotion, "", "at_least_once", &[]);
}

#[apply(test)]
#[before_release]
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

#[apply(test)]
#[before_release]
fn the_sequence_can_be_advanced_between_a_dry_run_and_the_recovery() {
    let mut env = environment(IDENTITY, "", "at_least_once");
    let before = fail_over(&mut env, Failure::Restore, LOST);
    let first = reissue(&mut env, 20);
    let (dry_run, _) = recover(&env, &["--accept-identity", "--dry-run"]);
    check_warning(&mut env, &dry_run.stderr, first, 20);
    let (ended, _) = recover(&env, &["--accept-identity"]);
    let ids = format!("Possibly reused ids: {first} to {}.", first + 19);
    assert!(ended.stderr.contains(&ids), "{ended:#?}");
    assert_eq!(env.topic.wait_for_count(before + 20).len(), before + 20);
}

#[apply(test)]
#[before_release]
fn recover_lists_reused_ids_that_are_members_of_a_json_column() {
    let mut env = environment(IDENTITY, "", "at_least_once");
    env.sql(
        "ALTER TABLE outbox_event ADD meta jsonb;
         CREATE FUNCTION set_meta() RETURNS trigger LANGUAGE plpgsql AS
           $$ BEGIN NEW.meta := jsonb_build_object('id', NEW.event_id); RETURN NEW; END $$;
         CREATE TRIGGER set_meta BEFORE INSERT ON outbox_event FOR EACH ROW EXECUTE FUNCTION set_meta()",
    );
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{}'\nid = 'number'
         members.number = {{ column = 'meta', path = 'id', type = 'bigint' }}",
        env.topic.name
    )));
    fail_over(&mut env, Failure::Promotion, LOST);
    let first = reissue(&mut env, 20);
    let (ended, _) = recover(&env, &[]);
    let ids = format!("Possibly reused ids: {first} to {}.", first + 19);
    assert!(ended.stderr.contains(&ids), "{ended:#?}");
}

/// The slot is lost later, when neither the position row nor the witness shows the promotion any more.
#[apply(test)]
#[before_release]
#[unless(before_postgres_17)]
fn a_worker_that_keeps_its_slot_warns_and_a_later_recover_still_distrusts_the_lost_records() {
    let mut env = environment(IDENTITY, "", "at_least_once");
    let before = fail_over(&mut env, Failure::PromotionWithSlot, LOST);
    let first = reissue(&mut env, 20);
    env.configure(set().observe(format!("listen = '127.0.0.1:{}'", servers::free_port())));
    let mut worker = env.start_streaming();
    let logged = worker.wait_for_log(WARNING);
    assert_eq!(scrape(&mut worker)["lost_commit_incidents_total"], 1.0);
    eventually("status shows the loss, and succeeds", || {
        let output = env.run(&["status"]);
        (output.code == Some(0) && output.stdout.contains("lost commits that are in Kafka"))
            .then_some(())
    });
    publish(&mut env, 1);
    worker.stop();
    assert_eq!(env.topic.count(), i64::try_from(before + 21).unwrap());
    env.insert(1, 5);
    env.drop_slot();
    let (ended, report) = recover(&env, &[]);
    assert!(report["unproven"].as_u64().unwrap() >= 5, "{ended:#?}");
    let last = (first + 25).to_string();
    assert_eq!(
        env.topic
            .read()
            .iter()
            .filter(|message| message.id() == last)
            .count(),
        2
    );
    check_warning(&mut env, logged["message"].as_str().unwrap(), first, 20);
}

#[apply(test)]
#[before_release]
fn a_rerun_recognizes_its_own_records_and_a_later_recover_remembers_the_loss() {
    let mut env = environment(IDENTITY, "", "at_least_once");
    let before = fail_over(&mut env, Failure::Restore, LOST);
    reissue(&mut env, 20);
    let inventory = env.inventory();
    let (ended, report) = recover(&env, &["--accept-identity", "--dry-run"]);
    assert_eq!(report["published"], 20, "{ended:#?}");
    assert_eq!(env.inventory(), inventory);

    kill_recover_at(&env, &["--accept-identity"], before + 20);
    let (ended, report) = recover(&env, &["--accept-identity"]);
    assert_eq!(report["published"], 0, "{ended:#?}");

    env.insert(1, 7);
    env.drop_slot();
    let (ended, report) = recover(&env, &[]);
    assert_eq!(report["published"], 7, "{ended:#?}");
    assert_eq!(env.topic.read().len(), before + 27);
}

/// No worker has written a witness record since the lost events were published.
#[apply(test)]
#[before_release]
fn with_exactly_once_a_failover_that_loses_recovered_events_hides_no_new_event() {
    let mut env = environment(IDENTITY, "", "exactly_once");
    let mut worker = env.start_streaming();
    publish(&mut env, KEPT);
    worker.stop();
    let standby = Postgres::stopped_standby_of(&env.postgres, &[]);
    env.drop_slot();
    env.insert(1, 30);
    recover(&env, &[]);

    promote(&mut env, standby, "immediate");
    reissue(&mut env, 20);
    let (ended, report) = recover(&env, &[]);
    assert_eq!(report["published"], 20, "{ended:#?}");
    assert!(ended.stderr.contains(WARNING), "{ended:#?}");
}

#[apply(test)]
#[before_release]
fn a_witness_record_behind_an_open_transaction_hides_no_new_event_later() {
    let name = format!("witness_{}", unique());
    let mut env = environment(IDENTITY, &format!("topic = '{name}'"), "exactly_once");
    let mut worker = env.start_streaming();
    let witness = Topic::at(&env.topic.brokers, &name, 1);
    let other = open_transaction(&witness, &name, "other");
    publish(&mut env, KEPT);
    publish(&mut env, 1);
    worker.stop();
    let standby = Postgres::stopped_standby_of(&env.postgres, &[]);
    env.drop_slot();
    env.insert(1, 30);
    recover(&env, &["--dry-run"]);
    let blocked = ["at_least_once", "exactly_once"].map(|delivery| {
        env.configure(set().kafka(format!("delivery = '{delivery}'")));
        env.run(&["recover", "--wait", "5"])
    });
    other.abort_transaction(TIMEOUT).unwrap();
    env.run_ok(&["recover", "--wait", "100"]);

    promote(&mut env, standby, "immediate");
    reissue(&mut env, 20);
    let (ended, report) = recover(&env, &[]);
    assert_eq!(report["published"], 20, "{ended:#?}");
    for ended in blocked {
        assert_eq!(ended.code, Some(4), "{ended:#?}");
        assert!(ended.stderr.contains(&name), "{ended:#?}");
        assert!(!ended.stderr.contains("published again"), "{ended:#?}");
    }
}

#[apply(test)]
#[before_release]
fn with_exactly_once_a_rerun_still_knows_that_the_promotion_has_lost_nothing() {
    let mut env = environment(IDENTITY, "", "exactly_once");
    let before = fail_over(&mut env, Failure::Promotion, 0);
    env.insert(1, 5);
    kill_recover_at(&env, &[], before + 5);
    let (ended, report) = recover(&env, &[]);
    assert_eq!(report["published"], 0, "{ended:#?}");
}

#[apply(test)]
#[before_release]
fn a_restore_that_undoes_a_recovery_is_noticed_once_a_worker_has_streamed() {
    let mut env = environment(IDENTITY, "", "exactly_once");
    let mut worker = env.start_streaming();
    publish(&mut env, KEPT);
    worker.stop();
    let backup = Postgres::stopped_standby_of(&env.postgres, &[]);
    env.drop_slot();
    env.insert(1, 30);
    recover(&env, &[]);
    let mut worker = env.start_streaming();
    // The slot is confirmed only after the witness is written.
    let (recovered, _) = env.positions();
    env.sql("CREATE TABLE other AS SELECT generate_series(1, 10000)");
    eventually("the slot advances", || {
        (env.positions().0 > recovered).then_some(())
    });
    worker.stop();

    env.postgres.stop("immediate");
    std::fs::remove_file(backup.data.join("standby.signal")).unwrap();
    backup.start_again();
    env.move_to(Arc::new(backup));
    let refused = env.run(&["recover"]);
    assert!(
        refused.code != Some(0) && refused.stderr.contains("--accept-identity"),
        "{refused:#?}"
    );
}

#[apply(test)]
#[before_release]
fn a_promotion_before_the_first_worker_repeats_existing_rows_and_says_so() {
    let mut env = environment(IDENTITY, "", "exactly_once");
    env.run_ok(&["drop"]);
    env.insert(1, 5);
    let standby = Postgres::standby_of(&env.postgres, &[]);
    env.run_ok(&["init", "--publish-existing"]);
    env.topic.wait_for_count(5);
    let standby = stop_when_replayed(&mut env, standby);
    promote(&mut env, standby, "immediate");
    env.insert(1, 2);
    let (ended, report) = recover(&env, &[]);
    assert_eq!(report["published"], 7, "{ended:#?}");
    assert_eq!(report["unproven"], 5, "{ended:#?}");
}

#[apply(test)]
#[before_release]
fn a_promotion_that_loses_nothing_causes_neither_duplicates_nor_a_warning() {
    let mut env = environment(IDENTITY, "", "at_least_once");
    let before = fail_over(&mut env, Failure::Promotion, 0);
    env.insert(1, 5);
    let mut worker = env.start();
    worker.wait_for_refusal("gap");
    env.wait_refusal_recorded();
    let (ended, report) = recover(&env, &[]);
    assert_eq!(report["published"], 5, "{ended:#?}");
    assert_eq!(env.topic.read().len(), before + 5);
    worker.wait_until_streaming();
    assert_eq!(scrape(&mut worker)["lost_commit_incidents_total"], 0.0);
    worker.stop();
    assert!(
        !ended.stderr.contains(WARNING) && worker.logged(WARNING).is_empty(),
        "{ended:#?}"
    );
}

/// No sequence is involved: the application derives the id from the key and the revision.
#[apply(test)]
#[before_release]
fn recover_publishes_derived_ids_too() {
    let mut env = environment("text", "", "at_least_once");
    env.sql(
        "CREATE FUNCTION derive_id() RETURNS trigger LANGUAGE plpgsql AS
           $$ BEGIN NEW.event_id := md5(NEW.order_id || '/' || NEW.revision); RETURN NEW; END $$;
         CREATE TRIGGER derive_id BEFORE INSERT ON outbox_event FOR EACH ROW EXECUTE FUNCTION derive_id()",
    );
    fail_over(&mut env, Failure::Promotion, LOST);
    env.insert(1, 20);
    let (ended, report) = recover(&env, &[]);
    assert_eq!(report["published"], 20, "{ended:#?}");
    assert!(!ended.stderr.contains("setval"), "{ended:#?}");
}

#[apply(test)]
#[before_release]
fn a_worker_that_may_not_read_the_outbox_still_prints_the_setval() {
    let mut env = environment("bigserial", "", "at_least_once");
    env.log_in_as_tailer();
    let url = env.settings.url.clone();
    let port = env.postgres.port.to_string();
    fail_over(&mut env, Failure::Promotion, LOST);
    env.configure(set().url(url.replace(&port, &env.postgres.port.to_string())));
    let mut worker = env.start();
    let logged = worker.wait_for_log(WARNING);
    let message = logged["message"].as_str().unwrap();
    assert!(message.contains("permission denied"), "{logged}");
    assert!(message.contains("issued after this search"), "{logged}");
    // `check` would name no privilege, because streaming needs none on the table.
    assert!(!message.contains("check --for"), "{logged}");
    assert!(
        logged["setval"]
            .as_str()
            .unwrap()
            .contains(&format!("greatest({}, ", KEPT + LOST)),
        "{logged}"
    );
    worker.kill();
}

/// After a logical restore, the old transaction ids and LSNs are meaningless.
#[apply(test)]
#[before_release]
fn recover_publishes_reused_ids_but_not_the_restored_rows_after_a_dump_is_restored() {
    let mut env = environment(IDENTITY, "", "at_least_once");
    let mut worker = env.start_streaming();
    publish(&mut env, KEPT);
    let copy = restored(&env, "--create");
    publish(&mut env, LOST);
    worker.stop();
    env.move_to(Arc::new(copy));
    let first = reissue(&mut env, 20);
    env.sql(&format!(
        "UPDATE outbox_event SET payload = '[]' WHERE event_id >= {first}"
    ));
    let (ended, report) = recover(&env, &["--accept-identity"]);
    assert!(
        ended.stderr.contains(" Reused ids: ") && !ended.stderr.contains("Possibly"),
        "{ended:#?}"
    );
    assert_eq!(report["published"], 20, "{ended:#?}");
    check_warning(&mut env, &ended.stderr, first, 20);
}

#[apply(test)]
#[before_release]
fn without_a_witness_the_worker_warns_on_a_snapshot_that_has_its_slot() {
    let mut env = environment(IDENTITY, NO_WITNESS, "at_least_once");
    let deliver = |env: &mut TestEnv, events| {
        let mut worker = env.start_streaming();
        publish(env, events);
        worker.stop();
        assert!(worker.logged(WARNING).is_empty(), "{:#?}", worker.log());
        env.postgres.stop("fast");
    };
    deliver(&mut env, KEPT);
    let copy = Postgres::copy_of(&env.postgres);
    env.postgres.start_again();
    env.client = env.connect();
    deliver(&mut env, LOST);
    copy.start_again();
    env.move_to(Arc::new(copy));
    let first = reissue(&mut env, 20);
    let mut worker = env.start_streaming();
    let logged = worker.wait_for_log(WARNING);
    check_warning(&mut env, logged["message"].as_str().unwrap(), first, 20);
    worker.stop();
}

/// Neither the rows nor the position row of the promoted server name the topic of the lost events.
#[apply(test)]
#[before_release]
fn a_topic_that_only_the_lost_history_used_is_searched() {
    let mut env = environment(IDENTITY, "", "at_least_once");
    let prefix = env.topic.name.clone();
    Topic::create_all(
        &env.brokers,
        &[format!("{prefix}.OrderPaid"), format!("{prefix}.Lost")],
        1,
        &[],
    );
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{prefix}.{{event_type}}'\n"
    )));
    let mut worker = env.start_streaming();
    publish(&mut env, KEPT);
    let standby = Postgres::stopped_standby_of(&env.postgres, &[]);
    env.sql(&format!(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload) SELECT 2, n, 'Lost', '0' FROM generate_series(1, {LOST}) n"
    ));
    Topic::at(&env.brokers, &format!("{prefix}.Lost"), 1).wait_for_count(LOST);
    worker.stop();
    promote(&mut env, standby, "immediate");
    let first = reissue(&mut env, 20);
    let mut worker = env.start();
    let logged = worker.wait_for_log("finished checking whether event ids are reused");
    let warnings = worker.logged(&format!(" Reused ids: {first} to {}.", first + 19));
    assert_eq!(warnings.len(), 1, "{logged}: {:#?}", worker.log());
    worker.kill();
    let (ended, _) = recover(&env, &["--dry-run"]);
    check_warning(&mut env, &ended.stderr, first, 20);
    let (ended, _) = recover(&env, &["--dry-run"]);
    assert!(
        ended.stderr.contains("has caught up") && !ended.stderr.contains("setval"),
        "{ended:#?}"
    );
}

/// Stops the primary in this mode, and continues with the standby, which is started if it is stopped.
fn promote(env: &mut TestEnv, standby: Postgres, mode: &str) {
    env.postgres.stop(mode);
    if !standby.data.join("postmaster.pid").exists() {
        standby.start_again();
    }
    standby
        .connect("postgres")
        .batch_execute("SELECT pg_promote()")
        .unwrap();
    env.move_to(Arc::new(standby));
}

/// The events published between the switchovers must not be mistaken for those of a lost history.
#[apply(test)]
#[before_release]
fn a_switchover_and_a_switchover_back_cause_no_warning() {
    let mut env = environment(IDENTITY, "", "at_least_once");
    let settings = [
        "hot_standby_feedback=on",
        "primary_slot_name=standby",
        "sync_replication_slots=on",
    ];
    let mut worker = env.start_streaming();
    for _ in 0..2 {
        env.sql("SELECT pg_create_physical_replication_slot('standby', true)");
        // The other server rejoins from a base backup.
        let standby = Postgres::standby_of(&env.postgres, &settings);
        env.wait_slot_synced(&standby);
        publish(&mut env, KEPT);
        worker.stop();
        promote(&mut env, standby, "fast");
        worker = env.start_streaming();
        worker.wait_for_log("finished checking whether event ids are reused");
        assert!(worker.logged(WARNING).is_empty(), "{:#?}", worker.log());
    }
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_promotion_from_before_the_stream_began_is_no_doubt_of_its_recovery() {
    let server = Postgres::start(&[]);
    server.stop("fast");
    std::fs::write(server.data.join("standby.signal"), "").unwrap();
    server.start_again();
    let mut client = server.connect("postgres");
    client.batch_execute("SELECT pg_promote()").unwrap();
    let server = Arc::new(server);
    let table = format!(
        "CREATE TABLE outbox_event (event_id {IDENTITY} PRIMARY KEY, order_id bigint NOT NULL, revision bigint NOT NULL,
           event_type text NOT NULL, payload jsonb NOT NULL)"
    );
    for is_adopted in [true, false] {
        let mut env = TestEnv::with(server.clone(), servers::shared_kafka(), &table, &[]);
        env.exempt(EVENTS, "the topic's count is checked");
        env.exempt(POSITIONS, "the slot is replaced");
        let (slot, publication) = (env.slot.clone(), env.publication.clone());
        if is_adopted {
            env.sql(&format!(
                "CREATE PUBLICATION {publication} FOR TABLE outbox_event"
            ));
            env.sql(&format!(
                "SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')"
            ));
            env.run_ok(&["init", "--adopt-slot", &slot]);
        } else {
            // The second run completes an `init` that was interrupted before its last record.
            env.run_ok(&["init", "--wait", "100"]);
            env.sql("DELETE FROM outbox_tailer.audit WHERE action = 'init-done'");
            env.run_ok(&["init"]);
        }
        let mut worker = env.start_streaming();
        publish(&mut env, KEPT);
        worker.stop();
        env.insert(1, 3);
        env.drop_slot();
        let (output, _) = recover(&env, &[]);
        assert!(!output.stderr.contains("reused ids"), "{output:#?}");
        assert_eq!(env.topic.count(), 13);
        let forks = "SELECT count(*) FROM outbox_tailer.audit WHERE action = 'fork' AND detail->'forks' <> '[]'";
        assert_eq!(env.value::<i64>(forks), 0, "adopted: {is_adopted}");
    }
}
