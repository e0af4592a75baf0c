//! The records in flight: whether another one may be sent, and when a Kafka transaction ends.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::core::delivery::progress::{InFlight, Progress, Seq};
use crate::core::mapping::routing::{Partition, Routed, Router};
use crate::core::mapping::row::Event;
use crate::core::mapping::topics::TopicIndex;
use crate::core::wal::event_position::EventPosition;

/// Positions and acknowledged events may queue up behind an unacknowledged event, up to this many windows.
const QUEUED_WINDOWS: usize = 4;
/// A Kafka transaction holds at most this many windows.
const TRANSACTION_WINDOWS: usize = 10;

#[derive(Debug, Clone, Copy)]
pub struct WindowLimits {
    pub events: usize,
    pub bytes: usize,
    /// A larger record must be acknowledged before anything else is sent, because the broker may reject it. Only the
    /// broker can tell when batches are compressed. In bytes of a batch of one.
    pub alone_over_bytes: usize,
    /// Whether the topics' size limits are known.
    pub knows_topic_limits: bool,
}

#[derive(Default)]
pub struct Window {
    /// `None` if the caller sends nothing, or limits the records in flight itself.
    pub(in crate::core) limits: Option<WindowLimits>,
    pub(crate) progress: Progress,
    topics: Vec<TopicState>,
    /// The last record, if it must be acknowledged before another one is sent.
    alone: Option<Seq>,
    /// This many more records are sent alone.
    one_by_one: usize,
    /// The last event that might have caused a rejection. Later ones are batched, whatever `one_by_one` is.
    last_suspect: Option<EventPosition>,
    /// The first record of each partition, until it is acknowledged. Nothing follows it meanwhile, so that a topic which
    /// rejects every record names one event. Order does not depend on this: see [`super::batches`].
    firsts: BTreeMap<Seq, Partition>,
    /// A failed record that has shared its request with those of other partitions.
    accompanied: Option<Seq>,
    pub(crate) blocked: BTreeSet<Partition>,
    /// `None` without Kafka transactions: an acknowledgement then counts at once.
    transaction: Option<KafkaTransaction>,
}

#[derive(Default, Clone)]
struct TopicState {
    /// A size limit that was learned from a rejected batch.
    batch_bytes: Option<usize>,
    /// Whether a record was sent, by partition.
    used: Vec<bool>,
}

/// The open Kafka transaction. Its commit acknowledges all of its events.
#[derive(Default)]
struct KafkaTransaction {
    longest: Duration,
    /// Nothing more is about to come, so the transaction need not wait for it.
    is_caught_up: bool,
    /// When its first event was sent.
    since: Option<Duration>,
    acknowledged_events: usize,
    acknowledged_bytes: usize,
    phase: Phase,
}

#[derive(Default, Clone, Copy, PartialEq)]
enum Phase {
    #[default]
    Open,
    /// It takes no more events, and waits for their acknowledgements.
    Closed,
    Committing,
}

impl Window {
    /// Publishes in Kafka transactions from now on. While more events follow, each lasts for `longest`.
    pub fn use_transactions(&mut self, longest: Duration) {
        self.transaction = Some(KafkaTransaction {
            longest,
            ..KafkaTransaction::default()
        });
    }

    pub fn is_transactional(&self) -> bool {
        self.transaction.is_some()
    }

    /// Notes whether the source has nothing more for now, which makes the Kafka transaction due at once.
    pub fn set_caught_up(&mut self, is_caught_up: bool) {
        if let Some(transaction) = &mut self.transaction {
            transaction.is_caught_up = is_caught_up;
        }
    }

    /// Sends each record alone, to find the one that the broker rejects, for as many as may have been in flight with it.
    pub fn send_one_by_one(&mut self) {
        self.one_by_one = self
            .limits
            .map_or(0, |limits| limits.events.saturating_mul(QUEUED_WINDOWS + 1));
    }

    /// Works like [`Window::send_one_by_one`], but ends after the event at `last_suspect`.
    pub(in crate::core) fn send_one_by_one_through(&mut self, last_suspect: EventPosition) {
        self.send_one_by_one();
        self.last_suspect = Some(last_suspect);
    }

    /// Returns the last event to be sent alone, until batching resumes.
    pub(in crate::core) fn last_suspect(&self) -> Option<EventPosition> {
        self.last_suspect.filter(|_| self.one_by_one > 0)
    }

    /// Ends [`Window::send_one_by_one`] early.
    pub fn resume_batching(&mut self) {
        self.one_by_one = 0;
    }

    pub(in crate::core) fn limit_batches(&mut self, topic: TopicIndex, bytes: usize) {
        let limit = &mut self.topic(topic).batch_bytes;
        *limit = Some(limit.map_or(bytes, |limit| limit.min(bytes)));
    }

    fn topic(&mut self, topic: TopicIndex) -> &mut TopicState {
        if self.topics.len() <= topic {
            self.topics.resize(topic + 1, TopicState::default());
        }
        &mut self.topics[topic]
    }

    /// Adds the record of an event, which is about to be sent.
    #[inline(always)]
    pub(in crate::core) fn add(
        &mut self,
        event: &Event<'_>,
        routed: &Routed<'_>,
        router: &Router,
        now: Duration,
    ) -> Seq {
        let seq = self.progress.publish(InFlight {
            bytes: routed.bytes.try_into().unwrap_or(u32::MAX),
            place: event.origin.place,
            table: event.format.table,
            commit_time_micros: event.origin.commit_time_micros,
        });
        let Some(limits) = self.limits else {
            return seq;
        };
        let topic_limit = router.topics.get(routed.topic).limits.topic;
        let topic = self.topic(routed.topic);
        let exceeds =
            |limit: Option<usize>| limit.is_some_and(|limit| routed.record.batch_bytes > limit);
        let is_large = [
            Some(limits.alone_over_bytes),
            topic_limit,
            topic.batch_bytes,
        ]
        .into_iter()
        .any(exceeds);
        let partition =
            usize::try_from(routed.record.partition).expect("every record has a partition");
        if topic.used.len() <= partition {
            topic.used.resize(partition + 1, false);
        }
        if !std::mem::replace(&mut topic.used[partition], true) {
            self.firsts.insert(seq, routed.partition());
            self.blocked.insert(routed.partition());
        }
        if (self.last_suspect()).is_some_and(|last| event.origin.place > last) {
            self.resume_batching();
        }
        self.alone = (is_large || self.one_by_one > 0).then_some(seq);
        self.one_by_one = self.one_by_one.saturating_sub(1);
        if let Some(transaction) = &mut self.transaction {
            assert!(
                transaction.phase == Phase::Open,
                "a record is added to a closed Kafka transaction"
            );
            transaction.since.get_or_insert(now);
        }
        seq
    }

    #[inline]
    pub(in crate::core) fn acknowledge(&mut self, seq: Seq) {
        match &mut self.transaction {
            None => self.progress.acked(seq),
            Some(transaction) => {
                let event = self
                    .progress
                    .in_flight(seq)
                    .expect("an acknowledged event is in flight");
                transaction.acknowledged_events += 1;
                transaction.acknowledged_bytes += event.bytes as usize;
            }
        }
        if !self.firsts.is_empty()
            && let Some(partition) = self.firsts.remove(&seq)
        {
            self.blocked.remove(&partition);
        }
    }

    /// Notes that a record has shared its request, so that it is not blamed for the rejection. Call this
    /// just before its failure is reported.
    pub fn note_accompanied(&mut self, seq: Seq) {
        self.accompanied = Some(seq);
    }

    /// Returns whether a record was the only one in its request.
    pub(in crate::core) fn was_alone(&self, seq: Seq) -> bool {
        let has_own_batch = self.alone == Some(seq) || self.firsts.contains_key(&seq);
        has_own_batch && self.accompanied != Some(seq)
    }

    /// Returns the number and size of the records that the broker has not acknowledged.
    pub(in crate::core) fn unacknowledged(&self) -> (usize, usize) {
        let transaction = self.transaction.as_ref();
        (
            self.progress.in_flight_events()
                - transaction.map_or(0, |open| open.acknowledged_events),
            self.progress.in_flight_bytes() - transaction.map_or(0, |open| open.acknowledged_bytes),
        )
    }

    /// Returns whether the producer may be given another record.
    pub(in crate::core) fn has_capacity(&self) -> bool {
        let (events, bytes) = self.unacknowledged();
        (events == 0 || self.alone.is_none())
            && self
                .limits
                .is_none_or(|limits| events < limits.events && bytes < limits.bytes)
            && !self.is_closed()
    }

    /// Returns whether too much is queued behind the oldest event in flight.
    pub(in crate::core) fn is_full(&self) -> bool {
        // A Kafka transaction must commit before `one_by_one` runs out. Otherwise the same batch could
        // abort it in every attempt.
        let windows = if self.is_transactional() && self.one_by_one == 0 {
            TRANSACTION_WINDOWS
        } else {
            QUEUED_WINDOWS
        };
        self.limits
            .is_some_and(|limits| self.progress.queued() >= limits.events.saturating_mul(windows))
    }

    /// Returns when the open Kafka transaction is to end at the latest, if it has events.
    pub(in crate::core) fn commit_due(&self) -> Option<Duration> {
        let open = self
            .transaction
            .as_ref()
            .filter(|transaction| transaction.phase == Phase::Open)?;
        Some(
            open.since?
                + if open.is_caught_up {
                    Duration::ZERO
                } else {
                    open.longest
                },
        )
    }

    /// Returns whether the open Kafka transaction has lasted long enough, or is full.
    pub fn is_commit_due(&self, now: Duration) -> bool {
        self.commit_due()
            .is_some_and(|due| due <= now || self.is_full())
    }

    /// Accepts no more records until the Kafka transaction is committed.
    pub(in crate::core) fn close(&mut self) {
        if let Some(transaction) = self
            .transaction
            .as_mut()
            .filter(|open| open.phase == Phase::Open)
        {
            transaction.phase = Phase::Closed;
        }
    }

    fn is_closed(&self) -> bool {
        self.transaction
            .as_ref()
            .is_some_and(|transaction| transaction.phase != Phase::Open)
    }

    /// Returns `true` once, when the Kafka transaction is closed and all of its events are acknowledged.
    ///
    /// The witness record must not be sent earlier: a delayed EndTxn request of an earlier transaction could commit it
    /// without the events that it reports as published.
    pub(in crate::core) fn begin_commit(&mut self) -> bool {
        let is_acknowledged = self.unacknowledged().0 == 0;
        let ready = self
            .transaction
            .as_mut()
            .filter(|open| open.phase == Phase::Closed && is_acknowledged);
        ready
            .map(|transaction| transaction.phase = Phase::Committing)
            .is_some()
    }

    /// Notes that the Kafka transaction is committed, and with it every event in flight.
    pub fn committed(&mut self) {
        if let Some(KafkaTransaction {
            longest,
            is_caught_up,
            ..
        }) = self.transaction
        {
            self.transaction = Some(KafkaTransaction {
                longest,
                is_caught_up,
                ..KafkaTransaction::default()
            });
        }
        self.progress.committed();
    }
}
