//! The released protocol of [`Relay`] and [`Line`], in which the caller passes a message again while its event is pending
//! and applies `on_poison` itself.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::core::driver::{IgnoreReason, Outcome};
use crate::core::line::Line;
use crate::core::progress::{InFlight, Position, Seq};
use crate::core::relay::PendingState;
use crate::core::router::{Record, Topic, TopicName, Unpublishable};
use crate::core::routing::Options;
use crate::core::{Lsn, Outbox, Place, Poison, Relay, RelayError, Source, Sources, Table, Wait};

/// The argument of [`Relay::handle`].
#[derive(Debug, Clone, Copy)]
pub enum Input<'a> {
    /// The payload of one XLogData message.
    Wal(&'a [u8]),
    /// A primary keepalive: the server has sent everything before `wal_end`.
    Keepalive { wal_end: Lsn },
    /// The broker has stored the event on all in-sync replicas.
    Acked(Seq),
    /// The Kafka transaction with all events that are in flight is committed.
    Committed,
    /// The producer has given an event up; whether the broker has it is unknown. From now on
    /// nothing is published, and no position at or after the event becomes confirmable.
    Failed(Seq),
}

/// The result of [`Relay::handle`].
#[derive(Debug, PartialEq, Eq)]
pub enum Output<'a> {
    Publish {
        seq: Seq,
        record: Record<'a>,
    },
    /// An operator has decided to go past this event; it counts as delivered.
    Skipped(Place),
}

/// Extra validation for rows that come from the WAL.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct Checks {
    /// A row that was written while its table had another name is not published.
    pub names: bool,
    /// The server has not converted the values, so some might not be valid UTF-8.
    pub texts: bool,
}

impl Relay {
    #[deprecated(note = "the worker no longer uses it")]
    pub fn new(tables: Vec<Table>, skip: BTreeSet<(Place, String)>) -> Self {
        Self::checking(tables, skip, Checks::default())
    }

    #[deprecated(note = "the worker no longer uses it")]
    pub fn checking(tables: Vec<Table>, skip: BTreeSet<(Place, String)>, checks: Checks) -> Self {
        let mut sources = Sources::default();
        for table in tables {
            let source = Source::new(Outbox::from(&table), table.mapping.oid);
            sources.tables.push(Source { shared: table.mapping.shared, ..source });
            let Topic::Fixed(topic) = table.route.topic;
            sources.topics.push(topic);
        }
        Self::of(sources, skip, checks)
    }

    #[deprecated(note = "the worker no longer uses it")]
    pub fn of(sources: Sources, skip: BTreeSet<(Place, String)>, checks: Checks) -> Self {
        let options = Options { skips: skip, check_text: checks.texts, apply_on_poison: false };
        Self::with_options(sources, options, checks.names)
    }

    /// Takes one input. Only [`Input::Wal`] can lead to an output. If there is none and [`Relay::waits`] returns something,
    /// the same message must be passed again.
    ///
    /// # Errors
    /// The stream cannot continue, unless the error is a [`RelayError::Poison`] that is passed to [`Relay::refuse`].
    ///
    /// # Panics
    /// If an acknowledgement names an event that is not in flight.
    #[inline]
    #[deprecated(note = "the worker no longer uses it")]
    pub fn handle<'a>(&'a mut self, input: Input<'a>) -> Result<Option<Output<'a>>, RelayError> {
        match input {
            Input::Wal(bytes) => return self.wal(bytes, Duration::ZERO),
            Input::Keepalive { wal_end } => self.keepalive(wal_end)?,
            Input::Acked(seq) => self.driver.window.progress.acked(seq),
            Input::Committed => self.driver.window.progress.committed(),
            Input::Failed(_) => self.driver.has_failed = true,
        }
        Ok(None)
    }

    #[inline]
    fn wal<'a>(&'a mut self, bytes: &'a [u8], now: Duration) -> Result<Option<Output<'a>>, RelayError> {
        if self.driver.has_failed() {
            return Ok(None);
        }
        let outcome = if self.pending.is_some() && self.is_repeated(bytes)? {
            Some(self.resume(now))
        } else {
            self.read(bytes, now)?
        };
        match outcome {
            Some(Outcome::Publish { seq, record } | Outcome::DeadLetter { seq, record, .. }) => {
                Ok(Some(Output::Publish { seq, record }))
            }
            Some(Outcome::Ignored(IgnoreReason::Skipped(place))) => Ok(Some(Output::Skipped(place))),
            Some(Outcome::Unpublishable(poison)) => Err(RelayError::Poison(poison)),
            Some(
                Outcome::Parked(_) | Outcome::Ignored(_) | Outcome::NeedsTopic(_) | Outcome::Blocked { .. },
            )
            | None => Ok(None),
        }
    }

    /// Returns whether `bytes` is the message of the pending event.
    #[cold]
    fn is_repeated(&mut self, bytes: &[u8]) -> Result<bool, RelayError> {
        if matches!(self.waits(), Some(Wait::Topic(topic)) if self.driver.router.topics.find(topic).is_none())
        {
            return Err(RelayError::Protocol("the pending event needs a topic that has not been added with `Relay::meet`"));
        }
        if !matches!(crate::core::pgoutput::decode(bytes), Ok(crate::core::pgoutput::Message::Insert { .. }))
        {
            self.pending = None;
        }
        // `refuse` marks an unpublishable event that is to be repeated by giving it a message.
        self.pending.take_if(|pending| pending.state == PendingState::Settled || pending.message.is_empty());
        Ok(self.pending.as_mut().map(|pending| bytes.clone_into(&mut pending.message)).is_some())
    }

    /// Returns whether `on_poison` applies to an event that cannot be published.
    #[deprecated(note = "the worker no longer uses it")]
    pub fn sets_aside(&self, poison: &Poison) -> bool {
        self.driver.sets_aside(poison)
    }

    /// Sets the event of the last message aside when that message is passed again.
    #[deprecated(note = "the worker no longer uses it")]
    pub fn refuse(&mut self, poison: Poison) {
        self.pending.iter_mut().for_each(|pending| pending.message.push(0));
        self.driver.asides.remember_refused(poison.place, poison.event_id, poison.why.to_string());
    }

    #[deprecated(note = "the worker no longer uses it")]
    pub fn meet(&mut self, topic: TopicName) {
        self.driver.router.add_topic(topic);
    }

    /// Makes the events of a partition wait until [`Relay::release`].
    #[deprecated(note = "the worker no longer uses it")]
    pub fn hold(&mut self, topic: &str, partition: i32) {
        self.driver
            .window
            .blocked
            .extend(self.driver.router.topics.find(topic).map(|topic| (topic, partition)));
    }

    #[deprecated(note = "the worker no longer uses it")]
    pub fn release(&mut self, topic: &str, partition: i32) {
        if let Some(topic) = self.driver.router.topics.find(topic) {
            self.driver.window.blocked.remove(&(topic, partition));
        }
    }

    /// Returns whether the pending event still waits for its partition.
    #[deprecated(note = "the worker no longer uses it")]
    pub fn is_held(&self) -> bool {
        self.driver.is_blocked()
    }

    #[deprecated(note = "the worker no longer uses it")]
    pub fn table_name(&self, event: InFlight) -> String {
        self.driver.router.table_name(event.table)
    }

    /// Describes an event in flight that the broker has rejected. `event_id` is its first header.
    #[deprecated(note = "the worker no longer uses it")]
    pub fn poison(
        &self,
        seq: Seq,
        event_id: &str,
        key: Option<String>,
        why: Unpublishable,
    ) -> Option<Poison> {
        self.driver.poison(seq, event_id, key, why)
    }

    #[deprecated(note = "the worker no longer uses it")]
    pub fn last_position(&self) -> Lsn {
        self.published()
    }

    /// See [`crate::core::progress::Progress::confirmable`].
    #[deprecated(note = "the worker no longer uses it")]
    pub fn confirmable(&self) -> Option<Position> {
        self.driver.progress().confirmable()
    }

    /// See [`crate::core::progress::Progress::oldest`].
    #[deprecated(note = "the worker no longer uses it")]
    pub fn oldest(&self) -> Seq {
        self.driver.progress().oldest()
    }

    /// See [`crate::core::progress::Progress::queued`].
    #[deprecated(note = "the worker no longer uses it")]
    pub fn queued(&self) -> usize {
        self.driver.progress().queued()
    }

    /// See [`crate::core::progress::Progress::in_flight_events`].
    #[deprecated(note = "the worker no longer uses it")]
    pub fn in_flight_events(&self) -> usize {
        self.driver.progress().in_flight_events()
    }

    /// See [`crate::core::progress::Progress::in_flight_bytes`].
    #[deprecated(note = "the worker no longer uses it")]
    pub fn in_flight_bytes(&self) -> usize {
        self.driver.progress().in_flight_bytes()
    }

    /// See [`crate::core::progress::Progress::in_flight`].
    #[deprecated(note = "the worker no longer uses it")]
    pub fn in_flight(&self, seq: Seq) -> Option<InFlight> {
        self.driver.progress().in_flight(seq)
    }

    /// See [`crate::core::progress::Progress::all_in_flight`].
    #[deprecated(note = "the worker no longer uses it")]
    pub fn all_in_flight(&self) -> impl Iterator<Item = InFlight> {
        self.driver.progress().all_in_flight()
    }

    /// See [`crate::core::progress::Progress::front`].
    #[deprecated(note = "the worker no longer uses it")]
    pub fn front(&self) -> Option<InFlight> {
        self.driver.progress().front()
    }
}

impl Line {
    /// Takes the payload of one XLogData message, as [`Relay::handle`] does.
    #[deprecated(note = "the worker no longer uses it")]
    pub fn wal<'a>(
        &'a mut self,
        lsn: Lsn,
        data: &'a [u8],
        now: Duration,
    ) -> Result<Option<Output<'a>>, RelayError> {
        self.note_received(lsn);
        self.relay.wal(data, now)
    }

    /// Returns whether the open Kafka transaction has lasted long enough, or is full.
    #[deprecated(note = "the worker no longer uses it")]
    pub fn is_commit_due(&self, now: Duration) -> bool {
        self.relay.driver.window.is_commit_due(now)
    }
}
