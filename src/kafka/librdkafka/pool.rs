//! Spreads a session's partitions over several librdkafka producers.
//!
//! librdkafka puts one partition into each Produce request
//! (<https://github.com/confluentinc/librdkafka/issues/1700>), and a broker serves one request of a connection at a time. With
//! many partitions, batches would therefore queue for the one connection that a producer has to their leader.
//!
//! A partition keeps its producer for the session, so its sequence numbers and delivery reports come from one client.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Weak};

use rdkafka::config::ClientConfig;

use crate::config::KafkaConfig;
use crate::error::Result;
use crate::kafka::admin::metadata::{self, Leaders, find_topic, probe_leaders};
use crate::kafka::client::REQUEST_TIMEOUT;
use crate::kafka::producer::connections::LedPartitions;
use crate::kafka::producer::polled::PolledProducer;

/// A small pool has a producer for every two partitions of the broker that leads the most.
const SMALL_POOL_MAX: usize = 3;
/// A larger one has a producer for this many.
const PARTITIONS_PER_PRODUCER: usize = 3;
/// The limit of a pool whose size is not configured. Each connection has a thread.
const CONNECTIONS_MAX: usize = 128;
/// How often a topic's metadata is requested. A request can go to a broker that does not answer.
const ATTEMPTS: usize = 3;

/// The connection that carries a partition's batches.
#[derive(Clone, Copy)]
pub(super) struct Binding {
    /// 0 is the session's first producer, and the others follow.
    pub producer: usize,
    pub leader: i32,
}

#[derive(Default)]
pub(super) struct Pool {
    /// The producers besides the first one. They report to its queue.
    pub others: Vec<Arc<PolledProducer>>,
    /// Whether the first producer stays the only one.
    pub is_disabled: bool,
    /// The bindings by topic and partition. Any other partition uses the first producer.
    bindings: HashMap<String, Vec<Binding>>,
    /// How many of each leader's partitions were dealt to each producer.
    dealt: BTreeMap<i32, Vec<usize>>,
}

impl Pool {
    pub(super) fn bindings(&self, topic: &str) -> &[Binding] {
        self.bindings.get(topic).map_or(&[], Vec::as_slice)
    }

    /// Returns the index of a partition's producer.
    pub(super) fn producer_of(&self, topic: &str, partition: i32) -> usize {
        let binding = self.bindings(topic).get(partition.unsigned_abs() as usize);
        binding.map_or(0, |binding| binding.producer)
    }

    /// Returns the brokers to which each producer writes.
    pub(super) fn needs(&self) -> Vec<LedPartitions> {
        let mut needs = vec![LedPartitions::new(); self.others.len() + 1];
        for (topic, bindings) in &self.bindings {
            for (partition, bound) in (0..).zip(bindings).filter(|(_, bound)| bound.leader >= 0) {
                let led = needs[bound.producer].entry(bound.leader);
                led.or_insert_with(|| (topic.clone(), partition));
            }
        }
        needs
    }

    /// Binds the partitions of the topics that are new to the pool, after growing it for them. Each
    /// goes to the producer that has the fewest partitions of its leader.
    pub(super) fn deal(&mut self, topics: &Leaders, first: &PolledProducer, config: &ClientConfig) {
        let is_new = |(topic, _): &(&String, _)| !self.bindings.contains_key(*topic);
        let new = Vec::from_iter(topics.iter().filter(is_new));
        let size = self.size_with(new.iter().flat_map(|(_, leaders)| *leaders), first);
        while self.others.len() + 1 < size {
            match start_another(first, config) {
                Ok(producer) => self.others.push(producer),
                Err(e) => {
                    tracing::warn!("could not create another Kafka producer: {}", e.line());
                    break;
                }
            }
        }
        for (topic, leaders) in &new {
            let bind = |&leader| {
                let dealt = self.dealt.entry(leader).or_default();
                dealt.resize(self.others.len() + 1, 0);
                let producer = (0..dealt.len()).min_by_key(|at| dealt[*at]).unwrap_or(0);
                dealt[producer] += 1;
                Binding { producer, leader }
            };
            let bindings = leaders.iter().map(bind).collect();
            self.bindings.insert((*topic).clone(), bindings);
        }
        self.prepare(&Vec::from_iter(new.iter().map(|(topic, _)| *topic)));
    }

    /// Records the current leaders, and returns the topics in which one has changed.
    pub(super) fn follow<'a>(&mut self, topics: &'a Leaders) -> Vec<&'a String> {
        let mut changed = Vec::new();
        for (topic, leaders) in topics {
            let bindings = self.bindings.get_mut(topic).into_iter().flatten();
            for (binding, &leader) in bindings.zip(leaders) {
                if std::mem::replace(&mut binding.leader, leader) != leader {
                    changed.push(topic);
                }
            }
        }
        changed.dedup();
        self.prepare(&changed);
        changed
    }

    /// Returns the number of producers for the partitions that were dealt and those with the `new` leaders.
    fn size_with<'a>(&self, new: impl Iterator<Item = &'a i32>, first: &PolledProducer) -> usize {
        let mut led: BTreeMap<i32, usize> = BTreeMap::new();
        for (leader, dealt) in &self.dealt {
            led.insert(*leader, dealt.iter().sum());
        }
        for leader in new {
            *led.entry(*leader).or_default() += 1;
        }
        if self.is_disabled {
            return 1;
        }
        size(&first.kafka, &led)
    }

    /// Has the other producers look up their share of these topics, in the background. The session's
    /// own requests do that for the first one.
    fn prepare(&self, topics: &[&String]) {
        for (index, producer) in (1..).zip(&self.others) {
            let is_bound = |topic: &&String| {
                let mut bindings = self.bindings(topic).iter();
                bindings.any(|binding| binding.producer == index)
            };
            let topics = Vec::from_iter(topics.iter().copied().filter(is_bound).cloned());
            if !topics.is_empty() {
                let producer = Arc::downgrade(producer);
                tokio::task::spawn_blocking(move || connect_to_leaders(&producer, &topics));
            }
        }
    }
}

/// Returns the number of producers for brokers that lead these numbers of partitions.
fn size(kafka: &KafkaConfig, led: &BTreeMap<i32, usize>) -> usize {
    let most = led.values().copied().max().unwrap_or(0);
    match kafka.producers {
        // A Kafka transaction belongs to one producer.
        _ if kafka.exactly_once => 1,
        Some(configured) => configured.min(most),
        None => (most.div_ceil(2).min(SMALL_POOL_MAX))
            .max(most.div_ceil(PARTITIONS_PER_PRODUCER))
            .min(size_max(led.len())),
    }
}

fn size_max(brokers: usize) -> usize {
    KafkaConfig::PRODUCERS_MAX.min(CONNECTIONS_MAX / brokers.max(1))
}

fn start_another(first: &PolledProducer, config: &ClientConfig) -> Result<Arc<PolledProducer>> {
    let mut config = config.clone();
    // The password might have been rotated since the session began.
    if let Some(password) = first.kafka.sasl_password()? {
        config.set("sasl.password", password.reveal());
    }
    let producer = first.start_beside(&config)?;
    producer.context().broker_errors.enable_warnings();
    Ok(producer)
}

/// Fetches the topics' metadata, the connections to their leaders and a producer id, so that no event
/// waits for them. If that fails, librdkafka gets them when it needs them. Blocks.
fn connect_to_leaders(producer: &Weak<PolledProducer>, topics: &[String]) -> Option<()> {
    let fetch = |topic: &str| {
        let attempt = |_| metadata::fetch(&*producer.upgrade()?, Some(topic), REQUEST_TIMEOUT).ok();
        (0..ATTEMPTS).find_map(attempt)
    };
    let mut connected = BTreeSet::new();
    for topic in topics {
        if let Ok(found) = find_topic(&fetch(topic)?, topic) {
            let _ = probe_leaders(
                &*producer.upgrade()?,
                found,
                &mut connected,
                REQUEST_TIMEOUT,
            );
        }
    }
    // librdkafka asks for a producer id every 500 ms, or when metadata arrives while it is connected
    // to a broker (`rd_kafka_parse_Metadata0`).
    fetch(topics.first()?).map(drop)
}
