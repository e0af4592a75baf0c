//! Collects each partition's records in batches, and lists the waiting partitions by leader and age.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::limits::Limits;
use crate::core::delivery::progress::Seq;

pub const NO_LEADER: i32 = -1;
pub(super) const NO_EPOCH: i32 = -1;

/// What the sender needs to know about a record.
#[derive(Debug, Clone, Copy)]
pub struct Entry {
    pub seq: Seq,
    /// An upper bound on the record's size in a batch, before compression.
    pub bytes: usize,
    pub turn: Turn,
    /// The time at which the record is queued.
    pub since: Duration,
}

/// When a record may be sent.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Turn {
    Any,
    /// In a batch of its own, once all earlier records are acknowledged.
    Last,
    /// It is too large, and fails once all earlier records are acknowledged.
    Never,
}

pub struct Batch<R> {
    pub topic: Arc<str>,
    pub partition: i32,
    /// Kafka's sequence number of the first record.
    pub sequence: i32,
    /// The events, of which there is at least one.
    pub seqs: Vec<Seq>,
    pub records: R,
    /// An index into `Queues::partitions`.
    pub(super) index: usize,
    pub(super) bytes: usize,
    pub(super) turn: Turn,
    /// Whether it takes no second record.
    is_single: bool,
    since: Duration,
}

pub(super) struct Topic {
    pub name: Arc<str>,
    pub batch_bytes: usize,
    /// Indexes into `Queues::partitions`.
    pub partitions: Vec<usize>,
    pub missing_since: Option<Duration>,
}

#[derive(Default)]
pub(super) struct Partition<R> {
    /// An index into `Queues::topics`.
    pub topic: usize,
    pub id: i32,
    /// Only [`Queues::set_leader`] changes it.
    pub leader: i32,
    pub leader_epoch: i32,
    /// Whether the leader has failed since the last lookup, so that any epoch may replace its own.
    pub is_leader_doubted: bool,
    /// The leader epoch with which the last request was sent.
    pub sent_epoch: i32,
    next_sequence: i32,
    is_used: bool,
    /// The batch that has been sent. It precedes those in `unsent`.
    unresolved: Option<Arc<Batch<R>>>,
    unsent: VecDeque<Batch<R>>,
    /// When the first batch became the first.
    pub waiting_since: Duration,
    pub is_in_flight: bool,
    /// Whether a copy of the unresolved batch might still reach a broker.
    pub is_in_doubt: bool,
    pub failures: u32,
    pub retry_at: Duration,
}

impl<R> Partition<R> {
    pub(super) fn is_waiting(&self) -> bool {
        self.unresolved.is_some() || !self.unsent.is_empty()
    }

    /// Returns the first batch of a waiting partition.
    pub(super) fn front(&self) -> &Batch<R> {
        (self.unresolved.as_deref()).unwrap_or_else(|| &self.unsent[0])
    }

    /// Returns the first batch of a waiting partition, which takes no more records from now on.
    pub(super) fn seal(&mut self) -> Arc<Batch<R>> {
        let next = || Arc::new(self.unsent.pop_front().expect("the partition is waiting"));
        self.unresolved.get_or_insert_with(next).clone()
    }
}

#[derive(Default)]
struct Leader {
    partitions: usize,
    /// The partitions that have a batch, by their oldest event.
    waiting: BTreeMap<Seq, usize>,
}

pub(super) struct Queues<R> {
    pub topics: Vec<Topic>,
    pub partitions: Vec<Partition<R>>,
    /// The topics whose metadata is wanted.
    pub stale: BTreeSet<usize>,
    pub records: usize,
    limits: Limits,
    topic_indexes: HashMap<Arc<str>, usize>,
    /// The topic of the previous record, which saves a lookup.
    last_topic: usize,
    leaders: BTreeMap<i32, Leader>,
}

impl<R: Default> Queues<R> {
    pub(super) fn new(limits: Limits) -> Self {
        Queues {
            topics: Vec::new(),
            partitions: Vec::new(),
            stale: BTreeSet::new(),
            records: 0,
            limits,
            topic_indexes: HashMap::new(),
            last_topic: 0,
            leaders: BTreeMap::new(),
        }
    }

    pub(super) fn find_topic(&self, name: &str) -> Option<usize> {
        self.topic_indexes.get(name).copied()
    }

    /// Returns a topic, after adding it if it is new.
    pub(super) fn topic(&mut self, name: &str) -> &mut Topic {
        let last = self.topics.get(self.last_topic);
        if last.is_none_or(|topic| &*topic.name != name) {
            self.last_topic = self.find_topic(name).unwrap_or_else(|| {
                self.topic_indexes.insert(name.into(), self.topics.len());
                self.topics.push(Topic {
                    name: name.into(),
                    batch_bytes: self.limits.batch_bytes,
                    partitions: Vec::new(),
                    missing_since: None,
                });
                self.topics.len() - 1
            });
        }
        &mut self.topics[self.last_topic]
    }

    /// Returns the index of a partition, after adding it and those before it if it is new.
    pub(super) fn index(&mut self, topic: &str, partition: i32) -> usize {
        let at = usize::try_from(partition).expect("the router assigns every record a partition");
        let known = self.topic(topic).partitions.len();
        let topic = self.last_topic;
        for id in known..=at {
            self.topics[topic].partitions.push(self.partitions.len());
            self.partitions.push(Partition {
                topic,
                id: id as i32,
                leader: NO_LEADER,
                leader_epoch: NO_EPOCH,
                next_sequence: self.limits.first_sequence,
                ..Partition::default()
            });
            self.leaders.entry(NO_LEADER).or_default().partitions += 1;
            self.stale.insert(topic);
        }
        self.topics[topic].partitions[at]
    }

    pub(super) fn push(&mut self, index: usize, entry: Entry) -> &mut R {
        let partition = &mut self.partitions[index];
        let topic = &self.topics[partition.topic];
        if !partition.is_waiting() {
            let leader = self.leaders.entry(partition.leader).or_default();
            leader.waiting.insert(entry.seq, index);
            partition.waiting_since = entry.since;
        }
        // The driver can blame a partition's first record if its batch is rejected (`Window::was_alone`).
        let is_first = !std::mem::replace(&mut partition.is_used, true);
        let is_single = is_first || entry.turn != Turn::Any;
        let fits = |last: &Batch<R>| {
            !is_single
                && !last.is_single
                && last.seqs.len() < self.limits.batch_records
                && last.bytes + entry.bytes <= topic.batch_bytes
        };
        if !partition.unsent.back().is_some_and(fits) {
            partition.unsent.push_back(Batch {
                topic: topic.name.clone(),
                partition: partition.id,
                sequence: partition.next_sequence,
                seqs: Vec::new(),
                records: R::default(),
                index,
                bytes: 0,
                turn: entry.turn,
                is_single,
                since: entry.since,
            });
        }
        // 0 follows the largest number (Kafka, `DefaultRecordBatch.incrementSequence`).
        partition.next_sequence = partition.next_sequence.checked_add(1).unwrap_or(0);
        self.records += 1;
        let batch = partition.unsent.back_mut().expect("there is a batch now");
        batch.seqs.push(entry.seq);
        batch.bytes += entry.bytes;
        &mut batch.records
    }

    /// Removes a partition's unresolved batch, which was acknowledged.
    pub(super) fn resolve(&mut self, index: usize, now: Duration) {
        let partition = &mut self.partitions[index];
        let batch = partition.unresolved.take().expect("the batch was sent");
        self.records -= batch.seqs.len();
        (partition.failures, partition.is_in_doubt) = (0, false);
        partition.waiting_since = now;
        let waiting = &mut self.leaders.entry(partition.leader).or_default().waiting;
        waiting.remove(&batch.seqs[0]);
        match partition.unsent.front() {
            Some(next) => _ = waiting.insert(next.seqs[0], index),
            None => partition.unsent.shrink_to_fit(),
        }
    }

    pub(super) fn set_leader(&mut self, index: usize, broker: i32) {
        let partition = &mut self.partitions[index];
        let oldest = partition.is_waiting().then(|| partition.front().seqs[0]);
        let former = self.leaders.entry(partition.leader).or_default();
        former.partitions -= 1;
        let waiting = oldest.and_then(|seq| former.waiting.remove_entry(&seq));
        let leader = self.leaders.entry(broker).or_default();
        leader.partitions += 1;
        leader.waiting.extend(waiting);
        partition.leader = broker;
    }

    /// Returns when the first batch of a waiting partition has lingered or backed off for long enough.
    pub(super) fn due(&self, index: usize) -> Duration {
        let partition = &self.partitions[index];
        let batch = partition.front();
        let can_grow = partition.unresolved.is_none()
            && partition.unsent.len() == 1
            && !batch.is_single
            && batch.seqs.len() < self.limits.batch_records;
        match can_grow {
            true => batch.since + self.limits.linger,
            false => partition.retry_at,
        }
    }

    pub(super) fn is_leader(&self, broker: i32) -> bool {
        (self.leaders.get(&broker)).is_some_and(|leader| leader.partitions > 0)
    }

    pub(super) fn waiting(&self) -> impl Iterator<Item = usize> {
        (self.leaders.values()).flat_map(|leader| leader.waiting.values().copied())
    }

    /// Returns the waiting partitions that a broker leads, longest waiting first.
    pub(super) fn waiting_for(&self, broker: i32) -> impl Iterator<Item = usize> {
        let leader = self.leaders.get(&broker).into_iter();
        leader.flat_map(|leader| leader.waiting.values().copied())
    }

    /// Returns the longest waiting partition of each leader.
    pub(super) fn oldest_by_leader(&self) -> impl Iterator<Item = usize> {
        (self.leaders.values()).filter_map(|leader| leader.waiting.values().next().copied())
    }

    /// Returns the partition of the oldest record.
    pub(super) fn oldest(&self) -> Option<usize> {
        self.oldest_by_leader()
            .min_by_key(|index| self.partitions[*index].front().seqs[0])
    }
}
