//! The limits of a prune pass, its report, and shared SQL helpers.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use serde::Serialize;
use tokio_postgres::Transaction;
use tokio_postgres::error::SqlState;

use crate::core::plural::counted;
use crate::output::{ProgressMeter, seconds};
use crate::state::expired;
use crate::state::heap::Heap;

/// The number of heap pages scanned per statement (8 MiB).
pub(crate) const PAGES: u32 = 1024;

/// The SQLSTATEs that mean that another session holds a conflicting lock.
pub(crate) const LOCKED: &[SqlState] = &[
    SqlState::LOCK_NOT_AVAILABLE,
    SqlState::T_R_DEADLOCK_DETECTED,
];

/// The limits on which rows a prune pass deletes, how many, and how fast.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PruneLimits {
    pub retention: Duration,
    pub rows_max: u64,
    pub batch_rows: u32,
    pub pause: Duration,
    pub dry_run: bool,
}

/// The result of a prune pass, or the expected result in a dry run.
#[derive(Debug, Default, Serialize)]
pub(crate) struct PruneReport {
    pub dry_run: bool,
    /// The time before which all deleted rows were committed. `None` means that no watermark is old
    /// enough yet.
    pub before: Option<String>,
    #[serde(skip)]
    pub xid: i64,
    pub rows: u64,
    pub partitions: Vec<String>,
    /// The number of events that were ever published with a timestamp past their topic's retention.
    pub expired_events: u64,
    /// The reasons why rows or partitions were not pruned.
    pub left: Vec<String>,
    /// The reasons why delivered rows are kept, without row counts, so that the worker can log each
    /// reason once.
    #[serde(skip)]
    pub kept: BTreeSet<String>,
    /// Rows were kept for a reason that can end before the next watermark: a topic has lost events,
    /// or the rows are not verified.
    #[serde(skip)]
    pub is_provisional: bool,
}

impl PruneReport {
    pub(crate) fn text(&self, limits: &PruneLimits) -> String {
        let age = seconds(limits.retention.as_secs_f64());
        let Some(before) = &self.before else {
            return format!(
                "nothing to delete: no confirmed watermark is {age} old yet; a row's age counts from the first watermark after its commit, not from any of its columns, and a worker records one watermark a minute while events flow\n"
            );
        };
        let would = if self.dry_run {
            "would delete"
        } else {
            "deleted"
        };
        let mut text = format!(
            "{would} {} committed before {before}\n",
            counted(self.rows, "delivered event")
        );
        if !self.partitions.is_empty() {
            let would = if self.dry_run {
                "would drop"
            } else {
                "dropped"
            };
            let partitions = counted(self.partitions.len(), "partition");
            text.push_str(&format!(
                "{would} {partitions}: {}\n",
                self.partitions.join(", ")
            ));
        }
        if self.rows > 0 {
            text.push_str(&expired::line(self.expired_events));
        }
        for left in &self.left {
            text.push_str(&format!("not pruned in {left}\n"));
        }
        text
    }
}

/// Locks a table or partition by name. Returns `false` if the name now refers to another relation,
/// or the relation was attached or detached.
pub(crate) async fn lock(
    transaction: &Transaction<'_>,
    heap: &Heap,
    mode: &str,
) -> Result<bool, tokio_postgres::Error> {
    transaction
        .batch_execute(&format!("LOCK TABLE ONLY {} IN {mode} MODE", heap.name))
        .await?;
    let same = "SELECT EXISTS (SELECT FROM pg_class WHERE oid = $1 AND oid = to_regclass($2) AND relispartition = $3)";
    Ok(transaction
        .query_one(same, &[&heap.oid, &heap.name, &heap.is_partition()])
        .await?
        .get(0))
}

pub(crate) fn has_sqlstate(e: &tokio_postgres::Error, codes: &[SqlState]) -> bool {
    e.code().is_some_and(|code| codes.contains(code))
}

pub(crate) fn on_pages(pages: &Range<u32>) -> String {
    format!(
        "r.ctid >= '({},0)'::tid AND r.ctid < '({},0)'::tid",
        pages.start, pages.end
    )
}

/// Walks through a heap, and shows the progress. Each item is the SQL condition for [`PAGES`] pages.
pub(crate) fn page_ranges(heap: &Heap) -> impl Iterator<Item = String> + use<> {
    let pages = heap.pages;
    let label = format!("pages of {} scanned", heap.name);
    let mut progress = ProgressMeter::new(label, Some(pages.into()));
    (0..pages).step_by(PAGES as usize).map(move |page| {
        progress.update(page.into());
        on_pages(&(page..pages.min(page.saturating_add(PAGES))))
    })
}
