//! Brokers and a coordinator. As before KIP-890, a leader does not ask whether a transaction is open.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use outbox_tailer::core::sender::Answer;
use outbox_tailer::core::sender::codes::*;
use outbox_tailer::core::sender::leaders::TopicLeaders;
use outbox_tailer::core::sender::transaction::{Call, Identity};

use super::{BROKERS, Dice, Event, Fault, PARTITIONS, Records, WITNESS_PARTITION, index};

const MESSAGE_TOO_LARGE: Code = 10;
const OUT_OF_ORDER_SEQUENCE_NUMBER: Code = 45;
const DUPLICATE_SEQUENCE_NUMBER: Code = 46;
const INVALID_PRODUCER_EPOCH: Code = 47;
const INVALID_TXN_STATE: Code = 48;
const UNKNOWN_PRODUCER_ID: Code = 59;
const INVALID_RECORD: Code = 87;
pub const PERMANENT: [Code; 8] = [
    INVALID_RECORD,
    MESSAGE_TOO_LARGE,
    TOPIC_AUTHORIZATION_FAILED,
    OUT_OF_ORDER_SEQUENCE_NUMBER,
    DUPLICATE_SEQUENCE_NUMBER,
    INVALID_PRODUCER_EPOCH,
    INVALID_TXN_STATE,
    UNKNOWN_PRODUCER_ID,
];

#[derive(Debug, Clone, PartialEq)]
pub struct WireBatch {
    pub partition: usize,
    pub sequence: i32,
    pub records: Records,
}

impl WireBatch {
    pub fn next_sequence(&self) -> i32 {
        self.sequence.wrapping_add(self.records.len() as i32) & i32::MAX
    }
}

#[derive(Debug)]
pub enum Message {
    Produce(i32, Identity, Vec<WireBatch>),
    Metadata(i32, Vec<Arc<str>>),
    Call(Call),
}

#[derive(Debug)]
pub enum Reply {
    Produced(Answer<'static>),
    Leaders(Vec<(&'static str, TopicLeaders)>),
    Initialized(Result<Identity, Code>),
    Added(BTreeMap<(&'static str, i32), Code>),
    Ended(Code),
}

#[derive(Default)]
struct Producer {
    epoch: i16,
    /// The batches of this epoch, with their offsets.
    batches: Vec<(WireBatch, i64)>,
}

impl Producer {
    fn raise_epoch(&mut self, epoch: i16) {
        if epoch > self.epoch {
            (self.epoch, self.batches) = (epoch, Vec::new());
        }
    }
}

#[derive(Default)]
pub struct Partition {
    pub log: Records,
    /// The events that belong here, and how many of them have been appended.
    expected: Records,
    reached: usize,
    uncommitted: Records,
    committed: Records,
    producers: BTreeMap<i64, Producer>,
}

/// The leader and the leader epoch of each partition.
type Leaders = [(i32, i32); PARTITIONS.len()];

#[derive(Default)]
pub struct Cluster {
    pub partitions: [Partition; PARTITIONS.len()],
    pub is_transactional: bool,
    pub denies_witness: bool,
    leaders: Leaders,
    /// A broker that is cut off for good, and what it still believes.
    fenced: Option<(i32, Leaders)>,
    producer_id: i64,
    epoch: i16,
    added: BTreeSet<usize>,
    /// Whether the last transaction of this epoch was committed.
    last_end: Option<bool>,
}

impl Cluster {
    pub fn new(events: &[Event], dice: &mut Dice) -> Self {
        let mut cluster = Cluster {
            is_transactional: dice.rng.bool(),
            leaders: PARTITIONS.map(|_| (dice.rng.i32(0..BROKERS), 0)),
            ..Cluster::default()
        };
        for (number, event) in events.iter().enumerate() {
            cluster.partitions[event.partition].expected.push(number);
        }
        cluster
    }

    /// Returns the last committed witness record.
    pub fn witness(&self) -> usize {
        *self.partitions[WITNESS_PARTITION]
            .committed
            .last()
            .unwrap_or(&0)
    }

    pub fn is_fenced(&self, broker: i32) -> bool {
        self.fenced.is_some_and(|(fenced, _)| fenced == broker)
    }

    pub fn disturb(&mut self, has_late_requests: bool, dice: &mut Dice) {
        if self.fenced.is_none() && dice.strikes(Fault::FencedBroker, 100) {
            self.fenced = Some((dice.rng.i32(0..BROKERS), self.leaders));
        }
        for at in 0..PARTITIONS.len() {
            let (leader, epoch) = self.leaders[at];
            if self.is_fenced(leader) || dice.strikes(Fault::LeaderChange, 100) {
                let healthy = Vec::from_iter((0..BROKERS).filter(|it| !self.is_fenced(*it)));
                self.leaders[at] = (dice.pick(&healthy), epoch + 1);
            }
            // Transactions rely on a producer's state to outlast its requests and its open transaction.
            let is_kept = self.is_transactional && (has_late_requests || self.added.contains(&at));
            if !is_kept && dice.strikes(Fault::ForgottenProducer, 10) {
                self.partitions[at].producers.clear();
            }
        }
    }

    /// Returns `None` if the broker never answers.
    pub fn serve(&mut self, message: &Message, dice: &mut Dice) -> Option<Reply> {
        Some(match message {
            Message::Produce(broker, ..) if self.is_fenced(*broker) => return None,
            Message::Produce(_, _, batches) if dice.strikes(Fault::RejectedRequest, 60) => {
                let reject =
                    |batch: &WireBatch| (PARTITIONS[batch.partition], (INVALID_RECORD, -1));
                Reply::Produced(Answer {
                    partitions: batches.iter().map(reject).collect(),
                    ..Answer::default()
                })
            }
            Message::Produce(broker, identity, batches) => {
                let results = batches.iter().filter_map(|batch| {
                    Some((
                        PARTITIONS[batch.partition],
                        self.produce(*broker, *identity, batch, dice)?,
                    ))
                });
                let partitions = results.collect();
                let throttle = match dice.strikes(Fault::Throttling, 10) {
                    true => dice.pause(300),
                    false => Duration::ZERO,
                };
                let mut leaders = BTreeMap::from_iter(PARTITIONS.into_iter().zip(self.leaders));
                leaders.retain(|_, (leader, _)| {
                    leader != broker && dice.strikes(Fault::NamedLeader, 2)
                });
                Reply::Produced(Answer {
                    partitions,
                    leaders,
                    throttle,
                })
            }
            Message::Metadata(broker, topics) => self.metadata(*broker, topics, dice),
            Message::Call(call) => self.coordinate(call, dice),
        })
    }

    fn metadata(&self, broker: i32, topics: &[Arc<str>], dice: &mut Dice) -> Reply {
        let stale = self
            .fenced
            .filter(|_| dice.note(Fault::StaleMetadata, self.is_fenced(broker)));
        let leaders = stale.map_or(self.leaders, |(_, leaders)| leaders);
        let mut found = BTreeMap::<_, BTreeMap<_, _>>::new();
        for ((topic, id), (leader, epoch)) in PARTITIONS.into_iter().zip(leaders) {
            if topics.contains(&topic.into()) {
                let leader = if dice.strikes(Fault::NoLeader, 10) {
                    -1
                } else {
                    leader
                };
                found.entry(topic).or_default().insert(id, (leader, epoch));
            }
        }
        Reply::Leaders(
            found
                .into_iter()
                .map(|(topic, it)| match dice.strikes(Fault::MetadataError, 10) {
                    true => (topic, Err(UNKNOWN_SERVER_ERROR)),
                    false => (topic, Ok(it)),
                })
                .collect(),
        )
    }

    fn produce(
        &mut self,
        broker: i32,
        identity: Identity,
        batch: &WireBatch,
        dice: &mut Dice,
    ) -> Option<(Code, i64)> {
        let retriable = [
            NOT_ENOUGH_REPLICAS,
            KAFKA_STORAGE_ERROR,
            UNKNOWN_TOPIC_OR_PARTITION,
        ];
        if self.leaders[batch.partition].0 != broker {
            Some((NOT_LEADER_OR_FOLLOWER, -1))
        } else if dice.strikes(Fault::ErrorBeforeAppend, 12) {
            Some((dice.pick(&retriable), -1))
        } else if dice.strikes(Fault::Truncation, 20) {
            Some((
                REQUEST_TIMED_OUT,
                self.partitions[batch.partition].log.len() as i64,
            ))
        } else if dice.strikes(Fault::PermanentError, 40) {
            Some((dice.pick(&PERMANENT), -1))
        } else if dice.strikes(Fault::NoOffset, 100) {
            Some((NONE, -1))
        } else if dice.strikes(Fault::OmittedPartition, 100) {
            None
        } else {
            dice.note(
                Fault::WrappedSequence,
                batch.next_sequence() < batch.sequence,
            );
            Some(match self.append(identity, batch) {
                Ok(offset) if dice.strikes(Fault::ErrorAfterAppend, 12) => (
                    dice.pick(&[REQUEST_TIMED_OUT, NOT_ENOUGH_REPLICAS_AFTER_APPEND]),
                    offset,
                ),
                Ok(offset) => (NONE, offset),
                Err(code) => (code, -1),
            })
        }
    }

    fn append(&mut self, identity: Identity, batch: &WireBatch) -> Result<i64, Code> {
        let partition = &mut self.partitions[batch.partition];
        let producer = partition.producers.entry(identity.producer_id).or_default();
        if identity.epoch < producer.epoch {
            return Err(INVALID_PRODUCER_EPOCH);
        }
        producer.raise_epoch(identity.epoch);
        let mut recent = producer.batches.iter().rev().take(5);
        if let Some((_, offset)) = recent.find(|(it, _)| it.sequence == batch.sequence) {
            return Ok(*offset);
        }
        if producer
            .batches
            .last()
            .is_some_and(|(it, _)| it.next_sequence() != batch.sequence)
        {
            return Err(OUT_OF_ORDER_SEQUENCE_NUMBER);
        }
        if self.is_transactional {
            let is_open = identity.epoch == self.epoch && self.added.contains(&batch.partition);
            assert!(is_open, "a batch is appended outside its transaction");
            partition.uncommitted.extend(&batch.records);
        }
        for record in &batch.records {
            if let Some(next) = partition.expected.get(partition.reached) {
                assert!(record <= next, "event {record} overtakes event {next}");
                partition.reached += usize::from(record == next);
            }
        }
        let offset = partition.log.len() as i64;
        partition.log.extend(&batch.records);
        producer.batches.push((batch.clone(), offset));
        Ok(offset)
    }

    fn coordinate(&mut self, call: &Call, dice: &mut Dice) -> Reply {
        let busy = [
            CONCURRENT_TRANSACTIONS,
            COORDINATOR_LOAD_IN_PROGRESS,
            NOT_COORDINATOR,
        ];
        let error = match call {
            _ if dice.strikes(Fault::BusyCoordinator, 6) => Some(dice.pick(&busy)),
            Call::InitProducerId => None,
            Call::AddPartitions(identity, _) | Call::End { identity, .. } => {
                (identity.epoch != self.epoch).then_some(INVALID_PRODUCER_EPOCH)
            }
        };
        match call {
            Call::InitProducerId => {
                Reply::Initialized(error.map_or_else(|| Ok(self.initialize()), Err))
            }
            Call::AddPartitions(_, names) => {
                let wanted = Vec::from_iter(names.iter().map(|(topic, id)| index(topic, *id)));
                let is_denied = self.denies_witness && wanted.contains(&WITNESS_PARTITION);
                if error.is_none() && !is_denied {
                    self.added.extend(&wanted);
                }
                let code = |at| match (is_denied, at) {
                    (false, _) => NONE,
                    (true, WITNESS_PARTITION) => TOPIC_AUTHORIZATION_FAILED,
                    (true, _) => OPERATION_NOT_ATTEMPTED,
                };
                let result = |at: usize| (PARTITIONS[at], error.unwrap_or(code(at)));
                Reply::Added(wanted.into_iter().map(result).collect())
            }
            Call::End { commits, .. } => {
                dice.note(Fault::Abort, !commits);
                Reply::Ended(match error.unwrap_or_else(|| self.end(*commits)) {
                    NONE if dice.strikes(Fault::ErrorAfterAppend, 12) => COORDINATOR_NOT_AVAILABLE,
                    code => code,
                })
            }
        }
    }

    fn initialize(&mut self) -> Identity {
        if self.is_transactional {
            self.epoch += 1;
            self.end(false);
            self.last_end = None;
        } else {
            self.producer_id += 1;
        }
        Identity {
            producer_id: self.producer_id,
            epoch: self.epoch,
        }
    }

    /// Writes the markers. Only the partitions of the transaction learn of a new epoch.
    fn end(&mut self, commits: bool) -> Code {
        if self.added.is_empty() && self.last_end != Some(commits) {
            return INVALID_TXN_STATE;
        }
        self.last_end = Some(commits);
        for at in std::mem::take(&mut self.added) {
            let partition = &mut self.partitions[at];
            let producer = partition.producers.entry(self.producer_id).or_default();
            producer.raise_epoch(self.epoch);
            partition
                .committed
                .extend(partition.uncommitted.drain(..).filter(|_| commits));
        }
        let witness = self.witness();
        for partition in &self.partitions[..WITNESS_PARTITION] {
            let expected = partition.expected.iter().filter(|it| **it < witness);
            assert!(
                expected.eq(&partition.committed),
                "the committed events differ from the witness record"
            );
        }
        NONE
    }
}
