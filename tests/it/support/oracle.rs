//! Reads topics with an ordinary consumer, and checks the delivery guarantees against the committed
//! events.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use rdkafka::admin::{
    AdminClient, AdminOptions, AlterConfig, NewPartitions, NewTopic, ResourceSpecifier,
    TopicReplication,
};
use rdkafka::client::DefaultClientContext;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::KafkaError;
use rdkafka::message::Headers as _;
use rdkafka::message::{BorrowedMessage, Message as _, Timestamp};
use rdkafka::types::RDKafkaErrorCode;
use rdkafka::{Offset, TopicPartitionList};

/// An owned copy of a Kafka message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    pub partition: i32,
    pub offset: i64,
    pub key: Option<Vec<u8>>,
    pub value: Option<Vec<u8>>,
    pub headers: Vec<(String, Option<Vec<u8>>)>,
    pub timestamp_ms: Option<i64>,
}

impl Message {
    pub fn of(message: &BorrowedMessage<'_>) -> Self {
        let headers = message.headers().map_or_else(Vec::new, |headers| {
            headers
                .iter()
                .map(|h| (h.key.to_owned(), h.value.map(<[u8]>::to_vec)))
                .collect()
        });
        Message {
            partition: message.partition(),
            offset: message.offset(),
            key: message.key().map(<[u8]>::to_vec),
            value: message.payload().map(<[u8]>::to_vec),
            headers,
            timestamp_ms: match message.timestamp() {
                Timestamp::CreateTime(ms) => Some(ms),
                _ => None,
            },
        }
    }

    pub fn header(&self, name: &str) -> Option<String> {
        let value = self.headers.iter().find(|(n, _)| n == name)?.1.as_ref()?;
        Some(String::from_utf8_lossy(value).into_owned())
    }

    pub fn id(&self) -> String {
        self.header("id").expect("every message has an id")
    }

    pub fn key(&self) -> String {
        String::from_utf8_lossy(self.key.as_deref().expect("every message has a key")).into_owned()
    }

    pub fn value(&self) -> String {
        String::from_utf8_lossy(self.value.as_deref().expect("a value")).into_owned()
    }
}

pub struct Topic {
    pub brokers: String,
    pub name: String,
    pub partitions: i32,
    /// A cached client for end offsets, which waits poll often. Creating a client is expensive.
    counter: Mutex<Option<EndOffsets>>,
}

impl Topic {
    /// Refers to an existing topic.
    pub fn at(brokers: &str, name: &str, partitions: i32) -> Self {
        Topic {
            brokers: brokers.to_owned(),
            name: name.to_owned(),
            partitions,
            counter: Mutex::default(),
        }
    }

    pub fn create(brokers: &str, name: &str, partitions: i32, settings: &[(&str, &str)]) -> Self {
        Self::create_all(brokers, &[name.to_owned()], partitions, settings).remove(0)
    }

    /// Creates several topics in one request, which is as fast as creating one.
    pub fn create_all(
        brokers: &str,
        names: &[String],
        partitions: i32,
        settings: &[(&str, &str)],
    ) -> Vec<Self> {
        let admin = admin(brokers);
        let mut topics = Vec::new();
        for name in names {
            let topic = NewTopic::new(name, partitions, TopicReplication::Fixed(-1));
            topics.push(
                settings
                    .iter()
                    .fold(topic, |topic, (key, value)| topic.set(key, value)),
            );
        }
        super::eventually("the topics are created", || {
            let made = block_on(admin.create_topics(&topics, &AdminOptions::new())).ok()?;
            let is_there =
                |made| matches!(made, Ok(_) | Err((_, RDKafkaErrorCode::TopicAlreadyExists)));
            made.into_iter().all(is_there).then_some(())
        });
        let is_known = |name: &str| (partition_count(&admin, name)? == partitions).then_some(());
        names
            .iter()
            .for_each(|name| super::eventually("the topic is known", || is_known(name)));
        names
            .iter()
            .map(|name| Self::at(brokers, name, partitions))
            .collect()
    }

    /// Creates a topic with one partition, whose only replica is on the broker with this id.
    pub fn create_on(brokers: &str, name: &str, broker: i32) -> Self {
        let replicas: [&[i32]; 1] = [&[broker]];
        let topic = NewTopic::new(name, 1, TopicReplication::Variable(&replicas));
        let made = block_on(admin(brokers).create_topics([&topic], &AdminOptions::new()));
        made.unwrap().remove(0).unwrap();
        Self::create(brokers, name, 1, &[]) // waits until it is known
    }

    pub fn delete(&self) {
        let _ = block_on(admin(&self.brokers).delete_topics(&[&self.name], &AdminOptions::new()));
    }

    /// Adds partitions.
    pub fn grow(&mut self, partitions: i32) {
        let more = NewPartitions::new(&self.name, partitions as usize);
        let made = block_on(admin(&self.brokers).create_partitions([&more], &AdminOptions::new()));
        made.unwrap()
            .into_iter()
            .for_each(|result| drop(result.unwrap()));
        (self.partitions, self.counter) = (partitions, Mutex::default());
        super::eventually("the topic has grown", || {
            (partition_count(&admin(&self.brokers), &self.name)? == partitions).then_some(())
        });
    }

    /// Changes a setting of the topic.
    pub fn set(&self, name: &str, value: &str) {
        let change = AlterConfig::new(ResourceSpecifier::Topic(&self.name)).set(name, value);
        let made = block_on(admin(&self.brokers).alter_configs([&change], &AdminOptions::new()));
        made.unwrap()
            .into_iter()
            .for_each(|result| drop(result.unwrap()));
    }

    /// Returns the replication factor and `min.insync.replicas`.
    pub fn replication(&self) -> (usize, usize) {
        crate::support::eventually("a broker knows the topic", || {
            let admin = admin(&self.brokers);
            let metadata = (admin.inner()).fetch_metadata(Some(&self.name), Duration::from_secs(5));
            let replicas = metadata.ok()?.topics()[0]
                .partitions()
                .first()?
                .replicas()
                .len();
            let topic = [ResourceSpecifier::Topic(&self.name)];
            let described = block_on(admin.describe_configs(&topic, &AdminOptions::new()));
            let settings = described.ok()?.pop()?.ok()?;
            let in_sync = settings.get("min.insync.replicas")?.value.as_ref()?.parse();
            Some((replicas, in_sync.unwrap()))
        })
    }

    pub fn exists(&self) -> bool {
        partition_count(&admin(&self.brokers), &self.name).is_some_and(|count| count > 0)
    }

    /// Returns the end offset of each partition.
    pub fn end_offsets(&self) -> Vec<i64> {
        // A broker that has just restarted might not lead its partitions yet.
        super::eventually("every partition has a leader", || {
            let mut counter = self.counter.lock().unwrap();
            let ends = counter.get_or_insert_with(|| EndOffsets::new(self)).now();
            if ends.is_none() {
                *counter = None; // the client's leader metadata might be stale
            }
            ends
        })
    }

    /// Returns the sum of the partitions' end offsets.
    pub fn count(&self) -> i64 {
        self.end_offsets().iter().sum()
    }

    /// Reads all messages that are currently in the topic.
    pub fn read(&self) -> Vec<Message> {
        let mut reader = Reader::new(self);
        reader.read_to(&self.end_offsets());
        reader.messages
    }

    /// Waits until the topic has `count` messages, and returns all messages, sorted by partition
    /// and offset.
    pub fn wait_for_count(&self, count: usize) -> Vec<Message> {
        let mut reader = Reader::new(self);
        let deadline = Instant::now() + Duration::from_secs(180);
        while reader.messages.len() < count {
            let there = reader.messages.len();
            assert!(
                Instant::now() < deadline,
                "{there} messages are in {}, not {count}",
                self.name
            );
            reader.poll(); // blocks briefly
        }
        reader.read_to(&self.end_offsets());
        reader.messages.sort_by_key(|m| (m.partition, m.offset));
        reader.messages
    }

    /// Waits until every id is in the topic, and returns all messages.
    pub fn wait_for<'a>(&self, ids: impl IntoIterator<Item = &'a String>) -> Vec<Message> {
        self.wait_for_within(ids, Duration::from_secs(300))
    }

    pub fn wait_for_within<'a>(
        &self,
        ids: impl IntoIterator<Item = &'a String>,
        limit: Duration,
    ) -> Vec<Message> {
        let mut open: HashSet<String> = ids.into_iter().cloned().collect();
        let mut reader = Reader::new(self);
        let deadline = Instant::now() + limit;
        let mut seen = 0;
        let mut last = Instant::now();
        while !open.is_empty() {
            let some: Vec<_> = open.iter().take(3).collect();
            assert!(
                Instant::now() < deadline,
                "{} ids are not in the topic, such as {some:?}; {} messages are",
                open.len(),
                reader.messages.len()
            );
            reader.poll();
            if reader.messages.len() > seen {
                last = Instant::now();
            }
            for message in &reader.messages[seen..] {
                open.remove(&message.id());
            }
            seen = reader.messages.len();
            if last.elapsed() > Duration::from_secs(60) {
                // The consumer might be stuck. Start a new one, so that unread events are not
                // reported as lost.
                (reader, seen, last) = (Reader::new(self), 0, Instant::now());
            }
        }
        reader.read_to(&self.end_offsets());
        reader.messages
    }
}

/// A client that fetches the end offsets of all partitions in one request.
pub struct EndOffsets {
    consumer: BaseConsumer,
    partitions: TopicPartitionList,
}

impl EndOffsets {
    /// Reads the last stable offsets, up to which a `read_committed` consumer can read.
    pub fn new(topic: &Topic) -> Self {
        Self::with_isolation(topic, "read_committed")
    }

    /// Reads the high watermarks. Kafka confirms a commit before it writes the transaction's
    /// markers, so only these are certain to cover the records of a committed transaction.
    pub fn high_watermarks(topic: &Topic) -> Self {
        Self::with_isolation(topic, "read_uncommitted")
    }

    fn with_isolation(topic: &Topic, level: &str) -> Self {
        let mut partitions = TopicPartitionList::new();
        for partition in 0..topic.partitions {
            partitions
                .add_partition_offset(&topic.name, partition, Offset::End)
                .unwrap();
        }
        let mut config = settings(&topic.brokers);
        EndOffsets {
            consumer: config.set("isolation.level", level).create().unwrap(),
            partitions,
        }
    }

    /// Returns the current end offsets, or `None` if Kafka does not respond.
    pub fn now(&self) -> Option<Vec<i64>> {
        let found = self
            .consumer
            .offsets_for_times(self.partitions.clone(), Duration::from_secs(2))
            .ok()?;
        found
            .elements()
            .iter()
            .map(|partition| partition.offset().to_raw().filter(|end| *end >= 0))
            .collect()
    }
}

/// Reads a topic from its beginning.
pub struct Reader {
    consumer: BaseConsumer,
    topic: String,
    pub messages: Vec<Message>,
    next: Vec<i64>,
    /// Partitions whose end was reached since they were assigned.
    ended: HashSet<i32>,
}

impl Reader {
    pub fn new(topic: &Topic) -> Self {
        let mut reader = Reader {
            consumer: settings(&topic.brokers)
                .set("enable.partition.eof", "true")
                .create()
                .unwrap(),
            topic: topic.name.clone(),
            messages: Vec::new(),
            next: vec![0; topic.partitions as usize],
            ended: HashSet::new(),
        };
        reader.assign();
        reader
    }

    fn assign(&mut self) {
        let mut from = TopicPartitionList::new();
        for (partition, next) in (0..).zip(&self.next) {
            let next = if *next == 0 {
                Offset::Beginning
            } else {
                Offset::Offset(*next)
            };
            from.add_partition_offset(&self.topic, partition, next)
                .unwrap();
        }
        self.ended.clear();
        self.consumer.assign(&from).unwrap();
    }

    pub fn poll(&mut self) {
        match self.consumer.poll(Duration::from_millis(100)) {
            None => {}
            Some(Err(KafkaError::PartitionEOF(partition))) => drop(self.ended.insert(partition)),
            Some(Err(e)) => {
                let fatal = e.rdkafka_error_code() == Some(RDKafkaErrorCode::Fatal);
                assert!(!fatal, "the consumer: {e}");
            }
            // After following a partition to a new leader, the consumer can return a message twice.
            Some(Ok(message)) if message.offset() < self.next[message.partition() as usize] => {}
            Some(Ok(message)) => {
                self.next[message.partition() as usize] = message.offset() + 1;
                self.messages.push(Message::of(&message));
            }
        }
    }

    /// Reads up to the offsets `ends`. The last offset can be a transaction marker, so
    /// end-of-partition also ends the read.
    fn read_to(&mut self, ends: &[i64]) {
        let deadline = Instant::now() + Duration::from_secs(180);
        if self.next.iter().zip(ends).any(|(next, end)| next < end) {
            self.assign();
        }
        while (0..)
            .zip(self.next.iter().zip(ends))
            .any(|(p, (next, end))| next < end && !self.ended.contains(&p))
        {
            assert!(
                Instant::now() < deadline,
                "the consumer does not reach {ends:?}, it is at {:?}",
                self.next
            );
            self.poll();
        }
    }
}

/// Returns the partitions that the broker at this port leads, or `None` if metadata is unavailable
/// or a partition has no leader.
pub fn led_by(topic: &Topic, port: u16) -> Option<Vec<i32>> {
    let consumer: BaseConsumer = consumer(&topic.brokers);
    let metadata = consumer
        .fetch_metadata(Some(&topic.name), Duration::from_secs(5))
        .ok()?;
    let broker = metadata
        .brokers()
        .iter()
        .find(|b| b.port() == i32::from(port))
        .map(|b| b.id());
    let partitions = metadata.topics()[0].partitions();
    let led = partitions
        .iter()
        .filter(|p| Some(p.leader()) == broker)
        .map(|p| p.id())
        .collect();
    partitions.iter().all(|p| p.leader() >= 0).then_some(led)
}

/// Returns the smallest in-sync replica count among the partitions, or `None` if metadata is
/// unavailable.
pub fn replicas_in_sync(topic: &Topic) -> Option<usize> {
    let consumer: BaseConsumer = consumer(&topic.brokers);
    let metadata = consumer
        .fetch_metadata(Some(&topic.name), Duration::from_secs(5))
        .ok()?;
    metadata.topics()[0]
        .partitions()
        .iter()
        .map(|p| p.isr().len())
        .min()
}

pub fn consumer<C>(brokers: &str) -> C
where
    C: rdkafka::config::FromClientConfig,
{
    settings(brokers).create().unwrap()
}

fn settings(brokers: &str) -> ClientConfig {
    let mut config = ClientConfig::new();
    config
        .set("bootstrap.servers", brokers)
        .set("group.id", "oracle")
        .set("enable.auto.commit", "false");
    config
        .set("socket.timeout.ms", "5000")
        .set("fetch.wait.max.ms", "50")
        .set("reconnect.backoff.max.ms", "500");
    config
        .set("fetch.error.backoff.ms", "50")
        .set_log_level(rdkafka::config::RDKafkaLogLevel::Emerg);
    config
}

type Admin = AdminClient<DefaultClientContext>;

/// Returns an admin client. Only that of the shared broker is kept, because tests stop the others.
fn admin(brokers: &str) -> Arc<Admin> {
    static SHARED: OnceLock<Arc<Admin>> = OnceLock::new();
    let create = || {
        let mut config = ClientConfig::new();
        config
            .set("bootstrap.servers", brokers)
            .set("allow.auto.create.topics", "false");
        Arc::new(config.create().unwrap())
    };
    if super::servers::is_shared(brokers) {
        Arc::clone(SHARED.get_or_init(create))
    } else {
        create()
    }
}

/// Returns the number of a topic's partitions, or `None` if Kafka does not respond.
fn partition_count(admin: &Admin, topic: &str) -> Option<i32> {
    let metadata = admin
        .inner()
        .fetch_metadata(Some(topic), Duration::from_secs(5))
        .ok()?;
    metadata
        .topics()
        .first()?
        .partitions()
        .len()
        .try_into()
        .ok()
}

/// Blocks on one future.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(future)
}

/// A committed outbox row, as read from the observer slot.
#[derive(Debug, Clone)]
pub struct Event {
    pub key: String,
    pub id: String,
    /// The end LSN of the row's transaction.
    pub end_lsn: u64,
}

/// The committed events, in commit order.
#[derive(Debug, Clone, Default)]
pub struct Committed {
    pub events: Vec<Event>,
}

impl Committed {
    pub fn ids(&self) -> impl Iterator<Item = &String> {
        self.events.iter().map(|event| &event.id)
    }
}

/// The result of a successful check. Violations panic instead.
#[derive(Debug)]
pub struct Verdict {
    pub duplicates: usize,
}

/// Asserts the delivery guarantees: the topic has every committed event and no other, and each
/// key's first occurrences are in commit order.
pub fn check(committed: &Committed, messages: &[Message]) -> Verdict {
    let found = compare(committed, messages);
    found.assert_so_far();
    let lost = &found.lost;
    assert!(
        lost.is_empty(),
        "{} events were lost, such as {:?}",
        lost.len(),
        &lost[..lost.len().min(3)]
    );
    Verdict {
        duplicates: found.duplicates,
    }
}

/// Asserts what must hold at any moment: the topic has only committed events, and each key's first
/// occurrences are a prefix of its commit order. Returns the number of duplicates.
pub fn check_so_far(committed: &Committed, messages: &[Message]) -> usize {
    let found = compare(committed, messages);
    found.assert_so_far();
    found.duplicates
}

/// The differences between the topic and the committed events, as event ids.
#[derive(Debug, Default)]
pub struct Findings {
    /// Committed but not in the topic. These can still arrive, unless they are also in `skipped`.
    pub lost: Vec<String>,
    /// Not in the topic, although a later event with the same key is.
    pub skipped: Vec<String>,
    /// First seen after a later event with the same key, or in a different partition from the key's
    /// other events.
    pub inverted: Vec<String>,
    /// In the topic but never committed, or published with the wrong key.
    pub spurious: Vec<String>,
    /// Second and further occurrences.
    pub duplicates: usize,
}

impl Findings {
    fn assert_so_far(&self) {
        for (what, ids) in [
            ("were never committed", &self.spurious),
            ("are out of order or in another partition", &self.inverted),
            (
                "are missing although later events of their keys are present",
                &self.skipped,
            ),
        ] {
            assert!(
                ids.is_empty(),
                "{} events {what}, such as {:?}",
                ids.len(),
                &ids[..ids.len().min(3)]
            );
        }
    }
}

pub fn compare(committed: &Committed, messages: &[Message]) -> Findings {
    let mut found = Findings::default();
    let mut wanted: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut places: HashMap<&str, (&str, usize)> = HashMap::new();
    for event in &committed.events {
        let of_key = wanted.entry(&event.key).or_default();
        let before = places.insert(&event.id, (&event.key, of_key.len()));
        assert!(before.is_none(), "id {} was committed twice", event.id);
        of_key.push(&event.id);
    }
    let mut sorted: Vec<&Message> = messages.iter().collect();
    sorted.sort_by_key(|m| (m.partition, m.offset));
    let mut seen: HashSet<&str> = HashSet::new();
    // For each key, the index after its latest event so far, and the partition of its first event.
    let mut reached: HashMap<&str, (usize, i32)> = HashMap::new();
    for message in sorted {
        let id = message.id();
        let Some((&known, &(key, place))) = places.get_key_value(id.as_str()) else {
            found.spurious.push(id);
            continue;
        };
        if message.key() != key {
            found.spurious.push(id);
            continue;
        }
        let (next, home) = reached.entry(key).or_insert((0, message.partition));
        let is_first = seen.insert(known);
        let moved = *home != message.partition;
        found.duplicates += usize::from(!is_first);
        if moved || (is_first && place < *next) {
            found.inverted.push(id);
        }
        *next = (*next).max(place + 1);
    }
    for (key, ids) in &wanted {
        let next = reached.get(key).map_or(0, |(next, _)| *next);
        for (place, id) in ids.iter().enumerate().filter(|(_, id)| !seen.contains(*id)) {
            found.lost.push((*id).to_owned());
            if place < next {
                found.skipped.push((*id).to_owned());
            }
        }
    }
    found
}

/// The reason to exempt `Invariant::PositionBehindTopic`: Kafka confirms a commit before its records
/// become visible.
pub const VISIBLE_LATER: &str = "committed records become visible after a short delay";
