//! The decisions of the built-in sender, which puts a broker's ready partitions into one Produce request.
//!
//! It cannot leave a gap in a partition:
//!
//! - A partition has one unresolved batch; [`crate::core::batches`] explains why.
//! - A record is numbered when it is queued, and a batch cannot change once it has been sent.
//! - Only the partition's own answer, without an error and with an offset, resolves a batch.
//! - The first permanent error closes the sender. It never takes a new epoch.
//!
//! The caller has at most one request outstanding with each broker, one with the coordinator, and one
//! for metadata. It collects [`Sender::outcomes`] after every call.
//!
//! This file decides on Produce requests. `queues` holds the batches, `leaders` decides on metadata,
//! `coordinator` on the requests of a `transaction`, `codes` on retries, and `addresses` on connections.

pub mod addresses;
pub mod codes;
mod coordinator;
pub mod leaders;
pub mod limits;
pub mod queues;
pub mod transaction;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use self::codes::{Code, NONE, NOT_LEADER_OR_FOLLOWER, REQUEST_TIMED_OUT, Retry};
pub use self::limits::{Backoff, Limits};
use self::queues::{Batch, Entry, NO_EPOCH, NO_LEADER, Queues, Turn};
use self::transaction::{Completion, Identity, Transaction};
use crate::core::delivery::batches::is_acknowledgement;

/// An upper bound on what a request spends on a batch, besides its bytes and its topic's name.
const BATCH_OVERHEAD_BYTES: usize = 16;
/// How long a broker gets smaller requests after it has left one unanswered. That usually has another cause.
const HALVED_FOR: Duration = Duration::from_secs(60);
/// Halving ends at this fraction of [`Limits::safe_request_bytes`].
const HALVED_DIVISOR_MAX: usize = 16;

/// What to send next. Any other call of the sender can change that.
#[derive(Debug, PartialEq)]
pub enum Next<T> {
    Now(T),
    At(Duration),
    Nothing,
}

pub struct Request<R> {
    pub broker: i32,
    pub identity: Identity,
    /// One batch for each partition, longest waiting first.
    pub batches: Vec<Arc<Batch<R>>>,
    /// Whether it combines batches beyond [`Limits::safe_request_bytes`].
    is_large: bool,
    bytes: usize,
}

/// A broker's answer to a Produce request.
#[derive(Debug, Default)]
pub struct Answer<'a> {
    /// The error code and the offset, by topic and partition.
    pub partitions: BTreeMap<(&'a str, i32), (Code, i64)>,
    /// The leader and the leader epoch that the broker names for partitions that it does not lead (KIP-951).
    pub leaders: BTreeMap<(&'a str, i32), (i32, i32)>,
    /// How long the broker reads no further request, because of a quota (KIP-219).
    pub throttle: Duration,
}

pub enum Outcome<R> {
    /// The batch was appended at this offset.
    Acknowledged(Arc<Batch<R>>, i64),
    Failed(Arc<Batch<R>>, Failure),
    /// The result of [`Sender::fence`], [`Sender::commit`] or [`Sender::abort`]. A commit can also
    /// end with the failure of its witness record.
    Completed(Result<Completion, Code>),
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Failure {
    Broker(Code),
    /// The request had other batches too. A gateway can reject all of them for one invalid record.
    SharedRequest(Code),
    /// The request exceeded [`Limits::safe_request_bytes`], which might be its only fault.
    LargeRequest(Code),
    /// The coordinator rejects the producer, whatever it sends.
    Coordinator(Code),
    /// The answer omits the partition, or has neither an error nor an offset.
    NoOffset,
    /// The record exceeds the client's own limit, and was not sent.
    TooLarge,
}

/// The past Metadata requests, from which the next one follows.
#[derive(Default)]
struct Refreshes {
    /// When the last answer arrived.
    last: Duration,
    /// When all topics were last looked up.
    last_of_all: Duration,
    /// When the topics of the waiting batches were last looked up.
    last_of_waiting: Duration,
    /// How many answers in a row have changed nothing.
    fruitless: u32,
    /// Where the next request continues, so that the topics take turns.
    next_topic: usize,
}

/// The state of one producer epoch. `R` holds the records of a batch.
pub struct Sender<R> {
    pub outcomes: Vec<Outcome<R>>,
    /// How many batches had to be sent again.
    pub retries: u64,
    limits: Limits,
    queues: Queues<R>,
    refreshes: Refreshes,
    transaction: Transaction,
    throttled_until: BTreeMap<i32, Duration>,
    /// The lower limit for the requests of a broker that has left one unanswered, and when that ends.
    halved: BTreeMap<i32, (usize, Duration)>,
    is_closed: bool,
}

impl<R: Default> Sender<R> {
    /// Creates a sender. With a `witness_topic`, it publishes in Kafka transactions.
    pub fn new(limits: Limits, witness_topic: Option<&str>) -> Self {
        let mut queues = Queues::new(limits);
        let witness = witness_topic.map(|topic| queues.index(topic, 0));
        Sender {
            outcomes: Vec::new(),
            retries: 0,
            limits,
            queues,
            refreshes: Refreshes::default(),
            transaction: Transaction::new(witness),
            throttled_until: BTreeMap::new(),
            halved: BTreeMap::new(),
            is_closed: false,
        }
    }

    /// Lowers the size limit of one topic's batches.
    pub fn limit_topic(&mut self, topic: &str, bytes: usize) {
        let topic = self.queues.topic(topic);
        topic.batch_bytes = topic.batch_bytes.min(bytes);
    }

    /// Keeps all further requests within [`Limits::safe_request_bytes`].
    pub fn reduce_requests(&mut self) {
        self.limits.request_bytes = self
            .limits
            .request_bytes
            .min(self.limits.safe_request_bytes);
    }

    /// Returns the most that a request holds, unless it has only one batch.
    pub fn request_bytes(&self) -> usize {
        self.limits.request_bytes
    }

    /// Queues a record, and returns the records of its batch, to which the caller appends it.
    pub fn push(&mut self, topic: &str, partition: i32, entry: Entry) -> &mut R {
        let index = self.queues.index(topic, partition);
        self.queues.push(index, entry)
    }

    /// Returns the next request for a broker. Pass it to [`Sender::answered`] or [`Sender::lost`].
    pub fn next_request(&mut self, broker: i32, now: Duration) -> Next<Request<R>> {
        let Some(identity) = self.transaction.identity.filter(|_| !self.is_closed) else {
            return Next::Nothing;
        };
        let waiting = self.queues.waiting_for(broker);
        let mut ready = Vec::from_iter(waiting.filter(|index| self.may_send(*index)));
        let Some(due) = ready.iter().map(|index| self.queues.due(*index)).min() else {
            return Next::Nothing;
        };
        let due = due.max(self.throttled_until(broker));
        if due > now {
            return Next::At(due);
        }
        // Batches that still linger go along. Those that back off do not.
        ready.retain(|index| self.queues.partitions[*index].retry_at <= now);
        let limit = match self.halved.get(&broker) {
            Some(&(halved, until)) if now < until => halved.min(self.limits.request_bytes),
            _ => self.limits.request_bytes,
        };
        let (mut batches, mut bytes) = (Vec::new(), 0);
        let mut is_large = false;
        for index in ready {
            let partition = &mut self.queues.partitions[index];
            let front = partition.front();
            if front.turn == Turn::Never {
                self.fail(index, Failure::TooLarge); // it is the oldest, so the request is empty
                return Next::Nothing;
            }
            let added = front.bytes + front.topic.len() + BATCH_OVERHEAD_BYTES;
            if bytes + added > limit && !batches.is_empty() {
                break;
            }
            bytes += added;
            is_large = bytes > self.limits.safe_request_bytes && !batches.is_empty();
            partition.sent_epoch = partition.leader_epoch;
            partition.is_in_flight = true;
            batches.push(partition.seal());
        }
        Next::Now(Request {
            broker,
            identity,
            batches,
            is_large,
            bytes,
        })
    }

    fn may_send(&self, index: usize) -> bool {
        let partition = &self.queues.partitions[index];
        let has_turn = partition.front().turn == Turn::Any || self.queues.oldest() == Some(index);
        has_turn && !partition.is_in_flight && self.transaction.covers(index)
    }

    /// Applies an answer. Its acknowledgements are reported first, and then its failures, oldest first.
    pub fn answered(&mut self, request: Request<R>, answer: &Answer<'_>, now: Duration) {
        self.throttled_until
            .insert(request.broker, now + answer.throttle);
        let rejection = match request.batches.len() {
            1 => Failure::Broker,
            _ if request.is_large => Failure::LargeRequest,
            _ => Failure::SharedRequest,
        };
        // A change of leaders has nothing to do with the size.
        let is_rejection =
            |(code, _): &(Code, i64)| !matches!(*code, NONE | NOT_LEADER_OR_FOLLOWER);
        let is_incomplete = answer.partitions.len() < request.batches.len();
        if request.is_large && (is_incomplete || answer.partitions.values().any(is_rejection)) {
            self.reduce_requests();
        }
        // A gateway can reject a request for its size, although each batch would fit.
        let mut codes = answer.partitions.values().map(|(code, _)| *code);
        let is_split = !request.is_large
            && !is_incomplete
            && codes.all(|code| code == codes::MESSAGE_TOO_LARGE)
            && self.halve(&request, now);
        let mut failures = Vec::new();
        for batch in request.batches {
            let index = batch.index;
            self.queues.partitions[index].is_in_flight = false;
            match answer.partitions.get(&(&*batch.topic, batch.partition)) {
                Some(&(NONE, offset)) if is_acknowledgement(offset) => {
                    self.queues.resolve(index, now);
                    self.outcomes.push(Outcome::Acknowledged(batch, offset));
                }
                None | Some((NONE, _)) => failures.push((index, Failure::NoOffset)),
                Some(_) if is_split => self.retry(index, now),
                Some(&(code, _)) => match codes::of_produce(code) {
                    Retry::Never => failures.push((index, rejection(code))),
                    Retry::Here => {
                        // A proxy that has given up waiting might still pass the batch on.
                        self.queues.partitions[index].is_in_doubt |= code == REQUEST_TIMED_OUT;
                        self.retry(index, now);
                    }
                    Retry::Elsewhere => {
                        let named = answer.leaders.get(&(&*batch.topic, batch.partition));
                        if named.is_some_and(|leader| self.follow_leader(index, *leader)) {
                            self.retries += 1;
                        } else {
                            self.doubt_leader(index, request.broker);
                            self.retry(index, now);
                        }
                    }
                },
            }
        }
        for (index, why) in failures {
            self.fail(index, why);
        }
    }

    /// Takes back a request that got no answer. The broker might still append its batches.
    pub fn lost(&mut self, request: Request<R>, now: Duration) {
        if request.is_large {
            self.reduce_requests();
        }
        // A broker closes the connection at a request beyond its `socket.request.max.bytes`.
        self.halve(&request, now);
        for batch in request.batches {
            let partition = &mut self.queues.partitions[batch.index];
            (partition.is_in_flight, partition.is_in_doubt) = (false, true);
            self.retry(batch.index, now);
        }
    }

    /// Limits the broker's next requests to half of this one. Returns `false` if they cannot be smaller.
    fn halve(&mut self, request: &Request<R>, now: Duration) -> bool {
        let least = self.limits.safe_request_bytes / HALVED_DIVISOR_MAX;
        let can_shrink = request.batches.len() > 1 && request.bytes > least;
        if can_shrink {
            let halved = (least.max(request.bytes / 2), now + HALVED_FOR);
            self.halved.insert(request.broker, halved);
        }
        can_shrink
    }

    /// Returns whether an outstanding request should be abandoned, because a partition has moved. A
    /// broker that is frozen or fenced would never answer. `is_listed` says whether metadata still has it.
    ///
    /// Another leader alone is no proof: some services name one in each answer, to balance their load.
    pub fn is_misdirected(&self, request: &Request<R>, is_listed: bool) -> bool {
        request.batches.iter().any(|batch| {
            let partition = &self.queues.partitions[batch.index];
            let has_other_leader = ![request.broker, NO_LEADER].contains(&partition.leader);
            let has_new_epoch =
                partition.sent_epoch != NO_EPOCH && partition.leader_epoch > partition.sent_epoch;
            has_other_leader && (has_new_epoch || !is_listed)
        })
    }

    fn retry(&mut self, index: usize, now: Duration) {
        let partition = &mut self.queues.partitions[index];
        partition.failures = partition.failures.saturating_add(1);
        partition.retry_at = now + self.limits.backoff.after(partition.failures);
        self.retries += 1;
    }

    fn fail(&mut self, index: usize, why: Failure) {
        let batch = self.queues.partitions[index].seal();
        self.outcomes.push(Outcome::Failed(batch, why));
        self.close();
    }

    /// Stops sending for good. Only [`Sender::abort`] can still cause a request.
    pub fn close(&mut self) {
        self.is_closed = true;
    }

    pub fn throttled_until(&self, broker: i32) -> Duration {
        *self.throttled_until.get(&broker).unwrap_or(&Duration::ZERO)
    }

    pub fn has_unresolved(&self, topic: &str) -> bool {
        let mut waiting = self.queues.waiting();
        waiting.any(|index| &*self.queues.partitions[index].front().topic == topic)
    }

    /// Returns the number of records that are not acknowledged.
    pub fn records(&self) -> usize {
        self.queues.records
    }
}
