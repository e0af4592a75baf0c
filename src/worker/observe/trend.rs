//! Decides whether a series of byte counts changes steadily enough to base a time estimate on it.

use std::time::Duration;

/// The shortest observation from which a time estimate is shown.
pub(crate) const OBSERVATION_MIN: Duration = Duration::from_secs(60);

/// Returns the rate of change in bytes per second, given `(seconds, bytes)` samples in chronological order.
///
/// Returns `None` unless the samples span [`OBSERVATION_MIN`] and each third of them accounts for at least a tenth of the total
/// change. That rules out a single burst, and the sawtooth of a healthy slot, whose `restart_lsn` advances in steps.
pub(crate) fn steady_rate(samples: &[(f64, u64)]) -> Option<f64> {
    let seconds = samples.last()?.0 - samples.first()?.0;
    let bytes_at = |third: usize| samples[(samples.len() - 1) * third / 3].1 as f64;
    let change = bytes_at(3) - bytes_at(0);
    let is_steady = || (0..3).all(|third| (bytes_at(third + 1) - bytes_at(third)) / change >= 0.1);
    (seconds >= OBSERVATION_MIN.as_secs_f64() && change != 0.0 && is_steady())
        .then(|| change / seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Samples `bytes` every five seconds.
    fn rate(seconds: u64, bytes: fn(u64) -> u64) -> Option<f64> {
        steady_rate(&Vec::from_iter(
            (0..=seconds).step_by(5).map(|at| (at as f64, bytes(at))),
        ))
    }

    #[test]
    fn a_rate_needs_a_minute_of_samples() {
        assert_eq!(steady_rate(&[]), None);
        assert_eq!(
            [0, 5, 55].map(|seconds| rate(seconds, |at| 100 * at)),
            [None; 3]
        );
        assert_eq!(rate(60, |at| 100 * at), Some(100.0));
        assert_eq!(rate(60, |at| 10_000 - 100 * at), Some(-100.0));
    }

    #[test]
    fn a_rate_needs_a_consistent_trend() {
        assert_eq!(rate(115, |_| 500), None, "constant");
        assert_eq!(
            rate(115, |at| at + if at > 50 { 1_000_000 } else { 0 }),
            None,
            "one burst"
        );
        assert_eq!(rate(115, |at| 100 * (at % 15)), None, "sawtooth");
        assert_eq!(rate(115, |at| 100 * at.min(160 - at)), None, "reversed");
        assert!(
            rate(115, |at| 100 * at + 1000 * (at % 2)).is_some(),
            "noise does not hide a trend"
        );
    }
}
