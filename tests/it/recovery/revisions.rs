//! An index on key and revision makes the search for missing revisions cheap, and does not change
//! its result.

use super::recovers;
use crate::support::pruning::{eager, watermark_passed};
use crate::support::recovery::drop_slot;
use crate::support::test_env::{EVENTS, OUTBOX, POSITIONS, TestEnv};
use crate::support::{eventually, servers};

/// Streams the keys and revisions of the query `delivered`, drops the slot, and writes those of `gap`.
fn with_gap(table: &str, delivered: &str, gap: &str) -> TestEnv {
    let insert = |rows| {
        format!(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload) SELECT *, 'E', '1' FROM ({rows}) rows"
        )
    };
    let postgres = servers::shared_postgres();
    let mut env = eager(TestEnv::with(postgres, servers::shared_kafka(), table, &[]));
    env.exempt(EVENTS, "a dry run publishes nothing");
    env.exempt(POSITIONS, "the slot is dropped");
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    env.sql(&insert(delivered));
    watermark_passed(&mut env);
    worker.stop();
    drop_slot(&mut env);
    env.sql(&insert(gap));
    env
}

/// Returns the number of heap pages that have been read from the outbox.
fn pages_read(env: &mut TestEnv) -> i64 {
    // A backend reports its statistics when it exits.
    let sessions = "SELECT count(*) FROM pg_stat_activity
                    WHERE datname = current_database() AND starts_with(application_name, 'outbox-tailer')";
    eventually("the sessions have ended", || {
        (env.value::<i64>(sessions) == 0).then_some(())
    });
    env.sql_counted("SELECT"); // the test's own reads
    env.value("SELECT pg_stat_get_blocks_fetched('outbox_event'::regclass)")
}

/// Fails if a dry run reads the table's pages 30 times. Reading it in index order would take 90.
fn assert_few_reads(env: &mut TestEnv, case: &str) {
    let size: i64 = env.value("SELECT pg_relation_size('outbox_event') / 8192");
    let before = pages_read(env);
    recovers(env, &["--dry-run"]);
    let read = pages_read(env) - before;
    assert!(
        (size..30 * size).contains(&read),
        "{case}: {read} reads of {size} pages"
    );
}

#[apply(test)]
#[before_release]
fn the_table_is_read_neither_in_index_order_nor_once_for_each_key() {
    let mut env = with_gap(
        &format!(
            "{OUTBOX} WITH (autovacuum_enabled = off); ALTER TABLE outbox_event ALTER order_id TYPE text"
        ),
        "SELECT n / 4, n % 4 + 1 FROM generate_series(0, 19999) n ORDER BY random()",
        "SELECT n, 5 FROM generate_series(1, 100) n",
    );
    // The planner then prefers the index to a sort, as it does for a large table.
    env.sql(&format!(
        "ANALYZE outbox_event; ALTER DATABASE {} SET random_page_cost = 1",
        env.database
    ));
    assert_few_reads(&mut env, "consecutive revisions");

    env.sql(
        "DELETE FROM outbox_event WHERE revision = 2;
         UPDATE outbox_event SET revision = 6 WHERE order_id = '1' AND revision = 5",
    );
    assert_few_reads(&mut env, "skipped revisions");

    env.sql(
        r#"ALTER TABLE outbox_event DROP CONSTRAINT outbox_order_revision_key;
           CREATE INDEX ON outbox_event (order_id, revision) WHERE event_type = 'other';
           CREATE INDEX ON outbox_event (order_id COLLATE "POSIX", revision);
           CREATE INDEX ON outbox_event (event_id) INCLUDE (order_id, revision);
           CREATE INDEX ON outbox_event USING brin (order_id, revision)"#,
    );
    assert_few_reads(&mut env, "unusable indexes");
}

#[apply(test)]
#[before_release]
fn the_same_revisions_are_missing_with_and_without_an_index() {
    let mut env = with_gap(
        "CREATE TABLE outbox_event (event_id uuid NOT NULL DEFAULT gen_random_uuid(), order_id varchar(9) NOT NULL,
           revision integer NOT NULL, event_type text NOT NULL, payload jsonb NOT NULL, PRIMARY KEY (event_id, revision))
         PARTITION BY RANGE (revision);
         CREATE TABLE early PARTITION OF outbox_event FOR VALUES FROM (0) TO (3);
         CREATE TABLE late PARTITION OF outbox_event DEFAULT",
        "VALUES (1, 1), (1, 2), (2, 1), (2, 2), (4, 1), (5, 2), (5, 3)",
        // Key 4 repeats a revision, and key 5 has delivered rows between those of the gap.
        "VALUES (1, 3), (1, 4), (2, 5), (2, 6), (2, 8), (3, 3), (4, 3), (4, 3), (5, 1), (5, 4)",
    );
    // The result then rests on the table alone.
    crate::support::topics::delete_records(&env, 0);
    for change in ["", "CREATE INDEX ON outbox_event (order_id, revision)"] {
        env.sql(change);
        let report = recovers(&env, &["--dry-run", "--json"]).json();
        let missing = report["missing"].as_array().unwrap().iter();
        let missing = missing.map(|gap| {
            format!(
                "{}: {}-{}",
                gap["key"].as_str().unwrap(),
                gap["from"],
                gap["to"]
            )
        });
        assert_eq!(
            Vec::from_iter(missing),
            ["2: 3-4", "2: 7-7", "4: 2-2"],
            "{change}"
        );
    }
}
