//! Counts the failovers and restores that might have lost published commits, and describes the latest one.

use std::time::{Duration, Instant};

use crate::core::Diagnostic;

/// A loss is shown for as long as the alert `OutboxTailerLostCommits` fires.
const SHOWN_FOR: Duration = Duration::from_secs(3600);

#[derive(Clone, Default)]
pub(crate) struct LostCommits {
    pub count: u64,
    latest: Option<NoticedLoss>,
}

#[derive(Clone, Copy)]
struct NoticedLoss {
    timeline: u32,
    at: Instant,
    has_reused_ids: bool,
}

impl LostCommits {
    /// Records that the server on `timeline` might lack published commits. Several checks notice
    /// the same loss, so it is not counted again while it is shown.
    pub(crate) fn record(&mut self, timeline: u32) {
        let now = Instant::now();
        if self.shown(now).is_none_or(|loss| loss.timeline != timeline) {
            self.count += 1;
            self.latest = Some(NoticedLoss {
                timeline,
                at: now,
                has_reused_ids: false,
            });
        }
    }

    /// Records a loss that reused ids have proven.
    pub(crate) fn record_reused_ids(&mut self, timeline: u32) {
        self.record(timeline);
        if let Some(loss) = &mut self.latest {
            loss.has_reused_ids = true;
        }
    }

    fn shown(&self, now: Instant) -> Option<NoticedLoss> {
        self.latest.filter(|loss| now < loss.at + SHOWN_FOR)
    }

    /// Describes the latest loss, if it is recent. The steps have no `setval`, because the sequence
    /// might have caught up since it was read.
    pub(super) fn describe(&self, now: Instant) -> Option<Diagnostic> {
        let found = if self.shown(now)?.has_reused_ids {
            Diagnostic::new("the database has lost commits that are in Kafka, and has reused their event ids")
                .with_detail("consumers that deduplicate by id drop the new events")
                .with_hint("follow the warning in the worker's log, and have consumers process the events whose ids were reused")
        } else {
            Diagnostic::new("the database might have lost commits that are in Kafka")
                .with_detail("after a failover or restore, new events can reuse their revisions and numeric ids")
                .with_hint("if the event ids are numeric, follow the warning about them in the worker's log")
        };
        Some(found.with_hint("compare the consumers' state with the database, for the keys that changed around the failure"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_counts_once_and_is_certain_only_with_reused_ids() {
        let shown = |lost: &LostCommits| lost.describe(Instant::now()).unwrap().to_string();
        let mut lost = LostCommits::default();
        lost.record(2);
        assert!(shown(&lost).contains("might have lost"));
        lost.record_reused_ids(2);
        lost.record(2);
        assert!(shown(&lost).contains("has lost"));
        assert_eq!(lost.count, 1);
        lost.record(3);
        assert!(shown(&lost).contains("might have lost"));
        assert_eq!(lost.count, 2);
    }

    #[test]
    fn a_loss_is_shown_for_an_hour() {
        let mut lost = LostCommits::default();
        assert!(lost.describe(Instant::now()).is_none());
        lost.record(2);
        assert!(lost.describe(Instant::now() + SHOWN_FOR / 2).is_some());
        assert!(lost.describe(Instant::now() + SHOWN_FOR).is_none());
    }
}
