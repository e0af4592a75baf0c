//! Searches the topics for the records of the unproven events.

use std::collections::BTreeMap;
use std::time::SystemTime;

use rdkafka::Message as _;
use rdkafka::message::BorrowedMessage;

use crate::config::KafkaConfig;
use crate::core::plural::counted;
use crate::core::{Diagnostic, Outbox};
use crate::error::{Error, Result};
use crate::kafka::{self, TopicDescription};
use crate::output::note;
use crate::recovery::Recovery;
use crate::recovery::avro_keys::AvroKeySearch;
use crate::recovery::missing::UnprovenRows;
use crate::stored::gaps::NumberGaps;
use crate::stored::record_schemas::{KeyTexts, RecordSchemas};
use crate::stored::records::{RecordIdentity, headers_of};
use crate::stored::reused_ids::has_column_timestamps;
use crate::stored::topic::{ReadStart, TopicReader, header, origin};
use crate::stored::topic_events::{DeliveryTracker, fingerprint};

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
    unproven: AvroKeySearch,
    /// For each table with Avro keys, the keys that have gaps.
    with_gaps: Vec<Option<KeyTexts>>,
}

impl Recovery<'_> {
    /// Scans the topics, and returns whether they still have every record that was published to
    /// them.
    pub(super) async fn scan_topics(&mut self, rows: &mut UnprovenRows) -> Result<bool> {
        let mut topics = rows.topics.clone();
        // A deleted row can be in any topic to which its table has routed events.
        let with_gaps = || {
            self.tables
                .iter()
                .zip(&rows.gaps)
                .filter(|(_, gaps)| !gaps.is_empty())
        };
        let met = self
            .recorded_partitions
            .keys()
            .cloned()
            .chain(self.config.topics());
        topics.extend(
            met.filter(|topic| with_gaps().any(|(table, _)| table.topic.may_route_to(topic))),
        );
        self.wait_for_transactions(&topics).await?;
        let known = self
            .passed
            .as_ref()
            .map_or(rows.since, |passed| passed.since);
        let facts = kafka::existing_topics(&self.config.kafka, topics.iter().cloned().collect())
            .await?
            .topics;
        let wanted = topics
            .iter()
            .map(|topic| {
                (
                    topic.clone(),
                    self.plan_scan(topic, known, &facts, &rows.gaps),
                )
            })
            .collect();
        let kafka = self.config.kafka.clone();
        let mut events = std::mem::take(&mut self.events);
        let mut gaps = std::mem::take(&mut rows.gaps);
        let mut keys = self.avro_keys(std::mem::take(&mut rows.avro_keys), &gaps);
        let reading = move || {
            read(&kafka, &wanted, &mut keys, &mut events, &mut gaps)
                .map(|is_whole| (is_whole, events, gaps, keys.unproven))
        };
        let read = tokio::task::spawn_blocking(reading).await;
        let (is_whole, events, gaps, avro_keys) = read.map_err(|e| {
            Error::bug("the task that reads the Kafka topics failed").with_source(e)
        })??;
        (self.events, rows.gaps) = (events, gaps);
        if let Some((count, id)) = avro_keys.uncertain(&self.events) {
            let problem = Diagnostic::new(format!(
                "{} might already be in Kafka",
                counted(count as u64, "event")
            ))
            .with_detail(format!(
                "a record has the same event id, but its key has schema id {id} and cannot be read with the registry's schemas"
            ));
            if !self.args.dry_run && !self.args.repeat_unproven {
                let hint = "restore that schema; or, to publish the events at the risk of duplicates, add --repeat-unproven";
                return Err(Error::transient(problem.with_hint(hint)));
            }
            note(&problem.to_string());
        }
        Ok(is_whole)
    }

    fn avro_keys(&self, unproven: AvroKeySearch, gaps: &[NumberGaps]) -> AvroKeys {
        let with_gaps = (self.labels.iter().zip(gaps))
            .map(|(labels, gaps)| Some(KeyTexts::new(labels.avro_keys?, gaps.keys())));
        AvroKeys {
            schemas: RecordSchemas::new(self.config),
            unproven,
            with_gaps: with_gaps.collect(),
        }
    }

    /// Plans the scan of a topic. None of the unproven events was published before `known`.
    fn plan_scan(
        &self,
        topic: &str,
        known: Option<SystemTime>,
        facts: &BTreeMap<String, TopicDescription>,
        gaps: &[NumberGaps],
    ) -> TopicScan {
        let tables = || {
            self.config
                .tables
                .iter()
                .filter(|table| table.topic.may_route_to(topic))
        };
        // Timestamps from a column can have any value, so they cannot limit the scan.
        let has_times = has_column_timestamps(self.config, topic);
        let start = known.filter(|_| !self.args.whole_topic && !has_times);
        let all = self.tables.iter().zip(&self.config.tables).enumerate();
        let numbers =
            all.filter(|(at, (_, table))| !gaps[*at].is_empty() && table.topic.may_route_to(topic));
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
    events: &mut DeliveryTracker,
    gaps: &mut [NumberGaps],
) -> Result<bool> {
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
            events.record_found(fingerprint(identity), record);
            (keys.unproven).add_record(identity, record, &mut keys.schemas, events)?;
        }
        for (table, numbered) in &wanted.sequence_headers {
            if let Some((mut key, number)) = key_and_sequence(message, numbered) {
                if let Some(texts) = &mut keys.with_gaps[*table] {
                    key = texts.text_of(&mut keys.schemas, &key)?;
                }
                gaps[*table].published(&key, number);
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
    let mut is_whole = true;
    for (topic, wanted) in wanted {
        is_whole &= if let Some(coverage) = read.get(topic) {
            coverage
                .is_complete(wanted.is_uncompacted && matches!(wanted.start, ReadStart::Beginning))
        } else {
            note(&format!("topic {topic} does not exist"));
            !wanted.was_used
        };
    }
    Ok(is_whole)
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
