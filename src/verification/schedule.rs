//! Decides how often passes run.

use std::time::Duration;

use super::pass;
use crate::config::Config;

/// A failed pass is retried after this long, unless the interval is shorter or its scans were long.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// Passes start at least this many times their scan time apart, but need not be further apart than `PERIOD_MAX`.
const PERIOD_PER_SCAN: u32 = 20;
const PERIOD_MAX: Duration = Duration::from_secs(1800);
/// The interval of implicit verification is half the retention period, within these limits.
const IMPLICIT_INTERVAL_MIN: Duration = Duration::from_secs(1);
const IMPLICIT_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// An implicit pass starts early after this many events, so that it keeps up with a fast stream.
pub(crate) const EVENTS_PER_PASS: u64 = pass::ROWS_MAX / 4;

/// Returns the interval of passes, if the worker verifies, explicitly or because it prunes.
pub(crate) fn interval(config: &Config) -> Option<Duration> {
    match (config.verify, config.prune.retention) {
        (Some(verify), _) => Some(verify.interval),
        (None, Some(retention)) if config.verifies_implicitly() => {
            Some((retention / 2).clamp(IMPLICIT_INTERVAL_MIN, IMPLICIT_INTERVAL_MAX))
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

pub(crate) fn pause_after_failure(interval: Duration, scan_time: Duration) -> Duration {
    pause_after(interval.min(RETRY_AFTER), Duration::ZERO, scan_time)
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let pause = |interval, scan| {
            pause_after_failure(Duration::from_secs(interval), Duration::from_secs(scan)).as_secs()
        };
        assert_eq!(pause(600, 0), 60);
        assert_eq!(pause(600, 10), 200);
        assert_eq!(pause(600, 300), 1800);
        assert_eq!(pause(1, 0), 1);
    }
}
