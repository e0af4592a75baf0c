//! Reports that the database might have lost published events, and that a sequence issues their ids again.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::timeout;
use tokio_postgres::Client;

use super::observe::status::SharedStatus;
use super::task::{AbortOnDrop, spawn};
use crate::config::{Config, WitnessConfig};
use crate::core::start_check::Server;
use crate::error::{Error, Result};
use crate::kafka::witness;
use crate::outbox::reused_ids::{NumberedTable, find_reused_ids, numbered_tables};
use crate::outbox::topic::high_watermarks;
use crate::outbox::topics::routed_topics;
use crate::outbox::unproven::PassedWatermark;
use crate::state::slot::forks::Forks;
use crate::state::slot::position::PositionRow;

/// The longest that one request to Kafka may delay a start.
const KAFKA_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts a search in the background if the database might have lost published events. Call it
/// before the worker takes over the position row. Evidence of a loss is recorded in `status`.
///
/// `is_older_copy` means that the start check found this server to lack published events.
pub(super) async fn search(
    config: &Config,
    client: &Client,
    server: &Server,
    row: &PositionRow,
    is_older_copy: bool,
    status: SharedStatus,
) -> Result<Option<AbortOnDrop<()>>> {
    let tables = numbered_tables(client, config).await?;
    let timeline = server.system.timeline;
    let is_promoted = row.timeline < timeline;
    if tables.is_empty() && !is_promoted && !is_older_copy {
        return Ok(None);
    }
    let slot = &config.postgres.slot;
    let witness = timeout(
        KAFKA_TIMEOUT,
        witness::read(config, &server.system.identifier),
    )
    .await;
    let witness = witness.ok().and_then(Result::ok).flatten();
    let mut forks = Forks::find(
        client,
        slot,
        server,
        Some(row),
        witness.as_ref(),
        is_older_copy,
    )
    .await?;
    if forks.current().is_some_and(|fork| fork.is_certain) {
        status.lock().lost_commits.record(timeline);
    }
    let since = PassedWatermark::find(client, slot, row.confirmed, Vec::new())
        .await?
        .and_then(|passed| passed.since);
    // Earlier forks were reported when they were current, and the worker's own records since would look like reuse.
    if forks.current().is_none() || tables.is_empty() {
        return Ok(None);
    }
    let routed = timeout(KAFKA_TIMEOUT, routed_topics(config)).await;
    let mut topics =
        routed.map_err(|_| Error::transient("Kafka did not list its topics in time"))??;
    topics.extend(config.topics());
    topics.extend(row.discovered_topics(config));
    // The records that this worker is about to publish must not count as older ones.
    let ends = high_watermarks(&config.kafka, BTreeSet::new(), topics.clone());
    if let Ok(Ok(ends)) = timeout(KAFKA_TIMEOUT, ends).await {
        forks.set_end_offsets(&ends);
    }
    // Nothing else would show that a promoted standby was behind.
    let warns_if_unknown = config.witness == WitnessConfig::None && is_promoted;
    let config = config.clone();
    let forks = Vec::from_iter(forks.current().cloned());
    Ok(Some(spawn(async move {
        let overlapping = overlapping_tables(&tables, &topics);
        for found in find_reused_ids(&config, tables, forks, &topics, since).await {
            if !overlapping.contains(&found.table) {
                if !found.ids.is_empty() {
                    status.lock().lost_commits.record_reused_ids(timeline);
                } else if found.is_sequence_behind {
                    status.lock().lost_commits.record(timeline);
                }
            }
            let (table, setval, warning) = (&found.table, &found.setval, found.warning());
            if found.is_certain || found.is_sequence_behind {
                tracing::error!(table, setval, "{warning}");
            } else if found.is_suspected() || (warns_if_unknown && found.incomplete.is_some()) {
                tracing::warn!(table, setval, "{warning}");
            }
        }
        tracing::info!("finished checking whether event ids are reused");
    })))
}

/// Returns the names of the tables that share a topic with a table that has another counter. The same
/// ids recur there anyway, and are no evidence of a loss.
fn overlapping_tables(tables: &[NumberedTable], topics: &BTreeSet<String>) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for topic in topics {
        let writers = Vec::from_iter(
            tables
                .iter()
                .filter(|it| it.table.topic.may_route_to(topic)),
        );
        let has_one_counter = writers
            .windows(2)
            .all(|pair| pair[0].sequence().is_some() && pair[0].sequence() == pair[1].sequence());
        if !has_one_counter {
            names.extend(writers.into_iter().map(NumberedTable::name));
        }
    }
    names
}
