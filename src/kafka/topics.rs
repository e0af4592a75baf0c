//! What is asked of the brokers before a start: who they are, and what they say of the topics.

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
use crate::config::Kafka;
use crate::core::Diagnostic;
use crate::core::plural::counted;
use crate::core::quote::{self, Command};
use crate::error::{Error, Refusal, Result};

/// How long one question to the brokers may take.
pub(crate) const ASK_TIMEOUT: Duration = Duration::from_secs(5);
/// All of them, with the client's set-up and end.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(20);

/// What the brokers say about a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TopicFacts {
    pub partitions: i32,
    /// `max.message.bytes`; `None` where its configuration may not be read.
    pub max_message_bytes: Option<usize>,
    /// It is known to lose messages at its beginning only.
    pub keeps_middle: bool,
}

#[derive(Debug)]
pub(crate) struct Preflight {
    /// Empty where the brokers do not tell it: then there is nothing to record or to compare.
    pub cluster: String,
    pub topics: BTreeMap<String, TopicFacts>,
}

/// Asks the brokers for the cluster id and the topics.
///
/// # Errors
/// A wait when no broker answers, a topic is missing or may not be seen; a mistake for a property
/// that librdkafka refuses.
pub(crate) async fn preflight(kafka: &Kafka, topics: Vec<String>) -> Result<Preflight> {
    preflight_within(ASK_TIMEOUT, kafka, topics).await
}

/// The same for somebody in a hurry: each question may take so long.
///
/// # Errors
/// The same.
pub(crate) async fn preflight_within(
    ask_timeout: Duration,
    kafka: &Kafka,
    topics: Vec<String>,
) -> Result<Preflight> {
    ask_beside(ask_timeout, kafka, topics, Missing::IsToldAtOnce).await
}

/// The same of topics that need not be there: those that are.
///
/// # Errors
/// The same, but for a topic that is missing.
pub(crate) async fn found(kafka: &Kafka, topics: Vec<String>) -> Result<Preflight> {
    ask_beside(ASK_TIMEOUT, kafka, topics, Missing::IsLeftOut).await
}

async fn ask_beside(
    ask_timeout: Duration,
    kafka: &Kafka,
    topics: Vec<String>,
    missing: Missing,
) -> Result<Preflight> {
    let client = Served::start(&with_properties(kafka)?, kafka, &Queue::of(kafka))?;
    let (client, facts, _) = ask_brokers(client, None, kafka, topics, ask_timeout, missing).await?;
    tokio::task::spawn_blocking(move || drop(client));
    Ok(facts)
}

/// What becomes of a topic that is not there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Missing {
    IsToldAtOnce,
    IsLeftOut,
}

/// Gives the client back, because librdkafka's metadata calls block, and so does destroying a client. `admin`: one that is
/// connected already.
pub(super) async fn ask_brokers(
    client: Arc<Served>,
    admin: Option<&AdminClient<DefaultClientContext>>,
    kafka: &Kafka,
    mut topics: Vec<String>,
    ask_timeout: Duration,
    missing: Missing,
) -> Result<(Arc<Served>, Preflight, BTreeMap<String, Settings>)> {
    // Tables may share a topic; brokers refuse a request that names one twice.
    topics.sort_unstable();
    topics.dedup();
    let names = topics.clone();
    let remedies = Remedies::of(kafka);
    let asked = tokio::task::spawn_blocking(move || {
        let answer = ask(client.client(), client.heard(), &names, ask_timeout, missing, &remedies);
        answer.map(|answer| (client, answer))
    });
    let hangs = |_| Error::wait(format!("no answer from Kafka at {}", kafka.brokers));
    let asked = async {
        let asked = tokio::time::timeout(PREFLIGHT_TIMEOUT, asked).await.map_err(hangs)?;
        asked.map_err(|e| Error::bug("the task that reads Kafka metadata failed").because(e))?
    };
    let settings = async {
        if kafka.knows_limits { describe(kafka, admin, &topics).await } else { Ok(BTreeMap::new()) }
    };
    let (asked, settings) = tokio::join!(asked, settings);
    // What is wrong with the topics says more than why their limits are not known.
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

/// What to do about a topic that the brokers do not show.
struct Remedies {
    init_creates: bool,
    /// Lacks the `--topic` option.
    denied: Command,
}

impl Remedies {
    fn of(kafka: &Kafka) -> Self {
        Remedies {
            init_creates: kafka.new_topics.is_some(),
            denied: tools::allow(kafka, tools::TOPIC_OPERATIONS),
        }
    }
}

/// Returns the refusal for a topic that has fewer partitions than its keys are placed over.
pub(crate) fn fewer_partitions(topic: &str, found: i32, placed: i32) -> Error {
    let fewer = format!("topic {topic} has {} instead of the recorded {placed}", counted(found, "partition"));
    kafka_changed(Diagnostic::new(fewer).with_detail("the topic might have been recreated"))
}

fn kafka_changed(change: Diagnostic) -> Error {
    let accept = Command::tailer("init --accept-kafka");
    let hint = format!("if this change is intended, run `{accept}`");
    Error::refusal(Refusal::Kafka, change.with_hint(hint).suggesting(accept))
}

/// Why nobody answers, in one line.
pub(crate) fn no_answer(heard: &Heard, told: bool) -> Error {
    let cause = heard.cause(told);
    let message = format!("no answer from Kafka at {}", heard.brokers);
    Error::wait(Diagnostic::new(message).with_detail(cause.found).with_hint(cause.remedy))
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
            Error::wait(if remedies.init_creates {
                missing
                    .with_hint("run `outbox-tailer init` to create it with the settings in kafka.new_topics")
                    .suggesting(Command::tailer("init"))
            } else {
                missing.with_hint("create the topic; it is created automatically only if kafka.new_topics is set")
            })
        };
        partitions.insert(topic.clone(), count.ok_or_else(missing)?);
    }
    // What was told has come with the topics: who has told none will not do so later.
    Ok((client.fetch_cluster_id(ask_timeout).unwrap_or_default(), partitions))
}

/// Where no topic is known yet, the question is whether anybody is there.
///
/// # Errors
/// A wait when nobody is.
pub(super) fn answers<C: ClientContext>(client: &Client<C>, heard: &Heard, timeout: Duration) -> Result<()> {
    client.fetch_metadata(None, timeout).map(drop).map_err(|_| no_answer(heard, false))
}

/// `None` where there is no such topic. `leaders`: those that have been asked.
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
            Err(Error::wait(
                Diagnostic::new(message).fixed_by(remedies.denied.clone().option("--topic", topic)),
            ))
        }
        (_, Some(error)) if error != RDKafkaErrorCode::UnknownTopicOrPartition => {
            Err(Error::wait(format!("could not read the metadata of topic {topic}: {error}")))
        }
        _ => Ok(None),
    }
}

/// Whether there is such a topic.
///
/// # Errors
/// As [`preflight`].
pub(crate) async fn exists(kafka: &Kafka, topic: &str) -> Result<bool> {
    let client = Served::start(&with_properties(kafka)?, kafka, &Queue::of(kafka))?;
    let (topic, remedies, mut leaders) = (topic.to_owned(), Remedies::of(kafka), BTreeSet::new());
    let asked = tokio::task::spawn_blocking(move || {
        let found =
            partitions_of(client.client(), client.heard(), &topic, &mut leaders, ASK_TIMEOUT, &remedies);
        tokio::task::spawn_blocking(move || drop(client)); // destroying a client blocks
        found
    });
    Ok(asked.await.map_err(|e| Error::bug("the task that reads topic metadata failed").because(e))??.is_some())
}

/// Whether one of the brokers that lead the topic's partitions cannot be asked: the first address may answer, and
/// send its clients to others that cannot be reached from here. Each is asked once.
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

/// Leaves what each topic has told, and logs which have told nothing.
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

/// `None`: without the limit.
type Described = BTreeMap<String, std::result::Result<Option<Settings>, RDKafkaErrorCode>>;

/// The settings of each topic.
///
/// # Errors
/// A wait when the broker does not answer: without the limits a batch of small records could be
/// larger than the topic takes.
async fn describe(
    kafka: &Kafka,
    connected: Option<&AdminClient<DefaultClientContext>>,
    topics: &[String],
) -> Result<Described> {
    let resources: Vec<ResourceSpecifier<'_>> = topics.iter().map(|t| ResourceSpecifier::Topic(t)).collect();
    let options = AdminOptions::new().request_timeout(Some(ASK_TIMEOUT));
    let failed = |e| {
        Error::wait(format!("no answer from Kafka at {} to the request for the topics' size limits", kafka.brokers))
            .because(e)
    };
    // Without a topic there is nothing to ask; for tokens see `admin`.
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

/// What a changed cluster or topic means for the recorded placement of keys.
///
/// # Errors
/// A refusal for another cluster or for a topic with fewer partitions than recorded.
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

/// A cluster that does not tell its id is neither the same nor another one.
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
