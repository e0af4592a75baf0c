//! Reads events from the WAL: decodes pgoutput messages, submits each outbox row or message to the
//! [`Driver`], and queues the positions that become confirmable when the rows are acknowledged.
//!
//! A [`Relay`] lives as long as one `START_REPLICATION`. Dropping it drops all in-flight state, so
//! an acknowledgement from an earlier connection or producer cannot be mistaken for a current one.

mod error;
mod ignored;
mod messages;
mod pending;
mod relations;
mod replay;

use std::time::Duration;

pub use error::RelayError;
pub use ignored::Ignored;
pub use pending::Wait;
use pending::{PendingEvent, PendingState, event_in};
use relations::Relations;
use replay::{EarlierOutcome, ReplayState};

use crate::core::delivery::driver::{Driver, IgnoreReason, Outcome};
use crate::core::delivery::progress::{Position, Seq};
use crate::core::delivery::published::{LastPublished, ReplayFilter};
use crate::core::delivery::quarantine::Quarantine;
use crate::core::mapping::outbox_event::Owner;
use crate::core::mapping::plan::Sources;
use crate::core::mapping::record::{TopicMetadata, Unpublishable};
pub use crate::core::mapping::routing::UnpublishableEvent;
use crate::core::mapping::routing::{Router, RouterOptions};
use crate::core::mapping::row::{Event, EventOrigin, RawRow};
use crate::core::wal::event_position::{EventPosition, Lsn};
use crate::core::wal::ignored::IgnoredChanges;
use crate::core::wal::logical::MessageSource;
use crate::core::wal::pgoutput::{self, Begin, Commit, Message, Relation, Tuple};

/// Turns the messages of one replication stream into events.
///
/// Create one with [`Relay::from_sources`] for each `START_REPLICATION`. Pass it each XLogData
/// message with [`Relay::read`], and each keepalive with [`Relay::keepalive`]. Send the record of
/// each [`Outcome::Publish`] in order, and call [`Relay::acknowledge`] when the broker has stored it.
/// Confirm only [`Relay::confirmable`] to the slot.
///
/// After [`Outcome::NeedsTopic`], call [`Relay::add_topic`] and [`Relay::resume`] before the next
/// message. After an error, [`Outcome::Unpublishable`] or a failed delivery, drop the relay and the
/// producer, and stream again from the confirmed position.
///
/// ```
/// use std::time::Duration;
///
/// use outbox_tailer::core::pgoutput::{Begin, Commit, encode};
/// use outbox_tailer::core::driver::Outcome;
/// use outbox_tailer::core::record::{Limits, TopicMetadata};
/// use outbox_tailer::core::topics::TopicPattern;
/// use outbox_tailer::core::{Lsn, Outbox, Relay, RelayError, Source, Sources};
///
/// let oid = 16384;
/// let outbox = Outbox::new("public", "outbox", TopicPattern::constant("orders"));
/// let limits = Limits { topic: None, client: 1_000_000, compressed: false };
/// let topic = TopicMetadata { name: "orders".into(), partitions: 3, limits };
/// let sources = Sources::new(vec![Source::new(outbox, oid)], vec![topic]);
/// let mut relay = Relay::from_sources(sources);
///
/// // The server sends these messages for a transaction that inserts one row.
/// let columns = ["id", "aggregateid", "payload"].map(|name| (name, 25, -1));
/// let row = ["1", "order-7", "{}"].map(|value| Some(value.as_bytes()));
/// let mut insert = Vec::new();
/// encode::insert(oid, row.into_iter(), &mut insert);
/// let commit = Commit { commit_lsn: 50.into(), end_lsn: 60.into(), commit_time_micros: 0 };
/// let messages = [
///     Begin { commit_lsn: commit.commit_lsn, commit_time_micros: 0, xid: 1 }.encode(),
///     encode::relation(oid, "public", "outbox", columns.into_iter()),
///     insert,
///     commit.encode(),
/// ];
///
/// let mut sent = Vec::new();
/// for message in &messages {
///     if let Some(Outcome::Publish { seq, record }) = relay.read(message, Duration::ZERO)? {
///         assert_eq!(record.key, b"order-7");
///         sent.push(seq);
///     }
/// }
/// assert_eq!(relay.confirmable(), None);
///
/// relay.acknowledge(sent[0]);
/// assert_eq!(relay.confirmable().unwrap().lsn, Lsn::from(60));
/// # Ok::<(), RelayError>(())
/// ```
pub struct Relay {
    pub driver: Driver,
    relations: Relations,
    pub(in crate::core) messages: MessageSource,
    replay: ReplayState,
    transaction: Option<WalTransaction>,
    pending: Option<PendingEvent>,
    /// The highest position that has been queued.
    position: Position,
    ignored: Ignored,
    /// The number of ignored rows that the cutover trigger has held for the pollers.
    pub(crate) held_rows: u64,
    non_transactional: u64,
    /// See [`Relay::take_updater`].
    updater: Option<u32>,
}

struct WalTransaction {
    begin: Begin,
    /// Counts the inserts into outbox tables.
    events: u64,
    /// Counts all inserts.
    rows: u64,
    /// Counts the logical decoding messages that have a configured prefix.
    messages: u64,
}

impl WalTransaction {
    #[inline]
    fn has_events(&self) -> bool {
        self.events > 0 || self.messages > 0
    }

    /// Returns the origin of the last insert, or of the message at this LSN that follows it.
    #[inline]
    fn origin(&self, message: Option<Lsn>) -> EventOrigin {
        EventOrigin {
            place: EventPosition {
                commit_lsn: self.begin.commit_lsn,
                ordinal: self.events,
            },
            row: self.rows,
            message,
            commit_time_micros: self.begin.commit_time_micros,
            has_dead_letter: false,
        }
    }
}

impl Relay {
    /// Creates a relay that publishes these tables. It does not limit the records in flight, and
    /// returns an unpublishable event whatever the table's `on_poison` is.
    pub fn from_sources(sources: Sources) -> Self {
        Self::with_options(sources, RouterOptions::default())
    }

    /// Adds the topic that [`Outcome::NeedsTopic`] has asked for.
    pub fn add_topic(&mut self, topic: TopicMetadata) {
        self.driver.router.add_topic(topic);
    }

    /// Notes that the broker has stored a record on all in-sync replicas.
    ///
    /// # Panics
    /// Panics if the record is not in flight.
    pub fn acknowledge(&mut self, seq: Seq) {
        self.driver.window.acknowledge(seq);
    }

    /// Returns the highest position before which every event is acknowledged.
    pub fn confirmable(&self) -> Option<Position> {
        self.driver.progress().confirmable()
    }

    /// Creates a relay whose driver has no in-flight limits yet.
    pub fn with_options(sources: Sources, options: RouterOptions) -> Self {
        let router = Router::new(sources, options);
        Relay {
            messages: MessageSource::new(&router),
            non_transactional: 0,
            updater: None,
            driver: Driver::new(router, None),
            relations: Relations::default(),
            replay: ReplayState::default(),
            transaction: None,
            pending: None,
            position: Position {
                lsn: 0.into(),
                events_end: 0.into(),
                commit_time_micros: None,
            },
            ignored: Ignored::default(),
            held_rows: 0,
        }
    }

    /// Sets the parked keys and dead letters of earlier sessions. Call this before the first
    /// message.
    pub fn set_quarantine(&mut self, quarantine: Quarantine) {
        self.driver.quarantine = quarantine;
    }

    pub fn quarantine(&self) -> &Quarantine {
        &self.driver.quarantine
    }

    pub fn quarantine_mut(&mut self) -> &mut Quarantine {
        &mut self.driver.quarantine
    }

    /// Notes that the position row was committed with `position`, together with the events
    /// quarantined before it.
    pub fn persisted(&mut self, position: Lsn) {
        self.driver.quarantine.persisted(position);
    }

    /// Makes the relay skip the events that an earlier session has published. Call this before the
    /// first message.
    pub fn set_replay_filter(&mut self, passing: ReplayFilter) {
        self.replay.set_filter(passing);
    }

    /// Enables [`Relay::last_published`]. `kept` is the commit LSN of the last quarantined event
    /// that is stored in the database.
    pub fn track_last_published(&mut self, timeline: u32, kept: Option<Lsn>) {
        let prefixes = self.messages.ids().collect();
        self.replay.track_last(timeline, kept, prefixes);
    }

    /// Returns the last published event, for the witness record of a Kafka transaction that ends now.
    pub fn last_published(&self) -> Option<LastPublished> {
        self.replay
            .last_published(self.quarantine(), self.published())
    }

    /// Returns the position that [`Relay::last_published`] reaches, or 0 if that event is from an
    /// earlier timeline.
    pub fn last_reached(&self) -> Lsn {
        let published = self
            .last_published()
            .filter(|last| Some(last.timeline) == self.replay.timeline());
        published.map_or(Lsn::from(0), |published| published.through)
    }

    /// Returns the position before which every event has been passed to the producer.
    pub fn published(&self) -> Lsn {
        self.position.lsn
    }

    pub fn ignored(&self) -> Ignored {
        self.ignored
    }

    /// Returns whether the stream is inside a transaction that has events.
    pub fn is_mid_transaction(&self) -> bool {
        self.transaction
            .as_ref()
            .is_some_and(WalTransaction::has_events)
    }

    /// Returns whether the stream is between a Begin and a Commit message.
    pub(crate) fn is_in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    /// Returns the Begin message of the transaction that is being read, which has committed.
    pub fn transaction(&self) -> Option<Begin> {
        self.transaction.as_ref().map(|open| open.begin)
    }

    /// Returns whether this is the OID of an outbox table.
    pub(in crate::core) fn has_table(&self, oid: u32) -> bool {
        (self.driver.router.tables.iter()).any(|table| table.mapping.oid == oid)
    }

    /// Returns whether the inserts into this table are ignored.
    pub(crate) fn is_other_table(&self, relation: &Relation) -> bool {
        let mut tables = self.driver.router.tables.iter();
        !tables.any(|table| table.mapping.oid == relation.oid || table.is_named_as(relation))
    }

    /// Returns what the pending event is waiting for, or `None` if no event is waiting.
    pub fn waiting_for(&self) -> Option<&Wait> {
        match &self.pending.as_ref()?.state {
            PendingState::Waits(wait) => Some(wait),
            PendingState::Unpublishable | PendingState::Settled => None,
        }
    }

    /// Describes the event that is waiting for its topic or its schema, if any, so that an operator can skip it.
    pub fn waiting_event(&self) -> Option<Box<UnpublishableEvent>> {
        let why = match self.waiting_for()? {
            Wait::Topic(topic) => Unpublishable::Topic {
                topic: topic.clone(),
                why: "is not available",
            },
            Wait::Schema(_) => Unpublishable::Refused("its schema is not available".to_owned()),
            Wait::Partition { .. } => return None,
        };
        let pending = self.pending.as_ref()?;
        let event = event_in(&pending.format, &pending.message, pending.origin);
        Some(self.driver.router.unpublishable_event(&event, why))
    }

    /// Processes the payload of one XLogData message. Returns the outcome of an insert or of a
    /// logical decoding message with a configured prefix, and `None` for any other message.
    ///
    /// # Panics
    /// Panics if an earlier event is still pending or was unpublishable, because the stream would
    /// skip it. Also panics on an event that follows a failed delivery.
    pub fn read<'a>(
        &'a mut self,
        bytes: &'a [u8],
        now: Duration,
    ) -> Result<Option<Outcome<'a>>, RelayError> {
        self.read_updated(bytes, None, now)
    }

    /// Works like [`Relay::read`] for an Insert message to which [updates](crate::core::updates) were
    /// applied. The witness record has the id of the `inserted` message, so that any session can
    /// recognize the row. That message also shows to whom the cutover trigger has given the row.
    pub fn read_updated<'a>(
        &'a mut self,
        bytes: &'a [u8],
        inserted: Option<&[u8]>,
        now: Duration,
    ) -> Result<Option<Outcome<'a>>, RelayError> {
        self.assert_settled();
        let at = || {
            self.transaction
                .as_ref()
                .map_or(self.position.lsn, |open| open.begin.commit_lsn)
        };
        match pgoutput::decode(bytes).map_err(|source| RelayError::Decode { at: at(), source })? {
            Message::Insert { relation, new } => {
                return self.insert(relation, new, bytes, inserted, now).map(Some);
            }
            Message::Begin(begin) => {
                if self
                    .transaction
                    .replace(WalTransaction {
                        begin,
                        events: 0,
                        rows: 0,
                        messages: 0,
                    })
                    .is_some()
                {
                    return Err(protocol("Begin message inside a transaction"));
                }
                self.replay.reach(begin.commit_lsn)?;
            }
            Message::Commit(commit) => self.commit(commit)?,
            Message::Relation(relation) => self.relations.describe(relation, &self.driver.router),
            Message::Update { relation } => {
                self.ignored.updates += 1;
                if self.relations.get(relation).is_none_or(|it| it.is_outbox()) {
                    self.note_updater();
                }
            }
            Message::Delete { .. } => self.ignored.deletes += 1,
            Message::Truncate { .. } => self.ignored.truncates += 1,
            Message::Logical { .. } => return self.logical(&bytes[1..], now),
            Message::Origin | Message::Type => {}
        }
        Ok(None)
    }

    /// Submits the pending event again.
    ///
    /// # Panics
    /// Panics if no event is pending.
    pub fn resume(&mut self, now: Duration) -> Outcome<'_> {
        let pending = self
            .pending
            .as_mut()
            .filter(|pending| pending.state != PendingState::Settled)
            .expect("an event is pending");
        let begin = self
            .transaction
            .as_ref()
            .expect("a pending event is in a transaction")
            .begin;
        let event = event_in(&pending.format, &pending.message, pending.origin);
        let outcome = self.driver.submit(&event, now);
        pending.state = settle(&outcome, begin, &event, &mut self.replay, &mut self.ignored)
            .unwrap_or(PendingState::Settled);
        outcome
    }

    /// Has the same effect as reading the messages that `changes` counts. An insert into another
    /// table still takes a row number, which the witness record uses.
    pub fn ignore(&mut self, changes: IgnoredChanges) -> Result<(), RelayError> {
        self.assert_settled();
        let transaction = self
            .transaction
            .as_mut()
            .ok_or_else(|| protocol("change outside a transaction"))?;
        let mut inserts = changes.inserts;
        while inserts > 0 && self.replay.filter.is_some() {
            inserts -= 1;
            transaction.rows += 1;
            let earlier = self.replay.classify(
                transaction.begin,
                transaction.origin(None).row_position(),
                None,
            )?;
            self.ignored.other_tables += u64::from(earlier != EarlierOutcome::Published);
        }
        transaction.rows += inserts;
        self.ignored.other_tables += inserts;
        self.ignored.updates += changes.updates;
        self.ignored.deletes += changes.deletes;
        self.ignored.truncates += changes.truncates;
        if changes.updates > 0 {
            self.note_updater();
        }
        Ok(())
    }

    /// Returns the oldest of the transactions that can have updated older outbox rows, since this was last called.
    pub fn take_updater(&mut self) -> Option<u32> {
        self.updater.take()
    }

    fn note_updater(&mut self) {
        if let Some(WalTransaction { begin, .. }) = self.transaction {
            let is_older = |known: &u32| known.wrapping_sub(begin.xid).cast_signed() < 0;
            self.updater = self.updater.filter(is_older).or(Some(begin.xid));
        }
    }

    /// Processes a primary keepalive, which means that the server has sent everything before
    /// `wal_end`.
    pub fn keepalive(&mut self, wal_end: Lsn) -> Result<(), RelayError> {
        // Inside a transaction the server may have sent only part of it.
        if self.transaction.is_none() && !self.driver.has_failed() {
            self.advance(wal_end)?;
        }
        Ok(())
    }

    #[inline]
    fn assert_settled(&mut self) {
        if let Some(pending) = &self.pending {
            assert!(
                pending.state == PendingState::Settled,
                "a message was read while the event at {} is still pending",
                pending.origin.place
            );
            self.pending = None;
        }
    }

    #[inline]
    fn insert<'a>(
        &'a mut self,
        relation: u32,
        row: Tuple<'a>,
        message: &[u8],
        original: Option<&[u8]>,
        now: Duration,
    ) -> Result<Outcome<'a>, RelayError> {
        let transaction = self
            .transaction
            .as_mut()
            .ok_or_else(|| protocol("Insert message outside a transaction"))?;
        let described = self
            .relations
            .get(relation)
            .ok_or_else(|| protocol("Insert message before the Relation message of its table"))?;
        let begin = transaction.begin;
        let is_outbox = described.is_outbox();
        transaction.rows += 1;
        let mut origin = transaction.origin(None);
        transaction.events += u64::from(is_outbox);
        let inserted = match original.map(pgoutput::decode) {
            Some(Ok(Message::Insert { new, .. })) => new,
            _ => row,
        };

        if self.replay.filter.is_some() {
            // An earlier session has handled this row, so a current problem with its table is
            // ignored.
            let format = described.format(begin.commit_lsn).ok().flatten();
            let event =
                format.and_then(|format| Event::new(format, RawRow::Tuple(inserted), origin));
            let earlier = self
                .replay
                .classify(begin, origin.row_position(), event.as_ref())?;
            if earlier == EarlierOutcome::Published {
                self.ignored.passed_over += u64::from(is_outbox);
                return Ok(Outcome::Ignored(IgnoreReason::AlreadyPublished));
            }
            origin.has_dead_letter = earlier == EarlierOutcome::DeadLetter;
        }
        if described.is_left_to_pollers(begin.commit_lsn) {
            self.ignored.pollers += 1;
            return Ok(Outcome::Ignored(IgnoreReason::Pollers));
        }
        let Some(format) = described.format(begin.commit_lsn)? else {
            self.ignored.other_tables += 1;
            return Ok(Outcome::Ignored(IgnoreReason::OtherTable));
        };
        let event = Event::new(format, RawRow::Tuple(row), origin)
            .ok_or_else(|| protocol("Insert and Relation messages have different column counts"))?;
        let table = self.driver.router.plan(format.table);
        if let Some(shared) = &table.mapping.shared {
            let owner = format.binding.owner(&inserted);
            if owner == Owner::Pollers && begin.commit_lsn >= shared.fence {
                let at = begin.commit_lsn;
                return Err(RelayError::Unfenced {
                    table: table.name(),
                    event_id: event.name(),
                    at,
                    fence: shared.fence,
                });
            }
            if owner != Owner::Us {
                self.ignored.pollers += 1;
                self.held_rows += u64::from(owner == Owner::Held);
                return Ok(Outcome::Ignored(IgnoreReason::Pollers));
            }
        }
        if original.is_some() {
            self.replay
                .note_inserted(Event::new(format, RawRow::Tuple(inserted), origin));
        }
        let outcome = self.driver.submit(&event, now);
        if let Some(state) = settle(&outcome, begin, &event, &mut self.replay, &mut self.ignored) {
            self.pending = Some(PendingEvent::new(format, origin, message, state));
        }
        Ok(outcome)
    }

    fn commit(&mut self, commit: Commit) -> Result<(), RelayError> {
        let transaction = self
            .transaction
            .take()
            .ok_or_else(|| protocol("Commit message without a Begin message"))?;
        let begin = transaction.begin;
        if begin.commit_lsn != commit.commit_lsn || commit.end_lsn < commit.commit_lsn {
            return Err(protocol(
                "the LSNs of a Commit message do not match its Begin message",
            ));
        }
        if transaction.has_events() {
            self.position.events_end = commit.end_lsn;
            self.position.commit_time_micros = Some(commit.commit_time_micros);
        }
        self.advance(commit.end_lsn)
    }

    /// Queues a position. A keepalive may repeat an earlier WAL end, or trail the last commit.
    #[inline]
    fn advance(&mut self, lsn: Lsn) -> Result<(), RelayError> {
        self.replay.reach(lsn)?;
        // Nothing is confirmed until the replay has shown that this is the history from which
        // events were published.
        if lsn > self.position.lsn && self.replay.filter.is_none() {
            self.position.lsn = lsn;
            self.driver.window.progress.position(self.position);
        }
        Ok(())
    }
}

/// Counts an outcome if it is final, and otherwise returns the state of its pending event.
#[inline(always)]
fn settle(
    outcome: &Outcome<'_>,
    begin: Begin,
    event: &Event<'_>,
    replay: &mut ReplayState,
    ignored: &mut Ignored,
) -> Option<PendingState> {
    match outcome {
        Outcome::Publish { .. } | Outcome::DeadLetter { .. } => replay.settle(begin, event, true),
        Outcome::Ignored(IgnoreReason::Skipped(_)) => ignored.skipped += 1,
        Outcome::Ignored(IgnoreReason::AlreadyPublished) => {
            ignored.passed_over += 1;
            replay.settle(begin, event, false);
        }
        Outcome::Parked(_) | Outcome::Ignored(_) => replay.settle(begin, event, false),
        _ => return Some(PendingState::of(outcome)),
    }
    None
}

/// Builds the error out of line, so that the hot path need not drop it.
#[cold]
fn protocol(what: &'static str) -> RelayError {
    RelayError::Protocol(what)
}
