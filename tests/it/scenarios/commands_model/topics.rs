//! A topic with one partition, and the consumer that follows it.

use std::time::{Duration, Instant};

use rdkafka::config::{ClientConfig, RDKafkaLogLevel};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::{Message as _, Offset, TopicPartitionList};

use crate::support::eventually;
use crate::support::oracle::{EndOffsets, Topic};

pub const LIMIT_BYTES: usize = 2000;

pub struct FollowedTopic {
    pub topic: Topic,
    consumer: BaseConsumer,
    ends: EndOffsets,
}

impl FollowedTopic {
    pub fn create(brokers: &str, name: &str) -> Self {
        let limit = LIMIT_BYTES.to_string();
        let topic = Topic::create(brokers, name, 1, &[("max.message.bytes", &limit)]);
        let ends = EndOffsets::high_watermarks(&topic);
        // The broker can still be serving a deleted topic of this name.
        eventually("the topic is empty", || {
            ends.now().filter(|ends| *ends == [0])
        });
        let consumer: BaseConsumer = ClientConfig::new()
            .set("bootstrap.servers", brokers)
            .set("group.id", "model")
            .set("enable.auto.commit", "false")
            .set("isolation.level", "read_committed")
            .set("fetch.error.backoff.ms", "50")
            .set_log_level(RDKafkaLogLevel::Emerg)
            .create()
            .unwrap();
        let mut from = TopicPartitionList::new();
        from.add_partition_offset(name, 0, Offset::Beginning)
            .unwrap();
        consumer.assign(&from).unwrap();
        FollowedTopic {
            topic,
            consumer,
            ends,
        }
    }

    /// Returns the serials of the records that have arrived since the last call. With `to_end`,
    /// waits for all that the topic has now, and so for the end of open Kafka transactions.
    pub fn read(&self, to_end: bool) -> Vec<usize> {
        let end = || eventually("the topic has a leader", || self.ends.now())[0];
        let end = if to_end { end() } else { 0 };
        let began = Instant::now();
        let mut serials = Vec::new();
        loop {
            let position = self.consumer.position().unwrap().elements()[0].offset();
            let is_behind = position.to_raw().unwrap_or(0).max(0) < end;
            let wait = Duration::from_millis(if is_behind { 20 } else { 0 });
            match self.consumer.poll(wait) {
                Some(Ok(record)) => serials.push(serial_in(record.payload().unwrap())),
                _ if !is_behind => return serials,
                _ => assert!(
                    began.elapsed().as_secs() < 120,
                    "the consumer is stuck before {end}"
                ),
            }
        }
    }
}

/// Returns the serial that a payload consists of, apart from trailing spaces.
fn serial_in(payload: &[u8]) -> usize {
    String::from_utf8_lossy(payload).trim_end().parse().unwrap()
}
