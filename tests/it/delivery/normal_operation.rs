//! Tests normal operation: the delivery guarantees, the connection options (multiple hosts, Unix
//! sockets, TLS to Kafka), and the demo.

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use crate::support::servers::{self, Kafka, Postgres, ROOT};
use crate::support::settings::set;
use crate::support::test_env::{Load, TestEnv};
use crate::support::{eventually, within};

#[apply(test)]
fn a_steady_stream_meets_the_delivery_guarantees() {
    let mut env = TestEnv::new();
    env.init();
    let mut worker = env.start_streaming();
    let load = Load::start(&env, 4, Duration::from_millis(2));
    eventually("a thousand events are committed", || {
        (env.value::<i64>("SELECT count(*) FROM outbox_event") > 1000).then_some(())
    });
    load.stop();
    let (_, verdict) = env.wait_delivered();
    assert_eq!(verdict.duplicates, 0);
    env.wait_confirmed();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn the_primary_is_found_among_dead_hosts_and_standbys() {
    let primary = Arc::new(Postgres::start(&[]));
    let standby = Postgres::standby_of(&primary, &[]);
    let mut env = TestEnv::on(primary, servers::shared_kafka());
    env.init();
    let dead = servers::free_port();
    env.configure(set().url(format!(
        "postgres://postgres@127.0.0.1:{dead},127.0.0.1:{},127.0.0.1:{}/{}",
        standby.port, env.postgres.port, env.database
    )));
    let mut worker = env.start_streaming();
    env.insert(1, 3);
    env.wait_delivered();
    worker.stop();
    // With only the standby server in the URL, the worker cannot stream and logs why.
    env.configure(set().url(format!(
        "postgres://postgres@127.0.0.1:{}/{}",
        standby.port, env.database
    )));
    env.start().wait_for_log("is a standby server");
}

/// Configures the worker to use the server's Unix socket.
fn by_unix_socket(env: &mut TestEnv) {
    let directory =
        env.value::<String>("SELECT trim(current_setting('unix_socket_directories'), '\"')");
    let port = env.postgres.port;
    env.configure(set().url(format!(
        "host={directory} port={port} user=postgres dbname={}",
        env.database
    )));
}

/// A worker that is slower than the server never waits for input, but must still answer keepalives.
#[apply(test)]
#[before_release]
fn a_backlog_from_a_unix_socket_comes_in_one_session() {
    // The timeout is far shorter than the backlog takes, yet longer than a busy machine may stall
    // the worker.
    let mut env = TestEnv::on(
        Arc::new(Postgres::start(&["wal_sender_timeout=5s"])),
        servers::shared_kafka(),
    );
    env.settings.postgres = "silence_timeout_ms = 5000".to_owned();
    env.settings.worker = "window_events = 400000\nwindow_bytes = 1000000000".to_owned(); // never wait for Kafka either
    by_unix_socket(&mut env);
    env.init();
    env.insert_in_transactions(1, 120_000, 1000);
    let mut worker = env.start_streaming();
    let (_, verdict) = env.wait_delivered();
    assert_eq!(verdict.duplicates, 0);
    assert!(
        worker.logged("session ended").is_empty(),
        "{:#?}",
        worker.logged("session ended")
    );
    worker.stop();
}

#[apply(test)]
fn a_unix_socket_works_for_both_sessions() {
    let mut env = TestEnv::new();
    env.init();
    by_unix_socket(&mut env);
    env.settings.observe = "listen = 'off'".to_owned(); // the sampler's connection would make the count unpredictable
    env.write_config();
    let mut worker = env.start_streaming();
    env.insert(1, 100);
    env.wait_delivered();
    let unix =
        "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'outbox-tailer' AND client_port = -1
                AND datname = current_database()";
    // The connection that reads back a row is short-lived.
    eventually("the worker has two sessions", || {
        (env.value::<i64>(unix) == 2).then_some(())
    });
    worker.stop();
}

#[apply(test)]
#[before_release]
fn kafka_is_reached_over_tls_with_a_password() {
    let folder = servers::folder("certificates");
    let script = "openssl req -x509 -newkey rsa:2048 -nodes -days 30 -subj /CN=ca -keyout ca.key -out ca.pem &&
        openssl req -newkey rsa:2048 -nodes -subj /CN=localhost -keyout broker.key -out broker.csr &&
        printf 'subjectAltName=DNS:localhost,IP:127.0.0.1' > san &&
        openssl x509 -req -in broker.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 30 -extfile san -out broker.pem &&
        openssl pkcs12 -export -in broker.pem -inkey broker.key -certfile ca.pem -passout pass:changeit -out broker.p12";
    let created = Command::new("sh")
        .args(["-c", script])
        .current_dir(&folder)
        .output()
        .unwrap();
    assert!(
        created.status.success(),
        "{}",
        String::from_utf8_lossy(&created.stderr)
    );
    let port = servers::free_port();
    let jaas =
        "org.apache.kafka.common.security.plain.PlainLoginModule required user_tailer=\"S3cr3t\";";
    let kafka = Kafka::start(&[
        &format!("listeners=PLAINTEXT://127.0.0.1:{{port}},SASL_SSL://127.0.0.1:{port}"),
        "sasl.enabled.mechanisms=PLAIN",
        &format!("listener.name.sasl_ssl.plain.sasl.jaas.config={jaas}"),
        "ssl.keystore.type=PKCS12",
        &format!(
            "ssl.keystore.location={}",
            folder.join("broker.p12").display()
        ),
        "ssl.keystore.password=changeit",
    ]);
    let mut env = TestEnv::on(servers::shared_postgres(), Arc::new(kafka));
    env.init();
    let ca = folder.join("ca.pem");
    std::fs::write(folder.join("password"), "S3cr3t\n").unwrap();
    env.settings.kafka = format!("sasl_password_file = {:?}", folder.join("password"));
    env.settings.properties = format!(
        "'security.protocol' = 'SASL_SSL'\n'sasl.mechanism' = 'PLAIN'\n'sasl.username' = 'tailer'\n'ssl.ca.location' = {ca:?}\n'compression.type' = 'zstd'"
    );
    env.brokers = format!("localhost:{port}");
    env.write_config();
    let mut worker = env.start_streaming();
    env.insert(1, 10);
    env.wait_delivered();
    worker.stop();

    // The password file is read again on each attempt. A wrong password is retried and never
    // printed.
    std::fs::write(folder.join("password"), "wr0ng\n").unwrap();
    let mut worker = env.start();
    let line = worker.wait_for_log("uthentication");
    assert!(
        line["message"].as_str().unwrap().starts_with("waiting: "),
        "{line}"
    );
    std::fs::write(folder.join("password"), "S3cr3t\n").unwrap();
    worker.wait_until_streaming();
    let printed = format!("{:?}", worker.log());
    assert!(
        !printed.contains("wr0ng") && !printed.contains("S3cr3t"),
        "a secret was printed"
    );
}

#[apply(test)]
#[before_release]
fn a_suspended_walsender_times_out_and_streaming_resumes_when_it_continues() {
    // The worker's silence timeout is never shorter than wal_sender_timeout.
    let server = Postgres::start(&["wal_sender_timeout=8s"]);
    let mut env = TestEnv::on(Arc::new(server), servers::shared_kafka());
    env.init();
    env.configure(set().postgres("silence_timeout_ms = 2000"));
    let mut worker = env.start_streaming();
    env.insert(1, 3);
    env.wait_delivered();
    let walsender = env.value::<i32>(&format!(
        "SELECT active_pid FROM pg_replication_slots WHERE slot_name = '{}'",
        env.slot
    ));
    signal(walsender, "STOP");
    env.insert(1, 3);
    worker.wait_for_log("PostgreSQL has sent nothing");
    worker.wait_for_log(&format!(
        "previous connection, which the server has not closed yet (active for PID {walsender})"
    ));
    assert!(
        worker.get("/readyz").1.starts_with("disconnected: "),
        "the worker must not report standby"
    );
    signal(walsender, "CONT");
    worker.wait_for_session(2);
    env.wait_delivered();
    worker.stop();
}

fn signal(pid: i32, name: &str) {
    assert!(
        Command::new("kill")
            .args(["-s", name, &pid.to_string()])
            .status()
            .unwrap()
            .success()
    );
}

/// Returns the README's `make demo` command, using the binary under test.
fn demo(variables: &[(&str, &str)]) -> Command {
    let mut command = Command::new("make");
    command
        .args(["-s", "demo"])
        .current_dir(ROOT)
        .stdin(Stdio::null());
    command.env("DEMO_PROGRAM", env!("CARGO_BIN_EXE_outbox-tailer"));
    command
        .env_remove("MAKEFLAGS")
        .env_remove("DATABASE_URL")
        .env_remove("KAFKA_BROKERS");
    command.args(
        variables
            .iter()
            .map(|(name, value)| format!("{name}={value}")),
    );
    command
}

/// Parses the demo's summary line into `name=value` pairs.
fn summary(output: &str) -> Vec<(&str, u64)> {
    let line = output
        .lines()
        .rfind(|l| l.starts_with("events="))
        .unwrap_or_else(|| panic!("no summary in: {output}"));
    let pair = |pair: &'_ str| {
        pair.split_once('=')
            .map(|(name, value)| (name.to_owned(), value.parse().unwrap()))
    };
    line.split(' ')
        .map(|text| {
            let (name, value) = pair(text).unwrap();
            (
                ["events", "published", "lost", "inverted", "repeats"]
                    .into_iter()
                    .find(|n| *n == name)
                    .unwrap(),
                value,
            )
        })
        .collect()
}

#[apply(test)]
#[before_release]
fn the_demo_ends_by_itself_and_counts() {
    let output = demo(&[("EVENTS", "2000"), ("RATE", "0")]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success(),
        "{text}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let summary = summary(&text);
    assert_eq!(
        summary[..4],
        [
            ("events", 2000),
            ("published", 2000),
            ("lost", 0),
            ("inverted", 0)
        ]
    );
    assert!(
        text.contains("broker: Kafka at") && text.contains("slot lag"),
        "{text}"
    );
    assert!(text.contains("VERIFIED: compared 2000 events"), "{text}");
}

#[apply(test)]
fn the_demo_without_kafka_uses_the_mock_broker_and_says_so() {
    let env = servers::shared_postgres();
    let output = Command::new(env!("CARGO_BIN_EXE_outbox-tailer"))
        .args([
            "--database-url",
            &env.url("postgres"),
            "demo",
            "--events",
            "300",
            "--rate",
            "0",
        ])
        .env_clear()
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success(),
        "{text}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert!(text.contains("mock broker"), "{text}");
    assert!(text.contains("VERIFIED: compared 300 events"), "{text}");
    assert_eq!(
        summary(&text)[..4],
        [
            ("events", 300),
            ("published", 300),
            ("lost", 0),
            ("inverted", 0)
        ]
    );
    let left = "SELECT count(*) FROM pg_replication_slots WHERE slot_name LIKE '%demo%'";
    assert_eq!(
        env.connect("postgres")
            .query_one(left, &[])
            .unwrap()
            .get::<_, i64>(0),
        0
    );
}

#[apply(test)]
#[before_release]
fn the_demo_stops_at_ctrl_c_and_leaves_nothing_running() {
    // Use a new process group, as a terminal does, so that the signal reaches every process of the
    // demo.
    let mut setsid = Command::new("setsid");
    let mut demo = demo(&[("RATE", "100")]);
    let work = servers::folder("demo").join("work");
    demo.env("DEMO_WORK", &work);
    setsid
        .arg(demo.get_program())
        .args(demo.get_args())
        .current_dir(ROOT)
        .stdin(Stdio::null());
    for (name, value) in demo.get_envs() {
        match value {
            Some(value) => setsid.env(name, value),
            None => setsid.env_remove(name),
        };
    }
    let mut child = setsid
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let group = child.id();
    let mut lines = BufReader::new(child.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok);
    let seen: Vec<String> = lines
        .by_ref()
        .take_while(|line| !line.contains("OrderPaid"))
        .collect();
    assert!(
        Command::new("kill")
            .args(["-s", "INT", "--", &format!("-{group}")])
            .status()
            .unwrap()
            .success()
    );
    let rest: Vec<String> = lines.collect();
    within(Duration::from_secs(60), "the demo ends", &mut || {
        child.try_wait().unwrap()
    });
    let mut errors = String::new();
    child
        .stderr
        .take()
        .unwrap()
        .read_to_string(&mut errors)
        .unwrap();
    assert!(
        rest.iter().any(|l| l.contains("lost=0 inverted=0")),
        "{seen:?}{rest:?}{errors}"
    );
    // make may exit shortly before its children.
    let left = || {
        Command::new("pgrep")
            .args(["-f", work.to_str().unwrap()])
            .output()
            .unwrap()
            .stdout
    };
    eventually("nothing of the demo runs any more", || {
        left().is_empty().then_some(())
    });
}

#[apply(test)]
fn a_demo_that_waits_for_an_open_transaction_stops_at_ctrl_c_and_leaves_no_database() {
    let server = Postgres::start(&[]);
    let mut other = server.connect("postgres");
    other
        .batch_execute("BEGIN; SELECT pg_current_xact_id()")
        .unwrap();
    let mut child = Command::new(env!("CARGO_BIN_EXE_outbox-tailer"))
        .env_clear()
        .args(["--database-url", &server.url("postgres"), "demo"])
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut reported = BufReader::new(child.stderr.take().unwrap())
        .lines()
        .map_while(Result::ok);
    assert!(reported.any(|line| line.starts_with("waiting for older transactions")));
    assert!(
        Command::new("kill")
            .args(["-s", "INT", &child.id().to_string()])
            .status()
            .unwrap()
            .success()
    );
    let rest = String::from_iter(reported);
    child.wait().unwrap();
    assert!(rest.contains("outbox-tailer: interrupted"), "{rest}");
    assert!(
        other
            .query("SELECT FROM pg_database WHERE datname LIKE '%demo'", &[])
            .unwrap()
            .is_empty()
    );
}
