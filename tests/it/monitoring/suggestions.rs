//! Suggested commands can be run as printed, and a command does not suggest itself.

use crate::support::eventually;
use crate::support::settings::set;
use crate::support::test_env::{POSITIONS, TestEnv};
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

    for command in ["run", "status"] {
        let output = env.run(&[command]);
        let text = output.stdout + &output.stderr;
        assert_eq!(text.matches("is not set up; run").count(), 1, "{text}");
    }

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

#[apply(test)]
fn by_default_a_suggested_command_has_its_own_line() {
    let mut env = TestEnv::new();
    env.run_ok(&["init", "--wait", "100"]);
    env.exempt(POSITIONS, "the slot is replaced");
    env.drop_slot();
    let file = env.config.to_str().unwrap();
    let steps = format!(
        "  fix     1. run (as the table owner):\n               outbox-tailer -c {file} recover\n  runbook docs/operations.md#a-lost-slot\n"
    );
    let run = |command: &[&str]| {
        let arguments = [&["--log-format", "auto", "-c", file], command].concat();
        eventually("the servers answer", || {
            Some(run_in(&[], &arguments)).filter(|output| output.code == Some(3))
        })
    };
    let status = run(&["status"]).stdout;
    let (first, rest) = status.split_once('\n').unwrap();
    assert!(
        first.starts_with("REFUSED: ") && !first.contains('`'),
        "{status}"
    );
    assert!(rest.contains(&steps), "{status}");
    let halt = run(&["run", "--exit-on-refusal"]).stderr;
    assert!(halt.ends_with(&steps), "{halt}");
    env.run_ok(&["recover", "--wait", "100"]);
}

#[apply(test)]
fn advice_about_a_file_is_a_step_whichever_word_it_begins_with() {
    let env = TestEnv::new();
    let (path, connector) = (
        env.config.with_file_name("bad.toml"),
        env.config.with_file_name("connector"),
    );
    std::fs::write(&connector, "name=shop").unwrap();
    let cases: [(&[u8], &[&str], &str); 4] = [
        (b"# f\xfcr\n", &["status"], "save the file as UTF-8"),
        (b"verify.interval = '0s'\n", &["status"], "remove the key"),
        (
            b"recover.max_per_day = 0\n",
            &["status"],
            "to turn automatic recovery off",
        ),
        (
            b"",
            &["adopt", connector.to_str().unwrap()],
            "provide Kafka Connect JSON",
        ),
    ];
    let url = env.postgres.url(&env.database);
    for (text, command, advice) in cases {
        std::fs::write(&path, text).unwrap();
        let file = ["--log-format", "auto", "-c", path.to_str().unwrap()];
        let servers = ["--database-url", &url, "--brokers", &env.brokers];
        let output = run_in(&[], &[&file[..], &servers, command].concat());
        assert!(
            output.stderr.contains(&format!("\n  fix     1. {advice}")),
            "{output:#?}"
        );
    }
}

#[apply(test)]
fn a_setup_command_does_not_advise_running_itself_for_a_missing_table() {
    let mut env = TestEnv::new();
    env.run_ok(&["init", "--wait", "100"]);
    env.sql("ALTER TABLE outbox_event ADD published_at timestamptz");
    env.sql("ALTER TABLE outbox_tailer.position RENAME TO moved");
    for (command, advises_setup) in [("init", false), ("cutover", false), ("peek", true)] {
        let output = env.run(&[command]);
        assert!(output.stderr.contains("SQLSTATE 42P01"), "{output:#?}");
        assert_eq!(
            output.stderr.contains("has been set up"),
            advises_setup,
            "{output:#?}"
        );
    }
    env.sql("ALTER TABLE outbox_tailer.moved RENAME TO position");
}

#[apply(test)]
fn suggested_sql_runs_for_a_schema_whose_name_contains_a_dot() {
    let mut env = TestEnv::new();
    env.sql(&format!(
        r#"CREATE SCHEMA "a.b"; CREATE TABLE "a.b"."c.d" (LIKE outbox_event INCLUDING ALL);
           CREATE PUBLICATION {} WITH (publish = 'insert, update')"#,
        env.publication
    ));
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = '\"a.b\".\"c.d\"'\ntopic = {:?}",
        env.topic.name
    )));
    let output = env.assert_usage_error(&["init"], &["is not in publication"]);
    let fix = output
        .line()
        .split('`')
        .find(|part| part.starts_with("ALTER"))
        .unwrap();
    assert!(fix.ends_with(r#"ADD TABLE "a.b"."c.d";"#), "{fix}");
    env.sql(fix);
    env.run_ok(&["init", "--wait", "100"]);
}
