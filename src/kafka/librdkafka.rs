//! The engine that sends records with librdkafka.
//!
//! - `batcher`: keeps at most one unacknowledged batch per partition.
//! - `pause`: makes several records enter a producer's queue as one batch.
//! - `pool`: spreads the partitions over several producers.
//! - `transactions`: Kafka transactions. `end_txn`: detects commits that were sent twice.

mod batcher;
pub(super) mod end_txn;
mod pause;
pub(super) mod pool;
mod transactions;

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rdkafka::ClientConfig;
use rdkafka::producer::{Producer as _, PurgeConfig};

use self::batcher::Batcher;
use self::pool::Pool;
use super::admin::metadata::Leaders;
use super::producer::commits::{EncodedWitness, PendingCommit};
use super::producer::connections::LedPartitions;
use super::producer::polled::PolledProducer;
use super::producer::statistics::ProducerStatistics;
use super::producer::stranding::watch_for_stranding;
use super::workarounds::broker_loss::client_lost;
use crate::core::batches::BatchLimits;
use crate::core::progress::Seq;
use crate::core::record::Record;
use crate::core::session_state::Report;
use crate::error::Result;

const PURGE_TIMEOUT: Duration = Duration::from_secs(1);

/// The librdkafka producers of one session or command, and the records that wait for them.
pub(super) struct Clients {
    /// The producer that runs the transactions.
    first: Arc<PolledProducer>,
    pool: Pool,
    config: ClientConfig,
    batcher: Mutex<Batcher>,
    batches_per_connection: usize,
}

impl Clients {
    pub(super) fn new(
        first: Arc<PolledProducer>,
        config: ClientConfig,
        limits: BatchLimits,
        batches_per_connection: usize,
    ) -> Self {
        let is_transactional = config.get("transactional.id").is_some();
        Clients {
            first,
            pool: Pool::default(),
            config,
            batcher: Batcher::new(limits, is_transactional).into(),
            batches_per_connection,
        }
    }

    fn all(&self) -> impl Iterator<Item = &Arc<PolledProducer>> {
        std::iter::once(&self.first).chain(self.others())
    }

    pub(super) fn others(&self) -> &[Arc<PolledProducer>] {
        &self.pool.others
    }

    pub(super) fn push(&self, seq: Seq, record: &Record<'_>, is_oversized: bool) {
        self.batcher.lock().push(seq, record, is_oversized);
    }

    pub(super) fn dispatch(&self, more_follow: bool) {
        self.batcher
            .lock()
            .dispatch(&self.first, &self.pool, more_follow);
    }

    pub(super) fn set_caller_polls(&self, enabled: bool) {
        self.all()
            .for_each(|client| client.set_caller_polls(enabled));
    }

    pub(super) fn lingers_until(&self) -> Option<Instant> {
        self.batcher.lock().lingers_until()
    }

    pub(super) fn take_reports(&self, into: &mut Vec<Report>) {
        loop {
            let before = into.len();
            self.all().for_each(|client| client.poll_as_caller());
            self.first.queue().take(into);
            if into.len() == before {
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

    /// Discards all records. The wait is limited, because librdkafka waits for all its threads, and one
    /// can be stuck in a DNS lookup. Such a thread sends nothing meanwhile.
    pub(super) fn close(&self) {
        self.batcher.lock().batches.close();
        let (done, purged) = mpsc::channel::<()>();
        for client in self.all().cloned() {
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

    pub(super) fn fence(&self) -> PendingCommit {
        transactions::fence(&self.first)
    }

    pub(super) fn commit(&self, witness: Option<EncodedWitness>) -> PendingCommit {
        self.batcher.lock().is_opening = true;
        transactions::commit(&self.first, witness, end_txn::retry_backoff(&self.config))
    }

    pub(super) fn abort(&self) -> PendingCommit {
        transactions::abort(&self.first)
    }

    /// Replaces the first producer, and returns the new one.
    pub(super) fn replace_first(&mut self) -> Result<Arc<PolledProducer>> {
        self.first = PolledProducer::start(&self.config, &self.first.kafka)?;
        self.batcher.get_mut().batches.forget_acknowledgements();
        Ok(self.first.clone())
    }

    pub(super) fn disable_pool(&mut self) {
        self.pool.is_disabled = true;
    }

    pub(super) fn spread(&mut self, topics: &Leaders) {
        let before = self.pool.others.len();
        self.pool.deal(topics, &self.first, &self.config);
        self.assign_connections(topics.keys());
        for client in &self.pool.others[before..] {
            watch_for_stranding(client, &self.config);
        }
        if self.pool.others.len() > before {
            let producers = self.all().count();
            tracing::info!(
                producers,
                "spreading the partitions over several Kafka producers"
            );
        }
    }

    /// Records the current leaders, and returns whether one has changed.
    pub(super) fn follow_leaders(&mut self, topics: &Leaders) -> bool {
        let changed = self.pool.follow(topics);
        self.assign_connections(changed.iter().copied());
        !changed.is_empty()
    }

    fn assign_connections<'a>(&mut self, topics: impl Iterator<Item = &'a String>) {
        let in_flight = self.batches_per_connection;
        let batches = &mut self.batcher.get_mut().batches;
        for topic in topics {
            for (partition, bound) in (0..).zip(self.pool.bindings(topic)) {
                batches.assign(topic, partition, bound.producer, bound.leader, in_flight);
            }
        }
    }

    pub(super) fn needs(&self) -> Vec<LedPartitions> {
        self.pool.needs()
    }

    pub(super) fn bound_partitions(&self, topic: &str) -> usize {
        self.pool.bindings(topic).len()
    }

    pub(super) fn limit_batches(&mut self, topic: &str, bytes: usize) {
        self.batcher.get_mut().batches.limit_topic(topic, bytes);
    }

    pub(super) fn has_unresolved(&self, topic: &str) -> bool {
        self.batcher.lock().batches.has_unresolved(topic)
    }

    pub(super) fn check(&self) -> Result<()> {
        match self.all().any(|client| client.must_be_replaced()) {
            true => Err(client_lost()),
            false => Ok(()),
        }
    }

    pub(super) fn statistics(&self) -> ProducerStatistics {
        let others = self.others().iter().map(|client| client.statistics());
        others.fold(self.first.statistics(), ProducerStatistics::plus)
    }
}
