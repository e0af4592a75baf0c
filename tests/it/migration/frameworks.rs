//! Runs the recipes of `examples/frameworks` on each framework's table, and compares the records with
//! those that the framework's own relay would send. The comments name the source files that the
//! tables, rows and records were derived from.

mod column_types;
mod commands;
mod delayed;
mod members;

use serde_json::{Value, json};

use crate::support::frameworks::TABLES;
use crate::support::oracle::{Message, Topic};
use crate::support::servers::{ROOT, no_row_filters, shared_kafka, shared_postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::verification::verify;

const FREQUENT_WATERMARKS: &str = "idle_interval_ms = 200\nwatermark_interval_ms = 200";

/// A record's key, value and headers.
type Record = (
    Option<Vec<u8>>,
    Option<Vec<u8>>,
    Vec<(String, Option<Vec<u8>>)>,
);

/// A framework's name, and a function that returns an INSERT and its records. The function takes
/// the topic and a digit that makes the ids unique.
type Recipe = (&'static str, fn(&str, u32) -> (String, Vec<Record>));

fn record(key: Option<&str>, value: &str, headers: &[(&str, &str)]) -> Record {
    let header = |(name, value): &(&str, &str)| (name.to_string(), Some(value.as_bytes().to_vec()));
    let headers = headers.iter().map(header).collect();
    (key.map(Vec::from), Some(value.into()), headers)
}

fn parts(message: Message) -> Record {
    (message.key, message.value, message.headers)
}

/// `MessageWithDestination.java` and `MessageWithDestinationPublishingStrategy.java` in eventuate-cdc.
fn eventuate(topic: &str, n: u32) -> (String, Vec<Record>) {
    let [first, second] = [1, 2].map(|at| format!("0000018c-{n}{at}"));
    let keyed = format!(r#"{{"PARTITION_ID":"order-7","ID":"{first}"}}"#);
    let plain = format!(r#"{{"ID":"{second}"}}"#);
    let value = |headers| format!(r#"{{"payload":"{{\"n\":1}}","headers":{headers}}}"#);
    (
        format!(
            r#"INSERT INTO eventuate.message (id, destination, headers, payload)
               VALUES ('{first}', '{topic}', '{keyed}', '{{"n":1}}'), ('{second}', '{topic}', '{plain}', '{{"n":1}}')"#
        ),
        vec![
            record(Some("order-7"), &value(&keyed), &[("id", &first)]),
            record(Some(&second), &value(&plain), &[("id", &second)]),
        ],
    )
}

/// `ICapPublisher.Default.cs`, `ISerializer.JsonUtf8.cs` and `ITransport.Kafka.cs`.
fn cap(topic: &str, n: u32) -> (String, Vec<Record>) {
    let [keyed, plain, delayed] = [1, 2, 3].map(|at| format!("17000000000000000{n}{at}"));
    let row = |id: &str, more: &str, value: &str| {
        let headers = format!(r#"{{{more}"cap-msg-id":"{id}","cap-msg-type":"List\u00601"}}"#);
        format!(
            r#"({id}, 'v1', '{topic}', '{{"Headers":{headers},"Value":{value}}}', 0, now(), NULL, 'Scheduled')"#
        )
    };
    // A body that resembles a delayed message's headers must pass the row filter.
    let body = r#"{"Note":"\u00E9","cap-delaytime":1.50}"#;
    let rows = [
        row(&keyed, r#""cap-kafka-key":"order\u002B7","#, body),
        row(&plain, r#""cap-callback-name":null,"#, r#""text""#),
        row(&delayed, r#""cap-delaytime":"01:00:00","#, "{}"),
    ];
    let headers = |id| [("id", id), ("cap-msg-id", id), ("cap-msg-type", "List`1")];
    let mut first = record(Some("order+7"), body, &headers(&*keyed));
    let key = ("cap-kafka-key".to_owned(), Some(b"order+7".to_vec()));
    first.2.insert(1, key);
    let mut second = record(Some(&plain), r#""text""#, &headers(&*plain));
    second.2.insert(1, ("cap-callback-name".to_owned(), None));
    let insert = format!("INSERT INTO cap.published VALUES {}", rows.join(", "));
    (insert, vec![first, second])
}

/// `EntityFrameworkOutboxExtensions.cs`. MassTransit sends no such row to Kafka, so the record is
/// the one that the page describes. The second row is from `DbContextOutboxConsumeContext.cs`.
fn mass_transit(topic: &str, n: u32) -> (String, Vec<Record>) {
    let id = format!("01000000-0000-0000-0000-00000000000{n}");
    let body = format!(r#"{{"messageId":"{id}","message":{{"orderId":7}}}}"#);
    let content_type = "application/vnd.masstransit+json";
    (
        format!(
            r#"INSERT INTO "OutboxMessage" ("SentTime", "MessageId", "ContentType", "MessageType", "Body", "DestinationAddress", "OutboxId")
               SELECT now(), id, '{content_type}', 'urn:message:Shop:OrderPaid', '{body}', 'rabbitmq://bus:5672/Shop:{topic}?bind=true', outbox
               FROM (VALUES ('{id}'::uuid, gen_random_uuid()), (gen_random_uuid(), NULL)) messages (id, outbox)"#
        ),
        vec![record(
            None,
            &body,
            &[("MessageId", &id), ("Content-Type", content_type)],
        )],
    )
}

/// `components/forwarder/envelope.go` in watermill, and `marshaler.go` in watermill-kafka.
fn watermill(topic: &str, n: u32) -> (String, Vec<Record>) {
    let id = format!("message-{n}");
    let envelope = json!({ "destination_topic": topic, "uuid": id, "payload": "CAcSAv8A", "metadata": { "name": "OrderPaid" } });
    let headers = [("_watermill_message_uuid", &*id), ("name", "OrderPaid")];
    let mut expected = record(None, "", &headers);
    expected.1 = Some(vec![8, 7, 0x12, 2, 0xff, 0]);
    (
        format!(
            "INSERT INTO watermill_outbox (uuid, payload, metadata, transaction_id)
             VALUES ('wrapper-{n}', '{envelope}', '{{}}', pg_current_xact_id())"
        ),
        vec![expected],
    )
}

/// `OutboxBackend.cs` and `OutboxDispatcherService.cs` in kafkaflow-contrib.
fn kafka_flow(topic: &str, n: u32) -> (String, Vec<Record>) {
    let headers = [("id", &*format!("{n}1")), ("Message-Type", "Shop.Paid")];
    let mut keyed = record(Some("7"), "{}", &headers);
    keyed.2.push(("raw".to_owned(), Some(vec![0xfb, 0xff])));
    (
        format!(
            r#"INSERT INTO outbox.outbox (sequence_id, topic_name, partition, message_key, message_headers, message_body) VALUES
               ({n}1, '{topic}', NULL, '7', '{{"Message-Type":"U2hvcC5QYWlk","raw":"\u002B/8="}}', '{{}}'),
               ({n}2, '{topic}', 5, NULL, NULL, '\x00');
               SELECT setval('outbox.outbox_sequence_id_seq', {n}2)"#
        ),
        vec![keyed, record(None, "\0", &[("id", &format!("{n}2"))])],
    )
}

/// `KafkaEventExternalizerConfiguration.java` and `JacksonEventSerializer.java`, and
/// `JsonMessageConverter.java` in spring-kafka.
fn spring_modulith(topic: &str, n: u32) -> (String, Vec<Record>) {
    let id = format!("00000000-0000-4000-8000-00000000000{n}");
    let class = format!("com.example.Orders${topic}");
    let event = r#"{"orderId":7,"total":19.90}"#;
    (
        format!(
            "INSERT INTO event_publication VALUES ('{id}', 'outbox', '{class}', '{event}', now()),
               (gen_random_uuid(), 'com.example.Stock.on(com.example.OrderPaid)', '{class}', '{event}', now())"
        ),
        vec![record(
            Some("7"),
            event,
            &[("id", &id), ("__TypeId__", &class)],
        )],
    )
}

/// Returns the file of a framework's recipe that has this extension, if there is one.
fn recipe_file(framework: &str, extension: &str) -> Option<String> {
    let name = framework.to_lowercase().replace(' ', "-");
    std::fs::read_to_string(format!("{ROOT}/examples/frameworks/{name}.{extension}")).ok()
}

/// Returns the text between `start` and `end` in a recipe, if there is one.
fn printed(framework: &str, start: &str, end: &str) -> Option<String> {
    let recipe = recipe_file(framework, "toml")?;
    let (_, rest) = recipe.split_once(start)?;
    Some(rest.split_once(end)?.0.to_owned())
}

/// Returns an environment whose events are not those of the sample outbox.
fn with_tables(tables: &str) -> TestEnv {
    let mut env = TestEnv::with(shared_postgres(), shared_kafka(), tables, &[]);
    env.exempt(EVENTS, "the events are in other tables");
    env.exempt(POSITIONS, "recover creates the slot before the position");
    env.settings.worker = FREQUENT_WATERMARKS.to_owned();
    env
}

/// Returns the names of the faults, warnings and notes that `check` reports.
fn findings(env: &TestEnv) -> Vec<String> {
    let output = env.run_retrying_timeouts(&["check", "--json"]);
    let report = output.json();
    let lists = report.as_object().unwrap().values();
    let all = lists.filter_map(Value::as_array).flatten();
    all.filter_map(|finding| Some(finding["name"].as_str()?.to_owned()))
        .collect()
}

/// Several recipes in one configuration, each with a topic of one partition.
struct RecipeEnv {
    env: TestEnv,
    recipes: Vec<(Recipe, Topic, Vec<Record>)>,
    rounds: u32,
}

impl RecipeEnv {
    fn new(recipes: &[Recipe]) -> Self {
        let mut env = with_tables(TABLES);
        env.publication = "outbox_tailer".to_owned(); // the default
        let names = Vec::from_iter((0..recipes.len()).map(|at| format!("{}_{at}", env.database)));
        for ((name, _), topic) in recipes.iter().zip(&names) {
            let file = recipe_file(name, "toml").unwrap();
            let (_comments, toml) = file.split_once("\n\n").unwrap();
            let toml = toml.replace(r#"topics = ["orders"]"#, &format!("topics = ['{topic}']"));
            let (sections, outbox) = toml.split_at(toml.find("[[outbox]]").unwrap());
            let (postgres, kafka) = sections.split_once("[kafka]").unwrap_or((sections, ""));
            env.settings.postgres += postgres.trim_start_matches("[postgres]");
            env.settings.kafka += kafka;
            env.settings.outbox += outbox;
            env.sql(&recipe_file(name, "sql").unwrap_or_default());
        }
        env.write_config();
        let topics = Topic::create_all(&env.brokers, &names, 1, &[]);
        let recipes = recipes.iter().zip(topics);
        RecipeEnv {
            recipes: Vec::from_iter(recipes.map(|(recipe, topic)| (*recipe, topic, Vec::new()))),
            env,
            rounds: 0,
        }
    }

    fn insert(&mut self) {
        self.rounds += 1;
        for ((_, rows), topic, expected) in &mut self.recipes {
            let (insert, records) = rows(&topic.name, self.rounds);
            self.env.sql(&insert);
            expected.extend(records);
        }
    }

    /// Asserts that the topics have exactly the expected records, and that `verify` finds them.
    fn assert_published(&self) {
        let mut all = 0;
        for ((name, _), topic, expected) in &self.recipes {
            let messages = topic.wait_for_count(expected.len());
            let mut found = Vec::from_iter(messages.into_iter().map(parts));
            let mut expected = expected.clone();
            found.sort(); // `recover` publishes key by key
            expected.sort();
            assert_eq!(found, expected, "{name}");
            all += expected.len();
        }
        let report = verify(&self.env, &[], 0);
        assert_eq!(report["compared"], all, "{report:#}");
        assert_eq!(report["verdicts"]["present"], all, "{report:#}");
    }

    fn assert_backfilled(&mut self) {
        let mut worker = self.env.start_streaming();
        self.env.run_ok(&["backfill", "--wait", "100"]);
        for ((name, _), topic, expected) in &mut self.recipes {
            let again = topic.read().into_iter().skip(expected.len()).map(parts);
            let mut again = Vec::from_iter(again);
            for (_, _, headers) in &mut again {
                assert_eq!(headers.pop().unwrap().0, "backfill");
            }
            again.sort();
            expected.sort();
            assert_eq!(again, *expected, "{name}");
        }
        worker.stop();
    }

    /// Streams one round of rows, and lets `recover` publish another.
    fn stream_and_recover(&mut self) {
        self.env.run_ok(&["init", "--wait", "100"]);
        let mut worker = self.env.start_streaming();
        self.insert();
        self.assert_published();
        worker.stop();
        self.insert();
        self.env.drop_slot();
        self.env.run_ok(&["recover", "--wait", "100"]);
        self.assert_published();
    }
}

const UNFILTERED: [Recipe; 3] = [
    ("Eventuate Tram", eventuate),
    ("Watermill", watermill),
    ("KafkaFlow", kafka_flow),
];

#[apply(test)]
fn the_recipes_publish_what_the_frameworks_would() {
    let mut site = RecipeEnv::new(&UNFILTERED);
    let created = site.env.run_ok(&["init", "--wait", "100"]);
    assert!(!created.stderr.contains("meant for later"), "{created:#?}");
    let mut worker = site.env.start_streaming();
    site.insert();
    site.assert_published();
    worker.stop();
}

#[apply(test)]
fn the_takeover_from_watermill_publishes_the_pending_rows_below_its_offset() {
    let mut site = RecipeEnv::new(&[("Watermill", watermill)]);
    (0..4).for_each(|_| site.insert());
    // The Forwarder has sent offsets 2 and 3. The rest of that transaction and a younger one remain.
    site.env.sql(
        r#"UPDATE watermill_outbox SET transaction_id = (ARRAY['12', '10', '11', '11'])["offset"]::xid8;
           CREATE TABLE watermill_offsets_outbox AS SELECT 3 AS offset_acked, '11'::xid8 AS last_processed_transaction_id"#,
    );
    let query = printed("Watermill", "`SELECT ", "`").unwrap();
    let id: i64 = site.env.value(&format!("SELECT {query}"));
    let command = printed("Watermill", "`outbox-tailer ", " N`").unwrap();
    let command = format!("{command} {id} --wait 100");
    site.env.run_ok(&Vec::from_iter(command.split(' ')));

    let (_, topic, records) = &mut site.recipes[0];
    records.remove(1);
    let mut found = Vec::from_iter(topic.read().into_iter().map(parts));
    found.sort();
    assert_eq!(found, *records);
}

#[apply(test)]
#[before_release]
fn the_recipes_rows_can_be_recovered_and_backfilled() {
    let mut site = RecipeEnv::new(&UNFILTERED);
    site.stream_and_recover();
    site.assert_backfilled();
}

#[apply(test)]
#[before_release]
fn the_recipes_with_a_row_filter_leave_the_other_rows_alone() {
    let recipes: [Recipe; 3] = [
        ("CAP", cap),
        ("MassTransit", mass_transit),
        ("Spring Modulith", spring_modulith),
    ];
    for recipe in recipes {
        let mut site = RecipeEnv::new(&[recipe]);
        let postgres = std::mem::take(&mut site.env.settings.postgres);
        site.env.write_config();
        site.env
            .assert_usage_error(&["init"], &["other_rows", "postgres.row_filter"]);
        site.env.configure(set().postgres(postgres));
        site.stream_and_recover();
        let found = findings(&site.env);
        let has = |name: &str| found.iter().any(|found| found == name);
        assert!(
            has("other_rows") && !has("row_filter_gap") && !has("delayed_rows"),
            "{found:?}"
        );
        site.assert_backfilled();
    }
}

#[apply(test)]
#[unless(no_row_filters)]
fn a_scheduled_message_of_mass_transit_halts_the_worker() {
    let mut site = RecipeEnv::new(&[("MassTransit", mass_transit)]);
    let created = site.env.run_ok(&["init", "--wait", "100"]);
    assert!(!created.stderr.contains("meant for later"), "{created:#?}");
    let mut worker = site.env.start_streaming();
    site.insert();
    site.assert_published();
    site.env.sql(
        r#"INSERT INTO "OutboxMessage" ("EnqueueTime", "SentTime", "MessageId", "ContentType", "MessageType", "Body", "DestinationAddress", "OutboxId")
           SELECT now() + '1 hour', now(), gen_random_uuid(), "ContentType", "MessageType", "Body", "DestinationAddress", "OutboxId" FROM "OutboxMessage""#,
    );
    let refusal = worker.wait_for_refusal("poison");
    assert!(refusal.contains("meant for later"), "{refusal}");
    assert_eq!(site.recipes[0].1.count(), 1);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn eventuates_cutover_works_as_printed() {
    let mut site = RecipeEnv::new(&UNFILTERED[..1]);
    let column = printed("Eventuate Tram", "add a column `", "`").unwrap();
    site.env
        .sql(&format!("ALTER TABLE eventuate.message ADD {column}"));
    let command = printed("Eventuate Tram", "run `outbox-tailer ", "`").unwrap();
    site.env.run_ok(&Vec::from_iter(command.split(' ')));
    let mut worker = site.env.start_streaming();
    site.insert();
    site.assert_published();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn cutover_drains_eventuates_table_with_an_id_from_a_member() {
    let mut site = RecipeEnv::new(&UNFILTERED[..1]);
    let outbox = &mut site.env.settings.outbox;
    *outbox = outbox.replace("\nid = \"id\"", "\nid = \"header_id\"");
    *outbox += "members.header_id = { column = 'headers', path = 'ID' }\n";
    site.env.write_config();
    site.env
        .sql("ALTER TABLE eventuate.message ADD published_at timestamptz");
    site.insert();
    let flag = ["--flag", "published", "--pending", "0", "--delivered", "1"];
    site.env
        .run_ok(&[&["cutover", "--drain", "--wait", "100"], &flag[..]].concat());
    let mut worker = site.env.start_streaming();
    site.insert();
    site.assert_published();
    let pending = "SELECT count(*) FROM eventuate.message WHERE published = 0";
    assert_eq!(site.env.value::<i64>(pending), 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn cutover_drains_every_row_although_their_ids_are_equal() {
    let mut env = with_tables(
        r#"CREATE TABLE events (n serial PRIMARY KEY, payload jsonb, published_at timestamptz);
           INSERT INTO events (payload) SELECT '{"id": 1}' FROM generate_series(1, 1010)"#,
    );
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'events'\ntopic = '{}'\nid = 'm'\nkey = 'n'\nheaders = []\nmembers.m = {{ column = 'payload', path = 'id' }}",
        env.topic.name
    )));
    env.run_ok(&["cutover", "--drain", "--wait", "100"]);
    assert_eq!(env.topic.count(), 1010);
}
