//! The warnings about schemas that could mislead consumers, and what the stream does once the cause is fixed.

use serde_json::Value;

use super::stored::{json, lose_slot_and_watermarks};
use super::{
    BOTH, V1, V2, configure, environment_with, finding, framed, insert, publish, record, register,
};
use crate::support::eventually;
use crate::support::monitoring::scrape;
use crate::support::registry::Registry;
use crate::support::test_env::POSITIONS;
use crate::support::topics::{delete_records, produce};
use crate::support::verification::{named, verify};
use crate::support::worker::Worker;

/// Waits until the worker's findings include one with this name and text, or until they do not.
fn wait_for_finding(worker: &mut Worker, name: &str, text: Option<&str>) {
    eventually(&format!("finding {name} is {text:?}"), || {
        let status: Value = serde_json::from_str(&worker.get("/status.json").1).unwrap();
        let mut findings = status["findings"].as_array().unwrap().iter();
        match (findings.find(|finding| finding["name"] == name), text) {
            (Some(finding), Some(text)) => finding["found"].as_str()?.contains(text).then_some(()),
            (None, None) => Some(()),
            _ => None,
        }
    });
}

#[apply(test)]
#[before_release]
fn a_column_names_the_record_and_a_new_version_ends_a_halt() {
    let (mut env, registry) = environment_with(Registry::start(), "");
    // The default context has other schemas under the same ids.
    registry.register("other", r#""string""#);
    registry.register("other", r#""double""#);
    let subject = "payload_format = 'avro'\npayload_subject = ':.team:events'";
    configure(&mut env, &registry, "", subject);
    let noted = V2.replace("Paid", "Noted");
    let v1 = registry.register(":.team:events", &format!("[{V1}, {noted}]"));
    env.init();
    let warning = finding(&env, "union_ambiguous").unwrap();
    assert!(
        warning.contains("record Paid and record Noted"),
        "{warning}"
    );
    let mut worker = env.start_streaming();
    let confused = insert(&mut env, 1, "Noted", r#"{"n": 1}"#);
    assert_eq!(record(&env.topic, &confused).value, framed(v1, &[0, 2]));
    worker.wait_for_log("record Paid and record Noted");
    eventually("the choice is counted", || {
        (scrape(&mut worker)["ambiguous_objects_total"] == 1.0).then_some(())
    });
    env.wait_confirmed();
    worker.stop();

    let named_record = format!("{subject}\npayload_record = '{{event_type}}'");
    configure(&mut env, &registry, "", &named_record);
    let mut worker = env.start_streaming();
    let id = insert(&mut env, 2, "Noted", r#"{"n": 1}"#);
    assert_eq!(record(&env.topic, &id).value, framed(v1, &[2, 2, 0]));
    assert_eq!(finding(&env, "union_ambiguous"), None);

    let early = insert(&mut env, 2, "Sent", r#"{"n": 2}"#);
    let refusal = worker.wait_for_refusal("poison");
    assert!(
        refusal.contains("register a version of subject :.team:events"),
        "{refusal}"
    );
    // A version that does not help leaves the worker waiting for the next one.
    registry.register(":.team:events", &format!("[{noted}, {V1}]"));
    worker.wait_for_log("does not fit version 2 of subject");
    let sent = V1.replace("Paid", "Sent");
    let v3 = registry.register(":.team:events", &format!("[{V1}, {noted}, {sent}]"));
    assert_eq!(record(&env.topic, &early).value, framed(v3, &[4, 4]));
    env.wait_confirmed();
    let report = verify(&env, &[], 6);
    let expected = format!("cannot_tell earlier_format {confused}");
    assert_eq!(named(&report), [expected]);
    worker.stop();
}

#[apply(test)]
fn keys_survive_the_deletion_of_their_version_with_a_warning() {
    let (mut env, registry) = environment_with(Registry::start(), "");
    configure(
        &mut env,
        &registry,
        "refresh_interval_ms = 100",
        "key_format = 'avro'",
    );
    let subject = format!("{}-key", env.topic.name);
    let id = registry.register(&subject, V1);
    env.init();
    let mut worker = env.start_streaming();
    assert_eq!(publish(&mut env, 1, "{}").key, framed(id, &[2]));
    worker.stop();

    registry.register(&subject, &V1.replace("Paid", "Key"));
    registry.soft_delete(&subject, 1);
    let mut worker = env.start_streaming();
    assert_eq!(publish(&mut env, 1, "{}").key, framed(id, &[2]));
    registry.soft_delete(&subject, 2);
    wait_for_finding(
        &mut worker,
        "schema_deleted",
        Some("no longer has that subject"),
    );
    worker.stop();

    registry.delete(&subject);
    let mut worker = env.start_streaming();
    assert_eq!(publish(&mut env, 1, "{}").key, framed(id, &[2]));
    assert!(finding(&env, "schema_deleted").is_some());
    registry.register(&subject, V1);
    registry.register(&subject, V2);
    registry.register(&subject, r#""long""#);
    wait_for_finding(&mut worker, "schema_deleted", None);
    registry.delete(&subject);
    registry.delete_id(id);
    wait_for_finding(&mut worker, "schema_deleted", Some("no longer has that id"));
    worker.wait_for_log("consumers cannot read the records that have it");
    worker.stop();
}

#[apply(test)]
#[before_release]
fn keys_of_bytes_keep_their_length_prefix_until_the_operator_removes_it() {
    let outbox = format!("{BOTH}\npayload = 'event_type'");
    let (mut env, registry) = environment_with(Registry::start(), &outbox);
    env.exempt(POSITIONS, "the test edits the topic and replaces the slot");
    let id = register(&env, &registry, "key", r#""bytes""#);
    register(&env, &registry, "value", r#""bytes""#);
    env.init();
    let mut worker = env.start_streaming();
    let new = publish(&mut env, 10, "{}");
    assert_eq!(
        (&new.key, &new.value),
        (&framed(id, b"10"), &framed(id, b"Paid"))
    );
    assert_eq!(finding(&env, "key_length_prefix"), None);
    env.wait_confirmed();
    worker.stop();

    // This is what an earlier release has recorded.
    env.sql("UPDATE outbox_tailer.key_schema SET omits_length = false");
    assert!(finding(&env, "key_length_prefix").is_some());
    let mut worker = env.start_streaming();
    let mut old = Vec::from_iter((1..=6).map(|key| publish(&mut env, key, "{}")));
    assert_eq!(
        (&old[0].key, &old[0].value),
        (&framed(id, b"\x021"), &framed(id, b"Paid"))
    );
    worker.wait_for_log("keep their length prefix");
    env.wait_confirmed();
    assert_eq!(verify(&env, &[], 0)["verdicts"]["present"], 7);
    worker.stop();

    // Earlier releases also wrote the length of a value.
    delete_records(&env, 0);
    (old.iter_mut()).for_each(|record| record.value = framed(id, b"\x08Paid"));
    old.push(new);
    produce(&env.topic, &old);
    configure(&mut env, &registry, "key_length_prefix = false", &outbox);
    assert!(
        finding(&env, "key_schema")
            .unwrap()
            .contains("lose their length prefix")
    );
    let mut worker = env.start_streaming();
    let moved = Vec::from_iter((1..=6).map(|key| publish(&mut env, key, "{}")));
    assert_eq!(moved[0].key, framed(id, b"1"));
    assert!((old.iter().zip(&moved)).any(|(old, new)| old.partition != new.partition));
    env.wait_confirmed();
    worker.stop();

    // The change is recorded, so the setting can go.
    configure(&mut env, &registry, "", &outbox);
    let mut worker = env.start_streaming();
    assert_eq!(publish(&mut env, 1, "{}").key, moved[0].key);
    env.wait_confirmed();
    assert_eq!(verify(&env, &[], 0)["verdicts"]["present"], 14);
    let story = json(&env, &["locate", "--json", "--key", "1"]);
    let states = story["events"].as_array().unwrap().iter();
    assert_eq!(
        Vec::from_iter(states.map(|event| &event["state"])),
        ["present"; 3]
    );
    worker.stop();
    lose_slot_and_watermarks(&mut env);
    let plan = json(&env, &["recover", "--dry-run", "--json"]);
    assert!(
        plan["published"] == 0 && plan["delivered"] == 14,
        "{plan:#}"
    );
}
