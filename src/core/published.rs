//! What the last committed Kafka transaction has ended with.
//!
//! The witness's record is in the same transaction, and so is ahead of the position after a crash. That is also what a
//! restored copy looks like: whoever starts before that event passes over what was published, and confirms nothing until the
//! stream shows the very event.

use crate::core::aside::Way;
use crate::core::place::{Lsn, RowAt};

/// The last event that was published.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Published {
    pub timeline: u32,
    pub at: RowAt,
    pub xid: u32,
    /// Microseconds since 2000-01-01 UTC.
    pub commit_time_micros: i64,
    pub event_id: String,
    /// The position that follows from it: what lies before is published, or set aside.
    pub through: Lsn,
    /// Events before it that the database does not keep yet: their turn comes again.
    pub set_aside: Vec<(RowAt, Way)>,
    /// The commit record of the last one that it kept then. A standby may not have it.
    pub kept: Option<Lsn>,
}

impl Published {
    /// Everything that was published lies at or before.
    pub fn end(&self) -> Lsn {
        self.through.max(self.at.commit_lsn)
    }
}

/// What a start passes over.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Passing {
    pub published: Published,
    /// The event is gone with the timeline that this server has left there: what was written since is new.
    pub left: Option<Lsn>,
    /// It has come: what follows is new.
    pub is_met: bool,
}

impl Passing {
    /// An event that was set aside then has had its turn again.
    pub fn dealt_with(&mut self, row: RowAt) {
        self.published.set_aside.retain(|(set_aside, _)| *set_aside != row);
    }
}
