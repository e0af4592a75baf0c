//! The retry record, which lists the parked events that were published with `delivery =
//! "exactly_once"`.
//!
//! It is written to the witness topic in the same Kafka transaction as the events. That prevents
//! duplicates if the database still has them after a crash, or has them again after a failover to a
//! lagging standby server.

use serde::Deserialize;
use serde_json::json;
use tokio_postgres::Client;

use crate::config::{Config, WitnessConfig};
use crate::error::Result;
use crate::kafka::transactions::EncodedWitness;
use crate::kafka::witness;
use crate::postgres::time::postgres_micros;
use crate::state::facts::identify_by_sql;
use crate::state::parked::{ParkedCopy, ParkedKey, RetryMark};

/// The retry record covers at most this many keys, because every transaction writes all of it.
const KEYS_MAX: usize = 200;

#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct RetryRecord {
    #[serde(skip)]
    topic: String,
    #[serde(skip)]
    key: String,
    /// The id and commit time of each event of the last transaction. Older releases know only this field.
    delivered: Vec<(i64, i64)>,
    /// The last published event of each key, oldest first.
    #[serde(default)]
    marks: Vec<RetryMark>,
}

impl RetryRecord {
    /// Reads the retry record from the witness topic. Returns `None` unless events are published in
    /// transactions.
    pub(crate) async fn read(config: &Config, client: &Client) -> Result<Option<Self>> {
        let (WitnessConfig::Kafka { topic }, true) = (&config.witness, config.kafka.exactly_once)
        else {
            return Ok(None);
        };
        let server = identify_by_sql(client).await?;
        let key = witness::WitnessRecord::key(&config.postgres.slot, &server.system.identifier)
            + "/parked";
        let value = witness::read_value(config, &key).await?;
        let mut record: Self = value
            .and_then(|value| serde_json::from_slice(&value).ok())
            .unwrap_or_default();
        if record.marks.is_empty() {
            record.marks.extend(
                record
                    .delivered
                    .last()
                    .map(|&(id, time)| RetryMark(id, time, None)),
            );
        }
        Ok(Some(RetryRecord {
            topic: topic.clone(),
            key,
            ..record
        }))
    }

    pub(crate) fn marks(&self) -> &[RetryMark] {
        &self.marks
    }

    /// Returns the record for the transaction that publishes these events of a key.
    pub(crate) fn with(&self, key: &ParkedKey, events: &[ParkedCopy]) -> Self {
        let mut next = self.clone();
        next.delivered = events
            .iter()
            .map(|event| (event.id, postgres_micros(event.committed_at)))
            .collect();
        next.marks
            .retain(|RetryMark(id, ..)| key.ids.binary_search(id).is_err());
        next.marks.extend(events.last().map(|last| {
            RetryMark(
                last.id,
                postgres_micros(last.committed_at),
                Some(last.ordinal),
            )
        }));
        next.marks
            .drain(..next.marks.len().saturating_sub(KEYS_MAX));
        next
    }

    pub(crate) fn encode(&self) -> EncodedWitness {
        // `in_transaction` keeps an aborted record from counting: see `witness::read_value`.
        let value =
            json!({ "in_transaction": true, "delivered": self.delivered, "marks": self.marks });
        EncodedWitness {
            topic: self.topic.clone(),
            key: self.key.clone(),
            value: value.to_string().into_bytes(),
        }
    }
}
