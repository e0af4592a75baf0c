//! Kafka transactions, which make events and the witness record visible together.
//!
//! InitProducerId ends any transaction that an earlier producer with the same
//! `transactional.id` has left open, and fences that producer (Kafka, KIP-98).

use std::time::Duration;

use super::Producer;
use super::commits::{ABORT_TIMEOUT, EncodedWitness, PendingCommit};
use crate::core::sender::transaction::Intake;
use crate::error::{Cause, Error, Result};

/// How long a Kafka transaction stays open while more events are waiting. Each commit pauses
/// publishing for about 15 ms.
pub(crate) const TRANSACTION_MAX: Duration = Duration::from_millis(200);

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

impl Producer {
    /// Fences any other producer with this `transactional.id`, and begins the first transaction.
    pub(crate) async fn fence(&self) -> Result<()> {
        self.engine.fence().done().await.map(drop)
    }

    /// Returns whether the open transaction should take more events. [`Producer::reported`] returns when that changes.
    pub(crate) fn intake(&self) -> Intake {
        self.engine.intake()
    }

    /// Writes the witness record and commits the transaction. Every event in it must have been acknowledged, and nothing
    /// may be sent meanwhile.
    pub(crate) fn commit(&self, witness: Option<EncodedWitness>) -> PendingCommit {
        self.engine.commit(witness)
    }

    /// Aborts the open transaction, so that it does not block `read_committed` consumers. If that
    /// fails, the next worker aborts it, or the broker does after `transaction.timeout.ms`.
    pub(crate) async fn abort(&self) {
        let mut abort = self.engine.abort();
        if let Ok(Err(e)) = tokio::time::timeout(ABORT_TIMEOUT, abort.done()).await {
            tracing::debug!("{}", e.line());
        }
    }
}
