//! Reads the topics, and collects what their records show about the unproven events.
//!
//! # How far back a recovery reads
//!
//! A recovery normally reads only the recent part of each topic. If an old row was updated after the last
//! watermark, its record is further back, and the row seems unpublished. Earlier updates, such as those of last
//! month's pollers, do not matter. So it reads the whole topic if PostgreSQL's statistics count updates of the
//! table. That count is of no use in two cases:
//!
//! - A crash or a failover has reset it.
//! - The table was cut over from pollers, which have updated every row.
//!
//! A duplicate does more harm with `exactly_once` or a compacted topic, so there it reads the whole topic in either
//! case. It does not if both cases apply, because such a table resembles one that is no longer updated.
//! `--whole-topic` covers all of these.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use rdkafka::{Message as _, message::BorrowedMessage};

use crate::core::{Outbox, dead_letter, outbox_config::OnPoison};
use crate::error::{Error, ErrorKind, Result};
use crate::kafka;
use crate::kafka::workarounds::headers::headers_of;
use crate::outbox::record_schemas::{KeyTexts, RecordSchemas};
use crate::outbox::records::{Digest, RecordIdentity, fingerprint};
use crate::outbox::topic::{ReadStart, TopicReader, header, origin};
use crate::outbox::{gaps::NumberGaps, reused_ids::has_column_timestamps};
use crate::output::note;
use crate::recovery::{
    deliveries::{Deliveries, Delivery},
    rows::OutboxRows,
    sightings::{AvroKeySearch, Sightings},
};

/// What is searched for in the topics, and what was found.
#[derive(Default)]
pub(super) struct Findings {
    /// The gaps in the sequence numbers of each table.
    pub gaps: Vec<NumberGaps>,
    pub topics: BTreeMap<String, TopicSearch>,
    pub avro_keys: AvroKeySearch,
    pub sightings: Sightings,
}

#[derive(Default)]
pub(super) struct TopicSearch {
    /// Whether a record that was published to the topic was not read.
    pub is_incomplete: bool,
    /// Whether retention might have removed records from the time that was searched.
    pub is_cut: bool,
    /// `None` if the topic's cleanup policy cannot be read.
    pub is_compacted: Option<bool>,
    /// The events that are searched for.
    pub unproven: Vec<Digest>,
    /// The events whose transaction began before the position last moved.
    pub passed: Vec<Digest>,
    /// The events whose rows a table rewrite might have given a newer `xmin`.
    pub rewritten: Vec<Digest>,
    /// The events whose rows might have been updated.
    pub updated: Vec<Digest>,
    /// Whether PostgreSQL has counted updates of such rows that no poller explains.
    pub has_counted_updates: bool,
    /// The events whose timestamp precedes `oldest_ms`, if the topic is incomplete.
    pub expired: Vec<Digest>,
    /// The lowest timestamp of the records that were read, in milliseconds since 1970.
    pub oldest_ms: Option<i64>,
}

impl TopicSearch {
    /// Returns whether the records that were not read might contradict those that were.
    /// `has_losses`: a table that routes to the topic lacks a revision.
    pub(super) fn needs_older_records(
        &self,
        events: &Deliveries,
        has_losses: bool,
        exactly_once: bool,
    ) -> bool {
        let has_no_record = |event: &Digest| events.of(*event) == Some(Delivery::NoRecord);
        // Repeating an updated row would break `exactly_once`, or roll a compacted key back.
        let is_strict = exactly_once || self.is_compacted == Some(true);
        let may_be_old = self.rewritten.iter().any(has_no_record)
            || (is_strict || self.has_counted_updates) && self.updated.iter().any(has_no_record);
        self.is_incomplete && (has_losses || may_be_old)
    }
}

/// How to read one topic.
struct TopicScan {
    /// Whether the slot has published to the topic before.
    was_used: bool,
    /// Whether the topic is read from its beginning, and is not compacted.
    has_every_offset: bool,
    has_column_timestamps: bool,
    /// The names of the headers that contain event ids.
    id_headers: Vec<String>,
    /// The tables with gaps that can route to the topic: the index of each, its sequence number
    /// header and its record format.
    sequence_headers: Vec<(usize, String, Outbox)>,
}

impl Findings {
    pub(super) fn has_all_records(&self) -> bool {
        self.topics.values().all(|topic| !topic.is_incomplete)
    }

    /// Reads the topics from the time `since`, or else from their beginning.
    pub(super) async fn read(
        mut self,
        rows: &OutboxRows<'_>,
        topics: BTreeSet<String>,
        since: Option<SystemTime>,
    ) -> Result<Self> {
        let kafka = &rows.config.kafka;
        let facts = kafka::existing_topics(kafka, topics.iter().cloned().collect()).await?;
        // These topics are compacted, or their policy is unknown.
        let others = (facts.topics.iter()).filter(|(_, facts)| !facts.is_uncompacted);
        let others = Vec::from_iter(others.map(|(name, _)| name.clone()));
        let mut policies = BTreeMap::new();
        if !others.is_empty() {
            policies = kafka::admin::cluster::retention(kafka, &others).await?;
        }
        let (mut starts, mut scans) = (BTreeMap::new(), BTreeMap::new());
        for topic in topics {
            // Timestamps from a column can have any value, so they cannot limit the scan.
            let has_column_timestamps = has_column_timestamps(rows.config, &topic);
            let since = since.filter(|_| !has_column_timestamps);
            let mut scan = TopicScan {
                was_used: rows.recorded_partitions.contains_key(&topic),
                has_every_offset: since.is_none()
                    && facts
                        .topics
                        .get(&topic)
                        .is_some_and(|facts| facts.is_uncompacted),
                has_column_timestamps,
                id_headers: Vec::new(),
                sequence_headers: Vec::new(),
            };
            for (at, table) in rows.config.tables.iter().enumerate() {
                if table.topic.may_route_to(&topic) {
                    scan.id_headers.push(table.id_header.clone());
                    if let Some(name) = &rows.tables[at].number_header
                        && !self.gaps[at].is_empty()
                    {
                        scan.sequence_headers
                            .push((at, name.clone(), table.outbox.clone()));
                    }
                }
            }
            starts.insert(
                topic.clone(),
                since.map_or(ReadStart::Beginning, ReadStart::Time),
            );
            scans.insert(topic, scan);
        }
        // These recognize the keys with gaps that were written with any version of their Avro schema.
        let keys = rows
            .labels
            .iter()
            .zip(&self.gaps)
            .map(|(labels, gaps)| Some(KeyTexts::new(labels.avro_keys?, gaps.keys())));
        let (mut keys, mut schemas) = (Vec::from_iter(keys), RecordSchemas::new(rows.config));
        let progress = rows.progress.clone();
        TopicReader::run(kafka, move |reader| {
            let mut added = Ok(());
            let take = |message: &BorrowedMessage<'_>| {
                progress.count_one();
                if added.is_ok() {
                    added = self.add(message, &scans[message.topic()], &mut keys, &mut schemas);
                }
            };
            let read = reader.read(&starts, take, |_, e| Err(e))?;
            added?;
            for (name, scan) in scans {
                let (is_incomplete, is_cut) = if let Some(coverage) = read.get(&name) {
                    (
                        !coverage.is_complete(scan.has_every_offset),
                        coverage.is_cut,
                    )
                } else {
                    note(&format!("topic {name} does not exist"));
                    (scan.was_used, scan.was_used)
                };
                let is_compacted = match others.binary_search(&name).is_ok() {
                    true => policies.get(&name).map(|policy| policy.is_compacted),
                    false => Some(false),
                };
                let topic = self.topics.entry(name).or_default();
                topic.is_compacted = is_compacted;
                topic.is_incomplete = is_incomplete;
                topic.is_cut |= is_cut;
            }
            Ok(self)
        })
        .await
    }

    /// Searches the dead-letter topics for the numbers that are still missing. `prune` deletes the
    /// row of an event that its dead letter holds completely.
    pub(super) async fn read_dead_letters(mut self, rows: &OutboxRows<'_>) -> Result<Self> {
        let has_all_records = self.has_all_records();
        // The index and the sequence number header of each table, by name.
        let (mut tables, mut starts) = (BTreeMap::new(), BTreeMap::new());
        for (at, table) in rows.tables.iter().enumerate() {
            if let OnPoison::DeadLetter(topic) = &rows.config.tables[at].on_poison
                && let Some(number_header) = &table.number_header
                && !self.gaps[at]
                    .missing(&table.name, has_all_records)
                    .is_empty()
            {
                tables.insert(table.name.clone().into_bytes(), (at, number_header.clone()));
                starts.insert(topic.clone(), ReadStart::Beginning);
            }
        }
        if starts.is_empty() {
            return Ok(self);
        }
        TopicReader::run(&rows.config.kafka, move |reader| {
            let take = |letter: &BorrowedMessage<'_>| {
                if let Some((at, name)) =
                    header(letter, dead_letter::TABLE).and_then(|table| tables.get(table))
                    && let Some((key, number)) = letter.key().zip(header(letter, name))
                    && let Ok(Ok(number)) = str::from_utf8(number).map(str::parse)
                {
                    self.gaps[*at].dead_lettered(key, number);
                }
            };
            // The worker needs no ACL for reading dead letters.
            let on_error = |_: &str, e: Error| match e.kind {
                ErrorKind::Usage => {
                    note(&format!(
                        "{}; pruned dead letters are counted as missing",
                        e.cause()
                    ));
                    Ok(())
                }
                _ => Err(e),
            };
            reader.read(&starts, take, on_error)?;
            Ok(self)
        })
        .await
    }

    fn add(
        &mut self,
        message: &BorrowedMessage<'_>,
        scan: &TopicScan,
        avro_keys_with_gaps: &mut [Option<KeyTexts>],
        schemas: &mut RecordSchemas,
    ) -> Result<()> {
        let identity = RecordIdentity::new(
            message.topic(),
            message.key(),
            headers_of(message),
            &scan.id_headers,
        );
        if let Some(topic) = self.topics.get_mut(message.topic()) {
            topic.oldest_ms = topic
                .oldest_ms
                .into_iter()
                .chain(message.timestamp().to_millis())
                .min();
        }
        if identity.id.is_some() {
            let record = origin(message, scan.has_column_timestamps);
            let mut fingerprints = self.avro_keys.fingerprints(identity, schemas)?;
            fingerprints.push(fingerprint(identity));
            self.sightings
                .add_record(&fingerprints, record, message.payload(), schemas)?;
        }
        for (table, name, outbox) in &scan.sequence_headers {
            if let Some((key, number)) = message.key().zip(header(message, name))
                && let Ok(Ok(number)) = str::from_utf8(&outbox.plain_header(number)).map(str::parse)
            {
                let mut key = outbox.plain_key(key).into_owned();
                if let Some(texts) = &mut avro_keys_with_gaps[*table] {
                    key = texts.text_of(schemas, &key)?;
                }
                self.gaps[*table].published(&key, number);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVENT: Digest = [1; 16];

    fn partly_read() -> (TopicSearch, Deliveries) {
        let mut events = Deliveries::default();
        events.add_row(EVENT, false);
        let topic = TopicSearch {
            is_incomplete: true,
            ..TopicSearch::default()
        };
        (topic, events)
    }

    #[test]
    fn older_records_are_read_for_a_missing_revision_but_not_for_a_new_row() {
        let (mut topic, events) = partly_read();
        assert!(!topic.needs_older_records(&events, false, true));
        assert!(topic.needs_older_records(&events, true, false));
        topic.is_incomplete = false;
        assert!(!topic.needs_older_records(&events, true, false));
    }

    #[test]
    fn older_records_are_read_for_a_rewritten_row_without_a_record() {
        let (mut topic, mut events) = partly_read();
        topic.rewritten.push(EVENT);
        assert!(topic.needs_older_records(&events, false, false));
        events.set(EVENT, Delivery::Delivered);
        assert!(!topic.needs_older_records(&events, false, false));
    }

    #[test]
    fn older_records_are_read_for_an_update_that_was_counted_or_must_not_be_repeated() {
        let (mut topic, events) = partly_read();
        topic.updated.push(EVENT);
        assert!(!topic.needs_older_records(&events, false, false));
        assert!(topic.needs_older_records(&events, false, true));
        topic.is_compacted = Some(true);
        assert!(topic.needs_older_records(&events, false, false));
        (topic.is_compacted, topic.has_counted_updates) = (Some(false), true);
        assert!(topic.needs_older_records(&events, false, false));
    }
}
