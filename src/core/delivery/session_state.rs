//! The state machine of a streaming session: when to read, when to write the position, what to
//! confirm to the slot, and when to end.

use std::time::Duration;

use crate::core::delivery::acknowledged::AcknowledgedPrefix;
use crate::core::delivery::driver::Outcome;
pub use crate::core::delivery::driver::{DeliveryError, DeliveryFault, Objection, Report};
use crate::core::delivery::flush::Flush;
use crate::core::delivery::progress::{Position, Progress, Seq};
use crate::core::delivery::relay::{Relay, RelayError};
use crate::core::delivery::window::{Window, WindowLimits};
use crate::core::start::start_check::Checkpoint;
use crate::core::wal::event_position::{EventPosition, Lsn};
use crate::core::wal::fallback::ReadProgress;
use crate::core::wal::streaming::{Replay, StreamedTransactions};
use crate::core::wal::updates::{Released, WaitingRows};

/// WAL without events advances the position only past this size, unless a command waits for it.
pub(crate) const IDLE_ADVANCE_BYTES: u64 = 64 << 10;
/// How often to check again whether a command waits for the same WAL.
const RECHECK_WAITERS_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum interval between identical status updates. A server that is shutting down requests
/// them in a tight loop.
const REPEAT_STATUS: Duration = Duration::from_millis(50);
/// The interval between attempts to write the position while the session is ending.
const FINAL_WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// At shutdown, the time allowed for finishing a partly published PostgreSQL transaction.
const FINISH_TRANSACTION_TIMEOUT: Duration = Duration::from_secs(2);
/// A producer that has had no acknowledgement for this long is replaced.
const STUCK_LIMIT: Duration = Duration::from_secs(3600);

/// The window limits, intervals and timeouts of a streaming session.
#[derive(Debug, Clone, Copy)]
pub struct SessionLimits {
    pub window_events: usize,
    pub window_bytes: usize,
    /// A record above this size is sent alone, because the broker might reject it. With compression
    /// only the broker knows. Measured as the bytes of a batch with this one record.
    pub alone_over_bytes: usize,
    /// Whether the topics' size limits are known.
    pub knows_limits: bool,
    pub position_interval: Duration,
    pub idle_interval: Duration,
    pub status_interval: Duration,
    pub silence_timeout: Duration,
    pub shutdown_timeout: Duration,
}

/// What an ended session passes on to the next session of the same worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionSummary {
    /// The last position that was committed to the position row.
    pub persisted: Lsn,
    /// The last position whose write was started. It might have been committed.
    pub requested: Lsn,
    /// The commit LSN of the last quarantined event whose copy is stored in the database.
    pub set_aside: Option<Lsn>,
    /// The broker rejected one of several events in flight, so the next session must send them one
    /// by one.
    pub batch_refused: bool,
    /// The last event that was sent, unless all events are acknowledged.
    pub(in crate::core) last_sent: Option<EventPosition>,
    /// The last suspect of an earlier rejection, unless the session has got past it.
    pub(in crate::core) last_suspect: Option<EventPosition>,
}

/// A timeout that ends a session although no operation has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionTimeout {
    /// PostgreSQL has sent nothing for this long, although a reply was requested.
    Silent(Duration),
    /// Kafka has not acknowledged the oldest event for this long.
    Stuck(Duration),
}

/// A standby status update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StatusUpdate {
    pub received: Lsn,
    pub flushed: Lsn,
    pub ask_reply: bool,
}

/// Whether, and when, to update the position row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PositionWrite {
    Nothing,
    /// Call [`SessionState::write`] again at this time.
    At(Duration),
    Now(Advance),
}

/// A request to advance the position row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Advance {
    pub position: Position,
    /// The advance covers only a little WAL without events, so skip it unless a command or a
    /// dropped table waits for it. Each position write creates WAL, and must not trigger the next
    /// one.
    pub if_awaited: bool,
}

/// The I/O that the caller of [`SessionState::next_action`] must perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SessionAction {
    /// Update the position row, then call [`SessionState::persisted`].
    Persist(Advance),
    /// Write this checkpoint to the witness, then call [`SessionState::witnessed`].
    Witness(Box<Checkpoint>),
    /// Commit the Kafka transaction with this witness record in it, then call
    /// [`SessionState::committed`].
    Commit(Box<Checkpoint>),
    /// Send this standby status update to PostgreSQL.
    Tell(StatusUpdate),
    /// Wait for any input, or until `until`. Read the replication stream only if `reads` is set.
    Wait {
        reads: bool,
        until: Option<Duration>,
    },
    /// End the session.
    End,
}

/// The next step for the messages that have waited for their transaction's commit.
#[derive(Debug)]
pub enum Due {
    /// Pass this to [`SessionState::read`] or [`Relay::ignore`].
    Released(Released),
    /// Do what [`Replay::Verify`] describes.
    Verify(Vec<u32>),
    /// End the session if the publication might have lost its updates. Otherwise call
    /// [`SessionState::publication_checked`].
    ///
    /// The stream does not show a missing Update. But after `ALTER PUBLICATION` the server describes
    /// each table again, so the rows that follow a description wait for this check.
    PublicationCheck,
}

/// Decides what a streaming session does next. It performs no I/O and reads no clock.
///
/// The caller passes in replication messages, delivery reports and the results of writes, each with
/// the time since the session began. It then calls [`SessionState::next_action`] and performs the
/// actions until it gets `Wait` or `End`. The actions come in the order of durability: position
/// row, witness, slot.
///
/// ```
/// # use std::time::Duration;
/// use outbox_tailer::core::session_state::{SessionAction, SessionLimits, SessionState};
/// use outbox_tailer::core::{Lsn, Relay, flush::Flush};
///
/// # let limits = SessionLimits {
/// #     window_events: 100,
/// #     window_bytes: 1 << 20,
/// #     alone_over_bytes: 1 << 20,
/// #     knows_limits: true,
/// #     position_interval: Duration::ZERO,
/// #     idle_interval: Duration::ZERO,
/// #     status_interval: Duration::from_secs(10),
/// #     silence_timeout: Duration::from_secs(60),
/// #     shutdown_timeout: Duration::from_secs(10),
/// # };
/// # let relay = Relay::from_sources(Default::default());
/// let mut session = SessionState::new(relay, Flush::new(Lsn::from(1), None), limits);
/// let now = Duration::from_secs(1);
///
/// // The server reports a megabyte of WAL without events.
/// let wal_end = Lsn::from(1 << 20);
/// session.keepalive(wal_end, false).unwrap();
///
/// // The position row is written first, and the slot hears of it only afterwards.
/// let SessionAction::Persist(advance) = session.next_action(now) else { panic!() };
/// session.persisted(advance.position.lsn, now);
/// let SessionAction::Tell(status) = session.next_action(now) else { panic!() };
/// assert_eq!(status.flushed, wal_end);
/// assert!(matches!(session.next_action(now), SessionAction::Wait { reads: true, .. }));
/// ```
pub struct SessionState {
    pub relay: Relay,
    pub flush: Flush,
    /// The broker rejected a record for a reason outside the event, such as a missing ACL.
    pub untaken: bool,
    pub streams: StreamedTransactions,
    pub rows: WaitingRows,
    /// The publication had its recorded operations when the WAL ended here. It is `None` while the
    /// answer to [`Due::PublicationCheck`] is outstanding.
    publication_checked: Option<Lsn>,
    /// Whether the caller has asked for a session with another protocol version.
    is_switch_requested: bool,
    /// The checkpoint that was last requested for the witness.
    record: Checkpoint,
    limits: SessionLimits,
    received: Lsn,
    last_write: Duration,
    /// The time and LSN of the last advance that was requested with `if_awaited`.
    last_offer: (Duration, Lsn),
    last_status: (Duration, Lsn),
    status_due: bool,
    last_heard: Duration,
    /// When a reply was first requested from a silent server.
    reply_requested_at: Option<Duration>,
    /// The oldest unacknowledged event, and the time at which it became the oldest.
    oldest: (Seq, Duration),
    /// The position that the Kafka transaction being committed will reach.
    committing: Option<Lsn>,
    /// Set when the session must end after its events in flight are settled.
    ending: Option<Ending>,
    /// The final status update was returned, so the next action is `End`.
    over: bool,
}

struct Ending {
    deadline: Duration,
    /// Whether to wait for acknowledgements. None are expected after a failed delivery.
    in_flight: bool,
    /// Until this time, a partly published PostgreSQL transaction continues. Otherwise the next
    /// session would duplicate that part.
    finish_transaction_until: Duration,
    /// Whether the position row may still be updated.
    position: bool,
}

impl SessionState {
    pub fn new(mut relay: Relay, flush: Flush, limits: SessionLimits) -> Self {
        relay.driver.window.limits = Some(WindowLimits {
            events: limits.window_events,
            bytes: limits.window_bytes,
            alone_over_bytes: limits.alone_over_bytes,
            knows_topic_limits: limits.knows_limits,
        });
        SessionState {
            received: flush.position(),
            relay,
            flush,
            untaken: false,
            streams: StreamedTransactions::default(),
            rows: WaitingRows::default(),
            publication_checked: Some(Lsn::from(0)),
            is_switch_requested: false,
            record: Checkpoint::empty(),
            limits,
            last_write: Duration::ZERO,
            last_offer: (Duration::ZERO, Lsn::from(0)),
            last_status: (Duration::ZERO, Lsn::from(0)),
            status_due: true,
            last_heard: Duration::ZERO,
            reply_requested_at: None,
            oldest: (0, Duration::ZERO),
            committing: None,
            ending: None,
            over: false,
        }
    }

    /// Sets the checkpoint from which this session's witness records are derived.
    pub fn set_checkpoint(&mut self, record: Checkpoint) {
        self.record = record;
    }

    /// Returns the events in flight.
    pub fn progress(&self) -> &Progress {
        self.relay.driver.progress()
    }

    fn window(&self) -> &Window {
        &self.relay.driver.window
    }

    /// Lowers the size above which a record for this topic is sent alone.
    pub fn limit_batches(&mut self, topic: &str, bytes: usize) {
        self.relay.driver.limit_batches(topic, bytes);
    }

    /// Sends each event alone, to find the one that the broker rejects.
    pub fn send_one_by_one(&mut self) {
        self.relay.driver.window.send_one_by_one();
    }

    /// Enables Kafka transactions. Under continuous load each stays open for `longest`.
    pub fn publish_in_transactions(&mut self, longest: Duration) {
        self.relay.driver.window.use_transactions(longest);
        self.caught_up(true);
    }

    /// Records whether the replication stream has no more data at the moment.
    pub fn caught_up(&mut self, caught_up: bool) {
        self.relay.driver.window.set_caught_up(caught_up);
    }

    /// Returns the next action, and assumes that the caller starts it. Call this repeatedly until
    /// it returns `Wait` or `End`.
    pub fn next_action(&mut self, now: Duration) -> SessionAction {
        if self.over {
            return SessionAction::End;
        }
        if self.is_switching() && !self.is_ending() && self.is_drained() {
            self.end(now, true);
        }
        let mut until = match self.write(now) {
            PositionWrite::Now(advance) => return SessionAction::Persist(advance),
            PositionWrite::At(due) => Some(due),
            PositionWrite::Nothing => None,
        };
        if self.window().is_transactional() {
            if self.commits(now) {
                self.commit();
            }
            if self.moves_position()
                && !self.relay.driver.has_failed()
                && self.relay.driver.window.begin_commit()
            {
                return SessionAction::Commit(self.record_of_commit());
            }
            let due = self.window().commit_due();
            until = until.into_iter().chain(due.filter(|due| *due > now)).min();
        } else if let Some(lsn) = self.flush.witness() {
            return SessionAction::Witness(self.record_of(lsn));
        }
        if let Some(status) = self.due_status(now) {
            return SessionAction::Tell(status);
        }
        if !self.is_over(now) {
            return SessionAction::Wait {
                reads: self.reads(now),
                until,
            };
        }
        self.over = true;
        self.status(now, false)
            .map_or(SessionAction::End, SessionAction::Tell)
    }

    fn record_of(&mut self, lsn: Lsn) -> Box<Checkpoint> {
        self.record.lsn = lsn;
        self.record.set_aside = self
            .record
            .set_aside
            .max(self.relay.quarantine().last_persisted_lsn());
        Box::new(self.record.clone())
    }

    /// Builds the witness record for a Kafka commit. It becomes visible before the position row is
    /// updated, so it also names the last published event.
    fn record_of_commit(&mut self) -> Box<Checkpoint> {
        let relay = &self.relay;
        let record = &mut self.record;
        record.lsn = self.flush.position();
        record.set_aside = record
            .set_aside
            .max(relay.quarantine().last_lsn_to_persist(relay.published()));
        record.published = relay.last_published().or(record.published.take());
        Box::new(record.clone())
    }

    /// Returns whether the open Kafka transaction should be committed now.
    fn commits(&self, now: Duration) -> bool {
        if self.relay.driver.has_failed() || self.is_committing() || !self.moves_position() {
            return false;
        }
        if self.progress().in_flight_events() == 0 {
            return self.flush.wants_witness();
        }
        self.window().is_commit_due(now) || (self.is_ending() && !self.is_finishing(now))
    }

    /// Closes the Kafka transaction. Nothing more is sent until [`SessionState::committed`].
    pub fn commit(&mut self) {
        self.committing = self
            .window()
            .is_transactional()
            .then(|| self.relay.last_reached().max(self.flush.position()));
        self.relay.driver.window.close();
    }

    /// Notes that the Kafka transaction is committed, and with it every event that was in flight.
    pub fn committed(&mut self) {
        let Some(position) = self.committing.take() else {
            return;
        };
        self.relay.driver.window.committed();
        self.flush.committed(position);
        self.status_due = true;
    }

    /// Returns whether a Kafka transaction is being committed.
    pub fn is_committing(&self) -> bool {
        self.committing.is_some()
    }

    pub fn ended(&self) -> SessionSummary {
        SessionSummary {
            persisted: self.flush.position(),
            requested: self.flush.requested(),
            set_aside: self.relay.quarantine().last_persisted_lsn(),
            batch_refused: self.relay.driver.suspects_batch,
            last_sent: self.progress().last_sent(),
            last_suspect: self.window().last_suspect(),
        }
    }

    /// Returns the events that the next session may omit, if this one has ended only because of a
    /// rejection. Pass them to `Startup::set_acknowledged_prefix`.
    pub fn acknowledged_prefix(&self) -> Option<AcknowledgedPrefix> {
        let prefix = self.relay.driver.acknowledged_prefix();
        prefix.filter(|_| self.moves_position())
    }

    pub fn received(&self) -> Lsn {
        self.received
    }

    /// Returns whether another message of the replication stream may be decoded.
    pub fn has_room(&self, now: Duration) -> bool {
        (!self.is_ending() || self.is_finishing(now))
            && self.is_readable()
            && (!self.is_switch_requested || self.relay.is_in_transaction())
            && self.relay.driver.has_room()
    }

    /// Returns whether no [`Due`] step waits for an answer, and no fallback is needed.
    pub fn is_readable(&self) -> bool {
        self.streams.is_readable() && self.publication_checked.is_some()
    }

    /// Takes the answer to [`Due::PublicationCheck`]. `wal_end` must be read before the catalogs.
    pub fn publication_checked(&mut self, wal_end: Lsn) {
        self.publication_checked = Some(wal_end);
    }

    /// Ends the session after the current transaction, so that the next one can use another
    /// protocol version.
    pub fn switch_protocol(&mut self) {
        self.is_switch_requested = true;
    }

    /// Returns whether the session is ending, or has ended, to switch the protocol version.
    pub fn is_switching(&self) -> bool {
        self.is_switch_requested || self.streams.doubt().is_some()
    }

    /// Returns whether the position row covers every event that was read. A switch waits for that
    /// without a timeout, so that it never causes duplicates.
    fn is_drained(&self) -> bool {
        !self.relay.is_in_transaction()
            && self.progress().in_flight_events() == 0
            && self.read_progress().events_end <= self.flush.position()
    }

    pub fn read_progress(&self) -> ReadProgress {
        let position = self.flush.position();
        let acknowledged = self.progress().confirmable();
        ReadProgress {
            acknowledged: acknowledged.map_or(position, |at| at.lsn.max(position)),
            events_end: acknowledged.map_or(Lsn::from(0), |at| at.events_end),
            last_large: self.streams.last_large(),
        }
    }

    /// Takes an XLogData message if it has to wait for its transaction's commit. Otherwise returns
    /// `false`, and the caller must pass it to [`SessionState::read`].
    #[inline]
    pub fn hold(&mut self, lsn: Lsn, data: &[u8]) -> Result<bool, RelayError> {
        Ok(self.streams.hold(data, &self.relay)? || self.rows.hold(lsn, data)?)
    }

    /// Returns the next step for the held messages. It precedes any further message from the server,
    /// including keepalives. The relay must have no pending event.
    #[inline]
    pub fn replay(&mut self) -> Result<Option<Due>, RelayError> {
        loop {
            let commit_lsn = || self.relay.transaction().map(|begin| begin.commit_lsn);
            if self.rows.take_redescribed() && commit_lsn() >= self.publication_checked {
                self.publication_checked = None;
                return Ok(Some(Due::PublicationCheck));
            }
            if let Some(released) = self.rows.release()? {
                return Ok(Some(Due::Released(released)));
            }
            let released = match self.streams.replay() {
                None => return Ok(None),
                Some(Replay::Verify(xids)) => return Ok(Some(Due::Verify(xids))),
                Some(Replay::Message(lsn, bytes)) if self.rows.hold(lsn, &bytes)? => continue,
                Some(Replay::Ignored(changes)) if self.rows.hold_ignored(changes)? => continue,
                Some(Replay::Message(lsn, bytes)) => Released::Message {
                    lsn,
                    bytes,
                    inserted: None,
                },
                Some(Replay::Ignored(changes)) => Released::Ignored(changes),
            };
            return Ok(Some(Due::Released(released)));
        }
    }

    /// Returns whether to read the replication stream. If not, it resets the silence timer.
    pub fn reads(&mut self, now: Duration) -> bool {
        let reading = self.has_room(now);
        if !reading {
            self.reset_silence(now); // the server is not silent; the worker has stopped reading
        }
        reading
    }

    /// Resets the timer that detects a silent server.
    pub fn reset_silence(&mut self, now: Duration) {
        self.last_heard = now;
        self.reply_requested_at = None;
    }

    /// Handles one XLogData message, as [`Relay::read_updated`] does.
    pub fn read<'a>(
        &'a mut self,
        lsn: Lsn,
        data: &'a [u8],
        inserted: Option<&[u8]>,
        now: Duration,
    ) -> Result<Option<Outcome<'a>>, RelayError> {
        self.note_received(lsn);
        self.relay.read_updated(data, inserted, now)
    }

    fn note_received(&mut self, lsn: Lsn) {
        self.received = self.received.max(lsn);
    }

    /// Handles a primary keepalive message.
    pub fn keepalive(&mut self, wal_end: Lsn, reply_requested: bool) -> Result<(), RelayError> {
        self.note_received(wal_end);
        // As inside a transaction, the server may have sent only part of what it has decoded: this
        // can be the last block before a Stream Commit.
        if !self.streams.is_in_block() {
            self.relay.keepalive(wal_end)?;
        }
        self.status_due |= reply_requested;
        Ok(())
    }

    /// Handles a delivery report. The first failed delivery is returned as an error; the session
    /// then ends, and the caller must purge the producer.
    pub fn report(&mut self, report: Report, now: Duration) -> Result<(), DeliveryFault> {
        if let Report::Failed { seq, why } = &report {
            self.untaken |= match **why {
                DeliveryError::Untaken(_) => true,
                DeliveryError::Clock(_) => self.relay.driver.window.was_alone(*seq),
                _ => false,
            };
        }
        self.relay
            .driver
            .report(report)
            .inspect_err(|_| self.end(now, false))
    }

    /// Stops reading and starts the shutdown timeout. Until then the position may advance, and, if
    /// `in_flight` is set, outstanding acknowledgements are awaited.
    pub fn end(&mut self, now: Duration, in_flight: bool) {
        let before = self.ending.as_ref();
        self.ending = Some(Ending {
            deadline: before.map_or(now + self.limits.shutdown_timeout, |before| before.deadline),
            in_flight: in_flight && !self.relay.driver.has_failed(),
            finish_transaction_until: now,
            position: self.moves_position(),
        });
    }

    /// Ends the session without updating the position row again. Records in flight are awaited, so
    /// that none reaches the topic after the worker has reported its refusal.
    pub fn end_without_position(&mut self, now: Duration) {
        // An open Kafka transaction is aborted instead.
        self.end(now, !self.window().is_transactional());
        if let Some(ending) = &mut self.ending {
            ending.position = false;
        }
    }

    /// Ends the session gracefully, after briefly trying to finish the current PostgreSQL
    /// transaction.
    pub fn stop(&mut self, now: Duration) {
        self.end(now, true);
        if let Some(ending) = &mut self.ending {
            ending.finish_transaction_until = ending.deadline.min(now + FINISH_TRANSACTION_TIMEOUT);
        }
    }

    fn is_finishing(&self, now: Duration) -> bool {
        self.ending
            .as_ref()
            .is_some_and(|ending| now < ending.finish_transaction_until)
            && self.relay.is_mid_transaction()
    }

    /// Returns whether the session may still update the position row.
    pub fn moves_position(&self) -> bool {
        self.ending.as_ref().is_none_or(|ending| ending.position)
    }

    pub fn is_ending(&self) -> bool {
        self.ending.is_some()
    }

    /// Returns whether an ending session has finished its work or reached its shutdown timeout.
    pub fn is_over(&self, now: Duration) -> bool {
        self.ending.as_ref().is_some_and(|ending| {
            let waits = (ending.in_flight && self.progress().in_flight_events() > 0)
                || self.is_finishing(now);
            // A producer that has failed commits nothing more, so the witness cannot follow the row.
            let without_witness =
                self.relay.driver.has_failed() && self.window().is_transactional();
            let is_settled = if without_witness {
                Flush::is_persisted
            } else {
                Flush::is_settled
            };
            let drained = !waits
                && (!ending.position || is_settled(&self.flush, self.progress().confirmable()));
            drained || now >= ending.deadline
        })
    }

    /// Returns whether the position row is due for an update, and to which position.
    pub fn write(&mut self, now: Duration) -> PositionWrite {
        let Some(position) = self.progress().confirmable() else {
            return PositionWrite::Nothing;
        };
        if !self.moves_position() || !self.flush.may_persist(position) {
            return PositionWrite::Nothing;
        }
        let persisted = self.flush.position();
        let ahead = u64::from(position.lsn) - u64::from(persisted);
        let (due, if_awaited) = if self.ending.is_some() {
            (
                self.last_write + self.limits.position_interval.min(FINAL_WRITE_INTERVAL),
                false,
            )
        } else if position.events_end > persisted {
            (self.last_write + self.limits.position_interval, false)
        } else {
            let follow = self.last_write + self.limits.idle_interval;
            let offer = self.next_offer(position.lsn);
            let follows = ahead >= IDLE_ADVANCE_BYTES && follow <= offer.max(now);
            if follows {
                (follow, false)
            } else {
                (offer, true)
            }
        };
        if now < due {
            return PositionWrite::At(due);
        }
        if if_awaited {
            self.last_offer = (now, position.lsn);
        }
        PositionWrite::Now(Advance {
            position: self.flush.persist(position),
            if_awaited,
        })
    }

    fn next_offer(&self, lsn: Lsn) -> Duration {
        let (at, offered) = self.last_offer;
        let pause = if lsn > offered {
            Duration::ZERO
        } else {
            RECHECK_WAITERS_INTERVAL
        };
        at + pause.max(self.limits.position_interval)
    }

    /// Records that the position row now holds `lsn`, which is the old value if the write was
    /// skipped.
    pub fn persisted(&mut self, lsn: Lsn, now: Duration) {
        if lsn > self.flush.position() {
            self.last_write = now;
        }
        self.flush.persisted(lsn);
        self.relay.persisted(lsn);
        self.status_due |= self.flush.confirmed_flush_lsn() > self.last_status.1;
    }

    /// Records that the requested update of the position row did not happen.
    pub fn not_persisted(&mut self, now: Duration) {
        self.last_write = now;
        self.flush.not_persisted();
    }

    /// Records that the witness has durably stored `lsn`.
    pub fn witnessed(&mut self, lsn: Lsn) {
        self.flush.witnessed(lsn);
        self.status_due = true;
    }

    /// Returns the standby status update to send, if one is due.
    pub fn due_status(&mut self, now: Duration) -> Option<StatusUpdate> {
        self.status_due.then(|| self.status(now, false))?
    }

    /// Returns a standby status update, unless an identical one was just sent; it then stays due.
    pub fn status(&mut self, now: Duration, ask_reply: bool) -> Option<StatusUpdate> {
        let (at, last_flushed) = self.last_status;
        let flushed = self.flush.confirmed_flush_lsn();
        if last_flushed == flushed && now < at + REPEAT_STATUS && !ask_reply {
            return None;
        }
        self.status_due = false;
        self.last_status = (now, flushed);
        Some(StatusUpdate {
            received: self.received,
            flushed,
            ask_reply,
        })
    }

    /// Checks the timeouts, and returns a status update if the interval has passed or the server is
    /// silent. Call this about once a second.
    pub fn tick(&mut self, now: Duration) -> Result<Option<StatusUpdate>, SessionTimeout> {
        let silent = now - self.last_heard;
        let ask = silent >= self.limits.silence_timeout / 2;
        // Time the reply from the request: if this process was suspended, a reply might be unread.
        if ask
            && now - *self.reply_requested_at.get_or_insert(now) >= self.limits.silence_timeout / 2
        {
            return Err(SessionTimeout::Silent(silent));
        }
        let oldest = self.progress().oldest();
        if self.progress().in_flight_events() == 0 || oldest != self.oldest.0 {
            self.oldest = (oldest, now);
        }
        if self.stuck(now) >= STUCK_LIMIT {
            return Err(SessionTimeout::Stuck(self.stuck(now)));
        }
        let due = ask || now >= self.last_status.0 + self.limits.status_interval;
        Ok(if due { self.status(now, ask) } else { None })
    }

    /// Returns how long the oldest event has been unacknowledged, as of the last tick.
    pub fn stuck(&self, now: Duration) -> Duration {
        now - self.oldest.1
    }
}
