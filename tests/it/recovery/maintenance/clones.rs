//! A physical clone that follows by logical replication has the same system identifier, but other
//! transaction ids. What it has copied of the watermarks and of verification proves nothing there.

use std::sync::Arc;

use postgres::Client;

use super::report;
use crate::support::eventually;
use crate::support::pruning::{EAGER, watermark_passed};
use crate::support::schema_4;
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, OUTBOX, POSITIONS, TestEnv};
use crate::support::topics::delete_records;
use crate::support::verification::next_pass;

const VERIFIES: &str = "[verify]\ninterval = '1s'";

/// Returns an environment whose worker has published five events and is stopped.
fn delivered(settings: &str) -> TestEnv {
    let blue = Arc::new(Postgres::start(&["autovacuum=off"]));
    let mut env = TestEnv::with(blue, servers::shared_kafka(), OUTBOX, &[]);
    env.exempt(EVENTS, "the server is replaced");
    env.exempt(POSITIONS, "the server is replaced");
    env.configure(set().worker(format!("{EAGER}\n{settings}")));
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    env.insert(1, 5);
    watermark_passed(&mut env);
    worker.stop();
    env
}

/// Returns a promoted standby that has everything so far.
fn promoted(env: &mut TestEnv) -> (Postgres, Client) {
    let server = Postgres::standby_of(&env.postgres, &["autovacuum=off"]);
    env.client = env.connect();
    let mut client = server.connect(&env.database);
    client.batch_execute("SELECT pg_promote()").unwrap();
    (server, client)
}

/// Returns a clone that subscribes to all tables.
fn follower(env: &mut TestEnv) -> (Postgres, Client) {
    env.sql("CREATE PUBLICATION green FOR ALL TABLES");
    env.sql("SELECT pg_create_logical_replication_slot('green', 'pgoutput')");
    let (green, mut client) = promoted(env);
    let (port, database) = (env.postgres.port, &env.database);
    let subscribe = format!(
        "CREATE SUBSCRIPTION green CONNECTION 'host=127.0.0.1 port={port} user=postgres dbname={database}'
         PUBLICATION green WITH (create_slot = false, copy_data = false)"
    );
    client.batch_execute(&subscribe).unwrap();
    (green, client)
}

fn use_transaction_ids(client: &mut Client, count: u32) {
    let sql = format!(
        "DO $$ BEGIN FOR n IN 1..{count} LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$"
    );
    client.batch_execute(&sql).unwrap();
}

/// Waits until the clone has applied everything, and then uses it instead.
fn switch_over(env: &mut TestEnv, green: Postgres) {
    let end: String = env.value("SELECT pg_current_wal_lsn()::text");
    let is_applied = format!(
        "SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots WHERE slot_name = 'green'"
    );
    eventually("the clone has caught up", || {
        env.value::<bool>(&is_applied).then_some(())
    });
    env.move_to(Arc::new(green));
    env.sql("ALTER SUBSCRIPTION green DISABLE");
}

/// Lets the worker take watermarks on a server whose transaction ids are far ahead of the clone's.
fn check_lagging_clone(before_switch: impl FnOnce(&mut TestEnv), command: &[&str]) {
    let mut env = delivered("");
    let (green, _) = follower(&mut env);
    use_transaction_ids(&mut env.client, 2000);
    // Only the watermarks from before the clone show that the first events were published.
    delete_records(&env, 0);
    let mut worker = env.start_streaming();
    env.insert(2, 2);
    watermark_passed(&mut env);
    before_switch(&mut env);
    worker.stop();
    switch_over(&mut env, green);
    env.insert(3, 3);
    env.run_ok(command);
    assert_eq!(env.topic.count(), 5 + 2 + 3);
}

#[apply(test)]
#[before_release]
fn a_handover_to_a_clone_publishes_its_new_events() {
    let seal = |env: &mut TestEnv| drop(env.run_ok(&["handover", "--seal"]));
    check_lagging_clone(seal, &["handover", "--accept"]);
}

#[apply(test)]
#[before_release]
fn a_clone_whose_transaction_ids_are_ahead_does_not_trust_copied_watermarks() {
    let mut env = delivered("");
    let (green, mut client) = follower(&mut env);
    let write = "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (2, 1, 'Green', '{}')";
    client.batch_execute(write).unwrap();
    use_transaction_ids(&mut client, 2000);
    use_transaction_ids(&mut env.client, 1000);
    let mut worker = env.start_streaming();
    watermark_passed(&mut env);
    worker.stop();
    switch_over(&mut env, green);
    let report = report(&env, &["--accept-identity"]);
    assert_eq!(report["published"], 1);
    let doubts = report["doubts"].to_string();
    assert!(doubts.contains("has copied the watermarks"), "{doubts}");
}

#[apply(test)]
#[before_release]
fn verification_compares_all_rows_of_a_clone() {
    let compared = "SELECT coalesce(max(compared_events), 0) FROM outbox_tailer.verification";
    let mut env = delivered(VERIFIES);
    let (green, _) = follower(&mut env);
    use_transaction_ids(&mut env.client, 2000);
    let mut worker = env.start_streaming();
    next_pass(&mut env);
    worker.stop();
    switch_over(&mut env, green);
    let before: i64 = env.value(compared);
    env.insert(2, 3);
    report(&env, &["--accept-identity"]);
    use_transaction_ids(&mut env.client, 4000);
    let mut worker = env.start_streaming();
    next_pass(&mut env);
    worker.stop();
    assert_eq!(env.value::<i64>(compared) - before, 8);
}

#[apply(test)]
#[before_release]
fn watermarks_and_verification_survive_a_failover() {
    for is_upgraded in [false, true] {
        let mut env = delivered(VERIFIES);
        let mut worker = env.start_streaming();
        next_pass(&mut env);
        worker.stop();
        if is_upgraded {
            schema_4::write(&mut env, "");
        }
        let (standby, _) = promoted(&mut env);
        env.move_to(Arc::new(standby));
        delete_records(&env, 0);
        env.insert(2, 3);
        assert_eq!(report(&env, &["--accept-identity"])["published"], 3);
        let mut worker = env.start_streaming();
        assert_eq!(next_pass(&mut env)["compared_events"], 8);
        worker.stop();
    }
}

#[apply(test)]
#[before_release]
fn watermarks_survive_a_sealed_upgrade() {
    let mut env = delivered("");
    let mut worker = env.start_streaming();
    env.run_ok(&["handover", "--seal"]);
    worker.stop();
    env.postgres.stop("fast");
    let upgraded = Postgres::upgraded(&env.postgres, &["autovacuum=off"]);
    env.move_to(Arc::new(upgraded));
    // Without a watermark, the slot would appear to lack the first events.
    let output = env.run_ok(&["handover", "--accept"]);
    assert!(output.stdout.contains("holds every event"), "{output:#?}");
}
