//! The decisions of one session: whether to read on, what a report means, when the position is
//! written, what the slot is told, and when the session is over.
//!
//! Time is what has passed since the session began. The session does the I/O and asks here what to
//! do; so does the simulator (`tests/sim`), with time and I/O of its own.

use std::time::Duration;

use crate::core::driver::Outcome;
pub use crate::core::driver::{DeliveryError, Fault, Report};
use crate::core::flush::Flush;
use crate::core::place::Lsn;
use crate::core::progress::{Position, Progress, Seq};
use crate::core::relay::{Relay, RelayError};
use crate::core::start_check::Held;
use crate::core::window::{Window, WindowLimits};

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
    /// The position that follows from the Kafka transaction that is being committed.
    committing: Option<Lsn>,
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
    pub fn new(mut relay: Relay, flush: Flush, bounds: Bounds) -> Self {
        relay.driver.window.limits = Some(WindowLimits {
            events: bounds.window_events,
            bytes: bounds.window_bytes,
            alone_over_bytes: bounds.alone_over_bytes,
            knows_topic_limits: bounds.knows_limits,
        });
        Line {
            received: flush.position(),
            relay,
            flush,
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
            committing: None,
            ending: None,
            over: false,
        }
    }

    /// With which record the witness begins.
    pub fn bear_witness(&mut self, record: Held) {
        self.record = record;
    }

    /// Returns the events in flight.
    #[doc(hidden)]
    pub fn progress(&self) -> &Progress {
        self.relay.driver.progress()
    }

    fn window(&self) -> &Window {
        &self.relay.driver.window
    }

    /// Lowers the size above which a record for this topic is sent alone.
    #[doc(hidden)]
    pub fn limit_batches(&mut self, topic: &str, bytes: usize) {
        self.relay.driver.limit_batches(topic, bytes);
    }

    /// Sends each event alone, to find the one that the broker rejects.
    pub fn go_one_by_one(&mut self) {
        self.relay.driver.window.send_one_by_one();
    }

    /// Publishes in Kafka transactions. While more events follow, each lasts for `longest`.
    pub fn publish_in_transactions(&mut self, longest: Duration) {
        self.relay.driver.window.use_transactions(longest);
        self.caught_up(true);
    }

    /// Notes whether the stream has nothing more for now.
    pub fn caught_up(&mut self, caught_up: bool) {
        self.relay.driver.window.set_caught_up(caught_up);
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
        if self.window().is_transactional() {
            if self.commits(now) {
                self.commit();
            }
            if self.moves_position()
                && !self.relay.driver.has_failed()
                && self.relay.driver.window.begin_commit()
            {
                return Act::Commit(self.record_of_commit());
            }
            let due = self.window().commit_due();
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
        record.set_aside = record.set_aside.max(relay.asides().last_to_keep(relay.published()));
        record.published = relay.last_published().or(record.published.take());
        Box::new(record.clone())
    }

    /// Whether the Kafka transaction is to end now.
    fn commits(&self, now: Duration) -> bool {
        if self.relay.driver.has_failed() || self.is_committing() || !self.moves_position() {
            return false;
        }
        if self.progress().in_flight_events() == 0 {
            return self.flush.wants_witness();
        }
        self.window().is_commit_due(now) || (self.is_ending() && !self.is_finishing(now))
    }

    /// Closes the Kafka transaction: nothing more is sent until [`Line::committed`].
    pub fn commit(&mut self) {
        self.committing =
            self.window().is_transactional().then(|| self.relay.last_reached().max(self.flush.position()));
        self.relay.driver.window.close();
    }

    /// Notes that the Kafka transaction is committed, and with it every event that was in flight.
    pub fn committed(&mut self) {
        let Some(position) = self.committing.take() else { return };
        self.relay.driver.window.committed();
        self.flush.committed(position);
        self.status_due = true;
    }

    /// Returns whether a Kafka transaction is being committed.
    pub fn is_committing(&self) -> bool {
        self.committing.is_some()
    }

    pub fn ended(&self) -> Ended {
        Ended {
            persisted: self.flush.position(),
            requested: self.flush.requested(),
            set_aside: self.relay.asides().kept(),
            batch_refused: self.relay.driver.suspects_batch,
        }
    }

    pub fn received(&self) -> Lsn {
        self.received
    }

    /// Whether more of the stream may be decoded.
    pub fn has_room(&self, now: Duration) -> bool {
        (!self.is_ending() || self.is_finishing(now)) && self.relay.driver.has_room()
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

    /// Takes one XLogData message, as [`Relay::read`] does.
    #[doc(hidden)]
    pub fn read<'a>(
        &'a mut self,
        lsn: Lsn,
        data: &'a [u8],
        now: Duration,
    ) -> Result<Option<Outcome<'a>>, RelayError> {
        self.note_received(lsn);
        self.relay.read(data, now)
    }

    pub(crate) fn note_received(&mut self, lsn: Lsn) {
        self.received = self.received.max(lsn);
    }

    /// Takes a primary keepalive.
    pub fn keepalive(&mut self, wal_end: Lsn, reply_requested: bool) -> Result<(), RelayError> {
        self.note_received(wal_end);
        self.relay.keepalive(wal_end)?;
        self.status_due |= reply_requested;
        Ok(())
    }

    /// Takes a delivery report.
    ///
    /// # Errors
    /// The first failed delivery. The session then ends, and the caller must purge the producer.
    pub fn report(&mut self, report: Report, now: Duration) -> Result<(), Fault> {
        self.untaken |=
            matches!(&report, Report::Failed { why, .. } if matches!(**why, DeliveryError::Untaken(_)));
        self.relay.driver.report(report).inspect_err(|_| self.end(now, false))
    }

    /// Stops reading; what is in flight, if that is to be waited for, and the position of what is
    /// acknowledged get until the deadline.
    pub fn end(&mut self, now: Duration, in_flight: bool) {
        let deadline = now + self.bounds.shutdown_timeout;
        let in_flight = in_flight && !self.relay.driver.has_failed();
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
        self.end(now, !self.window().is_transactional());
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
            let waits =
                (ending.in_flight && self.progress().in_flight_events() > 0) || self.is_finishing(now);
            // A producer that has failed commits nothing more, so the witness cannot follow the row.
            let without_witness = self.relay.driver.has_failed() && self.window().is_transactional();
            let is_settled = if without_witness { Flush::is_persisted } else { Flush::is_settled };
            let drained =
                !waits && (!ending.position || is_settled(&self.flush, self.progress().confirmable()));
            drained || now >= ending.deadline
        })
    }

    /// Whether there is something to move the position to, and it is time.
    pub fn write(&mut self, now: Duration) -> Write {
        let Some(position) = self.progress().confirmable() else { return Write::Nothing };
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
        let oldest = self.progress().oldest();
        if self.progress().in_flight_events() == 0 || oldest != self.oldest.0 {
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
