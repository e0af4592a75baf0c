//! Counts the spans that are queued, exported and dropped, and reports why they are dropped.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::response::Receipt;
use crate::core::Diagnostic;
use crate::error::Result;
use crate::output::Throttle;

/// How long the status shows a warning about dropped spans.
const WARNING_LIFETIME: Duration = Duration::from_secs(300);

/// A handle to the [`SpanStats`], whose lock is never held during a request.
pub(crate) type SharedSpanStats = Arc<Mutex<SpanStats>>;

#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct SpanCounts {
    /// Spans in the queue or in the current request.
    pub queued: u64,
    pub exported: u64,
    pub dropped: u64,
}

#[derive(Debug, Default)]
pub(crate) struct SpanStats {
    pub counts: SpanCounts,
    /// Why the export could not start, if it could not.
    pub(super) start_failure: Option<Diagnostic>,
    /// Why the latest request failed, if it did.
    request_failure: Option<Diagnostic>,
    last_warning: Option<(Instant, Diagnostic)>,
    log: Throttle,
    collector_warning_log: Throttle,
}

impl SpanStats {
    /// Returns why no spans are exported, or why some have recently been dropped.
    pub(crate) fn problem(&self) -> Option<Diagnostic> {
        match &self.last_warning {
            Some((at, warning)) if at.elapsed() < WARNING_LIFETIME => Some(warning.clone()),
            _ => self.start_failure.clone(),
        }
    }

    /// Counts a span as queued, or as dropped if the queue is full. Returns whether it fits.
    pub(super) fn admit(&mut self, capacity: u64) -> bool {
        let fits = self.counts.queued < capacity;
        if fits {
            self.counts.queued += 1;
        } else {
            self.count_dropped(
                1,
                "the queue is full, because the collector is slow or unavailable",
            );
        }
        fits
    }

    /// Counts the spans of a batch, given the collector's answer or why the request failed.
    pub(super) fn finish_batch(&mut self, spans: u64, result: Result<Receipt>) {
        const REJECTED: &str = "the collector rejected them";
        self.request_failure = result.as_ref().err().map(|error| error.diagnostic());
        let (dropped, message) = result.map_or((spans, None), |receipt| {
            (receipt.rejected_spans.min(spans), receipt.message)
        });
        self.counts.queued -= spans;
        self.counts.exported += spans - dropped;
        match (dropped, message) {
            (0, Some(warning)) if self.collector_warning_log.allows("") => {
                tracing::info!("the collector accepted the trace spans, and says: {warning}");
            }
            (0, _) => {}
            (_, Some(reason)) => self.count_dropped(dropped, &format!("{REJECTED}: {reason}")),
            (_, None) => self.count_dropped(dropped, REJECTED),
        }
    }

    /// The warning gives `reason` only if no failed request explains the loss.
    fn count_dropped(&mut self, spans: u64, reason: &str) {
        self.counts.dropped += spans;
        if !self.log.allows("") {
            return;
        }
        let warning = Diagnostic::new("trace spans were dropped");
        let warning = match &self.request_failure {
            Some(failure) => warning
                .with_detail(failure.cause())
                .with_steps(failure.steps()),
            None => warning.with_detail(reason),
        };
        tracing::warn!(so_far = self.counts.dropped, "{warning}");
        self.last_warning = Some((Instant::now(), warning));
    }
}
