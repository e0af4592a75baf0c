//! On a stream without updates, the worker and `cutover` report an application that updates a row before its INSERT commits,
//! and nothing else.

use std::sync::Arc;

use crate::support::eventually;
use crate::support::monitoring::{assert_incomplete, scrape};
use crate::support::poller;
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, TestEnv};
use crate::support::worker::{self, Worker};

const FINDING: &str = "between an INSERT and its commit";
const NO_UPDATES: &str = "updates = false";
const METRIC: &str = "columns_changed_before_commit";

/// In these statements, `$T` is the table.
const CREATE: &str = "CREATE TABLE $T (
    event_id bigserial PRIMARY KEY, order_id bigint, revision bigint DEFAULT 1, event_type text DEFAULT 'T',
    published_at timestamptz, payload text)";
const INSERT: &str = "INSERT INTO $T (order_id, payload) VALUES (1, '{}')";
const UPDATE: &str = "UPDATE $T SET payload = '[1]'";

/// A table's name, the changes to its definition, and the statements that write its first event.
/// These can contain `$INSERT` and `$UPDATE`.
type Case = (&'static str, &'static str, &'static str);

fn for_table(sql: &str, table: &str) -> String {
    let sql = sql.replace("$CREATE", CREATE).replace("$INSERT", INSERT);
    sql.replace("$UPDATE", UPDATE).replace("$T", table)
}

/// Creates an outbox table for each case, and runs `init`.
fn with_tables(postgres: Arc<Postgres>, cases: &[Case]) -> TestEnv {
    let mut env = TestEnv::with(postgres, servers::shared_kafka(), "", &[]);
    env.exempt(EVENTS, "the test's own slot covers only one table");
    let mut outboxes = String::new();
    for (table, changes, _) in cases {
        env.sql(&for_table(&format!("$CREATE; {changes}"), table));
        outboxes += &format!(
            "[[outbox]]\ntable = '{table}'\ntopic = '{}'\n",
            env.topic.name
        );
    }
    let listen = format!("listen = '127.0.0.1:{}'", servers::free_port());
    env.configure(set().postgres(NO_UPDATES).outbox(outboxes).observe(listen));
    env.init();
    env
}

fn write_events(env: &mut TestEnv, cases: &[Case]) {
    for (table, _, statements) in cases {
        env.sql(&for_table(&format!("BEGIN; {statements}; COMMIT"), table));
    }
}

fn start(env: &TestEnv) -> Worker {
    let mut worker = env.start_with(&["--log", "info,outbox_tailer::worker::read_back=debug"]);
    worker.wait_until_streaming();
    worker
}

/// Waits until the worker has dealt with this many samples, and returns its findings.
fn findings_after(worker: &Worker, samples: usize) -> Vec<String> {
    eventually("the rows are read back", || {
        let rounds = worker.logged("finished reading back rows");
        let rows = rounds.iter().map(|line| line["rows"].as_u64().unwrap());
        (rows.sum::<u64>() == samples as u64).then_some(())
    });
    let message = |line: serde_json::Value| line["message"].as_str().unwrap().to_owned();
    worker.logged(FINDING).into_iter().map(message).collect()
}

#[apply(test)]
fn a_column_that_is_set_before_the_commit_is_reported_without_a_halt() {
    const CASES: &[Case] = &[
        ("placeholder", "", "$INSERT; $UPDATE"),
        (
            "emptied",
            "",
            "$INSERT; UPDATE $T SET event_type = NULL, published_at = now()",
        ),
        (
            "partitioned",
            "DROP TABLE $T;
             CREATE TABLE $T (event_id bigserial, order_id bigint, revision bigint, event_type char(4) DEFAULT 'it''s',
                              payload jsonb, UNIQUE (event_type, event_id) INCLUDE (payload)) PARTITION BY LIST (event_type);
             CREATE TABLE only_partition PARTITION OF $T DEFAULT",
            "$INSERT; $UPDATE",
        ),
    ];
    let mut env = with_tables(servers::shared_postgres(), CASES);
    write_events(&mut env, CASES);
    let mut worker = start(&env);
    let found = findings_after(&worker, CASES.len());
    let columns = [
        "column public.placeholder.payload ",
        "column public.emptied.event_type ",
        "column public.partitioned.payload ",
    ];
    assert_eq!(found.len(), columns.len(), "{:#?}", worker.log());
    for (message, column) in found.iter().zip(columns) {
        assert!(message.contains(column), "{message}");
    }
    assert_eq!(scrape(&mut worker)[METRIC], 3.0);
    assert_incomplete(&env, "public.placeholder.payload");
    let status = env.status();
    assert_eq!(status["problems"][0]["name"], "changed_before_commit");
    let steps = status["steps"].as_array().unwrap();
    let text = |at: usize| steps[at]["text"].as_str().unwrap();
    assert!(text(0).starts_with("turn pruning off"), "{status:#}");
    assert!(text(3).contains("repair --different --dry-run"));
    let repair = env.run_ok(&["repair", "--different", "--dry-run"]);
    assert!(repair.stdout.contains("placeholder"), "{repair:#?}");

    env.sql(&for_table(INSERT, "placeholder"));
    env.topic.wait_for_count(CASES.len() + 1);
    assert_eq!(worker.stream_starts().len(), 1, "{:#?}", worker.log());
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_later_event_of_a_session_is_read_back_too() {
    let mut env = with_tables(servers::shared_postgres(), &[("outbox", "", "")]);
    env.sql(&for_table(INSERT, "outbox"));
    let mut worker = start(&env);
    assert_eq!(findings_after(&worker, 1), [""; 0]);
    eventually("the worker reports the column", || {
        env.sql(&for_table(
            "$INSERT; $UPDATE WHERE payload = '{}'",
            "outbox",
        ));
        worker.logged(FINDING).pop()
    });
    worker.stop();
}

#[apply(test)]
fn an_update_under_a_savepoint_is_told_from_that_of_a_later_transaction() {
    const CASES: &[Case] = &[
        ("later", "", "$INSERT; COMMIT; BEGIN; $UPDATE"),
        ("nested", "", "$INSERT; SAVEPOINT s; $UPDATE"),
    ];
    let mut env = with_tables(servers::shared_postgres(), CASES);
    let mut worker = start(&env);
    eventually("the worker reports a column", || {
        write_events(&mut env, CASES);
        worker.logged(FINDING).pop()
    });
    let found = worker.logged(FINDING);
    assert!(
        found.len() == 1 && found[0].to_string().contains("public.nested.payload"),
        "{found:#?}"
    );
    worker.stop();
}

#[apply(test)]
fn a_row_that_cannot_be_judged_or_is_unchanged_is_no_finding() {
    const CASES: &[Case] = &[
        (
            "unchanged",
            "ALTER TABLE $T ALTER event_type DROP DEFAULT, ALTER event_type TYPE timestamptz USING NULL,
                            ALTER payload TYPE bytea USING NULL",
            r"SET LOCAL TimeZone = 'Asia/Tokyo';
              INSERT INTO $T (order_id, revision, event_type, payload) VALUES (1, NULL, now(), '\x00ff')",
        ),
        ("marked", "", "$INSERT; UPDATE $T SET published_at = now()"),
        ("deleted", "", "$INSERT; $UPDATE; DELETE FROM $T"),
        ("updated_later", "", "$INSERT; COMMIT; BEGIN; $UPDATE"),
        (
            "replaced",
            "ALTER TABLE $T DROP CONSTRAINT $T_pkey, ADD PRIMARY KEY (order_id)",
            "$INSERT; DELETE FROM $T; $INSERT",
        ),
        (
            "rewritten",
            "",
            "$INSERT; ALTER TABLE $T ALTER payload TYPE text USING '[2]'",
        ),
        (
            "added_again",
            "",
            "$INSERT; COMMIT; BEGIN; ALTER TABLE $T DROP payload, ADD payload text",
        ),
        (
            "relabelled",
            "CREATE TYPE kind AS ENUM ('T'); CREATE DOMAIN kinds AS kind[];
             ALTER TABLE $T ALTER event_type DROP DEFAULT, ALTER event_type TYPE kinds USING NULL,
                            ALTER event_type SET DEFAULT '{T}'",
            "$INSERT; COMMIT; BEGIN; ALTER TYPE kind RENAME VALUE 'T' TO 'U'",
        ),
        (
            "with_regclass",
            "ALTER TABLE $T ALTER event_type DROP DEFAULT, ALTER event_type TYPE regclass USING NULL,
                            ALTER event_type SET DEFAULT '$T'",
            "$INSERT",
        ),
        (
            "without_index",
            "ALTER TABLE $T DROP CONSTRAINT $T_pkey; CREATE INDEX ON $T (event_id);
             CREATE UNIQUE INDEX ON $T (order_id) WHERE published_at IS NULL",
            "$INSERT; $UPDATE",
        ),
        ("without_select", "", "$INSERT; $UPDATE"),
        ("reported", "", "$INSERT; $UPDATE"),
    ];
    let mut env = with_tables(servers::shared_postgres(), CASES);
    write_events(&mut env, CASES);
    let role = env.log_in_as_tailer();
    env.sql(&format!(
        "GRANT SELECT ON ALL TABLES IN SCHEMA public TO {role}; REVOKE SELECT ON without_select FROM {role}"
    ));
    let mut worker = start(&env);
    let found = findings_after(&worker, CASES.len());
    // The last case shows that the worker can find something with this role.
    assert!(
        found.len() == 1 && found[0].contains("column public.reported.payload "),
        "{found:#?}"
    );
    let failures = worker.logged("could not read back");
    assert!(failures.is_empty(), "{failures:#?}");
    worker.stop();
}

#[apply(test)]
fn neither_an_invisible_row_nor_a_locked_table_is_a_finding_or_delays_the_stream() {
    const CASES: &[Case] = &[("invisible", "", ""), ("locked", "", "")];
    let settings = [
        "synchronous_standby_names=absent",
        "synchronous_commit=local",
    ];
    let mut env = with_tables(Arc::new(Postgres::start(&settings)), CASES);
    let mut worker = start(&env);
    // The commit is in the WAL, but other sessions do not see it while it waits for the standby.
    let mut writer = env.connect();
    let write = "SET synchronous_commit = on; $INSERT; $UPDATE";
    let writer = std::thread::spawn(move || writer.batch_execute(&for_table(write, "invisible")));
    let mut migration = env.connect();
    let write_and_lock = "BEGIN; $INSERT; COMMIT AND CHAIN; LOCK $T";
    migration
        .batch_execute(&for_table(write_and_lock, "locked"))
        .unwrap();

    assert_eq!(findings_after(&worker, CASES.len()), [""; 0]);
    assert_eq!(env.value::<i64>("SELECT count(*) FROM invisible"), 0);
    let failures = worker.logged("could not read back a row");
    assert!(
        failures.len() == 1 && failures[0].to_string().contains("lock timeout"),
        "{:#?}",
        worker.log()
    );
    let before: String = env.value("SELECT pg_current_wal_insert_lsn()::text");
    env.sql(&for_table(INSERT, "invisible"));
    env.topic.wait_for_count(3);
    let has_passed = format!("SELECT confirmed_lsn > '{before}' FROM outbox_tailer.position");
    eventually("the position advances", || {
        env.value::<bool>(&has_passed).then_some(())
    });
    assert_eq!(scrape(&mut worker)[METRIC], 0.0);

    migration.batch_execute("COMMIT").unwrap();
    env.sql("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'");
    writer.join().unwrap().unwrap();
    worker.stop();
}

#[apply(test)]
fn cutover_advises_a_handback_that_returns_the_final_rows_to_the_pollers() {
    let (postgres, kafka) = (servers::shared_postgres(), servers::shared_kafka());
    let mut env = TestEnv::with(postgres, kafka, poller::TABLES, &[]);
    env.configure(set().postgres(NO_UPDATES));
    let insert = |revision: u8| {
        format!(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1, {revision}, 'T', '{{}}')"
        )
    };
    env.sql(&format!("INSERT INTO sales_order SELECT 1; {}", insert(1)));
    // The command waits for the pollers to deliver the first row.
    let cutover = worker::spawn(&env.config, &["cutover", "--wait", "100"]);
    let has_trigger = "SELECT EXISTS (SELECT FROM pg_trigger WHERE tgname = '~outbox_tailer')";
    eventually("the cutover trigger exists", || {
        env.value::<bool>(has_trigger).then_some(())
    });
    env.sql(&format!(
        "{}; UPDATE outbox_event SET payload = '[1]' WHERE revision = 2",
        insert(2)
    ));
    let mark = "UPDATE outbox_event SET published_at = now() WHERE published_at IS NULL";
    env.sql(mark);
    let output = worker::finish(cutover);
    let warning = "the application updates column public.outbox_event.payload ";
    assert!(
        output.code == Some(2)
            && output.stderr.contains(warning)
            && output.stderr.contains("`outbox-tailer handback`")
            && !output.stdout.contains("cutover complete"),
        "{output:#?}"
    );

    for again in [&["cutover"][..], &["cutover", "--dry-run"]] {
        let output = env.run_retrying_timeouts(again);
        assert!(
            output.code == Some(2) && output.stderr.contains(warning),
            "{output:#?}"
        );
    }
    env.run_ok(&["cutover", "--dry-run", "--accept-differences"]);

    env.run_ok(&["handback", "--wait", "100"]);
    let pending = "SELECT payload::text FROM outbox_event WHERE published_at IS NULL";
    assert_eq!(env.texts::<Vec<String>>(pending), ["[1]"]);
    env.sql(mark);
    let output = env.run_ok(&["cutover", "--wait", "100"]);
    assert!(
        output.stdout.contains("cutover complete") && !output.stderr.contains(FINDING),
        "{output:#?}"
    );

    // Now `handback` would have a worker publish the placeholder.
    env.sql(&format!(
        "{}; UPDATE outbox_event SET payload = '[2]' WHERE revision = 3",
        insert(3)
    ));
    let output = env.run_ok(&["cutover"]);
    assert!(
        output.stderr.contains(warning) && !output.stderr.contains("handback"),
        "{output:#?}"
    );
}

#[apply(test)]
fn a_cutover_after_an_id_warns_without_advising_a_handback() {
    let create = for_table(CREATE, "outbox_event");
    let (postgres, kafka) = (servers::shared_postgres(), servers::shared_kafka());
    let mut env = TestEnv::with(postgres, kafka, &create, &[]);
    env.configure(set().postgres(NO_UPDATES));
    let cutover = ["cutover", "--after-id", "0", "--wait", "100"];
    let output = env.run_ok(&cutover);
    assert!(!output.stderr.contains(FINDING), "{output:#?}");
    env.sql(&for_table(
        "BEGIN; $INSERT; SAVEPOINT s; $UPDATE; COMMIT",
        "outbox_event",
    ));
    let output = env.run_ok(&cutover);
    assert!(
        output.stderr.contains(FINDING)
            && output.stderr.contains("turn pruning off")
            && !output.stderr.contains("handback"),
        "{output:#?}"
    );
}
