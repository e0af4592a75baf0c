//! Moves an outbox between publishers or servers, without losing an event.
//!
//! [`cutover`] takes it over from pollers, and [`handback`] returns it to them. [`adopt`] takes it
//! over from Debezium. [`handover`] continues its stream on another server. [`steps`] lists the
//! commands of a takeover from pollers.

pub(crate) mod adopt;
pub(crate) mod bypass;
pub(crate) mod cutover;
pub(crate) mod differences;
pub(crate) mod handback;
pub(crate) mod handover;
pub(crate) mod steps;
