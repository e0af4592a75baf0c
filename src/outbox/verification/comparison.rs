//! Runs one comparison: scans the rows, reads the records, and matches them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio_postgres::IsolationLevel;

use super::fingerprint::RecordHasher;
use super::history::StreamHistory;
use super::records::RecordReader;
use super::rows::RowScan;
use super::scope::Scope;
use super::summary::{KeptEvents, Summary, Tally};
use super::verdict::Verdict;
use super::{matching, order};
use crate::config::{Config, TableConfig};
use crate::error::{Error, Result};
use crate::outbox::reading::{disable_timeouts, unreadable};
use crate::postgres;

/// Gives every row in the scope one verdict.
pub(super) async fn compare(config: &Config, scope: Scope<'_>) -> Result<(Summary, KeptEvents)> {
    let all_tables = &config.tables;
    let config = scope.selection.restrict(config)?;
    let sql = postgres::connect(&config.postgres).await?;
    let mut reader = postgres::connect(&config.postgres).await?;
    let snapshot = reader
        .client
        .build_transaction()
        .isolation_level(IsolationLevel::RepeatableRead);
    let snapshot = snapshot.read_only(true).start().await.map_err(unreadable)?;
    disable_timeouts(&snapshot).await?;

    // The position is read before any end offset, so that every confirmed row has its record before those.
    let history = StreamHistory::read(
        &sql.client,
        &snapshot,
        &config,
        scope.committed_before,
        scope.wait,
    )
    .await?;
    let hasher = Arc::new(RecordHasher::new(&sql.client, &config).await?);
    let is_scanning = Arc::new(AtomicBool::new(true));
    let records = RecordReader::new(&config, &hasher, scope.records, scope.wait, &is_scanning);
    let (on_spill, spilled) = oneshot::channel();
    // A few rows narrow down which records to read. Many do not, so the topics are then read during the scan.
    // Avro keys are compared under the schemas that the scan finds.
    let has_avro_keys = all_tables.iter().any(|table| table.key_schema.is_some());
    let read_ahead = async {
        match spilled.await {
            Ok(topics) if !has_avro_keys => records.read_ahead(topics).await,
            _ => Ok(records),
        }
    };
    let scan = async {
        let mut scan = RowScan::new(
            &sql.client,
            &config,
            &history,
            &hasher,
            scope.condition,
            on_spill,
        )
        .await?;
        for table in &config.tables {
            scan.read_table(&sql.client, &snapshot, table, Some(scope.selection))
                .await?;
        }
        for other in all_tables {
            let shares_topic = |table: &TableConfig| {
                table.name() != other.name() && table.topic.may_overlap(&other.topic)
            };
            if scope.selection.table.is_some() && config.tables.iter().any(shares_topic) {
                scan.read_table(&sql.client, &snapshot, other, None).await?;
            }
        }
        snapshot.rollback().await.map_err(unreadable)?;
        is_scanning.store(false, Ordering::Relaxed);
        Ok(scan.finish())
    };
    let (mut scanned, records) = tokio::try_join!(scan, read_ahead)?;
    drop((sql, reader));
    let (records, logs) = records.finish(&mut scanned).await?;

    let tables = config.tables.iter().map(|table| table.name()).collect();
    let (limit, keep) = (scope.limit, scope.keep);
    let unmatched = scope
        .selection
        .values()
        .filter(|value| !scanned.matched.contains(value))
        .collect();
    let mut values = matching::ValueMatcher::new(&config, &hasher, scanned.names.payloads()?);
    let compared = spawn_blocking(move || {
        let mut tally = Tally::new(scanned.names, tables, limit, keep);
        let mut decided = scanned.decided.into_sorted()?;
        while let Some([name, verdict]) = decided.pop_if(|_| true)? {
            tally.add(name, Verdict::from_stored(verdict as u8), None, false)?;
        }
        let ordered =
            matching::match_records(scanned.rows, records, &logs, &mut values, &mut tally)?;
        order::check(ordered, &mut tally)?;
        tally.finish(&history, &logs, unmatched, scanned.scan_time)
    });
    compared
        .await
        .map_err(|e| Error::bug("the comparison task failed").with_source(e))?
}
