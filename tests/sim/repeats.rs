//! Checks what the session after a rejection may omit, and what it must.

use std::collections::{HashMap, HashSet};
use std::mem::take;
use std::sync::Arc;

use outbox_tailer::core::quarantine::QuarantinedEvent;
use outbox_tailer::core::session_state::SessionState;
use outbox_tailer::core::start_check::Checkpoint;

use crate::broker::Broker;
use crate::server::Event;

/// Follows one session, and the unbroken series of rejections that has led to it.
#[derive(Default)]
pub struct Repeats {
    epoch: i64,
    timeline: u32,
    exactly_once: bool,
    follows_rejection: bool,
    /// Whether this session has sent a record.
    has_sent: bool,
    /// How often the series has sent each valid event or dead letter, by id.
    sends: HashMap<u32, u32>,
    parked: HashSet<u32>,
    /// Whether the series has sent a parked event after all. That can move the end of the prefix back.
    has_unparked: bool,
}

impl Repeats {
    pub fn new(claim: &Checkpoint, exactly_once: bool) -> Self {
        Repeats {
            epoch: claim.epoch,
            timeline: claim.timeline,
            exactly_once,
            ..Repeats::default()
        }
    }

    /// Continues the series of this worker's previous session, unless a claim or a failover has come
    /// between the two.
    pub fn follow(&mut self, previous: Repeats) {
        if (previous.epoch + 1, previous.timeline) == (self.epoch, self.timeline) {
            *self = Repeats {
                epoch: self.epoch,
                follows_rejection: true,
                has_sent: false,
                ..previous
            };
        }
    }

    /// Returns the series for the next session, after a rejection has ended this one.
    pub fn end(&mut self, state: &SessionState) -> Repeats {
        // If the position was not written in time, whole transactions are duplicated.
        if state.read_progress().events_end > state.flush.position() {
            self.sends.clear();
        }
        take(self)
    }

    pub fn parked(&mut self, event: &QuarantinedEvent) {
        self.parked.insert(event.event_id.parse().unwrap());
    }

    /// Checks that a record is sent at most twice, however many rejections there are: among others,
    /// and then alone.
    pub fn sent(&mut self, event: Event) {
        self.has_sent = true;
        self.has_unparked |= self.parked.contains(&event.id);
        let is_valid = event.bytes == 0 || event.is_dead_letter();
        if is_valid && !self.exactly_once && !self.has_unparked {
            let sends = self.sends.entry(event.id).or_default();
            *sends += 1;
            assert!(*sends <= 2, "rejections send {event:?} a third time");
        }
    }

    /// Checks that the session may omit an event, although it has no Kafka transactions.
    pub fn omitted(&self) {
        assert!(
            self.follows_rejection,
            "an event is omitted, but the session does not directly follow a rejection"
        );
        assert!(
            !self.has_sent || self.has_unparked,
            "an event is omitted after an earlier one was sent again"
        );
    }
}

/// Checks that an event which the position passes is in its own topic, or is stored with that position.
pub fn check_stored(event: Event, stored: &[Arc<QuarantinedEvent>], broker: &Broker) {
    let mut records = broker
        .partitions
        .iter()
        .flat_map(|partition| &partition.log);
    assert!(
        event.bytes == 0
            || (stored.iter()).any(|entry| entry.event_id == event.id.to_string())
            || records.any(|record| record.id == event.id && !record.is_dead_letter()),
        "event {} is neither published nor stored as parked or as a dead letter",
        event.id
    );
}

/// Checks that the entries of dead letters say why their events are unpublishable.
pub fn check_reasons(stored: &[Arc<QuarantinedEvent>]) {
    for entry in stored {
        let why = entry.why.as_deref().unwrap_or_default();
        assert!(
            !why.contains("earlier streaming session"),
            "the dead letter of event {} has lost its reason",
            entry.event_id
        );
    }
}
