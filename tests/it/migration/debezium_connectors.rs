//! For each Debezium connector in `tests/debezium-connectors`, `adopt` generates a configuration, and the worker
//! must publish what Debezium published for the same rows.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use serde_json::Value;

use crate::support::eventually;
use crate::support::oracle::{Message, Topic};
use crate::support::sender::is_builtin;
use crate::support::servers::{self, Kafka, Postgres, ROOT};
use crate::support::timeouts::run_parallel;
use crate::support::worker::{self, Worker};

/// The cases, each with the settings that `adopt` reports as differences for consumers.
const CASES: &[(&str, &[&str])] = &[
    ("acme-publication-registry", &[]),
    ("alerts-insert-header", &[]),
    ("bookings-many-headers", &[]),
    ("catalog-envelope", &[]),
    ("claims-json-in-json", &[]),
    ("customers-partitioned-root", &[]),
    ("depot-heartbeat-table", &[]),
    ("desk-debezium-server", &[]),
    ("fleet-timestamptz-as-time", &[]),
    ("freight-nothing-set", NOT_SET),
    ("grants-bytes-and-heartbeat", &[]),
    ("hotel-snake-case", &[]),
    ("invoices-protobuf", &[]),
    ("loyalty-topic-regex", &[]),
    ("members-other-schema", NOT_SET),
    ("meters-predicate", &[]),
    ("parcels-rows-updated", &[]),
    ("quarkus-default-table", &[]),
    ("sensors-avro-bytes", &["key.converter"]),
    ("shop-jsonb-expanded", &[]),
    ("stock-tombstones", &[]),
    ("studio-camel-case", &[]),
    ("transfers-plain-text", &[]),
    ("trips-traceparent", &[]),
];
/// These connectors leave the converters to the Connect worker, and were recorded with its
/// defaults.
const NOT_SET: &[&str] = &["key.converter", "value.converter"];

const PARTITIONS: i32 = 6;
/// More concurrent cases are no faster on two cores.
const CONCURRENCY: usize = 5;

#[apply(test)]
#[before_release]
fn every_connector_becomes_a_configuration_that_publishes_the_same() {
    let folder = Path::new(ROOT).join("tests/debezium-connectors");
    let there = std::fs::read_dir(&folder)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let mut there: Vec<PathBuf> = there.filter(|path| path.is_dir()).collect();
    there.sort();
    let names: Vec<&str> = there
        .iter()
        .map(|path| path.file_name().unwrap().to_str().unwrap())
        .collect();
    assert_eq!(
        names,
        CASES.iter().map(|(name, _)| *name).collect::<Vec<_>>()
    );

    // The connectors fix the names of the databases and topics, so the trials cannot share servers.
    let (postgres, kafka) = if is_builtin() {
        (
            Arc::new(Postgres::start(&["max_replication_slots=64"])),
            Arc::new(Kafka::start(&[])),
        )
    } else {
        (servers::shared_postgres(), servers::shared_kafka())
    };
    let left = Mutex::new(CASES.iter().zip(&there));
    let differ = Mutex::new(Vec::new());
    let some = || {
        loop {
            let Some(((name, named), folder)) = left.lock().unwrap().next() else {
                break;
            };
            if let Err(why) = Case::new(folder, &postgres, &kafka).run(named) {
                differ.lock().unwrap().push(format!("{name}: {why}"));
            }
        }
    };
    run_parallel([&some; CONCURRENCY]);
    let differ = differ.into_inner().unwrap();
    assert!(
        differ.is_empty(),
        "{} of {} differ:\n{}",
        differ.len(),
        CASES.len(),
        differ.join("\n")
    );
}

struct Case<'a> {
    folder: &'a Path,
    postgres: &'a Postgres,
    database: String,
    topics: Vec<Topic>,
    connector: PathBuf,
}

impl<'a> Case<'a> {
    fn new(folder: &'a Path, postgres: &'a Postgres, kafka: &Kafka) -> Self {
        let files = ["connector.json", "connector.properties", "connector.yaml"];
        let file = files
            .into_iter()
            .find(|file| folder.join(file).exists())
            .unwrap();
        let text = std::fs::read_to_string(folder.join(file)).unwrap();
        let text = text
            .replace("@PG_HOST@", "127.0.0.1")
            .replace("@PG_PORT@", &postgres.port.to_string());
        let connector = servers::folder("case").join(file);
        std::fs::write(&connector, &text).unwrap();
        // This search works for every file format.
        let database = text
            .lines()
            .find_map(|line| line.split_once("database.dbname"))
            .unwrap()
            .1;
        let database = database
            .trim_matches(|c: char| !c.is_alphanumeric())
            .to_owned();
        let rows = std::fs::read_to_string(folder.join("rows.sql")).unwrap();
        let topics = rows
            .lines()
            .next()
            .unwrap()
            .strip_prefix("-- topics: ")
            .unwrap();
        // Sort the topics like the expected records.
        let topics: BTreeSet<&str> = topics.split_whitespace().collect();
        let topics = topics
            .into_iter()
            .map(|name| Topic::create(&kafka.brokers(), name, PARTITIONS, &[]))
            .collect();
        postgres
            .connect("postgres")
            .batch_execute(&format!("CREATE DATABASE {database}"))
            .unwrap();
        let tables = std::fs::read_to_string(folder.join("table.sql")).unwrap();
        postgres.connect(&database).batch_execute(&tables).unwrap();
        Case {
            folder,
            postgres,
            database,
            topics,
            connector,
        }
    }

    /// Runs the case. `named` lists the settings that `adopt` must report as differences.
    fn run(&self, named: &[&str]) -> Result<(), String> {
        let config = self.connector.with_file_name("tailer.toml");
        let brokers = &self.topics[0].brokers;
        let write = [
            "adopt",
            self.connector.to_str().unwrap(),
            "--write",
            config.to_str().unwrap(),
        ];
        let adopted = worker::run_in(&[], &[&["--brokers", brokers][..], &write].concat());
        if adopted.code != Some(0) {
            return Err(adopted.stderr);
        }
        let reported = adopted
            .stdout
            .lines()
            .filter_map(|line| line.strip_prefix("! ")?.split(':').next());
        let told: Vec<&str> = reported.collect();
        if told != named {
            return Err(format!("adopt names {told:?}: {}", adopted.stdout));
        }
        let init = worker::run(&config, &["init"]);
        if init.code != Some(0) {
            return Err(format!(
                "{}{}",
                init.stderr,
                std::fs::read_to_string(&config).unwrap()
            ));
        }
        let environment = [
            ("OUTBOX_TAILER_OBSERVE_LISTEN", "off"),
            ("OUTBOX_TAILER_WORKER_IDLE_INTERVAL_MS", "200"),
        ];
        let mut worker = Worker::start_in(&environment, &config, &["--exit-on-refusal"]);
        self.write_rows();
        self.delivered(&mut worker)?;
        worker.stop();
        self.compare()
    }

    /// Runs `rows.sql`. Each statement is its own transaction, unless the file has explicit
    /// transactions.
    fn write_rows(&self) {
        let port = self.postgres.port.to_string();
        let written = Command::new(Postgres::programs().join("psql"))
            .args([
                "-h",
                "127.0.0.1",
                "-p",
                &port,
                "-U",
                "postgres",
                "-d",
                &self.database,
            ])
            .args(["-X", "-q", "-v", "ON_ERROR_STOP=1", "-f"])
            .arg(self.folder.join("rows.sql"))
            .stdin(Stdio::null())
            .output()
            .unwrap();
        assert!(
            written.status.success(),
            "{}",
            String::from_utf8_lossy(&written.stderr)
        );
    }

    fn delivered(&self, worker: &mut Worker) -> Result<(), String> {
        let mut client = self.postgres.connect(&self.database);
        let end: String = client
            .query_one("SELECT pg_current_wal_lsn()::text", &[])
            .unwrap()
            .get(0);
        let sql = format!(
            "SELECT coalesce(bool_and(confirmed_flush_lsn >= '{end}'), false) FROM pg_replication_slots
             WHERE database = current_database()"
        );
        eventually("the rows are delivered", || {
            if worker.try_wait().is_some() {
                let last = worker.log().last().map(Value::to_string);
                return Some(Err(last.unwrap_or_default()));
            }
            client
                .query_one(&sql, &[])
                .unwrap()
                .get::<_, bool>(0)
                .then_some(Ok(()))
        })
    }

    fn compare(&self) -> Result<(), String> {
        let expected = std::fs::read_to_string(self.folder.join("records.jsonl")).unwrap();
        let expected: Vec<Value> = expected
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        let is_event = |line: &&Value| {
            line["topic"]
                .as_str()
                .is_some_and(|topic| !topic.starts_with("__"))
        };
        let theirs: Vec<&Value> = expected.iter().filter(is_event).collect();
        let ours = self.topics.iter().flat_map(|topic| {
            let mut messages = topic.read();
            messages.sort_by_key(|message| (message.partition, message.offset));
            messages
                .into_iter()
                .map(|message| (topic.name.clone(), message))
        });
        let ours: Vec<(String, Message)> = ours.collect();
        if theirs.is_empty() {
            // Debezium's task failed on this case, so only the record count can be checked.
            let rows = std::fs::read_to_string(self.folder.join("rows.sql")).unwrap();
            let rows = rows.matches("INSERT INTO").count();
            let published = ours.len();
            return if rows == published {
                Ok(())
            } else {
                Err(format!("{published} of {rows} published"))
            };
        }
        let remarked: Vec<Vec<u8>> = theirs
            .iter()
            .filter(|line| !line["remark"].is_null())
            .map(|line| id(line))
            .collect();
        let has_time = theirs.iter().any(|line| !line["timestamp"].is_null());
        let theirs = theirs.iter().map(|line| {
            let bytes = |value: &Value| value.as_str().map(base64);
            let headers = line["headers"].as_array().unwrap().iter();
            let message = Message {
                partition: line["partition"].as_i64().unwrap().try_into().unwrap(),
                offset: 0,
                key: bytes(&line["key"]),
                value: bytes(&line["value"]),
                headers: headers
                    .map(|pair| (pair[0].as_str().unwrap().to_owned(), bytes(&pair[1])))
                    .collect(),
                timestamp_ms: line["timestamp"].as_i64(),
            };
            (line["topic"].as_str().unwrap().to_owned(), message)
        });
        let comparable = |records: Vec<(String, Message)>| {
            let mut records: Vec<String> = records
                .into_iter()
                .map(|(topic, mut message)| {
                    let id = message
                        .headers
                        .iter()
                        .find(|(name, _)| name == "id")
                        .and_then(|(_, id)| id.clone());
                    let may_vary = id.is_some_and(|id| remarked.contains(&id));
                    message.offset = 0;
                    message.timestamp_ms = message.timestamp_ms.filter(|_| has_time);
                    if message.key.is_none() {
                        message.partition = -1;
                    } else if may_vary {
                        let json: Value = serde_json::from_slice(&message.value.unwrap()).unwrap();
                        message.value = Some(json.to_string().into_bytes());
                    }
                    shown(&topic, &message)
                })
                .collect();
            // Records without a key have no defined order.
            records.sort_by_key(|record| record.contains("partition -1"));
            records
        };
        let theirs = comparable(theirs.collect());
        let ours = comparable(ours);
        match theirs
            .iter()
            .zip(&ours)
            .find(|(theirs, ours)| theirs != ours)
        {
            Some((theirs, ours)) => Err(format!("\n  Debezium: {theirs}\n  the worker: {ours}")),
            None if theirs.len() != ours.len() => {
                Err(format!("{} of {} records", ours.len(), theirs.len()))
            }
            None => Ok(()),
        }
    }
}

fn shown(topic: &str, message: &Message) -> String {
    let text = |bytes: &Option<Vec<u8>>| {
        bytes
            .as_deref()
            .map(|bytes| bytes.escape_ascii().to_string())
    };
    let headers: Vec<_> = message
        .headers
        .iter()
        .map(|(name, value)| (name, text(value)))
        .collect();
    format!(
        "{topic} partition {} key {:?} value {:?} headers {headers:?} time {:?}",
        message.partition,
        text(&message.key),
        text(&message.value),
        message.timestamp_ms
    )
}

fn id(line: &Value) -> Vec<u8> {
    let header = line["headers"]
        .as_array()
        .unwrap()
        .iter()
        .find(|pair| pair[0] == "id")
        .unwrap();
    base64(header[1].as_str().unwrap())
}

/// Decodes Base64 (RFC 4648).
fn base64(text: &str) -> Vec<u8> {
    const ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let digits = text
        .bytes()
        .filter_map(|b| ALPHABET.iter().position(|digit| *digit == b));
    let mut bits = 0;
    let mut held = 0;
    let mut bytes = Vec::new();
    for digit in digits {
        (bits, held) = (bits << 6 | digit, held + 6);
        if held >= 8 {
            held -= 8;
            bytes.push(u8::try_from(bits >> held & 0xff).unwrap());
            bits &= (1 << held) - 1;
        }
    }
    bytes
}
