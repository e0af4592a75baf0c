//! Creates a session's Kafka producer, and fixes the partition count that the partitioner uses for
//! each topic.

use std::collections::{BTreeMap, BTreeSet};

use tokio_postgres::Client;

use crate::config::Config;
use crate::core::routing::RouterOptions;
use crate::core::{EventPosition, Relay, Sources};
use crate::error::Result;
use crate::kafka::{self, ClusterMetadata, Producer, WatchedTopics};
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::tables::{add_unstored, tables};
use crate::state::ownership::Ownership;
use crate::state::position;
use crate::worker::observe::PartitionCounts;
use crate::worker::task::AbortOnDrop;

/// A background task that creates a producer and fetches the cluster's metadata.
pub(crate) type PendingProducer = AbortOnDrop<(Producer, ClusterMetadata)>;

/// Starts creating a producer. With a `transactional_id`, the producer publishes in Kafka
/// transactions.
pub(crate) fn connect(config: &Config, transactional_id: Option<String>) -> PendingProducer {
    let kafka = config.kafka.clone();
    let worker = config.worker.clone();
    let topics = config.topics();
    let connect =
        async move { Producer::with_transactions(&kafka, &worker, topics, transactional_id).await };
    AbortOnDrop(tokio::spawn(connect))
}

pub(crate) struct Destination {
    pub producer: Producer,
    pub kafka: ClusterMetadata,
    /// The partition count that the partitioner uses, by topic.
    placement: BTreeMap<String, i32>,
}

impl Destination {
    /// Waits for the producer, and records new topics in the position row. Fails with a refusal if
    /// the Kafka cluster is not the recorded one, or if a topic was recreated.
    pub(crate) async fn new(
        connecting: PendingProducer,
        client: &Client,
        config: &Config,
        row: &position::PositionRow,
    ) -> Result<Self> {
        let slot = &config.postgres.slot;
        let (producer, mut kafka) = connecting.result().await?;
        let discovered = row.discovered_topics(config);
        if !discovered.is_empty() {
            kafka
                .topics
                .extend(producer.fetch_topics(&config.kafka, discovered).await?);
        }
        let placement = row.placement(config, &kafka)?;
        let is_known = |topic: &&String| row.partitions.contains_key(*topic);
        if row.kafka_cluster.is_none()
            || placement
                .iter()
                .any(|(topic, n)| row.partitions.get(topic) != Some(n))
        {
            let is_meant =
                |topic: &&String| config.dead_letter_topics().any(|other| other == *topic);
            if let Some(topic) = placement
                .keys()
                .find(|topic| !is_known(topic) && !is_meant(topic))
                && !row.partitions.is_empty()
            {
                let so_far = row
                    .partitions
                    .keys()
                    .cloned()
                    .collect::<Vec<_>>()
                    .join(", ");
                tracing::warn!(
                    topic,
                    so_far,
                    "this replication slot has not published to this topic before; if that is unintended, stop the worker, correct `topic` in [[outbox]], and republish the misrouted events with `outbox-tailer backfill`"
                );
            }
            position::record_kafka(client, slot, &kafka.cluster, &placement).await?;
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

    /// Creates the relay that turns the replication stream into records. `check_text` means that
    /// text arrives in the database's encoding and must be validated.
    pub(crate) async fn relay(
        &self,
        client: &Client,
        config: &Config,
        accepted: &Descriptor,
        ownership: Option<&Ownership>,
        skips: BTreeSet<(EventPosition, String)>,
        check_text: bool,
    ) -> Result<Relay> {
        let mut tables = self.sources(client, config, accepted).await?;
        if let Some(ownership) = ownership {
            ownership.apply(&mut tables.tables);
        }
        Ok(Relay::with_options(
            tables,
            RouterOptions {
                skips,
                check_text,
                apply_on_poison: true,
            },
            true,
        ))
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
        let partitions = |(topic, facts): (&String, &kafka::TopicDescription)| {
            let placed = self
                .placement
                .get(topic)
                .copied()
                .unwrap_or(facts.partitions);
            (
                topic.clone(),
                PartitionCounts {
                    current: facts.partitions,
                    used: placed,
                },
            )
        };
        self.kafka.topics.iter().map(partitions).collect()
    }
}
