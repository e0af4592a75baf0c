//! Configuration as users write it, and as platforms inject it.

use std::path::Path;
use std::process::Command;

use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;

use crate::support::eventually;
use crate::support::oracle::Topic;
use crate::support::servers::{self, shared_postgres};
use crate::support::settings::set;
use crate::support::test_env::TestEnv;
use crate::support::worker::{self, CommandOutput};

/// Runs the program in `folder`, with only the given environment variables.
fn run_at(folder: &Path, environment: &[(&str, &str)], arguments: &[&str]) -> CommandOutput {
    let output = Command::new(env!("CARGO_BIN_EXE_outbox-tailer"))
        .args(arguments)
        .env_clear()
        .envs(environment.iter().copied())
        .current_dir(folder)
        .output()
        .unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    CommandOutput {
        code: output.status.code(),
        stdout: text(&output.stdout),
        stderr: text(&output.stderr),
    }
}

/// Copies the test's configuration into a new directory under the default file name, and returns
/// that directory.
fn directory_with_config(env: &TestEnv) -> std::path::PathBuf {
    let folder = servers::folder("beside");
    std::fs::copy(&env.config, folder.join("outbox-tailer.toml")).unwrap();
    folder
}

#[apply(test)]
fn the_file_in_the_working_directory_is_used_and_reported() {
    let mut env = TestEnv::new();
    env.init();
    let folder = directory_with_config(&env);
    let output = eventually("status names the slot", || {
        Some(run_at(&folder, &[], &["status"])).filter(|output| output.stdout.contains(&env.slot))
    });
    assert!(
        output
            .stderr
            .contains("using configuration file outbox-tailer.toml")
    );
    let named = run_at(&folder, &[], &["--config", "other.toml", "status"]);
    assert_eq!(named.code, Some(2));
    assert!(
        named
            .stderr
            .contains("could not read configuration file other.toml"),
        "{}",
        named.stderr
    );
    // `adopt` does not use the default file, so it cannot take over a slot by accident.
    let connector = folder.join("connector.json");
    std::fs::write(&connector, "{}").unwrap();
    let adopt = run_at(&folder, &[], &["adopt", connector.to_str().unwrap()]);
    assert!(
        !adopt.stderr.contains("outbox-tailer.toml"),
        "{}",
        adopt.stderr
    );
}

#[apply(test)]
fn the_default_file_is_ignored_if_the_environment_is_complete() {
    let mut env = TestEnv::new();
    env.init();
    let folder = servers::folder("beside");
    std::fs::write(folder.join("outbox-tailer.toml"), "of = 'something else'").unwrap();
    let url = env.postgres.url(&env.database);
    let environment = [
        ("OUTBOX_TAILER_DATABASE_URL", url.as_str()),
        ("OUTBOX_TAILER_BROKERS", &env.brokers),
        ("OUTBOX_TAILER_SLOT", &env.slot),
        ("OUTBOX_TAILER_PUBLICATION", &env.publication),
        ("OUTBOX_TAILER_KAFKA_SERVICE_HOST", "127.0.0.9"),
        ("OUTBOX_TAILER_KAFKA_PORT", "tcp://127.0.0.9:9092"),
        ("OUTBOX_TAILER_KAFKA_PORT_9092_TCP", "tcp://127.0.0.9:9092"),
    ];
    eventually("status names the slot", || {
        let output = run_at(&folder, &environment, &["status"]);
        output.stdout.contains(&env.slot).then_some(())
    });
    let without = run_at(&folder, &environment[1..], &["status"]);
    assert_eq!(without.code, Some(2));
    assert!(
        without
            .stderr
            .contains("outbox-tailer.toml: unknown field `of`"),
        "{}",
        without.stderr
    );
}

#[apply(test)]
fn an_applications_url_connects_to_its_server() {
    let mut env = TestEnv::new();
    let port = env.postgres.port;
    let database = env.database.clone();
    for url in [
        format!(
            "postgres://postgres@127.0.0.1:{port}/{database}?schema=public&connection_limit=5&pgbouncer=true"
        ),
        format!("postgresql+asyncpg://postgres@127.0.0.1:{port}/{database}?ssl=false"),
        format!(
            "jdbc:postgresql://127.0.0.1:{port}/{database}?user=postgres&ssl=false&currentSchema=public"
        ),
        format!(
            "postgres://postgres@localhost:{port}/{database}?hostaddr=127.0.0.1&sslmode=prefer&connect_timeout=5&client_encoding=UTF8&gssencmode=disable&keepalives_count=3&sslsni=1"
        ),
    ] {
        env.settings.url.clone_from(&url);
        env.write_config();
        let output = env.run_retrying_timeouts(&["init", "--wait", "100"]);
        assert_eq!(output.code, Some(0), "{url}: {}", output.stderr);
    }
    env.configure(set().url(format!(
        "postgres://postgres@127.0.0.1:{port}/{database}?sslrotcert=/x"
    )));
    env.assert_usage_error(
        &["init"],
        &[
            "unknown parameter `sslrotcert`",
            "did you mean `sslrootcert`?",
        ],
    );
}

#[apply(test)]
fn a_passfile_logs_in() {
    let env = TestEnv::new();
    let file = env.config.with_file_name("passfile");
    std::fs::write(
        &file,
        format!("127.0.0.1:{}:*:postgres:S3cr3t\n", env.postgres.port + 1),
    )
    .unwrap();
    let url = format!(
        "{}?passfile={}",
        env.postgres.url(&env.database),
        file.display()
    );
    let output = env.run(&["--database-url", &url, "init"]);
    assert_eq!(output.code, Some(2));
    assert!(
        output
            .stderr
            .contains("no entry for this host, port, database and user"),
        "{}",
        output.stderr
    );
    std::fs::write(
        &file,
        format!("127.0.0.1:{}:*:postgres:S3cr3t\n", env.postgres.port),
    )
    .unwrap();
    env.run_ok(&["--database-url", &url, "init", "--wait", "100"]);
}

#[apply(test)]
fn ignored_url_parameters_are_logged() {
    let mut env = TestEnv::new();
    env.configure(set().url(format!(
        "{}?pool=5&schema=public",
        env.postgres.url(&env.database)
    )));
    let output = env.run_ok(&["--log", "info", "init", "--wait", "100"]);
    assert!(
        output
            .stderr
            .contains("ignoring pool: only an application's"),
        "{}",
        output.stderr
    );
    assert!(
        output
            .stderr
            .contains("ignoring schema: the schema is part of outbox.table")
    );
    let quiet = env.run(&["--log", "warn", "init"]);
    assert!(!quiet.stderr.contains("ignoring"), "{}", quiet.stderr);
    let refused = env.run(&["--log", "inof", "init"]);
    assert_eq!(refused.code, Some(2));
    assert!(
        refused
            .line()
            .contains("--log \"inof\" is not a valid log filter"),
        "{}",
        refused.stderr
    );
}

#[apply(test)]
fn a_demo_with_an_ordinary_role_asks_for_a_superuser() {
    let server = shared_postgres();
    server
        .connect("postgres")
        .batch_execute("CREATE ROLE visitor LOGIN")
        .unwrap();
    let url = server.url("postgres").replace("postgres@", "visitor@");
    let output = run_at(Path::new("."), &[], &["--database-url", &url, "demo"]);
    assert_eq!(output.code, Some(2), "{output:#?}");
    assert!(
        output.stderr.contains("connect as a superuser") && !output.stdout.contains("created"),
        "{output:#?}"
    );
}

#[apply(test)]
fn a_demo_that_is_forced_to_stop_names_the_slot_that_the_next_one_removes() {
    let server = shared_postgres();
    let config = servers::folder("demo").join("empty.toml");
    std::fs::write(&config, "").unwrap();
    let url = server.url("postgres");
    let demo = worker::spawn(&config, &["--database-url", &url, "demo", "--rate", "5"]);
    let mut client = server.connect("postgres");
    let slots =
        "SELECT FROM pg_replication_slots WHERE confirmed_flush_lsn IS NOT NULL AND NOT temporary";
    eventually("the slot exists", || {
        client.query(slots, &[]).unwrap().pop()
    });
    // Both signals arrive before the demo can react to one.
    let signals = format!(
        "for s in STOP INT TERM CONT; do kill -s $s {}; done",
        demo.id()
    );
    servers::run(Command::new("sh").args(["-c", &signals]));
    let forced = worker::finish(demo);
    assert!(
        forced
            .stderr
            .contains("slot outbox_tailer_demo might remain"),
        "{forced:#?}"
    );

    let next = worker::run(&config, &["--database-url", &url, "demo", "--events", "1"]);
    assert_eq!(next.code, Some(0), "{next:#?}");
    assert!(client.query(slots, &[]).unwrap().is_empty());
}

#[apply(test)]
#[before_release]
fn a_demo_that_fails_leaves_nothing_behind() {
    let server = shared_postgres();
    // librdkafka's mock broker does not create topics on request.
    let brokers = MockCluster::<DefaultProducerContext>::new(1).unwrap();
    let url = server.url("postgres");
    let arguments = [
        "--database-url",
        &url,
        "--brokers",
        &brokers.bootstrap_servers(),
        "demo",
        "--events",
        "1",
    ];
    let output = run_at(Path::new("."), &[], &arguments);
    assert_ne!(output.code, Some(0), "{output:#?}");
    assert!(
        output.stderr.contains("could not create the demo's topic"),
        "{output:#?}"
    );
    let left = "SELECT count(*) FROM pg_database WHERE datname = 'outbox_tailer_demo'";
    assert_eq!(
        server
            .connect("postgres")
            .query_one(left, &[])
            .unwrap()
            .get::<_, i64>(0),
        0,
        "{output:#?}"
    );
}

#[apply(test)]
#[before_release]
fn a_demo_ignores_the_configured_tables_and_reports_why_kafka_is_unreachable() {
    let server = servers::Postgres::start(&[]);
    let folder = servers::folder("demo");
    std::fs::write(
        folder.join("ours.toml"),
        "[[outbox]]\ntable = 'billing.events'\ntopic = 'bills'\n",
    )
    .unwrap();
    let demo = [
        "--config",
        "ours.toml",
        "--database-url",
        &server.url("postgres"),
        "demo",
        "--events",
        "5",
    ];
    let output = run_at(&folder, &[], &demo);
    assert!(output.stdout.contains("published=5 lost=0"), "{output:#?}");
    let nowhere = format!("127.0.0.1:{}", servers::free_port());
    let output = run_at(
        &folder,
        &[],
        &[&demo[..], &["--brokers", &nowhere]].concat(),
    );
    assert!(
        output
            .stderr
            .contains(&format!("could not connect to {nowhere}")),
        "{output:#?}"
    );
}

#[apply(test)]
fn a_topic_that_is_new_to_the_slot_is_logged() {
    let mut env = TestEnv::new();
    env.init();
    env.start_streaming().stop();
    let other = format!("{}.other", env.topic.name);
    Topic::create(&env.brokers, &other, 3, &[]);
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{other}'\n"
    )));
    env.wait_slot_released();
    for is_new in [true, false] {
        let mut worker = env.start_streaming();
        let logged = worker.logged("has not published to this topic before");
        assert_eq!(logged.len(), usize::from(is_new), "{:#?}", worker.log());
        worker.stop();
        env.wait_slot_released();
    }
}
