//! Compares the rows of the outbox tables with the records in their topics.
//!
//! ```text
//! rows ───▶ route ─▶ fingerprint ─▶ sort ─┐
//!                                         ├─▶ match by id ─▶ sort by key ─▶ check order ─▶ summary
//! records ─────────▶ fingerprint ─▶ sort ─┘
//! ```
//!
//! Only a committed record proves that an event is in Kafka. The position and the watermarks merely
//! distinguish an event that is missing from one that is not due yet. The sorts spill to temporary
//! files, so memory does not grow with the number of events.
//!
//! `comparison` runs these steps for a `scope`. [`verify`] compares a selection with its whole topics,
//! [`pass`] the rows that are new since the last pass, and [`locate`] one event or one key.

mod avro_keys;
mod comparison;
mod fingerprint;
mod history;
pub(crate) mod locate;
mod matching;
mod names;
mod order;
pub(crate) mod pass;
mod record_entry;
mod records;
mod row_query;
mod rows;
mod scope;
mod sorter;
pub(crate) mod summary;
mod topic_log;
pub(crate) mod verdict;

use std::time::Duration;

use crate::config::Config;
use crate::error::Result;
use crate::outbox::selection::Selection;
use scope::Scope;
use summary::Summary;

/// Gives every selected event one verdict, and names up to `limit` events for each verdict.
///
/// `wait` limits how long it waits for the worker to catch up, and for open Kafka transactions.
pub(crate) async fn verify(
    config: &Config,
    selection: &Selection,
    wait: Duration,
    limit: usize,
) -> Result<Summary> {
    let scope = Scope {
        limit,
        ..Scope::new(selection, wait)
    };
    let (mut summary, _) = comparison::compare(config, scope).await?;
    summary.uncovered = selection.uncovered(config);
    Ok(summary)
}
