//! Types that identify an event or a row by its position in the WAL.

pub use postgres_types::PgLsn as Lsn;

/// The position of an outbox event in the WAL: its transaction's commit LSN and its ordinal within
/// that transaction. It is the same in every replay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EventPosition {
    pub commit_lsn: Lsn,
    /// The event's index among the transaction's outbox inserts, starting at 0.
    pub ordinal: u64,
}

/// The position of an inserted row in the WAL, which is the same in every replay. Unlike
/// [`EventPosition`], it counts inserts into all published tables, so adding a table to the
/// configuration does not shift it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct RowPosition {
    pub commit_lsn: Lsn,
    /// The row's number among all inserts of its transaction, starting at 1.
    pub row: u64,
}

impl std::fmt::Display for EventPosition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}#{}", self.commit_lsn, self.ordinal)
    }
}
