//! Compares Debezium's newest records, byte for byte, with the records that the worker would write
//! for the same stored rows.
//!
//! The records are built and their headers selected as for `verify`. Unlike there, a record is paired with its row by the decoded
//! id alone, because a different topic, key or id format is what this comparison has to report.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use rdkafka::consumer::Consumer as _;
use rdkafka::message::{BorrowedMessage, Message as _};
use serde_json::Value;
use tokio::runtime::Handle;
use tokio_postgres::{Client, Row};

use super::differences::RecordDifference;
use crate::config::{Config, KafkaConfig, TableConfig, qualified};
use crate::core::avro::schema_id;
use crate::core::convert::{Column, Format};
use crate::core::event::Time;
use crate::core::pgoutput::{self, Relation};
use crate::core::plural::{counted, counted_as};
use crate::core::router::{ID_HEADER, Record};
use crate::core::row::EventOrigin;
use crate::core::schemas::{SchemaName, SchemaVersion};
use crate::core::topics::TopicPattern;
use crate::core::{Outbox, RelayError, Source, Sources};
use crate::error::{Error, Result};
use crate::kafka;
use crate::outbox::reading::{self, text};
use crate::outbox::records::{
    NoRecord, RecordBuilder, RecordHeader, headers_of, is_event_header, unlimited_topic,
};
use crate::outbox::schemas::SchemaFetcher;
use crate::outbox::topic::{ReadStart, read_topic};
use crate::output::visible;
use crate::postgres::catalog::columns::read_columns;
use crate::postgres::sql_error;

/// The number of newest rows per table to compare.
const ROWS: i64 = 100;
/// The number of newest records per partition to search for those rows.
const MESSAGES: i64 = 1000;
/// A placeholder table OID. Rows are routed one table at a time, so one value is enough.
const OID: u32 = 1;
/// The maximum number of differences, and of topic names, to print.
const SHOWN: usize = 5;
const METADATA_TIMEOUT: Duration = Duration::from_secs(10);

/// A Kafka record as a consumer sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ComparedRecord {
    topic: String,
    partition: i32,
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<(String, Option<Vec<u8>>)>,
    timestamp_ms: Option<i64>,
}

/// The record that the worker would write for a row, or the reason why it cannot.
struct ExpectedRecord {
    /// The topic to which Debezium publishes the row.
    topic: String,
    /// The event id as PostgreSQL prints it. Debezium's converter might have encoded it
    /// differently.
    id: String,
    message: std::result::Result<ComparedRecord, String>,
    /// Whether the payload is expanded to JSON, in which case field order is ignored.
    expanded: bool,
    /// Whether the key and the value, respectively, are encoded as Avro.
    is_avro: [bool; 2],
}

/// The Avro schemas that the worker would use, or the reasons why they could not be fetched.
struct WorkerSchemas {
    fetcher: SchemaFetcher,
    runtime: Handle,
    known: Vec<(SchemaName, std::result::Result<SchemaVersion, String>)>,
}

impl WorkerSchemas {
    /// Returns a schema. This blocks while it is fetched.
    fn get(&mut self, name: &SchemaName) -> std::result::Result<SchemaVersion, String> {
        if let Some((_, schema)) = self.known.iter().find(|(known, _)| known == name) {
            return schema.clone();
        }
        let fetched = self.runtime.block_on(self.fetcher.fetch(name));
        let fetched = fetched.map_err(|e| {
            format!(
                "outbox-tailer would wait for its schema: {}",
                e.into_error().line()
            )
        });
        self.known.push((name.clone(), fetched.clone()));
        fetched
    }
}

/// An outbox table with its newest rows.
struct TableSample {
    ours: Source,
    /// The topic pattern with which Debezium publishes the table's events.
    theirs: TopicPattern,
    rows: Vec<Row>,
}

/// The result of comparing Debezium's records with the worker's.
#[derive(Debug, Default)]
pub(crate) struct RecordComparison {
    /// The number of records compared.
    pub records: usize,
    /// The number of records that differ. `differences` describes the first few.
    pub differ: usize,
    /// The number of records whose JSON fields are in a different order. Debezium's own order
    /// changes at each start.
    reordered: usize,
    pub differences: Vec<RecordDifference>,
    /// The error that prevented the comparison, if any.
    failed: Option<String>,
    rows: usize,
    topics: BTreeSet<String>,
}

impl std::fmt::Display for RecordComparison {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some(why) = &self.failed {
            return write!(f, "compared no records: {}", visible(why));
        }
        let topics: Vec<&str> = self.topics.iter().take(SHOWN).map(String::as_str).collect();
        let more = if self.topics.len() > SHOWN {
            ", ..."
        } else {
            ""
        };
        let topics = format!("{}{more}", topics.join(", "));
        match (self.rows, self.records, self.differ) {
            (0, ..) => write!(f, "compared no records: the outbox has no rows"),
            (rows, ..) if self.topics.is_empty() => {
                write!(
                    f,
                    "compared no records: no topic exists for the newest {}",
                    counted(rows, "outbox row")
                )
            }
            (rows, 0, _) => write!(
                f,
                "compared no records: the newest records in {} do not include the newest {}",
                visible(&topics),
                counted(rows, "outbox row")
            ),
            (_, records, 0) if self.reordered > 0 => write!(
                f,
                "compared {records} of Debezium's newest records in {} with outbox-tailer's output for the same rows: all are equal, except for the order of JSON fields in {}, which also varies between Debezium restarts",
                visible(&topics),
                counted(self.reordered, "record")
            ),
            (_, records, 0) => write!(
                f,
                "compared {records} of Debezium's newest records in {} with outbox-tailer's output for the same rows: all are equal, byte for byte",
                visible(&topics)
            ),
            (_, records, differ) => write!(
                f,
                "compared {records} of Debezium's newest records in {} with outbox-tailer's output for the current contents of the same rows: {}",
                visible(&topics),
                counted_as(differ, "differs", "differ")
            ),
        }
    }
}

impl RecordComparison {
    pub(crate) fn failed(e: &Error) -> Self {
        RecordComparison {
            failed: Some(e.line()),
            ..RecordComparison::default()
        }
    }

    /// Returns whether at least one record was compared and none differed.
    pub(crate) fn all_equal(&self) -> bool {
        self.records > 0 && self.differ == 0
    }
}

/// Compares the newest rows of each table with the records in Kafka, without changing anything.
/// `theirs` returns Debezium's topic pattern for a table, if it is known.
///
/// A missing ACL for a topic is a configuration error, and an unresponsive broker is a transient
/// error.
pub(crate) async fn compare(
    config: &Config,
    client: &mut Client,
    theirs: impl Fn(&TableConfig) -> Option<TopicPattern>,
) -> Result<RecordComparison> {
    let mut read = Vec::new();
    for table in &config.tables {
        let columns = read_columns(client, table).await?;
        let rows = newest(client, table, &columns).await?;
        let theirs = theirs(table).unwrap_or_else(|| table.topic.clone());
        read.push(TableSample {
            ours: Source {
                outbox: table.outbox.clone(),
                oid: OID,
                shared: None,
                columns,
            },
            theirs,
            rows,
        });
    }
    let settings = config.kafka.clone();
    let schemas = WorkerSchemas {
        fetcher: SchemaFetcher::new(config),
        runtime: Handle::current(),
        known: Vec::new(),
    };
    let compared =
        tokio::task::spawn_blocking(move || compare_with_topics(&settings, &read, schemas)).await;
    compared.map_err(|e| Error::bug("the record comparison task failed").with_source(e))?
}

/// Reads the newest rows of a table, ordered by the age of the transaction that wrote them.
async fn newest(client: &mut Client, table: &TableConfig, columns: &[Column]) -> Result<Vec<Row>> {
    let failed = |e| sql_error("could not read the outbox table", e);
    let transaction = client.transaction().await.map_err(failed)?;
    reading::disable_timeouts(&transaction).await?;
    let values = columns
        .iter()
        .map(|column| text(&format!("r.{}", escape_identifier(&column.name))));
    let sql = format!(
        "SELECT {} FROM {} r ORDER BY age(r.xmin), r.ctid DESC LIMIT {ROWS}",
        values.collect::<Vec<_>>().join(", "),
        qualified(table)
    );
    let mut stream = std::pin::pin!(reading::rows(&transaction, &sql).await?);
    let mut rows = Vec::new();
    while let Some(row) = reading::next(&mut stream).await? {
        rows.push(row);
    }
    Ok(rows)
}

fn compare_with_topics(
    kafka: &KafkaConfig,
    tables: &[TableSample],
    mut schemas: WorkerSchemas,
) -> Result<RecordComparison> {
    let reader = kafka::consumer(kafka, &[])?;
    let mut partitions: HashMap<String, Option<i32>> = HashMap::new();
    let mut count = |topic: &str| {
        *partitions.entry(topic.to_owned()).or_insert_with(|| {
            let metadata = reader.fetch_metadata(Some(topic), METADATA_TIMEOUT).ok()?;
            let found = metadata
                .topics()
                .iter()
                .find(|found| found.name() == topic && found.error().is_none())?;
            i32::try_from(found.partitions().len())
                .ok()
                .filter(|count| *count > 0)
        })
    };
    let mut compared = RecordComparison::default();
    let mut written = Vec::new();
    for TableSample { ours, theirs, rows } in tables {
        compared.rows += rows.len();
        let mut debezium = ours.clone();
        debezium.outbox.topic = theirs.clone();
        // Only the topic of this record is used.
        (debezium.outbox.key_schema, debezium.outbox.payload_schema) = (None, None);
        for row in rows {
            let message = expected_record(ours, row, &mut count, &mut schemas);
            let topic = expected_record(&debezium, row, &mut count, &mut schemas)
                .map(|message| message.topic)
                .unwrap_or_default();
            let expanded = matches!(ours.outbox.payload_form, Format::Expanded { .. });
            written.push(ExpectedRecord {
                topic,
                id: id(ours, row),
                message,
                expanded,
                is_avro: [&ours.outbox.key_schema, &ours.outbox.payload_schema]
                    .map(Option::is_some),
            });
        }
    }
    compared.topics = written
        .iter()
        .map(|written| written.topic.clone())
        .filter(|topic| !topic.is_empty())
        .collect();
    let has_time = tables
        .iter()
        .any(|table| matches!(table.ours.outbox.timestamp, Time::Column(..)));
    let mut found = HashMap::new();
    for topic in compared
        .topics
        .iter()
        .filter(|topic| count(topic).is_some())
    {
        read_topic(kafka, topic, ReadStart::Last(MESSAGES), |message| {
            let message = from_debezium(message, has_time);
            let named = message.headers.iter().find(|(name, _)| name == ID_HEADER);
            if let Some((_, Some(id))) = named.or(message.headers.first()) {
                found.insert((topic.clone(), decode_id(id)), message);
            }
        })?;
    }
    for written in written {
        let Some(theirs) = found.get_mut(&(written.topic.clone(), written.id.clone())) else {
            continue;
        };
        compared.records += 1;
        if let Ok(ours) = &written.message
            && written.expanded
            && is_reordered(theirs.value.as_deref(), ours.value.as_deref())
        {
            theirs.value.clone_from(&ours.value);
            compared.reordered += 1;
        }
        let what = schema_difference(theirs, &written);
        let Some(what) = what.or_else(|| difference(theirs, written.message.as_ref())) else {
            continue;
        };
        compared.differ += 1;
        if compared.differences.len() < SHOWN {
            compared
                .differences
                .push((format!("event {} in {}", written.id, written.topic), what));
        }
    }
    Ok(compared)
}

fn id(source: &Source, row: &Row) -> String {
    let at = source
        .columns
        .iter()
        .position(|column| source.outbox.id.0.contains(&column.name));
    let id: Option<&[u8]> = at.and_then(|at| row.get(at));
    String::from_utf8_lossy(id.unwrap_or_default()).into_owned()
}

fn expected_record(
    source: &Source,
    row: &Row,
    count: &mut impl FnMut(&str) -> Option<i32>,
    schemas: &mut WorkerSchemas,
) -> std::result::Result<ComparedRecord, String> {
    let sources = Sources::new(vec![source.clone()], Vec::new());
    let column = |column: &Column| pgoutput::Column {
        name: column.name.clone(),
        type_oid: column.type_oid,
    };
    let Outbox { schema, table, .. } = source.outbox.clone();
    let relation = Relation {
        oid: OID,
        schema,
        name: table,
        columns: source.columns.iter().map(column).collect(),
    };
    let mut builder = RecordBuilder::new(sources, relation).map_err(|e| e.to_string())?;
    let values: Vec<Option<&[u8]>> = (0..source.columns.len()).map(|at| row.get(at)).collect();
    let has_time = matches!(source.outbox.timestamp, Time::Column(..));
    loop {
        match builder.build(&values, EventOrigin::stored(1, 0)) {
            Ok(record) => return Ok(from_worker(&record, has_time)),
            Err(NoRecord::NeedsTopic(name)) => {
                let partitions =
                    count(&name).ok_or_else(|| format!("topic {name} does not exist"))?;
                builder.add_topic(unlimited_topic(name, partitions));
            }
            Err(NoRecord::NeedsSchema(name)) => {
                let schema = schemas.get(&name)?;
                builder.add_schema(name, schema);
            }
            Err(NoRecord::Unpublishable(event)) => {
                return Err(RelayError::Poison(event).to_string());
            }
        }
    }
}

fn from_worker(record: &Record<'_>, has_time: bool) -> ComparedRecord {
    ComparedRecord {
        topic: record.topic.to_owned(),
        partition: record.partition,
        key: record.has_key.then(|| record.key.to_vec()),
        value: record.value.map(<[u8]>::to_vec),
        headers: event_headers(record.headers.iter().copied()),
        timestamp_ms: record.timestamp_ms.filter(|_| has_time),
    }
}

fn from_debezium(message: &BorrowedMessage<'_>, has_time: bool) -> ComparedRecord {
    ComparedRecord {
        topic: message.topic().to_owned(),
        partition: message.partition(),
        key: message.key().map(<[u8]>::to_vec),
        value: message.payload().map(<[u8]>::to_vec),
        headers: event_headers(headers_of(message)),
        timestamp_ms: message.timestamp().to_millis().filter(|_| has_time),
    }
}

fn event_headers<'a>(
    headers: impl Iterator<Item = RecordHeader<'a>>,
) -> Vec<(String, Option<Vec<u8>>)> {
    headers
        .filter(|(name, _)| is_event_header(name))
        .map(|(name, value)| (name.to_owned(), value.map(<[u8]>::to_vec)))
        .collect()
}

/// Decodes an id header to the text that PostgreSQL prints, whichever converter wrote it.
fn decode_id(id: &[u8]) -> String {
    let text = String::from_utf8_lossy(id).into_owned();
    match serde_json::from_slice(id) {
        Ok(serde_json::Value::String(id)) => id,
        Ok(serde_json::Value::Object(envelope)) => match envelope.get("payload") {
            Some(serde_json::Value::String(id)) => id.clone(),
            Some(id) => id.to_string(),
            None => text,
        },
        _ => text,
    }
}

/// Returns whether two JSON documents differ only in the order of object fields and of the schema's
/// field list.
fn is_reordered(theirs: Option<&[u8]>, ours: Option<&[u8]>) -> bool {
    let read = |text: Option<&[u8]>| {
        let mut value: Value = serde_json::from_slice(text?).ok()?;
        if let Some(schema) = value.get_mut("schema") {
            sort_fields(schema);
        }
        Some(value)
    };
    theirs != ours && read(theirs).is_some_and(|theirs| Some(theirs) == read(ours))
}

fn sort_fields(schema: &mut Value) {
    match schema {
        Value::Array(all) => {
            all.iter_mut().for_each(sort_fields);
            all.sort_by_cached_key(|field| field["field"].to_string());
        }
        Value::Object(members) => members.values_mut().for_each(sort_fields),
        _ => {}
    }
}

/// Describes an Avro key or value for which the worker would use another schema than Debezium did.
fn schema_difference(theirs: &ComparedRecord, expected: &ExpectedRecord) -> Option<String> {
    let ours = expected.message.as_ref().ok()?;
    let parts = [
        ("key", "key", &theirs.key, &ours.key),
        ("value", "payload", &theirs.value, &ours.value),
    ];
    let mut avro = std::iter::zip(parts, expected.is_avro).filter(|(_, is_avro)| *is_avro);
    avro.find_map(|((part, setting, theirs, ours), _)| {
        let (theirs, ours) = (schema_id(theirs.as_ref()?)?, schema_id(ours.as_ref()?)?);
        (theirs != ours).then(|| {
            format!(
                "Debezium wrote the {part} with schema id {theirs}, but outbox-tailer would use schema id {ours}; outbox.{setting}_schema_version selects another version"
            )
        })
    })
}

/// Describes the first part in which the two records differ, or returns `None` if they are equal.
fn difference(
    theirs: &ComparedRecord,
    ours: std::result::Result<&ComparedRecord, &String>,
) -> Option<String> {
    let ours = match ours {
        Ok(ours) => ours,
        Err(why) => return Some(why.clone()),
    };
    if theirs.topic != ours.topic {
        return Some(format!(
            "outbox-tailer would write it to topic {}",
            ours.topic
        ));
    }
    if theirs.key != ours.key {
        return Some(side_by_side(
            "key",
            theirs.key.as_deref(),
            ours.key.as_deref(),
        ));
    }
    // A record without a key can go to any partition.
    if theirs.partition != ours.partition && theirs.key.is_some() {
        return Some(format!(
            "Debezium wrote it to partition {}, but outbox-tailer would use partition {}",
            theirs.partition, ours.partition
        ));
    }
    if theirs.value != ours.value {
        return Some(side_by_side(
            "value",
            theirs.value.as_deref(),
            ours.value.as_deref(),
        ));
    }
    if theirs.headers != ours.headers {
        let names = |message: &ComparedRecord| {
            message
                .headers
                .iter()
                .map(|(name, _)| name.clone())
                .collect::<Vec<_>>()
        };
        let there = names(theirs);
        let here = names(ours);
        if there != here {
            return Some(format!(
                "Debezium wrote the headers {}, but outbox-tailer would write {}",
                there.join(", "),
                here.join(", ")
            ));
        }
        let mut pairs = theirs.headers.iter().zip(&ours.headers);
        let ((name, theirs), (_, ours)) = pairs.find(|(theirs, ours)| theirs != ours)?;
        return Some(side_by_side(
            &format!("header {name}"),
            theirs.as_deref(),
            ours.as_deref(),
        ));
    }
    (theirs.timestamp_ms != ours.timestamp_ms).then(|| {
        format!(
            "Debezium wrote the timestamp {:?}, but outbox-tailer would write {:?}",
            theirs.timestamp_ms, ours.timestamp_ms
        )
    })
}

/// Formats both values, starting shortly before the first byte that differs.
fn side_by_side(part: &str, theirs: Option<&[u8]>, ours: Option<&[u8]>) -> String {
    const BEFORE: usize = 20;
    const LENGTH: usize = 60;
    let there = theirs.unwrap_or_default();
    let here = ours.unwrap_or_default();
    let same = there
        .iter()
        .zip(here)
        .take_while(|(there, here)| there == here)
        .count();
    let from = same.saturating_sub(BEFORE);
    let shown = |bytes: Option<&[u8]>| {
        let Some(bytes) = bytes else {
            return "null".to_owned();
        };
        let end = bytes.len().min(from + LENGTH);
        let before = if from > 0 { "..." } else { "" };
        let after = if end < bytes.len() { "..." } else { "" };
        format!(
            "{before}{}{after}",
            String::from_utf8_lossy(&bytes[from.min(end)..end])
        )
    };
    format!(
        "Debezium wrote the {part} {}, but outbox-tailer would write {}",
        shown(theirs),
        shown(ours)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(key: &str, value: &str) -> ComparedRecord {
        let bytes = |text: &str| Some(text.as_bytes().to_vec());
        let headers = vec![("id".to_owned(), bytes("1"))];
        ComparedRecord {
            topic: "t".to_owned(),
            partition: 0,
            key: bytes(key),
            value: bytes(value),
            headers,
            timestamp_ms: None,
        }
    }

    #[test]
    fn the_first_difference_is_shown_in_context() {
        let there = message("k", "{\"a\":1}");
        let here = message("k", "{\"a\": 1}");
        assert_eq!(difference(&there, Ok(&there)), None);
        let what = difference(&there, Ok(&here)).unwrap();
        assert_eq!(
            what,
            "Debezium wrote the value {\"a\":1}, but outbox-tailer would write {\"a\": 1}"
        );
        let long = format!("{}x{}", "a".repeat(100), "b".repeat(100));
        let what = difference(
            &message("k", &long),
            Ok(&message("k", &long.replace('x', "y"))),
        )
        .unwrap();
        assert!(
            what.contains("...aaaaaaaaaaaaaaaaaaaaxbbb") && what.len() < 220,
            "{what}"
        );
        let elsewhere = ComparedRecord {
            partition: 3,
            ..there.clone()
        };
        assert_eq!(
            difference(&there, Ok(&elsewhere)).unwrap(),
            "Debezium wrote it to partition 0, but outbox-tailer would use partition 3"
        );
        let without_key = |partition| ComparedRecord {
            key: None,
            partition,
            ..there.clone()
        };
        assert_eq!(difference(&without_key(1), Ok(&without_key(2))), None);
    }

    #[test]
    fn reordered_fields_are_distinguished_from_different_values() {
        let alike =
            |one: &str, other: &str| is_reordered(Some(one.as_bytes()), Some(other.as_bytes()));
        assert!(alike(
            r#"{"a":[{"x":1,"y":2}]}"#,
            r#"{"a":[{"y":2,"x":1}]}"#
        ));
        assert!(alike(
            r#"{"schema":{"fields":[{"field":"x"},{"field":"y"}]},"payload":{"x":1,"y":2}}"#,
            r#"{"schema":{"fields":[{"field":"y"},{"field":"x"}]},"payload":{"y":2,"x":1}}"#
        ));
        assert!(
            !alike(r#"{"a":[1,2]}"#, r#"{"a":[2,1]}"#) && !alike("{}", "{}") && !alike("{", "[")
        );
    }

    #[test]
    fn an_id_is_recognized_in_every_converter_format() {
        for id in [
            "7f",
            "\"7f\"",
            "{\"schema\":{\"type\":\"string\"},\"payload\":\"7f\"}",
        ] {
            assert_eq!(decode_id(id.as_bytes()), "7f");
        }
        assert_eq!(decode_id(b"42"), "42");
    }

    #[test]
    fn an_empty_comparison_is_not_reported_as_equal() {
        let none = RecordComparison {
            rows: 3,
            topics: ["t".to_owned()].into(),
            ..RecordComparison::default()
        };
        assert_eq!(
            none.to_string(),
            "compared no records: the newest records in t do not include the newest 3 outbox rows"
        );
        assert!(RecordComparison::default().to_string().contains("no rows"));
        let nowhere = RecordComparison {
            rows: 3,
            ..RecordComparison::default()
        }
        .to_string();
        assert_eq!(
            nowhere,
            "compared no records: no topic exists for the newest 3 outbox rows"
        );
    }
}
