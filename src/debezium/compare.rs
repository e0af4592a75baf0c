//! Compares Debezium's newest records, byte for byte, with the records that the worker would write
//! for the same stored rows.
//!
//! The records are built and their headers selected as for `verify`. Unlike there, a record is paired with its row by the decoded
//! id alone, because a different topic, key or id format is what this comparison has to report.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::time::Duration;

use rdkafka::message::Message as _;
use serde_json::Value;
use tokio::runtime::Handle;
use tokio_postgres::{Client, Row};

use super::differences::{RecordDifference, connector_table_config};
use super::plan::AdoptionPlan;
use crate::config::{Config, KafkaConfig, qualified};
use crate::core::avro::schema_id;
use crate::core::convert::{Column, Format};
use crate::core::event::Time;
use crate::core::pgoutput::{self, Relation};
use crate::core::plural::{counted, counted_as};
use crate::core::router::{ID_HEADER, Record};
use crate::core::row::EventOrigin;
use crate::core::schemas::{SchemaName, SchemaVersion};
use crate::core::{Outbox, RelayError};
use crate::error::Result;
use crate::kafka::{self, metadata::find_topic, watchdog::reading};
use crate::outbox::reading::{self, Scan};
use crate::outbox::records::{
    RecordBuilder, RecordHeader, headers_of, is_event_header, unlimited_topic,
};
use crate::outbox::schemas::SchemaFetcher;
use crate::outbox::topic::{ReadStart, read_topic};
use crate::output::visible;
use crate::postgres::catalog::columns::read_columns;

/// The number of newest rows per table to compare.
const ROWS: i64 = 100;
/// The number of newest records per partition to search for those rows.
const MESSAGES: i64 = 1000;
/// The maximum number of differences, and of topic names, to print.
const SHOWN: usize = 5;
const METADATA_TIMEOUT: Duration = Duration::from_secs(10);

/// A Kafka record as a consumer sees it.
#[derive(Clone)]
struct ComparedRecord {
    topic: String,
    partition: i32,
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<(String, Option<Vec<u8>>)>,
    timestamp_ms: Option<i64>,
}

/// An outbox table with its newest rows.
struct TableSample {
    ours: Outbox,
    /// A mapping whose records go to the topics to which Debezium publishes the table's events.
    theirs: Outbox,
    columns: Vec<Column>,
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

impl fmt::Display for RecordComparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = Vec::from_iter(self.topics.iter().take(SHOWN).cloned()).join(", ");
        let topics = visible(&shown)
            + if self.topics.len() > SHOWN {
                ", ..."
            } else {
                ""
            };
        let (records, rows) = (self.records, counted(self.rows, "outbox row"));
        if records == 0 {
            let why = match &self.failed {
                Some(why) => &*visible(why),
                None if self.rows == 0 => "the outbox has no rows",
                None if self.topics.is_empty() => &format!("no topic exists for the newest {rows}"),
                None => &format!("the newest records in {topics} do not include the newest {rows}"),
            };
            return write!(f, "compared no records: {why}");
        }
        write!(
            f,
            "compared {records} of Debezium's newest records in {topics} with outbox-tailer's output for the "
        )?;
        match (self.differ, self.reordered) {
            (0, 0) => write!(f, "same rows: all are equal, byte for byte"),
            (0, reordered) => write!(
                f,
                "same rows: all are equal, except for the order of JSON fields in {}, which also varies between Debezium restarts",
                counted(reordered, "record")
            ),
            (differ, _) => write!(
                f,
                "current contents of the same rows: {}",
                counted_as(differ, "differs", "differ")
            ),
        }
    }
}

/// Compares the newest rows of each table with the records in Kafka, without changing anything. A
/// failure to read topics or rows is reported in the result.
pub(crate) async fn compare(
    config: &Config,
    client: &mut Client,
    plan: &AdoptionPlan,
) -> RecordComparison {
    let compared = async {
        let tables = read_newest_rows(config, client, plan).await?;
        let (kafka, fetcher) = (config.kafka.clone(), SchemaFetcher::new(config));
        reading("compares the records", move || {
            compare_with_topics(&kafka, &tables, fetcher)
        })
        .await?
    };
    compared.await.unwrap_or_else(|e| RecordComparison {
        failed: Some(e.line()),
        ..Default::default()
    })
}

/// Reads the newest rows of each table, ordered by the age of the transaction that wrote them.
async fn read_newest_rows(
    config: &Config,
    client: &mut Client,
    plan: &AdoptionPlan,
) -> Result<Vec<TableSample>> {
    let mut tables = Vec::new();
    for table in &config.tables {
        let columns = read_columns(client, table).await?;
        let transaction = reading::snapshot_of(client, std::slice::from_ref(table)).await?;
        let values = reading::select_list(columns.iter().map(|column| &*column.name));
        let sql = format!(
            "SELECT {values} FROM {} r ORDER BY age(r.xmin), r.ctid DESC LIMIT {ROWS}",
            qualified(table)
        );
        let mut scan = Scan::start(&transaction, &sql).await?;
        let mut rows = Vec::new();
        while let Some(row) = scan.next().await? {
            rows.push(row);
        }
        let mut theirs = table.outbox.clone();
        (theirs.key_schema, theirs.payload_schema) = (None, None);
        if let Some(connector) = connector_table_config(plan, table) {
            theirs.topic = connector.outbox.topic;
        }
        tables.push(TableSample {
            ours: table.outbox.clone(),
            theirs,
            columns,
            rows,
        });
    }
    Ok(tables)
}

fn compare_with_topics(
    kafka: &KafkaConfig,
    tables: &[TableSample],
    fetcher: SchemaFetcher,
) -> Result<RecordComparison> {
    let reader = kafka::consumer(kafka, &[])?;
    let mut worker = WorkerRecords {
        count: &|name| {
            let metadata = reader.fetch_metadata(Some(name), METADATA_TIMEOUT).ok()?;
            Some(find_topic(&metadata, name).ok()?.partitions().len() as i32)
        },
        fetcher,
        partitions: HashMap::new(),
        schemas: Vec::new(),
    };
    let mut compared = RecordComparison::default();
    let mut expected = Vec::new();
    for TableSample {
        ours,
        theirs,
        columns,
        rows,
    } in tables
    {
        compared.rows += rows.len();
        let id_at = columns
            .iter()
            .position(|column| ours.id.0.contains(&column.name));
        for row in rows {
            let values = Vec::from_iter((0..columns.len()).map(|at| row.get(at)));
            let record = worker.build(ours, columns, &values);
            if let Ok(ComparedRecord { topic, .. }) = worker.build(theirs, columns, &values) {
                let id =
                    String::from_utf8_lossy(id_at.and_then(|at| values[at]).unwrap_or_default());
                compared.topics.insert(topic.clone());
                expected.push(((topic, id.into_owned()), record, ours));
            }
        }
    }

    let has_time = tables
        .iter()
        .any(|table| matches!(table.ours.timestamp, Time::Column(..)));
    let mut found = HashMap::new();
    for topic in &compared.topics {
        read_topic(kafka, topic, ReadStart::Last(MESSAGES), |message| {
            let record = ComparedRecord {
                topic: topic.clone(),
                partition: message.partition(),
                key: message.key().map(Vec::from),
                value: message.payload().map(Vec::from),
                headers: event_headers(headers_of(message)),
                timestamp_ms: message.timestamp().to_millis().filter(|_| has_time),
            };
            let named = record.headers.iter().find(|(name, _)| name == ID_HEADER);
            if let Some((_, Some(id))) = named.or(record.headers.first()) {
                found.insert((topic.clone(), decode_id(id)), record);
            }
        })?;
    }

    for (event, ours, outbox) in expected {
        let Some(theirs) = found.get_mut(&event) else {
            continue;
        };
        compared.records += 1;
        let what = match ours {
            Ok(ours) => {
                if matches!(outbox.payload_form, Format::Expanded { .. })
                    && is_reordered(theirs.value.as_deref(), ours.value.as_deref())
                {
                    theirs.value = ours.value.clone();
                    compared.reordered += 1;
                }
                schema_difference(theirs, &ours, outbox).or(difference(theirs, &ours))
            }
            Err(why) => Some(why),
        };
        let (topic, id) = event;
        compared
            .differences
            .extend(what.map(|what| (format!("event {id} in {topic}"), what)));
    }
    compared.differ = compared.differences.len();
    compared.differences.truncate(SHOWN);
    Ok(compared)
}

/// Builds the records that the worker would write, and requests each topic and Avro schema once.
struct WorkerRecords<'a> {
    /// Returns the partition count of a topic that exists.
    count: &'a dyn Fn(&str) -> Option<i32>,
    fetcher: SchemaFetcher,
    /// The partition count of each topic, or 0 if it does not exist.
    partitions: HashMap<String, i32>,
    schemas: Vec<(SchemaName, Result<SchemaVersion, String>)>,
}

impl WorkerRecords<'_> {
    /// Returns the record of a row, or the reason why the worker cannot write it. Blocks.
    fn build(
        &mut self,
        outbox: &Outbox,
        columns: &[Column],
        values: &[Option<&[u8]>],
    ) -> Result<ComparedRecord, String> {
        let column = |column: &Column| pgoutput::Column {
            name: column.name.clone(),
            type_oid: column.type_oid,
        };
        let relation = Relation {
            oid: 1, // the builder knows only this table
            schema: outbox.schema.clone(),
            name: outbox.table.clone(),
            columns: columns.iter().map(column).collect(),
        };
        let mut builder = RecordBuilder::for_table(outbox.clone(), columns.to_vec(), relation)
            .map_err(|e| e.to_string())?;
        let topic = |name: String| match *self
            .partitions
            .entry(name.clone())
            .or_insert_with(|| (self.count)(&name).unwrap_or(0))
        {
            0 => Err(format!("topic {name} does not exist")),
            partitions => Ok(unlimited_topic(name, partitions)),
        };
        let schema = async |name| {
            if let Some((_, known)) = self.schemas.iter().find(|(known, _)| *known == name) {
                return known.clone();
            }
            let fetched = self.fetcher.fetch(&name).await;
            let fetched = fetched.map_err(|e| {
                format!(
                    "outbox-tailer would wait for its schema: {}",
                    e.into_error().line()
                )
            });
            self.schemas.push((name, fetched.clone()));
            fetched
        };
        let copy = |record: Record<'_>| ComparedRecord {
            topic: record.topic.into(),
            partition: record.partition,
            key: record.has_key.then(|| record.key.to_vec()),
            value: record.value.map(Vec::from),
            headers: event_headers(record.headers.iter().copied()),
            timestamp_ms: record
                .timestamp_ms
                .filter(|_| matches!(outbox.timestamp, Time::Column(..))),
        };
        let record = builder.with_record(values, EventOrigin::stored(1, 0), topic, schema, copy);
        Handle::current()
            .block_on(record)?
            .map_err(|event| RelayError::Poison(event).to_string())
    }
}

fn event_headers<'a>(
    headers: impl Iterator<Item = RecordHeader<'a>>,
) -> Vec<(String, Option<Vec<u8>>)> {
    headers
        .filter(|(name, _)| is_event_header(name))
        .map(|(name, value)| (name.into(), value.map(Vec::from)))
        .collect()
}

/// Decodes an id header to the text that PostgreSQL prints, whichever converter wrote it.
fn decode_id(id: &[u8]) -> String {
    let json: Value = serde_json::from_slice(id).unwrap_or_default();
    match (&json, json.get("payload")) {
        (Value::String(id), _) | (_, Some(Value::String(id))) => id.clone(),
        (_, Some(id)) => id.to_string(),
        _ => String::from_utf8_lossy(id).into(),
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
fn schema_difference(
    theirs: &ComparedRecord,
    ours: &ComparedRecord,
    outbox: &Outbox,
) -> Option<String> {
    let describe = |part, key, theirs: &Option<Vec<u8>>, ours: &Option<Vec<u8>>| {
        let (theirs, ours) = (schema_id(theirs.as_ref()?)?, schema_id(ours.as_ref()?)?);
        (theirs != ours).then(|| {
            format!("Debezium wrote the {part} with schema id {theirs}, but outbox-tailer would use schema id {ours}; outbox.{key}_schema_version selects another version")
        })
    };
    let key = outbox
        .key_schema
        .as_ref()
        .and(describe("key", "key", &theirs.key, &ours.key));
    key.or(outbox.payload_schema.as_ref().and(describe(
        "value",
        "payload",
        &theirs.value,
        &ours.value,
    )))
}

/// Describes the first part in which the two records differ, or returns `None` if they are equal.
fn difference(theirs: &ComparedRecord, ours: &ComparedRecord) -> Option<String> {
    let names = |record: &ComparedRecord| {
        Vec::from_iter(record.headers.iter().map(|(name, _)| name.clone()))
    };
    let mut headers = theirs.headers.iter().zip(&ours.headers);
    let (part, [theirs, ours]) = if theirs.topic != ours.topic {
        return Some(format!(
            "outbox-tailer would write it to topic {}",
            ours.topic
        ));
    } else if theirs.key != ours.key {
        ("key", excerpts(&theirs.key, &ours.key))
    } else if theirs.partition != ours.partition && theirs.key.is_some() {
        // A record without a key can go to any partition.
        return Some(format!(
            "Debezium wrote it to partition {}, but outbox-tailer would use partition {}",
            theirs.partition, ours.partition
        ));
    } else if theirs.value != ours.value {
        ("value", excerpts(&theirs.value, &ours.value))
    } else if names(theirs) != names(ours) {
        (
            "headers",
            [theirs, ours].map(|record| names(record).join(", ")),
        )
    } else if let Some(((name, theirs), (_, ours))) = headers.find(|(theirs, ours)| theirs != ours)
    {
        (&*format!("header {name}"), excerpts(theirs, ours))
    } else if theirs.timestamp_ms != ours.timestamp_ms {
        (
            "timestamp",
            [theirs, ours].map(|record| format!("{:?}", record.timestamp_ms)),
        )
    } else {
        return None;
    };
    Some(format!(
        "Debezium wrote the {part} {theirs}, but outbox-tailer would write {ours}"
    ))
}

/// Formats both values, starting shortly before the first byte that differs.
fn excerpts(theirs: &Option<Vec<u8>>, ours: &Option<Vec<u8>>) -> [String; 2] {
    const BEFORE: usize = 20;
    const LENGTH: usize = 60;
    let pairs = theirs.iter().flatten().zip(ours.iter().flatten());
    let from = pairs
        .take_while(|(theirs, ours)| theirs == ours)
        .count()
        .saturating_sub(BEFORE);
    [theirs, ours].map(|bytes| {
        let Some(bytes) = bytes else {
            return "null".into();
        };
        let end = bytes.len().min(from + LENGTH);
        let before = if from > 0 { "..." } else { "" };
        let after = if end < bytes.len() { "..." } else { "" };
        format!(
            "{before}{}{after}",
            String::from_utf8_lossy(&bytes[from..end])
        )
    })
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
        assert_eq!(difference(&there, &there), None);
        let what = difference(&there, &here).unwrap();
        assert_eq!(
            what,
            "Debezium wrote the value {\"a\":1}, but outbox-tailer would write {\"a\": 1}"
        );
        let long = format!("{}x{}", "a".repeat(100), "b".repeat(100));
        let what =
            difference(&message("k", &long), &message("k", &long.replace('x', "y"))).unwrap();
        assert!(
            what.contains("...aaaaaaaaaaaaaaaaaaaaxbbb") && what.len() < 220,
            "{what}"
        );
        let elsewhere = ComparedRecord {
            partition: 3,
            ..there.clone()
        };
        assert_eq!(
            difference(&there, &elsewhere).unwrap(),
            "Debezium wrote it to partition 0, but outbox-tailer would use partition 3"
        );
        let without_key = |partition| ComparedRecord {
            key: None,
            partition,
            ..there.clone()
        };
        assert_eq!(difference(&without_key(1), &without_key(2)), None);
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
