//! `handover`: streaming stops on one server and resumes on another without losing events.

use std::io::{BufRead as _, BufReader};
use std::sync::Arc;
use std::time::Duration;

use crate::support::failovers::restored;
use crate::support::outboxes::configure;
use crate::support::progress::sessions_started;
use crate::support::pruning::{partitioned, watermark_passed};
use crate::support::recovery::{PARTITIONED, stored};
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Load, OUTBOX, POSITIONS, TestEnv};
use crate::support::topics::delete_records;
use crate::support::unpublishable::{configure_on_poison, insert_large};
use crate::support::worker::{self, CommandOutput, Worker};
use crate::support::{eventually, oracle};

/// Starts a worker and streams under load. The server will be replaced, so the test cannot keep an
/// observer slot on it.
fn streaming(version: &str, tables: &str) -> (TestEnv, Worker) {
    // An auto-analyze after the seal would add a commit that the slot has not confirmed.
    let server = Postgres::start_version(version, &["autovacuum=off"]);
    let mut env = TestEnv::with(Arc::new(server), servers::shared_kafka(), tables, &[]);
    env.exempt(
        EVENTS,
        "the test compares the topic with the table at the end",
    );
    env.exempt(POSITIONS, "the two servers have unrelated LSNs");
    env.configure(set().worker("idle_interval_ms = 100"));
    env.run_ok(&["init"]);
    let worker = env.start_streaming();
    let load = Load::start(&env, 3, Duration::from_millis(2));
    eventually("events flow", || (env.topic.count() > 500).then_some(()));
    load.stop();
    (env, worker)
}

fn hands_over(env: &TestEnv, arguments: &[&str]) -> CommandOutput {
    env.run_ok(&[&["handover"], arguments].concat())
}

fn seals(env: &TestEnv, worker: &mut Worker) {
    let sealed = hands_over(env, &["--seal"]);
    assert!(
        sealed.stdout.contains("every event is published"),
        "{}",
        sealed.stdout
    );
    assert!(
        worker
            .wait_for_refusal("sealed")
            .contains("handover --accept")
    );
    env.postgres.stop("fast");
}

/// Accepts the handover while the application is already writing to the new server, and checks that
/// the worker resumes by itself.
fn accept_and_resume(env: &mut TestEnv, worker: &mut Worker, expected: &str) {
    let before = env.topic.count();
    let streams = sessions_started(worker) + 1;
    let load = Load::start_writers(env, 3..6, Duration::from_millis(2));
    let rows = "SELECT count(*) FROM outbox_event WHERE order_id >= 300";
    eventually("events are written", || {
        (env.value::<i64>(rows) > 100).then_some(())
    });
    let accepted = hands_over(env, &["--accept"]);
    assert!(accepted.stdout.contains(expected), "{}", accepted.stdout);
    worker.wait_for_session(streams);
    let rows = env.value::<i64>(rows);
    eventually("events flow", || {
        (env.topic.count() > before + rows + 100).then_some(())
    });
    load.stop();
    let mut committed = stored(env);
    committed
        .events
        .retain(|event| !env.skipped_ids.contains(&event.id));
    let messages = env.topic.wait_for(committed.ids());
    let verdict = oracle::check(&committed, &messages);
    assert_eq!(verdict.duplicates, 0);
    // The partitions are still recorded as fully streamed.
    let traced = "SELECT coalesce(bool_and((leaf->>'traced')::bool), true)
                  FROM outbox_tailer.position, jsonb_each(descriptor->'leaves') AS leaves(name, leaf)";
    assert!(env.value::<bool>(traced));
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_logical_replica_is_accepted_once_its_subscription_is_disabled() {
    let (mut env, mut worker) = streaming("18", OUTBOX);
    let new = restored(&env, "--create --schema-only");
    env.sql("CREATE PUBLICATION copy FOR ALL TABLES");
    let mut copy = new.connect(&env.database);
    let port = env.postgres.port;
    let database = &env.database;
    let subscribe = format!(
        "CREATE SUBSCRIPTION copy CONNECTION 'host=127.0.0.1 port={port} user=postgres dbname={database}' PUBLICATION copy"
    );
    copy.batch_execute(&subscribe).unwrap();
    env.insert(900, 5);
    hands_over(&env, &["--seal"]);
    worker.wait_for_refusal("sealed");
    worker.stop();
    let sealed =
        "SELECT FROM outbox_tailer.audit WHERE action = 'seal' AND detail->>'held' IS NOT NULL";
    eventually("the seal is copied", || {
        (copy.query(sealed, &[]).unwrap().len() == 1).then_some(())
    });
    env.move_to(Arc::new(new));
    let early = env.run(&["handover", "--accept"]);
    assert!(
        early.code == Some(2) && early.line().contains("subscription copy is still"),
        "{early:#?}"
    );
    assert!(
        env.run(&["check", "--json"])
            .stdout
            .contains("\"subscription\"")
    );
    env.sql("ALTER SUBSCRIPTION copy DISABLE"); // its server is gone
    let mut worker = env.start();
    worker.wait_for_refusal("sealed");
    accept_and_resume(&mut env, &mut worker, "created replication slot ");
}

#[apply(test)]
#[before_release]
fn an_upgrade_that_keeps_the_slot_resumes_from_it() {
    let (mut env, mut worker) = streaming("18", PARTITIONED);
    seals(&env, &mut worker);
    let upgraded = Postgres::upgraded(&env.postgres, &["autovacuum=off"]);
    env.move_to(Arc::new(upgraded));
    accept_and_resume(&mut env, &mut worker, "holds every event written since");
}

#[apply(test)]
#[before_release]
fn an_upgrade_from_17_keeps_the_slot_too() {
    let (mut env, mut worker) = streaming("17", PARTITIONED);
    seals(&env, &mut worker);
    let upgraded = Postgres::upgraded(&env.postgres, &["autovacuum=off"]);
    env.move_to(Arc::new(upgraded));
    accept_and_resume(&mut env, &mut worker, "holds every event written since");
}

#[apply(test)]
#[before_release]
fn an_upgrade_from_15_resumes_with_a_new_slot() {
    let (mut env, mut worker) = streaming("15", PARTITIONED);
    seals(&env, &mut worker);
    let upgraded = Postgres::upgraded(&env.postgres, &[]);
    env.move_to(Arc::new(upgraded));
    accept_and_resume(&mut env, &mut worker, "created replication slot ");
}

#[apply(test)]
#[before_release]
fn a_restored_dump_of_15_resumes_with_a_new_slot() {
    let (mut env, mut worker) = streaming("15", OUTBOX);
    let sealed = hands_over(&env, &["--seal"]);
    assert!(
        sealed.stdout.contains("sealed replication slot"),
        "{}",
        sealed.stdout
    );
    worker.wait_for_refusal("sealed");
    let new = restored(&env, "--create");
    worker.stop();
    env.move_to(Arc::new(new));
    let mut worker = env.start();
    worker.wait_for_refusal("sealed");
    // The topic no longer proves that these events were published. The seal does, as long as no row
    // is missing.
    delete_records(&env, 1);
    let left: Vec<String> = env
        .topic
        .read()
        .iter()
        .map(|message| message.id())
        .collect();
    env.skipped_ids = stored(&mut env)
        .ids()
        .filter(|id| !left.contains(id))
        .cloned()
        .collect();
    env.sql(
        "CREATE TABLE taken AS SELECT * FROM outbox_event LIMIT 1;
         DELETE FROM outbox_event WHERE event_id = (SELECT event_id FROM taken)",
    );
    env.assert_usage_error(&["handover", "--accept"], &["--repeat-unproven"]);
    env.sql("INSERT INTO outbox_event SELECT * FROM taken; DROP TABLE taken");
    let dry = hands_over(&env, &["--accept", "--dry-run"]);
    assert!(
        dry.stdout.contains("would publish 0 events"),
        "{}",
        dry.stdout
    );
    accept_and_resume(&mut env, &mut worker, "created replication slot ");
}

#[apply(test)]
fn late_events_remove_the_seal_and_the_same_server_can_accept_it() {
    let (mut env, mut worker) = streaming("18", OUTBOX);
    hands_over(&env, &["--seal"]);
    worker.wait_for_refusal("sealed");
    env.insert(900, 5);
    let late = env.run(&["handover", "--seal"]);
    assert_eq!(late.code, Some(2), "{late:#?}");
    assert!(
        late.line().contains("5 events were written"),
        "{}",
        late.line()
    );
    worker.wait_for_session(2);
    eventually("they are published", || {
        (env.topic
            .read()
            .iter()
            .filter(|message| message.key() == "900")
            .count()
            == 5)
            .then_some(())
    });
    hands_over(&env, &["--seal"]);
    env.insert(901, 5);
    let status = eventually("PostgreSQL answers in time", || {
        Some(env.run(&["status"])).filter(|status| status.code != Some(4))
    });
    assert!(
        status.stdout.contains("handover --accept"),
        "{}",
        status.stdout
    );
    // Two concurrent runs do not interfere.
    let two = [(); 2].map(|()| worker::spawn(&env.config, &["handover", "--accept"]));
    let two = two.map(|accepting| accepting.wait_with_output().unwrap());
    assert!(two.iter().all(|ended| ended.status.success()), "{two:#?}");
    let mut said = two.map(|ended| String::from_utf8(ended.stdout).unwrap());
    said.sort_unstable();
    assert!(said[0].starts_with("nothing to accept"), "{said:#?}");
    assert!(
        said[1].contains("holds every event written since"),
        "{said:#?}"
    );
    worker.wait_for_session(3);

    worker.signal("STOP");
    kill_before_seal_completes(&mut env, |_| worker.signal("CONT"));
    // An UPDATE gives a published row a new xmin.
    env.sql("UPDATE outbox_event SET payload = '[]' WHERE order_id = 900");
    let mistaken = env.run(&["recover"]);
    assert!(
        mistaken.code == Some(3) && mistaken.line().contains("is being sealed"),
        "{mistaken:#?}"
    );
    hands_over(&env, &["--accept"]);
    worker.wait_for_session(4);
    let committed = stored(&mut env);
    let messages = env.topic.wait_for(committed.ids());
    assert_eq!(oracle::check(&committed, &messages).duplicates, 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn an_incomplete_seal_is_refused_on_another_server() {
    let (mut env, mut worker) = streaming("18", OUTBOX);
    let committed = stored(&mut env);
    env.topic.wait_for(committed.ids());
    worker.stop();
    kill_before_seal_completes(&mut env, |env| {
        // The position reaches exactly the LSN that the seal waits for, and one more event follows.
        let mut other = env.connect();
        let delivered: String = other
            .query_one("SELECT pg_current_wal_insert_lsn()::text", &[])
            .unwrap()
            .get(0);
        let last = format!(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (900, 1, 'OrderPaid', '{{}}');
             UPDATE outbox_tailer.position SET confirmed_lsn = '{delivered}'"
        );
        other.batch_execute(&last).unwrap();
    });
    let old = env.postgres.clone();
    let new = Arc::new(restored(&env, "--create"));
    env.move_to(new.clone());
    env.assert_usage_error(
        &["handover", "--accept"],
        &["did not finish", "`outbox-tailer handover --seal`"],
    );
    let recovered = env.run(&["recover", "--accept-identity"]);
    assert!(
        recovered.stdout.contains("published 1 event "),
        "{recovered:#?}"
    );
    let mut worker = env.start_streaming();

    env.move_to(old);
    env.assert_usage_error(
        &["handover", "--accept"],
        &["already handed over to the server with system identifier"],
    );
    env.move_to(new);
    env.insert(900, 5);
    let committed = stored(&mut env);
    let messages = env.topic.wait_for(committed.ids());
    assert_eq!(oracle::check(&committed, &messages).duplicates, 0);
    worker.stop();
}

#[apply(test)]
fn a_configuration_that_lacks_a_streamed_table_cannot_seal() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "no worker runs");
    env.sql("CREATE TABLE extra (LIKE outbox_event INCLUDING ALL)");
    configure(&mut env, &["outbox_event", "extra"]);
    env.init();
    configure(&mut env, &["outbox_event"]);
    let says = ["table public.extra", "use the worker's configuration"];
    env.assert_usage_error(&["handover", "--seal", "--wait", "1"], &says);
}

/// The new server's catalogs cannot show that a partition already had rows when it was attached.
#[apply(test)]
fn sealing_records_the_rows_that_were_never_streamed() {
    let mut env = partitioned();
    env.exempt(POSITIONS, "a seal confirms its own last commit");
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 5);
    env.wait_delivered();
    env.sql("CREATE TABLE old (LIKE outbox_event INCLUDING ALL)");
    let event = "INSERT INTO old (order_id, revision, event_type, payload, at) VALUES (8, 1, 'Never', '{}', '2019-06-01')
                 RETURNING event_id::text";
    let id: String = env.value(event);
    env.sql("ALTER TABLE outbox_event ATTACH PARTITION old FOR VALUES FROM ('2019-01-01') TO ('2020-01-01')");
    watermark_passed(&mut env);
    worker.wait_for_log("new partitions");
    hands_over(&env, &["--seal"]);
    assert_eq!(
        env.value::<Vec<String>>("SELECT array_agg(event_id) FROM outbox_tailer.not_streamed"),
        [id]
    );
    worker.stop();
}

/// Kills `handover --seal` before its last step. `deliver` must advance the position to the LSN
/// that the command waits for.
fn kill_before_seal_completes(env: &mut TestEnv, deliver: impl FnOnce(&TestEnv)) {
    let mut sealing = worker::spawn(&env.config, &["handover", "--seal"]);
    let mut notes = BufReader::new(sealing.stderr.take().unwrap())
        .lines()
        .map_while(Result::ok);
    assert!(notes.any(|note| note.contains("waiting for the worker to publish")));
    env.sql("BEGIN; LOCK TABLE outbox_event IN ROW EXCLUSIVE MODE");
    deliver(env);
    assert!(notes.any(|note| note.contains("waiting for a lock on the outbox table")));
    sealing.kill().unwrap();
    sealing.wait().unwrap();
    env.sql("ROLLBACK");
}

/// Checks that parked events, which are stored in the database, move to the new server and are
/// delivered there.
fn parked_events_survive(moved: impl FnOnce(&TestEnv) -> Postgres) {
    let server = Arc::new(Postgres::start(&["autovacuum=off"]));
    let limit = [("max.message.bytes", "100000")];
    let mut env = TestEnv::with(server, servers::shared_kafka(), OUTBOX, &limit);
    env.exempt(
        EVENTS,
        "the test compares the topic with the table at the end",
    );
    env.exempt(POSITIONS, "the two servers have unrelated LSNs");
    configure_on_poison(&mut env, "park_key");
    assert_eq!(env.run(&["init"]).code, Some(0));
    let mut worker = env.start_streaming();
    env.insert(1, 5);
    let id = insert_large(&mut env);
    env.insert(2, 3);
    eventually("they are parked", || {
        (env.run(&["parked", "--json"]).stdout.lines().count() == 4).then_some(())
    });
    let sealed = hands_over(&env, &["--seal"]);
    assert!(
        sealed.stdout.contains("every event is published"),
        "{}",
        sealed.stdout
    );
    worker.wait_for_refusal("sealed");
    worker.stop();
    let new = moved(&env);
    env.move_to(Arc::new(new));
    hands_over(&env, &["--accept"]);
    let mut worker = env.start_streaming();
    let listed = env.run(&["parked", "--json"]).stdout;
    assert!(
        listed.lines().count() == 4 && listed.contains(&id),
        "{listed}"
    );
    env.insert(2, 1); // parked behind the others
    env.topic.set("max.message.bytes", "1000000");
    eventually("they are delivered", || {
        env.run(&["parked", "--retry"])
            .stdout
            .contains("no events are parked")
            .then_some(())
    });
    let committed = stored(&mut env);
    let messages = env.topic.wait_for(committed.ids());
    assert_eq!(oracle::check(&committed, &messages).duplicates, 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn parked_events_survive_an_upgrade() {
    parked_events_survive(|env| {
        env.postgres.stop("fast");
        Postgres::upgraded(&env.postgres, &["autovacuum=off"])
    });
}

#[apply(test)]
#[before_release]
fn parked_events_survive_a_dump() {
    parked_events_survive(|env| {
        let new = restored(env, "--create");
        env.postgres.stop("fast");
        new
    });
}
