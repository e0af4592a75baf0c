//! Tests `adopt`: taking over Debezium's replication slot, and handing it back.
//!
//! In the tests of individual steps, `pg_recvlogical` stands in for Debezium: it holds the slot and
//! confirms WAL.

use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rdkafka::config::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use serde_json::json;

use crate::support::oracle::Message;
use crate::support::pruning::{calm, eager};
use crate::support::registry::Registry;
use crate::support::servers::{self, Postgres, free_port};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Load, RESTRICT_MESSAGES, TestEnv};
use crate::support::timeouts::fail_timed_out;
use crate::support::worker::{self, CommandOutput};
use crate::support::{debezium, eventually};

/// Returns the reason why Debezium cannot run on this machine, if any.
fn missing() -> Option<String> {
    debezium::fetch().err()
}

/// Returns the directories of Debian 12's decoderbufs plugin for PostgreSQL 15 and of the library
/// that it needs.
fn decoderbufs() -> Result<[PathBuf; 2], String> {
    let plugin =
        servers::debian_package("postgresql-15-decoderbufs")?.join("usr/lib/postgresql/15/lib");
    let library = format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    Ok([
        plugin,
        servers::debian_package("libprotobuf-c1")?.join(library),
    ])
}

fn no_decoderbufs() -> Option<String> {
    missing().or_else(|| decoderbufs().err())
}

/// Creates Debezium's publication and slot, and writes its connector file. Returns the file's path.
fn with_connector(env: &mut TestEnv) -> String {
    env.use_separate_publication();
    let slot = env.slot.clone();
    let database = env.database.clone();
    env.sql("CREATE PUBLICATION dbz_publication FOR TABLE outbox_event");
    env.sql(&format!(
        "SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')"
    ));
    env.create_observer();
    let connector = json!({ "name": "shop", "config": {
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "tasks.max": "1",
        "database.hostname": "127.0.0.1",
        "database.port": env.postgres.port.to_string(),
        "database.user": "postgres",
        "database.password": "S3cr3t",
        "database.dbname": database,
        "topic.prefix": "shop",
        "plugin.name": "pgoutput",
        "slot.name": slot,
        "publication.name": "dbz_publication",
        "publication.autocreate.mode": "disabled",
        "snapshot.mode": "no_data",
        "table.include.list": "public.outbox_event",
        "poll.interval.ms": "10",
        "key.converter": "org.apache.kafka.connect.storage.StringConverter",
        "value.converter": "org.apache.kafka.connect.storage.StringConverter",
        "transforms": "outbox",
        "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
        "transforms.outbox.table.field.event.id": "event_id",
        "transforms.outbox.table.field.event.key": "order_id",
        "transforms.outbox.table.fields.additional.placement": "event_type:header:eventType,revision:header:revision",
        "transforms.outbox.route.by.field": "event_type",
        "transforms.outbox.route.topic.replacement": env.topic.name,
    }});
    let file = env.config.with_file_name("connector.json");
    std::fs::write(&file, connector.to_string()).unwrap();
    file.to_str().unwrap().to_owned()
}

/// A running `adopt` process and its standard output.
struct AdoptProcess {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl AdoptProcess {
    fn start(env: &TestEnv, connector: &str) -> Self {
        let mut process = worker::spawn(&env.config, &["adopt", connector, "--wait", "300"]);
        let output = BufReader::new(process.stdout.take().unwrap());
        AdoptProcess { process, output }
    }

    /// Reads standard output until it contains `text`.
    fn wait_for_output(&mut self, text: &str) {
        let mut all = String::new();
        while !all.contains(text) {
            let read = self.output.read_line(&mut all).unwrap();
            if read == 0 {
                let stderr = self.stderr();
                let what = format!("it ended without {text:?}: {all}{stderr}");
                if stderr.contains("no answer from Kafka") {
                    fail_timed_out(&what);
                }
                panic!("{what}");
            }
        }
    }

    fn kill_after(mut self, text: &str) {
        self.wait_for_output(text);
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }

    fn stderr(&mut self) -> String {
        std::io::read_to_string(self.process.stderr.take().unwrap()).unwrap()
    }

    fn assert_succeeds(mut self) {
        self.wait_for_output("start the worker");
        let status = self.process.wait().unwrap();
        assert!(status.success(), "{}", self.stderr());
    }
}

/// Runs a complete takeover without any events.
fn take_over(env: &mut TestEnv, connector: &str) {
    let stand_in = StandIn::start(env);
    let mut adopting = AdoptProcess::start(env, connector);
    adopting.wait_for_output("connector shop now");
    drop(stand_in);
    adopting.assert_succeeds();
}

/// A `pg_recvlogical` process that stands in for Debezium: it holds the slot and confirms the WAL
/// that it reads.
struct StandIn(Child);

impl StandIn {
    fn start(env: &mut TestEnv) -> Self {
        let child = Command::new(Postgres::programs().join("pg_recvlogical"))
            .args([
                "--start",
                "-f",
                "/dev/null",
                "-U",
                "postgres",
                "-h",
                "127.0.0.1",
                "-d",
                &env.database,
            ])
            .args(["-p", &env.postgres.port.to_string(), "--slot", &env.slot])
            .args(["--status-interval", "1", "--fsync-interval", "1"])
            .args([
                "-o",
                "proto_version=1",
                "-o",
                "publication_names=dbz_publication",
            ])
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let active = format!(
            "SELECT active FROM pg_replication_slots WHERE slot_name = '{}'",
            env.slot
        );
        eventually("pg_recvlogical holds the slot", || {
            env.value::<bool>(&active).then_some(())
        });
        StandIn(child)
    }

    fn signal(&self, signal: &str) {
        let sent = Command::new("kill")
            .args(["-s", signal, &self.0.id().to_string()])
            .status();
        assert!(sent.unwrap().success());
    }
}

impl Drop for StandIn {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs `adopt` on a connector file with this content, without a configuration file.
fn translate(connector: &str) -> CommandOutput {
    let file = servers::folder("connector").join("connector");
    std::fs::write(&file, connector).unwrap();
    worker::run_in(
        &[],
        &["--brokers", "kafka:9092", "adopt", file.to_str().unwrap()],
    )
}

/// Translates a connector whose topic depends on the event, with one setting added or replaced.
fn translate_with(name: &str, value: &str) -> CommandOutput {
    let mut settings = json!({
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector", "plugin.name": "pgoutput",
        "database.hostname": "127.0.0.1", "database.port": 1, "database.user": "debezium", "database.dbname": "shop's",
        "table.include.list": "public\\.outbox_event, public.other", "heartbeat.interval.ms": "1000",
        "key.converter": "org.apache.kafka.connect.storage.StringConverter",
        "value.converter": "org.apache.kafka.connect.storage.StringConverter",
        "producer.override.linger.ms": "5", "producer.override.sasl.jaas.config": "password=S3cr3t;",
        "transforms": "outbox", "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
        "transforms.outbox.table.expand.json.payload": "false",
        "transforms.outbox.route.topic.replacement": "events.${routedByValue}.v1",
    });
    settings[name] = value.into();
    translate(&settings.to_string())
}

#[apply(test)]
fn unsupported_settings_that_change_records_are_marked() {
    let names = |printed: &CommandOutput| -> Vec<String> {
        let marked = printed
            .stdout
            .lines()
            .filter_map(|line| line.strip_prefix("! "));
        marked
            .map(|line| line.split(':').next().unwrap().to_owned())
            .collect()
    };
    let same = translate_with("name", "shop");
    assert_eq!(
        (same.code, names(&same)),
        (Some(0), Vec::new()),
        "{}{}",
        same.stdout,
        same.stderr
    );
    assert!(!same.stdout.contains("S3cr3t"));
    for line in [
        r"host=127.0.0.1 port=1 user=debezium dbname='shop\'s'",
        r#"slot = "debezium""#,
        r#""linger.ms" = "5""#,
        r#"table = "public.other""#,
        r#"topic = "events.{aggregatetype}.v1""#,
    ] {
        assert!(same.stdout.contains(line), "{line}: {}", same.stdout);
    }
    for (name, value, marked) in [
        ("something.new", "1", "something.new"),
        ("transforms", "outbox,mask", "transforms.mask"),
        (
            "producer.override.partitioner.ignore.keys",
            "true",
            "producer.override.partitioner.ignore.keys",
        ),
        (
            "column.mask.with.4.chars",
            ".*payload",
            "column.mask.with.4.chars",
        ),
        (
            "transforms.outbox.route.topic.regex",
            "(?=x).*",
            "transforms.outbox.route.topic.regex",
        ),
    ] {
        let printed = translate_with(name, value);
        assert_eq!(
            names(&printed),
            [marked],
            "{}{}",
            printed.stdout,
            printed.stderr
        );
    }
}

#[apply(test)]
fn a_generated_configuration_loads_or_is_reported() {
    for (name, value, loads) in [
        ("database.sslmode", "allow", true),
        ("time.precision.mode", "CONNECT", true),
        ("database.sslmode", "sometimes", false),
    ] {
        let output = translate_with(name, value);
        assert_eq!(
            !output.stderr.contains("does not load"),
            loads,
            "{output:#?}"
        );
    }
}

#[apply(test)]
fn an_unsupported_connector_is_a_configuration_error() {
    for (name, value, expected) in [
        ("slot.drop.on.stop", "true", "set it to false"),
        (
            "transforms",
            "",
            "has no io.debezium.transforms.outbox.EventRouter",
        ),
        // No database is reachable to resolve the pattern.
        ("table.include.list", "public.*", "replace the pattern"),
        (
            "connector.class",
            "io.debezium.connector.mysql.MySqlConnector",
            "connector.class is not",
        ),
    ] {
        let refused = translate_with(name, value);
        assert_eq!(
            refused.code,
            Some(2),
            "{name} = {value}: {}",
            refused.stdout
        );
        assert!(refused.line().contains(expected), "{}", refused.line());
    }
}

#[apply(test)]
fn properties_are_parsed_as_in_java() {
    let printed = translate(
        "# a comment\n! another\nname=shop\nconnector.class = io.debezium.connector.postgresql.PostgresConnector\n\
         plugin.name : pgoutput\nslot.name shop_\\\n    outbox\ntable.include.list=public.outbox_event\ntransforms=o\n\
         transforms.o.type=io.debezium.transforms.outbox.EventRouter\ntransforms.o.route.topic.replacement=a\\=b\n",
    );
    assert_eq!(printed.code, Some(0), "{}", printed.stderr);
    assert!(
        printed
            .stdout
            .contains("slot.name = shop_outbox: becomes postgres.slot"),
        "{}",
        printed.stdout
    );
    assert!(
        printed.stdout.contains("topic = \"a=b\""),
        "{}",
        printed.stdout
    );
}

#[apply(test)]
fn a_connector_becomes_a_configuration_file() {
    let mut env = calm();
    let connector = with_connector(&mut env);
    let file = env.config.with_file_name("made.toml");
    let write = [
        "--brokers",
        &env.brokers,
        "adopt",
        &connector,
        "--write",
        file.to_str().unwrap(),
    ];
    let created = worker::run_in(&[], &write);
    assert_eq!(created.code, Some(0), "{}", created.stderr);
    assert!(
        created
            .stdout
            .contains(&format!("slot.name = {}: becomes postgres.slot", env.slot)),
        "{}",
        created.stdout
    );
    let text = std::fs::read_to_string(&file).unwrap();
    assert!(!created.stdout.contains("S3cr3t") && !text.contains("S3cr3t"));
    assert!(text.contains("\nupdates = false"), "{text}");
    let dry = worker::run_in(&[], &["adopt", &connector, "--dry-run"]);
    assert!(dry.stderr.contains("compared no records"), "{dry:#?}");
    let again = worker::run_in(&[], &write);
    assert_eq!(again.code, Some(2), "{}", again.stderr);
    assert_eq!(std::fs::read_to_string(&file).unwrap(), text);

    // The generated file is complete enough to take over the slot.
    env.config = file;
    let before = env.inventory();
    let dry = env.run_retrying_timeouts(&["adopt", &connector, "--dry-run"]);
    assert_eq!(dry.code, Some(0), "{}", dry.stderr);
    assert!(
        dry.stdout.contains("CREATE PUBLICATION \"outbox_tailer\""),
        "{}",
        dry.stdout
    );
    assert_eq!(env.inventory(), before);
    env.assert_usage_error(
        &["--publication", "dbz_publication", "adopt", &connector],
        &["which is Debezium's"],
    );
    env.assert_usage_error(
        &["--slot", "another", "adopt", &connector],
        &["postgres.slot is another"],
    );
    let text = std::fs::read_to_string(&connector).unwrap();
    std::fs::write(&connector, text.replace("dbz_publication", "of_another")).unwrap();
    env.assert_usage_error(
        &["adopt", &connector],
        &["outbox_event is not in the connector's publication of_another"],
    );
}

#[apply(test)]
fn a_slot_with_another_plugin_requires_a_second_slot() {
    let mut env = calm();
    let connector = with_connector(&mut env);
    let text = std::fs::read_to_string(&connector).unwrap();
    std::fs::write(&connector, text.replace("\"pgoutput\"", "\"decoderbufs\"")).unwrap();
    env.assert_usage_error(
        &["adopt", &connector],
        &[
            "output plugin decoderbufs",
            "init --from-now",
            "you will not return to Debezium, run `SELECT pg_drop_replication_slot('",
        ],
    );
    let file = env.config.with_file_name("made.toml");
    let write = [
        "--brokers",
        &env.brokers,
        "adopt",
        &connector,
        "--write",
        file.to_str().unwrap(),
    ];
    let created = worker::run_in(&[], &write);
    assert!(
        created
            .stdout
            .contains("stop the connector permanently and start the worker"),
        "{created:#?}"
    );
    let text = std::fs::read_to_string(&file).unwrap();
    assert!(
        text.contains("[[outbox]]") && !text.contains("slot = "),
        "{text}"
    );
}

#[apply(test)]
fn differences_visible_to_consumers_must_be_accepted() {
    let mut env = calm();
    let connector = with_connector(&mut env);
    let text = std::fs::read_to_string(&connector).unwrap();
    for (from, to, expected) in [
        ("\"order_id\"", "\"revision\"", "because of outbox.key;"),
        (
            ":header:eventType",
            ":header:type",
            "because of outbox.headers;",
        ),
        (
            "\"public.outbox_event\"",
            "\"public.outbox_event,public.returns\"",
            "because of table.include.list;",
        ),
        (
            &format!("\"database.dbname\":\"{}\"", env.database),
            "\"database.dbname\":\"elsewhere\"",
            "the connector reads database elsewhere",
        ),
    ] {
        assert!(text.contains(from));
        std::fs::write(&connector, text.replace(from, to)).unwrap();
        env.assert_usage_error(&["adopt", &connector], &[expected]);
    }
    std::fs::write(&connector, text).unwrap();
    env.sql("ALTER TABLE outbox_event ALTER order_id DROP NOT NULL, ALTER revision TYPE numeric");
    let differs = "because of public.outbox_event.order_id, public.outbox_event.revision;";
    let refused = env.assert_usage_error(&["adopt", &connector], &[differs]);
    assert!(
        refused
            .stdout
            .contains("! public.outbox_event.order_id: the key column allows NULL"),
        "{refused:#?}"
    );
    let accepted =
        env.run_retrying_timeouts(&["adopt", &connector, "--accept-differences", "--dry-run"]);
    assert_eq!(accepted.code, Some(0), "{}", accepted.stderr);
    env.sql("ALTER TABLE outbox_event ALTER order_id SET NOT NULL, ALTER revision TYPE int");
    env.sql(
        "CREATE TYPE kind AS ENUM ('a'); ALTER TABLE outbox_event ALTER event_type TYPE kind[] USING NULL",
    );
    let refused = env.assert_usage_error(
        &["adopt", &connector],
        &["because of public.outbox_event.event_type;"],
    );
    assert!(
        refused
            .stdout
            .contains("[] in a way that no outbox-tailer format reproduces"),
        "{refused:#?}"
    );

    // A byte converter writes a bytea key unchanged, so there is no difference.
    env.sql("ALTER TABLE outbox_event ALTER event_type TYPE text USING NULL, ALTER order_id TYPE bytea USING NULL");
    let text = std::fs::read_to_string(&connector).unwrap();
    let strings = "\"key.converter\":\"org.apache.kafka.connect.storage.StringConverter\"";
    assert!(text.contains(strings));
    let bytes = "\"key.converter\":\"org.apache.kafka.connect.converters.ByteArrayConverter\"";
    std::fs::write(&connector, text.replace(strings, bytes)).unwrap();
    let same = env.run_retrying_timeouts(&["adopt", &connector, "--dry-run"]);
    assert_eq!(same.code, Some(0), "{same:#?}");
}

#[apply(test)]
fn the_connectors_database_reveals_differences_that_its_file_does_not() {
    let mut env = calm();
    let connector = with_connector(&mut env);
    let text = std::fs::read_to_string(&connector).unwrap();
    let made = |text: &str| {
        std::fs::write(&connector, text).unwrap();
        let made = worker::run_in(&[], &["--brokers", "kafka:9092", "adopt", &connector]);
        assert_eq!(made.code, Some(0), "{made:#?}");
        let marked: Vec<String> = made
            .stdout
            .lines()
            .filter_map(|line| line.strip_prefix("! "))
            .map(str::to_owned)
            .collect();
        (made, marked)
    };
    assert_eq!(made(&text).1, Vec::<String>::new());
    // Debezium ignores the case of table names.
    let (other_case, marked) =
        made(&text.replace("\"public.outbox_event\"", "\"public.Outbox_Event\""));
    assert!(
        marked.is_empty()
            && other_case
                .stdout
                .contains("table = \"public.outbox_event\""),
        "{other_case:#?}"
    );

    // PostgreSQL 14 has no row filters or column lists.
    if env.value::<i32>("SELECT current_setting('server_version_num')::int") >= 150_000 {
        env.sql("ALTER PUBLICATION dbz_publication SET TABLE outbox_event WHERE (order_id <> 7)");
        let (_, marked) = made(&text);
        assert!(
            marked[0].starts_with("publication.name: ") && marked[0].contains("order_id <> 7"),
            "{marked:?}"
        );
        env.assert_usage_error(&["adopt", &connector], &["because of publication.name"]);
        env.sql("ALTER PUBLICATION dbz_publication SET TABLE outbox_event (event_id, order_id, event_type, payload)");
        let (_, marked) = made(&text);
        assert!(
            marked.len() == 1 && marked[0].contains("omits column \"revision\""),
            "{marked:?}"
        );
        env.sql("ALTER PUBLICATION dbz_publication SET TABLE outbox_event");
    }
    env.sql("ALTER TABLE outbox_event ADD place point");
    let more = text.replace(
        "revision:header:revision",
        "revision:header:revision,place:header",
    );
    let (_, marked) = made(&more);
    assert!(
        marked
            .iter()
            .any(|line| line.starts_with("public.outbox_event.place: ")),
        "{marked:?}"
    );
    // StringConverter does not write a `numeric` without a scale as a number.
    env.sql("ALTER TABLE outbox_event ADD price numeric");
    let strings = "\"header.converter\":\"org.apache.kafka.connect.storage.StringConverter\",\"key.converter\"";
    let priced = text.replace(
        "revision:header:revision",
        "revision:header:revision,price:header",
    );
    let (_, marked) = made(&priced.replace("\"key.converter\"", strings));
    assert!(
        marked.len() == 1 && marked[0].contains("decimals = \"string\""),
        "{marked:?}"
    );
    // Debezium parses the server's text output, which follows the database's `intervalstyle`.
    env.sql("ALTER TABLE outbox_event ADD lasts interval");
    let lasting = text.replace(
        "revision:header:revision",
        "revision:header:revision,lasts:header",
    );
    let (_, before) = made(&lasting);
    env.sql(&format!(
        "ALTER DATABASE {} SET intervalstyle = 'iso_8601'",
        env.database
    ));
    let (_, marked) = made(&lasting);
    let new: Vec<&String> = marked
        .iter()
        .filter(|line| !before.contains(line))
        .collect();
    assert!(
        new.len() == 1 && new[0].starts_with("intervalstyle: "),
        "{marked:?}"
    );
    let (away, _) = made(&text.replace("127.0.0.1", "${env:DB_HOST}"));
    assert!(
        away.stdout
            .contains("could not be queried (database.hostname contains a ${...} placeholder"),
        "{away:#?}"
    );
}

/// Publishes the newest event as Debezium would, with `value` instead of the payload if given.
fn publish_as_debezium(env: &mut TestEnv, value: Option<&[u8]>) {
    let row =
        "SELECT event_id::text, order_id::text, event_type, revision::text, payload::text FROM outbox_event
               ORDER BY revision DESC LIMIT 1";
    let row = env.client.query_one(row, &[]).unwrap();
    let text = |at| row.get::<_, String>(at);
    let mut headers = OwnedHeaders::new();
    let context = "__debezium.context.connectorName".to_owned();
    let names = ["id", "eventType", "revision"].map(str::to_owned);
    for (name, value) in [(context, "postgresql".to_owned())]
        .into_iter()
        .chain(names.into_iter().zip([0, 2, 3].map(text)))
    {
        headers = headers.insert(Header {
            key: &name,
            value: Some(&value),
        });
    }
    let key = text(1);
    let payload = text(4);
    let producer: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", &env.topic.brokers)
        .set("partitioner", "murmur2_random")
        .create()
        .unwrap();
    let record = BaseRecord::to(&env.topic.name)
        .key(&key)
        .payload(value.unwrap_or(payload.as_bytes()))
        .headers(headers);
    producer.send(record).unwrap();
    producer.flush(Duration::from_secs(60)).unwrap();
}

#[apply(test)]
fn the_last_line_compares_debeziums_newest_records_with_the_workers() {
    let mut env = calm();
    let connector = with_connector(&mut env);
    let text = std::fs::read_to_string(&connector).unwrap();
    let settings: serde_json::Value = serde_json::from_str(&text).unwrap();
    let mut unset = settings.clone();
    // Without converters in the file, the Connect worker's apply, and only the records reveal them.
    unset["config"]
        .as_object_mut()
        .unwrap()
        .retain(|name, _| name != "key.converter" && name != "value.converter");
    let last = |output: &CommandOutput| output.stdout.lines().last().unwrap().to_owned();

    let none = env.run_retrying_timeouts(&["adopt", &connector, "--dry-run"]);
    assert_eq!(none.code, Some(0), "{}", none.stderr);
    assert!(
        last(&none).starts_with("compared no records: found none in "),
        "{}",
        none.stdout
    );
    for revision in 1..=3 {
        env.sql(&format!(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (7, {revision}, 'A', '{{\"a\": 1.50}}')"
        ));
        if revision == 1 {
            let none = env.run_retrying_timeouts(&["adopt", &connector, "--dry-run"]);
            assert!(
                last(&none).starts_with("compared no records: ")
                    && last(&none).ends_with(&env.topic.name),
                "{}",
                none.stdout
            );
            std::fs::write(&connector, unset.to_string()).unwrap();
            env.assert_usage_error(
                &["adopt", &connector, "--dry-run"],
                &["because of key.converter, value.converter"],
            );
        }
        publish_as_debezium(&mut env, None);
    }
    for settings in [&unset, &settings] {
        std::fs::write(&connector, settings.to_string()).unwrap();
        let equal = env.run_retrying_timeouts(&["adopt", &connector, "--dry-run"]);
        assert_eq!(equal.code, Some(0), "{}{}", equal.stdout, equal.stderr);
        let compared = format!("compared 3 of the newest 3 records in {} ", env.topic.name);
        assert!(
            last(&equal).starts_with(&compared) && last(&equal).contains("all are equal"),
            "{}",
            equal.stdout
        );
    }

    env.sql("INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (7, 4, 'B', '{\"a\": 1.50}')");
    publish_as_debezium(&mut env, Some(b"{\"a\":1.5}"));
    let refused = env.assert_usage_error(&["adopt", &connector], &["because of event "]);
    assert!(
        refused.stdout.contains(
            "(1 record): Debezium wrote {\"a\":1.5}, but outbox-tailer would write {\"a\": 1.50}"
        ),
        "{}",
        refused.stdout
    );
    let accepted =
        env.run_retrying_timeouts(&["adopt", &connector, "--dry-run", "--accept-differences"]);
    assert_eq!(accepted.code, Some(0), "{}", accepted.stderr);
    assert!(
        last(&accepted).starts_with("compared 4 ") && last(&accepted).ends_with(": 1 differs"),
        "{}",
        accepted.stdout
    );
}

#[apply(test)]
fn a_row_that_only_debezium_can_publish_is_a_difference() {
    let mut env = calm();
    let connector = with_connector(&mut env);
    for _ in 0..2 {
        env.insert(7, 1);
        publish_as_debezium(&mut env, None);
    }
    env.sql(
        "ALTER TABLE outbox_event ALTER order_id DROP NOT NULL;
         UPDATE outbox_event SET order_id = NULL WHERE revision = 2",
    );
    let refused = env.assert_usage_error(&["adopt", &connector], &["--accept records"]);
    assert!(refused.stdout.contains(": 1 differs"), "{refused:#?}");
    let accepted = env.run_ok(&["adopt", &connector, "--dry-run", "--accept-differences"]);
    let difference = accepted.stdout.lines().nth_back(1).unwrap();
    assert!(
        difference.starts_with("! event ") && difference.contains("the event key is NULL"),
        "{accepted:#?}"
    );
}

#[apply(test)]
fn a_member_that_an_older_debezium_has_dropped_is_a_difference() {
    let mut env = calm();
    let connector = with_connector(&mut env);
    let json = "org.apache.kafka.connect.json.JsonConverter";
    let expanding = [
        ("value.converter", json),
        ("value.converter.schemas.enable", "false"),
        ("transforms.outbox.table.expand.json.payload", "true"),
    ];
    change_connector(&connector, &expanding);
    use_generated_sections(&mut env, &connector, "[[outbox]]");
    env.sql(
        r#"INSERT INTO outbox_event (order_id, revision, event_type, payload)
           VALUES (7, 1, 'A', '{"l": [{"o": {"size": "M"}}, {"o": {"colour": "red"}}]}')"#,
    );
    let of_3_7 = br#"{"l":[{"o":{"size":"M"}},{"o":{"size":null}}]}"#;
    publish_as_debezium(&mut env, Some(of_3_7));
    let refused =
        env.assert_usage_error(&["adopt", &connector, "--dry-run"], &["because of event "]);
    let mut lines = refused.stdout.lines();
    let difference = lines.find(|line| line.starts_with("! event "));
    assert!(
        difference.is_some_and(|line| line.contains("colour")),
        "{refused:#?}"
    );
}

/// Adds or replaces settings in a connector's file.
fn change_connector(connector: &str, changes: &[(&str, &str)]) {
    let mut settings: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(connector).unwrap()).unwrap();
    for (name, value) in changes {
        settings["config"][name] = (*value).into();
    }
    std::fs::write(connector, settings.to_string()).unwrap();
}

/// Configures the worker with the sections that `adopt` generates after `[kafka]`.
fn use_generated_sections(env: &mut TestEnv, connector: &str, first: &str) {
    let printed = translate(&std::fs::read_to_string(connector).unwrap()).stdout;
    let start = printed.find(&format!("\n{first}\n")).expect(&printed);
    printed[start..].clone_into(&mut env.settings.outbox);
    env.write_config();
}

#[apply(test)]
#[before_release]
fn avro_records_are_compared_with_the_schemas_that_the_worker_would_use() {
    let mut env = calm();
    let registry = Registry::start();
    let connector = with_connector(&mut env);
    change_connector(
        &connector,
        &[
            ("value.converter", "io.confluent.connect.avro.AvroConverter"),
            ("value.converter.schema.registry.url", &registry.url()),
        ],
    );
    let dry_run = ["adopt", &connector, "--dry-run", "--accept-differences"];
    let as_text = env.run_ok(&dry_run).stdout;
    assert!(as_text.contains("! outbox.payload_format: "), "{as_text}");
    use_generated_sections(&mut env, &connector, "[schema_registry]");

    // The converter writes the payload as one string, whose length is a zig-zag number.
    let subject = format!("{}-value", env.topic.name);
    let id = registry.register(
        &subject,
        r#"{"type": "string", "connect.name": "io.debezium.data.Json"}"#,
    );
    env.insert(1, 1);
    let value = [&[0][..], &id.to_be_bytes(), &[16], br#"{"n": 1}"#].concat();
    publish_as_debezium(&mut env, Some(&value));
    let says = |expected: &str| {
        let output = env.run_ok(&dry_run).stdout;
        assert!(output.contains(expected), "{expected}: {output}");
        assert!(!output.contains("! outbox."), "{output}");
    };
    says("all are equal, byte for byte");
    let newer = registry.register(&subject, r#"["null", "string"]"#);
    says(&format!(
        "Debezium wrote schema id {id}, but outbox-tailer would write schema id {newer}"
    ));
    registry.delete(&subject);
    says("outbox-tailer would wait for its schema");
}

#[apply(test)]
fn an_outbox_that_also_receives_heartbeats_is_not_left_out() {
    let mut env = calm();
    env.sql("CREATE TABLE billing (LIKE outbox_event); CREATE TABLE beats (at date)");
    let connector = with_connector(&mut env);
    change_connector(
        &connector,
        &[
            (
                "table.include.list",
                "public.outbox_event,public.billing,public.beats",
            ),
            (
                "heartbeat.action.query",
                "INSERT INTO billing SELECT 1; UPDATE beats SET at = now()",
            ),
        ],
    );
    let printed = translate(&std::fs::read_to_string(&connector).unwrap()).stdout;
    assert!(printed.contains("table = \"public.billing\""), "{printed}");
    assert!(printed.contains("public.beats: not needed"), "{printed}");
    let refused =
        env.assert_usage_error(&["adopt", &connector, "--wait", "1"], &["--accept records"]);
    assert!(
        refused
            .stdout
            .contains("table public.billing will no longer be published"),
        "{refused:#?}"
    );
}

#[apply(test)]
#[before_release]
#[unless(missing)]
fn debezium_is_taken_over_with_its_logical_messages() {
    let mut env = calm();
    env.sql(RESTRICT_MESSAGES);
    env.exempt(EVENTS, "the observer slot does not decode messages");
    let connector = with_connector(&mut env);
    change_connector(
        &connector,
        &[
            ("table.include.list", "public.heartbeats"),
            ("signal.data.collection", "public.heartbeats"),
            ("message.prefix.include.list", "orders"),
            ("transforms", "decode,outbox"),
            (
                "transforms.decode.type",
                "io.debezium.connector.postgresql.transforms.DecodeLogicalDecodingMessageContent",
            ),
            ("transforms.outbox.table.expand.json.payload", "true"),
        ],
    );
    let says = ["because of message.prefix.include.list;"];
    env.assert_usage_error(&["adopt", &connector], &says);
    use_generated_sections(&mut env, &connector, "[[outbox]]");

    let debezium = Debezium::start(&env, &connector);
    let (mut client, mut ids) = (env.connect(), Vec::new());
    let mut emit = || {
        let revision = ids.len();
        let content = json!({
            "event_id": format!("e{revision}"), "order_id": 7, "revision": revision,
            "event_type": "OrderPaid", "payload": { "total": 19.5 },
        });
        let sql = "SELECT pg_logical_emit_message(true, 'orders', $1::text)";
        client.execute(sql, &[&content.to_string()]).unwrap();
        ids.push(format!("e{revision}"));
    };
    let mut adopting = AdoptProcess::start(&env, &connector);
    std::thread::scope(|scope| {
        let prompt = scope.spawn(|| adopting.wait_for_output("connector shop now"));
        eventually("Debezium has confirmed a message", || {
            emit();
            prompt.is_finished().then_some(())
        });
    });
    debezium.stop();
    assert!(env.topic.count() > 0, "Debezium has published nothing");
    emit();
    adopting.assert_succeeds();
    emit();
    let mut worker = env.start_streaming();
    let records = env.topic.wait_for(&ids);
    worker.stop();
    let mut seen = std::collections::HashSet::new();
    let first = records.iter().map(Message::id);
    assert_eq!(
        Vec::from_iter(first.filter(|id| seen.insert(id.clone()))),
        ids
    );
    for record in &records {
        assert_eq!(
            (record.key(), record.value()),
            ("7".to_owned(), "Struct{total=19.5}".to_owned())
        );
    }
}

#[apply(test)]
fn a_table_pattern_is_resolved_against_the_database() {
    let mut env = calm();
    let connector = with_connector(&mut env);
    env.sql(
        "CREATE TABLE outbox_log (event_id uuid, at date, payload text) PARTITION BY RANGE (at);
         CREATE TABLE outbox_log_old PARTITION OF outbox_log DEFAULT;
         CREATE TABLE outbox_notes (note text)",
    );
    let text = std::fs::read_to_string(&connector).unwrap();
    std::fs::write(
        &connector,
        text.replace("\"public.outbox_event\"", "\"public.OUTBOX.*\""),
    )
    .unwrap();
    let created = worker::run_in(&[], &["--brokers", "kafka:9092", "adopt", &connector]);
    let tables: Vec<&str> = created
        .stdout
        .lines()
        .filter(|line| line.starts_with("table = "))
        .collect();
    assert_eq!(
        tables,
        [
            "table = \"public.outbox_event\"",
            "table = \"public.outbox_log\""
        ],
        "{created:#?}"
    );
    std::fs::write(
        &connector,
        text.replace("\"public.outbox_event\"", "\"sales.*\""),
    )
    .unwrap();
    let refused = worker::run_in(&[], &["adopt", &connector]);
    assert!(
        refused
            .line()
            .contains("no matching table has the columns event_id and payload"),
        "{refused:#?}"
    );
}

#[apply(test)]
#[before_release]
fn adopt_can_be_rerun_after_a_kill_at_any_step() {
    let mut env = calm();
    let connector = with_connector(&mut env);
    let stand_in = StandIn::start(&mut env);
    stand_in.signal("STOP");
    env.insert(1, 5);
    let publication = format!("publication {}", env.publication);
    for step in [
        "created schema outbox_tailer",
        &publication,
        "an idle outbox needs two more",
    ] {
        AdoptProcess::start(&env, &connector).kill_after(step);
    }
    stand_in.signal("CONT");
    let delivered = env.committed();
    let last = delivered.events.last().unwrap().end_lsn;
    let confirmed = format!(
        "SELECT confirmed_flush_lsn - '0/0'::pg_lsn >= {last} FROM pg_replication_slots WHERE slot_name = '{}'",
        env.slot
    );
    eventually("they are confirmed", || {
        env.value::<bool>(&confirmed).then_some(())
    });
    env.skipped_ids.extend(delivered.ids().cloned());
    AdoptProcess::start(&env, &connector).kill_after("connector shop now");
    drop(stand_in);
    // Debezium never publishes these events, so `adopt` must not wait for them.
    env.insert(2, 5);
    let mut worker = env.start();
    assert!(
        worker
            .wait_for_refusal("gap")
            .contains("if it belongs to a Debezium connector")
    );
    AdoptProcess::start(&env, &connector).kill_after("adopted replication slot");
    worker.wait_until_streaming();
    let again = env.run(&["adopt", &connector]);
    assert!(again.stdout.contains("is already adopted"), "{again:#?}");
    env.insert(2, 5);
    let mut committed = env.committed();
    committed
        .events
        .retain(|event| !env.skipped_ids.contains(&event.id));
    assert_eq!(env.topic.wait_for(committed.ids()).len(), 10);
}

#[apply(test)]
fn a_slot_is_adopted_only_once_debezium_has_confirmed() {
    let mut env = calm();
    let connector = with_connector(&mut env);
    // The slot is inactive and has no pending changes, as it is during Debezium's first snapshot.
    AdoptProcess::start(&env, &connector).kill_after("the slot is inactive");
    let stand_in = StandIn::start(&mut env);
    let mut adopting = AdoptProcess::start(&env, &connector);
    adopting.wait_for_output("connector shop now");
    stand_in.signal("STOP"); // otherwise it would confirm the next events
    env.insert(1, 5);
    drop(stand_in);
    adopting.assert_succeeds();
    let mut worker = env.start_streaming();
    env.insert(1, 5);
    let (messages, _) = env.wait_delivered();
    assert_eq!(messages.len(), 10);
    worker.stop();
}

#[apply(test)]
fn a_slot_that_is_still_being_created_is_not_adopted() {
    let mut env = calm();
    let connector = with_connector(&mut env);
    let slot = env.slot.clone();
    env.sql(&format!("SELECT pg_drop_replication_slot('{slot}')"));
    let mut client = env.connect();
    let mut open = client.transaction().unwrap();
    open.execute("CREATE TABLE other (n int)", &[]).unwrap();
    let mut maker = env.connect();
    let name = slot.clone();
    // Creating the slot waits for the open transaction.
    let making = std::thread::spawn(move || {
        maker
            .execute(
                "SELECT pg_create_logical_replication_slot($1::text::name, 'pgoutput')",
                &[&name],
            )
            .unwrap();
    });
    let created = format!(
        "SELECT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = '{slot}' AND active AND confirmed_flush_lsn IS NULL)"
    );
    eventually("the slot is being created", || {
        env.value::<bool>(&created).then_some(())
    });
    let output = env.run(&["adopt", &connector]);
    open.commit().unwrap();
    making.join().unwrap();
    assert!(
        output.code == Some(4) && output.line().contains("is still being created"),
        "{output:#?}"
    );
}

#[apply(test)]
fn a_slot_recreated_between_two_runs_is_not_adopted_during_its_snapshot() {
    let mut env = calm();
    let connector = with_connector(&mut env);
    let stand_in = StandIn::start(&mut env);
    env.insert(1, 5);
    AdoptProcess::start(&env, &connector).kill_after("connector shop now");
    drop(stand_in);
    env.wait_slot_released();
    let slot = env.slot.clone();
    env.sql(&format!("SELECT pg_drop_replication_slot('{slot}')"));
    env.sql(&format!(
        "SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')"
    ));
    // Debezium would now take a snapshot, whose rows the slot does not cover.
    AdoptProcess::start(&env, &connector).kill_after("the slot is inactive");
    let stand_in = StandIn::start(&mut env);
    env.insert(1, 5);
    let mut adopting = AdoptProcess::start(&env, &connector);
    adopting.wait_for_output("connector shop now");
    drop(stand_in);
    adopting.assert_succeeds();
}

#[apply(test)]
fn adopt_waits_for_transactions_that_are_older_than_its_publication() {
    let mut env = calm();
    let connector = with_connector(&mut env);
    env.sql("CREATE TABLE other (n int)");
    let mut clients = [env.connect(), env.connect()];
    let open = clients.each_mut().map(|client| {
        let mut transaction = client.transaction().unwrap();
        transaction
            .execute("INSERT INTO other VALUES (1)", &[])
            .unwrap();
        transaction
    });
    let stand_in = StandIn::start(&mut env);
    let mut adopting = AdoptProcess::start(&env, &connector);
    adopting.wait_for_output("waiting for transactions that are older than publication");
    open.into_iter()
        .for_each(|transaction| transaction.commit().unwrap());
    adopting.wait_for_output("connector shop now");
    drop(stand_in);
    adopting.assert_succeeds();
    let mut worker = env.start_streaming();
    env.insert(1, 5);
    assert_eq!(env.wait_delivered().0.len(), 5);
    worker.stop();
}

/// The writer's transaction id is the newest one, so it is not below the `xmax` of a snapshot.
#[apply(test)]
fn adopt_waits_for_a_transaction_that_began_while_its_publication_was_created() {
    // On a shared server, a later transaction of another test would end meanwhile.
    let server = Arc::new(Postgres::start(&[]));
    let mut env = eager(TestEnv::on(server, servers::shared_kafka()));
    let connector = with_connector(&mut env);
    let stand_in = StandIn::start(&mut env);
    env.sql(
        "CREATE FUNCTION wait() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_xact_lock(1); END';
         CREATE EVENT TRIGGER wait ON ddl_command_end WHEN TAG IN ('CREATE PUBLICATION') EXECUTE FUNCTION wait();
         SELECT pg_advisory_lock(1)",
    );
    let mut adopting = AdoptProcess::start(&env, &connector);
    let waits = "SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'advisory' AND datname = current_database()";
    eventually("the publication is being created", || {
        env.value::<bool>(waits).then_some(())
    });
    let mut writer = env.connect();
    let begin = "BEGIN; SELECT pg_current_xact_id()";
    writer.batch_execute(begin).unwrap();
    env.sql("SELECT pg_advisory_unlock(1)");
    adopting.wait_for_output("waiting for transactions that are older than publication");
    writer.batch_execute("COMMIT").unwrap();
    adopting.wait_for_output("connector shop now");
    drop(stand_in);
    adopting.assert_succeeds();
}

#[apply(test)]
#[before_release]
fn an_adopted_slot_publishes_the_inserted_values_unless_updates_are_asked_for() {
    let mut env = calm();
    let connector = with_connector(&mut env);
    take_over(&mut env, &connector);
    let publish = |env: &mut TestEnv, key: usize| {
        env.run_ok(&["init"]);
        let mut worker = env.start_streaming();
        env.sql(&format!(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1, {key}, 'T', '1');
             UPDATE outbox_event SET payload = '2' WHERE revision = {key}"
        ));
        let value = env.topic.wait_for_count(key)[key - 1].value();
        worker.stop();
        value
    };
    env.exempt(EVENTS, "the test's own slot has only the inserted values");
    assert_eq!(publish(&mut env, 1), "1");
    env.configure(set().postgres("updates = true"));
    assert_eq!(publish(&mut env, 2), "2");
}

#[apply(test)]
#[before_release]
fn a_slot_that_debezium_takes_back_is_detected() {
    let mut env = calm();
    let connector = with_connector(&mut env);
    take_over(&mut env, &connector);
    let says = |env: &TestEnv, text: &str| {
        let output = env.run(&["adopt", &connector]);
        assert!(
            output.code != Some(0) && output.line().contains(text),
            "{output:#?}"
        );
        assert!(
            output.line().contains("drop --keep-slot")
                && output.line().contains("run this command again"),
            "{output:#?}"
        );
    };
    let stand_in = StandIn::start(&mut env);
    env.insert(1, 5);
    says(&env, "is in use again by PID");
    let delivered = env.committed();
    let last = delivered.events.last().unwrap().end_lsn;
    eventually("they are confirmed", || {
        (env.positions().0 >= last).then_some(())
    });
    env.skipped_ids.extend(delivered.ids().cloned());
    drop(stand_in);
    eventually("the slot is released", || {
        env.run(&["adopt", &connector])
            .line()
            .contains("was used by another client")
            .then_some(())
    });
    says(&env, "was used by another client");
    assert_eq!(env.run(&["drop", "--keep-slot"]).code, Some(0));
    take_over(&mut env, &connector);
    let mut worker = env.start_streaming();
    env.insert(2, 5);
    assert_eq!(env.topic.wait_for_count(5).len(), 5);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_takeover_grants_the_worker_its_privileges_and_creates_its_topics() {
    let mut env = calm();
    let connector = with_connector(&mut env);
    let role = format!("worker_{}", env.database);
    env.assert_usage_error(
        &["adopt", &connector, "--worker-role", &role],
        &["does not exist"],
    );
    env.sql(&format!("CREATE ROLE {role} LOGIN REPLICATION"));
    env.settings.postgres = format!("worker_role = '{role}'");
    // The worker cannot start without the dead-letter topic.
    crate::support::unpublishable::configure_on_poison(&mut env, "dead_letter");
    take_over(&mut env, &connector);
    env.log_in_as(&role);
    let mut worker = env.start_streaming();
    env.insert(2, 5);
    assert_eq!(env.topic.wait_for_count(5).len(), 5);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn returning_to_debezium_requires_a_complete_publication() {
    let mut env = calm();
    assert_eq!(env.run(&["init"]).code, Some(0));
    env.assert_usage_error(
        &["drop", "--keep-slot"],
        &["only to an adopted replication slot"],
    );
    assert_eq!(env.run(&["drop"]).code, Some(0));

    let connector = with_connector(&mut env);
    take_over(&mut env, &connector);
    env.sql("DROP PUBLICATION dbz_publication");
    let make = "CREATE PUBLICATION dbz_publication FOR TABLE public.outbox_event";
    env.assert_usage_error(&["drop", "--keep-slot"], &[&format!("run `{make}`")]);
    env.sql(make);
    let early = env.run(&["drop", "--keep-slot"]);
    assert!(
        early
            .line()
            .contains("was created or altered after the position"),
        "{early:#?}"
    );
    let mut worker = env.start_streaming();
    let passed = format!(
        "SELECT age(p.xmin) > age(s.catalog_xmin) FROM pg_publication p, pg_replication_slots s
         WHERE p.pubname = 'dbz_publication' AND s.slot_name = '{}'",
        env.slot
    );
    eventually("the slot is past the new publication", || {
        env.insert(1, 1);
        env.sql("CHECKPOINT"); // logs the running transactions, which lets the slot's catalog_xmin advance
        env.value::<bool>(&passed).then_some(())
    });
    worker.stop();
    env.wait_slot_released();
    let left = env.run(&["drop", "--keep-slot"]);
    assert_eq!(left.code, Some(0), "{left:#?}");
    let confirmed: i64 = env.value(&format!(
        "SELECT (confirmed_flush_lsn - '0/0'::pg_lsn)::bigint FROM pg_replication_slots WHERE slot_name = '{}'",
        env.slot
    ));
    assert!(
        left.stdout
            .contains(&format!("lsn_commit in its offset to {confirmed} ")),
        "{}",
        left.stdout
    );
}

/// A standalone Kafka Connect process that runs the connector.
struct Debezium(Child);

impl Debezium {
    fn start(env: &TestEnv, connector: &str) -> Self {
        let connect = debezium::fetch().unwrap();
        let folder = env.config.parent().unwrap();
        let mut settings = String::new();
        for (name, value) in [
            ("bootstrap.servers", env.brokers.as_str()),
            (
                "key.converter",
                "org.apache.kafka.connect.storage.StringConverter",
            ),
            (
                "value.converter",
                "org.apache.kafka.connect.storage.StringConverter",
            ),
            (
                "offset.storage.file.filename",
                folder.join("offsets").to_str().unwrap(),
            ),
            ("offset.flush.interval.ms", "1000"),
            ("plugin.path", connect.join("plugins").to_str().unwrap()),
            ("plugin.discovery", "service_load"),
            ("listeners", &format!("http://127.0.0.1:{}", free_port())),
            ("topic.creation.enable", "false"),
        ] {
            writeln!(settings, "{name}={value}").unwrap();
        }
        let worker = folder.join("connect.properties");
        std::fs::write(&worker, settings).unwrap();
        let log = std::fs::File::create(folder.join("connect.log")).unwrap();
        let child = servers::jdk("java")
            .args([
                "-Xms64m",
                "-Xmx512m",
                "-XX:+UseSerialGC",
                "-XX:TieredStopAtLevel=1",
            ])
            .arg("-cp")
            .arg(format!("{}/*", connect.join("libs").display()))
            .arg("org.apache.kafka.connect.cli.ConnectStandalone")
            .args([worker.to_str().unwrap(), connector])
            .current_dir(folder)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        Debezium(child)
    }

    fn signal(&self, signal: &str) {
        let sent = Command::new("kill")
            .args(["-s", signal, &self.0.id().to_string()])
            .status()
            .unwrap();
        assert!(sent.success());
    }

    /// Asks Kafka Connect to stop, and kills it after a minute. Its shutdown can hang in its REST server.
    fn stop(mut self) {
        self.signal("TERM");
        let began = Instant::now();
        while self.0.try_wait().unwrap().is_none() && began.elapsed() < Duration::from_secs(60) {
            crate::support::poll(began);
        }
    }
}

impl Drop for Debezium {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Checks that each record matches its row, whichever program published it. Returns the number that
/// Debezium published.
fn check_bytes(env: &mut TestEnv, messages: &[Message]) -> usize {
    let sql = "SELECT event_id::text, order_id::text, payload::text, event_type, revision::text FROM outbox_event";
    let text = |row: &postgres::Row, at| row.get::<_, String>(at);
    let rows = env.client.query(sql, &[]).unwrap();
    let rows: std::collections::HashMap<String, postgres::Row> =
        rows.into_iter().map(|row| (text(&row, 0), row)).collect();
    let mut of_debezium = 0;
    for message in messages {
        let row = &rows[&message.id()];
        assert_eq!(
            (message.key(), message.value()),
            (text(row, 1), text(row, 2))
        );
        let is_context = |name: &str| name.starts_with("__debezium.context.");
        let own = message.headers.iter().filter(|(name, _)| !is_context(name));
        let own: Vec<(&str, &[u8])> = own
            .map(|(name, value)| (name.as_str(), value.as_deref().unwrap()))
            .collect();
        let id = text(row, 0);
        let kind = text(row, 3);
        let revision = text(row, 4);
        assert_eq!(
            own,
            [
                ("id", id.as_bytes()),
                ("eventType", kind.as_bytes()),
                ("revision", revision.as_bytes())
            ]
        );
        of_debezium += usize::from(own.len() < message.headers.len());
    }
    of_debezium
}

#[apply(test)]
#[before_release]
#[unless(missing)]
fn debezium_is_taken_over_under_load_and_gets_its_slot_back() {
    let mut env = calm();
    let connector = with_connector(&mut env);
    let debezium = Debezium::start(&env, &connector);
    env.insert(1, 5);
    eventually("Debezium publishes", || {
        (env.topic.count() == 5).then_some(())
    });
    // On an idle outbox, Debezium confirms after two more events.
    let mut adopting = AdoptProcess::start(&env, &connector);
    adopting.wait_for_output("waiting until Debezium has confirmed");
    for count in 6..=7 {
        env.insert(1, 1);
        eventually("Debezium publishes one more", || {
            (env.topic.count() == count).then_some(())
        });
    }
    adopting.wait_for_output("connector shop now");
    let load = Load::start(&env, 3, Duration::from_millis(10));
    eventually("Debezium is busy", || {
        (env.topic.count() > 200).then_some(())
    });
    debezium.stop();
    let stopped_at: String = env.value("SELECT pg_current_wal_lsn()::text");
    adopting.assert_succeeds();
    let before = env.topic.count();
    let mut worker = env.start_streaming();
    eventually("the worker publishes", || {
        (env.topic.count() > before + 200).then_some(())
    });
    let forgotten = format!(
        "SELECT restart_lsn > '{stopped_at}' FROM pg_replication_slots WHERE slot_name = '{}'",
        env.slot
    );
    eventually(
        "the slot no longer retains WAL for Debezium's stored offset",
        || {
            env.sql("CHECKPOINT");
            env.value::<bool>(&forgotten).then_some(())
        },
    );
    worker.stop();
    env.wait_slot_released();

    let left = env.run(&["drop", "--keep-slot"]);
    assert_eq!(left.code, Some(0), "{}", left.stderr);
    assert!(
        left.stdout
            .contains("offset.mismatch.strategy = trust_slot"),
        "{}",
        left.stdout
    );
    let mut settings: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(&connector).unwrap()).unwrap();
    settings["config"]["offset.mismatch.strategy"] = "trust_slot".into();
    std::fs::write(&connector, settings.to_string()).unwrap();
    let before = env.topic.count();
    let debezium = Debezium::start(&env, &connector);
    eventually("Debezium resumes", || {
        (env.topic.count() > before + 200).then_some(())
    });
    load.stop();
    let (messages, verdict) = env.wait_delivered();
    let of_debezium = check_bytes(&mut env, &messages);
    assert!(of_debezium > 400 && of_debezium < messages.len());
    eprintln!(
        "{} messages, {of_debezium} of them Debezium's, {} repeats",
        messages.len(),
        verdict.duplicates
    );
    debezium.stop();
}

#[apply(test)]
#[before_release]
#[unless(no_decoderbufs)]
fn debezium_with_decoderbufs_is_replaced_under_load_using_a_second_slot() {
    let [plugin, library] = decoderbufs().unwrap();
    let path = format!("dynamic_library_path=$libdir:{}", plugin.display());
    let postgres = Postgres::stopped("15", &[&path]);
    postgres.start_in(&[("LD_LIBRARY_PATH", library.to_str().unwrap())]);
    let mut env = TestEnv::on(Arc::new(postgres), servers::shared_kafka());
    env.create_observer_now();
    let connector = json!({ "name": "shop", "config": {
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "database.hostname": "127.0.0.1",
        "database.port": env.postgres.port.to_string(),
        "database.user": "postgres",
        "database.dbname": env.database,
        "topic.prefix": "shop",
        "snapshot.mode": "no_data",
        "table.include.list": "public.outbox_event",
        "poll.interval.ms": "10",
        "key.converter": "org.apache.kafka.connect.storage.StringConverter",
        "value.converter": "org.apache.kafka.connect.storage.StringConverter",
        "transforms": "outbox",
        "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
        "transforms.outbox.table.field.event.id": "event_id",
        "transforms.outbox.table.field.event.key": "order_id",
        "transforms.outbox.table.fields.additional.placement": "event_type:header:eventType,revision:header:revision",
        "transforms.outbox.route.by.field": "event_type",
        "transforms.outbox.route.topic.replacement": env.topic.name,
    }});
    let file = env.config.with_file_name("connector.json");
    std::fs::write(&file, connector.to_string()).unwrap();
    let file = file.to_str().unwrap();
    let debezium = Debezium::start(&env, file);
    eventually("Debezium has a slot", || {
        env.value::<bool>(
            "SELECT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = 'debezium' AND active)",
        )
        .then_some(())
    });
    let load = Load::start(&env, 3, Duration::from_millis(10));
    eventually("Debezium publishes", || {
        (env.topic.count() > 200).then_some(())
    });

    let created = env.config.with_file_name("made.toml");
    let write = [
        "--brokers",
        &env.brokers,
        "adopt",
        file,
        "--write",
        created.to_str().unwrap(),
    ];
    let written = worker::run_in(&[], &write);
    assert!(
        written
            .stdout
            .contains("slot debezium uses output plugin decoderbufs"),
        "{written:#?}"
    );
    let text = std::fs::read_to_string(&created).unwrap();
    std::fs::write(&created, text + "\n[observe]\nlisten = '127.0.0.1:0'\n").unwrap();
    (env.config, env.slot) = (created, "outbox_tailer".to_owned());
    // Debezium has yet to publish a row that has an older transaction id than a published one.
    let mut late = env.connect();
    late.batch_execute(
        "BEGIN; INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1000, 2, 'OrderPaid', '{}')",
    )
    .unwrap();
    env.insert(1000, 1);
    eventually("Debezium publishes the newer row", || {
        let records = env.topic.read();
        let has_key = |record: &Message| record.key.as_deref() == Some(b"1000");
        records.iter().any(has_key).then_some(())
    });
    debezium.signal("STOP");
    late.batch_execute("COMMIT").unwrap();
    let init = env.run_ok(&["init", "--from-now", "--wait", "100"]);
    debezium.signal("CONT");
    let position = init
        .stdout
        .split_once("created replication slot outbox_tailer, position ")
        .unwrap()
        .1;
    let position = position.lines().next().unwrap();
    let confirmed = format!(
        "SELECT confirmed_flush_lsn > '{position}' FROM pg_replication_slots WHERE slot_name = 'debezium'"
    );
    eventually("Debezium's slot is confirmed past it", || {
        env.value::<bool>(&confirmed).then_some(())
    });
    debezium.stop();
    let before = env.topic.count();
    let mut worker = env.start_streaming();
    eventually("the worker publishes", || {
        (env.topic.count() > before + 200).then_some(())
    });
    let last_step = written.stdout.rsplit('`').nth(1).unwrap();
    assert_eq!(last_step, "SELECT pg_drop_replication_slot('debezium');");
    env.sql(last_step);
    load.stop();
    let (messages, verdict) = env.wait_delivered();
    let of_debezium = check_bytes(&mut env, &messages);
    assert!(of_debezium > 200 && of_debezium < messages.len());
    println!(
        "{} messages, {of_debezium} of them Debezium's, {} repeats",
        messages.len(),
        verdict.duplicates
    );
    worker.stop();
}
