//! Reads the topics after a run to find which records arrived, and when. Benchmark topics use
//! `LogAppendTime`, so no consumer has to run while a contender is measured.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::message::{BorrowedMessage, Headers as _, Message as _};
use rdkafka::topic_partition_list::TopicPartitionListElem;
use rdkafka::{Offset, TopicPartitionList};

use crate::support::oracle::{self, Topic};
use crate::support::tally::Tally;

pub const PARTITIONS: i32 = 6;

/// Creates a consumer that fetches each record as soon as it is available.
pub fn consumer(topics: &[Topic]) -> BaseConsumer {
    consumer_with(topics, "1")
}

/// Creates a consumer that fetches ten times a second, which costs the broker little.
pub fn batching_consumer(topics: &[Topic]) -> BaseConsumer {
    consumer_with(topics, "1000000")
}

fn consumer_with(topics: &[Topic], fetch_min_bytes: &str) -> BaseConsumer {
    let consumer: BaseConsumer = ClientConfig::new()
        .set("bootstrap.servers", &topics[0].brokers)
        .set("group.id", "bench")
        .set("enable.auto.commit", "false")
        .set("fetch.min.bytes", fetch_min_bytes)
        .set("fetch.wait.max.ms", "100")
        // By default, librdkafka stops fetching for a second whenever its queue is full.
        .set("fetch.queue.backoff.ms", "10")
        .create()
        .unwrap();
    consumer
        .assign(&partitions(topics, Offset::Beginning))
        .unwrap();
    consumer
}

fn partitions(topics: &[Topic], at: Offset) -> TopicPartitionList {
    let mut all = TopicPartitionList::new();
    for topic in topics {
        for partition in 0..topic.partitions {
            all.add_partition_offset(&topic.name, partition, at)
                .unwrap();
        }
    }
    all
}

pub fn create_topic(brokers: &str, name: &str) -> Topic {
    create_topics(brokers, &[name.to_owned()], PARTITIONS).remove(0)
}

pub fn create_topics(brokers: &str, names: &[String], partitions: i32) -> Vec<Topic> {
    let settings = [
        ("message.timestamp.type", "LogAppendTime"),
        ("file.delete.delay.ms", "1000"),
    ];
    Topic::create_all(brokers, names, partitions, &settings)
}

/// Returns the value of one of the first records.
pub fn first_value(topics: &[Topic]) -> Vec<u8> {
    let consumer = consumer(topics);
    crate::support::eventually("a record is read", || {
        let message = consumer.poll(Duration::from_millis(100))?.ok()?;
        Some(message.payload().unwrap_or_default().to_vec())
    })
}

/// Adds a record to the tally, and returns its event number.
pub fn take(tally: &mut Tally, message: &BorrowedMessage<'_>) -> Option<u64> {
    let header = |name| message.headers()?.iter().find(|h| h.key == name)?.value;
    tally.record(
        message.partition(),
        header("id").unwrap_or_default(),
        message.key().unwrap_or_default(),
        header("revision").unwrap_or_default(),
    )
}

/// Counts the records in topics during a run, with one connection and one request for all
/// partitions.
pub struct Counter {
    consumer: BaseConsumer,
    ends: TopicPartitionList,
}

impl Counter {
    pub fn new(topics: &[Topic]) -> Self {
        Counter {
            consumer: oracle::consumer(&topics[0].brokers),
            ends: partitions(topics, Offset::End),
        }
    }

    /// Returns the total number of records, or `None` if the broker does not respond in time.
    pub fn count(&self) -> Option<u64> {
        let found = self
            .consumer
            .offsets_for_times(self.ends.clone(), Duration::from_secs(10))
            .ok()?;
        let end = |partition: &TopicPartitionListElem<'_>| {
            u64::try_from(partition.offset().to_raw()?).ok()
        };
        found.elements().iter().map(end).sum()
    }
}

/// The number of records that were appended in each millisecond.
#[derive(Debug, Default)]
pub struct Arrivals(BTreeMap<i64, u64>);

impl Arrivals {
    /// Reads the topics completely, and adds their records to the tally.
    pub fn read(topics: &[Topic], tally: &mut Tally) -> Self {
        let consumer = consumer(topics);
        let counter = Counter::new(topics);
        let mut arrivals = Arrivals::default();
        let mut open = crate::support::eventually("the topics are counted", || counter.count());
        let mut last_progress = Instant::now();
        while open > 0 {
            match consumer.poll(Duration::from_millis(100)) {
                Some(Ok(message)) => {
                    take(tally, &message);
                    let appended_ms = message.timestamp().to_millis().unwrap_or(0);
                    *arrivals.0.entry(appended_ms).or_default() += 1;
                    open -= 1;
                    last_progress = Instant::now();
                }
                // Transaction markers also occupy offsets, so the count might never be reached.
                _ if last_progress.elapsed() > Duration::from_secs(1)
                    && tally.counts().lost == 0 =>
                {
                    break;
                }
                // Give up. The tally reports the missing events.
                _ if last_progress.elapsed() > Duration::from_secs(30) => break,
                _ => {}
            }
        }
        arrivals
    }

    /// Returns the time at which the `n`th record was appended, in milliseconds since 1970.
    pub fn nth_ms(&self, n: u64) -> Option<i64> {
        let mut count = 0;
        self.0.iter().find_map(|(ms, more)| {
            count += more;
            (count >= n).then_some(*ms)
        })
    }
}
