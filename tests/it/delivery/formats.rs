//! Tests the commands that publish stored rows with every record format. One slot streams all the
//! tables.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rdkafka::config::ClientConfig;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use serde_json::Value;

use crate::support::eventually;
use crate::support::oracle::{Message, Topic};
use crate::support::pruning::{prune, watermark_passed};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv, unique};
use crate::support::timeouts::run_parallel;

/// An outbox table and its `[[outbox]]` section.
struct FormatCase {
    name: &'static str,
    preset: &'static str,
    /// The format of keys, payloads and headers.
    format: &'static str,
    /// The key's type, and an SQL expression for its value in row `n` of key number `k`.
    key: (&'static str, &'static str),
    payload: (&'static str, &'static str),
    more: &'static str,
}

/// The default values for the entries of the case list.
const PLAIN: FormatCase = FormatCase {
    name: "",
    preset: "debezium",
    format: "text",
    key: ("text", r#"'R-"' || k"#),
    payload: (
        "jsonb",
        r#"format('{"id": %s, "price": 5.00, "tags": [], "lines": [{"n": %s}]}', k, n)::jsonb"#,
    ),
    more: "",
};

const CASES: &[FormatCase] = &[
    FormatCase {
        name: "orders",
        preset: "order",
        ..PLAIN
    },
    FormatCase {
        name: "debezium",
        ..PLAIN
    },
    FormatCase {
        name: "router",
        preset: "debezium-router",
        ..PLAIN
    },
    FormatCase {
        name: "quarkus",
        preset: "quarkus",
        ..PLAIN
    },
    FormatCase {
        name: "cloudevents",
        preset: "cloudevents",
        ..PLAIN
    },
    FormatCase {
        name: "bytes",
        payload: ("bytea", "decode('00ff0' || n, 'hex')"),
        ..PLAIN
    },
    FormatCase {
        name: "connect",
        format: "connect",
        key: (
            "timestamptz",
            "timestamptz '2001-02-03 04:05:06.789+01' + k * interval '1 s'",
        ),
        ..PLAIN
    },
    FormatCase {
        name: "java",
        format: "java",
        key: (
            "timestamp(3)",
            "timestamp '2001-02-03 04:05:06.789' + k * interval '1 s'",
        ),
        ..PLAIN
    },
    FormatCase {
        name: "json",
        format: "json",
        key: ("numeric(6,2)", "k + 0.5"),
        ..PLAIN
    },
    FormatCase {
        name: "json_schema",
        format: "json-schema",
        ..PLAIN
    },
    FormatCase {
        name: "expanded",
        format: "json",
        more: "payload_format = 'expanded'",
        ..PLAIN
    },
    FormatCase {
        name: "expanded_schema",
        format: "json-schema",
        more: "payload_format = 'expanded-schema'",
        ..PLAIN
    },
    FormatCase {
        name: "expanded_java",
        format: "java",
        more: "payload_format = 'expanded-java'",
        ..PLAIN
    },
    FormatCase {
        name: "envelope",
        format: "json-schema",
        more: "envelope = [{ name = 'eventType', column = 'type' }]",
        ..PLAIN
    },
    FormatCase {
        name: "tombstones",
        payload: ("text", "CASE n WHEN 1 THEN ' ' END"),
        more: "empty_payload = 'tombstone'",
        ..PLAIN
    },
    FormatCase {
        name: "keyless",
        key: ("text", "NULL"),
        more: "null_key = 'spread'",
        ..PLAIN
    },
    FormatCase {
        name: "dated",
        more: "timestamp_column = 'at'",
        ..PLAIN
    },
    FormatCase {
        name: "placed",
        more: "partition = 'place'",
        ..PLAIN
    },
];

const PARTITIONS: i32 = 2;
/// The number of rows per table in one round: two for each of three keys.
const ROWS: usize = 6;

impl FormatCase {
    /// Returns the DDL. All tables have the same ids and, where possible, the same keys, to show
    /// that their events are not confused.
    fn table(&self) -> String {
        let FormatCase {
            name,
            key: (key, _),
            payload: (payload, _),
            preset,
            ..
        } = self;
        let table = format!(
            "CREATE TABLE {name} (id uuid PRIMARY KEY, aggregatetype text NOT NULL, aggregateid {key}, payload {payload}, revision bigint NOT NULL,
               type text NOT NULL DEFAULT 'Changed', at timestamptz NOT NULL DEFAULT '2001-02-03 04:05:06Z',
               timestamp timestamp NOT NULL DEFAULT '2001-02-03 04:05:06', place int NOT NULL DEFAULT 1);"
        );
        let rename = |from, to| format!("ALTER TABLE {name} RENAME {from} TO {to};");
        match *preset {
            "order" => [
                table,
                rename("id", "event_id"),
                rename("aggregateid", "order_id"),
                rename("type", "event_type"),
            ]
            .concat(),
            _ => table,
        }
    }

    fn topic(&self, prefix: &str) -> String {
        let by_column = if self.is_by_column() {
            ".{aggregatetype}"
        } else {
            ""
        };
        format!("{prefix}.{}{by_column}", self.name)
    }

    fn is_by_column(&self) -> bool {
        ["debezium-router", "quarkus", "cloudevents"].contains(&self.preset)
    }

    fn outbox(&self, prefix: &str) -> String {
        let FormatCase {
            name,
            preset,
            format,
            more,
            ..
        } = self;
        let formats = ["key", "payload", "header"].map(|part| {
            let is_given = more.contains(&format!("{part}_format"));
            if is_given {
                String::new()
            } else {
                format!("{part}_format = '{format}'\n")
            }
        });
        format!(
            "[[outbox]]\ntable = '{name}'\npreset = '{preset}'\norder = 'revision'\ntopic = '{}'\n{}{more}\n",
            self.topic(prefix),
            formats.concat()
        )
    }

    /// Returns the INSERT for one round. The last key's events have a new aggregate type in each
    /// round.
    fn insert(&self, round: i64) -> String {
        let FormatCase {
            name,
            key: (_, key),
            payload: (_, payload),
            ..
        } = self;
        format!(
            "INSERT INTO {name} SELECT md5(concat_ws('-', {round}, k, n))::uuid, CASE k WHEN 3 THEN 'Late{round}' ELSE 'Order' END,
               {key}, {payload}, {round} * 2 + n FROM generate_series(1, 3) k, generate_series(1, 2) n ORDER BY n;"
        )
    }

    fn records(&self, brokers: &str, prefix: &str, rounds: i64) -> Vec<(String, Message)> {
        let topic = self.topic(prefix);
        let kinds = (1..=rounds)
            .map(|round| format!("Late{round}"))
            .chain(["Order".to_owned()]);
        let names: BTreeSet<String> = kinds
            .map(|kind| topic.replace("{aggregatetype}", &kind))
            .collect();
        let read = |name: String| {
            let messages = Topic::at(brokers, &name, PARTITIONS).read();
            messages
                .into_iter()
                .map(move |message| (name.clone(), message))
        };
        names.into_iter().flat_map(read).collect()
    }
}

/// A database with some of the format cases, whose topics share a unique prefix.
struct FormatEnv {
    env: TestEnv,
    forms: Vec<&'static FormatCase>,
    prefix: String,
    rounds: i64,
}

impl FormatEnv {
    fn new(names: &[&str]) -> Self {
        let is_wanted = |form: &&FormatCase| names.is_empty() || names.contains(&form.name);
        let forms: Vec<&FormatCase> = CASES.iter().filter(is_wanted).collect();
        let mut env = TestEnv::new();
        let prefix = unique();
        env.exempt(EVENTS, "the events go to other topics");
        env.exempt(
            POSITIONS,
            "the new slot is created before the new position is written",
        );
        env.sql(&forms.iter().map(|form| form.table()).collect::<String>());
        env.configure(
            set()
                .outbox(
                    forms
                        .iter()
                        .map(|form| form.outbox(&prefix))
                        .collect::<String>(),
                )
                .worker("idle_interval_ms = 200")
                .kafka(format!("new_topics = {{ partitions = {PARTITIONS} }}")),
        );
        let fixed = forms
            .iter()
            .filter(|form| !form.is_by_column())
            .map(|form| form.topic(&prefix));
        Topic::create_all(&env.brokers, &fixed.collect::<Vec<_>>(), PARTITIONS, &[]);
        FormatEnv {
            env,
            forms,
            prefix,
            rounds: 0,
        }
    }

    /// Returns the number of events in one round, over all tables.
    fn round(&self) -> usize {
        self.forms.len() * ROWS
    }

    fn insert(&mut self) {
        self.rounds += 1;
        let all = self.forms.iter().map(|form| form.insert(self.rounds));
        self.env.sql(&all.collect::<String>());
    }

    /// Waits until every committed event has been delivered.
    fn delivered(&mut self) {
        let end: String = self.env.value("SELECT pg_current_wal_insert_lsn()::text");
        let passed = format!(
            "SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots WHERE slot_name = '{}'",
            self.env.slot
        );
        eventually("the rows are delivered", || {
            self.env
                .sql("SELECT pg_logical_emit_message(true, 'noise', repeat('x', 100000))");
            self.env.value::<bool>(&passed).then_some(())
        });
    }

    /// Returns the records of each case, with their topics.
    fn records(&self) -> Vec<(&'static FormatCase, Vec<(String, Message)>)> {
        let brokers = &*self.env.brokers;
        let prefix = &*self.prefix;
        let rounds = self.rounds;
        // Read concurrently, because a consumer spends most of its time waiting.
        run_parallel(
            self.forms
                .iter()
                .map(|form| move || (*form, form.records(brokers, prefix, rounds))),
        )
    }

    fn lose_slot(&mut self) {
        self.env.wait_slot_released();
        self.env.sql(&format!(
            "SELECT pg_drop_replication_slot('{}')",
            self.env.slot
        ));
    }

    /// Runs `recover`, and returns how many events it published and how many it found in Kafka.
    fn recovers(&self) -> (usize, usize) {
        let ended = self.env.run_ok(&["recover", "--wait", "100", "--json"]);
        assert!(
            !ended.stderr.contains("might already be in Kafka"),
            "{}",
            ended.stderr
        );
        let report: Value = serde_json::from_str(ended.stdout.lines().last().unwrap()).unwrap();
        let count = |name: &str| report[name].as_u64().unwrap().try_into().unwrap();
        (count("published"), count("delivered"))
    }
}

/// Returns the event id from a record's headers.
fn id(message: &Message) -> Vec<u8> {
    let found = message
        .headers
        .iter()
        .find(|(name, _)| ["id", "ce_id"].contains(&&**name));
    found.and_then(|(_, id)| id.clone()).unwrap_or_default()
}

#[apply(test)]
#[before_release]
fn in_every_format_a_lost_slot_is_recovered_once_and_a_backfill_repeats_the_same_bytes() {
    let mut site = FormatEnv::new(&[]);
    site.insert(); // never streamed, and the only events for some topics
    site.env.init_with(&["--from-now"]);
    let mut worker = site.env.start_streaming();
    // Wait for a watermark. With it, recovery reads a topic from its beginning only if the record
    // timestamps come from a column.
    site.delivered();
    site.insert();
    site.delivered();
    worker.stop();
    site.insert(); // some go to topics that no event has used yet
    site.lose_slot();
    assert_eq!(site.recovers(), (site.round(), site.round()));
    site.lose_slot();
    assert_eq!(site.recovers().0, 0);

    let mut worker = site.env.start_streaming();
    site.insert();
    site.delivered();
    site.env.run_ok(&["backfill", "--wait", "100"]);
    for (form, records) in site.records() {
        let is_marked = |(name, _): &(String, Option<Vec<u8>>)| name == "backfill";
        let (again, once): (Vec<_>, Vec<_>) = records
            .into_iter()
            .partition(|(_, message)| message.headers.iter().any(is_marked));
        assert_eq!(
            (once.len(), again.len()),
            (3 * ROWS, 4 * ROWS),
            "{}: {once:#?}",
            form.name
        );
        let comparable = |(topic, mut message): (String, Message)| {
            message.offset = 0;
            message.headers.retain(|header| !is_marked(header));
            let has_time = form.preset == "quarkus" || form.more.contains("timestamp_column");
            message.timestamp_ms = message.timestamp_ms.filter(|_| has_time);
            (id(&message), (topic, message))
        };
        let again: BTreeMap<_, _> = again.into_iter().map(comparable).collect();
        let once: BTreeMap<_, _> = once.into_iter().map(comparable).collect();
        assert_eq!(
            (once.len(), again.len()),
            (3 * ROWS, 4 * ROWS),
            "{}: duplicate ids",
            form.name
        );
        for (id, record) in once {
            assert_eq!(record, again[&id], "{}", form.name);
        }
    }
    watermark_passed(&mut site.env);
    let pruned = prune(&site.env, &[]).stdout;
    assert!(
        pruned.starts_with(&format!("deleted {} delivered events", 3 * site.round())),
        "{pruned}"
    );
    worker.stop();
}

#[apply(test)]
#[before_release]
fn cutover_and_handover_work_with_topics_that_come_from_a_column() {
    let mut site = FormatEnv::new(&["router", "quarkus", "keyless"]);
    for form in &site.forms {
        site.env.sql(&format!(
            "ALTER TABLE {} ADD published_at timestamptz",
            form.name
        ));
    }
    // The pollers use a different partitioner.
    let topic = format!("{}.router.Order", site.prefix);
    Topic::create(&site.env.brokers, &topic, PARTITIONS, &[]);
    let poller: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", &site.env.brokers)
        .create()
        .unwrap();
    for key in (0..20).map(|key| key.to_string()) {
        poller
            .send(BaseRecord::to(&topic).key(&key).payload(""))
            .unwrap();
    }
    poller.flush(Duration::from_secs(30)).unwrap();
    site.insert();
    let plan = site
        .env
        .run_ok(&["cutover", "--accept-differences", "--drain", "--dry-run"])
        .stderr;
    assert!(
        plan.contains("keys will move") && plan.contains(&topic),
        "{plan}"
    );
    assert!(
        plan.contains(&format!(
            "topic {}.router.Late1 does not exist",
            site.prefix
        )),
        "{plan}"
    );
    let output = site.env.run_ok(&[
        "cutover",
        "--accept-differences",
        "--drain",
        "--wait",
        "100",
    ]);
    assert!(
        output
            .stdout
            .contains(&format!("delivered {} events", site.round())),
        "{}",
        output.stdout
    );

    let mut worker = site.env.start_streaming();
    site.insert();
    site.delivered();
    // Keys must keep their partitions across the handover, although the topic grows.
    Topic::at(&site.env.brokers, &topic, PARTITIONS).grow(7);
    site.env.run_ok(&["handover", "--seal", "--wait", "100"]);
    worker.wait_for_refusal("sealed");
    worker.stop();
    site.insert();
    site.lose_slot(); // a new server has no slot
    let output = site.env.run_ok(&["handover", "--accept", "--wait", "100"]);
    assert!(
        output
            .stdout
            .contains(&format!("published {} events", site.round())),
        "{}",
        output.stdout
    );
    let mut worker = site.env.start_streaming();
    site.insert();
    site.delivered();
    worker.stop();
    for (form, records) in site.records() {
        let records = records
            .into_iter()
            .filter(|(_, message)| !message.headers.is_empty());
        let ids: Vec<Vec<u8>> = records.map(|(_, message)| id(&message)).collect();
        let different: BTreeSet<&Vec<u8>> = ids.iter().collect();
        assert_eq!(
            (ids.len(), different.len()),
            (4 * ROWS, 4 * ROWS),
            "{}",
            form.name
        );
    }
}

/// Java's `toString()` of a `bytea` id contains only its length.
#[apply(test)]
#[before_release]
fn events_without_a_usable_id_in_kafka_are_republished_only_on_request() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "the records have no usable ids");
    env.exempt(
        POSITIONS,
        "the new slot is created before the new position is written",
    );
    env.sql(
        "CREATE TABLE outbox (id bytea PRIMARY KEY, aggregateid text, payload text, type text, n bigserial)",
    );
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'outbox'\npreset = 'debezium'\ntopic = '{}{{type}}'\nheader_format = 'java'\n",
        env.topic.name
    )));
    env.init();
    let mut worker = env.start_streaming();
    let insert = |id: i32, kind: &str| {
        format!("INSERT INTO outbox VALUES ('\\x000{id}', 'k', 'v', '{kind}')")
    };
    env.sql(&insert(1, ""));
    env.topic.wait_for_count(1);
    let found = env.run(&["check"]).stdout;
    assert!(found.contains("no_ids"), "check warns in advance: {found}");
    worker.stop();
    env.wait_slot_released();
    env.sql(&insert(2, ""));
    env.sql(&format!("SELECT pg_drop_replication_slot('{}')", env.slot));
    env.assert_usage_error(
        &["recover"],
        &[
            "table public.outbox cannot be looked up",
            "--repeat-unproven",
        ],
    );
    assert_eq!(env.topic.count(), 1);
    env.run_ok(&["recover", "--wait", "100", "--repeat-unproven"]);
    let before = env.topic.count();
    assert!(
        (2..=3).contains(&before),
        "{before}: a watermark may have proven the first one"
    );

    // This event is routed to a topic that will never exist.
    env.sql(&insert(3, ".typo"));
    env.sql(&format!("SELECT pg_drop_replication_slot('{}')", env.slot));
    let output = env.run(&["recover", "--repeat-unproven"]);
    assert!(
        output.code == Some(4) && output.line().contains(".typo does not exist"),
        "{output:?}"
    );
    assert_eq!(
        env.topic.count(),
        before,
        "the missing topic is detected before anything is published"
    );
    env.run_ok(&[
        "recover",
        "--wait",
        "100",
        "--repeat-unproven",
        "--skip",
        "\\x0003",
    ]);
    // The rows are repeated that no watermark has proven, as in the first recovery.
    assert_eq!(env.topic.count(), before + (before - 1));
}

#[apply(test)]
fn nested_members_are_merged_in_the_value_but_not_in_the_key() {
    const JSON: &str = r#"{"l":[{"o":{"x":1}},{"o":{"y":2}}]}"#;
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "the events are in another table");
    env.sql("CREATE TABLE outbox (id int PRIMARY KEY, aggregateid text, payload jsonb, type text)");
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'outbox'\npreset = 'debezium'\ntopic = '{}'
         key_format = 'expanded'\npayload_format = 'expanded'\n",
        env.topic.name
    )));
    env.init();
    let mut worker = env.start_streaming();
    env.sql(&format!(
        "INSERT INTO outbox VALUES (1, '{JSON}', '{JSON}', 'A')"
    ));
    let record = env.topic.wait_for_count(1).remove(0);
    assert_eq!(record.key(), r#"{"l":[{"o":{"x":1}},{"o":{"x":null}}]}"#);
    assert_eq!(
        record.value(),
        r#"{"l":[{"o":{"x":1,"y":null}},{"o":{"x":null,"y":2}}]}"#
    );
    worker.stop();
}
