//! Enables librdkafka's statistics, and summarizes those that are exported as metrics.

use rdkafka::{ClientConfig, Statistics};

/// Enables the statistics. A configured interval is kept if it is shorter than `interval_ms`.
pub(super) fn enable(config: &mut ClientConfig, interval_ms: u32) {
    let name = "statistics.interval.ms";
    let given = config.get(name).and_then(|given| given.parse().ok());
    if !(1..=interval_ms).contains(&given.unwrap_or(0)) {
        config.set(name, interval_ms.to_string());
    }
}

/// A summary of librdkafka's statistics (see its STATISTICS.md).
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct ProducerStatistics {
    pub queue_messages: u64,
    pub request_errors: u64,
    pub retries: u64,
    /// The average request round-trip time of the slowest broker.
    pub round_trip_micros: i64,
}

impl ProducerStatistics {
    pub(super) fn of(statistics: &Statistics) -> Self {
        let brokers = || {
            statistics
                .brokers
                .values()
                .filter(|broker| broker.nodeid >= 0)
        };
        ProducerStatistics {
            queue_messages: statistics.msg_cnt,
            request_errors: brokers().map(|b| b.txerrs + b.req_timeouts).sum(),
            retries: brokers().map(|b| b.txretries).sum(),
            round_trip_micros: brokers()
                .filter_map(|b| Some(b.rtt.as_ref()?.avg))
                .max()
                .unwrap_or(0),
        }
    }
}
