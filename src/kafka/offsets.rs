//! Detects that a topic has lost acknowledged records, usually because it was deleted and recreated.
//!
//! The end offset of a partition only grows: retention, compaction and `DeleteRecords` move its start. A recreated topic begins
//! at 0 in every partition, so an offset below one that the broker has acknowledged shows the loss. A topic id would be a
//! surer sign, but the `rdkafka` crate does not expose it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use rdkafka::error::RDKafkaErrorCode;

use super::client::with_properties;
use super::producer::Producer;
use super::served::{Queue, Served};
use crate::config::Kafka;
use crate::error::{Error, Result};

const POLL_INTERVAL: Duration = Duration::from_secs(5);
const POLL_TIMEOUT: Duration = Duration::from_secs(3);
/// A mark is stored again when its offset has doubled, or has grown and is this old.
const STORE_INTERVAL: Duration = Duration::from_secs(60);

/// Makes ListOffsets return the high watermark. librdkafka sends this consumer property for producers too
/// (`rd_kafka_ListOffsetsRequest`), and with its default an open transaction would make a partition look shorter.
pub(super) const HIGH_WATERMARK: (&str, &str) = ("isolation.level", "read_uncommitted");

/// An end offset that one partition of a topic is known to have reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mark {
    pub partition: i32,
    pub end: i64,
}

/// How a topic compares with its [`Mark`] now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Comparison {
    Intact,
    Missing,
    Shorter,
    /// The broker answered with an error, for example during a leader election.
    Unknown,
}

/// The offsets that one producer has had acknowledged, and the losses that they show.
#[derive(Debug, Default)]
pub struct Offsets(Mutex<Topics>);

#[derive(Debug, Default)]
struct Topics {
    all: Vec<Topic>,
    indexes: HashMap<String, usize>,
    /// The topic of the last report. Reports come in batches, so this saves most hash lookups.
    last: usize,
}

#[derive(Debug, Default)]
struct Topic {
    name: String,
    /// The highest acknowledged end offset of each partition.
    ends: Vec<i64>,
    /// The end offset in the database, and when it was stored.
    stored: Option<(i64, Instant)>,
    losses: u64,
    stored_losses: u64,
}

/// What the database does not have yet.
#[derive(Debug, Default)]
pub struct Unstored {
    pub marks: BTreeMap<String, Mark>,
    /// The topics that have lost records, each with its number of losses so far.
    pub lost: BTreeMap<String, u64>,
}

impl Topics {
    fn get(&mut self, name: &str) -> &mut Topic {
        if self.all.get(self.last).is_none_or(|topic| topic.name != name) {
            self.last = self.indexes.get(name).copied().unwrap_or_else(|| {
                self.indexes.insert(name.to_owned(), self.all.len());
                self.all.push(Topic { name: name.to_owned(), ..Topic::default() });
                self.all.len() - 1
            });
        }
        &mut self.all[self.last]
    }
}

impl Topic {
    fn reach(&mut self, Mark { partition, end }: Mark) {
        let Ok(partition) = usize::try_from(partition) else { return };
        if self.ends.get(partition).is_some_and(|known| end <= *known) {
            self.lose();
        }
        if self.ends.len() <= partition {
            self.ends.resize(partition + 1, 0);
        }
        self.ends[partition] = end;
    }

    fn lose(&mut self) {
        self.ends.clear();
        self.stored = None;
        self.losses += 1;
    }

    /// Returns the longest partition, which a recreated topic needs the most time to catch up with.
    fn mark(&self) -> Option<Mark> {
        let marks = (0..).zip(&self.ends).map(|(partition, &end)| Mark { partition, end });
        marks.filter(|mark| mark.end > 0).max_by_key(|mark| mark.end)
    }
}

impl Offsets {
    fn lock(&self) -> MutexGuard<'_, Topics> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the offset of a delivery report. The reports of one partition arrive in the order of their offsets.
    pub(super) fn acknowledged(&self, topic: &str, partition: i32, offset: i64) {
        if offset >= 0 {
            self.lock().get(topic).reach(Mark { partition, end: offset + 1 });
        }
    }

    /// Returns the losses that are not stored yet, and the marks that are due.
    pub fn unstored(&self) -> Unstored {
        let mut unstored = Unstored::default();
        for topic in &self.lock().all {
            if topic.losses > topic.stored_losses {
                unstored.lost.insert(topic.name.clone(), topic.losses);
            }
            let is_due = |mark: &Mark| {
                topic.stored.is_none_or(|(end, at)| {
                    mark.end / 2 >= end || (mark.end > end && at.elapsed() >= STORE_INTERVAL)
                })
            };
            unstored.marks.extend(topic.mark().filter(is_due).map(|mark| (topic.name.clone(), mark)));
        }
        unstored
    }

    /// Notes that a result of [`Offsets::unstored`] is in the database.
    pub fn stored(&self, stored: &Unstored) {
        let mut topics = self.lock();
        for (name, losses) in &stored.lost {
            topics.get(name).stored_losses = *losses;
        }
        for (name, mark) in &stored.marks {
            let topic = topics.get(name);
            topic.stored = (topic.losses == topic.stored_losses).then(|| (mark.end, Instant::now()));
        }
    }

    /// Compares every topic with its mark, and returns the missing ones. Blocks.
    ///
    /// A broker may learn of a new topic late, so a topic counts as deleted only if it was also in `missing_before`.
    fn poll(&self, client: &Weak<Served>, missing_before: &BTreeSet<String>) -> BTreeSet<String> {
        // Read first: a mark that was acknowledged after the broker's answer would be ahead of it.
        let marked = |topic: &Topic| Some((topic.name.clone(), topic.mark()?, topic.losses));
        let marks: Vec<_> = self.lock().all.iter().filter_map(marked).collect();
        let mut missing = BTreeSet::new();
        for (name, mark, losses) in marks {
            let is_lost =
                match client.upgrade().and_then(|client| compare(&client, &name, mark, POLL_TIMEOUT)) {
                    None => break,
                    Some(Comparison::Intact | Comparison::Unknown) => false,
                    Some(Comparison::Shorter) => true,
                    Some(Comparison::Missing) => {
                        missing.insert(name.clone());
                        missing_before.contains(&name)
                    }
                };
            let mut topics = self.lock();
            let topic = topics.get(&name);
            if is_lost && topic.losses == losses {
                topic.lose();
            }
        }
        missing
    }
}

impl Producer {
    /// Starts from the marks of earlier sessions, and polls the topics for as long as the producer lives. Call this before the
    /// first record is sent.
    pub fn watch_offsets(&self, marks: &BTreeMap<String, Mark>) -> Arc<Offsets> {
        let client = self.shared();
        let offsets = Arc::clone(&client.queue().ears.offsets);
        for (name, mark) in marks {
            let mut topics = offsets.lock();
            let topic = topics.get(name);
            topic.reach(*mark);
            topic.stored = Some((mark.end, Instant::now()));
        }
        let (client, polled) = (Arc::downgrade(&client), Arc::clone(&offsets));
        tokio::spawn(async move {
            let mut missing = BTreeSet::new();
            while client.strong_count() > 0 {
                let (client, polled) = (client.clone(), Arc::clone(&polled));
                let poll = tokio::task::spawn_blocking(move || polled.poll(&client, &missing));
                missing = poll.await.unwrap_or_default();
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        offsets
    }
}

/// Returns `None` if no broker answers. Blocks. Needs only the Describe ACL.
fn compare(client: &Served, topic: &str, mark: Mark, timeout: Duration) -> Option<Comparison> {
    let metadata = client.client().fetch_metadata(Some(topic), timeout).ok()?;
    let Some(found) = metadata.topics().iter().find(|found| found.name() == topic) else {
        return Some(Comparison::Unknown);
    };
    let partition = found.partitions().iter().find(|partition| partition.id() == mark.partition);
    Some(match (found.error().map(RDKafkaErrorCode::from), partition) {
        (Some(RDKafkaErrorCode::UnknownTopicOrPartition), _) => Comparison::Missing,
        // Partitions cannot be removed from a topic.
        (None, None) if !found.partitions().is_empty() => Comparison::Shorter,
        // A new leader answers with an error until its high watermark has caught up (KIP-207).
        (None, Some(partition)) if partition.leader() >= 0 => {
            match client.client().fetch_watermarks(topic, mark.partition, timeout) {
                Ok((_, end)) if end < mark.end => Comparison::Shorter,
                Ok(_) => Comparison::Intact,
                Err(_) => Comparison::Unknown,
            }
        }
        _ => Comparison::Unknown,
    })
}

/// The result of comparing topics with their marks once.
#[derive(Debug, Default)]
pub struct Compared {
    /// The topics that are missing, or shorter than their marks.
    pub lost: BTreeSet<String>,
    /// The topics for which Kafka gave no offset in time.
    pub unknown: BTreeSet<String>,
}

/// Compares topics with their marks, for a command, and gives up after about `limit`.
///
/// # Errors
/// A configuration error for a property that librdkafka rejects.
pub async fn compare_all(kafka: &Kafka, marks: BTreeMap<String, Mark>, limit: Duration) -> Result<Compared> {
    if marks.is_empty() {
        return Ok(Compared::default());
    }
    let mut config = with_properties(kafka)?;
    config.set(HIGH_WATERMARK.0, HIGH_WATERMARK.1);
    let client = Served::start(&config, kafka, &Queue::of(kafka))?;
    let deadline = Instant::now() + limit;
    let compared = tokio::task::spawn_blocking(move || {
        let (mut compared, mut answers) = (Compared::default(), true);
        for (topic, mark) in marks {
            let left = deadline.checked_duration_since(Instant::now()).filter(|_| answers);
            let comparison = left.and_then(|left| compare(&client, &topic, mark, left.min(POLL_INTERVAL)));
            answers = comparison.is_some();
            match comparison {
                Some(Comparison::Intact) => {}
                Some(Comparison::Missing | Comparison::Shorter) => drop(compared.lost.insert(topic)),
                Some(Comparison::Unknown) | None => drop(compared.unknown.insert(topic)),
            }
        }
        std::thread::spawn(move || drop(client)); // destroying a client blocks
        compared
    });
    compared.await.map_err(|e| Error::bug("comparing the offsets of topics").because(e))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offset_that_is_acknowledged_again_is_a_loss_of_that_topic_only() {
        let offsets = Offsets::default();
        for (topic, partition, offset) in [("a", 0, 5), ("a", 1, 0), ("b", 0, 0), ("a", 0, 9), ("a", 0, -1)] {
            offsets.acknowledged(topic, partition, offset);
        }
        let first = offsets.unstored();
        assert!(first.lost.is_empty());
        assert_eq!(first.marks["a"], Mark { partition: 0, end: 10 });
        offsets.stored(&first);
        offsets.acknowledged("a", 1, 0);
        offsets.acknowledged("a", 0, 0); // the same loss
        let second = offsets.unstored();
        assert_eq!(second.lost, [("a".to_owned(), 1)].into());
        assert_eq!(second.marks["a"].end, 1);
        offsets.stored(&second);
        assert!(offsets.unstored().lost.is_empty());
    }

    #[test]
    fn a_busy_topic_is_stored_only_when_its_offset_has_doubled() {
        let (offsets, mut writes) = (Offsets::default(), 0);
        for offset in 0..1024 {
            offsets.acknowledged("a", 0, offset);
            let unstored = offsets.unstored();
            writes += unstored.marks.len();
            offsets.stored(&unstored);
        }
        assert_eq!(writes, 11);
    }
}
