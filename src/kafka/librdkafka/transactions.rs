//! Runs librdkafka's blocking transaction calls on other threads.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rdkafka::error::RDKafkaErrorCode::{OperationTimedOut, TopicAuthorizationFailed};
use rdkafka::error::{KafkaError, KafkaResult};
use rdkafka::producer::{BaseRecord, Producer as _};
use tokio::sync::oneshot;

use super::end_txn;
use crate::error::{Error, Result};
use crate::kafka::producer::commits::{
    ABORT_FAILED, ABORT_TIMEOUT, COMMIT_FAILED, CommitOutcome, EncodedWitness, FENCE_FAILED,
    PendingCommit, failed,
};
use crate::kafka::producer::delivery_errors::witness_denied;
use crate::kafka::producer::polled::{NO_EVENT, PolledProducer};

/// The timeout of each blocking librdkafka call. Between calls, the thread checks whether the
/// caller has cancelled.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns whether the call's [`PendingCommit`] was dropped.
type IsCancelled<'a> = &'a dyn Fn() -> bool;

pub(super) fn fence(client: &Arc<PolledProducer>) -> PendingCommit {
    in_thread(client, |producer, is_cancelled| {
        let initialize = || producer.inner.init_transactions(CALL_TIMEOUT);
        retry(is_cancelled, initialize).map_err(|e| failed(FENCE_FAILED, &e))?;
        begin(producer).map(|()| CommitOutcome::Continued)
    })
}

/// `retry_backoff` is the shortest time that a commit with a repeated request can take.
pub(super) fn commit(
    client: &Arc<PolledProducer>,
    witness: Option<EncodedWitness>,
    retry_backoff: Duration,
) -> PendingCommit {
    in_thread(client, move |producer, is_cancelled| {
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

pub(super) fn abort(client: &Arc<PolledProducer>) -> PendingCommit {
    in_thread(client, |producer, _| {
        let aborted = producer.inner.abort_transaction(ABORT_TIMEOUT);
        aborted.map_err(|e| failed(ABORT_FAILED, &e))?;
        Ok(CommitOutcome::NeedsNewEpoch)
    })
}

fn in_thread(
    client: &Arc<PolledProducer>,
    act: impl FnOnce(&PolledProducer, IsCancelled) -> Result<CommitOutcome> + Send + 'static,
) -> PendingCommit {
    let (client, (result, receiver)) = (client.clone(), oneshot::channel());
    tokio::task::spawn_blocking(move || {
        let outcome = act(&client, &|| result.is_closed());
        let _ = result.send(outcome);
    });
    PendingCommit(receiver)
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
