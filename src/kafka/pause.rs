//! Pauses a producer's partitions, so that several records enter librdkafka's queue as one unit.
//!
//! A broker thread builds a batch from whatever the queue holds when it wakes up, which may be half of what the caller
//! is enqueuing. It takes nothing from a paused partition (librdkafka, `rd_kafka_toppar_producer_serve`). The `rdkafka`
//! crate wraps `rd_kafka_pause_partitions` for consumers only, hence the crate's only `unsafe` code.
#![allow(unsafe_code)]

use std::time::Duration;

use rdkafka::TopicPartitionList;
use rdkafka::bindings::{rd_kafka_pause_partitions, rd_kafka_resume_partitions};
use rdkafka::error::KafkaResult;
use rdkafka::producer::Producer as _;

use super::served::Served;

/// Resumes the partitions when dropped.
pub(super) struct Paused<'a> {
    served: &'a Served,
    partitions: TopicPartitionList,
}

impl<'a> Paused<'a> {
    /// Returns once librdkafka's main thread has paused all of the partitions.
    pub(crate) fn new(served: &'a Served, partitions: TopicPartitionList) -> KafkaResult<Self> {
        // SAFETY: both pointers are owned by values that outlive the call, and no other thread has the list.
        // The function itself cannot fail; it reports errors per partition.
        unsafe { rd_kafka_pause_partitions(served.client().native_ptr(), partitions.ptr()) };
        let paused = Paused { served, partitions };
        paused.partitions.elements().iter().try_for_each(|partition| partition.error())?;
        Ok(paused)
    }
}

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        // SAFETY: as in `new`.
        unsafe { rd_kafka_resume_partitions(self.served.client().native_ptr(), self.partitions.ptr()) };
        // Resuming wakes no broker thread. A flush wakes all of them, and its timeout is the expected result.
        let _ = self.served.producer.flush(Duration::ZERO);
    }
}
