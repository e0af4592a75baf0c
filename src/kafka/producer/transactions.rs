//! Kafka transactions, which make events and the witness record visible together.
//!
//! `init_transactions` ends any transaction that an earlier producer with the same
//! `transactional.id` has left open, and fences that producer (Kafka, KIP-98).

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rdkafka::error::RDKafkaErrorCode::{OperationTimedOut, TopicAuthorizationFailed};
use rdkafka::error::{KafkaError, KafkaResult};
use rdkafka::producer::{BaseRecord, Producer as _};
use tokio::sync::oneshot;

use super::Producer;
use super::commits::{
    ABORT_FAILED, COMMIT_FAILED, CommitOutcome, EncodedWitness, FENCE_FAILED, PendingCommit, failed,
};
use super::delivery_errors::witness_denied;
use super::polled::{NO_EVENT, PolledProducer};
use crate::error::{Cause, Error, Result};
use crate::kafka::workarounds::end_txn;

/// How long a Kafka transaction stays open while more events are waiting. Each commit pauses
/// publishing for about 15 ms.
pub(crate) const TRANSACTION_MAX: Duration = Duration::from_millis(200);
/// The timeout of each blocking librdkafka call. Between calls, the thread checks whether the
/// caller has cancelled.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest time for which an unreachable broker delays the end of a session.
const ABORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the `transactional.id` for a replication slot, which lets a new worker fence the
/// previous one. A physical copy of the database has the same id, but its worker fences only after
/// the startup checks have allowed it to stream.
pub fn transactional_id(prefix: &str, system_identifier: &str, slot: &str) -> String {
    format!("{prefix}/{system_identifier}/{slot}")
}

/// Returns whether a transaction call failed for lack of an ACL on the `transactional.id`.
pub(in crate::kafka) fn is_denied(e: &Error) -> bool {
    e.typed_cause() == Some(&Cause::TransactionalIdDenied)
}

/// Returns whether the call's [`PendingCommit`] was dropped.
type IsCancelled<'a> = &'a dyn Fn() -> bool;

impl Producer {
    /// Fences any other producer with this `transactional.id`, and begins the first transaction.
    pub(crate) async fn fence(&self) -> Result<()> {
        if let Some(sender) = &self.sender {
            return sender.fence().done().await.map(drop);
        }
        self.in_thread(|producer, is_cancelled| {
            let initialize = || producer.inner.init_transactions(CALL_TIMEOUT);
            retry(is_cancelled, initialize).map_err(|e| failed(FENCE_FAILED, &e))?;
            begin(producer)
        })
        .done()
        .await
    }

    /// Writes the witness record and commits the transaction. Every event in it must have been acknowledged, and nothing
    /// may be sent meanwhile.
    pub(crate) fn commit(&self, witness: Option<EncodedWitness>) -> PendingCommit {
        if let (Some(sender), Some(witness)) = (&self.sender, &witness) {
            return sender.commit(witness);
        }
        self.batcher.lock().is_opening = true;
        let retry_backoff = end_txn::retry_backoff(&self.config);
        self.in_thread(move |producer, is_cancelled| {
            if let Some(EncodedWitness { topic, key, value }) = &witness {
                let record = BaseRecord::with_opaque_to(topic, NO_EVENT)
                    .partition(0)
                    .key(key.as_bytes())
                    .payload(&value[..]);
                let sent = producer.send(record);
                sent.map_err(|(e, _)| {
                    failed(&format!("could not write to witness topic {topic}"), &e)
                })?;
            }
            wait_for(is_cancelled, || {
                (producer.inner.in_flight_count() <= 0).then_some(())
            })?;
            if let Some(why) = producer.queue().without_offset.get() {
                return Err(Error::transient(why.clone()));
            }
            let began = Instant::now();
            let commit = || producer.inner.commit_transaction(CALL_TIMEOUT);
            retry(is_cancelled, commit).map_err(|e| match (e.rdkafka_error_code(), &witness) {
                // The events are acknowledged, so their topics are allowed.
                (Some(TopicAuthorizationFailed), Some(witness)) => {
                    Error::transient(witness_denied(&producer.kafka, &witness.topic))
                }
                _ => failed(COMMIT_FAILED, &e),
            })?;
            let ended = Instant::now();
            if producer.has_sent.swap(false, Ordering::Relaxed) {
                producer.commits.fetch_add(1, Ordering::Relaxed);
            }
            if ended - began >= retry_backoff
                && wait_for(is_cancelled, || end_txn::was_repeated(producer, ended))?
            {
                return Ok(CommitOutcome::NeedsNewEpoch);
            }
            begin(producer).map(|()| CommitOutcome::Continued)
        })
    }

    /// Aborts the open transaction, so that it does not block `read_committed` consumers. If that
    /// fails, the next worker aborts it, or the broker does after `transaction.timeout.ms`.
    pub(crate) async fn abort(&self) {
        let mut abort = match &self.sender {
            Some(sender) => sender.abort(),
            None => self.in_thread(|producer, _| {
                let aborted = producer.inner.abort_transaction(ABORT_TIMEOUT);
                aborted.map_err(|e| failed(ABORT_FAILED, &e))?;
                Ok(CommitOutcome::NeedsNewEpoch)
            }),
        };
        if let Ok(Err(e)) = tokio::time::timeout(ABORT_TIMEOUT, abort.done()).await {
            tracing::debug!("{}", e.line());
        }
    }

    fn in_thread<T: Send + 'static>(
        &self,
        act: impl FnOnce(&PolledProducer, IsCancelled) -> Result<T> + Send + 'static,
    ) -> PendingCommit<T> {
        let (client, (result, receiver)) = (self.client.clone(), oneshot::channel());
        tokio::task::spawn_blocking(move || {
            let outcome = act(&client, &|| result.is_closed());
            let _ = result.send(outcome);
        });
        PendingCommit(receiver)
    }
}

/// Polls `condition` until it holds or the commit is cancelled. The `rdkafka` crate's flush is
/// avoided because it waits for the next event, which another thread may have taken; that costs 0.1
/// s each time.
fn wait_for<T>(is_cancelled: IsCancelled, condition: impl Fn() -> Option<T>) -> Result<T> {
    let began = Instant::now();
    while !is_cancelled() {
        if let Some(value) = condition() {
            return Ok(value);
        }
        std::thread::sleep(
            (began.elapsed() / 8).clamp(Duration::from_micros(100), Duration::from_millis(20)),
        );
    }
    Err(Error::transient(
        "the commit of the Kafka transaction was cancelled",
    ))
}

fn begin(producer: &PolledProducer) -> Result<()> {
    let begun = producer.inner.begin_transaction();
    begun.map_err(|e| failed("could not begin a Kafka transaction", &e))
}

/// Repeats a call until it succeeds, fails permanently or is cancelled. Each call resumes the same
/// operation (librdkafka, `rd_kafka_commit_transaction`).
fn retry(is_cancelled: IsCancelled, call: impl Fn() -> KafkaResult<()>) -> KafkaResult<()> {
    while let Err(e) = call() {
        let is_retriable = match &e {
            KafkaError::Transaction(e) => {
                e.is_retriable() && !e.is_fatal() && !e.txn_requires_abort()
            }
            other => matches!(other, KafkaError::Flush(OperationTimedOut)),
        };
        if !is_retriable || is_cancelled() {
            return Err(e);
        }
    }
    Ok(())
}
