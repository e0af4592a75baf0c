//! Commits the Kafka transactions of `delivery = "exactly_once"`, each with a witness record.

use crate::config::Config;
use crate::core::Relay;
use crate::core::start_check::Checkpoint;
use crate::error::{Error, Result};
use crate::kafka::Producer;
use crate::kafka::producer::commits::{CommitOutcome, EncodedWitness, PendingCommit};
use crate::kafka::witness::WitnessRecord;

#[derive(Default)]
pub(crate) struct Transactions {
    witness_topic: String,
    slot: String,
    /// The prefix of the `transactional.id`, as the witness record names it.
    prefix: Option<String>,
    /// The witness record of the next commit.
    prepared: Option<Checkpoint>,
    pub(super) commit: Option<PendingCommit>,
    /// The number of ignored inserts into other tables when the tables were last checked.
    checked_inserts: u64,
}

impl Transactions {
    /// Returns `None` unless events are published in Kafka transactions.
    pub(crate) fn new(config: &Config) -> Option<Self> {
        let topic = config.witness.topic()?;
        config.kafka.exactly_once.then(|| Transactions {
            witness_topic: topic.to_owned(),
            slot: config.postgres.slot.clone(),
            prefix: config.kafka.recorded_prefix(),
            ..Self::default()
        })
    }

    /// Sets the witness record of the next commit. Returns `false` if the caller must check the
    /// tables before it commits, because inserts were ignored.
    ///
    /// The witness record covers those inserts too. If `init` has added their table, the next session
    /// would skip them as published.
    pub(super) fn prepare(&mut self, checkpoint: Checkpoint, relay: &Relay) -> bool {
        self.prepared = Some(checkpoint);
        let ignored = relay.ignored().other_tables;
        std::mem::replace(&mut self.checked_inserts, ignored) == ignored
    }

    /// Adds the prepared witness record to the open transaction, and starts to commit that.
    pub(super) fn commit(&mut self, producer: &Producer) -> Result<()> {
        if let Some(checkpoint) = self.prepared.take() {
            let record = WitnessRecord {
                transactional_id_prefix: self.prefix.clone(),
                ..WitnessRecord::new(&self.slot, checkpoint, true)
            };
            self.commit = Some(producer.commit(Some(EncodedWitness {
                topic: self.witness_topic.clone(),
                key: WitnessRecord::key(&record.slot, &record.system_identifier),
                value: serde_json::to_vec(&record).map_err(|e| {
                    Error::bug("could not serialize the witness record").with_source(e)
                })?,
            })));
        }
        Ok(())
    }

    /// Waits for the result of the commit in progress, if there is one. This is cancel-safe.
    pub(super) async fn committed(&mut self) -> Option<Result<CommitOutcome>> {
        let result = self.commit.as_mut()?.done().await;
        self.commit = None;
        Some(result)
    }
}
