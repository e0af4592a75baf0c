//! Builds the table and topic descriptions that the relay needs.

use std::collections::BTreeMap;

use super::{columns::read_all_columns, descriptor::Descriptor};
use crate::config::Config;
use crate::core::record::{Limits, TopicMetadata};
use crate::core::{Source, Sources, convert::Column, logical::prefix_id};
use crate::error::{Error, Result};
use crate::kafka::ClusterMetadata;
use crate::postgres::Query;

/// Combines each configured table with its accepted OID and current columns, and adds the metadata
/// of the known topics. `accepted` must include every configured table.
pub(crate) async fn tables(
    client: &impl Query,
    config: &Config,
    accepted: &Descriptor,
    kafka: &ClusterMetadata,
    placement: &BTreeMap<String, i32>,
    client_limit_bytes: usize,
) -> Result<Sources> {
    let mut tables = Vec::new();
    let columns = read_all_columns(client, &config.tables).await?;
    for (table, columns) in config.tables.iter().zip(columns) {
        let name = table.name();
        let recorded = accepted.table(&name).ok_or_else(|| {
            Error::bug(format!(
                "table {name} is missing from the recorded publication definition"
            ))
        })?;
        tables.push(Source {
            columns,
            ..Source::new(table.outbox.clone(), recorded.oid)
        });
    }
    let topics = kafka.topics.iter().map(|(name, facts)| {
        let partitions = placement.get(name).unwrap_or(&facts.partitions);
        topic(
            config,
            name,
            *partitions,
            facts.max_message_bytes,
            client_limit_bytes,
        )
    });
    Ok(Sources {
        tables,
        topics: topics.collect(),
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
        sources.tables.push(Source {
            columns: columns.clone(),
            ..Source::new(dropped.table.outbox.clone(), dropped.oid)
        });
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
    let limits = Limits {
        topic: max_message_bytes,
        client: client_limit_bytes,
        compressed: config.kafka.compresses(),
    };
    TopicMetadata {
        name: name.to_owned(),
        partitions,
        limits,
    }
}
