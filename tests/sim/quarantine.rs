//! Models unpublishable events, their rows in the database, and an operator who retries them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use outbox_tailer::core::driver::{Driver, Goal, NextStep, Outcome};
use outbox_tailer::core::logical::MessageSource;
use outbox_tailer::core::outbox_config::OnPoison;
use outbox_tailer::core::pgoutput::{self, Message};
use outbox_tailer::core::quarantine::{Disposition, Limit, Quarantine, QuarantinedEvent};
use outbox_tailer::core::routing::{Router, RouterOptions};
use outbox_tailer::core::row::{self, EventOrigin, RawRow};
use outbox_tailer::core::window::WindowLimits;
use outbox_tailer::core::{EventPosition, Lsn, Sources, UnpublishableEvent};

use crate::broker::Broker;
use crate::server::{Event, Server};
use crate::worker;
use crate::world::Env;

pub const DEAD_LETTER_TOPIC: &str = "dead";
/// A payload size that the router rejects until the operator raises the topic's limit.
pub const TOO_LARGE: u16 = 4000;
/// A payload size that the router accepts and the broker rejects.
pub const REJECTED_BY_BROKER: u16 = 1500;

/// The key that marks a dead letter in the broker's log.
const DEAD_LETTER_KEY: u8 = 255;

impl Event {
    pub fn is_dead_letter(&self) -> bool {
        self.key == DEAD_LETTER_KEY
    }

    /// Returns this event as it appears in the dead-letter topic.
    pub fn dead_letter(self) -> Self {
        Event {
            key: DEAD_LETTER_KEY,
            ..self
        }
    }
}

/// Generates unpublishable events, and the operator's reactions to them.
pub struct UnpublishableEvents {
    pub on_poison: OnPoison,
    /// Whether the topic's size limit is unknown, so that an oversized event shares a batch with
    /// others.
    pub limit_unknown: bool,
    /// The broker rejects one in this many events.
    rejected_one_in: u8,
    /// Whether the operator may raise the size limits before the history heals.
    raises_limits: bool,
    /// A separate generator, so that these draws do not change histories without unpublishable
    /// events.
    rng: Rng,
}

impl UnpublishableEvents {
    /// Returns a generator for one in three seeds.
    pub fn new(seed: u64) -> Option<Self> {
        let mut rng = Rng::with_seed(seed.rotate_left(17) ^ 0x5eed);
        let on_poison = match rng.u8(..6) {
            0 => OnPoison::ParkKey,
            1 => OnPoison::DeadLetter(DEAD_LETTER_TOPIC.to_owned()),
            _ => return None,
        };
        let limit_unknown = Rng::with_seed(seed.rotate_left(31) ^ 0xba7c).u8(..3) == 0;
        Some(UnpublishableEvents {
            on_poison,
            limit_unknown,
            rejected_one_in: 24,
            raises_limits: true,
            rng,
        })
    }

    /// Returns a generator whose events the broker often rejects, mostly in batches.
    pub fn frequent(rng: &mut Rng) -> Self {
        UnpublishableEvents {
            on_poison: match rng.u8(..3) {
                0 => OnPoison::ParkKey,
                _ => OnPoison::DeadLetter(DEAD_LETTER_TOPIC.to_owned()),
            },
            limit_unknown: rng.u8(..4) > 0,
            rejected_one_in: rng.u8(3..8),
            raises_limits: rng.u8(..3) == 0,
            rng: rng.fork(),
        }
    }

    /// Returns the payload size of the next event.
    pub fn bytes(&mut self) -> u16 {
        match self.rng.u8(..self.rejected_one_in) {
            0 => TOO_LARGE,
            1 => REJECTED_BY_BROKER,
            _ => 0,
        }
    }

    /// Occasionally lets the operator retry a parked key or raise the size limits.
    pub fn operate(&mut self, server: &mut Server, is_mended: &mut bool) {
        match self.rng.u16(..1000) {
            0 => *is_mended |= self.raises_limits,
            1..12 => {
                if let Some(key) = self
                    .rng
                    .choice(&server.parked)
                    .map(|parked| parked.event.key)
                {
                    server.request_retry(key);
                }
            }
            _ => {}
        }
    }
}

/// A row of `outbox_tailer.set_aside`.
#[derive(Debug, Clone)]
pub struct Parked {
    pub event: Event,
    copy: Arc<QuarantinedEvent>,
    pub is_retry_requested: bool,
}

/// An event that the broker has rejected, which the next session quarantines when it reaches it.
#[derive(Debug, Clone)]
pub struct RejectedEvent {
    place: EventPosition,
    event_id: String,
    why: String,
}

impl From<UnpublishableEvent> for RejectedEvent {
    fn from(poison: UnpublishableEvent) -> Self {
        RejectedEvent {
            place: poison.place,
            event_id: poison.event_id,
            why: poison.why.to_string(),
        }
    }
}

impl Server {
    fn request_retry(&mut self, key: u8) {
        self.parked
            .iter_mut()
            .filter(|parked| parked.event.key == key)
            .for_each(|parked| parked.is_retry_requested = true);
    }

    pub fn request_retry_of_all(&mut self) {
        self.parked
            .iter_mut()
            .for_each(|parked| parked.is_retry_requested = true);
    }

    pub fn has_retry_request(&self) -> bool {
        self.parked.iter().any(|parked| parked.is_retry_requested)
    }

    /// Stores the parked events that are committed with the statement that advances the position to
    /// `to`.
    ///
    /// # Panics
    /// Panics if a publishable event is parked although no earlier event of its key is.
    pub fn store_parked(&mut self, asides: &[Arc<QuarantinedEvent>], to: u64) {
        self.refused
            .retain(|refused| u64::from(refused.place.commit_lsn) >= to);
        for aside in asides
            .iter()
            .filter(|aside| aside.way == Disposition::Parked)
        {
            let number = |text: &[u8]| std::str::from_utf8(text).unwrap().parse::<u32>().unwrap();
            let id = number(aside.event_id.as_bytes());
            let key = number(aside.key.as_ref().unwrap()) as u8;
            let waits = self.parked.iter().any(|parked| parked.event.key == key);
            assert!(
                aside.why.is_some() || waits,
                "event {id} is parked, but no earlier event of key {key} is"
            );
            let event = Event { id, key, bytes: 0 };
            self.parked.push(Parked {
                event,
                copy: Arc::clone(aside),
                is_retry_requested: false,
            });
        }
    }

    pub fn last_parked_lsn(&self, position: Lsn) -> Option<Lsn> {
        self.parked
            .iter()
            .map(|parked| parked.copy.place.commit_lsn)
            .filter(|lsn| *lsn < position)
            .max()
    }

    /// Returns the quarantine that a session loads before its first event.
    pub fn load_quarantine(&self) -> Quarantine {
        let mut asides = Quarantine::new(Limit::new(1_000_000, u64::MAX));
        for parked in &self.parked {
            asides.record_parked(
                parked.copy.table,
                Some(parked.event.key.to_string().into_bytes()),
                1,
            );
        }
        for RejectedEvent {
            place,
            event_id,
            why,
        } in &self.refused
        {
            asides.record_rejection(*place, event_id.clone(), why.clone());
        }
        asides
    }
}

/// Models `parked --retry`, which publishes the parked events through the same driver as the real
/// command.
pub struct ParkedRetry {
    pub producer: usize,
    driver: Driver,
    /// Whether the driver knows the raised size limits.
    has_raised_limits: bool,
    /// The number and id of each event from the oldest unacknowledged one on.
    sent: VecDeque<(u64, u32)>,
    rows: u64,
}

impl ParkedRetry {
    pub fn new(sources: Sources, env: &mut Env) -> Self {
        let bounds = env.settings.bounds;
        let limits = WindowLimits {
            events: bounds.window_events,
            bytes: bounds.window_bytes,
            alone_over_bytes: bounds.alone_over_bytes,
            knows_topic_limits: bounds.knows_limits,
        };
        ParkedRetry {
            producer: env.broker.connect(),
            driver: Driver::new(Router::new(sources, RouterOptions::default()), Some(limits)),
            has_raised_limits: env.broker.has_raised_limits,
            sent: VecDeque::new(),
            rows: 0,
        }
    }

    /// Takes one step, and returns whether the retry is finished. Fails if Kafka does not accept an
    /// event.
    pub fn turn(&mut self, server: &mut Server, broker: &mut Broker) -> Result<bool, &'static str> {
        for report in broker.take_reports(self.producer) {
            let _ = self.driver.report(report); // `next_step` reports the failure
        }
        let oldest = self
            .driver
            .progress()
            .front()
            .map_or(u64::MAX, |event| event.place.commit_lsn.into());
        while let Some((_, id)) = self
            .sent
            .front()
            .copied()
            .filter(|(number, _)| *number < oldest)
        {
            server.parked.retain(|parked| parked.event.id != id);
            self.sent.pop_front();
        }
        let is_unsent = |parked: &&Parked| self.sent.iter().all(|(_, id)| *id != parked.event.id);
        let wanted = server
            .parked
            .iter()
            .filter(is_unsent)
            .find(|parked| parked.is_retry_requested);
        let key = wanted.map(|parked| parked.event.key);
        let next = server
            .parked
            .iter()
            .filter(is_unsent)
            .find(|parked| Some(parked.event.key) == key)
            .cloned();
        match self.driver.next_step(
            if next.is_some() {
                Goal::Room
            } else {
                Goal::Drained
            },
            Duration::ZERO,
        ) {
            NextStep::Done => {}
            NextStep::AwaitReport => return Ok(false),
            NextStep::Failed => return Err("Kafka did not accept a parked event"),
            NextStep::Commit => unreachable!("the producer has no transactions"),
        }
        let Some(next) = next else { return Ok(true) };
        if self.has_raised_limits != broker.has_raised_limits {
            return Err("the limits were raised meanwhile");
        }
        if !self.has_raised_limits {
            let of_key = server
                .parked
                .iter_mut()
                .filter(|parked| parked.event.key == next.event.key);
            of_key.for_each(|parked| parked.is_retry_requested = false); // the key stays parked
            return Ok(false);
        }
        let (relation, insert) = next
            .copy
            .messages
            .as_ref()
            .expect("a parked event has a copy");
        let (Ok(Message::Relation(relation)), Ok(Message::Insert { new, .. })) =
            (pgoutput::decode(relation), pgoutput::decode(insert))
        else {
            panic!("the copy of event {} is damaged", next.event.id);
        };
        let router = &self.driver.router;
        let mut messages = MessageSource::new(router);
        let (format, new) = match messages.find_by_id(relation.oid) {
            Some(prefix) => messages.parked_row(router, prefix, new),
            None => (Arc::new(router.bind(relation).unwrap().unwrap()), new),
        };
        let event = row::Event::new(
            &format,
            RawRow::Tuple(new),
            EventOrigin::stored(self.rows + 1, 0),
        )
        .unwrap();
        match self.driver.submit(&event, Duration::ZERO) {
            Outcome::Publish { seq, record } => {
                self.rows += 1;
                self.sent.push_back((self.rows, next.event.id));
                let sent = broker.send(
                    self.producer,
                    record.partition as usize,
                    seq,
                    worker::event(&record),
                );
                sent.map_err(|()| "the producer has failed")?;
            }
            Outcome::Blocked { .. } => {}
            other => panic!("{other:?}"),
        }
        Ok(false)
    }
}
