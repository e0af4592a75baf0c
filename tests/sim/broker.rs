//! Models Kafka and librdkafka as a session sees them: a log for each partition, idempotent
//! producers with sequence numbers, and delivery reports.
//!
//! Records that only the leader has can be lost with it. Replicated records are readable and are
//! acknowledged. A leader may forget a producer at any time, and then accepts any sequence number
//! (`ProducerAppendInfo.checkSequence`). librdkafka sends its batches in order, up to five at once,
//! resends them in order after a retriable error, and fails at the first other error
//! (`enable.gapless.guarantee`). When a batch succeeds, librdkafka reports the earlier ones as
//! delivered without an offset (`rd_kafka_dr_implicit_ack`).

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use fastrand::Rng;
use outbox_tailer::core::batches::{BatchLimits, Batches, Queued, is_acknowledgement};
use outbox_tailer::core::progress::Seq;
use outbox_tailer::core::session_state::{DeliveryError, Objection, Report};

use crate::server::Event;
use crate::transactions::{State as TransactionState, Transactions};

pub const PARTITIONS: usize = 3;
/// `max.in.flight.requests.per.connection`.
const IN_FLIGHT: usize = 5;
const BATCH_BYTES: usize = 100;
/// `RD_KAFKA_OFFSET_INVALID`.
const NO_OFFSET: i64 = -1001;
/// `producer.id.expiration.ms`.
const PRODUCER_EXPIRATION: Duration = Duration::from_secs(24 * 3600);

#[derive(Default)]
pub struct Broker {
    pub partitions: [Partition; PARTITIONS],
    pub producers: Vec<Producer>,
    /// The ids of the events that were acknowledged to any producer.
    pub acked: Vec<u32>,
    /// Whether the topic's size limit has been raised, so that it accepts events of any size.
    pub has_raised_limits: bool,
    /// Whether large events share batches with other events.
    pub mixes: bool,
    /// The number of producers in each session, if the sessions assign partitions to connections.
    pub pool: Option<usize>,
    pub transactions: Transactions,
}

#[derive(Default)]
pub struct Partition {
    pub log: Vec<Event>,
    /// The Kafka transaction in which each record of `log` was written.
    pub written_in: Vec<Option<usize>>,
    /// The high watermark: the records before it are replicated, visible and durable.
    pub high: usize,
    /// The end offset of each batch.
    ends: Vec<usize>,
    known: HashMap<usize, ProducerState>,
}

/// A partition leader's state for one producer.
#[derive(Default)]
struct ProducerState {
    /// The base sequence, record count and end offset of each batch. Only the last five are checked
    /// for duplicates.
    batches: VecDeque<(u32, u32, usize)>,
    last: Duration,
}

/// One session's producer.
pub struct Producer {
    /// The worker's own queues in front of librdkafka. `waiting` counts the records in them.
    batches: Batches<Event>,
    waiting: usize,
    /// The open Kafka transaction, if any.
    pub transaction: Option<usize>,
    /// The number of librdkafka producers that this one stands for. The partitions are dealt to them in turn.
    pool: usize,
    queues: [PartitionQueue; PARTITIONS],
    reports: Vec<Report>,
    /// Whether the producer has failed fatally and accepts no more records.
    fatal: bool,
    /// Whether some records have failed locally. The producer accepts nothing until its reports are
    /// taken.
    failed_locally: bool,
    /// Whether the producer was purged or its process died. Only requests already on the wire can
    /// still arrive.
    gone: bool,
}

/// The queue of one partition.
#[derive(Default)]
struct PartitionQueue {
    /// Batches that librdkafka has not built a request for yet.
    queue: VecDeque<Vec<(Seq, Event)>>,
    batches: VecDeque<Batch>,
    next_base: u32,
    /// Whether its member of the pool has failed, which the others do not notice.
    has_given_up: bool,
}

struct Batch {
    base: u32,
    records: Vec<(Seq, Event)>,
    state: State,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Waiting,
    Sent,
    /// The batch is in the leader's log and ends at this offset.
    Appended(usize),
    /// The broker answered DUPLICATE_SEQUENCE_NUMBER, although the batch was never appended.
    Duplicate,
    Rejected(Rejected),
}

#[derive(Clone, Copy, PartialEq)]
enum Rejected {
    Retriable,
    OutOfOrder,
    Fatal,
    TooLarge,
}

impl Broker {
    pub fn connect(&mut self) -> usize {
        let limits = BatchLimits {
            records: 3,
            bytes: BATCH_BYTES,
            in_flight: 3 - self.producers.len() % 3,
            linger: Duration::ZERO,
        };
        self.producers.push(Producer {
            batches: Batches::new(limits),
            waiting: 0,
            transaction: None,
            pool: self.pool.unwrap_or(1),
            queues: Default::default(),
            reports: Vec::new(),
            fatal: false,
            failed_locally: false,
            gone: false,
        });
        self.producers.len() - 1
    }

    /// Queues a record. Fails if the producer has failed or was purged.
    pub fn send(
        &mut self,
        producer: usize,
        partition: usize,
        seq: Seq,
        event: Event,
    ) -> Result<(), ()> {
        let producer = &mut self.producers[producer];
        if producer.fatal || producer.gone || producer.failed_locally {
            return Err(());
        }
        // A record that fills a batch is sent in a batch of its own.
        let fills = event.bytes > 0 && !self.mixes;
        let record = Queued {
            seq,
            bytes: if fills { BATCH_BYTES } else { 1 },
            since: Duration::ZERO,
            record: event,
        };
        producer.batches.push(
            "t",
            partition as i32,
            record,
            fills && !event.is_dead_letter(),
        );
        if self.pool.is_some() {
            let leader = (seq / 5 % 2) as i32; // changes while batches are queued or in flight
            (producer.batches).assign("t", partition as i32, partition % producer.pool, leader, 1);
        }
        producer.waiting += 1;
        producer.dispatch();
        Ok(())
    }

    pub fn has_reports(&self, producer: usize) -> bool {
        !self.producers[producer].reports.is_empty()
    }

    pub fn take_reports(&mut self, producer: usize) -> Vec<Report> {
        let producer = &mut self.producers[producer];
        producer.failed_locally = false;
        let reports = std::mem::take(&mut producer.reports);
        for report in &reports {
            match report {
                Report::Acked(seq) => producer.batches.acknowledged(*seq),
                Report::Failed { .. } => producer.close(),
            }
        }
        producer.dispatch();
        reports
    }

    /// Drops the queued records. Requests on the wire may still arrive, but produce no report.
    pub fn purge(&mut self, producer: usize) {
        let producer = &mut self.producers[producer];
        producer.gone = true;
        producer.close();
        for partition_queue in &mut producer.queues {
            partition_queue.queue.clear();
            partition_queue
                .batches
                .retain(|batch| batch.state == State::Sent);
        }
    }

    /// Advances every producer and partition without any fault.
    pub fn heal(&mut self, now: Duration) {
        for producer in 0..self.producers.len() {
            for partition in 0..PARTITIONS {
                if self.producers[producer].queues[partition].is_idle() {
                    continue;
                }
                self.build_batch(producer, partition);
                self.transmit(producer, partition);
                while self.receive(producer, partition, None, now) {}
                self.replicate(partition, usize::MAX);
                while self.respond(producer, partition) {}
            }
        }
    }

    /// Performs one randomly chosen action that is not a fault.
    pub fn step(&mut self, rng: &mut Rng, now: Duration) {
        let Some((producer, partition)) = self.busy(rng) else {
            return;
        };
        let first = rng.u8(..5);
        for what in first..first + 5 {
            let done = match what % 5 {
                0 => self.build_batch(producer, partition),
                1 => self.transmit(producer, partition),
                2 => self.receive(producer, partition, None, now),
                3 => self.replicate(partition, rng.usize(1..4)),
                _ => self.respond(producer, partition),
            };
            if done {
                return;
            }
        }
    }

    /// Builds a batch from queued records. Like the following actions, returns whether there was
    /// anything to do.
    fn build_batch(&mut self, producer: usize, partition: usize) -> bool {
        let producer = &mut self.producers[producer];
        let partition_queue = &mut producer.queues[partition];
        if producer.fatal
            || partition_queue.has_given_up
            || partition_queue.queue.is_empty()
            || partition_queue.batches.len() >= IN_FLIGHT
        {
            return false;
        }
        let records = partition_queue.queue.pop_front().expect("it is not empty");
        let base = partition_queue.next_base;
        partition_queue.next_base += records.len() as u32;
        partition_queue.batches.push_back(Batch {
            base,
            records,
            state: State::Waiting,
        });
        true
    }

    /// Sends the first waiting batch. After an error, this waits until all later batches have been
    /// answered.
    fn transmit(&mut self, producer: usize, partition: usize) -> bool {
        let producer = &mut self.producers[producer];
        let batches = &mut producer.queues[partition].batches;
        let Some(first) = batches.iter().position(|b| b.state == State::Waiting) else {
            return false;
        };
        let is_free = batches
            .iter()
            .skip(first)
            .all(|b| b.state == State::Waiting)
            && batches
                .iter()
                .take(first)
                .all(|b| !matches!(b.state, State::Rejected(_)));
        if is_free && !producer.fatal {
            batches[first].state = State::Sent;
        }
        is_free && !producer.fatal
    }

    /// Lets the leader append or reject the oldest batch on the wire.
    fn receive(
        &mut self,
        producer: usize,
        partition: usize,
        fault: Option<State>,
        now: Duration,
    ) -> bool {
        let id = producer;
        let producer = &mut self.producers[producer];
        let is_gone = producer.is_gone(partition);
        let batches = &mut producer.queues[partition].batches;
        let Some(at) = batches.iter().position(|b| b.state == State::Sent) else {
            return false;
        };
        let batch = &mut batches[at];
        let transaction = producer.transaction;
        let is_fenced =
            transaction.is_some() && self.transactions.state(transaction) != TransactionState::Open;
        let is_large = |(_, event): &(Seq, Event)| event.bytes > 0 && !event.is_dead_letter();
        batch.state = match fault {
            Some(fault) => fault,
            None if is_fenced => State::Rejected(Rejected::Fatal),
            None if !self.has_raised_limits && batch.records.iter().any(is_large) => {
                State::Rejected(Rejected::TooLarge)
            }
            None => self.partitions[partition].append(id, transaction, batch, now),
        };
        if is_gone {
            batches.remove(at);
        }
        true
    }

    fn replicate(&mut self, partition: usize, records: usize) -> bool {
        let partition = &mut self.partitions[partition];
        let before = partition.high;
        // Followers copy whole batches. Without transactions the model also allows a partial batch,
        // which causes more duplicates.
        let wanted = partition
            .high
            .saturating_add(records)
            .min(partition.log.len());
        let is_whole = partition.written_in.last().copied().flatten().is_some();
        let end = partition
            .ends
            .iter()
            .copied()
            .find(|end| is_whole && *end >= wanted);
        partition.high = end.unwrap_or(wanted);
        partition.high > before
    }

    /// Delivers the oldest response to the producer.
    fn respond(&mut self, producer: usize, partition: usize) -> bool {
        let high = self.partitions[partition].high;
        let producer = &mut self.producers[producer];
        let batches = &mut producer.queues[partition].batches;
        // Responses arrive in request order. Any earlier batches have already been answered with an
        // error.
        let Some(at) = batches.iter().position(|b| b.state != State::Waiting) else {
            return false;
        };
        match batches[at].state {
            State::Appended(end) if end <= high => {
                let batch = batches.remove(at).expect("it is there");
                let overtaken = batches.drain(..at).flat_map(|batch| batch.records);
                producer
                    .reports
                    .extend(overtaken.map(|(seq, _)| delivered(seq, NO_OFFSET)));
                for (offset, (seq, event)) in (end - batch.records.len()..).zip(batch.records) {
                    match producer.transaction {
                        Some(transaction) => self.transactions.stored(transaction, event.id),
                        None => self.acked.push(event.id),
                    }
                    producer.reports.push(delivered(seq, offset as i64));
                }
            }
            State::Duplicate => {
                let batch = batches.remove(at).expect("it is there");
                producer.reports.extend(
                    batch
                        .records
                        .iter()
                        .map(|(seq, _)| delivered(*seq, NO_OFFSET)),
                );
            }
            State::Rejected(Rejected::Retriable) => batches[at].state = State::Waiting,
            State::Rejected(Rejected::OutOfOrder) if at > 0 => batches[at].state = State::Waiting,
            State::Rejected(Rejected::TooLarge) => {
                let batch = batches.remove(at).expect("it is there");
                assert!(
                    batch.records.len() == 1 || self.mixes,
                    "a large event is alone"
                );
                producer.reports.extend(
                    batch
                        .records
                        .iter()
                        .map(|(seq, event)| too_large(*seq, event)),
                );
                producer.give_up(partition);
            }
            State::Rejected(_) => producer.give_up(partition),
            _ => return false,
        }
        true
    }

    /// Picks a random producer and partition that have work to do.
    fn busy(&self, rng: &mut Rng) -> Option<(usize, usize)> {
        let queues = self
            .producers
            .iter()
            .enumerate()
            .flat_map(|(producer, of)| {
                of.queues
                    .iter()
                    .enumerate()
                    .map(move |(partition, partition_queue)| (producer, partition, partition_queue))
            });
        let busy: Vec<_> = queues
            .filter(|(_, _, partition_queue)| !partition_queue.is_idle())
            .map(|(p, n, _)| (p, n))
            .collect();
        rng.choice(busy)
    }

    /// Injects a random fault at a random producer or partition.
    pub fn fault(&mut self, rng: &mut Rng, now: Duration) {
        let Some((producer, partition)) = self.busy(rng) else {
            return;
        };
        match rng.u8(..16) {
            0..5 => {
                let _ = self.receive(
                    producer,
                    partition,
                    Some(State::Rejected(Rejected::Retriable)),
                    now,
                );
            }
            5..8 => self.lose_connections(Some(producer), partition, rng, now),
            8 | 9 => self.lose_leader(partition, rng, now),
            10 if rng.u8(..) < 100 => {
                let _ = self.receive(
                    producer,
                    partition,
                    Some(State::Rejected(Rejected::Fatal)),
                    now,
                );
            }
            10 => self.time_out(producer, partition),
            11 => self.fail_locally(producer, partition),
            12 if rng.u8(..) < 60 => {
                let _ = self.receive(producer, partition, Some(State::Duplicate), now);
            }
            12 => {
                // The topic is recreated. The model keeps the log, as the record of what consumers
                // have read.
                self.lose_leader(partition, rng, now);
                self.forget_producers(partition);
            }
            _ => self.forget_producers(partition),
        }
    }

    /// Expires the partition's producer state. `producer.id.expiration.ms` can have any value, but
    /// it spares producers with an open transaction (`ProducerStateManager.isProducerExpired`).
    fn forget_producers(&mut self, partition: usize) {
        if !self.has_open_transaction(partition) {
            self.partitions[partition].known.clear();
        }
    }

    fn has_open_transaction(&self, partition: usize) -> bool {
        let mut transactions = self.partitions[partition].written_in.iter().rev();
        transactions.any(|it| self.transactions.state(*it) == TransactionState::Open)
    }

    /// Drops connections: requests on the wire may or may not arrive, and all responses are lost.
    fn lose_connections(
        &mut self,
        only: Option<usize>,
        partition: usize,
        rng: &mut Rng,
        now: Duration,
    ) {
        for producer in 0..self.producers.len() {
            if only.is_some_and(|only| only != producer) {
                continue;
            }
            for _ in 0..rng.usize(..=IN_FLIGHT) {
                self.receive(producer, partition, None, now);
            }
            let producer = &mut self.producers[producer];
            let is_gone = producer.is_gone(partition);
            let partition_queue = &mut producer.queues[partition];
            if is_gone {
                partition_queue.batches.clear();
            }
            partition_queue
                .batches
                .iter_mut()
                .for_each(|batch| batch.state = State::Waiting);
        }
    }

    /// Elects another replica as the leader, which loses the records that were not replicated.
    fn lose_leader(&mut self, partition: usize, rng: &mut Rng, now: Duration) {
        self.lose_connections(None, partition, rng, now);
        let partition = &mut self.partitions[partition];
        let high = partition.high;
        partition.log.truncate(high);
        partition.written_in.truncate(high);
        partition.ends.retain(|end| *end <= high);
        for known in partition.known.values_mut() {
            known.batches.retain(|(_, _, end)| *end <= high);
        }
        partition.known.retain(|_, known| !known.batches.is_empty());
    }

    /// Makes the producer report its first batch as failed, whether or not the broker appended it.
    fn time_out(&mut self, producer: usize, partition: usize) {
        let producer = &mut self.producers[producer];
        if !producer.is_gone(partition) && !producer.queues[partition].batches.is_empty() {
            producer.give_up(partition);
        }
    }

    /// Fails records that were never sent, without a fatal error in the producer.
    fn fail_locally(&mut self, producer: usize, partition: usize) {
        let producer = &mut self.producers[producer];
        let partition_queue = &mut producer.queues[partition];
        if partition_queue.batches.is_empty() && !partition_queue.queue.is_empty() {
            producer.failed_locally = true;
            producer.reports.extend(
                partition_queue
                    .queue
                    .drain(..)
                    .flatten()
                    .map(|(seq, _)| failed(seq)),
            );
        }
    }

    /// Expires producers that were idle for a day. No request stays on the wire for that long.
    pub fn forget(&mut self, now: Duration) {
        for producer in self.producers.iter_mut().filter(|producer| producer.gone) {
            producer
                .queues
                .iter_mut()
                .for_each(|partition_queue| partition_queue.batches.clear());
        }
        for partition in 0..PARTITIONS {
            if !self.has_open_transaction(partition) {
                let known = &mut self.partitions[partition].known;
                known.retain(|_, known| now < known.last + PRODUCER_EXPIRATION);
            }
        }
    }
}

impl Partition {
    fn append(
        &mut self,
        producer: usize,
        transaction: Option<usize>,
        batch: &Batch,
        now: Duration,
    ) -> State {
        let count = batch.records.len() as u32;
        if let Some(known) = self.known.get(&producer) {
            let same = known
                .batches
                .iter()
                .rev()
                .take(IN_FLIGHT)
                .find(|b| (b.0, b.1) == (batch.base, count));
            if let Some((_, _, end)) = same {
                return State::Appended(*end);
            }
            if known
                .batches
                .back()
                .is_some_and(|(base, count, _)| base + count != batch.base)
            {
                return State::Rejected(Rejected::OutOfOrder);
            }
        }
        self.log
            .extend(batch.records.iter().map(|(_, event)| *event));
        self.written_in.resize(self.log.len(), transaction);
        self.ends.push(self.log.len());
        let known = self.known.entry(producer).or_default();
        known.batches.push_back((batch.base, count, self.log.len()));
        known.last = now;
        State::Appended(self.log.len())
    }
}

impl Producer {
    pub fn is_idle(&self) -> bool {
        self.waiting == 0 && self.queues.iter().all(PartitionQueue::is_idle)
    }

    fn dispatch(&mut self) {
        while let Some(batch) = self.batches.next_batch(Duration::ZERO) {
            self.waiting -= batch.records.len();
            let records = batch
                .records
                .into_iter()
                .map(|queued| (queued.seq, queued.record));
            self.queues[batch.partition as usize]
                .queue
                .push_back(records.collect());
        }
    }

    fn close(&mut self) {
        self.batches.close();
        (self.waiting, self.fatal) = (0, true);
    }

    pub fn has_failed(&self) -> bool {
        self.fatal || self.failed_locally || self.gone
    }

    /// Fails the partition's first batch, and with it everything that its member of the pool has not had acknowledged.
    fn give_up(&mut self, partition: usize) {
        for at in (partition..partition + PARTITIONS).map(|at| at % PARTITIONS) {
            if at % self.pool != partition % self.pool {
                continue;
            }
            let partition_queue = &mut self.queues[at];
            partition_queue.has_given_up = true;
            for batch in &mut partition_queue.batches {
                self.reports
                    .extend(batch.records.iter().map(|(seq, _)| failed(*seq)));
            }
            self.reports.extend(
                partition_queue
                    .queue
                    .drain(..)
                    .flatten()
                    .map(|(seq, _)| failed(seq)),
            );
            // A batch on the wire may still arrive, but produces no second report.
            partition_queue
                .batches
                .retain(|batch| batch.state == State::Sent);
        }
        if self.queues.iter().all(|queue| queue.has_given_up) {
            (self.fatal, self.gone) = (true, true);
        }
    }

    fn is_gone(&self, partition: usize) -> bool {
        self.gone || self.queues[partition].has_given_up
    }
}

impl PartitionQueue {
    fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.batches.is_empty()
    }
}

fn delivered(seq: Seq, offset: i64) -> Report {
    if is_acknowledgement(offset) {
        Report::Acked(seq)
    } else {
        failed(seq)
    }
}

fn failed(seq: Seq) -> Report {
    Report::Failed {
        seq,
        why: Box::new(DeliveryError::Other("delivery failed".to_owned())),
    }
}

fn too_large(seq: Seq, event: &Event) -> Report {
    let why = DeliveryError::Rejected {
        objection: Objection::Size,
        event_id: event.id.to_string(),
        key: Some(event.key.to_string()),
        bytes: event.bytes.into(),
        reason: "too large".to_owned(),
    };
    Report::Failed {
        seq,
        why: Box::new(why),
    }
}
