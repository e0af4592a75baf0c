//! Decodes what the replication slot sends.
//!
//! - `pgoutput` decodes its messages, and `logical` turns a logical decoding message into a row.
//! - `streaming` holds the rows of streamed transactions until they commit, and `fallback` decides
//!   how long to do without streaming.
//! - `updates` gives each row the values with which it was committed. `ignored` counts the changes
//!   that neither it nor `streaming` holds.
//! - `event_position` identifies an event by its place in the WAL, and `full_xid` a transaction.

pub mod event_position;
pub mod fallback;
pub mod full_xid;
pub mod ignored;
pub mod logical;
pub mod pgoutput;
pub mod streaming;
pub mod updates;
