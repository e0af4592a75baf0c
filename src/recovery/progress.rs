//! The phases of a recovery, and how far the current one has come.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use strum::{EnumCount, EnumString, IntoStaticStr};
use tokio::time::Instant;

use crate::core::plural::counted;
use crate::output::{seconds, time_left};

/// The phases, in their order.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, EnumCount, EnumString, IntoStaticStr,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub(crate) enum RecoveryPhase {
    #[default]
    Check,
    Read,
    Search,
    Order,
    Publish,
    Slot,
}

impl RecoveryPhase {
    /// Returns what the phase does, and the noun for the items that it counts.
    fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::Check => ("checking the setup", "table"),
            Self::Read => ("reading the outbox", "row"),
            Self::Search => ("searching Kafka", "record"),
            Self::Order => ("ordering the missing events", "event"),
            Self::Publish => ("publishing", "event"),
            Self::Slot => ("creating the new slot", "event"),
        }
    }
}

/// The progress of a recovery at one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(crate) struct RecoveryProgress {
    pub phase: RecoveryPhase,
    /// The number of rows, records or events that this phase has handled.
    pub done: u64,
    pub total: Option<u64>,
    /// The time since this phase began.
    pub seconds: u64,
}

impl RecoveryProgress {
    pub(super) fn share(&self) -> Option<f64> {
        Some(self.done as f64 / self.total?.max(1) as f64)
    }
}

impl fmt::Display for RecoveryProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (activity, noun) = self.phase.describe();
        let (number, phases) = (self.phase as usize + 1, RecoveryPhase::COUNT);
        write!(f, "phase {number} of {phases}, {activity}")?;
        let (done, took) = (self.done, seconds(self.seconds as f64));
        let Some(total) = self.total else {
            return match done {
                0 => write!(f, " for {took}"),
                _ => write!(f, ": {} in {took}", counted(done, noun)),
            };
        };
        write!(f, ": {done} of {} in {took}", counted(total, noun))?;
        match time_left(done, total, Duration::from_secs(self.seconds)) {
            Some(left) if done < total => write!(f, ", about {left} left"),
            _ => Ok(()),
        }
    }
}

/// A recovery's current progress, with the start of its phase. Clones share it.
#[derive(Clone)]
pub(super) struct ProgressTracker(Arc<Mutex<(RecoveryProgress, Instant)>>);

impl ProgressTracker {
    pub(super) fn new() -> Self {
        let first = (RecoveryProgress::default(), Instant::now());
        ProgressTracker(Arc::new(Mutex::new(first)))
    }

    pub(super) fn enter(&self, phase: RecoveryPhase) {
        let progress = RecoveryProgress {
            phase,
            ..RecoveryProgress::default()
        };
        *self.0.lock() = (progress, Instant::now());
    }

    pub(super) fn count_one(&self) {
        self.0.lock().0.done += 1;
    }

    /// Sets the number of published events. The first one ends [`RecoveryPhase::Order`], so that the
    /// time of the sort does not distort the estimate.
    pub(super) fn set_published(&self, done: u64, total: u64) {
        let (progress, began) = &mut *self.0.lock();
        if progress.phase == RecoveryPhase::Order {
            (progress.phase, progress.total) = (RecoveryPhase::Publish, Some(total));
            *began = Instant::now();
        }
        progress.done = done;
    }

    pub(super) fn now(&self) -> RecoveryProgress {
        let (progress, began) = *self.0.lock();
        RecoveryProgress {
            seconds: began.elapsed().as_secs(),
            ..progress
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_phase_has_its_own_count_and_only_the_first_pass_has_a_total() {
        let tracker = ProgressTracker::new();
        let after = |seconds| {
            let progress = RecoveryProgress {
                seconds,
                ..tracker.now()
            };
            progress.to_string()
        };
        assert_eq!(after(2), "phase 1 of 6, checking the setup for 2.0 s");
        tracker.enter(RecoveryPhase::Read);
        tracker.count_one();
        assert_eq!(after(10), "phase 2 of 6, reading the outbox: 1 row in 10 s");
        tracker.enter(RecoveryPhase::Order);
        tracker.set_published(50, 200);
        let publishing = "phase 5 of 6, publishing: 50 of 200 events";
        assert_eq!(after(1), format!("{publishing} in 1.0 s"));
        assert_eq!(after(20), format!("{publishing} in 20 s, about 60 s left"));
        tracker.enter(RecoveryPhase::Slot);
        tracker.set_published(3, 0);
        assert_eq!(
            after(15),
            "phase 6 of 6, creating the new slot: 3 events in 15 s"
        );
    }

    #[test]
    fn the_time_of_the_sort_does_not_count_as_publishing() {
        let tracker = ProgressTracker::new();
        tracker.enter(RecoveryPhase::Order);
        tracker.0.lock().1 -= Duration::from_secs(60);
        assert!(tracker.now().seconds >= 60);
        tracker.set_published(1, 200);
        assert!(tracker.now().seconds < 60);
    }
}
