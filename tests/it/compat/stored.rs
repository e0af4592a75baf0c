//! Saves and restores a database and a witness record as text files.
//!
//! Server-specific values (identifiers, OIDs, transaction ids) are saved as `{...}` placeholders.
//! On restore, all LSNs are shifted so that the position is where the new slot starts.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use postgres::types::PgLsn;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use serde_json::{Value, json};

use crate::support::oracle::{self, Message, Topic};
use crate::support::servers::{Postgres, is_at_least};
use crate::support::test_env::TestEnv;

pub fn witness_topic(env: &TestEnv) -> String {
    format!("{}.witness", env.topic.name)
}

pub fn witness(env: &TestEnv) -> Topic {
    Topic::at(&env.brokers, &witness_topic(env), 1)
}

pub fn remove_witness(env: &TestEnv) {
    witness(env).delete();
}

/// Returns the raw value of the last witness record.
pub fn record(env: &TestEnv) -> String {
    witness(env)
        .read()
        .last()
        .expect("the witness has a record")
        .value()
}

/// Returns the name of each placeholder, with its value on the test's servers.
fn placeholders(env: &mut TestEnv) -> Vec<(String, String)> {
    let oids = "SELECT 'OID of ' || oid::regclass, oid::text FROM pg_class
                WHERE relkind IN ('r', 'p') AND relnamespace = 'public'::regnamespace
                UNION ALL SELECT 'OID of the publication', oid::text FROM pg_publication
                UNION ALL SELECT 'OID of the membership of ' || prrelid::regclass, oid::text FROM pg_publication_rel";
    let mut all: Vec<(String, String)> = env
        .client
        .query(oids, &[])
        .unwrap()
        .iter()
        .map(|row| (row.get(0), row.get(1)))
        .collect();
    // A parked event holds pgoutput's messages, which `pg_dump` prints in hexadecimal.
    let oid: u32 = env.value("SELECT 'outbox_event'::regclass::oid");
    all.push((
        "hexadecimal OID of outbox_event".to_owned(),
        format!("{oid:08x}"),
    ));
    let consumer: BaseConsumer = oracle::consumer(&env.brokers);
    let cluster = consumer
        .client()
        .fetch_cluster_id(Duration::from_secs(30))
        .expect("a cluster id");
    let system = env.value("SELECT system_identifier::text FROM pg_control_system()");
    all.extend([
        ("Kafka cluster".to_owned(), cluster),
        ("system identifier".to_owned(), system),
    ]);
    all.push(("name".to_owned(), env.database.clone()));
    all
}

/// Replaces each piece of text between quotes for which `change` returns a value.
fn in_quotes(text: &str, change: impl Fn(&str) -> Option<String>) -> String {
    let part = |part: &str| {
        let (token, quote) = part.split_at(part.trim_end_matches(['\'', '"']).len());
        change(token).unwrap_or_else(|| token.to_owned()) + quote
    };
    text.split_inclusive(['\'', '"']).map(part).collect()
}

/// Replaces the `xmin` values of catalog rows, and snapshots, with placeholders.
fn without_transactions(text: &str) -> String {
    const XMIN: &str = "\"xmin\": \"";
    let mut parts = text.split(XMIN);
    let first = parts.next().unwrap_or_default().to_owned();
    let text = parts.fold(first, |text, rest| {
        text + XMIN + "{transaction}" + rest.trim_start_matches(|c: char| c.is_ascii_digit())
    });
    let is_snapshot = |token: &str| {
        token.starts_with(|c: char| c.is_ascii_digit())
            && token
                .chars()
                .all(|c| c.is_ascii_digit() || matches!(c, ':' | ','))
            && token.matches(':').count() == 2
            && token != "1:1:" // the constant in a note
    };
    in_quotes(&text, |token| {
        is_snapshot(token).then(|| "{snapshot}".to_owned())
    })
}

fn dump(env: &TestEnv, options: &[&str]) -> String {
    let dumped = Command::new(Postgres::programs().join("pg_dump"))
        .args(options)
        .args(["-d", &env.postgres.url(&env.database)])
        .output()
        .unwrap();
    assert!(
        dumped.status.success(),
        "{}",
        String::from_utf8_lossy(&dumped.stderr)
    );
    let text = String::from_utf8(dumped.stdout).unwrap();
    let is_statement =
        |line: &&str| !line.is_empty() && !["--", "\\", "SET "].iter().any(|p| line.starts_with(p));
    text.lines()
        .filter(is_statement)
        .flat_map(|line| [line, "\n"])
        .collect()
}

/// Dumps schema `outbox_tailer` without its rows.
pub fn schema(env: &TestEnv) -> Vec<String> {
    dump(env, &["--schema-only", "--schema=outbox_tailer"])
        .lines()
        .map(str::to_owned)
        .collect()
}

const DATABASE: &str = "database.sql";
const ROWS: &str = "rows.sql";
const WITNESS: &str = "witness.json";
/// The prefix of the line that records the position.
const POSITION_PREFIX: &str = "-- position ";

/// Returns the path of a fixture's file.
pub type Fixture<'a> = &'a dyn Fn(&str) -> PathBuf;

fn save(env: &mut TestEnv, file: Fixture, name: &str, text: String) {
    let replace = |text: String, (written, value): (String, String)| {
        text.replace(&value, &format!("{{{written}}}"))
    };
    std::fs::write(
        file(name),
        placeholders(env).into_iter().fold(text, replace),
    )
    .unwrap();
}

/// Saves the database without the worker's own rows. Call it when all events are delivered.
pub fn save_database(env: &mut TestEnv, file: Fixture) {
    let text = dump(env, &["--inserts", "--exclude-table-data=outbox_tailer.*"]);
    save(env, file, DATABASE, text);
}

/// Saves the worker's own rows and the witness record.
pub fn save_rows(env: &mut TestEnv, file: Fixture) {
    let rows = without_transactions(&dump(
        env,
        &["--inserts", "--data-only", "--schema=outbox_tailer"],
    ));
    let (_, position) = env.positions();
    save(
        env,
        file,
        ROWS,
        format!("{POSITION_PREFIX}{}\n{rows}", PgLsn::from(position)),
    );
    let record = record(env);
    save(env, file, WITNESS, record);
}

/// From 81a38d31 on, the row also names its writer, and the first transaction that was compared in each heap.
const RESTORE_VERIFICATION: &str = r#"
UPDATE outbox_tailer.verification SET verified_before = pg_current_xact_id()::text::bigint,
  tables = regexp_replace(regexp_replace(tables::text, '"since": \d+', '"since": 0', 'g'),
                          '"written_by": "\d+"', '"written_by": "' || pg_current_xact_id()::xid || '"')::jsonb"#;

/// An origin note names the transaction that wrote it. The hash of a last record covers a timestamp,
/// which a restored record does not have; `compat::live` tests those notes.
const RESTORE_NOTES: &str = r"
UPDATE outbox_tailer.watermark SET slot = regexp_replace(slot, '\d+$', xmin::text) WHERE slot LIKE '%/origin/%';
DELETE FROM outbox_tailer.watermark WHERE slot LIKE '%/offset/%' AND lsn <> '0/0'";

/// Does the same for schema version 5. The other dated rows are restored as copies, as in the earlier versions.
const RESTORE_VERSION_5: &str = r#"
UPDATE outbox_tailer.verification SET verified_before = pg_current_xact_id()::text::bigint, written_by = DEFAULT, written_to = DEFAULT,
  verified_tables = regexp_replace(verified_tables::text, '"since": \d+', '"since": 0', 'g')::jsonb;
UPDATE outbox_tailer.watermark SET written_by = DEFAULT, written_to = DEFAULT;
UPDATE outbox_tailer.row_ages SET since_xid = txid_current(), session_xids = array_fill(txid_current(), ARRAY[cardinality(session_xids)]);
UPDATE outbox_tailer.topic_offset SET last_record_offset = NULL, last_record_hash = NULL"#;

/// Restores the database and the witness record, and creates a slot. `since` writes the events that
/// were not yet published.
pub fn restore(env: &mut TestEnv, file: Fixture, since: impl Fn(&mut TestEnv)) {
    let read = |name: &str| std::fs::read_to_string(file(name)).unwrap();
    // One query string is one transaction, so all catalog rows get the same `xmin`.
    let database = read(DATABASE).replace("{name}", &env.database);
    env.connect()
        .batch_execute(&database)
        .unwrap_or_else(|e| panic!("{DATABASE}: {e:?}"));
    let failover = if is_at_least(17) {
        ", failover => true"
    } else {
        ""
    };
    let slot = format!(
        "SELECT lsn FROM pg_create_logical_replication_slot('{}', 'pgoutput'{failover})",
        env.slot
    );
    let begins: PgLsn = env.value(&slot);
    let mut names = placeholders(env);
    names.push((
        "transaction".to_owned(),
        env.value("SELECT xmin::text FROM pg_publication"),
    ));
    names.push((
        "snapshot".to_owned(),
        env.value("SELECT pg_current_snapshot()::text"),
    ));

    let rows = read(ROWS);
    let place = rows
        .lines()
        .find_map(|line| line.strip_prefix(POSITION_PREFIX))
        .expect("a position");
    let moved = u64::from(begins).wrapping_sub(place.parse::<PgLsn>().unwrap().into());
    let here = |text: String| {
        let text = names.iter().fold(text, |text, (written, value)| {
            text.replace(&format!("{{{written}}}"), value)
        });
        in_quotes(&text, |token| {
            let lsn: u64 = token.parse::<PgLsn>().ok()?.into();
            // A note has the constant 0/0.
            (lsn != 0).then(|| PgLsn::from(lsn.wrapping_add(moved)).to_string())
        })
    };
    env.connect()
        .batch_execute(&here(rows.clone()))
        .unwrap_or_else(|e| panic!("{ROWS}: {e:?}"));
    // Transaction ids differ between servers. The last pass has covered the restored rows.
    if rows.contains("INSERT INTO outbox_tailer.schema_version VALUES (5,") {
        env.sql(RESTORE_VERSION_5);
    } else {
        if rows.contains("INSERT INTO outbox_tailer.verification ") {
            env.sql(RESTORE_VERIFICATION);
        }
        env.sql(RESTORE_NOTES);
    }
    since(env);

    let topic = Topic::create(
        &env.brokers,
        &witness_topic(env),
        1,
        &[("cleanup.policy", "compact")],
    );
    let system = env.value::<String>("SELECT system_identifier::text FROM pg_control_system()");
    let key = format!("{system}/{}", env.slot);
    let record = here(read(WITNESS));
    let producer: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", &env.brokers)
        .create()
        .unwrap();
    producer
        .send(
            BaseRecord::to(&topic.name)
                .partition(0)
                .key(&key)
                .payload(&record),
        )
        .unwrap();
    producer.flush(Duration::from_secs(30)).unwrap();
}

const TOPIC: &str = "topic.jsonl";

/// Saves the topic's end offsets and its records, whose bytes must be valid UTF-8.
pub fn save_topic(env: &TestEnv, file: Fixture) {
    let text = |bytes: Option<Vec<u8>>| String::from_utf8(bytes.unwrap()).unwrap();
    let records = env.topic.read().into_iter().map(|record| {
        let headers = record.headers.into_iter();
        let headers = Vec::from_iter(headers.map(|(name, value)| (name, text(value))));
        json!([
            record.partition,
            text(record.key),
            text(record.value),
            headers
        ])
    });
    let lines = std::iter::once(json!(env.topic.end_offsets())).chain(records);
    let lines: String = lines.map(|line: Value| line.to_string() + "\n").collect();
    std::fs::write(file(TOPIC), lines).unwrap();
}

/// Restores the topic's records. Unrelated records take the offsets of deleted records and of
/// transaction markers, so that the partitions end where the stored offsets expect.
pub fn restore_topic(env: &TestEnv, file: Fixture) {
    type Record = (i32, String, String, Vec<(String, String)>);
    let text = std::fs::read_to_string(file(TOPIC)).unwrap();
    let (ends, records) = text.split_once('\n').unwrap();
    let records = records
        .lines()
        .map(|line| serde_json::from_str(line).unwrap());
    let mut records: Vec<Record> = records.collect();
    for (partition, end) in (0..).zip(serde_json::from_str::<Vec<usize>>(ends).unwrap()) {
        let count = records
            .iter()
            .filter(|record| record.0 == partition)
            .count();
        let id = ("id".to_owned(), "filler".to_owned());
        let filler = (partition, "filler".to_owned(), String::new(), vec![id]);
        records.extend(vec![filler; end - count]);
    }
    let message = |(partition, key, value, headers): Record| Message {
        partition,
        offset: 0,
        key: Some(key.into()),
        value: Some(value.into()),
        headers: Vec::from_iter(
            headers
                .into_iter()
                .map(|(name, value)| (name, Some(value.into()))),
        ),
        timestamp_ms: None,
    };
    crate::support::topics::produce(
        &env.topic,
        &Vec::from_iter(records.into_iter().map(message)),
    );
}
