//! Reads the position row.

use std::{collections::BTreeMap, time::SystemTime};

use serde::de::DeserializeOwned;
use tokio_postgres::Row;

use crate::config::{Config, SenderChoice};
use crate::core::Step;
use crate::core::{Diagnostic, Lsn, quote::Command, record::Partitioner, start_check::Persisted};
use crate::error::{Error, Refusal, Result};
use crate::kafka::admin::topics::{
    ClusterMetadata, check_cluster, check_partition_counts, kafka_changed,
};
use crate::postgres::catalog::descriptor::{Descriptor, PartitionDefinition, TableDefinition};
use crate::postgres::{Query, apply, from_row};
use crate::state::audit::{AuditDetail as _, SenderDetail, partitioners_sql, seal_sql, sender_sql};
use crate::state::schema::Shape;
use crate::state::slot::refusal::LastRefusal;

/// An expression for the transaction that last wrote the position row, other than to record a refusal. After a failover it
/// shows which outbox rows are older: see [`crate::state::slot::forks`]. NULL if an earlier release recorded the refusal.
pub(crate) const WRITTEN_BY_SQL: &str = "CASE WHEN position.refusal IS NULL THEN position.xmin::text ELSE position.refusal->>'row_xmin' END";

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
    /// The value of [`WRITTEN_BY_SQL`].
    pub written_by: Option<String>,
    pub kafka_cluster: Option<String>,
    pub partitions: BTreeMap<String, i32>,
    /// The partitioners that the stream has used. The last is the current one.
    pub partitioners: Vec<Partitioner>,
    /// The sender that was chosen when the stream was created. The configuration can override it.
    pub sender: Option<SenderChoice>,
    pub refusal: Option<LastRefusal>,
    /// Set if `handover --seal` has ended streaming from this slot.
    pub seal: Option<Seal>,
}

/// The [`crate::state::audit::SealDetail`] as it is read on the server to which the database
/// moves.
#[derive(Debug, Clone, serde::Deserialize)]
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
        self.descriptor.covers(now)
            || self.is_upgraded() && self.descriptor.by_oid(now.oid).is_some()
    }

    /// Returns the recorded OID of a table, or a usage error if the table is not set up.
    pub(crate) fn table_oid(&self, name: &str) -> Result<u32> {
        let missing = || Error::usage(format!("table {name} is not set up"));
        Ok(self.descriptor.table(name).ok_or_else(missing)?.oid)
    }

    fn is_upgraded(&self) -> bool {
        self.seal.as_ref().is_some_and(|seal| seal.same_files)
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
        !self.is_upgraded()
            && self
                .descriptor
                .leaves
                .get(leaf)
                .is_some_and(|was| !was.is_same(now))
    }

    /// Returns the recorded topics that a configured topic pattern can still produce, without those
    /// that the configuration names.
    pub(crate) fn discovered_topics(&self, config: &Config) -> Vec<String> {
        let named = config.topics();
        let mut topics = Vec::from_iter(self.partitions.keys().cloned());
        topics.retain(|topic| {
            !named.contains(topic)
                && config
                    .entries()
                    .any(|table| table.topic.fixed().is_none() && table.topic.may_route_to(topic))
        });
        topics
    }

    /// Returns a refusal if the configured partitioner is not the recorded one.
    pub(crate) fn check_partitioner(&self, config: &Config) -> Result<()> {
        let recorded = self.partitioners.last().copied().unwrap_or_default().name();
        let configured = config.kafka.partitioner.name();
        if configured == recorded {
            return Ok(());
        }
        Err(kafka_changed(
            Diagnostic::new(format!("kafka.partitioner is {configured}, but the stream uses {recorded}"))
                .with_detail("keys would move to other partitions, where new events can overtake unconsumed ones")
                .with_hint(format!("set it to {recorded} again, at least until a lost slot is replaced, and restart the worker")),
        ))
    }

    /// Returns the partition count to use for each topic, or a refusal if keys would move.
    pub(crate) fn placement(
        &self,
        config: &Config,
        now: &ClusterMetadata,
    ) -> Result<BTreeMap<String, i32>> {
        self.check_partitioner(config)?;
        check_cluster(self.kafka_cluster.as_deref(), now)?;
        check_partition_counts(&config.kafka, &self.partitions, now)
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

/// Reads the position row of a slot. Fails if schema `outbox_tailer` is missing or too new, or if the
/// slot's stream needs an upgrade of it.
///
/// A slot without a row needs a setup instead. Advising `init` for it would start a stream beside pollers.
pub(crate) async fn read(client: &impl Query, slot: &str) -> Result<Option<PositionRow>> {
    let shape = Shape::read(client).await?;
    if shape == Shape::Earlier && read_unchecked(client, slot, shape).await?.is_none() {
        return Ok(None);
    }
    shape.require_current()?;
    read_unchecked(client, slot, shape).await
}

/// Works like [`read`], for a command that needs a slot that `init` has set up.
pub(crate) async fn require(client: &impl Query, slot: &str) -> Result<PositionRow> {
    read(client, slot).await?.ok_or_else(|| {
        Error::usage(format!(
            "replication slot {slot} has no position row in this database"
        ))
        .with_step(Step::run(Command::tailer("init")).followed_by(" to set it up"))
    })
}

/// Reads the position row even before an upgrade, which keeps this table. Without the
/// schema, there is no row.
pub(crate) async fn read_to_migrate(
    client: &impl Query,
    slot: &str,
) -> Result<Option<PositionRow>> {
    match Shape::read(client).await? {
        Shape::Missing => Ok(None),
        shape => read_unchecked(client, slot, shape).await,
    }
}

async fn read_unchecked(
    client: &impl Query,
    slot: &str,
    shape: Shape,
) -> Result<Option<PositionRow>> {
    let sql = format!(
        "SELECT *, {} AS seal, {} AS partitioners, ({}) AS sender, {WRITTEN_BY_SQL} AS written_by
         FROM outbox_tailer.position WHERE slot = $1",
        seal_sql(shape),
        partitioners_sql(),
        sender_sql()
    );
    let Some(row): Option<Row> = client
        .optional("read the position row", &sql, &[&slot])
        .await?
    else {
        return Ok(None);
    };
    let timeline: i64 = row.get("timeline");
    Ok(Some(PositionRow {
        system_identifier: row.get("system_identifier"),
        timeline: timeline
            .try_into()
            .map_err(|_| Error::bug("the timeline in the position row is out of range"))?,
        publication: row.get("publication"),
        descriptor: parse(&row, "descriptor")?,
        confirmed: row.get("confirmed_lsn"),
        epoch: row.get("epoch"),
        instance: row.get("instance"),
        written_by: row.get("written_by"),
        kafka_cluster: row.get("kafka_cluster"),
        partitions: parse(&row, "partitions")?,
        partitioners: parse(&row, "partitioners")?,
        sender: (row.get::<_, Option<_>>("sender"))
            .and_then(|it| SenderDetail::from_stored(it).choice),
        refusal: row.get::<_, Option<_>>("refusal").map(LastRefusal::read),
        seal: parse(&row, "seal")?,
    }))
}

fn parse<T: DeserializeOwned>(row: &Row, column: &str) -> Result<T> {
    serde_json::from_value(row.get::<_, Option<_>>(column).unwrap_or_default()).map_err(|e| {
        Error::refusal(Refusal::Schema, "could not parse the position row, which another version of outbox-tailer might have written").with_source(e)
    })
}

/// The part of the position row that is displayed.
#[apply(from_row)]
#[derive(Debug, Clone)]
pub(crate) struct PositionView {
    pub confirmed: Lsn,
    pub updated_at: SystemTime,
    /// The commit time of the last event at or before `confirmed`.
    pub committed_at: Option<SystemTime>,
    pub instance: Option<String>,
    pub epoch: i64,
}

/// Reads the position row, or returns `None` if it is missing, unreadable, or locked for longer
/// than `lock_timeout`.
///
/// `to_local_clock` converts the server's times to the caller's clock.
pub(crate) async fn read_view(
    client: &impl Query,
    slot: &str,
    to_local_clock: impl Fn(SystemTime) -> SystemTime,
) -> Option<PositionView> {
    let sql = "SELECT confirmed_lsn AS confirmed, updated_at, last_commit_at AS committed_at, instance, epoch
               FROM outbox_tailer.position WHERE slot = $1";
    let mut view: PositionView = client
        .optional("read the position row", sql, &[&slot])
        .await
        .ok()??;
    view.updated_at = to_local_clock(view.updated_at);
    view.committed_at = view.committed_at.map(to_local_clock);
    Some(view)
}
