//! After a publication change, the worker checks the WAL and halts only if rows were excluded from
//! the stream.

use std::sync::Arc;

use crate::support::eventually;
use crate::support::servers::{Postgres, shared_kafka, shared_postgres};
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};

/// Writes WAL, so that the worker moves its position and therefore checks the publication.
fn noise(env: &mut TestEnv) {
    env.sql("SELECT pg_logical_emit_message(true, 'noise', repeat('x', 100000))");
}

#[apply(test)]
fn a_change_that_excludes_no_row_does_not_halt_the_worker() {
    let mut env = TestEnv::new();
    env.init();
    let mut worker = env.start_streaming();
    let role = format!("owner_{}", env.database);
    env.sql(&format!("CREATE ROLE {role} SUPERUSER"));
    let publication = env.publication.clone();
    let changes = [
        format!("ALTER PUBLICATION {publication} SET (publish = 'insert, update')"),
        format!("ALTER PUBLICATION {publication} OWNER TO {role}"),
        // The loop adds the table again at once, with no row written in between.
        format!("ALTER PUBLICATION {publication} DROP TABLE outbox_event"),
    ];
    for (change, n) in changes.iter().zip(1i64..) {
        env.insert(n, 3);
        env.insert_many(n, 500);
        worker.signal("STOP"); // keeps it from checking in between
        env.sql(change);
        if change.contains("DROP") {
            env.sql(&format!(
                "ALTER PUBLICATION {publication} ADD TABLE outbox_event"
            ));
        }
        worker.signal("CONT");
        env.insert(n, 3);
        noise(&mut env);
        eventually("the worker has checked the WAL", || {
            (worker.logged("no row was excluded").len() == n as usize).then_some(())
        });
    }
    env.insert(9, 1);
    env.wait_delivered();
    assert!(worker.halts().is_empty(), "{:#?}", worker.log());
    worker.stop();
    let drop = format!("ALTER PUBLICATION {publication} OWNER TO postgres; DROP ROLE {role}");
    env.sql(&drop);
}

#[apply(test)]
fn a_row_excluded_by_a_reverted_change_is_reported() {
    let mut env = TestEnv::new();
    env.exempt(
        POSITIONS,
        "recover creates a slot, and then writes the position",
    );
    env.create_observer_now();
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    env.insert(1, 3);
    let publication = env.publication.clone();
    worker.signal("STOP"); // keeps it from checking in between
    env.sql(&format!(
        "ALTER PUBLICATION {publication} DROP TABLE outbox_event"
    ));
    env.insert(2, 1);
    env.sql(&format!(
        "ALTER PUBLICATION {publication} ADD TABLE outbox_event"
    ));
    worker.signal("CONT");
    env.insert(1, 3);
    noise(&mut env);
    worker.wait_for_refusal("publication");
    assert_eq!(worker.wait_for_log("excluded outbox rows")["rows"], 1);
    env.run_ok(&["recover", "--wait", "100"]);
    env.wait_delivered();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_row_written_during_a_change_and_committed_later_is_detected() {
    let mut env = TestEnv::new();
    env.exempt(
        POSITIONS,
        "recover creates a slot, and then writes the position",
    );
    env.create_observer_now();
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    let publication = env.publication.clone();
    let mut late = env.connect();
    worker.signal("STOP"); // keeps it from checking in between
    env.sql(&format!(
        "ALTER PUBLICATION {publication} SET (publish = 'update')"
    ));
    late.batch_execute(
        "BEGIN; INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (7, 1, 'Late', '{}')",
    )
    .unwrap();
    env.sql(&format!(
        "ALTER PUBLICATION {publication} SET (publish = 'insert, update')"
    ));
    worker.signal("CONT");
    // No other row may come first, because the server would cache from it how the table is
    // published.
    noise(&mut env);
    worker.wait_for_log("before the change is still open");
    late.batch_execute("COMMIT").unwrap();
    worker.wait_for_refusal("publication");
    env.run_ok(&["recover", "--wait", "100"]);
    env.wait_delivered();
    worker.stop();
}

#[apply(test)]
fn a_change_that_is_undone_before_the_next_start_still_halts_the_worker() {
    let mut env = TestEnv::with(
        shared_postgres(),
        shared_kafka(),
        "CREATE TABLE outbox_event (event_id uuid DEFAULT gen_random_uuid(), order_id bigint NOT NULL, revision bigint NOT NULL,
           event_type text NOT NULL, payload jsonb NOT NULL, PRIMARY KEY (order_id, revision)) PARTITION BY RANGE (order_id);
         CREATE TABLE first PARTITION OF outbox_event FOR VALUES FROM (0) TO (100)",
        &[],
    );
    env.exempt(
        EVENTS,
        "the test's own slot does not see unlogged rows either",
    );
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 1);
    env.topic.wait_for_count(1);
    // The change is reverted before the worker can check it again.
    env.sql("ALTER TABLE first SET UNLOGGED");
    env.insert(1, 1);
    worker.wait_for_log("checking the WAL");
    env.sql("ALTER TABLE first SET LOGGED");
    worker.wait_for_refusal("publication");
    worker.stop();
}

#[apply(test)]
#[before_release]
fn without_a_free_slot_to_check_the_wal_a_change_halts_the_worker() {
    let server = Arc::new(Postgres::start(&[
        "wal_level=logical",
        "max_replication_slots=2",
    ]));
    let mut env = TestEnv::on(server, shared_kafka());
    env.run_ok(&["init", "--wait", "100"]);
    env.create_observer();
    let mut worker = env.start_streaming();
    env.insert(1, 1);
    env.topic.wait_for_count(1);
    let publication = env.publication.clone();
    env.sql(&format!(
        "ALTER PUBLICATION {publication} SET (publish = 'insert, update')"
    ));
    noise(&mut env);
    worker.wait_for_refusal("publication");
    worker.stop();
}
