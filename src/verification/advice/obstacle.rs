//! Finds out why publishing events from their rows would be refused, do harm, or clear nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::timeout;
use tokio_postgres::Client;

use crate::config::{Config, TableConfig};
use crate::error::Result;
use crate::kafka::admin::cluster::retention;
use crate::outbox::{reading::READ_TABLE, rows::StoredTable, selection::Selection};
use crate::postgres::{self, Query, SqlSession};
use crate::state::audit::Destinations;
use crate::state::slot::position::{self, PositionRow};
use crate::state::tables::{self, Scope};
use crate::state::undelivered::not_streamed;
use crate::state::undelivered::unverified::{UnverifiedEvent, UnverifiedFilter};
use crate::verification::listed::ListedEvents;

/// `status` and `check` must answer although a server does not.
const TIME_LIMIT: Duration = Duration::from_secs(4);
/// The number of listed events that are examined.
const EVENTS_MAX: u32 = 1000;
/// The number of ids in an advised command.
const IDS_MAX: usize = 20;

/// Why a plain `repair` or `backfill --not-streamed` is not advised.
pub(super) enum Obstacle {
    /// This `[[outbox]]` entry has a topic or a format that `init` has not recorded.
    UnrecordedChange(String),
    /// An event might belong to this compacted topic.
    Compacted(String),
    /// All missing events are dead letters. These are the ids of the first ones, by table.
    LostDeadLetters(BTreeMap<String, Vec<String>>),
    /// No row has the id and the key of a listed event.
    WithoutRows { has_partitions: bool },
}

/// The events that are to be published.
#[derive(Clone, Copy)]
pub(super) enum Events<'a> {
    /// Those in `outbox_tailer.unverified`.
    Listed,
    /// Those that a comparison has not found for these tables.
    MissingFrom(&'a [String]),
    /// Those in `outbox_tailer.not_streamed`.
    NotStreamed,
}

/// Returns `None` if there is no obstacle, or if a server does not answer in time. The commands
/// themselves refuse a compacted topic.
pub(super) async fn find(config: &Config, events: Events<'_>) -> Option<Obstacle> {
    let search = async {
        let stream = Stream::open(config).await?;
        // `repair` compares all tables, whichever have the events.
        if !matches!(events, Events::NotStreamed)
            && let Ok(Some(change)) = stream.unrecorded_change().await
        {
            return Ok(Some(change));
        }
        match events {
            Events::NotStreamed => stream.of_not_streamed().await,
            Events::MissingFrom(names) => {
                let has_missing = |table: &&TableConfig| names.contains(&table.name());
                let tables = Vec::from_iter(stream.config.tables.iter().filter(has_missing));
                stream.compacted_topic(&tables).await
            }
            Events::Listed => stream.of_listed().await,
        }
    };
    timeout(TIME_LIMIT, Box::pin(search)).await.ok()?.ok()?
}

struct Stream {
    sql: SqlSession,
    config: Config,
    row: PositionRow,
}

impl Stream {
    async fn open(config: &Config) -> Result<Self> {
        let sql = postgres::connect(&config.postgres).await?;
        let client = &sql.client;
        let config = tables::expand(client, config, Scope::Streamed).await?;
        let row = position::require(client, &config.postgres.slot).await?;
        // Without an index on the id, the search for the rows would read the whole table.
        client
            .script(READ_TABLE, "SET statement_timeout = 1000")
            .await?;
        Ok(Stream { sql, config, row })
    }

    async fn unrecorded_change(&self) -> Result<Option<Obstacle>> {
        let (client, config) = (&self.sql.client, &self.config);
        let recorded = Destinations::read(client, &config.postgres.slot).await?;
        let mut changed = recorded.changed(client, config, &self.row).await?;
        changed.extend(recorded.reformatted(config));
        let entry = changed.first().map(|table| table.entry());
        Ok(entry.map(Obstacle::UnrecordedChange))
    }

    async fn compacted_topic(&self, tables: &[&TableConfig]) -> Result<Option<Obstacle>> {
        let mut topics = BTreeSet::from_iter(self.config.topics());
        topics.extend(self.row.partitions.keys().cloned());
        topics.retain(|topic| tables.iter().any(|table| table.topic.may_route_to(topic)));
        if topics.is_empty() {
            return Ok(None);
        }
        let policies = retention(&self.config.kafka, &Vec::from_iter(topics)).await?;
        let compacted = policies.into_iter().find(|(_, policy)| policy.is_compacted);
        Ok(compacted.map(|(topic, _)| Obstacle::Compacted(topic)))
    }

    async fn of_not_streamed(&self) -> Result<Option<Obstacle>> {
        let (client, slot) = (&self.sql.client, &self.config.postgres.slot);
        let mut tables = Vec::new();
        for table in &self.config.tables {
            let oid = self.row.table_oid(&table.name())?;
            if not_streamed::has_entries(client, slot, &[oid]).await? {
                tables.push(table);
            }
        }
        self.compacted_topic(&tables).await
    }

    async fn of_listed(&self) -> Result<Option<Obstacle>> {
        let (client, config) = (&self.sql.client, &self.config);
        let repairable = UnverifiedFilter {
            verdicts: &["missing", "different", "cannot_tell"].map(String::from),
            ..UnverifiedFilter::default()
        };
        let (count, events) = repairable
            .select(client, &config.postgres.slot, EVENTS_MAX, false)
            .await?;
        let mut by_table = Vec::new();
        let mut with_missing = Vec::new();
        for table in &config.tables {
            let oid = self.row.table_oid(&table.name())?;
            let listed = Vec::from_iter(events.iter().filter(|event| event.table_oid == oid));
            if listed.iter().any(|event| event.verdict == "missing") {
                with_missing.push(table);
            }
            if !listed.is_empty() {
                by_table.push((table, oid, listed));
            }
        }
        if let Some(compacted) = self.compacted_topic(&with_missing).await? {
            return Ok(Some(compacted));
        }

        let is_missing = |event: &&UnverifiedEvent| event.verdict == "missing";
        let is_letter = |event: &&UnverifiedEvent| event.reason.as_deref() == Some("dead_letter");
        if !with_missing.is_empty() && events.iter().filter(is_missing).all(|it| is_letter(&it)) {
            let mut ids = BTreeMap::<_, Vec<_>>::new();
            for (table, _, listed) in &by_table {
                for event in listed.iter().copied().filter(is_letter).take(IDS_MAX) {
                    ids.entry(table.name()).or_default().push(event.id.clone());
                }
            }
            return Ok(Some(Obstacle::LostDeadLetters(ids)));
        }

        let mut may_have_rows = count == 0 || count > events.len() as u64;
        let entries = ListedEvents::read(client, config).await?;
        let mut has_partitions = false;
        for (table, oid, listed) in by_table {
            let sql = "SELECT relkind = 'p' FROM pg_class WHERE oid = $1";
            has_partitions |= client.one::<bool>(READ_TABLE, sql, &[&oid]).await?;
            let stored = StoredTable::describe(client, table, oid).await?;
            may_have_rows |= has_row(client, &stored, &listed, entries.is_rekeyed(oid)).await?;
        }
        Ok((!may_have_rows).then_some(Obstacle::WithoutRows { has_partitions }))
    }
}

/// Returns whether one of the events has a row. With `is_rekeyed`, that can have any key.
async fn has_row(
    client: &Client,
    table: &StoredTable,
    events: &[&UnverifiedEvent],
    is_rekeyed: bool,
) -> Result<bool> {
    let mut selection = Selection {
        id: events.iter().map(|event| event.id.clone()).collect(),
        ..Selection::default()
    };
    if !is_rekeyed {
        selection.id_keys = events.iter().map(|event| event.key.clone()).collect();
    }
    let condition = selection.condition(client, table).await?;
    let sql = format!(
        "SELECT EXISTS (SELECT FROM {} WHERE {condition})",
        table.from
    );
    client.one(READ_TABLE, &sql, &[]).await
}
