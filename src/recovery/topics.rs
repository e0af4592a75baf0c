//! What the topics hold of the events that are looked for.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use rdkafka::Message as _;
use rdkafka::message::BorrowedMessage;

use crate::config::Kafka;
use crate::core::Outbox;
use crate::error::{Error, Result};
use crate::kafka::{self, TopicFacts};
use crate::output::note;
use crate::recovery::Recovery;
use crate::recovery::missing::Rows;
use crate::stored::gaps::Gaps;
use crate::stored::reused_ids::has_column_timestamps;
use crate::stored::topic::{Since, TopicReader, header, origin};
use crate::stored::topic_events::{Events, label};

/// A topic that is read.
struct Wanted {
    topic: String,
    start: Since,
    /// It was published to.
    is_met: bool,
    keeps_middle: bool,
    has_column_timestamps: bool,
    /// The headers in which ids are.
    ids: BTreeSet<String>,
    /// Of each table: the header that numbers the events of a key, where they may be here.
    numbers: Vec<Option<(String, Outbox)>>,
}

impl Recovery<'_> {
    /// Gives whether the topics still hold all that was ever published there.
    pub(super) async fn look_into_topics(&mut self, rows: &mut Rows) -> Result<bool> {
        let mut topics = rows.topics.clone();
        for (table, _) in self.tables.iter().zip(&rows.gaps).filter(|(_, gaps)| !gaps.is_empty()) {
            // What is gone from the table may be wherever its rows have led to.
            let met = self.recorded.keys().cloned().chain(self.config.topics());
            topics.extend(met.filter(|topic| table.topic.may_be(topic)));
        }
        self.wait_for_transactions(&topics).await?;
        let known = self.passed.as_ref().map_or(rows.since, |passed| passed.since);
        let facts = kafka::found(&self.config.kafka, topics.iter().cloned().collect()).await?.topics;
        let wanted: Vec<Wanted> = topics.into_iter().map(|topic| self.wanted(topic, known, &facts)).collect();
        let kafka = self.config.kafka.clone();
        let (mut events, mut gaps) = (std::mem::take(&mut self.events), std::mem::take(&mut rows.gaps));
        let reading =
            move || read(&kafka, &wanted, &mut events, &mut gaps).map(|is_whole| (is_whole, events, gaps));
        let read = tokio::task::spawn_blocking(reading).await;
        let (is_whole, events, gaps) = read.map_err(|e| Error::bug("reading topics").because(e))??;
        (self.events, rows.gaps) = (events, gaps);
        Ok(is_whole)
    }

    /// `known`: no event that is looked for was published before it.
    fn wanted(
        &self,
        topic: String,
        known: Option<SystemTime>,
        facts: &BTreeMap<String, TopicFacts>,
    ) -> Wanted {
        let tables = || self.config.tables.iter().filter(|table| table.topic.may_be(&topic));
        // A column may hold any time, and what was published today may say that it is of last year.
        let has_times = has_column_timestamps(self.config, &topic);
        let start = known.filter(|_| !self.args.whole_topic && !has_times);
        let numbers = self.tables.iter().zip(&self.config.tables).map(|(stored, table)| {
            let header = stored.number_header.clone().filter(|_| table.topic.may_be(&topic));
            header.map(|header| (header, table.outbox.clone()))
        });
        Wanted {
            start: start.map_or(Since::Beginning, Since::Time),
            keeps_middle: facts.get(&topic).is_some_and(|facts| facts.keeps_middle),
            has_column_timestamps: has_times,
            is_met: self.recorded.contains_key(&topic),
            ids: tables().map(|table| table.id_header.clone()).collect(),
            numbers: numbers.collect(),
            topic,
        }
    }
}

fn read(kafka: &Kafka, wanted: &[Wanted], events: &mut Events, gaps: &mut [Gaps]) -> Result<bool> {
    let (reader, mut is_whole) = (TopicReader::new(kafka)?, true);
    for wanted in wanted {
        let Some(partitions) = reader.partitions(&wanted.topic)? else {
            note(&format!("topic {} does not exist", wanted.topic));
            is_whole &= !wanted.is_met;
            continue;
        };
        is_whole &= reader.read(&wanted.topic, partitions, wanted.start, wanted.keeps_middle, |message| {
            for name in &wanted.ids {
                if let Some(id) = header(message, name) {
                    let record = origin(message, wanted.has_column_timestamps);
                    events.found(label(&wanted.topic, message.key(), Some(id)), record);
                }
            }
            for (gaps, numbered) in gaps.iter_mut().zip(&wanted.numbers) {
                if let Some((key, number)) = numbered.as_ref().and_then(|by| number(message, by)) {
                    gaps.published(&key, number);
                }
            }
        })?;
    }
    Ok(is_whole)
}

/// The key of a message, and its number there, as the table has them.
fn number(message: &BorrowedMessage<'_>, (name, outbox): &(String, Outbox)) -> Option<(Vec<u8>, i64)> {
    let number = outbox.plain_header(header(message, name)?);
    let number = std::str::from_utf8(&number).ok()?.parse().ok()?;
    Some((outbox.plain_key(message.key()?).into_owned(), number))
}
