//! Runs `outbox-tailer verify --json`, and reads its report.

use std::thread::JoinHandle;

use serde_json::Value;

use super::eventually;
use super::test_env::TestEnv;
use super::worker::{self, CommandOutput};

/// Runs `verify --json`, and checks the exit code and that every event has exactly one verdict.
#[track_caller]
pub fn verify(env: &TestEnv, arguments: &[&str], code: i32) -> Value {
    let output = env.run_retrying_timeouts(&[&["verify", "--json"], arguments].concat());
    assert_eq!(output.code, Some(code), "{output:#?}");
    report(&output)
}

#[track_caller]
fn report(output: &CommandOutput) -> Value {
    let report: Value = serde_json::from_str(&output.stdout).unwrap();
    let counts = report["verdicts"].as_object().unwrap().values();
    assert_eq!(
        report["compared"],
        counts.map(|count| count.as_u64().unwrap()).sum::<u64>()
    );
    report
}

/// Returns the sorted verdict, reason and id of each event that the report names.
pub fn named(report: &Value) -> Vec<String> {
    let line = |event: &Value| {
        ["verdict", "reason", "id"]
            .map(|field| event[field].as_str().unwrap_or("-"))
            .join(" ")
    };
    sorted(report["events"].as_array().unwrap().iter().map(line))
}

pub fn sorted(lines: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut lines = Vec::from_iter(lines);
    lines.sort();
    lines
}

/// Runs of `verify` that overlap with a test's writes and faults, none of which may lose an event.
#[derive(Default)]
pub struct ConcurrentRuns(Vec<JoinHandle<CommandOutput>>);

impl ConcurrentRuns {
    /// Starts another run, unless one is still in progress.
    pub fn start(&mut self, env: &TestEnv) {
        if self.0.last().is_none_or(JoinHandle::is_finished) {
            let config = env.config.clone();
            let run = move || worker::run(&config, &["verify", "--json", "--wait", "5"]);
            self.0.push(std::thread::spawn(run));
        }
    }

    /// Waits for the runs, and asserts that none has reported a discrepancy. Returns how many reached
    /// a result; the others failed because a server was unavailable.
    pub fn finish(&mut self) -> usize {
        let outputs = self.0.drain(..).map(|run| run.join().unwrap());
        let check = |output: CommandOutput| {
            assert!(
                matches!(output.code, Some(0 | 6)),
                "verify raised a false alarm: {output:#?}"
            );
            report(&output)
        };
        outputs
            .filter(|output| output.code != Some(4))
            .map(check)
            .count()
    }
}

/// Waits for a pass that covers every transaction so far, and returns the result that `status` shows.
pub fn next_pass(env: &mut TestEnv) -> Value {
    let xid: i64 = env.value("SELECT pg_current_xact_id()::text::bigint");
    let passed = format!(
        "SELECT EXISTS (SELECT FROM outbox_tailer.verification WHERE verified_before > {xid})"
    );
    eventually("a pass is complete", || {
        env.value::<bool>(&passed).then_some(())
    });
    env.status()["verification"].take()
}

/// Returns the ids of the events that passes have listed. The list exists once the first pass has begun.
pub fn unverified_ids(env: &TestEnv) -> Vec<String> {
    let output = eventually("the first pass has begun", || {
        let output = env.run_retrying_timeouts(&["unverified", "--json"]);
        Some(output).filter(|it| !it.stderr.contains("no verification pass has run"))
    });
    assert_eq!(output.code, Some(0), "{output:#?}");
    let list = output.json();
    let events = list["events"].as_array().unwrap().iter();
    let events = events.filter(|event| event["verdict"] != "accounted_for");
    let mut ids = Vec::from_iter(events.map(|event| event["id"].as_str().unwrap().to_owned()));
    ids.sort();
    ids
}

/// Writes an event that the stream misses without any sign of a gap, and returns its id.
pub fn miss_event(env: &mut TestEnv) -> String {
    env.wait_slot_released();
    let id = env.value(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         VALUES (-1, 1, 'Missed', '1') RETURNING event_id::text",
    );
    miss_pending_events(env);
    id
}

/// Advances the slot and the position together, so that the stream misses every unconfirmed event.
pub fn miss_pending_events(env: &mut TestEnv) {
    env.wait_slot_released();
    env.sql(&format!(
        "UPDATE outbox_tailer.position
         SET confirmed_lsn = (pg_replication_slot_advance('{}', pg_current_wal_flush_lsn())).end_lsn",
        env.slot
    ));
}

/// Stores the verdict `missing` for a row of the key as a pass would, and returns the row's id.
pub fn record_missing(env: &mut TestEnv, key: i64) -> String {
    let id = env.value(&format!(
        "INSERT INTO outbox_tailer.unverified (slot, table_oid, event_id, key, verdict)
         SELECT '{}', tableoid, event_id, order_id, 'missing' FROM outbox_event WHERE order_id = {key} LIMIT 1
         RETURNING event_id",
        env.slot
    ));
    env.sql(r#"UPDATE outbox_tailer.verification SET unverified_events = '{"missing": 1}'"#);
    id
}
