//! Reads a worker's metrics, health checks and status.

use std::collections::HashMap;

use serde_json::Value;

use super::eventually;
use super::test_env::TestEnv;
use super::worker::Worker;

/// Scrapes the metrics, keyed by name and labels without the `outbox_tailer_` prefix.
pub fn scrape(worker: &mut Worker) -> HashMap<String, f64> {
    let (status, text) = worker.get("/metrics");
    assert_eq!(status, 200);
    let lines = text
        .lines()
        .filter(|line| !line.starts_with('#') && !line.is_empty());
    let figure = |line: &str| {
        let (name, value) = line.rsplit_once(' ').unwrap();
        (
            name.trim_start_matches("outbox_tailer_").to_owned(),
            value.parse().unwrap(),
        )
    };
    let figures: HashMap<String, f64> = lines.map(figure).collect();
    assert!(
        figures
            .values()
            .all(|value| value.is_nan() || *value >= 0.0),
        "never negative: {text}"
    );
    figures
}

/// Waits until a metric satisfies the predicate, and returns that scrape.
pub fn wait_for_metric(
    worker: &mut Worker,
    name: &str,
    right: impl Fn(f64) -> bool,
) -> HashMap<String, f64> {
    let mut last = None;
    eventually(name, || {
        let all = scrape(worker);
        last = all.get(name).copied();
        last.is_some_and(&right).then_some(all)
    })
}

/// Waits until `/readyz` returns this status and a body that starts with `says`.
pub fn wait_for_readyz(worker: &mut Worker, status: u16, expected: &str) {
    eventually(expected, || {
        let (found, text) = worker.get("/readyz");
        (found == status && text.starts_with(expected)).then_some(())
    });
}

/// Waits until the first line says that the worker streams and mentions `remark`, and checks that the status is incomplete.
#[track_caller]
pub fn assert_incomplete(env: &TestEnv, remark: &str) {
    let is_streaming = |line: &str| line.contains("streaming, ") && line.contains(remark);
    let output = eventually(remark, || {
        let output = env.run(&["status"]);
        is_streaming(output.stdout.lines().next()?).then_some(output)
    });
    assert!(
        output.code == Some(6) && output.stdout.starts_with("INCOMPLETE: streaming, "),
        "{output:#?}"
    );
    let document = eventually(remark, || {
        let document: Value = serde_json::from_str(&env.run(&["status", "--json"]).stdout).ok()?;
        is_streaming(document["summary"].as_str()?).then_some(document)
    });
    assert_eq!(document["status"], "incomplete");
}

pub fn wait_until_owed(env: &TestEnv, part: &str, count: u64) {
    eventually(&format!("status lists {count} {part}"), || {
        (env.run(&["status", "--json"]).json()["owed"][part] == count).then_some(())
    });
}
