//! Reads from topics.
//!
//! - [`reader`]: reads records from given offsets, and the offsets of consumer groups.
//! - [`offsets`]: detects topics that have lost acknowledged records.

pub(crate) mod offsets;
pub(crate) mod reader;
