//! Searches the topics for the records of the unproven events.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use rdkafka::Message as _;
use rdkafka::message::BorrowedMessage;

use crate::config::KafkaConfig;
use crate::core::Outbox;
use crate::error::{Error, Result};
use crate::kafka::{self, TopicDescription};
use crate::outbox::digest::fingerprint;
use crate::outbox::record_schemas::{KeyTexts, RecordSchemas};
use crate::outbox::records::{RecordIdentity, headers_of};
use crate::outbox::reused_ids::has_column_timestamps;
use crate::outbox::topic::{ReadStart, TopicReader, header, origin};
use crate::output::note;
use crate::recovery::Recovery;
use crate::recovery::missing::UnprovenRows;

/// How to scan one topic.
struct TopicScan {
    start: ReadStart,
    /// Whether the slot has published to the topic before.
    was_used: bool,
    is_uncompacted: bool,
    has_column_timestamps: bool,
    /// The names of the headers that contain event ids.
    id_headers: Vec<String>,
    /// The tables with gaps that can route to the topic: the index of each, its sequence number
    /// header and its record format.
    sequence_headers: Vec<(usize, (String, Outbox))>,
}

/// The state for recognizing keys that were written with any version of their Avro schema.
struct AvroKeys {
    schemas: RecordSchemas,
    /// For each table with Avro keys, the keys that have gaps.
    with_gaps: Vec<Option<KeyTexts>>,
}

impl Recovery<'_> {
    /// Returns the known topics to which these tables can have routed events.
    pub(super) fn topics_of(&self, tables: &[usize]) -> BTreeSet<String> {
        let known = self.recorded_partitions.keys().cloned();
        let known = known.chain(self.config.topics());
        let is_routed = |topic: &String| {
            let mut tables = tables.iter().map(|at| &self.tables[*at]);
            tables.any(|table| table.topic.may_route_to(topic))
        };
        known.filter(is_routed).collect()
    }

    /// Reads the topics from the time `since`, or else from their beginning.
    pub(super) async fn scan_topics(
        &self,
        topics: BTreeSet<String>,
        since: Option<SystemTime>,
        mut rows: UnprovenRows,
    ) -> Result<UnprovenRows> {
        let kafka = self.config.kafka.clone();
        let facts = kafka::existing_topics(&kafka, topics.iter().cloned().collect()).await?;
        let plan = |topic: String| {
            let scan = self.plan_scan(&topic, since, &facts.topics, &rows);
            (topic, scan)
        };
        let wanted = topics.into_iter().map(plan).collect();
        let with_gaps = (self.labels.iter().zip(&rows.tables))
            .map(|(labels, table)| Some(KeyTexts::new(labels.avro_keys?, table.gaps.keys())));
        let mut keys = AvroKeys {
            schemas: RecordSchemas::new(self.config),
            with_gaps: with_gaps.collect(),
        };
        let reading = move || read(&kafka, &wanted, &mut keys, &mut rows).map(|()| rows);
        let read = tokio::task::spawn_blocking(reading).await;
        read.map_err(|e| Error::bug("the task that reads the Kafka topics failed").with_source(e))?
    }

    /// Plans the scan of a topic. None of the unproven events was published before `known`.
    fn plan_scan(
        &self,
        topic: &str,
        known: Option<SystemTime>,
        facts: &BTreeMap<String, TopicDescription>,
        rows: &UnprovenRows,
    ) -> TopicScan {
        let tables = || {
            self.config
                .tables
                .iter()
                .filter(|table| table.topic.may_route_to(topic))
        };
        // Timestamps from a column can have any value, so they cannot limit the scan.
        let has_times = has_column_timestamps(self.config, topic);
        let start = known.filter(|_| !has_times);
        let all = self.tables.iter().zip(&self.config.tables).enumerate();
        let numbers = all.filter(|(at, (_, table))| {
            !rows.tables[*at].gaps.is_empty() && table.topic.may_route_to(topic)
        });
        let numbers = numbers.filter_map(|(at, (stored, table))| {
            Some((at, (stored.number_header.clone()?, table.outbox.clone())))
        });
        TopicScan {
            start: start.map_or(ReadStart::Beginning, ReadStart::Time),
            is_uncompacted: facts.get(topic).is_some_and(|facts| facts.is_uncompacted),
            has_column_timestamps: has_times,
            was_used: self.recorded_partitions.contains_key(topic),
            id_headers: tables().map(|table| table.id_header.clone()).collect(),
            sequence_headers: numbers.collect(),
        }
    }
}

fn read(
    kafka: &KafkaConfig,
    wanted: &BTreeMap<String, TopicScan>,
    keys: &mut AvroKeys,
    rows: &mut UnprovenRows,
) -> Result<()> {
    let mut add = |message: &BorrowedMessage<'_>| -> Result<()> {
        let wanted = &wanted[message.topic()];
        let identity = RecordIdentity::new(
            message.topic(),
            message.key(),
            headers_of(message),
            &wanted.id_headers,
        );
        if identity.id.is_some() {
            let record = origin(message, wanted.has_column_timestamps);
            let mut fingerprints = rows.avro_keys.fingerprints(identity, &mut keys.schemas)?;
            fingerprints.push(fingerprint(identity));
            let value = message.payload();
            (rows.sightings).add_record(&fingerprints, record, value, &mut keys.schemas)?;
        }
        for (table, numbered) in &wanted.sequence_headers {
            if let Some((mut key, number)) = key_and_sequence(message, numbered) {
                if let Some(texts) = &mut keys.with_gaps[*table] {
                    key = texts.text_of(&mut keys.schemas, &key)?;
                }
                rows.tables[*table].gaps.published(&key, number);
            }
        }
        Ok(())
    };
    let mut added = Ok(());
    let take = |message: &BorrowedMessage<'_>| {
        if added.is_ok() {
            added = add(message);
        }
    };
    let starts = wanted
        .iter()
        .map(|(topic, wanted)| (topic.clone(), wanted.start))
        .collect();
    let read = TopicReader::new(kafka)?.read(&starts, take, |_, e| Err(e))?;
    added?;
    for (topic, wanted) in wanted {
        let (is_whole, is_cut) = if let Some(coverage) = read.get(topic) {
            let is_from_start = matches!(wanted.start, ReadStart::Beginning);
            let is_whole = coverage.is_complete(wanted.is_uncompacted && is_from_start);
            (is_whole, coverage.is_cut)
        } else {
            note(&format!("topic {topic} does not exist"));
            (!wanted.was_used, wanted.was_used)
        };
        let topic = rows.topics.entry(topic.clone()).or_default();
        topic.is_incomplete = !is_whole;
        topic.is_cut |= is_cut;
    }
    Ok(())
}

/// Returns the key and the sequence number of a record, in the format that the table stores.
fn key_and_sequence(
    message: &BorrowedMessage<'_>,
    (name, outbox): &(String, Outbox),
) -> Option<(Vec<u8>, i64)> {
    let number = outbox.plain_header(header(message, name)?);
    let number = std::str::from_utf8(&number).ok()?.parse().ok()?;
    Some((outbox.plain_key(message.key()?).into_owned(), number))
}
