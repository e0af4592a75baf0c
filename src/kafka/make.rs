//! Creates dead-letter topics, and event topics if `kafka.new_topics` is set.

use std::time::Duration;

use rdkafka::admin::{AdminOptions, NewTopic, TopicReplication};
use rdkafka::error::RDKafkaErrorCode;

use super::client::admin;
use super::collision::{self, colliding_topic};
use super::topics::{ASK_TIMEOUT, exists, preflight};
use crate::config::KafkaConfig;
use crate::core::Diagnostic;
use crate::error::{Error, ErrorKind, Result};
use crate::output::Waiting;

/// `max.message.bytes` of a dead-letter topic: ten times Kafka's default, because some events are
/// dead-lettered for their size.
const LETTER_BYTES: &str = "10485760";
/// How long to wait for the brokers to learn of a topic that the controller has created.
const KNOWN_WITHIN: Duration = Duration::from_secs(30);

/// Creates a dead-letter topic with unlimited retention, unless it exists. Returns whether it was
/// created.
pub(crate) async fn make_dead_letters(kafka: &KafkaConfig, name: &str) -> Result<bool> {
    if exists(kafka, name).await? {
        return Ok(false);
    }
    let is_made = match create(kafka, &dead_letters(name), Create::Really).await? {
        Ok(()) => true,
        Err(RDKafkaErrorCode::TopicAlreadyExists) => false,
        Err(code) => return Err(no_dead_letters(name, code)),
    };
    become_known(kafka, name).await?;
    Ok(is_made)
}

/// Waits until the brokers know a newly created topic. They fetch it from the controller's log only
/// after CreateTopics has returned (KIP-631), so an immediate request could find no such topic.
pub(crate) async fn become_known(kafka: &KafkaConfig, name: &str) -> Result<()> {
    let waiting = Waiting::new(KNOWN_WITHIN);
    loop {
        match preflight(kafka, vec![name.to_owned()]).await {
            Err(e) if e.kind == ErrorKind::Transient => {
                let late = || format!("topic {name} was created but is not available yet: {}", e.cause());
                waiting.pause(Duration::from_millis(100), late).await?;
            }
            known => return known.map(drop),
        }
    }
}

/// Checks that Kafka would create the dead-letter topic, without creating it.
pub(crate) async fn try_dead_letters(kafka: &KafkaConfig, name: &str) -> Result<()> {
    create(kafka, &dead_letters(name), Create::AsATrial).await?.map_err(|code| no_dead_letters(name, code))
}

/// Creates a topic with the partitions and settings of `kafka.new_topics`, if that is set. A
/// rejection is a transient error.
pub(crate) async fn make_topic(kafka: &KafkaConfig, name: &str) -> Result<()> {
    let Some(topic) = by_new_topics(kafka, name) else { return Ok(()) };
    match create(kafka, &topic, Create::Really).await? {
        // Another worker may have created the topic in the meantime.
        Ok(()) | Err(RDKafkaErrorCode::TopicAlreadyExists) => {
            let partitions = (topic.num_partitions > 0).then_some(topic.num_partitions);
            tracing::info!(topic = name, partitions, "created topic");
            Ok(())
        }
        Err(code) => Err(Error::transient(no_topic(name, code))),
    }
}

/// Checks that Kafka would create the topic, without creating it. A rejection is a configuration
/// error.
pub(crate) async fn try_topic(kafka: &KafkaConfig, name: &str) -> Result<()> {
    let Some(topic) = by_new_topics(kafka, name) else { return Ok(()) };
    create(kafka, &topic, Create::AsATrial).await?.map_err(|code| Error::usage(no_topic(name, code)))
}

/// Returns why an event for the missing topic `name` can never be published, if its name collides with an existing topic.
pub(crate) async fn collision(kafka: &KafkaConfig, name: &str) -> Option<String> {
    if let Some(other) = colliding_topic(kafka, name).await {
        return Some(collision::describe(name, Some(&other)));
    }
    // The other topic may be hidden from this user. The name is legal, so the broker has no other reason to call it invalid.
    let topic = by_new_topics(kafka, name).filter(|_| name.contains(['.', '_']))?;
    let rejection = create(kafka, &topic, Create::AsATrial).await.ok()?.err()?;
    (rejection == RDKafkaErrorCode::InvalidTopic).then(|| collision::describe(name, None))
}

/// Checks that Kafka accepts the settings in `kafka.new_topics`, for topics whose names only future
/// rows will determine.
pub(crate) async fn try_new_topics(kafka: &KafkaConfig) -> Result<()> {
    use RDKafkaErrorCode::{InvalidConfig, InvalidPartitions, InvalidReplicationFactor};
    let Some(topic) = by_new_topics(kafka, "outbox-tailer.trial") else { return Ok(()) };
    match create(kafka, &topic, Create::AsATrial).await? {
        Err(code @ (InvalidConfig | InvalidPartitions | InvalidReplicationFactor)) => {
            let cause = format!("Kafka rejects the creation of any topic with the configured settings: {code}");
            Err(Error::usage(Diagnostic::new(cause).with_hint("correct kafka.new_topics")))
        }
        _ => Ok(()), // any other error concerns only the trial name
    }
}

fn dead_letters(name: &str) -> NewTopic<'_> {
    let kept = [("cleanup.policy", "delete"), ("retention.ms", "-1"), ("retention.bytes", "-1")];
    let topic = NewTopic::new(name, 1, TopicReplication::Fixed(-1)).set("max.message.bytes", LETTER_BYTES);
    kept.iter().fold(topic, |topic, (key, value)| topic.set(key, value))
}

fn by_new_topics<'a>(kafka: &'a KafkaConfig, name: &'a str) -> Option<NewTopic<'a>> {
    let new = kafka.new_topics.as_ref()?;
    let topic = NewTopic::new(name, new.partitions, TopicReplication::Fixed(new.replication_factor));
    Some(new.settings.iter().fold(topic, |topic, (key, value)| topic.set(key, value)))
}

fn no_dead_letters(name: &str, code: RDKafkaErrorCode) -> Error {
    let cause = format!("Kafka rejects the creation of dead-letter topic {name}: {code}");
    Error::usage(Diagnostic::new(cause).with_hint("create the topic manually, with retention.ms=-1"))
}

fn no_topic(name: &str, code: RDKafkaErrorCode) -> Diagnostic {
    let cause = format!("Kafka rejects the creation of topic {name}: {code}");
    if code == RDKafkaErrorCode::InvalidTopic {
        return Diagnostic::new(cause)
            .with_hint("check whether an existing topic has a name that differs only in '.' and '_'");
    }
    Diagnostic::new(cause).with_hint("create the topic manually, or correct kafka.new_topics")
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Create {
    Really,
    /// The broker validates the request but creates nothing (KIP-4, `validate_only`).
    AsATrial,
}

/// Sends a CreateTopics request. The inner result is the broker's answer for the topic.
async fn create(
    kafka: &KafkaConfig,
    topic: &NewTopic<'_>,
    how: Create,
) -> Result<std::result::Result<(), RDKafkaErrorCode>> {
    if kafka.tokens.is_some() {
        let why = "the Kafka admin client cannot use an OAuth token from a file or a command";
        let cause = format!("topic {} cannot be created automatically: {why}", topic.name);
        return Err(Error::transient(Diagnostic::new(cause).with_hint("create the topic manually")));
    }
    let admin = admin(kafka)?;
    let options =
        AdminOptions::new().request_timeout(Some(ASK_TIMEOUT)).validate_only(how == Create::AsATrial);
    let made = admin.create_topics([topic], &options).await;
    tokio::task::spawn_blocking(move || drop(admin)); // destroying a client blocks
    let made = made
        .map_err(|e| Error::transient(format!("no answer from Kafka to the request to create topic {}", topic.name)).with_source(e))?;
    let answer = made.into_iter().next().ok_or_else(|| Error::bug("the CreateTopics response contains no result"))?;
    Ok(answer.map(drop).map_err(|(_, code)| code))
}
