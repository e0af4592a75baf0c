//! Creates a session's Kafka producer, and fixes the partition count that the partitioner uses for
//! each topic.

use std::collections::BTreeMap;
use std::sync::Once;

use tokio_postgres::Client;

use super::observe::status::PartitionCounts;
use super::refused::HALTED_POLL_INTERVAL;
use super::task::{AbortOnDrop, spawn};
use crate::config::{Config, KafkaConfig, SenderKind};
use crate::core::Sources;
use crate::error::{Error, Result};
use crate::kafka::admin::cluster::partition_count;
use crate::kafka::admin::topics::MISSING_PARTITIONS;
use crate::kafka::commit_markers;
use crate::kafka::{ClusterMetadata, Leaders, Producer, WatchedTopics};
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::tables::{add_unstored, tables};
use crate::state::slot::position;

/// A background task that creates a producer and fetches the cluster's metadata.
pub(crate) type PendingProducer = AbortOnDrop<Result<(Producer, ClusterMetadata)>>;

/// Returns once the topic whose partitions have caused `refusal` has them again. Never returns for
/// any other refusal.
pub(crate) async fn partitions_restored(kafka: &KafkaConfig, refusal: &Error) {
    let missing = refusal.detail[MISSING_PARTITIONS].clone();
    let Ok((topic, recorded)) = serde_json::from_value::<(String, usize)>(missing) else {
        return std::future::pending().await;
    };
    loop {
        tokio::time::sleep(HALTED_POLL_INTERVAL).await;
        if (partition_count(kafka, &topic).await).is_ok_and(|count| count >= Some(recorded)) {
            return tracing::info!(topic, "the topic has its partitions again");
        }
    }
}

/// Starts creating a producer. With a `transactional_id`, the producer publishes in Kafka
/// transactions. It avoids a fenced broker, unless no other broker answers in time.
pub(crate) fn connect(
    config: &Config,
    sender: SenderKind,
    transactional_id: Option<String>,
) -> PendingProducer {
    let config = config.clone();
    spawn(async move {
        let connect = || Producer::connect_with(sender, &config, transactional_id.clone());
        let (producer, cluster) = connect().await?;
        if transactional_id.is_some() {
            warn_of_commit_markers(&config);
        }
        let topic = cluster.topics.keys().next().cloned();
        let topic = topic.or_else(|| config.witness.topic().map(str::to_owned));
        if producer.should_bootstrap_again(topic).await? {
            return connect().await;
        }
        Ok((producer, cluster))
    })
}

/// Logs the risk once in this process, without delaying the stream.
fn warn_of_commit_markers(config: &Config) {
    static ASKED: Once = Once::new();
    ASKED.call_once(|| {
        let config = config.clone();
        tokio::spawn(async move {
            if let Some(risk) = commit_markers::risk(&config).await {
                tracing::warn!("{risk}");
            }
        });
    });
}

pub(crate) struct Destination {
    pub producer: Producer,
    kafka: ClusterMetadata,
    /// The partition count that the partitioner uses, by topic.
    placement: BTreeMap<String, i32>,
}

impl Destination {
    /// Waits for the producer, and records new topics in the position row. Fails with a refusal if
    /// the Kafka cluster is not the recorded one, or if a topic was recreated.
    pub(crate) async fn new(
        mut connecting: PendingProducer,
        client: &Client,
        config: &Config,
        row: &position::PositionRow,
    ) -> Result<Self> {
        let (producer, mut kafka) = connecting.join().await?;
        let discovered = row.discovered_topics(config);
        if !discovered.is_empty() {
            kafka
                .topics
                .extend(producer.fetch_topics(discovered).await?);
        }
        let placement = row.placement(config, &kafka)?;
        let recorded = &row.partitions;
        let is_unexpected = |topic: &&String| {
            !recorded.contains_key(*topic)
                && config.dead_letter_topics().all(|other| other != *topic)
        };
        if !recorded.is_empty()
            && let Some(topic) = placement.keys().find(is_unexpected)
        {
            tracing::warn!(
                topic,
                so_far = Vec::from_iter(recorded.keys().cloned()).join(", "),
                "this replication slot has not published to this topic before; if that is unintended, stop the worker, correct `topic` in [[outbox]], and republish the misrouted events with `outbox-tailer backfill`"
            );
        }
        if row.kafka_cluster.is_none()
            || placement
                .iter()
                .any(|(topic, n)| recorded.get(topic) != Some(n))
        {
            position::record_kafka(client, &config.postgres.slot, &kafka.cluster, &placement)
                .await?;
        }
        Ok(Destination {
            producer,
            kafka,
            placement,
        })
    }

    /// Returns the outbox tables together with the topics that are already known.
    pub(crate) async fn sources(
        &self,
        client: &Client,
        config: &Config,
        accepted: &Descriptor,
    ) -> Result<Sources> {
        let client_limit = self.producer.max_message_bytes;
        let mut sources = tables(
            client,
            config,
            accepted,
            &self.kafka,
            &self.placement,
            client_limit,
        )
        .await?;
        add_unstored(&mut sources, config);
        Ok(sources)
    }

    /// Returns the leaders of the partitions that are spread over the pool of producers.
    pub(crate) fn leaders(&self, config: &Config) -> Leaders {
        Leaders::from_iter(self.kafka.topics.iter().map(|(name, topic)| {
            // Dead letters are too rare to need more producers.
            let is_rare = config.dead_letter_topics().any(|other| other == name);
            let used = self.placement.get(name).filter(|_| !is_rare);
            (name.clone(), topic.leaders_of(*used.unwrap_or(&0)))
        }))
    }

    /// Returns the topics whose metadata is polled during the session.
    pub(crate) fn watched(&self, config: &Config) -> WatchedTopics {
        let watched = WatchedTopics::default();
        let named = config.topics();
        for topic in self.kafka.topics.keys() {
            watched.add(topic.clone(), named.contains(topic));
        }
        watched
    }

    pub(crate) fn partitions(&self) -> BTreeMap<String, PartitionCounts> {
        BTreeMap::from_iter(self.kafka.topics.iter().map(|(name, topic)| {
            let current = topic.partitions;
            let used = *self.placement.get(name).unwrap_or(&current);
            (name.clone(), PartitionCounts { current, used })
        }))
    }

    /// Returns the `max.message.bytes` of each topic for which it is known.
    pub(crate) fn size_limits(&self) -> BTreeMap<String, usize> {
        BTreeMap::from_iter(
            (self.kafka.topics.iter())
                .filter_map(|(name, topic)| Some((name.clone(), topic.max_message_bytes?))),
        )
    }
}
