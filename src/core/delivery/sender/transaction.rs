//! The producer's identity, and the state of its Kafka transaction.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::core::delivery::progress::Seq;

/// Stands for the witness record, which follows every event.
pub const WITNESS: Seq = Seq::MAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    pub producer_id: i64,
    pub epoch: i16,
}

/// A request to the coordinator. If it gets no answer, call `Sender::call_lost`.
#[derive(Debug, Clone, PartialEq)]
pub enum Call {
    /// Its answer goes to `Sender::initialized`.
    InitProducerId,
    /// Its answer goes to `Sender::added`.
    AddPartitions(Identity, Vec<(Arc<str>, i32)>),
    /// Its answer goes to `Sender::ended`.
    End { identity: Identity, commits: bool },
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Completion {
    /// The next transaction is open.
    Continued,
    /// No transaction may follow in this epoch.
    Closed,
}

/// Whether more events can join the open transaction without delaying those that it has.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Intake {
    /// They can, because its first records cannot be sent yet.
    Free,
    /// That depends on the coordinator's answer, so the caller should wait for it.
    Undecided,
    /// They would need requests of their own.
    Over,
}

#[derive(Clone, Copy, PartialEq, Default)]
pub(super) enum Phase {
    /// The sender must not fence its predecessor yet.
    #[default]
    Unfenced,
    Initializing,
    Open,
    /// The commit waits for the witness record's acknowledgement.
    Witnessing,
    /// An EndTxn that commits has been sent.
    Committing {
        was_lost: bool,
    },
    Aborting,
    Finished,
}

#[derive(Default)]
pub(super) struct Transaction {
    pub identity: Option<Identity>,
    /// The witness partition. Without one, there are no transactions.
    pub witness: Option<usize>,
    /// Whether the coordinator has rejected the witness partition, so that it must not hold up events.
    pub is_witness_rejected: bool,
    pub phase: Phase,
    /// When the last commit began.
    pub commit_began: Duration,
    /// The partitions of the open transaction, and those of the outstanding request.
    pub added: BTreeSet<usize>,
    pub adding: Vec<usize>,
    pub failures: u32,
    /// Since when the coordinator has answered CONCURRENT_TRANSACTIONS.
    pub busy_since: Option<Duration>,
    pub retry_at: Duration,
}

impl Transaction {
    pub(super) fn new(witness: Option<usize>) -> Self {
        Transaction {
            witness,
            phase: witness.map_or(Phase::Initializing, |_| Phase::Unfenced),
            ..Transaction::default()
        }
    }

    /// Returns the witness partition while a commit is in progress.
    pub(super) fn committing(&self) -> Option<usize> {
        let is_committing = matches!(self.phase, Phase::Witnessing | Phase::Committing { .. });
        self.witness.filter(|_| is_committing)
    }

    /// Returns whether a batch may be sent to this partition.
    pub(super) fn covers(&self, index: usize) -> bool {
        self.witness.is_none() || self.added.contains(&index)
    }
}
