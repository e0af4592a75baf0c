//! Reads from the worker's tables which rows should be in Kafka by now, where, and how old they can be.

pub(super) mod retyped;

use std::collections::BTreeMap;
use std::time::Duration;

use tokio_postgres::{Client, Transaction};

use super::listed::ListedEvents;
use crate::config::{Config, TableConfig};
use crate::core::Lsn;
use crate::core::fork::Fork;
use crate::core::record::Partitioner;
use crate::error::{ErrorKind, Result};
use crate::outbox::catch_up::wait_until_published;
use crate::outbox::topic::TopicReader;
use crate::output::note;
use crate::postgres::Query;
use crate::postgres::catalog::row_filters::RowFilters;
use crate::postgres::xid::{FullXid, Xid};
use crate::state::audit::Destinations;
use crate::state::chronology::Chronology;
use crate::state::rows::ages::RowAges;
use crate::state::rows::verification;
use crate::state::rows::watermark::{self, Watermark, WatermarkTime};
use crate::state::slot::mappings::Mappings;
use crate::state::slot::position::destinations::EarlierDestinations;
use crate::state::slot::{forks, position};
use crate::state::{audit, milestones};

/// The state of the stream at the time of the snapshot in which the rows are read.
#[derive(Default)]
pub(super) struct StreamHistory {
    /// Every compared row was committed before this LSN.
    pub wal_end: String,
    /// The position after waiting for the worker, or `None` if the slot is not set up.
    pub position: Option<Lsn>,
    pub filters: RowFilters,
    /// The partitioners that can have placed records, with any partition count. It is empty if keys
    /// have never moved.
    pub earlier_partitioners: Vec<Partitioner>,
    pub earlier_destinations: EarlierDestinations,
    pub mappings: Mappings,
    pub ages: RowAges,
    pub forks: Vec<Fork>,
    /// The transaction ids below which rows need no record, by topic.
    accepted_losses: BTreeMap<String, i64>,
    /// The slot's entries in `outbox_tailer.unverified`, if there are missing events among them.
    pub missing_list: Option<ListedEvents>,
    /// The partition counts that the worker's partitioner uses, or would use.
    partition_counts: BTreeMap<String, i32>,
    next_xid: FullXid,
    /// Rows of transactions with a smaller id are confirmed.
    pub confirmed_before: i64,
    /// When the stream was first set up, in milliseconds since 1970.
    set_up_ms: Option<i64>,
    /// The transaction that first set the stream up, or 0.
    pub set_up_xid: i64,
    pub chronology: Chronology,
    watermarks: Vec<WatermarkTime>,
}

impl StreamHistory {
    /// Waits up to `wait` for a running worker to confirm every row in `snapshot`, unless the caller
    /// knows an LSN before which its rows were committed.
    pub(super) async fn read(
        client: &Client,
        snapshot: &Transaction<'_>,
        config: &Config,
        committed_before: Option<Lsn>,
        wait: Duration,
    ) -> Result<Self> {
        let slot = &config.postgres.slot;
        let sql = "SELECT pg_current_wal_insert_lsn(), pg_snapshot_xmax(pg_current_snapshot())::text::bigint,
                          to_regclass('outbox_tailer.position') IS NOT NULL,
                          EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = $1 AND active)";
        let (wal_end, next_xid, has_schema, is_active) = snapshot
            .one("read the state of the stream", sql, &[slot])
            .await?;
        let is_for_pruning = committed_before.is_some();
        let wal_end = committed_before.unwrap_or(wal_end);
        let mut history = StreamHistory {
            wal_end: wal_end.to_string(),
            next_xid,
            chronology: Chronology::read(client).await?,
            ..Self::default()
        };
        let waits = has_schema && is_active && !is_for_pruning && !wait.is_zero();
        if waits && position::confirmed(client, slot).await?.is_some() {
            match wait_until_published(client, slot, wal_end, wait).await {
                Err(e) if e.kind == ErrorKind::Transient => note(&e.line()),
                waited => waited?,
            }
        }
        if has_schema && let Some(row) = position::read(client, slot).await? {
            history.position = Some(row.confirmed);
            history.confirmed_before = if row.confirmed >= wal_end {
                i64::MAX
            } else {
                let watermark =
                    Watermark::find(client, slot, row.confirmed, Duration::ZERO).await?;
                watermark.map_or(0, |watermark| watermark.xid.0)
            };
            let (set_up_ms, were_keys_moved) = audit::overview(client, slot).await?;
            history.set_up_ms = set_up_ms;
            let chronology = &history.chronology;
            let set_up = milestones::set_up(client, slot).await?;
            history.set_up_xid = set_up.map_or(0, |xid| xid.0);
            let destinations = Destinations::read(client, slot).await?;
            history.earlier_destinations = destinations.earlier(client, config, &row).await?;
            history.mappings = Mappings::read(client, config, &row).await?;
            let ages = RowAges::read(client, slot, &row).await?;
            history.ages = ages.with_statistics(client, slot).await?;
            history
                .ages
                .distrust_before(updates_since(client, config, chronology).await?);
            history.forks = forks::stored(client, slot).await?;
            if is_for_pruning {
                history.mappings.require_used()?;
                // A pass raises no alarm over an accepted loss.
                for (topic, xid) in milestones::accepted_losses(client, slot).await? {
                    history.accepted_losses.insert(topic, xid.0);
                }
            }
            if were_keys_moved || row.check_partitioner(config).is_err() {
                history.earlier_partitioners = row.partitioners;
            }
            history.partition_counts = row.partitions;
            history.watermarks = watermark::snapshots(client, slot).await?;
            if !is_for_pruning
                && let Some(verified) = verification::read(client, slot).await?
                && verified.status.unverified_events.contains_key("missing")
            {
                history.missing_list = Some(ListedEvents::read(client, config).await?);
            }
            history.filters = RowFilters::of(client, config).await?;
        }
        let counts = &mut history.partition_counts;
        let is_known = |table: &TableConfig| {
            table
                .topic
                .fixed()
                .is_some_and(|topic| counts.contains_key(topic))
        };
        if !config.tables.iter().all(is_known) {
            for (topic, count) in TopicReader::run(&config.kafka, TopicReader::topics).await? {
                counts.entry(topic).or_insert(count);
            }
        }
        Ok(history)
    }

    /// Returns the transaction id below which a pass expects no record in the topic.
    pub(super) fn excused_before(&self, topic: &str) -> Option<i64> {
        self.accepted_losses.get(topic).copied()
    }

    pub(super) fn partition_count(&self, topic: &str) -> i32 {
        self.partition_counts
            .get(topic)
            .map_or(1, |&count| count.max(1))
    }

    /// Widens a row's 32-bit `xmin` to the newest transaction id before the snapshot with those bits.
    pub(super) fn widen(&self, xmin: i64) -> i64 {
        Xid(xmin as u32).before(self.next_xid).0
    }

    /// Returns the earliest time at which a streamed event can have been committed, given the id of
    /// the transaction that inserted it, if that is known.
    pub(super) fn earliest_commit_ms(&self, xid: Option<i64>) -> i64 {
        let earlier = (self.watermarks).partition_point(|it| Some(it.xmax.0) <= xid);
        let taken_ms = self.watermarks[..earlier].last().map(|it| it.at_ms);
        taken_ms.or(self.set_up_ms).unwrap_or(i64::MIN)
    }

    /// Returns a time by which a transaction had ended.
    pub(super) fn latest_commit_ms(&self, xid: i64) -> i64 {
        let later = self.watermarks.partition_point(|it| it.xmin.0 <= xid);
        self.watermarks.get(later).map_or(i64::MAX, |it| it.at_ms)
    }

    /// Works like [`Self::earliest_commit_ms`] for the time at which the event was published. That is much
    /// later if no worker was running.
    pub(super) fn earliest_publication_ms(&self, xid: Option<i64>) -> i64 {
        let started_ms = xid.and_then(|xid| self.ages.published_after_ms(FullXid(xid)));
        (self.earliest_commit_ms(xid)).max(started_ms.unwrap_or(i64::MIN))
    }
}

/// Returns the transaction since which the publication has included updates, or [`FullXid::MAX`] if it does not.
async fn updates_since(
    client: &Client,
    config: &Config,
    chronology: &Chronology,
) -> Result<FullXid> {
    let sql = "SELECT xmin FROM pg_publication WHERE pubname::text = $1 AND pubupdate";
    let name = &config.postgres.publication;
    let xmin = client
        .optional("read the publication", sql, &[name])
        .await?;
    Ok(xmin.map_or(FullXid::MAX, |xmin| chronology.of_catalog_row(xmin)))
}
