//! Finds the topics that are selected by column values rather than named in the configuration.

use std::{collections::BTreeSet, time::Duration};

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio::time::timeout;
use tokio_postgres::{Client, error::SqlState};

use super::finding::Findings;
use super::kinds::{Fault, Note};
use crate::config::{Config, TableConfig, qualified};
use crate::core::{plural::counted, quote};
use crate::outbox::topics::{
    too_many_topics, topic_columns, topics_of_matching_rows, topics_of_rows,
};
use crate::postgres::catalog::{columns::read_columns, members::MemberSql};
use crate::postgres::{self, Query};
use crate::state::{audit, position};

const TIME_LIMIT: Duration = Duration::from_secs(10);
/// The number of rows sampled from each table, as in `outbox::topics`.
const ROWS: u32 = 100_000;

#[derive(Default)]
pub(super) struct RoutedTopics {
    /// The topics of the rows that are stored in the outbox.
    pub stored: BTreeSet<String>,
    /// Those, and the topics that events have already been published to.
    pub all: BTreeSet<String>,
}

/// Returns the topics that column values select. Connection errors are ignored, because other
/// checks report them.
pub(super) async fn find(config: &Config, findings: &Findings) -> RoutedTopics {
    if config.kafka.has_dynamic_topics
        && let Ok(Some(routed)) = timeout(TIME_LIMIT, query(config, findings)).await
    {
        if routed.all.len() <= config.kafka.topics_max {
            return routed;
        }
        findings.add(
            Fault::TopicsMax,
            too_many_topics(config, routed.all.len()),
            &format!("at most {}", counted(config.kafka.topics_max, "topic")),
            "correct `topic` in [[outbox]], or raise kafka.topics_max",
        );
    }
    RoutedTopics::default()
}

async fn query(config: &Config, findings: &Findings) -> Option<RoutedTopics> {
    let client = &postgres::connect(&config.postgres).await.ok()?.client;
    let stored = topics_of_rows(client, config).await;
    // This is not a fault, because the worker does not read the table.
    if let Err(e) = &stored
        && e.sqlstate() == Some(SqlState::INSUFFICIENT_PRIVILEGE.code())
        && let Ok(role) = client
            .one::<String>(
                "read the current role",
                "SELECT quote_ident(current_user)",
                &[],
            )
            .await
    {
        let grants = routing_tables(config).map(|table| {
            quote::sql(&format!(
                "GRANT USAGE ON SCHEMA {} TO {role}; GRANT SELECT ({}) ON {} TO {role};",
                escape_identifier(&table.schema),
                topic_columns(table),
                qualified(table)
            ))
        });
        findings.add(
            Note::TopicsUnchecked,
            format!("role {role} cannot read the columns that determine the topic: topics that have not received an event yet are not checked"),
            "the SELECT privilege on these columns, or the login of the table's owner",
            Vec::from_iter(grants).join(" "),
        );
    }
    let mut stored = stored.unwrap_or_default();
    // A role that cannot read the ids gets the topics of all rows.
    if let Some(needed) = topics_of_unskipped_rows(client, config).await {
        stored.retain(|topic| needed.contains(topic));
    }
    let mut all = stored.clone();
    if let Ok(Some(row)) = position::read(client, &config.postgres.slot).await {
        all.extend(row.discovered_topics(config));
    }
    Some(RoutedTopics { stored, all })
}

fn routing_tables(config: &Config) -> impl Iterator<Item = &TableConfig> {
    config
        .tables
        .iter()
        .filter(|table| table.topic.fixed().is_none())
}

/// Returns the topics of the stored rows that no operator has skipped, or `None` if no event was ever
/// skipped or the rows cannot be read.
async fn topics_of_unskipped_rows(client: &Client, config: &Config) -> Option<BTreeSet<String>> {
    let slot = &config.postgres.slot;
    if audit::skips(client, slot).await.ok()?.is_empty() {
        return None;
    }
    let unskipped = format!(
        "NOT {}",
        audit::is_skipped(&escape_literal(slot), "r.outbox_tailer_id")
    );
    let mut topics = BTreeSet::new();
    for table in routing_tables(config) {
        let columns = read_columns(client, table).await.ok()?;
        let is_member = table.member(&table.id).is_some();
        let exists = |id: &&String| is_member || columns.iter().any(|column| column.name == **id);
        let id = table.id.0.iter().find(exists)?;
        let members = MemberSql::read(client, table).await.ok()?;
        let id = format!(", {} AS outbox_tailer_id", members.value(id));
        let from = members.topic_sample(table, &id, ROWS);
        topics.extend(
            topics_of_matching_rows(client, config, &table.topic, &from, &unskipped)
                .await
                .ok()?,
        );
    }
    Some(topics)
}
