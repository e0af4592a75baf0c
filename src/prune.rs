//! Deletes outbox rows whose delivery is proven, and that are older than the retention period.
//!
//! [`rules`] decides which rows may be deleted. They are deleted in small transactions, in page
//! order, so that locks are short and each page is read once. An expired partition is dropped as a
//! whole if all its rows may be deleted. The worker skips the pages that [`floors`] rules out.
//!
//! # What pruning reads
//!
//! To prune, the worker reads only the ranges that can have expired rows, which includes those with a kept row. It
//! reads the whole table once after it has reconnected, and after a rewrite. While the table has skipped, parked,
//! missing or never streamed events, each attempt also scans it for their rows. Unverified or incomparable rows
//! cause no new attempt until a watermark, a pass or a release can change the result. A partition that is to be
//! dropped is read in one statement.
//!
//! The command `prune` always reads the whole table. Its pass treats the expired rows as backlog.
//!
//! # When pruning waits
//!
//! A row's age counts from the first watermark after it. `prune` deletes nothing while the slot is missing, has a
//! gap, its publication has changed, or its worker has halted for another reason than an event, a column or the
//! cutover trigger. It also asks Kafka whether a topic was lost. After 20 s without an answer, it considers only
//! the losses that were found earlier.

pub(crate) mod background;
pub(crate) mod floors;
mod heap;
pub(crate) mod incomparable;
pub(crate) mod limits;
pub(crate) mod pass;
mod rules;
pub(crate) mod wraparound;
