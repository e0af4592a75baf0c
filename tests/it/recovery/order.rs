//! `recover --order-by` publishes the events of a table in which no column orders them. A column
//! whose values exceed its sequence orders nothing.

use std::sync::Arc;

use serde_json::{Value, json};

use super::recovers;
use crate::support::findings::fix_of;
use crate::support::recovery::{declines, drop_slot, turn_on};
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};

/// Returns an outbox whose table has these columns besides those of Debezium's.
fn before_init(postgres: Arc<Postgres>, columns: &str, topic: &[(&str, &str)]) -> TestEnv {
    let table = format!(
        "CREATE TABLE outbox_event (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregatetype text DEFAULT 'order',
           aggregateid text DEFAULT 'a', type text DEFAULT 'Paid', payload text {columns})"
    );
    let mut env = TestEnv::with(postgres, servers::shared_kafka(), &table, topic);
    env.exempt(EVENTS, "the payloads identify the events");
    env.exempt(POSITIONS, "the slot is replaced");
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{}'\nid = 'id'\nkey = 'aggregateid'\nheaders = []\n",
        env.topic.name
    )));
    env
}

fn environment(postgres: Arc<Postgres>, columns: &str) -> TestEnv {
    let env = before_init(postgres, columns, &[]);
    env.run_ok(&["init", "--wait", "100"]);
    env
}

fn insert(number: u32) -> String {
    format!("INSERT INTO outbox_event (payload) VALUES ('{number}');")
}

fn assert_published_in_order(env: &TestEnv, count: u32) {
    let published = Vec::from_iter(env.topic.read().iter().map(|record| record.value()));
    assert_eq!(
        published,
        Vec::from_iter((1..=count).map(|n| n.to_string()))
    );
}

#[apply(test)]
#[before_release]
fn transaction_ids_order_the_events_if_the_operator_chooses_them() {
    let mut env = environment(servers::shared_postgres(), "");
    let check = env.run(&["check", "--json"]).json();
    let named = |list: &str| {
        check[list]
            .as_array()
            .unwrap()
            .iter()
            .any(|found| found["name"] == "order")
    };
    assert!(named("notes") && !named("findings"), "{check:#}");

    drop_slot(&mut env);
    // The vacuum lets a later event take the place before an earlier one.
    env.sql(&format!("BEGIN; {} ROLLBACK", insert(0)));
    env.sql(&insert(1));
    env.sql("VACUUM outbox_event");
    (2..=5).for_each(|number| env.sql(&insert(number)));
    env.sql(&String::from_iter((6..=10).map(insert)));
    env.sql("INSERT INTO outbox_event (payload) SELECT generate_series(11, 15)");
    let offer = ["1 key has several", "--order-by transaction-id", "right if"];
    let refused = env.assert_usage_error(&["recover"], &offer);
    assert!(!refused.stderr.contains("commit-time"), "{refused:#?}");
    env.assert_usage_error(
        &["recover", "--order-by", "commit-time"],
        &["track_commit_timestamp is off"],
    );
    recovers(&env, &["--order-by", "transaction-id"]);
    assert_published_in_order(&env, 15);
}

#[apply(test)]
#[before_release]
fn transaction_ids_order_events_that_are_more_than_half_a_cycle_old() {
    let mut env = environment(Arc::new(Postgres::start(&[])), "");
    drop_slot(&mut env);
    for (number, next) in [(1, 60_000), (2, 70_000)] {
        env.sql(&insert(number));
        env.postgres.skip_transactions(next * 32_768);
        env.client = env.connect();
    }
    env.sql(&insert(3));
    recovers(&env, &["--order-by", "transaction-id"]);
    assert_published_in_order(&env, 3);
}

#[apply(test)]
#[before_release]
fn a_column_keeps_its_order_and_transaction_ids_break_its_ties() {
    let column = ", at timestamptz DEFAULT clock_timestamp()";
    let mut env = environment(servers::shared_postgres(), column);
    drop_slot(&mut env);
    for (number, at) in [
        (5, "'2002-01-01'"),
        (2, "'2001-01-01'"),
        (3, "'2001-01-01'"),
        (4, "'2001-01-01'"),
        (1, "NULL"),
    ] {
        env.sql(&format!(
            "INSERT INTO outbox_event (payload, at) VALUES ('{number}', {at})"
        ));
    }
    env.assert_usage_error(&["recover"], &["--order-by transaction-id"]);
    recovers(&env, &["--order-by", "transaction-id"]);
    assert_published_in_order(&env, 5);
}

#[apply(test)]
#[before_release]
fn commit_timestamps_order_overlapping_transactions_and_savepoints() {
    let mut env = environment(
        Arc::new(Postgres::start(&["track_commit_timestamp=on"])),
        "",
    );
    drop_slot(&mut env);
    let mut earlier = env.connect();
    earlier
        .batch_execute("BEGIN; SELECT pg_current_xact_id()")
        .unwrap();
    env.sql(&insert(1));
    let [second, third, fourth] = [2, 3, 4].map(insert);
    let rest = format!("{second} SAVEPOINT s; {third} RELEASE s; {fourth} COMMIT");
    earlier.batch_execute(&rest).unwrap();
    env.assert_usage_error(&["recover"], &["--order-by commit-time"]);
    recovers(&env, &["--order-by", "commit-time"]);
    assert_published_in_order(&env, 4);
}

const EXCEEDED: &str = "column n has a value above its sequence public.outbox_event_n_seq";

/// Commits one event for each payload and value of column `n`.
fn insert_numbered(env: &mut TestEnv, events: &[(u32, u32)]) {
    for (payload, n) in events {
        env.sql(&format!(
            "INSERT INTO outbox_event (payload, n) VALUES ('{payload}', {n})"
        ));
    }
}

/// Returns the entry with this name among the `findings` or the `notes` of `check`.
fn checked(env: &TestEnv, list: &str, name: &str) -> Option<Value> {
    let report = env.run(&["check", "--json"]).json();
    let mut found = report[list].as_array().unwrap().iter();
    found.find(|found| found["name"] == name).cloned()
}

#[apply(test)]
#[before_release]
fn ids_that_exceed_their_sequence_order_nothing() {
    let mut env = environment(servers::shared_postgres(), ", n bigserial UNIQUE");
    // Two processes have taken a block of ids each.
    insert_numbered(&mut env, &[(1, 1), (2, 51), (3, 2), (4, 52), (5, 3)]);
    env.assert_usage_error(
        &["backfill", "--dry-run"],
        &[EXCEEDED, "without such a column"],
    );
    let oldest: String = env.value("SELECT id::text FROM outbox_event WHERE n = 1");
    env.run_ok(&["backfill", "--dry-run", "--id", &oldest]);
    drop_slot(&mut env);
    env.assert_usage_error(&["recover"], &[EXCEEDED, "--order-by transaction-id"]);
    turn_on(&mut env, "");
    for warning in ["order", "recovery_order"] {
        assert!(checked(&env, "findings", warning).is_some(), "{warning}");
    }
    declines(&mut env, EXCEEDED).kill();
    recovers(&env, &["--order-by", "transaction-id"]);
    assert_published_in_order(&env, 5);
}

#[apply(test)]
fn only_the_rows_to_publish_are_compared_with_the_sequence() {
    let mut env = environment(servers::shared_postgres(), ", n bigserial");
    // The only event of a key needs no order.
    insert_numbered(&mut env, &[(1, 1000)]);
    assert!(checked(&env, "findings", "order").is_some());
    drop_slot(&mut env);
    recovers(&env, &[]);

    // The column contradicts the transaction ids, and the restarted sequence has issued nothing yet.
    insert_numbered(&mut env, &[(3, 9), (2, 8)]);
    env.sql("ALTER SEQUENCE outbox_event_n_seq RESTART 9");
    drop_slot(&mut env);
    env.assert_usage_error(&["recover"], &[EXCEEDED]);
    env.sql("ALTER SEQUENCE outbox_event_n_seq RESTART 10");
    recovers(&env, &["--order-by", "transaction-id"]);
    assert_published_in_order(&env, 3);
}

#[apply(test)]
fn init_grants_the_sequence_and_its_lack_is_only_a_note() {
    let mut env = environment(servers::shared_postgres(), ", n bigserial");
    let role = format!("worker_{}", env.database);
    env.sql(&format!("CREATE ROLE {role} LOGIN REPLICATION"));
    turn_on(&mut env, "");
    let init = ["init", "--json", "--worker-role", &role];
    let privilege = "SELECT ON SEQUENCE public.outbox_event_n_seq";
    let report = env.run_ok(&init).json();
    let granted = report["worker_role"]["granted"].as_array().unwrap();
    assert!(granted.contains(&json!(privilege)), "{report:#}");

    env.sql(&format!("REVOKE {privilege} FROM {role}"));
    env.log_in_as(&role);
    let report = env.run_ok(&init).json();
    let missing = report["worker_role"]["missing"].as_array().unwrap();
    assert!(
        missing.len() == 1 && missing[0]["severity"] == "note",
        "{report:#}"
    );
    let note = checked(&env, "notes", "order_unchecked").unwrap();
    assert!(fix_of(&note).contains(privilege), "{note}");

    drop_slot(&mut env);
    insert_numbered(&mut env, &[(2, 52), (1, 51)]);
    let mut worker = env.start();
    worker.wait_for_log("recovered automatically");
    assert_eq!(worker.logged("without SELECT on sequence").len(), 1);
    worker.stop();
    assert_published_in_order(&env, 2);
}

#[apply(test)]
#[before_release]
fn a_setup_does_not_publish_existing_rows_that_exceed_the_sequence() {
    let columns = ", n bigint GENERATED BY DEFAULT AS IDENTITY, published_at timestamptz";
    let mut env = before_init(servers::shared_postgres(), columns, &[]);
    insert_numbered(&mut env, &[(1, 51), (2, 1)]);
    env.assert_usage_error(&["init", "--publish-existing"], &[EXCEEDED, "--any-order"]);
    env.assert_usage_error(&["cutover", "--drain"], &[EXCEEDED]);
}

#[apply(test)]
#[before_release]
fn an_id_that_exceeds_the_sequence_does_not_make_an_event_of_a_compacted_topic_old() {
    let compact = [("cleanup.policy", "compact")];
    let mut env = before_init(servers::shared_postgres(), ", n bigserial", &compact);
    env.run_ok(&["init", "--wait", "100"]);
    for event in [(1, 51), (2, 2)] {
        drop_slot(&mut env);
        insert_numbered(&mut env, &[event]);
        // No worker has taken a watermark, and the topic might have lost records.
        recovers(&env, &["--repeat-unproven"]);
    }
    assert_published_in_order(&env, 2);
}
