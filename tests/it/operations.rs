//! What is done to a database in the course of its life. Most of it the worker does not notice; where it needs
//! somebody, its own message says all that is to be done.

use std::sync::Arc;
use std::time::Duration;

use crate::servers_fail::{all_is_well, flows};
use crate::support::bed::{Bed, Load, Rule};
use crate::support::eventually;
use crate::support::servers::{self, Postgres};
use crate::support::worker::Worker;

/// Too long for its page, and not to be compressed.
const LARGE: &str = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
    SELECT 9999, coalesce((SELECT max(revision) FROM outbox_event WHERE order_id = 9999), 0) + 1, 'OrderPaid',
           jsonb_build_object('large', string_agg(md5(random()::text), '')) FROM generate_series(1, 6000)";

/// A minor upgrade, and the way back.
#[apply(test)]
#[before_release]
fn other_binaries_of_the_same_major_version_lose_nothing() {
    let mut bed = Bed::on(Arc::new(Postgres::start(&[])), servers::shared_kafka());
    bed.init();
    let mut worker = bed.streaming();
    let load = Load::start(&bed, 2, Duration::from_millis(2));
    for (version, session) in [("18.4", 2), ("18", 3)] {
        flows(&bed, 200);
        bed.postgres.stop("fast");
        Arc::get_mut(&mut bed.postgres).expect("nobody else has the server").version = version.to_owned();
        bed.postgres.start_again();
        worker.streams_again(session);
    }
    flows(&bed, 200);
    load.stop();
    bed.client = bed.connect();
    all_is_well(&mut bed);
    assert!(worker.logged("refused: ").is_empty(), "{:#?}", worker.log());
    worker.stop();
}

#[apply(test)]
fn rewrites_and_new_indexes_of_the_outbox_under_load_disturb_nothing() {
    let mut bed = Bed::new();
    bed.init();
    let mut worker = bed.streaming();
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
        flows(&bed, 50);
    }
    load.stop();
    // The key's text stays the same.
    bed.sql("ALTER TABLE outbox_event ALTER order_id TYPE text");
    bed.sql("INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES ('9999', 7, 'OrderPaid', '{}')");
    assert_eq!(all_is_well(&mut bed), 0);
    assert_eq!(worker.logged("streaming").len(), 1, "{:#?}", worker.log());
    worker.stop();
}

/// It fills a copy beside the table and then lets the two change their files in the catalog; the OID stays.
#[apply(test)]
#[before_release]
fn files_changed_as_by_pg_repack_are_no_change_of_the_table() {
    let mut bed = Bed::on(Arc::new(Postgres::start(&["autovacuum=off"])), servers::shared_kafka());
    bed.init();
    let mut worker = bed.streaming();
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
    assert_eq!(all_is_well(&mut bed), 0);
    assert_eq!(worker.logged("streaming").len(), 1, "{:#?}", worker.log());
    worker.stop();
}

/// A worker that has delivered some events.
fn delivering() -> (Bed, Worker) {
    let mut bed = Bed::new();
    bed.exempt(&[Rule::SlotBehindPosition], "the new slot is there before the new position");
    // What does not come any more is noticed by what others write.
    bed.settings.worker = "idle_interval_ms = 100".to_owned();
    bed.write_config();
    bed.observe_apart();
    bed.init();
    let worker = bed.streaming();
    (1..5).for_each(|key| bed.insert(key, 5));
    bed.arrived();
    (bed, worker)
}

/// Does what the message says: all statements and commands in it, in its order.
fn follow(bed: &mut Bed, said: &str) {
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

fn noise(bed: &mut Bed) {
    bed.sql("CREATE TABLE IF NOT EXISTS noise (t text); INSERT INTO noise SELECT repeat('x', 900) FROM generate_series(1, 2000)");
}

/// As tools for a change of the schema without a lock do it.
#[apply(test)]
fn an_outbox_replaced_by_a_copy_goes_on_as_the_message_says() {
    let (mut bed, mut worker) = delivering();
    bed.sql(
        "CREATE TABLE fresh (LIKE outbox_event INCLUDING ALL); INSERT INTO fresh SELECT * FROM outbox_event",
    );
    bed.sql(&format!("ALTER PUBLICATION {} ADD TABLE fresh", bed.observed.clone()));
    bed.sql(
        "BEGIN; ALTER TABLE outbox_event RENAME TO old; ALTER TABLE fresh RENAME TO outbox_event; COMMIT",
    );
    bed.insert(1, 5);
    noise(&mut bed);
    let said = worker.refuses("publication");
    follow(&mut bed, &said);
    worker.streams_again(2);
    bed.insert(1, 5);
    assert_eq!(all_is_well(&mut bed), 0);
    worker.stop();
}

#[apply(test)]
fn a_renamed_outbox_goes_on_as_the_message_says() {
    let (mut bed, mut worker) = delivering();
    bed.sql("ALTER TABLE outbox_event RENAME TO events");
    let insert = |bed: &mut Bed, revision: i64| {
        bed.sql(&format!("INSERT INTO events (order_id, revision, event_type, payload) VALUES (1, {revision}, 'OrderPaid', '{{}}')"));
    };
    insert(&mut bed, 6);
    noise(&mut bed);
    let said = worker.refuses("publication");
    assert!(said.contains("put its new name into [[outbox]] and restart"), "{said}");
    worker.stop();
    bed.settings.outbox = format!("[[outbox]]\ntable = 'public.events'\ntopic = {:?}", bed.topic.name);
    bed.write_config();
    let mut worker = bed.start();
    worker.refuses("publication");
    follow(&mut bed, &said);
    worker.streams();
    insert(&mut bed, 7);
    assert_eq!(all_is_well(&mut bed), 0);
    worker.stop();
}

#[apply(test)]
fn an_outbox_renamed_while_no_worker_runs_is_not_taken_for_another() {
    let (mut bed, mut worker) = delivering();
    worker.stop();
    bed.insert(1, 5);
    bed.sql("ALTER TABLE outbox_event RENAME TO events");
    bed.settings.outbox = format!("[[outbox]]\ntable = 'public.events'\ntopic = {:?}", bed.topic.name);
    bed.write_config();
    let checked = bed.run(&["check"]);
    assert!(checked.stdout.contains("table public.outbox_event is public.events now"), "{}", checked.stdout);
    let before = bed.inventory();
    let ended = bed.run(&["init", "--from-now"]);
    assert!(ended.stderr.contains("run `outbox-tailer recover`"), "{}", ended.stderr);
    assert_eq!(bed.inventory(), before);
    follow(&mut bed, &ended.stderr);
    let mut worker = bed.streaming();
    assert_eq!(all_is_well(&mut bed), 0);
    worker.stop();
}

#[apply(test)]
fn a_changed_publication_goes_on_as_the_message_says() {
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
        worker.streams_again(session);
        bed.insert(1, 5);
        assert_eq!(all_is_well(&mut bed), 0);
    }
    worker.stop();
}

#[apply(test)]
fn a_dropped_key_column_goes_on_as_the_message_says() {
    let (mut bed, mut worker) = delivering();
    bed.sql(
        "ALTER TABLE outbox_event ADD aggregateid bigint; UPDATE outbox_event SET aggregateid = order_id",
    );
    bed.sql("ALTER TABLE outbox_event DROP order_id");
    let insert = |bed: &mut Bed, payload: &str, revision: i64| {
        bed.sql(&format!("INSERT INTO outbox_event (aggregateid, revision, event_type, {payload}) VALUES (1, {revision}, 'OrderPaid', '{{}}')"));
    };
    insert(&mut bed, "payload", 6);
    let said = worker.refuses("columns");
    assert!(said.contains("no column \"order_id\"") && said.contains("in [[outbox]]"), "{said}");
    worker.stop();
    bed.settings.outbox = format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = {:?}\nkey = ['order_id', 'aggregateid']",
        bed.topic.name
    );
    bed.write_config();
    let mut worker = bed.streaming();
    insert(&mut bed, "payload", 7);
    assert_eq!(all_is_well(&mut bed), 0);

    // The other way that it names: what was written meanwhile is in the log without the column for good.
    bed.sql("ALTER TABLE outbox_event RENAME payload TO body");
    insert(&mut bed, "body", 8);
    let said = worker.refuses("columns");
    bed.sql("ALTER TABLE outbox_event RENAME body TO payload");
    insert(&mut bed, "payload", 9);
    bed.refusal_is_recorded();
    follow(&mut bed, &said);
    worker.streams_again(2);
    insert(&mut bed, "payload", 10);
    assert_eq!(all_is_well(&mut bed), 0);
    worker.stop();
}
