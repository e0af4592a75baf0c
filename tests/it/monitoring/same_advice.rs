//! `status`, `check` and the worker report the same problem with the same advice.

use std::time::Instant;

use serde_json::Value;

use crate::support::eventually;
use crate::support::findings::{findings, fix_of};
use crate::support::servers::{free_port, shared_kafka, shared_postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, TestEnv};

/// The name of `check`'s finding, the exit code of `status` and the worker, and the statement that causes the problem.
const PROBLEMS: &[(&str, i32, &str)] = &[
    (
        "slot_missing",
        3,
        "SELECT pg_drop_replication_slot('{slot}')",
    ),
    (
        "slot_kind",
        3,
        "SELECT pg_drop_replication_slot('{slot}'); SELECT pg_create_physical_replication_slot('{slot}')",
    ),
    (
        "gap",
        3,
        "SELECT pg_replication_slot_advance('{slot}', pg_current_wal_flush_lsn())",
    ),
    (
        "gap",
        3,
        "UPDATE outbox_tailer.position SET confirmed_lsn = 'FF/0'",
    ),
    ("position_missing", 3, "DELETE FROM outbox_tailer.position"),
    (
        "identity",
        3,
        "UPDATE outbox_tailer.position SET system_identifier = '1'",
    ),
    (
        "publication_name",
        2,
        "UPDATE outbox_tailer.position SET publication = 'other'",
    ),
    (
        "outbox_tables",
        3,
        "UPDATE outbox_tailer.position SET descriptor = jsonb_set(descriptor, '{tables,public.other}', 'null')",
    ),
    (
        "publication_changed",
        3,
        "ALTER PUBLICATION {publication} DROP TABLE outbox_event",
    ),
];

fn sql(env: &mut TestEnv, statements: &str) {
    let statements = statements
        .replace("{slot}", &env.slot)
        .replace("{publication}", &env.publication);
    statements
        .split(';')
        .for_each(|statement| env.sql(statement));
}

/// Returns an environment in which `check` and `status` can ask the worker.
fn with_reachable_worker() -> TestEnv {
    let mut env = TestEnv::on(shared_postgres(), shared_kafka());
    env.configure(set().observe(format!("listen = '127.0.0.1:{}'", free_port())));
    env
}

/// Returns the exit code and the first line of `status`.
fn status(env: &TestEnv) -> (Option<i32>, String) {
    eventually("both servers answer in time", || {
        let output = env.run(&["status", "--lag-seconds", "600"]);
        (output.code != Some(4)).then(|| {
            (
                output.code,
                output.stdout.lines().next().unwrap().to_owned(),
            )
        })
    })
}

fn finding(env: &TestEnv, name: &str) -> Value {
    let found = findings(env, &[]);
    found
        .iter()
        .find(|found| found["name"] == name)
        .unwrap_or_else(|| panic!("{name}: {found:#?}"))
        .clone()
}

#[apply(test)]
fn status_check_and_the_worker_give_the_same_diagnosis() {
    let mut env = TestEnv::new();
    env.run_ok(&["init", "--wait", "100"]);
    sql(
        &mut env,
        "SELECT pg_copy_logical_replication_slot('{slot}', 'kept_{slot}')",
    );
    sql(
        &mut env,
        "CREATE TABLE kept_position AS SELECT * FROM outbox_tailer.position",
    );
    for (name, code, cause) in PROBLEMS {
        sql(&mut env, cause);
        // The worker comes last: the others must not depend on the refusal that it records.
        let finding = finding(&env, name);
        let (status_code, status) = status(&env);
        let worker = env.run(&["run", "--exit-on-refusal"]);
        assert_eq!(
            (status_code, worker.code),
            (Some(*code), Some(*code)),
            "{name}: {status}: {worker:#?}"
        );
        assert_eq!(finding["severity"], "fault");
        // Compare in parts, because the end of WAL moves and the SQL of a fix appears in the middle
        // of the line.
        let fact = finding["found"]
            .as_str()
            .unwrap()
            .split([',', ':'])
            .next()
            .unwrap();
        let fix = fix_of(&finding);
        for part in fix.split("; ").chain([fact]) {
            assert!(
                status.contains(part),
                "{name}: {part:?} is not in {status:?}"
            );
            assert!(
                worker.stderr.contains(part) || worker.stderr.contains(&part.replace('"', "\\\"")),
                "{name}: {part:?} is not in {worker:#?}"
            );
        }
        sql(
            &mut env,
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = '{slot}';
             SELECT pg_copy_logical_replication_slot('kept_{slot}', '{slot}');
             DELETE FROM outbox_tailer.position; INSERT INTO outbox_tailer.position SELECT * FROM kept_position",
        );
    }
}

#[apply(test)]
#[before_release]
fn recover_is_not_advised_for_a_change_that_the_worker_can_verify() {
    let mut env = with_reachable_worker();
    env.init();
    sql(
        &mut env,
        "ALTER PUBLICATION {publication} SET (publish = 'insert, update, truncate')",
    );
    let (code, first) = status(&env);
    assert!(
        code == Some(0) && first.starts_with("WAITING: ") && first.contains("was altered"),
        "{first}"
    );
    let finding = finding(&env, "publication_changed");
    assert!(
        finding["severity"] == "warning" && first.contains(&fix_of(&finding)),
        "{finding:#}"
    );
    assert!(!first.contains("recover"), "{first}");

    let mut worker = env.start_and_deliver(1);
    sql(
        &mut env,
        "ALTER PUBLICATION {publication} SET (publish = 'insert, update')",
    );
    env.insert(1, 1);
    assert_eq!(status(&env).0, Some(0));
    eventually("the worker has settled the change", || {
        let found = findings(&env, &[]);
        let is_blocked = |finding: &Value| {
            let is_kafka_slow = finding.to_string().contains("no answer from Kafka");
            finding["name"] == "worker_blocked" && !is_kafka_slow
        };
        assert!(!found.iter().any(is_blocked), "{found:#?}");
        (worker
            .stream_starts()
            .iter()
            .filter(|line| line["message"] == "streaming")
            .count()
            >= 2)
            .then_some(())
    });
    env.wait_delivered();
    worker.stop();
    assert!(worker.logged("recover").is_empty(), "{:#?}", worker.log());
}

#[apply(test)]
fn a_change_that_excluded_a_row_is_a_refusal_everywhere_once_the_worker_has_checked() {
    let mut env = TestEnv::on(shared_postgres(), shared_kafka());
    env.run_ok(&["init", "--wait", "100"]);
    sql(
        &mut env,
        "ALTER PUBLICATION {publication} SET (publish = 'truncate')",
    );
    env.insert(1, 1);
    sql(
        &mut env,
        "ALTER PUBLICATION {publication} SET (publish = 'insert, update')",
    );
    assert!(status(&env).1.starts_with("WAITING: "));
    assert_eq!(env.run(&["run", "--exit-on-refusal"]).code, Some(3));
    let (code, first) = status(&env);
    assert!(
        code == Some(3) && first.contains("run `outbox-tailer recover`"),
        "{first}"
    );
    let finding = finding(&env, "publication_changed");
    assert!(
        finding["severity"] == "fault" && fix_of(&finding) == "run `outbox-tailer recover`",
        "{finding:#}"
    );
}

#[apply(test)]
#[before_release]
fn check_does_not_repeat_a_disconnection_whose_cause_it_examines_itself() {
    let mut env = with_reachable_worker();
    env.init();
    env.configure(set().witness(format!("topic = 'missing_{}'", env.slot)));
    let mut worker = env.start();
    eventually("the worker advises `init`", || {
        let status: Value = serde_json::from_str(&worker.get("/status.json").1).ok()?;
        (status["state"] == "disconnected" && status["steps"][0]["command"].is_string())
            .then_some(())
    });
    env.settings.witness.clear();
    env.write_config();
    let found = findings(&env, &[]);
    assert!(
        found.iter().all(|finding| finding["severity"] != "fault"),
        "{found:#?}"
    );
    worker.stop();
}

#[apply(test)]
fn a_rejected_login_keeps_its_detail_and_hint_in_the_status() {
    let mut env = TestEnv::new();
    env.init();
    let role = env.log_in_as_tailer();
    let mut worker = env.start_streaming();
    let database = env.database.clone();
    env.sql(&format!(
        "REVOKE CONNECT ON DATABASE {database} FROM PUBLIC, {role}"
    ));
    env.terminate("walsender");
    worker.wait_for_log("permission denied for database");
    // The retries of the next seconds get the cached rejection.
    let mut first_seen = None;
    eventually("the worker has retried", || {
        let status: Value = serde_json::from_str(&worker.get("/status.json").1).unwrap();
        let field = |name: &str| status[name].as_str().unwrap_or_default();
        if !field("reason").contains("permission denied") {
            return None;
        }
        assert!(
            !field("message").contains("permission denied")
                && field("detail").starts_with("permission denied")
                && fix_of(&status).starts_with("grant the missing privileges"),
            "{status:#}"
        );
        (first_seen
            .get_or_insert_with(Instant::now)
            .elapsed()
            .as_secs()
            >= 2)
            .then_some(())
    });
    worker.stop();
    env.sql(&format!("GRANT CONNECT ON DATABASE {database} TO PUBLIC"));
}

#[apply(test)]
fn check_reports_a_refusal_for_a_column_that_was_renamed_back() {
    let mut env = with_reachable_worker();
    env.init();
    let mut worker = env.start_and_deliver(1);
    env.exempt(EVENTS, "the last one is never published");
    env.sql(
        "ALTER TABLE outbox_event RENAME event_type TO kind;
         INSERT INTO outbox_event (order_id, revision, kind, payload) VALUES (99, 1, 'OrderPaid', '{}');
         ALTER TABLE outbox_event RENAME kind TO event_type",
    );
    worker.wait_for_refusal("columns");
    eventually("status reports the refusal", || {
        (status(&env).0 == Some(3)).then_some(())
    });
    let blocked = eventually("the worker answers `check` in time", || {
        findings(&env, &[])
            .into_iter()
            .find(|found| found["name"] == "worker_blocked")
    });
    assert_eq!(blocked["severity"], "fault");
    worker.stop();
}

#[apply(test)]
fn the_documented_role_can_verify_a_change_after_a_write_to_another_schema() {
    let mut env = TestEnv::on(shared_postgres(), shared_kafka());
    env.sql("CREATE SCHEMA \"The App\"; CREATE TABLE \"The App\".t (n int)");
    env.init();
    env.log_in_as_tailer();
    sql(
        &mut env,
        "INSERT INTO \"The App\".t VALUES (1); ALTER PUBLICATION {publication} SET (publish = 'insert, update')",
    );
    env.insert(1, 1);
    let mut worker = env.start();
    let has_settled = eventually("the worker has checked the WAL", || {
        let has_settled = !worker.logged("no row was excluded").is_empty();
        (has_settled || !worker.halts().is_empty()).then_some(has_settled)
    });
    assert!(has_settled, "{:#?}", worker.log());
    env.wait_delivered();
    worker.stop();
}
