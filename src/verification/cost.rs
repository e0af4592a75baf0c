//! Estimates how much the passes read from PostgreSQL.
//!
//! A pass scans each table once, in ranges of 8 MiB. While `unverified` lists one of a table's rows, it scans that
//! table again. With more than [`NEW_ROWS_MAX`] new rows, it scans once for each [`STEP_ROWS`] of them, so a longer
//! interval can cost more. It reads only the new part of each topic. `tests/it/footprint.rs` states the other costs.
//! The note `verification_cost` assumes the tables' present size, and that a scan reads 200 MB/s.

use std::time::Duration;

use super::pass::{NEW_ROWS_MAX, STEP_ROWS};
use super::schedule::{DAILY_BYTES_MAX, EVENTS_PER_PASS, READ_RATE_FACTOR, pause_after};
use crate::core::{Diagnostic, Step};
use crate::output::bytes;

/// The assumed speed of a scan, which decides how far the worker stretches a short interval.
const SCAN_BYTES_PER_SECOND: f64 = 200e6;

/// The facts from which the cost of passes follows.
#[derive(Clone, Copy)]
pub(crate) struct PassCost {
    /// The present size of the outbox tables, without indexes and TOAST.
    pub table_bytes: f64,
    pub rows: f64,
    /// The number of events in the last pass, unless it has compared old rows too.
    pub last_pass_events: Option<u64>,
    pub interval: Duration,
    /// Whether the worker chooses the interval, and so starts a pass early after many events.
    pub is_automatic: bool,
    pub prune_retention: Option<Duration>,
}

impl PassCost {
    /// Describes the cost if it is high.
    pub(crate) fn note(&self) -> Option<Diagnostic> {
        if self.daily_bytes() <= DAILY_BYTES_MAX {
            return None;
        }
        let gigabytes = (self.daily_bytes() / 1e9).ceil();
        let size = bytes(self.table_bytes as u64);
        let how_often = match self.scans_per_pass() > 1.0 {
            true => ", once for each million new rows",
            false => "",
        };
        let message = format!("verification passes read about {gigabytes:.0} GB a day");
        let detail = format!("each one scans the outbox, which has {size}{how_often}");
        let note = Diagnostic::new(message).with_detail(detail);
        Some(note.with_step(self.retention_step()))
    }

    fn scan_time(&self) -> Duration {
        Duration::from_secs_f64(self.table_bytes / SCAN_BYTES_PER_SECOND)
    }

    /// Returns the seconds from the start of one pass to that of the next, unless that starts early.
    fn period(&self) -> f64 {
        let scan = self.scan_time();
        (scan + pause_after(self.interval, scan, scan)).as_secs_f64()
    }

    /// Returns the greater of two estimates, because a table can be young, and a pass can be quiet.
    fn events_per_second(&self) -> Option<f64> {
        let period = self.period();
        let kept_for = self
            .prune_retention
            .map(|time| time.as_secs_f64().max(period));
        let by_rows = kept_for.map(|seconds| self.rows / seconds);
        let by_pass = self.last_pass_events.map(|events| events as f64 / period);
        let estimates = by_rows.into_iter().chain(by_pass);
        estimates.filter(|rate| *rate > 0.0).reduce(f64::max)
    }

    /// Returns the seconds from the start of one pass to that of the next, even if that starts early.
    fn actual_period(&self) -> f64 {
        let (true, Some(rate)) = (self.is_automatic, self.events_per_second()) else {
            return self.period();
        };
        let early = EVENTS_PER_PASS as f64 / rate;
        self.period().min(early.max(self.scan_time().as_secs_f64()))
    }

    fn scans_per_pass(&self) -> f64 {
        let events = self.events_per_second().unwrap_or(0.0) * self.actual_period();
        // More events arrive while the pass reads the records of these.
        let at_most = events * READ_RATE_FACTOR / (READ_RATE_FACTOR - 1.0);
        if at_most <= NEW_ROWS_MAX as f64 {
            return 1.0;
        }
        // Two scans find the rows too many, and a third counts them.
        3.0 + (events / STEP_ROWS as f64).ceil()
    }

    fn daily_bytes(&self) -> f64 {
        let per_second = self.table_bytes * self.scans_per_pass() / self.actual_period();
        per_second.min(SCAN_BYTES_PER_SECOND) * 86_400.0
    }

    fn retention_step(&self) -> Step {
        let verb = match self.prune_retention {
            Some(_) => "shorten",
            None => "set",
        };
        Step::new(format!("for a smaller table, {verb} prune.retention"))
            .giving_up(
                "gives up the older rows: recover, repair and backfill cannot publish them again",
            )
            .followed_by("; docs/sizing.md says how to release their pages")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kafka::admin::topics::Retention;
    use crate::verification::schedule::automatic_interval;

    const WEEK_HOURS: u64 = 7 * 24;

    /// Returns the cost with a written interval of ten minutes, at this number of events per second.
    fn pruned_after(hours: u64, rate: u32) -> PassCost {
        let retention = Duration::from_hours(hours);
        let rows = f64::from(rate) * retention.as_secs_f64();
        PassCost {
            table_bytes: rows * 109.0,
            rows,
            last_pass_events: None,
            interval: Duration::from_mins(10),
            is_automatic: false,
            prune_retention: Some(retention),
        }
    }

    fn automatic(cost: PassCost, is_compacted: bool) -> PassCost {
        let topic = Retention {
            is_compacted,
            ..Retention::default()
        };
        PassCost {
            interval: automatic_interval(cost.table_bytes, cost.prune_retention, &[Some(topic)]),
            is_automatic: true,
            ..cost
        }
    }

    #[test]
    fn the_daily_reads_follow_the_workers_schedule() {
        let after_a_week = |rate| pruned_after(WEEK_HOURS, rate);
        assert!(after_a_week(5).note().is_none() && after_a_week(6).note().is_some());
        let passes = |cost: PassCost| (cost.daily_bytes() / cost.table_bytes).round();
        assert_eq!(passes(after_a_week(100)), 131.0);
        assert_eq!(passes(after_a_week(1_000)), 48.0);
    }

    /// `docs/sizing.md` has these figures.
    #[test]
    fn the_automatic_interval_gets_a_note_only_for_many_events_or_a_compacted_topic() {
        let costs = [(WEEK_HOURS, 10), (WEEK_HOURS, 100), (24, 1_000)];
        let costs = costs.map(|(hours, rate)| pruned_after(hours, rate));
        let gigabytes = |cost: PassCost| (cost.daily_bytes() / 1e9).round();
        let plain = costs.map(|cost| automatic(cost, false));
        assert_eq!(plain.map(gigabytes), [50.0, 50.0, 271.0]);
        assert_eq!(plain.map(|it| it.note().is_some()), [false, false, true]);
        let compacted = costs.map(|cost| automatic(cost, true));
        assert_eq!(compacted.map(gigabytes), [94.0, 864.0, 864.0]);
        for cost in compacted {
            let note = cost.note().unwrap();
            let [step] = &note.steps()[..] else {
                panic!("{note}")
            };
            assert!(step.gives_up() && step.text().contains("shorten prune.retention"));
        }
    }

    #[test]
    fn only_a_written_interval_lets_a_pass_scan_once_for_each_million_rows() {
        let mut cost = pruned_after(24, 1_000);
        cost.interval = Duration::from_hours(6);
        assert_eq!(cost.scans_per_pass(), 25.0);
        cost.is_automatic = true;
        assert_eq!(cost.scans_per_pass(), 1.0);
    }
}
