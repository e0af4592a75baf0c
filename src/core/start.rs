//! Decides whether a stream may start, or start over.
//!
//! - `startup` orders the steps before streaming, and `start_check` decides whether that is safe.
//! - `recovery` decides whether a worker may replace a lost slot without an operator.
//! - `fork` decides whether a record in a topic proves that a stored row was published.

pub mod fork;
pub mod recovery;
pub mod start_check;
pub mod startup;
