//! The results and errors of transaction calls, which are the same with both senders.

use std::time::Duration;

use rdkafka::error::KafkaError;
use rdkafka::error::RDKafkaErrorCode::{
    self, Fenced, InvalidProducerEpoch, MessageSizeTooLarge, ProducerFenced,
    TransactionalIdAuthorizationFailed,
};
use tokio::sync::oneshot;

use crate::error::{Cause, Error, Refusal, Result};

pub(in crate::kafka) const FENCE_FAILED: &str =
    "could not fence the previous transactional Kafka producer";
pub(in crate::kafka) const COMMIT_FAILED: &str = "could not commit the Kafka transaction";
pub(in crate::kafka) const ABORT_FAILED: &str = "could not abort the Kafka transaction";
/// The longest time for which an unreachable broker delays the end of a session.
pub(in crate::kafka) const ABORT_TIMEOUT: Duration = Duration::from_secs(2);

/// A serialized witness record, with its topic and key.
pub(crate) struct EncodedWitness {
    pub topic: String,
    pub key: String,
    pub value: Vec<u8>,
}

/// The state of the producer after a successful Kafka commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub(crate) enum CommitOutcome {
    /// The next transaction is open.
    Continued,
    /// A copy of the EndTxn request may still arrive, so the client must be replaced: see `kafka::librdkafka::end_txn`.
    NeedsNewEpoch,
}

/// A Kafka commit, or another transaction call, that is in progress. Dropping it cancels librdkafka's
/// retries.
pub(crate) struct PendingCommit(pub(in crate::kafka) oneshot::Receiver<Result<CommitOutcome>>);

impl PendingCommit {
    /// Returns a call that has failed before it began.
    pub(super) fn failed(error: Error) -> Self {
        let (result, pending) = oneshot::channel();
        let _ = result.send(Err(error));
        PendingCommit(pending)
    }

    /// Waits for the result. After an error, it is unknown whether the transaction was committed.
    /// Cancel-safe.
    pub(crate) async fn done(&mut self) -> Result<CommitOutcome> {
        let ended = |_| Error::bug("the Kafka transaction task ended without a result");
        (&mut self.0).await.map_err(ended)?
    }
}

/// Describes a failed transaction call of librdkafka.
pub(in crate::kafka) fn failed(what: &str, e: &KafkaError) -> Error {
    describe(what, e.rdkafka_error_code(), e)
}

/// Describes a transaction call of the built-in sender that a broker has rejected.
pub(in crate::kafka) fn rejected(what: &str, code: RDKafkaErrorCode) -> Error {
    describe(what, Some(code), &code)
}

fn describe(what: &str, code: Option<RDKafkaErrorCode>, e: &dyn std::fmt::Display) -> Error {
    match code {
        Some(TransactionalIdAuthorizationFailed) => Error::transient(what)
            .because("this Kafka user is not authorized to use the transactional.id")
            .with_hint("grant the Write and Describe ACLs on the TransactionalId prefix in kafka.transactional_id_prefix (by default outbox-tailer), or set that key to a prefix that is allowed")
            .with_cause(Cause::TransactionalIdDenied),
        // A commit begins only after all of its events are acknowledged.
        Some(MessageSizeTooLarge) => Error::refusal(Refusal::Kafka, what)
            .because("the witness record, which lists the events that one PostgreSQL transaction has parked or dead-lettered, is too large")
            .with_hint("raise max.message.bytes of the witness topic and message.max.bytes in [kafka.properties], then restart the worker"),
        Some(ProducerFenced | InvalidProducerEpoch | Fenced) => Error::transient(format!(
            "{what}: another producer has taken over the transactional.id, or the transaction exceeded transaction.timeout.ms"
        )),
        _ => Error::transient(what).because(e),
    }
}
