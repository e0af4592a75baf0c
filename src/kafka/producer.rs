//! The idempotent producer and its delivery reports.
//!
//! In reading order:
//!
//! - `batcher`: keeps at most one unacknowledged batch per partition.
//! - `pool`: spreads the partitions over several librdkafka producers.
//! - `polled`: librdkafka's producer, and the callback that turns its answers into reports.
//! - `rejections`: classifies failed deliveries. `delivery_errors`: their wording.
//! - [`transactions`]: Kafka transactions. [`commits`]: their results.
//! - [`previous_prefix`]: fences the producers that had another `transactional.id`.
//! - `setup`: the configuration and size limits.
//! - `connections`: keeps every client's connections in use, and finds those that fail.
//! - `health`, [`statistics`]: probe the client. `fenced`: detects a broker that is cut off from the
//!   controller.

pub(super) mod batcher;
pub(crate) mod commits;
pub(super) mod connections;
pub(super) mod delivery_errors;
pub(super) mod fenced;
pub(super) mod health;
pub(crate) mod polled;
pub(super) mod pool;
pub(crate) mod previous_prefix;
pub(super) mod rejections;
pub(super) mod setup;
pub(crate) mod statistics;
pub(crate) mod transactions;

use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::config::ClientConfig;
use rdkafka::producer::{Producer as _, PurgeConfig};

use self::batcher::Batcher;
use self::connections::Connections;
use self::polled::PolledProducer;
use self::pool::Pool;
use super::sender::Sender;
use crate::core::progress::Seq;
use crate::core::router::Record;
use crate::core::session_state::Report;

const PURGE_TIMEOUT: Duration = Duration::from_secs(1);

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
    /// The first librdkafka producer. It also runs the transactions, metadata requests and probes.
    pub(super) client: Arc<PolledProducer>,
    /// The built-in sender. If there is one, it takes the records and the transactions, and the pool and
    /// the batcher stay empty.
    pub(super) sender: Option<Sender>,
    pub(super) pool: Pool,
    pub(super) connections: Arc<Mutex<Connections>>,
    pub(super) config: ClientConfig,
    pub(super) batcher: Mutex<Batcher>,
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
    pub(super) fn clients(&self) -> impl Iterator<Item = &Arc<PolledProducer>> {
        std::iter::once(&self.client).chain(&self.pool.others)
    }

    /// Queues a copy of a record for [`Producer::dispatch`]. Its outcome arrives as a report.
    pub(crate) fn send(&self, seq: Seq, record: &Record<'_>) {
        let is_oversized = record.batch_bytes > self.batch_limit(record.topic);
        match &self.sender {
            Some(sender) => sender.push(seq, record, is_oversized),
            None => self.batcher.lock().push(seq, record, is_oversized),
        }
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
        if let Some(sender) = &self.sender {
            return sender.dispatch();
        }
        self.batcher
            .lock()
            .dispatch(&self.client, &self.pool, more_follow);
    }

    /// Chooses who polls librdkafka. If `enabled`, the caller does, by calling
    /// [`Producer::take_reports`] often. Otherwise a background thread polls, and the caller waits
    /// on [`Producer::reported`]. Returns whether the caller polls; the built-in sender never needs that.
    pub(crate) fn set_caller_polls(&self, enabled: bool) -> bool {
        let enabled = enabled && self.sender.is_none();
        self.clients()
            .for_each(|client| client.set_caller_polls(enabled));
        enabled
    }

    /// Waits until there are delivery reports, or a lingering batch is due for
    /// [`Producer::dispatch`]. Cancel-safe.
    pub(crate) async fn reported(&self) {
        let reported = self.client.queue().ready.notified();
        let due = self.batcher.lock().lingers_until();
        match due {
            Some(due) => drop(tokio::time::timeout_at(due.into(), reported).await),
            None => reported.await,
        }
    }

    /// Appends all available delivery reports to `into`, in order of arrival.
    pub(crate) fn take_reports(&self, into: &mut Vec<Report>) {
        loop {
            let before = into.len();
            self.clients().for_each(|client| client.poll_as_caller());
            self.client.queue().take(into);
            if into.len() == before || self.sender.is_some() {
                return;
            }
            let batches = &mut self.batcher.lock().batches;
            for report in &into[before..] {
                match report {
                    Report::Acked(seq) => batches.acknowledged(*seq),
                    Report::Failed { .. } => batches.close(),
                }
            }
        }
    }

    /// Stops sending: discards queued records and abandons those in flight. The wait is limited,
    /// because librdkafka waits for all its threads, and one can be stuck in a DNS lookup. Such a
    /// thread sends nothing meanwhile.
    pub(crate) fn purge(&self) {
        if let Some(sender) = &self.sender {
            return sender.close();
        }
        self.batcher.lock().batches.close();
        let (done, purged) = mpsc::channel::<()>();
        for client in self.clients().cloned() {
            let done = done.clone();
            // If no thread can be spawned, the records are discarded when the session drops the producer.
            let _ = std::thread::Builder::new()
                .name("kafka purge".to_owned())
                .spawn(move || {
                    client
                        .inner
                        .purge(PurgeConfig::default().queue().inflight());
                    drop(done);
                });
        }
        drop(done);
        let _ = purged.recv_timeout(PURGE_TIMEOUT); // returns when every sender is dropped
    }
}
