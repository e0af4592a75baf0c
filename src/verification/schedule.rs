//! Decides how often passes run, and how fast they read.
//!
//! # The automatic interval
//!
//! Each pass scans whole tables, so the interval grows with their size: [`automatic_interval`] keeps the scans at
//! 50 GB a day. It stays short enough that records are still in Kafka when a pass looks for them, and that rows do
//! not outlast `prune.retention` by much. The interval never decides what pruning may delete: a row waits for its pass.
//!
//! # When a pass is due
//!
//! | after | the next pass is due |
//! |---|---|
//! | a complete pass | after the interval |
//! | a failed pass | after a minute, if the interval is longer |
//! | three million events, if the interval is automatic | at once, so that one scan can still compare them |
//! | a restart, a reconnection, a Kafka outage or a change of partition leaders | 30 minutes after the last pass, if the interval is longer |
//! | a change of an outbox table's or a partition's catalog row, or a new partition with rows | the same |
//! | a failover of PostgreSQL | at once |
//! | the last event of a detached partition | at once, because such a partition is often dropped soon |
//!
//! A loss is most likely during a restart, an outage, a failover or DDL, so those incidents bring the next pass forward.
//! The 30 minutes keep repeated incidents from causing constant scans. For example, with an interval of six hours,
//! a pass at 12:00 and a restart at 12:10, the next pass is at 12:30.
//!
//! An incident during a pass brings the next one forward too, because the running pass might not cover its rows.
//! Reconnecting for a large transaction or a retry of parked events is no incident.
//!
//! So that PostgreSQL spends at most a twentieth of its time on scans, passes can be
//! later than the interval says. If the last two scans took 30 s or more, for example, passes are at least 10
//! minutes apart. This rule never puts them more than 30 minutes apart.

use std::time::{Duration, Instant};

use crate::kafka::admin::topics::Retention;

/// A failed pass is retried after this long, unless the interval is shorter or its scans were long.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// After an incident, a pass is due this long after the last one, unless the interval is shorter.
const INTERVAL_AFTER_INCIDENT: Duration = Duration::from_secs(1800);
/// Passes start at least this many times their scan time apart, but need not be further apart than `PERIOD_MAX`.
const PERIOD_PER_SCAN: u32 = 20;
const PERIOD_MAX: Duration = Duration::from_secs(1800);
/// What the scans may read in a day at the automatic interval.
pub(super) const DAILY_BYTES_MAX: f64 = 50e9;
/// The automatic intervals of a small and of a large table.
const SHORT_INTERVAL: Duration = Duration::from_mins(10);
const LONG_INTERVAL: Duration = Duration::from_hours(6);
/// No retention makes the automatic interval shorter than this.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// With the automatic interval, a pass starts after this many events. More arrive while the previous pass reads,
/// and together they must fit into one comparison.
pub(crate) const EVENTS_PER_PASS: u64 = 3_000_000;
/// Without `verify.rate`, a pass reads records this many times as fast as they have arrived, and at least
/// `READ_RATE_MIN` of them per second.
pub(super) const READ_RATE_FACTOR: f64 = 5.0;
const READ_RATE_MIN: u32 = 10_000;

/// Returns the interval that `"auto"` stands for. `topics` has the settings of each event topic, or `None`
/// if they cannot be read.
pub(crate) fn automatic_interval(
    table_bytes: f64,
    prune_retention: Option<Duration>,
    topics: &[Option<Retention>],
) -> Duration {
    let affordable = Duration::from_secs((table_bytes * 86_400.0 / DAILY_BYTES_MAX).ceil() as u64);
    let limits = topics.iter().map(|&topic| longest_interval_for(topic));
    let limits = limits.chain(prune_retention.map(|retention| retention / 2));
    let interval = affordable.clamp(SHORT_INTERVAL, LONG_INTERVAL);
    limits.fold(interval, Duration::min).max(INTERVAL_MIN)
}

/// Returns the longest interval at which a pass can expect a topic to still have the new records.
fn longest_interval_for(topic: Option<Retention>) -> Duration {
    let Some(topic) = topic else {
        return SHORT_INTERVAL;
    };
    let by_age = topic.max_age_ms.map_or(Duration::MAX, |ms| {
        Duration::from_millis(ms.unsigned_abs()) / 10
    });
    // Compaction or a limit on the size can remove a record at any time.
    match topic.is_compacted || topic.max_bytes.is_some() {
        true => by_age.min(SHORT_INTERVAL),
        false => by_age,
    }
}

/// Returns how many records a pass reads per second without `verify.rate`. The topics have gained `records`
/// in the `seconds` since the previous pass began, if there was one.
pub(super) fn read_rate(records: u64, seconds: Option<f64>) -> u32 {
    let arrival_rate = seconds.map_or(0.0, |seconds| records as f64 / seconds.max(1.0));
    READ_RATE_MIN.max((arrival_rate * READ_RATE_FACTOR) as u32)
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
    /// A change applies to the current pause too.
    pub interval: Duration,
    /// The limit on the current pause, unless that is stretched.
    pause_max: Duration,
    /// How much of that pause had passed at `since`.
    waited: Duration,
    since: Instant,
    /// The shortest pause that the last scans allow, and when it ends.
    stretched: Duration,
    stretched_until: Instant,
    last_scan_time: Duration,
}

impl Schedule {
    /// Returns a schedule whose first pass is due at once.
    pub(crate) fn new(interval: Duration, now: Instant) -> Self {
        Schedule {
            interval,
            pause_max: Duration::ZERO,
            waited: Duration::ZERO,
            since: now,
            stretched: Duration::ZERO,
            stretched_until: now,
            last_scan_time: Duration::ZERO,
        }
    }

    /// Returns the pause between two complete passes: the interval, unless slow scans have stretched it.
    pub(crate) fn actual_interval(&self) -> Duration {
        self.interval.max(self.stretched)
    }

    /// Returns the length of the current pause, unless it is stretched or an incident shortens it.
    fn pause(&self) -> Duration {
        self.interval.min(self.pause_max)
    }

    /// `has_incident` says that there was one since the last complete pass began.
    pub(crate) fn is_due(&self, has_incident: bool, now: Instant) -> bool {
        let waited = self.waited + (now - self.since);
        now >= self.stretched_until
            && (waited >= self.pause() || (has_incident && waited >= INTERVAL_AFTER_INCIDENT))
    }

    /// Continues after a pass of any worker that ended `age` ago. Without one, a pass is due at once.
    pub(crate) fn resume(&mut self, age: Option<Duration>, now: Instant) {
        match age {
            Some(age) => (self.pause_max, self.waited, self.since) = (Duration::MAX, age, now),
            None => (self.pause_max, self.stretched_until) = (Duration::ZERO, now),
        }
    }

    /// Starts the pause after a complete pass, and returns its length if it is stretched.
    pub(crate) fn passed(
        &mut self,
        pass_time: Duration,
        scan_time: Duration,
        now: Instant,
    ) -> Option<Duration> {
        self.pause_max = Duration::MAX;
        self.start_pause(pass_time, scan_time, now)
    }

    /// Starts the pause after a failed pass, and returns its length if it is stretched.
    pub(crate) fn failed(&mut self, scan_time: Duration, now: Instant) -> Option<Duration> {
        self.pause_max = RETRY_AFTER;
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
        self.stretched = stretched;
        (stretched > self.pause()).then_some(stretched)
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

    /// Returns the automatic interval in minutes.
    fn minutes(gigabytes: f64, prune_minutes: Option<u64>, topics: &[Option<Retention>]) -> f64 {
        let retention = prune_minutes.map(Duration::from_mins);
        automatic_interval(gigabytes * 1e9, retention, topics).as_secs_f64() / 60.0
    }

    fn keeping(minutes: i64) -> Retention {
        Retention {
            max_age_ms: Some(minutes * 60_000),
            ..Retention::default()
        }
    }

    #[test]
    fn the_automatic_interval_scans_50_gb_a_day_within_ten_minutes_and_six_hours() {
        let topics = [Some(Retention::default()), Some(keeping(7 * 24 * 60))];
        let chosen = [0.0, 0.3, 1.25, 6.25, 12.5, 1e6].map(|size| minutes(size, None, &topics));
        assert_eq!(chosen, [10.0, 10.0, 36.0, 180.0, 360.0, 360.0]);
    }

    #[test]
    fn one_topic_that_can_lose_a_record_at_any_time_limits_it_to_ten_minutes() {
        let compacted = Retention {
            is_compacted: true,
            ..Retention::default()
        };
        let limited = Retention {
            max_bytes: Some(1 << 30),
            ..keeping(7 * 24 * 60)
        };
        for topic in [None, Some(compacted), Some(limited)] {
            let topics = [Some(Retention::default()), topic];
            assert_eq!(minutes(100.0, None, &topics), 10.0, "{topic:?}");
        }
    }

    #[test]
    fn each_retention_limits_it_even_below_ten_minutes() {
        assert_eq!(minutes(100.0, Some(120), &[]), 60.0);
        assert_eq!(minutes(100.0, Some(4), &[None]), 2.0);
        let topics = [Some(keeping(600)), Some(keeping(300))];
        assert_eq!(minutes(100.0, Some(120), &topics), 30.0);
        let compacted = Retention {
            is_compacted: true,
            ..keeping(30)
        };
        assert_eq!(minutes(100.0, None, &[None, Some(compacted)]), 3.0);
        assert_eq!(automatic_interval(0.0, Some(Duration::ZERO), &[]), SECOND);
    }

    #[test]
    fn a_pass_reads_five_times_as_fast_as_records_arrive() {
        assert_eq!(read_rate(3_000_000, Some(600.0)), 25_000);
        assert_eq!(read_rate(60_000, Some(600.0)), 10_000);
        assert_eq!(read_rate(3_000_000, None), 10_000);
        // The server's clock was set back.
        assert_eq!(read_rate(4_000, Some(-5.0)), 20_000);
    }

    #[test]
    fn another_interval_applies_to_the_current_pause() {
        let now = Instant::now();
        let mut schedule = Schedule::new(21_600 * SECOND, now);
        schedule.passed(SECOND, SECOND, now);
        schedule.interval = 600 * SECOND;
        assert_eq!(waits(&schedule, now), [600, 600]);
        schedule.failed(SECOND, now);
        schedule.interval = 3600 * SECOND;
        assert_eq!(waits(&schedule, now), [60, 60]);
        assert_eq!(schedule.actual_interval(), 3600 * SECOND);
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
        assert_eq!(schedule.actual_interval(), 90 * SECOND);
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
