//! Timeouts and other settings of a role, a database or a server must not affect the worker's
//! sessions.

use std::io::{BufRead as _, BufReader};

use crate::support::servers::{self, before_postgres_17, is_at_least};
use crate::support::test_env::{POSITIONS, TestEnv};
use crate::support::worker;

/// Makes the worker log in as a new role that has these settings.
fn with_settings(env: &mut TestEnv, settings: &[(&str, &str)]) {
    let role = format!("limited_{}", env.database);
    env.sql(&format!("CREATE ROLE {role} SUPERUSER LOGIN"));
    for (name, value) in settings {
        env.sql(&format!("ALTER ROLE {role} SET {name} = {value}"));
    }
    env.log_in_as(&role);
}

#[apply(test)]
fn a_slot_is_created_despite_the_timeouts_of_the_role() {
    let mut env = TestEnv::on(servers::shared_postgres(), servers::shared_kafka());
    let short = "'100ms'";
    let mut timeouts = vec![
        ("statement_timeout", short),
        ("lock_timeout", short),
        ("idle_in_transaction_session_timeout", short),
        ("idle_session_timeout", short),
    ];
    if is_at_least(17) {
        timeouts.push(("transaction_timeout", "'1s'"));
    }
    with_settings(&mut env, &timeouts);
    // Recording this many ids takes longer than the timeouts let an exported snapshot stay idle.
    env.insert_many(1, 60_000);
    let mut older = env.connect();
    older
        .batch_execute("BEGIN; SELECT pg_current_xact_id()")
        .unwrap();
    let mut init = worker::spawn(&env.config, &["init", "--from-now", "--wait", "100"]);
    let mut stderr = BufReader::new(init.stderr.take().unwrap()).lines();
    let waits = stderr.next().unwrap().unwrap();
    assert!(
        waits.starts_with("waiting for older transactions"),
        "{waits}"
    );
    older.batch_execute("COMMIT").unwrap();
    let rest: Vec<String> = stderr.map_while(Result::ok).collect();
    assert_eq!(init.wait().unwrap().code(), Some(0), "{rest:#?}");
    let recorded: i64 = env.value("SELECT count(*) FROM outbox_tailer.not_streamed");
    assert_eq!(recorded, 60_000);
}

#[apply(test)]
#[before_release]
#[unless(before_postgres_17)]
fn a_transaction_that_takes_longer_than_the_limit_is_published_once() {
    let mut env = TestEnv::new();
    with_settings(&mut env, &[("transaction_timeout", "'1s'")]);
    env.init();
    // Publish one event at a time with a delay. The transaction exceeds the socket buffers, so
    // streaming it takes over a second.
    env.settings.worker = "window_events = 1".to_owned();
    env.settings.properties = "'linger.ms' = 5".to_owned();
    // Timeouts in the URL's options are overridden too.
    env.settings
        .url
        .push_str("?options=-c%20transaction_timeout%3D1s%20-c%20statement_timeout%3D1s");
    env.write_config();
    let mut worker = env.start_streaming();
    env.sql(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         SELECT 1, n, 'OrderPaid', to_jsonb(repeat('x', 40000)) FROM generate_series(1, 500) n",
    );
    env.insert(2, 1);
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (501, 0));
    assert_eq!(worker.stream_starts().len(), 1, "{:#?}", worker.log());
    worker.stop();
}

/// A table whose column output depends on session settings.
const SETTING_DEPENDENT_TABLE: &str = "CREATE TABLE outbox_event (
    event_id uuid PRIMARY KEY DEFAULT gen_random_uuid(), order_id bigint NOT NULL, revision bigint NOT NULL, event_type text NOT NULL,
    payload jsonb, at timestamptz, took interval, amount money, ratio float8, bytes bytea[], source regclass, kind regtype)";

#[apply(test)]
fn what_is_published_does_not_depend_on_settings() {
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        SETTING_DEPENDENT_TABLE,
        &[],
    );
    let columns = ["at", "took", "amount", "ratio", "bytes", "source", "kind"];
    let headers = columns
        .map(|column| format!("{{ name = '{column}', column = '{column}' }}"))
        .join(", ");
    env.settings.outbox = format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{}'\nheaders = [{headers}]\norder = 'revision'\n",
        env.topic.name
    );
    env.settings.worker = "idle_interval_ms = 100".to_owned();
    env.sql("CREATE SCHEMA elsewhere; CREATE TYPE elsewhere.mood AS ENUM ('good')");
    with_settings(
        &mut env,
        &[
            ("DateStyle", "German"),
            ("TimeZone", "'Asia/Tokyo'"),
            ("IntervalStyle", "sql_standard"),
            ("extra_float_digits", "-5"),
            ("bytea_output", "escape"),
            ("search_path", "elsewhere"),
            ("quote_all_identifiers", "on"),
            ("default_transaction_isolation", "serializable"),
            ("default_transaction_read_only", "on"),
            ("client_min_messages", "error"),
        ],
    );
    env.init();
    let mut worker = env.start_streaming();
    let write = |env: &mut TestEnv, revision: i32| {
        env.sql(&format!(
            "INSERT INTO outbox_event (order_id, revision, event_type, at, took, amount, ratio, bytes, source, kind)
             VALUES (1, {revision}, 'Told', '2026-03-01 12:00+00', '1 day 2 hours', 1234.5, 1.0 / 3, ARRAY['\\x00ff'::bytea],
                     'outbox_event', 'elsewhere.mood')"
        ));
    };
    write(&mut env, 1);
    env.wait_delivered();
    // Rows read from the table must have the same text as streamed rows.
    env.run_ok(&["backfill", "--table", "outbox_event"]);
    worker.stop();
    env.wait_slot_released();
    write(&mut env, 2);
    let drop = format!("SELECT pg_drop_replication_slot('{}')", env.slot);
    env.sql(&drop);
    env.exempt(POSITIONS, "recover replaces the slot");
    env.run_ok(&["recover", "--wait", "100"]);
    let by_default = [
        "2026-03-01 12:00:00+00",
        "1 day 02:00:00",
        "$1,234.50",
        "0.3333333333333333",
        r#"{"\\x00ff"}"#,
        "outbox_event",
        "elsewhere.mood",
    ];
    let messages = env.topic.wait_for_count(3);
    for message in &messages {
        assert_eq!(
            columns.map(|column| message.header(column).unwrap()),
            by_default
        );
    }
    assert_eq!(messages.len(), 3);
}

#[apply(test)]
fn a_publication_of_any_name_is_streamed() {
    let mut env = TestEnv::new();
    env.publication = r#"Größe\n, "one", 'two' -- 名"#.to_owned();
    env.observer_publication.clone_from(&env.publication);
    env.write_config();
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 2);
    assert_eq!(env.wait_delivered().0.len(), 2);
    worker.stop();
    let peeked = env.run(&["peek"]);
    assert_eq!(peeked.code, Some(0), "{peeked:#?}");
}
