//! Reads what the note about the cost of verification passes needs, for `check` and `status`. It
//! reads no page of an outbox table.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::timeout;

use crate::config::{Config, qualified};
use crate::core::Diagnostic;
use crate::error::Result;
use crate::kafka::admin::cluster::retention;
use crate::postgres::{self, Query};
use crate::state::rows::verification;
use crate::state::{schema, tables};
use crate::verification::{cost::PassCost, schedule};

/// Describes the cost of passes if it is high. `limit` is the timeout for each server, whose failures
/// the caller's other requests report.
pub(crate) async fn note(config: &Config, limit: Duration) -> Option<Diagnostic> {
    let facts = read(config, schedule::interval(config)?);
    let facts = timeout(limit + config.postgres.password_timeout(), facts).await;
    let (cost, topics) = facts.ok()?.ok().filter(|(cost, _)| cost.is_high())?;
    // An outage is no reason to give up rows.
    let Ok(Ok(settings)) = timeout(limit, retention(&config.kafka, &topics)).await else {
        return Some(cost.describe().with_hint("see docs/sizing.md"));
    };
    let settings = Vec::from_iter(topics.iter().map(|topic| settings.get(topic).copied()));
    Some(cost.describe().with_steps(cost.advice(&settings)))
}

/// Returns the cost of passes, and the topics that they read.
async fn read(config: &Config, interval: Duration) -> Result<(PassCost, Vec<String>)> {
    let what = "read the size of the outbox tables";
    let client = &postgres::connect(&config.postgres).await?.client;
    // `pg_relation_size` would wait for a migration.
    client.script(what, "SET lock_timeout = 200").await?;
    let config = tables::expand_for_check(client, config).await?;
    let sql = "SELECT coalesce(sum(pg_relation_size(c.oid)), 0)::float8,
                      coalesce(sum(greatest(c.reltuples::float8, pg_stat_get_live_tuples(c.oid))), 0)::float8
               FROM unnest($1::text[]) w (name) CROSS JOIN to_regclass(w.name) root
               LEFT JOIN pg_partition_tree(root) ON true
               JOIN pg_class c ON c.oid = coalesce(relid, root) AND c.relkind = 'r'";
    let names = Vec::from_iter(config.tables.iter().map(qualified));
    let (table_bytes, rows) = client.one(what, sql, &[&names]).await?;

    let mut topics = BTreeSet::from_iter(config.topics());
    let mut last_pass_events = None;
    if schema::exists(client).await?
        && let Some(stored) = verification::read(client, &config.postgres.slot).await?
    {
        topics.extend(stored.cursor.offsets.into_keys());
        let had_old_rows = stored
            .cursor
            .tables
            .iter()
            .any(|table| table.has_changed_xids);
        last_pass_events = (!had_old_rows).then_some(stored.status.last_pass_events);
    }
    let tables = &config.tables;
    topics.retain(|topic| tables.iter().any(|table| table.topic.may_route_to(topic)));
    let cost = PassCost {
        table_bytes,
        rows,
        last_pass_events,
        interval,
        read_rate: config.verify.map(|verify| verify.rate),
        prune_retention: config.prune.retention,
    };
    Ok((cost, Vec::from_iter(topics)))
}
