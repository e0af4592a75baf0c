//! Resolves a topic when an event is routed to it for the first time.
//!
//! The event waits until the topic exists and its partition count is committed, because the
//! partitioner uses that count from then on. The whole stream waits too, because one position
//! covers all topics.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::Client;

use super::observe::status::{PartitionCounts, SharedStatus};
use super::task::{AbortOnDrop, spawn};
use crate::config::Config;
use crate::core::Diagnostic;
use crate::core::record::TopicMetadata;
use crate::core::routing::Router;
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::kafka::{self, Cluster, ClusterMetadata, Producer, TopicDescription, WatchedTopics};
use crate::outbox::topics::topics_of_rows;
use crate::output::{Throttle, bytes, seconds};
use crate::postgres::catalog::slot::unconfirmed_bytes;
use crate::postgres::catalog::tables::topic;
use crate::postgres::{self, SqlSession};
use crate::state::slot::position;

/// How often Kafka is polled for a missing topic.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long idle connections are kept, because new topics tend to appear in quick succession.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// A rejected topic is checked again after this long, because the colliding topic can be deleted.
const REJECTION_TTL: Duration = Duration::from_secs(10);

/// The result of resolving the topic that an event waits for.
pub(super) enum TopicResolution {
    /// The requested topic and any that were prefetched, each with its current description in Kafka.
    Topics(Vec<(TopicMetadata, TopicDescription)>),
    /// Kafka will not create the topic, which is the event's fault.
    Rejected { topic: String, why: String },
}

/// Resolves new topics in a background task, one request at a time.
pub(super) struct TopicResolver {
    context: Context,
    /// The topics that count towards `kafka.topics_max`, which those that the configuration names do not.
    discovered: BTreeSet<String>,
    task: Option<AbortOnDrop<Result<(TopicResolution, Connections)>>>,
    /// The connections of the last request, and when it finished.
    idle_connections: Option<(Connections, Instant)>,
    /// Whether the topics of the stored rows have been prefetched.
    has_prefetched: bool,
    /// The time of the oldest rejection that the router remembers.
    rejected_at: Option<Instant>,
    watched: WatchedTopics,
}

/// What each request's task needs.
#[derive(Clone)]
struct Context {
    config: Config,
    epoch: i64,
    /// librdkafka's `message.max.bytes`.
    client_limit_bytes: usize,
    /// Why the request is still waiting.
    wait_reason: watch::Sender<Option<Diagnostic>>,
}

#[derive(Default)]
struct Connections {
    kafka: Option<Cluster>,
    sql: Option<SqlSession>,
}

impl TopicResolver {
    pub(super) fn new(
        config: &Config,
        epoch: i64,
        producer: &Producer,
        discovered: Vec<String>,
        watched: WatchedTopics,
    ) -> Self {
        TopicResolver {
            context: Context {
                config: config.clone(),
                epoch,
                client_limit_bytes: producer.max_message_bytes,
                wait_reason: watch::Sender::default(),
            },
            discovered: BTreeSet::from_iter(discovered),
            task: None,
            idle_connections: None,
            has_prefetched: false,
            rejected_at: None,
            watched,
        }
    }

    /// Starts resolving a topic. Fails with a refusal if the topic would exceed `kafka.topics_max`.
    pub(super) fn request(&mut self, name: String) -> Result<()> {
        let context = self.context.clone();
        let most = context.config.kafka.topics_max;
        if self.discovered.len() >= most && !self.discovered.contains(&name) {
            return Err(Error::refusal(
                Refusal::Kafka,
                format!("topic {name} would exceed kafka.topics_max ({most})"),
            )
            .with_hint("check that `topic` in [[outbox]] uses the right column")
            .with_hint("if it does, raise kafka.topics_max"));
        }
        let known = (!std::mem::replace(&mut self.has_prefetched, true))
            .then(|| &self.discovered | &BTreeSet::from([name.clone()]));
        let mut open = self
            .idle_connections
            .take()
            .map(|(open, _)| open)
            .unwrap_or_default();
        self.task = Some(spawn(async move {
            Ok((context.resolve(name, known, &mut open).await?, open))
        }));
        Ok(())
    }

    pub(super) fn is_resolving(&self) -> bool {
        self.task.is_some()
    }

    /// Closes idle connections, and has the router forget expired rejections.
    pub(super) fn tick(&mut self, router: &mut Router) {
        self.idle_connections
            .take_if(|(_, since)| since.elapsed() > IDLE_TIMEOUT);
        if self
            .rejected_at
            .take_if(|at| at.elapsed() > REJECTION_TTL)
            .is_some()
        {
            router.forget_rejected_topics();
        }
    }

    /// Returns why the stream is waiting for a topic, if it is.
    pub(super) fn wait_reason(&self) -> Option<Diagnostic> {
        self.context.wait_reason.borrow().clone()
    }

    /// Waits for the result of the current request, if there is one. This is cancel-safe.
    ///
    /// Fails with a refusal if the topic has fewer partitions than were recorded.
    pub(super) async fn resolved(&mut self) -> Option<Result<TopicResolution>> {
        let result = self.task.as_mut()?.join().await;
        self.task = None;
        self.context.wait_reason.send_replace(None);
        Some(result.map(|(resolution, open)| {
            self.idle_connections = Some((open, Instant::now()));
            resolution
        }))
    }

    pub(super) fn apply(
        &mut self,
        resolution: TopicResolution,
        router: &mut Router,
        producer: &mut Producer,
        status: &SharedStatus,
    ) {
        match resolution {
            TopicResolution::Topics(topics) => {
                let leaders = topics.iter().map(|(topic, description)| {
                    (topic.name.clone(), description.leaders_of(topic.partitions))
                });
                producer.spread(&leaders.collect());
                for (topic, description) in topics {
                    let name = || topic.name.clone();
                    self.watched.add(name(), false);
                    self.discovered.insert(name());
                    let counts = PartitionCounts {
                        current: description.partitions,
                        used: topic.partitions,
                    };
                    status.lock().topics.insert(name(), counts);
                    producer.add_topic(&topic);
                    router.retention_ms.insert(name(), description.retention_ms);
                    router.add_topic(topic);
                }
            }
            TopicResolution::Rejected { topic, why } => {
                self.rejected_at.get_or_insert_with(Instant::now);
                router.reject_topic(topic, why);
            }
        }
    }
}

impl Context {
    /// Waits until the topic exists, or creates it. With `known`, also prefetches other topics.
    async fn resolve(
        &self,
        name: String,
        known: Option<BTreeSet<String>>,
        open: &mut Connections,
    ) -> Result<TopicResolution> {
        let (config, settings) = (&self.config, &self.config.kafka);
        let began = Instant::now();
        let mut log = Throttle::default();
        let found = loop {
            let mut error = match open.describe(config, &name).await {
                Ok(found) => break found,
                Err(e) if e.kind == ErrorKind::Transient => e,
                Err(e) => return Err(e),
            };
            if settings.new_topics.is_some()
                && !kafka::exists(settings, &name).await.unwrap_or(true)
            {
                match kafka::create_topic(settings, &name).await {
                    Ok(()) => continue,
                    // Keep waiting: a new session would report itself ready and then fail at the same
                    // event.
                    Err(e) => error = e,
                }
            }
            let waited = seconds(began.elapsed().as_secs_f64());
            let mut text = format!("an event has been waiting for this topic for {waited}");
            if let Ok(client) = open.client(config).await
                && let Ok(Some(count)) = unconfirmed_bytes(client, &config.postgres.slot).await
            {
                text += &format!(
                    ", and the replication slot has {} of unconfirmed WAL",
                    bytes(count)
                );
            }
            let waiting = error.diagnostic().with_detail_after("; ", text);
            if log.allows(&error.line()) {
                if let Some(why) = kafka::collision(settings, &name).await {
                    return Ok(TopicResolution::Rejected { topic: name, why });
                }
                tracing::warn!(ready = false, topic = name, "{waiting}");
            }
            self.wait_reason.send_replace(Some(waiting));
            sleep(POLL_INTERVAL).await;
        };
        if log.reset() {
            tracing::info!(
                ready = true,
                topic = name,
                "the topic that an event was waiting for is now available"
            );
        }
        let client = open.client(config).await?;
        let mut topics = self.pin_partition_counts(client, found).await?;
        tracing::info!(
            topic = name,
            partitions = topics[0].0.partitions,
            "publishing the first event to this topic"
        );
        if let Some(known) = known
            && let Ok(Some(others)) = timeout(PREFETCH_TIMEOUT, self.prefetch(client, &known)).await
        {
            topics.extend(self.pin_partition_counts(client, others).await?);
        }
        Ok(TopicResolution::Topics(topics))
    }

    /// Commits the partition count that the partitioner uses for each topic.
    async fn pin_partition_counts(
        &self,
        client: &mut Client,
        found: ClusterMetadata,
    ) -> Result<Vec<(TopicMetadata, TopicDescription)>> {
        let (config, slot) = (&self.config, &self.config.postgres.slot);
        let mut pinned = Vec::new();
        for (name, description) in found.topics {
            let (current, limit) = (description.partitions, description.max_message_bytes);
            let used =
                position::pin_partition_count(client, slot, self.epoch, &name, current).await?;
            if used > current {
                return Err(kafka::admin::topics::fewer_partitions(
                    &config.kafka,
                    &name,
                    current,
                    used,
                ));
            }
            pinned.push((
                topic(config, &name, used, limit, self.client_limit_bytes),
                description,
            ));
        }
        Ok(pinned)
    }

    /// Fetches the metadata of the other topics to which stored rows are routed, so that the stream
    /// need not pause for each.
    ///
    /// On any failure it returns nothing, and each topic is resolved at its first event.
    async fn prefetch(&self, client: &Client, known: &BTreeSet<String>) -> Option<ClusterMetadata> {
        let topics = topics_of_rows(client, &self.config).await.ok()?;
        let most = self.config.kafka.topics_max.saturating_sub(known.len());
        let topics = Vec::from_iter(topics.difference(known).take(most).cloned());
        if topics.is_empty() {
            return None;
        }
        kafka::existing_topics(&self.config.kafka, topics)
            .await
            .ok()
    }
}

impl Connections {
    /// A client whose request has failed is not used again.
    async fn describe(&mut self, config: &Config, name: &str) -> Result<ClusterMetadata> {
        let client = self
            .kafka
            .take()
            .unwrap_or_else(|| Cluster::new(&config.kafka));
        let found = client.preflight(vec![name.to_owned()]).await?;
        self.kafka = Some(client);
        Ok(found)
    }

    async fn client(&mut self, config: &Config) -> Result<&mut Client> {
        let sql = match self.sql.take() {
            Some(sql) if !sql.client.is_closed() => sql,
            _ => postgres::connect(&config.postgres).await?,
        };
        Ok(&mut self.sql.insert(sql).client)
    }
}
