//! Reads what determines the interval and the cost of verification passes, for the worker, `check` and
//! `status`. It reads no page of an outbox table.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::timeout;

use crate::config::{Config, PassInterval, qualified};
use crate::error::{Error, Result};
use crate::kafka::admin::cluster::retention;
use crate::postgres::{self, Query};
use crate::state::rows::verification;
use crate::state::{schema, tables};
use crate::verification::{cost::PassCost, schedule::automatic_interval};

/// What passes have to read.
struct Workload {
    table_bytes: f64,
    rows: f64,
    last_pass_events: Option<u64>,
    event_topics: Vec<String>,
}

/// Returns the cost of the worker's passes, if it runs any and both servers answer. The caller's other
/// requests report their failures.
pub(crate) async fn of_worker(config: &Config, limit: Duration) -> Option<PassCost> {
    let interval = config.verify?.interval;
    read(config, interval, BTreeSet::new(), limit).await.ok()
}

/// Returns the cost of passes at this interval. `topics` adds to those that the configuration names or a pass
/// has read. `limit` is the timeout for each server.
pub(crate) async fn read(
    config: &Config,
    interval: PassInterval,
    topics: BTreeSet<String>,
    limit: Duration,
) -> Result<PassCost> {
    let late = |server| Error::transient(format!("{server} did not answer in time"));
    let workload = read_workload(config, topics);
    let workload = timeout(limit + config.postgres.password_timeout(), workload).await;
    let workload = workload.map_err(|_| late("PostgreSQL"))??;
    Ok(PassCost {
        table_bytes: workload.table_bytes,
        rows: workload.rows,
        last_pass_events: workload.last_pass_events,
        interval: match interval {
            PassInterval::Fixed(interval) => interval,
            PassInterval::Auto => {
                let topics = &workload.event_topics;
                let settings = timeout(limit, retention(&config.kafka, topics)).await;
                let settings = settings.map_err(|_| late("Kafka"))??;
                let settings = Vec::from_iter(topics.iter().map(|it| settings.get(it).copied()));
                automatic_interval(workload.table_bytes, config.prune.retention, &settings)
            }
        },
        is_automatic: interval == PassInterval::Auto,
        prune_retention: config.prune.retention,
    })
}

async fn read_workload(config: &Config, mut topics: BTreeSet<String>) -> Result<Workload> {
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

    topics.extend(config.topics());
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
    Ok(Workload {
        table_bytes,
        rows,
        last_pass_events,
        event_topics: Vec::from_iter(topics),
    })
}
