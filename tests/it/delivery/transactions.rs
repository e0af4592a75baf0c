//! Tests transactions of every shape, and the effect of other tables and DDL on the stream.

use std::collections::HashMap;
use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use postgres::types::PgLsn;

use crate::support::findings::finding;
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Load, TestEnv};
use crate::support::worker::Worker;
use crate::support::{Defer, eventually, within};

const RSS_LIMIT: u64 = 64 << 20;

/// Sums the log field `name` over all streaming sessions of a worker that has exited.
fn counted(worker: &Worker, name: &str) -> u64 {
    worker
        .logged("session ended")
        .iter()
        .map(|line| line[name].as_u64().unwrap_or(0))
        .sum()
}

fn assert_rss(worker: &Worker) {
    let peak = worker.peak_rss_bytes();
    assert!(peak < RSS_LIMIT, "the worker took {peak} bytes");
}

#[apply(test)]
#[before_release]
fn one_large_transaction_takes_less_than_64_mb() {
    let mut env = TestEnv::new();
    let rows = env.rows_exceeding_memory();
    let counted = rows > 1_000_000;
    if counted {
        env.exempt(
            EVENTS,
            "the events do not fit in memory, so they are only counted",
        );
    }
    env.init();
    let mut worker = env.start_streaming();
    env.insert_many(1, rows);
    let end: PgLsn = env.value("SELECT pg_current_wal_flush_lsn()");
    if counted {
        let limit = Duration::from_secs(3600);
        within(limit, "all rows arrive", &mut || {
            (env.topic.count() >= rows).then_some(())
        });
        assert_eq!(env.topic.count(), rows);
    } else {
        assert_eq!(env.wait_delivered().1.duplicates, 0);
    }
    env.insert(1, 1); // the slot must also follow later commits
    eventually("the slot is confirmed past it", || {
        (env.positions().0 >= end.into()).then_some(())
    });
    eprintln!("rows={rows} peak_kb={}", worker.peak_rss_bytes() >> 10);
    assert_rss(&worker);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_large_backlog_drains_in_less_than_64_mb() {
    let mut env = TestEnv::new();
    env.init();
    let rows = env.rows_exceeding_memory();
    env.insert_in_transactions(1, rows / 2, 1);
    env.insert_in_transactions(2, rows / 2, 5000);
    let mut worker = env.start_streaming();
    let (_, verdict) = env.wait_delivered();
    assert_eq!(verdict.duplicates, 0);
    env.wait_confirmed();
    assert_rss(&worker);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn long_and_short_transactions_interleave_across_restarts() {
    // Use a dedicated server, because the open transactions would block slot creation in other
    // tests.
    let mut env = TestEnv::on(Arc::new(Postgres::start(&[])), servers::shared_kafka());
    env.init();
    let mut worker = env.start_streaming();
    let mut first = env.connect();
    let mut second = env.connect();
    let mut long = first.transaction().unwrap();
    let mut longer = second.transaction().unwrap();
    // All transactions insert events for key 1, so that commit order and statement order differ.
    let insert = "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES ($1, $2, 'OrderPaid', '{}')";
    let short = |env: &mut TestEnv, revision: i64| {
        env.client.execute(insert, &[&1i64, &revision]).unwrap();
        for key in 2..20i64 {
            env.client.execute(insert, &[&key, &revision]).unwrap();
        }
    };
    long.execute(insert, &[&1i64, &1000i64]).unwrap();
    longer.execute(insert, &[&1i64, &2000i64]).unwrap();
    short(&mut env, 1);
    env.wait_delivered();
    worker.stop();

    long.execute(insert, &[&1i64, &1001i64]).unwrap();
    short(&mut env, 2);
    worker = env.start_streaming();
    long.commit().unwrap();
    short(&mut env, 3);
    worker.kill();

    longer.execute(insert, &[&1i64, &2001i64]).unwrap();
    worker = env.start_streaming();
    short(&mut env, 4);
    longer.commit().unwrap();
    short(&mut env, 5);
    let (messages, _) = env.wait_delivered();
    env.wait_confirmed();
    let mut seen = Vec::new();
    for revision in messages
        .iter()
        .filter(|m| m.key() == "1")
        .map(|m| m.header("revision").unwrap())
    {
        if !seen.contains(&revision) {
            seen.push(revision);
        }
    }
    assert_eq!(
        seen,
        ["1", "2", "1000", "1001", "3", "4", "2000", "2001", "5"]
    );
    worker.stop();
}

#[apply(test)]
fn a_row_that_a_savepoint_rolls_back_is_never_published() {
    let mut env = TestEnv::new();
    env.init();
    let mut worker = env.start_streaming();
    let row = |revision| {
        format!(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1, {revision}, 'OrderPaid', '{{}}');"
        )
    };
    let one = row(1);
    let two = row(2);
    let three = row(3);
    let four = row(4);
    env.sql(&format!(
        "BEGIN; {one} SAVEPOINT a; {two} SAVEPOINT b; {three} ROLLBACK TO b; RELEASE a; {four} COMMIT"
    ));
    let (messages, _) = env.wait_delivered();
    let revisions: Vec<_> = messages
        .iter()
        .map(|m| m.header("revision").unwrap())
        .collect();
    assert_eq!(revisions, ["1", "2", "4"]);
    worker.stop();
}

const PARTITIONED: &str = "CREATE TABLE outbox_event (
    event_id uuid NOT NULL DEFAULT gen_random_uuid(), order_id bigint NOT NULL, revision bigint NOT NULL, event_type text NOT NULL,
    payload jsonb NOT NULL, day int NOT NULL, PRIMARY KEY (event_id, day)) PARTITION BY RANGE (day);
    CREATE TABLE outbox_1 PARTITION OF outbox_event FOR VALUES FROM (1) TO (2);
    CREATE TABLE outbox_2 PARTITION OF outbox_event FOR VALUES FROM (2) TO (3)";

fn partitioned(postgres: Arc<Postgres>) -> TestEnv {
    let mut env = TestEnv::with(postgres, servers::shared_kafka(), PARTITIONED, &[]);
    if env.postgres.version == "14" {
        env.configure(set().postgres("accept_partitions_on_14 = true"));
    }
    env.init();
    env
}

fn insert_day(env: &mut TestEnv, table: &str, day: i32, events: i64) {
    let sql = format!(
        "INSERT INTO {table} (order_id, revision, event_type, payload, day)
         SELECT 1, {day} * 1000 + n, 'OrderPaid', '{{}}', {day} FROM generate_series(1, {events}) n"
    );
    env.sql(&sql);
}

#[apply(test)]
fn a_partitioned_outbox_accepts_new_partitions_while_running() {
    check_new_partitions(servers::shared_postgres());
}

#[apply(test)]
#[before_release]
fn postgresql_14_streams_a_filled_partition_that_is_attached_as_in_the_manual() {
    check_new_partitions(Arc::new(Postgres::start_version("14", &[])));
}

#[apply(test)]
#[before_release]
fn postgresql_14_refuses_only_a_new_partitioned_outbox() {
    let postgres = Arc::new(Postgres::start_version("14", &[]));
    let mut env = TestEnv::with(postgres, servers::shared_kafka(), PARTITIONED, &[]);
    let accept = |env: &mut TestEnv, accepts: bool| {
        env.configure(set().postgres(format!("accept_partitions_on_14 = {accepts}")));
        finding(env, "init", "partitioned_outbox").is_none()
    };
    assert!(!accept(&mut env, false));
    let says = [
        "public.outbox_event is partitioned",
        "accept_partitions_on_14 = true",
    ];
    env.assert_usage_error(&["init"], &says);
    env.assert_usage_error(&["init", "--dry-run"], &says);
    assert!(accept(&mut env, true));
    env.init();

    assert!(accept(&mut env, false));
    env.run_ok(&["init"]);
    let mut worker = env.start_streaming();
    insert_day(&mut env, "outbox_event", 1, 10);
    env.wait_delivered();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn postgresql_14_refuses_a_recovery_into_a_table_that_has_become_partitioned() {
    let postgres = Arc::new(Postgres::start_version("14", &[]));
    let mut env = TestEnv::on(postgres, servers::shared_kafka());
    env.configure(set().postgres("accept_partitions_on_14 = false"));
    env.init();
    env.sql(&format!(
        "DROP TABLE outbox_event; {PARTITIONED};
         ALTER PUBLICATION {0} SET (publish = 'insert, update'); ALTER PUBLICATION {0} ADD TABLE outbox_event",
        env.publication
    ));
    env.assert_usage_error(&["recover"], &["accept_partitions_on_14 = true"]);
}

fn check_new_partitions(postgres: Arc<Postgres>) {
    let is_14 = postgres.version == "14";
    let mut env = partitioned(postgres);
    assert_eq!(finding(&env, "run", "attached_partitions").is_some(), is_14);
    let mut worker = env.start_streaming();
    insert_day(&mut env, "outbox_event", 1, 10);
    insert_day(&mut env, "outbox_2", 2, 10);
    env.sql("CREATE TABLE outbox_3 PARTITION OF outbox_event FOR VALUES FROM (3) TO (4)");
    insert_day(&mut env, "outbox_event", 3, 10);
    insert_day(&mut env, "outbox_3", 3, 10);
    worker.wait_for_log("new partitions");
    // Rows inserted before a table becomes a partition are not streamed.
    env.sql("CREATE TABLE outbox_4 (LIKE outbox_event INCLUDING ALL)");
    insert_day(&mut env, "outbox_4", 4, 5);
    env.sql("ALTER TABLE outbox_event ATTACH PARTITION outbox_4 FOR VALUES FROM (4) TO (5)");
    if is_14 {
        env.sql("CREATE PUBLICATION outbox_refresh; DROP PUBLICATION outbox_refresh");
    }
    insert_day(&mut env, "outbox_event", 4, 1);
    env.sql("CREATE TABLE outbox_5 (LIKE outbox_event INCLUDING ALL)");
    env.sql("ALTER TABLE outbox_event ATTACH PARTITION outbox_5 FOR VALUES FROM (5) TO (6)");
    insert_day(&mut env, "outbox_event", 5, 2);
    let detach = "ALTER TABLE outbox_event DETACH PARTITION outbox_1; DROP TABLE outbox_1";
    env.sql(detach);
    insert_day(&mut env, "outbox_event", 3, 10);
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (53, 0));
    env.wait_confirmed();
    assert!(worker.halts().is_empty());
    worker.stop();
    // The accepted partitions persist across a restart.
    worker = env.start_streaming();
    insert_day(&mut env, "outbox_event", 3, 1);
    env.wait_delivered();
    worker.stop();
}

#[apply(test)]
fn a_reattached_partition_halts_the_worker() {
    let mut env = partitioned(servers::shared_postgres());
    let mut worker = env.start_streaming();
    insert_day(&mut env, "outbox_event", 1, 10);
    insert_day(&mut env, "outbox_event", 2, 10);
    env.wait_delivered();
    env.wait_confirmed();
    let delivered = env.committed();
    env.sql("ALTER TABLE outbox_event DETACH PARTITION outbox_2");
    insert_day(&mut env, "outbox_2", 2, 10); // never streamed
    env.sql("BEGIN"); // otherwise the worker might halt before the last event is inserted
    env.sql("ALTER TABLE outbox_event ATTACH PARTITION outbox_2 FOR VALUES FROM (2) TO (3)");
    insert_day(&mut env, "outbox_event", 1, 1);
    env.sql("COMMIT");
    let message = worker.wait_for_refusal("publication");
    assert!(message.contains("detached and attached again"), "{message}");
    let (confirmed, _) = env.positions();
    let last = env.committed().events.last().unwrap().end_lsn;
    assert!(confirmed < last, "nothing after the change is confirmed");
    worker.stop();
    let mut worker = env.start();
    worker.wait_for_refusal("publication");
    let messages = env.topic.wait_for(delivered.ids());
    crate::support::oracle::check(&env.committed(), &messages);
}

/// The first phase of DETACH CONCURRENTLY updates the partition's catalog row while it is still
/// attached.
#[apply(test)]
fn a_concurrent_detach_does_not_halt_the_worker() {
    let mut env = partitioned(servers::shared_postgres());
    let mut worker = env.start_streaming();
    insert_day(&mut env, "outbox_event", 2, 10);
    let mut reader = env.connect();
    let mut transaction = reader.transaction().unwrap();
    transaction
        .query("SELECT count(*) FROM outbox_event", &[])
        .unwrap();
    let mut other = env.connect();
    let detaching = std::thread::spawn(move || {
        other
            .batch_execute("ALTER TABLE outbox_event DETACH PARTITION outbox_2 CONCURRENTLY")
            .unwrap();
    });
    let pending = "SELECT count(*) FROM pg_inherits WHERE inhdetachpending";
    eventually("the detach waits for the reader", || {
        (env.value::<i64>(pending) == 1).then_some(())
    });
    insert_day(&mut env, "outbox_event", 1, 5);
    env.wait_confirmed();
    transaction.commit().unwrap();
    detaching.join().unwrap();
    insert_day(&mut env, "outbox_event", 1, 5);
    env.wait_delivered();
    env.wait_confirmed();
    assert!(worker.halts().is_empty(), "{:#?}", worker.log());
    worker.stop();
}

#[apply(test)]
fn an_unlogged_partition_halts_the_worker() {
    let mut env = partitioned(servers::shared_postgres());
    let mut worker = env.start_streaming();
    insert_day(&mut env, "outbox_event", 1, 10);
    env.wait_delivered();
    env.wait_confirmed();
    env.sql("BEGIN"); // otherwise the worker might halt before the last event is inserted
    env.sql("CREATE UNLOGGED TABLE outbox_3 PARTITION OF outbox_event FOR VALUES FROM (3) TO (4)");
    insert_day(&mut env, "outbox_event", 3, 5); // not in the WAL
    insert_day(&mut env, "outbox_event", 1, 1);
    env.sql("COMMIT");
    let message = worker.wait_for_refusal("publication");
    assert!(message.contains("not WAL-logged"), "{message}");
    worker.stop();
    let mut worker = env.start();
    worker.wait_for_refusal("publication");
    env.wait_delivered();
}

/// A foreign table's rows are never in the WAL. Detecting that needs no working foreign server.
#[apply(test)]
fn a_foreign_table_partition_halts_the_worker() {
    // A table with a unique index cannot have a foreign partition.
    let tables = PARTITIONED.replace(", PRIMARY KEY (event_id, day)", "");
    let foreign = "CREATE FOREIGN DATA WRAPPER none; CREATE SERVER nowhere FOREIGN DATA WRAPPER none;
        CREATE FOREIGN TABLE outbox_3 PARTITION OF outbox_event FOR VALUES FROM (3) TO (4) SERVER nowhere";
    let env = || {
        TestEnv::with(
            servers::shared_postgres(),
            servers::shared_kafka(),
            &tables,
            &[],
        )
    };
    let mut late = env();
    late.sql(foreign);
    let publication = late.publication.clone();
    late.sql(&format!(
        "CREATE PUBLICATION {publication} FOR TABLE outbox_event WITH (publish_via_partition_root = true)"
    ));
    late.assert_usage_error(
        &["init"],
        &["partition public.outbox_event/", "is not WAL-logged"],
    );

    let mut env = env();
    env.configure(set().without_updates());
    env.init();
    let mut worker = env.start_streaming();
    insert_day(&mut env, "outbox_event", 1, 10);
    env.wait_delivered();
    env.wait_confirmed();
    env.sql(foreign);
    insert_day(&mut env, "outbox_event", 1, 1);
    let message = worker.wait_for_refusal("publication");
    assert!(message.contains("is not WAL-logged"), "{message}");
    worker.stop();
    let mut worker = env.start();
    worker.wait_for_refusal("publication");
}

/// After the attach, the outbox rows are published under the parent's name, which is not
/// configured.
#[apply(test)]
fn an_outbox_attached_to_a_published_table_halts_the_worker() {
    let root = "CREATE TABLE all_events (LIKE outbox_event) PARTITION BY RANGE (order_id)";
    let attach = "ALTER TABLE all_events ATTACH PARTITION outbox_event DEFAULT";
    let publication = |env: &mut TestEnv| {
        let make = format!(
            "CREATE PUBLICATION {} FOR ALL TABLES WITH (publish = 'insert, update', publish_via_partition_root = true)",
            env.publication
        );
        env.sql(&make);
    };
    let mut late = TestEnv::new();
    publication(&mut late);
    late.sql(&format!("{root}; {attach}"));
    late.assert_usage_error(
        &["init"],
        &["public.outbox_event is a partition or child of another table"],
    );

    let mut env = TestEnv::new();
    // No more outbox rows are streamed, so only idle position writes, triggered by other WAL,
    // detect the change.
    env.configure(set().worker("idle_interval_ms = 100"));
    env.sql(root);
    publication(&mut env);
    env.init();
    let mut worker = env.start_and_deliver(5);
    env.sql(attach);
    env.insert(1, 1);
    env.sql("CREATE TABLE noise AS SELECT repeat('x', 900) FROM generate_series(1, 2000)");
    let message = worker.wait_for_refusal("publication");
    assert!(
        message.contains("public.outbox_event is a partition or child of another table"),
        "{message}"
    );
    worker.stop();
    let mut worker = env.start();
    worker.wait_for_refusal("publication");
    // PostgreSQL 14 keeps streaming the table under its own name, so the last event might arrive.
    let at_most = if env.postgres.version == "14" { 6 } else { 5 };
    assert!((5..=at_most).contains(&env.topic.count()));
}

#[apply(test)]
fn columns_are_added_dropped_moved_and_renamed_under_load() {
    let mut env = TestEnv::new();
    env.init();
    let mut worker = env.start_streaming();
    let load = Load::start(&env, 2, Duration::from_millis(3));
    let row = |revision: i64, kind: &str| {
        format!(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (9999, {revision}, '{kind}', '{{\"n\": {revision}}}');"
        )
    };
    let steps = [
        "ALTER TABLE outbox_event ADD COLUMN extra int DEFAULT 7".to_owned(),
        row(1, "added"),
        "ALTER TABLE outbox_event ADD COLUMN another text; ALTER TABLE outbox_event DROP COLUMN extra"
            .to_owned(),
        row(2, "dropped"),
        // A column that is dropped and added again moves to the end.
        format!(
            "BEGIN; ALTER TABLE outbox_event DROP COLUMN event_type;
             ALTER TABLE outbox_event ADD COLUMN event_type text NOT NULL DEFAULT 'none'; {} COMMIT",
            row(3, "moved")
        ),
        row(4, "last"),
        "ALTER TABLE outbox_event RENAME COLUMN another TO other".to_owned(),
        row(5, "renamed"),
    ];
    for step in &steps {
        env.sql(step);
    }
    load.stop();
    let (messages, verdict) = env.wait_delivered();
    assert_eq!(verdict.duplicates, 0);
    env.wait_confirmed();
    let of_ours: Vec<_> = messages
        .iter()
        .filter(|m| m.key() == "9999")
        .map(|m| (m.header("eventType").unwrap(), m.value()))
        .collect();
    let expected = ["added", "dropped", "moved", "last", "renamed"]
        .iter()
        .zip(1..);
    let expected: Vec<_> = expected
        .map(|(kind, n)| ((*kind).to_owned(), format!("{{\"n\": {n}}}")))
        .collect();
    assert_eq!(of_ours, expected);
    worker.stop();
}

/// Creates a publication with PostgreSQL's default, which publishes all operations.
fn default_publication(env: &mut TestEnv) {
    let make = format!(
        "ALTER TABLE outbox_event REPLICA IDENTITY FULL; CREATE PUBLICATION {} FOR TABLE outbox_event",
        env.publication
    );
    env.sql(&make);
}

#[apply(test)]
fn a_row_deleted_in_its_own_transaction_is_published() {
    for everything in [false, true] {
        let mut env = TestEnv::new();
        if everything {
            default_publication(&mut env);
        }
        env.init();
        let mut worker = env.start_streaming();
        env.sql(
            "BEGIN; INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (9, 1, 'OrderPaid', '{\"a\": 1}');
             DELETE FROM outbox_event; COMMIT",
        );
        let (messages, _) = env.wait_delivered();
        assert_eq!(
            messages.iter().map(|m| m.value()).collect::<Vec<_>>(),
            [r#"{"a": 1}"#]
        );
        env.wait_confirmed();
        worker.stop();
        assert_eq!(counted(&worker, "ignored_deletes"), u64::from(everything));
    }
}

#[apply(test)]
fn updates_and_deletes_are_ignored_and_counted() {
    let mut env = TestEnv::new();
    default_publication(&mut env);
    env.init();
    let mut worker = env.start_streaming();
    for revision in 1..=300i64 {
        env.insert(revision % 7, 1);
        env.sql("UPDATE outbox_event SET event_type = 'Published' WHERE event_type <> 'Published'");
    }
    env.sql("DELETE FROM outbox_event");
    env.insert(100, 1);
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (301, 0));
    env.wait_confirmed();
    worker.stop();
    assert_eq!(
        (
            counted(&worker, "ignored_updates"),
            counted(&worker, "ignored_deletes")
        ),
        (300, 300)
    );
    worker.wait_for_log("only inserts and updates are needed");
    assert!(worker.log().len() < 20, "{:#?}", worker.log());
}

#[apply(test)]
fn rollbacks_and_empty_transactions_produce_no_record() {
    let mut env = TestEnv::new();
    env.sql("CREATE TABLE other (n int)");
    env.init();
    let mut worker = env.start_streaming();
    let row = "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1, 1, 'OrderPaid', '{}')";
    for n in 0..300 {
        env.sql(&format!("BEGIN; {row}; ROLLBACK"));
        env.sql(&format!("INSERT INTO other VALUES ({n})"));
    }
    let before: PgLsn = env.value("SELECT pg_current_wal_insert_lsn()");
    env.sql(row);
    let (messages, _) = env.wait_delivered();
    assert_eq!(messages.len(), 1);
    env.wait_confirmed();
    assert!(env.positions().0 >= u64::from(before));
    worker.stop();
}

#[apply(test)]
fn truncates_are_ignored_and_counted() {
    let mut env = TestEnv::new();
    env.sql("CREATE TABLE other (n int)");
    default_publication(&mut env);
    env.init();
    env.exempt(EVENTS, "the same id is inserted twice");
    // The first change that this worker sees on the table is the truncation.
    let mut worker = env.start_streaming();
    env.sql("TRUNCATE outbox_event");
    let row = |env: &mut TestEnv, id: u8| {
        let sql = format!(
            "INSERT INTO outbox_event VALUES ('00000000-0000-0000-0000-{id:012}', 1, {id}, 'OrderPaid', '{{}}')"
        );
        env.sql(&sql);
    };
    row(&mut env, 1);
    env.sql("TRUNCATE outbox_event, other RESTART IDENTITY CASCADE");
    row(&mut env, 1); // a reused id is a new event, not a duplicate
    row(&mut env, 2);
    eventually("three messages", || (env.topic.count() >= 3).then_some(()));
    let ids: Vec<_> = env.topic.read().iter().map(|m| m.id()).collect();
    let id = |n: u8| format!("00000000-0000-0000-0000-{n:012}");
    assert_eq!(ids, [id(1), id(1), id(2)]);
    env.wait_confirmed();
    worker.stop();
    assert_eq!(counted(&worker, "ignored_truncates"), 2);
}

#[apply(test)]
fn prepared_transactions_are_published_when_committed() {
    // Use a dedicated server, because prepared transactions block slot creation.
    let server = Postgres::start(&["max_prepared_transactions=10"]);
    let mut env = TestEnv::on(Arc::new(server), servers::shared_kafka());
    env.init();
    let mut worker = env.start_streaming();
    let one = format!("{}_1", env.slot);
    let two = format!("{}_2", env.slot);
    let prepare = |env: &mut TestEnv, key: i64, name: &str| {
        env.sql("BEGIN");
        env.insert(key, 3);
        env.sql(&format!("PREPARE TRANSACTION '{name}'"));
    };
    let url = env.postgres.url(&env.database);
    // A prepared transaction left behind would hold up every later `init` on this server.
    let _clean = Defer(|| {
        let mut client = postgres::Client::connect(&url, postgres::NoTls).unwrap();
        for name in [&one, &two] {
            let _ = client.batch_execute(&format!("ROLLBACK PREPARED '{name}'"));
        }
    });
    prepare(&mut env, 1, &one);
    prepare(&mut env, 2, &two);
    env.insert(3, 1);
    env.wait_delivered();
    env.wait_confirmed();
    assert_eq!(env.topic.count(), 1);
    worker.stop();
    worker = env.start_streaming();
    env.sql(&format!("COMMIT PREPARED '{one}'"));
    env.sql(&format!("ROLLBACK PREPARED '{two}'"));
    env.insert(3, 1);
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (5, 0));
    assert!(messages.iter().all(|m| m.key() != "2"));
    worker.stop();
}

#[apply(test)]
#[before_release]
fn logical_messages_are_ignored() {
    let mut env = TestEnv::new();
    env.init();
    let mut worker = env.start_streaming();
    for round in 1..=3 {
        for _ in 0..30 {
            env.sql("SELECT pg_logical_emit_message(false, 'hb', 'x')");
            env.insert(round, 1);
            env.sql("BEGIN; SELECT pg_logical_emit_message(true, 'foo', 'y')");
            env.insert(round, 1);
            env.sql("SELECT pg_logical_emit_message(false, 'hb', 'x'); COMMIT");
        }
        env.sql("SELECT pg_logical_emit_message(true, 'foo', 'last'); SELECT pg_logical_emit_message(false, 'hb', 'last')");
        env.wait_delivered();
        worker.stop();
        worker = env.start_streaming();
    }
    env.insert(9, 1);
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (181, 0));
    env.wait_confirmed();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_copy_killed_half_way_replays_from_its_start() {
    const ROWS: i64 = 20_000;
    let mut env = TestEnv::new();
    // Slow the worker down so that it can be killed half way, and let only commits advance the
    // position.
    env.configure(
        set()
            .properties("\"linger.ms\" = 50")
            .worker("window_events = 100\nidle_interval_ms = 600000"),
    );
    env.init();
    let mut worker = env.start_and_deliver(10);
    let before: PgLsn = env.value("SELECT pg_current_wal_insert_lsn()");
    let mut copy = env
        .client
        .copy_in("COPY outbox_event (order_id, revision, event_type, payload) FROM STDIN")
        .unwrap();
    for n in 0..ROWS {
        writeln!(
            copy,
            "{}\t{}\tOrderPaid\t{{\"n\": {n}}}",
            100 + n % 50,
            1 + n / 50
        )
        .unwrap();
    }
    copy.finish().unwrap();
    eventually("1,000 rows are in Kafka", || {
        (env.topic.count() >= 1_000).then_some(())
    });
    worker.kill();
    let at_the_kill = env.topic.count();
    assert!(
        at_the_kill < ROWS,
        "killed too late: {at_the_kill} rows were in Kafka"
    );
    env.settings.properties.clear();
    env.configure(set().worker("idle_interval_ms = 600000"));
    worker = env.start_streaming();
    let (_, verdict) = env.wait_delivered();
    assert!(
        verdict.duplicates as i64 >= at_the_kill - 10,
        "the transaction is replayed from its start"
    );
    env.wait_confirmed();
    let committed = env.committed();
    let end = committed.events.last().unwrap().end_lsn;
    for confirmed in env.sampled() {
        let inside = confirmed > u64::from(before) && confirmed < end;
        assert!(
            !inside,
            "{confirmed:X} is inside the transaction ({before}, {end:X})"
        );
    }
    worker.stop();
}

#[apply(test)]
fn the_order_of_a_key_is_the_order_of_commits() {
    let mut env = TestEnv::new();
    env.init();
    let mut worker = env.start_streaming();
    let mut other = env.connect();
    let insert = "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (7, $1, 'OrderPaid', '{}')";
    let mut first = other.transaction().unwrap();
    first.execute(insert, &[&1i64]).unwrap();
    env.client.execute(insert, &[&2i64]).unwrap();
    first.commit().unwrap();
    env.sql("BEGIN");
    for revision in 3..=5i64 {
        env.client.execute(insert, &[&revision]).unwrap();
    }
    env.sql("COMMIT");
    let (messages, _) = env.wait_delivered();
    let revisions: Vec<_> = messages
        .iter()
        .map(|m| m.header("revision").unwrap())
        .collect();
    assert_eq!(revisions, ["2", "1", "3", "4", "5"]);
    worker.stop();
}

#[apply(test)]
fn other_tables_in_the_publication_are_ignored() {
    let mut env = TestEnv::new();
    env.sql("CREATE TABLE orders (order_id bigint, payload text)");
    let make = format!(
        "CREATE PUBLICATION {} FOR ALL TABLES WITH (publish = 'insert, update')",
        env.publication
    );
    env.sql(&make);
    env.init();
    let mut worker = env.start_streaming();
    worker.wait_for_log("every table of the database");
    for key in 0..10 {
        env.sql(
            "BEGIN; INSERT INTO orders SELECT n, repeat('x', 100) FROM generate_series(1, 2000) n",
        );
        env.insert(key, 1);
        env.sql(
            "COMMIT; INSERT INTO orders SELECT n, repeat('x', 100) FROM generate_series(1, 2000) n",
        );
    }
    env.insert(10, 1); // once this event arrives, all earlier rows have been counted
    let ids: Vec<String> = env
        .client
        .query(
            "SELECT event_id::text FROM outbox_event ORDER BY order_id",
            &[],
        )
        .unwrap()
        .iter()
        .map(|row| row.get(0))
        .collect();
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (ids.len(), 0));
    env.wait_confirmed();
    worker.stop();
    // The publication also includes the worker's own tables.
    assert!(counted(&worker, "ignored_other_tables") >= 40_000);
    assert!(worker.log().len() < 20, "{:#?}", worker.log());
}

#[apply(test)]
#[before_release]
fn the_slot_of_an_idle_outbox_advances_while_other_tables_are_busy() {
    let mut env = TestEnv::new();
    env.configure(set().worker("idle_interval_ms = 500"));
    env.init();
    let mut worker = env.start_and_deliver(1);
    let mut other = env.postgres.connect("postgres");
    let place = "SELECT restart_lsn FROM pg_replication_slots WHERE slot_name = $1";
    let slot = env.slot.clone();
    let mut here = env.connect();
    for neighbour in [&mut here, &mut other] {
        let restart_before: PgLsn = env.client.query_one(place, &[&slot]).unwrap().get(0);
        let noise = format!("noise_{slot}");
        neighbour
            .batch_execute(&format!("CREATE TABLE {noise} (t text)"))
            .unwrap();
        for _ in 0..6 {
            let insert = format!(
                "INSERT INTO {noise} SELECT repeat(md5(n::text), 30) FROM generate_series(1, 8000) n"
            );
            neighbour.batch_execute(&insert).unwrap();
        }
        neighbour
            .batch_execute(&format!("DROP TABLE {noise}"))
            .unwrap();
        let written: PgLsn = env.value("SELECT pg_current_wal_insert_lsn()");
        let written = u64::from(written) - (16 << 20);
        env.sql("CHECKPOINT");
        eventually("the slot follows to within 16 MB", || {
            (env.positions().0 > written).then_some(())
        });
        eventually("the server may remove WAL", || {
            env.sql("CHECKPOINT");
            let restart: PgLsn = env.client.query_one(place, &[&slot]).unwrap().get(0);
            (restart > restart_before).then_some(())
        });
    }
    env.insert(1, 1);
    let (_, verdict) = env.wait_delivered();
    assert_eq!(verdict.duplicates, 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn an_idle_database_is_not_kept_busy_by_position_writes() {
    for version in ["18", "14"] {
        let postgres = Postgres::start_version(version, &["autovacuum=off"]);
        let mut env = TestEnv::on(Arc::new(postgres), servers::shared_kafka());
        env.configure(set().worker("idle_interval_ms = 100\nposition_interval_ms = 10"));
        env.init();
        let mut worker = env.start_and_deliver(5);
        let row = "SELECT xmin::text || ' ' || updated_at FROM outbox_tailer.position";
        let written: String = env.value(row);
        let watched = Instant::now();
        // Check for fifty idle intervals that the row is not written.
        while watched.elapsed() < Duration::from_secs(5) {
            assert_eq!(env.value::<String>(row), written, "PostgreSQL {version}");
            std::thread::sleep(Duration::from_millis(50));
        }
        env.wait_delivered();
        worker.stop();
    }
}

#[apply(test)]
fn the_flush_position_never_goes_back() {
    let mut env = TestEnv::new();
    env.sql("CREATE TABLE noise (t text)");
    env.init();
    let mut worker = env.start_streaming();
    let stop = Arc::new(AtomicBool::new(false));
    let seen = Arc::new(AtomicUsize::new(0));
    let watcher = {
        let seen = Arc::clone(&seen);
        let stop = Arc::clone(&stop);
        let slot = env.slot.clone();
        let mut client = env.connect();
        std::thread::spawn(move || {
            let sql = "SELECT pid, flush_lsn FROM pg_stat_replication
                       JOIN pg_replication_slots ON active_pid = pid WHERE slot_name = $1 AND flush_lsn IS NOT NULL";
            let mut last: HashMap<i32, PgLsn> = HashMap::new();
            while !stop.load(Ordering::Relaxed) {
                for row in client.query(sql, &[&slot]).unwrap() {
                    let (pid, flushed): (i32, PgLsn) = (row.get(0), row.get(1));
                    let before = last.insert(pid, flushed).unwrap_or(PgLsn::from(1));
                    assert!(
                        before <= flushed,
                        "flush_lsn of PID {pid} went from {before} to {flushed}"
                    );
                }
                seen.store(last.len(), Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(5)); // the rate of sampling
            }
        })
    };
    let wait_until_seen = |connections: usize| {
        eventually("the watcher has seen this connection", || {
            (seen.load(Ordering::Relaxed) >= connections || watcher.is_finished()).then_some(())
        });
    };
    let load = Load::start(&env, 3, Duration::from_millis(2));
    for reconnect in 2..=4 {
        let before = env.topic.count();
        env.sql("INSERT INTO noise SELECT repeat('x', 500) FROM generate_series(1, 2000)");
        eventually("events flow", || {
            (env.topic.count() > before + 200).then_some(())
        });
        wait_until_seen(reconnect - 1);
        env.terminate("walsender");
        worker.wait_for_session(reconnect);
    }
    load.stop();
    let (_, _) = env.wait_delivered();
    env.wait_confirmed();
    wait_until_seen(4);
    stop.store(true, Ordering::Relaxed);
    watcher.join().unwrap();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn ten_restarts_cause_no_duplicates() {
    let mut env = TestEnv::new();
    env.settings.worker = "position_interval_ms = 600000".to_owned(); // only the stop writes the position
    env.write_config();
    env.init();
    for round in 1..=10 {
        let mut worker = env.start_streaming();
        env.insert(round, 50);
        eventually("all are in the topic", || {
            (env.topic.count() >= round * 50).then_some(())
        });
        worker.stop();
        env.wait_confirmed(); // the stopped worker must have confirmed everything
    }
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (500, 0));
}
