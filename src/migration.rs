//! Moves an outbox between publishers or servers, without losing an event.
//!
//! [`cutover`] takes it over from pollers, and [`handback`] returns it to them. [`adopt`] takes it
//! over from Debezium. [`handover`] continues its stream on another server.

pub(crate) mod adopt;
pub(crate) mod cutover;
pub(crate) mod handback;
pub(crate) mod handover;
