//! Tests the schema registry client against the stand-in.

use std::path::Path;

use outbox_tailer::core::schemas::SchemaVersion;
use outbox_tailer::internal::RegistryErrorKind::{self, Denied, NotFound, Unavailable, Unusable};
use outbox_tailer::internal::config::{Overrides, parse};
use outbox_tailer::internal::{RegistryClient, RegistryError};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use crate::support::registry::{Registry, RegistryFault};

const LONG: &str = r#""long""#;
const SECRET: &str = "S3cr3t";

/// Creates a client with more `keys` of `[schema_registry]`. A busy machine causes no timeout.
fn client(url: &str, keys: &str) -> RegistryClient {
    let timeout = if keys.contains("timeout_ms") {
        ""
    } else {
        "timeout_ms = 120000"
    };
    let file = format!(
        "[postgres]\nurl = 'postgres://u@127.0.0.1/db'\n[kafka]\nbrokers = '127.0.0.1:9092'\n[schema_registry]\nurl = '{url}'\n{timeout}\n{keys}"
    );
    let config = parse(
        Some(&file),
        "test".to_owned(),
        std::iter::empty(),
        &Overrides::default(),
    );
    RegistryClient::new(&config.unwrap().schema_registry.unwrap())
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().unwrap().block_on(future)
}

fn latest(client: &RegistryClient, subject: &str) -> Result<SchemaVersion, RegistryError> {
    block_on(client.by_subject(subject, None))
}

#[track_caller]
fn assert_fails<T>(result: Result<T, RegistryError>, kind: RegistryErrorKind, expected: &str) {
    let error = result.err().expect("the request should fail");
    assert_eq!(error.kind, kind, "{error}");
    let line = error.to_string();
    assert!(line.contains(expected) && !line.contains(SECRET), "{line}");
}

/// Writes a file, and returns the line that sets `key` to it.
fn file_key(folder: &Path, key: &str, content: &str) -> String {
    let path = folder.join(key);
    std::fs::write(&path, content).unwrap();
    format!("{key} = '{}'\n", path.display())
}

/// Returns a record whose fields are named after their types.
fn record(name: &str, types: &[&str]) -> String {
    let field = |of: &&str| serde_json::json!({ "name": of.to_lowercase(), "type": of });
    let fields = Vec::from_iter(types.iter().map(field));
    serde_json::json!({ "type": "record", "name": name, "fields": fields }).to_string()
}

#[apply(test)]
fn schemas_are_fetched_by_version_or_id_with_their_references() {
    let registry = Registry::start();
    registry.set_base_path("/apis/ccompat/v7");
    let client = client(&format!("{}/", registry.url()), "");
    let subject = "a/b ü?#%2F";
    let first = registry.register(subject, LONG);
    registry.register("base", &record("Base", &["int"]));
    registry.register("base", &record("Base", &["string"]));
    for name in ["Left", "Right"] {
        registry.register_with(
            name,
            &record(name, &["Base"]),
            "AVRO",
            &[("Base", "base", 1)],
        );
    }
    let references = [("Left", "Left", 1), ("Right", "Right", 1)];
    let order = record("Order", &["Left", "Right"]);
    let second = registry.register_with(subject, &order, "AVRO", &references);

    let found = latest(&client, subject).unwrap();
    assert_eq!((found.id, found.version), (second, 2));
    assert_eq!(
        registry.requests(),
        4,
        "the shared reference is fetched once"
    );
    let json = br#"{"left": {"base": {"int": 1}}, "right": {"base": {"int": 2}}}"#;
    let mut encoded = Vec::new();
    found
        .avro
        .encode_json(found.id, json, &mut encoded)
        .unwrap();
    assert_eq!(encoded, [0, 0, 0, 0, second as u8, 2, 4]);
    assert_eq!(block_on(client.by_id(second, "")).unwrap(), found.avro);
    assert_eq!(
        block_on(client.by_subject(subject, Some(1))).unwrap().id,
        first
    );

    assert_fails(
        latest(&client, "none"),
        NotFound,
        "the latest version of subject none",
    );
    assert_fails(
        block_on(client.by_subject("base", Some(3))),
        NotFound,
        "the version does not exist",
    );
    assert_fails(
        block_on(client.by_id(99, "")),
        NotFound,
        "the schema with id 99",
    );
    registry.delete("base");
    assert_fails(
        block_on(client.by_id(second, "")),
        Unusable,
        "it refers to version 1 of subject base",
    );
    registry.register_with("proto", "syntax = \"proto3\";", "PROTOBUF", &[]);
    assert_fails(
        latest(&client, "proto"),
        Unusable,
        "type is PROTOBUF, not AVRO",
    );
    registry.register("invalid", r#"{"type": "record"}"#);
    assert_fails(
        latest(&client, "invalid"),
        Unusable,
        "the Avro schema is invalid",
    );
    registry.register_with("loop", &record("A", &["B"]), "AVRO", &[("B", "loop", 1)]);
    assert_fails(latest(&client, "loop"), Unusable, "type B is not defined");
    for version in 1..=201 {
        registry.register_with("chain", LONG, "AVRO", &[("next", "chain", version + 1)]);
    }
    assert_fails(
        block_on(client.by_subject("chain", Some(1))),
        Unusable,
        "the limit of 200 schemas",
    );
}

#[apply(test)]
fn references_and_ids_belong_to_the_context_of_their_schema() {
    let registry = Registry::start();
    let client = client(&registry.url(), "");
    let refer = |subject: &str, name: &str, to: &str, of: &str| {
        registry.register_with(subject, &record(name, &[to]), "AVRO", &[(to, of, 1)])
    };
    for (context, of) in [("", "int"), (":.team:", "long"), (":.other:", "double")] {
        registry.register(&format!("{context}money"), &record("Money", &[of]));
        refer(&format!("{context}line"), "Line", "Money", "money");
    }
    for (subject, line, member) in [
        (":.team:direct", "line", "long"),
        (":.team:across", ":.other:line", "double"),
        ("into", ":.team:line", "long"),
        ("plain", "line", "int"),
    ] {
        let id = refer(subject, "Order", "Line", line);
        let schema = latest(&client, subject).unwrap().avro;
        let json = format!(r#"{{"line": {{"money": {{"{member}": 1}}}}}}"#);
        let encoded = schema.encode_json(id, json.as_bytes(), &mut Vec::new());
        assert_eq!(encoded, Ok(0), "{subject}");
        assert_eq!(block_on(client.by_id(id, subject)).unwrap(), schema);
    }
    // The default context is no substitute.
    refer(":.empty:order", "Order", "Line", "line");
    assert_fails(latest(&client, ":.empty:order"), Unusable, ":.empty:line");

    registry.register("money", &record("Money", &["int", "long"]));
    let references = [("Money", "money", 2), ("Line", "line", 1)];
    registry.register_with(
        "both",
        &record("Order", &["Line", "Money"]),
        "AVRO",
        &references,
    );
    let conflict = "version 1 of subject money and version 2 of subject money define type Money";
    assert_fails(latest(&client, "both"), Unusable, conflict);
}

#[apply(test)]
fn extra_headers_accompany_the_token() {
    let registry = Registry::start();
    registry.register("s", LONG);
    registry.require_bearer(SECRET);
    registry.require_header("target-sr-cluster", "lsrc-1");
    registry.require_header("Confluent-Identity-Pool-Id", "pool-1");
    let token = format!("token = '{SECRET}'\n");
    assert_fails(
        latest(&client(&registry.url(), &token), "s"),
        Denied,
        "HTTP 401",
    );
    let headers =
        "headers = { target-sr-cluster = 'lsrc-1', Confluent-Identity-Pool-Id = 'pool-1' }";
    latest(&client(&registry.url(), &(token + headers)), "s").unwrap();
}

#[apply(test)]
fn a_wrong_answer_is_an_outage_and_the_next_instance_is_tried() {
    let [one, other] = [Registry::start(), Registry::start()];
    one.register("s", LONG);
    other.register("s", LONG);
    let single = client(&one.url(), "");
    for status in [302, 404, 429, 503] {
        one.set_fault(Some(RegistryFault::Status(status)));
        assert_fails(latest(&single, "s"), Unavailable, &format!("HTTP {status}"));
    }
    one.set_fault(Some(RegistryFault::Status(200)));
    assert_fails(latest(&single, "s"), Unavailable, "not a schema in JSON");
    one.set_fault(Some(RegistryFault::Oversized));
    assert_fails(latest(&single, "s"), Unusable, "the response exceeds 8 MiB");
    one.set_fault(Some(RegistryFault::Stall));
    let impatient = client(&one.url(), "timeout_ms = 200");
    assert_fails(latest(&impatient, "s"), Unavailable, "timeout_ms (200)");
    one.set_fault(None);
    let wrong_path = client(&format!("{}/wrong", other.url()), "");
    assert_fails(latest(&wrong_path, "s"), Unavailable, "HTTP 404");

    let both = client(&format!("{}, {}", other.url(), one.url()), "");
    other.down();
    let before = other.requests();
    latest(&both, "s").unwrap();
    latest(&both, "s").unwrap();
    assert_eq!(
        other.requests(),
        before + 1,
        "the instance that works is preferred"
    );
    one.down();
    for registry in [&one, &other] {
        assert_fails(latest(&both, "s"), Unavailable, &registry.url());
    }
    other.up();
    latest(&both, "s").unwrap();
}

#[apply(test)]
fn each_request_reads_the_secret_again() {
    let folder = tempfile::tempdir().unwrap();
    let registry = Registry::start();
    registry.register("s", LONG);
    for (key, user) in [("password_file", "user = 'app'"), ("token_file", "")] {
        let require = |secret: &str| match key {
            "password_file" => registry.require_basic("app", secret),
            _ => registry.require_bearer(secret),
        };
        require(SECRET);
        let keys = file_key(folder.path(), key, &format!("{SECRET}\n")) + user;
        let client = client(&registry.url(), &keys);
        latest(&client, "s").unwrap();
        require("rotated");
        assert_fails(latest(&client, "s"), Denied, "HTTP 401");
        file_key(folder.path(), key, "rotated");
        latest(&client, "s").unwrap();
        std::fs::remove_file(folder.path().join(key)).unwrap();
        assert_fails(
            latest(&client, "s"),
            Denied,
            &format!("could not read schema_registry.{key}"),
        );
    }
    let two_lines = client(&registry.url(), &format!("token = \"{SECRET}\\nX: y\""));
    assert_fails(latest(&two_lines, "s"), Denied, "control character");
}

fn ca(name: &str) -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, name);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// Returns a certificate for `host` and its key, in PEM.
fn certify(ca: &CertifiedIssuer<'static, KeyPair>, host: &str) -> (String, String) {
    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new(vec![host.to_owned()]).unwrap();
    (
        params.signed_by(&key, ca).unwrap().pem(),
        key.serialize_pem(),
    )
}

#[apply(test)]
fn tls_verifies_the_ca_and_the_host_before_anything_is_sent() {
    let folder = tempfile::tempdir().unwrap();
    let file = |key: &str, content: &str| file_key(folder.path(), key, content);
    let (trusted, stranger) = (ca("trusted"), ca("stranger"));
    let ca_file = file("tls_ca_file", &trusted.pem());
    let start = |issuer, host: &str, client_ca: Option<&str>| {
        let (certificate, key) = certify(issuer, host);
        let registry = Registry::start_tls(&certificate, &key, client_ca);
        registry.register("s", LONG);
        registry
    };
    let fetch = |registry: &Registry, host: &str, keys: &str| {
        latest(
            &client(&registry.url().replace("127.0.0.1", host), keys),
            "s",
        )
    };
    // To the client, `127.1` is a host name. Unlike `localhost`, it resolves only to 127.0.0.1.
    for (certified, other, mismatch) in [
        ("127.0.0.1", "127.1", "ostname mismatch"),
        ("127.1", "127.0.0.1", "IP address mismatch"),
    ] {
        let registry = start(&trusted, certified, None);
        fetch(&registry, certified, &ca_file).unwrap();
        for text in [mismatch, "subject alternative name"] {
            assert_fails(fetch(&registry, other, &ca_file), Denied, text);
        }
        assert_eq!(registry.requests(), 1);
    }
    let unknown = start(&stranger, "127.0.0.1", None);
    assert_fails(
        fetch(&unknown, "127.0.0.1", &ca_file),
        Denied,
        "not trusted",
    );
    assert_fails(
        fetch(&unknown, "127.0.0.1", ""),
        Denied,
        "schema_registry.tls_ca_file",
    );
    assert_eq!(unknown.requests(), 0);

    let mutual = start(&trusted, "127.0.0.1", Some(&trusted.pem()));
    assert!(fetch(&mutual, "127.0.0.1", &ca_file).is_err());
    let (certificate, key) = certify(&trusted, "worker");
    let keys = ca_file + &file("tls_certificate_file", &certificate) + &file("tls_key_file", &key);
    fetch(&mutual, "127.0.0.1", &keys).unwrap();
}
