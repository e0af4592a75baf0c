//! `locate` finds the records of one event or one key, with or without their rows.

use std::sync::Arc;

use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use serde_json::{Value, json};

use crate::support::eventually;
use crate::support::oracle::Message;
use crate::support::outboxes::{edited, two_tenants};
use crate::support::servers::{self, Postgres, free_port};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, TestEnv};
use crate::support::topics::{delete_records, produce};
use crate::support::unpublishable::{insert, insert_too_large, small_limit, text_outbox};

#[track_caller]
fn locate(env: &TestEnv, arguments: &[&str], code: i32) -> Value {
    let output =
        env.run_retrying_timeouts(&[&["locate", "--json", "--wait", "120"], arguments].concat());
    assert_eq!(output.code, Some(code), "{output:#?}");
    output.json()
}

/// Returns the revision, the state and the offsets of each event.
fn outline(story: &Value) -> Value {
    let events = story["events"].as_array().unwrap().iter();
    let outline = |event: &Value| {
        let records = event["records"].as_array().unwrap().iter();
        json!([
            event["revision"],
            event["state"],
            Value::from_iter(records.map(|record| record["offset"].clone()))
        ])
    };
    events.map(outline).collect()
}

/// Returns the number of offsets that were read in each partition that has any.
fn searched(env: &TestEnv, story: &Value) -> Vec<i64> {
    let ranges = story["searched"][&env.topic.name]
        .as_array()
        .unwrap()
        .iter();
    let lengths =
        ranges.map(|range| range["end"].as_i64().unwrap() - range["start"].as_i64().unwrap());
    lengths.filter(|length| *length > 0).collect()
}

#[apply(test)]
fn the_story_of_a_key_has_its_duplicates_holes_and_consumer_group() {
    let mut env = edited(TestEnv::new());
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 6);
    (2..8).for_each(|key| env.insert(key, 1));
    let (own, others): (Vec<Message>, Vec<Message>) = env
        .topic
        .wait_for_count(12)
        .into_iter()
        .partition(|message| message.key() == "1");
    let partition = own[0].partition;
    let base = env.topic.end_offsets()[partition as usize];
    delete_records(&env, 0);
    produce(&env.topic, &[0, 3, 3, 5].map(|at| own[at].clone()));
    produce(&env.topic, &others);
    env.sql("DELETE FROM outbox_event WHERE order_id = 1 AND revision <= 3");

    let story = locate(&env, &["--key", "01"], 3);
    let expected = json!([
        ["1", "row_gone", [base]],
        ["4", "present", [base + 1, base + 2]],
        ["5", "missing", []],
        ["6", "present", [base + 3]]
    ]);
    assert_eq!(outline(&story), expected);
    assert_eq!(story["holes"], json!([{ "first": 2, "last": 3 }]));

    let gone = locate(&env, &["--id", &own[0].id().to_uppercase()], 0);
    assert_eq!(outline(&gone), json!([["1", "row_gone", [base]]]));
    assert_eq!(gone["events"][0]["key"], "1");
    assert_eq!(locate(&env, &["--id", &own[1].id()], 6)["count"], 0);
    assert_eq!(searched(&env, &locate(&env, &["--key", "2"], 0)).len(), 1);
    env.assert_usage_error(&["locate", "--key", "one"], &["invalid row selection"]);

    let group = format!("{} billing", env.topic.name);
    let mut config = ClientConfig::new();
    config
        .set("bootstrap.servers", &env.topic.brokers)
        .set("group.id", &group);
    let consumer: BaseConsumer = config.create().unwrap();
    let mut offsets = TopicPartitionList::new();
    offsets
        .add_partition_offset(&env.topic.name, partition, Offset::Offset(base + 2))
        .unwrap();
    eventually("the offset is committed", || {
        consumer.commit(&offsets, CommitMode::Sync).ok()
    });
    let story = locate(&env, &["--id", &own[3].id(), "--group", &group], 0);
    let records = story["events"][0]["records"].as_array().unwrap().iter();
    assert_eq!(
        Value::from_iter(records.map(|record| record["group"]["committed_past"].clone())),
        json!([true, false])
    );
    let text = env
        .run_ok(&["locate", &own[3].id(), "--group", "nobody"])
        .stdout;
    let duplicate = format!(
        "duplicate: topic {}, partition {partition}, offset {}, timestamp 20",
        env.topic.name,
        base + 2
    );
    assert!(
        text.contains(&duplicate) && text.contains("has committed no offset"),
        "{text}"
    );
    worker.stop();
}

#[apply(test)]
fn only_the_records_around_a_known_time_are_read() {
    let postgres = Arc::new(Postgres::start(&["track_commit_timestamp=on"]));
    let mut env = edited(TestEnv::on(postgres, servers::shared_kafka()));
    env.sql("ALTER TABLE outbox_event ADD at timestamptz NOT NULL DEFAULT now()");
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{}'\nkey_format = 'json'\ntimestamp_column = 'at'\n",
        env.topic.name
    )));
    env.init();
    let mut worker = env.start_streaming();
    // Revision 100 has the time of its commit, and each other one is ten minutes after its predecessor.
    let event = |revisions: &str| {
        format!(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload, at)
             SELECT 1, n, 'T', '1', now() + interval '10 min' * least(n - 100, 5) FROM generate_series({revisions}) n"
        )
    };
    env.sql(&event("1, 150"));
    let messages = env.topic.wait_for_count(150);

    let story = locate(&env, &["--id", &messages[99].id()], 0);
    assert_eq!(outline(&story), json!([["100", "present", [99]]]));
    assert_eq!(searched(&env, &story), [11]);
    // A record that is not where its time suggests is still found.
    assert_eq!(
        searched(&env, &locate(&env, &["--id", &messages[9].id()], 0)),
        [150]
    );

    let at: String = env.value("SELECT at::text FROM outbox_event WHERE revision = 10");
    env.sql("DELETE FROM outbox_event");
    let story = locate(&env, &["--id", &messages[9].id(), "--at", &at], 0);
    assert_eq!(
        (outline(&story), searched(&env, &story)),
        (json!([["10", "row_gone", [9]]]), vec![11])
    );
    assert_eq!(
        locate(&env, &["--key", "1", "--limit", "2"], 0)["count"],
        150
    );
    env.assert_usage_error(
        &["locate", "--id", &messages[9].id(), "--at", "soon"],
        &["invalid time"],
    );
    worker.stop();
}

#[apply(test)]
fn a_dead_letter_in_a_topic_that_fits_the_template_belongs_to_its_row() {
    let mut env = small_limit("");
    env.exempt(EVENTS, "the events are in another table");
    let topic = env.topic.name.clone();
    env.sql(
        "CREATE TABLE texts (id bigint PRIMARY KEY, aggregateid text, type text, payload text)",
    );
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'texts'\npreset = 'debezium'\ntopic = '{{type}}'\n\
         on_poison = 'dead_letter'\ndead_letter_topic = '{topic}.dead'\n"
    )));
    env.init();
    let mut worker = env.start_streaming();
    env.sql(&format!(
        "INSERT INTO texts VALUES (1, 'k', '{topic}', repeat('x', 200000))"
    ));
    let recorded =
        "SELECT count(*) = 1 FROM outbox_tailer.set_aside JOIN outbox_tailer.position USING (slot)";
    eventually("the dead letter is recorded", || {
        env.value::<bool>(recorded).then_some(())
    });
    let story = locate(&env, &["--key", "k"], 0);
    assert_eq!(outline(&story), json!([[null, "accounted_for", [0]]]));
    worker.stop();
}

#[apply(test)]
fn a_parked_event_is_explained_even_if_its_row_is_gone() {
    let mut env = text_outbox("on_poison = 'park_key'");
    insert_too_large(&mut env, "1", "a");
    insert(&mut env, "2", "b", "{}");
    assert_eq!(
        locate(&env, &["--id", "2"], 6)["events"][0]["state"],
        "pending"
    );
    let mut worker = env.start_streaming();
    assert_eq!(
        locate(&env, &["--id", "1"], 0)["events"][0]["reason"],
        "parked"
    );
    env.sql("DELETE FROM texts");
    assert_eq!(
        locate(&env, &["--id", "1"], 0)["events"][0]["reason"],
        "parked"
    );
    worker.stop();
}

#[apply(test)]
#[before_release]
fn another_tenants_event_with_the_same_id_and_key_is_no_duplicate() {
    let mut env = two_tenants();
    env.init();
    let mut worker = env.start_streaming();
    // The events with id 1 differ, and those with id 2 are identical.
    env.sql("INSERT INTO a.events (aggregateid, payload) VALUES ('k', 'of a'), ('k', 'same')");
    env.sql("INSERT INTO b.events (aggregateid, payload) VALUES ('k', 'of b'), ('k', 'same')");
    let messages = env.topic.wait_for_count(4);
    produce(&env.topic, &messages[2..3]);

    let found = |env: &TestEnv, arguments: &[&str]| {
        outline(&locate(env, &[arguments, &["--whole-topic"]].concat(), 0))
    };
    let (of_a, of_b) = (
        json!(["1", "present", [0]]),
        json!(["1", "present", [2, 4]]),
    );
    assert_eq!(found(&env, &["--id", "1"]), json!([of_a, of_b]));
    assert_eq!(
        found(&env, &["--id", "1", "--table", "a.events"]),
        json!([of_a])
    );
    assert_eq!(
        found(&env, &["--id", "1", "--table", "b.events"]),
        json!([of_b])
    );
    let text = env.run_ok(&["locate", "--id", "2"]).stdout;
    assert_eq!(text.matches("  record: ").count(), 2, "{text}");

    env.sql("DELETE FROM a.events");
    let gone = json!([null, "row_gone", [0]]);
    assert_eq!(
        found(&env, &["--id", "1", "--table", "b.events"]),
        json!([gone, of_b])
    );
    env.sql("DELETE FROM b.events");
    assert_eq!(
        found(&env, &["--id", "1"]),
        json!([gone, [null, "row_gone", [2, 4]]])
    );
    let text = env.run_ok(&["locate", "--id", "1"]).stdout;
    assert!(text.contains("of a.events or another table"), "{text}");
    worker.stop();
}

#[apply(test)]
#[before_release]
fn commands_that_read_the_topic_explain_why_kafka_is_unreachable() {
    let mut env = TestEnv::new();
    env.init();
    env.start_streaming().stop();
    env.insert(1, 3);
    env.brokers = format!("127.0.0.1:{}", free_port());
    env.write_config();
    for command in [&["locate", "--key", "1"][..], &["verify", "--wait", "0"]] {
        let output = env.run(command);
        assert_ne!(output.code, Some(0), "{output:#?}");
        let advice = "start the brokers, or correct kafka.brokers";
        assert!(output.stderr.contains(advice), "{output:#?}");
    }
}
