//! Builds the table and topic descriptions that the relay needs.

use std::collections::BTreeMap;

use tokio_postgres::GenericClient;

use crate::catalog::columns::read_columns;
use crate::catalog::descriptor::Descriptor;
use crate::config::Config;
use crate::core::router::{Limits, TopicMetadata};
use crate::core::{Source, Sources};
use crate::error::{Error, Result};
use crate::kafka::{ClusterMetadata, TopicDescription};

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
    for table in &config.tables {
        let oid = accepted.table(&table.name()).map(|table| table.oid);
        let oid = oid.ok_or_else(|| {
            Error::bug(format!(
                "table {} is missing from the recorded publication definition",
                table.name()
            ))
        })?;
        let columns = read_columns(client, table).await?;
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
    })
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
