//! The errors that end a replication stream.

use crate::core::outbox::BindError;
use crate::core::pgoutput::DecodeError;
use crate::core::place::Lsn;
use crate::core::published::Published;
use crate::core::quote;
use crate::core::routing::Poison;

/// Why the stream cannot continue.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RelayError {
    /// The server (or something between) broke the protocol.
    #[error("cannot decode the WAL stream in the transaction at {at}: {source}")]
    Decode { at: Lsn, source: DecodeError },
    #[error("the WAL stream is out of order: {0}")]
    Protocol(&'static str),
    #[error("{table}, transaction at {at}: {source}")]
    Columns { table: String, at: Lsn, source: BindError },
    #[error(
        "{table} is now another table (OID {oid}, not {expected}): what was written to it before is not in the stream"
    )]
    Swapped { table: String, oid: u32, expected: u32 },
    #[error(
        "{} was called {} when the transaction at {at} wrote to it",
        quote::text(table),
        quote::text(now)
    )]
    Renamed { table: String, now: String, at: Lsn },
    #[error(
        "event {} of {}, key {}, transaction at {}, cannot be published: {}",
        quote::value(&.0.event_id), quote::text(&.0.table), quote::value(.0.key.as_deref().unwrap_or("NULL")),
        .0.place.commit_lsn, .0.why
    )]
    Poison(Box<Poison>),
    #[error(
        "event {} of {}, transaction at {at}, does not say that it is ours, and since {fence} every event must: something has written past the trigger of the cutover",
        quote::value(event_id),
        quote::text(table)
    )]
    Unfenced { table: String, event_id: String, at: Lsn, fence: Lsn },
    #[error(
        "the stream does not show event {} of transaction {} at {}, which was published last: the database is a restored copy, or has another history",
        quote::value(&.0.event_id), .0.xid, .0.at.commit_lsn
    )]
    Unmet(Box<Published>),
}
