//! The exact bytes that a consumer sees, for every kind of row.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{SystemTime, UNIX_EPOCH};

use outbox_tailer::core::record::partition;
use rdkafka::consumer::{BaseConsumer, Consumer as _};

use crate::support::oracle::{self, Message, Topic};
use crate::support::servers::{shared_kafka, shared_postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, TestEnv};
use crate::support::worker::Worker;

/// Returns the DDL of the default test table, with the given payload type.
fn case_table(payload: &str) -> String {
    format!(
        "CREATE TABLE outbox_event (id bigserial PRIMARY KEY, order_id text, event_type text NOT NULL DEFAULT 'OrderPlaced',
           payload {payload}, created_at timestamptz NOT NULL DEFAULT now())"
    )
}

/// Returns a test environment with these tables and `[[outbox]]` sections, in which TOPIC is
/// replaced by the test's topic.
fn env_with(tables: &str, outbox: &str, topic_settings: &[(&str, &str)]) -> TestEnv {
    let mut env = TestEnv::with(shared_postgres(), shared_kafka(), tables, topic_settings);
    env.configure(set().outbox(outbox.replace("TOPIC", &env.topic.name)));
    env
}

const CASE_OUTBOX: &str = "[[outbox]]
table = 'public.outbox_event'
topic = 'TOPIC'
id = 'id'
key = 'order_id'
headers = [{ name = 'eventType', column = 'event_type' }]
";

fn case_env(payload: &str) -> (TestEnv, Worker) {
    started(env_with(&case_table(payload), CASE_OUTBOX, &[]))
}

fn started(mut env: TestEnv) -> (TestEnv, Worker) {
    env.init();
    let worker = env.start_streaming();
    (env, worker)
}

/// Inserts one row of the case table for each payload, in one transaction.
fn insert_payloads(env: &mut TestEnv, payloads: &[&str]) {
    let row = |payload: &&str| {
        format!("INSERT INTO outbox_event (order_id, payload) VALUES ('k', $j${payload}$j$)")
    };
    let rows: Vec<String> = payloads.iter().map(row).collect();
    env.sql(&format!("BEGIN; {}; COMMIT", rows.join(";")));
}

/// Waits for all committed events, and compares each record with the text of its row. Returns the
/// records in id order.
fn verbatim(env: &mut TestEnv) -> Vec<Message> {
    let (mut messages, verdict) = env.wait_delivered();
    assert_eq!(verdict.duplicates, 0);
    let sql = "SELECT id::text, order_id::text, payload::text, event_type::text FROM outbox_event";
    let rows = env.client.query(sql, &[]).unwrap();
    assert_eq!(messages.len(), rows.len());
    for row in rows {
        let (id, key, value, kind): (String, String, Option<String>, String) =
            (row.get(0), row.get(1), row.get(2), row.get(3));
        let message = messages.iter().find(|m| m.id() == id).unwrap();
        assert_eq!(message.key(), key);
        assert_eq!(
            message.value.as_deref(),
            value.as_deref().map(str::as_bytes)
        );
        let headers = [
            ("id".to_owned(), Some(id.into_bytes())),
            ("eventType".to_owned(), Some(kind.into_bytes())),
        ];
        assert_eq!(message.headers, headers);
    }
    messages.sort_by_key(|m| m.id().parse::<i64>().unwrap());
    messages
}

fn values(messages: &[Message]) -> Vec<String> {
    messages.iter().map(Message::value).collect()
}

/// Stops the worker, and asserts that it logged no halts or retries.
fn stop_and_assert_no_warnings(mut worker: Worker) {
    worker.stop();
    // Lines with a facility or a reason come from librdkafka, which logs them while a new broker
    // starts. The worker also logs a broker that is silent for three seconds, which can happen on a
    // busy machine.
    let is_late = |line: &serde_json::Value| {
        let message = line["message"].as_str().unwrap_or_default();
        let silent = [
            "no answer",
            "no response",
            "not answer",
            "did not respond",
            "witness topic",
        ];
        [
            "no answer from Kafka",
            "Kafka has not acknowledged",
            "Kafka is not acknowledging",
        ]
        .iter()
        .any(|text| message.starts_with(text))
            || message.starts_with("the position has not been written to the witness")
            || message.starts_with("waiting: ") && silent.iter().any(|text| message.contains(text))
    };
    let troubled = |line: &serde_json::Value| {
        let is_bad = ["WARN", "ERROR"].contains(&line["level"].as_str().unwrap_or("ERROR"));
        is_bad && line["facility"].is_null() && line["reason"].is_null() && !is_late(line)
    };
    let trouble: Vec<_> = worker.log().into_iter().filter(troubled).collect();
    assert!(trouble.is_empty(), "{trouble:#?}");
}

fn now_ms() -> i64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_millis()
        .try_into()
        .unwrap()
}

#[apply(test)]
fn an_order_event_has_exactly_these_bytes() {
    let mut env = TestEnv::new();
    env.init();
    let worker = env.start_streaming();
    for key in [1, 2, 3, 42, 1_000_000_007, i64::MAX] {
        env.insert(key, 2);
    }
    let (messages, verdict) = env.wait_delivered();
    assert_eq!(verdict.duplicates, 0);
    let sql = "SELECT event_id::text, order_id::text, revision::text, event_type, payload::text FROM outbox_event";
    let rows = env.client.query(sql, &[]).unwrap();
    assert_eq!((rows.len(), messages.len()), (12, 12));
    for row in rows {
        let [id, key, revision, kind, payload] = std::array::from_fn(|i| row.get::<_, String>(i));
        let message = messages.iter().find(|m| m.id() == id).unwrap();
        assert_eq!(id.len(), 36);
        assert_eq!(message.key.as_deref(), Some(key.as_bytes()));
        assert_eq!(message.value.as_deref(), Some(payload.as_bytes()));
        assert_eq!(message.partition, partition(key.as_bytes(), 6));
        let header = |name: &str, value: String| (name.to_owned(), Some(value.into_bytes()));
        assert_eq!(
            message.headers,
            [
                header("id", id),
                header("eventType", kind),
                header("revision", revision)
            ]
        );
    }
    assert!(
        messages
            .iter()
            .map(|m| m.partition)
            .collect::<BTreeSet<_>>()
            .len()
            > 2,
        "keys are spread"
    );
    stop_and_assert_no_warnings(worker);
}

#[apply(test)]
fn the_timestamp_is_the_time_of_producing_or_of_the_commit() {
    let table = |name: &str| case_table("jsonb").replace("outbox_event", name);
    let outbox = |name: &str, timestamp: &str| {
        format!("{}{timestamp}\n", CASE_OUTBOX.replace("outbox_event", name))
    };
    let tables = format!("{};{}", table("produced"), table("committed"));
    let mut env = env_with(
        &tables,
        &format!(
            "{}{}",
            outbox("produced", ""),
            outbox("committed", "timestamp = 'commit'")
        ),
        &[],
    );
    env.exempt(EVENTS, "the two tables have the same ids");
    env.init_with(&["--accept", "shared-ids"]);
    let before = now_ms();
    env.sql("BEGIN; INSERT INTO produced (order_id) VALUES ('p'); INSERT INTO committed (order_id) VALUES ('c'); COMMIT");
    let after = now_ms();
    crate::support::eventually("the clock has moved on", || {
        (now_ms() > after + 5).then_some(())
    });
    let started = now_ms();
    let worker = env.start_streaming();
    let messages = env.topic.wait_for_count(2);
    let timestamp = |key: &str| {
        messages
            .iter()
            .find(|m| m.key() == key)
            .unwrap()
            .timestamp_ms
            .unwrap()
    };
    assert!(
        (started..=now_ms()).contains(&timestamp("p")),
        "{} from {started}",
        timestamp("p")
    );
    assert!(
        (before..=after).contains(&timestamp("c")),
        "{} in {before} to {after}",
        timestamp("c")
    );
    stop_and_assert_no_warnings(worker);
}

/// The expected value is what Debezium publishes for this row with `StringConverter`
/// (`debezium-contract.md` §2).
#[apply(test)]
fn the_example_of_debeziums_documentation_has_the_same_bytes() {
    const VALUE: &str = r#"{"id": 1, "lineItems": [{"id": 1, "item": "Debezium in Action", "status": "ENTERED", "quantity": 2, "totalPrice": 39.98}, {"id": 2, "item": "Debezium for Dummies", "status": "ENTERED", "quantity": 1, "totalPrice": 29.99}], "orderDate": "2019-01-31T12:13:01", "customerId": 123}"#;
    assert_eq!(VALUE.len(), 277);
    let table = "CREATE TABLE outbox (id uuid PRIMARY KEY, aggregatetype varchar(255) NOT NULL, aggregateid varchar(255) NOT NULL,
                   type varchar(255) NOT NULL, payload jsonb)";
    let outbox = "[[outbox]]\ntable = 'outbox'\npreset = 'debezium'\ntopic = 'TOPIC'\n";
    let (mut env, worker) = started(env_with(table, outbox, &[]));
    // This is the document as the application writes it; jsonb normalizes key order and whitespace.
    let written = r#"{"id":1,"lineItems":[{"id":1,"item":"Debezium in Action","status":"ENTERED","quantity":2,"totalPrice":39.98},
        {"id":2,"item":"Debezium for Dummies","status":"ENTERED","quantity":1,"totalPrice":29.99}],"orderDate":"2019-01-31T12:13:01","customerId":123}"#;
    env.sql(&format!("INSERT INTO outbox VALUES ('4d47e190-0402-4048-bc2c-89dd54343cdc', 'order', '1', 'OrderCreated', '{written}')"));
    let (messages, _) = env.wait_delivered();
    let [message] = messages.try_into().unwrap();
    assert_eq!(message.key.as_deref(), Some(&b"1"[..]));
    assert_eq!(message.value.as_deref(), Some(VALUE.as_bytes()));
    let header = |name: &str, value: &str| (name.to_owned(), Some(value.as_bytes().to_vec()));
    let id = header("id", "4d47e190-0402-4048-bc2c-89dd54343cdc");
    assert_eq!(message.headers, [id, header("eventType", "OrderCreated")]);
    stop_and_assert_no_warnings(worker);
}

#[apply(test)]
fn a_null_payload_becomes_a_null_value() {
    let (mut env, worker) = case_env("jsonb");
    env.sql("INSERT INTO outbox_event (order_id, payload) VALUES ('k', NULL), ('k', 'null')");
    let messages = verbatim(&mut env);
    assert_eq!(messages[0].value, None);
    assert_eq!(messages[1].value.as_deref(), Some(&b"null"[..]));
    stop_and_assert_no_warnings(worker);
}

#[apply(test)]
fn empty_containers_arrive_as_they_are() {
    let (mut env, worker) = case_env("jsonb");
    insert_payloads(
        &mut env,
        &[r#"{"lines":[],"meta":{},"a":[[],[1]]}"#, "{}", "[]"],
    );
    let messages = verbatim(&mut env);
    assert_eq!(
        values(&messages),
        [r#"{"a": [[], [1]], "meta": {}, "lines": []}"#, "{}", "[]"]
    );
    stop_and_assert_no_warnings(worker);
}

#[apply(test)]
fn arrays_of_mixed_types_arrive_as_they_are() {
    let (mut env, worker) = case_env("jsonb");
    insert_payloads(
        &mut env,
        &[
            r#"{"a":[null,1,"x",{"k":1},{"k":"s","j":[]}]}"#,
            r#"{"ok":true}"#,
        ],
    );
    let messages = verbatim(&mut env);
    assert_eq!(
        values(&messages),
        [
            r#"{"a": [null, 1, "x", {"k": 1}, {"j": [], "k": "s"}]}"#,
            r#"{"ok": true}"#
        ]
    );
    stop_and_assert_no_warnings(worker);
}

#[apply(test)]
fn json_is_encoded_once() {
    let (mut env, worker) = case_env("jsonb");
    insert_payloads(
        &mut env,
        &[r#"{"a":"q\"uote"}"#, "[1,2]", r#""plain""#, "true", "7"],
    );
    let messages = verbatim(&mut env);
    let parsed = |m: &Message| serde_json::from_slice(m.value.as_deref().unwrap()).unwrap();
    let parsed: Vec<serde_json::Value> = messages.iter().map(parsed).collect();
    assert_eq!(
        serde_json::Value::from(parsed),
        serde_json::json!([{"a": "q\"uote"}, [1, 2], "plain", true, 7])
    );
    stop_and_assert_no_warnings(worker);
}

#[apply(test)]
fn unicode_escapes_of_jsonb_are_not_touched() {
    let (mut env, worker) = case_env("jsonb");
    insert_payloads(
        &mut env,
        &[r#"{"a":"\u00e9\ud83d\ude00","b":"\\u0000","c":"tab\tend","d":"\u2028"}"#],
    );
    let messages = verbatim(&mut env);
    // jsonb decodes escapes, but keeps an escaped backslash before u0000.
    assert_eq!(
        values(&messages),
        ["{\"a\": \"é😀\", \"b\": \"\\\\u0000\", \"c\": \"tab\\tend\", \"d\": \"\u{2028}\"}"]
    );
    stop_and_assert_no_warnings(worker);
}

#[apply(test)]
fn unicode_escapes_of_json_are_not_touched() {
    let (mut env, worker) = case_env("json");
    let typed = r#"{"x":"\u0000","a":"\u00e9\ud83d\ude00"}"#;
    insert_payloads(&mut env, &[typed]);
    assert_eq!(values(&verbatim(&mut env)), [typed]);
    stop_and_assert_no_warnings(worker);
}

#[apply(test)]
fn values_stored_out_of_line_arrive_whole() {
    let table = format!(
        "{}; ALTER TABLE outbox_event ALTER payload SET STORAGE EXTERNAL",
        case_table("text")
    );
    let (mut env, worker) = started(env_with(
        &table,
        CASE_OUTBOX,
        &[("max.message.bytes", "2097152")],
    ));
    for kilobytes in [300, 900] {
        env.sql(&format!(
            "INSERT INTO outbox_event (order_id, payload)
             SELECT 'k', string_agg(md5(random()::text || n), '') FROM generate_series(1, {kilobytes} * 1000 / 32) n"
        ));
    }
    let messages = verbatim(&mut env);
    assert_eq!(
        messages.iter().map(|m| m.value().len()).collect::<Vec<_>>(),
        [300_000, 900_000]
    );
    // The updated rows have unchanged TOAST values, and an UPDATE is not an event.
    env.sql("UPDATE outbox_event SET event_type = 'X'; INSERT INTO outbox_event (order_id) VALUES ('after')");
    assert_eq!(env.topic.wait_for_count(3).len(), 3);
    stop_and_assert_no_warnings(worker);
}

#[apply(test)]
#[before_release]
fn batches_stay_below_the_topics_limit() {
    let mut env = env_with(
        &case_table("text"),
        CASE_OUTBOX,
        &[("max.message.bytes", "262144")],
    );
    env.configure(set().properties("'linger.ms' = 200"));
    let (mut env, worker) = started(env);
    env.sql(
        "INSERT INTO outbox_event (order_id, payload)
         SELECT (n % 7)::text, repeat(md5(n::text), 64) FROM generate_series(1, 5000) n",
    );
    // This also checks the order within each key.
    assert_eq!(verbatim(&mut env).len(), 5000);
    env.wait_confirmed();
    stop_and_assert_no_warnings(worker);
}

#[apply(test)]
fn deep_nesting_is_no_problem() {
    let (mut env, worker) = case_env("jsonb");
    env.sql(
        r#"INSERT INTO outbox_event (order_id, payload) VALUES ('d', (repeat('[', 6000) || repeat(']', 6000))::jsonb),
             ('d', (repeat('{"k":', 500) || '1' || repeat('}', 500))::jsonb)"#,
    );
    let messages = verbatim(&mut env);
    assert_eq!(messages[0].value().len(), 12_000);
    stop_and_assert_no_warnings(worker);
}

#[apply(test)]
fn a_bytea_payload_arrives_unchanged_with_every_kind_of_header() {
    let table = "CREATE DOMAIN avro AS bytea;
        CREATE TABLE outbox_event (id bigint PRIMARY KEY, order_id int, event_type text, body avro, at timestamptz, more jsonb)";
    let outbox = "[[outbox]]
        table = 'outbox_event'
        preset = 'debezium'
        topic = 'TOPIC'
        key = 'order_id'
        payload = 'body'
        headers = [{ name = 'at', column = 'at' }, { name = 'source', value = 'shop' }, { column = 'more', spread = true }]
        header_format = 'connect'
        timestamp_column = 'at'";
    let (mut env, worker) = started(env_with(table, outbox, &[]));
    env.sql(r#"INSERT INTO outbox_event VALUES (1, 5, 'x', '\x00ff10', '2025-03-01 08:00:01.5+00', '{"tenant": "north", "n": 7}'), (2, 5, 'x', '', NULL, NULL)"#);
    let messages = env.topic.wait_for_count(2);
    let [first, second] = &messages[..] else {
        panic!("{messages:?}")
    };
    assert_eq!(first.value.as_deref(), Some(&b"\x00\xff\x10"[..]));
    assert_eq!(second.value.as_deref(), Some(&b""[..]));
    assert_eq!(first.timestamp_ms, Some(1_740_816_001_500));
    let headers: Vec<_> = first
        .headers
        .iter()
        .map(|(name, _)| name.as_str())
        .collect();
    assert_eq!(headers, ["id", "at", "source", "n", "tenant"]);
    stop_and_assert_no_warnings(worker);
}

#[apply(test)]
fn json_and_text_arrive_byte_for_byte() {
    let typed = [
        "{ \"b\" : 1,  \"a\":2 , \"b\":3 }",
        "\n[ 1.10, 19.999999999999999999 ]\t",
    ];
    for kind in ["json", "text"] {
        let (mut env, worker) = case_env(kind);
        insert_payloads(&mut env, &typed);
        assert_eq!(values(&verbatim(&mut env)), typed);
        stop_and_assert_no_warnings(worker);
    }
}

#[apply(test)]
#[before_release]
fn keys_of_every_type_are_the_servers_text() {
    let cases = [
        ("int", "-5", "-5"),
        ("bigint", "9223372036854775807", "9223372036854775807"),
        (
            "uuid",
            "'4D47E190-0402-4048-BC2C-89DD54343CDC'",
            "4d47e190-0402-4048-bc2c-89dd54343cdc",
        ),
        (
            "numeric(20,0)",
            "12345678901234567890",
            "12345678901234567890",
        ),
        ("varchar", "' 7 '", " 7 "),
        // char is padded, as PostgreSQL prints it.
        ("char(5)", "'ab'", "ab   "),
    ];
    let name = |n: usize| format!("outbox_{n}");
    let table = |(n, (kind, _, _)): (usize, &(&str, &str, &str))| {
        format!(
            "CREATE TABLE {} (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), order_id {kind}, event_type text, payload jsonb)",
            name(n)
        )
    };
    let tables: Vec<String> = cases.iter().enumerate().map(table).collect();
    let outbox: String = (0..cases.len())
        .map(|n| CASE_OUTBOX.replace("outbox_event", &name(n)))
        .collect();
    let (mut env, worker) = started(env_with(&tables.join(";"), &outbox, &[]));
    for (n, (_, literal, key)) in cases.iter().enumerate() {
        let id: String = env.value(&format!(
            "INSERT INTO {} (order_id) VALUES ({literal}) RETURNING id::text",
            name(n)
        ));
        let (messages, _) = env.wait_delivered();
        let message = messages.iter().find(|m| m.id() == id).unwrap();
        assert_eq!(message.key.as_deref(), Some(key.as_bytes()));
        assert_eq!(message.partition, partition(key.as_bytes(), 6));
    }
    stop_and_assert_no_warnings(worker);
}

#[apply(test)]
fn an_empty_key_is_a_key_and_a_null_key_halts_the_worker() {
    let (mut env, mut worker) = case_env("jsonb");
    env.sql(
        "INSERT INTO outbox_event (order_id) SELECT k FROM unnest(ARRAY['', 'a']) k, generate_series(1, 50)",
    );
    let messages = verbatim(&mut env);
    let partitions_of = |key: &[u8]| {
        let of_key: Vec<&Message> = messages
            .iter()
            .filter(|m| m.key.as_deref() == Some(key))
            .collect();
        assert_eq!(of_key.len(), 50);
        of_key.iter().map(|m| m.partition).collect::<BTreeSet<_>>()
    };
    assert_eq!(partitions_of(b""), BTreeSet::from([partition(b"", 6)]));
    assert_eq!(partitions_of(b"a"), BTreeSet::from([partition(b"a", 6)]));
    env.wait_confirmed();
    let id: String =
        env.value("INSERT INTO outbox_event (order_id) VALUES (NULL) RETURNING id::text");
    env.sql("INSERT INTO outbox_event (order_id) VALUES ('after')");
    let message = worker.wait_for_refusal("poison");
    assert!(
        message.contains("key is NULL") && message.contains(&format!("skip {id}")),
        "{message}"
    );
    assert_eq!(env.topic.read().len(), 100);
    let refused = env
        .committed()
        .events
        .into_iter()
        .find(|event| event.id == id)
        .unwrap();
    let (confirmed, persisted) = env.positions();
    assert!(
        confirmed <= persisted && persisted < refused.end_lsn,
        "confirmed past an unpublishable event"
    );
}

#[apply(test)]
fn a_null_header_differs_from_an_empty_one() {
    let table = format!(
        "{}; ALTER TABLE outbox_event ADD trace_id text",
        case_table("jsonb")
    );
    let outbox = "[[outbox]]
table = 'outbox_event'
topic = 'TOPIC'
id = 'id'
key = 'order_id'
headers = [{ name = 'traceId', column = 'trace_id' }, { name = 'eventType', column = 'event_type' }]
";
    let (mut env, worker) = started(env_with(&table, outbox, &[]));
    env.sql(
        "INSERT INTO outbox_event (order_id, trace_id) VALUES ('k', NULL), ('k', ''), ('k', 't-1')",
    );
    let (messages, _) = env.wait_delivered();
    for (id, trace) in [("1", None), ("2", Some("")), ("3", Some("t-1"))] {
        let header = |name: &str, value: Option<&str>| {
            (name.to_owned(), value.map(|v| v.as_bytes().to_vec()))
        };
        let message = messages.iter().find(|m| m.id() == id).unwrap();
        let expected = [
            header("id", Some(id)),
            header("traceId", trace),
            header("eventType", Some("OrderPlaced")),
        ];
        assert_eq!(message.headers, expected);
    }
    stop_and_assert_no_warnings(worker);
}

#[apply(test)]
fn topic_and_headers_are_used_exactly() {
    let mut env = env_with(&case_table("jsonb"), "", &[]);
    let name = format!("Orders.V1-{}_X", env.database);
    env.topic = Topic::create(&env.kafka.brokers(), &name, 6, &[]);
    env.configure(set().outbox(CASE_OUTBOX.replace("TOPIC", &name)));
    let (mut env, worker) = started(env);
    let long = "e".repeat(260);
    for kind in ["OrderPlaced", "commande-créée", "a/b c", &long] {
        env.client
            .execute(
                "INSERT INTO outbox_event (order_id, event_type) VALUES ('k', $1)",
                &[&kind],
            )
            .unwrap();
    }
    let messages = verbatim(&mut env);
    assert_eq!(
        messages[1].headers[1].1.as_deref(),
        Some("commande-créée".as_bytes())
    );
    let consumer: BaseConsumer = oracle::consumer(&env.kafka.brokers());
    let metadata = crate::support::eventually("Kafka answers", || {
        consumer
            .fetch_metadata(None, std::time::Duration::from_secs(10))
            .ok()
    });
    let of_that_name = |topic: &&str| topic.eq_ignore_ascii_case(&name);
    let topics: Vec<&str> = metadata
        .topics()
        .iter()
        .map(|t| t.name())
        .filter(of_that_name)
        .collect();
    assert_eq!(topics, [name.as_str()]);
    stop_and_assert_no_warnings(worker);
}

#[apply(test)]
#[before_release]
fn times_in_headers_do_not_depend_on_the_time_zone() {
    let outbox = CASE_OUTBOX.replace("event_type", "created_at");
    let mut env = env_with(&case_table("jsonb"), &outbox, &[]);
    env.init();
    let zones = [
        "UTC",
        "Asia/Kolkata",
        "America/St_Johns",
        "Europe/Amsterdam",
    ];
    for zone in zones {
        let database = env.database.clone();
        env.sql(&format!("ALTER DATABASE {database} SET TimeZone = '{zone}'; ALTER DATABASE {database} SET DateStyle = 'German'"));
        let worker = env.start_streaming();
        env.sql(
            "INSERT INTO outbox_event (order_id, created_at) VALUES ('k', '2019-03-24 20:52:59+00'),
               ('k', '2019-03-24 20:52:59.123456+00'), ('k', '1900-01-01 12:00:00 Europe/Amsterdam')",
        );
        env.wait_delivered();
        stop_and_assert_no_warnings(worker);
        env.wait_slot_released();
    }
    let messages = env.topic.wait_for_count(12);
    for message in messages {
        let text = match message.id().parse::<usize>().unwrap() % 3 {
            1 => "2019-03-24 20:52:59+00",
            2 => "2019-03-24 20:52:59.123456+00",
            // Amsterdam's offset was 19 minutes and 32 seconds; newer time zone data has 18
            // minutes.
            _ => &env.value::<String>("SELECT to_char('1900-01-01 12:00:00 Europe/Amsterdam'::timestamptz AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS') || '+00'"),
        };
        assert_eq!(message.header("eventType").as_deref(), Some(text));
    }
}

#[apply(test)]
fn names_may_be_of_any_language() {
    let table = r#"CREATE TABLE "commande_événement_表🎉" (id bigserial PRIMARY KEY, "clé" text, "données" jsonb, "類型" text DEFAULT 'créée')"#;
    let outbox = "[[outbox]]
table = 'commande_événement_表🎉'
topic = 'TOPIC'
id = 'id'
key = 'clé'
payload = 'données'
headers = [{ name = 'eventType', column = '類型' }]
";
    let mut env = env_with(table, outbox, &[]);
    let init = env.run_ok(&["init", "--wait", "100"]);
    assert!(
        init.stdout.contains("commande_événement_表🎉"),
        "{}",
        init.stdout
    );
    let worker = env.start_streaming();
    env.sql(
        r#"INSERT INTO "commande_événement_表🎉" ("clé", "données") VALUES ('é', '{"ü": "表"}')"#,
    );
    let [message] = env.topic.wait_for_count(1).try_into().unwrap();
    assert_eq!(
        (message.key(), message.value()),
        ("é".to_owned(), r#"{"ü": "表"}"#.to_owned())
    );
    assert_eq!(message.header("eventType").as_deref(), Some("créée"));
    stop_and_assert_no_warnings(worker);
}

#[apply(test)]
#[before_release]
fn names_may_contain_quotes_and_backslashes() {
    let table = r#"CREATE TABLE "out\box" (id bigserial PRIMARY KEY, "'quoted'" text, "pay""load" jsonb); CREATE TABLE t ()"#;
    let outbox = r#"[[outbox]]
table = 'public.out\box'
topic = 'TOPIC'
id = 'id'
key = "'quoted'"
payload = 'pay"load'
headers = []
"#;
    for publication in ["a\"b", "x'; DROP TABLE t; --"] {
        let mut env = env_with(table, outbox, &[]);
        env.publication = publication.to_owned();
        env.observer_publication = publication.to_owned();
        env.write_config();
        let database = env.database.clone();
        env.sql(&format!(
            "ALTER DATABASE {database} SET standard_conforming_strings = off"
        ));
        env.init();
        let worker = env.start_streaming();
        env.sql(
            r#"INSERT INTO "out\box" ("'quoted'", "pay""load") VALUES ('k\''s', '{"a": "\\"}')"#,
        );
        let [message] = env.topic.wait_for_count(1).try_into().unwrap();
        assert_eq!(
            (message.key(), message.value()),
            (r"k\'s".to_owned(), r#"{"a": "\\"}"#.to_owned())
        );
        assert!(env.value::<bool>("SELECT to_regclass('t') IS NOT NULL"));
        let published = "SELECT EXISTS (SELECT FROM pg_publication WHERE pubname = $1)";
        assert!(
            env.client
                .query_one(published, &[&publication])
                .unwrap()
                .get::<_, bool>(0)
        );
        stop_and_assert_no_warnings(worker);
    }
}

#[apply(test)]
fn columns_that_differ_by_case_are_distinguished() {
    let table = format!(
        r#"{}; ALTER TABLE outbox_event ADD "Payload" text DEFAULT 'wrong', ADD "Order_Id" text DEFAULT 'wrong'"#,
        case_table("jsonb")
    );
    let (mut env, worker) = started(env_with(&table, CASE_OUTBOX, &[]));
    insert_payloads(&mut env, &[r#"{"right": true}"#]);
    assert_eq!(values(&verbatim(&mut env)), [r#"{"right": true}"#]);
    stop_and_assert_no_warnings(worker);
}

#[apply(test)]
fn the_same_table_in_two_schemas_is_distinguished() {
    let table = case_table("jsonb");
    let tables = format!(
        "{table}; CREATE SCHEMA tenant2; {}",
        table.replace("outbox_event", "tenant2.outbox_event")
    );
    let mut env = env_with(&tables, &CASE_OUTBOX.replace("public.", "tenant2."), &[]);
    let publication = env.publication.clone();
    env.sql(&format!(
        "CREATE PUBLICATION {publication} FOR ALL TABLES WITH (publish_via_partition_root = true)"
    ));
    env.observer_publication = format!("{publication}_tenant2");
    let observe = format!(
        "CREATE PUBLICATION {} FOR TABLE tenant2.outbox_event",
        env.observer_publication
    );
    env.sql(&observe);
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    env.sql(
        "INSERT INTO outbox_event (order_id) SELECT 'public' FROM generate_series(1, 1000);
         INSERT INTO tenant2.outbox_event (order_id) SELECT 'tenant2' FROM generate_series(1, 10)",
    );
    let messages = env.topic.wait_for_count(10);
    assert_eq!(messages.len(), 10);
    assert!(messages.iter().all(|m| m.key() == "tenant2"));
    worker.stop();
    // The count includes those rows, and the writes of `init` and the worker to their own tables.
    let ignored = worker.logged("session ended")[0]["ignored_other_tables"]
        .as_i64()
        .unwrap();
    assert!((1000..2000).contains(&ignored), "{ignored}");
}

#[apply(test)]
fn enums_and_domains_arrive_as_text() {
    let table = "CREATE TYPE st AS ENUM ('new'); CREATE DOMAIN oid_ AS uuid; CREATE DOMAIN doc AS jsonb;
                 CREATE TABLE outbox_event (id bigserial PRIMARY KEY, order_id oid_, event_type st NOT NULL, payload doc)";
    let (mut env, worker) = started(env_with(table, CASE_OUTBOX, &[]));
    let insert = |kind: &str| {
        format!(
            "INSERT INTO outbox_event (order_id, event_type, payload) VALUES ('10711fa5-0000-4000-8000-000000000001', '{kind}', '{{}}')"
        )
    };
    env.sql(&insert("new"));
    assert_eq!(verbatim(&mut env).len(), 1);
    env.sql("ALTER TYPE st ADD VALUE 'paid'");
    env.sql(&insert("paid"));
    assert_eq!(
        verbatim(&mut env)[1].header("eventType").as_deref(),
        Some("paid")
    );
    assert_eq!(worker.stream_starts().len(), 1);
    stop_and_assert_no_warnings(worker);
}

#[apply(test)]
fn the_order_is_that_of_the_commits() {
    let (mut env, worker) = case_env("jsonb");
    let mut slow = env.connect();
    slow.batch_execute("BEGIN; INSERT INTO outbox_event (id, order_id) VALUES (101, '7')")
        .unwrap();
    env.sql("INSERT INTO outbox_event (id, order_id) VALUES (102, '7')");
    slow.batch_execute("COMMIT").unwrap();
    env.sql(
        "BEGIN; INSERT INTO outbox_event (id, order_id) VALUES (105, '7');
         INSERT INTO outbox_event (id, order_id) VALUES (103, '7');
         INSERT INTO outbox_event (id, order_id) VALUES (104, '7'); COMMIT",
    );
    let messages = env.topic.wait_for_count(5);
    let ids: Vec<String> = messages.iter().map(Message::id).collect();
    assert_eq!(ids, ["102", "101", "105", "103", "104"]);
    assert!(messages.iter().all(|m| m.partition == partition(b"7", 6)));
    stop_and_assert_no_warnings(worker);
}

#[apply(test)]
fn several_outbox_tables_have_their_own_topics_and_columns() {
    let tables = "CREATE SCHEMA billing;
        CREATE TABLE outbox_event (event_id uuid PRIMARY KEY DEFAULT gen_random_uuid(), order_id bigint, revision int, event_type text, payload jsonb);
        CREATE TABLE billing.invoice_outbox (id bigserial PRIMARY KEY, invoice text, body text, amount numeric(10,2));
        CREATE TABLE billing.outbox (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregatetype text, aggregateid text, type text, payload json)";
    let mut env = env_with(tables, "", &[]);
    let topic = |suffix: &str| {
        Topic::create(
            &env.kafka.brokers(),
            &format!("{}-{suffix}", env.database),
            3,
            &[],
        )
    };
    let invoices = topic("invoices");
    let others = topic("others");
    env.configure(set().outbox(format!(
        "[[outbox]]
table = 'outbox_event'
topic = '{}'
[[outbox]]
table = 'billing.invoice_outbox'
topic = '{}'
id = 'id'
key = 'invoice'
payload = 'body'
headers = [{{ name = 'amount', column = 'amount' }}]
[[outbox]]
table = 'billing.outbox'
preset = 'debezium'
topic = '{}'
",
        env.topic.name, invoices.name, others.name
    )));
    env.exempt(EVENTS, "they are in three topics");
    let (mut env, worker) = started(env);
    env.sql(
        "BEGIN;
         INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1, 1, 'OrderPaid', '{}');
         INSERT INTO billing.invoice_outbox (invoice, body, amount) VALUES ('i-1', 'hello', 19.90);
         INSERT INTO billing.outbox (aggregatetype, aggregateid, type, payload) VALUES ('x', 'o-1', 'Made', '[ ]');
         COMMIT",
    );
    let seen = |topic: &Topic| {
        let [message] = topic.wait_for_count(1).try_into().unwrap();
        let headers: Vec<(String, String)> = message.headers[1..]
            .iter()
            .map(|(name, value)| {
                (
                    name.clone(),
                    String::from_utf8(value.clone().unwrap()).unwrap(),
                )
            })
            .collect();
        (message.key(), message.value(), headers, message.partition)
    };
    let header = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    let orders = vec![header("eventType", "OrderPaid"), header("revision", "1")];
    assert_eq!(
        seen(&env.topic),
        ("1".into(), "{}".into(), orders, partition(b"1", 6))
    );
    let amount = vec![header("amount", "19.90")];
    assert_eq!(
        seen(&invoices),
        ("i-1".into(), "hello".into(), amount, partition(b"i-1", 3))
    );
    assert_eq!(
        seen(&others),
        (
            "o-1".into(),
            "[ ]".into(),
            vec![header("eventType", "Made")],
            partition(b"o-1", 3)
        )
    );
    stop_and_assert_no_warnings(worker);
    [&invoices, &others].into_iter().for_each(Topic::delete);
}

#[apply(test)]
fn a_renamed_column_is_found_under_both_names() {
    let outbox = format!("{CASE_OUTBOX}payload = ['payload', 'body']\n");
    let mut env = env_with(&case_table("jsonb"), &outbox, &[]);
    env.init();
    // Build a backlog with rows under both column names while no worker runs.
    env.sql("INSERT INTO outbox_event (order_id, payload) VALUES ('k', '1')");
    env.sql("ALTER TABLE outbox_event RENAME payload TO body");
    env.sql("INSERT INTO outbox_event (order_id, body) VALUES ('k', '2')");
    let worker = env.start_streaming();
    env.wait_delivered();
    // Rename the column again while the worker runs.
    env.sql("ALTER TABLE outbox_event RENAME body TO payload");
    env.sql("INSERT INTO outbox_event (order_id, payload) VALUES ('k', '3')");
    let (messages, _) = env.wait_delivered();
    let by_id: BTreeMap<String, String> = messages.iter().map(|m| (m.id(), m.value())).collect();
    assert_eq!(by_id.into_values().collect::<Vec<_>>(), ["1", "2", "3"]);
    stop_and_assert_no_warnings(worker);
}
