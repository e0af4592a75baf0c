//! When a Kafka transaction ends: soon, if nothing more is to come; else once it has lasted long enough, or has no room.
//!
//! The commit is the acknowledgement of all events in it. The witness's record is in it, too.

use std::time::Duration;

use crate::core::place::Lsn;

pub(super) struct Transactions {
    longest: Duration,
    /// Since when the open one has events.
    since: Option<Duration>,
    /// The position that follows from the one that is being committed.
    committing: Option<Lsn>,
    /// Whether the commit was requested; until then the transaction waits for acknowledgements.
    is_requested: bool,
    /// Events of the open one that the broker has, and their bytes.
    pub stored: (usize, usize),
    /// Nothing more is to come for now.
    pub caught_up: bool,
}

impl Transactions {
    pub(crate) fn new(longest: Duration) -> Self {
        Transactions {
            longest,
            since: None,
            committing: None,
            is_requested: false,
            stored: (0, 0),
            caught_up: true,
        }
    }

    pub(crate) fn published(&mut self, now: Duration) {
        self.since.get_or_insert(now);
    }

    /// The broker has it.
    pub(crate) fn stored(&mut self, bytes: u32) {
        self.stored = (self.stored.0 + 1, self.stored.1 + bytes as usize);
    }

    pub(crate) fn is_committing(&self) -> bool {
        self.committing.is_some()
    }

    /// When the open transaction is to end at the latest.
    pub(crate) fn due(&self) -> Option<Duration> {
        let since = self.since.filter(|_| !self.is_committing())?;
        Some(if self.caught_up { since } else { since + self.longest })
    }

    pub(crate) fn commit(&mut self, position: Lsn) {
        self.committing = Some(position);
    }

    /// Returns `true` once, when the transaction is to be committed and all of its `events` are acknowledged.
    pub(crate) fn begin_commit(&mut self, events: usize) -> bool {
        let is_ready = self.is_committing() && self.stored.0 >= events;
        is_ready && !std::mem::replace(&mut self.is_requested, true)
    }

    /// Gives the position that follows.
    pub(crate) fn committed(&mut self) -> Option<Lsn> {
        (self.since, self.stored, self.is_requested) = (None, (0, 0), false);
        self.committing.take()
    }
}
