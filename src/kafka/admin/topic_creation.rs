//! Creates dead-letter topics, and event topics if `kafka.new_topics` is set.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rdkafka::admin::{NewTopic, TopicReplication};
use rdkafka::error::RDKafkaErrorCode::{
    self, InvalidConfig, InvalidPartitions, InvalidReplicationFactor, InvalidTopic,
    TopicAlreadyExists,
};

use super::cluster::CreateMode::{self, Create, ValidateOnly};
use super::cluster::{Answer, Cluster, exists};
use super::metadata;
use super::topics::ClusterMetadata;
use crate::config::KafkaConfig;
use crate::core::Diagnostic;
use crate::error::{Error, ErrorKind, Result};
use crate::kafka::client::REQUEST_TIMEOUT;
use crate::output::{ProgressMeter, Waiter, note};

/// The values of `max.message.bytes` to try for a dead-letter topic, in order. The first is ten times Kafka's default, because some
/// events are dead-lettered for their size. Hosted services have lower maximums. `None` is the broker's default.
const DEAD_LETTER_MAX_BYTES: [Option<&str>; 4] =
    [Some("10485760"), Some("8388608"), Some("2097152"), None];
/// How long to wait for the brokers to learn of a topic that the controller has created.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(30);
/// The most topics in one CreateTopics request.
const BATCH_TOPICS: i32 = 50;
/// The most partitions in one request for several topics. The controller rejects a request that
/// needs more than 10,000 metadata records, and each partition needs one.
const BATCH_PARTITIONS: i32 = 1000;

/// Returns the definition of a topic with one partition, whose replication [`Cluster::create`] chooses.
pub(in crate::kafka) fn single_partition_topic<'a>(
    name: &'a str,
    config: Vec<(&'a str, &'a str)>,
) -> NewTopic<'a> {
    NewTopic {
        config,
        ..NewTopic::new(name, 1, TopicReplication::Fixed(-1))
    }
}

/// Waits until the brokers know newly created topics, and describes them. The brokers fetch them from
/// the controller's log only after CreateTopics has returned (KIP-631), so an immediate request could
/// find no such topic. `late` turns the last failure into the message for a timeout.
pub(crate) async fn wait_for_topics(
    kafka: &KafkaConfig,
    names: Vec<String>,
    late: impl Fn(&Error) -> String,
) -> Result<ClusterMetadata> {
    let waiting = Waiter::new(PROPAGATION_TIMEOUT);
    loop {
        let cluster = Cluster::new(kafka).for_new_topics();
        match cluster.preflight(names.clone()).await {
            Err(e) if e.kind == ErrorKind::Transient => {
                waiting
                    .pause(Duration::from_millis(100), || late(&e))
                    .await?;
            }
            found => return found,
        }
    }
}

/// Waits until the brokers know a newly created topic.
pub(crate) async fn wait_for_topic(kafka: &KafkaConfig, name: &str) -> Result<()> {
    let late = |e: &Error| {
        format!(
            "topic {name} was created but is not available yet: {}",
            e.cause()
        )
    };
    wait_for_topics(kafka, vec![name.to_owned()], late)
        .await
        .map(drop)
}

/// Creates a dead-letter topic with unlimited retention, unless it exists. Returns whether it was
/// created.
pub(crate) async fn create_dead_letter_topic(kafka: &KafkaConfig, name: &str) -> Result<bool> {
    if exists(kafka, name).await? {
        return Ok(false);
    }
    let (answer, attempt) = request_dead_letter_topic(kafka, name, Create).await?;
    match answer {
        Ok(()) if attempt > 0 => note(&format!(
            "Kafka does not allow 10 MiB records in dead-letter topic {name}, so its max.message.bytes is {}; a larger event is kept in the database, and its dead letter has no value",
            DEAD_LETTER_MAX_BYTES[attempt].unwrap_or("the broker's default")
        )),
        Ok(()) | Err(TopicAlreadyExists) => {}
        Err(code) => return Err(dead_letter_topic_rejected(name, code)),
    }
    wait_for_topic(kafka, name).await?;
    Ok(answer.is_ok())
}

/// Checks that Kafka would create the dead-letter topic, without creating it.
pub(crate) async fn validate_dead_letter_topic(kafka: &KafkaConfig, name: &str) -> Result<()> {
    let (answer, _) = request_dead_letter_topic(kafka, name, ValidateOnly).await?;
    or_exists(answer).map_err(|code| dead_letter_topic_rejected(name, code))
}

/// Requests the dead-letter topic with the highest size limit that Kafka allows.
async fn request_dead_letter_topic(
    kafka: &KafkaConfig,
    name: &str,
    mode: CreateMode,
) -> Result<(Answer, usize)> {
    let definitions = DEAD_LETTER_MAX_BYTES.map(|limit| {
        let mut config = vec![
            ("cleanup.policy", "delete"),
            ("retention.ms", "-1"),
            ("retention.bytes", "-1"),
        ];
        config.extend(limit.map(|bytes| ("max.message.bytes", bytes)));
        single_partition_topic(name, config)
    });
    Cluster::new(kafka)
        .create_with_fallback(&definitions, mode)
        .await
}

fn dead_letter_topic_rejected(name: &str, code: RDKafkaErrorCode) -> Error {
    Error::usage(format!(
        "Kafka rejects the creation of dead-letter topic {name}: {code}"
    ))
    .with_hint("create the topic manually, with retention.ms=-1")
}

/// Creates a topic with the partitions and settings of `kafka.new_topics`, if that is set. A
/// rejection is a transient error.
pub(crate) async fn create_topic(kafka: &KafkaConfig, name: &str) -> Result<()> {
    create_configured(kafka, configured_topic(kafka, name).as_slice()).await
}

/// Works like [`create_topic`] for many topics, and waits until a broker knows them. The caller must
/// leave out the [`collisions`], because Kafka does not compare the names within one request.
pub(crate) async fn create_topics(kafka: &KafkaConfig, names: &[String]) -> Result<()> {
    let topics = Vec::from_iter(
        names
            .iter()
            .filter_map(|name| configured_topic(kafka, name)),
    );
    let mut progress = ProgressMeter::new("topics created", Some(topics.len() as u64));
    let mut created = 0;
    for batch in topics.chunks(topics_per_request(kafka)) {
        create_configured(kafka, batch).await?;
        wait_for_topic(kafka, batch[batch.len() - 1].name).await?;
        created += batch.len() as u64;
        progress.update(created);
    }
    Ok(())
}

async fn create_configured(kafka: &KafkaConfig, topics: &[NewTopic<'_>]) -> Result<()> {
    let answers = Cluster::new(kafka).create(topics, Create).await?;
    for (topic, answer) in topics.iter().zip(answers) {
        match answer {
            // Another worker may have created the topic in the meantime.
            Ok(()) | Err(TopicAlreadyExists) => {
                let partitions = (topic.num_partitions > 0).then_some(topic.num_partitions);
                tracing::info!(topic = topic.name, partitions, "created topic");
            }
            Err(code) => return Err(Error::transient(topic_rejected(topic.name, code))),
        }
    }
    Ok(())
}

fn topics_per_request(kafka: &KafkaConfig) -> usize {
    let partitions = kafka
        .new_topics
        .as_ref()
        .map_or(1, |new| new.partitions.max(1));
    (BATCH_PARTITIONS / partitions).clamp(1, BATCH_TOPICS) as usize
}

/// Checks that Kafka would create the topic, without creating it. A rejection is a configuration
/// error.
pub(crate) async fn validate_topic(kafka: &KafkaConfig, name: &str) -> Result<()> {
    let answer = validate(kafka, name).await?;
    or_exists(answer).map_err(|code| Error::usage(topic_rejected(name, code)))
}

/// Accepts a topic that was created a moment ago. The controller knows it before the brokers list it.
fn or_exists(answer: Answer) -> Answer {
    match answer {
        Err(TopicAlreadyExists) => Ok(()),
        answer => answer,
    }
}

/// Checks that Kafka accepts the settings in `kafka.new_topics`, for topics whose names only future
/// rows will determine.
pub(crate) async fn validate_new_topics(kafka: &KafkaConfig) -> Result<()> {
    match validate(kafka, "outbox-tailer.trial").await? {
        Err(code @ (InvalidConfig | InvalidPartitions | InvalidReplicationFactor)) => {
            let message = format!(
                "Kafka rejects the creation of any topic with the configured settings: {code}"
            );
            Err(Error::usage(message).with_hint("correct kafka.new_topics"))
        }
        _ => Ok(()), // any other error concerns only the trial name
    }
}

async fn validate(kafka: &KafkaConfig, name: &str) -> Result<Answer> {
    let topic = configured_topic(kafka, name);
    let mut answers = Cluster::new(kafka)
        .create(topic.as_slice(), ValidateOnly)
        .await?;
    Ok(answers.pop().unwrap_or(Ok(())))
}

fn configured_topic<'a>(kafka: &'a KafkaConfig, name: &'a str) -> Option<NewTopic<'a>> {
    let new = kafka.new_topics.as_ref()?;
    let topic = NewTopic::new(
        name,
        new.partitions,
        TopicReplication::Fixed(new.replication_factor),
    );
    Some(
        new.settings
            .iter()
            .fold(topic, |topic, (key, value)| topic.set(key, value)),
    )
}

fn topic_rejected(name: &str, code: RDKafkaErrorCode) -> Diagnostic {
    Diagnostic::new(format!(
        "Kafka rejects the creation of topic {name}: {code}"
    ))
    .with_hint(match code {
        InvalidTopic => {
            "check whether an existing topic has a name that differs only in '.' and '_'"
        }
        _ => "create the topic manually, or correct kafka.new_topics",
    })
}

/// Returns why an event for the missing topic `name` can never be published, if its name collides
/// with an existing topic.
///
/// Kafka does not create a topic whose name differs from an existing one only in `.` and `_`, and
/// answers INVALID_TOPIC_EXCEPTION (`Topic.hasCollision`,
/// `ReplicationControlManager.validateNewTopicNames`).
pub(crate) async fn collision(kafka: &KafkaConfig, name: &str) -> Option<String> {
    collisions(kafka, &[name.to_owned()]).await.remove(name)
}

/// Works like [`collision`] for many missing topics, and returns the reasons by topic. If topics are
/// created automatically, a name also collides with the names before it.
pub(crate) async fn collisions(kafka: &KafkaConfig, names: &[String]) -> BTreeMap<String, String> {
    let mut reasons = BTreeMap::new();
    let names = Vec::from_iter(names.iter().filter(|name| name.contains(['.', '_'])));
    if names.is_empty() {
        return reasons;
    }
    let mut collides = |name: &str, other: &str| {
        let reason = format!(
            "its topic {name} collides with {other}: Kafka treats '.' and '_' in topic names as the same character"
        );
        reasons.insert(name.to_owned(), reason);
    };
    let existing = visible_topics(kafka).await.unwrap_or_default();
    let mut taken = BTreeMap::from_iter(existing.iter().map(|name| (unified(name), name)));
    let mut to_create = Vec::new();
    for name in names.into_iter().filter(|name| !existing.contains(*name)) {
        match taken.entry(unified(name)) {
            Entry::Occupied(other) => collides(name, &format!("topic {}", other.get())),
            Entry::Vacant(free) => {
                if let Some(topic) = configured_topic(kafka, name) {
                    free.insert(name);
                    to_create.push(topic);
                }
            }
        }
    }
    // The other topic may be hidden from this user. The name is legal, so the broker has no other reason to call it invalid.
    for batch in to_create.chunks(topics_per_request(kafka)) {
        let Ok(answers) = Cluster::new(kafka).create(batch, ValidateOnly).await else {
            break; // the attempt to create the topics reports the error
        };
        for (topic, answer) in batch.iter().zip(answers) {
            if answer == Err(InvalidTopic) {
                collides(topic.name, "an existing topic");
            }
        }
    }
    reasons
}

/// Returns the name that `name` shares with all names that collide with it.
fn unified(name: &str) -> String {
    name.replace('.', "_")
}

/// Returns the names of all topics that this user may see, if Kafka answers.
async fn visible_topics(kafka: &KafkaConfig) -> Option<BTreeSet<String>> {
    let list = |client: &_| metadata::fetch(client, None, REQUEST_TIMEOUT);
    let all = metadata::with_client(kafka, &[], list).await.ok()?.ok()?;
    Some(
        all.topics()
            .iter()
            .map(|topic| topic.name().to_owned())
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_dots_and_underscores_collide() {
        let collide = |a, b| unified(a) == unified(b);
        assert!(collide("a.b", "a_b") && collide("a_b.c", "a.b_c"));
        assert!(!collide("a.b", "a-b") && !collide("a.b", "A_b") && !collide("a.b", "a_b_"));
    }
}
