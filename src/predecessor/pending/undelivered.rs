//! Reads the undelivered rows of a poller whose kind a comparison has found.

use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use tokio_postgres::Client;

use super::backlog::{BacklogRequest, Poller};
use crate::config::Config;
use crate::core::outbox_event::ColumnName;
use crate::error::Result;
use crate::outbox::reading;
use crate::postgres::catalog::delayed::delayed_sql;
use crate::predecessor::comparison::Comparison;
use crate::predecessor::comparison::marking::{FlagMark, PollerKind};
use crate::predecessor::comparison::recency::Recency;
use crate::predecessor::sampling::sample::{PublishedTable, SampledRow};

/// The time in which a running poller is expected to deliver a row that it has not given up.
const RETRY_TIME: Duration = Duration::from_secs(5);
const DELETES: PollerKind = PollerKind::Deletes {
    has_only_pending_rows: true,
};

/// Watches the undelivered rows for `compare`, in bounded time. Returns the choices that they leave open.
/// It ignores the rows that match the SQL condition `left_out`.
pub(crate) async fn watch(
    config: &Config,
    comparison: &mut Comparison,
    left_out: Option<&str>,
) -> Result<Vec<String>> {
    let mut choices = Vec::new();
    let [kind] = &*comparison.kinds else {
        return Ok(choices);
    };
    let command = if *kind == DELETES { "init" } else { "cutover" };
    let sample = &mut comparison.sample;
    for (index, table) in sample.tables.iter_mut().enumerate() {
        let rows = Vec::from_iter(sample.rows.iter().filter(|row| row.table == index));
        let Some(mut request) = request(kind, table, &rows) else {
            continue;
        };
        if let Some(condition) = left_out {
            request.is_undelivered += &format!(" AND ({condition}) IS NOT TRUE");
        }
        let backlog = request.read_bounded(config).await?;
        let finding = backlog.finding(&table.config, command);
        choices.extend(finding.map(|finding| finding.to_string()));
        choices.extend(backlog.poison_choice(&table.config).map(String::from));
        table.backlog = Some(backlog);
    }
    Ok(choices)
}

/// Reads the rows that a stopped poller has left, if it deletes those that it delivers. Only those that
/// match the SQL `condition` count.
pub(crate) async fn read_leftovers(
    config: &Config,
    client: &Client,
    comparison: &mut Comparison,
    condition: &str,
) -> Result<()> {
    let sample = &mut comparison.sample;
    if !comparison.kinds.contains(&DELETES) || !comparison.pairs.is_empty() {
        return Ok(());
    }
    for table in &mut sample.tables {
        let records = (sample.records.iter()).filter(|record| table.may_route_to(&record.topic));
        if let last_run @ Some(_) = records.filter_map(|record| record.timestamp_ms).max() {
            let request = BacklogRequest {
                table: &table.config,
                is_delivered: "false".to_owned(),
                is_undelivered: condition.to_owned(),
                is_suspect: "false".to_owned(),
                poller: Poller::Stopped(last_run),
            };
            table.backlog = Some(request.read_all(config, client).await?);
        }
    }
    Ok(())
}

/// Returns `None` unless the table shows which rows this kind of poller has yet to deliver.
fn request<'a>(
    kind: &PollerKind,
    table: &'a PublishedTable,
    rows: &[&SampledRow],
) -> Option<BacklogRequest<'a>> {
    let column = |name: &str| {
        table
            .position(&ColumnName::new(name))
            .map(|_| reading::column(name))
    };
    let (is_delivered, is_undelivered, is_suspect) = match kind {
        PollerKind::Timestamp { column: name } => {
            let time = column(name)?;
            (
                format!("{time} IS NOT NULL"),
                format!("{time} IS NULL"),
                "false".to_owned(),
            )
        }
        PollerKind::Flag(FlagMark {
            column: name,
            pending,
            delivered,
            also_delivered,
            ..
        }) => {
            let (flag, pending) = (column(name)?, escape_literal(pending.as_ref()?));
            let delivered = also_delivered.iter().chain([delivered.as_ref()?]).cloned();
            let is_delivered = is_one_of(&flag, delivered)?;
            let mut is_undelivered = format!("({is_delivered}) IS NOT TRUE");
            // A cutover leaves these rows to the poller.
            if let Some(delayed) = &table.config.delayed
                && delayed.column.0.contains(name)
                && !delayed.values.is_empty()
            {
                is_undelivered += &format!(" AND NOT {}", delayed_sql(&flag, &delayed.values));
            }
            (
                is_delivered,
                is_undelivered,
                format!("{flag} IS DISTINCT FROM {pending}"),
            )
        }
        _ if *kind == DELETES && !table.columns.is_empty() => {
            let is_overtaken = overtaken_by_deleted(table, rows);
            (
                "false".to_owned(),
                "true".to_owned(),
                is_overtaken.unwrap_or("false".to_owned()),
            )
        }
        _ => return None,
    };
    Some(BacklogRequest {
        table: &table.config,
        is_delivered,
        is_undelivered,
        is_suspect,
        poller: Poller::Running(RETRY_TIME),
    })
}

/// Returns the SQL condition for the stored rows that are older than a row that was seen to disappear.
fn overtaken_by_deleted(table: &PublishedTable, rows: &[&SampledRow]) -> Option<String> {
    let deleted = rows.iter().filter(|row| row.is_deleted);
    let newest = Recency::newest(deleted.map(|row| Recency::of(table, row)))?;
    let overtaken = rows.iter().filter(|row| {
        let recency = Recency::of(table, row);
        !row.is_deleted && (newest.is_after(&recency) || !recency.was_inserted_since(&newest))
    });
    let id = &table.columns[table.position(&table.config.id)?];
    is_one_of(
        &reading::column(&id.name),
        overtaken.map(|row| table.id(row)),
    )
}

/// Returns `None` if there is no value.
fn is_one_of(column: &str, values: impl Iterator<Item = String>) -> Option<String> {
    let values = Vec::from_iter(values.map(|value| escape_literal(&value)));
    (!values.is_empty()).then(|| format!("{column} IN ({})", values.join(", ")))
}
