//! Reads the topics of a run, and compares the two records of each row.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::{Offset, TopicPartitionList};
use serde_json::Value;

use super::connectors::{Connector, Row};
use super::expansion;
use crate::support::eventually;
use crate::support::oracle::{self, Message};

#[derive(Debug, Clone)]
pub struct Record {
    pub topic: String,
    pub message: Message,
}

/// Reads the records that follow those in `known`, from all topics whose names contain `run`.
pub fn read(brokers: &str, run: &str, known: &[Record]) -> Vec<Record> {
    let consumer: BaseConsumer = oracle::consumer(brokers);
    let limit = Duration::from_secs(10);
    let mut ends = TopicPartitionList::new();
    let mut next = BTreeMap::new();
    let metadata = eventually("Kafka answers", || {
        consumer.fetch_metadata(None, limit).ok()
    });
    for topic in metadata
        .topics()
        .iter()
        .filter(|topic| topic.name().contains(run))
    {
        for partition in topic.partitions() {
            ends.add_partition_offset(topic.name(), partition.id(), Offset::End)
                .unwrap();
            next.insert((topic.name().to_owned(), partition.id()), 0);
        }
    }
    if next.is_empty() {
        return Vec::new();
    }
    for Record { topic, message } in known {
        let next = next.get_mut(&(topic.clone(), message.partition)).unwrap();
        *next = (message.offset + 1).max(*next);
    }
    let ends = eventually("the partitions have leaders", || {
        let found = consumer
            .offsets_for_times(ends.clone(), limit)
            .ok()?
            .to_topic_map();
        found
            .values()
            .all(|end| end.to_raw().is_some_and(|end| end >= 0))
            .then_some(found)
    });
    let mut from = TopicPartitionList::new();
    next.retain(|place, next| ends[place].to_raw() > Some(*next));
    for ((topic, partition), next) in &next {
        from.add_partition_offset(topic, *partition, Offset::Offset(*next))
            .unwrap();
    }
    consumer.assign(&from).unwrap();
    let mut records = Vec::new();
    eventually("the topics are read", || {
        while let Some(Ok(message)) = (!next.is_empty())
            .then(|| consumer.poll(Duration::from_millis(100)))
            .flatten()
        {
            let record = Record {
                topic: rdkafka::Message::topic(&message).to_owned(),
                message: Message::of(&message),
            };
            let place = (record.topic.clone(), record.message.partition);
            if ends[&place].to_raw() <= Some(record.message.offset + 1) {
                next.remove(&place);
            }
            records.push(record);
        }
        next.is_empty().then_some(())
    });
    records.sort_by(|a, b| {
        (&a.topic, a.message.partition, a.message.offset).cmp(&(
            &b.topic,
            b.message.partition,
            b.message.offset,
        ))
    });
    records
}

/// A difference between Debezium's record and the worker's.
pub enum Difference {
    /// A tolerated difference, because Debezium's own output varies this way, or the manual lists it.
    Alike(&'static str),
    Part(&'static str),
}

impl Record {
    /// Returns the event id as stored in its column, whichever converter wrote it.
    pub fn id(&self) -> String {
        let id = self
            .message
            .headers
            .iter()
            .find(|(name, _)| name == "id")
            .and_then(|(_, id)| id.as_deref());
        let id = id.unwrap_or_default();
        match serde_json::from_slice(id) {
            Ok(Value::String(id)) => id,
            Ok(Value::Object(written)) => match &written["payload"] {
                Value::String(id) => id.clone(),
                number => number.to_string(),
            },
            _ => String::from_utf8_lossy(id).into_owned(),
        }
    }

    /// Returns the parts in which the two records differ. `adopt` has reported that the headers
    /// named in `reported` will.
    pub fn differences(
        &self,
        ours: Option<&Record>,
        connector: &Connector,
        row: &Row,
        reported: &[&str],
    ) -> Vec<Difference> {
        let Some(ours) = ours else {
            return vec![Difference::Part("record")];
        };
        let their = &self.message;
        let our = &ours.message;
        let parts = [
            ("topic", self.topic == ours.topic),
            (
                "partition",
                their.partition == our.partition || (their.key.is_none() && !row.has_partition),
            ),
            ("key", their.key == our.key),
            (
                "time",
                their.timestamp_ms == our.timestamp_ms || !row.has_time,
            ),
        ];
        let differ = parts
            .into_iter()
            .filter(|(_, same)| !same)
            .map(|(part, _)| Difference::Part(part));
        differ
            .chain(headers(their, our, reported))
            .chain(value(their, our, connector, row))
            .collect()
    }
}

fn headers(their: &Message, our: &Message, reported: &[&str]) -> Option<Difference> {
    let are_equal = |except| headers_except(their, except) == headers_except(our, except);
    if are_equal(&[]) {
        None
    } else if are_equal(reported) {
        Some(Difference::Alike("a header that adopt reports"))
    } else {
        Some(Difference::Part("headers"))
    }
}

fn value(their: &Message, our: &Message, connector: &Connector, row: &Row) -> Option<Difference> {
    if their.value == our.value {
        return None;
    }
    let their = without_name(their, connector);
    let our = without_name(our, connector);
    if their == our {
        return Some(Difference::Alike(
            "the value in the name of an envelope's schema",
        ));
    }
    let excuse = expansion::excuse(&row.payload, &their, &our, connector.has_text_values());
    Some(excuse.map_or(Difference::Part("value"), Difference::Alike))
}

/// Returns the headers, without the named ones and Debezium's context headers.
fn headers_except<'a>(message: &'a Message, names: &[&str]) -> Vec<&'a (String, Option<Vec<u8>>)> {
    message
        .headers
        .iter()
        .filter(|(name, _)| !name.starts_with("__debezium.context."))
        .filter(|(name, _)| !names.contains(&name.as_str()))
        .collect()
}

/// Returns the value without the variable part of the envelope's schema name.
fn without_name(message: &Message, connector: &Connector) -> Vec<u8> {
    let value = message.value.clone().unwrap_or_default();
    let begin = format!("\"name\":\"{}.public.", connector.name);
    let place = value
        .windows(begin.len())
        .rposition(|part| part == begin.as_bytes());
    let Some(at) = place.map(|at| at + begin.len()) else {
        return value;
    };
    let end = value[at..]
        .iter()
        .position(|byte| *byte == b'"')
        .unwrap_or_default();
    [&value[..at], &value[at + end..]].concat()
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |bytes: &Option<Vec<u8>>| {
            bytes.as_deref().map_or("none".to_owned(), |bytes| {
                format!("{:.1500}", bytes.escape_ascii().to_string())
            })
        };
        let Record { topic, message } = self;
        write!(
            f,
            "{topic}/{} key {} value {} headers",
            message.partition,
            text(&message.key),
            text(&message.value)
        )?;
        headers_except(message, &[])
            .iter()
            .try_for_each(|(name, value)| write!(f, " {name}={}", text(value)))?;
        write!(f, " time {:?}", message.timestamp_ms)
    }
}

/// The records of one connector, indexed by event id.
pub struct RecordIndex<'a> {
    records: HashMap<String, &'a Record>,
    /// The ids in each partition, in the order of their first occurrence.
    order: BTreeMap<(&'a str, i32), Vec<String>>,
}

impl<'a> RecordIndex<'a> {
    pub fn new(connector: &Connector, all: &'a [Record]) -> Self {
        let (mut records, mut order) = (HashMap::new(), BTreeMap::<_, Vec<String>>::new());
        for record in all
            .iter()
            .filter(|record| record.topic.contains(&connector.name))
        {
            let id = record.id();
            if records.insert(id.clone(), record).is_none() && record.message.key.is_some() {
                order
                    .entry((record.topic.as_str(), record.message.partition))
                    .or_default()
                    .push(id);
            }
        }
        RecordIndex { records, order }
    }

    pub fn get(&self, id: &str) -> Option<&'a Record> {
        self.records.get(id).copied()
    }

    /// Returns a partition in which the records common to both indexes are in a different order.
    pub fn other_order(&self, other: &RecordIndex<'_>) -> Option<String> {
        let both: HashSet<&String> = self
            .records
            .keys()
            .filter(|id| other.records.contains_key(*id))
            .collect();
        let common = |ids: &[String]| {
            ids.iter()
                .filter(|id| both.contains(id))
                .cloned()
                .collect::<Vec<_>>()
        };
        let differs = self.order.iter().find(|(place, ids)| {
            common(ids) != common(other.order.get(*place).map_or(&[], Vec::as_slice))
        });
        differs.map(|((topic, partition), _)| format!("{topic}/{partition}"))
    }
}
