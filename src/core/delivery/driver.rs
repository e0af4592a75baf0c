//! Carries out routing decisions and tracks their records until the broker has them.
//!
//! The worker, `recover`, `backfill`, `cutover`, `handover`, `parked --retry` and the simulator all publish through a
//! [`Driver`]. They differ only in where their events come from.
//!
//! ```text
//! WAL (relay) ─┐                 ┌─ Router: a pure Decision
//! table scan ──┼─ Event ─▶ Driver┼─ Quarantine: parked events and dead letters
//! parked copy ─┘             │ ▲ └─ Window: records in flight, Kafka transaction
//!                    Outcome ▼ │ Report
//!                          producer
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::core::delivery::acknowledged::{AcknowledgedPrefix, Repeat};
use crate::core::delivery::progress::{Progress, Seq};
use crate::core::delivery::quarantine::{Quarantine, QuarantinedEvent};
use crate::core::delivery::window::{Window, WindowLimits};
use crate::core::formats::convert::unexpanded::Unexpanded;
use crate::core::formats::schemas::{SchemaRequest, UnfitSchema};
use crate::core::mapping::hazards::{Hazard, Hazards};
use crate::core::mapping::outbox_config::OnPoison;
use crate::core::mapping::record::{Record, Unpublishable};
use crate::core::mapping::routing::{
    Partition, Router, RoutingDecision, Scratch, UnpublishableEvent,
};
use crate::core::mapping::row::Event;
use crate::core::wal::event_position::{EventPosition, Lsn};

static NO_PARTITIONS: BTreeSet<Partition> = BTreeSet::new();

/// The result of submitting an event to the [`Driver`].
#[derive(Debug)]
#[must_use]
pub enum Outcome<'a> {
    /// The caller must send this record now.
    Publish {
        seq: Seq,
        record: Record<'a>,
    },
    /// The caller must send this dead letter now.
    DeadLetter {
        seq: Seq,
        record: Record<'a>,
        event: Arc<QuarantinedEvent>,
    },
    Parked(Arc<QuarantinedEvent>),
    Ignored(IgnoreReason),
    /// Nothing has changed. The event is to be submitted again after the topic was added to the router, or rejected.
    NeedsTopic(String),
    /// Nothing has changed. The event is to be submitted again after the schema was fetched and added to the router.
    NeedsSchema(Box<SchemaRequest>),
    /// Nothing has changed. The event is to be submitted again when the driver has room.
    Blocked {
        topic: &'a str,
        partition: i32,
    },
    /// Nothing has changed, and submitting the event again would not help.
    Unpublishable(Box<UnpublishableEvent>),
}

/// Why a row needs no record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IgnoreReason {
    /// An operator has skipped the event at this position.
    Skipped(EventPosition),
    /// An earlier session has published the event or its dead letter.
    AlreadyPublished,
    /// The pollers deliver the event.
    Pollers,
    /// The row is not in an outbox table.
    OtherTable,
    /// The logical decoding message at this LSN has a configured prefix but is not transactional,
    /// so its transaction might have been rolled back.
    NonTransactional { table: u16, lsn: Lsn },
}

/// A delivery report.
#[derive(Debug)]
pub enum Report {
    Acked(Seq),
    Failed { seq: Seq, why: Box<DeliveryError> },
}

/// What the broker objects to in a record or in its batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Objection {
    Size,
    Timestamp,
    Other,
}

#[derive(Debug)]
pub enum DeliveryError {
    /// The broker has rejected the record's batch as invalid or too large.
    Rejected {
        objection: Objection,
        event_id: String,
        key: Option<String>,
        bytes: usize,
        reason: String,
    },
    /// The record exceeds the client's size limit, and was not sent.
    TooLarge {
        event_id: String,
        key: String,
        bytes: usize,
    },
    /// The broker has rejected the record for a lasting reason that is not the event's fault: a missing ACL, or the
    /// topic's settings.
    Untaken(String),
    /// The broker has rejected a timestamp, although this record's is current. Either a clock is wrong, or another
    /// event of the batch is invalid.
    Clock(String),
    /// Any failure that a new producer may get past.
    Other(String),
}

impl std::fmt::Display for DeliveryError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::TooLarge { .. } => "larger than message.max.bytes",
            Self::Rejected { reason: why, .. }
            | Self::Untaken(why)
            | Self::Clock(why)
            | Self::Other(why) => why,
        })
    }
}

/// The first failed delivery, after which nothing more may be sent.
#[derive(Debug)]
pub enum DeliveryFault {
    /// The broker has rejected this event.
    Event(Box<UnpublishableEvent>),
    /// The broker has rejected this event, and `on_poison` applies to it when it is submitted to the next driver.
    ToSetAside(Box<UnpublishableEvent>),
    /// The broker has rejected a batch of several events, and has not said which of them is at fault.
    Batch(String),
    Delivery(String),
    /// The report names an event that is not in flight.
    Unknown(Seq),
}

/// The condition that a caller of [`Driver::next_step`] waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// Another event may be submitted.
    Room,
    /// Another event may be submitted in the same Kafka transaction, however long that becomes.
    RoomWithoutCommit,
    /// Every event is acknowledged, and its Kafka transaction is committed.
    Drained,
}

/// The step that the caller must take to reach a [`Goal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextStep {
    Done,
    /// Wait for a delivery report. At least one is outstanding.
    AwaitReport,
    /// Commit the Kafka transaction, and then call [`Window::committed`].
    Commit,
    /// A delivery has failed, so the goal cannot be reached.
    Failed,
}

/// The state of publishing with one producer.
///
/// The caller waits until there is room ([`Driver::has_room`], or [`Driver::next_step`] if it has nothing else to do),
/// calls [`Driver::submit`], and acts on the [`Outcome`]. It passes every delivery report to [`Driver::report`]. After a
/// [`DeliveryFault`] it drops the driver and the producer, and starts again from the oldest unacknowledged event.
///
/// The producer must keep at most one batch unresolved in each partition: see [`super::batches`].
///
/// ```
/// # use std::time::Duration;
/// # use outbox_tailer::core::driver::{Driver, Goal, NextStep, Outcome, Report};
/// # use outbox_tailer::core::pgoutput::{Column, Relation};
/// # use outbox_tailer::core::record::{Limits, TopicMetadata};
/// # use outbox_tailer::core::routing::{Router, RouterOptions};
/// # use outbox_tailer::core::row::{Event, EventOrigin, RawRow};
/// # use outbox_tailer::core::{Outbox, Source, Sources, outbox_event::ColumnName, topics::TopicPattern};
/// # let mut outbox = Outbox::new("public", "outbox", TopicPattern::parse("orders").unwrap());
/// # outbox.key = ColumnName::new("key");
/// # let limits = Limits { topic: None, client: 1000, compressed: false };
/// # let topic = TopicMetadata { name: "orders".into(), partitions: 1, limits };
/// # let sources = Sources::new(vec![Source::new(outbox, 7)], vec![topic]);
/// # let columns = ["id", "key", "payload"].map(|name| Column { name: name.into(), type_oid: 25 });
/// # let relation =
/// #     Relation { oid: 7, schema: "public".into(), name: "outbox".into(), columns: columns.into() };
/// let mut driver = Driver::new(Router::new(sources, RouterOptions::default()), None);
/// let format = driver.router.bind(relation).unwrap().unwrap();
/// let values = [Some(&b"1"[..]), Some(b"order-7"), Some(b"{}")];
/// let event = Event::new(&format, RawRow::Values(&values), EventOrigin::stored(1, 0)).unwrap();
/// let now = Duration::ZERO;
///
/// assert!(driver.has_room());
/// let Outcome::Publish { seq, record } = driver.submit(&event, now) else { panic!() };
/// assert_eq!((record.topic, record.key), ("orders", &b"order-7"[..])); // send it here
///
/// assert_eq!(driver.next_step(Goal::Drained, now), NextStep::AwaitReport);
/// driver.report(Report::Acked(seq)).unwrap();
/// assert_eq!(driver.next_step(Goal::Drained, now), NextStep::Done);
/// ```
pub struct Driver {
    pub router: Router,
    pub window: Window,
    pub quarantine: Quarantine,
    /// Counts the payloads that were published as a string although their format is an expanded one.
    pub unexpanded: Unexpanded,
    /// The number of published objects that fit several branches of an Avro union.
    pub ambiguous_objects: u64,
    /// The hazards that the caller has not taken yet.
    pub hazards: Hazards,
    /// The time of publication in milliseconds since 1970, which the caller keeps up to date.
    pub clock_ms: i64,
    /// Whether an event is [`Outcome::Blocked`] until the first record of its partition is acknowledged, which is the
    /// default. A caller that sends through [`Batches`](super::batches::Batches) may turn this off, because that
    /// sends the first record alone and holds back only its partition.
    pub waits_for_first_records: bool,
    scratch: Scratch,
    /// The partition for which the last event was [`Outcome::Blocked`].
    blocked_on: Option<Partition>,
    /// The last event for which the quarantine had no capacity.
    full_at: Option<EventPosition>,
    has_failed: bool,
    /// The next driver should send records one by one, to find the one that the broker rejects.
    pub suspects_batch: bool,
    /// Whether the first failed delivery was a rejection at which the worker does not halt.
    is_rejected: bool,
    /// The events that the previous driver has dealt with, until another event is submitted.
    prefix: Option<Box<AcknowledgedPrefix>>,
}

impl Driver {
    pub fn new(router: Router, limits: Option<WindowLimits>) -> Self {
        let mut window = Window::default();
        window.limits = limits;
        Driver {
            router,
            window,
            quarantine: Quarantine::default(),
            unexpanded: Unexpanded::default(),
            ambiguous_objects: 0,
            hazards: Hazards::default(),
            clock_ms: 0,
            waits_for_first_records: true,
            scratch: Scratch::default(),
            blocked_on: None,
            full_at: None,
            has_failed: false,
            suspects_batch: false,
            is_rejected: false,
            prefix: None,
        }
    }

    pub fn progress(&self) -> &Progress {
        &self.window.progress
    }

    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Returns the events that the next driver need not send again after a rejection. With Kafka
    /// transactions there are none, because the rejection aborts what was acknowledged.
    pub(in crate::core) fn acknowledged_prefix(&self) -> Option<AcknowledgedPrefix> {
        if !self.is_rejected || self.window.is_transactional() {
            return None;
        }
        let end = self.progress().front()?;
        Some(AcknowledgedPrefix::new(end, &self.router, &self.quarantine))
    }

    /// Omits the events of the previous driver's prefix, unless the tables have changed since.
    pub(in crate::core) fn omit(&mut self, prefix: AcknowledgedPrefix) {
        self.prefix = prefix.fits(&self.router).then(|| Box::new(prefix));
    }

    /// Returns whether the previous driver has published this event or its dead letter.
    #[inline]
    fn take_from_prefix(&mut self, event: &Event<'_>) -> bool {
        let Some(prefix) = &self.prefix else {
            return false;
        };
        match prefix.classify(event, &self.router) {
            Repeat::Outside => {
                self.prefix = None;
                false
            }
            Repeat::Route => false,
            Repeat::Omit => true,
            Repeat::Store(dead_letter) => {
                self.quarantine.add(dead_letter.into());
                true
            }
        }
    }

    /// Lowers the size above which a record for a known topic is sent alone.
    pub fn limit_batches(&mut self, topic: &str, bytes: usize) {
        if let Some(topic) = self.router.topics.find(topic) {
            self.window.limit_batches(topic, bytes);
        }
    }

    /// Returns whether another event may be submitted.
    pub fn has_room(&self) -> bool {
        self.has_capacity() && !self.window.is_full()
    }

    fn has_capacity(&self) -> bool {
        !self.has_failed && self.window.has_capacity() && !self.is_blocked()
    }

    /// Returns whether the event that was [`Outcome::Blocked`] still is.
    fn is_blocked(&self) -> bool {
        self.blocked_on
            .is_some_and(|partition| self.window.blocked.contains(&partition))
    }

    /// Returns whether the event at `place` was the last for which the quarantine had no capacity.
    pub fn exceeds_quarantine(&self, place: EventPosition) -> bool {
        self.full_at == Some(place)
    }

    /// Returns the Avro schema that the event at `place` did not fit, if that was the last such event.
    pub fn unfit_schema(&self, place: EventPosition) -> Option<&UnfitSchema> {
        self.scratch.unfit_schema(place)
    }

    /// Routes an event without acting on the decision.
    pub fn preview<'a>(&'a mut self, event: &Event<'a>) -> RoutingDecision<'a> {
        self.router
            .route(event, &self.quarantine, &[].into(), &mut self.scratch)
    }

    /// Routes an event and acts on the decision.
    ///
    /// # Panics
    /// After a failed delivery.
    #[inline(always)] // saves copying the record
    pub fn submit<'a>(&'a mut self, event: &Event<'a>, now: Duration) -> Outcome<'a> {
        assert!(
            !self.has_failed,
            "an event is submitted after a failed delivery"
        );
        if self.take_from_prefix(event) {
            return Outcome::Ignored(IgnoreReason::AlreadyPublished);
        }
        let Driver {
            router,
            window,
            quarantine: asides,
            ..
        } = self;
        let router = &*router;
        let blocked = if self.waits_for_first_records {
            &window.blocked
        } else {
            &NO_PARTITIONS
        };
        let decision = router.route(event, asides, blocked, &mut self.scratch);
        self.blocked_on = None;
        let (quarantined, dead_letter) = match decision {
            RoutingDecision::Publish(routed) => {
                self.ambiguous_objects += u64::from(routed.ambiguous);
                if let Some(reason) = routed.unexpanded {
                    self.unexpanded.record(
                        reason,
                        router.table_name(event.format.table),
                        event.name(),
                    );
                }
                if routed.lacks_payload {
                    let table = router.table_name(event.format.table);
                    (self.hazards).record(Hazard::MissingPayload, table.as_bytes());
                }
                let topic = routed.record.topic;
                if let Some(timestamp_ms) = routed.record.timestamp_ms
                    && let Some(Some(retention_ms)) = router.retention_ms.get(topic)
                    && self.clock_ms.saturating_sub(timestamp_ms) > *retention_ms
                {
                    (self.hazards).record(Hazard::ExpiredTimestamp, topic.as_bytes());
                }
                return Outcome::Publish {
                    seq: window.add(event, &routed, router, now),
                    record: routed.record,
                };
            }
            RoutingDecision::Skip => {
                return Outcome::Ignored(IgnoreReason::Skipped(event.origin.place));
            }
            RoutingDecision::NeedsTopic(topic) => return Outcome::NeedsTopic(topic),
            RoutingDecision::NeedsSchema(request) => return Outcome::NeedsSchema(request),
            RoutingDecision::Blocked((topic, partition)) => {
                self.blocked_on = Some((topic, partition));
                return Outcome::Blocked {
                    topic: &router.topics.get(topic).name,
                    partition,
                };
            }
            RoutingDecision::Unpublishable(poison) => return Outcome::Unpublishable(poison),
            RoutingDecision::Park(aside) => (aside, None),
            RoutingDecision::DeadLetter(routed, aside) => (aside, Some(routed)),
        };
        if let Err(full) = asides.check_capacity(&quarantined) {
            self.full_at = Some(event.origin.place);
            return Outcome::Unpublishable(
                router.unpublishable_event(event, Unpublishable::Refused(full.to_string())),
            );
        }
        let quarantined: Arc<QuarantinedEvent> = quarantined.into();
        asides.add(Arc::clone(&quarantined));
        match dead_letter {
            None => Outcome::Parked(quarantined),
            Some(_) if event.origin.has_dead_letter => {
                Outcome::Ignored(IgnoreReason::AlreadyPublished)
            }
            Some(routed) => {
                // If the broker rejects this record, it has rejected the dead letter and not the event.
                if let Some(why) = quarantined
                    .why
                    .clone()
                    .filter(|_| !asides.is_rejected(quarantined.place))
                {
                    asides.record_rejection(quarantined.place, quarantined.event_id.clone(), why);
                }
                Outcome::DeadLetter {
                    seq: window.add(event, &routed, router, now),
                    record: routed.record,
                    event: quarantined,
                }
            }
        }
    }

    /// Applies a delivery report.
    ///
    /// The first failed delivery is returned as an error, and the caller must then purge the
    /// producer. Later failures only follow from the first.
    #[inline]
    pub fn report(&mut self, report: Report) -> Result<(), DeliveryFault> {
        match report {
            Report::Acked(seq) => self.window.acknowledge(seq),
            Report::Failed { seq, why } => {
                // After any other failure, the broker might have lost what it has acknowledged.
                let is_rejection = !matches!(*why, DeliveryError::Other(_));
                let fault = self.fault(seq, *why);
                if !std::mem::replace(&mut self.has_failed, true) {
                    self.is_rejected = is_rejection && !matches!(fault, DeliveryFault::Event(_));
                    return Err(fault);
                }
            }
        }
        Ok(())
    }

    fn fault(&mut self, seq: Seq, error: DeliveryError) -> DeliveryFault {
        let (event_id, key, bytes, reason) = match error {
            // A batch fails as a whole, so only an event that was alone in it is known to be at fault.
            // The reported reason describes this record's timestamp, which might be valid.
            DeliveryError::Clock(_)
            | DeliveryError::Rejected {
                objection: Objection::Timestamp,
                ..
            } if !self.window.was_alone(seq) => {
                self.suspects_batch = true;
                return DeliveryFault::Batch("one of its timestamps is invalid".to_owned());
            }
            DeliveryError::Rejected {
                objection, reason, ..
            } if !self.window.was_alone(seq) => {
                // If a readable size limit was lowered, the next producer reads it.
                let knows_limits = self
                    .window
                    .limits
                    .is_some_and(|limits| limits.knows_topic_limits);
                self.suspects_batch |= !(objection == Objection::Size && knows_limits);
                return DeliveryFault::Batch(reason);
            }
            DeliveryError::Rejected {
                event_id,
                key,
                bytes,
                reason,
                ..
            } => (event_id, key, bytes, reason),
            DeliveryError::TooLarge {
                event_id,
                key,
                bytes,
            } => (
                event_id,
                Some(key),
                bytes,
                "larger than message.max.bytes".to_owned(),
            ),
            DeliveryError::Untaken(why) | DeliveryError::Clock(why) => {
                // One by one, the earlier events are delivered and confirmed, and not duplicated by every new attempt.
                self.suspects_batch = true;
                return DeliveryFault::Delivery(why);
            }
            DeliveryError::Other(why) => return DeliveryFault::Delivery(why),
        };
        match self.poison(
            seq,
            &event_id,
            key,
            Unpublishable::Rejected { bytes, reason },
        ) {
            Some(poison) if self.quarantines(&poison) => {
                // The other events in flight are duplicated now. Sent alone, they are not duplicated
                // again by the next rejection.
                let oldest = self.progress().front().map(|event| event.place);
                self.suspects_batch |=
                    !self.window.is_transactional() && oldest != self.progress().last_sent();
                DeliveryFault::ToSetAside(Box::new(poison))
            }
            Some(poison) => DeliveryFault::Event(Box::new(poison)),
            None => DeliveryFault::Unknown(seq),
        }
    }

    /// Returns the topic of the last event whose record could not be built.
    pub fn halted_topic(&self) -> Option<&str> {
        self.scratch.halted_topic.as_deref()
    }

    /// Describes an event in flight that cannot be published. `id_header` is the first header of its record.
    pub fn poison(
        &self,
        seq: Seq,
        id_header: &str,
        key: Option<String>,
        why: Unpublishable,
    ) -> Option<UnpublishableEvent> {
        let event = self.progress().in_flight(seq)?;
        let plan = &self.router.tables[usize::from(event.table)];
        let event_id = plan.decode_id(id_header);
        // A delivery report has the key as lossy text, which destroys most Avro keys. PostgreSQL
        // could not store their NUL bytes.
        let key = key.map(|key| match plan.outbox().key_schema {
            None => key,
            Some(_) if key.contains(char::REPLACEMENT_CHARACTER) => "(Avro)".to_owned(),
            Some(_) => (self.router.shown_key(event.table, key.as_bytes())).replace('\0', ""),
        });
        let why = match self.quarantine.rejection(event.place, &event_id) {
            Some(first) => Unpublishable::Refused(format!(
                "{}; its dead letter was also rejected: {why}",
                first.why
            )),
            None => why,
        };
        Some(UnpublishableEvent {
            table: plan.name(),
            event_id,
            key,
            place: event.place,
            why,
        })
    }

    /// Returns whether `on_poison` has something left to try for a rejected event. A rejected dead letter is tried once
    /// more, without the payload.
    fn quarantines(&self, unpublishable: &UnpublishableEvent) -> bool {
        let table = self
            .router
            .tables
            .iter()
            .find(|table| table.name() == unpublishable.table);
        match (
            table.map(|table| table.on_poison()),
            self.quarantine
                .rejection(unpublishable.place, &unpublishable.event_id),
        ) {
            (None | Some(OnPoison::Stop), _) => false,
            (_, None) => true,
            (Some(on_poison), Some(refused)) => {
                *on_poison != OnPoison::ParkKey && !refused.dead_letter_rejected
            }
        }
    }

    /// Returns the next step that a caller without other duties must take to reach `goal`.
    ///
    /// # Panics
    /// If nothing could bring the goal closer, rather than let the caller wait for ever.
    pub fn next_step(&mut self, goal: Goal, now: Duration) -> NextStep {
        if self.has_failed {
            return NextStep::Failed;
        }
        let is_drained = self.progress().in_flight_events() == 0;
        match goal {
            Goal::Room if self.window.is_commit_due(now) => self.window.close(),
            Goal::Drained if !is_drained => self.window.close(),
            _ => {}
        }
        if self.window.begin_commit() {
            return NextStep::Commit;
        }
        let is_reached = match goal {
            Goal::Room => self.has_room(),
            Goal::RoomWithoutCommit => self.has_capacity(),
            Goal::Drained => is_drained,
        };
        assert!(
            is_reached || self.window.unacknowledged().0 > 0,
            "no record is unacknowledged, so waiting for {goal:?} would never end"
        );
        if is_reached {
            NextStep::Done
        } else {
            NextStep::AwaitReport
        }
    }
}
