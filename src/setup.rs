//! Creates, changes and removes the publication, the replication slot, the position row and the
//! cutover trigger.

mod command_lock;
pub(crate) mod errors;
mod existing;
pub(crate) mod existing_rows;
pub(crate) mod first_position;
pub(crate) mod fresh;
pub(crate) mod guard;
pub(crate) mod init;
mod kafka;
pub(crate) mod locks;
mod lost_topic;
mod migrations;
mod new_slot;
mod new_tables;
pub(crate) mod open_transactions;
pub(crate) mod preconditions;
mod prefixes;
pub(crate) mod publication;
mod tables;
pub(crate) mod teardown;
pub(crate) mod trigger;
pub(crate) mod unsuitable;
mod verification;
