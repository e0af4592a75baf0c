//! Tests routine database maintenance. Most of it does not affect the worker; where an operator
//! must act, following the worker's message is sufficient.

use std::sync::Arc;
use std::time::Duration;

use crate::servers_fail::{wait_until_confirmed, wait_for_more_events};
use crate::support::test_env::{TestEnv, Load, Invariant};
use crate::support::eventually;
use crate::support::servers::{self, Postgres};
use crate::support::worker::Worker;

/// Inserts a payload that is larger than a page and incompressible, so that it is TOASTed.
const LARGE: &str = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
    SELECT 9999, coalesce((SELECT max(revision) FROM outbox_event WHERE order_id = 9999), 0) + 1, 'OrderPaid',
           jsonb_build_object('large', string_agg(md5(random()::text), '')) FROM generate_series(1, 6000)";

/// Performs a minor-version upgrade and downgrade.
#[apply(test)]
#[before_release]
fn other_binaries_of_the_same_major_version_lose_nothing() {
    let mut bed = TestEnv::on(Arc::new(Postgres::start(&[])), servers::shared_kafka());
    bed.init();
    let mut worker = bed.start_streaming();
    let load = Load::start(&bed, 2, Duration::from_millis(2));
    for (version, session) in [("18.4", 2), ("18", 3)] {
        wait_for_more_events(&bed, 200);
        bed.postgres.stop("fast");
        Arc::get_mut(&mut bed.postgres).expect("the server is not shared").version = version.to_owned();
        bed.postgres.start_again();
        worker.wait_for_session(session);
    }
    wait_for_more_events(&bed, 200);
    load.stop();
    bed.client = bed.connect();
    wait_until_confirmed(&mut bed);
    assert!(worker.logged("refused: ").is_empty(), "{:#?}", worker.log());
    worker.stop();
}

#[apply(test)]
fn rewrites_and_new_indexes_of_the_outbox_under_load_disturb_nothing() {
    let mut bed = TestEnv::new();
    bed.init();
    let mut worker = bed.start_streaming();
    let load = Load::start(&bed, 2, Duration::from_millis(2));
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
        bed.sql(statement);
        wait_for_more_events(&bed, 50);
    }
    load.stop();
    // The key has the same text representation after the type change.
    bed.sql("ALTER TABLE outbox_event ALTER order_id TYPE text");
    bed.sql("INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES ('9999', 7, 'OrderPaid', '{}')");
    assert_eq!(wait_until_confirmed(&mut bed), 0);
    assert_eq!(worker.logged("streaming").len(), 1, "{:#?}", worker.log());
    worker.stop();
}

/// pg_repack fills a copy of the table and swaps the two tables' files in the catalog, so the OID
/// does not change.
#[apply(test)]
#[before_release]
fn swapping_files_as_pg_repack_does_is_not_a_table_change() {
    let mut bed = TestEnv::on(Arc::new(Postgres::start(&["autovacuum=off"])), servers::shared_kafka());
    bed.init();
    let mut worker = bed.start_streaming();
    bed.insert(1, 100);
    bed.sql(LARGE);
    bed.sql("CREATE TABLE copy (LIKE outbox_event); INSERT INTO copy SELECT * FROM outbox_event");
    bed.sql(
        "SET allow_system_table_mods = on;
         BEGIN; LOCK TABLE outbox_event, copy;
         UPDATE pg_class c SET relfilenode = o.relfilenode, reltoastrelid = o.reltoastrelid,
                relfrozenxid = o.relfrozenxid, relminmxid = o.relminmxid
         FROM pg_class o WHERE (c.oid, o.oid) IN (('outbox_event'::regclass, 'copy'::regclass), ('copy'::regclass, 'outbox_event'::regclass));
         REINDEX TABLE outbox_event; COMMIT",
    );
    bed.insert(1, 100);
    bed.sql(LARGE);
    assert_eq!(bed.value::<i64>("SELECT count(*) FROM outbox_event"), 202);
    assert_eq!(wait_until_confirmed(&mut bed), 0);
    assert_eq!(worker.logged("streaming").len(), 1, "{:#?}", worker.log());
    worker.stop();
}

/// Returns an environment with a running worker that has delivered some events.
fn delivering() -> (TestEnv, Worker) {
    let mut bed = TestEnv::new();
    bed.exempt(&[Invariant::SlotBehindPosition], "the new slot is created before the new position is written");
    // When events stop arriving, the worker notices the change only through other WAL, so check
    // that often.
    bed.settings.worker = "idle_interval_ms = 100".to_owned();
    bed.write_config();
    bed.use_separate_publication();
    bed.init();
    let worker = bed.start_streaming();
    (1..5).for_each(|key| bed.insert(key, 5));
    bed.wait_delivered();
    (bed, worker)
}

/// Runs every SQL statement and command that the message has in backticks, in order.
fn follow(bed: &mut TestEnv, said: &str) {
    let steps: Vec<&str> = said.split('`').skip(1).step_by(2).collect();
    assert!(steps.last().is_some_and(|step| *step == "outbox-tailer recover"), "{said}");
    for step in steps {
        let Some(command) = step.strip_prefix("outbox-tailer ") else {
            bed.sql(step);
            continue;
        };
        let ended = bed.run(&command.split(' ').chain(["--wait", "100"]).collect::<Vec<_>>());
        assert_eq!(ended.code, Some(0), "{step}: {}{}", ended.stdout, ended.stderr);
    }
}

fn noise(bed: &mut TestEnv) {
    bed.sql("CREATE TABLE IF NOT EXISTS noise (t text); INSERT INTO noise SELECT repeat('x', 900) FROM generate_series(1, 2000)");
}

/// Online schema-change tools replace a table in this way.
#[apply(test)]
fn following_the_hint_resumes_after_the_outbox_is_replaced_by_a_copy() {
    let (mut bed, mut worker) = delivering();
    bed.sql(
        "CREATE TABLE fresh (LIKE outbox_event INCLUDING ALL); INSERT INTO fresh SELECT * FROM outbox_event",
    );
    bed.sql(&format!("ALTER PUBLICATION {} ADD TABLE fresh", bed.observer_publication.clone()));
    bed.sql(
        "BEGIN; ALTER TABLE outbox_event RENAME TO old; ALTER TABLE fresh RENAME TO outbox_event; COMMIT",
    );
    bed.insert(1, 5);
    noise(&mut bed);
    let said = worker.wait_for_refusal("publication");
    follow(&mut bed, &said);
    worker.wait_for_session(2);
    bed.insert(1, 5);
    assert_eq!(wait_until_confirmed(&mut bed), 0);
    worker.stop();
}

#[apply(test)]
fn following_the_hint_resumes_after_the_outbox_is_renamed() {
    let (mut bed, mut worker) = delivering();
    bed.sql("ALTER TABLE outbox_event RENAME TO events");
    let insert = |bed: &mut TestEnv, revision: i64| {
        bed.sql(&format!("INSERT INTO events (order_id, revision, event_type, payload) VALUES (1, {revision}, 'OrderPaid', '{{}}')"));
    };
    insert(&mut bed, 6);
    noise(&mut bed);
    let said = worker.wait_for_refusal("publication");
    assert!(said.contains("its new name in"), "{said}");
    worker.stop();
    bed.settings.outbox = format!("[[outbox]]\ntable = 'public.events'\ntopic = {:?}", bed.topic.name);
    bed.write_config();
    let mut worker = bed.start();
    worker.wait_for_refusal("publication");
    follow(&mut bed, &said);
    worker.wait_until_streaming();
    insert(&mut bed, 7);
    assert_eq!(wait_until_confirmed(&mut bed), 0);
    worker.stop();
}

#[apply(test)]
fn an_outbox_renamed_while_no_worker_runs_is_recognized_as_the_same_table() {
    let (mut bed, mut worker) = delivering();
    worker.stop();
    bed.insert(1, 5);
    bed.sql("ALTER TABLE outbox_event RENAME TO events");
    bed.settings.outbox = format!("[[outbox]]\ntable = 'public.events'\ntopic = {:?}", bed.topic.name);
    bed.write_config();
    let checked = bed.run(&["check"]);
    assert!(checked.stdout.contains("public.outbox_event was renamed to public.events"), "{}", checked.stdout);
    let before = bed.inventory();
    let ended = bed.run(&["init", "--from-now"]);
    assert!(ended.stderr.contains("run `outbox-tailer recover`"), "{}", ended.stderr);
    assert_eq!(bed.inventory(), before);
    follow(&mut bed, &ended.stderr);
    let mut worker = bed.start_streaming();
    assert_eq!(wait_until_confirmed(&mut bed), 0);
    worker.stop();
}

#[apply(test)]
fn following_the_hint_resumes_after_a_publication_change() {
    let (mut bed, mut worker) = delivering();
    let changes = [
        "ALTER PUBLICATION $P SET (publish = 'update')",
        "ALTER PUBLICATION $P DROP TABLE outbox_event",
        "DROP PUBLICATION $P",
        "DROP PUBLICATION $P; CREATE PUBLICATION $P FOR TABLE outbox_event WITH (publish = 'insert', publish_via_partition_root = true)",
    ];
    for (change, session) in changes.into_iter().zip(2..) {
        bed.sql(&change.replace("$P", &bed.publication.clone()));
        bed.insert(1, 5); // never streamed
        noise(&mut bed);
        let refusals = || worker.logged("refused: ");
        eventually("it refuses", || (refusals().len() == session - 1).then_some(()));
        let said = refusals().pop().unwrap()["message"].as_str().unwrap().to_owned();
        follow(&mut bed, &said);
        worker.wait_for_session(session);
        bed.insert(1, 5);
        assert_eq!(wait_until_confirmed(&mut bed), 0);
    }
    worker.stop();
}

#[apply(test)]
fn following_the_hint_resumes_after_the_key_column_is_dropped() {
    let (mut bed, mut worker) = delivering();
    bed.sql(
        "ALTER TABLE outbox_event ADD aggregateid bigint; UPDATE outbox_event SET aggregateid = order_id",
    );
    bed.sql("ALTER TABLE outbox_event DROP order_id");
    let insert = |bed: &mut TestEnv, payload: &str, revision: i64| {
        bed.sql(&format!("INSERT INTO outbox_event (aggregateid, revision, event_type, {payload}) VALUES (1, {revision}, 'OrderPaid', '{{}}')"));
    };
    insert(&mut bed, "payload", 6);
    let said = worker.wait_for_refusal("columns");
    assert!(said.contains("no column \"order_id\"") && said.contains("in [[outbox]]"), "{said}");
    worker.stop();
    bed.settings.outbox = format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = {:?}\nkey = ['order_id', 'aggregateid']",
        bed.topic.name
    );
    bed.write_config();
    let mut worker = bed.start_streaming();
    insert(&mut bed, "payload", 7);
    assert_eq!(wait_until_confirmed(&mut bed), 0);

    // Follow the hint's other option. Rows written during the rename lack the column in the WAL
    // permanently, so they need `recover`.
    bed.sql("ALTER TABLE outbox_event RENAME payload TO body");
    insert(&mut bed, "body", 8);
    let said = worker.wait_for_refusal("columns");
    bed.sql("ALTER TABLE outbox_event RENAME body TO payload");
    insert(&mut bed, "payload", 9);
    bed.wait_refusal_recorded();
    follow(&mut bed, &said);
    worker.wait_for_session(2);
    insert(&mut bed, "payload", 10);
    assert_eq!(wait_until_confirmed(&mut bed), 0);
    worker.stop();
}
