//! The size limit of files, topic templates, and a JSON `null` in a column of headers.

use crate::support::test_env::TestEnv;
use crate::support::{servers, worker};

/// Runs a command that must fail with a configuration error, and returns its stderr. `postgres` and
/// `rest` are extra lines of TOML. The configured servers do not exist.
fn config_error(postgres: &str, rest: &str, arguments: &[&str]) -> String {
    let file = servers::folder("config").join("outbox-tailer.toml");
    let text = format!(
        "[postgres]\nurl = 'postgres://u@127.0.0.1:1/d'\n{postgres}\n[kafka]\nbrokers = '127.0.0.1:1'\n{rest}\n"
    );
    std::fs::write(&file, text).unwrap();
    let output = worker::run(&file, arguments);
    assert_eq!(output.code, Some(2), "{postgres} {rest}: {output:#?}");
    output.stderr
}

#[apply(test)]
fn every_file_has_a_size_limit() {
    let folder = servers::folder("large");
    let large = folder.join("large");
    let connector = folder.join("connector.properties");
    std::fs::write(&large, "# comment\n".repeat(500_000)).unwrap();
    std::fs::write(&connector, super::connectors::PROPERTIES).unwrap();
    let large = large.to_str().unwrap();
    let connector = connector.to_str().unwrap();
    let outbox = "[[outbox]]\ntable = 'o'\ntopic = 't'";
    for file in [large, "/dev/zero"] {
        let mut errors = Vec::new();
        for arguments in [
            &["--config", file, "init"][..],
            &["adopt", file],
            &["adopt", connector, "--worker", file],
        ] {
            let output = worker::run_in(&[], arguments);
            assert_eq!(output.code, Some(2), "{arguments:?}: {output:#?}");
            errors.push(output.stderr);
        }
        for keys in [
            "password_file = 'F'",
            "tls_ca_file = 'F'",
            "tls_certificate_file = 'F'\ntls_key_file = 'F'",
        ] {
            errors.push(config_error(&keys.replace('F', file), outbox, &["init"]));
        }
        errors.push(config_error(
            "",
            &format!("[kafka.properties]\n'security.protocol' = 'SSL'\n'ssl.ca.location' = '{file}'\n{outbox}"),
            &["init"],
        ));
        for error in errors {
            assert!(
                error.contains(file) && error.contains("size limit of 4 MiB"),
                "{error}"
            );
        }
    }
}

#[apply(test)]
fn a_topic_template_that_no_event_can_complete_is_rejected_at_start() {
    let long = format!("topic = '{}{{kind}}'", "x".repeat(250));
    for (topic, expected) in [
        ("topic = 'events.{kind} '", "U+0020"),
        ("topic = '{kind}\u{a0}v1'", "U+00A0"),
        ("topic = 'events.${kind}'", "'$'"),
        (
            "topic = '{kind}'\ntopic_regex = '(.*)'\ntopic_replacement = 'a/$1'",
            "topic_replacement: \"a/$1\"",
        ),
        (&long, "longer than the 249"),
    ] {
        let error = config_error("", &format!("[[outbox]]\ntable = 'o'\n{topic}"), &["init"]);
        assert!(error.contains(expected), "{topic}: {error}");
    }
}

#[apply(test)]
fn a_json_null_in_a_spread_column_gives_no_headers() {
    let mut env = TestEnv::new();
    env.sql("ALTER TABLE outbox_event ADD more json");
    // The expression removes the colon, so the template is valid.
    env.settings.outbox = format!(
        "[[outbox]]\ntable = 'outbox_event'\nheaders = [{{ column = 'more', spread = true }}]\n\
         topic = '{}:{{event_type}}'\ntopic_regex = '(.*):.*'\ntopic_replacement = '$1'\n",
        env.topic.name
    );
    env.exempt(
        crate::support::test_env::EVENTS,
        "the events have other headers",
    );
    env.write_config();
    env.init();
    let mut worker = env.start_streaming();
    env.sql(
        r#"INSERT INTO outbox_event (order_id, revision, event_type, payload, more)
           VALUES (1, 1, 'x', '{}', 'null'), (1, 2, 'x', '{}', E' null\n'), (1, 3, 'x', '{}', NULL), (1, 4, 'x', '{}', '{"a": "b"}')"#,
    );
    crate::support::eventually("the events are published", || {
        assert_eq!(worker.halts().first(), None);
        (env.topic.count() == 4).then_some(())
    });
    let headers: Vec<usize> = env
        .topic
        .read()
        .iter()
        .map(|message| message.headers.len())
        .collect();
    assert_eq!(headers, [1, 1, 1, 2], "each has its id");
    worker.stop();
}
