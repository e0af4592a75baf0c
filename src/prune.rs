//! Deletes outbox rows whose delivery is proven, and that are older than the retention period.
//!
//! [`rules`] decides which rows may be deleted. They are deleted in small transactions, in page
//! order, so that locks are short and each page is read once. An expired partition is dropped as a
//! whole if all its rows may be deleted. The worker skips the pages that [`floors`] rules out.

pub(crate) mod background;
pub(crate) mod floors;
mod heap;
pub(crate) mod incomparable;
pub(crate) mod limits;
pub(crate) mod pass;
mod rules;
pub(crate) mod wraparound;
