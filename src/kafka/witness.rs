//! The witness: a small record outside the database that says how far this slot has been published.
//!
//! The position row lives in the WAL that it describes, so whatever survives a failover or a
//! restore holds a row that fits it, and only something outside can show that published events are
//! gone. The record is written after the row is committed and before the slot is told.

mod file;
mod read;
mod record;
mod topic;
mod write;

use crate::config::Config;

pub(crate) use read::{read, read_settled, read_value};
pub use record::{Record, greater};
pub(crate) use topic::{prepare, refused, try_to_make};
pub(crate) use write::write_once;
pub use write::{Notary, Writer};

/// Leaves word in the witness of the server where the stream was sealed. Where that cannot be done, only a
/// mistake is not noticed.
pub(crate) async fn tell_old_server(config: &Config, sealed_at: &str, here: &str, epoch: i64) {
    if sealed_at != here
        && let Ok(Some(witness)) = read(config, sealed_at).await
    {
        let moved = Record { epoch, moved_to: Some(here.to_owned()), ..witness };
        let _ = write_once(config, &moved).await;
    }
}
