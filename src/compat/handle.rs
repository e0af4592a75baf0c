//! The deprecated way to drive [`Relay`] and [`SessionState`]: the caller passes a message again
//! while its event is pending, and applies `on_poison` itself.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::core::driver::{IgnoreReason, Outcome};
use crate::core::pgoutput::{Message, decode};
use crate::core::progress::{InFlight, Seq};
use crate::core::relay::PendingState;
use crate::core::router::{Record, Topic, TopicMetadata, Unpublishable};
use crate::core::routing::RouterOptions;
use crate::core::session_state::SessionState;
use crate::core::{
    EventPosition, Lsn, Outbox, Relay, RelayError, Source, Sources, Table, UnpublishableEvent, Wait,
};

/// An input to [`Relay::handle`]: a replication message or a delivery report.
#[derive(Debug, Clone, Copy)]
pub enum Input<'a> {
    /// The payload of one XLogData message.
    Wal(&'a [u8]),
    /// A primary keepalive: the server has sent everything before `wal_end`.
    Keepalive { wal_end: Lsn },
    /// The broker has stored the event on all in-sync replicas.
    Acked(Seq),
    /// The Kafka transaction that holds all in-flight events has been committed.
    Committed,
    /// The producer has failed to deliver an event, which the broker might still have stored. From
    /// now on nothing is published, and no position at or after the event becomes confirmable.
    Failed(Seq),
}

/// The action that [`Relay::handle`] asks its caller to take.
#[derive(Debug, PartialEq, Eq)]
pub enum Output<'a> {
    Publish {
        seq: Seq,
        record: Record<'a>,
    },
    /// An operator has skipped this event with `outbox-tailer skip`, so it counts as delivered.
    Skipped(EventPosition),
}

/// Extra validation for rows that come from the WAL.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct Checks {
    /// Whether to reject a row that was written while its table had a different name.
    pub names: bool,
    /// Whether to check that values are valid UTF-8, because the server has not converted them.
    pub texts: bool,
}

#[deprecated(note = "use `Relay::from_sources` and `Relay::read`")]
impl Relay {
    pub fn new(tables: Vec<Table>, skip: BTreeSet<(EventPosition, String)>) -> Self {
        Self::checking(tables, skip, Checks::default())
    }

    pub fn checking(
        tables: Vec<Table>,
        skip: BTreeSet<(EventPosition, String)>,
        checks: Checks,
    ) -> Self {
        let mut sources = Sources::default();
        for table in tables {
            let source = Source::new(Outbox::from(&table), table.mapping.oid);
            sources.tables.push(Source {
                shared: table.mapping.shared,
                ..source
            });
            let Topic::Fixed(topic) = table.route.topic;
            sources.topics.push(topic);
        }
        Self::of(sources, skip, checks)
    }

    pub fn of(sources: Sources, skip: BTreeSet<(EventPosition, String)>, checks: Checks) -> Self {
        let options = RouterOptions {
            skips: skip,
            check_text: checks.texts,
            apply_on_poison: false,
        };
        Self::with_options(sources, options, checks.names)
    }

    /// Processes one input. Only [`Input::Wal`] can produce an output. If there is no output and
    /// [`Relay::waiting_for`] returns `Some`, the caller must pass the same message again.
    ///
    /// An error ends the stream, unless it is a [`RelayError::Poison`] that the caller passes to
    /// [`Relay::refuse`].
    ///
    /// # Panics
    /// Panics if an acknowledgement names an event that is not in flight.
    #[inline]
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
    fn wal<'a>(
        &'a mut self,
        bytes: &'a [u8],
        now: Duration,
    ) -> Result<Option<Output<'a>>, RelayError> {
        if self.driver.has_failed() {
            return Ok(None);
        }
        let outcome = if self.pending.is_some() && self.is_repeated(bytes)? {
            Some(self.resume(now))
        } else {
            self.read(bytes, now)?
        };
        Ok(match outcome {
            Some(Outcome::Publish { seq, record } | Outcome::DeadLetter { seq, record, .. }) => {
                Some(Output::Publish { seq, record })
            }
            Some(Outcome::Ignored(IgnoreReason::Skipped(place))) => Some(Output::Skipped(place)),
            Some(Outcome::Unpublishable(poison)) => return Err(RelayError::Poison(poison)),
            _ => None,
        })
    }

    /// Returns whether `bytes` is the message of the pending event.
    #[cold]
    fn is_repeated(&mut self, bytes: &[u8]) -> Result<bool, RelayError> {
        if matches!(self.waiting_for(), Some(Wait::Topic(topic)) if self.driver.router.topics.find(topic).is_none())
        {
            return Err(RelayError::Protocol(
                "the pending event needs a topic that has not been added with `Relay::meet`",
            ));
        }
        let is_insert = matches!(decode(bytes), Ok(Message::Insert { .. }));
        // `refuse` gives an unpublishable event a non-empty message to mark that it will be passed
        // again.
        self.pending.take_if(|pending| {
            !is_insert || pending.state == PendingState::Settled || pending.message.is_empty()
        });
        Ok(self
            .pending
            .as_mut()
            .map(|pending| bytes.clone_into(&mut pending.message))
            .is_some())
    }

    /// Returns whether `on_poison` applies to an event that cannot be published.
    pub fn sets_aside(&self, poison: &UnpublishableEvent) -> bool {
        self.driver.quarantines(poison)
    }

    /// Marks the event of the last message to be parked or dead-lettered when that message is
    /// passed again.
    pub fn refuse(&mut self, poison: UnpublishableEvent) {
        self.pending
            .iter_mut()
            .for_each(|pending| pending.message.push(0));
        self.driver.quarantine.record_rejection(
            poison.place,
            poison.event_id,
            poison.why.to_string(),
        );
    }

    pub fn meet(&mut self, topic: TopicMetadata) {
        self.driver.router.add_topic(topic);
    }

    /// Blocks the events of a partition until [`Relay::release`] is called.
    pub fn hold(&mut self, topic: &str, partition: i32) {
        self.driver.window.blocked.extend(
            self.driver
                .router
                .topics
                .find(topic)
                .map(|topic| (topic, partition)),
        );
    }

    pub fn release(&mut self, topic: &str, partition: i32) {
        if let Some(topic) = self.driver.router.topics.find(topic) {
            self.driver.window.blocked.remove(&(topic, partition));
        }
    }

    /// Returns whether the pending event's partition is still blocked.
    pub fn is_held(&self) -> bool {
        self.driver.is_blocked()
    }

    pub fn table_name(&self, event: InFlight) -> String {
        self.driver.router.table_name(event.table)
    }

    /// Describes an in-flight event that the broker has rejected. `event_id` is the value of its
    /// record's first header.
    pub fn poison(
        &self,
        seq: Seq,
        event_id: &str,
        key: Option<String>,
        why: Unpublishable,
    ) -> Option<UnpublishableEvent> {
        self.driver.poison(seq, event_id, key, why)
    }

    pub fn last_position(&self) -> Lsn {
        self.published()
    }

    /// Returns the sequence number of the oldest unacknowledged event, or of the next event if none
    /// is in flight.
    pub fn oldest(&self) -> Seq {
        self.driver.progress().oldest()
    }

    /// Returns the number of events and positions in the queue, starting at the oldest
    /// unacknowledged event.
    pub fn queued(&self) -> usize {
        self.driver.progress().queued()
    }

    /// Returns the number of unacknowledged events.
    pub fn in_flight_events(&self) -> usize {
        self.driver.progress().in_flight_events()
    }

    /// Returns the total size of the unacknowledged events.
    pub fn in_flight_bytes(&self) -> usize {
        self.driver.progress().in_flight_bytes()
    }

    /// Returns the event with sequence number `seq`, unless it is already acknowledged.
    pub fn in_flight(&self, seq: Seq) -> Option<InFlight> {
        self.driver.progress().in_flight(seq)
    }

    /// Returns all unacknowledged events, oldest first.
    pub fn all_in_flight(&self) -> impl Iterator<Item = InFlight> {
        self.driver.progress().all_in_flight()
    }

    /// Returns the oldest unacknowledged event.
    pub fn front(&self) -> Option<InFlight> {
        self.driver.progress().front()
    }
}

#[deprecated(note = "the worker no longer uses it")]
impl SessionState {
    /// Processes the payload of one XLogData message, as [`Relay::handle`] does.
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
    pub fn is_commit_due(&self, now: Duration) -> bool {
        self.relay.driver.window.is_commit_due(now)
    }
}
