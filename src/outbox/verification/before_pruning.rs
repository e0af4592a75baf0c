//! Compares the rows that the command `prune` would delete, and that no pass has covered.

use std::time::Duration;

use super::records::{RecordScope, RecordSpan};
use super::rows::RowCondition;
use super::summary::Summary;
use super::verdict::Verdict;
use super::{Scope, TRANSACTION_WAIT, compare};
use crate::config::Config;
use crate::core::Lsn;
use crate::error::Result;
use crate::postgres::time::now_ms;

/// The allowance for timestamps of records that are ahead of this host's clock.
const CLOCK_MARGIN_MS: i64 = 60_000;

/// Compares rows that were committed before `committed_before`, at least `age` ago. The summary
/// keeps the events whose verdict `keep` accepts.
///
/// Newer records are read only if a row has a verdict that `is_final` rejects, so rows whose records
/// have expired cost no read.
pub(crate) async fn compare_old_rows(
    config: &Config,
    rows: RowCondition<'_>,
    committed_before: Lsn,
    age: Duration,
    is_final: fn(Verdict) -> bool,
    keep: fn(Verdict) -> bool,
) -> Result<Summary> {
    let scope = |span| Scope {
        condition: Some(rows),
        committed_before: Some(committed_before),
        records: RecordScope {
            span,
            ..RecordScope::default()
        },
        wait: TRANSACTION_WAIT,
        keep: Some(keep),
        ..Scope::default()
    };
    let until_ms = now_ms() - age.as_millis() as i64 + CLOCK_MARGIN_MS;
    let summary = compare(config, scope(RecordSpan::Until(until_ms))).await?;
    if summary.count(|verdict| !is_final(verdict)) == 0 {
        return Ok(summary);
    }
    drop(summary);
    compare(config, scope(RecordSpan::Whole)).await
}
