//! Publication, slot, position row and a cutover's fence: made, changed and removed.

mod exclusion;
mod existing;
pub mod fence;
pub mod first_position;
pub mod forget;
pub mod fresh;
pub mod init;
mod kafka;
pub mod locks;
mod lost_topic;
mod migrations;
mod new_slot;
pub mod open_transactions;
pub mod preconditions;
pub mod publication;
pub mod recovery;
mod tables;
