//! Per-partition queues that keep at most one batch unresolved in each partition.
//!
//! A broker accepts any sequence number from a producer that it does not know in a partition (Kafka,
//! `ProducerAppendInfo.checkSequence`), and it can forget a producer at any time: when `producer.id.expiration.ms`
//! passes, or when the topic is recreated. If one batch then gets a retriable error while the next is already on the
//! wire, the second is appended without the first. Sequence numbers therefore cannot protect the order, and a batch is
//! sent only after the previous batch of its partition has been acknowledged.
//!
//! The driver calls [`Batches::push`] for each record and [`Batches::acknowledged`] for each acknowledgement, and then
//! sends what [`Batches::next_batch`] returns, each as a single request, until it returns `None`. If it knows
//! which connection carries a partition, it says so with [`Batches::assign`].

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use crate::core::delivery::progress::Seq;

/// A batch that is unresolved for this long no longer counts against [`BatchLimits::in_flight`], so that an unreachable
/// broker does not block the partitions of the others while their leaders are unknown or out of date.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// Returns whether a delivery report without an error proves that the broker has appended the record.
///
/// librdkafka also reports success for a batch that a later one has overtaken (`rd_kafka_dr_implicit_ack`) and for
/// DUPLICATE_SEQUENCE_NUMBER. Neither report has an offset from the broker.
pub fn is_acknowledgement(offset: i64) -> bool {
    offset >= 0
}

#[derive(Debug, Clone, Copy)]
pub struct BatchLimits {
    pub records: usize,
    pub bytes: usize,
    /// The maximum number of unacknowledged batches across all partitions that are not [assigned](Batches::assign).
    /// Batches beyond what the connections can carry would only wait in the client, where they can no longer grow.
    pub in_flight: usize,
    /// How long a batch that is not full waits for more records.
    pub linger: Duration,
}

/// A record that is queued for its partition.
#[derive(Debug)]
pub struct Queued<T> {
    pub seq: Seq,
    /// An upper bound on the record's size in a batch.
    pub bytes: usize,
    /// The time at which the record was queued.
    pub since: Duration,
    pub record: T,
}

/// Consecutive records of one partition, which are sent in a single produce request.
#[derive(Debug)]
pub struct PartitionBatch<T> {
    pub topic: String,
    pub partition: i32,
    pub records: Vec<Queued<T>>,
}

/// Per-partition queues of records of type `T`. Each partition also has a buffer of type `B` for
/// the records' bytes: see [`Batches::buffer`].
pub struct Batches<T, B = ()> {
    limits: BatchLimits,
    topics: Vec<TopicQueues>,
    topic_indexes: HashMap<String, usize>,
    /// The topic of the previous record, which saves a lookup.
    last_topic: usize,
    queues: Vec<PartitionQueue<T, B>>,
    /// The first one stands for all connections that carry unassigned partitions.
    connections: Vec<ConnectionQueue>,
    /// For the last record of each unacknowledged batch: its queue, and the connection that it was sent on.
    unresolved: BTreeMap<Seq, (usize, usize)>,
    /// A record that the broker may reject for its size, and its queue. It is sent after all earlier records are
    /// acknowledged, because a rejection ends the producer with everything that is still queued.
    oversized: Option<(usize, Queued<T>)>,
    closed: bool,
}

struct TopicQueues {
    name: String,
    batch_bytes: usize,
    /// Indexes into `Batches::queues`, by partition.
    queues: Vec<Option<usize>>,
}

/// The partitions that share one producer's connection to one broker.
struct ConnectionQueue {
    /// The producer and the broker.
    id: Option<(usize, i32)>,
    in_flight_max: usize,
    /// The queues that have records and no unacknowledged batch, longest waiting first.
    ready: VecDeque<usize>,
    /// When each unacknowledged batch was sent, by its last record.
    sent: BTreeMap<Seq, Duration>,
}

impl ConnectionQueue {
    fn new(id: Option<(usize, i32)>, in_flight_max: usize) -> Self {
        ConnectionQueue {
            id,
            in_flight_max,
            ready: VecDeque::new(),
            sent: BTreeMap::new(),
        }
    }

    fn is_saturated(&self, now: Duration) -> bool {
        let newest_first = self.sent.values().rev();
        let recent = newest_first.filter(|sent| now < **sent + STALLED_AFTER);
        recent.take(self.in_flight_max).count() >= self.in_flight_max
    }
}

struct PartitionQueue<T, B> {
    topic: usize,
    partition: i32,
    /// An index into `Batches::connections`.
    connection: usize,
    records: VecDeque<Queued<T>>,
    bytes: usize,
    buffer: B,
    has_unresolved: bool,
    /// Until the first acknowledgement a batch holds one record: librdkafka may not know the partition yet, and would
    /// then assign the records to it one at a time (`rd_kafka_topic_assign_uas`), splitting the batch.
    was_acknowledged: bool,
}

impl<T, B: Default> Batches<T, B> {
    pub fn new(limits: BatchLimits) -> Self {
        Batches {
            limits,
            topics: Vec::new(),
            topic_indexes: HashMap::new(),
            last_topic: 0,
            queues: Vec::new(),
            connections: vec![ConnectionQueue::new(None, limits.in_flight)],
            unresolved: BTreeMap::new(),
            oversized: None,
            closed: false,
        }
    }

    /// Lowers the size limit of one topic's batches.
    pub fn limit_topic(&mut self, topic: &str, bytes: usize) {
        let topic = self.topic(topic);
        self.topics[topic].batch_bytes = bytes.min(self.limits.bytes);
    }

    /// Assigns a partition to the connection between a producer and a broker, which takes `in_flight` unacknowledged
    /// batches whatever the other connections do. Call it again when the partition's leader changes.
    pub fn assign(
        &mut self,
        topic: &str,
        partition: i32,
        producer: usize,
        broker: i32,
        in_flight: usize,
    ) {
        let id = Some((producer, broker));
        let known = self.connections.iter().position(|known| known.id == id);
        let new = known.unwrap_or_else(|| {
            self.connections.push(ConnectionQueue::new(id, in_flight));
            self.connections.len() - 1
        });
        let index = self.queue(topic, partition);
        let old = std::mem::replace(&mut self.queues[index].connection, new);
        let ready = &mut self.connections[old].ready;
        if let Some(at) = ready.iter().position(|queue| *queue == index) {
            ready.remove(at);
            self.connections[new].ready.push_back(index);
        }
    }

    /// Returns a partition's buffer and the size of its queued records. The buffer is dropped when the partition is idle.
    pub fn buffer(&mut self, topic: &str, partition: i32) -> (&mut B, usize) {
        let index = self.queue(topic, partition);
        let queue = &mut self.queues[index];
        (&mut queue.buffer, queue.bytes)
    }

    /// Queues a record behind the earlier ones of its partition. Does nothing after [`Batches::close`].
    pub fn push(&mut self, topic: &str, partition: i32, record: Queued<T>, oversized: bool) {
        if self.closed {
            return;
        }
        self.enqueue_oversized();
        let queue = self.queue(topic, partition);
        if oversized {
            self.oversized = Some((queue, record));
        } else {
            self.enqueue(queue, record);
        }
    }

    /// Returns the next batch that may be sent now. It is unresolved until its last record is acknowledged.
    pub fn next_batch(&mut self, now: Duration) -> Option<PartitionBatch<T>> {
        self.take_batch(now, |connection| !connection.is_saturated(now))
    }

    /// Returns the next batch like [`Batches::next_batch`], but ignores the limits on batches in flight.
    pub fn next_batch_of_burst(&mut self, now: Duration) -> Option<PartitionBatch<T>> {
        self.take_batch(now, |_| true)
    }

    fn take_batch(
        &mut self,
        now: Duration,
        has_room: impl Fn(&ConnectionQueue) -> bool,
    ) -> Option<PartitionBatch<T>> {
        if self.unresolved.is_empty() && self.due().is_none() {
            self.enqueue_oversized();
        }
        let connection = self.connections.iter().position(|connection| {
            self.due_on(connection).is_some_and(|due| due <= now) && has_room(connection)
        })?;
        let index = self.connections[connection].ready.pop_front()?;
        let queue = &mut self.queues[index];
        let topic = &self.topics[queue.topic];
        let max_records = if queue.was_acknowledged {
            self.limits.records
        } else {
            1
        };
        let mut bytes = 0;
        let fitting = queue.records.iter().take(max_records).take_while(|record| {
            bytes += record.bytes;
            bytes <= topic.batch_bytes
        });
        let count = fitting.count().max(1);
        let records: Vec<_> = queue.records.drain(..count).collect();
        queue.bytes -= records.iter().map(|record| record.bytes).sum::<usize>();
        // Otherwise every partition would keep a buffer for the longest queue that it has ever had.
        queue.records.shrink_to(2 * (queue.records.len() + count));
        queue.has_unresolved = true;
        let last = records[count - 1].seq;
        self.unresolved.insert(last, (index, connection));
        self.connections[connection].sent.insert(last, now);
        Some(PartitionBatch {
            topic: topic.name.clone(),
            partition: queue.partition,
            records,
        })
    }

    /// Returns the time at which the next batch's linger ends, or `None` if every queue is empty or
    /// waits for an acknowledgement.
    pub fn due(&self) -> Option<Duration> {
        self.due_times().min()
    }

    /// Returns the first time after `now` at which the linger of a connection's next batch ends.
    pub fn due_after(&self, now: Duration) -> Option<Duration> {
        self.due_times().filter(|due| *due > now).min()
    }

    fn due_times(&self) -> impl Iterator<Item = Duration> {
        let connections = self.connections.iter();
        connections.filter_map(|connection| self.due_on(connection))
    }

    fn due_on(&self, connection: &ConnectionQueue) -> Option<Duration> {
        let queue = &self.queues[*connection.ready.front()?];
        let is_full = !queue.was_acknowledged
            || queue.records.len() >= self.limits.records
            || queue.bytes >= self.topics[queue.topic].batch_bytes;
        Some(if is_full {
            Duration::ZERO
        } else {
            queue.records.front()?.since + self.limits.linger
        })
    }

    /// Notes the broker's acknowledgement of a record. The last record of a batch unblocks its
    /// partition, because a broker appends a batch whole or not at all.
    pub fn acknowledged(&mut self, seq: Seq) {
        let Some((index, sent_on)) = self.unresolved.remove(&seq) else {
            return;
        };
        self.connections[sent_on].sent.remove(&seq);
        let queue = &mut self.queues[index];
        (queue.has_unresolved, queue.was_acknowledged) = (false, true);
        if queue.records.is_empty() {
            queue.records = VecDeque::new();
            queue.buffer = B::default();
        } else {
            self.connections[queue.connection].ready.push_back(index);
        }
    }

    pub fn has_unresolved(&self, topic: &str) -> bool {
        self.unresolved
            .values()
            .any(|(queue, _)| self.topics[self.queues[*queue].topic].name == topic)
    }

    /// Limits the next batch of every partition to one record, as if the partition had never been
    /// acknowledged.
    pub fn forget_acknowledgements(&mut self) {
        self.queues
            .iter_mut()
            .for_each(|queue| queue.was_acknowledged = false);
    }

    /// Drops every queued record and accepts no more. Nothing may be sent after a failed delivery.
    pub fn close(&mut self) {
        *self = Batches {
            closed: true,
            ..Batches::new(self.limits)
        };
    }

    fn enqueue_oversized(&mut self) {
        if let Some((queue, record)) = self.oversized.take() {
            self.enqueue(queue, record);
        }
    }

    fn enqueue(&mut self, index: usize, record: Queued<T>) {
        let queue = &mut self.queues[index];
        if queue.records.is_empty() && !queue.has_unresolved {
            self.connections[queue.connection].ready.push_back(index);
        }
        queue.bytes += record.bytes;
        queue.records.push_back(record);
    }

    fn topic(&mut self, name: &str) -> usize {
        if self
            .topics
            .get(self.last_topic)
            .is_none_or(|topic| topic.name != name)
        {
            self.last_topic = self.topic_indexes.get(name).copied().unwrap_or_else(|| {
                self.topic_indexes
                    .insert(name.to_owned(), self.topics.len());
                let batch_bytes = self.limits.bytes;
                self.topics.push(TopicQueues {
                    name: name.to_owned(),
                    batch_bytes,
                    queues: Vec::new(),
                });
                self.topics.len() - 1
            });
        }
        self.last_topic
    }

    fn queue(&mut self, topic: &str, partition: i32) -> usize {
        let topic = self.topic(topic);
        let queues = &mut self.topics[topic].queues;
        let at = usize::try_from(partition).expect("the router assigns every record a partition");
        if queues.len() <= at {
            queues.resize(at + 1, None);
        }
        *queues[at].get_or_insert_with(|| {
            let records = VecDeque::new();
            self.queues.push(PartitionQueue {
                topic,
                partition,
                connection: 0,
                records,
                bytes: 0,
                buffer: B::default(),
                has_unresolved: false,
                was_acknowledged: false,
            });
            self.queues.len() - 1
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Duration = Duration::ZERO;

    /// Returns queues whose partitions 0 to 3 of topic `t` have each had an acknowledgement.
    fn warmed_up(in_flight: usize) -> Batches<()> {
        let mut batches = Batches::new(BatchLimits {
            records: 4,
            bytes: 100,
            in_flight,
            linger: Duration::ZERO,
        });
        for partition in 0..4 {
            push(&mut batches, partition, [0], 1);
            assert_eq!(sent(&mut batches, START), [[0]]);
            batches.acknowledged(0);
        }
        batches
    }

    fn push(
        batches: &mut Batches<()>,
        partition: i32,
        seqs: impl IntoIterator<Item = Seq>,
        bytes: usize,
    ) {
        for seq in seqs {
            batches.push(
                "t",
                partition,
                Queued {
                    seq,
                    bytes,
                    since: START,
                    record: (),
                },
                bytes > 100,
            );
        }
    }

    fn sent(batches: &mut Batches<()>, now: Duration) -> Vec<Vec<Seq>> {
        let all = std::iter::from_fn(|| batches.next_batch(now));
        all.map(|batch| batch.records.iter().map(|record| record.seq).collect())
            .collect()
    }

    #[test]
    fn a_partition_waits_for_the_last_record_of_its_batch_and_others_do_not() {
        let mut batches = warmed_up(10);
        push(&mut batches, 0, 1..=6, 1);
        push(&mut batches, 1, [7], 1);
        assert_eq!(sent(&mut batches, START), [vec![1, 2, 3, 4], vec![7]]);
        [1, 2, 3, 7]
            .into_iter()
            .for_each(|seq| batches.acknowledged(seq));
        assert!(sent(&mut batches, STALLED_AFTER * 100_000).is_empty());
        batches.acknowledged(4);
        assert_eq!(sent(&mut batches, START), [[5, 6]]);
    }

    #[test]
    fn the_first_batch_of_a_partition_holds_one_record() {
        let mut batches = warmed_up(10);
        push(&mut batches, 9, 1..=3, 1);
        assert_eq!(sent(&mut batches, START), [[1]]);
        batches.acknowledged(1);
        assert_eq!(sent(&mut batches, START), [[2, 3]]);
    }

    #[test]
    fn a_batch_fits_the_limit_of_its_topic() {
        let mut batches = warmed_up(10);
        batches.limit_topic("t", 50);
        push(&mut batches, 0, 1..=3, 25);
        push(&mut batches, 1, 4..=5, 60);
        assert_eq!(sent(&mut batches, START), [vec![1, 2], vec![4]]);
    }

    #[test]
    fn a_batch_lingers_unless_it_is_full() {
        let mut batches = warmed_up(10);
        let linger = Duration::from_millis(50);
        batches.limits.linger = linger;
        push(&mut batches, 0, 1..=4, 1);
        push(&mut batches, 1, 5..=6, 50);
        push(&mut batches, 2, [7], 1);
        assert_eq!(sent(&mut batches, START), [vec![1, 2, 3, 4], vec![5, 6]]);
        assert_eq!(batches.due(), Some(linger));
        assert_eq!(sent(&mut batches, linger), [[7]]);
    }

    #[test]
    fn a_stalled_batch_does_not_block_other_partitions() {
        let mut batches = warmed_up(1);
        push(&mut batches, 0, [1], 1);
        push(&mut batches, 1, [2], 1);
        assert_eq!(sent(&mut batches, START), [[1]]);
        assert_eq!(sent(&mut batches, STALLED_AFTER), [[2]]);
    }

    #[test]
    fn an_oversized_record_waits_for_all_earlier_records() {
        let mut batches = warmed_up(10);
        push(&mut batches, 0, 1..=5, 1);
        push(&mut batches, 1, [6], 200);
        assert_eq!(sent(&mut batches, START), [[1, 2, 3, 4]]);
        batches.acknowledged(4);
        assert_eq!(sent(&mut batches, START), [[5]]);
        batches.acknowledged(5);
        assert_eq!(sent(&mut batches, START), [[6]]);
    }

    #[test]
    fn nothing_is_sent_after_closing() {
        let mut batches = warmed_up(10);
        push(&mut batches, 0, [1], 1);
        batches.close();
        push(&mut batches, 1, [2], 1);
        assert!(sent(&mut batches, START).is_empty());
    }
}
