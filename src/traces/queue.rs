//! The bounded queue between the session and the export thread.

use std::collections::VecDeque;
use std::time::Duration;

use opentelemetry::trace::{SpanKind, TraceId};
use opentelemetry_sdk::trace::{Sampler, SamplingDecision, ShouldSample as _};
use parking_lot::{Condvar, Mutex};

use super::otlp::EndedSpan;
use super::stats::SharedSpanStats;

pub(crate) struct QueueSettings {
    pub sampler: Sampler,
    /// The limit of spans in the queue and in the current request together.
    pub capacity: usize,
    pub batch_spans: usize,
    pub batch_delay: Duration,
}

pub(crate) struct SpanQueue {
    settings: QueueSettings,
    stats: SharedSpanStats,
    state: Mutex<QueueState>,
    batch_ready: Condvar,
}

#[derive(Default)]
struct QueueState {
    spans: VecDeque<EndedSpan>,
    is_closed: bool,
}

impl SpanQueue {
    pub(crate) fn new(settings: QueueSettings, stats: SharedSpanStats) -> Self {
        SpanQueue {
            settings,
            stats,
            state: Mutex::default(),
            batch_ready: Condvar::new(),
        }
    }

    /// Returns whether the sampler selects a trace that the application has sampled.
    pub(crate) fn samples(&self, trace: TraceId) -> bool {
        let sampler = &self.settings.sampler;
        let result = sampler.should_sample(None, trace, "", &SpanKind::Client, &[], &[]);
        result.decision == SamplingDecision::RecordAndSample
    }

    /// Adds a span, or counts it as dropped if the queue is full.
    pub(crate) fn push(&self, span: EndedSpan) {
        if !self.stats.lock().admit(self.settings.capacity as u64) {
            return;
        }
        let mut state = self.state.lock();
        state.spans.push_back(span);
        if [1, self.settings.batch_spans].contains(&state.spans.len()) {
            self.batch_ready.notify_one();
        }
    }

    /// Blocks until a batch is full or due. Returns `None` once the queue is closed and empty.
    pub(crate) fn next_batch(&self) -> Option<Vec<EndedSpan>> {
        let batch_spans = self.settings.batch_spans;
        let mut state = self.state.lock();
        // The delay begins with the first span, or a delay of zero would keep an idle thread busy.
        self.batch_ready.wait_while(&mut state, |state| {
            state.spans.is_empty() && !state.is_closed
        });
        self.batch_ready.wait_while_for(
            &mut state,
            |state| state.spans.len() < batch_spans && !state.is_closed,
            self.settings.batch_delay,
        );
        let count = state.spans.len().min(batch_spans);
        (count > 0).then(|| state.spans.drain(..count).collect())
    }

    /// Makes the remaining spans due.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.batch_ready.notify_one();
    }
}

#[cfg(test)]
impl SpanQueue {
    /// Returns a queue for five spans, in batches of two that are due only when it is closed.
    pub(crate) fn small(sampler: Sampler) -> Self {
        let settings = QueueSettings {
            sampler,
            capacity: 5,
            batch_spans: 2,
            batch_delay: Duration::MAX,
        };
        SpanQueue::new(settings, SharedSpanStats::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_spans_and_a_closed_one_yields_the_rest() {
        let queue = SpanQueue::small(Sampler::AlwaysOn);
        for _ in 0..7 {
            queue.push(EndedSpan::example(1));
        }
        assert_eq!(queue.stats.lock().counts.dropped, 2);
        let next = || queue.next_batch().map(|batch| batch.len());
        assert_eq!([next(), next()], [Some(2), Some(2)]);
        queue.close();
        assert_eq!([next(), next()], [Some(1), None]);
    }

    #[test]
    fn a_ratio_selects_traces_by_their_id() {
        let queue = SpanQueue::small(Sampler::TraceIdRatioBased(0.5));
        assert_ne!(queue.samples(1.into()), queue.samples(u128::MAX.into()));
    }
}
