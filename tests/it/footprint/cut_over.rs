//! What `check`, a standby worker and pruning read of a table that was taken over from pollers.
//!
//! Rows are written in batches. A batch expires when the test stores the watermark that follows it.

use std::collections::VecDeque;
use std::sync::Arc;

use serde_json::{Value, json};

use super::{move_position, statements};
use crate::support::findings::{findings, names};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::{eventually, servers};

const RANGE_PAGES: u64 = 1024;

/// Each row takes a page. `order_id` is the number of its batch.
const TABLE: &str = "
    CREATE TABLE outbox_event (
        event_id uuid PRIMARY KEY DEFAULT gen_random_uuid(), order_id bigint NOT NULL, revision bigint NOT NULL,
        event_type text NOT NULL DEFAULT 'T', payload jsonb NOT NULL DEFAULT '1', published_at timestamptz,
        padding text DEFAULT repeat('x', 500), status text NOT NULL DEFAULT 'sent') WITH (fillfactor = 10);
    CREATE INDEX newest_first ON outbox_event (order_id DESC)";

const WORKER: &str = "watermark_interval_ms = 3_600_000\nidle_interval_ms = 20";
const PRUNE: &str = "[prune]\nretention = '0s'\nverify = false";

struct Outbox {
    env: TestEnv,
    batch_pages: u64,
    batches: u64,
    /// The number of each batch that has not expired, with the LSN and the snapshot after it as SQL.
    watermarks: VecDeque<(u64, String)>,
}

impl Outbox {
    /// Takes over a table with the pollers' rows, which are batch 0.
    fn cut_over(batch_pages: u64, arguments: &[&str]) -> Self {
        let postgres = Arc::new(statements::logging_server());
        let mut env = TestEnv::with(postgres, servers::shared_kafka(), TABLE, &[]);
        env.exempt(EVENTS, "only the reads are of interest");
        env.exempt(POSITIONS, "only the reads are of interest");
        env.sql(&format!(
            "SET auto_explain.log_min_duration = -1;
             ALTER ROLE postgres SET auto_explain.log_min_duration = -1;
             CREATE ROLE measured LOGIN SUPERUSER;
             INSERT INTO outbox_event (order_id, revision, published_at)
             SELECT 0, n, now() FROM generate_series(1, {batch_pages}) n"
        ));
        env.configure(set().worker(WORKER));
        env.run_ok(&[&["cutover", "--wait", "100"], arguments].concat());
        Outbox {
            env,
            batch_pages,
            batches: 0,
            watermarks: VecDeque::new(),
        }
    }

    /// Lets the workers and commands that start from now on prune, and logs their statements.
    fn measure(&mut self) {
        self.env
            .configure(set().worker(format!("{WORKER}\n{PRUNE}")));
        self.env.log_in_as("measured");
    }

    /// Returns the pages that have been read so far, except by deleting a row.
    fn pages_read(&self) -> u64 {
        let mut statements = statements::parse(&self.env.postgres.log());
        statements.retain(|statement| !statement.sql.starts_with("DELETE"));
        statements.iter().map(|s| s.outbox_pages).sum()
    }

    fn write_batch(&mut self) {
        self.batches += 1;
        let xid: String = self.env.value(&format!(
            "WITH batch AS (INSERT INTO outbox_event (order_id, revision) SELECT {}, generate_series(1, {}))
             SELECT pg_current_xact_id()::text",
            self.batches, self.batch_pages
        ));
        // WAL records are aligned, so no watermark of the worker has an odd LSN.
        let sql = format!(
            "SELECT CASE WHEN pg_snapshot_xmin(s) > '{xid}' THEN format('%L, %L', pg_current_wal_insert_lsn() + 1, s) END
             FROM pg_current_snapshot() s"
        );
        let watermark = eventually("older transactions have ended", || {
            self.env.value::<Option<String>>(&sql)
        });
        self.watermarks.push_back((self.batches, watermark));
    }

    /// Lets the oldest batch expire, and waits until only `kept` expired rows are left.
    fn expire_batch(&mut self, kept: i64) {
        let (batch, watermark) = self.watermarks.pop_front().unwrap();
        self.env.sql(&format!(
            "INSERT INTO outbox_tailer.watermark (slot, lsn, snapshot) VALUES ('{}', {watermark})",
            self.env.slot
        ));
        self.wait_until_pruned(batch, kept);
    }

    fn wait_until_pruned(&mut self, batch: u64, kept: i64) {
        let expired = format!("SELECT count(*) FROM outbox_event WHERE order_id <= {batch}");
        eventually(&format!("batch {batch} is pruned"), || {
            move_position(&mut self.env);
            (self.env.value::<i64>(&expired) == kept).then_some(())
        });
        // The worker holds this lock until it has been through all ranges.
        self.env
            .sql("SELECT pg_advisory_xact_lock(hashtextextended('outbox-tailer prune', 0))");
        self.env
            .sql("VACUUM (INDEX_CLEANUP on, TRUNCATE off) outbox_event");
    }
}

#[apply(test)]
#[before_release]
fn check_and_a_standby_worker_do_not_read_the_outbox() {
    for pages in [250, 2500] {
        let mut outbox = Outbox::cut_over(pages, &[]);
        let mut active = outbox.env.start_streaming();
        outbox.write_batch();
        outbox.expire_batch(2 * pages as i64); // the active worker does not prune
        outbox.measure();
        let mut standby = outbox.env.start();
        let found = findings(&outbox.env, &[]);
        assert!(
            found.iter().all(|it| it["severity"] != "fault"),
            "{found:#?}"
        );
        eventually("the standby worker has run its checks", || {
            move_position(&mut outbox.env);
            let status: Value = standby.get("/status.json").1.parse().unwrap();
            status["findings"].get(0).map(drop)
        });
        assert_eq!(outbox.pages_read(), 0);

        active.stop();
        outbox.wait_until_pruned(1, 0);
        standby.stop();
        assert!(outbox.pages_read() >= 2 * pages);
    }
}

#[apply(test)]
#[before_release]
fn a_slow_count_of_held_rows_is_no_finding() {
    let flag = [
        "--flag",
        "status",
        "--pending",
        "new",
        "--delivered",
        "sent",
    ];
    let mut env = Outbox::cut_over(10, &flag).env;
    let outbox = format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{}'\ndelayed = {{ column = 'status', values = ['later'] }}\n",
        env.topic.name
    );
    env.configure(set().outbox(outbox));
    env.run_ok(&[&["cutover", "--wait", "100"], &flag[..]].concat());
    env.sql("INSERT INTO outbox_event (order_id, revision, status) VALUES (1, 1, 'later')");
    let counted = findings(&env, &[]);
    let mut expected = names(&counted);
    assert!(expected.remove("left_to_pollers"), "{counted:#?}");

    // This blocks the queries of the table, but not those of its definition.
    env.sql("BEGIN; REINDEX INDEX newest_first");
    let blocked = findings(&env, &[]);
    env.sql("ROLLBACK");
    assert_eq!(names(&blocked), expected, "{blocked:#?}");
}

/// Measures the second retention period, in which all new rows reuse the pages of pruned ones.
fn check_reads_of_pruning(batches_per_retention: u64, batch_pages: u64) {
    let mut outbox = Outbox::cut_over(batch_pages, &[]);
    outbox.measure();
    let mut worker = outbox.env.start_streaming();
    outbox.wait_until_pruned(0, 0);
    (0..batches_per_retention).for_each(|_| outbox.write_batch());
    let [first, second] = [(); 2].map(|()| {
        for _ in 0..batches_per_retention {
            outbox.expire_batch(0);
            outbox.write_batch();
        }
        outbox.pages_read()
    });
    worker.stop();
    let pages: i64 = outbox
        .env
        .value("SELECT pg_relation_size('outbox_event') / 8192");
    assert!(
        (pages as u64) < 2 * batches_per_retention * batch_pages,
        "no page was reused"
    );
    let reads = (second - first) as f64 / pages as f64;
    println!("{reads:.2} reads of each of {pages} pages");
    assert!((1.0..=4.0).contains(&reads), "{reads} reads of each page");
}

#[apply(test)]
#[before_release]
fn pruning_reads_each_page_at_most_four_times() {
    check_reads_of_pruning(6, 600);
}

/// The thinning of the watermarks leaves about 40 searches in a retention period of days.
#[apply(test)]
#[before_release]
fn ten_times_the_pages_are_each_read_at_most_four_times() {
    check_reads_of_pruning(40, 900);
}

#[apply(test)]
#[before_release]
fn expired_rows_are_pruned_after_their_release_and_after_a_cluster() {
    let mut outbox = Outbox::cut_over(RANGE_PAGES, &[]);
    outbox.env.sql(
        "CREATE TABLE receipt (event_id uuid REFERENCES outbox_event);
         CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'protected'; END $$;
         CREATE TRIGGER protect BEFORE DELETE ON outbox_event FOR EACH ROW
           WHEN (old.order_id = 2 AND old.revision = 500) EXECUTE FUNCTION reject()",
    );
    outbox.measure();
    let mut worker = outbox.env.start_streaming();
    outbox.wait_until_pruned(0, 0);
    (0..8).for_each(|_| outbox.write_batch());
    outbox.env.sql("INSERT INTO receipt SELECT event_id FROM outbox_event WHERE order_id = 1 AND revision = 500");
    for kept in [1, 2, 2] {
        outbox.expire_batch(kept);
    }
    let mut reader = outbox.env.connect();
    reader
        .batch_execute("BEGIN; SELECT FROM outbox_event WHERE order_id = 4 FOR UPDATE")
        .unwrap();
    outbox.expire_batch(2 + RANGE_PAGES as i64);
    let kept = eventually("the DELETE has timed out", || {
        move_position(&mut outbox.env);
        let kept = outbox.env.status()["pruning"]["kept"].take();
        kept.get("locked").is_some().then_some(kept)
    });
    assert_eq!(
        kept,
        json!({ "referenced": 1, "rejected": 1, "locked": RANGE_PAGES })
    );

    reader.batch_execute("ROLLBACK").unwrap();
    outbox
        .env
        .sql("DELETE FROM receipt; DROP TRIGGER protect ON outbox_event");
    outbox.expire_batch(0);

    // This moves the remaining rows into ranges that the worker knows to be empty.
    outbox.env.sql("CLUSTER outbox_event USING newest_first");
    outbox.expire_batch(0);
    assert_eq!(worker.stream_starts().len(), 1, "the floors were discarded");
    worker.stop();
}
