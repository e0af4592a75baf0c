//! Requests the offsets of many partitions, with one request for each broker.
//!
//! The `rdkafka` crate wraps `rd_kafka_offsets_for_times` for consumers only, hence the `unsafe` code.
#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::time::Duration;

use rdkafka::client::{Client, ClientContext};
use rdkafka::metadata::MetadataPartition;
use rdkafka::types::RDKafkaRespErr;
use rdkafka::{Offset, TopicPartitionList, bindings};

use super::PartitionOffsets;
use crate::kafka::client::ClientState;
use crate::kafka::producer::statistics::Connection;

/// Partitions, grouped by their leader. librdkafka fails a whole call if one broker does not answer.
#[derive(Default)]
pub(super) struct PartitionsByLeader(BTreeMap<i32, Vec<(String, i32)>>);

impl PartitionsByLeader {
    /// Adds a partition, unless it has no leader.
    pub(super) fn add(&mut self, topic: &str, partition: &MetadataPartition) {
        if partition.leader() >= 0 {
            let led = self.0.entry(partition.leader()).or_default();
            led.push((topic.to_owned(), partition.id()));
        }
    }

    /// Removes the partitions of brokers that [throttle](Connection::is_throttled) the client.
    pub(super) fn skip_throttled(&mut self, client: &ClientState) {
        let connected = client.connected.lock();
        self.0
            .retain(|leader, _| !connected.get(leader).is_some_and(Connection::is_throttled));
    }

    /// Resolves `Offset::Beginning` or `Offset::End`, and omits the partitions of a broker that
    /// fails to answer. Blocks.
    pub(super) fn offsets(
        &self,
        client: &Client<impl ClientContext>,
        which: Offset,
        timeout: Duration,
    ) -> PartitionOffsets {
        let mut offsets = PartitionOffsets::new();
        for partitions in self.0.values() {
            let Some(list) = list_offsets(client, partitions, which, timeout) else {
                continue;
            };
            for found in list.elements() {
                if let (Ok(()), Offset::Offset(offset)) = (found.error(), found.offset()) {
                    let topic = offsets.entry(found.topic().to_owned()).or_default();
                    topic.insert(found.partition(), offset);
                }
            }
        }
        offsets
    }
}

/// Asks the leaders of `partitions` for an offset of each. Returns `None` if one fails to answer. Blocks.
pub(in crate::kafka) fn list_offsets(
    client: &Client<impl ClientContext>,
    partitions: &[(String, i32)],
    which: Offset,
    timeout: Duration,
) -> Option<TopicPartitionList> {
    let timeout_ms = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
    let mut list = TopicPartitionList::new();
    for (topic, partition) in partitions {
        // This fails only for a negative numeric offset.
        let _ = list.add_partition(topic, *partition).set_offset(which);
    }
    // SAFETY: both pointers are owned by values that outlive the call, and no other thread has the list.
    let result = unsafe {
        bindings::rd_kafka_offsets_for_times(client.native_ptr(), list.ptr(), timeout_ms)
    };
    (result == RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR).then_some(list)
}
