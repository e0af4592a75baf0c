//! Compares the partitions of records with those that each partitioner would choose.

use crate::core::record::Partitioner;

pub(crate) struct KeySample {
    /// The partitioners whose choices are expected.
    own: Vec<Partitioner>,
    /// The partitioners that agree with every record.
    pub matching: Vec<Partitioner>,
    keys: u64,
    moved: u64,
}

impl KeySample {
    pub(crate) fn new(own: Vec<Partitioner>) -> Self {
        KeySample {
            own,
            matching: Partitioner::ALL.into(),
            keys: 0,
            moved: 0,
        }
    }

    /// Adds a record of a topic that has this many `partitions`.
    pub(crate) fn add(&mut self, key: Option<&[u8]>, partition: i32, partitions: i32) {
        // librdkafka puts an empty key in a random partition.
        let Some(key) = key.filter(|key| !key.is_empty()) else {
            return;
        };
        let agrees = |by: &Partitioner| by.partition(key, partitions) == partition;
        self.keys += 1;
        self.moved += u64::from(!self.own.iter().any(agrees));
        self.matching.retain(agrees);
    }

    /// Describes the records that are in an unexpected partition, if there are any.
    pub(crate) fn disagreement(&self) -> Option<String> {
        let KeySample { keys, moved, .. } = self;
        let own = self.own.last().filter(|_| *moved > 0)?.name();
        Some(format!(
            "the worker's partitioner ({own}) chooses another partition for {moved} of {keys} sampled recent messages"
        ))
    }
}
