//! Fences the producers that a slot had before `kafka.transactional_id_prefix` changed.
//!
//! Kafka fences only producers with the same `transactional.id`. The witness record therefore names the prefix, and a worker
//! writes that record before it publishes under a new one.

use super::Producer;
use super::transactions::{is_denied, transactional_id};
use crate::config::{Config, KafkaConfig};
use crate::core::Diagnostic;
use crate::error::{Error, Result};
use crate::kafka::witness::WitnessRecord;

/// The suffixes of the transactional ids that a worker uses: for the stream, and for retrying parked events.
const WORKER_PURPOSES: [&str; 2] = ["", "/parked"];

/// A prefix that differs from the configured one, and under which a worker might still be publishing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PreviousPrefix {
    pub prefix: String,
    /// Whether the witness record shows that the prefix was used. A worker with the default prefix leaves no trace before its
    /// first commit.
    pub is_certain: bool,
}

impl PreviousPrefix {
    /// Returns the prefix of the worker that wrote `witness`, unless it is the configured one or transactions are not used.
    pub(crate) fn of(kafka: &KafkaConfig, witness: Option<&WitnessRecord>) -> Option<Self> {
        let recorded = witness.and_then(|record| record.transactional_id_prefix.as_deref());
        let prefix = recorded.unwrap_or(KafkaConfig::DEFAULT_PREFIX);
        (kafka.exactly_once && prefix != kafka.transactional_id_prefix).then(|| PreviousPrefix {
            prefix: prefix.to_owned(),
            is_certain: recorded.is_some() || witness.is_some_and(|record| record.in_transaction),
        })
    }

    /// Fences the worker's producers with this prefix, which also aborts their open transactions. Only the holder of the slot may
    /// do that.
    pub(crate) async fn fence(&self, config: &Config, system_identifier: &str) -> Result<()> {
        let id = transactional_id(&self.prefix, system_identifier, &config.postgres.slot);
        for purpose in WORKER_PURPOSES {
            let id = Some(format!("{id}{purpose}"));
            let (producer, _) = Producer::connect(config, id).await?;
            match producer.fence().await {
                // Nothing shows that the prefix was used, and this Kafka user could not have used it.
                Err(e) if is_denied(&e) && !self.is_certain => return Ok(()),
                Err(e) if is_denied(&e) => return Err(Error::transient(self.denied())),
                fenced => fenced?,
            }
        }
        if self.is_certain {
            tracing::info!(
                previous = self.prefix,
                current = config.kafka.transactional_id_prefix,
                "kafka.transactional_id_prefix has changed: fenced the producers with the previous prefix"
            );
        }
        Ok(())
    }

    /// Describes the problem that the Kafka user may not use this prefix.
    pub(crate) fn denied(&self) -> Diagnostic {
        let prefix = &self.prefix;
        Diagnostic::new("cannot fence the worker that published before kafka.transactional_id_prefix changed")
            .with_detail(format!("this Kafka user is not authorized to use transactional ids that begin with {prefix}"))
            .with_hint(format!(
                "grant the Write and Describe ACLs on the TransactionalId prefix {prefix} until a worker has started with the new prefix"
            ))
            .with_hint("or stop every worker, and run one with delivery = \"at_least_once\" until it has published an event")
    }
}
