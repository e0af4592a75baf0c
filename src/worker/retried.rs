//! With `delivery = "exactly_once"`: which parked events the last Kafka transaction has delivered. After a crash the database may
//! still have them.

use serde::{Deserialize, Serialize};

use crate::config::Config;
use crate::error::{Error, Result};
use crate::kafka::transactions::WitnessRecord;
use crate::kafka::witness;
use crate::postgres::time::postgres_micros;
use crate::state::parked::Parked;

#[derive(Debug, Clone)]
pub(crate) struct Delivered {
    key: String,
    record: Record,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Record {
    /// So that an aborted one does not count: see [`witness::read_value`].
    in_transaction: bool,
    /// Their ids, and the times of their commits: tables that were made anew count from the beginning.
    delivered: Vec<(i64, i64)>,
}

fn name(event: &Parked) -> (i64, i64) {
    (event.id, postgres_micros(event.committed_at))
}

impl Delivered {
    /// # Errors
    /// As [`witness::read`].
    pub(crate) async fn read(config: &Config, system_identifier: &str) -> Result<Self> {
        let key = witness::Record::key(&config.postgres.slot, system_identifier) + "/parked";
        let value = witness::read_value(config, &key).await?;
        let record = value.and_then(|value| serde_json::from_slice(&value).ok()).unwrap_or_default();
        Ok(Delivered { key, record })
    }

    pub(crate) fn has(&self, event: &Parked) -> bool {
        self.record.delivered.contains(&name(event))
    }

    /// The record of the transaction that delivers these.
    ///
    /// # Errors
    /// A bug.
    pub(crate) fn followed_by(&self, topic: &str, events: &[Parked]) -> Result<WitnessRecord> {
        let record = Record { in_transaction: true, delivered: events.iter().map(name).collect() };
        let value = serde_json::to_vec(&record).map_err(|e| Error::bug("the witness").because(e))?;
        Ok(WitnessRecord { topic: topic.to_owned(), key: self.key.clone(), value })
    }
}
