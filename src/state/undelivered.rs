//! The events that Kafka is not known to have, although the slot has passed them. [`owed`] lists them.

pub(crate) mod blocked;
pub(crate) mod dead_letters;
pub(crate) mod expired;
pub(crate) mod lost_topics;
pub(crate) mod not_streamed;
pub(crate) mod owed;
pub(crate) mod parked;
pub(crate) mod quarantine;
pub(crate) mod skips;
pub(crate) mod unverified;
pub(crate) mod withheld;
