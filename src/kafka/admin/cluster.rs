//! The handle through which a Kafka cluster's metadata and settings are read, and topics are created.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;

use rdkafka::admin::{AdminOptions, ConfigResource, NewTopic, ResourceSpecifier, TopicResult};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};

use super::durability::{self, TopicDefaults};
use super::metadata;
use super::overview::Overview;
use super::topics::{ClusterMetadata, Retention, TopicDescription};
use crate::config::KafkaConfig;
use crate::core::Step;
use crate::core::quote::Command;
use crate::error::{Cause, Error, Result, blocking};
use crate::kafka::client::{Detached, REQUEST_TIMEOUT, with_properties};
use crate::kafka::producer::polled::PolledProducer;
use crate::kafka::workarounds::admin_token::{self, Admin};

/// Works like [`Cluster::preflight`], with new connections.
pub(crate) async fn preflight(kafka: &KafkaConfig, topics: Vec<String>) -> Result<ClusterMetadata> {
    Cluster::new(kafka).preflight(topics).await
}

/// Works like [`Cluster::existing_topics`], with new connections.
pub(crate) async fn existing_topics(
    kafka: &KafkaConfig,
    topics: Vec<String>,
) -> Result<ClusterMetadata> {
    Cluster::new(kafka).existing_topics(topics).await
}

/// Returns whether a topic exists.
pub(crate) async fn exists(kafka: &KafkaConfig, topic: &str) -> Result<bool> {
    Ok(partition_count(kafka, topic).await?.is_some())
}

/// Returns the partition count of a topic, or `None` if it does not exist.
pub(crate) async fn partition_count(kafka: &KafkaConfig, topic: &str) -> Result<Option<usize>> {
    let topic = topic.to_owned();
    let leaders = metadata::with_client(kafka, &[], move |client| {
        metadata::partition_leaders(client, &topic, &mut BTreeSet::new(), REQUEST_TIMEOUT)
    });
    Ok(leaders.await??.map(|leaders| leaders.len()))
}

/// Returns the current settings of the topics, or nothing if the brokers do not report them now.
pub(crate) async fn current_settings(
    kafka: &KafkaConfig,
    topics: &[String],
) -> BTreeMap<String, TopicDescription> {
    let described = Cluster::new(kafka).settings(topics).await;
    let parse = |(topic, settings)| (topic, TopicDescription::parse(&settings));
    described
        .unwrap_or_default()
        .into_iter()
        .map(parse)
        .collect()
}

/// Returns the cleanup settings of those topics that exist and whose configuration this user may read.
pub(crate) async fn retention(
    kafka: &KafkaConfig,
    topics: &[String],
) -> Result<BTreeMap<String, Retention>> {
    static UNKNOWN: Once = Once::new();
    let failure = "could not read the retention settings of the topics";
    let described = Cluster::new(kafka)
        .describe_configs(topics, 4 * REQUEST_TIMEOUT, failure)
        .await?;
    let TopicConfigs::Described(described) = described else {
        UNKNOWN.call_once(|| {
            tracing::warn!(
                "the topics' retention settings are unknown, because DescribeConfigs is not available: if retention or compaction might have removed a record, its row is kept, but not reported as missing"
            );
        });
        return Ok(BTreeMap::new());
    };
    let parse = |(topic, settings)| Some((topic, Retention::parse(&settings)?));
    Ok(described.into_iter().filter_map(parse).collect())
}

/// A connection to a Kafka cluster. Its clients are created at their first request and then reused,
/// because connecting takes longer than a request. After an error, use a new `Cluster`: a client
/// might have lost its brokers, or have an outdated password.
pub(crate) struct Cluster {
    kafka: KafkaConfig,
    /// The timeout of each metadata request.
    timeout: Duration,
    /// Whether the topics were just created. A broker that does not know one yet returns no settings.
    are_new: bool,
    client: OnceLock<Arc<PolledProducer>>,
    admin: OnceLock<Detached<Admin>>,
}

/// The outcome of a DescribeConfigs request. Every caller must work without the settings.
pub(crate) enum TopicConfigs {
    /// The settings by topic. They have no entries for a user without the DescribeConfigs ACL, or for
    /// an unknown topic: the `rdkafka` crate drops the error that would distinguish the two.
    Described(BTreeMap<String, ConfigResource>),
    /// The brokers do not implement the request.
    Unsupported,
}

#[derive(Clone, Copy, PartialEq)]
pub(in crate::kafka) enum CreateMode {
    Create,
    /// The broker validates the request but creates nothing (KIP-4, `validate_only`).
    ValidateOnly,
}

/// The broker's answer for one topic of a CreateTopics request.
pub(in crate::kafka) type Answer = Result<(), RDKafkaErrorCode>;

/// The error of an admin request that the brokers' ApiVersions response does not list (librdkafka,
/// `rd_kafka_DescribeConfigsRequest` and `rd_kafka_CreateTopicsRequest`).
const UNSUPPORTED: RDKafkaErrorCode = RDKafkaErrorCode::UnsupportedFeature;

impl Cluster {
    pub(crate) fn new(kafka: &KafkaConfig) -> Self {
        Cluster {
            kafka: kafka.clone(),
            timeout: REQUEST_TIMEOUT,
            are_new: false,
            client: OnceLock::new(),
            admin: OnceLock::new(),
        }
    }

    /// Creates a handle that requests metadata over a producer's connections.
    pub(in crate::kafka) fn through(producer: &Arc<PolledProducer>) -> Self {
        Cluster {
            client: producer.clone().into(),
            ..Cluster::new(&producer.kafka)
        }
    }

    pub(in crate::kafka) fn for_new_topics(self) -> Self {
        let are_new = true;
        Cluster { are_new, ..self }
    }

    pub(crate) fn with_timeout(self, timeout: Duration) -> Self {
        Cluster { timeout, ..self }
    }

    /// Returns the admin client. Call this before each request, because nothing else renews its OAuth
    /// token from a file or a command.
    pub(crate) async fn admin(&self) -> Result<&Detached<Admin>> {
        let admin = get_or_create(&self.admin, || {
            Detached::new(&self.kafka, with_properties(&self.kafka)?.create())
        })?;
        if let Some(tokens) = &self.kafka.tokens {
            admin_token::refresh(admin, tokens).await?;
        }
        Ok(admin)
    }

    /// Fetches the cluster id, and the metadata and settings of `topics`. Returns a transient error
    /// if no broker answers, or if a topic does not exist or may not be described.
    pub(crate) async fn preflight(&self, topics: Vec<String>) -> Result<ClusterMetadata> {
        self.fetch(topics, |kafka, topic| {
            let missing = Error::transient(format!("topic {topic} does not exist on Kafka at {}", kafka.brokers));
            let missing = missing.with_cause(Cause::MissingTopic(topic.to_owned()));
            Err(match kafka.new_topics {
                Some(_) => missing.with_step(Step::run(Command::tailer("init")).followed_by(" to create it with the settings in kafka.new_topics")),
                None => missing.with_hint("correct its name in [[outbox]], create it, or set kafka.new_topics to have it created"),
            })
        })
        .await
    }

    /// Works like [`Cluster::preflight`], but omits the topics that do not exist instead of failing.
    pub(crate) async fn existing_topics(&self, topics: Vec<String>) -> Result<ClusterMetadata> {
        self.fetch(topics, |_, _| Ok(())).await
    }

    async fn fetch(
        &self,
        mut names: Vec<String>,
        on_missing: fn(&KafkaConfig, &str) -> Result<()>,
    ) -> Result<ClusterMetadata> {
        // Tables may share a topic, and brokers reject a request that names one twice.
        names.sort_unstable();
        names.dedup();
        let client = get_or_create(&self.client, || metadata::connect(&self.kafka))?.clone();
        let (topics, timeout) = (names.clone(), self.timeout);
        let existing = blocking("reads Kafka metadata", move || {
            if topics.is_empty() {
                metadata::fetch(&client, None, timeout)
                    .map_err(|cause| metadata::no_answer(&client, cause))?;
            }
            let (mut probed, mut existing) = (BTreeSet::new(), Vec::new());
            let overview = Overview::fetch(&client, topics.len(), timeout);
            for topic in topics {
                if let Some(found) = overview.find(&topic) {
                    metadata::probe_leaders(&client, found, &mut probed, timeout)
                        .map_err(|cause| metadata::no_answer(&client, cause))?;
                    existing.push((topic, metadata::leaders(found)));
                    continue;
                }
                match metadata::partition_leaders(&client, &topic, &mut probed, timeout)? {
                    Some(leaders) => existing.push((topic, leaders)),
                    None => on_missing(&client.kafka, &topic)?,
                }
            }
            // The cluster id arrives with the topic metadata, so a retry would not yield one.
            Ok::<_, Error>((client.client().fetch_cluster_id(timeout), existing))
        });
        // The leaders must answer first. While an admin request waits for its broker, librdkafka
        // reconnects without any backoff (`RD_KAFKA_OP_CONNECT`).
        let (cluster, existing) = existing.await??;
        let settings = self.settings(&names).await?;
        let mut topics = BTreeMap::new();
        for (topic, leaders) in existing {
            let found = settings.get(&topic);
            if !self.are_new && found.is_some_and(|found| found.entries.is_empty()) {
                tracing::warn!(
                    topic,
                    "the broker returned no settings for the topic: either the DescribeConfigs ACL is required, or the topic is so new that this broker does not know it; an oversized event is detected only when the broker rejects it"
                );
            }
            let mut description = found.map(TopicDescription::parse).unwrap_or_default();
            description.partitions = leaders.len() as i32;
            description.leaders = leaders;
            topics.insert(topic, description);
        }
        Ok(ClusterMetadata {
            cluster: cluster.unwrap_or_default(),
            topics,
        })
    }

    /// Fetches the settings of each topic, if the brokers report any. Returns a transient error if
    /// they do not answer, because without the limits a batch of small records could exceed what
    /// the topic accepts.
    async fn settings(&self, topics: &[String]) -> Result<BTreeMap<String, ConfigResource>> {
        static WARNING: Once = Once::new();
        let failure = format!(
            "no answer from Kafka at {} to the request for the topics' size limits",
            self.kafka.brokers
        );
        // The response has dozens of settings for each topic.
        let timeout = REQUEST_TIMEOUT + Duration::from_millis(20) * topics.len() as u32;
        match self.describe_configs(topics, timeout, &failure).await? {
            TopicConfigs::Described(described) => return Ok(described),
            TopicConfigs::Unsupported => WARNING.call_once(|| {
                tracing::warn!(
                    "the brokers do not support DescribeConfigs, so the topics' size limits are unknown; an oversized event is detected only when the broker rejects it"
                );
            }),
        }
        Ok(BTreeMap::new())
    }

    /// Sends a DescribeConfigs request, except to a mock broker. If the brokers do not answer, the
    /// error is transient and has the message `failure`.
    pub(crate) async fn describe_configs(
        &self,
        topics: &[String],
        timeout: Duration,
        failure: &str,
    ) -> Result<TopicConfigs> {
        if topics.is_empty() || !self.kafka.brokers_report_limits {
            return Ok(TopicConfigs::Described(BTreeMap::new()));
        }
        let admin = self.admin().await?;
        let resources = Vec::from_iter(topics.iter().map(|topic| ResourceSpecifier::Topic(topic)));
        let options = AdminOptions::new().request_timeout(Some(timeout));
        match admin.describe_configs(&resources, &options).await {
            Ok(described) => {
                let by_topic = topics
                    .iter()
                    .zip(described)
                    .filter_map(|(topic, found)| Some((topic.clone(), found.ok()?)));
                Ok(TopicConfigs::Described(by_topic.collect()))
            }
            Err(KafkaError::AdminOp(UNSUPPORTED)) => Ok(TopicConfigs::Unsupported),
            Err(e) => Err(Error::transient(failure).with_source(e)),
        }
    }

    /// Requests the topics, and returns an answer for each, in the same order. If none specifies its
    /// replication, that is [raised](TopicDefaults::raise), unless the brokers reject it.
    pub(in crate::kafka) async fn create(
        &self,
        topics: &[NewTopic<'_>],
        mode: CreateMode,
    ) -> Result<Vec<Answer>> {
        use RDKafkaErrorCode::{
            InvalidConfig, InvalidReplicationFactor, InvalidRequest, PolicyViolation,
        };
        let defaults = match topics {
            [first, ..] if topics.iter().all(durability::uses_defaults) => {
                self.topic_defaults(first.name).await?
            }
            _ => return self.request_creation(topics, mode).await,
        };
        let raised = Vec::from_iter(topics.iter().map(|topic| defaults.raise(topic)));
        let mut answers = self.request_creation(&raised, mode).await?;
        let is_rejection = |code| {
            matches!(
                code,
                InvalidConfig | InvalidReplicationFactor | InvalidRequest | PolicyViolation
            )
        };
        let rejected = (topics.iter().zip(&answers)).filter(|(_, it)| it.is_err_and(is_rejection));
        let plain = Vec::from_iter(rejected.map(|(topic, _)| durability::with_defaults(topic)));
        let mut second_answers = self.request_creation(&plain, mode).await?.into_iter();
        for (topic, answer) in topics.iter().zip(&mut answers) {
            let warning = match *answer {
                Err(code) if is_rejection(code) => {
                    *answer = second_answers.next().unwrap_or(*answer);
                    format!("Kafka rejects three replicas with min.insync.replicas=2 ({code}), so the new topic has the brokers' defaults")
                }
                _ if defaults.are_known() => continue,
                _ => "the brokers do not report their defaults, which needs the DescribeConfigs ACL on the cluster, so the new topic might lack three replicas or min.insync.replicas=2".to_owned(),
            };
            if answer.is_ok() && mode == CreateMode::Create && !defaults.has_one_broker() {
                tracing::warn!(
                    topic = topic.name,
                    "{warning}; `outbox-tailer check` tests its replication"
                );
            }
        }
        Ok(answers)
    }

    /// Returns the cluster's defaults. Naming a `topic` keeps the metadata response small.
    async fn topic_defaults(&self, topic: &str) -> Result<TopicDefaults> {
        let client = get_or_create(&self.client, || metadata::connect(&self.kafka))?.clone();
        let (topic, timeout) = (topic.to_owned(), self.timeout);
        let brokers = blocking("lists the brokers", move || {
            let found = metadata::fetch(&client, Some(&topic), timeout)
                .map_err(|cause| metadata::no_answer(&client, cause))?;
            // The broker that has just answered comes first, because another might be down.
            let mut ids = Vec::from_iter(found.brokers().iter().map(|broker| broker.id()));
            ids.sort_by_key(|id| *id != found.orig_broker_id());
            Ok::<_, Error>(ids)
        });
        let brokers = brokers.await??;
        let options = AdminOptions::new().request_timeout(Some(timeout));
        let broker = [ResourceSpecifier::Broker(brokers[0])];
        let settings = match self
            .admin()
            .await?
            .describe_configs(&broker, &options)
            .await
        {
            Ok(mut described) => described.pop().and_then(|found| found.ok()),
            Err(KafkaError::AdminOp(UNSUPPORTED)) => None,
            Err(e) => {
                let message = "no answer from Kafka to the request for the defaults of new topics";
                return Err(Error::transient(message).with_source(e));
            }
        };
        Ok(TopicDefaults::new(brokers.len(), settings.as_ref()))
    }

    /// Sends one CreateTopics request.
    async fn request_creation(
        &self,
        topics: &[NewTopic<'_>],
        mode: CreateMode,
    ) -> Result<Vec<Answer>> {
        let Some(NewTopic { name, .. }) = topics.first() else {
            return Ok(Vec::new());
        };
        let admin = self.admin().await?;
        let options = AdminOptions::new()
            .request_timeout(Some(REQUEST_TIMEOUT))
            .validate_only(mode == CreateMode::ValidateOnly);
        match admin.create_topics(topics, &options).await {
            // librdkafka restores the order of the request (`rd_kafka_CreateTopicsResponse_parse`).
            Ok(results) if results.len() == topics.len() => {
                let answer = |result: TopicResult| result.map(drop).map_err(|(_, code)| code);
                Ok(results.into_iter().map(answer).collect())
            }
            Ok(_) => Err(Error::bug("the CreateTopics response contains no result")),
            Err(KafkaError::AdminOp(UNSUPPORTED)) => Ok(vec![Err(UNSUPPORTED); topics.len()]),
            Err(e) => {
                let message = format!("no answer from Kafka to the request to create topic {name}");
                Err(Error::transient(message).with_source(e))
            }
        }
    }

    /// Requests each definition of a topic in turn, until the broker accepts its settings. Returns
    /// the last answer, and the index of the definition that it is for.
    pub(in crate::kafka) async fn create_with_fallback(
        &self,
        definitions: &[NewTopic<'_>],
        mode: CreateMode,
    ) -> Result<(Answer, usize)> {
        use RDKafkaErrorCode::{InvalidConfig, PolicyViolation};
        let mut at = 0;
        loop {
            match self.create(&definitions[at..=at], mode).await?[0] {
                Err(InvalidConfig | PolicyViolation) if at + 1 < definitions.len() => at += 1,
                answer => return Ok((answer, at)),
            }
        }
    }
}

fn get_or_create<T>(cell: &OnceLock<T>, create: impl FnOnce() -> Result<T>) -> Result<&T> {
    match cell.get() {
        Some(value) => Ok(value),
        None => create().map(|value| cell.get_or_init(|| value)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn no_admin_request_is_sent_until_the_brokers_answer() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let kafka = KafkaConfig::for_test(&silent.local_addr().unwrap().to_string());
        let cluster = Cluster::new(&kafka).with_timeout(Duration::from_millis(100));
        assert!(cluster.preflight(vec!["events".into()]).await.is_err());
        assert!(cluster.admin.get().is_none());
    }
}
