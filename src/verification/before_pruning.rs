//! Compares the rows that the command `prune` would delete, and that no pass has covered.

use std::time::Duration;

use super::records::{CLOCK_MARGIN_MS, RecordScope, RecordSpan};
use super::rows::RowCondition;
use super::summary::Summary;
use super::verdict::Verdict;
use super::{Scope, TRANSACTION_WAIT, compare};
use crate::config::Config;
use crate::core::Lsn;
use crate::error::Result;
use crate::postgres::time::now_ms;

/// Compares rows that were committed before `committed_before`, at least `age` ago. The summary
/// keeps the events whose verdict `keep` accepts.
///
/// The first search begins at the oldest row, and counts only if it finds every record. The second
/// begins at the start of the topics. Newer records are read only if a row then has a verdict that
/// `is_final` rejects, so rows whose records have expired cost no read.
pub(crate) async fn compare_old_rows(
    config: &Config,
    rows: RowCondition<'_>,
    committed_before: Lsn,
    age: Duration,
    is_final: fn(Verdict) -> bool,
    keep: fn(Verdict) -> bool,
) -> Result<Summary> {
    let scope = |span, wait| Scope {
        condition: Some(rows),
        committed_before: Some(committed_before),
        records: RecordScope {
            span,
            ..RecordScope::default()
        },
        wait,
        keep: Some(keep),
        ..Scope::default()
    };
    let until_ms = now_ms() - age.as_millis() as i64 + CLOCK_MARGIN_MS;
    let likely = scope(RecordSpan::FromOldestRow { until_ms }, Duration::ZERO);
    let summary = compare(config, likely).await?;
    if summary.count(|verdict| !verdict.is_found()) == 0 {
        return Ok(summary);
    }
    drop(summary);
    let summary = compare(config, scope(RecordSpan::Until(until_ms), TRANSACTION_WAIT)).await?;
    if summary.count(|verdict| !is_final(verdict)) == 0 {
        return Ok(summary);
    }
    drop(summary);
    compare(config, scope(RecordSpan::Whole, TRANSACTION_WAIT)).await
}
