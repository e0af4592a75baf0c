//! Places in the log.

pub use postgres_types::PgLsn as Lsn;

/// Names a row of the stream: the same in every replay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    pub commit_lsn: Lsn,
    /// Counts the outbox inserts of the transaction, from 0.
    pub ordinal: u64,
}

/// A row of the stream, the same in every replay. It counts all rows that its transaction has inserted: a table that comes
/// into the configuration shifts none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct RowAt {
    pub commit_lsn: Lsn,
    /// From 1.
    pub row: u64,
}

impl std::fmt::Display for Place {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}#{}", self.commit_lsn, self.ordinal)
    }
}
