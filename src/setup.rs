//! Creates, changes and removes the publication, the replication slot, the position row and the
//! cutover trigger.

pub(crate) mod emitters;
pub(crate) mod errors;
pub(crate) mod existing_rows;
mod fresh;
pub(crate) mod guard;
pub(crate) mod init;
pub(crate) mod kafka;
pub(crate) mod locks;
pub(crate) mod lost_topic;
pub(crate) mod migrations;
pub(crate) mod new_slot;
pub(crate) mod new_tables;
pub(crate) mod open_transactions;
pub(crate) mod options;
pub(crate) mod position;
pub(crate) mod preconditions;
pub(crate) mod publication;
mod sender;
mod shared_ids;
mod sources;
mod split;
pub(crate) mod trigger;
pub(crate) mod updates;
