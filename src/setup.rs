//! Creates, changes and removes the publication, the replication slot, the position row and the
//! cutover trigger.
//!
//! [`init`] reads what exists, and [`plan`] decides without I/O what to refuse, to check and to change. `apply`
//! takes the plan's actions, and `script` prints them in a dry run. The other files have one step each.

mod apply;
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
pub(crate) mod plan;
pub(crate) mod position;
pub(crate) mod preconditions;
pub(crate) mod publication;
mod script;
mod sender;
mod shared_ids;
mod sources;
mod split;
mod start_over;
pub(crate) mod trigger;
pub(crate) mod updates;
