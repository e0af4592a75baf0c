//! A change of topic, of format, of cluster or of a column's type raises no false alarm, and hides no later loss.

use std::sync::Arc;

use serde_json::{Value, json};

use super::edited_env;
use crate::support::oracle::Topic;
use crate::support::pruning::{
    EAGER, calm, prune, prune_leaving_unproven, release_incomparable, stored, watermark_passed,
};
use crate::support::servers::Kafka;
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::topics::{delete_records, produce};
use crate::support::verification::{miss_event, next_pass, verify};
use crate::support::worker::Worker;

/// Creates a topic and configures it. Returns the previous one.
fn switch_topic(env: &mut TestEnv, suffix: &str) -> Topic {
    let new = Topic::create(
        &env.brokers,
        &format!("{}.{suffix}", env.topic.name),
        2,
        &[],
    );
    switch_to(env, new)
}

fn switch_to(env: &mut TestEnv, topic: Topic) -> Topic {
    let previous = std::mem::replace(&mut env.topic, topic);
    env.write_config();
    previous
}

fn restart(env: &mut TestEnv, worker: &mut Worker) {
    worker.stop();
    env.wait_slot_released();
    *worker = env.start_streaming();
}

fn publish(env: &mut TestEnv, key: i64, events: i64) {
    env.insert(key, events);
    env.wait_confirmed();
}

/// Asserts the number of events with each reason, or with each verdict that has no reasons.
#[track_caller]
fn assert_verdicts(env: &TestEnv, code: i32, expected: Value) {
    let report = verify(env, &["--wait", "120"], code);
    let mut counts = serde_json::Map::new();
    for (class, count) in report["verdicts"].as_object().unwrap() {
        match report["reasons"][class].as_object() {
            Some(reasons) => counts.extend(reasons.clone()),
            None if count != 0 => _ = counts.insert(class.clone(), count.clone()),
            None => {}
        }
    }
    assert_eq!(Value::Object(counts), expected);
}

fn has_note(env: &TestEnv) -> bool {
    let report = env.run_retrying_timeouts(&["check", "--json"]).json();
    let notes = report["notes"].as_array().unwrap();
    notes.iter().any(|note| note["name"] == "topic_changed")
}

#[apply(test)]
#[before_release]
fn rows_of_the_old_worker_are_not_missing_after_a_recorded_change_of_topic() {
    let mut env = edited_env();
    env.init();
    let mut worker = env.start_streaming();
    publish(&mut env, 1, 2);
    let old = switch_topic(&mut env, "v2");
    env.run_ok(&["init", "--dry-run"]);
    assert!(has_note(&env));
    assert_verdicts(&env, 3, json!({ "missing": 2 }));

    assert!(env.run_ok(&["init"]).stdout.contains("recorded the change"));
    assert!(!has_note(&env));
    publish(&mut env, 2, 1);
    assert_verdicts(&env, 6, json!({ "earlier_topic": 3 }));

    // The new worker publishes what was written while none ran.
    worker.stop();
    env.wait_slot_released();
    env.insert(3, 1);
    old.delete();
    let mut worker = env.start_streaming();
    publish(&mut env, 4, 1);
    assert_verdicts(&env, 6, json!({ "earlier_topic": 3, "present": 2 }));
    assert_eq!(env.run(&["locate", "--key", "1"]).code, Some(6));
    assert!(env.run_ok(&["status"]).stdout.starts_with("FINE"));

    delete_records(&env, 0);
    assert_verdicts(&env, 3, json!({ "earlier_topic": 3, "missing": 2 }));
    env.run_ok(&["repair"]);
    assert_eq!(env.topic.read().len(), 2);
    worker.stop();
}

#[apply(test)]
fn rows_that_went_to_a_wrong_topic_are_missing_although_a_change_is_recorded() {
    let mut env = edited_env();
    env.init();
    let mut worker = env.start_streaming();
    publish(&mut env, 1, 1);
    switch_topic(&mut env, "v2");
    env.run_ok(&["init"]);

    let right = switch_topic(&mut env, "wrong");
    restart(&mut env, &mut worker);
    publish(&mut env, 2, 2);
    switch_to(&mut env, right);
    restart(&mut env, &mut worker);
    env.run_ok(&["init"]);
    assert_verdicts(&env, 3, json!({ "earlier_topic": 1, "missing": 2 }));
    worker.stop();
}

#[apply(test)]
#[before_release]
fn only_a_recorded_change_of_format_excuses_the_earlier_rows() {
    let mut env = edited_env();
    let use_format = |env: &mut TestEnv, setting: &str| {
        let topic = &env.topic.name;
        let outbox = format!("[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}'\n{setting}\n");
        env.configure(set().outbox(outbox));
    };
    use_format(&mut env, "");
    env.init();
    let mut worker = env.start_streaming();
    publish(&mut env, 1, 2);

    use_format(&mut env, "key_format = 'integer'");
    assert_verdicts(&env, 3, json!({ "missing": 2 }));
    assert!(env.run_ok(&["init"]).stdout.contains("recorded the change"));
    restart(&mut env, &mut worker);
    publish(&mut env, 2, 1);
    assert_verdicts(&env, 6, json!({ "earlier_format": 2, "present": 1 }));

    // A wrong deployment is rolled back.
    use_format(&mut env, "key_format = 'integer'\nid_header = 'wrong'");
    restart(&mut env, &mut worker);
    publish(&mut env, 3, 1);
    use_format(&mut env, "key_format = 'integer'");
    restart(&mut env, &mut worker);
    env.run_ok(&["init"]);
    let expected = json!({ "earlier_format": 2, "present": 1, "missing": 1 });
    assert_verdicts(&env, 3, expected);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_change_of_topic_is_recorded_after_the_restart_and_without_an_earlier_record() {
    let mut env = edited_env();
    env.init();
    // Earlier releases wrote no such record.
    env.sql("DELETE FROM outbox_tailer.audit WHERE action = 'destinations'");
    let mut worker = env.start_streaming();
    publish(&mut env, 1, 2);
    assert!(!has_note(&env));
    switch_topic(&mut env, "v2");
    restart(&mut env, &mut worker);
    publish(&mut env, 2, 1);
    assert!(has_note(&env));

    env.run_ok(&["init"]);
    delete_records(&env, 0);
    assert_verdicts(&env, 3, json!({ "earlier_topic": 2, "missing": 1 }));
    worker.stop();
}

#[apply(test)]
#[before_release]
fn rows_are_not_missing_after_an_accepted_change_of_cluster() {
    let mut env = edited_env();
    env.init();
    let mut worker = env.start_streaming();
    publish(&mut env, 1, 2);
    worker.stop();
    env.wait_slot_released();
    env.insert(2, 1);
    env.kafka = Arc::new(Kafka::start(&[]));
    env.brokers = env.kafka.brokers();
    let moved = Topic::create(&env.brokers, &env.topic.name, 6, &[]);
    switch_to(&mut env, moved);
    env.run_ok(&["init", "--accept-kafka"]);

    let mut worker = env.start_streaming();
    assert_verdicts(&env, 6, json!({ "earlier_cluster": 2, "present": 1 }));
    delete_records(&env, 0);
    assert_verdicts(&env, 3, json!({ "earlier_cluster": 2, "missing": 1 }));
    worker.stop();
}

/// Sets up an outbox whose values are all spelled otherwise than stricter types would spell them.
fn loosely_typed(env: &mut TestEnv) {
    env.sql(
        "CREATE TABLE loose (n serial PRIMARY KEY, id varchar(40) DEFAULT upper(gen_random_uuid()::text), key text, payload text,
                             amount numeric DEFAULT 1.5, at timestamp DEFAULT '2020-01-01 00:00:00.123456')",
    );
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'loose'\ntopic = '{}'\nid = 'id'\nkey = 'key'\npayload = 'payload'\norder = 'n'\n\
         headers = [{{ name = 'amount', column = 'amount' }}, {{ name = 'at', column = 'at' }}]\n",
        env.topic.name
    )));
    env.init();
}

fn publish_loose(env: &mut TestEnv, key: &str) {
    let before = env.topic.read().len();
    env.sql(&format!(
        r#"INSERT INTO loose (key, payload) VALUES ('{key}', '{{"b":1,"a":2}}')"#
    ));
    env.topic.wait_for_count(before + 1);
}

#[apply(test)]
#[before_release]
fn only_the_rows_and_parts_whose_type_has_changed_may_differ() {
    let mut env = edited_env();
    loosely_typed(&mut env);
    let mut worker = env.start_streaming();
    publish_loose(&mut env, "1");
    publish_loose(&mut env, "2");
    let replace_last_value = |env: &TestEnv| {
        let mut messages = env.topic.read();
        messages.sort_by_key(|message| message.key());
        messages.last_mut().unwrap().value = Some(b"{}".to_vec());
        delete_records(env, 0);
        produce(&env.topic, &messages);
    };
    replace_last_value(&env);
    env.sql("ALTER TABLE loose ALTER payload SET NOT NULL");
    assert_verdicts(&env, 3, json!({ "present": 1, "value": 1 }));

    env.sql("ALTER TABLE loose ALTER payload TYPE jsonb USING payload::jsonb");
    // These replace the transaction ids in the table's own catalog rows.
    env.sql("ALTER TABLE loose ALTER payload SET DEFAULT '{}'; GRANT SELECT ON loose TO PUBLIC");
    env.sql("VACUUM FULL loose");
    publish_loose(&mut env, "3");
    assert_verdicts(&env, 6, json!({ "type_changed": 2, "present": 1 }));
    replace_last_value(&env);
    assert_verdicts(&env, 3, json!({ "type_changed": 2, "value": 1 }));
    worker.stop();
}

#[apply(test)]
#[before_release]
fn retyped_headers_keys_and_ids_find_their_records_and_explain_no_other_fault() {
    let mut env = edited_env();
    loosely_typed(&mut env);
    let mut worker = env.start_streaming();
    for key in ["01", "02", "03"] {
        publish_loose(&mut env, key);
    }
    let mut messages = env.topic.wait_for_count(3);
    messages[1].value = Some(b"{}".to_vec());
    delete_records(&env, 0);
    produce(&env.topic, &messages[..2]);
    for change in [
        "at TYPE timestamptz",
        "at TYPE timestamptz(0)",
        "amount TYPE numeric(10, 2)",
        "id DROP DEFAULT, ALTER id TYPE uuid USING id::uuid",
        "key TYPE bigint USING key::bigint",
    ] {
        env.sql(&format!(
            "SET timezone = 'UTC'; ALTER TABLE loose ALTER {change}"
        ));
        let expected = json!({ "type_changed": 1, "value": 1, "missing": 1 });
        assert_verdicts(&env, 3, expected);
    }
    worker.stop();
}

#[apply(test)]
fn the_rows_from_before_the_changes_raise_no_alarm_and_are_pruned_after_a_release() {
    let mut env = calm();
    env.exempt(EVENTS, "they are in two topics");
    env.exempt(POSITIONS, "they are in two topics");
    env.configure(set().worker(format!("{EAGER}\n[verify]\ninterval = '1s'")));
    env.sql("ALTER TABLE outbox_event ALTER payload TYPE json");
    let insert = |env: &mut TestEnv, key: i64| {
        env.sql(&format!(
            r#"INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES ({key}, 1, 'Paid', '{{"a":1}}')"#
        ));
        env.wait_confirmed();
    };
    env.init();
    let mut worker = env.start_streaming();
    insert(&mut env, 1);
    let old = switch_topic(&mut env, "v2");
    env.run_ok(&["init"]);
    restart(&mut env, &mut worker);
    old.delete();
    insert(&mut env, 2);

    env.sql("ALTER TABLE outbox_event ALTER payload TYPE jsonb");
    assert_verdicts(&env, 6, json!({ "earlier_topic": 1, "type_changed": 1 }));
    assert_eq!(next_pass(&mut env)["unverified_events"], json!({}));
    assert!(env.run_ok(&["status"]).stdout.starts_with("FINE"));
    watermark_passed(&mut env);
    prune_leaving_unproven(&env, &[]);
    release_incomparable(&env);
    prune(&env, &[]);
    assert_eq!(env.value::<i64>("SELECT count(*) FROM outbox_event"), 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn init_clears_the_alert_of_an_unrecorded_change_but_not_that_of_an_earlier_loss() {
    let mut env = calm();
    env.exempt(EVENTS, "they are in two topics");
    env.exempt(POSITIONS, "they are in two topics");
    let verify_every = |env: &mut TestEnv, interval: &str| {
        env.configure(set().worker(format!("{EAGER}\n[verify]\ninterval = '{interval}'")));
    };
    verify_every(&mut env, "1s");
    env.init();
    let mut worker = env.start_streaming();
    // An update is not published, so the new id has no record.
    publish(&mut env, 1, 1);
    env.sql("UPDATE outbox_event SET event_id = gen_random_uuid()");
    assert_eq!(
        next_pass(&mut env)["unverified_events"],
        json!({ "missing": 1 })
    );
    worker.stop();
    env.wait_slot_released();

    env.configure(set().worker(EAGER));
    let mut worker = env.start_streaming();
    publish(&mut env, 2, 2);
    verify_every(&mut env, "1s");
    switch_topic(&mut env, "v2");
    restart(&mut env, &mut worker);
    assert_eq!(
        next_pass(&mut env)["unverified_events"],
        json!({ "missing": 3 })
    );
    assert!(
        env.run(&["status"])
            .stdout
            .contains("has not recorded a change of topic")
    );

    env.run_ok(&["init"]);
    assert_eq!(
        next_pass(&mut env)["unverified_events"],
        json!({ "missing": 1 })
    );
    worker.stop();
}

#[apply(test)]
fn expired_events_of_a_replaced_table_are_not_missing_with_a_publication_of_all_tables() {
    let mut env = edited_env();
    env.configure(set().worker(EAGER));
    env.topic.set("retention.ms", "86400000");
    let publication = env.publication.clone();
    env.sql(&format!(
        "CREATE PUBLICATION {publication} FOR ALL TABLES WITH (publish = 'insert, update')"
    ));
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 5);
    watermark_passed(&mut env);
    worker.stop();
    env.drop_slot();
    env.sql("CREATE TABLE fresh (LIKE outbox_event INCLUDING ALL)");
    env.sql("INSERT INTO fresh SELECT * FROM outbox_event");
    env.sql("ALTER TABLE outbox_event RENAME TO former; ALTER TABLE fresh RENAME TO outbox_event");
    env.run_ok(&["recover", "--wait", "100"]);

    // This event is too young to have expired, and a GRANT does not put that in doubt.
    let mut worker = env.start_streaming();
    watermark_passed(&mut env);
    env.insert(1, 1);
    env.sql("GRANT SELECT ON outbox_event TO PUBLIC");
    watermark_passed(&mut env);
    delete_records(&env, 0);
    // Retention explains absent records only if the stream is old enough.
    env.sql("UPDATE outbox_tailer.audit SET at = at - interval '1 year' WHERE action = 'init'");
    let report = verify(&env, &[], 3);
    assert_eq!(report["verdicts"]["cannot_tell"], 5, "{report:#}");
    assert_eq!(report["verdicts"]["missing"], 1, "{report:#}");
    worker.stop();
}

#[apply(test)]
fn the_row_of_an_event_that_precedes_a_new_topic_is_kept_without_an_alarm() {
    let mut env = calm();
    env.exempt(EVENTS, "the stream misses an event");
    env.exempt(POSITIONS, "the test advances the position");
    env.configure(set().worker(format!("{EAGER}\n[verify]\ninterval = '1s'")));
    env.init();
    let mut worker = env.start_streaming();
    publish(&mut env, 1, 2);
    next_pass(&mut env);
    worker.stop();
    let missed = miss_event(&mut env);
    switch_topic(&mut env, "v2");
    assert!(
        env.run_ok(&["init"])
            .stderr
            .contains("under the old configuration")
    );
    let mut worker = env.start_streaming();
    worker.wait_for_log("prune keeps the rows of 1 event");
    assert_eq!(next_pass(&mut env)["unverified_events"], json!({}));
    watermark_passed(&mut env);
    prune_leaving_unproven(&env, &[]);
    assert_eq!(Vec::from_iter(stored(&mut env)), [missed]);
}
