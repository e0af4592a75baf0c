//! Counted deletes stop a recovery, except the rolled-back ones with which `cutover` tests its trigger.

use std::sync::Arc;

use postgres::SimpleQueryMessage;

use crate::support::eventually;
use crate::support::findings::{findings, names};
use crate::support::recovery::drop_slot;
use crate::support::servers::{self, Postgres, ROOT};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, OUTBOX, POSITIONS, TestEnv};

const CUTOVER: &[&str] = &["cutover", "--drain", "--wait", "100"];
const DELETE_ONE: &str = "DELETE FROM outbox_event WHERE order_id = 1 AND revision = 1";

/// Returns a polled outbox after a dry run and a cutover.
fn cut_over(postgres: Arc<Postgres>, table: &str) -> TestEnv {
    let table = format!("{table}; ALTER TABLE outbox_event ADD published_at timestamptz");
    let mut env = TestEnv::with(postgres, servers::shared_kafka(), &table, &[]);
    env.exempt(EVENTS, "the test counts the events");
    env.exempt(POSITIONS, "the slot is replaced");
    env.insert(1, 2);
    env.run_ok(&[CUTOVER, &["--dry-run"]].concat());
    eventually("the dry run's deletes are counted", || {
        (counted(&mut env) > 0).then_some(())
    });
    env.run_ok(CUTOVER);
    eventually("the command's sessions have ended", || {
        let others = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()";
        (env.value::<i64>(others) == 0).then_some(())
    });
    env.configure(set().worker("[recover]\nautomatic = true"));
    env
}

fn counted(env: &mut TestEnv) -> i64 {
    env.value("SELECT sum(n_tup_del)::bigint FROM pg_stat_user_tables WHERE schemaname = 'public'")
}

fn warns(env: &TestEnv) -> bool {
    names(&findings(env, &[])).contains("recovery_deletes")
}

fn check_only_later_deletes_count(table: &str) {
    let mut env = cut_over(servers::shared_postgres(), table);
    assert!(!warns(&env));
    drop_slot(&mut env);
    env.insert(2, 3);
    let mut worker = env.start();
    assert_eq!(
        worker.wait_for_log("recovered automatically")["published"],
        3
    );
    worker.wait_until_streaming();
    worker.stop();

    drop_slot(&mut env);
    env.sql_counted(DELETE_ONE);
    let message = env.start().wait_for_refusal("gap");
    assert!(message.contains("counted 1 deleted row"), "{message}");
}

#[apply(test)]
fn only_the_deletes_after_a_cutover_count() {
    check_only_later_deletes_count(OUTBOX);
}

#[apply(test)]
#[before_release]
fn only_the_deletes_after_a_cutover_count_in_a_partition() {
    check_only_later_deletes_count(
        "CREATE TABLE outbox_event (event_id uuid NOT NULL DEFAULT gen_random_uuid(), order_id bigint, revision bigint,
           event_type text NOT NULL, payload jsonb NOT NULL, PRIMARY KEY (order_id, revision)) PARTITION BY RANGE (order_id);
         CREATE TABLE part PARTITION OF outbox_event FOR VALUES FROM (0) TO (100)",
    );
}

#[apply(test)]
#[before_release]
fn all_deletes_count_after_a_reset_or_a_cutover_by_an_earlier_release() {
    for change in [
        "SELECT pg_stat_reset_single_table_counters('outbox_event'::regclass)",
        "UPDATE outbox_tailer.audit SET written_by = DEFAULT, detail = detail - 'counted_deletes'",
    ] {
        let mut env = cut_over(servers::shared_postgres(), OUTBOX);
        env.sql(change);
        env.sql_counted(DELETE_ONE);
        assert!(warns(&env), "{change}");
    }
}

#[apply(test)]
#[before_release]
fn the_recorded_deletes_survive_a_restart_but_not_a_crash() {
    let postgres = Arc::new(Postgres::start(&[]));
    let mut env = cut_over(postgres.clone(), OUTBOX);
    postgres.stop("fast");
    postgres.start_again();
    assert!(!warns(&env));
    postgres.stop("immediate");
    postgres.start_again();
    env.client = env.connect();
    env.sql_counted(DELETE_ONE);
    assert!(warns(&env));
}

/// Runs the manual's SQL for reading a slot, and returns the changes that it prints.
fn read_slot_as_in_the_manual(env: &mut TestEnv) -> Vec<String> {
    let page = std::fs::read_to_string(format!("{ROOT}/docs/recovery.md")).unwrap();
    let (_, section) = page.split_once("# Only the slot has the events").unwrap();
    let (_, block) = section.split_once("```sql").unwrap();
    let (sql, _) = block.split_once("```").unwrap();
    let sql = sql.replace("'outbox_tailer'", &format!("'{}'", env.slot));
    let mut changes = Vec::new();
    for message in env.client.simple_query(&sql).unwrap() {
        if let SimpleQueryMessage::Row(row) = message
            && let Ok(Some(data)) = row.try_get("data")
        {
            changes.push(data.to_owned());
        }
    }
    changes
}

#[apply(test)]
fn the_slot_is_kept_for_the_deleted_events_of_a_recreated_table() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "the test counts the events");
    env.exempt(POSITIONS, "the slot is replaced");
    env.run_ok(&["init", "--wait", "100"]);
    // Pruning would explain deletes in the old table, but not in the new one.
    env.configure(set().worker("[prune]\nretention = '0s'\nverify = false"));
    env.sql(&format!("DROP TABLE outbox_event; {OUTBOX}"));
    env.insert(1, 1);
    env.sql(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (2, 1, 'E', '{}');
         UPDATE outbox_event SET payload = '\"final\"' WHERE order_id = 2",
    );
    env.sql_counted(DELETE_ONE);
    eventually("the delete is counted", || {
        (counted(&mut env) > 0).then_some(())
    });
    let add = format!(
        "ALTER PUBLICATION {} ADD TABLE outbox_event",
        env.publication
    );
    env.sql(&add);

    let expected = [
        "might hold the only copy",
        "counted 1 deleted row",
        "docs/recovery.md#only-the-slot-has-the-events",
        "pg_drop_replication_slot",
    ];
    let stopped = env.assert_usage_error(&["recover", "--wait", "100"], &expected);
    for harmful in ["accept-gap", "pg_stat_reset"] {
        assert!(!stopped.stderr.contains(harmful), "{stopped:#?}");
    }
    assert_eq!(env.topic.count(), 0);

    let changes = read_slot_as_in_the_manual(&mut env);
    assert_eq!(changes.len(), 3, "{changes:#?}");
    assert!(changes[2].contains(r#"'"final"'"#), "{changes:#?}");
    for column in ["order_id[bigint]:1 ", r#"payload[jsonb]:'{"n": 1}'"#] {
        assert!(changes[0].contains(column), "{changes:#?}");
    }
    drop_slot(&mut env);
    env.configure(set().postgres("worker_role = 'postgres'"));
    let recovered = env.run_ok(&["recover", "--accept-deleted-rows", "--wait", "100"]);
    assert!(recovered.stderr.contains("to grant them"), "{recovered:#?}");
    assert_eq!(env.topic.count(), 1);
}

#[apply(test)]
fn the_slot_is_kept_for_the_events_of_a_replacement_that_was_undone() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "the test counts the events");
    env.exempt(POSITIONS, "the slot is replaced");
    env.run_ok(&["init", "--wait", "100"]);
    env.insert(1, 1);
    env.sql(&format!(
        "ALTER TABLE outbox_event RENAME TO old; CREATE TABLE outbox_event (LIKE old INCLUDING ALL);
         ALTER PUBLICATION {} ADD TABLE outbox_event",
        env.publication
    ));
    env.insert(2, 2);
    let mut worker = env.start();
    worker.wait_for_refusal("publication");
    env.wait_refusal_recorded();
    worker.stop();
    let recover = ["recover", "--wait", "100"];
    let stopped = env.assert_usage_error(&recover, &["1 event is in", "copy its rows"]);
    assert!(!stopped.stderr.contains("rename"), "{stopped:#?}");

    env.sql("ALTER TABLE outbox_event RENAME TO new; ALTER TABLE old RENAME TO outbox_event");
    env.assert_usage_error(&recover, &["2 events are in", "copy its rows"]);
    env.sql("INSERT INTO outbox_event SELECT * FROM new");
    env.run_ok(&recover);
    assert_eq!(env.topic.count(), 3);
}

#[apply(test)]
fn the_stop_after_a_healthy_replacement_claims_only_what_is_known() {
    let retype = "ALTER TABLE copy ALTER event_type TYPE varchar(50)";
    // This is what a trigger does to the copy when `prune` deletes a row.
    let mirror =
        "INSERT INTO copy (order_id, revision, event_type, payload) VALUES (9, 1, 'E', '{}');
                  DELETE FROM copy";
    for (change, evidence) in [
        (retype, "or rewritten while it was empty"),
        (
            mirror,
            "counted 1 deleted row in table public.outbox_event (",
        ),
    ] {
        let mut env = TestEnv::new();
        env.exempt(EVENTS, "the test counts the events");
        env.exempt(POSITIONS, "the slot is replaced");
        env.run_ok(&["init", "--wait", "100"]);
        env.sql("CREATE TABLE copy (LIKE outbox_event INCLUDING ALL)");
        env.sql_counted(change);
        let publication = env.publication.clone();
        env.sql(&format!(
            "DROP TABLE outbox_event; ALTER TABLE copy RENAME TO outbox_event; ALTER PUBLICATION {publication} ADD TABLE outbox_event"
        ));
        env.insert(1, 2);
        let recover = ["recover", "--accept-deleted-rows", "--wait", "100"];
        env.assert_usage_error(
            &recover,
            &[evidence, "docs/changes.md#replacing-the-outbox"],
        );
        drop_slot(&mut env);
        env.run_ok(&recover);
        assert_eq!(env.topic.count(), 2);
    }
}
