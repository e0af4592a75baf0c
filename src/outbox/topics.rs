//! Finds the topics that stored rows are routed to, for tables whose topic depends on a column.

use std::collections::BTreeSet;
use std::pin::pin;

use futures_util::TryStreamExt as _;
use postgres_protocol::escape::escape_identifier;

use super::reading::{READ_TABLE, select_list};
use super::topic::TopicReader;
use crate::config::{Config, TableConfig};
use crate::core::Diagnostic;
use crate::core::outbox_event::ColumnName;
use crate::core::plural::counted;
use crate::core::topics::TopicPattern;
use crate::error::{Error, Refusal, Result};
use crate::postgres::catalog::members::MemberSql;
use crate::postgres::{CouldNot, Query};

/// The number of rows that are sampled from each table, because an outbox can hold millions.
pub(crate) const SAMPLE_ROWS: u32 = 100_000;

/// Returns the tables whose topic depends on a column.
pub(crate) fn routing_tables(config: &Config) -> impl Iterator<Item = &TableConfig> {
    config
        .tables
        .iter()
        .filter(|table| table.topic.fixed().is_none())
}

/// Returns the topics that a sample of the stored rows is routed to, except those that the
/// configuration names. Rows without a valid topic are ignored.
pub(crate) async fn topics_of_rows(
    client: &impl Query,
    config: &Config,
) -> Result<BTreeSet<String>> {
    let named = config.topics();
    let mut topics = BTreeSet::new();
    for table in routing_tables(config) {
        let from = MemberSql::read(client, table)
            .await?
            .topic_sample(table, "", SAMPLE_ROWS);
        topics.extend(distinct_topics(client, &table.topic, &from, "true", |_| Ok(())).await?);
    }
    topics.retain(|topic| !named.contains(topic));
    Ok(topics)
}

/// Returns the cluster's topics that match a topic pattern with a column in it. The stored rows
/// might lead to only some of them.
pub(crate) async fn routed_topics(config: &Config) -> Result<BTreeSet<String>> {
    let mut patterns = Vec::from_iter(config.tables.iter().map(|table| &table.topic));
    patterns.retain(|pattern| pattern.fixed().is_none());
    if patterns.is_empty() {
        return Ok(BTreeSet::new());
    }
    let topics = TopicReader::run(&config.kafka, TopicReader::topics)
        .await?
        .into_keys();
    let routed = topics.filter(|name| {
        let is_internal = name.starts_with("__") || config.witness.topic() == Some(name);
        !is_internal && patterns.iter().any(|pattern| pattern.may_route_to(name))
    });
    Ok(routed.collect())
}

/// Returns the SQL select list of the columns that determine a table's topic. A role may have the
/// SELECT privilege on only these.
pub(crate) fn topic_columns(table: &TableConfig) -> String {
    let column = |name: &str| {
        let member = table.member(&ColumnName::new(name));
        let container = member.and_then(|member| member.column.as_ref()?.0.first());
        escape_identifier(container.map_or(name, String::as_str))
    };
    let columns: BTreeSet<String> = table.topic.columns().map(column).collect();
    Vec::from_iter(columns).join(", ")
}

/// Returns the topics of all rows that match `condition`. `from` is the table with the alias `r`.
/// Returns a refusal if they exceed `kafka.topics_max`.
pub(crate) async fn topics_of_matching_rows(
    client: &impl Query,
    config: &Config,
    topic: &TopicPattern,
    from: &str,
    condition: &str,
) -> Result<BTreeSet<String>> {
    if let Some(fixed) = topic.fixed() {
        return Ok([fixed.to_owned()].into());
    }
    distinct_topics(client, topic, from, condition, |topics| {
        check_topic_count(config, topics)
    })
    .await
}

/// Reads the topics of the rows, and passes them to `check` after each one.
async fn distinct_topics(
    client: &impl Query,
    pattern: &TopicPattern,
    from: &str,
    condition: &str,
    check: impl Fn(&BTreeSet<String>) -> Result<()>,
) -> Result<BTreeSet<String>> {
    let sql = format!(
        "SELECT DISTINCT {} FROM {from} WHERE {condition}",
        select_list(pattern.columns())
    );
    let mut rows = pin!(client.query_raw(&sql, [0; 0]).await.could_not(READ_TABLE)?);
    let mut topics = BTreeSet::new();
    while let Some(row) = rows.try_next().await.could_not(READ_TABLE)? {
        if let Ok(topic) = pattern.topic((0..row.len()).map(|at| row.get(at))) {
            topics.insert(topic.into_owned());
            check(&topics)?;
        }
    }
    Ok(topics)
}

/// Returns a refusal if the topics, not counting those that the configuration names, exceed
/// `kafka.topics_max`.
pub(crate) fn check_topic_count(config: &Config, topics: &BTreeSet<String>) -> Result<()> {
    if topics.len() <= config.kafka.topics_max {
        return Ok(());
    }
    let named = config.topics();
    let others = topics.iter().filter(|topic| !named.contains(topic)).count();
    if others <= config.kafka.topics_max {
        return Ok(());
    }
    Err(Error::refusal(
        Refusal::Kafka,
        too_many_topics(config, others),
    ))
}

/// Describes stored rows whose topics exceed `kafka.topics_max`.
pub(crate) fn too_many_topics(config: &Config, topics: usize) -> Diagnostic {
    Diagnostic::new(format!(
        "the stored rows are routed to {}, which exceeds kafka.topics_max ({})",
        counted(topics, "topic"),
        config.kafka.topics_max
    ))
    .with_hint("check that `topic` in [[outbox]] uses the right column")
}
