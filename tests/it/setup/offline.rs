//! `check --offline`.

use std::net::TcpListener;

use serde_json::json;

use crate::support::servers;
use crate::support::worker::{self, CommandOutput};

fn offline(text: &str, variables: &[(&str, &str)], arguments: &[&str]) -> CommandOutput {
    let file = servers::folder("offline").join("c.toml");
    std::fs::write(&file, text).unwrap();
    let command = ["--config", file.to_str().unwrap(), "check", "--offline"];
    worker::run_in(variables, &[&command[..], arguments].concat())
}

#[apply(test)]
fn settings_are_printed_without_a_secret_a_connection_or_a_command() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = server.local_addr().unwrap();
    let trace = servers::folder("command").join("S3cr3t");
    let text = format!(
        "[postgres]
         url = 'postgres://u:S3cr3t@{address}/d?sslmode=require&sslpassword=S3cr3t'
         password_command = ['/bin/touch', {trace:?}]
         slot = 'of_file'
         [kafka]
         brokers = '{address}'
         oauth_token_command = ['/bin/touch', {trace:?}]
         [kafka.properties]
         security.protocol = 'SASL_SSL'
         linger.ms = 1
         ssl.key.password = 'S3cr3t'
         sasl.oauthbearer.config = 'S3cr3t'
         [schema_registry]
         url = 'http://{address}'
         user = 'S3cr3t'
         password = 'S3cr3t'
         headers = {{ x-key = 'S3cr3t' }}
         [[outbox]]
         table = 'o'
         preset = 'quarkus'
         headers = [{{ name = 'token', value = 'S3cr3t' }}]"
    );
    let variables = [
        ("OUTBOX_TAILER_SLOT", "of_variable"),
        ("OUTBOX_TAILER_KAFKA_PROPERTIES", "{ linger.ms = 5 }"),
        ("OUTBOX_TAILER_KAFKA_SASL_PASSWORD", "S3cr3t"),
    ];
    let plain = offline(&text, &variables, &["--log", "trace"]);
    let json = offline(&text, &variables, &["--json", "--slot", "of_flag"]);
    for output in [&plain, &json] {
        assert_eq!(output.code, Some(0), "{output:#?}");
        assert!(!format!("{output:?}").contains("S3cr3t"), "{output:#?}");
    }
    assert!(
        plain.stdout.contains("# OUTBOX_TAILER_SLOT\n"),
        "{plain:#?}"
    );
    let report = json.json();
    for (key, value, source) in [
        (
            "postgres.url",
            json!(format!("postgres://***@{address}/d")),
            "c.toml:2",
        ),
        (
            "postgres.password_command",
            json!(["/bin/touch", "***"]),
            "c.toml:3",
        ),
        ("postgres.slot", json!("of_flag"), "--slot"),
        (
            "postgres.tls_mode",
            json!("require"),
            "the connection string",
        ),
        (
            "kafka.properties.security.protocol",
            json!("SASL_SSL"),
            "c.toml:9",
        ),
        (
            "kafka.properties.linger.ms",
            json!(5),
            "OUTBOX_TAILER_KAFKA_PROPERTIES",
        ),
        ("outbox[0].table", json!("o"), "c.toml:19"),
        ("outbox[0].key", json!("aggregateid"), "preset \"quarkus\""),
        ("worker.streaming", json!(true), "default"),
    ] {
        let settings = report["settings"].as_array().unwrap();
        let setting = settings.iter().find(|it| it["key"] == key).expect(key);
        assert_eq!(setting["value"], value);
        assert!(
            setting["source"].as_str().unwrap().ends_with(source),
            "{setting}"
        );
    }
    server.set_nonblocking(true).unwrap();
    assert!(server.accept().is_err() && !trace.exists());
}

#[apply(test)]
fn an_absent_file_is_reported_as_not_checked() {
    let tls = "tls_ca_file = '/absent'\ntls_certificate_file = '/absent'\ntls_key_file = '/absent'";
    let text = format!(
        "[postgres]\nurl_file = '/absent'\nuser_file = '/absent'\npassword_file = '/absent'\n{tls}
         [kafka]\nbrokers = '127.0.0.1:1'\nsasl_password_file = '/absent'
         [kafka.properties]\nsecurity.protocol = 'SASL_SSL'\nsasl.mechanism = 'PLAIN'\nsasl.username = 'u'\nssl.ca.location = '/absent'
         [schema_registry]\nurl = 'https://127.0.0.1:1'\ntoken_file = '/absent'\n{tls}
         [observe]\ntraces = true"
    );
    let variables = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "https://127.0.0.1:1"),
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", "/absent"),
    ];
    let output = offline(&text, &variables, &[]);
    assert_eq!(output.code, Some(0), "{output:#?}");
    let notes = output.stdout.matches("note  not_checked").count();
    assert_eq!(notes, text.matches("/absent").count() + 1, "{output:#?}");

    // A secret can be mistaken for the name of its file, even if it is too long for one.
    for secret in ["S3cr3t".to_owned(), "S3cr3t".repeat(1000)] {
        let output = offline(&text.replace("/absent", &secret), &variables, &[]);
        assert!(!format!("{output:?}").contains("S3cr3t"), "{output:#?}");
    }
}

#[apply(test)]
fn the_exit_code_says_whether_the_configuration_is_valid() {
    let servers = "postgres.url_file = '/absent'\nkafka.brokers = '127.0.0.1:1'";
    let sasl = "kafka.properties = { security.protocol = 'SASL_SSL', sasl.mechanism = 'PLAIN' }";
    for (line, code, says) in [
        ("postgres.slot = 'A'", 2, "line 3"),
        ("postgres.url = 'host=127.0.0.1 user=u'", 2, "both set"),
        ("postgres.tls_ca_file = '/dev/null'", 2, "not a PEM file"),
        ("postgres.password_file = '/'", 2, "could not read"),
        ("kafka.properties.lingerms = 5", 2, "lingerms"),
        ("kafka.properties.acks = 'all'", 0, "no problems found"),
        (
            "kafka.properties.topic.partitioner = 'random'",
            0,
            "topic.partitioner is ignored",
        ),
        ("kafka.properties = { a = 1, b = 2 }", 2, "cannot use a, b"),
        (
            "kafka.sasl_password = 'p'",
            2,
            "security.protocol is missing",
        ),
        (
            "kafka.sasl_password = 'p'\nkafka.properties.security.protocol = 'SSL'",
            0,
            "kafka_security_ignored",
        ),
        (
            "postgres.tls_mode = 'verify-ca'",
            0,
            "tls_ca_file was not checked",
        ),
        (sasl, 2, "kafka.sasl_password"),
        (
            sasl.replace("PLAIN", "SCRAM-512").as_str(),
            2,
            "not supported",
        ),
        (
            "kafka.properties.security.protocol = 'sasl_ssl'",
            2,
            "sasl.mechanism is missing",
        ),
        (
            "kafka.properties.plugin.library.paths = '/absent'",
            0,
            "not_checked",
        ),
        ("observe.listen = '0.0.0.0:9464'", 0, "status_page_local"),
        ("observe.traces = true", 6, "trace_settings"),
    ] {
        let grpc = ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc");
        let output = offline(&format!("{servers}\n{line}"), &[grpc], &[]);
        assert_eq!(output.code, Some(code), "{line}: {output:#?}");
        assert!(format!("{output:?}").contains(says), "{line}: {output:#?}");
    }
    assert_eq!(offline(servers, &[], &["--for", "run"]).code, Some(2));
}
