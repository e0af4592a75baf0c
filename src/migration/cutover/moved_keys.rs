//! Warns if the worker would send a key's events to another partition than the pollers did.
//!
//! The topics' newest records show another partitioner. Other key bytes, or other values of a
//! partition column, show only beside the records that the worker builds from delivered rows.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rdkafka::message::{BorrowedMessage, Message as _};

use crate::check::brokers::KeySample;
use crate::config::{Config, TableConfig, qualified};
use crate::core::{event::NullKey, plural::counted, quote, router::Partitioner};
use crate::error::Result;
use crate::outbox::sample::{WorkerRecords, newest_rows};
use crate::outbox::topic::{ReadStart, TopicReader};
use crate::outbox::{schemas::SchemaFetcher, topics::topics_of_matching_rows};
use crate::output::note;
use crate::postgres::catalog::members::MemberSql;
use crate::state::context::Context;

/// The number of recent messages whose keys are sampled from each partition.
const SAMPLE: i64 = 100;
/// The time limit for sampling either rows or records, because there can be very many tables and topics.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(30);
const CATCH_UP: &str = "let consumers catch up before the worker takes over";

/// The partitions in which each key occurs, among some records of one topic.
type Placements = BTreeMap<Option<Vec<u8>>, BTreeSet<i32>>;

/// How the worker would distribute the events of one topic.
#[derive(Default)]
struct WorkerPlacement {
    /// The partitioner, unless a partition column overrides it.
    partitioner: Option<Partitioner>,
    requires_keys: bool,
    /// The keys and partitions that the worker would give the newest delivered rows.
    of_rows: Placements,
}

/// A sign that keys change their partitions.
#[derive(Debug, PartialEq)]
enum KeyMove {
    /// Holds the result of [`KeySample::disagreement`].
    OtherPartitioner(String, String),
    EmptyKey,
    NoKey,
    OtherBytes,
    PartitionColumn,
}

/// Prints the warnings, and returns whether there are any. `delivered` has the tables whose rows
/// are sampled, each with the SQL condition for those that the pollers have delivered.
///
/// It samples the configured topics and those that existing rows are routed to; an unreadable topic
/// only causes a note.
pub(super) async fn warn(ctx: &Context<'_>, delivered: &[(&TableConfig, String)]) -> Result<bool> {
    let (client, config) = (ctx.client(), ctx.config);
    let mut names = BTreeSet::from_iter(config.topics());
    for table in &config.tables {
        let from = MemberSql::read(client, table)
            .await?
            .relation(&qualified(table), None);
        names.extend(topics_of_matching_rows(client, config, &table.topic, &from, "true").await?);
    }
    let mut topics = BTreeMap::new();
    for name in names {
        let placement = WorkerPlacement::new(config, &name);
        topics.insert(name, placement);
    }
    let began = Instant::now();
    for (done, (table, condition)) in delivered.iter().enumerate() {
        if began.elapsed() > SAMPLE_TIMEOUT {
            note_time_limit(done, delivered.len(), "table");
            break;
        }
        if let Err(e) = sample_rows(ctx, table, condition, &mut topics).await {
            note(&format!(
                "could not compare the keys of {} with those of the pollers: {}",
                quote::text(&table.name()),
                e.line()
            ));
        }
    }
    TopicReader::run(&config.kafka, move |reader| {
        Ok(sample_topics(reader, &topics))
    })
    .await
}

/// Adds a table's newest rows to [`WorkerPlacement::of_rows`], except for unpublishable ones.
async fn sample_rows(
    ctx: &Context<'_>,
    table: &TableConfig,
    condition: &str,
    topics: &mut BTreeMap<String, WorkerPlacement>,
) -> Result<()> {
    let mut session = ctx.connect().await?;
    let (columns, rows) = newest_rows(&mut session.client, table, condition).await?;
    if rows.is_empty() {
        return Ok(());
    }
    let mut outbox = table.outbox.clone();
    outbox.payload_schema = None; // it has no effect on the partition
    let fetcher = SchemaFetcher::new(ctx.config);
    let records = TopicReader::run(&ctx.config.kafka, move |reader| {
        let count = |topic: &str| reader.partitions(topic).ok().flatten();
        let mut worker = WorkerRecords::new(&count, fetcher);
        let mut records = Vec::new();
        for row in &rows {
            let values = Vec::from_iter((0..columns.len()).map(|at| row.get(at)));
            records.extend(worker.build(&outbox, &columns, &values).ok());
        }
        Ok(records)
    })
    .await?;
    for record in records {
        if let Some(topic) = topics.get_mut(&record.topic) {
            topic
                .of_rows
                .entry(record.key)
                .or_default()
                .insert(record.partition);
        }
    }
    Ok(())
}

fn sample_topics(reader: &TopicReader, topics: &BTreeMap<String, WorkerPlacement>) -> bool {
    let began = Instant::now();
    let mut keys_move = false;
    for (done, (topic, placement)) in topics.iter().enumerate() {
        if began.elapsed() > SAMPLE_TIMEOUT {
            note_time_limit(done, topics.len(), "topic");
            break;
        }
        match placement.sample_topic(reader, topic) {
            Ok(moves) => {
                for found in moves {
                    keys_move = true;
                    note(&found.warning(topic));
                }
            }
            Err(e) => note(&format!(
                "could not check whether keys will move to other partitions: {}",
                e.line()
            )),
        }
    }
    keys_move
}

fn note_time_limit(done: usize, total: usize, noun: &str) {
    note(&format!(
        "checked {done} of {} for keys that would move to another partition before the time limit was reached",
        counted(total, noun)
    ));
}

impl WorkerPlacement {
    fn new(config: &Config, topic: &str) -> Self {
        let tables = || {
            config
                .outboxes()
                .filter(|table| table.topic.may_route_to(topic))
        };
        WorkerPlacement {
            partitioner: tables()
                .all(|table| table.partition.is_none())
                .then_some(config.kafka.partitioner),
            // No table routes to a dead letter topic.
            requires_keys: tables().next().is_some()
                && tables().all(|table| table.null_key == NullKey::Refuse),
            of_rows: Placements::new(),
        }
    }

    fn sample_topic(&self, reader: &TopicReader, topic: &str) -> Result<Vec<KeyMove>> {
        let Some(partitions) = reader.partitions(topic)? else {
            note(&format!(
                "topic {topic} does not exist, although rows in the outbox are routed to it"
            ));
            return Ok(Vec::new());
        };
        // Without a partitioner, this sample finds no disagreement.
        let mut sample = KeySample::new(partitions, Vec::from_iter(self.partitioner));
        let mut theirs = Placements::new();
        let add = |record: &BorrowedMessage<'_>| {
            sample.add(record);
            let key = record.key().map(Vec::from);
            theirs.entry(key).or_default().insert(record.partition());
        };
        let starts = [(topic.to_owned(), ReadStart::Last(SAMPLE))].into();
        reader.read(&starts, add, |_, e| Err(e))?;
        let mut moves = self.compare(&theirs, partitions);
        moves.extend(
            sample
                .disagreement()
                .map(|(found, fix)| KeyMove::OtherPartitioner(found, fix)),
        );
        Ok(moves)
    }

    /// Returns the signs that [`KeySample`] cannot see in the pollers' records.
    fn compare(&self, theirs: &Placements, partitions: i32) -> Vec<KeyMove> {
        let mut moves = Vec::new();
        if partitions == 1 || theirs.is_empty() {
            return moves;
        }
        // The partitions on both sides, for each key that both have.
        let shared = Vec::from_iter(
            self.of_rows
                .iter()
                .filter_map(|(key, ours)| Some((ours, theirs.get(key)?))),
        );
        if self.partitioner.is_some() && self.requires_keys && theirs.contains_key(&None) {
            moves.push(KeyMove::NoKey);
        } else if shared.is_empty() && !self.of_rows.is_empty() {
            moves.push(KeyMove::OtherBytes);
        }
        if let Some(partitioner) = self.partitioner {
            let ours = BTreeSet::from([partitioner.partition(b"", partitions)]);
            if theirs
                .get(&Some(Vec::new()))
                .is_some_and(|theirs| *theirs != ours)
            {
                moves.push(KeyMove::EmptyKey);
            }
        } else if shared.iter().any(|(ours, theirs)| !ours.is_subset(theirs)) {
            moves.push(KeyMove::PartitionColumn);
        }
        moves
    }
}

impl KeyMove {
    fn warning(&self, topic: &str) -> String {
        let (certainty, found, fix) = match self {
            KeyMove::OtherPartitioner(found, fix) => ("will", found.as_str(), fix.as_str()),
            KeyMove::EmptyKey => (
                "will",
                "recent messages with an empty key are not in the partition that the worker would choose",
                CATCH_UP,
            ),
            KeyMove::NoKey => (
                "might",
                "recent messages have no key, but the worker partitions each event by its key",
                CATCH_UP,
            ),
            KeyMove::OtherBytes => (
                "might",
                "no recent message has a key that the worker would write for the newest delivered rows",
                "set key and key_format in [[outbox]] to match the pollers' keys, or let consumers catch up before the worker takes over",
            ),
            KeyMove::PartitionColumn => (
                "might",
                "the worker would send delivered rows to other partitions than the recent messages with their keys are in",
                "check partition in [[outbox]], or let consumers catch up before the worker takes over",
            ),
        };
        format!(
            "warning: keys {certainty} move to other partitions: in topic {topic}, {found}, so an unconsumed event in the old partition might be consumed after a newer one (a running worker starts publishing automatically); {fix}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn placed(key: Option<&str>, partition: i32) -> Placements {
        [(key.map(Vec::from), BTreeSet::from([partition]))].into()
    }

    fn by_key(of_rows: Placements) -> WorkerPlacement {
        WorkerPlacement {
            partitioner: Some(Partitioner::Crc32),
            requires_keys: true,
            of_rows,
        }
    }

    #[test]
    fn other_key_bytes_matter_only_with_several_partitions_and_both_samples() {
        let worker = by_key(placed(Some("7"), 0));
        let quoted = placed(Some(r#""7""#), 0);
        assert_eq!(worker.compare(&quoted, 6), [KeyMove::OtherBytes]);
        assert!(worker.compare(&quoted, 1).is_empty());
        assert!(worker.compare(&worker.of_rows, 6).is_empty());
        assert!(worker.compare(&Placements::new(), 6).is_empty());
        assert!(by_key(Placements::new()).compare(&quoted, 6).is_empty());
    }

    #[test]
    fn missing_and_empty_keys_are_noticed_without_rows() {
        let mut worker = by_key(Placements::new());
        // The CRC-32 of no bytes is 0.
        assert!(worker.compare(&placed(Some(""), 0), 6).is_empty());
        assert_eq!(worker.compare(&placed(Some(""), 1), 6), [KeyMove::EmptyKey]);
        assert_eq!(worker.compare(&placed(None, 1), 6), [KeyMove::NoKey]);
        worker.requires_keys = false;
        assert!(worker.compare(&placed(None, 1), 6).is_empty());
    }

    #[test]
    fn a_partition_column_is_compared_with_the_partitions_of_its_key() {
        let worker = WorkerPlacement {
            of_rows: placed(Some("7"), 2),
            ..WorkerPlacement::default()
        };
        assert!(worker.compare(&placed(Some("7"), 2), 6).is_empty());
        assert_eq!(
            worker.compare(&placed(Some("7"), 3), 6),
            [KeyMove::PartitionColumn]
        );
    }
}
