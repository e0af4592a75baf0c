//! Tests routine database maintenance. Most of it does not affect the worker; where an operator
//! must act, following the worker's message is sufficient.

use std::sync::Arc;
use std::time::Duration;

use crate::support::eventually;
use crate::support::progress::{wait_for_more_events, wait_until_confirmed};
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{Invariant, Load, TestEnv};
use crate::support::worker::Worker;

/// Inserts a payload that is larger than a page and incompressible, so that it is TOASTed.
const LARGE: &str = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
    SELECT 9999, coalesce((SELECT max(revision) FROM outbox_event WHERE order_id = 9999), 0) + 1, 'OrderPaid',
           jsonb_build_object('large', string_agg(md5(random()::text), '')) FROM generate_series(1, 6000)";

/// Performs a minor-version upgrade and downgrade.
#[apply(test)]
#[before_release]
fn other_binaries_of_the_same_major_version_lose_nothing() {
    let mut env = TestEnv::on(Arc::new(Postgres::start(&[])), servers::shared_kafka());
    env.init();
    let mut worker = env.start_streaming();
    let load = Load::start(&env, 2, Duration::from_millis(2));
    for (version, session) in [("18.4", 2), ("18", 3)] {
        wait_for_more_events(&env, 200);
        env.postgres.stop("fast");
        Arc::get_mut(&mut env.postgres)
            .expect("the server is not shared")
            .version = version.to_owned();
        env.postgres.start_again();
        worker.wait_for_session(session);
    }
    wait_for_more_events(&env, 200);
    load.stop();
    env.client = env.connect();
    wait_until_confirmed(&mut env);
    assert!(worker.halts().is_empty(), "{:#?}", worker.log());
    worker.stop();
}

#[apply(test)]
#[before_release]
fn rewrites_and_new_indexes_of_the_outbox_under_load_disturb_nothing() {
    let mut env = TestEnv::new();
    env.init();
    let mut worker = env.start_streaming();
    let load = Load::start(&env, 2, Duration::from_millis(2));
    for statement in [
        LARGE,
        "VACUUM FULL outbox_event",
        "REINDEX TABLE CONCURRENTLY outbox_event",
        "ALTER TABLE outbox_event ADD COLUMN noise double precision DEFAULT random()",
        LARGE,
        "CLUSTER outbox_event USING outbox_event_pkey",
        "CREATE INDEX CONCURRENTLY ON outbox_event (event_type)",
        "VACUUM FREEZE outbox_event",
    ] {
        env.sql(statement);
        wait_for_more_events(&env, 50);
    }
    load.stop();
    // The key has the same text representation after the type change.
    env.sql("ALTER TABLE outbox_event ALTER order_id TYPE text");
    env.sql("INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES ('9999', 7, 'OrderPaid', '{}')");
    assert_eq!(wait_until_confirmed(&mut env), 0);
    assert_eq!(worker.stream_starts().len(), 1, "{:#?}", worker.log());
    worker.stop();
}

/// pg_repack fills a copy of the table and swaps the two tables' files in the catalog, so the OID
/// does not change.
#[apply(test)]
#[before_release]
fn swapping_files_as_pg_repack_does_is_not_a_table_change() {
    let mut env = TestEnv::on(
        Arc::new(Postgres::start(&["autovacuum=off"])),
        servers::shared_kafka(),
    );
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 100);
    env.sql(LARGE);
    env.sql("CREATE TABLE copy (LIKE outbox_event); INSERT INTO copy SELECT * FROM outbox_event");
    env.sql(
        "SET allow_system_table_mods = on;
         BEGIN; LOCK TABLE outbox_event, copy;
         UPDATE pg_class c SET relfilenode = o.relfilenode, reltoastrelid = o.reltoastrelid,
                relfrozenxid = o.relfrozenxid, relminmxid = o.relminmxid
         FROM pg_class o WHERE (c.oid, o.oid) IN (('outbox_event'::regclass, 'copy'::regclass), ('copy'::regclass, 'outbox_event'::regclass));
         REINDEX TABLE outbox_event; COMMIT",
    );
    env.insert(1, 100);
    env.sql(LARGE);
    assert_eq!(env.value::<i64>("SELECT count(*) FROM outbox_event"), 202);
    assert_eq!(wait_until_confirmed(&mut env), 0);
    assert_eq!(worker.stream_starts().len(), 1, "{:#?}", worker.log());
    worker.stop();
}

/// Returns an environment with a running worker that has delivered some events.
fn delivering() -> (TestEnv, Worker) {
    let mut env = TestEnv::new();
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the new slot is created before the new position is written",
    );
    // When events stop arriving, the worker notices the change only through other WAL, so check
    // that often.
    env.configure(set().worker("idle_interval_ms = 100"));
    env.use_separate_publication();
    env.init();
    let worker = env.start_streaming();
    (1..5).for_each(|key| env.insert(key, 5));
    env.wait_delivered();
    (env, worker)
}

/// Runs every SQL statement and command that the message has in backticks, in order.
fn follow(env: &mut TestEnv, message: &str) {
    let steps: Vec<&str> = message.split('`').skip(1).step_by(2).collect();
    assert!(
        steps
            .last()
            .is_some_and(|step| *step == "outbox-tailer recover"),
        "{message}"
    );
    for step in steps {
        let Some(command) = step.strip_prefix("outbox-tailer ") else {
            env.sql(step);
            continue;
        };
        let output = env.run(
            &command
                .split(' ')
                .chain(["--wait", "100"])
                .collect::<Vec<_>>(),
        );
        assert_eq!(
            output.code,
            Some(0),
            "{step}: {}{}",
            output.stdout,
            output.stderr
        );
    }
}

fn noise(env: &mut TestEnv) {
    env.sql("CREATE TABLE IF NOT EXISTS noise (t text); INSERT INTO noise SELECT repeat('x', 900) FROM generate_series(1, 2000)");
}

/// Online schema-change tools replace a table in this way.
#[apply(test)]
#[before_release]
fn following_the_hint_resumes_after_the_outbox_is_replaced_by_a_copy() {
    let (mut env, mut worker) = delivering();
    env.sql(
        "CREATE TABLE fresh (LIKE outbox_event INCLUDING ALL); INSERT INTO fresh SELECT * FROM outbox_event",
    );
    env.sql(&format!(
        "ALTER PUBLICATION {} ADD TABLE fresh",
        env.observer_publication.clone()
    ));
    env.sql(
        "BEGIN; ALTER TABLE outbox_event RENAME TO old; ALTER TABLE fresh RENAME TO outbox_event; COMMIT",
    );
    env.insert(1, 5);
    noise(&mut env);
    let message = worker.wait_for_refusal("publication");
    follow(&mut env, &message);
    worker.wait_for_session(2);
    env.insert(1, 5);
    assert_eq!(wait_until_confirmed(&mut env), 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn following_the_hint_resumes_after_a_publication_change() {
    let (mut env, mut worker) = delivering();
    let changes = [
        "ALTER PUBLICATION $P SET (publish = 'update')",
        "ALTER PUBLICATION $P DROP TABLE outbox_event",
        "DROP PUBLICATION $P",
        "DROP PUBLICATION $P; CREATE PUBLICATION $P FOR TABLE outbox_event WITH (publish = 'insert, update', publish_via_partition_root = true)",
    ];
    for (change, session) in changes.into_iter().zip(2..) {
        env.sql(&change.replace("$P", &env.publication.clone()));
        env.insert(1, 5); // never streamed
        noise(&mut env);
        let refusals = || worker.halts();
        eventually("it refuses", || {
            (refusals().len() == session - 1).then_some(())
        });
        let message = refusals().pop().unwrap()["message"]
            .as_str()
            .unwrap()
            .to_owned();
        follow(&mut env, &message);
        worker.wait_for_session(session);
        env.insert(1, 5);
        assert_eq!(wait_until_confirmed(&mut env), 0);
    }
    worker.stop();
}

#[apply(test)]
#[before_release]
fn following_the_hint_resumes_after_the_key_column_is_dropped() {
    let (mut env, mut worker) = delivering();
    env.sql(
        "ALTER TABLE outbox_event ADD aggregateid bigint; UPDATE outbox_event SET aggregateid = order_id",
    );
    env.sql("ALTER TABLE outbox_event DROP order_id");
    let insert = |env: &mut TestEnv, payload: &str, revision: i64| {
        env.sql(&format!("INSERT INTO outbox_event (aggregateid, revision, event_type, {payload}) VALUES (1, {revision}, 'OrderPaid', '1')"));
    };
    insert(&mut env, "payload", 6);
    let message = worker.wait_for_refusal("columns");
    assert!(
        message.contains("no column \"order_id\"") && message.contains("in [[outbox]]"),
        "{message}"
    );
    worker.stop();
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = {:?}\nkey = ['order_id', 'aggregateid']",
        env.topic.name
    )));
    let mut worker = env.start_streaming();
    insert(&mut env, "payload", 7);
    assert_eq!(wait_until_confirmed(&mut env), 0);

    // Follow the hint's other option. Rows written during the rename lack the column in the WAL
    // permanently, so they need `recover`.
    env.sql("ALTER TABLE outbox_event RENAME payload TO body");
    insert(&mut env, "body", 8);
    let message = worker.wait_for_refusal("columns");
    env.sql("ALTER TABLE outbox_event RENAME body TO payload");
    insert(&mut env, "payload", 9);
    env.wait_refusal_recorded();
    follow(&mut env, &message);
    worker.wait_for_session(2);
    insert(&mut env, "payload", 10);
    assert_eq!(wait_until_confirmed(&mut env), 0);
    worker.stop();
}
