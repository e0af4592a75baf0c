//! Tests the ordinary migrations of an outbox table, and `check --schema-only`.

use std::sync::Arc;

use crate::support::eventually;
use crate::support::findings::{assert_findings, fix_of};
use crate::support::oracle::Topic;
use crate::support::progress::wait_until_confirmed;
use crate::support::servers::{self, Postgres, free_port};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::unpublishable::{insert_large, small_limit};

fn configure(env: &mut TestEnv, table: &str, more: &str) {
    let topic = &env.topic.name;
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = '{table}'\ntopic = '{topic}'\n{more}"
    )));
}

fn insert(env: &mut TestEnv, table: &str, revision: i64) {
    env.sql(&format!(
        "INSERT INTO {table} (order_id, revision, event_type, payload) VALUES (9, {revision}, 'OrderPaid', '{{}}')"
    ));
}

#[apply(test)]
fn the_schema_is_checked_without_logical_wal_kafka_or_a_privilege() {
    const SCHEMA_ONLY: &[&str] = &["--schema-only"];
    let server = Postgres::start(&["wal_level=replica"]);
    let mut env = TestEnv::on(Arc::new(server), servers::shared_kafka());
    let publication = env.publication.clone();
    env.sql(&format!(
        "CREATE ROLE ci LOGIN; CREATE PUBLICATION {publication} FOR TABLE outbox_event WITH (publish = 'insert, update')"
    ));
    env.brokers = format!("127.0.0.1:{}", free_port());
    env.log_in_as("ci");
    assert_findings(&env, SCHEMA_ONLY, &[]);

    env.sql("ALTER TABLE outbox_event ALTER order_id DROP NOT NULL");
    let nullable = assert_findings(&env, SCHEMA_ONLY, &["nullable_column"]);
    assert!(!fix_of(&nullable[0]).contains("NOT NULL"), "{nullable:#?}");
    env.sql("ALTER TABLE outbox_event ALTER order_id SET NOT NULL; ALTER TABLE outbox_event RENAME event_type TO kind");
    assert_findings(&env, SCHEMA_ONLY, &["column"]);
    env.sql("ALTER TABLE outbox_event RENAME kind TO event_type; ALTER TABLE outbox_event DROP CONSTRAINT outbox_event_pkey");
    let keyless = assert_findings(&env, SCHEMA_ONLY, &["replica_identity", "updates_missing"]);
    assert!(
        keyless[0]["found"]
            .as_str()
            .unwrap()
            .contains("ON CONFLICT")
    );
    env.sql("ALTER TABLE outbox_event RENAME TO former; CREATE TABLE outbox_event (LIKE former, PRIMARY KEY (event_id)); DROP TABLE former");
    assert_findings(&env, SCHEMA_ONLY, &["publication_without_table"]);
}

#[apply(test)]
fn a_new_header_halts_at_an_older_row_with_the_setting_that_publishes_it() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "the records have other headers");
    env.init();
    env.insert(1, 2);
    env.sql("ALTER TABLE outbox_event ADD tenant text NOT NULL DEFAULT 'main'");
    env.insert(1, 1);
    let header = "headers = [{ name = 'tenant', column = 'tenant' }]\n";
    configure(&mut env, "outbox_event", header);
    let mut worker = env.start();
    let halt = worker.wait_for_refusal("columns");
    assert!(
        halt.contains("missing_columns") && halt.contains("both its old and its new name"),
        "{halt}"
    );
    assert!(!halt.contains("revert"), "{halt}");
    worker.stop();

    configure(
        &mut env,
        "outbox_event",
        &format!("{header}missing_columns = 'ignore'"),
    );
    let mut worker = env.start_streaming();
    let tenants = Vec::from_iter(
        env.topic
            .wait_for_count(3)
            .iter()
            .map(|it| it.header("tenant")),
    );
    assert_eq!(tenants, [None, None, Some("main".to_owned())]);

    // The table lacks this column now, so the setting would only hide a rename.
    worker.stop();
    configure(&mut env, "outbox_event", header);
    let mut worker = env.start_streaming();
    env.sql("ALTER TABLE outbox_event RENAME tenant TO owner");
    env.insert(1, 1);
    let halt = worker.wait_for_refusal("columns");
    assert!(!halt.contains("missing_columns"), "{halt}");
    worker.stop();
}

#[apply(test)]
fn status_names_a_renamed_column_and_the_restart() {
    let mut env = TestEnv::new();
    env.configure(set().observe(format!("listen = '127.0.0.1:{}'", free_port())));
    env.init();
    let mut worker = env.start_and_deliver(1);
    env.sql("ALTER TABLE outbox_event RENAME event_type TO kind");
    env.terminate("walsender");
    let screen = eventually("status names the column", || {
        Some(env.run(&["status"]).stdout).filter(|it| it.contains("event_type"))
    });
    assert!(screen.starts_with("MISTAKE"), "{screen}");
    assert!(
        screen.contains("restart") && !screen.contains("an-outage"),
        "{screen}"
    );
    env.sql("ALTER TABLE outbox_event RENAME kind TO event_type");
    worker.wait_for_session(2);
    worker.stop();
}

#[apply(test)]
fn a_worker_follows_a_renamed_table_after_a_restart() {
    let mut env = TestEnv::new();
    env.init();
    // The worker's own privileges must be enough.
    env.log_in_as_tailer();
    let mut worker = env.start_and_deliver(5);
    env.sql("ALTER TABLE outbox_event RENAME TO events");
    insert(&mut env, "events", 1);
    let halt = worker.wait_for_refusal("publication");
    assert!(halt.contains("its new name in"), "{halt}");
    worker.stop();
    configure(&mut env, "events", "");
    let mut worker = env.start_streaming();
    insert(&mut env, "events", 2);
    assert_eq!(wait_until_confirmed(&mut env), 0);
    assert!(worker.halts().is_empty());
    worker.stop();
}

#[apply(test)]
#[before_release]
fn init_moves_the_skips_and_destinations_of_a_renamed_table_and_keeps_its_backlog() {
    let mut env = small_limit("");
    env.exempt(
        &[EVENTS, POSITIONS].concat(),
        "the topic changes, and an event is skipped",
    );
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 3);
    env.topic.wait_for_count(3);
    env.wait_confirmed();
    worker.stop();
    let limit = [("max.message.bytes", "100000")];
    let second = Topic::create(&env.brokers, &format!("{}.2", env.topic.name), 6, &limit);
    std::mem::replace(&mut env.topic, second).delete();
    configure(&mut env, "outbox_event", "");
    env.run_ok(&["init"]);
    let mut worker = env.start_streaming();
    let large = insert_large(&mut env);
    worker.wait_for_refusal("poison");
    env.wait_refusal_recorded();
    env.run_ok(&["skip", &large, "--reason", "too large"]);
    worker.wait_for_session(2);
    env.wait_confirmed();
    worker.stop();
    insert(&mut env, "outbox_event", 1);

    env.sql("ALTER TABLE outbox_event RENAME TO events");
    configure(&mut env, "events", "");
    let renamed = "that table public.outbox_event was renamed to public.events";
    let before = env.inventory();
    assert!(env.run_ok(&["init", "--dry-run"]).stdout.contains(renamed));
    assert_eq!(env.inventory(), before);
    let report = env.run_ok(&["init", "--json"]).json();
    assert!(
        report["messages"].to_string().contains(renamed),
        "{report:#}"
    );
    assert_eq!(
        [&report["added_tables"], &report["removed_tables"]],
        [&serde_json::json!([]); 2]
    );

    let mut worker = env.start_streaming();
    insert(&mut env, "events", 2);
    env.topic.wait_for_count(2);
    env.wait_confirmed();
    worker.stop();
    let report = env.run_retrying_timeouts(&["verify", "--json"]).json();
    assert_eq!(report["verdicts"]["missing"], 0, "{report:#}");
    let skipped: String = env.value("SELECT table_name FROM outbox_tailer.skip");
    assert_eq!(skipped, "public.events");
}

#[apply(test)]
fn a_renamed_table_whose_name_is_taken_needs_a_recovery() {
    let mut env = TestEnv::new();
    env.init();
    env.sql("ALTER TABLE outbox_event RENAME TO events; CREATE TABLE outbox_event (LIKE events INCLUDING ALL)");
    configure(&mut env, "events", "");
    let before = env.inventory();
    let refused = env.run(&["init"]);
    assert_eq!(
        (refused.code, env.inventory()),
        (Some(3), before),
        "{refused:#?}"
    );
    let mut worker = env.start();
    for line in [refused.line(), &worker.wait_for_refusal("publication")] {
        assert!(
            line.contains("was renamed to public.events") && line.contains("recover"),
            "{line}"
        );
    }
    worker.stop();
}
