//! The limits of a prune pass, its report, and the page ranges in which tables are scanned.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use serde::Serialize;

use crate::core::Diagnostic;
use crate::core::plural::counted;
use crate::error::Error;
use crate::output::{ProgressMeter, Report, seconds};
use crate::postgres::page_ranges::PAGES;
use crate::postgres::xid::FullXid;
use crate::state::rows::acknowledged::Heap;
use crate::state::rows::pruning::{KeepReason, KeptRows};
use crate::state::undelivered::expired;

/// The limits on which rows a prune pass deletes, how many, and how fast.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PruneLimits {
    pub retention: Duration,
    pub rows_max: u64,
    pub batch_rows: u32,
    pub pause: Duration,
    pub dry_run: bool,
}

/// A prune pass that need not be repeated until something changes.
pub(crate) struct Done {
    /// The transaction id of its watermark.
    pub xid: FullXid,
    /// A description of the passes, the listed events and the other slots, if those have kept rows.
    pub inputs: Option<String>,
}

/// The result of a prune pass, or the expected result in a dry run.
#[derive(Debug, Default, Serialize)]
pub(crate) struct PruneReport {
    pub dry_run: bool,
    /// The time before which all deleted rows were committed. `None` means that no watermark is old
    /// enough yet.
    pub before: Option<String>,
    #[serde(skip)]
    pub xid: FullXid,
    #[serde(skip)]
    pub retention: Duration,
    pub rows: u64,
    pub partitions: Vec<String>,
    /// The number of events that were ever published with a timestamp past their topic's retention.
    pub expired_events: u64,
    /// The number of old rows that are kept, by reason.
    pub kept: KeptRows,
    /// Whether a dry run counts rows that a real run would first compare with Kafka.
    #[serde(skip)]
    pub assumes_pass: bool,
    /// Why passes do not reach the rows that wait for them, with the remedies.
    #[serde(skip)]
    pub obstacle: Option<Diagnostic>,
    /// The reasons why rows or partitions were not pruned.
    pub left: Vec<String>,
    /// The reasons why delivered rows are kept, without row counts, so that the worker can log each
    /// reason once.
    #[serde(skip)]
    pub warnings: BTreeSet<String>,
    /// Rows were kept for a reason whose end nothing shows: a topic has lost events, or a rewrite has
    /// moved them.
    #[serde(skip)]
    pub is_provisional: bool,
    /// See [`Done::inputs`].
    #[serde(skip)]
    pub inputs: String,
    /// The warning that transaction ids wrap around within the retention period.
    #[serde(skip)]
    pub wraparound: Option<Diagnostic>,
    /// The first error that kept a table or partition from being pruned.
    #[serde(skip)]
    pub failure: Option<Error>,
    /// How long the search for deletable rows took.
    #[serde(skip)]
    pub scan_time: Duration,
}

impl PruneReport {
    pub(super) fn leave(&mut self, table: &str, why: impl fmt::Display) {
        self.left.push(format!("{table}: {why}"));
    }

    /// Works like [`PruneReport::leave`], for a reason that the worker logs.
    pub(super) fn warn(&mut self, table: &str, why: impl fmt::Display) {
        self.leave(table, why);
        self.warnings.extend(self.left.last().cloned());
    }

    pub(super) fn count_kept(&mut self, reason: KeepReason, rows: u64) {
        *self.kept.entry(reason.name().to_owned()).or_default() += rows;
    }

    /// Returns what would let a further attempt delete more, unless that is unknown.
    pub(super) fn done(&self) -> Option<Done> {
        use KeepReason::{AwaitingVerification, Incomparable, OtherSlot, Unverified};
        let reasons = [OtherSlot, Unverified, Incomparable, AwaitingVerification];
        let can_change = reasons.into_iter().any(|reason| self.keeps(reason));
        (!self.is_provisional && self.failure.is_none()).then(|| Done {
            xid: self.xid,
            inputs: can_change.then(|| self.inputs.clone()),
        })
    }

    pub(super) fn fail(&mut self, error: Error) {
        self.failure.get_or_insert(error);
    }

    pub(super) fn keeps(&self, reason: KeepReason) -> bool {
        self.kept.contains_key(reason.name())
    }

    /// Describes the [`Self::obstacle`].
    pub(crate) fn waiting(&self) -> Option<String> {
        let obstacle = self.obstacle.as_ref()?;
        Some(format!("old rows wait for verification: {obstacle}"))
    }
}

impl Report for PruneReport {
    /// A scheduled command must not succeed while rows stay for lack of proof.
    fn exit_code(&self) -> u8 {
        if self.dry_run {
            0
        } else if self.keeps(KeepReason::Unverified) || self.keeps(KeepReason::Incomparable) {
            3
        } else if self.keeps(KeepReason::AwaitingVerification) {
            4
        } else {
            0
        }
    }
}

impl fmt::Display for PruneReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(before) = &self.before else {
            return writeln!(
                f,
                "nothing to delete: no row is known to be {} old yet; a row's age counts from the first watermark after its commit, not from any of its columns; a watermark is a note of progress, which the worker stores once a minute while events flow",
                seconds(self.retention.as_secs_f64())
            );
        };
        let (deleted, dropped) = if self.dry_run {
            ("would delete", "would drop")
        } else {
            ("deleted", "dropped")
        };
        writeln!(
            f,
            "{deleted} {} committed before {before}",
            counted(self.rows, "delivered event")
        )?;
        if let count @ 1.. = self.partitions.len() {
            writeln!(
                f,
                "{dropped} {}: {}",
                counted(count, "partition"),
                self.partitions.join(", ")
            )?;
        }
        if self.assumes_pass && self.rows > 0 {
            writeln!(
                f,
                "a real run first compares them with Kafka, and keeps those without proof"
            )?;
        }
        if self.rows > 0 {
            f.write_str(&expired::line(self.expired_events))?;
        }
        self.left
            .iter()
            .try_for_each(|left| writeln!(f, "not pruned in {left}"))
    }
}

/// Walks through a heap, and shows the progress. Each range has [`PAGES`] pages, even the last one, so
/// that it stays the same when the heap grows.
pub(crate) fn page_ranges(heap: &Heap) -> impl DoubleEndedIterator<Item = Range<u32>> + use<> {
    let pages = heap.pages;
    let mut progress = ProgressMeter::new(
        format!("pages of {} scanned", heap.name),
        Some(pages.into()),
    );
    let mut done = 0;
    (0..pages).step_by(PAGES as usize).map(move |page| {
        progress.update(done);
        done += u64::from(PAGES);
        page..page.saturating_add(PAGES)
    })
}
