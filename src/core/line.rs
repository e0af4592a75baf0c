//! The decisions of one session: whether to read on, what a report means, when the position is
//! written, what the slot is told, and when the session is over.
//!
//! Time is what has passed since the session began. The session does the I/O and asks here what to
//! do; so does the simulator (`tests/sim`), with time and I/O of its own.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::core::first::Firsts;
use crate::core::flush::Flush;
use crate::core::place::Lsn;
use crate::core::progress::{Position, Seq};
use crate::core::relay::{Input, Output, Poison, Relay, RelayError};
use crate::core::router::{TopicName, Unpublishable};
use crate::core::start_check::Held;
use crate::core::transactions::Transactions;

/// Foreign WAL below this is not worth a position write, unless somebody waits for that.
const IDLE_ADVANCE_BYTES: u64 = 64 << 10;
/// Whether somebody waits for the same WAL is asked again after this.
const OFFER_AGAIN: Duration = Duration::from_secs(1);
/// The same status is not sent more often: a server that shuts down asks in a tight loop.
const REPEAT_STATUS: Duration = Duration::from_millis(50);
/// Between two attempts to persist before the session ends.
const LAST_WRITES: Duration = Duration::from_millis(20);
/// At a stop, a transaction that is half published gets so much time to come to its end.
const LAST_TRANSACTION: Duration = Duration::from_secs(2);
/// A producer that has had no acknowledgement for this long is replaced.
const STUCK_LIMIT: Duration = Duration::from_secs(3600);
/// Positions and acknowledged events kept behind an unacknowledged one, in windows.
const QUEUED_WINDOWS: usize = 4;
/// The same of a Kafka transaction.
const TRANSACTION_WINDOWS: usize = 10;

/// What a session keeps within.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    pub window_events: usize,
    pub window_bytes: usize,
    /// A larger record may be refused by the broker, which only it can tell when batches are
    /// compressed: it must be acknowledged before anything else is sent. Bytes of a batch of one.
    pub alone_over_bytes: usize,
    /// Whether the topics' size limits are known.
    pub knows_limits: bool,
    pub position_interval: Duration,
    pub idle_interval: Duration,
    pub status_interval: Duration,
    pub silence_timeout: Duration,
    pub shutdown_timeout: Duration,
}

/// What the broker has said of one event.
#[derive(Debug)]
pub enum Report {
    Acked(Seq),
    Failed { seq: Seq, why: Box<DeliveryError> },
}

#[derive(Debug)]
pub enum DeliveryError {
    /// The broker takes no record of this size (or the event cannot be valid for it).
    Rejected {
        /// For its size, or for that of its batch.
        size: bool,
        event_id: String,
        key: Option<String>,
        bytes: usize,
        reason: String,
    },
    /// Larger than the client's limit, and so not sent.
    TooLarge { event_id: String, key: String, bytes: usize },
    /// Refused, and not for the event: for its time, although it is not old (a clock is wrong, or another event of its batch
    /// is too old), for a right that the user lacks, or for the topic's settings. That may last.
    Untaken(String),
    /// Anything that a new producer may get past.
    Other(String),
}

/// Why the line stops by itself.
#[derive(Debug)]
pub enum Fault {
    Event(Box<Poison>),
    /// The same where events are set aside: once its place is on record, the next stream does that there.
    ToSetAside(Box<Poison>),
    /// A batch of several events was refused: which of them is at fault is not known.
    Batch(String),
    Delivery(String),
    /// A report for an event that is not in flight.
    Unknown(Seq),
}

/// What the next session of this worker has to know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ended {
    /// The last position that was committed.
    pub persisted: Lsn,
    /// The last position that was asked for.
    pub requested: Lsn,
    /// The last event that the database has kept, set aside.
    pub set_aside: Option<Lsn>,
    /// The broker has refused a batch of several events: which of them is not known.
    pub batch_refused: bool,
}

/// Why the session ends although nothing has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lost {
    /// The server has said nothing for so long, although asked.
    Silent(Duration),
    /// The oldest event was not acknowledged for so long.
    Stuck(Duration),
}

/// A standby status update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Status {
    pub received: Lsn,
    pub flushed: Lsn,
    pub ask_reply: bool,
}

/// What is to be done about the position row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Write {
    Nothing,
    /// Look again then.
    At(Duration),
    Now(Advance),
}

/// What the row is to be moved to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Advance {
    pub position: Position,
    /// Only WAL of others lies before it, and little: the row stays where it is, unless somebody's commit
    /// waits for our confirmation. Our own writes make WAL, too, and must not lead to the next one.
    pub if_awaited: bool,
}

/// What is to be done next.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Act {
    /// Move the position row.
    Persist(Advance),
    /// Write this down in the witness: the row has it.
    Witness(Box<Held>),
    /// Commit the Kafka transaction, with this record for the witness in it; [`Line::committed`] says that it is done.
    Commit(Box<Held>),
    /// Tell the slot what both have.
    Tell(Status),
    /// Nothing until something happens, or it is time to look again. `reads`: whether more of the stream is wanted.
    Wait { reads: bool, until: Option<Duration> },
    /// End the session.
    End,
}

pub struct Line {
    pub relay: Relay,
    pub flush: Flush,
    batch_refused: bool,
    /// The broker takes no event like this one, which is not at fault.
    pub untaken: bool,
    /// What the witness was last to hold.
    record: Held,
    bounds: Bounds,
    received: Lsn,
    last_write: Duration,
    /// The last position that was to be written only if somebody waits for it, and when.
    last_offer: (Duration, Lsn),
    last_status: (Duration, Lsn),
    status_due: bool,
    last_heard: Duration,
    /// When a silent server was first asked whether it is there.
    asked: Option<Duration>,
    /// The oldest unacknowledged event, and since when it is that.
    oldest: (Seq, Duration),
    /// The last event sent, if it must be acknowledged before another one is sent.
    alone: Option<Seq>,
    /// The size limits of added topics, where they are below [`Bounds::alone_over_bytes`].
    small_topics: BTreeMap<String, usize>,
    firsts: Firsts,
    /// `None`: what the broker has acknowledged counts at once.
    transactions: Option<Transactions>,
    /// So many events still go one by one.
    one_by_one: usize,
    /// A delivery has failed.
    failed: bool,
    /// Set once the session is to end after what is in flight.
    ending: Option<Ending>,
    /// Nothing is left but to end.
    over: bool,
}

struct Ending {
    deadline: Duration,
    /// Whether to wait for acknowledgements; after a failed delivery none is to be expected.
    in_flight: bool,
    /// Until then a transaction that is half published goes on: all of it would be repeated.
    amid_events: Duration,
    /// Whether the position can still move.
    position: bool,
}

impl Line {
    pub fn new(relay: Relay, flush: Flush, bounds: Bounds) -> Self {
        Line {
            received: flush.position(),
            relay,
            flush,
            batch_refused: false,
            untaken: false,
            record: Held::nothing(),
            bounds,
            last_write: Duration::ZERO,
            last_offer: (Duration::ZERO, Lsn::from(0)),
            last_status: (Duration::ZERO, Lsn::from(0)),
            status_due: true,
            last_heard: Duration::ZERO,
            asked: None,
            oldest: (0, Duration::ZERO),
            alone: None,
            small_topics: BTreeMap::new(),
            firsts: Firsts::default(),
            transactions: None,
            one_by_one: 0,
            failed: false,
            ending: None,
            over: false,
        }
    }

    /// With which record the witness begins.
    pub fn bear_witness(&mut self, record: Held) {
        self.record = record;
    }

    /// Adds a topic that an event has led to.
    #[doc(hidden)]
    pub fn add_topic(&mut self, topic: TopicName) {
        if let Some(limit) = topic.limits.topic {
            self.limit_batches(&topic.name, limit);
        }
        self.relay.meet(topic);
    }

    /// Lowers the size above which a record for this topic is sent alone.
    #[doc(hidden)]
    pub fn limit_batches(&mut self, topic: &str, bytes: usize) {
        if bytes < *self.small_topics.get(topic).unwrap_or(&self.bounds.alone_over_bytes) {
            self.small_topics.insert(topic.to_owned(), bytes);
        }
    }

    /// Ends [`Line::go_one_by_one`] early.
    #[doc(hidden)]
    pub fn resume_batching(&mut self) {
        self.one_by_one = 0;
    }

    /// Each event is acknowledged before the next one is sent, to find the one that a broker refuses: for as many as may have
    /// been in flight with it.
    pub fn go_one_by_one(&mut self) {
        self.one_by_one = self.bounds.window_events.saturating_mul(QUEUED_WINDOWS + 1);
    }

    /// Publishes in Kafka transactions. While more is to come, one lasts for so long.
    pub fn publish_in_transactions(&mut self, longest: Duration) {
        self.transactions = Some(Transactions::new(longest));
    }

    /// Whether nothing more of the stream is to come for now.
    pub fn caught_up(&mut self, caught_up: bool) {
        if let Some(transactions) = &mut self.transactions {
            transactions.caught_up = caught_up;
        }
    }

    /// Gives one act after another, in the order of truth, until there is nothing to do but to wait. Each is taken for
    /// done, or begun: a row and a witness that are written say so by [`Line::persisted`] and [`Line::witnessed`].
    pub fn next_act(&mut self, now: Duration) -> Act {
        if self.over {
            return Act::End;
        }
        let mut until = match self.write(now) {
            Write::Now(advance) => return Act::Persist(advance),
            Write::At(due) => Some(due),
            Write::Nothing => None,
        };
        if let Some(transactions) = &self.transactions {
            if self.commits(transactions, now) {
                self.commit();
            }
            if self.moves_position() && self.begin_commit() {
                return Act::Commit(self.record_of_commit());
            }
            let due = self.transactions.as_ref().and_then(Transactions::due);
            until = until.into_iter().chain(due.filter(|due| *due > now)).min();
        } else if let Some(lsn) = self.flush.witness() {
            return Act::Witness(self.record_of(lsn));
        }
        if let Some(status) = self.due_status(now) {
            return Act::Tell(status);
        }
        if !self.is_over(now) {
            return Act::Wait { reads: self.reads(now), until };
        }
        self.over = true;
        self.status(now, false).map_or(Act::End, Act::Tell)
    }

    fn record_of(&mut self, lsn: Lsn) -> Box<Held> {
        self.record.lsn = lsn;
        self.record.set_aside = self.record.set_aside.max(self.relay.asides().kept());
        Box::new(self.record.clone())
    }

    /// It becomes visible together with the events, before the row has them: so it also says what they are.
    fn record_of_commit(&mut self) -> Box<Held> {
        let (relay, record) = (&self.relay, &mut self.record);
        record.lsn = self.flush.position();
        record.set_aside = record.set_aside.max(relay.asides().last_to_keep(relay.last_position()));
        record.published = relay.last_published().or(record.published.take());
        Box::new(record.clone())
    }

    /// Whether the Kafka transaction is to end now.
    fn commits(&self, transactions: &Transactions, now: Duration) -> bool {
        if self.failed || transactions.is_committing() || !self.moves_position() {
            return false;
        }
        if self.relay.in_flight_events() == 0 {
            return self.flush.wants_witness();
        }
        let is_ending = self.is_ending() && !self.is_finishing(now);
        transactions.due().is_some_and(|due| due <= now) || is_ending || self.is_full()
    }

    /// For whoever moves no position: whether the open Kafka transaction has lasted long enough, or has no room.
    pub fn is_commit_due(&self, now: Duration) -> bool {
        let due = self.transactions.as_ref().and_then(Transactions::due);
        due.is_some_and(|due| due <= now || self.is_full())
    }

    /// Nothing more is sent until [`Line::committed`].
    pub fn commit(&mut self) {
        let position = self.relay.last_reached().max(self.flush.position());
        if let Some(transactions) = &mut self.transactions {
            transactions.commit(position);
        }
    }

    /// Returns `true` once after [`Line::commit`], when every event of the Kafka transaction is acknowledged.
    ///
    /// The witness record must not be sent earlier: a delayed EndTxn request of an earlier transaction could commit it
    /// without the events that it reports as published.
    #[doc(hidden)]
    pub fn begin_commit(&mut self) -> bool {
        let events = self.relay.in_flight_events();
        !self.failed
            && self.transactions.as_mut().is_some_and(|transactions| transactions.begin_commit(events))
    }

    /// The Kafka transaction is committed, and with it every event that was in flight.
    pub fn committed(&mut self) {
        let Some(position) = self.transactions.as_mut().and_then(Transactions::committed) else { return };
        let _ = self.relay.handle(Input::Committed);
        self.flush.committed(position);
        self.status_due = true;
    }

    /// Whether a Kafka transaction is being committed.
    pub fn is_committing(&self) -> bool {
        self.transactions.as_ref().is_some_and(Transactions::is_committing)
    }

    pub fn ended(&self) -> Ended {
        Ended {
            persisted: self.flush.position(),
            requested: self.flush.requested(),
            set_aside: self.relay.asides().kept(),
            batch_refused: self.batch_refused,
        }
    }

    pub fn received(&self) -> Lsn {
        self.received
    }

    /// Whether more of the stream may be decoded.
    pub fn has_room(&self, now: Duration) -> bool {
        let stored = self.transactions.as_ref().map_or((0, 0), |transactions| transactions.stored);
        let events = self.relay.in_flight_events() - stored.0;
        let bytes = self.relay.in_flight_bytes() - stored.1;
        (!self.is_ending() || self.is_finishing(now))
            && (events == 0 || self.alone.is_none())
            && !self.relay.is_held()
            && events < self.bounds.window_events
            && bytes < self.bounds.window_bytes
            && !self.is_full()
            && !self.is_committing()
    }

    /// Whether there is no memory for more before the oldest event is acknowledged.
    fn is_full(&self) -> bool {
        let windows = if self.transactions.is_none() { QUEUED_WINDOWS } else { TRANSACTION_WINDOWS };
        self.relay.queued() >= self.bounds.window_events.saturating_mul(windows)
    }

    /// Whether to wait for more of the stream.
    pub fn reads(&mut self, now: Duration) -> bool {
        let reading = self.has_room(now);
        if !reading {
            self.heard(now); // silence of our own making
        }
        reading
    }

    pub fn heard(&mut self, now: Duration) {
        self.last_heard = now;
        self.asked = None;
    }

    /// Takes the payload of one XLogData message; a record that is asked for must be sent now. An event that has to wait
    /// ([`Relay::waits`]) is to be given again once there is room, or its topic is known.
    ///
    /// The producer must keep at most one batch unresolved in each partition. Idempotence alone does not preserve the
    /// order, because a broker that has forgotten the producer accepts any sequence number.
    ///
    /// # Errors
    /// As [`Relay::handle`].
    pub fn wal<'a>(
        &'a mut self,
        lsn: Lsn,
        data: &'a [u8],
        now: Duration,
    ) -> Result<Option<Output<'a>>, RelayError> {
        self.firsts.hold(&mut self.relay);
        self.received = self.received.max(lsn);
        let output = self.relay.handle(Input::Wal(data))?;
        if let Some(Output::Publish { seq, record }) = &output {
            self.firsts.sent(*seq, record);
            let limit = self.small_topics.get(record.topic).unwrap_or(&self.bounds.alone_over_bytes);
            let alone = self.one_by_one > 0 || record.batch_bytes > *limit;
            self.alone = alone.then_some(*seq);
            self.one_by_one = self.one_by_one.saturating_sub(1);
            if let Some(transactions) = &mut self.transactions {
                transactions.published(now);
            }
        }
        Ok(output)
    }

    /// # Errors
    /// As [`Relay::handle`].
    pub fn keepalive(&mut self, wal_end: Lsn, reply_requested: bool) -> Result<(), RelayError> {
        self.received = self.received.max(wal_end);
        self.relay.handle(Input::Keepalive { wal_end })?;
        self.status_due |= reply_requested;
        Ok(())
    }

    /// Takes what the broker said of an event, or that the producer did not take it.
    ///
    /// After a failed delivery nothing else is sent: the line stops, and the producer is to be purged.
    ///
    /// # Errors
    /// Why the line stops.
    pub fn report(&mut self, report: Report, now: Duration) -> Result<(), Fault> {
        let (seq, why) = match report {
            Report::Acked(seq) => {
                match (&mut self.transactions, self.relay.in_flight(seq)) {
                    (None, _) => drop(self.relay.handle(Input::Acked(seq))),
                    // It counts once its transaction is committed.
                    (Some(transactions), event) => {
                        event.into_iter().for_each(|event| transactions.stored(event.bytes));
                    }
                }
                self.firsts.acked(seq, &mut self.relay);
                return Ok(());
            }
            Report::Failed { seq, why } => (seq, why),
        };
        let fault = match *why {
            // A batch of several fails as a whole, and of some reasons the broker does not say whose
            // they are; only an event that was alone is at fault.
            DeliveryError::Rejected { size, reason, .. } if !self.was_alone(seq) => {
                // A limit that was lowered is known at the next start.
                self.batch_refused |= !(size && self.bounds.knows_limits);
                Fault::Batch(reason)
            }
            DeliveryError::Rejected { event_id, key, bytes, reason, .. } => {
                self.poison(seq, &event_id, key, Unpublishable::Rejected { bytes, reason })
            }
            DeliveryError::TooLarge { event_id, key, bytes } => {
                let reason = "larger than message.max.bytes".to_owned();
                self.poison(seq, &event_id, Some(key), Unpublishable::Rejected { bytes, reason })
            }
            DeliveryError::Untaken(why) => {
                // One by one, what comes before it is delivered and confirmed, and not repeated by each new attempt.
                self.batch_refused = true;
                self.untaken = true;
                Fault::Delivery(why)
            }
            DeliveryError::Other(why) => Fault::Delivery(why),
        };
        let _ = self.relay.handle(Input::Failed(seq));
        // The first failure is the cause, the others follow from it.
        if std::mem::replace(&mut self.failed, true) {
            return Ok(());
        }
        self.end(now, false);
        Err(fault)
    }

    /// Whether the event was alone in its batch.
    fn was_alone(&self, seq: Seq) -> bool {
        self.alone == Some(seq) || self.firsts.contains(seq)
    }

    fn poison(&self, seq: Seq, event_id: &str, key: Option<String>, why: Unpublishable) -> Fault {
        match self.relay.poison(seq, event_id, key, why) {
            Some(poison) if self.relay.sets_aside(&poison) => Fault::ToSetAside(Box::new(poison)),
            Some(poison) => Fault::Event(Box::new(poison)),
            None => Fault::Unknown(seq),
        }
    }

    /// Stops reading; what is in flight, if that is to be waited for, and the position of what is
    /// acknowledged get until the deadline.
    pub fn end(&mut self, now: Duration, in_flight: bool) {
        let deadline = now + self.bounds.shutdown_timeout;
        let new = Ending { deadline, in_flight, amid_events: now, position: true };
        self.ending = Some(match &self.ending {
            Some(before) => Ending { deadline: before.deadline, position: before.position, ..new },
            None => new,
        });
    }

    /// The position was taken away, or may not move any more. What is in flight is waited for: once the worker has
    /// refused, nothing more may come into the topic.
    pub fn end_without_position(&mut self, now: Duration) {
        // An open Kafka transaction is aborted instead.
        self.end(now, !self.failed && self.transactions.is_none());
        if let Some(ending) = &mut self.ending {
            ending.position = false;
        }
    }

    /// Ends likewise, but at the next end of a transaction, if that comes soon.
    pub fn stop(&mut self, now: Duration) {
        self.end(now, true);
        if let Some(ending) = &mut self.ending {
            ending.amid_events = ending.deadline.min(now + LAST_TRANSACTION);
        }
    }

    fn is_finishing(&self, now: Duration) -> bool {
        self.ending.as_ref().is_some_and(|ending| now < ending.amid_events) && self.relay.is_amid_events()
    }

    /// Whether somebody is there to ask for a position.
    pub fn moves_position(&self) -> bool {
        self.ending.as_ref().is_none_or(|ending| ending.position)
    }

    pub fn is_ending(&self) -> bool {
        self.ending.is_some()
    }

    /// Whether there is nothing left to wait for, or no time to.
    pub fn is_over(&self, now: Duration) -> bool {
        self.ending.as_ref().is_some_and(|ending| {
            let waits = (ending.in_flight && self.relay.in_flight_events() > 0) || self.is_finishing(now);
            // A producer that has failed commits nothing more, so the witness cannot follow the row.
            let without_witness = self.failed && self.transactions.is_some();
            let is_settled = if without_witness { Flush::is_persisted } else { Flush::is_settled };
            let drained = !waits && (!ending.position || is_settled(&self.flush, self.relay.confirmable()));
            drained || now >= ending.deadline
        })
    }

    /// Whether there is something to move the position to, and it is time.
    pub fn write(&mut self, now: Duration) -> Write {
        let Some(position) = self.relay.confirmable() else { return Write::Nothing };
        if !self.moves_position() || !self.flush.may_persist(position) {
            return Write::Nothing;
        }
        let persisted = self.flush.position();
        let ahead = u64::from(position.lsn) - u64::from(persisted);
        let (due, if_awaited) = if self.ending.is_some() {
            (self.last_write + self.bounds.position_interval.min(LAST_WRITES), false)
        } else if position.events_end > persisted {
            (self.last_write + self.bounds.position_interval, false)
        } else {
            let follow = self.last_write + self.bounds.idle_interval;
            let offer = self.next_offer(position.lsn);
            let follows = ahead >= IDLE_ADVANCE_BYTES && follow <= offer.max(now);
            if follows { (follow, false) } else { (offer, true) }
        };
        if now < due {
            return Write::At(due);
        }
        if if_awaited {
            self.last_offer = (now, position.lsn);
        }
        Write::Now(Advance { position: self.flush.persist(position), if_awaited })
    }

    fn next_offer(&self, lsn: Lsn) -> Duration {
        let (at, offered) = self.last_offer;
        let pause = if lsn > offered { Duration::ZERO } else { OFFER_AGAIN };
        at + pause.max(self.bounds.position_interval)
    }

    /// The row with this position is committed; the one of before, if it was left alone.
    pub fn persisted(&mut self, lsn: Lsn, now: Duration) {
        if lsn > self.flush.position() {
            self.last_write = now;
        }
        self.flush.persisted(lsn);
        self.relay.persisted(lsn);
        self.status_due |= self.flush.tellable() > self.last_status.1;
    }

    /// The row did not move.
    pub fn not_persisted(&mut self, now: Duration) {
        self.last_write = now;
        self.flush.not_persisted();
    }

    /// The witness has it, safe from a crash.
    pub fn witnessed(&mut self, lsn: Lsn) {
        self.flush.witnessed(lsn);
        self.status_due = true;
    }

    /// The status to send if one is due.
    pub fn due_status(&mut self, now: Duration) -> Option<Status> {
        if self.status_due { self.status(now, false) } else { None }
    }

    /// The status to send, unless the same was sent a moment ago: then it stays due.
    pub fn status(&mut self, now: Duration, ask_reply: bool) -> Option<Status> {
        let (at, told) = self.last_status;
        let flushed = self.flush.tellable();
        if told == flushed && now < at + REPEAT_STATUS && !ask_reply {
            return None;
        }
        self.status_due = false;
        self.last_status = (now, flushed);
        Some(Status { received: self.received, flushed, ask_reply })
    }

    /// The status to send now and then, and when the server is silent.
    ///
    /// # Errors
    /// See [`Lost`].
    pub fn tick(&mut self, now: Duration) -> Result<Option<Status>, Lost> {
        let silent = now - self.last_heard;
        let ask = silent >= self.bounds.silence_timeout / 2;
        // Where we stood still ourselves, an answer may wait to be read.
        if ask && now - *self.asked.get_or_insert(now) >= self.bounds.silence_timeout / 2 {
            return Err(Lost::Silent(silent));
        }
        let oldest = self.relay.oldest();
        if self.relay.in_flight_events() == 0 || oldest != self.oldest.0 {
            self.oldest = (oldest, now);
        }
        if self.stuck(now) >= STUCK_LIMIT {
            return Err(Lost::Stuck(self.stuck(now)));
        }
        let due = ask || now >= self.last_status.0 + self.bounds.status_interval;
        Ok(if due { self.status(now, ask) } else { None })
    }

    /// Since when the oldest event was not acknowledged, as of the last tick.
    pub fn stuck(&self, now: Duration) -> Duration {
        now - self.oldest.1
    }
}
