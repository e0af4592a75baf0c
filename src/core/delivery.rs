//! The streaming logic: what is sent next, and which LSN may be confirmed. In reading order:
//!
//! - `progress` derives that LSN from the broker's acknowledgements.
//! - `flush` enforces the order of durability before it is confirmed.
//! - `driver` publishes events from any source, and `relay` feeds it from the WAL.
//! - `session_state` decides what a streaming session does next.
//! - `window` limits the records in flight, and `batches` keeps one batch unresolved in each partition.
//! - `sender` decides on the requests of the built-in sender, which takes the place of `batches`.
//! - `quarantine` tracks parked and dead-lettered events.
//! - `resend` decides what a publisher of stored rows sends again after a failed delivery.
//! - `published` describes the last event of a Kafka transaction.
//! - `acknowledged` lets the session after a rejection omit what the broker has acknowledged.

pub mod acknowledged;
pub mod batches;
pub mod driver;
pub mod flush;
pub mod progress;
pub mod published;
pub mod quarantine;
pub mod relay;
pub mod resend;
pub mod sender;
pub mod session_state;
pub mod window;
