//! Detects that a topic has lost acknowledged records: it was deleted and recreated, a broker was
//! restored from a backup, or an unclean election has truncated a partition.
//!
//! The end offset of a partition only grows: retention, compaction and `DeleteRecords` move its start. So an end offset or an
//! acknowledgement below one that the broker has acknowledged shows the loss. [`last_records`] finds it even if another producer
//! has refilled the partition.

pub(crate) mod checks;
pub(crate) mod last_records;
pub(in crate::kafka) mod list;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// A command's pause between two saves of offsets grows with their number, which limits the rows per second.
const STORE_PAUSE_PER_PARTITION: Duration = Duration::from_millis(20);
const STORE_PAUSE_MIN: Duration = Duration::from_secs(1);
const STORE_PAUSE_MAX: Duration = Duration::from_secs(60);

/// Requests end offsets twice, and returns the second answer.
///
/// A new leader answers with an error until its high watermark has caught up (KIP-207). But it reads the
/// offset before it checks that (`Partition.fetchOffsetForTimestamp`), so its first offset can be an old one.
pub(crate) fn ask_twice<T, E>(ask: impl Fn() -> Result<T, E>) -> Result<T, E> {
    ask()?;
    ask()
}

/// Makes ListOffsets return the high watermark. librdkafka sends this consumer property for producers too
/// (`rd_kafka_ListOffsetsRequest`), and with its default an open transaction would make a partition look shorter.
pub(in crate::kafka) const HIGH_WATERMARK: (&str, &str) = ("isolation.level", "read_uncommitted");

/// An end offset that one partition of a topic is known to have reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OffsetMark {
    pub partition: i32,
    pub end: i64,
}

/// An offset by topic and partition.
pub(crate) type PartitionOffsets = BTreeMap<String, BTreeMap<i32, i64>>;

fn offset_of(offsets: &PartitionOffsets, topic: &str, partition: i32) -> Option<i64> {
    offsets.get(topic)?.get(&partition).copied()
}

/// Sets a partition's offset, unless it has a higher one.
pub(crate) fn raise(offsets: &mut PartitionOffsets, topic: &str, partition: i32, offset: i64) {
    let partitions = offsets.entry(topic.to_owned()).or_default();
    let known = partitions.entry(partition).or_default();
    *known = offset.max(*known);
}

/// The result of comparing topics with what is known about them.
#[derive(Debug, Default)]
pub(crate) struct ComparedTopics {
    /// The topics that do not exist, or that have lost records.
    pub lost: BTreeSet<String>,
    /// The topics for which Kafka gave no answer in time.
    pub unknown: BTreeSet<String>,
}

impl ComparedTopics {
    /// Returns whether the comparison has neither found a loss in the topic nor failed.
    pub(crate) fn is_intact(&self, topic: &str) -> bool {
        !self.lost.contains(topic) && !self.unknown.contains(topic)
    }
}

/// Tracks the offsets that brokers have acknowledged to one producer, to detect topics that lose
/// records.
#[derive(Debug, Default)]
pub(crate) struct AcknowledgedOffsets(Mutex<TrackedTopics>);

#[derive(Debug, Default)]
struct TrackedTopics {
    all: Vec<TrackedTopic>,
    indexes: HashMap<String, usize>,
    /// The index of the topic in the last delivery report. Reports come in batches, so this saves
    /// most hash lookups.
    last: usize,
}

#[derive(Debug, Default)]
struct TrackedTopic {
    name: String,
    /// The end offsets, indexed by partition.
    partitions: Vec<TrackedPartition>,
    has_acknowledgements: bool,
    /// How often the offsets were forgotten, which makes a running comparison obsolete.
    resets: u64,
    losses: u64,
    stored_losses: u64,
}

/// The end offsets of a partition; 0 if unknown.
#[derive(Debug, Default, Clone, Copy)]
struct TrackedPartition {
    /// No later acknowledgement can be below this.
    acknowledged: i64,
    /// What the database has. Another publisher's offset can be ahead of this producer's reports.
    stored: i64,
}

/// The end offsets and detected losses that have not been saved to the database yet.
#[derive(Debug, Default)]
pub(crate) struct UnstoredOffsets {
    pub ends: PartitionOffsets,
    /// The topics that have lost records, each with its number of losses so far.
    pub lost: BTreeMap<String, u64>,
}

impl UnstoredOffsets {
    pub(crate) fn is_empty(&self) -> bool {
        self.ends.is_empty() && self.lost.is_empty()
    }

    /// Returns how long to wait after saving these offsets before saving more.
    pub(crate) fn pause(&self) -> Duration {
        let partitions: usize = self.ends.values().map(BTreeMap::len).sum();
        (STORE_PAUSE_PER_PARTITION * partitions as u32).clamp(STORE_PAUSE_MIN, STORE_PAUSE_MAX)
    }
}

impl TrackedTopics {
    fn get(&mut self, name: &str) -> &mut TrackedTopic {
        if self
            .all
            .get(self.last)
            .is_none_or(|topic| topic.name != name)
        {
            self.last = self.indexes.get(name).copied().unwrap_or_else(|| {
                self.indexes.insert(name.to_owned(), self.all.len());
                self.all.push(TrackedTopic {
                    name: name.to_owned(),
                    ..TrackedTopic::default()
                });
                self.all.len() - 1
            });
        }
        &mut self.all[self.last]
    }
}

impl TrackedTopic {
    fn partition(&mut self, partition: i32) -> &mut TrackedPartition {
        let index = partition.unsigned_abs() as usize;
        if self.partitions.len() <= index {
            self.partitions
                .resize(index + 1, TrackedPartition::default());
        }
        &mut self.partitions[index]
    }

    fn reset(&mut self) {
        self.partitions.clear();
        self.resets += 1;
    }

    fn record_loss(&mut self) {
        self.reset();
        self.losses += 1;
    }

    fn has_unstored_loss(&self) -> bool {
        self.losses > self.stored_losses
    }

    /// Returns the nonzero offsets that `select` chooses, by partition.
    fn ends(&self, select: impl Fn(&TrackedPartition) -> i64) -> BTreeMap<i32, i64> {
        let ends = (0..).zip(self.partitions.iter().map(select));
        ends.filter(|(_, end)| *end > 0).collect()
    }
}

impl AcknowledgedOffsets {
    /// Records the offset of a delivery report. The reports of one partition arrive in offset
    /// order.
    pub(in crate::kafka) fn acknowledged(&self, topic: &str, partition: i32, offset: i64) {
        self.acknowledged_batch(topic, partition, offset..offset + 1);
    }

    pub(in crate::kafka) fn acknowledged_batch(
        &self,
        topic: &str,
        partition: i32,
        offsets: Range<i64>,
    ) {
        if offsets.start < 0 || partition < 0 {
            return;
        }
        let mut topics = self.0.lock();
        let topic = topics.get(topic);
        if offsets.start < topic.partition(partition).acknowledged {
            topic.record_loss();
        }
        topic.partition(partition).acknowledged = offsets.end;
        topic.has_acknowledgements = true;
    }

    /// Starts from the offsets in the database. Call this before the first record is sent.
    fn load(&self, stored: &PartitionOffsets) {
        self.reload(stored);
        for topic in &mut self.0.lock().all {
            for partition in &mut topic.partitions {
                partition.acknowledged = partition.stored;
            }
        }
    }

    /// Takes note of the offsets that the database has now. If it has lost one, another process has
    /// recorded or accepted a loss, so the topic's offsets no longer apply.
    pub(crate) fn reload(&self, stored: &PartitionOffsets) {
        let mut topics = self.0.lock();
        for topic in &mut topics.all {
            let is_gone = |(partition, known): (i32, &TrackedPartition)| {
                offset_of(stored, &topic.name, partition).unwrap_or(0) < known.stored
            };
            if (0..).zip(&topic.partitions).any(is_gone) {
                topic.reset();
            }
        }
        for (name, ends) in stored {
            let topic = topics.get(name);
            if !topic.has_unstored_loss() {
                for (&partition, &end) in ends {
                    topic.partition(partition).stored = end;
                }
            }
        }
    }

    /// Returns whether the database lacks a loss, or has no offset yet for a partition.
    pub(crate) fn is_urgent(&self) -> bool {
        let is_new = |known: &TrackedPartition| known.stored == 0 && known.acknowledged > 0;
        let topics = self.0.lock();
        let mut topics = topics.all.iter();
        topics.any(|topic| topic.has_unstored_loss() || topic.partitions.iter().any(is_new))
    }

    /// Returns the losses and offsets that are not in the database yet.
    pub(crate) fn unstored(&self) -> UnstoredOffsets {
        let mut unstored = UnstoredOffsets::default();
        for topic in &self.0.lock().all {
            if topic.has_unstored_loss() {
                unstored.lost.insert(topic.name.clone(), topic.losses);
            }
            let ends = topic.ends(|known| match known.acknowledged {
                end if end > known.stored => end,
                _ => 0,
            });
            if !ends.is_empty() {
                unstored.ends.insert(topic.name.clone(), ends);
            }
        }
        unstored
    }

    /// Records that a result of [`AcknowledgedOffsets::unstored`] has been saved to the database.
    pub(crate) fn stored(&self, stored: &UnstoredOffsets) {
        let mut topics = self.0.lock();
        for (name, losses) in &stored.lost {
            topics.get(name).stored_losses = *losses;
        }
        for (name, ends) in &stored.ends {
            let topic = topics.get(name);
            if !topic.has_unstored_loss() {
                for (&partition, &end) in ends {
                    topic.partition(partition).stored = end;
                }
            }
        }
    }

    /// Returns the highest end offset of each topic that has acknowledged a record. A recreated
    /// topic takes longest to reach that one again.
    pub(crate) fn highest(&self) -> BTreeMap<String, OffsetMark> {
        let highest = |topic: &TrackedTopic| {
            let ends = topic.ends(|known| known.acknowledged).into_iter();
            let (partition, end) = ends.max_by_key(|(_, end)| *end)?;
            Some((topic.name.clone(), OffsetMark { partition, end }))
        };
        let topics = self.0.lock();
        let used = topics.all.iter().filter(|topic| topic.has_acknowledgements);
        used.filter_map(highest).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ends(partitions: &[(i32, i64)]) -> PartitionOffsets {
        [("a".to_owned(), partitions.iter().copied().collect())].into()
    }

    #[test]
    fn an_offset_that_is_acknowledged_again_is_a_loss_of_that_topic_only() {
        let offsets = AcknowledgedOffsets::default();
        for (topic, partition, offset) in [
            ("a", 0, 5),
            ("a", 1, 0),
            ("b", 0, 0),
            ("a", 0, 9),
            ("a", 0, -1),
        ] {
            offsets.acknowledged(topic, partition, offset);
        }
        let first = offsets.unstored();
        assert!(first.lost.is_empty());
        assert_eq!(first.ends["a"], [(0, 10), (1, 1)].into());
        offsets.stored(&first);
        offsets.acknowledged("a", 1, 0);
        offsets.acknowledged("a", 0, 0); // the same loss
        let second = offsets.unstored();
        assert_eq!(second.lost, [("a".to_owned(), 1)].into());
        assert_eq!(second.ends, ends(&[(0, 1), (1, 1)]));
        offsets.stored(&second);
        assert!(offsets.unstored().is_empty());
    }

    #[test]
    fn only_the_first_offset_of_a_partition_is_urgent() {
        let offsets = AcknowledgedOffsets::default();
        offsets.load(&ends(&[(0, 5)]));
        offsets.acknowledged("a", 0, 5);
        assert!(!offsets.is_urgent());
        offsets.acknowledged("a", 1, 0);
        assert!(offsets.is_urgent());
    }

    #[test]
    fn changes_by_other_processes_are_no_loss() {
        let offsets = AcknowledgedOffsets::default();
        offsets.load(&ends(&[(0, 5)]));
        offsets.reload(&ends(&[(0, 9)])); // another publisher has overtaken a report
        offsets.acknowledged("a", 0, 5);
        assert!(offsets.unstored().is_empty());
        offsets.reload(&PartitionOffsets::new()); // a loss was recorded
        offsets.acknowledged("a", 0, 0);
        assert!(offsets.unstored().lost.is_empty());
    }
}
