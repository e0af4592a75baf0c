//! Tests Kafka authentication by SCRAM, client certificate and OAUTHBEARER, each against a listener
//! that requires it.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use openssl::pkcs12::Pkcs12;
use openssl::pkey::PKey;
use openssl::symm::Cipher;
use openssl::x509::X509;

use crate::support::findings::{findings, report_with_kafka};
use crate::support::oracle::Topic;
use crate::support::pages::recipe;
use crate::support::progress::wait_until_confirmed;
use crate::support::security::TestCa;
use crate::support::servers::{self, Kafka, ROOT};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, TestEnv, unique};
use crate::support::worker::Worker;
use crate::support::{eventually, routed};

struct AuthenticatingBroker {
    kafka: Arc<Kafka>,
    folder: PathBuf,
    scram: u16,
    certificate: u16,
    bearer: u16,
}

/// The common name of the broker's certificate. To OpenSSL it is a host name, and it resolves to 127.0.0.1.
const COMMON_NAME: &str = "127.1";

/// Formats a log directory with a SCRAM user, using Kafka's storage tool. Returns the `log.dirs`
/// setting.
fn format_log_dir(folder: &Path) -> String {
    let data = folder.join("data");
    let settings = format!(
        "node.id=1\nprocess.roles=broker,controller\ncontroller.quorum.voters=1@127.0.0.1:1\ncontroller.listener.names=CONTROLLER\nlisteners=PLAINTEXT://127.0.0.1:2,CONTROLLER://127.0.0.1:1\nlog.dirs={}\n",
        data.display()
    );
    std::fs::write(folder.join("format.properties"), settings).unwrap();
    let fetched = Command::new(format!("{ROOT}/scripts/kafka.sh"))
        .arg("fetch")
        .output()
        .unwrap();
    let libraries = String::from_utf8(fetched.stdout)
        .unwrap()
        .trim()
        .lines()
        .last()
        .unwrap()
        .to_owned();
    let created = servers::jdk("java")
        .args([
            "-cp",
            &format!("{libraries}/*"),
            "kafka.tools.StorageTool",
            "format",
            "-t",
        ])
        .args(["AAAAAAAAAAAAAAAAAAAAAA", "-c", "format.properties"])
        .args(["--add-scram", "SCRAM-SHA-512=[name=tailer,password=S3cr3t]"])
        .current_dir(folder)
        .output()
        .unwrap();
    assert!(
        created.status.success(),
        "{}",
        String::from_utf8_lossy(&created.stderr)
    );
    format!("log.dirs={}", data.display())
}

/// Returns the broker that all concurrently running tests of this file share.
fn authenticating_broker() -> Arc<AuthenticatingBroker> {
    static BROKER: Mutex<Weak<AuthenticatingBroker>> = Mutex::new(Weak::new());
    let mut broker = BROKER
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner);
    if let Some(broker) = broker.upgrade() {
        return broker;
    }
    let folder = servers::folder("logins");
    let authority = TestCa::new(&folder, "ca");
    let (chain, key) = authority.certify_as(COMMON_NAME, "127.0.0.1");
    for name in ["client", "renewed"] {
        let (chain, key) = authority.certify("tailer");
        std::fs::write(folder.join(format!("{name}.crt")), chain).unwrap();
        std::fs::write(folder.join(format!("{name}.key")), key).unwrap();
    }
    let trusted = std::fs::read_to_string(&authority.file).unwrap();
    let line = |pem: &str| pem.replace('\n', "\\n");
    let [scram, certificate, bearer] = [(); 3].map(|()| servers::free_port());
    let module = "org.apache.kafka.common.security";
    let kafka = Kafka::start(&[
        &format_log_dir(&folder),
        servers::LONG_SESSION,
        "listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SCRAM:SASL_PLAINTEXT,BEARER:SASL_PLAINTEXT,CERTIFICATE:SSL",
        &format!(
            "listeners=PLAINTEXT://127.0.0.1:{{port}},SCRAM://127.0.0.1:{scram},BEARER://127.0.0.1:{bearer},CERTIFICATE://127.0.0.1:{certificate}"
        ),
        "listener.name.scram.sasl.enabled.mechanisms=SCRAM-SHA-512",
        &format!(
            "listener.name.scram.scram-sha-512.sasl.jaas.config={module}.scram.ScramLoginModule required;"
        ),
        // The default handler accepts only unsigned tokens.
        "listener.name.bearer.sasl.enabled.mechanisms=OAUTHBEARER",
        &format!(
            "listener.name.bearer.oauthbearer.sasl.jaas.config={module}.oauthbearer.OAuthBearerLoginModule required unsecuredLoginStringClaim_sub=\"broker\";"
        ),
        // The broker closes a connection that has not reauthenticated in time.
        "listener.name.bearer.oauthbearer.connections.max.reauth.ms=3600000",
        "listener.name.certificate.ssl.client.auth=required",
        "listener.name.certificate.ssl.keystore.type=PEM",
        &format!(
            "listener.name.certificate.ssl.keystore.certificate.chain={}",
            line(&chain)
        ),
        &format!("listener.name.certificate.ssl.keystore.key={}", line(&key)),
        "listener.name.certificate.ssl.truststore.type=PEM",
        &format!(
            "listener.name.certificate.ssl.truststore.certificates={}",
            line(&trusted)
        ),
    ]);
    std::fs::write(folder.join("token.sh"), TOKEN).unwrap();
    let started = Arc::new(AuthenticatingBroker {
        kafka: Arc::new(kafka),
        folder,
        scram,
        certificate,
        bearer,
    });
    *broker = Arc::downgrade(&started);
    started
}

/// A script that prints a token valid for `$1` seconds, and appends a line to the file `$2` for
/// each run.
const TOKEN: &str = r#"
encode() { printf '%s' "$1" | base64 -w 0 | tr '+/' '-_' | tr -d '='; }
now=$(date +%s)
[ -z "$2" ] || echo "$now" >>"$2"
echo "$(encode '{"alg":"none"}').$(encode "{\"sub\":\"tailer\",\"iat\":$now,\"exp\":$((now + $1))}")."
"#;

impl AuthenticatingBroker {
    fn env(&self, port: u16, protocol: &str, properties: &str) -> TestEnv {
        let mut env = TestEnv::on(servers::shared_postgres(), Arc::clone(&self.kafka));
        env.settings.properties = format!("'security.protocol' = '{protocol}'\n{properties}");
        env.settings.witness = format!("topic = '{}'", witness(&env));
        env.brokers = format!("127.0.0.1:{port}");
        env
    }

    fn token(&self) -> String {
        let script = self.folder.join("token.sh");
        let made = Command::new("sh")
            .arg(script)
            .args(["600", ""])
            .output()
            .unwrap();
        String::from_utf8(made.stdout).unwrap().trim().to_owned()
    }
}

fn witness(env: &TestEnv) -> String {
    format!("witness.{}", env.database)
}

/// Exercises every Kafka client: `init` creates the witness topic, a worker publishes and writes
/// the witness record, the next worker reads it, and `check` inspects the cluster.
fn assert_all_clients_authenticate(env: &mut TestEnv) {
    env.write_config();
    env.init();
    for _ in 0..2 {
        let mut worker = env.start_streaming();
        env.insert(1, 10);
        wait_until_confirmed(env);
        worker.stop();
    }
    let report = report_with_kafka(env);
    assert!(!report.contains("\"kafka_"), "{report}");
    assert!(!report.contains("topic_settings_denied"), "{report}");
}

#[apply(test)]
#[before_release]
fn scram_authentication_works() {
    let broker = authenticating_broker();
    let mut env = broker.env(
        broker.scram,
        "SASL_PLAINTEXT",
        "'sasl.mechanism' = 'SCRAM-SHA-512'\n'sasl.username' = 'tailer'",
    );
    env.settings.kafka = "sasl_password = 'S3cr3t'".to_owned();
    assert_all_clients_authenticate(&mut env);
}

#[apply(test)]
#[before_release]
fn client_certificate_authentication_works() {
    let broker = authenticating_broker();
    let file = |name: &str| broker.folder.join(name).display().to_string();
    let ca = file("ca.crt");
    let certificate = file("client.crt");
    let key = file("client.key");
    let trusted = format!("'ssl.ca.location' = '{ca}'");
    let shown = format!(
        "{trusted}\n'ssl.certificate.location' = '{certificate}'\n'ssl.key.location' = '{key}'"
    );
    let mut env = broker.env(broker.certificate, "SSL", &trusted);
    env.write_config();
    // A broker that has just started can take longer for a handshake than the command waits.
    eventually("the broker rejects the handshake", || {
        let output = env.run(&["init"]);
        assert_eq!(output.code, Some(4), "{output:#?}");
        output.line().contains("correct ssl.*").then_some(())
    });
    env.settings.properties = format!("'security.protocol' = 'SSL'\n{shown}");
    assert_all_clients_authenticate(&mut env);
}

#[apply(test)]
#[before_release]
fn an_encrypted_key_and_a_pkcs12_keystore_work() {
    let broker = authenticating_broker();
    let [ca, certificate, key] =
        ["ca.crt", "client.crt", "client.key"].map(|name| broker.folder.join(name));
    let key = PKey::private_key_from_pem(&std::fs::read(key).unwrap()).unwrap();
    let parsed = X509::from_pem(&std::fs::read(&certificate).unwrap()).unwrap();
    let [encrypted, store] = [(); 2].map(|()| broker.folder.join(unique()));
    let pem = key.private_key_to_pem_pkcs8_passphrase(Cipher::aes_256_cbc(), b"S3cr3t");
    std::fs::write(&encrypted, pem.unwrap()).unwrap();
    let archive = Pkcs12::builder().pkey(&key).cert(&parsed).build2("S3cr3t");
    std::fs::write(&store, archive.unwrap().to_der().unwrap()).unwrap();
    for identity in [
        format!(
            "'ssl.certificate.location' = {certificate:?}\n'ssl.key.location' = {encrypted:?}\n'ssl.key.password' = 'S3cr3t'"
        ),
        format!("'ssl.keystore.location' = {store:?}\n'ssl.keystore.password' = 'S3cr3t'"),
    ] {
        let properties = format!("'ssl.ca.location' = {ca:?}\n{identity}");
        let mut env = broker.env(broker.certificate, "SSL", &properties);
        env.write_config();
        env.init();
        env.start_and_deliver(1).stop();
    }
}

#[apply(test)]
#[before_release]
fn a_worker_accepts_a_wrong_host_name_only_if_the_check_is_off() {
    let broker = authenticating_broker();
    let [ca, certificate, key] =
        ["ca.crt", "client.crt", "client.key"].map(|name| broker.folder.join(name));
    let properties = format!(
        "'ssl.ca.location' = {ca:?}\n'ssl.certificate.location' = {certificate:?}\n'ssl.key.location' = {key:?}"
    );
    let mut env = broker.env(broker.certificate, "SSL", &properties);
    env.write_config();
    env.init();
    env.brokers = format!("localhost:{}", broker.certificate);
    env.write_config();
    let mut worker = env.start();
    worker.wait_for_log("lacks that host name");
    assert!(worker.stream_starts().is_empty());
    drop(worker);
    env.settings.properties += "\n'ssl.endpoint.identification.algorithm' = 'none'";
    env.write_config();
    env.start_and_deliver(1).stop();
}

/// `make dist` runs this with the OpenSSL that the packages embed.
#[apply(test)]
fn a_host_that_is_only_the_common_name_is_accepted_before_openssl_4_1() {
    let broker = authenticating_broker();
    let [ca, certificate, key] =
        ["ca.crt", "client.crt", "client.key"].map(|name| broker.folder.join(name));
    let properties = format!(
        "'ssl.ca.location' = {ca:?}\n'ssl.certificate.location' = {certificate:?}\n'ssl.key.location' = {key:?}"
    );
    let mut env = broker.env(broker.certificate, "SSL", &properties);
    env.brokers = format!("{COMMON_NAME}:{}", broker.certificate);
    env.write_config();
    let report = report_with_kafka(&env);
    let may_reject = !cfg!(feature = "vendored-tls") && openssl::version::number() >= 0x4010_0000;
    assert!(may_reject || !report.contains("\"kafka_"), "{report}");
}

#[apply(test)]
fn a_certificate_without_the_brokers_name_is_not_blamed_on_the_ca_alone() {
    let broker = authenticating_broker();
    let ca = broker.folder.join("ca.crt");
    let mut env = broker.env(
        broker.certificate,
        "SSL",
        &format!("'ssl.ca.location' = {ca:?}"),
    );
    env.brokers = format!("localhost:{}", broker.certificate);
    env.write_config();
    let refused = eventually("the handshake fails in time", || {
        let mut found = findings(&env, &[]).into_iter();
        found.find(|found| found["name"] == "kafka_refused")
    });
    assert!(
        refused["found"]
            .to_string()
            .contains("lacks that host name"),
        "{refused:#}"
    );
    let steps = refused["steps"].to_string();
    assert!(steps.contains("subject alternative name"), "{steps}");
    let last = refused["steps"].as_array().unwrap().last().unwrap();
    let text = last["text"].as_str().unwrap();
    assert!(
        text.contains("ssl.endpoint.identification.algorithm") && last["gives_up"] == true,
        "{refused:#}"
    );
}

#[apply(test)]
#[before_release]
fn the_suggested_command_converts_a_java_keystore() {
    let mut env = TestEnv::new();
    let store = servers::folder("keystore").join("client.jks");
    let create = "-genkeypair -storetype JKS -keyalg RSA -dname CN=tailer -storepass S3cr3t -keypass S3cr3t -keystore";
    servers::run(servers::jdk("keytool").args(create.split(' ')).arg(&store));
    let mut init_with = |store: &str| {
        env.configure(set().properties(format!(
            "'security.protocol' = 'SSL'\n'ssl.keystore.location' = '{store}'\n'ssl.keystore.password' = 'S3cr3t'"
        )));
        env.run(&["init"])
    };
    let refused = init_with(store.to_str().unwrap());
    assert_eq!(refused.code, Some(2), "{refused:#?}");
    let convert = refused
        .line()
        .split('`')
        .find(|part| part.starts_with("keytool"));
    let convert = format!(
        "{} -srcstorepass S3cr3t -deststorepass S3cr3t",
        convert.unwrap()
    );
    let path = format!("{}/bin", *servers::JAVA_HOME);
    servers::run(
        Command::new("/bin/sh")
            .args(["-c", &convert])
            .env("PATH", path),
    );
    // The client starts now, and finds that this broker has no TLS.
    let converted = init_with(&format!("{}.p12", store.display()));
    assert_eq!(converted.code, Some(4), "{converted:#?}");
}

#[apply(test)]
#[before_release]
fn the_suggested_command_exports_a_pkcs12_trust_store() {
    let broker = authenticating_broker();
    let [ca, store, certificate, key] =
        ["ca.crt", "truststore", "client.crt", "client.key"].map(|name| broker.folder.join(name));
    let import = "-importcert -noprompt -storetype PKCS12 -storepass S3cr3t -keystore";
    servers::run(
        servers::jdk("keytool")
            .args(import.split(' '))
            .arg(&store)
            .arg("-file")
            .arg(ca),
    );
    let trusting = |file: &Path| {
        set().properties(format!(
            "'security.protocol' = 'SSL'\n'ssl.ca.location' = {file:?}\n'ssl.certificate.location' = {certificate:?}\n'ssl.key.location' = {key:?}"
        ))
    };
    let mut env = broker.env(broker.certificate, "SSL", "");
    env.configure(trusting(&store));
    let refused = env.run(&["init"]);
    assert_eq!(refused.code, Some(2), "{refused:#?}");
    let mut quoted = refused.line().split('`');
    let print = quoted.find(|part| part.starts_with("keytool"));
    let print = print.unwrap_or_else(|| panic!("no command is suggested: {refused:#?}"));

    let exported = store.with_extension("pem");
    servers::run(
        Command::new("/bin/sh")
            .args(["-c", &format!("{print} -storepass S3cr3t > {exported:?}")])
            .env("PATH", format!("{}/bin", *servers::JAVA_HOME)),
    );
    env.configure(trusting(&exported));
    env.init();
}

#[apply(test)]
#[before_release]
fn the_worker_reconnects_once_a_renewed_certificate_matches_its_key() {
    let broker = authenticating_broker();
    let stem = unique();
    let used = |kind: &str| broker.folder.join(format!("{stem}.{kind}"));
    let install = |name: &str, kind: &str| {
        std::fs::copy(broker.folder.join(format!("{name}.{kind}")), used(kind)).unwrap();
    };
    install("client", "crt");
    install("client", "key");
    let properties = format!(
        "'ssl.ca.location' = '{}'\n'ssl.certificate.location' = '{}'\n'ssl.key.location' = '{}'",
        broker.folder.join("ca.crt").display(),
        used("crt").display(),
        used("key").display()
    );
    let mut env = broker.env(broker.certificate, "SSL", &properties);
    env.write_config();
    env.init();
    let mut worker = env.start_and_deliver(10);

    install("renewed", "crt");
    worker.wait_for_log("cannot be used yet");
    env.insert(1, 10);
    wait_until_confirmed(&mut env);
    assert_eq!(worker.stream_starts().len(), 1);

    install("renewed", "key");
    worker.wait_for_log("reconnecting with the renewed Kafka client certificate");
    worker.wait_for_session(2);
    env.insert(1, 10);
    assert_eq!(wait_until_confirmed(&mut env), 0, "duplicates");
    assert_eq!(worker.stream_starts().len(), 2);
    worker.stop();
}

/// Answers every request with a token, as an authorization server does (RFC 6749, 5.1).
fn token_endpoint(token: String) -> u16 {
    let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for connection in listener.incoming() {
            let mut reader = BufReader::new(connection.unwrap());
            let mut line = String::new();
            let mut length = 0;
            while reader.read_line(&mut line).is_ok_and(|read| read > 2) {
                if let Some(bytes) = line.to_lowercase().strip_prefix("content-length:") {
                    length = bytes.trim().parse().unwrap();
                }
                line.clear();
            }
            let _ = reader.read_exact(&mut vec![0; length]);
            let body =
                format!(r#"{{"access_token":"{token}","token_type":"bearer","expires_in":600}}"#);
            let head = format!(
                "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
                body.len()
            );
            let _ = reader.get_mut().write_all((head + &body).as_bytes());
        }
    });
    port
}

#[apply(test)]
#[before_release]
fn every_client_fetches_tokens_from_an_oidc_server() {
    let broker = authenticating_broker();
    let endpoint = token_endpoint(broker.token());
    let properties = format!(
        "'sasl.mechanism' = 'OAUTHBEARER'\n'sasl.oauthbearer.method' = 'oidc'\n'sasl.oauthbearer.client.id' = 'tailer'\n'sasl.oauthbearer.client.secret' = 'S3cr3t'\n'sasl.oauthbearer.token.endpoint.url' = 'http://127.0.0.1:{endpoint}/token'"
    );
    let mut env = broker.env(broker.bearer, "SASL_PLAINTEXT", &properties);
    if cfg!(feature = "oidc") {
        assert_all_clients_authenticate(&mut env);
    } else {
        env.write_config();
        env.assert_usage_error(&["init"], &["--features oidc", "kafka.oauth_token_command"]);
    }
}

fn create_witness_topic(env: &TestEnv) -> Topic {
    Topic::create(
        &env.kafka.brokers(),
        &witness(env),
        1,
        &[("cleanup.policy", "compact")],
    )
}

#[apply(test)]
#[before_release]
fn tokens_from_a_command_are_refreshed_before_they_expire() {
    let broker = authenticating_broker();
    let mut env = broker.env(broker.bearer, "SASL_PLAINTEXT", "");
    let script = broker.folder.join("token.sh");
    let runs = broker.folder.join(&env.database);
    env.configure(set().kafka(format!(
        "oauth_token_command = ['sh', {script:?}, '14', {runs:?}]\nproducers = 1"
    )));
    assert_all_clients_authenticate(&mut env);
    // The broker closes the connection when a token expires, so the next token must be there before
    // that.
    let mut worker = env.start_streaming();
    let count = || std::fs::read_to_string(&runs).unwrap().lines().count();
    let before = count();
    eventually("the token was refreshed", || {
        env.insert(1, 1);
        (count() >= before + 2).then_some(())
    });
    assert_eq!(wait_until_confirmed(&mut env), 0);
    assert_eq!(worker.stream_starts().len(), 1, "{:#?}", worker.log());
    // Without reauthentication, a request would fail, and its retry on a new connection would succeed.
    if crate::support::sender::is_builtin() {
        let (_, metrics) = worker.get("/metrics");
        let mut errors = metrics
            .lines()
            .filter(|it| it.contains("kafka_request_errors"));
        assert!(errors.any(|line| line.ends_with(" 0")), "{metrics}");
    }
    worker.stop();
    assert!(
        !format!("{:?}", worker.log()).contains("eyJ"),
        "a token was printed"
    );
}

#[apply(test)]
#[before_release]
fn topics_are_described_and_created_after_the_first_token_has_expired() {
    const LIFETIME_SECONDS: u64 = 15;
    let broker = authenticating_broker();
    let mut env = broker.env(broker.bearer, "SASL_PLAINTEXT", "");
    let script = broker.folder.join("token.sh");
    let prefix = unique();
    env.sql(routed::TABLE);
    env.exempt(EVENTS, "they are in topics of their own");
    env.settings.kafka = format!(
        "oauth_token_command = ['sh', {script:?}, '{LIFETIME_SECONDS}']\nnew_topics = {{ partitions = 1 }}\nproducers = 1"
    );
    env.settings.outbox = format!(
        "[[outbox]]\ntable = 'outbox'\npreset = 'debezium-router'\ntopic = '{prefix}.{{aggregatetype}}'\n"
    );
    env.write_config();
    env.init();
    let mut worker = env.start_streaming();
    // The worker keeps one admin client while it discovers topics less than 10 s apart.
    for kind in ["a", "b", "c", "d"] {
        if kind != "a" {
            std::thread::sleep(Duration::from_secs(LIFETIME_SECONDS / 3));
        }
        let topic = Topic::create(&env.kafka.brokers(), &format!("{prefix}.{kind}"), 1, &[]);
        routed::insert(&mut env, kind, 0..1);
        topic.wait_for_count(1);
    }
    let unanswered = worker.logged("the request for the topics' size limits");
    assert!(unanswered.is_empty(), "{unanswered:#?}");

    routed::insert(&mut env, "missing", 0..1);
    eventually("the worker has created the fifth topic", || {
        (worker.logged("the first event to this topic").len() == 5).then_some(())
    });
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_token_from_a_file_is_reread() {
    let broker = authenticating_broker();
    let mut env = broker.env(broker.bearer, "SASL_PLAINTEXT", "");
    let file = broker.folder.join(format!("{}.token", env.database));
    std::fs::write(&file, "e30.eyJleHAiOjF9.").unwrap(); // expired in 1970
    env.configure(set().kafka(format!("oauth_token_file = {file:?}")));
    let _witness = create_witness_topic(&env);
    let output = env.run(&["init"]);
    assert!(
        output.code == Some(4) && output.line().contains("an expired token"),
        "{output:#?}"
    );
    std::fs::write(&file, broker.token() + "\n").unwrap();
    assert_all_clients_authenticate(&mut env);
}

/// A module stands in for the signer, and records the session name that it would use.
#[apply(test)]
#[before_release]
fn the_msk_recipe_has_a_fixed_session_name() {
    let broker = authenticating_broker();
    let mut env = TestEnv::on(servers::shared_postgres(), Arc::clone(&broker.kafka));
    env.configure(set().witness(format!("topic = '{}'", witness(&env))));
    env.init();
    let folder = servers::folder("signer");
    let module = format!(
        "import os\n\nclass MSKAuthTokenProvider:\n    @staticmethod\n    def generate_auth_token(region: str) -> tuple[str, int]:\n        \
         with open({:?}, 'a') as names:\n            print(os.environ.get('AWS_ROLE_SESSION_NAME'), file=names)\n        return {:?}, 0\n",
        folder.join("names"),
        broker.token()
    );
    std::fs::write(folder.join("aws_msk_iam_sasl_signer.py"), module).unwrap();
    env.brokers = format!("127.0.0.1:{}", broker.bearer);
    env.configure(
        set()
            .properties("'security.protocol' = 'SASL_PLAINTEXT'")
            .kafka(recipe("docs/logins.md", "oauth_token_command", "aws_msk")),
    );
    let path = std::env::var("PATH").unwrap();
    let variables = [("PYTHONPATH", folder.to_str().unwrap()), ("PATH", &path)];
    let mut worker = Worker::start_in(&variables, &env.config, &[]);
    env.insert(1, 10);
    wait_until_confirmed(&mut env);
    worker.stop();
    let names = std::fs::read_to_string(folder.join("names")).unwrap();
    assert!(names.lines().all(|name| name == "outbox-tailer"), "{names}");
}
