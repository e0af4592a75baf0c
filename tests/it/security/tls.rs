//! Tests TLS to PostgreSQL with certificates created as in its manual, and servers without TLS.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::sync::Arc;

use crate::support::security::{Certified, certify, server_with_passwords};
use crate::support::servers::{self, shared_kafka};
use crate::support::settings::set;
use crate::support::test_env::{Invariant, TestEnv};
use crate::support::{eventually, worker};

/// Reloads the server's configuration and certificates, and waits until that has taken effect.
fn reload(env: &mut TestEnv) {
    let before: std::time::SystemTime = env.value("SELECT pg_conf_load_time()");
    env.sql("SELECT pg_reload_conf()");
    eventually("the server has read its files", || {
        let row = env
            .connect()
            .query_one("SELECT pg_conf_load_time()", &[])
            .unwrap();
        (row.get::<_, std::time::SystemTime>(0) > before).then_some(())
    });
}

/// Starts a TLS server with a CA-signed certificate (the manual's second recipe), and creates a
/// role with a password.
fn env(authority: &Certified) -> TestEnv {
    let server = server_with_passwords("17", &["ssl=on", "ssl_ca_file=root.crt"]);
    std::fs::write(
        server.data.join("root.crt"),
        authority.certificate.to_pem().unwrap(),
    )
    .unwrap();
    certify("localhost", Some(authority)).write(&server.data, "server");
    server.start_again();
    let mut env = TestEnv::on(Arc::new(server), shared_kafka());
    env.sql("CREATE ROLE app SUPERUSER LOGIN PASSWORD 'right'");
    env
}

#[apply(test)]
#[before_release]
fn certificates_from_the_postgresql_manual_are_accepted_as_by_psql() {
    let folder = servers::folder("certificates");
    let authority = certify("root.example", None);
    authority.write(&folder, "root");
    let mut env = env(&authority);
    let port = env.postgres.port;
    let database = env.database.clone();
    let connects = |env: &mut TestEnv, host: &str, user: &str, parameters: &str| {
        env.configure(set().url(format!(
            "postgres://{user}@{host}:{port}/{database}?{parameters}"
        )));
        let output = env.run_retrying_timeouts(&["init", "--dry-run"]);
        assert!(
            output.code == Some(0) || output.stderr.lines().count() == 1,
            "{output:#?}"
        );
        output
            .code
            .ok_or(())
            .and_then(|code| if code == 0 { Ok(()) } else { Err(()) })
            .map_err(|()| output.stderr)
    };
    let root = format!("sslrootcert={}/root.crt", folder.display());
    // The certificate is version 1 and has the name only in its CN. With a password, its digest is
    // part of the login.
    for parameters in [
        "sslmode=verify-ca",
        "sslmode=verify-full",
        "channel_binding=require",
    ] {
        connects(
            &mut env,
            "localhost",
            "app:right",
            &format!("{parameters}&{root}"),
        )
        .unwrap();
    }
    let wrong_name = connects(&mut env, "127.0.0.1", "app:right", &root).unwrap_err();
    assert!(
        wrong_name.contains("is for localhost, not for 127.0.0.1"),
        "{wrong_name}"
    );
    connects(
        &mut env,
        "127.0.0.1",
        "app:right",
        &format!("sslmode=verify-ca&{root}"),
    )
    .unwrap();

    // A client certificate from the same CA replaces the password.
    certify("app", Some(&authority)).write(&folder, "client");
    let rules = "local all all trust\nhostnossl all postgres all trust\nhostssl all app all cert\n";
    std::fs::write(env.postgres.data.join("pg_hba.conf"), rules).unwrap();
    reload(&mut env);
    let own = format!(
        "sslcert={0}/client.crt&sslkey={0}/client.key",
        folder.display()
    );
    connects(&mut env, "localhost", "app", &format!("{root}&{own}")).unwrap();
    connects(&mut env, "localhost", "app", &root).unwrap_err();
    // The server accepts this role only without TLS.
    connects(&mut env, "localhost", "postgres", "sslmode=prefer").unwrap();
    connects(&mut env, "localhost", "postgres", "sslmode=require").unwrap_err();

    // A self-signed certificate (the manual's first recipe) works too, also when the server is
    // limited to TLS 1.2.
    let own = certify("localhost", None);
    own.write(&env.postgres.data, "server");
    own.write(&folder, "own");
    let rules = "local all all trust\nhost all all all trust\n";
    std::fs::write(env.postgres.data.join("pg_hba.conf"), rules).unwrap();
    for newest in ["TLSv1.3", "TLSv1.2"] {
        env.sql(&format!(
            "ALTER SYSTEM SET ssl_max_protocol_version = '{newest}'"
        ));
        reload(&mut env);
        connects(
            &mut env,
            "localhost",
            "app",
            &format!("sslrootcert={}/own.crt", folder.display()),
        )
        .unwrap();
        let unknown = connects(&mut env, "localhost", "app", &root).unwrap_err();
        assert!(
            unknown.contains("certificate is not trusted: self"),
            "{unknown}"
        ); // "self-signed" or "self signed"
    }
    connects(&mut env, "localhost", "app", "sslrootcert=system").unwrap_err();
    let weak = connects(
        &mut env,
        "localhost",
        "app",
        "sslrootcert=system&sslmode=require",
    )
    .unwrap_err();
    assert!(weak.contains("verify-full"), "{weak}");
    let _ = std::fs::remove_dir_all(folder);
}

#[apply(test)]
#[before_release]
fn the_worker_streams_with_each_password_method() {
    let mut env = env(&certify("root.example", None));
    env.configure(
        set()
            .postgres("tls_mode = 'require'")
            .url(env.settings.url.replace("postgres@", "app:right@")),
    );
    env.init();
    let methods = [
        ("scram-sha-256", "scram-sha-256"),
        ("md5", "md5"),
        ("password", "md5"),
    ];
    for (method, encryption) in methods {
        env.sql(&format!(
            "SET password_encryption = '{encryption}'; ALTER ROLE app PASSWORD 'right'"
        ));
        let rules = format!(
            "local all all trust\nhost all postgres all trust\nhostssl all app all {method}\n"
        );
        std::fs::write(env.postgres.data.join("pg_hba.conf"), rules).unwrap();
        reload(&mut env);
        env.start_and_deliver(3).stop();
    }
}

#[apply(test)]
#[before_release]
fn a_server_without_tls_is_fatal_at_startup_and_transient_later() {
    let mut env = env(&certify("root.example", None));
    env.configure(
        set()
            .postgres("tls_mode = 'require'")
            .url(env.settings.url.replace("postgres@", "app:right@")),
    );
    env.init();
    let mut worker = env.start_streaming();
    env.sql("ALTER SYSTEM SET ssl = off");
    reload(&mut env);
    for arguments in [&["run"][..], &["init"], &["status"]] {
        let output = env.run(arguments);
        assert_eq!(output.code, Some(2), "{arguments:?}: {output:#?}");
        assert!(
            (output.stdout + &output.stderr).contains("does not support TLS"),
            "{arguments:?}"
        );
    }
    env.terminate("walsender");
    // The monitor of the setup logs the same cause.
    worker.wait_until("a wait for TLS", |worker| {
        let mut lines = worker.logged("does not support TLS").into_iter();
        lines.find(|line| line["ready"] == false)
    });
    env.sql("ALTER SYSTEM SET ssl = on");
    reload(&mut env);
    worker.wait_for_session(2);
    env.insert(1, 1);
    env.wait_delivered();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_backlog_arrives_over_tls_and_the_worker_survives_a_server_crash() {
    let mut env = env(&certify("root.example", None));
    env.configure(
        set()
            .postgres("tls_mode = 'require'")
            .url(env.settings.url.replace("postgres@", "app:right@")),
    );
    env.init();
    env.exempt(
        &[Invariant::SlotForward],
        "a crash resets the slot to its last saved state",
    );
    // Cause many TLS records in one read, and messages that span several records.
    env.insert_many(1, 10_000);
    env.note_bytes = 100_000;
    env.insert_many(2, 20);
    let mut worker = env.start_streaming();
    assert_eq!(env.wait_delivered().0.len(), 10_020);
    // The sockets close without a close_notify alert, which must not be reported as a TLS
    // configuration error.
    env.postgres.stop("immediate");
    let waiting = worker.wait_for_log("waiting: ");
    assert!(!waiting.to_string().contains("over TLS"), "{waiting}");
    env.postgres.start_again();
    env.client = env.connect();
    worker.wait_for_session(2);
    env.insert(1, 1);
    env.wait_delivered();
    worker.stop();
}

/// Starts a listener that responds to every connection with `response`, and returns its port.
fn listener(response: Vec<u8>) -> u16 {
    let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for connection in listener.incoming() {
            let mut connection = connection.unwrap();
            let _ = connection.read(&mut [0; 8192]);
            let _ = connection.write_all(&response);
        }
    });
    port
}

fn error_response(code: &str, message: &str) -> Vec<u8> {
    let fields = format!("SFATAL\0C{code}\0M{message}\0\0");
    [
        &b"E"[..],
        &u32::try_from(4 + fields.len()).unwrap().to_be_bytes(),
        fields.as_bytes(),
    ]
    .concat()
}

#[apply(test)]
fn permanent_connection_failures_are_distinguished_from_transient_ones() {
    let mut env = TestEnv::new();
    let mut answered = |expected: Vec<u8>, mode: &str| {
        env.configure(set().url(format!(
            "postgres://app@127.0.0.1:{}/shop?sslmode={mode}",
            listener(expected)
        )));
        worker::run(&env.config, &["init"])
    };
    let http = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n".to_vec();
    let ssh = b"SSH-2.0-OpenSSH_9.2p1\r\n".to_vec();
    let cases = [
        (
            http.clone(),
            "disable",
            2,
            "is not a PostgreSQL server: it responded with \"HTTP/1.1 400 Bad Request\"",
        ),
        (http, "require", 2, "is not a PostgreSQL server"),
        (
            ssh,
            "prefer",
            2,
            "is not a PostgreSQL server: it responded with \"SSH-2.0",
        ),
        // PgBouncer uses SQLSTATE 08P01 for every error.
        (
            error_response(
                "08P01",
                "unsupported startup parameter in options: search_path",
            ),
            "disable",
            2,
            "search_path",
        ),
        (
            error_response("08P01", "no such database: shop"),
            "disable",
            2,
            "no such database",
        ),
        (
            error_response(
                "08P01",
                "server login has been failing, cached error: connect failed",
            ),
            "disable",
            4,
            "cached",
        ),
        (
            error_response("08P01", "query_wait_timeout"),
            "disable",
            4,
            "query_wait_timeout",
        ),
        (
            error_response("0A000", "unsupported frontend protocol"),
            "disable",
            2,
            "protocol",
        ),
        (
            error_response("28000", "no pg_hba.conf entry for host"),
            "disable",
            2,
            "pg_hba.conf",
        ),
        (
            error_response("57P03", "the database system is starting up"),
            "disable",
            4,
            "starting up",
        ),
    ];
    for (expected, mode, code, text) in cases {
        let output = answered(expected, mode);
        assert_eq!(output.code, Some(code), "{text}: {output:#?}");
        assert!(
            output.line().contains(text) && output.stderr.lines().count() == 1,
            "{text}: {output:#?}"
        );
    }
}

/// The destination of the replication connection.
#[derive(Clone)]
enum Route {
    /// The real server, which sees the connection come from this address.
    From(&'static str),
    /// A server without TLS that answers the startup message with these bytes.
    Mock(Vec<u8>),
}

/// Forwards the two SQL connections of `accept-gap` unchanged, and routes the third. Returns the
/// port, and a receiver for the bytes that a mock received after its response.
fn route_replication(server: u16, route: Route) -> (u16, std::sync::mpsc::Receiver<Vec<u8>>) {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    // Not an ephemeral port: another test may still be polling a process that had it, and connections are counted here.
    let port = crate::support::servers::free_port();
    let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
    listener.set_nonblocking(true).unwrap();
    let (sender, received) = std::sync::mpsc::channel();
    let serve = move |mut client: tokio::net::TcpStream, route: Route| async move {
        match route {
            Route::From(address) => {
                let socket = tokio::net::TcpSocket::new_v4()?;
                socket.bind((address.parse::<std::net::IpAddr>().unwrap(), 0).into())?;
                let mut upstream = socket.connect(([127, 0, 0, 1], server).into()).await?;
                tokio::io::copy_bidirectional(&mut client, &mut upstream)
                    .await
                    .map(|_| Vec::new())
            }
            Route::Mock(answer) => {
                for reply in [&b"N"[..], &answer] {
                    let length = client.read_u32().await?;
                    client.read_exact(&mut vec![0; length as usize - 4]).await?;
                    client.write_all(reply).await?;
                }
                let mut sent = vec![0; 1000];
                let length = client.read(&mut sent).await?;
                Ok(sent[..length].to_vec())
            }
        }
    };
    let accept = async move {
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        let mut tasks = Vec::new();
        for route in [Route::From("127.0.0.1"), Route::From("127.0.0.1"), route] {
            // To a nearby server, the program may close a connection unused and open one with a smaller buffer.
            let client = loop {
                let (client, _) = listener.accept().await.unwrap();
                if client.peek(&mut [0]).await.is_ok_and(|bytes| bytes > 0) {
                    break client;
                }
            };
            tasks.push(tokio::spawn(serve(client, route)));
        }
        let mut last = Vec::new();
        for task in tasks {
            last = task.await.unwrap().unwrap_or_default();
        }
        let _ = sender.send(last);
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    std::thread::spawn(move || runtime.block_on(accept));
    (port, received)
}

#[apply(test)]
#[before_release]
fn the_replication_connection_enforces_channel_binding() {
    let mut env = env(&certify("root.example", None));
    let rules = "local all all trust\nhost all postgres 127.0.0.1/32 trust\nhostssl all app 127.0.0.1/32 scram-sha-256\n\
                 hostssl all app 127.0.0.2/32 password\nhostssl all app 127.0.0.3/32 trust\n";
    std::fs::write(env.postgres.data.join("pg_hba.conf"), rules).unwrap();
    reload(&mut env);
    // Authentication requests, as in the PostgreSQL manual's "Message Formats".
    let request = |kind: u8, data: &[u8]| {
        [&[b'R', 0, 0, 0, 8 + data.len() as u8, 0, 0, 0, kind], data].concat()
    };
    let cases = [
        (
            Route::From("127.0.0.2"),
            "requested a cleartext password for the replication connection",
        ),
        (
            Route::From("127.0.0.3"),
            "accepted the replication connection without SCRAM",
        ),
        (
            Route::Mock(request(3, b"")),
            "requested a cleartext password for the replication connection",
        ),
        (
            Route::Mock(request(5, b"salt")),
            "requested an MD5 password for the replication connection",
        ),
        (
            Route::Mock(request(0, b"")),
            "accepted the replication connection without SCRAM",
        ),
        (
            Route::Mock(request(10, b"SCRAM-SHA-256\0\0")),
            "does not offer channel binding",
        ),
        (
            Route::Mock(request(10, b"SCRAM-SHA-256-PLUS\0\0")),
            "does not offer channel binding",
        ),
        (
            Route::Mock(b"Z\0\0\0\x05I".to_vec()),
            "before authentication had finished",
        ),
    ];
    for (route, expected) in cases {
        let (port, received) = route_replication(env.postgres.port, route);
        env.configure(set().url(format!(
            "postgres://app:right@127.0.0.1:{port}/{}?sslmode=prefer&channel_binding=require",
            env.database
        )));
        let output = env.run(&["accept-gap"]);
        assert!(
            output.code != Some(0) && output.stderr.contains(expected),
            "{expected}: {output:#?}"
        );
        assert_eq!(received.recv().unwrap(), b"", "{expected}");
    }

    let port = env.postgres.port;
    env.configure(set().url(format!(
        "postgres://app:right@127.0.0.1:{port}/{}?channel_binding=require",
        env.database
    )));
    env.init();
    env.start_and_deliver(1).stop();
}
