//! Estimates how much the passes read from PostgreSQL, and decides how an operator can reduce that.
//!
//! A pass scans each table once, in ranges of 8 MiB. While `unverified` lists one of a table's rows, it scans that
//! table again. With more than [`NEW_ROWS_MAX`] new rows, it scans once for each [`STEP_ROWS`] of them, so a longer
//! interval can cost more. It reads only the new part of each topic. `tests/it/footprint.rs` states the other costs.
//! The note `verification_cost` assumes the tables' present size, and that a scan reads 200 MB/s.

use std::time::Duration;

use super::pass::{NEW_ROWS_MAX, STEP_ROWS};
use super::schedule::{EVENTS_PER_PASS, pause_after};
use crate::core::{Diagnostic, Step, quote::Command};
use crate::kafka::admin::topics::Retention;
use crate::output::bytes;

/// Passes that read more than this get a note.
const DAILY_BYTES_MAX: f64 = 50e9;
/// The assumed speed of a scan, which decides how far the worker stretches a short interval.
const SCAN_BYTES_PER_SECOND: f64 = 200e6;
/// The room in `TMPDIR` to provide for each event of a pass.
const TMPDIR_BYTES_PER_EVENT: f64 = 400.0;
/// The intervals that can be advised, in minutes and as they are configured.
const INTERVALS: [(u64, &str); 5] = [
    (10, "10min"),
    (30, "30min"),
    (60, "1h"),
    (180, "3h"),
    (360, "6h"),
];
/// A topic must keep its records for this many advised intervals.
const INTERVALS_PER_TOPIC_RETENTION: u32 = 10;
/// A pass should read records this many times as fast as they arrive, or a long one counts as late.
const READ_RATE_FACTOR: f64 = 5.0;
/// The default of `verify.rate`.
const DEFAULT_READ_RATE: u32 = 10_000;

/// The facts from which the cost of passes follows.
#[derive(Clone, Copy)]
pub(crate) struct PassCost {
    /// The present size of the outbox tables, without indexes and TOAST.
    pub table_bytes: f64,
    pub rows: f64,
    /// The number of events in the last pass, unless it has compared old rows too.
    pub last_pass_events: Option<u64>,
    pub interval: Duration,
    /// `verify.rate`, or `None` if verification is implicit.
    pub read_rate: Option<u32>,
    pub prune_retention: Option<Duration>,
}

impl PassCost {
    pub(crate) fn is_high(&self) -> bool {
        self.daily_bytes() > DAILY_BYTES_MAX
    }

    /// Describes the cost, without advice.
    pub(crate) fn describe(&self) -> Diagnostic {
        let (daily, size) = (self.daily_gigabytes(), bytes(self.table_bytes as u64));
        let how_often = match self.scans_per_pass() > 1.0 {
            true => ", once for each million new rows",
            false => "",
        };
        Diagnostic::new(format!("verification passes read about {daily} a day")).with_detail(
            format!("each one scans the outbox, which has {size}{how_often}"),
        )
    }

    /// Returns how to reduce the cost. `topics` has the settings of each topic, if they are readable.
    pub(crate) fn advice(&self, topics: &[Option<Retention>]) -> Vec<Step> {
        let Some((name, advised)) = self.with_cheaper_interval(topics) else {
            return vec![self.retention_step()];
        };
        let mut steps = vec![self.interval_step(name, &advised)];
        steps.extend(advised.is_high().then(|| self.retention_step()));
        steps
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
        let (None, Some(rate)) = (self.read_rate, self.events_per_second()) else {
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

    fn daily_gigabytes(&self) -> String {
        format!("{:.0} GB", (self.daily_bytes() / 1e9).ceil())
    }

    /// Returns the cost with this `verify.interval`, at the same rate of events.
    fn with_interval(&self, interval: Duration) -> Self {
        let mut changed = PassCost {
            interval,
            read_rate: self.read_rate.or(Some(DEFAULT_READ_RATE)),
            ..*self
        };
        let factor = changed.period() / self.period();
        changed.last_pass_events = (self.last_pass_events).map(|n| (n as f64 * factor) as u64);
        changed
    }

    /// Returns the shortest safe interval that ends the note, or else the cheapest that helps, with its cost.
    fn with_cheaper_interval(&self, topics: &[Option<Retention>]) -> Option<(&'static str, Self)> {
        // `None` is less than any duration, so one topic without a guarantee decides.
        let kept_for = topics
            .iter()
            .map(|&topic| keeps_records_for(topic?))
            .min()??;
        // Rows wait for their pass, so a long interval would outlast a short retention.
        let longest = (kept_for / INTERVALS_PER_TOPIC_RETENTION)
            .min(self.prune_retention.unwrap_or(Duration::MAX) / 2);
        let mut best = None;
        for (minutes, name) in INTERVALS {
            let advised = self.with_interval(Duration::from_mins(minutes));
            let cheapest = best.map_or(*self, |(_, cost)| cost);
            if advised.interval <= longest && advised.daily_bytes() < cheapest.daily_bytes() {
                best = Some((name, advised));
                if !advised.is_high() {
                    break;
                }
            }
        }
        best
    }

    fn interval_step(&self, name: &str, advised: &Self) -> Step {
        let room = |events: f64| bytes((events * TMPDIR_BYTES_PER_EVENT) as u64);
        let rate = self.events_per_second();
        let mut text = format!("set verify.interval = \"{name}\"");
        let needed_rate = (rate.unwrap_or(0.0) * READ_RATE_FACTOR) as u32;
        if Some(needed_rate) > advised.read_rate {
            text += &format!(" and verify.rate = {needed_rate}");
        }
        text += &format!(
            ": passes then read {} a day, report a loss up to that interval later, and need about {} in TMPDIR",
            advised.daily_gigabytes(),
            room(rate.map_or(self.rows, |rate| rate * advised.period()))
        );
        if self.read_rate.is_some() {
            return Step::new(text);
        }
        text += &format!(
            "; that turns on explicit verification, whose first pass needs up to {} there, and for which the owner must run",
            room(self.rows)
        );
        Step::with(&text, Command::tailer("init --worker-role ROLE"))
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

/// Returns how long a topic is certain to keep a record. Compaction or a limit on its size can remove
/// one at any time.
fn keeps_records_for(topic: Retention) -> Option<Duration> {
    let max_age = topic
        .max_age_ms
        .map(|ms| Duration::from_millis(ms.unsigned_abs()));
    (!topic.is_compacted && topic.max_bytes.is_none()).then(|| max_age.unwrap_or(Duration::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEEK_HOURS: i64 = 7 * 24;

    /// Returns the tutorial's setup after a week at this number of events per second.
    fn tutorial(rate: u32) -> PassCost {
        pruned_after(7 * 24, rate)
    }

    fn pruned_after(hours: u64, rate: u32) -> PassCost {
        let retention = Duration::from_hours(hours);
        let rows = f64::from(rate) * retention.as_secs_f64();
        PassCost {
            table_bytes: rows * 109.0,
            rows,
            last_pass_events: None,
            interval: Duration::from_secs(600),
            read_rate: Some(10_000),
            prune_retention: Some(retention),
        }
    }

    fn keeping(hours: i64) -> Option<Retention> {
        Some(Retention {
            max_age_ms: Some(hours * 3_600_000),
            ..Retention::default()
        })
    }

    fn interval(cost: PassCost, topics: &[Option<Retention>]) -> Option<&'static str> {
        cost.with_cheaper_interval(topics).map(|(name, _)| name)
    }

    #[test]
    fn the_daily_reads_follow_the_workers_schedule() {
        assert!(!tutorial(5).is_high() && tutorial(6).is_high());
        let passes = |cost: PassCost| (cost.daily_bytes() / cost.table_bytes).round();
        assert_eq!(passes(tutorial(100)), 131.0);
        assert_eq!(passes(tutorial(1_000)), 48.0);
        let implicit = PassCost {
            read_rate: None,
            ..tutorial(1_000)
        };
        assert_eq!(passes(implicit), 86.0);
    }

    #[test]
    fn the_advised_interval_is_at_most_six_hours_and_far_below_each_retention() {
        let week = keeping(WEEK_HOURS);
        assert_eq!(interval(tutorial(10), &[week]), Some("30min"));
        assert_eq!(
            interval(tutorial(100), &[Some(Retention::default())]),
            Some("6h")
        );
        assert_eq!(interval(tutorial(100), &[week, keeping(24)]), Some("1h"));
        assert_eq!(interval(tutorial(100), &[keeping(2)]), None);
        let mut cost = tutorial(100);
        cost.prune_retention = Some(Duration::from_secs(3600));
        assert_eq!(interval(cost, &[week]), Some("30min"));
        cost.interval = Duration::from_secs(1800);
        assert_eq!(interval(cost, &[week]), None);
    }

    #[test]
    fn no_interval_is_advised_whose_passes_would_scan_once_for_each_million_rows() {
        let week = [keeping(WEEK_HOURS)];
        let mut cost = pruned_after(24, 1_000);
        assert_eq!(interval(cost, &week), Some("30min"));
        cost.interval = Duration::from_hours(6);
        assert_eq!(cost.scans_per_pass(), 25.0);
        assert_eq!(interval(cost, &week), Some("30min"));
        // Whatever the interval, this table is scanned all the time.
        assert_eq!(interval(tutorial(5_000), &week), None);
    }

    #[test]
    fn a_topic_that_can_lose_a_record_at_any_time_calls_for_a_shorter_retention() {
        let compacted = Retention {
            is_compacted: true,
            ..Retention::default()
        };
        let limited = Retention {
            max_bytes: Some(1 << 30),
            ..Retention::default()
        };
        for topic in [None, Some(compacted), Some(limited)] {
            let steps = tutorial(100).advice(&[keeping(WEEK_HOURS), topic]);
            assert_eq!(steps.len(), 1);
            assert!(steps[0].gives_up() && steps[0].text().contains("shorten prune.retention"));
        }
        assert_eq!(interval(tutorial(100), &[]), None);
    }

    #[test]
    fn the_advice_names_what_the_interval_needs() {
        let advises = |cost: PassCost, text| {
            let steps = cost.advice(&[keeping(WEEK_HOURS)]);
            steps.iter().any(|step| step.text().contains(text))
        };
        let mut cost = tutorial(100);
        assert!(advises(cost, "825.2 MiB in TMPDIR"));
        let mut busy = pruned_after(1, 5_000);
        busy.interval = Duration::from_secs(60);
        for text in ["verify.rate = 25000", "prune.retention"] {
            assert!(advises(busy, text) && !advises(cost, text));
        }
        cost.last_pass_events = Some(660_000);
        assert!(advises(cost, "700.0 MiB in TMPDIR"));
        cost.read_rate = None;
        assert!(advises(cost, "first pass needs up to 22.5 GiB"));
    }
}
