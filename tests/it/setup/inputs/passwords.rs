//! Empty password files, and how often the worker retries a rejected login.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use crate::support::security::server_with_passwords;
use crate::support::settings::set;
use crate::support::test_env::TestEnv;
use crate::support::users::SecuredKafka;
use crate::support::{eventually, servers};

/// Asserts that `count` grows by less than one a second, after it has reached `from`.
fn assert_slow(from: usize, more: usize, count: impl Fn() -> usize) {
    let first = eventually("logins are rejected", || {
        Some(count()).filter(|count| *count >= from)
    });
    let began = Instant::now();
    let last = eventually("logins are retried", || {
        Some(count()).filter(|count| *count >= first + more)
    });
    let seconds = began.elapsed().as_secs_f64();
    assert!(
        ((last - first) as f64) < seconds,
        "{} logins in {seconds} s",
        last - first
    );
}

#[apply(test)]
#[before_release]
fn an_empty_password_file_is_mentioned_only_when_a_login_fails() {
    let server = server_with_passwords("18", &[]);
    server.start_again();
    let mut env = TestEnv::on(Arc::new(server), servers::shared_kafka());
    let file = env.config.with_file_name("password");
    env.configure(
        set()
            .postgres(format!("password_file = {file:?}"))
            .kafka(format!("sasl_password_file = {file:?}"))
            .properties("'security.protocol' = 'PLAINTEXT'"),
    );
    for empty in ["", "\n", "\r\n"] {
        std::fs::write(&file, empty).unwrap();
        assert!(!env.run_ok(&["init", "--dry-run"]).stderr.contains("empty"));
    }
    env.init();
    let mut worker = env.start_and_deliver(1);
    assert!(worker.logged("empty").is_empty());
    worker.stop();

    env.sql("CREATE ROLE app LOGIN SUPERUSER PASSWORD 'S3cr3t'");
    env.log_in_as("app");
    env.assert_usage_error(&["run"], &["password authentication failed", "is empty"]);
    for (password, hint) in [("S3cr3t \n", "whitespace"), ("${A}", "not expanded")] {
        std::fs::write(&file, password).unwrap();
        env.assert_usage_error(&["run"], &["password authentication failed", hint]);
    }
    std::fs::write(&file, "wrong").unwrap();
    assert!(
        !env.assert_usage_error(&["run"], &["password authentication failed"])
            .line()
            .contains("empty")
    );
    env.configure(set().postgres(""));
    env.assert_usage_error(
        &["run"],
        &["none is configured", "set postgres.password_file"],
    );
}

#[apply(test)]
#[before_release]
fn postgres_gets_fewer_than_one_rejected_login_a_second() {
    let server = server_with_passwords("18", &[]);
    server.start_again();
    let mut env = TestEnv::on(Arc::new(server), servers::shared_kafka());
    env.init();
    env.sql("CREATE ROLE app LOGIN SUPERUSER PASSWORD 'S3cr3t'");
    env.settings.postgres = "password = 'S3cr3t'".to_owned();
    // Pruning is one more task that logs in, once a second.
    env.settings.worker = "[prune]\nretention = '1s'".to_owned();
    env.log_in_as("app");
    let mut worker = env.start_streaming();
    env.sql("ALTER ROLE app PASSWORD 'rotated'");
    env.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'");
    assert_slow(3, 3, || {
        env.postgres
            .log()
            .matches("password authentication failed")
            .count()
    });
    worker.wait_for_log("password authentication failed");
    env.sql("ALTER ROLE app PASSWORD 'S3cr3t'");
    worker.wait_for_session(2);
}

/// Forwards connections to a local port. Returns its own port and the number of connections so far.
fn counting_proxy(upstream: u16) -> (u16, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let count = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&count);
    std::thread::spawn(move || {
        for near in listener.incoming().map_while(Result::ok) {
            counted.fetch_add(1, Ordering::Relaxed);
            let Ok(far) = TcpStream::connect(("127.0.0.1", upstream)) else {
                continue;
            };
            for (mut from, mut to) in [
                (near.try_clone().unwrap(), far.try_clone().unwrap()),
                (far, near),
            ] {
                std::thread::spawn(move || {
                    let _ = std::io::copy(&mut from, &mut to);
                    let _ = to.shutdown(Shutdown::Both);
                });
            }
        }
    });
    (port, count)
}

#[apply(test)]
#[before_release]
fn kafka_gets_fewer_than_one_rejected_login_a_second() {
    let guarded = SecuredKafka::start(&["tailer"], &[]);
    let mut env = TestEnv::on(servers::shared_postgres(), Arc::clone(&guarded.kafka));
    env.init();
    guarded.log_in(&mut env, "tailer");
    let file = env.config.with_file_name("password");
    std::fs::write(&file, "wrong").unwrap();
    let (port, logins) = counting_proxy(guarded.port);
    env.settings.kafka = format!("sasl_password_file = {file:?}");
    env.brokers = format!("127.0.0.1:{port}");
    env.write_config();
    let mut worker = env.start();
    worker.wait_for_log("rejected the login");
    assert_slow(1, 8, || logins.load(Ordering::Relaxed));
    std::fs::write(&file, "wrong\n\n").unwrap();
    worker.wait_for_log("ends with whitespace");
    std::fs::write(&file, "").unwrap();
    worker.wait_for_log("is empty");
}
