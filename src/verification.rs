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

mod accounted;
mod fingerprint;
mod history;
mod matching;
mod names;
mod order;
mod records;
mod rows;
mod sorter;
pub(crate) mod summary;
mod topic_log;
pub(crate) mod verdict;

use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio_postgres::IsolationLevel;

use crate::config::{Config, TableConfig};
use crate::error::{Error, Result};
use crate::postgres;
use crate::stored::reading::{disable_timeouts, unreadable};
use crate::stored::selection::Selection;
pub(crate) use fingerprint::REPUBLISHED_HEADER;
use fingerprint::RecordHasher;
use history::StreamHistory;
use rows::RowScan;
use summary::{Summary, Tally};
use verdict::Verdict;

/// Gives every selected event one verdict, and names up to `limit` events for each verdict.
///
/// `wait` limits how long it waits for the worker to catch up, and for open Kafka transactions.
pub(crate) async fn verify(
    config: &Config,
    selection: &Selection,
    wait: Duration,
    limit: usize,
) -> Result<Summary> {
    let all_tables = &config.tables;
    let config = selection.restrict(config)?;
    let sql = postgres::connect(&config.postgres).await?;
    let mut reader = postgres::connect(&config.postgres).await?;
    let snapshot = reader
        .client
        .build_transaction()
        .isolation_level(IsolationLevel::RepeatableRead);
    let snapshot = snapshot.read_only(true).start().await.map_err(unreadable)?;
    disable_timeouts(&snapshot).await?;

    // Rows first and topics last, so that every confirmed row has its record before the end offsets.
    let history = StreamHistory::read(&sql.client, &snapshot, &config.postgres.slot, wait).await?;
    let hasher = RecordHasher::new(&sql.client, &config).await?;
    let mut scan = RowScan::new(&config, &history, &hasher).await?;
    for table in &config.tables {
        scan.read_table(&sql.client, &snapshot, table, Some(selection))
            .await?;
    }
    for other in all_tables {
        let shares_topic = |table: &TableConfig| {
            table.name() != other.name()
                && table
                    .topic
                    .fixed()
                    .is_none_or(|topic| other.topic.may_route_to(topic))
        };
        if selection.table.is_some() && config.tables.iter().any(shares_topic) {
            scan.read_table(&sql.client, &snapshot, other, None).await?;
        }
    }
    let scanned = scan.finish();
    snapshot.rollback().await.map_err(unreadable)?;
    let (records, logs) = records::read(&config.kafka, &scanned, hasher, wait).await?;

    let tables = config.tables.iter().map(|table| table.name()).collect();
    let compared = spawn_blocking(move || {
        let mut tally = Tally::new(scanned.names, tables, limit);
        let mut decided = scanned.decided.into_sorted()?;
        while let Some([name, verdict]) = decided.pop_if(|_| true)? {
            tally.add(name, Verdict::from_stored(verdict as u8), None, false)?;
        }
        let ordered = matching::match_records(scanned.rows, records, &logs, &mut tally)?;
        order::check(ordered, &mut tally)?;
        Ok(tally.finish(&history, &logs))
    });
    compared
        .await
        .map_err(|e| Error::bug("the comparison task failed").with_source(e))?
}
