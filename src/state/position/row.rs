//! What the position row says.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;
use tokio_postgres::types::Json;
use tokio_postgres::{Client, GenericClient};

use crate::catalog::descriptor::{Descriptor, Leaf, Table};
use crate::config::Config;
use crate::core::Lsn;
use crate::core::start_check::Persisted;
use crate::error::{Error, Kind, Refusal, Result};
use crate::postgres::sql_error;
use crate::state::refusal::LastRefusal;
use crate::state::{audit, schema};

/// What the position row says.
#[derive(Debug, Clone)]
pub(crate) struct PositionRow {
    pub system_identifier: String,
    pub timeline: u32,
    pub publication: String,
    pub descriptor: Descriptor,
    pub confirmed: Lsn,
    pub epoch: i64,
    /// Who took the slot for this epoch; `None` before the first.
    pub instance: Option<String>,
    pub kafka_cluster: Option<String>,
    pub partitions: BTreeMap<String, i32>,
    pub refusal: Option<LastRefusal>,
    /// The stream has ended here on purpose.
    pub seal: Option<Seal>,
}

/// What `handover --seal` has left in the audit record, to be read on the server to which that moves.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Seal {
    /// The tables are the same files as then, as after an upgrade: numbers of transactions mean what they
    /// meant. Not so after a dump and its restore, or in a logical copy.
    pub same_files: bool,
    /// When it was written, in seconds since 1970.
    pub at: f64,
    /// The sum of what each table held, by its name: all of it was delivered. `None`: nobody has made sure of
    /// that yet, `--seal` has only kept the worker away.
    pub held: Option<BTreeMap<String, String>>,
}

impl PositionRow {
    /// Whether the slot has carried all of a table, as it is `now`. An upgrade writes filters in another way.
    pub(crate) fn carries(&self, now: &Table) -> bool {
        let is_upgraded = self.seal.as_ref().is_some_and(|seal| seal.same_files);
        let is_known = || self.descriptor.tables.values().flatten().any(|was| was.oid == now.oid);
        self.descriptor.carries(now) || (is_upgraded && is_known())
    }

    /// Whether every row of a partition was streamed or is on record, as it is `now`. An upgrade writes the
    /// catalogs anew, and keeps the files.
    pub(crate) fn traces(&self, leaf: &str, now: &Leaf) -> bool {
        self.descriptor.leaves.get(leaf).is_some_and(|was| was.traced) && !self.was_detached(leaf, now)
    }

    /// Whether a partition was detached for a while, as it is `now`.
    pub(crate) fn was_detached(&self, leaf: &str, now: &Leaf) -> bool {
        let is_upgraded = self.seal.as_ref().is_some_and(|seal| seal.same_files);
        self.descriptor.leaves.get(leaf).is_some_and(|was| !is_upgraded && !was.is_same(now))
    }

    /// The topics that rows have led to, and still may, besides those that the configuration names.
    pub(crate) fn met(&self, config: &Config) -> Vec<String> {
        let named = config.topics();
        let patterns =
            || config.tables.iter().map(|table| &table.topic).filter(|topic| topic.fixed().is_none());
        let may_be =
            |topic: &&String| !named.contains(topic) && patterns().any(|pattern| pattern.may_be(topic));
        self.partitions.keys().filter(may_be).cloned().collect()
    }

    /// What the start check wants to know.
    pub(crate) fn persisted(&self) -> Persisted<'_> {
        Persisted {
            system_identifier: &self.system_identifier,
            timeline: self.timeline,
            position: self.confirmed,
            epoch: self.epoch,
            instance: self.instance.as_deref().unwrap_or_default(),
        }
    }
}

/// Reads the row of a slot.
///
/// # Errors
/// A mistake when the worker's tables are not there, a refusal when a newer version made them.
pub(crate) async fn read(client: &impl GenericClient, slot: &str) -> Result<Option<PositionRow>> {
    schema::check(client).await?;
    read_unchecked(client, slot).await
}

/// The same before an older schema is migrated: no migration has changed this table yet.
///
/// # Errors
/// A refusal when a newer version made the worker's tables.
pub(crate) async fn read_to_migrate(client: &Client, slot: &str) -> Result<Option<PositionRow>> {
    match schema::check(client).await {
        Err(e) if e.kind != Kind::Mistake => Err(e),
        _ => read_unchecked(client, slot).await,
    }
}

async fn read_unchecked(client: &impl GenericClient, slot: &str) -> Result<Option<PositionRow>> {
    let sql = format!(
        "SELECT system_identifier, timeline, publication, descriptor, confirmed_lsn, epoch, kafka_cluster,
                partitions, refusal, instance, {}
         FROM outbox_tailer.position WHERE slot = $1",
        audit::seal_sql()
    );
    let row = client.query_opt(&sql, &[&slot]).await;
    let row = row.map_err(|e| sql_error("could not read the position row", e))?;
    row.map(|row| {
        let Json(descriptor) = row.try_get(3).map_err(unreadable)?;
        let Json(partitions) = row.try_get(7).map_err(unreadable)?;
        let seal: Option<Json<Seal>> = row.try_get(10).map_err(unreadable)?;
        Ok(PositionRow {
            system_identifier: row.get(0),
            timeline: u32::try_from(row.get::<_, i64>(1))
                .map_err(|_| Error::bug("the timeline in the position row is out of range"))?,
            publication: row.get(2),
            descriptor,
            confirmed: row.get(4),
            epoch: row.get(5),
            kafka_cluster: row.get(6),
            partitions,
            refusal: row.get::<_, Option<Value>>(8).map(LastRefusal::read),
            instance: row.get(9),
            seal: seal.map(|Json(seal)| seal),
        })
    })
    .transpose()
}

fn unreadable(e: tokio_postgres::Error) -> Error {
    Error::refusal(Refusal::Schema, "could not parse the position row, which another version of outbox-tailer might have written").because(e)
}
