//! A row is published as its transaction has committed it, and the application does not notice the
//! publication that makes this possible.

use std::sync::Arc;

use crate::support::eventually;
use crate::support::findings::{finding, fix_of};
use crate::support::monitoring::{assert_incomplete, scrape, wait_for_metric};
use crate::support::oracle::Topic;
use crate::support::servers::{self, Postgres, no_conda, no_row_filters};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, TestEnv};
use crate::support::unpublishable::wait_for_parked;

const COLUMNS: &str =
    "id text NOT NULL, aggregateid text DEFAULT 'k', type text, payload text, sent bool";
/// A value that is stored out of line, because it does not compress.
const TOASTED: &str = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 300) n)";

fn outbox(env: &TestEnv, table: &str) -> String {
    let topic = &env.topic.name;
    format!(
        "[[outbox]]\ntable = '{table}'\ntopic = '{topic}'\npreset = 'debezium'\npayload_format = 'text'\n"
    )
}

fn listen() -> String {
    format!("listen = '127.0.0.1:{}'", servers::free_port())
}

/// Creates the tables, and configures `outbox`.
fn with_tables(postgres: Arc<Postgres>, tables: &str) -> TestEnv {
    let tables = tables.replace("$COLUMNS", COLUMNS);
    let mut env = TestEnv::with(postgres, servers::shared_kafka(), &tables, &[]);
    env.exempt(
        EVENTS,
        "the test's own slot has only the inserted ids and keys",
    );
    env.configure(set().outbox(outbox(&env, "outbox")).observe(listen()));
    env.configure(set().postgres("accept_partitions_on_14 = true"));
    env
}

fn with_key() -> TestEnv {
    let table = "CREATE TABLE outbox ($COLUMNS, PRIMARY KEY (id))";
    with_tables(servers::shared_postgres(), table)
}

fn has_updates(env: &mut TestEnv) -> bool {
    let name = env.publication.clone();
    env.value(&format!(
        "SELECT pubupdate FROM pg_publication WHERE pubname = '{name}'"
    ))
}

/// Commits a row whose payload is set afterwards.
fn write(env: &mut TestEnv, id: &str) {
    env.sql(&format!(
        "INSERT INTO outbox (id, payload) VALUES ('{id}', 'inserted');
         UPDATE outbox SET payload = 'committed' WHERE id = '{id}'"
    ));
}

/// Waits for the records, and returns each as "id key value", sorted by id.
fn records(env: &TestEnv, count: usize) -> Vec<String> {
    let records = env.topic.wait_for_count(count).into_iter();
    let mut records =
        Vec::from_iter(records.map(|it| format!("{} {} {}", it.id(), it.key(), it.value())));
    records.sort();
    records
}

fn check_committed_rows(postgres: Arc<Postgres>, kafka: &str) {
    let mut env = with_tables(
        postgres,
        "CREATE TABLE outbox ($COLUMNS, PRIMARY KEY (id)) PARTITION BY RANGE (id);
         CREATE TABLE first_part PARTITION OF outbox FOR VALUES FROM (MINVALUE) TO ('c');
         CREATE TABLE second_part (sent bool, payload text, type text, aggregateid text, id text NOT NULL);
         ALTER TABLE outbox ATTACH PARTITION second_part DEFAULT;
         CREATE TABLE ledger (note text)",
    );
    env.configure(set().kafka(kafka));
    env.sql(&format!(
        "ALTER DATABASE {} SET logical_decoding_work_mem = '64kB'",
        env.database
    ));
    env.init();
    let mut worker = env.start_streaming();
    let streamed = "INSERT INTO ledger SELECT repeat('x', 1000) FROM generate_series(1, 100)";
    for (round, fill) in [(1, ""), (2, streamed)] {
        env.sql(&format!(
            "BEGIN;
             INSERT INTO outbox (id, payload) VALUES ('a{round}', '{{}}'), ('d{round}', {TOASTED}), ('b{round}', '{{}}');
             {fill};
             UPDATE outbox SET payload = 'first' WHERE id = 'a{round}';
             SAVEPOINT kept; UPDATE outbox SET payload = 'second' WHERE id = 'a{round}'; RELEASE kept;
             SAVEPOINT undone; UPDATE outbox SET payload = 'undone'; {fill}; ROLLBACK TO undone;
             UPDATE outbox SET id = 'e{round}', aggregateid = 'other' WHERE id = 'd{round}';
             UPDATE outbox SET payload = 'deleted' WHERE id = 'b{round}';
             DELETE FROM outbox WHERE id = 'b{round}';
             COMMIT"
        ));
        env.sql("UPDATE outbox SET sent = true, payload = 'later'");
    }
    write(&mut env, "z");
    let toasted: String = env.value(&format!("SELECT {TOASTED}"));
    let expected = [
        "a1 k second",
        "a2 k second",
        "b1 k deleted",
        "b2 k deleted",
        &format!("e1 other {toasted}"),
        &format!("e2 other {toasted}"),
        "z k committed",
    ];
    assert_eq!(records(&env, expected.len()), expected);
    assert!(env.run_ok(&["status"]).stdout.starts_with("FINE"));
    worker.stop();
    assert_eq!(env.topic.read().len(), expected.len());
}

#[apply(test)]
fn a_row_is_published_as_its_transaction_has_committed_it() {
    check_committed_rows(servers::shared_postgres(), "");
}

#[apply(test)]
#[unless(no_conda)]
fn updates_are_applied_on_postgres_14_and_with_exactly_once() {
    let postgres = Arc::new(Postgres::start_version("14", &[]));
    check_committed_rows(postgres, "delivery = 'exactly_once'");
}

#[apply(test)]
fn a_parked_event_has_its_committed_values() {
    let mut env = with_key();
    env.configure(set().outbox(outbox(&env, "outbox") + "on_poison = 'park_key'"));
    env.init();
    let mut worker = env.start_streaming();
    env.sql("INSERT INTO outbox (id, payload) VALUES ('a', '{}'); UPDATE outbox SET payload = repeat('x', 2000000)");
    write(&mut env, "b");
    wait_for_parked(&mut env, 2);
    env.run_ok(&["parked", "--give-up", "a"]);
    env.run_ok(&["parked", "--retry"]);
    assert_eq!(records(&env, 1), ["b k committed"]);
    worker.stop();
}

#[apply(test)]
fn the_committed_values_decide_the_topic_and_fill_a_dead_letter() {
    let mut env = with_key();
    let topic = env.topic.name.clone();
    let letters = Topic::create(&env.brokers, &format!("{topic}.dead"), 1, &[]);
    let entry = outbox(&env, "outbox").replace(&topic, "{type}")
        + &format!(
            "topics = ['{topic}']\non_poison = 'dead_letter'\ndead_letter_topic = '{topic}.dead'"
        );
    env.configure(set().outbox(entry));
    env.init();
    let mut worker = env.start_streaming();
    env.sql(&format!(
        "INSERT INTO outbox (id, type, payload) VALUES ('a', 'other', '{{}}'), ('b', '{topic}', '{{}}');
         UPDATE outbox SET payload = 'committed', type = CASE id WHEN 'a' THEN '{topic}' ELSE 'other' END"
    ));
    assert_eq!(records(&env, 1), ["a k committed"]);
    let letter = &letters.wait_for_count(1)[0];
    assert_eq!([letter.id(), letter.value()], ["b", "committed"]);
    worker.stop();
}

#[apply(test)]
fn a_recovery_finds_the_rows_of_the_old_slot_by_their_committed_values() {
    let mut env = with_key();
    env.init();
    env.sql("INSERT INTO outbox (id, payload) VALUES ('0', '{}'); UPDATE outbox SET id = '1', payload = 'committed'");
    let publication = env.publication.clone();
    env.sql(&format!(
        "ALTER PUBLICATION {publication} SET (publish = 'update')"
    ));
    env.sql("INSERT INTO outbox (id, aggregateid, payload) VALUES ('2', 'other', 'excluded')");
    env.sql(&format!(
        "ALTER PUBLICATION {publication} SET (publish = 'insert, update')"
    ));
    let mut worker = env.start();
    worker.wait_for_halt();
    env.wait_refusal_recorded();
    worker.kill();
    env.run_ok(&["recover"]);
    assert_eq!(records(&env, 2), ["1 k committed", "2 other excluded"]);
}

#[apply(test)]
fn an_update_beyond_the_limit_is_counted_and_reported() {
    let mut env = with_key();
    env.configure(set().worker("update_buffer_bytes = 5000"));
    env.init();
    let mut worker = env.start_streaming();
    env.sql(
        "INSERT INTO outbox (id, payload) SELECT n, 'inserted' FROM generate_series(100, 199) n;
         UPDATE outbox SET payload = 'committed' WHERE id IN ('100', '199')",
    );
    let records = records(&env, 100);
    assert_eq!(
        [&records[0], &records[99]],
        ["100 k inserted", "199 k committed"]
    );
    worker.wait_for_log("worker.update_buffer_bytes");
    assert_eq!(
        scrape(&mut worker)["hazards_total{kind=\"late_update\"}"],
        1.0
    );
    assert_incomplete(&env, "came too late");
    worker.stop();
}

#[apply(test)]
fn init_switches_the_updates_of_a_running_stream_without_a_halt() {
    let mut env = with_key();
    env.configure(set().postgres("updates = false"));
    env.init();
    let note = finding(&env, "run", "updates_off").unwrap();
    assert!(fix_of(&note).contains("postgres.updates = true"), "{note}");
    env.configure(set().postgres(""));
    let mut worker = env.start_streaming();
    write(&mut env, "a");
    assert_eq!(records(&env, 1), ["a k inserted"]);

    assert!(
        env.run_ok(&["init", "--dry-run"])
            .stdout
            .contains("'insert, update'")
    );
    assert!(!has_updates(&mut env));
    assert!(env.run_ok(&["init"]).stdout.contains("turned updates on"));
    assert!(finding(&env, "run", "updates_off").is_none());
    write(&mut env, "b");
    assert_eq!(records(&env, 2)[1], "b k committed");
    env.wait_confirmed();

    env.configure(set().postgres("updates = false"));
    assert!(env.run_ok(&["init"]).stdout.contains("turned updates off"));
    write(&mut env, "c");
    assert_eq!(records(&env, 3)[2], "c k inserted");
    env.wait_confirmed();
    assert_eq!(worker.stream_starts().len(), 1, "{:#?}", worker.log());
    worker.stop();
}

/// Each case has an outbox on which published updates would or could make an UPDATE fail.
fn check_unsuitable_tables(postgres: &Arc<Postgres>) {
    let cases = [
        ("CREATE TABLE $T ($COLUMNS)", "primary key"),
        ("CREATE TABLE $T ($COLUMNS, PRIMARY KEY (id) DEFERRABLE)", "deferrable"),
        (
            "CREATE TABLE $T ($COLUMNS, n int GENERATED ALWAYS AS (length(id)) STORED, PRIMARY KEY (id, n))",
            "generated",
        ),
        (
            "CREATE TABLE $T ($COLUMNS, PRIMARY KEY (id)) PARTITION BY LIST (id);
             CREATE TABLE $T_part PARTITION OF $T DEFAULT; ALTER TABLE $T_part REPLICA IDENTITY NOTHING",
            "default replica identity",
        ),
    ];
    for (table, why) in cases {
        let suitable = "CREATE TABLE outbox ($COLUMNS, PRIMARY KEY (id))";
        let tables = format!("{suitable}; {}", table.replace("$T", "second"));
        let mut env = with_tables(Arc::clone(postgres), &tables);
        env.run_ok(&["init"]);
        assert!(has_updates(&mut env));
        env.configure(set().outbox(outbox(&env, "outbox") + &outbox(&env, "second")));
        let plan = env.run_ok(&["init", "--dry-run"]).stdout;
        let (transaction, _) = plan.split_once("COMMIT").unwrap();
        assert!(transaction.contains("(publish = 'insert')"), "{plan}");
        // The table first joins a publication with updates, and then a new one.
        for init in [&["init"][..], &["init", "--start-over", "--from-now"]] {
            let output = env.run_ok(init);
            assert!(output.stdout.contains(why), "{output:#?}");
            env.sql("DELETE FROM second; INSERT INTO second (id) VALUES ('a'); UPDATE second SET sent = true");
            let note = finding(&env, "run", "updates_off").unwrap().to_string();
            assert!(note.contains(why) && !note.contains("FULL"), "{note}");
            env.sql(&format!("DROP PUBLICATION {}", env.publication));
        }
        env.drop_slot();
    }
}

#[apply(test)]
fn updates_are_off_for_a_table_whose_update_statements_could_fail() {
    check_unsuitable_tables(&servers::shared_postgres());
}

#[apply(test)]
#[unless(no_conda)]
fn updates_are_off_for_such_a_table_on_postgres_14() {
    check_unsuitable_tables(&Arc::new(Postgres::start_version("14", &[])));
}

#[apply(test)]
fn a_publication_with_another_table_is_not_given_updates() {
    let mut env = with_key();
    env.sql(&format!(
        "CREATE TABLE other (n int); INSERT INTO other VALUES (1);
         CREATE PUBLICATION {} FOR TABLE outbox, other WITH (publish = 'insert')",
        env.publication
    ));
    env.init();
    env.run_ok(&["init"]);
    env.sql("UPDATE other SET n = 2");
    let note = finding(&env, "run", "updates_off").unwrap().to_string();
    assert!(note.contains("not limited to the outbox tables"), "{note}");
}

#[apply(test)]
fn a_dropped_key_is_reported_with_a_remedy_that_works() {
    let mut env = with_key();
    env.init();
    env.sql("ALTER TABLE outbox DROP CONSTRAINT outbox_pkey");
    let update = "UPDATE outbox SET sent = true";
    assert!(env.connect().batch_execute(update).is_err());
    let mut worker = env.start_streaming();
    wait_for_metric(&mut worker, "tables_without_replica_identity", |tables| {
        tables == 1.0
    });
    let fix = fix_of(&finding(&env, "run", "replica_identity").unwrap());
    assert!(
        fix.contains("`outbox-tailer init`") && !fix.contains("FULL"),
        "{fix}"
    );
    let status = env.run(&["status", "--json"]).json();
    assert_eq!(status["problems"][0]["name"], "updates_fail", "{status:#}");

    env.run_ok(&["init"]);
    env.sql(update);
    write(&mut env, "a");
    assert_eq!(records(&env, 1), ["a k inserted"]);
    eventually("status is fine", || {
        env.run(&["status"])
            .stdout
            .starts_with("FINE")
            .then_some(())
    });
    worker.stop();
}

#[apply(test)]
#[unless(no_row_filters)]
fn a_row_filter_that_makes_updates_fail_is_reported() {
    let mut env = with_key();
    env.init();
    for (column, fails) in [("id", false), ("type", true)] {
        env.sql(&format!(
            "ALTER PUBLICATION {} SET TABLE outbox WHERE ({column} <> 'x')",
            env.publication
        ));
        let update = env.connect().batch_execute("UPDATE outbox SET sent = true");
        assert_eq!(update.is_err(), fails);
        let found = finding(&env, "run", "replica_identity").unwrap_or_default();
        assert_eq!(found.to_string().contains("its row filter"), fails);
    }
}

#[apply(test)]
fn the_advice_to_add_a_replaced_table_without_a_key_turns_updates_off() {
    let mut env = with_key();
    env.init();
    let mut worker = env.start_streaming();
    env.sql(&format!(
        "DROP TABLE outbox; CREATE TABLE outbox ({COLUMNS})"
    ));
    let turn_off = "SET (publish = 'insert')";
    let halt = worker.wait_for_refusal("publication");
    assert!(halt.contains(turn_off), "{halt}");
    let missing = finding(&env, "run", "publication_without_table").unwrap();
    env.sql(&fix_of(&missing));
    env.sql("UPDATE outbox SET sent = true");
    worker.kill();
}

#[apply(test)]
fn peek_shows_the_committed_values() {
    let mut env = with_key();
    env.init();
    write(&mut env, "a");
    let shown = env.run_ok(&["peek"]).stdout;
    assert!(
        shown.contains("committed") && !shown.contains("inserted"),
        "{shown}"
    );
}

#[apply(test)]
fn the_read_back_begins_when_a_table_gets_another_identity() {
    let mut env = with_key();
    env.init();
    let mut worker = env.start_streaming();
    env.sql("ALTER TABLE outbox REPLICA IDENTITY FULL");
    write(&mut env, "a");
    worker.wait_for_log("between an INSERT and its commit");
    worker.stop();
}

#[apply(test)]
fn recover_turns_off_the_updates_that_make_statements_fail() {
    let mut env = with_key();
    env.init();
    env.drop_slot();
    env.sql("ALTER TABLE outbox DROP CONSTRAINT outbox_pkey");
    env.run_ok(&["recover"]);
    env.sql("UPDATE outbox SET sent = true");
}
