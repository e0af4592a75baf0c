//! Compares Debezium's newest records, byte for byte, with the records that the worker would write
//! for the same stored rows.
//!
//! Unlike in `verify`, a record is paired with its row by the decoded id alone, because a different
//! topic, key or id format is what this comparison has to report. So is a trace header that only
//! one side has.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::time::Duration;

use rdkafka::message::Message as _;
use serde_json::Value;
use tokio_postgres::{Client, Row};

use super::differences::{RecordDifference, connector_table_config};
use super::plan::AdoptionPlan;
use crate::config::{Config, KafkaConfig};
use crate::core::Outbox;
use crate::core::avro::schema_id;
use crate::core::convert::{Column, Format};
use crate::core::event::Time;
use crate::core::plural::{counted, counted_as};
use crate::core::router::ID_HEADER;
use crate::error::Result;
use crate::kafka;
use crate::kafka::admin::metadata::find_topic;
use crate::kafka::workarounds::watchdog::reading;
use crate::outbox::records::{headers_of, is_trace_header};
use crate::outbox::sample::{ComparedRecord, WorkerRecords, event_headers, newest_rows};
use crate::outbox::schemas::SchemaFetcher;
use crate::outbox::topic::{ReadStart, read_topic};
use crate::output::visible;

/// The number of newest records per partition to search for those rows.
const MESSAGES: i64 = 1000;
/// The maximum number of differences, and of topic names, to print.
const SHOWN: usize = 5;
const METADATA_TIMEOUT: Duration = Duration::from_secs(10);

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
            (0, 0) => write!(
                f,
                "same rows: all are equal, byte for byte, ignoring null headers and the values of trace headers"
            ),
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

async fn read_newest_rows(
    config: &Config,
    client: &mut Client,
    plan: &AdoptionPlan,
) -> Result<Vec<TableSample>> {
    let mut tables = Vec::new();
    for table in &config.tables {
        let (columns, rows) = newest_rows(client, table, "true").await?;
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
    let count = |name: &str| {
        let metadata = reader.fetch_metadata(Some(name), METADATA_TIMEOUT).ok()?;
        Some(find_topic(&metadata, name).ok()?.partitions().len() as i32)
    };
    let mut worker = WorkerRecords::new(&count, fetcher);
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
            Ok(mut ours) => {
                let id_headers = std::slice::from_ref(&outbox.id_header);
                mask_trace_context(theirs, id_headers);
                mask_trace_context(&mut ours, id_headers);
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

/// Removes what differs even between two equivalent records of a traced event: the values of the
/// trace headers, and their places among the others.
fn mask_trace_context(record: &mut ComparedRecord, id_headers: &[String]) {
    let traced = record
        .headers
        .extract_if(.., |(name, _)| is_trace_header(name, id_headers));
    let masked = BTreeSet::from_iter(traced.map(|(name, _)| (name, None)));
    record.headers.extend(masked);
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

    #[test]
    fn only_the_presence_of_a_trace_header_is_compared() {
        let record = |headers: [(&str, Option<&str>); 2]| {
            let headers = headers
                .into_iter()
                .map(|(name, value)| (name, value.map(str::as_bytes)));
            let mut record = message("k", "v");
            record.headers = event_headers(headers);
            mask_trace_context(&mut record, &["id".to_owned()]);
            record
        };
        let id = ("id", Some("1"));
        let theirs = record([("traceparent", Some("rewritten")), id]);
        let traced = record([id, ("traceparent", Some("stored"))]);
        let untraced = record([id, ("traceparent", None)]);
        assert_eq!(difference(&theirs, &traced), None);
        assert_eq!(difference(&message("k", "v"), &untraced), None);
        assert_eq!(
            difference(&theirs, &untraced).unwrap(),
            "Debezium wrote the headers id, traceparent, but outbox-tailer would write id"
        );
        assert!(difference(&untraced, &traced).is_some());
    }
}
