//! Decides how often passes run.
//!
//! # When a pass is due
//!
//! | after | the next pass is due |
//! |---|---|
//! | a complete pass | after the interval |
//! | a failed pass | after a minute, if the interval is longer |
//! | a restart, a reconnection, a Kafka outage or a change of partition leaders | 30 minutes after the last pass, if the interval is longer |
//! | a failover of PostgreSQL | at once |
//! | the last event of a detached partition | at once, because such a partition is often dropped soon |
//!
//! A loss is most likely during a restart, an outage or a failover, so those incidents bring the next pass forward.
//! The 30 minutes keep repeated incidents from causing constant scans. For example, with an interval of six hours,
//! a pass at 12:00 and a restart at 12:10, the next pass is at 12:30.
//!
//! An incident during a pass brings the next one forward too, because the running pass might not cover its rows.
//! Reconnecting for a large transaction or a retry of parked events is no incident.
//!
//! Each pass scans whole tables. So that PostgreSQL spends at most a twentieth of its time on that, passes can be
//! later than the interval says. If the last two scans took 30 s or more, for example, passes are at least 10
//! minutes apart. This rule never puts them more than 30 minutes apart.

use std::time::{Duration, Instant};

use super::pass;
use crate::config::Config;

/// A failed pass is retried after this long, unless the interval is shorter or its scans were long.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// After an incident, a pass is due this long after the last one, unless the interval is shorter.
const INTERVAL_AFTER_INCIDENT: Duration = Duration::from_secs(1800);
/// Passes start at least this many times their scan time apart, but need not be further apart than `PERIOD_MAX`.
const PERIOD_PER_SCAN: u32 = 20;
const PERIOD_MAX: Duration = Duration::from_secs(1800);
/// Without `verify.interval`, the interval is half the retention period, within these limits.
const DEFAULT_INTERVAL_MIN: Duration = Duration::from_secs(1);
const DEFAULT_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// Without `verify.interval`, a pass starts early after this many events, so that it keeps up with a fast stream.
pub(crate) const EVENTS_PER_PASS: u64 = pass::STEP_ROWS;

/// Returns the interval of passes, if the worker verifies.
pub(crate) fn interval(config: &Config) -> Option<Duration> {
    match (config.verify, config.prune.retention) {
        (Some(verify), _) => Some(verify.interval),
        (None, Some(retention)) if config.verifies() => {
            Some((retention / 2).clamp(DEFAULT_INTERVAL_MIN, DEFAULT_INTERVAL_MAX))
        }
        _ => None,
    }
}

/// Returns the pause after a pass. Each pass scans whole tables, so a short interval must not keep
/// PostgreSQL scanning a large one all the time.
pub(crate) fn pause_after(
    interval: Duration,
    pass_time: Duration,
    scan_time: Duration,
) -> Duration {
    let period = (scan_time * PERIOD_PER_SCAN).min(PERIOD_MAX);
    interval.max(period.saturating_sub(pass_time))
}

/// When a worker's next pass is due.
pub(crate) struct Schedule {
    interval: Duration,
    /// The length of the current pause, unless it is stretched or an incident shortens it.
    pause: Duration,
    /// How much of that pause had passed at `since`.
    waited: Duration,
    since: Instant,
    stretched_until: Instant,
    last_scan_time: Duration,
}

impl Schedule {
    /// Returns a schedule whose first pass is due at once.
    pub(crate) fn new(interval: Duration, now: Instant) -> Self {
        Schedule {
            interval,
            pause: Duration::ZERO,
            waited: Duration::ZERO,
            since: now,
            stretched_until: now,
            last_scan_time: Duration::ZERO,
        }
    }

    /// `has_incident` says that there was one since the last complete pass began.
    pub(crate) fn is_due(&self, has_incident: bool, now: Instant) -> bool {
        let waited = self.waited + (now - self.since);
        now >= self.stretched_until
            && (waited >= self.pause || (has_incident && waited >= INTERVAL_AFTER_INCIDENT))
    }

    /// Continues after a pass of any worker that ended `age` ago. Without one, a pass is due at once.
    pub(crate) fn resume(&mut self, age: Option<Duration>, now: Instant) {
        match age {
            Some(age) => (self.pause, self.waited, self.since) = (self.interval, age, now),
            None => (self.pause, self.stretched_until) = (Duration::ZERO, now),
        }
    }

    /// Starts the pause after a complete pass, and returns its length if it is stretched.
    pub(crate) fn passed(
        &mut self,
        pass_time: Duration,
        scan_time: Duration,
        now: Instant,
    ) -> Option<Duration> {
        self.pause = self.interval;
        self.start_pause(pass_time, scan_time, now)
    }

    /// Starts the pause after a failed pass, and returns its length if it is stretched.
    pub(crate) fn failed(&mut self, scan_time: Duration, now: Instant) -> Option<Duration> {
        self.pause = self.interval.min(RETRY_AFTER);
        self.start_pause(Duration::ZERO, scan_time, now)
    }

    fn start_pause(
        &mut self,
        pass_time: Duration,
        scan_time: Duration,
        now: Instant,
    ) -> Option<Duration> {
        // One slow scan can be due to a busy server or a cold cache.
        let shorter = scan_time.min(self.last_scan_time);
        // A pass can fail before it scans.
        if !scan_time.is_zero() {
            self.last_scan_time = scan_time;
        }
        let stretched = pause_after(Duration::ZERO, pass_time, shorter);
        (self.waited, self.since, self.stretched_until) = (Duration::ZERO, now, now + stretched);
        (stretched > self.pause).then_some(stretched)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the seconds until a pass is due, without and with an incident.
    fn waits(schedule: &Schedule, now: Instant) -> [u32; 2] {
        [false, true].map(|has_incident| {
            let is_due = |seconds: &u32| schedule.is_due(has_incident, now + *seconds * SECOND);
            (0..100_000).find(is_due).unwrap()
        })
    }

    #[test]
    fn an_incident_shortens_only_an_interval_above_half_an_hour() {
        let now = Instant::now();
        for (interval, expected) in [(21_600, [21_600, 1800]), (600, [600, 600])] {
            let mut schedule = Schedule::new(interval * SECOND, now);
            assert_eq!(schedule.passed(SECOND, SECOND, now), None);
            assert_eq!(waits(&schedule, now), expected);
            schedule.resume(Some(100 * SECOND), now);
            assert_eq!(waits(&schedule, now), expected.map(|wait| wait - 100));
            schedule.resume(None, now);
            assert_eq!(waits(&schedule, now), [0, 0]);
        }
    }

    #[test]
    fn the_shorter_of_the_last_two_scans_stretches_the_pause() {
        let now = Instant::now();
        let mut schedule = Schedule::new(30 * SECOND, now);
        let pauses = [9, 1, 6, 1, 5, 7].map(|scan| {
            let stretched = schedule.passed(10 * SECOND, scan * SECOND, now);
            stretched.map(|pause| pause.as_secs())
        });
        assert_eq!(pauses, [None, None, None, None, None, Some(90)]);
        // A new session does not end that pause.
        schedule.resume(Some(3600 * SECOND), now);
        assert_eq!(waits(&schedule, now), [90, 90]);
    }

    #[test]
    fn a_long_scan_stretches_a_short_interval() {
        let pause = |interval, pass, scan| {
            let [interval, pass, scan] = [interval, pass, scan].map(Duration::from_secs);
            pause_after(interval, pass, scan).as_secs()
        };
        assert_eq!(pause(600, 5, 2), 600);
        assert_eq!(pause(1, 5, 2), 35);
        assert_eq!(pause(1, 100, 2), 1);
        assert_eq!(pause(1, 300, 200), 1500);
    }

    #[test]
    fn a_failed_pass_waits_a_minute_or_twenty_times_its_scans() {
        let pause = |interval: u32, scan: u32| {
            let now = Instant::now();
            let mut schedule = Schedule::new(interval * SECOND, now);
            for scan in [scan, 0, scan] {
                schedule.failed(scan * SECOND, now);
            }
            waits(&schedule, now)[0]
        };
        assert_eq!(pause(600, 0), 60);
        assert_eq!(pause(600, 10), 200);
        assert_eq!(pause(600, 300), 1800);
        assert_eq!(pause(1, 0), 1);
    }
}
