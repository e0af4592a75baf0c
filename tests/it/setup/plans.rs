//! Tests that `check --for` prints the refusals of a command's plan. The plans have unit tests.

use crate::support::findings::{findings, fix_of};
use crate::support::settings::set;
use crate::support::test_env::TestEnv;

/// Asserts that `check --for` finds exactly the refusal with which the command fails.
fn assert_foreseen(env: &mut TestEnv, arguments: &[&str], says: &str) {
    let refused = env.assert_usage_error(arguments, &[says]);
    let mut found = findings(env, &[&["--for"], arguments].concat());
    found.retain(|it| it["name"] == "command_refuses");
    let [finding] = &found[..] else {
        panic!("{found:#?}")
    };
    let foreseen = format!(
        "{}; {}",
        finding["found"].as_str().unwrap(),
        fix_of(finding)
    );
    // Each command repeats its own options in a suggested one.
    let cause = foreseen.split('`').next().unwrap();
    assert!(refused.line().contains(cause), "{foreseen}\n{refused:#?}");
}

#[apply(test)]
fn check_prints_what_cutover_would_refuse() {
    let mut env = TestEnv::new();
    env.insert(1, 2);
    env.sql("ALTER TABLE outbox_event ADD published_at timestamptz, ADD status text DEFAULT 'NEW'");
    assert_foreseen(
        &mut env,
        &["cutover", "--flag", "status"],
        "the values found are 'NEW'",
    );
    let values = [
        "--flag",
        "status",
        "--pending",
        "NEW",
        "--delivered",
        "SENT",
    ];
    let found = findings(&env, &[&["--for", "cutover"], &values[..]].concat());
    assert!(
        found.iter().all(|it| it["name"] != "command_refuses"),
        "{found:#?}"
    );
}

#[apply(test)]
fn check_prints_what_init_would_refuse() {
    let mut env = TestEnv::new();
    let mut outboxes = String::new();
    for table in ["a", "b"] {
        env.sql(&format!(
            "CREATE TABLE {table} (id serial PRIMARY KEY, k text NOT NULL, payload text)"
        ));
        outboxes += &format!(
            "[[outbox]]\ntable = '{table}'\ntopic = '{}'\nid = 'id'\nkey = 'k'\nheaders = []\n",
            env.topic.name
        );
    }
    env.configure(set().outbox(outboxes));
    assert_foreseen(&mut env, &["init"], "the same id");
}
