//! Types that identify an event or a row by its position in the WAL.

use std::cmp::Ordering;

pub use postgres_types::PgLsn as Lsn;

/// The position of an outbox event in the WAL: its transaction's commit LSN and its ordinal within
/// that transaction. It is the same in every replay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventPosition {
    pub commit_lsn: Lsn,
    /// The event's index among the transaction's outbox inserts, starting at 0. A logical decoding
    /// message has an ordinal of 2^62 or more, so that it shifts that of no row. Positions still
    /// compare in WAL order.
    pub ordinal: u64,
}

/// The bit that marks the ordinal of a message. Below it are two numbers of [`COUNT_BITS`] each: the
/// transaction's earlier outbox inserts, and its earlier outbox messages.
const MESSAGE_BIT: u64 = 1 << 62;
const COUNT_BITS: u32 = 31;

impl EventPosition {
    /// Returns the position of the message that follows this many outbox inserts and messages in its
    /// transaction, or `None` if they are too many.
    pub(in crate::core) fn of_message(commit_lsn: Lsn, rows: u64, messages: u64) -> Option<Self> {
        ((rows | messages) >> COUNT_BITS == 0).then_some(EventPosition {
            commit_lsn,
            ordinal: MESSAGE_BIT | rows << COUNT_BITS | messages,
        })
    }

    /// Returns the number of earlier outbox inserts, and for a message the number of earlier messages.
    #[inline]
    fn counts(&self) -> (u64, Option<u64>) {
        match self.ordinal ^ MESSAGE_BIT {
            both @ ..MESSAGE_BIT => (both >> COUNT_BITS, Some(both % (1 << COUNT_BITS))),
            _ => (self.ordinal, None),
        }
    }
}

impl Ord for EventPosition {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        let rank = |position: &Self| {
            let (rows, messages) = position.counts();
            (rows, messages.unwrap_or(u64::MAX))
        };
        let by_commit = self.commit_lsn.cmp(&other.commit_lsn);
        by_commit.then_with(|| rank(self).cmp(&rank(other)))
    }
}

impl PartialOrd for EventPosition {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The position of an inserted row in the WAL, which is the same in every replay. Unlike
/// [`EventPosition`], it counts inserts into all published tables, so adding a table to the
/// configuration does not shift it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RowPosition {
    pub commit_lsn: Lsn,
    /// The row's number among all inserts of its transaction, starting at 1. For a logical decoding
    /// message, this is the number of inserts before it.
    pub row: u64,
    /// The LSN of a logical decoding message, or `None` for a row.
    pub message: Option<Lsn>,
}

impl std::fmt::Display for EventPosition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.counts() {
            (_, Some(messages)) => write!(f, "{}#m{messages}", self.commit_lsn),
            (rows, None) => write!(f, "{}#{rows}", self.commit_lsn),
        }
    }
}
