//! Compares the newest records of a poller or of Debezium with those that the worker would write for
//! the same rows. `cutover`, the first `init` and `adopt` do that before they change anything.
//!
//! This file, `newest_records` and `stored_rows` read a [`Sample`]. The other files are pure:
//! `pairing` finds each record's row, `differences` compares the two, `moved_keys` also judges the
//! records without a row, and `suggestion` finds the settings that remove differences.

mod comparison;
mod differences;
pub(crate) mod moved_keys;
mod newest_records;
mod pairing;
mod report;
mod sample;
mod settings;
mod stored_rows;
mod suggestion;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tokio_postgres::Client;

pub(crate) use self::comparison::Comparison;
pub(crate) use self::differences::DifferenceKind;
pub(crate) use self::pairing::Predecessor;
use self::report::{ReportOptions, TakeoverReport, report};
pub(crate) use self::sample::PublishedTable;
use self::sample::{BuildError, Sample};
use self::stored_rows::RowRequest;
use super::{schemas::SchemaFetcher, topic::TopicReader, topics::topics_of_rows};
use crate::config::Config;
use crate::core::{plural::counted, quote};
use crate::error::Result;
use crate::postgres::{self, catalog::row_filters::RowFilters};
use crate::state::context::Context;

/// The size of the rows, which the tables share.
const ROW_BYTES_MAX: usize = 64 << 20;
/// The time for reading all tables once, and for fetching all schemas.
const TIME_LIMIT: Duration = Duration::from_secs(30);

/// Compares the worker with a poller, if there is one, and returns what to print. `publishes` says
/// that the command can publish rows itself.
pub(crate) async fn review(
    ctx: &Context<'_>,
    tables: Vec<PublishedTable>,
    publishes: bool,
) -> Result<TakeoverReport> {
    let options = ReportOptions {
        is_dry_run: ctx.dry_run,
        is_too_late: (publishes && !ctx.dry_run) || ctx.slot().await?.is_some(),
    };
    let comparison = compare(ctx.config, ctx.client(), tables, Predecessor::Poller).await;
    Ok(report(&comparison, ctx.config, options))
}

/// Reads and compares a sample. What cannot be read becomes one of the [`Comparison::notes`].
pub(crate) async fn compare(
    config: &Config,
    client: &Client,
    tables: Vec<PublishedTable>,
    predecessor: Predecessor,
) -> Comparison {
    let mut sample = Sample {
        tables,
        ..Sample::default()
    };
    if let Err(e) = Box::pin(read_sample(config, client, &mut sample)).await {
        sample
            .omissions
            .push(format!("could not compare the records: {}", e.line()));
    }
    Comparison::new(sample, predecessor)
}

/// Reads the records before their rows, so that no record is newer than the rows.
async fn read_sample(config: &Config, client: &Client, sample: &mut Sample) -> Result<()> {
    let topics = find_topics(config, client, sample).await?;
    if topics.is_empty() {
        return Ok(());
    }
    let read = move |reader: &TopicReader| Ok(newest_records::read(reader, &topics));
    let newest = TopicReader::run(&config.kafka, read).await?;
    (sample.partitions, sample.records) = (newest.partitions, newest.records);
    sample.omissions.extend(newest.omissions);
    let topics = BTreeSet::from_iter(sample.records.iter().map(|record| record.topic.clone()));
    let has_records =
        |table: &PublishedTable| topics.iter().any(|topic| table.topic.may_route_to(topic));
    read_rows(config, sample, has_records).await?;
    fetch_schemas(config, sample).await;
    Ok(())
}

/// Returns the topics that the configuration names, and those of the first and the last rows.
async fn find_topics(
    config: &Config,
    client: &Client,
    sample: &mut Sample,
) -> Result<BTreeSet<String>> {
    let is_routed = |table: &PublishedTable| {
        table.topic.fixed().is_none() && table.topic.allowed().next().is_none()
    };
    read_rows(config, sample, is_routed).await?;
    let rows = std::mem::take(&mut sample.rows);
    let mut topics = BTreeSet::from_iter(
        rows.iter()
            .filter_map(|row| sample.tables[row.table].topic_of(row)),
    );
    if sample.tables.iter().any(is_routed) {
        // `read_rows` has reported a table that cannot be read.
        topics.extend(topics_of_rows(client, config).await.unwrap_or_default());
        let found = counted(topics.len(), "topic");
        sample.omissions.push(format!("the sampled rows are routed to {found}, and no other is compared unless topics in [[outbox]] lists it"));
    }
    let theirs = sample.tables.iter().map(|table| &table.topic);
    for pattern in theirs.chain(config.outboxes().map(|outbox| &outbox.topic)) {
        topics.extend(
            pattern
                .fixed()
                .into_iter()
                .chain(pattern.allowed())
                .map(String::from),
        );
    }
    Ok(topics)
}

/// Adds rows of the wanted tables. It has a session of its own, which ends before Kafka is read.
async fn read_rows(
    config: &Config,
    sample: &mut Sample,
    is_wanted: impl Fn(&PublishedTable) -> bool,
) -> Result<()> {
    let tables = sample.tables.iter_mut().enumerate();
    let tables = Vec::from_iter(tables.filter(|(_, table)| is_wanted(table)));
    let (count, deadline) = (tables.len(), Instant::now() + TIME_LIMIT);
    if count == 0 {
        return Ok(());
    }
    let mut session = postgres::connect(&config.postgres).await?;
    let filters = &RowFilters::of(&session.client, config).await?;
    let candidates = Vec::from_iter(
        sample
            .records
            .iter()
            .map(|record| (&record.topic, pairing::candidate_ids(record))),
    );
    for (done, (index, table)) in tables.into_iter().enumerate() {
        let own = candidates
            .iter()
            .filter(|(topic, _)| table.topic.may_route_to(topic));
        let ids = BTreeSet::from_iter(own.flat_map(|(_, ids)| ids));
        let request = RowRequest {
            table: index,
            ids: ids.into_iter().map(|(_, id)| id.as_str()).collect(),
            filters,
            bytes_max: ROW_BYTES_MAX / count,
        };
        match timeout_at(
            deadline,
            stored_rows::read(&mut session.client, table, request),
        )
        .await
        {
            Ok(Ok(rows)) => sample.rows.extend(rows),
            Ok(Err(e)) => sample.omissions.push(format!(
                "table {} was not compared: {}",
                quote::text(&table.config.name()),
                e.line()
            )),
            Err(_) => {
                sample.omissions.push(format!(
                    "read only {done} of {} within the comparison's time limit",
                    counted(count, "table")
                ));
                break;
            }
        }
    }
    Ok(())
}

/// Fetches the Avro schemas that the rows need.
async fn fetch_schemas(config: &Config, sample: &mut Sample) {
    let (fetcher, deadline) = (SchemaFetcher::new(config), Instant::now() + TIME_LIMIT);
    // A row asks for the schema of its value only once it has that of its key.
    let mut is_incomplete = sample.tables.iter().any(|table| table.config.uses_avro());
    while std::mem::take(&mut is_incomplete) {
        for built in sample.build_all() {
            if let Err(BuildError::NeedsSchema(name)) = built
                && sample.schemas.iter().all(|(known, _)| *known != name)
            {
                let fetched = match timeout_at(deadline, fetcher.fetch(&name)).await {
                    Ok(fetched) => fetched.map_err(|e| e.into_error().line()),
                    Err(_) => Err("the registry did not answer in time".to_owned()),
                };
                let waits = |why| {
                    BuildError::Unpublishable(format!(
                        "outbox-tailer would wait for its schema: {why}"
                    ))
                };
                sample.schemas.push((name, fetched.map_err(waits)));
                is_incomplete = true;
            }
        }
    }
}
