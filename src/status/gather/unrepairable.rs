//! Finds out whether `repair` would refuse the unverified events, or could not clear them.

use std::collections::BTreeSet;

use tokio::time::timeout;
use tokio_postgres::Client;

use super::timeouts::TIME_LIMIT;
use crate::config::Config;
use crate::error::Result;
use crate::kafka::admin::cluster::retention;
use crate::outbox::{reading::READ_TABLE, rows::StoredTable, selection::Selection};
use crate::postgres::{self, Query};
use crate::state::rows::verification;
use crate::state::slot::position;
use crate::state::tables::{self, Scope};
use crate::state::undelivered::unverified::UnverifiedFilter;
use crate::status::facts::{Unrepairable, postgres::PostgresStatus};

/// The number of listed events that are examined.
const EVENTS_MAX: u32 = 1000;

/// Returns `None` if nothing speaks against `repair`, or if a server does not answer in time. That
/// is safe, because `repair` itself refuses a compacted topic.
pub(super) async fn find(config: &Config, server: &PostgresStatus) -> Option<Unrepairable> {
    let _repair = server.verification.as_ref()?.clearing_step()?;
    let examined = timeout(TIME_LIMIT, Box::pin(examine(config, server))).await;
    examined.ok()?.ok()?
}

async fn examine(config: &Config, server: &PostgresStatus) -> Result<Option<Unrepairable>> {
    let client = &postgres::connect(&config.postgres).await?.client;
    let config = &tables::expand(client, config, Scope::Streamed).await?;
    // Without an index on the id, the search for the rows would read the whole table.
    client
        .script(READ_TABLE, "SET statement_timeout = 1000")
        .await?;
    let Some(list) = verification::read(client, &config.postgres.slot).await? else {
        return Ok(None);
    };
    let repairable = UnverifiedFilter {
        tables: &[],
        ids: &[],
        verdicts: &["missing", "different", "cannot_tell"].map(String::from),
    };
    let (count, events) = repairable
        .select(client, &list.name, EVENTS_MAX, false)
        .await?;
    let mut known_topics = BTreeSet::from_iter(config.topics());
    known_topics.extend(server.partition_counts.keys().cloned());

    let row = position::require(client, &config.postgres.slot).await?;
    let mut may_have_rows = count == 0 || count > events.len() as u64;
    let mut topics = BTreeSet::new();
    for settings in &config.tables {
        let oid = row.table_oid(&settings.name())?;
        let listed = Vec::from_iter(events.iter().filter(|event| event.table_oid == oid));
        if listed.iter().any(|event| event.verdict == "missing") {
            let is_routed = |topic: &&String| settings.topic.may_route_to(topic);
            topics.extend(known_topics.iter().filter(is_routed).cloned());
        }
        if !may_have_rows && !listed.is_empty() {
            let table = StoredTable::describe(client, settings, oid).await?;
            let selection = Selection {
                id: listed.iter().map(|event| event.id.clone()).collect(),
                id_keys: listed.iter().map(|event| event.key.clone()).collect(),
                ..Selection::default()
            };
            may_have_rows = has_row(client, &table, &selection).await.unwrap_or(true);
        }
    }
    if !topics.is_empty()
        && let Ok(policies) = retention(&config.kafka, &Vec::from_iter(topics)).await
        && let Some((topic, _)) = policies.into_iter().find(|(_, policy)| policy.is_compacted)
    {
        return Ok(Some(Unrepairable::Compacted(topic)));
    }
    Ok((!may_have_rows).then_some(Unrepairable::WithoutRows))
}

async fn has_row(client: &Client, table: &StoredTable, selection: &Selection) -> Result<bool> {
    let condition = selection.condition(client, table).await?;
    let sql = format!(
        "SELECT EXISTS (SELECT FROM {} WHERE {condition})",
        table.from
    );
    client.one(READ_TABLE, &sql, &[]).await
}
