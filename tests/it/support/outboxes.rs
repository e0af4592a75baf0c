//! Outbox tables and configurations other than the default ones.

use std::sync::Arc;

use super::servers::{self, Postgres};
use super::settings::set;
use super::test_env::{EVENTS, Invariant, POSITIONS, TestEnv};

pub fn edited(mut env: TestEnv) -> TestEnv {
    env.exempt(EVENTS, "the test edits the topic");
    env.exempt(POSITIONS, "the test edits the topic");
    env.configure(set().worker("idle_interval_ms = 100\nwindow_events = 5"));
    env
}

/// Returns an environment with the tables `a.events` and `b.events`, each with its own sequence, on one topic.
pub fn two_tenants() -> TestEnv {
    let mut env = edited(TestEnv::new());
    for tenant in ["a", "b"] {
        env.sql(&format!(
            "CREATE SCHEMA {tenant};
             CREATE TABLE {tenant}.events (id serial PRIMARY KEY, aggregateid text NOT NULL, type text, payload text)"
        ));
    }
    let topic = &env.topic.name;
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = '*.events'\npreset = 'debezium'\ntopic = '{topic}'\n"
    )));
    env
}

/// Creates Debezium's outbox table with an extra column. Its random id gives no order.
pub fn with_uuids(server: Arc<Postgres>, column: &str) -> TestEnv {
    let table = format!(
        "CREATE TABLE outbox_event (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregatetype text NOT NULL DEFAULT 'order',
         aggregateid text NOT NULL, type text NOT NULL, payload jsonb{column})"
    );
    let mut env = TestEnv::with(server, servers::shared_kafka(), &table, &[]);
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the new slot exists before the new position does",
    );
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'outbox_event'\npreset = 'debezium'\ntopic = '{}'\n",
        env.topic.name
    )));
    env.run_ok(&["init", "--wait", "100"]);
    env
}

pub const REVISIONS: &str =
    "CREATE TABLE outbox_event (order_id bigint, revision bigint, event_type text DEFAULT 'E',
    payload text, PRIMARY KEY (order_id, revision))";

/// Returns an `[[outbox]]` section in which the revision is the event id.
pub fn by_revision(table: &str, topic: &str) -> String {
    format!(
        "[[outbox]]\ntable = 'public.{table}'\ntopic = '{topic}'\nid = 'revision'\norder = 'revision'\n"
    )
}

/// Configures one `[[outbox]]` section for each table, all with the sample columns.
pub fn configure(env: &mut TestEnv, tables: &[&str]) {
    let entry = |table: &&str| {
        format!(
            "[[outbox]]\ntable = '{table}'\ntopic = '{}'\n",
            env.topic.name
        )
    };
    env.configure(set().outbox(tables.iter().map(entry).collect::<String>()));
}

pub fn insert_with_payload(env: &mut TestEnv, key: i64, text: &str) {
    let sql = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
               VALUES ($1, (SELECT coalesce(max(revision), 0) + 1 FROM outbox_event WHERE order_id = $1), 'OrderPaid', to_jsonb($2::text))";
    env.client.execute(sql, &[&key, &text]).unwrap();
}
