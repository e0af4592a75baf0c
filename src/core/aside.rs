//! Events that are set aside, so that the others go on: an event that can never be published as it is waits with the later
//! ones of its key, or its dead letter takes its place.
//!
//! What is set aside is committed together with the position that passes it. So the database knows no key as parked whose
//! first event is still to come, and in a replay everything before that goes its normal way.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::Arc;

use thiserror::Error;

use crate::core::plural::counted;
use crate::core::place::{Lsn, Place, RowAt};

/// An event that was set aside.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Aside {
    /// OID of its table.
    pub table: u32,
    pub table_name: String,
    pub place: Place,
    /// Its number among all rows that its transaction has inserted.
    pub row: u64,
    /// Microseconds since 2000-01-01 UTC.
    pub commit_time_micros: i64,
    pub event_id: String,
    pub key: Option<Vec<u8>>,
    pub way: Way,
    /// `None`: it waits behind an earlier one of its key.
    pub why: Option<String>,
    /// Of its row.
    pub bytes: u64,
    /// pgoutput's Relation and Insert, to publish it later; `None`: its dead letter has all of it.
    pub messages: Option<(Vec<u8>, Vec<u8>)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Way {
    /// It waits, and so do the later ones of its key.
    Parked,
    DeadLetter,
}

/// How much may be set aside: a renamed column must not send everything there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limit {
    pub events: u64,
    pub bytes: u64,
}

impl Limit {
    pub const fn new(events: u64, bytes: u64) -> Self {
        Limit { events, bytes }
    }
}

/// An event for which there is none.
#[derive(Debug, Error)]
#[error(
    "{why}; the event cannot be quarantined because a limit is reached: {} ({}), worker.set_aside_max_events is {}, worker.set_aside_max_bytes is {}; {}",
    way.describe_count(*events), counted(bytes, "byte"), limit.events, limit.bytes, way.makes_room()
)]
pub struct NoRoom {
    /// Why it is to be set aside.
    why: String,
    way: Way,
    events: u64,
    bytes: u64,
    limit: Limit,
}

/// Dead letters count for a day, by the times of their commits.
const LETTERS_COUNT_MICROS: i64 = 24 * 3_600_000_000;

/// How many events were set aside, repeats included.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counts {
    pub parked: u64,
    pub dead_letters: u64,
}

impl std::ops::Add for Counts {
    type Output = Counts;

    fn add(self, other: Counts) -> Counts {
        Counts { parked: self.parked + other.parked, dead_letters: self.dead_letters + other.dead_letters }
    }
}

#[derive(Debug)]
pub(super) struct Refused {
    event_id: String,
    pub why: String,
    /// Its dead letter, too: only one without the payload may go.
    pub as_letter: bool,
}

/// What was set aside before this stream began, and since.
#[derive(Debug)]
pub struct Asides {
    limit: Limit,
    /// By table, the keys whose events wait.
    parked: BTreeMap<u32, HashSet<Vec<u8>>>,
    /// By their places, events that cannot be published.
    refused: BTreeMap<Place, Refused>,
    /// Events and bytes that wait.
    waiting: (u64, u64),
    /// The commit times and bytes of the dead letters that count.
    letters: VecDeque<(i64, u64)>,
    counts: Counts,
    /// The commit record of the last event that the database has kept.
    kept: Option<Lsn>,
    /// Not committed with the position yet.
    new: VecDeque<Arc<Aside>>,
    /// The last events of `new`, which the database has not staged yet, and their bytes.
    unstored: (usize, u64),
}

impl Asides {
    pub fn new(limit: Limit) -> Self {
        Asides {
            limit,
            parked: BTreeMap::new(),
            refused: BTreeMap::new(),
            waiting: (0, 0),
            letters: VecDeque::new(),
            counts: Counts::default(),
            kept: None,
            new: VecDeque::new(),
            unstored: (0, 0),
        }
    }

    /// An event that the database keeps.
    pub fn remember(&mut self, table: u32, key: Option<Vec<u8>>, bytes: u64) {
        self.waiting = (self.waiting.0 + 1, self.waiting.1 + bytes);
        if let Some(key) = key {
            self.parked.entry(table).or_default().insert(key);
        }
    }

    /// A dead letter of an earlier stream; in the order of their commits.
    pub fn remember_letter(&mut self, commit_time_micros: i64, bytes: u64) {
        self.letters.push_back((commit_time_micros, bytes));
    }

    /// The event at this place cannot be published: it is to be set aside once the stream comes there. Said a second time,
    /// that is true of its dead letter.
    pub fn remember_refused(&mut self, place: Place, event_id: String, why: String) {
        let known = self.refused.entry(place);
        known.and_modify(|refused| refused.as_letter = true).or_insert(Refused {
            event_id,
            why,
            as_letter: false,
        });
    }

    /// Whether every event goes its normal way.
    #[inline]
    pub(super) fn are_none(&self) -> bool {
        self.parked.is_empty() && self.refused.is_empty()
    }

    pub(super) fn is_parked(&self, table: u32, key: Option<&[u8]>) -> bool {
        let keys = key.zip(self.parked.get(&table));
        keys.is_some_and(|(key, keys)| keys.contains(key))
    }

    pub(super) fn is_refused(&self, place: Place) -> bool {
        self.refused.contains_key(&place)
    }

    pub(super) fn refused(&self, place: Place, event_id: &str) -> Option<&Refused> {
        self.refused.get(&place).filter(|refused| refused.event_id == event_id)
    }

    /// Whether there is room for it among what is set aside.
    ///
    /// # Errors
    /// What has no room.
    pub(super) fn check_room(&mut self, aside: &Aside) -> Result<(), NoRoom> {
        let old = aside.commit_time_micros - LETTERS_COUNT_MICROS;
        while self.letters.front().is_some_and(|(at, _)| *at < old) {
            self.letters.pop_front();
        }
        let (events, bytes) = match aside.way {
            Way::Parked => self.waiting,
            Way::DeadLetter => (self.letters.len() as u64, self.letters.iter().map(|(_, bytes)| bytes).sum()),
        };
        if events < self.limit.events && bytes + aside.bytes <= self.limit.bytes {
            return Ok(());
        }
        let why = aside.why.clone().unwrap_or_else(|| "an earlier event with the same key is parked".to_owned());
        Err(NoRoom { why, way: aside.way, events, bytes, limit: self.limit })
    }

    pub(super) fn add(&mut self, aside: Arc<Aside>) {
        match aside.way {
            Way::Parked => {
                self.remember(aside.table, aside.key.clone(), aside.bytes);
                self.counts.parked += 1;
            }
            Way::DeadLetter => {
                self.letters.push_back((aside.commit_time_micros, aside.bytes));
                self.counts.dead_letters += 1;
            }
        }
        self.unstored = (self.unstored.0 + 1, self.unstored.1 + aside.bytes);
        self.new.push_back(aside);
    }

    /// Returns the number and the bytes of the events that exist only in memory.
    #[doc(hidden)]
    pub fn unstored(&self) -> (usize, u64) {
        self.unstored
    }

    /// Returns those events, oldest first.
    #[doc(hidden)]
    pub fn to_store(&self) -> Vec<Arc<Aside>> {
        self.new.range(self.new.len() - self.unstored.0..).cloned().collect()
    }

    /// Frees the copies of the events up to `last`, which the database has staged. Their messages are empty from now on.
    #[doc(hidden)]
    pub fn stored(&mut self, last: Place) {
        let first = self.new.len() - self.unstored.0;
        for aside in self.new.range_mut(first..).take_while(|aside| aside.place <= last) {
            self.unstored = (self.unstored.0 - 1, self.unstored.1 - aside.bytes);
            if aside.messages.is_some() {
                Arc::make_mut(aside).messages = Some(Default::default());
            }
        }
    }

    /// What is to be committed with a position up to there.
    pub fn passed(&self, position: Lsn) -> Vec<Arc<Aside>> {
        self.new.iter().take_while(|aside| aside.place.commit_lsn < position).cloned().collect()
    }

    /// What the database does not keep yet.
    pub(super) fn not_kept(&self) -> Vec<(RowAt, Way)> {
        let at =
            |aside: &Arc<Aside>| (RowAt { commit_lsn: aside.place.commit_lsn, row: aside.row }, aside.way);
        self.new.iter().map(at).collect()
    }

    /// The commit record of the last event that the database keeps, or is about to with that position.
    pub fn last_to_keep(&self, position: Lsn) -> Option<Lsn> {
        let new = self.new.iter().rev();
        let new =
            new.filter(|aside| aside.place.commit_lsn < position).find(|aside| aside.messages.is_some());
        new.map(|aside| aside.place.commit_lsn).or(self.kept)
    }

    /// It is committed.
    pub(super) fn persisted(&mut self, position: Lsn) {
        self.refused.retain(|place, _| place.commit_lsn >= position);
        let passed = self.new.partition_point(|aside| aside.place.commit_lsn < position);
        if let Some(last) = passed.checked_sub(1) {
            self.stored(self.new[last].place);
        }
        for aside in self.new.drain(..passed).filter(|aside| aside.messages.is_some()) {
            self.kept = Some(aside.place.commit_lsn);
        }
    }

    /// The commit record of the last event that this stream has set aside and the database keeps.
    pub fn kept(&self) -> Option<Lsn> {
        self.kept
    }

    /// Events that wait.
    pub fn waiting(&self) -> u64 {
        self.waiting.0
    }

    /// What was set aside by this stream.
    pub fn counts(&self) -> Counts {
        self.counts
    }
}

impl Default for Asides {
    fn default() -> Self {
        Asides::new(Limit { events: 10_000, bytes: 64 << 20 })
    }
}

impl Way {
    pub fn name(self) -> &'static str {
        match self {
            Way::Parked => "parked",
            Way::DeadLetter => "dead letters",
        }
    }

    fn describe_count(self, events: u64) -> String {
        match self {
            Way::Parked => counted(events, "parked event"),
            Way::DeadLetter => format!("{} in the last 24 hours", counted(events, "dead letter")),
        }
    }

    fn makes_room(self) -> &'static str {
        match self {
            Way::Parked => "publish the parked events with `outbox-tailer parked --retry`, or raise the limit and restart the worker",
            Way::DeadLetter => "raise the limit and restart the worker",
        }
    }
}
