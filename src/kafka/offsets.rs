//! Detects that a topic has lost acknowledged records, usually because it was deleted and recreated.
//!
//! The end offset of a partition only grows: retention, compaction and `DeleteRecords` move its start. A recreated topic begins
//! at 0 in every partition, so an offset below one that the broker has acknowledged shows the loss. A topic id would be a
//! surer sign, but the `rdkafka` crate does not expose it.

pub(crate) mod checks;

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// A topic's [`OffsetMark`] is saved again when its offset has doubled, or has grown and was last
/// saved this long ago.
const STORE_INTERVAL: Duration = Duration::from_secs(60);

/// Makes ListOffsets return the high watermark. librdkafka sends this consumer property for producers too
/// (`rd_kafka_ListOffsetsRequest`), and with its default an open transaction would make a partition look shorter.
pub(super) const HIGH_WATERMARK: (&str, &str) = ("isolation.level", "read_uncommitted");

/// An end offset that one partition of a topic is known to have reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OffsetMark {
    pub partition: i32,
    pub end: i64,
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
    /// The highest acknowledged end offset of each partition.
    ends: Vec<i64>,
    /// The end offset that was last saved to the database, and when.
    stored: Option<(i64, Instant)>,
    losses: u64,
    stored_losses: u64,
}

/// The offset marks and detected losses that have not been saved to the database yet.
#[derive(Debug, Default)]
pub(crate) struct UnstoredOffsets {
    pub marks: BTreeMap<String, OffsetMark>,
    /// The topics that have lost records, each with its number of losses so far.
    pub lost: BTreeMap<String, u64>,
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
    fn advance(&mut self, OffsetMark { partition, end }: OffsetMark) {
        let Ok(partition) = usize::try_from(partition) else {
            return;
        };
        if self.ends.get(partition).is_some_and(|known| end <= *known) {
            self.record_loss();
        }
        if self.ends.len() <= partition {
            self.ends.resize(partition + 1, 0);
        }
        self.ends[partition] = end;
    }

    fn record_loss(&mut self) {
        self.ends.clear();
        self.stored = None;
        self.losses += 1;
    }

    /// Returns the partition with the highest end offset, which a recreated topic takes longest to
    /// reach again.
    fn mark(&self) -> Option<OffsetMark> {
        let marks = (0..)
            .zip(&self.ends)
            .map(|(partition, &end)| OffsetMark { partition, end });
        marks
            .filter(|mark| mark.end > 0)
            .max_by_key(|mark| mark.end)
    }
}

impl AcknowledgedOffsets {
    /// Records the offset of a delivery report. The reports of one partition arrive in offset
    /// order.
    pub(super) fn acknowledged(&self, topic: &str, partition: i32, offset: i64) {
        if offset >= 0 {
            self.0.lock().get(topic).advance(OffsetMark {
                partition,
                end: offset + 1,
            });
        }
    }

    /// Returns the detected losses that are not in the database yet, and the offset marks that are
    /// due to be saved.
    pub(crate) fn unstored(&self) -> UnstoredOffsets {
        let mut unstored = UnstoredOffsets::default();
        for topic in &self.0.lock().all {
            if topic.losses > topic.stored_losses {
                unstored.lost.insert(topic.name.clone(), topic.losses);
            }
            let is_due = |mark: &OffsetMark| {
                topic.stored.is_none_or(|(end, at)| {
                    mark.end / 2 >= end || (mark.end > end && at.elapsed() >= STORE_INTERVAL)
                })
            };
            if let Some(mark) = topic.mark().filter(is_due) {
                unstored.marks.insert(topic.name.clone(), mark);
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
        for (name, mark) in &stored.marks {
            let topic = topics.get(name);
            topic.stored =
                (topic.losses == topic.stored_losses).then(|| (mark.end, Instant::now()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert_eq!(
            first.marks["a"],
            OffsetMark {
                partition: 0,
                end: 10
            }
        );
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
        let offsets = AcknowledgedOffsets::default();
        let mut writes = 0;
        for offset in 0..1024 {
            offsets.acknowledged("a", 0, offset);
            let unstored = offsets.unstored();
            writes += unstored.marks.len();
            offsets.stored(&unstored);
        }
        assert_eq!(writes, 11);
    }
}
