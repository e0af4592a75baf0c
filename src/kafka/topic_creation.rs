//! Creates dead-letter topics, and event topics if `kafka.new_topics` is set.

use std::time::Duration;

use rdkafka::admin::{AdminOptions, NewTopic, TopicReplication};
use rdkafka::error::RDKafkaErrorCode;

use super::client::admin;
use super::collision::{self, colliding_topic};
use super::topics::{REQUEST_TIMEOUT, exists, preflight};
use crate::config::KafkaConfig;
use crate::core::Diagnostic;
use crate::error::{Error, ErrorKind, Result};
use crate::output::Waiter;

/// `max.message.bytes` of a dead-letter topic: ten times Kafka's default, because some events are
/// dead-lettered for their size.
const DEAD_LETTER_MAX_BYTES: &str = "10485760";
/// How long to wait for the brokers to learn of a topic that the controller has created.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Creates a dead-letter topic with unlimited retention, unless it exists. Returns whether it was
/// created.
pub(crate) async fn create_dead_letter_topic(kafka: &KafkaConfig, name: &str) -> Result<bool> {
    if exists(kafka, name).await? {
        return Ok(false);
    }
    let is_created = match create(kafka, &dead_letter_topic(name), CreateMode::Create).await? {
        Ok(()) => true,
        Err(RDKafkaErrorCode::TopicAlreadyExists) => false,
        Err(code) => return Err(dead_letter_topic_rejected(name, code)),
    };
    wait_for_topic(kafka, name).await?;
    Ok(is_created)
}

/// Waits until the brokers know a newly created topic. They fetch it from the controller's log only
/// after CreateTopics has returned (KIP-631), so an immediate request could find no such topic.
pub(crate) async fn wait_for_topic(kafka: &KafkaConfig, name: &str) -> Result<()> {
    let waiting = Waiter::new(PROPAGATION_TIMEOUT);
    loop {
        match preflight(kafka, vec![name.to_owned()]).await {
            Err(e) if e.kind == ErrorKind::Transient => {
                let late = || {
                    format!(
                        "topic {name} was created but is not available yet: {}",
                        e.cause()
                    )
                };
                waiting.pause(Duration::from_millis(100), late).await?;
            }
            known => return known.map(drop),
        }
    }
}

/// Checks that Kafka would create the dead-letter topic, without creating it.
pub(crate) async fn validate_dead_letter_topic(kafka: &KafkaConfig, name: &str) -> Result<()> {
    create(kafka, &dead_letter_topic(name), CreateMode::ValidateOnly)
        .await?
        .map_err(|code| dead_letter_topic_rejected(name, code))
}

/// Creates a topic with the partitions and settings of `kafka.new_topics`, if that is set. A
/// rejection is a transient error.
pub(crate) async fn create_topic(kafka: &KafkaConfig, name: &str) -> Result<()> {
    let Some(topic) = configured_topic(kafka, name) else {
        return Ok(());
    };
    match create(kafka, &topic, CreateMode::Create).await? {
        // Another worker may have created the topic in the meantime.
        Ok(()) | Err(RDKafkaErrorCode::TopicAlreadyExists) => {
            let partitions = (topic.num_partitions > 0).then_some(topic.num_partitions);
            tracing::info!(topic = name, partitions, "created topic");
            Ok(())
        }
        Err(code) => Err(Error::transient(topic_rejected(name, code))),
    }
}

/// Checks that Kafka would create the topic, without creating it. A rejection is a configuration
/// error.
pub(crate) async fn validate_topic(kafka: &KafkaConfig, name: &str) -> Result<()> {
    let Some(topic) = configured_topic(kafka, name) else {
        return Ok(());
    };
    create(kafka, &topic, CreateMode::ValidateOnly)
        .await?
        .map_err(|code| Error::usage(topic_rejected(name, code)))
}

/// Returns why an event for the missing topic `name` can never be published, if its name collides with an existing topic.
pub(crate) async fn collision(kafka: &KafkaConfig, name: &str) -> Option<String> {
    if let Some(other) = colliding_topic(kafka, name).await {
        return Some(collision::describe(name, Some(&other)));
    }
    // The other topic may be hidden from this user. The name is legal, so the broker has no other reason to call it invalid.
    let topic = configured_topic(kafka, name).filter(|_| name.contains(['.', '_']))?;
    let rejection = create(kafka, &topic, CreateMode::ValidateOnly)
        .await
        .ok()?
        .err()?;
    (rejection == RDKafkaErrorCode::InvalidTopic).then(|| collision::describe(name, None))
}

/// Checks that Kafka accepts the settings in `kafka.new_topics`, for topics whose names only future
/// rows will determine.
pub(crate) async fn validate_new_topics(kafka: &KafkaConfig) -> Result<()> {
    use RDKafkaErrorCode::{InvalidConfig, InvalidPartitions, InvalidReplicationFactor};
    let Some(topic) = configured_topic(kafka, "outbox-tailer.trial") else {
        return Ok(());
    };
    match create(kafka, &topic, CreateMode::ValidateOnly).await? {
        Err(code @ (InvalidConfig | InvalidPartitions | InvalidReplicationFactor)) => {
            let cause = format!(
                "Kafka rejects the creation of any topic with the configured settings: {code}"
            );
            Err(Error::usage(
                Diagnostic::new(cause).with_hint("correct kafka.new_topics"),
            ))
        }
        _ => Ok(()), // any other error concerns only the trial name
    }
}

fn dead_letter_topic(name: &str) -> NewTopic<'_> {
    let retention = [
        ("cleanup.policy", "delete"),
        ("retention.ms", "-1"),
        ("retention.bytes", "-1"),
    ];
    let topic = NewTopic::new(name, 1, TopicReplication::Fixed(-1))
        .set("max.message.bytes", DEAD_LETTER_MAX_BYTES);
    retention
        .iter()
        .fold(topic, |topic, (key, value)| topic.set(key, value))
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

fn dead_letter_topic_rejected(name: &str, code: RDKafkaErrorCode) -> Error {
    let cause = format!("Kafka rejects the creation of dead-letter topic {name}: {code}");
    Error::usage(
        Diagnostic::new(cause).with_hint("create the topic manually, with retention.ms=-1"),
    )
}

fn topic_rejected(name: &str, code: RDKafkaErrorCode) -> Diagnostic {
    let cause = format!("Kafka rejects the creation of topic {name}: {code}");
    if code == RDKafkaErrorCode::InvalidTopic {
        return Diagnostic::new(cause).with_hint(
            "check whether an existing topic has a name that differs only in '.' and '_'",
        );
    }
    Diagnostic::new(cause).with_hint("create the topic manually, or correct kafka.new_topics")
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CreateMode {
    Create,
    /// The broker validates the request but creates nothing (KIP-4, `validate_only`).
    ValidateOnly,
}

/// Sends a CreateTopics request. The inner result is the broker's answer for the topic.
async fn create(
    kafka: &KafkaConfig,
    topic: &NewTopic<'_>,
    mode: CreateMode,
) -> Result<std::result::Result<(), RDKafkaErrorCode>> {
    if kafka.tokens.is_some() {
        let why = "the Kafka admin client cannot use an OAuth token from a file or a command";
        let cause = format!(
            "topic {} cannot be created automatically: {why}",
            topic.name
        );
        return Err(Error::transient(
            Diagnostic::new(cause).with_hint("create the topic manually"),
        ));
    }
    let admin = admin(kafka)?;
    let options = AdminOptions::new()
        .request_timeout(Some(REQUEST_TIMEOUT))
        .validate_only(mode == CreateMode::ValidateOnly);
    let response = admin.create_topics([topic], &options).await;
    tokio::task::spawn_blocking(move || drop(admin)); // destroying a client blocks
    let results = response.map_err(|e| {
        Error::transient(format!(
            "no answer from Kafka to the request to create topic {}",
            topic.name
        ))
        .with_source(e)
    })?;
    let answer = results
        .into_iter()
        .next()
        .ok_or_else(|| Error::bug("the CreateTopics response contains no result"))?;
    Ok(answer.map(drop).map_err(|(_, code)| code))
}
