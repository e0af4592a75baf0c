//! Suggested commands name the configuration file that the user gave.

use crate::support::test_env::TestEnv;
use crate::support::worker::{Worker, run_in};

#[apply(test)]
fn errors_findings_and_logs_suggest_commands_with_the_configuration_file() {
    let mut env = TestEnv::new();
    let path = env.config.with_file_name("the \"shop\".toml");
    std::fs::copy(&env.config, &path).unwrap();
    let file = path.to_str().unwrap();
    let suggestion = format!("`outbox-tailer -c '{file}' init`");

    let error = run_in(&[], &["-c", file, "parked"]);
    assert!(error.stderr.contains(&suggestion), "{error:#?}");
    let findings = run_in(&[], &["--config", file, "check", "--for", "run"]);
    assert!(findings.stdout.contains(&suggestion), "{findings:#?}");

    let inherited = run_in(&[("OUTBOX_TAILER_CONFIG", file)], &["parked"]);
    assert!(
        inherited.stderr.contains("`outbox-tailer init`"),
        "{inherited:#?}"
    );

    env.init();
    env.sql(&format!("SELECT pg_drop_replication_slot('{}')", env.slot));
    let mut worker = Worker::start_in(&[("OUTBOX_TAILER_CONFIG", "other.toml")], &path, &[]);
    let refusal = worker.wait_for_refusal("gap");
    assert!(
        refusal.contains(&format!("`outbox-tailer -c '{file}' recover`")),
        "{refusal}"
    );
}
