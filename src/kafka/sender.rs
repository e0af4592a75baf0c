//! The built-in sender. [`crate::core::sender`] decides; this module does the I/O.
//!
//! In reading order:
//!
//! - `shared`: the state that the session and the tasks share. `reports`: turns outcomes into reports.
//! - `leader`, `coordinator`, `lookup`: the tasks that send batches, run transactions and fetch metadata.
//! - `link`: keeps a task connected, and records why it is not.
//! - `connection`: one socket, with one request at a time. `tls` and `sasl` secure it.
//! - `messages`, `records`: the bytes of requests and of record batches.
//! - `settings`: the properties that the sender implements.
//! - `trial`: tries the sender for `check`, and before a stream gets it.
//!
//! # Requests and leaders
//!
//! The built-in sender has one connection to each leader, with one request in flight. Batches grow meanwhile. By
//! default, a request holds up to 1,000,000 bytes of them, longest waiting first. A retry sends the same bytes, and
//! the producer epoch never changes. A gateway can reject a whole request for one invalid record. So an event
//! counts as unpublishable only if it was alone in its request.
//!
//! A request is abandoned before its timeout only if another broker leads one of its partitions, and either the
//! leader epoch has risen or its own broker is no longer listed. Some services name another leader in each answer.
//!
//! Any broker can answer a lookup of leaders, so the brokers take turns. One that was silent in the last 15 s is
//! asked last. A lookup has a connection of its own, so that it waits behind no batch. A broker might allow only a
//! few, so that one closes after half a second. If it fails, the leaders' connections carry lookups too. After a
//! failure, the sender alternates between the listed brokers and `kafka.brokers`, because all brokers might have
//! moved. If a name has several IP addresses, it tries another one. A timeout doubles only after every address has
//! failed, because one silent broker is no sign of a slow network.
//!
//! # The other clients
//!
//! Beside the built-in sender, a librdkafka client watches the topics and their end offsets. It carries no event,
//! so the worker replaces it without restarting the stream. If that client gets no metadata, the worker reports an
//! outage only if the sender gets no answer either. It warns if three such clients in a row fail, because a lost
//! topic would go unnoticed meanwhile. Without `exactly_once`, another librdkafka client writes the witness record.
//! If it stays with a fenced broker, the worker replaces it once before it restarts the stream.

mod connection;
mod coordinator;
mod leader;
mod link;
mod lookup;
pub(crate) mod messages;
mod records;
mod reports;
mod sasl;
mod settings;
mod shared;
mod tls;
pub(super) mod trial;

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use rdkafka::ClientConfig;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use self::settings::Settings;
use self::shared::Decisions;
pub(super) use self::shared::Shared;
use super::admin::metadata::Leaders;
use super::producer::commits::{
    ABORT_FAILED, COMMIT_FAILED, EncodedWitness, FENCE_FAILED, PendingCommit,
};
use super::producer::reports::ReportQueue;
use crate::config::KafkaConfig;
use crate::core::batches::BatchLimits;
use crate::core::progress::Seq;
use crate::core::record::Record;
use crate::core::sender::queues::{Entry, Turn};
use crate::core::sender::transaction::Intake;
use crate::error::{Error, Result, blocking};

/// What librdkafka adds to a record's size before it compares that with `message.max.bytes`
/// (`RD_KAFKAP_MESSAGE_V2_MAX_OVERHEAD`).
const RECORD_OVERHEAD_BYTES: usize = 36;

/// The sender of one streaming session. Its tasks and connections end when it is dropped.
pub(crate) struct Sender {
    pub(super) shared: Arc<Shared>,
    _tasks: JoinSet<()>,
}

impl Sender {
    /// Starts a sender that acts as librdkafka would with `config`, and reports to `queue`.
    /// It stops if its metadata names another `cluster`.
    pub(super) async fn start(
        config: ClientConfig,
        batches: BatchLimits,
        kafka: KafkaConfig,
        queue: Arc<ReportQueue>,
        cluster: String,
    ) -> Result<Self> {
        let read = move || Settings::read(&config, batches, kafka, cluster);
        let settings = blocking("reads the sender's certificates", read).await??;
        let shared = Arc::new(Shared::new(settings, queue));
        let mut tasks = JoinSet::new();
        tasks.spawn(lookup::run(shared.clone()));
        tasks.spawn(leader::run_all(shared.clone()));
        tasks.spawn(coordinator::run(shared.clone()));
        Ok(Sender {
            shared,
            _tasks: tasks,
        })
    }

    /// Queues a copy of a record. One that `is_oversized` for its topic waits for all earlier ones,
    /// because its rejection ends the session.
    pub(super) fn push(&self, seq: Seq, record: &Record<'_>, is_oversized: bool) {
        let limit = self.shared.settings.message_bytes;
        let turn = match is_oversized {
            _ if record.payload_bytes() + RECORD_OVERHEAD_BYTES > limit => Turn::Never,
            true => Turn::Last,
            false => Turn::Any,
        };
        let mut state = self.shared.state.lock();
        // The clock is read once for each dispatch.
        let since = *state.pushed_at.get_or_insert_with(|| self.shared.now());
        let entry = Entry {
            seq,
            bytes: record.batch_bytes,
            turn,
            since,
        };
        // librdkafka takes 0 for the current time, too.
        let timestamp_ms = record.timestamp_ms.filter(|ms| *ms != 0);
        let records = state.decisions.push(record.topic, record.partition, entry);
        records.append(record, timestamp_ms.unwrap_or_else(now_ms));
    }

    /// Wakes the tasks if records have been queued.
    pub(super) fn dispatch(&self) {
        if self.shared.state.lock().pushed_at.take().is_some() {
            self.shared.wake();
        }
    }

    pub(super) fn intake(&self) -> Intake {
        self.shared.state.lock().decisions.intake()
    }

    /// Connects to the leaders of these partitions, so that no event waits for that. Nothing is sent
    /// before the first call.
    pub(super) fn prepare(&self, topics: &Leaders) {
        self.shared.update(|state, _| {
            state.is_prepared = true;
            for (topic, leaders) in topics {
                state.decisions.prepare(topic, leaders.len() as i32);
            }
        });
        self.shared.leaders_changed.notify_one();
    }

    pub(super) fn limit_batches(&self, topic: &str, bytes: usize) {
        self.shared.state.lock().decisions.limit_topic(topic, bytes);
    }

    pub(super) fn has_unresolved(&self, topic: &str) -> bool {
        self.shared.state.lock().decisions.has_unresolved(topic)
    }

    pub(super) fn close(&self) {
        self.shared.decide(|decisions, _| decisions.close());
    }

    pub(super) fn fence(&self) -> PendingCommit {
        self.call(FENCE_FAILED, |decisions| {
            decisions.fence();
            true
        })
    }

    pub(super) fn commit(&self, witness: &EncodedWitness) -> PendingCommit {
        let record = Record {
            topic: &witness.topic,
            partition: 0,
            key: witness.key.as_bytes(),
            has_key: true,
            value: Some(&witness.value),
            headers: Vec::new(),
            timestamp_ms: None,
            batch_bytes: 0,
        };
        self.call(COMMIT_FAILED, |decisions| {
            let records = decisions.commit(record.payload_bytes(), self.shared.now());
            records.map(|it| it.append(&record, now_ms())).is_some()
        })
    }

    #[cfg(feature = "bare-producer")]
    pub(super) fn commit_without_witness(&self) -> PendingCommit {
        self.call(COMMIT_FAILED, |decisions| {
            decisions.begin_commit(self.shared.now()).is_some()
        })
    }

    pub(super) fn abort(&self) -> PendingCommit {
        self.call(ABORT_FAILED, |decisions| {
            decisions.abort();
            true
        })
    }

    /// Starts a transaction call, unless `start` returns `false`. `failure` begins its error message.
    fn call(
        &self,
        failure: &'static str,
        start: impl FnOnce(&mut Decisions) -> bool,
    ) -> PendingCommit {
        let (result, pending) = oneshot::channel();
        self.shared.update(|state, _| {
            if start(&mut state.decisions) {
                state.caller = Some((failure, result));
            } else {
                let closed = Error::transient(failure).because("a delivery has failed");
                let _ = result.send(Err(closed));
            }
        });
        PendingCommit(pending)
    }
}

impl Drop for Sender {
    /// An aborted task might be running on another thread, and must take no further request.
    fn drop(&mut self) {
        self.close();
    }
}

fn now_ms() -> i64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64
}
