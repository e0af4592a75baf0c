//! Runs `outbox-tailer verify --json`, and reads its report.

use std::thread::JoinHandle;

use serde_json::Value;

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
