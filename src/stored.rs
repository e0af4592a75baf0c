//! The rows that the outbox tables still hold: read in their order, published again, found in a topic, pruned.

pub mod catch_up;
pub mod gaps;
pub mod labels;
pub mod offsets;
pub mod omitted;
pub mod order;
mod order_check;
pub mod prune;
pub mod publisher;
pub mod reading;
pub mod reused_ids;
pub mod rows;
pub mod slot_changes;
mod texts;
pub mod topic;
pub mod topic_events;
pub mod topics;
pub mod unproven;

pub use slot_changes as coming;
