//! Asks Kafka which topics exist.

use std::collections::BTreeSet;

use tokio::time::timeout;

use super::timeouts::{CONNECT_LIMIT, TIME_LIMIT};
use crate::config::Config;
use crate::error::{Cause, Error, Result};
use crate::kafka::{self, Cluster, ClusterMetadata};
use crate::status::facts::postgres::PostgresStatus;

/// Returns the metadata of the configured topics. A missing topic is a transient error.
pub(super) async fn configured_topics(config: &Config) -> Result<ClusterMetadata> {
    let mut kafka = config.kafka.clone();
    kafka.brokers_report_limits = false; // `status` does not need the topics' size limits
    let cluster = Cluster::new(&kafka).with_timeout(CONNECT_LIMIT);
    let silent = |_| Error::transient(format!("no answer from Kafka at {}", kafka.brokers));
    timeout(TIME_LIMIT, cluster.preflight(config.topics()))
        .await
        .map_err(silent)?
}

/// Returns a topic that the slot has used, and that Kafka says does not exist. `configured` is the
/// result of [`configured_topics`], and `lost` has the topics that have lost acknowledged events.
pub(super) async fn deleted_topic(
    config: &Config,
    server: &PostgresStatus,
    configured: &Result<ClusterMetadata>,
    lost: &BTreeSet<String>,
) -> Option<String> {
    if let Err(e) = configured {
        let Some(Cause::MissingTopic(topic)) = e.typed_cause() else {
            return None;
        };
        let was_used = lost.contains(topic) || server.partition_counts.contains_key(topic);
        return was_used.then(|| topic.clone());
    }
    if lost.is_empty() {
        return None;
    }
    // The topics that column values choose are not among the configured ones.
    let cluster = Cluster::new(&config.kafka).with_timeout(CONNECT_LIMIT);
    let existing = cluster.existing_topics(lost.iter().cloned().collect());
    let existing = timeout(TIME_LIMIT, existing).await.ok()?.ok()?.topics;
    lost.iter().find(|it| !existing.contains_key(*it)).cloned()
}

/// Returns the witness topic if Kafka says that it does not exist.
pub(super) async fn missing_witness(config: &Config) -> Option<&str> {
    let topic = config.witness.topic()?;
    let exists = timeout(TIME_LIMIT, kafka::exists(&config.kafka, topic)).await;
    matches!(exists, Ok(Ok(false))).then_some(topic)
}
