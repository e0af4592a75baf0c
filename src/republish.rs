//! Publishes rows from the outbox tables instead of the WAL.

pub(crate) mod backfill;
pub(crate) mod existing_rows;
pub(crate) mod publisher;
