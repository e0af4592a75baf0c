//! Code that exists only to work around librdkafka or its Rust binding.
//!
//! - `admin_token`: gives an admin client its OAuth token.
//! - `broker_loss`: detects a client that has permanently lost its brokers.
//! - [`headers`]: reads a header whose name is not UTF-8.
//! - [`watchdog`]: abandons a consumer that has deadlocked.

pub(super) mod admin_token;
pub(super) mod broker_loss;
pub(crate) mod headers;
pub(crate) mod watchdog;
