//! Estimates the lag, and the time until the slot's WAL headroom is used up.

use std::time::Duration;

use super::postgres::PostgresStatus;
use super::{Facts, SlotProgress};
use crate::output::seconds;
use crate::worker_status::{SlotMetrics, WorkerState};

/// The worker's sample of the slot is ignored if it is older than this.
const FRESH_SECONDS: f64 = 15.0;

/// A healthy worker confirms an event within this time plus `worker.position_interval_ms`.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(10);

impl Facts<'_> {
    /// Returns the worker's slot metrics if they are recent. They are preferred because the worker
    /// has measured rates over time. A standby worker's are ignored, because it does not know what
    /// Kafka has acknowledged.
    pub(crate) fn worker_slot_metrics(&self) -> Option<&SlotMetrics> {
        let worker = self.worker()?;
        let metrics = worker.slot_sample.as_ref()?;
        // Discard the sample if the slot was dropped or recreated after it was taken.
        let is_gone = |wal_status: &str| matches!(wal_status, "lost" | "missing");
        if let (Ok(server), Some(then)) = (&self.server, &metrics.wal_status)
            && server.sample.wal_status().is_none_or(is_gone) != is_gone(then)
        {
            return None;
        }
        (worker.state != WorkerState::Standby && metrics.age_seconds < FRESH_SECONDS)
            .then_some(metrics)
    }

    /// Returns `None` if the lag is unknown, or the slot is gone.
    pub(crate) fn lag_seconds(&self) -> Option<f64> {
        if self.server().is_some_and(|server| server.sample.is_gone()) {
            return None;
        }
        let reported = self.worker_slot_metrics().and_then(|slot| slot.lag_seconds);
        let estimate = reported.or_else(|| Some(self.server()?.lag()?.as_secs_f64()));
        match self.progress {
            Ok(SlotProgress::Pending(age)) => Some(age.as_secs_f64().max(estimate.unwrap_or(0.0))),
            _ => estimate,
        }
    }

    /// Returns whether the lag has reached `--lag-seconds`, or is unknown.
    pub(crate) fn is_lagging(&self) -> bool {
        self.lag_seconds()
            .is_none_or(|lag| lag >= self.lag_seconds_max)
    }

    /// Estimates the time until the slot's WAL headroom is used up. Returns `None` if there is no
    /// risk or no reliable estimate.
    pub(crate) fn seconds_until_lost(&self) -> Option<f64> {
        // Ignore the worker's report of exhausted headroom if the slot has headroom again.
        let has_headroom = self
            .server()
            .is_some_and(|server| server.headroom > Some(0));
        if let Some(left) = self
            .worker_slot_metrics()
            .and_then(|slot| slot.seconds_until_lost)
            && (left > 0.0 || !has_headroom)
        {
            return Some(left);
        }
        let server = self.server()?;
        // This estimate assumes that the slot stands still.
        let left = server.until_lost()?;
        let advances = server.sample.is_active()
            && matches!(self.progress, Ok(SlotProgress::Advancing))
            && !self.is_stopped(server);
        ((!advances || left.is_zero()) && self.is_lagging()).then_some(left.as_secs_f64())
    }

    /// Describes what happens when the headroom is used up, and a slot that has none left. Without a
    /// server-side limit, which is assumed for an unknown slot, only the configured budget is exceeded.
    pub(crate) fn limit(&self) -> (&'static str, &'static str) {
        pub(crate) const OVER_BUDGET: &str = "observe.wal_budget_bytes is exceeded";
        match self.server().and_then(PostgresStatus::slot) {
            Some(slot) if slot.safe_wal_bytes.is_none() => (OVER_BUDGET, OVER_BUDGET),
            _ => (
                "the slot is invalidated",
                "the slot has no WAL headroom left",
            ),
        }
    }

    /// Describes [`Self::seconds_until_lost`] if it is below `max`. Zero is not an estimate: it means
    /// that the limit has already been reached.
    pub(crate) fn time_left(&self, max: f64) -> Option<String> {
        let left = self.seconds_until_lost().filter(|left| *left < max)?;
        let (event, reached) = self.limit();
        Some(if left > 0.0 {
            format!("{} until {event} at the current WAL rate", seconds(left))
        } else {
            reached.to_owned()
        })
    }
}
