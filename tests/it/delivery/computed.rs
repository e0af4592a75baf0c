//! Maps for the topic and for a header, and templates for the key. The stream and the commands that
//! read stored rows in SQL must agree on them.

use serde_json::json;

use crate::support::oracle::{Message, Topic};
use crate::support::pruning::{prune, watermark_passed};
use crate::support::servers::{no_row_filters, shared_kafka, shared_postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, RESTRICT_MESSAGES, TestEnv};
use crate::support::topics::delete_records;
use crate::support::verification::{sorted, verify};

/// The two collations conflict unless the key's expression chooses one.
const TABLE: &str = r#"CREATE TABLE events (
  id bigserial PRIMARY KEY, type char(8) DEFAULT 'paid', tenant char(4) COLLATE "C" DEFAULT 'a',
  region text COLLATE "POSIX" DEFAULT 'eu', urgent boolean DEFAULT true, payload jsonb DEFAULT '{"user": 7}')"#;

fn environment(tables: &str) -> TestEnv {
    let mut env = TestEnv::with(shared_postgres(), shared_kafka(), tables, &[]);
    env.exempt(EVENTS, "the events are in another table");
    env.exempt(POSITIONS, "recover creates the slot before the position");
    env.settings.worker = "idle_interval_ms = 200\nwatermark_interval_ms = 200".to_owned();
    env
}

/// Configures the table `events`. `TOPIC` in `lines` stands for the test's topic.
fn configure(env: &mut TestEnv, lines: &str) {
    let lines = lines.replace("TOPIC", &env.topic.name);
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'events'\npreset = 'debezium-router'\n{lines}\n"
    )));
}

fn other_topic(env: &TestEnv) -> Topic {
    Topic::create(&env.brokers, &format!("{}.other", env.topic.name), 1, &[])
}

/// Returns the sorted id, key and `header` of each record.
fn summary(messages: &[Message], header: &str) -> Vec<String> {
    sorted(messages.iter().map(|message| {
        let key = message
            .key
            .as_ref()
            .map_or("NULL".into(), |_| message.key());
        let value = message.headers.iter().find(|(name, _)| name == header);
        let value = value.and_then(|(_, value)| value.as_deref());
        let value = String::from_utf8_lossy(value.unwrap_or(b"NULL"));
        format!("{} [{key}] {value}", message.id())
    }))
}

#[apply(test)]
#[before_release]
fn the_stream_and_every_command_build_the_same_topic_key_and_header() {
    let mut env = environment(TABLE);
    let other = other_topic(&env);
    // The template is longer than an identifier may be.
    configure(
        &mut env,
        r#"topic = { column = 'type', map = { paid = 'TOPIC' }, default = 'TOPIC.other' }
        key = "{tenant}'%\\{region}:{urgent}:{the_user_whose_number_is_in_the_payload_column}"
        null_key = 'spread'
        headers = [{ name = 'rank', column = 'urgent', map = { true = 'high', false = 'low' } }]
        members.the_user_whose_number_is_in_the_payload_column = { column = 'payload', path = 'user' }"#,
    );
    let insert = "INSERT INTO events (type, urgent) VALUES ('paid', true), ('paid', NULL), ('sent', false), (NULL, true)";
    let (high, low) = (r"a   '%\eu:t:7", r"a   '%\eu:f:7");

    env.sql(insert);
    env.run_ok(&["init", "--publish-existing", "--wait", "100"]);
    let mut worker = env.start_streaming();
    env.sql(insert);
    other.wait_for_count(4);
    env.topic.wait_for_count(4);
    worker.stop();
    env.sql(insert);
    env.drop_slot();
    env.run_ok(&["recover", "--wait", "100"]);

    let expected = |records: [(i32, String); 2]| {
        let round = |before| {
            records
                .clone()
                .map(|(n, rest)| format!("{} {rest}", before + n))
        };
        sorted([0, 4, 8].into_iter().flat_map(round))
    };
    assert_eq!(
        summary(&env.topic.read(), "rank"),
        expected([(1, format!("[{high}] high")), (2, "[NULL] NULL".into())])
    );
    assert_eq!(
        summary(&other.read(), "rank"),
        expected([(3, format!("[{low}] low")), (4, format!("[{high}] high"))])
    );

    let mut worker = env.start_streaming();
    assert_eq!(verify(&env, &[], 0)["verdicts"]["present"], 12);
    assert_eq!(verify(&env, &["--key", high], 0)["compared"], 6);
    let located = env.run_ok(&["locate", "--key", low]).stdout;
    assert!(located.contains(&other.name), "{located}");
    env.run_ok(&["backfill", "--key", low]);
    assert_eq!(
        summary(&other.read()[6..], "rank"),
        sorted([3, 7, 11].map(|id| format!("{id} [{low}] low")))
    );
    let checked = env.run(&["check"]).stdout;
    assert!(checked.contains("0 faults"), "{checked}");
    watermark_passed(&mut env);
    prune(&env, &[]);
    assert_eq!(env.value::<i64>("SELECT count(*) FROM events"), 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn an_unlisted_value_parks_its_key_until_the_map_has_it() {
    let mut env = environment(TABLE);
    let with_entries = |env: &mut TestEnv, topics: &str, headers: &str| {
        let lines = format!(
            "topic = {{ column = 'type', map = {{ paid = 'TOPIC' {topics} }} }}
            key = '{{tenant}}:{{urgent}}'
            headers = [{{ name = 'zone', column = 'region', map = {{ eu = 'Europe' {headers} }} }}]
            on_poison = 'park_key'"
        );
        configure(env, &lines);
    };
    with_entries(&mut env, "", "");
    // `init` parks the first event from the table, and the stream must recognize its key.
    env.sql("INSERT INTO events (type) VALUES ('sent')");
    env.run_ok(&["init", "--publish-existing", "--wait", "100"]);
    let mut worker = env.start_streaming();
    env.sql("INSERT INTO events (tenant, region) VALUES ('a', 'eu'), ('b', 'us'), ('b', 'eu'), ('c', 'eu')");
    assert_eq!(
        summary(&env.topic.wait_for_count(1), "zone"),
        ["5 [c   :t] Europe"]
    );
    watermark_passed(&mut env);
    let parked = env.run(&["parked"]).stdout;
    for reason in [
        "the map of the topic has neither",
        "the map of header zone has neither",
    ] {
        assert!(parked.contains(reason), "{parked}");
    }
    prune(&env, &[]);
    let kept: Vec<i64> = env.value("SELECT array_agg(id ORDER BY id) FROM events");
    assert_eq!(kept, [1, 2, 3, 4]);
    worker.stop();

    with_entries(&mut env, ", sent = 'TOPIC'", ", us = 'America'");
    let mut worker = env.start_streaming();
    env.run_ok(&["parked", "--retry"]);
    let messages = env.topic.wait_for_count(5);
    for (key, ids) in [("a   :t", ["1", "2"]), ("b   :t", ["3", "4"])] {
        let own = messages.iter().filter(|message| message.key() == key);
        assert_eq!(Vec::from_iter(own.map(Message::id)), ids);
    }
    assert!(summary(&messages, "zone").contains(&"3 [b   :t] America".to_owned()));
    worker.stop();
}

#[apply(test)]
fn a_new_entry_lets_init_continue_without_duplicates() {
    let mut env = environment(TABLE);
    let with_entries = |env: &mut TestEnv, more: &str| {
        let topic = format!("topic = {{ column = 'type', map = {{ paid = 'TOPIC' {more} }} }}");
        configure(env, &format!("{topic}\nkey = 'k{{tenant}}'"));
    };
    with_entries(&mut env, "");
    env.sql("INSERT INTO events (type) VALUES ('paid'), ('paid'), ('sent')");
    let stopped = env.run(&["init", "--publish-existing", "--wait", "100"]);
    assert!(
        stopped.stderr.contains("the map of the topic"),
        "{stopped:#?}"
    );
    assert_eq!(env.topic.read().len(), 2);
    with_entries(&mut env, ", sent = 'TOPIC'");
    env.run_ok(&["init", "--publish-existing", "--wait", "100"]);
    assert_eq!(
        Vec::from_iter(env.topic.read().iter().map(Message::id)),
        ["1", "2", "3"]
    );
}

#[apply(test)]
#[before_release]
fn init_records_an_edited_map_or_template_but_no_new_entry() {
    let mut env = environment(TABLE);
    let other = other_topic(&env);
    let edit = |env: &mut TestEnv, entries: &str, key: &str| {
        let topic = format!("topic = {{ column = 'type', map = {{ {entries} }} }}");
        configure(env, &format!("{topic}\nkey = '{key}'"));
    };
    let publish_one = |env: &mut TestEnv| {
        let mut worker = env.start_streaming();
        env.sql("INSERT INTO events DEFAULT VALUES");
        watermark_passed(env);
        worker.stop();
        env.wait_slot_released();
    };
    let key = "{tenant}:{region}";
    edit(&mut env, "paid = 'TOPIC.other'", key);
    env.run_ok(&["init"]);
    publish_one(&mut env);
    assert_eq!(other.read().len(), 1);

    edit(&mut env, "paid = 'TOPIC'", key);
    assert!(env.run(&["check"]).stdout.contains("topic_changed"));
    let said = env.run_ok(&["init"]).stdout;
    assert!(said.contains("recorded the change of topic"), "{said}");
    publish_one(&mut env);
    delete_records(&env, 0);

    // The new entry neither forgets the earlier change, nor excuses the loss after it.
    let assert_verdicts = |env: &TestEnv| {
        let report = verify(env, &[], 3);
        assert_eq!(
            report["reasons"]["cannot_tell"],
            json!({ "earlier_topic": 1 }),
            "{report:#}"
        );
        assert_eq!(report["verdicts"]["missing"], 1);
    };
    edit(&mut env, "paid = 'TOPIC', sent = 'TOPIC'", key);
    assert!(!env.run(&["check"]).stdout.contains("topic_changed"));
    assert_verdicts(&env);
    let said = env.run_ok(&["init"]).stdout;
    assert!(!said.contains("the change of"), "{said}");
    env.start_streaming().stop();
    assert_verdicts(&env);

    edit(&mut env, "paid = 'TOPIC', sent = 'TOPIC.other'", key);
    let said = env.run_ok(&["init"]).stdout;
    assert!(said.contains("recorded the change of topic"), "{said}");
    edit(
        &mut env,
        "paid = 'TOPIC', sent = 'TOPIC.other'",
        "{tenant}/{region}",
    );
    let said = env.run_ok(&["init"]).stdout;
    assert!(
        said.contains("recorded the change of key") && !said.contains("change of topic"),
        "{said}"
    );
}

#[apply(test)]
#[before_release]
fn a_column_whose_name_has_braces_is_no_template() {
    let mut env = environment(
        r#"CREATE TABLE events (id serial PRIMARY KEY, "{a}:{b}" integer DEFAULT 1, a text DEFAULT 'a', payload text)"#,
    );
    configure(
        &mut env,
        "topic = 'TOPIC'\nkey = '{a}:{b}'\nkey_format = 'integer'",
    );
    env.sql("INSERT INTO events DEFAULT VALUES");
    env.run_ok(&["init", "--publish-existing", "--wait", "100"]);
    let mut worker = env.start_streaming();
    env.sql("INSERT INTO events DEFAULT VALUES");
    for message in env.topic.wait_for_count(2) {
        assert_eq!(message.key, Some(vec![0, 0, 0, 1]));
    }
    watermark_passed(&mut env);
    assert_eq!(verify(&env, &[], 0)["verdicts"]["present"], 2);
    worker.stop();

    for (lines, says) in [
        ("key = '{a}:{c}'", r#"or "c""#),
        (
            "key = '{a}:{id}'\nkey_format = 'integer'",
            "a template gives text",
        ),
        (
            "key = '{a}'\nheaders = [{ name = 'h', column = '{a}' }]",
            r#"no column "{a}""#,
        ),
    ] {
        configure(&mut env, &format!("topic = 'TOPIC'\n{lines}"));
        env.assert_usage_error(&["init"], &[says]);
    }
}

#[apply(test)]
#[unless(no_row_filters)]
fn a_row_filter_requires_each_column_of_the_key() {
    let mut env = environment(
        "CREATE TABLE events (id text, tenant int NOT NULL, account int, n int, payload text)",
    );
    configure(&mut env, "topic = 'TOPIC'\nkey = '{tenant}:{account}'");
    env.configure(set().postgres("row_filter = true\nupdates = false"));
    env.sql(&format!(
        "CREATE PUBLICATION {} FOR TABLE events WHERE ((tenant + account) % 2 = 0)
           WITH (publish = 'insert', publish_via_partition_root = true)",
        env.publication
    ));
    env.assert_usage_error(&["init"], &["key column account", "allows NULL"]);

    // Only the primary key orders the stored rows, and their ids would give another order.
    env.sql("ALTER TABLE events ADD PRIMARY KEY (tenant, account, n)");
    env.run_ok(&["init"]);
    env.sql(
        "INSERT INTO events VALUES ('c', 1, 1, 1, 'p'), ('b', 1, 1, 2, 'p'), ('a', 1, 2, 1, 'p')",
    );
    // The filter has only the key's columns, so an update casts no doubt on the row that it leaves out.
    env.sql("UPDATE events SET payload = 'new' WHERE id = 'a'");
    env.drop_slot();
    let output = env.run_ok(&["recover", "--wait", "100"]);
    assert!(
        !format!("{output:?}").contains("might have matched"),
        "{output:#?}"
    );
    let messages = env.topic.read();
    let published = Vec::from_iter(
        messages
            .iter()
            .map(|it| format!("{} {}", it.id(), it.key())),
    );
    assert_eq!(published, ["c 1:1", "b 1:1"]);
}

#[apply(test)]
fn logical_messages_have_maps_and_templates_too() {
    let mut env = environment("CREATE TABLE unused ()");
    env.sql(RESTRICT_MESSAGES);
    env.configure(set().outbox(format!(
        "[[outbox]]
        prefix = 'orders'
        topic = {{ column = 'type', map = {{ paid = '{}' }} }}
        key = '{{tenant}}:{{user}}'
        headers = [{{ name = 'class', column = 'type', map = {{ sent = 'Sent' }}, default = 'Event' }}]",
        env.topic.name
    )));
    env.run_ok(&["init"]);
    let mut worker = env.start_streaming();
    let content = json!({ "id": 1, "type": "paid", "tenant": "a", "user": 7, "payload": "x" });
    env.sql(&format!(
        "SELECT pg_logical_emit_message(true, 'orders', '{content}')"
    ));
    assert_eq!(
        summary(&env.topic.wait_for_count(1), "class"),
        ["1 [a:7] Event"]
    );
    worker.stop();
}
