//! Resolves a topic when an event is routed to it for the first time.
//!
//! The event waits until the topic exists and its partition count is committed, because the
//! partitioner uses that count from then on. The whole stream waits too, because one position
//! covers all topics.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::config::{Config, KafkaConfig};
use crate::core::Diagnostic;
use crate::core::router::TopicMetadata;
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::kafka::{self, ClusterMetadata, MetadataClient, TopicDescription, WatchedTopics};
use crate::outbox::topics::topics_of_rows;
use crate::output::{Throttle, bytes, seconds};
use crate::postgres::catalog::slot::unconfirmed_bytes;
use crate::postgres::catalog::tables::topic;
use crate::postgres::{self, SqlSession};
use crate::state::position;
use crate::worker::task::AbortOnDrop;

/// How often Kafka is polled for a missing topic.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long idle connections are kept, because new topics tend to appear in quick succession.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// A rejected topic is checked again after this long, because the colliding topic can be deleted.
const REJECTION_TTL: Duration = Duration::from_secs(10);

/// A topic's metadata, and its current description in Kafka.
pub(crate) type NewTopic = (TopicMetadata, TopicDescription);

/// The result of resolving the topic that an event waits for.
pub(crate) enum TopicResolution {
    /// The requested topic, followed by any that were prefetched.
    Topics(Vec<NewTopic>),
    /// Kafka will not create the topic, which is the event's fault.
    Rejected { topic: String, why: String },
}

/// Resolves new topics in a background task, one request at a time.
pub(crate) struct TopicResolver {
    context: ResolverContext,
    /// The topics that count towards `kafka.topics_max`, which those that the configuration names do not.
    discovered: BTreeSet<String>,
    task: Option<AbortOnDrop<(TopicResolution, ResolverConnections)>>,
    /// The connections of the last request, and when it finished.
    idle_connections: Option<(ResolverConnections, Instant)>,
    /// Whether the topics of the stored rows have been prefetched.
    has_prefetched: bool,
    /// The time of the oldest rejection that the relay remembers.
    rejected_at: Option<Instant>,
    watched: WatchedTopics,
    /// Why the current request is still waiting.
    wait_reason: watch::Sender<String>,
}

#[derive(Default)]
struct ResolverConnections {
    kafka: Option<MetadataClient>,
    sql: Option<SqlSession>,
}

/// The settings that the resolver's task needs.
#[derive(Clone)]
pub(crate) struct ResolverContext {
    pub config: Config,
    pub epoch: i64,
    /// librdkafka's `message.max.bytes`.
    pub client_limit_bytes: usize,
}

impl TopicResolver {
    pub(crate) fn new(
        ask: ResolverContext,
        discovered: Vec<String>,
        watched: WatchedTopics,
    ) -> Self {
        TopicResolver {
            context: ask,
            discovered: BTreeSet::from_iter(discovered),
            task: None,
            idle_connections: None,
            has_prefetched: false,
            rejected_at: None,
            watched,
            wait_reason: watch::Sender::default(),
        }
    }

    /// Starts resolving a topic. Fails with a refusal if the topic would exceed `kafka.topics_max`.
    pub(crate) fn request(&mut self, name: String) -> Result<()> {
        let most = self.context.config.kafka.topics_max;
        if self.discovered.len() >= most && !self.discovered.contains(&name) {
            return Err(Error::refusal(
                Refusal::Kafka,
                Diagnostic::new(format!("topic {name} would exceed kafka.topics_max ({most})"))
                    .with_hint("check that `topic` in [[outbox]] uses the right column; if it does, raise kafka.topics_max"),
            ));
        }
        let ask = self.context.clone();
        let why = self.wait_reason.clone();
        let known = (!std::mem::replace(&mut self.has_prefetched, true))
            .then(|| &self.discovered | &BTreeSet::from([name.clone()]));
        why.send_replace(String::new());
        let mut open = self
            .idle_connections
            .take()
            .map(|(open, _)| open)
            .unwrap_or_default();
        self.task = Some(AbortOnDrop(tokio::spawn(async move {
            let facts = match wait_for(&ask.config, &name, &mut open, &why).await? {
                Ok(facts) => facts,
                Err(why) => return Ok((TopicResolution::Rejected { topic: name, why }, open)),
            };
            let mut sql = match open.sql.take().filter(|sql| !sql.client.is_closed()) {
                Some(sql) => sql,
                None => postgres::connect(&ask.config.postgres).await?,
            };
            let mut topics = vec![ask.pin_partition_count(&mut sql, &name, &facts).await?];
            tracing::info!(
                topic = name,
                partitions = topics[0].0.partitions,
                "publishing the first event to this topic"
            );
            if let Some(known) = known {
                for (name, facts) in ask.prefetch(&sql, &known).await {
                    topics.push(ask.pin_partition_count(&mut sql, &name, &facts).await?);
                }
            }
            open.sql = Some(sql);
            Ok((TopicResolution::Topics(topics), open))
        })));
        Ok(())
    }

    pub(crate) fn is_resolving(&self) -> bool {
        self.task.is_some()
    }

    /// Closes the connections once they have been idle for [`IDLE_TIMEOUT`].
    pub(crate) fn tick(&mut self) {
        self.idle_connections
            .take_if(|(_, since)| since.elapsed() > IDLE_TIMEOUT);
    }

    /// Returns `true` once when the relay should forget the rejected topics.
    pub(crate) fn rejections_expired(&mut self) -> bool {
        self.rejected_at
            .take_if(|at| at.elapsed() > REJECTION_TTL)
            .is_some()
    }

    /// Returns why the stream is waiting for a topic, if it is.
    pub(crate) fn wait_reason(&self) -> Option<String> {
        let why = self.wait_reason.borrow();
        (self.is_resolving() && !why.is_empty()).then(|| why.clone())
    }

    /// Waits for the result of the current request, or forever if there is none. This is
    /// cancel-safe.
    ///
    /// Fails with a refusal if the topic has fewer partitions than were recorded.
    pub(crate) async fn resolved(&mut self) -> Result<TopicResolution> {
        let Some(asking) = &mut self.task else {
            return std::future::pending().await;
        };
        let resolution = asking.join().await;
        self.task = None;
        let resolution = resolution.map(|(met, open)| {
            self.idle_connections = Some((open, Instant::now()));
            met
        });
        match &resolution {
            Ok(TopicResolution::Topics(topics)) => {
                for (topic, _) in topics {
                    self.watched.add(topic.name.clone(), false);
                    self.discovered.insert(topic.name.clone());
                }
            }
            Ok(TopicResolution::Rejected { .. }) => {
                self.rejected_at.get_or_insert_with(Instant::now);
            }
            Err(_) => {}
        }
        resolution
    }
}

impl ResolverConnections {
    async fn fetch_metadata(&mut self, kafka: &KafkaConfig, name: &str) -> Result<ClusterMetadata> {
        let inquiry = match self.kafka.take() {
            Some(inquiry) => inquiry,
            None => MetadataClient::new(kafka)?,
        };
        let found = inquiry.preflight(vec![name.to_owned()]).await?;
        self.kafka = Some(inquiry);
        Ok(found)
    }
}

impl ResolverContext {
    /// Commits the partition count that the partitioner uses for the topic.
    async fn pin_partition_count(
        &self,
        sql: &mut SqlSession,
        name: &str,
        facts: &TopicDescription,
    ) -> Result<NewTopic> {
        let config = &self.config;
        let there = facts.partitions;
        let slot = &config.postgres.slot;
        let partitions =
            position::pin_partition_count(&mut sql.client, slot, self.epoch, name, there).await?;
        if partitions > there {
            return Err(kafka::topics::fewer_partitions(name, there, partitions));
        }
        Ok((
            topic(
                config,
                name,
                partitions,
                facts.max_message_bytes,
                self.client_limit_bytes,
            ),
            facts.clone(),
        ))
    }

    /// Fetches the metadata of the other topics to which stored rows are routed, so that the stream
    /// need not pause for each.
    ///
    /// On any failure it returns nothing, and each topic is resolved at its first event.
    async fn prefetch(
        &self,
        sql: &SqlSession,
        known: &BTreeSet<String>,
    ) -> BTreeMap<String, TopicDescription> {
        let found = async {
            let topics = topics_of_rows(&sql.client, &self.config).await.ok()?;
            let most = self.config.kafka.topics_max.saturating_sub(known.len());
            let topics = Vec::from_iter(topics.difference(known).take(most).cloned());
            if topics.is_empty() {
                None
            } else {
                kafka::existing_topics(&self.config.kafka, topics)
                    .await
                    .ok()
            }
        };
        timeout(PREFETCH_TIMEOUT, found)
            .await
            .ok()
            .flatten()
            .map(|found| found.topics)
            .unwrap_or_default()
    }
}

/// Waits until the topic exists, or creates it. The inner error says why Kafka cannot have a topic
/// with this name.
async fn wait_for(
    config: &Config,
    name: &str,
    open: &mut ResolverConnections,
    why: &watch::Sender<String>,
) -> Result<Result<TopicDescription, String>> {
    let began = Instant::now();
    let mut log = Throttle::default();
    loop {
        let error = match open.fetch_metadata(&config.kafka, name).await {
            Ok(mut found) => match found.topics.remove(name) {
                Some(facts) => {
                    if log.reset() {
                        tracing::info!(
                            ready = true,
                            topic = name,
                            "the topic that an event was waiting for is now available"
                        );
                    }
                    return Ok(Ok(facts));
                }
                None => Error::transient(format!("Kafka returned no metadata for topic {name}")),
            },
            Err(e) if e.kind != ErrorKind::Transient => return Err(e),
            Err(e) => e,
        };
        let is_wanted = config.kafka.new_topics.is_some();
        let line = if is_wanted && !kafka::exists(&config.kafka, name).await.unwrap_or(true) {
            match kafka::create_topic(&config.kafka, name).await {
                Ok(()) => continue,
                // Keep waiting: a new session would report itself ready and then fail at the same
                // event.
                Err(e) => e.line(),
            }
        } else {
            error.line()
        };
        let waited = seconds(began.elapsed().as_secs_f64());
        let behind = waiting_bytes(config, &mut open.sql).await;
        let behind = behind.map_or(String::new(), |count| {
            format!(
                ", and the replication slot has {} of unconfirmed WAL",
                bytes(count)
            )
        });
        let text = format!("{line}; an event has been waiting for this topic for {waited}{behind}");
        if log.allows(&line) {
            if let Some(why) = kafka::collision(&config.kafka, name).await {
                return Ok(Err(why));
            }
            tracing::warn!(ready = false, topic = name, "{text}");
        }
        why.send_replace(text);
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the amount of WAL that the slot has not confirmed, or `None` if it cannot be read.
async fn waiting_bytes(config: &Config, sql: &mut Option<SqlSession>) -> Option<u64> {
    if sql.as_ref().is_none_or(|sql| sql.client.is_closed()) {
        *sql = postgres::connect(&config.postgres).await.ok();
    }
    unconfirmed_bytes(&sql.as_ref()?.client, &config.postgres.slot)
        .await
        .ok()?
}
