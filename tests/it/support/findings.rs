//! Runs `check`, reads its findings, and applies their fixes.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::process::{Command, Stdio};

use serde_json::Value;

use super::eventually;
use super::servers::Postgres;
use super::test_env::TestEnv;

/// The findings that `check`'s short timeouts can cause on a busy machine.
pub const LATE: &[&str] = &[
    "kafka_unreachable",
    "kafka_write",
    "not_checked",
    "postgres_unreachable",
    "replicas_in_sync",
    "topic_broken",
    "topic_settings_denied",
    "witness",
];

/// Runs `check --json` until Kafka responds in time, and returns what it has printed.
pub fn report_with_kafka(env: &TestEnv) -> String {
    eventually("Kafka responds in time", || {
        let report = env.run(&["check", "--json"]).stdout;
        (!report.contains("\"kafka_unreachable\"")).then_some(report)
    })
}

/// Runs `check --json` and returns the findings, after asserting that the exit code matches them
/// and that stderr is empty.
pub fn findings(env: &TestEnv, arguments: &[&str]) -> Vec<Value> {
    let output = env.run(&[&["check", "--json"], arguments].concat());
    assert_eq!(output.stderr, "");
    let found: Value =
        serde_json::from_str(&output.stdout).unwrap_or_else(|e| panic!("{e}: {output:#?}"));
    let found = found["findings"].as_array().unwrap().clone();
    for finding in &found {
        assert_ne!(fix_of(finding), "", "{finding:#}");
        for part in ["found", "needed"] {
            assert_ne!(finding[part].as_str().unwrap(), "", "{finding:#}");
        }
    }
    let faults: Vec<&Value> = found
        .iter()
        .filter(|finding| finding["severity"] == "fault")
        .collect();
    let silent = |fault: &&Value| fault["name"].as_str().unwrap().ends_with("_unreachable");
    let code = match (faults.len(), found.len()) {
        (0, 0) => 0,
        (0, _) => 6,
        _ if faults.iter().all(silent) => 4,
        _ => 3,
    };
    assert_eq!(output.code, Some(code), "{found:#?}");
    found
}

/// Returns the texts of the steps of a finding or a diagnostic on one line, as `check` prints them.
pub fn fix_of(finding: &Value) -> String {
    let steps = finding["steps"].as_array().unwrap();
    Vec::from_iter(steps.iter().map(|step| step["text"].as_str().unwrap())).join("; ")
}

/// Grants the configured role what `check --for command` finds missing.
pub fn grant_for(env: &TestEnv, command: &str) {
    let found = findings(env, &["--for", command]);
    apply_fixes(&env.postgres.url(&env.database), &found, &["privileges"]);
}

/// Runs the `GRANT` that `check` suggests for a role whose `prune` runs passes.
pub fn grant_passes(env: &mut TestEnv) {
    let fix = fix_of(&finding(env, "prune", "verification_delayed").unwrap());
    env.sql(fix.split('`').nth(1).unwrap());
}

pub fn names(findings: &[Value]) -> BTreeSet<&str> {
    findings
        .iter()
        .map(|finding| finding["name"].as_str().unwrap())
        .collect()
}

/// Asserts that the set of finding names is exactly `expected`, and returns the findings.
#[track_caller]
pub fn assert_findings(env: &TestEnv, arguments: &[&str], expected: &[&str]) -> Vec<Value> {
    const YOUNGER: &str = "publication_younger_than_slot";
    let found = eventually("both servers respond in time", || {
        let found = findings(env, arguments);
        let is_late = names(&found)
            .iter()
            .any(|name| LATE.contains(name) && !expected.contains(name));
        (!is_late).then_some(found)
    });
    let mut named = names(&found);
    // A new slot begins with the `catalog_xmin` of the server's oldest, which may be another test's.
    if !expected.contains(&YOUNGER) {
        named.remove(YOUNGER);
    }
    assert_eq!(named, expected.iter().copied().collect(), "{found:#?}");
    found
}

/// Runs the fixes of the named findings in psql, as an operator would.
pub fn apply_fixes(url: &str, findings: &[Value], names: &[&str]) {
    let meant = findings
        .iter()
        .filter(|finding| names.contains(&finding["name"].as_str().unwrap()));
    let fixes: Vec<String> = meant.map(fix_of).collect();
    let mut psql = Command::new(Postgres::programs().join("psql"))
        .args(["-X", "-q", "-v", "ON_ERROR_STOP=1", "-d", url])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    psql.stdin
        .take()
        .unwrap()
        .write_all(fixes.join("\n").as_bytes())
        .unwrap();
    let output = psql.wait_with_output().unwrap();
    assert!(
        output.status.success(),
        "{}: {fixes:#?}",
        String::from_utf8_lossy(&output.stderr)
    );
}

pub fn finding(env: &TestEnv, purpose: &str, name: &str) -> Option<Value> {
    let output = env.run_retrying_timeouts(&["check", "--json", "--for", purpose]);
    let report = output.json();
    let mut findings = ["findings", "notes"]
        .into_iter()
        .flat_map(|list| report[list].as_array().unwrap());
    findings.find(|finding| finding["name"] == name).cloned()
}
