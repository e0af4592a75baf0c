//! The topics that stored rows lead to, where a column chooses them.

use std::collections::BTreeSet;
use std::pin::pin;

use futures_util::TryStreamExt as _;
use postgres_protocol::escape::escape_identifier;
use tokio_postgres::GenericClient;
use tokio_postgres::types::ToSql;

use crate::config::{Config, TableConfig, qualified};
use crate::core::plural::counted;
use crate::core::topics::TopicPattern;
use crate::error::{Error, Refusal, Result};
use crate::stored::reading::{text, unreadable};

/// So many rows of a table are looked at: an outbox may hold millions.
const ROWS: u32 = 100_000;

/// The topics of the stored rows, but those that the configuration names. A row that leads to none is the event's fault.
pub(crate) async fn topics_of_rows(client: &impl GenericClient, config: &Config) -> Result<BTreeSet<String>> {
    let (named, mut topics) = (config.topics(), BTreeSet::new());
    for table in config.tables.iter().filter(|table| table.topic.fixed().is_none()) {
        topics.extend(topics_of(client, table).await?);
    }
    topics.retain(|topic| !named.contains(topic));
    Ok(topics)
}

/// The columns that choose a table's topics, for a statement. A role may have the right to these alone.
pub(crate) fn topic_columns(table: &TableConfig) -> String {
    let columns: BTreeSet<String> = table.topic.columns().map(escape_identifier).collect();
    Vec::from_iter(columns).join(", ")
}

async fn topics_of(client: &impl GenericClient, table: &TableConfig) -> Result<BTreeSet<String>> {
    let from = format!("(SELECT {} FROM {} LIMIT {ROWS}) r", topic_columns(table), qualified(table));
    let mut topics = BTreeSet::new();
    each(client, &table.topic, &from, "true", |topic| {
        topics.insert(topic);
        Ok(())
    })
    .await?;
    Ok(topics)
}

/// The topics of the rows that meet a condition, all of them. `from`: the table, as `r`.
///
/// # Errors
/// By SQLSTATE; a refusal when there are too many.
pub(crate) async fn led_to(
    client: &impl GenericClient,
    config: &Config,
    topic: &TopicPattern,
    from: &str,
    condition: &str,
) -> Result<BTreeSet<String>> {
    if let Some(fixed) = topic.fixed() {
        return Ok([fixed.to_owned()].into());
    }
    let mut topics = BTreeSet::new();
    each(client, topic, from, condition, |topic| {
        topics.insert(topic);
        check_number(config, &topics)
    })
    .await?;
    Ok(topics)
}

async fn each(
    client: &impl GenericClient,
    topic: &TopicPattern,
    from: &str,
    condition: &str,
    mut take: impl FnMut(String) -> Result<()>,
) -> Result<()> {
    let columns: Vec<String> =
        topic.columns().map(|column| text(&format!("r.{}", escape_identifier(column)))).collect();
    let sql = format!("SELECT DISTINCT {} FROM {from} WHERE {condition}", columns.join(", "));
    let none: [&(dyn ToSql + Sync); 0] = [];
    let mut rows = pin!(client.query_raw(&sql, none).await.map_err(unreadable)?);
    while let Some(row) = rows.try_next().await.map_err(unreadable)? {
        if let Ok(topic) = topic.topic((0..columns.len()).map(|at| row.get(at))) {
            take(topic.into_owned())?;
        }
    }
    Ok(())
}

/// # Errors
/// A refusal when there are too many topics besides those that the configuration names.
pub(crate) fn check_number(config: &Config, topics: &BTreeSet<String>) -> Result<()> {
    if topics.len() <= config.kafka.topics_max {
        return Ok(());
    }
    let named = config.topics();
    let others = topics.iter().filter(|topic| !named.contains(topic)).count();
    if others <= config.kafka.topics_max {
        return Ok(());
    }
    Err(Error::refusal(Refusal::Kafka, too_many(config, others)))
}

/// Why so many topics are most likely a mistake.
pub(crate) fn too_many(config: &Config, topics: usize) -> String {
    format!(
        "the stored rows are routed to {}, which exceeds kafka.topics_max ({}); check that `topic` in [[outbox]] uses the right column",
        counted(topics, "topic"),
        config.kafka.topics_max
    )
}
