//! Tries the configuration on stored rows and against the topics' settings, to find [`Hazard`]s
//! before anything is published.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use tokio::time::timeout;
use tokio_postgres::Client;

use super::finding::{Finding, Severity, error_text};
use super::kinds::Note;
use crate::config::{Config, TableConfig};
use crate::core::driver::{Driver, Outcome};
use crate::core::hazards::{Hazard, Hazards};
use crate::core::routing::{Router, RouterOptions};
use crate::core::row::{Event, EventOrigin, RawRow};
use crate::core::{Source, Sources, outbox_config::Time, quote};
use crate::error::Result;
use crate::kafka::existing_topics;
use crate::outbox::{
    reading::READ_TABLE, records::unlimited_topic, rows::StoredTable,
    topics::topics_of_matching_rows,
};
use crate::output::note;
use crate::postgres::catalog::{columns::read_columns, row_filters::RowFilters, slot::active_pid};
use crate::postgres::time::{now_ms, postgres_micros};
use crate::postgres::{self, CouldNot, Query};
use crate::state::milestones;
use crate::state::rows::watermark::Watermark;
use crate::state::slot::position::PositionRow;

/// The number of rows that are tried in each table, and the time limit for all tables.
const ROWS: u32 = 1000;
const TIME_LIMIT: Duration = Duration::from_secs(15);

/// Prints findings as the warnings of a command that continues.
pub(crate) fn warn(findings: Vec<Finding>) {
    for finding in findings {
        note(&format!("warning: {}; {}", finding.found, finding.fix()));
    }
}

fn finding(hazard: Hazard, found: String) -> Finding {
    let kind = (Severity::Warning, hazard.name());
    Finding::new(kind, found, "events that reach the consumers", hazard.fix())
}

/// Works like [`try_rows`], and also reports the prefixes that look like patterns.
pub(crate) async fn check(
    config: &Config,
    due: impl Fn(&TableConfig) -> Option<String>,
) -> Vec<Finding> {
    let mut findings = try_rows(config, due).await;
    for prefix in (config.prefixes.iter()).filter_map(|entry| entry.prefix.as_deref()) {
        if prefix.contains(['%', '?']) || prefix.contains(".+") {
            let found = format!(
                "prefix {} looks like a pattern but is taken literally, so messages with any other prefix are ignored and cannot be recovered",
                quote::value(prefix)
            );
            findings.push(finding(Hazard::IgnoredPrefix, found));
        }
    }
    findings
}

/// Works like [`check`] for the rows that `init` could publish, and for the backlog of a stopped
/// worker. A running worker may have published its recent rows in time, and reports the others itself.
pub(crate) async fn check_stream(config: &Config, row: Option<&PositionRow>) -> Vec<Finding> {
    let backlog = async {
        let row = row.filter(|_| config.tables.iter().any(has_time_column))?;
        let client = &postgres::connect(&config.postgres).await.ok()?.client;
        let slot = &config.postgres.slot;
        if active_pid(client, slot).await.ok()?.is_some() {
            return None;
        }
        let found = Watermark::find(client, slot, row.confirmed, Duration::ZERO).await;
        Some(match found.ok()? {
            Some(watermark) => format!("NOT ({})", watermark.covers("r")),
            // No worker has run since the last command, so take the rows that are newer than that.
            None => milestones::follows_last_command(client).await.ok()?,
        })
    }
    .await;
    let due = |table: &TableConfig| match row.and_then(|row| row.descriptor.table(&table.name())) {
        Some(_) => backlog.clone(),
        None => Some("true".to_owned()),
    };
    check(config, due).await
}

fn has_time_column(table: &TableConfig) -> bool {
    matches!(table.timestamp, Time::Column(..))
}

/// Builds the records of a sample of each table. `due` returns the SQL condition for the rows that
/// would be published now, if there are any: the age of the others does not matter.
pub(crate) async fn try_rows(
    config: &Config,
    due: impl Fn(&TableConfig) -> Option<String>,
) -> Vec<Finding> {
    let mut trials = Vec::new();
    for table in &config.tables {
        if table.member(&table.payload).is_some() {
            trials.push((table, Hazard::MissingPayload, "true".to_owned()));
        }
        let due = due(table).filter(|_| has_time_column(table));
        trials.extend(due.map(|due| (table, Hazard::ExpiredTimestamp, due)));
    }
    if trials.is_empty() {
        return Vec::new();
    }
    let mut retention_ms = BTreeMap::new();
    // A trial counts only for the hazard for which its rows were selected.
    let mut by_hazard = BTreeMap::<Hazard, Hazards>::new();
    let tried = Box::pin(async {
        let mut sql = postgres::connect(&config.postgres).await?;
        let limit = format!("SET statement_timeout = {}", TIME_LIMIT.as_millis());
        sql.client.script(READ_TABLE, &limit).await?;
        let mut result = Ok(());
        for (table, hazard, condition) in &trials {
            let tried = try_table(
                config,
                &mut sql.client,
                table,
                *hazard,
                condition,
                &mut retention_ms,
            )
            .await;
            let hazards = by_hazard.entry(*hazard).or_default();
            result = result.and(tried.map(|found| drop(hazards.add(found))));
        }
        result
    });
    let untried = failure(TIME_LIMIT, tried).await.map(|why| {
        Finding::new(
            Note::RowsUntried,
            format!("the payloads and timestamps of the stored rows were not all tried: {why}"),
            "the SELECT privilege on the outbox table, and the topics' settings",
            "the worker reports such problems when it publishes",
        )
    });
    let found = by_hazard.into_iter().filter_map(|(hazard, hazards)| {
        let summary = hazards.summary(hazard)?;
        Some(finding(
            hazard,
            format!("in a sample of the stored rows, {summary}"),
        ))
    });
    found.chain(untried).collect()
}

/// Runs a trial of stored rows, and returns why it is incomplete, if it is.
pub(super) async fn failure(
    limit: Duration,
    trial: impl Future<Output = Result<()>>,
) -> Option<String> {
    match timeout(limit, trial).await {
        Ok(tried) => tried.err().map(|e| error_text(&e)),
        Err(_) => Some("the time limit was reached".to_owned()),
    }
}

/// Returns the hazards in a sample of the rows that match `condition`, in a trial for `hazard`.
/// `retention_ms` caches the retention of the topics that Kafka has been asked about.
async fn try_table(
    config: &Config,
    client: &mut Client,
    table: &TableConfig,
    hazard: Hazard,
    condition: &str,
    retention_ms: &mut BTreeMap<String, Option<i64>>,
) -> Result<Hazards> {
    let client = &client.transaction().await.could_not(READ_TABLE)?;
    let Some(mut stored) = StoredTable::find(client, table).await? else {
        return Ok(Hazards::default()); // other checks report that
    };
    if config.postgres.row_filter {
        stored = stored.with_row_filters(&RowFilters::of(client, config).await?);
    }
    let relation = stored.relation();
    stored.from = format!(
        "(SELECT r.* FROM {} WHERE {condition} LIMIT {ROWS}) r",
        stored.from
    );
    stored.order.clear();
    let mut source = Source::new(table.outbox.clone(), relation.oid);
    source.columns = read_columns(client, table).await?;
    (source.outbox.key_schema, source.outbox.payload_schema) = (None, None);
    source.outbox.leaves_out_missing = true; // so that a missing payload is counted
    let mut sources = Sources::new(vec![source], Vec::new());
    if hazard == Hazard::ExpiredTimestamp {
        let mut topics =
            topics_of_matching_rows(client, config, &stored.topic, &stored.from, "true").await?;
        topics.retain(|topic| !retention_ms.contains_key(topic));
        if !topics.is_empty() {
            retention_ms.extend(
                existing_topics(&config.kafka, Vec::from_iter(topics))
                    .await?
                    .retention_ms(),
            );
        }
        sources.retention_ms.clone_from(retention_ms);
    }
    let mut driver = Driver::new(Router::new(sources, RouterOptions::default()), None);
    driver.clock_ms = now_ms();
    let Some(Ok(format)) = driver.router.bind(relation) else {
        return Ok(Hazards::default());
    };
    let mut has_payload = false;
    let mut rows = stored.scan(client, "true").await?;
    let mut number = 0;
    while let Some(row) = rows.next().await? {
        number += 1;
        let values = stored.values(&row);
        let origin = EventOrigin::stored(number, postgres_micros(SystemTime::now()));
        let Some(event) = Event::new(&format, RawRow::Values(&values), origin) else {
            continue;
        };
        let missing = driver.hazards.count(Hazard::MissingPayload);
        let has_value = loop {
            match driver.submit(&event, Duration::ZERO) {
                Outcome::NeedsTopic(name) => {
                    driver.router.add_topic(unlimited_topic(name, i32::MAX))
                }
                Outcome::Publish { record, .. } => break record.value.is_some(),
                _ => break false,
            }
        };
        has_payload |= has_value && driver.hazards.count(Hazard::MissingPayload) == missing;
    }
    // If other rows have the member, its name is right, and only a halt is worth a warning.
    Ok(match hazard {
        Hazard::MissingPayload if has_payload && table.leaves_out_missing => Hazards::default(),
        _ => driver.hazards,
    })
}
