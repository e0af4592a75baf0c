//! Detects that librdkafka has sent an EndTxn request more than once.
//!
//! librdkafka keeps one producer epoch for all transactions (it lacks KIP-890), so a delayed copy of an EndTxn request
//! commits whatever part of a later transaction has arrived. Brokers from 3.6 on reject the rest of that transaction,
//! which causes duplicates. Older ones append it outside of any transaction that the coordinator knows, where a later
//! abort would lose it. A producer that has repeated an EndTxn must therefore begin no other transaction: its successor
//! gets a new epoch, which fences the copy.
//!
//! Only the statistics count requests, and they arrive once a second. They are needed only after a commit that took as
//! long as the backoff before a retry (`rd_kafka_broker_buf_retry`).

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rdkafka::config::ClientConfig;

use crate::kafka::producer::polled::PolledProducer;

const BACKOFF: [&str; 2] = ["retry.backoff.ms", "retry.backoff.max.ms"];
/// librdkafka's default. With less, every commit would have to wait for the statistics.
const BACKOFF_MIN_MS: u64 = 100;
const INTERVAL_MAX_MS: u32 = 1000;

fn configured(config: &ClientConfig, name: &str) -> Option<u64> {
    config.get(name).map(|text| text.parse().unwrap_or(0))
}

/// Adjusts the configuration of a transactional producer.
pub(in crate::kafka) fn configure(config: &mut ClientConfig) {
    crate::kafka::producer::statistics::enable(config, INTERVAL_MAX_MS);
    for name in BACKOFF {
        if configured(config, name).is_some_and(|ms| ms < BACKOFF_MIN_MS) {
            config.set(name, BACKOFF_MIN_MS.to_string());
        }
    }
}

/// Returns the shortest time that a commit with a retry can take.
pub(in crate::kafka) fn retry_backoff(config: &ClientConfig) -> Duration {
    let [first, most] = BACKOFF.map(|name| configured(config, name));
    // librdkafka's jitter subtracts up to 20%.
    Duration::from_millis(first.unwrap_or(BACKOFF_MIN_MS).min(most.unwrap_or(1000)) * 4 / 5)
}

/// Returns whether there were more requests than commits, or `None` until statistics from after `since` arrive.
pub(in crate::kafka) fn was_repeated(producer: &PolledProducer, since: Instant) -> Option<bool> {
    let statistics = producer.statistics();
    let commits = producer.commits.load(Ordering::Relaxed);
    (producer.created + statistics.age >= since).then_some(statistics.end_txn_requests > commits)
}
