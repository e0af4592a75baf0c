//! The commands that publish stored rows as Avro, or compare them with records of several schema versions.

use outbox_tailer::core::record::partition;
use serde_json::Value;

use super::{
    BOTH, KEY_V1, KEY_V2, V1, V2, V3, configure, environment, environment_with, finding, framed,
    insert, publish, register,
};
use crate::support::eventually;
use crate::support::oracle::Message;
use crate::support::registry::Registry;
use crate::support::servers::{self, no_apicurio};
use crate::support::test_env::{OUTBOX, POSITIONS, TestEnv};
use crate::support::topics::{delete_records, produce};
use crate::support::verification::{named, sorted, verify};

const KEYS: i64 = 6;

/// Publishes events 1 to 3 of each key with the first schemas, and 4 and 5 with the second ones.
/// Returns the id of the second value schema.
fn two_versions() -> (TestEnv, Registry, u32) {
    let (mut env, registry) = environment_with(Registry::start(), BOTH);
    env.exempt(POSITIONS, "the test edits the topic or replaces the slot");
    register(&env, &registry, "key", KEY_V1);
    register(&env, &registry, "value", V1);
    env.init();
    let mut worker = env.start_streaming();
    (1..=KEYS).for_each(|key| env.insert(key, 3));
    env.topic.wait_for_count(18);
    env.wait_confirmed();
    worker.stop();

    register(&env, &registry, "key", KEY_V2);
    let v2 = register(&env, &registry, "value", V2);
    assert!(
        finding(&env, "key_schema")
            .unwrap()
            .contains("stay with version 1")
    );
    configure(
        &mut env,
        &registry,
        "",
        &format!("{BOTH}\nkey_schema_version = 2"),
    );
    assert!(
        finding(&env, "key_schema")
            .unwrap()
            .contains("move to other partitions")
    );
    let mut worker = env.start_streaming();
    (1..=KEYS).for_each(|key| env.insert(key, 2));
    env.topic.wait_for_count(30);
    worker.wait_for_log("keys move to other partitions");
    env.wait_confirmed();
    worker.stop();
    (env, registry, v2)
}

/// Drops the slot, and leaves only the topic to show which rows are published.
pub(super) fn lose_slot_and_watermarks(env: &mut TestEnv) {
    env.drop_slot();
    env.sql("DELETE FROM outbox_tailer.watermark");
}

pub(super) fn json(env: &TestEnv, arguments: &[&str]) -> Value {
    env.run_ok(arguments).json()
}

#[apply(test)]
#[before_release]
fn verify_and_locate_see_real_changes_and_no_new_versions() {
    let (mut env, registry, _) = two_versions();
    let mut worker = env.start_streaming();
    assert_eq!(verify(&env, &[], 0)["verdicts"]["present"], 30);
    let mut messages = env.topic.read();
    messages.sort_by_key(|message| {
        let order = message.key.as_ref().and_then(|key| key.last().copied());
        (order, message.header("revision"))
    });
    let has_moved = |events: &[Message]| events[0].partition != events[4].partition;
    assert!(messages.chunks(5).any(has_moved));

    env.sql("DELETE FROM outbox_event WHERE order_id = 6 AND revision = 1");
    let story = json(&env, &["locate", "--json", "--key", "6"]);
    let events = story["events"].as_array().unwrap();
    let states = Vec::from_iter(events.iter().map(|event| event["state"].as_str().unwrap()));
    assert_eq!(
        states,
        ["row_gone", "present", "present", "present", "present"]
    );
    for event in events {
        assert!(
            event["key"] == "6" && event["records"].as_array().unwrap().len() == 1,
            "{story:#}"
        );
    }
    let story = json(&env, &["locate", "--json", "--id", &messages[0].id()]);
    assert_eq!(
        story["events"][0]["records"][0]["offset"],
        messages[0].offset
    );

    // No row fits the latest version any more.
    register(&env, &registry, "value", V3);
    assert_eq!(verify(&env, &[], 0)["verdicts"]["present"], 29);
    registry.down();
    let outage = env.run(&["verify", "--json"]);
    assert!(
        outage.code == Some(4) && !outage.stdout.contains("verdicts"),
        "{outage:#?}"
    );
    registry.up();

    let later = V2.replace("note", "remark");
    register(&env, &registry, "value", &later);
    let ids = Vec::from_iter(messages.iter().map(Message::id));
    messages[1].value.as_mut().unwrap()[5] += 2;
    messages[4].value.as_mut().unwrap()[5] += 2;
    messages[5].partition = (0..6)
        .find(|other| ![messages[6].partition, messages[9].partition].contains(other))
        .unwrap();
    messages.swap(10, 11);
    messages.remove(15);
    delete_records(&env, 0);
    produce(&env.topic, &messages);
    let expected = [
        ("different value", 1),
        ("different value", 4),
        ("different partition", 5),
        ("out_of_order -", 10),
        ("missing -", 15),
    ];
    let expected = expected.map(|(verdict, at)| format!("{verdict} {}", ids[at]));
    assert_eq!(named(&verify(&env, &[], 3)), sorted(expected));
    env.run_ok(&["repair"]);
    assert_eq!(
        verify(&env, &["--id", &ids[15]], 0)["verdicts"]["present"],
        1
    );
    worker.stop();
}

#[apply(test)]
#[before_release]
fn recover_finds_the_records_of_earlier_versions() {
    let (mut env, registry, v2) = two_versions();
    lose_slot_and_watermarks(&mut env);
    env.insert(1, 1);
    // The topic must also show that the deleted row is no gap.
    env.sql("DELETE FROM outbox_event WHERE order_id = 2 AND revision = 2");
    registry.down();
    assert_eq!(env.run(&["recover", "--accept-deleted-rows"]).code, Some(4));
    registry.up();
    let report = json(&env, &["recover", "--accept-deleted-rows", "--json"]);
    assert!(
        report["published"] == 1 && report["delivered"] == 29,
        "{report:#}"
    );
    assert_eq!(report["missing"], Value::Array(Vec::new()));
    let messages = env.topic.read();
    let is_sixth = |message: &&Message| message.header("revision").as_deref() == Some("6");
    assert_eq!(messages.len(), 31);
    assert_eq!(
        messages.iter().find(is_sixth).unwrap().value,
        framed(v2, &[2, 0])
    );
}

#[apply(test)]
#[before_release]
fn init_backfill_and_automatic_recovery_publish_what_continuous_verification_accepts() {
    let (mut env, registry) = environment_with(Registry::start(), "");
    env.exempt(POSITIONS, "the slot is replaced");
    env.settings.kafka = "delivery = 'exactly_once'".to_owned();
    let sections = "[recover]\nautomatic = true\n[verify]\ninterval = '1s'";
    configure(&mut env, &registry, sections, BOTH);
    let key = register(&env, &registry, "key", KEY_V1);
    let v1 = register(&env, &registry, "value", V1);
    env.insert(1, 1);
    env.init_with(&["--publish-existing"]);
    assert_eq!(env.topic.wait_for_count(1)[0].value, framed(v1, &[2]));

    register(&env, &registry, "key", KEY_V2);
    let v2 = register(&env, &registry, "value", V2);
    let mut worker = env.start_streaming();
    publish(&mut env, 1, r#"{"n": 1}"#);
    env.wait_confirmed();
    env.run_ok(&["backfill"]);
    worker.stop();

    env.drop_slot();
    env.insert(1, 1);
    registry.down();
    let mut worker = env.start();
    worker.wait_for_log("automatic recovery has failed and will be retried");
    registry.up();
    worker.wait_for_log("recovered automatically");
    let messages = env.topic.wait_for_count(5);
    assert!(
        messages
            .iter()
            .all(|message| message.key == framed(key, &[2]))
    );
    assert!(
        messages[1..]
            .iter()
            .all(|message| message.value == framed(v2, &[2, 0]))
    );

    let xid: i64 = env.value("SELECT pg_current_xact_id()::text::bigint");
    let passed = format!(
        "SELECT EXISTS (SELECT FROM outbox_tailer.verification WHERE verified_before > {xid})"
    );
    eventually("a pass is complete", || {
        env.value::<bool>(&passed).then_some(())
    });
    let unverified = json(&env, &["unverified", "--json"]);
    assert_eq!(unverified["events"], Value::Array(Vec::new()));
    worker.stop();
}

#[apply(test)]
#[before_release]
#[unless(no_apicurio)]
fn members_of_a_json_column_can_be_the_key_the_payload_and_the_subjects() {
    let outbox = format!(
        "{BOTH}\nkey = 'order'\npayload = 'body'\nkey_subject = '{{kind}}-key'\npayload_subject = '{{kind}}'
         members.order = {{ column = 'payload', path = 'order', type = 'bigint' }}
         members.kind = {{ column = 'payload', path = 'kind' }}
         members.body = {{ column = 'payload', path = 'body', type = 'json' }}"
    );
    let (mut env, registry) = environment(&outbox);
    env.exempt(POSITIONS, "the slot is replaced");
    let key = registry.register("paid-key", KEY_V1);
    let v1 = registry.register("paid", V1);
    env.init();
    let mut worker = env.start_streaming();
    let payload = r#"{"order": 9, "kind": "paid", "body": {"n": 1}}"#;
    let record = publish(&mut env, 1, payload);
    assert_eq!(
        (record.key, record.value),
        (framed(key, &[18]), framed(v1, &[2]))
    );
    registry.register("paid", V2);
    assert_eq!(verify(&env, &[], 0)["verdicts"]["present"], 1);
    assert!(finding(&env, "key_subject").is_some());
    assert_eq!(
        finding(&env, "rows_untried").or(finding(&env, "rows_unfit")),
        None
    );
    worker.stop();

    lose_slot_and_watermarks(&mut env);
    insert(&mut env, 1, "Paid", payload);
    let report = json(&env, &["recover", "--json"]);
    assert!(
        report["published"] == 1 && report["delivered"] == 1,
        "{report:#}"
    );
}

#[apply(test)]
#[before_release]
#[unless(no_apicurio)]
fn a_bytea_is_text_or_json_unless_its_schema_takes_bytes() {
    let subjects = "key_subject = '{event_type}-key'\npayload_subject = '{event_type}'";
    let (mut env, registry) = environment(&format!("{BOTH}\n{subjects}"));
    env.sql(
        "CREATE DOMAIN raw AS bytea;
         ALTER TABLE outbox_event ALTER order_id TYPE raw USING '', ALTER payload TYPE bytea USING ''",
    );
    let string = registry.register("text-key", r#""string""#);
    let record = registry.register("text", V1);
    let record_key = registry.register("json-key", V1);
    let json_value = registry.register("json", V1);
    let binary_key = registry.register("binary-key", r#""bytes""#);
    let binary = registry.register("binary", r#""bytes""#);
    let union = registry.register("union", r#"["string", "bytes"]"#);
    let uuid = r#"{"type": "fixed", "name": "U", "size": 16, "logicalType": "uuid"}"#;
    let uuid_key = registry.register("union-key", &V1.replace(r#""long""#, uuid));
    env.init();
    let mut worker = env.start_streaming();
    env.sql(
        r#"INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES
           ('order', 1, 'text', '{"n": 1}'), ('{"n": 2}', 2, 'json', '{"n": 3}'), ('\xff00', 3, 'binary', '\x5c78fe'),
           ('0123456789abcdef', 4, 'union', '\xfe')"#,
    );
    let mut messages = env.topic.wait_for_count(4);
    messages.sort_by_key(|message| message.header("revision"));
    let encoded = Vec::from_iter(
        messages
            .into_iter()
            .map(|message| (message.key, message.value)),
    );
    let expected = [
        (framed(string, b"\x0aorder"), framed(record, &[2])),
        (framed(record_key, &[4]), framed(json_value, &[6])),
        (framed(binary_key, b"\xff\x00"), framed(binary, b"\\x\xfe")),
        (
            framed(uuid_key, b"0123456789abcdef"),
            framed(union, b"\x02\x02\xfe"),
        ),
    ];
    assert_eq!(encoded, expected);
    registry.register("text", V2);
    registry.register("binary", r#"["null", "bytes"]"#);
    assert_eq!(verify(&env, &[], 0)["verdicts"]["present"], 4);
    for key in ["order", r"\xff00"] {
        let story = json(&env, &["locate", "--json", "--key", key]);
        let records = story["events"][0]["records"].as_array().unwrap();
        assert!(story["count"] == 1 && records.len() == 1, "{story:#}");
    }
    worker.stop();
}

#[apply(test)]
#[before_release]
fn comparisons_need_no_current_schema_and_do_not_guess_without_the_records_own() {
    let (mut env, registry, _) = two_versions();
    let mut worker = env.start_streaming();
    // No key fits this version, and the values have no subject.
    let two_fields = V1.replace("}]", r#"}, {"name": "tenant", "type": "string"}]"#);
    register(&env, &registry, "key", &two_fields);
    registry.delete(&format!("{}-value", env.topic.name));
    configure(
        &mut env,
        &registry,
        "",
        &format!("{BOTH}\nkey_schema_version = 3"),
    );
    assert_eq!(verify(&env, &[], 0)["verdicts"]["present"], 30);

    let mut messages = env.topic.read();
    messages.sort_by_key(|message| (message.header("revision"), message.key.clone()));
    let mut lost = messages.remove(0);
    messages[0].value.as_mut().unwrap()[4] = 99;
    // An unreadable key casts no doubt on the events with other ids.
    let mut unreadable = messages[1].clone();
    unreadable.key.as_mut().unwrap()[4] = 97;
    messages.push(unreadable);
    delete_records(&env, 0);
    produce(&env.topic, &messages);
    let unknown = |id: String| format!("cannot_tell unknown_schema {id}");
    let expected = [
        unknown(messages[0].id()),
        format!("missing - {}", lost.id()),
    ];
    assert_eq!(named(&verify(&env, &[], 3)), expected);
    lost.key.as_mut().unwrap()[4] = 98;
    produce(&env.topic, std::slice::from_ref(&lost));
    let expected = sorted([unknown(messages[0].id()), unknown(lost.id())]);
    assert_eq!(named(&verify(&env, &[], 6)), expected);
    worker.stop();

    lose_slot_and_watermarks(&mut env);
    env.insert(1, 1);
    let plan = json(&env, &["recover", "--dry-run", "--json"]);
    assert!(
        plan["published"] == 2 && plan["delivered"] == 29,
        "{plan:#}"
    );
    let refused = env.run_retrying_timeouts(&["recover"]);
    assert_eq!(refused.code, Some(4), "{refused:#?}");
    for text in ["1 event might already be in Kafka", "schema id 98"] {
        assert!(refused.stderr.contains(text), "{refused:#?}");
    }

    // With the event's own record, the unreadable keys leave no event in doubt.
    lost.key.as_mut().unwrap()[4] = messages[0].key.as_ref().unwrap()[4];
    produce(&env.topic, &[lost]);
    let plan = env.run_ok(&["recover", "--dry-run", "--json"]);
    assert!(!plan.stderr.contains("schema id"), "{plan:#?}");
    let plan = plan.json();
    assert_eq!(plan["published"], 1);
}

#[apply(test)]
#[before_release]
#[unless(no_apicurio)]
fn a_key_schema_of_another_shape_is_no_difference() {
    let (mut env, registry) = environment(BOTH);
    env.exempt(POSITIONS, "the slot is replaced");
    env.settings.kafka = "delivery = 'exactly_once'".to_owned();
    // The keys share their event ids.
    let pin = |env: &mut TestEnv, version: usize| {
        let outbox = format!("{BOTH}\nid = 'revision'\nkey_schema_version = {version}");
        configure(env, &registry, "", &outbox);
    };
    let renamed = V1.replace(r#""n""#, r#""order""#);
    let shapes = [V1, &renamed, r#""string""#, r#""bytes""#, r#""double""#];
    for shape in shapes {
        register(&env, &registry, "key", shape);
    }
    register(&env, &registry, "value", V1);
    pin(&mut env, 1);
    env.init();
    for version in 1..=5 {
        pin(&mut env, version);
        let mut worker = env.start_streaming();
        (1..=2).for_each(|key| env.insert(key, 1));
        env.topic.wait_for_count(2 * version);
        env.wait_confirmed();
        assert_eq!(verify(&env, &[], 0)["verdicts"]["present"], 2 * version);
        worker.stop();
    }
    pin(&mut env, 1);
    assert_eq!(verify(&env, &[], 0)["verdicts"]["present"], 10);

    lose_slot_and_watermarks(&mut env);
    env.insert(3, 1);
    let report = json(&env, &["recover", "--json"]);
    assert!(
        report["published"] == 1 && report["delivered"] == 10,
        "{report:#}"
    );
    assert_eq!(env.topic.read().len(), 11);
}

#[apply(test)]
#[before_release]
#[unless(no_apicurio)]
fn a_record_proves_nothing_if_its_schema_encodes_two_keys_alike() {
    let outbox = format!("{BOTH}\nid = 'revision'\nkey = 'event_type'");
    let (mut env, registry) = environment(&outbox);
    env.exempt(POSITIONS, "the test edits the topic and replaces the slot");
    register(&env, &registry, "key", KEY_V1);
    register(&env, &registry, "value", V1);
    env.init();
    let mut worker = env.start_streaming();
    insert(&mut env, 1, "7", r#"{"n": 1}"#);
    insert(&mut env, 2, "7.0", r#"{"n": 1}"#);
    let messages = env.topic.wait_for_count(2);
    env.wait_confirmed();
    worker.stop();
    delete_records(&env, 0);
    produce(&env.topic, &messages[..1]);

    register(&env, &registry, "key", r#""string""#);
    let pinned = format!("{outbox}\nkey_schema_version = 2");
    configure(&mut env, &registry, "", &pinned);
    let reasons = &verify(&env, &[], 6)["reasons"];
    assert_eq!(reasons["cannot_tell"]["unknown_schema"], 2, "{reasons}");
    lose_slot_and_watermarks(&mut env);
    let plan = json(&env, &["recover", "--dry-run", "--json"]);
    assert_eq!(plan["published"], 2, "{plan:#}");
}

#[apply(test)]
#[before_release]
#[unless(no_apicurio)]
fn retention_in_the_partition_of_an_earlier_key_schema_explains_an_absence() {
    let (mut env, registry) = environment(BOTH);
    env.exempt(POSITIONS, "the test empties the topic");
    let ids = [KEY_V1, V1].map(|schema| register(&env, &registry, "key", schema));
    register(&env, &registry, "value", V1);
    pin_key_version(&mut env, &registry, 1);
    env.init();
    let mut worker = env.start_streaming();
    publish(&mut env, moving_key(ids), r#"{"n": 1}"#);
    env.wait_confirmed();
    worker.stop();
    pin_key_version(&mut env, &registry, 2);
    delete_records(&env, 0);
    assert_eq!(verify(&env, &[], 3)["verdicts"]["missing"], 1);
    env.topic.set("retention.ms", "30000");
    eventually("retention explains the absence", || {
        let report: Value = serde_json::from_str(&env.run(&["verify", "--json"]).stdout).ok()?;
        (report["reasons"]["cannot_tell"]["retention"] == 1).then_some(())
    });
}

/// Returns a key that is in different partitions with these two schemas of a `long`.
fn moving_key(ids: [u32; 2]) -> i64 {
    let moves = |key: &u8| {
        let [old, new] = ids.map(|id| partition(&framed(id, &[2 * key]).unwrap(), 6));
        old != new
    };
    (1..64).find(moves).unwrap().into()
}

fn pin_key_version(env: &mut TestEnv, registry: &Registry, version: u32) {
    let outbox = format!("{BOTH}\nkey_schema_version = {version}");
    configure(env, registry, "", &outbox);
}

#[apply(test)]
#[before_release]
#[unless(no_apicurio)]
fn with_one_key_schema_retention_in_another_partition_explains_nothing() {
    let (mut env, registry) = environment(BOTH);
    env.exempt(POSITIONS, "the test edits the topic");
    let id = register(&env, &registry, "key", KEY_V1);
    register(&env, &registry, "value", V1);
    let partition_of = |key: u8| partition(&framed(id, &[2 * key]).unwrap(), 6);
    let other = (2..64).find(|key| partition_of(*key) != partition_of(1));
    env.init();
    let mut worker = env.start_streaming();
    publish(&mut env, 1, r#"{"n": 1}"#);
    let second = publish(&mut env, 1, r#"{"n": 2}"#).id();
    // The second row now belongs to a partition that has never had a record.
    env.sql(&format!(
        "UPDATE outbox_event SET order_id = {} WHERE event_id = '{second}'",
        other.unwrap()
    ));
    delete_records(&env, 0);
    env.topic.set("retention.ms", "30000");
    let report = eventually("retention explains an absence", || {
        let report: Value = serde_json::from_str(&env.run(&["verify", "--json"]).stdout).ok()?;
        (report["reasons"]["cannot_tell"]["retention"].is_number()).then_some(report)
    });
    assert_eq!(report["verdicts"]["missing"], 1, "{report:#}");
    worker.stop();
}

#[apply(test)]
#[before_release]
#[unless(no_apicurio)]
fn a_backfill_with_another_key_schema_changes_neither_the_stream_nor_the_order() {
    let (mut env, registry) = environment(BOTH);
    env.exempt(POSITIONS, "the backfill adds records");
    let ids = [KEY_V1, V1].map(|schema| register(&env, &registry, "key", schema));
    register(&env, &registry, "value", V1);
    let key = moving_key(ids);
    pin_key_version(&mut env, &registry, 1);
    env.init();
    let mut worker = env.start_streaming();
    let oldest = publish(&mut env, key, r#"{"n": 1}"#);
    env.wait_confirmed();
    worker.stop();
    pin_key_version(&mut env, &registry, 2);
    let mut worker = env.start_streaming();
    let newer = publish(&mut env, key, r#"{"n": 2}"#);
    env.wait_confirmed();
    env.run_ok(&["backfill", "--id", &oldest.id()]);
    pin_key_version(&mut env, &registry, 1);
    assert_eq!(verify(&env, &[], 0)["verdicts"]["present"], 2);

    env.run_ok(&["backfill", "--id", &oldest.id()]);
    worker.stop();
    configure(&mut env, &registry, "", BOTH);
    let mut worker = env.start_streaming();
    let newest = publish(&mut env, key, r#"{"n": 3}"#);
    assert_eq!(newest.partition, newer.partition);
    env.wait_confirmed();
    worker.stop();

    // The newer events count although they have another schema than the repair would use.
    delete_records(&env, 0);
    produce(&env.topic, &[newer, newest]);
    pin_key_version(&mut env, &registry, 1);
    let plan = env.run_ok(&["repair", "--dry-run"]).stderr;
    assert!(plan.contains("will arrive after newer events"), "{plan}");
}

#[apply(test)]
#[before_release]
#[unless(no_apicurio)]
fn cutover_tries_the_pollers_rows_before_it_publishes_them() {
    let table = format!("{OUTBOX}; ALTER TABLE outbox_event ADD published_at timestamptz");
    let postgres = servers::shared_postgres();
    let mut env = TestEnv::with(postgres, servers::shared_kafka(), &table, &[]);
    let registry = Registry::apicurio();
    configure(&mut env, &registry, "", "payload_format = 'avro'");
    register(&env, &registry, "value", V1);
    let id = insert(&mut env, 1, "Paid", r#"{"n": 1, "note": "a"}"#);
    let cutover = ["cutover", "--drain", "--wait", "60"];
    let before = env.inventory();
    let refused = env.run_retrying_timeouts(&cutover);
    assert!(
        refused.code == Some(3) && refused.stderr.contains(&id),
        "{refused:#?}"
    );
    assert_eq!(env.inventory(), before);
    let v2 = register(&env, &registry, "value", V2);
    env.run_ok(&cutover);
    assert_eq!(
        env.topic.wait_for_count(1)[0].value,
        framed(v2, b"\x02\x02\x02a")
    );
}
