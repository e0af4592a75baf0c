//! Examines the rows that a poller has not delivered.
//!
//! `undelivered` selects them for each kind of poller, `backlog` watches them, and `scheduled_rows` finds
//! those that are meant for later. `account` puts every row that was read into a class.

pub(super) mod account;
pub(super) mod backlog;
pub(super) mod scheduled_rows;
pub(super) mod undelivered;
