//! A histogram of the time from an event's commit to its acknowledgement by Kafka.

use std::ops::Sub;

/// The buckets' upper bounds in seconds. Longer latencies go into an overflow bucket.
pub(crate) const BOUNDS_S: [f64; 19] = [
    0.000_5, 0.001, 0.002, 0.003, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
    30.0, 60.0, 300.0, 1800.0,
];

#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct LatencyHistogram {
    /// The count for each bound, followed by the overflow bucket.
    pub buckets: [u64; BOUNDS_S.len() + 1],
    /// The longest latency ever recorded in each bucket, in microseconds. It caps the
    /// interpolation, since a bucket may be minutes wide.
    longest: [u64; BOUNDS_S.len() + 1],
    pub sum_micros: u64,
}

impl LatencyHistogram {
    /// Records a latency. A negative one, which clock skew can cause, counts as 0.
    pub(crate) fn record(&mut self, micros: i64) {
        let micros = micros.max(0).unsigned_abs();
        let bucket = BOUNDS_S.partition_point(|bound| (bound * 1e6) < micros as f64);
        self.buckets[bucket] += 1;
        self.longest[bucket] = self.longest[bucket].max(micros);
        self.sum_micros = self.sum_micros.saturating_add(micros);
    }

    pub(crate) fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Returns a quantile in milliseconds, interpolated within its bucket, or `None` if the
    /// histogram is empty.
    pub(crate) fn quantile_ms(&self, quantile: f64) -> Option<f64> {
        let count = self.count();
        let mut below = 0;
        let rank = quantile * count as f64;
        for (bucket, &here) in self.buckets.iter().enumerate() {
            if here > 0 && (below + here) as f64 >= rank {
                let from = bucket.checked_sub(1).map_or(0.0, |b| BOUNDS_S[b]);
                let to = self.longest[bucket] as f64 / 1e6;
                return Some(1000.0 * (from + (to - from) * (rank - below as f64) / here as f64));
            }
            below += here;
        }
        None
    }
}

impl Sub for LatencyHistogram {
    type Output = LatencyHistogram;

    /// Returns the latencies recorded since `earlier`, a previous copy of this histogram.
    fn sub(mut self, earlier: LatencyHistogram) -> LatencyHistogram {
        self.buckets
            .iter_mut()
            .zip(earlier.buckets)
            .for_each(|(a, b)| *a -= b);
        self.sum_micros = self.sum_micros.saturating_sub(earlier.sum_micros);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantile_lies_in_the_bucket_of_its_event() {
        let mut latency = LatencyHistogram::default();
        assert_eq!(latency.quantile_ms(0.5), None);
        (0..99).for_each(|_| latency.record(1_500)); // between 1 and 2 ms
        latency.record(4_000_000_000); // longer than any bound
        assert_eq!(latency.count(), 100);
        let p50 = latency.quantile_ms(0.5).unwrap();
        assert!(
            (1.0..=1.5).contains(&p50),
            "the median exceeds the slowest event of its bucket: {p50}"
        );
        assert_eq!(latency.quantile_ms(1.0), Some(4_000_000.0));
    }

    #[test]
    fn a_negative_latency_counts_as_zero() {
        let mut latency = LatencyHistogram::default();
        latency.record(-3_600_000_000);
        assert_eq!((latency.buckets[0], latency.sum_micros), (1, 0));
    }

    #[test]
    fn a_bound_belongs_to_its_bucket() {
        let mut latency = LatencyHistogram::default();
        latency.record(1_000);
        assert_eq!(latency.buckets[1], 1);
    }
}
