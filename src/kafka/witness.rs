//! The witness record: a copy of a slot's position that is stored outside the database, in a Kafka
//! topic or a file.
//!
//! The position row is stored in the database that it describes, so after a failover or a restore
//! it always matches the surviving WAL. Only an outside record can show that published events were
//! lost. The record is written after the position row is committed, and before the LSN is confirmed
//! to the slot.

mod client;
mod file;
mod json;
mod read;
mod record;
mod topic;
mod write;

use crate::config::Config;

pub(crate) use read::{read, read_final, read_value};
pub(crate) use record::EPOCHS;
pub use record::{WitnessRecord, newer_record};
pub(crate) use topic::{creation_error, prepare, validate_creation};
pub(crate) use write::write_once;
pub use write::{WitnessSink, WitnessWriter};

/// Records in the witness record of the sealed server, `sealed_at`, that streaming has moved to the
/// server `here`. Errors are ignored, because the entry serves only to detect a later operator
/// error.
pub(crate) async fn record_move(config: &Config, sealed_at: &str, here: &str, epoch: i64) {
    if sealed_at != here
        && let Ok(Some(witness)) = read(config, sealed_at).await
    {
        let moved = WitnessRecord {
            epoch,
            moved_to: Some(here.to_owned()),
            ..witness
        };
        let _ = write_once(config, &moved).await;
    }
}
