//! What the producer tells of itself.

/// librdkafka's own figures (STATISTICS.md).
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct KafkaFigures {
    pub queue_messages: u64,
    pub request_errors: u64,
    pub retries: u64,
    /// Of the slowest broker.
    pub round_trip_micros: i64,
}
