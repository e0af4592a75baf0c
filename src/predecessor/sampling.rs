//! Reads a [`Sample`] from Kafka, PostgreSQL and the schema registry, without changing any of them.
//!
//! `newest_records` reads the records, and `stored_rows` the rows from which they might have been built.
//!
//! # Limits
//!
//! | source | limit |
//! |---|---|
//! | records | the newest 100 of each partition. With many partitions, about 2,000 in all, but at least 4 of each. At most 32 MiB and 30 s |
//! | rows | those with the records' ids, and the newest 4,000 in each table's last 1,000 pages. Earlier pages follow for up to 2 s, until 1,000 rows are found. Then 1,000 rows of 500 pages from all parts of the table. At most 64 MiB and 30 s |
//! | pending rows | `compare` reads all if that takes less than 2 s, and otherwise those in 10,000 pages from all parts of the table. It watches them for at most 10 s |
//! | topics that come from a column | those in `topics`. Otherwise, those of the newest rows and of the table's first 100,000. With `--table`, those of the newest rows, if they are at most 100 |
//!
//! The lookup by id needs an index that begins with the id column, and an id that is a UUID, an integer or ASCII
//! text.

mod newest_records;
pub(super) mod sample;
mod stored_rows;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};
use tokio_postgres::Client;

use self::sample::{BuildError, Extent, PublishedTable, Sample, SampledRow};
use self::stored_rows::RowRequest;
use super::columns::ID;
use super::comparison::pairing;
use super::settings::routing;
use crate::config::Config;
use crate::core::{plural::counted, quote};
use crate::error::Result;
use crate::kafka::admin::cluster::retention;
use crate::outbox::{schemas::SchemaFetcher, topic::TopicReader, topics::topics_of_rows};
use crate::postgres::{self, catalog::row_filters::RowFilters};

/// The size of the rows, which the tables share.
const ROW_BYTES_MAX: usize = 64 << 20;
/// The time for reading all tables once, and for fetching all schemas.
const TIME_LIMIT: Duration = Duration::from_secs(30);
/// How long [`watch`] waits for rows to be deleted, and how many are enough.
pub(super) const WATCH_TIME: Duration = Duration::from_secs(10);
const WATCHED_ROWS: usize = 30;
/// The share of [`ROW_BYTES_MAX`] for the rows that it remembers.
const WATCHED_BYTES_MAX: usize = ROW_BYTES_MAX / 8;

/// Completes `sample`, which has its tables and any result of [`watch`]. What cannot be read becomes
/// one of its omissions.
pub(super) async fn read(config: &Config, client: &Client, mut sample: Sample) -> Sample {
    if let Err(e) = Box::pin(read_into(config, client, &mut sample)).await {
        sample.omit("could not compare the records", e);
    }
    sample
}

/// Reads the table's rows again and again, and returns those that disappear, as they were first seen.
/// A poller that deletes its rows leaves nothing else to compare.
pub(super) async fn watch(config: &Config, mut table: PublishedTable) -> Result<Vec<SampledRow>> {
    let mut session = postgres::connect(&config.postgres).await?;
    let filters = &RowFilters::of(&session.client, config).await?;
    let (mut present, mut deleted) = (BTreeMap::new(), Vec::new());
    let deadline = Instant::now() + WATCH_TIME;
    while Instant::now() < deadline
        && deleted.len() < WATCHED_ROWS
        && size(&deleted) < WATCHED_BYTES_MAX / 2
    {
        let began = Instant::now();
        let request = RowRequest {
            table: 0,
            ids: Vec::new(),
            filters,
            bytes_max: WATCHED_BYTES_MAX / 2,
            is_new: "true",
        };
        let rows = stored_rows::read(&mut session.client, &mut table, request).await?;
        let mut gone = std::mem::take(&mut present);
        for row in rows {
            let identity = identity(&table, &row);
            let first = gone.remove(&identity).unwrap_or(row);
            present.insert(identity, first);
        }
        deleted.extend(gone.into_values());
        // The pause keeps the load on the server low.
        sleep(began.elapsed() * 2).await;
    }
    deleted.iter_mut().for_each(|row| row.is_deleted = true);
    Ok(deleted)
}

/// Returns the values by which a row is recognized after an UPDATE.
fn identity(table: &PublishedTable, row: &SampledRow) -> Vec<Option<Vec<u8>>> {
    let is_id = |name: &String| table.constraints.unique.contains(name) || ID.include(name);
    let values = table.columns.iter().zip(&row.values);
    let ids = values.filter(|(column, _)| is_id(&column.name));
    let ids = Vec::from_iter(ids.map(|(_, value)| value.clone()));
    if ids.is_empty() {
        row.values.clone()
    } else {
        ids
    }
}

fn size(rows: &[SampledRow]) -> usize {
    let values = rows.iter().flat_map(|row| row.values.iter().flatten());
    values.map(Vec::len).sum()
}

/// Reads the records before their rows, so that no record is newer than the rows.
async fn read_into(config: &Config, client: &Client, sample: &mut Sample) -> Result<()> {
    let mut deleted = std::mem::take(&mut sample.rows);
    let mut topics = find_topics(config, client, sample).await?;
    let stored = std::mem::take(&mut sample.rows);
    let unconfigured = sample.tables.iter().filter(|table| !table.is_configured());
    let likely =
        unconfigured.flat_map(|table| routing::likely_topics(table, stored.iter().chain(&deleted)));
    let mut likely = Vec::from_iter(likely);
    drop(stored);
    topics.extend(
        deleted
            .iter()
            .filter_map(|row| sample.tables[row.table].topic_of(row)),
    );
    if topics.is_empty() {
        return Ok(());
    }
    let is_new = stored_rows::is_new_sql(client).await?;
    let kafka = config.kafka.clone();
    let read = move |reader: &TopicReader| {
        likely.retain(|topic| !topics.contains(topic));
        if !likely.is_empty() {
            let existing = reader.topics()?;
            topics.extend(
                likely
                    .into_iter()
                    .filter(|topic| existing.contains_key(topic)),
            );
        }
        let uncommitted = TopicReader::uncommitted(&kafka)?;
        Ok(newest_records::read(reader, &uncommitted, &topics))
    };
    let newest = TopicReader::run(&config.kafka, read).await?;
    (sample.partitions, sample.records) = (newest.partitions, newest.records);
    sample.extents = newest.extents;
    sample.omissions.extend(newest.omissions);
    sample.failure = sample.failure.take().or(newest.failure);
    let topics = BTreeSet::from_iter(sample.records.iter().map(|record| record.topic.clone()));
    let is_wanted = |table: &PublishedTable| {
        table.is_surveyed || topics.iter().any(|topic| table.may_route_to(topic))
    };
    read_rows(config, sample, &is_new, size(&deleted), is_wanted).await?;
    if !deleted.is_empty() {
        // A row can also have moved out of the pages that were watched.
        let identity = |row: &SampledRow| identity(&sample.tables[row.table], row);
        let stored = BTreeSet::from_iter(sample.rows.iter().map(identity));
        deleted.retain(|row| !stored.contains(&identity(row)));
        sample.rows.append(&mut deleted);
    }
    explain_gaps(config, sample).await;
    fetch_schemas(config, sample).await;
    Ok(())
}

/// Takes the gaps between a topic's offsets for transaction markers, if it is known not to be compacted.
async fn explain_gaps(config: &Config, sample: &mut Sample) {
    let sparse = sample
        .extents
        .iter()
        .filter(|(_, all)| all.contains(&Extent::Sparse));
    let sparse = Vec::from_iter(sparse.map(|(topic, _)| topic.clone()));
    if sparse.is_empty() || sample.rows.is_empty() {
        return;
    }
    // The ACL to read a topic does not include its configuration.
    let known = retention(&config.kafka, &sparse).await.unwrap_or_default();
    for (topic, extents) in &mut sample.extents {
        if known.get(topic).is_some_and(|topic| !topic.is_compacted) {
            let sparse = extents
                .iter_mut()
                .filter(|extent| **extent == Extent::Sparse);
            sparse.for_each(|extent| *extent = Extent::Newest);
        }
    }
}

/// Returns the topics that the configuration names, and those of the first and the last rows. It
/// leaves those last rows in `sample`.
async fn find_topics(
    config: &Config,
    client: &Client,
    sample: &mut Sample,
) -> Result<BTreeSet<String>> {
    let is_routed = |table: &PublishedTable| {
        table.topic.fixed().is_none() && table.topic.allowed().next().is_none()
    };
    let is_wanted = |table: &PublishedTable| is_routed(table) || !table.is_configured();
    read_rows(config, sample, "true", 0, is_wanted).await?;
    let mut topics = BTreeSet::from_iter(
        sample
            .rows
            .iter()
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
/// `bytes_used` are taken by other rows.
async fn read_rows(
    config: &Config,
    sample: &mut Sample,
    is_new: &str,
    bytes_used: usize,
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
            .filter(|(topic, _)| table.may_route_to(topic));
        let ids = BTreeSet::from_iter(own.flat_map(|(_, ids)| ids));
        let request = RowRequest {
            table: index,
            ids: ids.into_iter().map(|(_, id)| id.as_str()).collect(),
            filters,
            bytes_max: ROW_BYTES_MAX.saturating_sub(bytes_used) / count,
            is_new,
        };
        match timeout_at(
            deadline,
            stored_rows::read(&mut session.client, table, request),
        )
        .await
        {
            Ok(Ok(rows)) => sample.rows.extend(rows),
            Ok(Err(e)) => {
                let name = table.config.name();
                let omission = format!(
                    "table {} was not compared: {}",
                    quote::text(&name),
                    e.line()
                );
                sample.omissions.push(omission);
                sample.failure.get_or_insert(e);
            }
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
