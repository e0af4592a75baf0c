//! The rows that passes can no longer compare with Kafka, and that only an operator can release.
//!
//! # Which rows are incomparable
//!
//! - Its record might have expired before the first pass, an update or a rewrite, or while no pass ran for longer
//!   than the topic's `retention.ms`. If that setting is unknown, or `retention.bytes` has removed a new record,
//!   the event is listed instead.
//! - Compaction might have removed its record, but nothing proves that.
//! - Its dead letter might have expired, might be in an earlier dead-letter topic, or is in a topic that the worker
//!   may not read.
//! - It precedes a new topic, cluster, key, id column or format of the value, an accepted loss, or `cutover
//!   --after-id`. An updated row can precede any change.
//! - Its payload was blanked, and a failover can have reused its id.
//!
//! Only their transaction ids are stored, as ranges, which also keep the rows in between.

use tokio_postgres::Client;

use crate::config::{Config, qualified};
use crate::error::Result;
use crate::outbox::reading::READ_TABLE;
use crate::postgres::Query;
use crate::postgres::page_ranges::PageRanges;
use crate::state::milestones;
use crate::state::rows::condition::Condition;
use crate::state::rows::standing::{Standing, Standings};
use crate::state::rows::verification::{self, VerifiedTable};
use crate::state::slot::position;
use crate::state::tables::{self, Scope};
use crate::state::undelivered::unverified::Listed;

/// Returns the condition for a slot's incomparable rows that are neither listed nor released. `standings`
/// show the rows of `cutover --after-id` only for the first of their slots, for which `is_first` is set.
pub(super) async fn unlisted_rows(
    client: &Client,
    slot: &str,
    verified: Option<&VerifiedTable>,
    standings: &Standings,
    is_first: bool,
) -> Result<Condition> {
    let release = verification::last_release(client, slot).await?;
    let is_streamed = standings.any("true", |standing| standing != Standing::Polled);
    let in_ranges = verified.map_or(Condition::FALSE, |it| it.incomparable.condition(release));
    let rows = in_ranges.and(&Condition::new(is_streamed));
    // `cutover --after-id` only assumes that the poller has delivered the rows up to that id.
    if let Some(is_assumed) = standings.is_polled_up_to_last_id().filter(|_| is_first)
        && !milestones::is_released_since_cutover(client, slot).await?
    {
        return Ok(rows.or(&Condition::new(is_assumed)));
    }
    Ok(rows)
}

/// Counts the rows that `unverified --release --incomparable` would release now. Returns `None` if the role may
/// not read them.
pub(crate) async fn count_incomparable(client: &Client, config: &Config) -> Result<Option<u64>> {
    match count(client, config).await {
        Err(e) if e.sqlstate() == Some("42501") => Ok(None),
        counted => counted.map(Some),
    }
}

async fn count(client: &Client, config: &Config) -> Result<u64> {
    let slot = &config.postgres.slot;
    let config = tables::expand(client, config, Scope::Streamed).await?;
    let row = position::require(client, slot).await?;
    let stored = verification::read(client, slot).await?;
    let mut count = 0;
    for table in &config.tables {
        let Some(oid) = row.descriptor.table(&table.name()).map(|it| it.oid) else {
            continue;
        };
        let mut standings = Standings::without_state(client, table, oid)
            .await?
            .for_pruning();
        standings.read_state(client, &[slot], table).await?;
        let mut verified = stored.iter().flat_map(|it| &it.cursor.tables);
        let verified = verified.find(|it| it.oid == oid);
        let mut rows = unlisted_rows(client, slot, verified, &standings, true).await?;
        if stored.is_some() {
            let event = &standings.event;
            let is_listed = Listed::Incomparable.rows(slot, oid, &event.id, &event.key);
            rows = rows.or(&Condition::new(is_listed));
        }
        for range in PageRanges::read(client, oid).await?.conditions {
            let sql = format!(
                "SELECT count(*) FROM {} r WHERE {range} AND {rows}",
                qualified(table)
            );
            count += client.one::<u64>(READ_TABLE, &sql, &[]).await?;
        }
    }
    Ok(count)
}
