//! Warns that a sequence issues ids again after the database has lost published events.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::timeout;
use tokio_postgres::Client;

use super::task::{AbortOnDrop, spawn};
use crate::config::{Config, WitnessConfig};
use crate::core::start_check::Server;
use crate::error::{Error, Result};
use crate::kafka::witness;
use crate::outbox::reused_ids::{find_reused_ids, numbered_tables, routed_topics};
use crate::outbox::topic::high_watermarks;
use crate::outbox::unproven::PassedWatermark;
use crate::state::forks::Forks;
use crate::state::position::PositionRow;

/// The longest that one request to Kafka may delay a start.
const KAFKA_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts a search in the background if the database might have lost published events. Call it
/// before the worker takes over the position row.
///
/// `is_older_copy` means that the start check found this server to lack published events.
pub(super) async fn search(
    config: &Config,
    client: &Client,
    server: &Server,
    row: &PositionRow,
    is_older_copy: bool,
) -> Result<Option<AbortOnDrop<()>>> {
    let tables = numbered_tables(client, config).await?;
    if tables.is_empty() {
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
    let since = PassedWatermark::find(client, slot, row.confirmed, Vec::new())
        .await?
        .and_then(|passed| passed.since);
    // Earlier forks were reported when they were current, and the worker's own records since would look like reuse.
    if forks.current().is_none() {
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
    let warns_if_unknown =
        config.witness == WitnessConfig::None && row.timeline < server.system.timeline;
    let config = config.clone();
    let forks = Vec::from_iter(forks.current().cloned());
    Ok(Some(spawn(async move {
        for found in find_reused_ids(&config, tables, forks, &topics, since).await {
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
