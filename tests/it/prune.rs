//! `prune` deletes only rows whose events are proven to be in Kafka.

mod histories;
mod rule;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::support::cost::{beside_a_writer, measured};
use crate::support::findings::{grant_for, grant_passes};
use crate::support::pruning::{
    EAGER, calm, eager, partitioned, prune, prune_leaving_unproven, refused, stored,
    watermark_after, watermark_passed,
};
use crate::support::servers::{self, Postgres, is_at_least};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Invariant, OUTBOX, POSITIONS, TestEnv};
use crate::support::worker::{self, Worker};
use crate::support::{eventually, within};

/// Returns the ids of a key's rows.
fn of_key(env: &mut TestEnv, key: i64) -> BTreeSet<String> {
    let rows = env
        .client
        .query(
            "SELECT event_id::text FROM outbox_event WHERE order_id = $1",
            &[&key],
        )
        .unwrap();
    rows.iter().map(|row| row.get(0)).collect()
}

/// Starts a worker, publishes `events` events of key 1, and waits for a watermark after them.
fn delivered(env: &mut TestEnv, events: i64) -> Worker {
    env.init();
    let worker = env.start_streaming();
    env.insert(1, events);
    env.wait_delivered();
    watermark_passed(env);
    worker
}

#[apply(test)]
fn delivered_events_are_deleted_and_others_are_kept() {
    let mut env = calm();
    let mut worker = delivered(&mut env, 1000);
    worker.stop();
    env.insert(2, 10); // committed, not published
    let undelivered = of_key(&mut env, 2);

    let some = prune(&env, &["--max-rows", "300", "--batch-rows", "70"]);
    assert!(
        some.stdout
            .starts_with("deleted 300 delivered events committed before "),
        "{}",
        some.stdout
    );
    assert_eq!(stored(&mut env).len(), 710);
    let rest = prune(&env, &["--json"]);
    let report = rest.json();
    assert_eq!(
        (&report["rows"], &report["dry_run"]),
        (&700.into(), &false.into())
    );
    assert_eq!(stored(&mut env), undelivered);
    let audited: Vec<i64> = env
        .client
        .query(
            "SELECT (detail->>'rows')::bigint FROM outbox_tailer.audit WHERE action = 'prune' ORDER BY id",
            &[],
        )
        .unwrap()
        .iter()
        .map(|row| row.get(0))
        .collect();
    assert_eq!(audited, [300, 700]);
    assert!(
        prune(&env, &[])
            .stdout
            .starts_with("deleted 0 delivered events")
    );

    let mut worker = env.start_streaming();
    env.wait_delivered();
    watermark_passed(&mut env);
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty());
    worker.stop();
}

#[apply(test)]
fn the_retention_counts_from_the_watermark_and_a_wrong_clock_deletes_nothing() {
    let mut env = calm();
    let mut worker = delivered(&mut env, 5);
    worker.stop();
    let keeps = |env: &mut TestEnv, retention: &str| {
        let output = env.run(&["prune", "--retention", retention]);
        assert_eq!(output.code, Some(0), "{}", output.stderr);
        for text in ["nothing to delete", "counts from the first watermark"] {
            assert!(output.stdout.contains(text), "{}", output.stdout);
        }
        assert_eq!(stored(env).len(), 5);
    };
    keeps(&mut env, "1h");
    // The clock was a day behind for the last watermark. It follows a recent one, so it counts as
    // recent too.
    env.sql(
        "UPDATE outbox_tailer.watermark SET written_by = DEFAULT, taken_at = taken_at - interval '1 day'
         WHERE lsn = (SELECT max(lsn) FROM outbox_tailer.watermark)",
    );
    keeps(&mut env, "1h");
    // Watermarks recorded while the clock was a year ahead are ignored.
    env.sql("UPDATE outbox_tailer.watermark SET written_by = DEFAULT, taken_at = now() + interval '1 year'");
    keeps(&mut env, "0s");
    env.sql("UPDATE outbox_tailer.watermark SET written_by = DEFAULT, taken_at = now() - interval '2 hours'");
    keeps(&mut env, "3h");
    let output = env.run(&["prune", "--retention", "1h"]);
    assert!(
        output.stdout.starts_with("deleted 5 delivered events"),
        "{output:#?}"
    );
    let mistake = env.run(&["prune", "--retention", "1 hour"]);
    assert_eq!(mistake.code, Some(2), "{}", mistake.stderr);
}

#[apply(test)]
fn a_dry_run_counts_and_deletes_nothing() {
    let mut env = calm();
    let mut worker = delivered(&mut env, 100);
    worker.stop();
    env.wait_slot_released();
    env.insert(2, 10);
    let before = (env.inventory(), stored(&mut env));
    let dry = prune(&env, &["--dry-run"]);
    assert!(
        dry.stdout.starts_with("would delete 100 delivered events"),
        "{}",
        dry.stdout
    );
    assert_eq!((env.inventory(), stored(&mut env)), before);
}

#[apply(test)]
fn rows_that_were_never_streamed_are_kept_after_updates_and_rewrites() {
    let mut env = calm();
    env.configure(set().worker(format!("{EAGER}\n[prune]\ncompare_values = false")));
    env.insert(7, 20);
    let before_the_slot = of_key(&mut env, 7);
    env.init_with(&["--from-now"]);
    let mut worker = env.start_streaming();
    env.insert(1, 20);
    env.wait_delivered();
    // Give the old rows new xmins.
    env.sql("UPDATE outbox_event SET event_type = 'Corrected' WHERE revision % 2 = 0");
    env.sql("ALTER TABLE outbox_event ADD COLUMN noise double precision DEFAULT random()");
    env.sql("VACUUM FULL outbox_event");
    env.sql("VACUUM FREEZE outbox_event");
    watermark_passed(&mut env);
    prune(&env, &[]);
    assert_eq!(stored(&mut env), before_the_slot);
    worker.stop();
}

#[apply(test)]
fn a_skipped_event_is_kept() {
    let table = OUTBOX.replace("order_id bigint NOT NULL", "order_id bigint");
    let mut env = eager(TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        &table,
        &[],
    ));
    let mut worker = delivered(&mut env, 5);
    let id: String = env.value(
        "INSERT INTO outbox_event (revision, event_type, payload) VALUES (1, 'OrderPaid', '{}') RETURNING event_id::text",
    );
    worker.wait_for_refusal("poison");
    // Events before the unpublishable one are still published and pruned.
    prune(&env, &[]);
    assert_eq!(stored(&mut env), BTreeSet::from([id.clone()]));
    eventually("the refusal is recorded", || {
        (env.run(&["skip", &id]).code == Some(0)).then_some(())
    });
    env.skipped_ids.insert(id.clone());
    worker.wait_for_session(2);
    env.insert(1, 5);
    watermark_passed(&mut env);
    prune(&env, &[]);
    assert_eq!(stored(&mut env), BTreeSet::from([id]));
    worker.stop();
}

/// A snapshot lists no subtransactions, so `pg_visible_in_snapshot` reports an open one as
/// finished.
#[apply(test)]
fn a_subtransaction_that_was_open_at_the_watermark_is_not_treated_as_finished() {
    let mut env = calm();
    let mut worker = delivered(&mut env, 5);
    let insert = "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (5, 1, 'OrderPaid', '{}')";
    let mut open = env.connect();
    open.batch_execute("BEGIN; SELECT pg_current_xact_id(); SAVEPOINT a; SAVEPOINT b")
        .unwrap();
    open.batch_execute(insert).unwrap();
    let row = open
        .query_one(
            "SELECT pg_current_xact_id()::text::bigint - age(xmin) FROM outbox_event WHERE order_id = 5",
            &[],
        )
        .unwrap();
    let xid: i64 = row.get(0);
    let output = format!("pg_visible_in_snapshot('{xid}'::xid8, w.snapshot)");
    watermark_after(
        &mut env,
        &format!("pg_snapshot_xmax(w.snapshot)::text::bigint > {xid} + 1"),
    );
    worker.stop();
    open.batch_execute("COMMIT").unwrap(); // not published
    let naive = format!("SELECT bool_or({output}) FROM outbox_tailer.watermark w");
    assert!(
        env.value::<bool>(&naive),
        "the test did not reproduce the misleading snapshot"
    );
    prune(&env, &[]);
    assert_eq!(stored(&mut env), of_key(&mut env, 5));
    assert_eq!(stored(&mut env).len(), 1);
}

#[apply(test)]
fn a_changed_type_of_the_id_column_is_refused() {
    let table = OUTBOX.replace(
        "event_id uuid PRIMARY KEY DEFAULT gen_random_uuid()",
        "event_id text PRIMARY KEY DEFAULT upper(gen_random_uuid()::text)",
    );
    let mut env = eager(TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        &table,
        &[],
    ));
    env.insert(7, 3);
    env.init_with(&["--from-now"]);
    let mut worker = env.start_streaming();
    env.insert(1, 3);
    env.wait_delivered();
    env.sql(
        "ALTER TABLE outbox_event ALTER event_id DROP DEFAULT, ALTER event_id TYPE uuid USING event_id::uuid",
    );
    watermark_passed(&mut env);
    refused(&env, "now has type uuid");
    assert_eq!(stored(&mut env).len(), 6);
    worker.stop();
    env.exempt(
        &[Invariant::Topic, Invariant::PositionBehindTopic],
        "the ids have a different text format now",
    );
}

#[apply(test)]
fn rows_that_another_slot_has_not_delivered_are_kept() {
    let mut env = calm();
    let mut worker = delivered(&mut env, 5);
    // Set up a second slot for the same table.
    let other = format!("{}_other", env.slot);
    env.init_second_slot(&other);
    env.insert(2, 5);
    env.wait_delivered();
    watermark_passed(&mut env);
    let second = of_key(&mut env, 2);
    let first = of_key(&mut env, 1);
    // For the other slot, the first five rows are listed in not_streamed and the rest are
    // unconfirmed.
    prune(&env, &[]);
    assert_eq!(stored(&mut env), &first | &second);
    let dropped = env.run(&["drop", "--slot", &other, "--give-up-undelivered", &other]);
    assert_eq!(dropped.code, Some(0), "{}", dropped.stderr);
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty());
    worker.stop();
}

#[apply(test)]
fn prune_refuses_when_delivery_is_uncertain() {
    let mut env = calm();
    env.exempt(EVENTS, "the test drops the slot and alters the publication");
    env.exempt(POSITIONS, "the test advances the slot");
    let not_set_up = env.run(&["prune"]);
    assert_eq!(not_set_up.code, Some(2), "{}", not_set_up.stderr);
    let mut worker = delivered(&mut env, 5);
    worker.stop();
    let slot = env.slot.clone();
    let publication = env.publication.clone();

    env.sql(&format!(
        "ALTER PUBLICATION {publication} SET (publish = 'update')"
    ));
    refused(&env, "was altered");
    env.sql(&format!(
        "ALTER PUBLICATION {publication} SET (publish = 'insert, update')"
    ));
    refused(&env, "was altered");
    env.run_ok(&["accept-gap"]);

    env.insert(2, 5);
    env.sql(&format!(
        "SELECT pg_replication_slot_advance('{slot}', pg_current_wal_lsn())"
    ));
    refused(&env, "was advanced");
    env.sql(&format!("SELECT pg_drop_replication_slot('{slot}')"));
    refused(&env, "does not exist");
    assert_eq!(stored(&mut env).len(), 10);
}

fn insert_past(env: &mut TestEnv, from: i64, at: &str) {
    let sql = format!(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload, at)
         SELECT 9, {from} + n, 'OrderPaid', '{{}}', '{at}' FROM generate_series(1, 5) n"
    );
    env.sql(&sql);
}

#[apply(test)]
fn the_rows_with_which_a_partition_was_attached_are_kept() {
    let mut env = partitioned();
    let mut worker = delivered(&mut env, 5);
    env.sql("CREATE TABLE old (LIKE outbox_event INCLUDING ALL)");
    env.sql("INSERT INTO old (order_id, revision, event_type, payload, at) VALUES (8, 1, 'Never', '{}', '2019-06-01')");
    env.sql("ALTER TABLE outbox_event ATTACH PARTITION old FOR VALUES FROM ('2019-01-01') TO ('2020-01-01')");
    if !is_at_least(15) {
        // See docs/changes.md, "Attaching a partition on PostgreSQL 14".
        env.sql("CREATE PUBLICATION outbox_refresh; DROP PUBLICATION outbox_refresh");
    }
    // A partition that is empty when the worker first sees it can be pruned.
    env.sql("CREATE TABLE early PARTITION OF outbox_event FOR VALUES FROM ('2018-01-01') TO ('2019-01-01')");
    watermark_passed(&mut env);
    worker.wait_for_log("new partitions");
    insert_past(&mut env, 0, "2019-07-01"); // streamed into the attached partition
    insert_past(&mut env, 5, "2018-07-01");
    env.wait_delivered();
    watermark_passed(&mut env);
    // The streamed rows are found in Kafka, and the attached one is not.
    let report = prune_leaving_unproven(&env, &["--json"]).json();
    assert_eq!(report["kept"]["unverified"], 1, "{report:#}");
    assert_eq!(env.value::<i64>("SELECT count(*) FROM old"), 1);
    assert_eq!(stored(&mut env).len(), 1);
    worker.stop();
}

#[apply(test)]
fn an_expired_partition_is_dropped() {
    let mut env = partitioned();
    let mut worker = delivered(&mut env, 5);
    insert_past(&mut env, 0, "2020-06-01");
    env.wait_delivered();
    watermark_passed(&mut env);
    worker.stop();
    // The partition is kept while any of its rows is undelivered.
    insert_past(&mut env, 5, "2020-06-01");
    let there = "SELECT to_regclass('past') IS NOT NULL";
    let output = prune(&env, &[]);
    assert!(
        output.stdout.starts_with("deleted 10 delivered events") && env.value::<bool>(there),
        "{}",
        output.stdout
    );
    assert_eq!(env.value::<i64>("SELECT count(*) FROM past"), 5);
    let mut worker = env.start_streaming();
    env.wait_delivered();
    watermark_passed(&mut env);
    let dry = prune(&env, &["--dry-run"]);
    assert!(
        dry.stdout.contains("would drop 1 partition: public.past"),
        "{}",
        dry.stdout
    );
    // A reader's lock prevents the drop.
    let mut reader = env.connect();
    reader.batch_execute("BEGIN; SELECT FROM past").unwrap();
    let busy = prune(&env, &[]);
    assert!(
        busy.stdout.contains("public.past: the partition is locked"),
        "{}",
        busy.stdout
    );
    assert!(env.value::<bool>(there));
    reader.batch_execute("ROLLBACK").unwrap();
    let output = prune(&env, &[]);
    assert!(
        output.stdout.contains("dropped 1 partition: public.past\n"),
        "{}",
        output.stdout
    );
    assert!(!env.value::<bool>(there));
    assert!(
        env.value::<bool>("SELECT to_regclass('present') IS NOT NULL"),
        "writers need it"
    );
    env.insert(1, 5);
    env.wait_delivered();
    worker.stop();
}

/// A row's xmin has only 32 bits, so this test moves the server to a transaction id wraparound.
#[apply(test)]
#[before_release]
fn transaction_ids_after_a_wraparound_are_not_treated_as_old() {
    let server = Arc::new(Postgres::start(&[]));
    for next in [60_000, 120_000, 131_071] {
        server.skip_transactions(next * 32_768);
    }
    let mut env = eager(TestEnv::on(server, servers::shared_kafka()));
    let mut worker = delivered(&mut env, 3);
    let last = 1_i64 << 32;
    let next = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint";
    assert!((last - 32_768..last).contains(&env.value(next)));
    env.sql("SET synchronous_commit = off");
    env.sql("DO $do$ BEGIN FOR i IN 1..33000 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $do$");
    env.sql("RESET synchronous_commit");
    assert!(env.value::<i64>(next) > last);
    env.insert(2, 3);
    env.wait_delivered();
    watermark_passed(&mut env);
    worker.stop();
    env.insert(3, 3); // not published
    let newest = "SELECT max(xmin::text::bigint) FROM outbox_event WHERE order_id = 3";
    let oldest = "SELECT min(xmin::text::bigint) FROM outbox_event WHERE order_id = 1";
    assert!(
        env.value::<i64>(newest) < env.value::<i64>(oldest),
        "the transaction ids did not wrap around"
    );
    env.sql("VACUUM FREEZE outbox_event");
    prune(&env, &[]);
    assert_eq!(stored(&mut env), of_key(&mut env, 3));
    assert_eq!(stored(&mut env).len(), 3);
}

#[apply(test)]
fn a_retention_in_which_transaction_ids_wrap_around_is_reported() {
    let server = Arc::new(Postgres::start(&[]));
    for next in [60_000, 120_000, 131_000] {
        server.skip_transactions(next * 32_768);
    }
    let mut env = TestEnv::on(server, servers::shared_kafka());
    env.configure(set().worker("[prune]\nretention = '30d'"));
    env.init();
    env.sql(&format!(
        "INSERT INTO outbox_tailer.watermark (slot, lsn, snapshot, taken_at)
         VALUES ('{}', '0/1', '1000:1000:', now() - interval '31 days')",
        env.slot
    ));
    let says = |env: &TestEnv, text: &str| {
        [&["check", "--json"][..], &["status"], &["prune"]].map(|command| {
            let output = env.run_retrying_timeouts(command);
            let output = output.stdout + &output.stderr;
            Vec::from_iter(output.split_whitespace())
                .join(" ")
                .contains(text)
        })
    };
    assert_eq!(says(&env, "to 15d or less"), [true; 3]);
    env.configure(set().worker("[prune]\nretention = '15d'"));
    assert_eq!(says(&env, "too long to prune"), [false; 3]);
}

#[apply(test)]
fn locked_rows_are_left_for_the_next_pass() {
    let mut env = calm();
    let mut worker = delivered(&mut env, 5);
    let mut reader = env.connect();
    reader
        .batch_execute("BEGIN; SELECT FROM outbox_event WHERE revision = 3 FOR UPDATE")
        .unwrap();
    // The lock is held until `prune` has ended.
    let output = prune(&env, &[]);
    assert!(
        output
            .stdout
            .contains("5 delivered events: some rows were locked by other sessions"),
        "{}",
        output.stdout
    );
    worker.stop(); // no newer watermark
    // A row that is updated while prune waits for it is checked again.
    let mut writer = env.connect();
    writer
        .batch_execute("BEGIN; UPDATE outbox_event SET event_type = 'x' WHERE revision = 4")
        .unwrap();
    reader.batch_execute("ROLLBACK").unwrap();
    let pruning = std::thread::spawn({
        let config = env.config.clone();
        move || crate::support::worker::run(&config, &["prune", "--retention", "0s"])
    });
    let waits = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
    eventually("it waits for the row", || {
        (env.value::<i64>(waits) == 1 || pruning.is_finished()).then_some(())
    });
    writer.batch_execute("COMMIT").unwrap();
    let output = pruning.join().unwrap();
    assert_eq!(output.code, Some(0));
    if output
        .stdout
        .contains("some rows were locked by other sessions")
    {
        prune(&env, &[]); // the lock timeout is only two seconds
    }
    assert_eq!(
        env.value::<String>("SELECT string_agg(event_type, ' ') FROM outbox_event"),
        "x"
    );
}

#[apply(test)]
fn the_worker_prunes_in_the_background() {
    let mut env = calm();
    env.settings.worker.push_str("\n[prune]\nretention = '0s'");
    env.write_config();
    env.init();
    let mut worker = env.start_streaming();
    for round in 1..=3 {
        env.insert(round, 50);
        eventually("every delivered row is deleted", || {
            env.sql("SELECT pg_logical_emit_message(true, 'noise', repeat('x', 100000))");
            stored(&mut env).is_empty().then_some(())
        });
    }
    env.wait_delivered();
    worker.wait_for_log("pruned delivered events");
    assert_eq!(
        env.value::<i64>("SELECT count(*) FROM outbox_tailer.audit WHERE action = 'prune'"),
        0
    );
    worker.stop();
}

/// Uses the documented privileges for the worker and for pruning.
#[apply(test)]
fn the_least_privileges_are_enough() {
    let mut env = calm();
    env.init();
    let name = env.log_in_as_tailer();
    env.sql(&format!(
        "REVOKE ALL ON outbox_tailer.watermark FROM {name}"
    ));
    let grant =
        format!(r#"GRANT SELECT, INSERT, UPDATE, DELETE ON outbox_tailer.watermark TO "{name}";"#);
    env.assert_usage_error(&["run"], &[&grant]);
    env.sql(&grant);
    let mut worker = env.start_and_deliver(5);
    watermark_passed(&mut env);
    let denied = env.run(&["prune", "--retention", "0s"]);
    assert_eq!(denied.code, Some(2), "{}", denied.stderr);
    grant_for(&env, "prune");
    grant_passes(&mut env);
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty());
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_large_outbox_is_pruned_in_little_memory_and_leaves_writers_alone() {
    let mut env = calm();
    let rows = env.rows_exceeding_memory();
    env.init();
    let mut worker = env.start_streaming();
    env.insert_in_transactions(1, rows, 1000);
    let sent = || (env.topic.count() >= rows).then_some(());
    within(Duration::from_secs(600), "all is published", &mut { sent });
    watermark_passed(&mut env);
    worker.stop();
    let (peak, said) = beside_a_writer(&env, || measured(&env, &["prune", "--retention", "0s"]));
    assert!(
        said.starts_with(&format!("deleted {rows} delivered events")),
        "{said}"
    );
    assert!(peak < 64 << 20, "prune took {peak} bytes");
}

#[apply(test)]
#[before_release]
fn postgresql_14_prunes_too() {
    let server = Postgres::start_version("14", &[]);
    let mut env = eager(TestEnv::on(Arc::new(server), servers::shared_kafka()));
    let mut worker = delivered(&mut env, 50);
    worker.stop();
    env.insert(2, 5);
    prune(&env, &[]);
    assert_eq!(stored(&mut env), of_key(&mut env, 2));
}

#[apply(test)]
fn status_shows_when_pruning_can_begin_after_the_watermarks_were_copied() {
    let mut env = calm();
    env.configure(set().worker(format!("{EAGER}\n[prune]\nretention = '4s'")));
    let mut worker = delivered(&mut env, 1);
    eventually("the worker has pruned", || {
        stored(&mut env).is_empty().then_some(())
    });
    worker.stop();
    assert!(env.status()["pruning"]["begins_in_seconds"].is_null());

    // pg_repack inserts all rows into a new table.
    env.sql(
        "CREATE TEMPORARY TABLE copy AS TABLE outbox_tailer.watermark;
         TRUNCATE outbox_tailer.watermark; INSERT INTO outbox_tailer.watermark TABLE copy",
    );
    assert_eq!(env.status()["pruning"]["begins_in_seconds"], 4);
    eventually("the screen says so", || {
        let screen = env.run(&["status"]).stdout;
        screen.contains("can begin in 4.0 s").then_some(())
    });
}

/// The standby is older than every watermark, so the time of its statistics reveals nothing.
#[apply(test)]
fn a_row_that_was_updated_into_the_row_filter_is_kept_after_a_promotion() {
    let primary = Arc::new(Postgres::start_version("18", &[]));
    let mut env = eager(TestEnv::on(primary, servers::shared_kafka()));
    env.exempt(EVENTS, "the test's own slot is not on the standby");
    env.exempt(POSITIONS, "there are two slots and two rows");
    env.sql("SELECT pg_create_physical_replication_slot('standby', true)");
    let settings = [
        "hot_standby_feedback=on",
        "primary_slot_name=standby",
        "sync_replication_slots=on",
    ];
    let standby = Postgres::standby_of(&env.postgres, &settings);
    env.client = env.connect();
    let (publication, topic) = (env.publication.clone(), env.topic.name.clone());
    env.sql(&format!(
        "CREATE PUBLICATION {publication} FOR TABLE outbox_event WHERE (event_type <> 'Draft') WITH (publish = 'insert')"
    ));
    env.configure(
        set()
            .postgres("row_filter = true\nupdates = false")
            .outbox(format!(
                "[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}'\nother_rows = true\n"
            )),
    );
    env.init();
    let mut worker = env.start_streaming();
    env.sql("INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (2, 1, 'Draft', '1')");
    env.sql("UPDATE outbox_event SET event_type = 'OrderPaid'");
    env.wait_slot_synced(&standby);
    watermark_passed(&mut env);
    let before_promotion = stored(&mut env);
    worker.stop();
    // A clean shutdown sends all WAL to the standby.
    env.postgres.stop("fast");
    standby
        .connect("postgres")
        .batch_execute("SELECT pg_promote()")
        .unwrap();
    env.move_to(Arc::new(standby));

    let mut worker = env.start_streaming();
    watermark_passed(&mut env);
    env.insert(1, 3);
    watermark_passed(&mut env);
    worker.stop();
    // A comparison with Kafka would keep the row as missing.
    env.configure(set().worker("[prune]\nverify = false"));
    prune(&env, &[]);
    assert_eq!(stored(&mut env), before_promotion);

    env.postgres.stop("fast");
    env.postgres.start_again();
    env.client = env.connect();
    prune(&env, &[]);
    assert_eq!(stored(&mut env), before_promotion);
}

/// Returns a statement that ends once this many sessions wait for a lock.
fn until_waiting(sessions: u32) -> String {
    format!(
        "DO $$ BEGIN
           WHILE (SELECT count(*) FROM pg_locks WHERE NOT granted) < {sessions} LOOP PERFORM pg_sleep(0.005); END LOOP;
         END $$"
    )
}

/// Prunes during a transaction that has run `first`. Once `prune` waits for one of its locks, the
/// transaction runs `then` and commits. The server polls, because `prune` does not wait for long.
fn prune_during(env: &mut TestEnv, first: &str, then: &str) {
    env.sql(&format!(
        "BEGIN; SET LOCAL statement_timeout = '180s'; {first}"
    ));
    let pruning = worker::spawn(&env.config, &["prune", "--retention", "0s"]);
    env.sql(&format!("{}; {then}; COMMIT", until_waiting(1)));
    let output = worker::finish(pruning);
    assert_eq!(output.code, Some(0), "{output:#?}");
}

#[apply(test)]
fn a_row_that_takes_the_place_of_a_scanned_one_is_kept() {
    let mut env = calm();
    delivered(&mut env, 1).stop();
    let replace = "TRUNCATE outbox_event;
        INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (2, 1, 'E', '{}')";
    prune_during(&mut env, "LOCK outbox_event IN SHARE MODE", replace);
    assert_eq!(of_key(&mut env, 2).len(), 1);
}

#[apply(test)]
fn a_partition_that_receives_a_row_after_its_scan_is_kept() {
    let mut env = partitioned();
    delivered(&mut env, 1).stop();
    let insert = "INSERT INTO outbox_event (order_id, revision, event_type, payload, at)
                  VALUES (2, 1, 'E', '{}', '2020-06-01')";
    prune_during(&mut env, insert, "");
    assert_eq!(of_key(&mut env, 2).len(), 1);
}

#[apply(test)]
fn pruning_gives_way_to_a_migration_that_waits_for_its_partition() {
    let mut env = partitioned();
    delivered(&mut env, 1).stop();
    // The migration queues for the partition behind `prune`, and checks for a deadlock before that times out.
    let mut migration = env.connect();
    let migration = std::thread::spawn(move || {
        migration.batch_execute(&format!(
            "SET deadlock_timeout = '200ms'; SET statement_timeout = '180s'; {};
             ALTER TABLE outbox_event ALTER at DROP DEFAULT",
            until_waiting(1)
        ))
    });
    let hold = "LOCK past IN ROW EXCLUSIVE MODE";
    prune_during(&mut env, hold, &until_waiting(2));
    migration.join().unwrap().unwrap();
    assert!(env.value::<bool>("SELECT to_regclass('past') IS NULL"));
}

#[apply(test)]
fn a_migration_that_has_read_the_table_can_alter_it_while_pruning_waits() {
    let mut env = partitioned();
    delivered(&mut env, 1).stop();
    let alter = "ALTER TABLE outbox_event ALTER at DROP DEFAULT";
    prune_during(&mut env, "SELECT FROM outbox_event", alter);
    assert!(env.value::<bool>("SELECT to_regclass('past') IS NULL"));
}

#[apply(test)]
fn only_a_halt_over_a_possible_loss_stops_pruning() {
    let mut env = calm();
    delivered(&mut env, 1).stop();
    let halt = |kind: &str| {
        format!("UPDATE outbox_tailer.position SET refusal = jsonb_build_object('kind', '{kind}')")
    };
    for kind in ["gap", "identity", "publication"] {
        env.sql(&halt(kind));
        refused(&env, "has halted");
    }
    env.sql(&halt("poison"));
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty());
}
