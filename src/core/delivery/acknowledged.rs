//! Spares the session after a rejection from duplicating the start of a PostgreSQL transaction.
//!
//! Each event that the broker rejects ends a session, and the position cannot point into a
//! transaction. Without Kafka transactions, every such event would therefore duplicate all earlier
//! events of its transaction.
//!
//! The [`AcknowledgedPrefix`] exists only in memory, and is dropped whenever there is doubt. That
//! costs duplicates, and never an event.
//!
//! # After a rejection
//!
//! A broker rejects a batch as a whole. To find the invalid event, the next sessions send one record at a time,
//! until the last event that was in flight. Batching resumes there, or after five times `worker.window_events`
//! records. If a batch was too large, the next session halves the batch size instead.
//!
//! With `at_least_once`, the next session omits the events of that transaction that precede the oldest
//! unacknowledged one. It still stores their parked events and dead letters. Only the events in flight are
//! duplicated. They are then sent alone, so further invalid events do not duplicate them again. PostgreSQL still
//! sends the whole transaction to each session.
//!
//! The worker forgets the prefix in these cases:
//!
//! - The session has ended for another reason than a rejection, because the broker might then have lost records.
//! - The worker halts or gets SIGHUP.
//! - Another worker, a failover or an operator's decision has come in between.
//! - The outbox tables have changed, so the earlier session might have ignored an event.
//! - The stream's first event is from another transaction.

use std::collections::BTreeMap;

use crate::core::delivery::progress::InFlight;
use crate::core::delivery::quarantine::{Disposition, Quarantine, QuarantinedEvent};
use crate::core::mapping::dead_letter;
use crate::core::mapping::outbox_event::Mapping;
use crate::core::mapping::routing::Router;
use crate::core::mapping::row::Event;
use crate::core::wal::event_position::EventPosition;

/// The events of one PostgreSQL transaction that precede a session's oldest unacknowledged event.
/// The broker has acknowledged each of them or its dead letter, unless it was parked or skipped.
#[derive(Debug)]
pub struct AcknowledgedPrefix {
    /// The oldest unacknowledged event, which is the first one after the prefix.
    end: InFlight,
    /// The session's tables and message prefixes. With others, the same positions name other events.
    tables: Vec<Mapping>,
    /// The quarantined events, which the database gets only with the position after the transaction.
    quarantined: BTreeMap<EventPosition, Unstored>,
}

/// A quarantined event of the prefix, without its content.
#[derive(Debug)]
enum Unstored {
    Parked,
    DeadLetter {
        why: Option<String>,
        /// Whether the dead letter has the payload, so that the database need not keep it.
        is_complete: bool,
    },
}

/// The way in which a session treats an event that it reads again.
pub(super) enum Repeat {
    /// The event is not in the prefix, and neither is any later one.
    Outside,
    /// The event was parked, so it is routed like a new one.
    Route,
    Omit,
    /// The event's dead letter is acknowledged, but this entry has yet to be stored.
    Store(Box<QuarantinedEvent>),
}

impl AcknowledgedPrefix {
    pub(super) fn new(end: InFlight, router: &Router, quarantine: &Quarantine) -> Self {
        let unstored = |event: &QuarantinedEvent| match event.way {
            Disposition::Parked => Unstored::Parked,
            Disposition::DeadLetter => Unstored::DeadLetter {
                why: event.why.clone(),
                is_complete: event.messages.is_none(),
            },
        };
        let quarantined = quarantine.unpersisted_events();
        AcknowledgedPrefix {
            end,
            tables: mappings(router).cloned().collect(),
            quarantined: quarantined
                .map(|event| (event.place, unstored(event)))
                .collect(),
        }
    }

    /// Returns whether `router` finds the same events in a transaction as the earlier session did.
    pub(super) fn fits(&self, router: &Router) -> bool {
        mappings(router).eq(&self.tables)
    }

    /// Decides on the next event of the stream.
    ///
    /// An event of an earlier transaction also ends the prefix. It is duplicated, so the later events
    /// of its key must follow it again, or a compacted topic would keep the older one.
    #[cold]
    pub(super) fn classify(&self, event: &Event<'_>, router: &Router) -> Repeat {
        let (origin, end) = (event.origin, self.end);
        // A restored copy of the database can have another transaction at the same LSN.
        let is_same_transaction = origin.place.commit_lsn == end.place.commit_lsn
            && origin.commit_time_micros == end.commit_time_micros;
        if !is_same_transaction || origin.place >= end.place {
            return Repeat::Outside;
        }
        match self.quarantined.get(&origin.place) {
            None => Repeat::Omit,
            Some(Unstored::Parked) => Repeat::Route,
            Some(Unstored::DeadLetter { why, is_complete }) => {
                let mut entry = dead_letter::parked(router.plan(event.table()), event, why.clone());
                entry.way = Disposition::DeadLetter;
                if *is_complete {
                    entry.messages = None;
                }
                Repeat::Store(entry)
            }
        }
    }
}

fn mappings(router: &Router) -> impl Iterator<Item = &Mapping> {
    router.tables.iter().map(|table| &table.mapping)
}
