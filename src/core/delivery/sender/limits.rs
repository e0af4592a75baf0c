//! The sizes and times within which the sender works.

use std::time::Duration;

#[derive(Debug, Clone, Copy)]
pub struct Limits {
    pub batch_records: usize,
    pub batch_bytes: usize,
    /// The most that a request holds, unless it has only one batch.
    pub request_bytes: usize,
    /// The size that brokers and gateways usually accept. It replaces `request_bytes` once a larger request has failed.
    pub safe_request_bytes: usize,
    /// How long a batch that is not full waits for more records.
    pub linger: Duration,
    pub backoff: Backoff,
    /// How often the metadata of all topics is fetched.
    pub metadata_age: Duration,
    /// How long a batch waits for a topic that does not exist, or whose metadata has an unusual error.
    pub missing_topic: Duration,
    /// The sequence number of each partition's first record. Only a simulation needs another than 0.
    pub first_sequence: i32,
}

/// A pause that doubles with each failure.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    pub first: Duration,
    pub max: Duration,
}

impl Backoff {
    pub fn after(self, failures: u32) -> Duration {
        let Some(doublings) = failures.checked_sub(1) else {
            return Duration::ZERO;
        };
        let pause = self.first.saturating_mul(2_u32.saturating_pow(doublings));
        pause.min(self.max)
    }
}
