//! A row is published as its transaction has committed it, and the application does not notice the
//! publication that makes this possible.

use std::sync::Arc;

use crate::support::eventually;
use crate::support::findings::{finding, fix_of};
use crate::support::monitoring::wait_for_metric;
use crate::support::oracle::Topic;
use crate::support::servers::{self, Postgres, no_conda, no_row_filters};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::unpublishable::wait_for_parked;
use crate::support::worker::Worker;

const COLUMNS: &str =
    "id text NOT NULL, aggregateid text DEFAULT 'k', type text, payload text, sent bool";
/// A value that is stored out of line, because it does not compress.
const TOASTED: &str = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 300) n)";
const AUTOMATIC: &str = "[recover]\nautomatic = true";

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

fn check_committed_rows(postgres: Arc<Postgres>, kafka: &str, identity: &str) {
    let mut env = with_tables(
        postgres,
        "CREATE TABLE outbox ($COLUMNS, PRIMARY KEY (id)) PARTITION BY RANGE (id);
         CREATE TABLE first_part PARTITION OF outbox FOR VALUES FROM (MINVALUE) TO ('c');
         CREATE TABLE second_part (sent bool, payload text, type text, aggregateid text, id text NOT NULL);
         ALTER TABLE outbox ATTACH PARTITION second_part DEFAULT;
         CREATE TABLE ledger (note text)",
    );
    for table in ["outbox", "first_part", "second_part"] {
        env.sql(&format!("ALTER TABLE {table} REPLICA IDENTITY {identity}"));
    }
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
    check_committed_rows(servers::shared_postgres(), "", "DEFAULT");
}

#[apply(test)]
fn updates_are_applied_under_a_full_replica_identity() {
    check_committed_rows(servers::shared_postgres(), "", "FULL");
}

#[apply(test)]
#[before_release]
#[unless(no_conda)]
fn updates_are_applied_on_postgres_14_and_with_exactly_once() {
    let postgres = Arc::new(Postgres::start_version("14", &[]));
    for identity in ["DEFAULT", "FULL"] {
        check_committed_rows(Arc::clone(&postgres), "delivery = 'exactly_once'", identity);
    }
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
    env.exempt(POSITIONS, "a recovery replaces the slot");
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
fn a_large_transaction_waits_for_room_on_disk_and_gets_every_update() {
    let mut env = with_key();
    env.configure(set().worker("update_buffer_bytes = 5000"));
    env.init();
    let folder = env.config.with_file_name("temporary");
    let mut worker = Worker::start_in(&[("TMPDIR", folder.to_str().unwrap())], &env.config, &[]);
    write(&mut env, "0");
    env.sql(
        "INSERT INTO outbox (id, payload) SELECT n, 'inserted' FROM generate_series(1000, 2999) n;
         UPDATE outbox SET payload = 'committed'",
    );
    worker.wait_for_log("could not keep a large transaction in a temporary file");
    eventually("status says why", || {
        let status = env.run(&["status"]).stdout;
        (status.starts_with("UNREACHABLE") && status.contains("TMPDIR")).then_some(())
    });
    assert_eq!(records(&env, 1), ["0 k committed"]);

    std::fs::create_dir(&folder).unwrap();
    let ids = [0].into_iter().chain(1000..3000);
    assert!(records(&env, 2001) == Vec::from_iter(ids.map(|id| format!("{id} k committed"))));
    worker.stop();
}

#[apply(test)]
#[before_release]
fn init_switches_the_updates_of_a_running_stream_without_a_halt() {
    let mut env = with_key();
    env.configure(set().postgres("updates = false"));
    env.init();
    let note = finding(&env, "run", "updates_off").unwrap();
    assert!(fix_of(&note).contains("postgres.updates = true"), "{note}");
    env.configure(set().postgres(""));
    assert!(finding(&env, "run", "updates_missing").is_some());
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
    assert!(finding(&env, "run", "updates_missing").is_none());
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

/// Checks that a command refuses for this reason, and prints the other way to continue.
#[track_caller]
fn assert_refuses(env: &mut TestEnv, command: &[&str], why: &str) {
    env.assert_usage_error(command, &[why, "postgres.updates = false"]);
}

/// Each case has an outbox on which published updates could make an UPDATE fail, or would not identify
/// its row.
fn check_unsuitable_tables(postgres: &Arc<Postgres>) {
    let with_part = "CREATE TABLE second ($COLUMNS, PRIMARY KEY (id)) PARTITION BY LIST (id);
                     CREATE TABLE part PARTITION OF second DEFAULT";
    let generated = "$COLUMNS, n int GENERATED ALWAYS AS (length(id)) STORED";
    let cases = [
        ("CREATE TABLE second ($COLUMNS)", "primary key"),
        (
            "CREATE TABLE second ($COLUMNS, PRIMARY KEY (id) DEFERRABLE)",
            "deferrable",
        ),
        (
            &format!("CREATE TABLE second ({generated}, PRIMARY KEY (id, n))"),
            "generated",
        ),
        (
            &format!("CREATE TABLE second ({generated}); ALTER TABLE second REPLICA IDENTITY FULL"),
            "FULL and a generated column",
        ),
        (
            &format!("{with_part}; ALTER TABLE part REPLICA IDENTITY NOTHING"),
            "part REPLICA IDENTITY DEFAULT",
        ),
        (
            &format!(
                "{with_part}; CREATE TABLE part_b PARTITION OF second FOR VALUES IN ('b'); ALTER TABLE second REPLICA IDENTITY FULL"
            ),
            "part REPLICA IDENTITY FULL; ALTER TABLE public.part_b REPLICA IDENTITY FULL;",
        ),
        (
            "CREATE TABLE second ($COLUMNS) PARTITION BY LIST (id); CREATE TABLE part PARTITION OF second DEFAULT;
             ALTER TABLE part ADD UNIQUE (id); ALTER TABLE second ADD PRIMARY KEY (id)",
            "part REPLICA IDENTITY USING INDEX part_id_key",
        ),
    ];
    for (table, why) in cases {
        let tables = format!("CREATE TABLE outbox ($COLUMNS, PRIMARY KEY (id)); {table}");
        let mut env = with_tables(Arc::clone(postgres), &tables);
        let update = "DELETE FROM second; INSERT INTO second (id) VALUES ('a'); UPDATE second SET sent = true";
        env.run_ok(&["init"]);
        env.configure(set().outbox(outbox(&env, "outbox") + &outbox(&env, "second")));
        for init in [
            &["init"][..],
            &["init", "--dry-run"],
            &["init", "--start-over", "--from-now"],
        ] {
            assert_refuses(&mut env, init, why);
        }
        assert!(has_updates(&mut env));

        env.configure(set().postgres("accept_partitions_on_14 = true\nupdates = false"));
        let plan = env.run_ok(&["init", "--dry-run"]).stdout;
        let (transaction, _) = plan.split_once("COMMIT").unwrap();
        assert!(transaction.contains("(publish = 'insert')"), "{plan}");
        env.run_ok(&["init"]);
        env.sql(update);

        // It is now an existing stream without updates.
        env.configure(set().postgres("accept_partitions_on_14 = true"));
        assert!(env.run_ok(&["init"]).stdout.contains(why));
        let warning = finding(&env, "run", "updates_missing").unwrap();
        assert!(
            fix_of(&warning).contains("postgres.updates = false"),
            "{warning}"
        );
        env.sql(update);
        env.drop_slot();
    }
}

#[apply(test)]
#[before_release]
fn only_the_setting_admits_a_table_that_cannot_have_updates() {
    check_unsuitable_tables(&servers::shared_postgres());
}

#[apply(test)]
#[before_release]
#[unless(no_conda)]
fn only_the_setting_admits_such_a_table_on_postgres_14() {
    check_unsuitable_tables(&Arc::new(Postgres::start_version("14", &[])));
}

#[apply(test)]
fn no_stream_begins_on_a_table_without_a_key() {
    let table = "CREATE TABLE outbox ($COLUMNS, published_at timestamptz)";
    let mut env = with_tables(servers::shared_postgres(), table);
    for command in [
        &["init"][..],
        &["cutover", "--no-flag"],
        &["cutover", "--after-id", "1"],
    ] {
        assert_refuses(&mut env, command, "no primary key");
    }
    assert_eq!(
        finding(&env, "init", "updates_missing").unwrap()["severity"],
        "fault"
    );
    let compared = env.run(&["compare", "--json"]).json();
    assert!(
        compared["choices"].to_string().contains("no primary key"),
        "{compared:#}"
    );
    let is_untouched = "SELECT to_regnamespace('outbox_tailer') IS NULL AND NOT EXISTS (SELECT FROM pg_publication)";
    assert!(env.value::<bool>(is_untouched));
}

#[apply(test)]
fn a_pattern_leaves_out_only_the_table_without_a_key() {
    let tables =
        "CREATE TABLE outbox ($COLUMNS, PRIMARY KEY (id)); CREATE TABLE outbox_2 ($COLUMNS)";
    let mut env = with_tables(servers::shared_postgres(), tables);
    env.configure(set().outbox(outbox(&env, "outbox*")));
    for _first_and_later_setup in 0..2 {
        let init = env.run(&["init"]);
        assert!(
            init.code == Some(2) && init.stderr.contains("outbox_2 has no primary key"),
            "{init:#?}"
        );
        env.sql("UPDATE outbox_2 SET sent = true");
    }
    let mut worker = env.start_streaming();
    write(&mut env, "a");
    assert_eq!(records(&env, 1), ["a k committed"]);
    worker.stop();
}

#[apply(test)]
fn a_publication_with_another_table_is_not_given_updates() {
    let mut env = with_key();
    env.sql(&format!(
        "CREATE TABLE other (n int); INSERT INTO other VALUES (1);
         CREATE PUBLICATION {} FOR TABLE outbox, other WITH (publish = 'insert')",
        env.publication
    ));
    assert_refuses(&mut env, &["init"], "not limited to the outbox tables");
    env.sql("UPDATE other SET n = 2");
}

#[apply(test)]
fn a_publication_of_another_role_gets_updates_only_from_its_owner() {
    let mut env = with_key();
    let (role, database) = (format!("setup_{}", env.database), &env.database);
    env.sql(&format!(
        "CREATE ROLE {role} LOGIN REPLICATION; GRANT CREATE ON DATABASE {database} TO {role};
         ALTER TABLE outbox OWNER TO {role};
         CREATE PUBLICATION {} FOR TABLE outbox WITH (publish = 'insert')",
        env.publication
    ));
    env.log_in_as(&role);
    assert_refuses(&mut env, &["init"], "belongs to another role");
    let missing = finding(&env, "init", "updates_missing").unwrap();
    env.sql(missing["steps"][0]["command"].as_str().unwrap());
    assert!(has_updates(&mut env));
    env.run_ok(&["init"]);
}

#[apply(test)]
fn status_gives_the_workers_role_the_same_advice_on_updates_as_the_owner() {
    let mut env = with_key();
    env.configure(set().postgres("updates = false"));
    env.init();
    env.configure(set().postgres(""));
    env.log_in_as_tailer();
    let problems = env.run(&["status", "--json"]).json()["problems"].to_string();
    assert!(problems.contains("updates_missing"), "{problems}");
    assert!(!problems.contains("another role"), "{problems}");
}

#[apply(test)]
fn a_slot_whose_events_lack_updates_is_adopted_only_with_the_setting() {
    let mut env = with_key();
    let slot = env.slot.clone();
    env.sql(&format!(
        "CREATE PUBLICATION {} FOR TABLE outbox WITH (publish = 'insert')",
        env.publication
    ));
    env.sql(&format!(
        "SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')"
    ));
    write(&mut env, "a");
    let adopt = ["init", "--adopt-slot", &slot];
    assert_refuses(&mut env, &adopt, "did not include updates");
    env.configure(set().postgres("updates = false"));
    env.run_ok(&adopt);
    assert!(!has_updates(&mut env));
}

#[apply(test)]
fn a_handover_is_not_accepted_for_a_table_that_has_lost_its_key() {
    let mut env = with_key();
    env.exempt(POSITIONS, "a handover replaces the slot");
    env.init();
    let mut worker = env.start_streaming();
    env.run_ok(&["handover", "--seal", "--wait", "100"]);
    worker.wait_for_refusal("sealed");
    worker.stop();
    env.drop_slot();
    write(&mut env, "a");
    env.sql("ALTER TABLE outbox DROP CONSTRAINT outbox_pkey");
    let accept = ["handover", "--accept", "--wait", "100"];
    assert_refuses(&mut env, &accept, "no primary key");
    env.sql("ALTER TABLE outbox ADD PRIMARY KEY (id)");
    env.run_ok(&accept);
    let mut worker = env.start_streaming();
    write(&mut env, "b");
    assert_eq!(records(&env, 2), ["a k committed", "b k committed"]);
    worker.stop();
}

#[apply(test)]
fn a_stream_without_updates_recovers_by_itself_and_warns() {
    let mut env = with_tables(servers::shared_postgres(), "CREATE TABLE outbox ($COLUMNS)");
    env.exempt(POSITIONS, "a recovery replaces the slot");
    env.configure(set().postgres("updates = false"));
    env.init();
    env.configure(set().postgres("").worker(AUTOMATIC));
    env.drop_slot();
    env.sql("INSERT INTO outbox (id, payload) VALUES ('a', 'inserted')");
    let mut worker = env.start_streaming();
    assert_eq!(records(&env, 1), ["a k inserted"]);
    let status = env.run(&["status", "--json"]).json();
    assert!(
        status["problems"].to_string().contains("updates_missing"),
        "{status:#}"
    );
    worker.stop();
}

/// Returns a stream whose worker has halted, because the operator has followed the advice for a dropped
/// primary key. The slot has a row "1" without its update.
fn halted_after_a_dropped_key() -> TestEnv {
    let mut env = with_key();
    env.init();
    write(&mut env, "0");
    env.sql("ALTER TABLE outbox DROP CONSTRAINT outbox_pkey");
    let mut worker = env.start_streaming();
    records(&env, 1);
    env.wait_confirmed();
    assert!(
        env.connect()
            .batch_execute("UPDATE outbox SET sent = true")
            .is_err()
    );
    wait_for_metric(&mut worker, "tables_without_replica_identity", |tables| {
        tables == 1.0
    });
    assert_refuses(&mut env, &["init"], "no primary key");
    let status = env.run(&["status", "--json"]).json();
    let problem = &status["problems"][0];
    assert_eq!(problem["name"], "updates_fail", "{status:#}");
    let at_once = &problem["steps"][1];
    assert!(
        at_once["text"]
            .as_str()
            .unwrap()
            .contains("the worker will then halt")
    );

    env.sql(at_once["command"].as_str().unwrap());
    write(&mut env, "1");
    let halt = worker.wait_for_refusal("publication");
    assert!(halt.contains("no longer includes updates"), "{halt}");
    env.wait_refusal_recorded();
    worker.kill();
    assert_eq!(records(&env, 1), ["0 k committed"]);
    env
}

#[apply(test)]
#[before_release]
fn a_worker_halts_when_its_publication_loses_updates_until_they_are_restored() {
    let mut env = halted_after_a_dropped_key();
    env.exempt(POSITIONS, "a recovery replaces the slot");
    assert_refuses(&mut env, &["recover"], "no primary key");
    assert_refuses(
        &mut env,
        &["accept-gap", "--reason", "test"],
        "without the updates",
    );
    env.sql("ALTER TABLE outbox ADD PRIMARY KEY (id)");
    env.run_ok(&["recover"]);
    let mut worker = env.start_streaming();
    write(&mut env, "2");
    assert_eq!(
        records(&env, 3),
        ["0 k committed", "1 k committed", "2 k committed"]
    );
    worker.stop();
}

#[apply(test)]
fn the_setting_ends_the_halt_for_lost_updates() {
    let mut env = halted_after_a_dropped_key();
    env.configure(set().postgres("updates = false"));
    let mut worker = env.start_streaming();
    assert_eq!(records(&env, 2), ["0 k committed", "1 k inserted"]);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn updates_that_were_off_for_a_time_halt_the_worker_only_if_a_new_row_lacks_one() {
    let mut env = with_key();
    env.exempt(POSITIONS, "a recovery replaces the slot");
    env.init();
    write(&mut env, "0");
    let alter = format!(
        "ALTER PUBLICATION {} SET (publish = 'insert",
        env.publication
    );
    let without_updates = |env: &mut TestEnv, statements: &str| {
        env.sql(&format!("{alter}')"));
        env.sql(statements);
        env.sql(&format!("{alter}, update')"));
    };
    without_updates(&mut env, "UPDATE outbox SET sent = true");
    let mut worker = env.start_streaming();
    records(&env, 1);
    env.wait_confirmed();
    worker.stop();

    let placeholder =
        "INSERT INTO outbox (id) VALUES ('1'); UPDATE outbox SET payload = 'committed'";
    without_updates(&mut env, placeholder);
    assert_refuses(
        &mut env,
        &["accept-gap", "--reason", "test"],
        "without the updates",
    );
    let mut worker = env.start();
    assert!(
        worker
            .wait_for_refusal("publication")
            .contains("excluded updates")
    );
    env.wait_refusal_recorded();
    worker.kill();
    env.run_ok(&["recover"]);
    assert_eq!(records(&env, 2), ["0 k committed", "1 k committed"]);
}

#[apply(test)]
fn an_update_that_cannot_be_matched_halts_the_worker_before_its_transaction() {
    let mut env = with_key();
    env.exempt(POSITIONS, "a recovery replaces the slot");
    env.init();
    let mut worker = env.start_streaming();
    write(&mut env, "0");
    env.sql(
        "INSERT INTO outbox (id, payload) VALUES ('1', 'inserted');
         ALTER TABLE outbox ADD COLUMN note text;
         UPDATE outbox SET payload = 'committed' WHERE id = '1'",
    );
    let halt = worker.wait_for_refusal("publication");
    assert!(
        halt.contains("altered the table") && halt.contains("postgres.updates = false"),
        "{halt}"
    );
    env.wait_refusal_recorded();
    assert!(finding(&env, "run", "publication_changed").is_some());
    assert_eq!(records(&env, 1), ["0 k committed"]);
    env.run_ok(&["recover"]);
    write(&mut env, "2");
    assert_eq!(
        records(&env, 3),
        ["0 k committed", "1 k committed", "2 k committed"]
    );
    worker.stop();
}

#[apply(test)]
fn a_partition_that_was_corrected_or_dropped_does_not_halt_the_worker() {
    let mut env = with_tables(
        servers::shared_postgres(),
        "CREATE TABLE outbox ($COLUMNS, PRIMARY KEY (id)) PARTITION BY LIST (id);
         CREATE TABLE rest PARTITION OF outbox DEFAULT;
         ALTER TABLE outbox REPLICA IDENTITY FULL; ALTER TABLE rest REPLICA IDENTITY FULL",
    );
    env.init();
    let mut worker = env.start_streaming();
    env.sql("CREATE TABLE part PARTITION OF outbox FOR VALUES IN ('a')");
    env.sql("INSERT INTO outbox (id, payload) VALUES ('a', 'committed')");
    assert!(finding(&env, "run", "updates_missing").is_some());
    env.sql("ALTER TABLE part REPLICA IDENTITY FULL");
    write(&mut env, "b");
    assert_eq!(records(&env, 2), ["a k committed", "b k committed"]);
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
#[before_release]
fn the_advice_to_add_a_replaced_table_without_a_key_turns_updates_off_only_with_the_setting() {
    let mut env = with_key();
    env.init();
    let mut worker = env.start_streaming();
    env.sql(&format!(
        "DROP TABLE outbox; CREATE TABLE outbox ({COLUMNS})"
    ));
    let halt = worker.wait_for_refusal("publication");
    for advice in [halt, env.run(&["status"]).stdout] {
        let (first, _) = advice.split_once("ADD TABLE").unwrap();
        assert!(
            first.contains("give it a primary key") && !first.contains("SET (publish"),
            "{advice}"
        );
    }
    worker.kill();
    assert_refuses(&mut env, &["recover"], "give it a primary key");

    env.configure(set().postgres("updates = false"));
    let missing = finding(&env, "run", "publication_without_table").unwrap();
    env.sql(&fix_of(&missing));
    env.sql("UPDATE outbox SET sent = true");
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
fn a_recovery_turns_off_the_updates_that_make_statements_fail_only_with_the_setting() {
    let mut env = with_key();
    env.exempt(POSITIONS, "a recovery replaces the slot");
    env.configure(set().worker(AUTOMATIC));
    env.init();
    env.drop_slot();
    env.sql("ALTER TABLE outbox DROP CONSTRAINT outbox_pkey");
    let mut worker = env.start();
    assert!(worker.wait_for_refusal("gap").contains("no primary key"));
    worker.kill();
    assert_refuses(&mut env, &["recover"], "no primary key");
    assert!(has_updates(&mut env));

    env.configure(set().postgres("updates = false"));
    env.run_ok(&["recover"]);
    env.sql("UPDATE outbox SET sent = true");
}
