//! The errors that end a replication stream.

use crate::core::delivery::published::LastPublished;
use crate::core::mapping::outbox_event::BindError;
use crate::core::mapping::routing::UnpublishableEvent;
use crate::core::text::quote;
use crate::core::wal::event_position::Lsn;
use crate::core::wal::pgoutput::DecodeError;
use crate::core::wal::updates::UpdateError;

/// The reason why the replication stream cannot continue.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RelayError {
    /// A pgoutput message is malformed, through a fault of the server or of a proxy.
    #[error("could not decode the replication stream in the transaction at {at}: {source}")]
    Decode { at: Lsn, source: DecodeError },
    #[error("protocol violation in the replication stream: {0}")]
    Protocol(&'static str),
    #[error("could not read a row of table {table} in the transaction at {at}: {source}")]
    Columns {
        table: String,
        at: Lsn,
        /// The table had every configured column at this LSN.
        checked_at: Lsn,
        source: BindError,
    },
    #[error(
        "table {table} was replaced by another table of the same name (OID {oid}, expected {expected}): earlier writes to the new table are not in the replication stream"
    )]
    Swapped {
        table: String,
        oid: u32,
        expected: u32,
    },
    #[error(
        "table {} was named {} when the transaction at {at} wrote to it",
        quote::text(table),
        quote::text(now)
    )]
    Renamed { table: String, now: String, at: Lsn },
    #[error(
        "event {} of {} (key {}, commit LSN {}) cannot be published: {}",
        quote::value(&.0.event_id), quote::text(&.0.table), quote::value(.0.key.as_deref().unwrap_or("NULL")),
        .0.place.commit_lsn, .0.why
    )]
    Poison(Box<UnpublishableEvent>),
    #[error(
        "event {} of {}, transaction at {at}, is not hidden from the pollers, although every row committed since the cutover LSN {fence} must be: the insert bypassed the cutover trigger",
        quote::value(event_id),
        quote::text(table)
    )]
    Unfenced {
        table: String,
        event_id: String,
        at: Lsn,
        fence: Lsn,
    },
    #[error(
        "the last published event, {} of transaction {} at {}, is missing from the replication stream: the database is a restored copy or its history has diverged",
        quote::value(&.0.event_id), .0.xid, .0.at.commit_lsn
    )]
    Unmet(Box<LastPublished>),
    #[error(transparent)]
    Update(#[from] UpdateError),
}
