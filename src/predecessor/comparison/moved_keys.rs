//! Finds the signs that the worker would send a key's events to another partition than its
//! predecessor did. Most of them show even in records that have no row.

use std::collections::{BTreeMap, BTreeSet};

use super::Comparison;
use crate::config::Config;
use crate::core::{outbox_config::NullKey, record::Partitioner};
use crate::outbox::key_sample::KeySample;
use crate::predecessor::sampling::sample::ComparedRecord;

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
    OtherPartitioner(String),
    /// Only unpaired records show another partitioner, beside paired ones that stay in place.
    OnlyUnpaired,
    EmptyKey,
    NoKey,
    OtherBytes,
    PartitionColumn,
    /// A paired record has another key or partition, and no other sign shows it.
    Paired,
}

/// Returns a warning for each sign. `suggested` is the partitioner to advise, if any.
pub(crate) fn warnings(
    comparison: &Comparison,
    config: &Config,
    suggested: Option<Partitioner>,
) -> Vec<String> {
    let sample = &comparison.sample;
    let delivered = sample
        .rows
        .iter()
        .filter(|row| row.is_delivered == Some(true));
    // The value has no effect on the partition, so its schema need not exist.
    let build = sample.builder(|outbox| outbox.payload_schema = None);
    let delivered = Vec::from_iter(delivered.flat_map(build));
    let mut warnings = Vec::new();
    for (topic, &partitions) in &sample.partitions {
        let mut worker = WorkerPlacement::new(config, topic);
        worker.of_rows = placements(&delivered, topic);
        let mut moves = worker.compare(&placements(&sample.records, topic), partitions);
        // Without a partitioner, this sample finds no disagreement.
        let mut keys = KeySample::new(Vec::from_iter(worker.partitioner));
        for record in sample
            .records
            .iter()
            .filter(|record| record.topic == *topic)
        {
            keys.add(record.key.as_deref(), record.partition, partitions);
        }
        let pairs = comparison.pairs.iter().filter_map(|(&record, &row)| {
            Some([&sample.records[record], comparison.ours[row].as_ref().ok()?])
        });
        let pairs =
            Vec::from_iter(pairs.filter(|both| both.iter().all(|record| record.topic == *topic)));
        let is_moved = pairs.iter().any(|[theirs, ours]| {
            let is_elsewhere = ours.key.is_some() && ours.partition != theirs.partition;
            is_elsewhere || (ours.key != theirs.key && worker.partitioner.is_some())
        });
        moves.extend(
            keys.disagreement()
                .map(|found| match pairs.is_empty() || is_moved {
                    true => KeyMove::OtherPartitioner(found),
                    false => KeyMove::OnlyUnpaired,
                }),
        );
        if moves.is_empty() && partitions > 1 && is_moved {
            moves.push(KeyMove::Paired);
        }
        warnings.extend(moves.iter().map(|found| found.warning(topic, suggested)));
    }
    warnings
}

/// Returns the partitioners that fit every sampled topic, unless the configured one does.
///
/// If none fits all records, the unpaired ones beside paired ones are taken for another producer's.
pub(crate) fn better_partitioners(comparison: &Comparison, config: &Config) -> Vec<Partitioner> {
    let Comparison { sample, pairs, .. } = comparison;
    let is_hashed = |topic: &&String| WorkerPlacement::new(config, topic).partitioner.is_some();
    let hashed = BTreeSet::from_iter(sample.partitions.keys().filter(is_hashed));
    let paired = BTreeSet::from_iter(pairs.keys().map(|&at| &sample.records[at].topic));
    let [mut all, mut own] = [(); 2].map(|()| KeySample::new(Vec::new()));
    for (at, record) in sample.records.iter().enumerate() {
        if hashed.contains(&record.topic) {
            let (key, partitions) = (record.key.as_deref(), sample.partitions[&record.topic]);
            all.add(key, record.partition, partitions);
            if pairs.contains_key(&at) || !paired.contains(&record.topic) {
                own.add(key, record.partition, partitions);
            }
        }
    }
    let fitting = if all.matching.is_empty() {
        own.matching
    } else {
        all.matching
    };
    if fitting.contains(&config.kafka.partitioner) {
        Vec::new()
    } else {
        fitting
    }
}

fn placements(records: &[ComparedRecord], topic: &str) -> Placements {
    let mut placements = Placements::new();
    for record in records.iter().filter(|record| record.topic == topic) {
        placements
            .entry(record.key.clone())
            .or_default()
            .insert(record.partition);
    }
    placements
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
            requires_keys: tables().all(|table| table.null_key == NullKey::Refuse),
            of_rows: Placements::new(),
        }
    }

    /// Returns the signs that [`KeySample`] cannot see in the predecessor's records.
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
    fn warning(&self, topic: &str, suggested: Option<Partitioner>) -> String {
        let setting = suggested.map(|by| {
            format!(
                "set kafka.partitioner = {:?}, which fits every sampled topic",
                by.name()
            )
        });
        let (certainty, found, fix) = match self {
            KeyMove::OtherPartitioner(found) => (
                "will",
                found.as_str(),
                setting.as_deref().unwrap_or(CATCH_UP),
            ),
            KeyMove::OnlyUnpaired => (
                "might",
                "the compared records keep their partitions, but records without a row were placed by another partitioner",
                "unless those are another producer's, let consumers catch up before the worker takes over",
            ),
            KeyMove::Paired => (
                "will",
                "the worker would give the rows of recent messages other keys or partitions",
                "remove these differences, or let consumers catch up before the worker takes over",
            ),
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
                "set key and key_format in [[outbox]] to match their keys, or let consumers catch up before the worker takes over",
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
