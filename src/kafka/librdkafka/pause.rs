//! Pauses a producer's partitions, so that several records enter librdkafka's queue as one unit.
//!
//! A broker thread builds a batch from whatever the queue holds when it wakes up, which may be half of what the caller
//! is enqueuing. It takes nothing from a paused partition (librdkafka, `rd_kafka_toppar_producer_serve`). The `rdkafka`
//! crate wraps `rd_kafka_pause_partitions` for consumers only, hence the `unsafe` code.
#![allow(unsafe_code)]

use std::ffi::CString;
use std::ptr::null_mut;
use std::time::Duration;

use rdkafka::error::KafkaResult;
use rdkafka::producer::{BaseProducer, Producer as _, ProducerContext};
use rdkafka::{TopicPartitionList, bindings};

/// A guard that keeps a producer's partitions paused, and resumes them when dropped.
pub(in crate::kafka) struct PausedPartitions<'a, C: ProducerContext> {
    producer: &'a BaseProducer<C>,
    partitions: TopicPartitionList,
}

impl<'a, C: ProducerContext> PausedPartitions<'a, C> {
    /// Returns once librdkafka's main thread has paused all of the partitions.
    pub(crate) fn new(
        producer: &'a BaseProducer<C>,
        partitions: TopicPartitionList,
    ) -> KafkaResult<Self> {
        // SAFETY: both pointers are owned by values that outlive the call, and no other thread has the list.
        // The function itself cannot fail; it reports errors per partition.
        unsafe {
            bindings::rd_kafka_pause_partitions(producer.client().native_ptr(), partitions.ptr())
        };
        let paused = PausedPartitions {
            producer,
            partitions,
        };
        paused
            .partitions
            .elements()
            .iter()
            .try_for_each(|partition| partition.error())?;
        Ok(paused)
    }

    /// Empties a partition's fetch queue. Each pause and resume inserts a barrier there, after a
    /// linear search (`rd_kafka_toppar_op_version_bump`), and only consuming removes it
    /// (`rd_kafka_q_serve_rkmessages`). Without this, the producer would grow and slow down with
    /// every batch.
    fn drain_fetch_queue(&self, topic: &str, partition: i32) {
        let name = CString::new(topic).expect("the name comes from a C string");
        // SAFETY: the client and the name outlive the calls, `message` has room for the one message that is requested,
        // and the topic handle and each message are destroyed once.
        unsafe {
            let topic = bindings::rd_kafka_topic_new(
                self.producer.client().native_ptr(),
                name.as_ptr(),
                null_mut(),
            );
            if topic.is_null() {
                return;
            }
            let mut message = null_mut();
            while bindings::rd_kafka_consume_batch(topic, partition, 0, &raw mut message, 1) > 0 {
                bindings::rd_kafka_message_destroy(message);
            }
            bindings::rd_kafka_topic_destroy(topic);
        }
    }
}

impl<C: ProducerContext> Drop for PausedPartitions<'_, C> {
    fn drop(&mut self) {
        let client = self.producer.client().native_ptr();
        // SAFETY: as in `new`.
        unsafe { bindings::rd_kafka_resume_partitions(client, self.partitions.ptr()) };
        // Resuming wakes no broker thread. A flush wakes all of them, and its timeout is the expected result.
        let _ = self.producer.flush(Duration::ZERO);
        for partition in self.partitions.elements() {
            self.drain_fetch_queue(partition.topic(), partition.partition());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};

    use rdkafka::producer::{BaseRecord, DeliveryResult};
    use rdkafka::{ClientConfig, ClientContext, Statistics};

    use super::*;

    struct StatisticsContext(Sender<Statistics>);

    impl ClientContext for StatisticsContext {
        fn stats(&self, statistics: Statistics) {
            let _ = self.0.send(statistics);
        }
    }

    impl ProducerContext for StatisticsContext {
        type DeliveryOpaque = ();
        fn delivery(&self, _: &DeliveryResult<'_>, (): ()) {}
    }

    #[test]
    fn pausing_leaves_nothing_in_the_fetch_queue() {
        let (sender, statistics) = channel();
        let mut config = ClientConfig::new();
        config
            .set("test.mock.num.brokers", "1")
            .set("statistics.interval.ms", "10");
        let producer: BaseProducer<_> = config
            .create_with_context(StatisticsContext(sender))
            .unwrap();
        let send = || {
            producer
                .send(BaseRecord::<(), _>::to("t").partition(0).payload("x"))
                .unwrap();
            producer.flush(Duration::from_secs(60)).unwrap();
        };
        send();
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition("t", 0);
        drop(PausedPartitions::new(&producer, partitions).unwrap());
        send();
        let after = (0..6000).find_map(|_| {
            producer.poll(Duration::from_millis(10));
            statistics
                .try_iter()
                .find(|statistics| statistics.txmsgs == 2)
        });
        assert_eq!(after.unwrap().topics["t"].partitions[&0].fetchq_cnt, 0);
    }
}
