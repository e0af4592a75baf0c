//! Passes each call of the producer to the engine of its sender.

use std::sync::Arc;
use std::time::Instant;

use self::Engine::{Builtin, Librdkafka};
use super::commits::{EncodedWitness, PendingCommit};
use super::connections::LedPartitions;
use super::polled::PolledProducer;
use super::reports::ReportQueue;
use super::statistics::ProducerStatistics;
use crate::core::progress::Seq;
use crate::core::record::Record;
use crate::core::sender::transaction::Intake;
use crate::core::session_state::Report;
use crate::error::{Error, Result};
use crate::kafka::admin::metadata::Leaders;
use crate::kafka::librdkafka::Clients;
use crate::kafka::sender::{Sender, Shared};

pub(super) enum Engine {
    Builtin(Sender),
    Librdkafka(Box<Clients>),
}

impl Engine {
    pub(super) fn push(&self, seq: Seq, record: &Record<'_>, is_oversized: bool) {
        match self {
            Builtin(sender) => sender.push(seq, record, is_oversized),
            Librdkafka(clients) => clients.push(seq, record, is_oversized),
        }
    }

    pub(super) fn dispatch(&self, more_follow: bool) {
        match self {
            Builtin(sender) => sender.dispatch(),
            Librdkafka(clients) => clients.dispatch(more_follow),
        }
    }

    pub(super) fn set_caller_polls(&self, enabled: bool) -> bool {
        match self {
            Builtin(_) => false,
            Librdkafka(clients) => {
                clients.set_caller_polls(enabled);
                enabled
            }
        }
    }

    /// Returns when the caller must dispatch a batch that lingers.
    pub(super) fn lingers_until(&self) -> Option<Instant> {
        match self {
            Builtin(_) => None,
            Librdkafka(clients) => clients.lingers_until(),
        }
    }

    pub(super) fn take_reports(&self, queue: &ReportQueue, into: &mut Vec<Report>) {
        match self {
            Builtin(_) => queue.take(into),
            Librdkafka(clients) => clients.take_reports(into),
        }
    }

    pub(super) fn close(&self) {
        match self {
            Builtin(sender) => sender.close(),
            Librdkafka(clients) => clients.close(),
        }
    }

    pub(super) fn fence(&self) -> PendingCommit {
        match self {
            Builtin(sender) => sender.fence(),
            Librdkafka(clients) => clients.fence(),
        }
    }

    pub(super) fn intake(&self) -> Intake {
        match self {
            Builtin(sender) => sender.intake(),
            Librdkafka(_) => Intake::Over, // it does not report when it adds partitions
        }
    }

    pub(super) fn commit(&self, witness: Option<EncodedWitness>) -> PendingCommit {
        match (self, witness) {
            (Builtin(sender), Some(witness)) => sender.commit(&witness),
            (Builtin(_), None) => PendingCommit::failed(only_for_commands()),
            (Librdkafka(clients), witness) => clients.commit(witness),
        }
    }

    pub(super) fn abort(&self) -> PendingCommit {
        match self {
            Builtin(sender) => sender.abort(),
            Librdkafka(clients) => clients.abort(),
        }
    }

    pub(super) fn replace_client(&mut self) -> Result<Arc<PolledProducer>> {
        match self {
            Builtin(_) => Err(only_for_commands()),
            Librdkafka(clients) => clients.replace_first(),
        }
    }

    pub(super) fn disable_pool(&mut self) {
        match self {
            Builtin(_) => {}
            Librdkafka(clients) => clients.disable_pool(),
        }
    }

    pub(super) fn spread(&mut self, topics: &Leaders) {
        match self {
            Builtin(sender) => sender.prepare(topics),
            Librdkafka(clients) => clients.spread(topics),
        }
    }

    /// Takes note of the leaders, and returns whether [`Engine::needs`] might have changed.
    pub(super) fn follow_leaders(&mut self, topics: &Leaders) -> bool {
        match self {
            Builtin(_) => false, // the prober passes each result on once
            Librdkafka(clients) => clients.follow_leaders(topics),
        }
    }

    pub(super) fn limit_batches(&mut self, topic: &str, bytes: usize) {
        match self {
            Builtin(sender) => sender.limit_batches(topic, bytes),
            Librdkafka(clients) => clients.limit_batches(topic, bytes),
        }
    }

    pub(super) fn has_unresolved(&self, topic: &str) -> bool {
        match self {
            Builtin(sender) => sender.has_unresolved(topic),
            Librdkafka(clients) => clients.has_unresolved(topic),
        }
    }

    /// Returns how many of a topic's partitions the engine would wait for, even if they no longer exist.
    pub(super) fn bound_partitions(&self, topic: &str) -> usize {
        match self {
            Builtin(_) => 0,
            Librdkafka(clients) => clients.bound_partitions(topic),
        }
    }

    /// Returns the librdkafka clients besides the observer.
    pub(super) fn other_clients(&self) -> &[Arc<PolledProducer>] {
        match self {
            Builtin(_) => &[],
            Librdkafka(clients) => clients.others(),
        }
    }

    /// Returns the brokers to which the observer writes, and then those of each other client.
    pub(super) fn needs(&self) -> Vec<LedPartitions> {
        match self {
            Builtin(_) => vec![LedPartitions::new()],
            Librdkafka(clients) => clients.needs(),
        }
    }

    /// Returns what the built-in sender knows about its connections, which the observer cannot probe.
    pub(super) fn builtin(&self) -> Option<&Arc<Shared>> {
        match self {
            Builtin(sender) => Some(&sender.shared),
            Librdkafka(_) => None,
        }
    }

    /// Fails if the engine can deliver nothing more, for a reason that no delivery report gives.
    pub(super) fn check(&self) -> Result<()> {
        match self {
            Builtin(sender) => sender.shared.check(),
            Librdkafka(clients) => clients.check(),
        }
    }

    pub(super) fn statistics(&self) -> ProducerStatistics {
        match self {
            Builtin(sender) => sender.shared.statistics(),
            Librdkafka(clients) => clients.statistics(),
        }
    }
}

fn only_for_commands() -> Error {
    Error::bug("the built-in sender received a call that only a command's producer supports")
}
