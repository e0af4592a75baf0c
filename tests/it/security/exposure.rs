//! Payloads and secrets reach neither the log nor the listener, and `check` notes what exposes them.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::symlink;
use std::process::Command;
use std::sync::Arc;

use socket2::{Domain, Socket, Type};

use crate::support::findings::finding;
use crate::support::monitoring::wait_for_readyz;
use crate::support::security::{TestCa, server_with_tls};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, TestEnv};
use crate::support::unpublishable::{configure_on_poison, insert_large, small_limit};
use crate::support::worker::{self, Worker};
use crate::support::{eventually, servers};

const SECRET: &str = "Zebra";

#[apply(test)]
fn the_debug_log_has_no_payload() {
    let mut env = small_limit("");
    configure_on_poison(&mut env, "park_key");
    env.exempt(EVENTS, "an event stays parked");
    env.init();
    let mut worker = Worker::start_in(&[("OUTBOX_TAILER_LOG", "debug")], &env.config, &[]);
    worker.wait_until_streaming();
    env.sql(&format!(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1, 1, 'T', to_jsonb(repeat('{SECRET}', 30000)))"
    ));
    worker.wait_for_log("it was parked");
    worker.stop();
    let log = format!("{:?}", worker.log());
    let as_bytes = format!("{:?}", SECRET.as_bytes());
    assert!(log.contains("preparing query") && !log.contains("with parameters"));
    assert!(!log.contains(SECRET) && !log.contains(as_bytes.trim_matches(['[', ']'])));
}

#[apply(test)]
fn a_misplaced_secret_is_not_repeated_in_an_error() {
    let mut env = TestEnv::new();
    let url = env.settings.url.clone();
    for (changes, says) in [
        (
            set().postgres(format!(
                "password_command = ['get-password --token {SECRET}']"
            )),
            "each argument as a string of its own",
        ),
        (
            set().postgres(format!(
                "password_command = ['/bin/sh', '-c', 'echo {SECRET} >&2; exit 1']"
            )),
            "failed with exit status: 1",
        ),
        (
            set().postgres("").url(format!("{url}&password={SECRET}")),
            "begin the parameters of a URL with ?",
        ),
    ] {
        env.configure(changes);
        let printed = format!("{:?}", env.run(&["status"]));
        assert!(
            printed.contains(says) && !printed.contains(SECRET),
            "{printed}"
        );
    }
}

#[apply(test)]
fn without_the_status_page_no_route_names_an_event() {
    let mut env = small_limit("");
    env.exempt(EVENTS, "the worker halts");
    let listen = format!("listen = '127.0.0.1:{}'", servers::free_port());
    env.configure(set().observe(format!("{listen}\nstatus_page = false")));
    env.init();
    let mut worker = env.start_streaming();
    assert!(env.run_ok(&["status"]).stdout.starts_with("FINE"));
    let id = insert_large(&mut env);
    wait_for_readyz(&mut worker, 503, "refused");
    assert_eq!(worker.get("/readyz").1, "refused\n");
    let answers =
        ["/", "/status.json", "/summary.json", "/healthz", "/metrics"].map(|path| worker.get(path));
    assert_eq!(
        answers.each_ref().map(|(code, _)| *code),
        [404, 404, 404, 200, 200]
    );
    assert!(answers.iter().all(|(_, body)| !body.contains(&id)));
    env.wait_refusal_recorded();
    assert!(env.run(&["status"]).stdout.contains(&id));
    worker.stop();
}

/// Sends a GET request from the address from which Istio forwards, and returns the whole response.
fn get_as_proxy(worker: &mut Worker, path: &str) -> String {
    let address: SocketAddr = worker.address().parse().unwrap();
    eventually("an answer over HTTP", || {
        let mut socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        let source = SocketAddr::from(([127, 0, 0, 6], 0));
        socket.bind(&source.into()).unwrap();
        socket.connect(&address.into()).ok()?;
        write!(socket, "GET {path} HTTP/1.0\r\n\r\n").ok()?;
        let response = std::io::read_to_string(socket).ok();
        response.filter(|response| !response.is_empty())
    })
}

#[apply(test)]
fn by_default_only_a_local_peer_sees_an_event() {
    let mut env = small_limit("");
    env.exempt(EVENTS, "the worker halts");
    env.init();
    let mut worker = env.start_streaming();
    let id = insert_large(&mut env);
    wait_for_readyz(&mut worker, 503, "refused");
    assert!(worker.get("/status.json").1.contains(&id));
    for (path, code) in [
        ("/", "403"),
        ("/status.json", "403"),
        ("/summary.json", "403"),
        ("/readyz", "503"),
        ("/healthz", "200"),
        ("/metrics", "200"),
    ] {
        let response = get_as_proxy(&mut worker, path);
        assert_eq!(response.split(' ').nth(1), Some(code), "{path}");
        assert!(!response.contains(&id), "{response}");
    }
    worker.stop();

    env.configure(set().observe("listen = '127.0.0.1:0'\nstatus_page = true"));
    let mut worker = env.start();
    wait_for_readyz(&mut worker, 503, "refused");
    assert!(get_as_proxy(&mut worker, "/status.json").contains(&id));
    worker.stop();
}

#[apply(test)]
fn a_probe_does_not_wait_for_idle_connections() {
    let mut env = TestEnv::new();
    env.init();
    let mut worker = env.start_streaming();
    let address = worker.address();
    let idle = Vec::from_iter((0..300).map(|_| TcpStream::connect(&address).unwrap()));
    assert_eq!(worker.get("/healthz").0, 200);
    // Had the probe waited its turn, the last of these would have timed out by now.
    let is_open = |socket: &&TcpStream| {
        socket.set_nonblocking(true).unwrap();
        socket.peek(&mut [0]).is_err()
    };
    assert!(idle.iter().filter(is_open).count() > 20);
    worker.stop();
}

#[apply(test)]
fn a_link_beside_the_witness_file_is_not_followed() {
    let mut env = TestEnv::new();
    let folder = servers::folder("witness");
    let (witness, target) = (folder.join("witness.json"), folder.join("precious"));
    env.configure(set().witness(format!("kind = 'file'\nfile = '{}'", witness.display())));
    std::fs::write(&target, "precious").unwrap();
    symlink(&target, format!("{}.{}.new", witness.display(), env.slot)).unwrap();
    env.init();
    assert_eq!(std::fs::read_to_string(target).unwrap(), "precious");
    assert!(witness.is_file() && !witness.is_symlink());
}

#[apply(test)]
fn check_notes_a_superuser_and_credentials_without_tls() {
    let mut env = TestEnv::new();
    env.init();
    assert_eq!(
        finding(&env, "run", "superuser").unwrap()["severity"],
        "note"
    );
    assert!(finding(&env, "init", "superuser").is_none());
    env.log_in_as_tailer();
    assert!(finding(&env, "run", "superuser").is_none());
    assert!(finding(&env, "run", "credentials_without_tls").is_none());

    let registry = "[schema_registry]\nurl = 'http://127.0.0.1:1'\ntoken = 'x'";
    env.configure(set().postgres("password = 'x'").worker(registry));
    let note = finding(&env, "run", "credentials_without_tls").unwrap();
    assert_eq!(note["severity"], "note");
    let found = note["found"].as_str().unwrap();
    assert!(
        found.ends_with("PostgreSQL and the schema registry"),
        "{found}"
    );
}

#[apply(test)]
fn check_notes_certificates_that_psql_would_treat_differently() {
    let folder = servers::folder("certificates");
    let authority = TestCa::new(&folder, "authority");
    let mut env = TestEnv::on(
        Arc::new(server_with_tls(&authority)),
        servers::shared_kafka(),
    );
    env.configure(set().postgres("tls_mode = 'require'"));
    let notes = |env: &TestEnv| {
        let home = [("HOME", folder.to_str().unwrap())];
        let arguments = ["--config", env.config.to_str().unwrap(), "check", "--json"];
        worker::run_in(&home, &arguments).json()["notes"].to_string()
    };
    let found = notes(&env);
    assert!(
        !found.contains("weak_key") && !found.contains("root_certificate"),
        "{found}"
    );

    std::fs::create_dir(folder.join(".postgresql")).unwrap();
    std::fs::copy(&authority.file, folder.join(".postgresql/root.crt")).unwrap();
    let issued = Command::new("openssl")
        .args([
            "req",
            "-x509",
            "-newkey",
            "rsa:1024",
            "-nodes",
            "-subj",
            "/CN=localhost",
        ])
        .args(["-keyout", "server.key", "-out", "server.crt"])
        .current_dir(&env.postgres.data)
        .output();
    assert!(issued.unwrap().status.success());
    // The server itself must accept the key.
    let settings = folder.join("openssl.cnf");
    let lines = "openssl_conf = a\n[a]\nssl_conf = b\n[b]\nsystem_default = c\n[c]\nCipherString = DEFAULT:@SECLEVEL=1\n";
    std::fs::write(&settings, lines).unwrap();
    env.postgres.stop("fast");
    env.postgres
        .start_in(&[("OPENSSL_CONF", settings.to_str().unwrap())]);
    let found = eventually("the server answers", || {
        Some(notes(&env)).filter(|found| found.contains("root_certificate_ignored"))
    });
    assert!(found.contains("weak_key"), "{found}");
}
