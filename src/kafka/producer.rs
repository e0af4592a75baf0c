//! The idempotent producer and its delivery reports.
//!
//! In reading order:
//!
//! - `engine`: passes each call to librdkafka or to the built-in sender. `reports`: their results.
//! - `polled`: librdkafka's producer, and the callback that turns its answers into reports.
//! - `rejections`: classifies failed deliveries. `delivery_errors`: their wording.
//! - [`transactions`]: Kafka transactions. [`commits`]: their results.
//! - [`previous_prefix`]: fences the producers that had another `transactional.id`.
//! - `setup`: the configuration and size limits.
//! - `observer`: the client that watches topics and offsets.
//! - `connections`: keeps every client's connections in use, and finds those that fail.
//! - `health`, `probe`, [`statistics`]: diagnose it. `fenced`: detects a broker that is cut off from the
//!   controller. `stranding`: detects a client that is cut off from the brokers. `silent`: finds
//!   the broker that does not answer.
//! - `bare`: the sender without a worker, for the benchmark.

#[cfg(feature = "bare-producer")]
pub(crate) mod bare;
pub(crate) mod commits;
pub(super) mod connections;
pub(super) mod delivery_errors;
mod engine;
pub(super) mod fenced;
pub(super) mod health;
mod observer;
pub(crate) mod polled;
pub(crate) mod previous_prefix;
pub(super) mod probe;
pub(super) mod rejections;
pub(super) mod reports;
pub(super) mod setup;
mod silent;
pub(crate) mod statistics;
pub(super) mod stranding;
pub(crate) mod transactions;

use std::collections::BTreeMap;
use std::sync::Arc;

use rdkafka::config::ClientConfig;

use self::engine::Engine;
use self::observer::Observer;
use self::polled::PolledProducer;
use self::reports::ReportQueue;
use crate::core::progress::Seq;
use crate::core::record::Record;
use crate::core::session_state::Report;

/// The producer properties that the delivery guarantee depends on, which cannot be overridden
/// (librdkafka, CONFIGURATION.md).
pub(super) const FIXED_PROPERTIES: [(&str, &str); 5] = [
    ("acks", "all"),
    ("enable.idempotence", "true"),
    // Without this, librdkafka continues after a permanent failure, and a replay reorders a key's
    // events.
    ("enable.gapless.guarantee", "true"),
    // Never time a record out: the worker waits, and reports that it is blocked.
    ("message.timeout.ms", "0"),
    // Records linger in the batcher; a batch that reaches librdkafka is complete.
    ("linger.ms", "0"),
];

/// The Kafka producer of one streaming session. After a failed delivery it is dropped with all
/// queued records, and a new one resumes from the stored position. A single record is never retried
/// on its own. [`setup`] creates it.
pub(crate) struct Producer {
    engine: Engine,
    pub(super) reports: Arc<ReportQueue>,
    /// The client for metadata, offsets and probes. If librdkafka sends, this is its first producer.
    pub(super) observer: Arc<Observer>,
    /// The configuration with which the observer began.
    observer_config: ClientConfig,
    transactional_id: Option<String>,
    /// The effective value of librdkafka's `message.max.bytes`.
    pub max_message_bytes: usize,
    /// The smallest batch size limit of any topic. A larger record is sent in a batch of its own.
    pub alone_over_bytes: usize,
    /// Whether the topics' size limits are known.
    pub knows_limits: bool,
    /// Batch size limits of topics that accept less than `alone_over_bytes`.
    pub(super) topic_limits: BTreeMap<String, usize>,
}

impl Producer {
    /// Returns all librdkafka producers, in the pool's order.
    pub(super) fn clients(&self) -> impl Iterator<Item = Arc<PolledProducer>> {
        std::iter::once(self.observer.client()).chain(self.engine.other_clients().iter().cloned())
    }

    /// Queues a copy of a record for [`Producer::dispatch`]. Its outcome arrives as a report.
    pub(crate) fn send(&self, seq: Seq, record: &Record<'_>) {
        let is_oversized = record.batch_bytes > self.batch_limit(record.topic);
        self.engine.push(seq, record, is_oversized);
    }

    pub(super) fn batch_limit(&self, topic: &str) -> usize {
        *self
            .topic_limits
            .get(topic)
            .unwrap_or(&self.alone_over_bytes)
    }

    /// Sends queued records. Call it after [`Producer::send`] and [`Producer::take_reports`], before
    /// waiting for anything. `more_follow`: the caller is about to send more records and to call this again.
    pub(crate) fn dispatch(&self, more_follow: bool) {
        self.engine.dispatch(more_follow);
    }

    /// Chooses who polls librdkafka. If `enabled`, the caller does, by calling
    /// [`Producer::take_reports`] often. Otherwise a background thread polls, and the caller waits
    /// on [`Producer::reported`]. Returns whether the caller polls; the built-in sender never needs that.
    pub(crate) fn set_caller_polls(&self, enabled: bool) -> bool {
        self.engine.set_caller_polls(enabled)
    }

    /// Waits until there are delivery reports, or a lingering batch is due for
    /// [`Producer::dispatch`]. Cancel-safe.
    pub(crate) async fn reported(&self) {
        let reported = self.reports.ready.notified();
        match self.engine.lingers_until() {
            Some(due) => drop(tokio::time::timeout_at(due.into(), reported).await),
            None => reported.await,
        }
    }

    /// Appends all available delivery reports to `into`, in order of arrival.
    pub(crate) fn take_reports(&self, into: &mut Vec<Report>) {
        self.engine.take_reports(&self.reports, into);
    }

    /// Returns whether a failed event has shared its request with batches of other partitions.
    pub(crate) fn was_accompanied(&self, seq: Seq) -> bool {
        self.reports.accompanied.lock().contains(&seq)
    }

    /// Stops sending: discards queued records and abandons those in flight.
    pub(crate) fn purge(&self) {
        self.engine.close();
    }
}
