//! Tracks unpublishable events that are quarantined so that the stream can continue. Such an event
//! is either parked in the database, with all later events of its key, or replaced by a dead
//! letter.
//!
//! A quarantined event is committed in the same transaction that advances the position past it. The
//! database therefore never lists a key as parked before its first parked event is reached, and a
//! replay publishes the key's earlier events normally.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::Arc;

use thiserror::Error;

use crate::core::text::plural::counted;
use crate::core::text::quote;
use crate::core::wal::event_position::{EventPosition, Lsn, RowPosition};

/// An event that was parked or dead-lettered instead of being published.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuarantinedEvent {
    /// The OID of the event's outbox table.
    pub table: u32,
    pub table_name: String,
    pub place: EventPosition,
    /// The row's number among all inserts of its transaction, starting at 1.
    pub row: u64,
    /// The LSN of a logical decoding message, for which `row` is the number of inserts before it.
    pub message: Option<Lsn>,
    /// The transaction's commit time, in microseconds since 2000-01-01 UTC.
    pub commit_time_micros: i64,
    pub event_id: String,
    pub key: Option<Vec<u8>>,
    pub way: Disposition,
    /// The reason why the event is unpublishable, or `None` if it is only parked behind an earlier
    /// event of its key.
    pub why: Option<String>,
    /// The size of the row's pgoutput Insert message.
    pub bytes: u64,
    /// The pgoutput Relation and Insert messages from which the event can be published later, or
    /// `None` if its dead letter contains the full payload.
    pub messages: Option<(Vec<u8>, Vec<u8>)>,
}

/// How an unpublishable event is quarantined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disposition {
    /// The event is stored in the database, and later events with the same key are parked behind
    /// it.
    Parked,
    DeadLetter,
}

/// The maximum number and size of quarantined events, so that a systematic fault, such as a renamed
/// column, cannot quarantine the whole outbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit {
    pub events: u64,
    pub bytes: u64,
}

impl Limit {
    pub const fn new(events: u64, bytes: u64) -> Self {
        Limit { events, bytes }
    }
}

impl Default for Limit {
    fn default() -> Self {
        Limit::new(10_000, 64 << 20)
    }
}

/// The error for an event that cannot be quarantined because a [`Limit`] is reached.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct QuarantineFull(String);

/// Dead letters count against the [`Limit`] for 24 hours, measured by their commit times.
const DEAD_LETTER_WINDOW_MICROS: i64 = 24 * 3_600_000_000;

/// The number of events that were parked or dead-lettered. A replayed event is counted again.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Counts {
    pub parked: u64,
    pub dead_letters: u64,
}

impl std::ops::Add for Counts {
    type Output = Counts;

    fn add(self, other: Counts) -> Counts {
        Counts {
            parked: self.parked + other.parked,
            dead_letters: self.dead_letters + other.dead_letters,
        }
    }
}

#[derive(Debug)]
pub(in crate::core) struct RejectedEvent {
    event_id: String,
    pub why: String,
    /// Whether the event's dead letter was rejected too, so that only a dead letter without the
    /// payload may be sent.
    pub dead_letter_rejected: bool,
}

/// The parked keys, recent dead letters and rejected events that one streaming session has to take
/// into account, including those of earlier sessions.
#[derive(Debug, Default)]
pub struct Quarantine {
    limit: Limit,
    /// The parked keys, by table OID.
    parked: BTreeMap<u32, HashSet<Vec<u8>>>,
    /// The events that are known to be unpublishable, by WAL position.
    rejected: BTreeMap<EventPosition, RejectedEvent>,
    /// The number and total size of the parked events.
    parked_totals: (u64, u64),
    /// The commit time and size of each dead letter that still counts against the limit.
    dead_letters: VecDeque<(i64, u64)>,
    counts: Counts,
    /// The commit LSN of the last event whose copy this session has committed to the database.
    last_persisted: Option<Lsn>,
    /// The quarantined events that have not been committed with the position yet.
    unpersisted: VecDeque<Arc<QuarantinedEvent>>,
    /// The number and total size of the events at the end of `unpersisted` that are not staged in
    /// the database yet.
    unstaged: (usize, u64),
}

impl Quarantine {
    pub fn new(limit: Limit) -> Self {
        Quarantine {
            limit,
            ..Self::default()
        }
    }

    /// Registers a parked event, so that it counts against the limit and later events of its key
    /// are parked too.
    pub fn record_parked(&mut self, table: u32, key: Option<Vec<u8>>, bytes: u64) {
        self.parked_totals = (self.parked_totals.0 + 1, self.parked_totals.1 + bytes);
        if let Some(key) = key {
            self.parked.entry(table).or_default().insert(key);
        }
    }

    /// Registers a dead letter of an earlier session, so that it counts against the limit. Call
    /// this in commit order.
    pub fn record_dead_letter(&mut self, commit_time_micros: i64, bytes: u64) {
        self.dead_letters.push_back((commit_time_micros, bytes));
    }

    /// Marks the event at `place` as unpublishable, so that it is quarantined when the stream
    /// reaches it. A second call for the same event means that its dead letter was rejected too.
    pub fn record_rejection(&mut self, place: EventPosition, event_id: String, why: String) {
        let known = self.rejected.entry(place);
        known
            .and_modify(|refused| refused.dead_letter_rejected = true)
            .or_insert(RejectedEvent {
                event_id,
                why,
                dead_letter_rejected: false,
            });
    }

    /// Returns whether no key is parked and no event is marked as unpublishable.
    #[inline]
    pub(in crate::core) fn is_empty(&self) -> bool {
        self.parked.is_empty() && self.rejected.is_empty()
    }

    pub(in crate::core) fn is_parked(&self, table: u32, key: Option<&[u8]>) -> bool {
        let keys = key.zip(self.parked.get(&table));
        keys.is_some_and(|(key, keys)| keys.contains(key))
    }

    pub(in crate::core) fn is_rejected(&self, place: EventPosition) -> bool {
        self.rejected.contains_key(&place)
    }

    pub(in crate::core) fn rejection(
        &self,
        place: EventPosition,
        event_id: &str,
    ) -> Option<&RejectedEvent> {
        self.rejected
            .get(&place)
            .filter(|refused| quote::is_stored_as(event_id, &refused.event_id))
    }

    /// Checks that quarantining one more event stays within the limit.
    pub(in crate::core) fn check_capacity(
        &mut self,
        event: &QuarantinedEvent,
    ) -> Result<(), QuarantineFull> {
        let old = event.commit_time_micros - DEAD_LETTER_WINDOW_MICROS;
        while self.dead_letters.front().is_some_and(|(at, _)| *at < old) {
            self.dead_letters.pop_front();
        }
        let (events, bytes) = match event.way {
            Disposition::Parked => self.parked_totals,
            Disposition::DeadLetter => (
                self.dead_letters.len() as u64,
                self.dead_letters.iter().map(|(_, bytes)| bytes).sum(),
            ),
        };
        if events < self.limit.events && bytes + event.bytes <= self.limit.bytes {
            return Ok(());
        }
        let count = match event.way {
            Disposition::Parked => counted(events, "parked event"),
            Disposition::DeadLetter => counted(events, "dead letter") + " in the last 24 hours",
        };
        Err(QuarantineFull(format!(
            "{}; the event cannot be parked or dead-lettered because a limit is reached: {count} ({}), worker.set_aside_max_events is {}, worker.set_aside_max_bytes is {}",
            event
                .why
                .as_deref()
                .unwrap_or("an earlier event with the same key is parked"),
            counted(bytes, "byte"),
            self.limit.events,
            self.limit.bytes
        )))
    }

    pub(in crate::core) fn add(&mut self, event: Arc<QuarantinedEvent>) {
        match event.way {
            Disposition::Parked => {
                self.record_parked(event.table, event.key.clone(), event.bytes);
                self.counts.parked += 1;
            }
            Disposition::DeadLetter => {
                self.record_dead_letter(event.commit_time_micros, event.bytes);
                self.counts.dead_letters += 1;
            }
        }
        self.unstaged = (self.unstaged.0 + 1, self.unstaged.1 + event.bytes);
        self.unpersisted.push_back(event);
    }

    /// Returns the number and the bytes of the events that exist only in memory.
    pub fn unstaged(&self) -> (usize, u64) {
        self.unstaged
    }

    /// Returns the events that are not staged in the database yet, oldest first.
    pub fn to_stage(&self) -> Vec<Arc<QuarantinedEvent>> {
        self.unpersisted
            .range(self.unpersisted.len() - self.unstaged.0..)
            .cloned()
            .collect()
    }

    /// Frees the copies of the events up to `last`, which the database has staged. Their messages are empty from now on.
    pub fn mark_staged(&mut self, last: EventPosition) {
        let first = self.unpersisted.len() - self.unstaged.0;
        for event in self
            .unpersisted
            .range_mut(first..)
            .take_while(|event| event.place <= last)
        {
            self.unstaged = (self.unstaged.0 - 1, self.unstaged.1 - event.bytes);
            if event.messages.is_some() {
                Arc::make_mut(event).messages = Some(Default::default());
            }
        }
    }

    /// Returns the quarantined events that must be committed together with `position`.
    pub fn events_before(&self, position: Lsn) -> Vec<Arc<QuarantinedEvent>> {
        self.unpersisted
            .iter()
            .take_while(|event| event.place.commit_lsn < position)
            .cloned()
            .collect()
    }

    /// Returns the events that are not committed to the database yet, oldest first.
    pub(in crate::core) fn unpersisted_events(&self) -> impl Iterator<Item = &QuarantinedEvent> {
        self.unpersisted.iter().map(Arc::as_ref)
    }

    /// Returns the position and disposition of each event that is not committed to the database
    /// yet.
    pub(in crate::core) fn unpersisted(&self) -> Vec<(RowPosition, Disposition)> {
        let at = |event: &Arc<QuarantinedEvent>| {
            (
                RowPosition {
                    commit_lsn: event.place.commit_lsn,
                    row: event.row,
                    message: event.message,
                },
                event.way,
            )
        };
        self.unpersisted.iter().map(at).collect()
    }

    /// Returns what [`Quarantine::last_persisted_lsn`] will be once `position` is committed.
    pub fn last_lsn_to_persist(&self, position: Lsn) -> Option<Lsn> {
        let passed = self
            .unpersisted
            .iter()
            .take_while(|event| position > event.place.commit_lsn);
        let last = passed.filter(|event| event.messages.is_some()).last();
        last.map(|event| event.place.commit_lsn)
            .or(self.last_persisted)
    }

    /// Drops the in-memory state of the events before `position`, which is now committed.
    pub(in crate::core) fn persisted(&mut self, position: Lsn) {
        self.rejected
            .retain(|place, _| place.commit_lsn >= position);
        let passed = self
            .unpersisted
            .partition_point(|event| event.place.commit_lsn < position);
        if let Some(last) = passed.checked_sub(1) {
            self.mark_staged(self.unpersisted[last].place);
        }
        self.last_persisted = self.last_lsn_to_persist(position);
        self.unpersisted.drain(..passed);
    }

    /// Returns the commit LSN of the last event whose copy this session has committed to the
    /// database.
    pub fn last_persisted_lsn(&self) -> Option<Lsn> {
        self.last_persisted
    }

    /// Returns the number of parked events, including those of earlier sessions.
    pub fn parked_count(&self) -> u64 {
        self.parked_totals.0
    }

    /// Returns how many events this session has parked and dead-lettered.
    pub fn counts(&self) -> Counts {
        self.counts
    }
}

impl Disposition {
    pub fn name(self) -> &'static str {
        match self {
            Disposition::Parked => "parked",
            Disposition::DeadLetter => "dead letters",
        }
    }
}
