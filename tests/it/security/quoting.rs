//! Data from rows and names is escaped in suggested commands, in terminal output and in the log.

use std::process::Command;

use outbox_tailer::core::quote;
use serde_json::Value;

use crate::support::findings::{apply_fixes, findings};
use crate::support::servers::shared_postgres;
use crate::support::settings::set;
use crate::support::test_env::TestEnv;
use crate::support::unpublishable::{ODD_KEY, insert, insert_too_large, text_outbox};
use crate::support::{eventually, worker};

fn assert_printable(output: &str) {
    let hidden = |c: char| (c.is_control() && c != '\n') || c == '\u{202e}';
    assert!(
        !output.contains(hidden) && !output.contains("\nFINE"),
        "{output:?}"
    );
}

/// Runs a line in a real shell, where `outbox-tailer` is the program under test. Returns stdout.
fn paste(env: &TestEnv, shell: &str, line: &str) -> String {
    let program = worker::program(&env.config, &[]);
    let folder = env.config.parent().unwrap();
    let _ = std::os::unix::fs::symlink(program.get_program(), folder.join("outbox-tailer"));
    let mut shell = Command::new(shell);
    shell.args(["-c", line]).current_dir(folder).env_clear();
    shell
        .env("PATH", format!("{}:/usr/bin:/bin", folder.display()))
        .env("OUTBOX_TAILER_CONFIG", &env.config);
    let output = shell.output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[apply(test)]
#[before_release]
fn the_printed_skip_command_works_in_a_shell_for_any_id() {
    let long = "9".repeat(2000);
    let ids = [
        "x; echo INJECTED",
        "-5",
        "two\nlines\n",
        "it's `id` $(id) \\",
        "",
        "--help",
        "\x1b[2J\u{202e}",
        &long,
    ];
    let mut env = text_outbox("");
    let mut worker = env.start_streaming();
    for (id, shell) in ids.into_iter().zip(["sh", "bash"].into_iter().cycle()) {
        insert_too_large(&mut env, id, ODD_KEY);
        let refused =
            "SELECT FROM outbox_tailer.position WHERE refusal->'detail'->>'event_id' = $1";
        eventually("the refusal is recorded", || {
            env.client.query_opt(refused, &[&id]).unwrap()
        });
        let status = eventually("status reports it", || {
            Some(env.run(&["status"])).filter(|s| s.code == Some(3))
        });
        let (_, command) = status
            .stdout
            .lines()
            .next()
            .unwrap()
            .rsplit_once("as a last resort, run `")
            .unwrap();
        let (command, _) = command.split_once('`').unwrap();
        if id == ids[0] {
            assert_eq!(command, "outbox-tailer skip 'x; echo INJECTED'");
            let document: Value = serde_json::from_str(&worker.get("/status.json").1).unwrap();
            let steps = document["steps"].as_array().unwrap();
            let commands = Vec::from_iter(steps.iter().filter_map(|step| step["command"].as_str()));
            assert_eq!(commands[1..], [command]);
            let check = env.run(&["check"]).stdout;
            let peek = env.run(&["peek"]).stderr;
            for output in [&status.stdout, &check, &peek, &worker.get("/readyz").1] {
                assert!(
                    output.contains(command) && !output.contains("`echo"),
                    "{output}"
                );
                assert_printable(output);
            }
            assert_printable(&env.run(&["status", "--json"]).stdout);
            let log = env.run(&["run", "--exit-on-refusal"]).stderr;
            assert!(log.contains(command), "{log}");
            assert_printable(&log);
        }
        let printed = paste(&env, shell, command);
        assert!(
            printed.lines().count() == 1 && printed.contains("will be skipped"),
            "{printed}"
        );
        assert_printable(&printed);
    }
    insert(&mut env, "last", "k", "{}");
    assert_eq!(env.topic.wait_for_count(1)[0].id(), "last");
    let skipped = "SELECT array_agg(detail->>'event_id' ORDER BY id) FROM outbox_tailer.audit WHERE action = 'skip'";
    assert_eq!(env.value::<Vec<String>>(skipped), ids);
    worker.stop();
}

#[apply(test)]
fn an_id_that_parked_lists_can_be_pasted_into_a_shell() {
    let mut env = text_outbox("on_poison = 'park_key'");
    let mut worker = env.start_streaming();
    for (id, key) in [("a b\n`id`", ODD_KEY), ("-5", "other")] {
        insert_too_large(&mut env, id, key);
        let listed = eventually("it is parked", || {
            Some(env.run(&["parked"]).stdout).filter(|listed| listed.starts_with("1 parked"))
        });
        assert_printable(&listed);
        assert!(!listed.contains('`'), "{listed}");
        let (shown, _) = listed
            .split_once("\nparked")
            .unwrap()
            .1
            .split_once(" of public.texts")
            .unwrap();
        let printed = paste(
            &env,
            "sh",
            &format!("outbox-tailer parked --wait 100 --give-up {shown}"),
        );
        assert!(
            printed.starts_with("no events are parked or dead-lettered\ndiscarded event "),
            "{printed}"
        );
    }
    worker.stop();
}

#[apply(test)]
fn the_sql_that_check_and_init_print_works_for_any_name() {
    let mut env = TestEnv::new();
    let table = "t\x1b[2J\nFINE `\u{202e}";
    let role = format!("r_{}", env.database);
    let owner = format!("*/ SELECT 1/0; /* {}", env.database);
    env.sql(&format!(
        "CREATE ROLE \"{owner}\"; CREATE ROLE {role} LOGIN REPLICATION;
         CREATE TABLE \"{table}\" (LIKE outbox_event INCLUDING ALL); ALTER TABLE \"{table}\" ALTER order_id DROP NOT NULL, OWNER TO \"{owner}\""
    ));
    let name = serde_json::json!(format!("\"{table}\""));
    env.settings.outbox = format!("[[outbox]]\ntable = {name}\ntopic = '{}'\n", env.topic.name);
    // Only then is the fix for a nullable column a statement.
    env.configure(set().without_updates());
    env.log_in_as(&role);
    assert_printable(&env.run(&["check", "--for", "init"]).stdout);
    let names = ["privileges", "ownership", "nullable_column"];
    let count = |found: &[Value]| {
        found
            .iter()
            .filter(|f| names.iter().any(|name| f["name"] == *name))
            .count()
    };
    let found = findings(&env, &["--for", "init"]);
    assert_eq!(count(&found), names.len(), "{found:#?}");
    apply_fixes(&env.postgres.url(&env.database), &found, &names);
    assert_eq!(count(&findings(&env, &["--for", "init"])), 0);

    let script = env.run_ok(&["init", "--dry-run"]).stdout;
    assert_printable(&script);
    let create = script
        .lines()
        .find(|line| line.starts_with("CREATE PUBLICATION"))
        .unwrap();
    env.sql(&format!("BEGIN; {create} ROLLBACK"));
    let created = env.run_ok(&["init", "--wait", "100"]).stdout;
    assert!(created.contains("created publication"), "{created}");
    assert_printable(&created);
}

#[apply(test)]
fn postgres_and_bash_read_what_was_quoted() {
    let mut client = shared_postgres().connect("postgres");
    for row in client
        .query(
            "SELECT word FROM pg_get_keywords() WHERE catcode <> 'U'",
            &[],
        )
        .unwrap()
    {
        let word: &str = row.get(0);
        assert_eq!(quote::identifier(word), format!("\"{word}\""));
    }
    for data in [
        ODD_KEY,
        "a'b\"c",
        "\\",
        "\\'\\\\\n",
        "#é *",
        "~",
        "$HOME!",
        "=a",
    ] {
        let sql = format!(
            "SELECT {}::text AS {}",
            quote::literal(data),
            quote::identifier(data)
        );
        let by_server = "SELECT format('SELECT %L::text AS %I', $1::text, $1::text)";
        let by_server = quote::sql(client.query_one(by_server, &[&data]).unwrap().get(0));
        for sql in [sql, by_server] {
            assert_printable(&sql);
            let row = client.query_one(&sql, &[]).unwrap();
            assert_eq!((row.get(0), row.columns()[0].name()), (data, data), "{sql}");
        }
        let line = quote::Command::new("printf %s").operand(data).to_string();
        assert_eq!(
            Command::new("bash")
                .args(["-c", &line])
                .output()
                .unwrap()
                .stdout,
            data.as_bytes(),
            "{line}"
        );
    }
}
