//! The producer statistics that are exported as metrics.

/// A summary of librdkafka's statistics (see its STATISTICS.md).
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct ProducerStatistics {
    pub queue_messages: u64,
    pub request_errors: u64,
    pub retries: u64,
    /// The average request round-trip time of the slowest broker.
    pub round_trip_micros: i64,
}
