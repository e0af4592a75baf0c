//! Calls one sender as its tasks do, and judges it by what it has been given and told.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outbox_tailer::core::sender::addresses::{Rotation, Silences};
use outbox_tailer::core::sender::codes::{NONE, TOPIC_AUTHORIZATION_FAILED};
use outbox_tailer::core::sender::queues::{Batch, Entry, Turn};
use outbox_tailer::core::sender::transaction::{Call, Completion, Identity};
use outbox_tailer::core::sender::{Failure, Limits, Next, Outcome, Request, Sender};

use super::cluster::{Cluster, Message, PERMANENT, Reply, WireBatch};
use super::{BROKERS, Event, PARTITIONS, Records, WITNESS_PARTITION, index};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Peer {
    Leader(i32),
    Coordinator,
    Metadata,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Stage {
    Fencing,
    Open,
    Committing,
    Failed,
    Aborting,
    Over,
}

pub struct Session {
    pub stage: Stage,
    /// The next event to push.
    next: usize,
    events: Vec<Event>,
    sender: Sender<Records>,
    limits: Limits,
    identity: Option<Identity>,
    unacknowledged: BTreeSet<usize>,
    requests: BTreeMap<i32, Request<Records>>,
    unresolved: BTreeMap<usize, WireBatch>,
    sequences: [i32; PARTITIONS.len()],
    throttled_until: [Duration; BROKERS as usize],
    /// The broker to which the connection for metadata is open.
    metadata_broker: Option<i32>,
    rotation: Rotation<i32>,
    silences: Silences<i32>,
    has_sent_commit: bool,
    /// Whether an answer had a permanent error.
    is_rejected: bool,
}

fn on_wire(batch: &Batch<Records>) -> WireBatch {
    WireBatch {
        partition: index(&batch.topic, batch.partition),
        sequence: batch.sequence,
        records: batch.records.clone(),
    }
}

fn map<T>(next: Next<T>, send: impl FnOnce(T) -> Message) -> Next<Message> {
    match next {
        Next::Now(work) => Next::Now(send(work)),
        Next::At(due) => Next::At(due),
        Next::Nothing => Next::Nothing,
    }
}

impl Session {
    pub fn new(events: Vec<Event>, next: usize, limits: Limits, cluster: &Cluster) -> Self {
        let witness = cluster
            .is_transactional
            .then_some(PARTITIONS[WITNESS_PARTITION].0);
        let mut sender = Sender::new(limits, witness);
        sender.fence();
        Session {
            stage: witness.map_or(Stage::Open, |_| Stage::Fencing),
            next,
            events,
            sender,
            limits,
            identity: None,
            unacknowledged: BTreeSet::new(),
            requests: BTreeMap::new(),
            unresolved: BTreeMap::new(),
            sequences: PARTITIONS.map(|_| limits.first_sequence),
            throttled_until: Default::default(),
            metadata_broker: None,
            rotation: Rotation::default(),
            silences: Silences::new(),
            has_sent_commit: false,
            is_rejected: false,
        }
    }

    pub fn successor(&self, cluster: &Cluster) -> Self {
        Session::new(
            self.events.clone(),
            self.published(cluster),
            self.limits,
            cluster,
        )
    }

    pub fn published(&self, cluster: &Cluster) -> usize {
        match cluster.is_transactional {
            true => cluster.witness(),
            false => *self.unacknowledged.first().unwrap_or(&self.next),
        }
    }

    /// Pushes the events before `end`, and commits once they are acknowledged, or at once if `commits_early`.
    pub fn work(&mut self, end: usize, cluster: &Cluster, now: Duration, commits_early: bool) {
        if self.stage != Stage::Open {
            return;
        }
        for number in self.next..end {
            let Event {
                partition,
                bytes,
                turn,
            } = self.events[number];
            let (topic, id) = PARTITIONS[partition];
            let entry = Entry {
                seq: number as u64,
                bytes,
                turn,
                since: now,
            };
            self.sender.push(topic, id, entry).push(number);
            self.unacknowledged.insert(number);
            self.next += 1;
        }
        let is_due = commits_early || self.unacknowledged.is_empty();
        if cluster.is_transactional && is_due && self.next > cluster.witness() {
            self.sender
                .commit(1, now)
                .expect("an open transaction")
                .push(self.next);
            self.stage = Stage::Committing;
        }
    }

    /// Returns whether a request combines batches beyond half of the size that is usually safe.
    pub fn is_large(&self, message: &Message) -> bool {
        let Message::Produce(_, _, batches) = message else {
            return false;
        };
        let records = batches.iter().flat_map(|batch| &batch.records);
        let sizes = records.map(|it| self.events[*it].bytes);
        batches.len() > 1 && sizes.sum::<usize>() > self.limits.safe_request_bytes / 2
    }

    pub fn has_records(&self) -> bool {
        self.sender.records() > 0
    }

    pub fn abort(&mut self) {
        self.sender.abort();
        self.stage = Stage::Aborting;
    }

    pub fn is_misdirected(&self, broker: i32) -> bool {
        self.requests
            .get(&broker)
            .is_some_and(|it| self.sender.is_misdirected(it, true))
    }

    pub fn poll(&mut self, peer: Peer, now: Duration) -> Next<Message> {
        match peer {
            Peer::Leader(broker) if self.sender.needs(broker) || self.is_stopped() => {
                map(self.sender.next_request(broker, now), |it| {
                    self.produce(it, now)
                })
            }
            Peer::Coordinator if self.sender.needs_coordinator() => {
                map(self.sender.next_call(now), |it| self.call(it))
            }
            Peer::Metadata => map(self.sender.next_lookup(now), |it| {
                let listed = Vec::from_iter(0..BROKERS);
                let next = || {
                    self.rotation
                        .choose(&listed, &[0], &self.silences, now)
                        .unwrap()
                };
                Message::Metadata(*self.metadata_broker.get_or_insert_with(next), it)
            }),
            _ => Next::Nothing,
        }
    }

    fn is_stopped(&self) -> bool {
        matches!(self.stage, Stage::Failed | Stage::Aborting | Stage::Over)
    }

    fn call(&mut self, call: Call) -> Message {
        match call {
            Call::End { commits: false, .. } => {
                assert!(self.stage == Stage::Aborting, "nobody asked for the abort");
                assert!(!self.has_sent_commit, "an abort follows a commit");
            }
            _ if self.is_stopped() => panic!("a call follows the end of the session"),
            Call::End { .. } => self.has_sent_commit = true,
            Call::InitProducerId => assert!(self.identity.is_none(), "the epoch changes"),
            Call::AddPartitions(..) => {}
        }
        Message::Call(call)
    }

    fn produce(&mut self, request: Request<Records>, now: Duration) -> Message {
        let (broker, identity) = (request.broker, request.identity);
        assert!(!self.is_stopped(), "a batch follows the end of the session");
        assert!(
            now >= self.throttled_until[broker as usize],
            "a quota is ignored"
        );
        assert_eq!(Some(identity), self.identity);
        let batches = Vec::from_iter(request.batches.iter().map(|it| on_wire(it)));
        let bytes: usize = batches.iter().map(|it| self.check_batch(it)).sum();
        assert!(!batches.is_empty(), "a request is empty");
        assert!(
            batches.len() == 1 || bytes <= self.limits.request_bytes,
            "a request is too large"
        );
        self.requests.insert(broker, request);
        let mut seen = BTreeSet::new();
        let mut in_flight = self.requests.values().flat_map(|it| &it.batches);
        assert!(
            in_flight.all(|it| seen.insert((&it.topic, it.partition))),
            "a partition is in flight twice"
        );
        Message::Produce(broker, identity, batches)
    }

    /// Returns the size of the batch.
    fn check_batch(&mut self, batch: &WireBatch) -> usize {
        let WireBatch {
            partition,
            sequence,
            records,
        } = batch;
        let unresolved = self
            .unresolved
            .entry(*partition)
            .or_insert_with(|| batch.clone());
        assert_eq!(unresolved, batch, "another batch is unresolved");
        assert_eq!(
            *sequence, self.sequences[*partition],
            "wrong sequence number"
        );
        if *partition == WITNESS_PARTITION {
            assert!(
                self.unacknowledged.is_empty(),
                "the witness record precedes an acknowledgement"
            );
            return 1;
        }
        let events = || records.iter().map(|it| self.events[*it]);
        let is_oldest = records.iter().eq(self.unacknowledged.first());
        assert!(
            is_oldest || events().all(|it| it.turn == Turn::Any),
            "an oversized record does not wait"
        );
        let bytes = events().map(|it| it.bytes).sum();
        let fits = bytes <= self.limits.batch_bytes && records.len() <= self.limits.batch_records;
        assert!(fits || records.len() == 1, "a batch is too large");
        bytes
    }

    /// Passes on an answer, or the failure of a connection.
    pub fn receive(&mut self, peer: Peer, reply: Option<Reply>, now: Duration) {
        match (peer, reply) {
            (Peer::Leader(broker), reply) => {
                let request = self.requests.remove(&broker).unwrap();
                let Some(Reply::Produced(answer)) = reply else {
                    self.sender.unreachable(broker);
                    return self.sender.lost(request, now);
                };
                let mut results = answer.partitions.values();
                self.is_rejected |= results.len() < request.batches.len()
                    || results.any(|it| PERMANENT.contains(&it.0) || *it == (NONE, -1));
                self.throttled_until[broker as usize] = now + answer.throttle;
                let is_shared = request.batches.len() > 1;
                self.sender.answered(request, &answer, now);
                let mut outcomes = self.sender.outcomes.iter();
                let blames =
                    outcomes.any(|it| matches!(it, Outcome::Failed(_, Failure::Broker(_))));
                assert!(!(is_shared && blames), "a batch is blamed for its request");
            }
            (Peer::Metadata, reply) => {
                match reply {
                    Some(_) => self.rotation.answered(&mut self.silences),
                    None => self.rotation.timed_out(&mut self.silences, now),
                }
                if !matches!(reply, Some(Reply::Leaders(it)) if self.sender.looked_up(&it, now)) {
                    self.metadata_broker = None;
                }
            }
            (_, Some(Reply::Initialized(identity))) => {
                self.identity = identity.ok();
                self.sender.initialized(identity, now);
            }
            (_, Some(Reply::Added(codes))) => {
                let mut errors = codes
                    .values()
                    .filter(|it| **it != TOPIC_AUTHORIZATION_FAILED);
                self.is_rejected |= errors.any(|it| PERMANENT.contains(it));
                self.sender.added(&codes, now);
            }
            (_, Some(Reply::Ended(code))) => {
                self.is_rejected |= PERMANENT.contains(&code);
                self.sender.ended(code, now);
            }
            _ => self.sender.call_lost(now),
        }
    }

    pub fn check_outcomes(&mut self, cluster: &Cluster) {
        let mut last_failed = None;
        for outcome in std::mem::take(&mut self.sender.outcomes) {
            match outcome {
                Outcome::Acknowledged(batch, offset) => {
                    assert!(
                        last_failed.is_none(),
                        "a failure precedes an acknowledgement"
                    );
                    self.acknowledged(on_wire(&batch), offset, cluster);
                }
                Outcome::Failed(batch, why) => {
                    let is_denied = on_wire(&batch).partition == WITNESS_PARTITION
                        && cluster.denies_witness
                        && why == Failure::Broker(TOPIC_AUTHORIZATION_FAILED);
                    assert!(
                        self.is_rejected || is_denied,
                        "a batch fails without cause: {why:?}"
                    );
                    assert!(
                        last_failed < Some(batch.seqs[0]),
                        "failures are out of order"
                    );
                    last_failed = Some(batch.seqs[0]);
                    if !self.is_stopped() {
                        self.stage = Stage::Failed;
                    }
                }
                Outcome::Completed(Ok(completion)) => {
                    if self.stage == Stage::Committing {
                        assert_eq!(cluster.witness(), self.next, "the commit did not happen");
                    }
                    if completion == Completion::Continued {
                        assert!(matches!(self.stage, Stage::Fencing | Stage::Committing));
                        (self.stage, self.next) = (Stage::Open, cluster.witness());
                        self.has_sent_commit = false;
                    } else {
                        self.stage = Stage::Over;
                    }
                }
                Outcome::Completed(Err(code)) => {
                    assert!(self.is_rejected, "a call fails without cause: {code}");
                    self.stage = Stage::Over;
                }
            }
        }
        assert!(
            self.is_stopped() || !self.is_rejected,
            "a permanent error is not reported"
        );
    }

    fn acknowledged(&mut self, batch: WireBatch, offset: i64, cluster: &Cluster) {
        let found = cluster.partitions[batch.partition]
            .log
            .get(offset as usize..);
        assert!(
            found.is_some_and(|it| it.starts_with(&batch.records)),
            "an acknowledged batch is not in the log"
        );
        self.unacknowledged.retain(|it| !batch.records.contains(it));
        self.sequences[batch.partition] = batch.next_sequence();
        assert_eq!(self.unresolved.remove(&batch.partition), Some(batch));
    }
}
