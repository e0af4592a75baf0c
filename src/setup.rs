//! Creates, changes and removes the publication, the replication slot, the position row and the
//! cutover trigger.

pub(crate) mod errors;
mod command_lock;
mod existing;
pub(crate) mod trigger;
pub(crate) mod first_position;
pub(crate) mod teardown;
pub(crate) mod fresh;
pub(crate) mod init;
mod kafka;
pub(crate) mod locks;
mod lost_topic;
mod migrations;
mod new_slot;
pub(crate) mod open_transactions;
pub(crate) mod preconditions;
pub(crate) mod publication;
mod tables;
