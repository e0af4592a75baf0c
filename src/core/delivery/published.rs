//! Describes the last event of the last committed Kafka transaction, for `delivery =
//! "exactly_once"`.
//!
//! The witness record is committed in the same Kafka transaction, so after a crash it is ahead of
//! the position row. A restored copy of the database looks the same. A session that starts before
//! that event therefore skips the events that are already published, and confirms nothing until the
//! stream delivers that exact event.

use std::collections::BTreeMap;

use crate::core::delivery::quarantine::Disposition;
use crate::core::wal::event_position::{Lsn, RowPosition};

/// The last event that a committed Kafka transaction published, as the witness record stores it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LastPublished {
    pub timeline: u32,
    pub at: RowPosition,
    pub xid: u32,
    /// The commit time of the event's transaction, in microseconds since 2000-01-01 UTC.
    pub commit_time_micros: i64,
    pub event_id: String,
    /// The position that this Kafka transaction reached: every event before it is published or
    /// quarantined.
    pub through: Lsn,
    /// Earlier quarantined events that were not committed to the database yet, and so must be
    /// quarantined again in a replay.
    pub set_aside: Vec<(RowPosition, Disposition)>,
    /// The commit LSN of the last quarantined event that was stored in the database at that time. A
    /// standby server might not have it.
    pub kept: Option<Lsn>,
    /// The position up to which the logical decoding messages of each prefix are published, by the
    /// prefix's id. That is `at`, unless the prefix was added after that event was published.
    pub prefixes: BTreeMap<u32, RowPosition>,
}

impl LastPublished {
    /// Returns an LSN that no published event is beyond.
    pub fn end(&self) -> Lsn {
        self.through.max(self.at.commit_lsn)
    }
}

/// Identifies the already published events that a new session must skip when the slot streams them
/// again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplayFilter {
    pub published: LastPublished,
    /// The LSN at which this server left the last published event's timeline, if the event was lost
    /// in that failover. All WAL from this LSN on is new.
    pub left: Option<Lsn>,
    /// Whether the stream has reached the last published event, so that all further events are new.
    pub is_met: bool,
}
