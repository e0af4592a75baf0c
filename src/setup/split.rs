//! Lets an adopted copy of a slot continue a part of that slot's stream, as `docs/scaling.md`
//! describes: it owes what its origin owed for these rows, and nothing else.

use tokio_postgres::{Client, Transaction};

use crate::config::{Config, TableConfig, qualified};
use crate::core::Lsn;
use crate::error::{ErrorKind, Result};
use crate::kafka::Cluster;
use crate::kafka::admin::topics::is_other_cluster;
use crate::outbox::slot_changes;
use crate::postgres::catalog::{descriptor::Descriptor, event::EventSql, row_filters::RowFilters};
use crate::state::context::Context;
use crate::state::rows::acknowledged::{Heap, SlotState};
use crate::state::rows::standing::{Standing, Standings};
use crate::state::slot::position;
use crate::state::slot::split::{self, Split, TableShare};
use crate::state::undelivered::not_streamed;

/// Returns the slot that the configured one was copied from in order to split it.
///
/// PostgreSQL does not record that. It is the stopped slot at the same LSN that has published the
/// same table to the same topics, and only a slot with a row filter has one.
pub(super) async fn find_origin(ctx: &Context<'_>) -> Result<Option<SlotState>> {
    let (client, config) = (ctx.client(), ctx.config);
    if !config.postgres.row_filter {
        return Ok(None);
    }
    let now = ctx.describe().await?;
    for name in split::possible_origins(client, ctx.slot_name()).await? {
        let origin = match SlotState::find(client, &name).await {
            Err(e) if e.kind != ErrorKind::Transient => continue,
            found => found?,
        };
        let row = &origin.row;
        let has_published = |table: &TableConfig| {
            let mut topics = row.partitions.keys();
            topics.any(|topic| table.topic.may_route_to(topic))
        };
        let mut shared = config.tables.clone();
        shared.retain(|table| row.descriptor.table(&table.name()).is_some());
        if !row.descriptor.shares_table(&now) || !shared.iter().all(has_published) {
            continue;
        }
        let kafka = Cluster::new(&config.kafka).preflight(Vec::new()).await?;
        if !is_other_cluster(
            row.kafka_cluster.as_deref().unwrap_or_default(),
            &kafka.cluster,
        ) {
            return Ok(Some(origin));
        }
    }
    Ok(None)
}

/// Carries over what `origin` still owes. The stored rows that the new slot will not stream must be
/// recorded already; this deletes the entries of those that `origin` has delivered, and returns
/// their number.
pub(super) async fn carry_over(
    transaction: &Transaction<'_>,
    reader: &mut Client,
    config: &Config,
    now: &Descriptor,
    origin: &SlotState,
) -> Result<u64> {
    let (slot, row) = (&config.postgres.slot, &origin.row);
    let split = Split {
        origin: &origin.slot,
        copy: slot,
    };
    position::lock_descriptor(transaction, &origin.slot).await?;
    // Keys stay in their partitions, even if a topic has grown.
    let cluster = row.kafka_cluster.as_deref().unwrap_or_default();
    position::record_kafka(transaction, slot, cluster, &row.partitions).await?;

    // A row that is still in the origin is not delivered, even if the copy cannot decode it because
    // its publication is newer.
    let mut origin_config = config.clone();
    origin_config.postgres.slot.clone_from(&origin.slot);
    (origin_config.postgres.publication).clone_from(&row.publication);
    let origin_now = position::describe(transaction, &origin_config).await?;
    let pending = origin.confirmed..Lsn::from(u64::MAX);
    slot_changes::store_pending_ids(transaction, reader, &origin_config, &origin_now, pending)
        .await?;

    let filters = RowFilters::of(transaction, config).await?;
    let origin_filters = RowFilters::of(transaction, &origin_config).await?;
    let mut delivered = 0;
    for table in &config.tables {
        let found = origin_now.table(&table.name());
        let Some(oid) = found
            .filter(|found| row.carries(found))
            .map(|found| found.oid)
        else {
            continue;
        };
        let event = &EventSql::read(transaction, table, oid).await?;
        let share = TableShare {
            table,
            event,
            publication: &config.postgres.publication,
            filter: &filters.condition(oid),
        };
        split.carry_events(transaction, &share).await?;

        let standings = Standings::read(transaction, &[&origin.slot], table, oid).await?;
        let is_owed = standings.any(&origin_filters.condition(oid), |standing| match standing {
            Standing::NotStreamed | Standing::Unproven | Standing::Disputed => true,
            // The quarantined events that could move are no longer the origin's.
            Standing::Parked | Standing::PartialDeadLetter => true,
            Standing::Skipped
            | Standing::Pollers
            | Standing::DeadLetter
            | Standing::Released
            | Standing::Bypassed
            | Standing::Polled
            | Standing::Acknowledged => false,
        });
        let mut untraced = Heap::of(transaction, table, now).await?;
        untraced.retain(|heap| !heap.is_traced(row, &origin_now));
        let untraced = Vec::from_iter(untraced.iter().map(|heap| heap.oid.to_string())).join(",");
        let rows = format!(
            "SELECT {} FROM {} r",
            not_streamed::entry(event),
            qualified(table)
        );
        let (column, identity) = slot_changes::identity(event);
        let owed = format!(
            "{rows} WHERE {is_owed} OR r.tableoid = ANY ('{{{untraced}}}')
             UNION ALL {rows} WHERE {identity} IN (SELECT {column} FROM pg_temp.coming WHERE table_oid = {oid})"
        );
        delivered += split.forget_delivered(transaction, event, &owed).await?;
    }
    split.carry_progress(transaction).await?;
    Ok(delivered)
}
