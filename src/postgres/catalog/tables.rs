//! Builds the table and topic descriptions that the relay needs.

use std::collections::BTreeMap;

use tokio_postgres::GenericClient;

use crate::config::Config;
use crate::core::convert::Column;
use crate::core::logical::prefix_id;
use crate::core::router::{Limits, TopicMetadata};
use crate::core::{Source, Sources};
use crate::error::{Error, Result};
use crate::kafka::{ClusterMetadata, TopicDescription};
use crate::postgres::catalog::columns::read_all_columns;
use crate::postgres::catalog::descriptor::Descriptor;

/// Combines each configured table with its accepted OID and current columns, and adds the metadata
/// of the known topics. `accepted` must include every configured table.
pub(crate) async fn tables(
    client: &impl GenericClient,
    config: &Config,
    accepted: &Descriptor,
    kafka: &ClusterMetadata,
    placement: &BTreeMap<String, i32>,
    client_limit_bytes: usize,
) -> Result<Sources> {
    let mut tables = Vec::new();
    let columns = read_all_columns(client, &config.tables).await?;
    for (table, columns) in config.tables.iter().zip(columns) {
        let oid = accepted.table(&table.name()).map(|table| table.oid);
        let oid = oid.ok_or_else(|| {
            Error::bug(format!(
                "table {} is missing from the recorded publication definition",
                table.name()
            ))
        })?;
        tables.push(Source {
            outbox: table.outbox.clone(),
            oid,
            shared: None,
            columns,
        });
    }
    let topic = |(name, facts): (&String, &TopicDescription)| {
        let partitions = placement.get(name).copied().unwrap_or(facts.partitions);
        topic(
            config,
            name,
            partitions,
            facts.max_message_bytes,
            client_limit_bytes,
        )
    };
    Ok(Sources {
        tables,
        topics: kafka.topics.iter().map(topic).collect(),
        retention_ms: kafka.retention_ms(),
    })
}

/// Appends the outboxes whose events are only in the WAL to the result of [`tables`]: the dropped
/// tables, and then the prefixes.
///
/// The catalogs no longer have a dropped table's columns. Those of the pattern's other tables stand in if they
/// all agree; otherwise only the types in the stream's Relation messages are used.
pub(crate) fn add_unstored(sources: &mut Sources, config: &Config) {
    let shape = |column: &Column| {
        let kind = column.labels.is_empty().then_some(column.type_oid); // each schema has its own enum
        (column.name.clone(), (kind, column.type_modifier))
    };
    let mut by_pattern = BTreeMap::new();
    for dropped in &config.matches.dropped {
        let pattern = &dropped.table.pattern;
        let columns: &Vec<Column> = by_pattern.entry(pattern).or_insert_with(|| {
            let mut others = std::iter::zip(&config.tables, &sources.tables)
                .filter(|(table, _)| table.pattern == *pattern)
                .map(|(_, source)| &source.columns);
            let first = others.next().cloned().unwrap_or_default();
            let expected = BTreeMap::from_iter(first.iter().map(shape));
            let agree =
                others.all(|other| BTreeMap::from_iter(other.iter().map(shape)) == expected);
            if agree { first } else { Vec::new() }
        });
        let mut source = Source::new(dropped.table.outbox.clone(), dropped.oid);
        source.columns.clone_from(columns);
        sources.tables.push(source);
    }
    for entry in &config.prefixes {
        let source = |prefix| Source::new(entry.outbox.clone(), prefix_id(prefix));
        sources.tables.extend(entry.prefix.as_deref().map(source));
    }
}

/// Builds the metadata of one topic: its partition count and record size limits.
pub(crate) fn topic(
    config: &Config,
    name: &str,
    partitions: i32,
    max_message_bytes: Option<usize>,
    client_limit_bytes: usize,
) -> TopicMetadata {
    let client = client_limit_bytes;
    let compressed = config.kafka.compresses();
    TopicMetadata {
        name: name.to_owned(),
        partitions,
        limits: Limits {
            topic: max_message_bytes,
            client,
            compressed,
        },
    }
}
