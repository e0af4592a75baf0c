//! `init`: the objects that it creates, keeps and rejects, also when it is interrupted or blocked.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::support::kafka_proxy::{Action, CREATE_TOPICS, KafkaProxy};
use crate::support::oracle::{Message, Topic};
use crate::support::outboxes::configure;
use crate::support::proxied::Flag;
use crate::support::pruning::{EAGER, prune, watermark_passed};
use crate::support::security::server_with_passwords;
use crate::support::servers::{
    Kafka, Postgres, ROOT, before_postgres_17, is_at_least, no_oldest_kafka, no_postgres_19,
    shared_kafka, shared_postgres,
};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Load, OUTBOX, TestEnv};
use crate::support::verification::verify;
use crate::support::worker::{self, CommandOutput, Worker};
use crate::support::{eventually, findings};

#[apply(test)]
fn init_prints_what_it_created_and_changes_nothing_the_second_time() {
    let mut env = TestEnv::new();
    let slot = env.slot.clone();
    let publication = env.publication.clone();
    let created = env.run_ok(&["init", "--wait", "100"]);
    let lines = [
        "created schema outbox_tailer, version 6".to_owned(),
        format!("created publication {publication} for \"public\".\"outbox_event\""),
        format!("created replication slot {slot}, position "),
    ];
    for line in &lines {
        assert!(
            created.stdout.contains(line.as_str()),
            "{line}: {}",
            created.stdout
        );
    }
    if is_at_least(17) {
        let failover: bool = env.value(&format!(
            "SELECT failover FROM pg_replication_slots WHERE slot_name = '{slot}'"
        ));
        assert!(failover);
    }
    // A second init must keep the unconfirmed events in the slot.
    env.insert(1, 3);
    let before = env.inventory();
    let kept = env.run_ok(&["init"]);
    assert!(
        kept.stdout.contains(&format!(
            "kept publication {publication}, replication slot {slot}"
        )),
        "{}",
        kept.stdout
    );
    assert_eq!(env.inventory(), before);
    let _worker = env.start_streaming();
    assert_eq!(env.topic.wait_for_count(3).len(), 3);
    // init also succeeds while the worker runs.
    env.run_ok(&["init"]);
}

/// The audit record would let a halted worker resume with the old slot.
#[apply(test)]
fn a_start_over_that_cannot_drop_the_slot_leaves_no_audit_record() {
    let mut env = TestEnv::on(Arc::new(Postgres::start(&[])), shared_kafka());
    env.init();
    // `init` waits for this transaction after it has found the slot inactive.
    let mut blocker = env.connect();
    blocker
        .batch_execute("BEGIN; SELECT pg_current_xact_id()")
        .unwrap();
    let arguments = ["init", "--start-over", "--from-now", "--wait", "100"];
    let init = worker::spawn(&env.config, &arguments);
    let is_waiting =
        "SELECT count(*) > 0 FROM pg_stat_activity WHERE query LIKE 'SELECT pg_snapshot_xmin%'";
    eventually("init waits", || env.value::<bool>(is_waiting).then_some(()));
    let mut worker = env.start_streaming();
    blocker.batch_execute("COMMIT").unwrap();

    let output = worker::finish(init);
    assert!(output.line().contains("could not drop"), "{output:?}");
    let records = "SELECT count(*) FROM outbox_tailer.audit WHERE action = 'start-over'";
    assert_eq!(env.value::<i64>(records), 0);
    env.insert(1, 1);
    env.wait_delivered();
    worker.stop();
}

#[apply(test)]
fn a_dry_run_prints_each_statement_and_changes_nothing() {
    let mut env = TestEnv::new();
    let slot = env.slot.clone();
    let publication = env.publication.clone();
    let dry = |env: &mut TestEnv, arguments: &[&str], expected: &[&str]| {
        let before = env.inventory();
        let output = env.run_ok(&[&["init", "--dry-run"], arguments].concat());
        for text in expected {
            assert!(
                output.stdout.contains(text),
                "{arguments:?} does not print {text:?}: {}",
                output.stdout
            );
        }
        assert_eq!(env.inventory(), before);
    };
    dry(
        &mut env,
        &[],
        &[
            "CREATE TABLE IF NOT EXISTS outbox_tailer.position",
            "LOCK TABLE \"public\".\"outbox_event\" IN SHARE ROW EXCLUSIVE MODE;",
            &format!(
                "CREATE PUBLICATION \"{publication}\" FOR TABLE \"public\".\"outbox_event\" WITH (publish = 'insert, update', publish_via_partition_root = true);"
            ),
            "CREATE_REPLICATION_SLOT \"<temporary>\" TEMPORARY LOGICAL pgoutput ",
            &format!("SELECT pg_copy_logical_replication_slot('<temporary>', '{slot}');"),
        ],
    );
    if is_at_least(17) {
        let failover = format!("ALTER_REPLICATION_SLOT \"{slot}\" (FAILOVER true);");
        dry(&mut env, &[], &["pgoutput (SNAPSHOT 'export');", &failover]);
    }
    env.init();
    dry(&mut env, &[], &["kept publication"]);
    dry(&mut env, &["--accept-kafka"], &["-- record Kafka cluster"]);
    dry(
        &mut env,
        &["--start-over"],
        &[
            &format!("SELECT pg_drop_replication_slot('{slot}')"),
            "CREATE_REPLICATION_SLOT",
        ],
    );
    env.sql(
        &OUTBOX
            .replace("outbox_event (", "extra (")
            .replace("outbox_order_revision_key", "extra_key"),
    );
    configure(&mut env, &["outbox_event", "extra"]);
    dry(
        &mut env,
        &[],
        &[
            "LOCK TABLE \"public\".\"extra\"",
            &format!("ALTER PUBLICATION \"{publication}\" ADD TABLE \"public\".\"extra\""),
        ],
    );

    let mut env = TestEnv::with(
        shared_postgres(),
        shared_kafka(),
        "CREATE TABLE outbox_event (event_id int PRIMARY KEY, order_id int, revision int, event_type int, payload int)",
        &[],
    );
    dry(
        &mut env,
        &["--sample"],
        &["CREATE TABLE IF NOT EXISTS sales_order"],
    );
    assert!(!env.value::<bool>("SELECT to_regclass('sales_order') IS NOT NULL"));
}

#[apply(test)]
fn an_equivalent_existing_publication_is_kept() {
    let mut env = TestEnv::new();
    let publication = env.publication.clone();
    env.sql(&format!("CREATE PUBLICATION {publication} FOR TABLE outbox_event WITH (publish = 'insert, update', publish_via_partition_root = true)"));
    let identity =
        format!("SELECT oid || ' ' || xmin FROM pg_publication WHERE pubname = '{publication}'");
    let before: String = env.value(&identity);
    let created = env.run_ok(&["init", "--wait", "100"]);
    assert!(
        created
            .stdout
            .contains(&format!("kept publication {publication}")),
        "{}",
        created.stdout
    );
    assert!(
        !created.stdout.contains("does not need"),
        "{}",
        created.stdout
    );
    assert_eq!(env.value::<String>(&identity), before);
    env.create_observer();
    let _worker = env.start_streaming();
    env.insert(1, 3);
    env.wait_delivered();
}

#[apply(test)]
fn a_publication_for_all_tables_is_accepted_with_a_note() {
    let tables =
        format!("{OUTBOX}; CREATE TABLE orders (order_id bigint PRIMARY KEY, payload jsonb)");
    let mut env = TestEnv::with(shared_postgres(), shared_kafka(), &tables, &[]);
    let publication = env.publication.clone();
    env.sql(&format!(
        "CREATE PUBLICATION {publication} FOR ALL TABLES WITH (publish_via_partition_root = true)"
    ));
    let created = env.run_ok(&["init", "--wait", "100"]);
    assert!(
        created.stdout.contains("does not need"),
        "{}",
        created.stdout
    );
    let mut worker = env.start_streaming();
    let warned = worker
        .log()
        .iter()
        .any(|line| line["level"] == "WARN" && line["publication"] == publication.as_str());
    assert!(warned, "{:#?}", worker.log());
    for n in 1..=10 {
        env.sql(&format!(
            "BEGIN; INSERT INTO orders SELECT n, '{{}}' FROM generate_series(1, 1000) n;
             INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (7, {n}, 'x', '{{}}');
             UPDATE orders SET payload = '[]'; DELETE FROM orders; COMMIT"
        ));
    }
    let last: postgres::types::PgLsn = env.value("SELECT pg_current_wal_insert_lsn()");
    assert_eq!(env.topic.wait_for_count(10).len(), 10);
    // Confirmed past the last commit, which ends just before `last`.
    crate::support::eventually("the slot follows", || {
        (env.positions().0 + 8192 >= last.into()).then_some(())
    });
    worker.stop();
    let lines = worker.log();
    assert!(lines.len() < 20, "{lines:#?}");
    let output = &worker.logged("session ended")[0];
    assert!(
        output["ignored_other_tables"].as_i64().unwrap() >= 10_000,
        "{output}"
    );
    // The publication includes the worker's own tables.
    for counter in ["ignored_updates", "ignored_deletes"] {
        assert!(output[counter].as_i64().unwrap() >= 10_000, "{output}");
    }
}

#[apply(test)]
fn rows_that_exist_are_refused_or_recorded_and_never_published() {
    let mut env = TestEnv::new();
    env.insert(1, 3);
    env.assert_usage_error(
        &["init"],
        &[
            "table public.outbox_event already contains rows",
            "--from-now",
            "--publish-existing",
        ],
    );
    let created = env.run_ok(&["init", "--from-now", "--wait", "100"]);
    assert!(
        created
            .stdout
            .contains("3 rows that are already in the outbox table will not be published"),
        "{}",
        created.stdout
    );
    let recorded = format!("SELECT count(*) FROM outbox_tailer.not_streamed n JOIN outbox_event e ON n.event_id = e.event_id::text
                            WHERE n.slot = '{}' AND n.table_oid = 'outbox_event'::regclass", env.slot);
    assert_eq!(env.value::<i64>(&recorded), 3);
    env.create_observer();
    let mut worker = env.start_streaming();
    env.insert(1, 2);
    let (messages, _) = env.wait_delivered();
    assert_eq!(messages.len(), 2);
    let revisions: Vec<Option<String>> = messages.iter().map(|m| m.header("revision")).collect();
    assert_eq!(revisions, [Some("4".to_owned()), Some("5".to_owned())]);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn init_killed_at_any_moment_can_be_run_again() {
    let mut env = TestEnv::new();
    env.exempt(
        EVENTS,
        "the publication is dropped and recreated, and no other slot may exist",
    );
    let seed = std::env::var("OUTBOX_TESTS_SEED")
        .ok()
        .and_then(|s| s.parse().ok())
        .unwrap_or_else(|| fastrand::u64(..));
    eprintln!("init_killed_at_any_moment: OUTBOX_TESTS_SEED={seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    let slot = env.slot.clone();
    let publication = env.publication.clone();
    let mut whole = Duration::from_millis(1500);
    for round in 0..8 {
        let began = Instant::now();
        let mut init = worker::spawn(&env.config, &["init"]);
        if round > 0 {
            let moment = whole.mul_f64(random.f64());
            std::thread::sleep(moment); // randomizes the time of the kill
            let _ = init.kill();
        }
        init.wait().unwrap();
        if round == 0 {
            whole = began.elapsed();
        }
        let again = env.run_retrying_timeouts(&["init", "--wait", "100"]);
        assert_eq!(
            again.code,
            Some(0),
            "seed {seed}, round {round}: {}{}",
            again.stdout,
            again.stderr
        );
        crate::support::eventually("the slot is the only one", || {
            let sql = "SELECT array_agg(slot_name::text) FROM pg_replication_slots WHERE database = current_database() OR slot_name ~ '^outbox_tailer_init_'
                         AND NOT EXISTS (SELECT FROM pg_stat_activity a WHERE a.pid = active_pid AND a.datname <> current_database())";
            (env.value::<Option<Vec<String>>>(sql).unwrap_or_default() == [slot.clone()])
                .then_some(())
        });
        assert_eq!(
            env.value::<i64>("SELECT count(*) FROM outbox_tailer.position"),
            1
        );
        let mut worker = env.start_streaming();
        env.insert(round + 1, 1);
        env.topic
            .wait_for_count(usize::try_from(round).unwrap() + 1);
        worker.stop();
        let active = format!("SELECT active FROM pg_replication_slots WHERE slot_name = '{slot}'");
        crate::support::eventually("the slot is inactive", || {
            (!env.value::<bool>(&active)).then_some(())
        });
        env.sql(&format!(
            "SELECT pg_drop_replication_slot('{slot}'); DROP PUBLICATION {publication}; DROP SCHEMA outbox_tailer CASCADE; TRUNCATE outbox_event"
        ));
    }
}

/// Simulates replicas of a deployment that start together, each running `init` before `run`.
#[apply(test)]
#[before_release]
fn several_inits_at_once_do_not_disturb_each_other() {
    for round in 0..5 {
        let mut env = TestEnv::new();
        let inits: Vec<Child> = (0..3)
            .map(|_| worker::spawn(&env.config, &["init", "--wait", "100"]))
            .collect();
        for init in inits {
            let output = init.wait_with_output().unwrap();
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            assert_eq!(
                output.status.code(),
                Some(0),
                "round {round}: {}{}",
                text(&output.stdout),
                text(&output.stderr)
            );
        }
        env.create_observer();
        let mut worker = env.start_and_deliver(1);
        worker.stop();
    }
}

#[apply(test)]
#[unless(before_postgres_17)]
fn init_enables_failover_if_an_earlier_run_was_killed_before_that() {
    let mut env = TestEnv::new();
    env.init();
    let slot = env.slot.clone();
    // Recreate the state after such a kill: a copied slot has failover off, and the last audit
    // record is missing.
    env.sql(&format!(
        "SELECT pg_drop_replication_slot('{slot}');
         SELECT pg_copy_logical_replication_slot('observer_{}', '{slot}');
         DELETE FROM outbox_tailer.audit WHERE action = 'init-done'",
        env.database
    ));
    let failover = format!("SELECT failover FROM pg_replication_slots WHERE slot_name = '{slot}'");
    assert!(!env.value::<bool>(&failover));
    env.run_ok(&["init"]);
    assert!(env.value::<bool>(&failover));
    let _worker = env.start_streaming();
    env.insert(1, 1);
    env.wait_delivered();
}

/// Asserts that a failed `init` left nothing behind, except possibly the worker's empty schema.
fn nothing_is_left(env: &mut TestEnv, before: &[String]) {
    let walsenders = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'walsender'";
    crate::support::eventually("no walsender is left", || {
        (env.value::<i64>(walsenders) == 0).then_some(())
    });
    assert_eq!(env.inventory(), before);
}

/// Asserts that `init --wait 3` gives up on a session that never ends its transaction, with exit
/// code 4 and the session's PID.
fn gives_up(env: &mut TestEnv, pid: i32) {
    let before = env.inventory();
    // A stall can use up the whole wait before the first note is due.
    eventually("the command also reports the blocker as it waits", || {
        let output = env.run(&["init", "--wait", "3"]);
        assert_eq!(output.code, Some(4), "{output:#?}");
        let last = output.stderr.lines().last().unwrap();
        assert!(
            last.contains(&format!("PID {pid} (postgres")),
            "{}",
            output.stderr
        );
        nothing_is_left(env, &before);
        output.stderr.starts_with("waiting for ").then_some(())
    });
}

fn pid(client: &mut postgres::Client) -> i32 {
    client
        .query_one("SELECT pg_backend_pid()", &[])
        .unwrap()
        .get(0)
}

#[apply(test)]
fn an_open_writer_of_the_outbox_is_waited_for_and_named() {
    let mut env = TestEnv::new();
    let mut writer = env.connect();
    writer
        .batch_execute("BEGIN; INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1, 1, 'x', '{}')")
        .unwrap();
    gives_up(&mut env, pid(&mut writer));
    writer.batch_execute("ROLLBACK").unwrap();
    env.init();
}

#[apply(test)]
fn an_open_transaction_elsewhere_is_waited_for_and_named() {
    let tables = format!("{OUTBOX}; CREATE TABLE noise (n int)");
    let mut env = TestEnv::with(shared_postgres(), shared_kafka(), &tables, &[]);
    let database = env.database.clone();
    let mut writer = env.connect();
    // This timeout is shorter than the command's wait.
    env.sql(&format!(
        "ALTER DATABASE {database} SET statement_timeout = '1s'"
    ));
    writer
        .batch_execute("BEGIN; INSERT INTO noise VALUES (1)")
        .unwrap();
    let named = format!("PID {} (postgres", pid(&mut writer));
    assert!(env.run_ok(&["init", "--dry-run"]).stdout.contains(&named));
    gives_up(&mut env, pid(&mut writer));
    writer.batch_execute("COMMIT").unwrap();
    env.run_ok(&["init", "--wait", "100"]);
}

#[apply(test)]
fn a_missing_privilege_is_reported_before_anything_is_created() {
    let mut env = TestEnv::new();
    let role = format!("low_{}", env.database);
    let database = env.database.clone();
    env.sql(&format!(
        "CREATE ROLE {role} LOGIN REPLICATION; GRANT ALL ON outbox_event TO {role}"
    ));
    env.log_in_as(&role);
    for (grant, lacks) in [
        ("SELECT", "CREATE ON DATABASE"),
        (
            &*format!("GRANT CREATE ON DATABASE {database} TO {role}"),
            "is owned by postgres",
        ),
    ] {
        env.sql(grant);
        env.assert_usage_error(&["init", "--dry-run"], &[lacks]);
        env.assert_usage_error(&["init"], &[lacks]);
    }
    env.sql(&format!("ALTER TABLE outbox_event OWNER TO {role}"));
    env.init();
}

/// Logs in as a role that owns the outbox and can run `init`, but lacks `pg_read_all_stats`.
fn owner(env: &mut TestEnv) -> String {
    let name = format!("owner_{}", env.database);
    let database = env.database.clone();
    env.sql(&format!(
        "CREATE ROLE {name} LOGIN REPLICATION; GRANT CREATE ON DATABASE {database} TO {name}; ALTER TABLE outbox_event OWNER TO {name}"
    ));
    env.log_in_as(&name);
    name
}

#[apply(test)]
#[before_release]
fn a_role_without_pg_read_all_stats_is_warned_of_open_transactions_and_waits_for_them() {
    let tables = format!("{OUTBOX}; CREATE TABLE noise (n int)");
    let mut env = TestEnv::with(shared_postgres(), shared_kafka(), &tables, &[]);
    owner(&mut env);
    let mut writer = env.connect();
    writer
        .batch_execute("BEGIN; INSERT INTO noise VALUES (1)")
        .unwrap();
    let found = env.run(&["check"]).stdout;
    for text in [
        &format!("PID {} (postgres)", pid(&mut writer)),
        "GRANT pg_read_all_stats TO",
    ] {
        assert!(found.contains(text), "{text}: {found}");
    }
    gives_up(&mut env, pid(&mut writer));
    writer.batch_execute("COMMIT; BEGIN; INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1, 1, 'x', '{}')").unwrap();
    gives_up(&mut env, pid(&mut writer));
    writer.batch_execute("ROLLBACK").unwrap();
    env.init();
}

#[apply(test)]
#[before_release]
fn autovacuum_is_cancelled_even_for_a_role_without_pg_read_all_stats() {
    let slow = [
        "autovacuum_naptime=1s",
        "autovacuum_vacuum_cost_delay=100ms",
        "autovacuum_vacuum_cost_limit=1",
    ];
    let mut env = TestEnv::on(std::sync::Arc::new(Postgres::start(&slow)), shared_kafka());
    owner(&mut env);
    env.insert_many(1, 20_000);
    env.sql("DELETE FROM outbox_event");
    let vacuums = "SELECT EXISTS (SELECT FROM pg_stat_progress_vacuum WHERE relid = 'outbox_event'::regclass)";
    crate::support::eventually("autovacuum is running", || {
        env.value::<bool>(vacuums).then_some(())
    });
    let init = env.run_ok(&["init", "--wait", "20"]);
    assert!(init.stderr.contains("(autovacuum)"), "{}", init.stderr);
}

/// Reads a running command's stderr until a line contains `text`.
fn says(child: &mut Child, text: &str) {
    let stderr = child.stderr.take().unwrap();
    let mut lines = BufReader::new(stderr);
    let mut seen = String::new();
    loop {
        let at = seen.len();
        if lines.read_line(&mut seen).unwrap() == 0 {
            let ended = CommandOutput {
                code: child.wait().unwrap().code(),
                stdout: String::new(),
                stderr: seen,
            };
            ended.assert_answered();
            panic!("the command exited without printing {text:?}: {ended:#?}");
        }
        if seen[at..].contains(text) {
            break;
        }
    }
    // Keeps the pipe open.
    std::thread::spawn(move || lines.read_to_string(&mut seen));
}

#[apply(test)]
fn a_command_continues_after_its_stdout_is_closed() {
    let env = TestEnv::new();
    let mut init = worker::spawn(&env.config, &["init", "--wait", "100"]);
    drop(init.stdout.take()); // as `| head -1` does
    assert_eq!(worker::finish(init).code, Some(0));
    env.start_streaming().stop();
}

#[apply(test)]
fn an_interrupt_leaves_nothing_behind() {
    for signal in ["INT", "TERM"] {
        is_interrupted(signal);
    }
}

fn is_interrupted(signal: &str) {
    let tables = format!("{OUTBOX}; CREATE TABLE noise (n int)");
    let mut env = TestEnv::with(shared_postgres(), shared_kafka(), &tables, &[]);
    let mut writer = env.connect();
    writer
        .batch_execute("BEGIN; INSERT INTO noise VALUES (1)")
        .unwrap();
    let before = env.inventory();
    let mut init = worker::spawn(&env.config, &["init"]);
    says(&mut init, &format!("PID {} ", pid(&mut writer)));
    let interrupted = std::process::Command::new("kill")
        .args(["-s", signal, &init.id().to_string()])
        .status()
        .unwrap();
    assert!(interrupted.success());
    assert_eq!(init.wait().unwrap().code(), Some(4));
    nothing_is_left(&mut env, &before);
    writer.batch_execute("COMMIT").unwrap();
    env.init();
}

#[apply(test)]
fn a_command_interrupted_while_waiting_for_writers_says_that_it_can_be_rerun() {
    let mut env = TestEnv::new();
    env.init();
    let mut writer = env.connect();
    writer
        .batch_execute("BEGIN; LOCK TABLE outbox_event IN ROW EXCLUSIVE MODE")
        .unwrap();
    for (command, signal, code) in [("drop", "INT", 130), ("accept-gap", "TERM", 143)] {
        let before = env.inventory();
        let mut child = worker::spawn(&env.config, &[command, "--wait", "600"]);
        let mut reported = BufReader::new(child.stderr.take().unwrap()).lines();
        let waits = reported.next().unwrap().unwrap();
        assert!(
            waits.starts_with("waiting for a lock on the outbox table"),
            "{command}: {waits}"
        );
        let pid = child.id().to_string();
        assert!(
            std::process::Command::new("kill")
                .args(["-s", signal, &pid])
                .status()
                .unwrap()
                .success()
        );
        assert_eq!(child.wait().unwrap().code(), Some(code), "{command}");
        assert_eq!(
            reported.last().unwrap().unwrap(),
            "outbox-tailer: interrupted; run the command again to resume"
        );
        assert_eq!(env.inventory(), before, "{command}");
    }
    writer.batch_execute("ROLLBACK").unwrap();
    env.run_ok(&["drop"]);
}

#[apply(test)]
fn an_existing_slot_is_adopted_only_on_request() {
    let mut env = TestEnv::new();
    let slot = env.slot.clone();
    let publication = env.publication.clone();
    let created = format!("SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')");
    env.sql(&created);
    // Without the publication, the slot's WAL could never be decoded.
    env.assert_usage_error(
        &["init", "--adopt-slot", &slot],
        &[
            &format!("publication {publication} does not"),
            "set postgres.publication",
            "leaves the events in this slot unpublished",
        ],
    );
    env.sql(&format!("SELECT pg_drop_replication_slot('{slot}'); CREATE PUBLICATION {publication} FOR TABLE outbox_event WITH (publish = 'insert, update')"));
    env.sql(&created);
    env.assert_usage_error(
        &["init"],
        &[
            &format!("slot {slot} already exists"),
            &format!("--adopt-slot {slot}"),
        ],
    );
    env.assert_usage_error(
        &["init", "--adopt-slot", "another"],
        &["does not match the configured", &slot],
    );
    env.insert(1, 3); // committed after the slot was created, so it must arrive
    env.create_observer();
    env.run_ok(&["init", "--adopt-slot", &slot]);
    let (confirmed, persisted) = env.positions();
    assert_eq!(confirmed, persisted);
    let mut worker = env.start_streaming();
    assert_eq!(env.wait_delivered().0.len(), 3);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn init_can_be_run_again_after_its_replication_connection_has_ended() {
    let mut env = TestEnv::new();
    let init = ["init", "--wait", "100"];
    env.run_ok(&init);
    env.run_ok(&["drop"]);
    // This record is written while the temporary slot exists.
    env.sql(
        "CREATE FUNCTION disconnect() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN
           PERFORM pg_terminate_backend(active_pid, 60000) FROM pg_replication_slots WHERE temporary AND database = current_database();
           RETURN NULL; END$$;
         CREATE TRIGGER disconnect AFTER INSERT ON outbox_tailer.audit FOR EACH ROW WHEN (NEW.action = 'init') EXECUTE FUNCTION disconnect()",
    );
    let failed = env.run(&init);
    assert!(
        failed.code == Some(4)
            && failed.stderr.contains("replication connection has ended")
            && failed.stderr.contains("run this command again"),
        "{failed:#?}"
    );
    env.sql("DROP FUNCTION disconnect CASCADE");
    let created = env.run_ok(&init).stdout;
    assert!(created.contains("created replication slot"), "{created}");
}

fn insert_extra(client: &mut postgres::Client, key: i64) {
    let sql =
        "INSERT INTO extra (order_id, revision, event_type, payload) VALUES ($1, 1, 'Extra', '{}')";
    client.execute(sql, &[&key]).unwrap();
}

/// Sets up the order outbox, and creates a second table that is not configured yet.
fn bed_with_extra() -> TestEnv {
    let extra = OUTBOX
        .replace("outbox_event (", "extra (")
        .replace("outbox_order_revision_key", "extra_key");
    let mut env = TestEnv::with(
        shared_postgres(),
        shared_kafka(),
        &format!("{OUTBOX}; {extra}"),
        &[],
    );
    configure(&mut env, &["outbox_event"]);
    env.init();
    env
}

#[apply(test)]
fn a_table_is_added_without_losing_what_is_committed_meanwhile() {
    let mut env = bed_with_extra();
    let mut old = env.start_streaming();
    env.insert(1, 1);
    env.wait_delivered();
    let mut writer = env.connect();
    writer.batch_execute("BEGIN").unwrap();
    insert_extra(&mut writer, 100);
    configure(&mut env, &["outbox_event", "extra"]);
    let mut init = worker::spawn(&env.config, &["init"]);
    says(&mut init, &format!("PID {}", pid(&mut writer)));
    writer.batch_execute("COMMIT").unwrap();
    // The writer's row would never be streamed, so --from-now is required.
    assert_eq!(init.wait().unwrap().code(), Some(2));
    env.insert(1, 1);
    env.wait_delivered();
    let init = worker::spawn(&env.config, &["init", "--from-now"]);
    // With concurrent writes, each row is either recorded or streamed.
    for key in 101..120 {
        insert_extra(&mut env.client, key);
    }
    assert_eq!(worker::finish(init).code, Some(0));
    for key in 120..125 {
        insert_extra(&mut env.client, key);
    }
    env.insert(1, 1);
    let message = old.wait_for_refusal("publication");
    assert!(
        message.contains("table public.extra is set up for this"),
        "{message}"
    );
    // The old configuration's refusal is stored in the position row, but does not halt a worker
    // with the new one.
    crate::support::eventually("the refusal is in the row", || {
        env.value::<bool>("SELECT refusal IS NOT NULL FROM outbox_tailer.position")
            .then_some(())
    });
    old.stop();
    env.configure(set().worker(EAGER));
    let mut new = env.start_streaming();
    let (messages, _) = env.wait_delivered();
    watermark_passed(&mut env);
    new.stop();
    let recorded = "SELECT coalesce(array_agg(event_id), '{}') FROM outbox_tailer.not_streamed WHERE table_oid = 'extra'::regclass";
    let recorded: Vec<String> = env.value(recorded);
    let streamed: Vec<String> = messages
        .iter()
        .filter(|m| m.header("eventType").as_deref() == Some("Extra"))
        .map(Message::id)
        .collect();
    let mut all: Vec<String> = env.value("SELECT array_agg(event_id::text) FROM extra");
    let mut found = [recorded.clone(), streamed].concat();
    all.sort();
    found.sort();
    assert_eq!(
        found, all,
        "each row is either recorded or streamed, and no row is both"
    );
    assert!(!recorded.is_empty());
    assert!(messages.iter().any(|m| m.key() == "124"));
    prune(&env, &[]);
    let left = "SELECT array_agg(event_id::text ORDER BY event_id::text) FROM (SELECT event_id FROM extra UNION ALL SELECT event_id FROM outbox_event) e";
    let mut recorded = recorded;
    recorded.sort();
    assert_eq!(
        env.value::<Vec<String>>(left),
        recorded,
        "only the rows that were never streamed are kept"
    );
}

#[apply(test)]
fn a_table_is_removed_once_its_events_are_delivered() {
    let mut env = bed_with_extra();
    configure(&mut env, &["outbox_event", "extra"]);
    env.run_ok(&["init"]);
    insert_extra(&mut env.client, 1);
    env.settings.worker = "idle_interval_ms = 600000".to_owned(); // the position stays where it is
    configure(&mut env, &["outbox_event"]);
    env.assert_usage_error(
        &["init"],
        &["cannot remove table public.extra", "1 unpublished event"],
    );
    configure(&mut env, &["outbox_event", "extra"]);
    let mut worker = env.start_streaming();
    env.wait_delivered();
    env.wait_confirmed();
    configure(&mut env, &["outbox_event"]);
    env.assert_usage_error(&["init"], &["cannot remove table public.extra", "in use"]);
    worker.stop();
    env.wait_slot_released();
    let removed = env.run_ok(&["init"]);
    assert!(
        removed
            .stdout
            .contains("removed \"public\".\"extra\" from publication"),
        "{}",
        removed.stdout
    );
    let members = format!(
        "SELECT array_agg(tablename::text) FROM pg_publication_tables WHERE pubname = '{}'",
        env.publication
    );
    assert_eq!(env.value::<Vec<String>>(&members), ["outbox_event"]);
    let mut worker = env.start_streaming();
    insert_extra(&mut env.client, 2);
    env.insert(1, 1);
    assert_eq!(env.wait_delivered().0.len(), 2);
    worker.stop();
}

#[apply(test)]
fn a_table_is_not_removed_while_its_events_are_parked() {
    let mut env = bed_with_extra();
    env.exempt(EVENTS, "the event is parked, and then given up");
    configure(&mut env, &["outbox_event", "extra"]);
    env.settings.outbox += "on_poison = 'park_key'\n";
    env.write_config();
    env.run_ok(&["init"]);
    let mut worker = env.start_streaming();
    let id: String = env.value(
        "INSERT INTO extra (order_id, revision, event_type, payload)
         VALUES (1, 1, 'Extra', to_jsonb(repeat('x', 2000000))) RETURNING event_id::text",
    );
    eventually("the event is parked", || {
        env.run_ok(&["parked"]).stdout.contains(&id).then_some(())
    });
    env.wait_confirmed();
    worker.stop();
    env.wait_slot_released();
    configure(&mut env, &["outbox_event"]);
    env.assert_usage_error(
        &["init"],
        &["cannot remove table public.extra", "1 event is parked"],
    );
    // The decision counts although no worker has deleted the copy yet.
    assert_eq!(
        env.run(&["parked", "--give-up", &id, "--wait", "0"]).code,
        Some(4)
    );
    env.run_ok(&["init"]);
}

#[apply(test)]
fn a_removed_table_stays_in_a_publication_that_another_slot_uses() {
    let mut env = bed_with_extra();
    configure(&mut env, &["outbox_event", "extra"]);
    env.run_ok(&["init"]);
    let other = format!("{}_other", env.slot);
    env.init_second_slot(&other);
    configure(&mut env, &["outbox_event"]);
    env.run_ok(&["init"]);
    let members = format!(
        "SELECT count(*) FROM pg_publication_tables WHERE pubname = '{}'",
        env.publication
    );
    let members: i64 = env.value(&members);
    env.run_ok(&["--slot", &other, "drop", "--give-up-undelivered", &other]);
    assert_eq!(members, 2);
}

#[apply(test)]
#[before_release]
fn the_stream_of_another_service_is_not_replaced() {
    let mut env = bed_with_extra();
    let mut worker = env.start_and_deliver(1);
    let says = [
        "another outbox (public.outbox_event)",
        "postgres.slot and postgres.publication",
    ];
    for topic in ["", "topic = 'billing'", "topic = '{event_type}'"] {
        env.configure(set().outbox(format!("[[outbox]]\ntable = 'extra'\n{topic}\n")));
        env.assert_usage_error(&["init"], &says);
    }
    env.assert_usage_error(&["init", "--start-over"], &says);
    env.assert_usage_error(&["cutover"], &says);
    // A shared topic shows that this is the same service, and so does a renamed table.
    configure(&mut env, &["extra"]);
    env.assert_usage_error(&["init"], &["cannot remove table public.outbox_event"]);
    env.wait_confirmed();
    worker.stop();
    env.wait_slot_released();
    env.sql("ALTER TABLE outbox_event RENAME TO retired");
    env.configure(set().outbox("[[outbox]]\ntable = 'extra'\n"));
    env.run_ok(&["init"]);
}

#[apply(test)]
#[before_release]
fn a_table_that_was_dropped_can_be_removed() {
    let mut env = bed_with_extra();
    configure(&mut env, &["outbox_event", "extra"]);
    env.run_ok(&["init"]);
    insert_extra(&mut env.client, 1);
    env.sql("DROP TABLE extra");
    configure(&mut env, &["outbox_event"]);
    // Its event is still in the slot.
    env.exempt(EVENTS, "an event is abandoned with its table");
    env.assert_usage_error(
        &["init"],
        &[
            "table public.extra was dropped",
            "1 event that can no longer be published",
            "--start-over",
        ],
    );
    // The event can never be published, so the operator must start over.
    env.run_ok(&["init", "--start-over", "--from-now", "--wait", "100"]);
    let mut worker = env.start_streaming();
    env.insert(1, 1);
    env.topic.wait_for_count(1);
    worker.stop();

    let mut env = bed_with_extra();
    configure(&mut env, &["outbox_event", "extra"]);
    env.run_ok(&["init"]);
    env.sql("DROP TABLE extra");
    configure(&mut env, &["outbox_event"]);
    env.run_ok(&["init"]);
    let mut worker = env.start_streaming();
    env.insert(1, 1);
    env.wait_delivered();
    worker.stop();
}

#[apply(test)]
fn a_least_privileged_role_runs_the_worker() {
    let mut env = TestEnv::new();
    owner(&mut env);
    env.init();
    let name = env.log_in_as_tailer();
    // A missing privilege is reported at startup.
    for privilege in [
        "UPDATE ON outbox_tailer.position",
        "DELETE ON outbox_tailer.set_aside",
        "SELECT ON outbox_tailer.skip",
    ] {
        env.sql(&format!("REVOKE {privilege} FROM {name}"));
        let grant = format!(r#"GRANT {privilege} TO "{name}";"#);
        env.assert_usage_error(&["run"], &[&grant]);
        env.sql(&grant);
    }
    // The worker needs no SELECT on the outbox, because the rows come from the slot.
    let mut worker = env.start_and_deliver(3);
    // A refusal is recorded with the same privileges.
    env.sql("ALTER TABLE outbox_event RENAME payload TO body");
    env.sql(
        "INSERT INTO outbox_event (order_id, revision, event_type, body) VALUES (2, 1, 'x', '{}')",
    );
    worker.wait_for_refusal("columns");
    crate::support::eventually("the refusal is recorded", || {
        env.value::<bool>("SELECT refusal IS NOT NULL FROM outbox_tailer.position")
            .then_some(())
    });
    worker.stop();
}

/// Reproduces the setup of `docker/compose.yaml` without containers.
#[apply(test)]
fn the_roles_of_the_container_stack_are_enough() {
    let server = server_with_passwords("18", &[]);
    server.start_again();
    let mut env = TestEnv::with(Arc::new(server), shared_kafka(), "", &[]);
    let secrets = env.config.parent().unwrap().to_owned();
    for name in ["shop", "tailer", "monitor"] {
        std::fs::write(secrets.join(name), format!("of {name}\n")).unwrap();
    }
    let roles = std::fs::read_to_string(format!("{ROOT}/docker/roles.sql")).unwrap();
    let roles = roles
        .replace("/run/secrets", secrets.to_str().unwrap())
        .replace("DATABASE shop", &format!("DATABASE {}", env.database));
    let script = secrets.join("roles.sql");
    std::fs::write(&script, roles).unwrap();
    let psql = Command::new(Postgres::programs().join("psql"))
        .args([
            "-X",
            "-v",
            "ON_ERROR_STOP=1",
            "-d",
            &env.postgres.url(&env.database),
            "-f",
        ])
        .arg(&script)
        .output()
        .unwrap();
    assert!(
        psql.status.success(),
        "{}",
        String::from_utf8_lossy(&psql.stderr)
    );
    let with_password = |env: &mut TestEnv, name: &str| {
        env.settings.postgres = format!("password_file = '{}'", secrets.join(name).display());
        env.log_in_as(name);
    };
    with_password(&mut env, "shop");
    env.init_with(&["--sample", "--worker-role", "tailer"]);
    with_password(&mut env, "tailer");
    let mut worker = env.start_streaming();
    let manual = std::fs::read_to_string(format!("{ROOT}/docs/setup.md")).unwrap();
    let insert = manual
        .split("psql shop -c \"")
        .nth(1)
        .and_then(|rest| rest.split('"').next());
    env.sql(insert.expect("the manual pays an order"));
    let (messages, _) = env.wait_delivered();
    assert_eq!((messages.len(), messages[0].key()), (1, "1".to_owned()));
    env.wait_confirmed();
    worker.stop();
}

#[apply(test)]
fn a_newer_schema_version_is_refused() {
    let mut env = TestEnv::new();
    env.init();
    env.sql("INSERT INTO outbox_tailer.schema_version (version) VALUES (99)");
    let before = env.inventory();
    let mut worker = env.start();
    let message = worker.wait_for_refusal("schema");
    assert!(
        message.contains("version 99") && message.contains("upgrade outbox-tailer"),
        "{message}"
    );
    worker.stop();
    for arguments in [&["init"][..], &["run", "--exit-on-refusal"]] {
        let output = env.run(arguments);
        assert_eq!(output.code, Some(3), "{output:#?}");
        assert!(output.stderr.contains("version 99"), "{}", output.stderr);
    }
    assert_eq!(env.inventory(), before);
}

fn works_on(version: &str) {
    let server = Postgres::start_version(version, &[]);
    works(&mut TestEnv::on(Arc::new(server), shared_kafka()));
}

fn works(env: &mut TestEnv) {
    env.init();
    findings::assert_findings(env, &[], &["replication_factor", "wal_unlimited"]);
    for _ in 0..2 {
        let mut worker = env.start_streaming();
        env.insert(1, 10);
        env.insert(2, 10);
        assert_eq!(env.wait_delivered().1.duplicates, 0);
        env.wait_confirmed();
        worker.stop();
        // Committed while no worker runs.
        env.insert(1, 10);
    }
    let _worker: Worker = env.start_streaming();
    assert_eq!(env.wait_delivered().1.duplicates, 0);
    assert_eq!(verify(env, &[], 0)["verdicts"]["present"], 60);
}

#[apply(test)]
#[before_release]
#[unless(no_oldest_kafka)]
fn the_oldest_kafka_works_in_both_delivery_modes() {
    let (server, kafka) = (
        Arc::new(Postgres::start(&[])),
        Arc::new(Kafka::start_oldest()),
    );
    for delivery in ["at_least_once", "exactly_once"] {
        // `check` warns about this broker's smaller default.
        let limit = [("max.message.bytes", "1048588")];
        let mut env = TestEnv::with(Arc::clone(&server), Arc::clone(&kafka), OUTBOX, &limit);
        env.configure(set().kafka(format!("delivery = '{delivery}'")));
        works(&mut env);
    }
}

#[apply(test)]
#[before_release]
fn postgresql_14_works() {
    works_on("14");
}

#[apply(test)]
#[before_release]
fn postgresql_15_works() {
    works_on("15");
}

#[apply(test)]
#[before_release]
fn postgresql_16_works() {
    works_on("16");
}

#[apply(test)]
#[before_release]
fn postgresql_17_works() {
    works_on("17");
}

#[apply(test)]
#[before_release]
#[unless(no_postgres_19)]
fn postgresql_19_works() {
    let server = Postgres::start_version("19", &[]);
    let mut env = TestEnv::on(Arc::new(server), shared_kafka());
    works(&mut env);

    // The rows are copied to a new file, which must neither publish them again nor halt the worker.
    env.wait_slot_released();
    let mut worker = env.start_and_deliver(10);
    let repeats = env.wait_delivered().1.duplicates;
    let load = Load::start_writers(&env, 1..2, Duration::from_millis(10));
    let file = "SELECT pg_relation_filenode('outbox_event')";
    let before: u32 = env.value(file);
    env.sql("REPACK (CONCURRENTLY) outbox_event");
    assert_ne!(env.value::<u32>(file), before);
    load.stop();
    env.insert(1, 10);
    assert_eq!(env.wait_delivered().1.duplicates, repeats);
    verify(&env, &[], 0);
    worker.stop();
}

/// Pays an order and inserts its event in one statement, as the outbox pattern requires.
const PAY: &str = "WITH paid AS (
    UPDATE sales_order SET state = 'paid', revision = revision + 1
    WHERE order_id = $1 AND state = 'pending' RETURNING order_id, revision)
  INSERT INTO outbox_event (order_id, revision, event_type, payload)
  SELECT order_id, revision, 'OrderPaid', jsonb_build_object('orderId', order_id) FROM paid
  RETURNING event_id::text, revision";

#[apply(test)]
fn a_paid_order_of_the_sample_has_its_event_in_the_same_transaction() {
    let mut env = TestEnv::with(shared_postgres(), shared_kafka(), "", &[]);
    env.init_with(&["--sample"]);
    let mut worker = env.start_streaming();
    env.sql("INSERT INTO sales_order (order_id, state) VALUES (1, 'pending'), (2, 'pending')");

    let [paid] = env
        .client
        .query(PAY, &[&1_i64])
        .unwrap()
        .try_into()
        .unwrap();
    let (id, revision): (String, i64) = (paid.get(0), paid.get(1));
    assert_eq!(revision, 1);
    // The order is already paid, which the application sees as an empty result.
    assert!(env.client.query(PAY, &[&1_i64]).unwrap().is_empty());
    assert!(env.client.query(PAY, &[&3_i64]).unwrap().is_empty());

    let mut rolled_back = env.client.transaction().unwrap();
    assert_eq!(rolled_back.query(PAY, &[&2_i64]).unwrap().len(), 1);
    rolled_back.rollback().unwrap();
    let states = "SELECT jsonb_object_agg(order_id, state || revision)::text FROM sales_order";
    assert_eq!(
        env.value::<String>(states),
        r#"{"1": "paid1", "2": "pending0"}"#
    );
    assert_eq!(env.value::<i64>("SELECT count(*) FROM outbox_event"), 1);

    let twice = env.client.batch_execute(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1, 1, 'OrderPaid', '{}')",
    );
    let error = twice.unwrap_err();
    let error = error.as_db_error().unwrap();
    assert_eq!(
        (error.code().code(), error.constraint()),
        ("23505", Some("outbox_order_revision_key"))
    );

    // Once a later commit has arrived, no event of the rolled-back transaction can still follow.
    env.sql("UPDATE sales_order SET state = 'shipped', revision = 2 WHERE order_id = 1;
             INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1, 2, 'OrderShipped', '{}')");
    let (messages, _) = env.wait_delivered();
    let by_revision: BTreeMap<Option<String>, &Message> =
        messages.iter().map(|m| (m.header("revision"), m)).collect();
    assert_eq!(messages.len(), 2);
    let first = by_revision[&Some("1".to_owned())];
    assert_eq!(
        (first.id(), first.key(), first.value()),
        (id, "1".to_owned(), r#"{"orderId": 1}"#.to_owned())
    );
    worker.stop();
}

#[apply(test)]
fn a_dead_letter_topic_that_appears_during_init_is_accepted() {
    let mut env = TestEnv::new();
    env.run_ok(&["init", "--wait", "100"]);
    let (brokers, topic) = (env.brokers.clone(), env.topic.name.clone());
    let letters = format!("{topic}.letters");
    let proxy = KafkaProxy::start(&brokers);
    env.brokers = proxy.brokers();
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}'\non_poison = 'dead_letter'\ndead_letter_topic = '{letters}'"
    )));
    let created = Flag::default();
    let first = created.clone();
    proxy.set_rule(move |request| {
        if request.api_key == CREATE_TOPICS && first.raise() {
            Topic::create(&brokers, &letters, 1, &[]);
        }
        Action::Forward
    });
    env.run_ok(&["init"]);
    assert!(created.is_raised());
}

#[apply(test)]
fn tables_that_would_share_ids_on_a_topic_are_refused() {
    let mut env = TestEnv::new();
    env.sql(
        "CREATE TABLE orders (id bigserial PRIMARY KEY, aggregateid text NOT NULL, type text, payload text);
         CREATE TABLE refunds (id bigserial PRIMARY KEY, aggregateid text NOT NULL, type text, payload text)",
    );
    let topic = env.topic.name.clone();
    let both = |more: &str| {
        let entry = |table| {
            format!(
                "[[outbox]]\ntable = '{table}'\npreset = 'debezium-router'\ntopic = '{topic}'\n"
            )
        };
        format!("{}{}{more}", entry("orders"), entry("refunds"))
    };
    env.configure(set().outbox(both("")));
    env.assert_usage_error(&["init"], &["the same id", "--accept shared-ids"]);
    env.run_ok(&["init", "--dry-run", "--accept", "shared-ids"]);

    env.configure(set().outbox(both("headers = [{ name = 'source', value = 'refunds' }]")));
    env.run_ok(&["init", "--dry-run"]);
    env.configure(set().outbox(both("")));
    env.sql("ALTER TABLE refunds ALTER id SET DEFAULT nextval('orders_id_seq'); DROP SEQUENCE refunds_id_seq");
    env.run_ok(&["init", "--dry-run"]);
}
