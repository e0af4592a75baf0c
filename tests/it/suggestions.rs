//! Suggested commands name the configuration file that the user gave.

use crate::support::test_env::TestEnv;
use crate::support::worker::{Worker, run_in};

#[apply(test)]
fn errors_findings_and_logs_suggest_commands_with_the_configuration_file() {
    let bed = TestEnv::new();
    let path = bed.config.with_file_name("the \"shop\".toml");
    std::fs::copy(&bed.config, &path).unwrap();
    let file = path.to_str().unwrap();
    let suggestion = format!("`outbox-tailer -c '{file}' init`");

    let error = run_in(&[], &["-c", file, "parked"]);
    assert!(error.stderr.contains(&suggestion), "{error:#?}");
    let findings = run_in(&[], &["--config", file, "check", "--for", "run"]);
    assert!(findings.stdout.contains(&suggestion), "{findings:#?}");
    let mut worker = Worker::start_in(&[("OUTBOX_TAILER_CONFIG", "other.toml")], &path, &[]);
    assert!(worker.wait_for_log(&suggestion)["level"].is_string(), "the log line is still JSON");

    let inherited = run_in(&[("OUTBOX_TAILER_CONFIG", file)], &["parked"]);
    assert!(inherited.stderr.contains("`outbox-tailer init`"), "{inherited:#?}");
}
