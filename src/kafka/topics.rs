//! Fetches the cluster id and topic metadata, and compares them with the recorded values.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rdkafka::ClientContext;
use rdkafka::admin::{AdminClient, AdminOptions, ResourceSpecifier};
use rdkafka::client::{Client, DefaultClientContext};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::metadata::MetadataTopic;

use super::client::{admin, with_properties};
use super::heard::Heard;
use super::served::{Queue, Served};
use super::tools;
use super::topic_settings::Settings;
use crate::config::KafkaConfig;
use crate::core::Diagnostic;
use crate::core::plural::counted;
use crate::core::quote::{self, Command};
use crate::error::{Error, Refusal, Result};

/// The timeout of one request to the brokers.
pub(crate) const ASK_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of all metadata requests of one [`preflight`] together.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(20);

/// A topic's partition count and settings, as the brokers report them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TopicFacts {
    pub partitions: i32,
    /// The topic's `max.message.bytes`, or `None` if its configuration cannot be read.
    pub max_message_bytes: Option<usize>,
    /// Whether the topic is known not to be compacted, so that only retention removes records.
    pub keeps_middle: bool,
}

#[derive(Debug)]
pub(crate) struct Preflight {
    /// The cluster id. It is empty if the brokers report none, and is then neither recorded nor
    /// compared.
    pub cluster: String,
    pub topics: BTreeMap<String, TopicFacts>,
}

/// Fetches the cluster id and the metadata of `topics`. Returns a transient error if no broker
/// answers, or if a topic does not exist or may not be described.
pub(crate) async fn preflight(kafka: &KafkaConfig, topics: Vec<String>) -> Result<Preflight> {
    preflight_within(ASK_TIMEOUT, kafka, topics).await
}

/// Works like [`preflight`], with a custom timeout for each request.
pub(crate) async fn preflight_within(
    ask_timeout: Duration,
    kafka: &KafkaConfig,
    topics: Vec<String>,
) -> Result<Preflight> {
    ask_beside(ask_timeout, kafka, topics, Missing::IsToldAtOnce).await
}

/// Works like [`preflight`], but omits the topics that do not exist instead of failing.
pub(crate) async fn found(kafka: &KafkaConfig, topics: Vec<String>) -> Result<Preflight> {
    ask_beside(ASK_TIMEOUT, kafka, topics, Missing::IsLeftOut).await
}

async fn ask_beside(
    ask_timeout: Duration,
    kafka: &KafkaConfig,
    topics: Vec<String>,
    missing: Missing,
) -> Result<Preflight> {
    let client = Served::start(&with_properties(kafka)?, kafka, &Queue::of(kafka))?;
    let (client, facts, _) = ask_brokers(client, None, kafka, topics, ask_timeout, missing).await?;
    tokio::task::spawn_blocking(move || drop(client));
    Ok(facts)
}

/// What a metadata request does about a topic that does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Missing {
    IsToldAtOnce,
    IsLeftOut,
}

/// Fetches the cluster id and the topics' metadata and settings. `client` is handed back, because
/// librdkafka's metadata calls block and so does destroying a client. `admin` is an existing admin
/// client to reuse.
pub(super) async fn ask_brokers(
    client: Arc<Served>,
    admin: Option<&AdminClient<DefaultClientContext>>,
    kafka: &KafkaConfig,
    mut topics: Vec<String>,
    ask_timeout: Duration,
    missing: Missing,
) -> Result<(Arc<Served>, Preflight, BTreeMap<String, Settings>)> {
    // Tables may share a topic, and brokers reject a request that names one twice.
    topics.sort_unstable();
    topics.dedup();
    let names = topics.clone();
    let remedies = Remedies::of(kafka);
    let asked = tokio::task::spawn_blocking(move || {
        let answer = ask(client.client(), client.heard(), &names, ask_timeout, missing, &remedies);
        answer.map(|answer| (client, answer))
    });
    let hangs = |_| Error::transient(format!("no answer from Kafka at {}", kafka.brokers));
    let asked = async {
        let asked = tokio::time::timeout(PREFLIGHT_TIMEOUT, asked).await.map_err(hangs)?;
        asked.map_err(|e| Error::bug("the task that reads Kafka metadata failed").with_source(e))?
    };
    let settings = async {
        if kafka.brokers_report_limits { describe(kafka, admin, &topics).await } else { Ok(BTreeMap::new()) }
    };
    let (asked, settings) = tokio::join!(asked, settings);
    // A metadata error is reported first, because it is more informative than a failed
    // DescribeConfigs.
    let ((client, (cluster, partitions)), mut settings) = (asked?, settings?);
    settings.retain(|topic, _| partitions.contains_key(topic));
    let settings = told(settings);
    let facts = |(name, partitions): (String, i32)| {
        let max_message_bytes = settings.get(&name).and_then(|settings| settings.max_message_bytes);
        let keeps_middle = settings.get(&name).is_some_and(|settings| settings.keeps_middle);
        (name, TopicFacts { partitions, max_message_bytes, keeps_middle })
    };
    let topics = partitions.into_iter().map(facts).collect();
    Ok((client, Preflight { cluster, topics }, settings))
}

/// The data for hints about a topic that does not exist or may not be described.
struct Remedies {
    init_creates: bool,
    /// The `kafka-acls.sh` command that grants the required ACLs, without its `--topic` option.
    denied: Command,
}

impl Remedies {
    fn of(kafka: &KafkaConfig) -> Self {
        Remedies {
            init_creates: kafka.new_topics.is_some(),
            denied: tools::allow(kafka, tools::TOPIC_OPERATIONS),
        }
    }
}

/// Returns the refusal for a topic that has fewer partitions than the partitioner's recorded count.
pub(crate) fn fewer_partitions(topic: &str, found: i32, placed: i32) -> Error {
    let fewer = format!("topic {topic} has {} instead of the recorded {placed}", counted(found, "partition"));
    kafka_changed(Diagnostic::new(fewer).with_detail("the topic might have been recreated"))
}

fn kafka_changed(change: Diagnostic) -> Error {
    let accept = Command::tailer("init --accept-kafka");
    let hint = format!("if this change is intended, run `{accept}`");
    Error::refusal(Refusal::Kafka, change.with_hint(hint).suggesting(accept))
}

/// Returns the transient error for an unreachable cluster, with the most likely cause.
pub(crate) fn no_answer(heard: &Heard, told: bool) -> Error {
    let cause = heard.cause(told);
    let message = format!("no answer from Kafka at {}", heard.brokers);
    Error::transient(Diagnostic::new(message).with_detail(cause.found).with_hint(cause.remedy))
}

fn ask<C: ClientContext>(
    client: &Client<C>,
    heard: &Heard,
    topics: &[String],
    ask_timeout: Duration,
    missing: Missing,
    remedies: &Remedies,
) -> Result<(String, BTreeMap<String, i32>)> {
    let mut leaders = BTreeSet::new();
    let mut partitions = BTreeMap::new();
    if topics.is_empty() {
        answers(client, heard, ask_timeout)?;
    }
    for topic in topics {
        let count = partitions_of(client, heard, topic, &mut leaders, ask_timeout, remedies)?;
        if count.is_none() && missing == Missing::IsLeftOut {
            continue;
        }
        let missing = || {
            let missing =
                Diagnostic::new(format!("topic {topic} does not exist on Kafka at {}", heard.brokers));
            Error::transient(if remedies.init_creates {
                missing
                    .with_hint("run `outbox-tailer init` to create it with the settings in kafka.new_topics")
                    .suggesting(Command::tailer("init"))
            } else {
                missing.with_hint("create the topic; it is created automatically only if kafka.new_topics is set")
            })
        };
        partitions.insert(topic.clone(), count.ok_or_else(missing)?);
    }
    // The cluster id arrives with the topic metadata, so a retry would not yield one.
    Ok((client.fetch_cluster_id(ask_timeout).unwrap_or_default(), partitions))
}

/// Checks that some broker answers a metadata request, for callers that have no topic to ask about.
pub(super) fn answers<C: ClientContext>(client: &Client<C>, heard: &Heard, timeout: Duration) -> Result<()> {
    client.fetch_metadata(None, timeout).map(drop).map_err(|_| no_answer(heard, false))
}

/// Returns a topic's partition count, or `None` if it does not exist. `leaders` collects the
/// brokers that were already probed.
fn partitions_of<C: ClientContext>(
    client: &Client<C>,
    heard: &Heard,
    topic: &str,
    leaders: &mut BTreeSet<i32>,
    ask_timeout: Duration,
    remedies: &Remedies,
) -> Result<Option<i32>> {
    let metadata = client.fetch_metadata(Some(topic), ask_timeout).map_err(|_| no_answer(heard, false))?;
    let found = metadata.topics().iter().find(|t| t.name() == topic);
    match (found, found.and_then(|t| t.error()).map(RDKafkaErrorCode::from)) {
        (Some(found), None) if !found.partitions().is_empty() => {
            if has_silent_leader(client, found, leaders, ask_timeout) {
                return Err(no_answer(heard, true));
            }
            Ok(Some(i32::try_from(found.partitions().len()).unwrap_or(i32::MAX)))
        }
        (_, Some(RDKafkaErrorCode::TopicAuthorizationFailed)) => {
            let message =
                format!("this Kafka user is not authorized to describe topic {topic} (the Describe and Write ACLs are required)");
            Err(Error::transient(
                Diagnostic::new(message).fixed_by(remedies.denied.clone().option("--topic", topic)),
            ))
        }
        (_, Some(error)) if error != RDKafkaErrorCode::UnknownTopicOrPartition => {
            Err(Error::transient(format!("could not read the metadata of topic {topic}: {error}")))
        }
        _ => Ok(None),
    }
}

/// Returns whether a topic exists.
pub(crate) async fn exists(kafka: &KafkaConfig, topic: &str) -> Result<bool> {
    let client = Served::start(&with_properties(kafka)?, kafka, &Queue::of(kafka))?;
    let (topic, remedies, mut leaders) = (topic.to_owned(), Remedies::of(kafka), BTreeSet::new());
    let asked = tokio::task::spawn_blocking(move || {
        let found =
            partitions_of(client.client(), client.heard(), &topic, &mut leaders, ASK_TIMEOUT, &remedies);
        tokio::task::spawn_blocking(move || drop(client)); // destroying a client blocks
        found
    });
    Ok(asked.await.map_err(|e| Error::bug("the task that reads topic metadata failed").with_source(e))??.is_some())
}

/// Returns whether a leader of one of the topic's partitions is unreachable. The bootstrap server
/// can answer and still advertise unreachable addresses. Brokers in `probed` are skipped, and the
/// others are added to it.
pub(crate) fn has_silent_leader<C: ClientContext>(
    client: &Client<C>,
    topic: &MetadataTopic,
    asked: &mut BTreeSet<i32>,
    timeout: Duration,
) -> bool {
    use RDKafkaErrorCode::{AllBrokersDown, BrokerTransportFailure, OperationTimedOut, Resolve};
    topic.partitions().iter().any(|partition| {
        let is_new = partition.leader() >= 0 && asked.insert(partition.leader());
        let ends = is_new.then(|| client.fetch_watermarks(topic.name(), partition.id(), timeout));
        let code = ends.and_then(Result::err).and_then(|e: KafkaError| e.rdkafka_error_code());
        matches!(code, Some(AllBrokersDown | BrokerTransportFailure | OperationTimedOut | Resolve))
    })
}

/// Returns the settings that could be read, and logs a warning for each other topic.
fn told(described: Described) -> BTreeMap<String, Settings> {
    let mut known = BTreeMap::new();
    for (topic, settings) in described {
        match settings {
            Ok(Some(settings)) => drop(known.insert(topic, settings)),
            Ok(None) => tracing::warn!(
                topic,
                "this Kafka user is not authorized to read the topic's size limit (the DescribeConfigs ACL is required); an oversized event is detected only when the broker rejects it"
            ),
            Err(e) => tracing::warn!(topic, error = %e, "could not read the topic's size limit"),
        }
    }
    known
}

/// The DescribeConfigs result of each topic. `None` means that the user lacks the DescribeConfigs
/// ACL.
type Described = BTreeMap<String, std::result::Result<Option<Settings>, RDKafkaErrorCode>>;

/// Fetches the settings of each topic. Returns a transient error if the broker does not answer,
/// because without the limits a batch of small records could exceed what the topic accepts.
async fn describe(
    kafka: &KafkaConfig,
    connected: Option<&AdminClient<DefaultClientContext>>,
    topics: &[String],
) -> Result<Described> {
    let resources: Vec<ResourceSpecifier<'_>> = topics.iter().map(|t| ResourceSpecifier::Topic(t)).collect();
    let options = AdminOptions::new().request_timeout(Some(ASK_TIMEOUT));
    let failed = |e| {
        Error::transient(format!("no answer from Kafka at {} to the request for the topics' size limits", kafka.brokers))
            .with_source(e)
    };
    // The admin client cannot use an OAuth token from a file or a command: see `admin`.
    if kafka.tokens.is_some() || topics.is_empty() {
        return Ok(BTreeMap::new());
    }
    let described = match connected {
        Some(admin) => admin.describe_configs(&resources, &options).await,
        None => {
            let admin = admin(kafka)?;
            let described = admin.describe_configs(&resources, &options).await;
            tokio::task::spawn_blocking(move || drop(admin));
            described
        }
    };
    let told = described
        .map_err(failed)?
        .into_iter()
        .map(|result| result.as_ref().map(Settings::of).map_err(|e| *e));
    Ok(topics.iter().cloned().zip(told).collect())
}

/// Returns the partition count that the partitioner uses for each topic: the recorded one, or the
/// current one for a new topic. Returns a refusal if the cluster id has changed, or a topic has
/// fewer partitions than recorded.
pub(crate) fn check_placement(
    recorded_cluster: Option<&str>,
    recorded: &BTreeMap<String, i32>,
    now: &Preflight,
) -> Result<BTreeMap<String, i32>> {
    if let Some(cluster) = recorded_cluster
        && is_other_cluster(cluster, &now.cluster)
    {
        let found = quote::text(&now.cluster);
        let changed = format!("the brokers belong to Kafka cluster {found}, but earlier events were published to cluster {cluster}");
        return Err(kafka_changed(changed.into()));
    }
    let mut placement = BTreeMap::new();
    for (topic, facts) in &now.topics {
        let partitions = match recorded.get(topic) {
            Some(&recorded) if recorded > facts.partitions => {
                return Err(fewer_partitions(topic, facts.partitions, recorded));
            }
            Some(&recorded) => {
                if recorded < facts.partitions {
                    tracing::warn!(
                        topic,
                        partitions = facts.partitions,
                        recorded,
                        "partitions were added to the topic; the partitioner keeps using the recorded partition count, so that no key changes partition"
                    );
                }
                recorded
            }
            None => facts.partitions,
        };
        placement.insert(topic.clone(), partitions);
    }
    Ok(placement)
}

/// Returns whether two cluster ids differ. An empty id is unknown and differs from none.
pub(crate) fn is_other_cluster(recorded: &str, now: &str) -> bool {
    recorded != now && !recorded.is_empty() && !now.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_without_an_id_is_not_compared() {
        let now = |cluster: &str| Preflight { cluster: cluster.to_owned(), topics: BTreeMap::new() };
        let judged = |recorded, cluster| check_placement(recorded, &BTreeMap::new(), &now(cluster)).is_ok();
        assert!(judged(Some("a"), "") && judged(Some(""), "a") && judged(None, "") && judged(Some("a"), "a"));
        assert!(!judged(Some("a"), "b"));
    }
}
