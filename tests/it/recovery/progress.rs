//! A running recovery shows its phase and its count to its own output, to `status` and to the page.

use std::io::{BufRead as _, BufReader};

use serde_json::Value;

use crate::support::eventually;
use crate::support::recovery::{all_arrive, drop_slot, environment, recovers};
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::worker;

fn wait_until_refused(env: &TestEnv) {
    eventually("status advises a recovery", || {
        let status = env.status();
        (status["status"] == "refused" && status["recovery"].is_null()).then_some(())
    });
}

#[apply(test)]
#[before_release]
fn another_role_sees_the_progress_of_the_command_until_that_is_killed() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "the recovery is killed");
    env.exempt(POSITIONS, "the slot is dropped");
    env.run_ok(&["init", "--wait", "100"]);
    drop_slot(&mut env);
    env.insert(1, 1000);
    env.log_in_as_tailer();
    let owner = env.postgres.url(&env.database);
    let arguments = ["--database-url", &owner, "recover", "--rate", "2"];
    let mut command = worker::spawn(&env.config, &arguments);

    let status = eventually("status counts the published events", || {
        assert_eq!(command.try_wait().unwrap(), None);
        let status = env.status();
        let is_counting = status["recovery"]["phase"] == "publish";
        (is_counting && status["errors"]["kafka"].is_null()).then_some(status)
    });
    let summary = status["summary"].as_str().unwrap();
    assert!(
        status["status"] == "waiting" && status["recovery"]["total"] == 1000,
        "{status:#}"
    );
    assert!(summary.contains(" of 1000 events in "), "{summary}");
    assert!(
        !status.to_string().contains("outbox-tailer recover"),
        "{status:#}"
    );

    let mut lines = BufReader::new(command.stderr.take().unwrap()).lines();
    let is_progress = |line: &str| line.starts_with("recovery: phase 5 of 6, publishing: ");
    assert!(lines.any(|line| is_progress(&line.unwrap())));
    command.kill().unwrap();
    command.wait().unwrap();
    wait_until_refused(&env);
}

/// `status` would otherwise combine the lost slot from its first query with the absent recovery from a later one.
#[apply(test)]
fn a_recovery_that_ends_while_status_reads_is_not_advised_again() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "the recovery is simulated");
    env.exempt(POSITIONS, "the slot is dropped");
    env.run_ok(&["init", "--wait", "100"]);
    drop_slot(&mut env);
    let status = eventually("status reads the slot in time", || {
        let mut recovery = env.connect();
        let hold = format!(
            "SELECT pg_advisory_lock(hashtextextended('outbox-tailer recovering {}', 0));
             BEGIN; LOCK outbox_tailer.not_streamed",
            env.slot
        );
        recovery.batch_execute(&hold).unwrap();
        let mut status = worker::spawn(&env.config, &["status", "--json"]);
        let waits = "SELECT EXISTS (SELECT FROM pg_locks WHERE relation = 'outbox_tailer.not_streamed'::regclass
                       AND database = (SELECT oid FROM pg_database WHERE datname = current_database()) AND NOT granted)";
        eventually("status waits for the table", || {
            (env.value(waits) || status.try_wait().unwrap().is_some()).then_some(())
        });
        let end = "SELECT pg_advisory_unlock_all(); COMMIT";
        recovery.batch_execute(end).unwrap();
        let status: Value =
            serde_json::from_slice(&status.wait_with_output().unwrap().stdout).unwrap();
        (status["status"] != "unreachable").then_some(status)
    });
    assert_eq!(status["status"], "waiting", "{status:#}");
}

#[apply(test)]
#[before_release]
fn a_worker_logs_and_serves_the_phase_in_which_its_recovery_waits() {
    let mut env = environment("");
    drop_slot(&mut env);
    env.insert(1, 10);

    // `drop` and `accept-gap` hold this lock, and are no recovery.
    let key = format!("hashtextextended('outbox-tailer recover {}', 0)", env.slot);
    env.sql(&format!("SELECT pg_advisory_lock({key})"));
    wait_until_refused(&env);
    env.sql(&format!("SELECT pg_advisory_unlock({key})"));

    let mut open = env.connect();
    open.batch_execute("BEGIN; SELECT pg_current_xact_id()")
        .unwrap();
    let mut worker = env.start();
    let phase = "phase 6 of 6, creating the new slot for ";
    assert_eq!(worker.wait_for_log(phase)["level"], "INFO");
    eventually("the page has the phase", || {
        let summary: Value = serde_json::from_str(&worker.get("/summary.json").1).ok()?;
        (summary["word"] == "WAITING" && summary["message"].as_str()?.contains(phase)).then_some(())
    });

    open.batch_execute("COMMIT").unwrap();
    assert_eq!(recovers(&mut worker), 10);
    assert_eq!(all_arrive(&mut env), 0);
    eventually("the recovery is no longer shown", || {
        let status = env.status();
        (status["slot"].is_object() && status["recovery"].is_null()).then_some(())
    });
    worker.stop();
}
