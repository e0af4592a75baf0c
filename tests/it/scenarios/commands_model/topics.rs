//! A topic with one partition, the consumer that follows it, and the ways in which it loses records.

use std::time::{Duration, Instant};

use rdkafka::admin::{AdminClient, AdminOptions, AlterConfig, ResourceSpecifier};
use rdkafka::client::DefaultClientContext;
use rdkafka::config::{ClientConfig, RDKafkaLogLevel};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{Offset, TopicPartitionList};

use crate::support::eventually;
use crate::support::oracle::{self, EndOffsets, Message, Topic};

/// The limit that an oversized event exceeds.
pub const LIMIT_BYTES: usize = 2000;
pub const RAISED_LIMIT_BYTES: usize = 100_000;

pub struct FollowedTopic {
    pub topic: Topic,
    consumer: BaseConsumer,
    ends: EndOffsets,
    pub limit_bytes: usize,
    /// The records that were read, including the expired ones.
    records: Vec<Message>,
    /// The number of records that retention has deleted.
    expired: usize,
    is_compacted: bool,
}

impl FollowedTopic {
    pub fn create(brokers: &str, name: &str, limit_bytes: usize) -> Self {
        let limit = limit_bytes.to_string();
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
        consumer.assign(&at(name, Offset::Beginning)).unwrap();
        FollowedTopic {
            topic,
            consumer,
            ends,
            limit_bytes,
            records: Vec::new(),
            expired: 0,
            is_compacted: false,
        }
    }

    /// Returns the records that have arrived since the last call. With `to_end`, waits for all that
    /// the topic has now, and so for the end of open Kafka transactions.
    pub fn read(&mut self, to_end: bool) -> Vec<Message> {
        let end = || eventually("the topic has a leader", || self.ends.now())[0];
        let end = if to_end { end() } else { 0 };
        let (began, known) = (Instant::now(), self.records.len());
        loop {
            let position = self.consumer.position().unwrap().elements()[0].offset();
            let is_behind = position.to_raw().unwrap_or(0).max(0) < end;
            let wait = Duration::from_millis(if is_behind { 20 } else { 0 });
            match self.consumer.poll(wait) {
                Some(Ok(record)) => self.records.push(Message::of(&record)),
                _ if !is_behind => return self.records[known..].to_vec(),
                _ => assert!(
                    began.elapsed().as_secs() < 120,
                    "the consumer is stuck before {end}"
                ),
            }
        }
    }

    /// Returns whether the event has a record that was read and has not expired.
    pub fn has(&self, serial: usize) -> bool {
        let mut records = self.records[self.expired..].iter();
        records.any(|record| serial_in(record) == Some(serial))
    }

    pub fn is_trimmed(&self) -> bool {
        self.expired > 0
    }

    /// Returns whether the topic can have removed a record without having lost it.
    pub fn explains_absence(&self) -> bool {
        self.is_trimmed() || self.is_compacted
    }

    /// Sets the cleanup policy. The broker never compacts the only segment, so only
    /// [`Self::expire`] removes records.
    pub fn compact(&mut self) {
        self.is_compacted = true;
        self.configure();
    }

    pub fn append(&self, records: &[Message]) {
        let producer: FutureProducer = ClientConfig::new()
            .set("bootstrap.servers", &self.topic.brokers)
            .set("enable.idempotence", "true")
            .set("linger.ms", "0")
            .create()
            .unwrap();
        for message in records {
            let add = |headers: OwnedHeaders, (key, value): &(String, Option<Vec<u8>>)| {
                let value = value.as_ref();
                headers.insert(Header { key, value })
            };
            let record = FutureRecord {
                topic: &self.topic.name,
                partition: None,
                payload: message.value.as_ref(),
                key: message.key.as_ref(),
                timestamp: message.timestamp_ms,
                headers: Some(message.headers.iter().fold(OwnedHeaders::new(), add)),
            };
            block_on(producer.send(record, Duration::ZERO)).unwrap();
        }
    }

    pub fn raise_limit(&mut self) {
        self.limit_bytes = RAISED_LIMIT_BYTES;
        self.configure();
    }

    /// Deletes all records but the last, as `retention.bytes` would if each had a segment of its own.
    pub fn expire(&mut self) {
        self.expire_first(self.records.len().saturating_sub(1));
    }

    fn expire_first(&mut self, count: usize) {
        if count > self.expired {
            self.expired = count;
            self.configure();
            let start = Offset::Offset(self.records[count].offset);
            let start = at(&self.topic.name, start);
            block_on(self.admin().delete_records(&start, &AdminOptions::new())).unwrap();
        }
    }

    pub fn recreate(&mut self, limit_bytes: usize) {
        self.topic.delete();
        let was_compacted = self.is_compacted;
        *self = Self::create(&self.topic.brokers, &self.topic.name, limit_bytes);
        if was_compacted {
            self.compact();
        }
    }

    /// Loses the later half of the records, as after an unclean leader election. A single broker
    /// cannot do that, so the topic is recreated with the earlier half.
    pub fn truncate(&mut self) {
        let (expired, mut kept) = (self.expired, self.records.clone());
        kept.truncate(expired + (kept.len() - expired) / 2);
        if kept.len() == expired && self.is_trimmed() {
            return; // the rest of the topic has to explain why its start has expired
        }
        self.recreate(self.limit_bytes);
        self.append(&kept);
        self.read(true);
        self.expire_first(expired);
    }

    /// Writes all settings, because AlterConfigs resets those that it does not name.
    fn configure(&self) {
        let limit = self.limit_bytes.to_string();
        // The broker itself never deletes the only segment because of its size.
        let retention = if self.is_trimmed() { "1" } else { "-1" };
        let policy = if self.is_compacted {
            "compact,delete"
        } else {
            "delete"
        };
        let change = AlterConfig::new(ResourceSpecifier::Topic(&self.topic.name))
            .set("max.message.bytes", &limit)
            .set("cleanup.policy", policy)
            .set("retention.bytes", retention);
        let changed = block_on(self.admin().alter_configs([&change], &AdminOptions::new()));
        changed.unwrap().remove(0).unwrap();
    }

    fn admin(&self) -> AdminClient<DefaultClientContext> {
        oracle::consumer(&self.topic.brokers)
    }
}

/// Returns the serial that a record's value consists of, apart from trailing spaces. A dead letter
/// that is too large itself has no value.
pub fn serial_in(record: &Message) -> Option<usize> {
    let value = String::from_utf8_lossy(record.value.as_ref()?);
    Some(value.trim_end().parse().unwrap())
}

fn at(topic: &str, offset: Offset) -> TopicPartitionList {
    let mut list = TopicPartitionList::new();
    list.add_partition_offset(topic, 0, offset).unwrap();
    list
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.unwrap().block_on(future)
}
