//! Reads the position row.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;
use tokio_postgres::types::Json;
use tokio_postgres::{Client, GenericClient};

use crate::config::Config;
use crate::core::router::Partitioner;
use crate::core::start_check::Persisted;
use crate::core::{Diagnostic, Lsn};
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::kafka::topics::{ClusterMetadata, check_partition_counts, kafka_changed};
use crate::postgres::catalog::descriptor::{Descriptor, PartitionDefinition, TableDefinition};
use crate::postgres::sql_error;
use crate::state::refusal::LastRefusal;
use crate::state::{audit, schema};

/// A slot's row in `outbox_tailer.position`.
#[derive(Debug, Clone)]
pub(crate) struct PositionRow {
    pub system_identifier: String,
    pub timeline: u32,
    pub publication: String,
    pub descriptor: Descriptor,
    pub confirmed: Lsn,
    pub epoch: i64,
    /// The worker instance that acquired this epoch, or `None` if no worker has started yet.
    pub instance: Option<String>,
    pub kafka_cluster: Option<String>,
    pub partitions: BTreeMap<String, i32>,
    /// The partitioners that the stream has used. The last is the current one.
    pub partitioners: Vec<Partitioner>,
    pub refusal: Option<LastRefusal>,
    /// Set if `handover --seal` has ended streaming from this slot.
    pub seal: Option<Seal>,
}

/// The audit detail that `handover --seal` writes, to be read on the server to which the database
/// moves.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Seal {
    /// Whether the data files are those of the old server, as after `pg_upgrade`, so that
    /// transaction ids keep their meaning. False after a dump and restore, or in a logical copy.
    pub same_files: bool,
    /// When `handover --seal` ended the stream, in seconds since 1970.
    pub at: f64,
    /// A checksum of each table's rows, all of which were delivered, by table name. `None` if
    /// `--seal` has only stopped the worker and has not verified delivery yet.
    pub held: Option<BTreeMap<String, String>>,
}

impl PositionRow {
    /// Returns whether the slot has streamed every row that the table's current definition
    /// publishes. After an upgrade only the OID is compared, because row filters are then stored
    /// differently.
    pub(crate) fn carries(&self, now: &TableDefinition) -> bool {
        let is_upgraded = self.seal.as_ref().is_some_and(|seal| seal.same_files);
        let is_known = || {
            self.descriptor
                .tables
                .values()
                .flatten()
                .any(|was| was.oid == now.oid)
        };
        self.descriptor.covers(now) || (is_upgraded && is_known())
    }

    /// Returns whether every row of a partition was streamed or is recorded as not streamed.
    pub(crate) fn traces(&self, leaf: &str, now: &PartitionDefinition) -> bool {
        self.descriptor
            .leaves
            .get(leaf)
            .is_some_and(|was| was.traced)
            && !self.was_detached(leaf, now)
    }

    /// Returns whether a partition was detached and reattached. An upgrade rewrites the catalogs,
    /// which does not count.
    pub(crate) fn was_detached(&self, leaf: &str, now: &PartitionDefinition) -> bool {
        let is_upgraded = self.seal.as_ref().is_some_and(|seal| seal.same_files);
        self.descriptor
            .leaves
            .get(leaf)
            .is_some_and(|was| !is_upgraded && !was.is_same(now))
    }

    /// Returns the recorded topics that a configured topic pattern can still produce, without those
    /// that the configuration names.
    pub(crate) fn discovered_topics(&self, config: &Config) -> Vec<String> {
        let named = config.topics();
        let patterns = || {
            config
                .entries()
                .map(|table| &table.topic)
                .filter(|topic| topic.fixed().is_none())
        };
        let may_be = |topic: &&String| {
            !named.contains(topic) && patterns().any(|pattern| pattern.may_route_to(topic))
        };
        self.partitions.keys().filter(may_be).cloned().collect()
    }

    /// Returns a refusal if the configured partitioner is not the recorded one.
    pub(crate) fn check_partitioner(&self, config: &Config) -> Result<()> {
        let recorded = self.partitioners.last().copied().unwrap_or_default().name();
        let configured = config.kafka.partitioner.name();
        if configured == recorded {
            return Ok(());
        }
        let changed = format!("kafka.partitioner is {configured}, but the stream uses {recorded}");
        let risk =
            "keys would move to other partitions, where new events can overtake unconsumed ones";
        let restore = format!("set it to {recorded} again, at least until a lost slot is replaced");
        let changed = Diagnostic::new(changed).with_detail(risk);
        Err(kafka_changed(changed.with_hint(restore)))
    }

    /// Returns the partition count to use for each topic, or a refusal if keys would move.
    pub(crate) fn placement(
        &self,
        config: &Config,
        now: &ClusterMetadata,
    ) -> Result<BTreeMap<String, i32>> {
        self.check_partitioner(config)?;
        check_partition_counts(self.kafka_cluster.as_deref(), &self.partitions, now)
    }

    /// Returns the fields that the start check needs.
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

/// Reads the position row of a slot. Fails if schema `outbox_tailer` is missing, too old or too
/// new.
pub(crate) async fn read(client: &impl GenericClient, slot: &str) -> Result<Option<PositionRow>> {
    schema::check(client).await?;
    read_unchecked(client, slot).await
}

/// Reads the position row even if schema `outbox_tailer` is too old, because no migration has
/// changed this table yet.
pub(crate) async fn read_to_migrate(client: &Client, slot: &str) -> Result<Option<PositionRow>> {
    match schema::check(client).await {
        Err(e) if e.kind != ErrorKind::Usage => Err(e),
        _ => read_unchecked(client, slot).await,
    }
}

async fn read_unchecked(client: &impl GenericClient, slot: &str) -> Result<Option<PositionRow>> {
    let sql = format!(
        "SELECT system_identifier, timeline, publication, descriptor, confirmed_lsn, epoch, kafka_cluster,
                partitions, refusal, instance, {}, {}
         FROM outbox_tailer.position WHERE slot = $1",
        audit::seal_sql(),
        audit::PARTITIONERS_SQL
    );
    let row = client.query_opt(&sql, &[&slot]).await;
    let row = row.map_err(|e| sql_error("could not read the position row", e))?;
    row.map(|row| {
        let Json(descriptor) = row.try_get(3).map_err(unreadable)?;
        let Json(partitions) = row.try_get(7).map_err(unreadable)?;
        let seal: Option<Json<Seal>> = row.try_get(10).map_err(unreadable)?;
        let Json(partitioners) = row.try_get(11).map_err(unreadable)?;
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
            partitioners,
            refusal: row.get::<_, Option<Value>>(8).map(LastRefusal::read),
            instance: row.get(9),
            seal: seal.map(|Json(seal)| seal),
        })
    })
    .transpose()
}

fn unreadable(e: tokio_postgres::Error) -> Error {
    Error::refusal(Refusal::Schema, "could not parse the position row, which another version of outbox-tailer might have written").with_source(e)
}
