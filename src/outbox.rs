//! Reads the rows that the outbox tables still hold, and finds their records in the topics.

pub(crate) mod blanked;
pub(crate) mod catch_up;
pub(crate) mod fingerprints;
pub(crate) mod gaps;
pub(crate) mod key_sample;
pub(crate) mod matching;
pub(crate) mod order;
mod order_check;
pub(crate) mod order_sequence;
pub(crate) mod reading;
pub(crate) mod record_schemas;
pub(crate) mod records;
pub(crate) mod reused_ids;
pub(crate) mod rows;
pub(crate) mod schemas;
pub(crate) mod selection;
pub(crate) mod slot_changes;
pub(crate) mod topic;
pub(crate) mod topics;
pub(crate) mod unproven;
