//! Remembers which brokers are healthy while another one is [fenced](crate::kafka::producer::fenced), so that new
//! clients bootstrap from those. A client that starts at a healthy broker never learns of the other.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::config::KafkaConfig;

/// After this time, new clients start from `kafka.brokers` again.
const LIFETIME: Duration = Duration::from_secs(30);

static HEALTHY: Mutex<Option<HealthyBrokers>> = Mutex::new(None);

struct HealthyBrokers {
    /// The value of `kafka.brokers` that `addresses` replaces.
    configured: String,
    addresses: String,
    found: Instant,
}

/// Returns the list that currently replaces `kafka.brokers`, if there is one.
pub(in crate::kafka) fn healthy(kafka: &KafkaConfig) -> Option<String> {
    let healthy = HEALTHY.lock();
    let healthy = healthy.as_ref()?;
    (healthy.configured == kafka.brokers && healthy.found.elapsed() < LIFETIME)
        .then(|| healthy.addresses.clone())
}

/// Replaces `kafka.brokers` with a comma-separated list of addresses, for a while.
pub(in crate::kafka) fn remember(kafka: &KafkaConfig, addresses: String) {
    *HEALTHY.lock() = Some(HealthyBrokers {
        configured: kafka.brokers.clone(),
        addresses,
        found: Instant::now(),
    });
}

/// Returns to `kafka.brokers`.
pub(in crate::kafka) fn forget() {
    *HEALTHY.lock() = None;
}
