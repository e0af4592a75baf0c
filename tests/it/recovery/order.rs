//! `recover --order-by` publishes the events of a table in which no column orders them.

use std::sync::Arc;

use super::recovers;
use crate::support::recovery::drop_slot;
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};

/// Returns an outbox without a slot, whose table has these columns besides those of Debezium's.
fn environment(postgres: Arc<Postgres>, columns: &str) -> TestEnv {
    let table = format!(
        "CREATE TABLE outbox_event (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregatetype text DEFAULT 'order',
           aggregateid text DEFAULT 'a', type text DEFAULT 'Paid', payload text {columns})"
    );
    let mut env = TestEnv::with(postgres, servers::shared_kafka(), &table, &[]);
    env.exempt(EVENTS, "the payloads identify the events");
    env.exempt(POSITIONS, "the slot is replaced");
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{}'\nid = 'id'\nkey = 'aggregateid'\nheaders = []\n",
        env.topic.name
    )));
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
