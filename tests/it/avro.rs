//! Avro in the worker and in the commands, with real servers. The schema registry is Apicurio, except
//! in tests that stop it, delete from it or need to choose its schema ids.

mod changes;
mod generated;
mod remedies;
mod stored;

use std::sync::Arc;

use outbox_tailer::core::avro::{AvroSchema, AvroType};
use outbox_tailer::core::record::partition;
use outbox_tailer::core::schemas::{SchemaCache, SchemaName, SchemaVersion};
use serde_json::{Value, json};

use crate::support::eventually;
use crate::support::monitoring::scrape;
use crate::support::oracle::{Message, Topic};
use crate::support::registry::Registry;
use crate::support::servers::no_apicurio;
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, TestEnv};
use crate::support::verification::verify;
use crate::support::worker::Worker;

/// Fits the payloads of [`TestEnv::insert`].
const V1: &str = r#"{"type": "record", "name": "Paid", "fields": [{"name": "n", "type": "long"}]}"#;
const V2: &str = r#"{"type": "record", "name": "Paid", "fields": [{"name": "n", "type": "long"},
    {"name": "note", "type": ["null", "string"], "default": null}]}"#;
/// Fits none of the payloads of [`TestEnv::insert`].
const V3: &str =
    r#"{"type": "record", "name": "Paid", "fields": [{"name": "note", "type": "string"}]}"#;
const KEY_V1: &str = r#""long""#;
const KEY_V2: &str = r#"["null", "long"]"#;
const BOTH: &str = "payload_format = 'avro'\nkey_format = 'avro'";

fn environment(outbox: &str) -> (TestEnv, Registry) {
    environment_with(Registry::apicurio(), outbox)
}

fn environment_with(registry: Registry, outbox: &str) -> (TestEnv, Registry) {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "the oracle reads keys as text");
    env.settings.worker = "idle_interval_ms = 100".to_owned();
    configure(&mut env, &registry, "", outbox);
    (env, registry)
}

/// Writes the configuration. `sections` continues `[schema_registry]`.
fn configure(env: &mut TestEnv, registry: &Registry, sections: &str, outbox: &str) {
    env.configure(set().outbox(format!(
        "{}{sections}\n[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{}'\n{outbox}\n",
        registry.config(),
        env.topic.name
    )));
}

/// Registers a schema for the topic's `key` or `value`, and returns its id.
fn register(env: &TestEnv, registry: &Registry, part: &str, schema: &str) -> u32 {
    registry.register(&format!("{}-{part}", env.topic.name), schema)
}

/// Returns Confluent's wire format: a zero byte, the schema id, and the datum.
fn framed(id: u32, datum: &[u8]) -> Option<Vec<u8>> {
    Some([&[0][..], &id.to_be_bytes(), datum].concat())
}

/// Inserts the next event of a key, and returns its id.
fn insert(env: &mut TestEnv, key: i64, event_type: &str, payload: &str) -> String {
    let sql = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
               SELECT $1, coalesce(max(revision), 0) + 1, $2, $3::text::jsonb FROM outbox_event WHERE order_id = $1
               RETURNING event_id::text";
    let row = env.client.query_one(sql, &[&key, &event_type, &payload]);
    row.unwrap().get(0)
}

fn record(topic: &Topic, id: &String) -> Message {
    let mut messages = topic.wait_for([id]).into_iter();
    messages.find(|message| message.id() == *id).unwrap()
}

fn publish(env: &mut TestEnv, key: i64, payload: &str) -> Message {
    let id = insert(env, key, "Paid", payload);
    record(&env.topic, &id)
}

/// Waits until the worker is not ready, for a reason that contains `text`.
fn wait_until_blocked(worker: &mut Worker, text: &str) {
    eventually(&format!("the worker is blocked by {text}"), || {
        let (status, reason) = worker.get("/readyz");
        (status == 503 && reason.contains(text)).then_some(())
    });
}

/// Returns the text of the finding or note of `check` with this name.
fn finding(env: &TestEnv, name: &str) -> Option<String> {
    let output = env.run_retrying_timeouts(&["check", "--json"]);
    let report = output.json();
    let lists = ["findings", "notes"].into_iter();
    let mut findings = lists.flat_map(|list| report[list].as_array().unwrap());
    let found = findings.find(|finding| finding["name"] == name)?;
    Some(found["found"].as_str().unwrap().to_owned())
}

const RULES: &str = "has encryption rules";

/// Registers a version of the value's schema that wants its field encrypted.
fn register_encrypted(env: &TestEnv, registry: &Registry) {
    let tagged = V1.replace(r#""long""#, r#""long", "confluent:tags": ["PII"]"#);
    let rules =
        json!({ "domainRules": [{ "kind": "TRANSFORM", "type": "ENCRYPT", "tags": ["PII"] }] });
    registry.register_with_rules(&format!("{}-value", env.topic.name), &tagged, rules);
}

#[apply(test)]
fn an_event_waits_while_its_schema_wants_encryption() {
    let outbox = "payload_format = 'avro'\non_poison = 'park_key'";
    let (mut env, registry) = environment_with(Registry::start(), outbox);
    configure(&mut env, &registry, "refresh_interval_ms = 100", outbox);
    register(&env, &registry, "value", V1);
    env.init();
    assert_eq!(finding(&env, "encryption_rules"), None);
    let mut worker = env.start_streaming();
    publish(&mut env, 1, r#"{"n": 1}"#);

    // The cached version still fits, and must not stay in use.
    register_encrypted(&env, &registry);
    worker.wait_for_log(RULES);
    assert!(finding(&env, "encryption_rules").is_some());
    let id = insert(&mut env, 1, "Paid", r#"{"n": 2}"#);
    wait_until_blocked(&mut worker, RULES);
    worker.kill();
    let mut worker = env.start();
    wait_until_blocked(&mut worker, RULES);
    worker.kill();
    assert!(env.topic.read().iter().all(|message| message.id() != id));

    configure(&mut env, &registry, "application_encrypts = true", outbox);
    assert_eq!(finding(&env, "encryption_rules"), None);
    let mut worker = env.start_streaming();
    record(&env.topic, &id);
    worker.stop();
}

#[apply(test)]
fn a_dead_letter_waits_while_its_schema_wants_encryption() {
    let (mut env, registry) = environment_with(Registry::start(), "");
    let letters = Topic::create(&env.brokers, &format!("{}.dead", env.topic.name), 1, &[]);
    // The topic has no such partition, which shows before the payload is encoded.
    let outbox = format!(
        "payload_format = 'avro'\npartition = 'order_id'\non_poison = 'dead_letter'\ndead_letter_topic = '{}'",
        letters.name
    );
    configure(&mut env, &registry, "", &outbox);
    register(&env, &registry, "value", V1);
    env.init();
    register_encrypted(&env, &registry);
    let id = insert(&mut env, 1000, "Paid", r#"{"n": 1}"#);
    let mut worker = env.start();
    wait_until_blocked(&mut worker, RULES);
    worker.kill();
    assert_eq!(letters.count(), 0);

    configure(&mut env, &registry, "application_encrypts = true", &outbox);
    let mut worker = env.start_streaming();
    record(&letters, &id);
    worker.stop();
}

#[apply(test)]
fn a_value_that_does_not_fit_is_never_shown() {
    const PRIVATE: &str = "4111 private note";
    let (mut env, registry) = environment_with(Registry::start(), "payload_format = 'avro'");
    register(&env, &registry, "value", V1);
    env.init();
    let mut worker = env.start_streaming();
    let id = insert(&mut env, 1, "Paid", &json!({ "n": PRIVATE }).to_string());
    let message = worker.wait_for_refusal("poison");
    assert!(
        message.contains("$.n: expected a long, found a string"),
        "{message}"
    );
    env.wait_refusal_recorded();
    let pages = ["/readyz", "/status.json"].map(|path| worker.get(path).1);
    env.run_ok(&["skip", &id]);
    let audit: String = env.value("SELECT string_agg(detail::text, '') FROM outbox_tailer.audit");
    let shown = format!("{pages:?} {audit} {:?}", worker.log());
    assert!(!shown.contains(PRIVATE), "{shown}");
    worker.stop();
}

#[apply(test)]
fn the_stream_follows_the_registry_through_new_versions_and_outages() {
    let (mut env, registry) = environment_with(
        Registry::start(),
        &format!("{BOTH}\non_poison = 'park_key'"),
    );
    let key_id = register(&env, &registry, "key", KEY_V1);
    env.init();
    let mut worker = env.start_streaming();

    let first = insert(&mut env, 7, "Paid", r#"{"n": 1}"#);
    wait_until_blocked(&mut worker, &format!("{}-value", env.topic.name));
    let metrics = scrape(&mut worker);
    assert!(metrics["schema_wait_seconds"] > 0.0 && metrics["schema_registry_errors_total"] > 0.0);
    let v1 = register(&env, &registry, "value", V1);
    let first = record(&env.topic, &first);
    assert_eq!(first.key, framed(key_id, &[14]));
    assert_eq!(first.value, framed(v1, &[2]));
    assert_eq!(first.partition, partition(first.key.as_ref().unwrap(), 6));

    // The next session has the schemas of this one.
    registry.down();
    env.terminate("walsender");
    worker.wait_for_session(2);
    assert_eq!(publish(&mut env, 7, r#"{"n": 2}"#).value, framed(v1, &[4]));

    // Only the registry can show that a payload does not fit.
    let newer = insert(&mut env, 7, "Paid", r#"{"n": 3, "note": "a"}"#);
    wait_until_blocked(&mut worker, &newer);
    register(&env, &registry, "key", KEY_V2);
    let v2 = register(&env, &registry, "value", V2);
    registry.up();
    assert_eq!(
        record(&env.topic, &newer).value,
        framed(v2, b"\x06\x02\x02a")
    );

    // The key keeps its schema, even in another process.
    worker.stop();
    let mut worker = env.start_streaming();
    let unfit = insert(&mut env, 8, "Paid", r#"{"n": "many"}"#);
    assert_eq!(publish(&mut env, 7, r#"{"n": 4}"#).key, first.key);
    let report = verify(&env, &[], 0);
    assert_eq!(report["verdicts"]["present"], 4);
    let parked = env.run_ok(&["parked"]).stdout;
    assert!(
        parked.contains(&unfit) && parked.contains("$.n"),
        "{parked}"
    );

    let any = V2.replace(r#""long""#, r#"["long", "string"]"#);
    let v3 = register(&env, &registry, "value", &any);
    env.run_ok(&["parked", "--retry"]);
    assert_eq!(
        record(&env.topic, &unfit).value,
        framed(v3, b"\x02\x08many\x00")
    );
    worker.stop();
}

#[apply(test)]
#[before_release]
#[unless(no_apicurio)]
fn an_unfit_payload_halts_the_worker_or_becomes_a_dead_letter() {
    let pinned = "payload_format = 'avro'\npayload_schema_version = 1";
    let (mut env, registry) = environment(pinned);
    let v1 = register(&env, &registry, "value", V1);
    register(&env, &registry, "value", V2);
    env.init();
    let mut worker = env.start_streaming();
    let unfit = insert(&mut env, 1, "Paid", r#"{"n": 1, "note": "a"}"#);
    let later = insert(&mut env, 1, "Paid", r#"{"n": 2}"#);
    let refusal = worker.wait_for_refusal("poison");
    for text in [&unfit[..], "version 1 of subject", "note"] {
        assert!(refusal.contains(text), "{refusal}");
    }
    assert_eq!(env.topic.count(), 0);
    let rows = finding(&env, "rows_unfit").unwrap();
    assert!(
        rows.starts_with("1 of 2 rows") && rows.contains(&unfit),
        "{rows}"
    );
    worker.stop();

    let letters = Topic::create(&env.brokers, &format!("{}.dead", env.topic.name), 1, &[]);
    let policy = format!(
        "on_poison = 'dead_letter'\ndead_letter_topic = '{}'",
        letters.name
    );
    configure(&mut env, &registry, "", &format!("{pinned}\n{policy}"));
    env.run_ok(&["init"]);
    let mut worker = env.start_streaming();
    let letter = record(&letters, &unfit);
    assert_eq!(letter.value(), r#"{"n": 1, "note": "a"}"#);
    assert!(
        letter
            .header("dead_letter_reason")
            .unwrap()
            .contains("note")
    );
    let later = record(&env.topic, &later);
    assert_eq!(
        (later.key(), later.value),
        ("1".to_owned(), framed(v1, &[4]))
    );
    worker.stop();
}

#[apply(test)]
#[before_release]
#[unless(no_apicurio)]
fn subjects_come_from_columns_and_new_versions_are_found_by_polling() {
    let (mut env, registry) = environment("");
    let outbox = "payload_format = 'avro'\npayload_subject = 'shop/{event_type}'";
    configure(&mut env, &registry, "refresh_interval_ms = 100", outbox);
    let v1 = registry.register("shop/Paid", V1);
    let noted = registry.register("shop/Noted", V3);
    env.init();
    env.log_in_as_tailer();
    let mut worker = env.start_streaming();
    assert_eq!(publish(&mut env, 1, r#"{"n": 1}"#).value, framed(v1, &[2]));
    let id = insert(&mut env, 1, "Noted", r#"{"note": "a"}"#);
    assert_eq!(record(&env.topic, &id).value, framed(noted, b"\x02a"));

    let v2 = registry.register("shop/Paid", V2);
    eventually("the new version is used", || {
        (publish(&mut env, 1, r#"{"n": 1}"#).value == framed(v2, &[2, 0])).then_some(())
    });

    // An event without a subject blocks the stream until an operator skips it.
    let unknown = insert(&mut env, 1, "Unknown", "{}");
    let later = insert(&mut env, 1, "Paid", r#"{"n": 5}"#);
    wait_until_blocked(&mut worker, &unknown);
    env.configure(
        set()
            .url(env.postgres.url(&env.database))
            .observe(format!("listen = '{}'", worker.address())),
    );
    let status = env.run(&["status"]).stdout;
    assert!(
        !status.starts_with("FINE") && status.contains("shop/Unknown"),
        "{status}"
    );
    assert!(
        finding(&env, "subject_missing")
            .unwrap()
            .contains("shop/Unknown")
    );
    eventually("the event is skipped", || {
        (env.run(&["skip", &unknown]).code == Some(0)).then_some(())
    });
    assert_eq!(record(&env.topic, &later).value, framed(v2, &[10, 0]));
    assert_eq!(finding(&env, "subject_missing"), None);
    assert_eq!(verify(&env, &[], 0)["verdicts"]["accounted_for"], 1);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn check_and_peek_use_the_registry() {
    let (mut env, registry) = environment_with(Registry::start(), BOTH);
    assert!(finding(&env, "subject_missing").unwrap().contains("-key"));
    let key = register(&env, &registry, "key", KEY_V1);
    let value = register(&env, &registry, "value", V2);
    env.init();
    env.insert(42, 1);
    for name in ["subject_missing", "rows_unfit", "rows_untried"] {
        assert_eq!(finding(&env, name), None);
    }
    let peeked = env.run_ok(&["peek", "--json", "--key", "42"]).stdout;
    let peeked: Value = serde_json::from_str(&peeked).unwrap();
    let decoded: Value = serde_json::from_str(peeked["value"].as_str().unwrap()).unwrap();
    assert_eq!(decoded, json!({ "n": 1, "note": null }));
    assert_eq!(peeked["key_schema_id"], key);
    assert_eq!(peeked["value_schema_id"], value);

    registry.require_bearer("s3cret");
    assert!(finding(&env, "registry_denied").is_some());
    configure(&mut env, &registry, "token = 's3cret'", BOTH);
    assert_eq!(finding(&env, "registry_denied"), None);

    registry.down();
    assert_eq!(env.run(&["peek"]).code, Some(4));
    let checked = env.run(&["check"]).stdout;
    assert_eq!(
        checked.matches("FAULT  registry_unreachable").count(),
        1,
        "{checked}"
    );

    for (outbox, says) in [
        ("header_format = 'avro'", "header_format cannot be"),
        ("key_subject = 'k'", "requires key_format"),
        ("payload_record = 'r'", "requires payload_format"),
        (
            "payload_format = 'avro'\npayload_record = '<topic>'",
            "cannot contain",
        ),
        (
            "payload_format = 'avro'\npayload_record = '{'",
            "placeholder",
        ),
        (
            "payload_format = 'avro'\npayload_subject = '<type>'",
            "placeholder",
        ),
        (
            "payload_format = 'avro'\npayload_schema_version = 0",
            "is not a version",
        ),
        (
            "payload_format = 'avro'\npayload_schema_version = 'last'",
            "is not a version",
        ),
    ] {
        configure(&mut env, &registry, "", outbox);
        env.assert_usage_error(&["run"], &[says]);
    }
    env.configure(set().outbox(format!("[[outbox]]\ntable = 'outbox_event'\n{BOTH}")));
    env.assert_usage_error(&["run"], &["requires a schema registry"]);
}

#[apply(test)]
#[before_release]
#[unless(no_apicurio)]
fn envelopes_strings_record_keys_and_nulls_are_encoded() {
    let (mut env, registry) = environment("");
    let wrapped = json!({ "type": "record", "name": "Envelope", "fields": [
        { "name": "type", "type": "string" }, { "name": "payload", "type": serde_json::from_str::<Value>(V1).unwrap() },
    ]});
    registry.register("envelope", &wrapped.to_string());
    registry.register("string", r#"["null", "string"]"#);
    registry.register("either", &format!(r#"["string", {V3}]"#));
    registry.register("record", V1);
    env.sql("ALTER TABLE outbox_event ADD nothing jsonb");
    env.init();
    env.insert(42, 1);
    let mut peek = |subject: &str, more: &str| {
        let outbox = format!("payload_format = 'avro'\npayload_subject = '{subject}'\n{more}");
        configure(&mut env, &registry, "", &outbox);
        let output = env.run_retrying_timeouts(&["peek", "--json"]);
        serde_json::from_str::<Value>(&output.stdout).map_err(|_| output.stderr)
    };
    let envelope = "envelope = [{ name = 'type', column = 'event_type' }]";
    let wrapped = peek("envelope", envelope).unwrap();
    assert_eq!(
        wrapped["value"],
        r#"{"type":"OrderPaid","payload":{"n":1}}"#
    );
    let string = peek("string", "key_format = 'avro'\nkey_subject = 'record'").unwrap();
    assert_eq!(string["value"], r#""{\"n\": 1}""#);
    assert_eq!(string["key"], r#"{"n":42}"#);
    // An object that fits no record of a union must not become its string.
    assert!(peek("either", "").unwrap_err().contains("does not fit"));
    assert!(peek("{nothing}", "").unwrap_err().contains("is NULL"));
    let null = peek("unregistered", "payload = 'nothing'").unwrap();
    assert_eq!(null["value"], Value::Null);
}

#[apply(test)]
fn the_cache_forgets_its_oldest_subject() {
    let mut cache = SchemaCache::default();
    let avro = Arc::new(AvroSchema::new(vec![AvroType::Long]).unwrap());
    for id in 0..5000 {
        let name = SchemaName {
            subject: id.to_string(),
            version: None,
            is_key: false,
            is_record_named: false,
        };
        let schema = SchemaVersion {
            id,
            version: 1,
            avro: Arc::clone(&avro),
        };
        cache.add(name, schema, 0.into());
    }
    let ids = Vec::from_iter(
        cache
            .iter()
            .map(|(name, _)| name.subject.parse::<u32>().unwrap()),
    );
    assert_eq!((ids.len(), ids.iter().min()), (4096, Some(&904)));
}
