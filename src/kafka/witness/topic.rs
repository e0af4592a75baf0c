//! Creates the witness topic for `init`.

use rdkafka::error::RDKafkaErrorCode::{self, TopicAlreadyExists};

use super::file::check_writable;
use crate::config::{Config, WitnessConfig};
use crate::error::{Error, Result};
use crate::kafka::admin::cluster::{Answer, Cluster, CreateMode, exists, preflight};
use crate::kafka::admin::topic_creation::{single_partition_topic, wait_for_topic};

/// Creates the witness topic if it is missing, or checks that the witness file is writable. Returns
/// a line to print if a topic was created.
pub(crate) async fn prepare(config: &Config) -> Result<Option<String>> {
    match &config.witness {
        // For an existing topic, a CreateTopics request would needlessly require the Create ACL.
        WitnessConfig::Kafka { topic } if !exists(&config.kafka, topic).await? => {
            let is_created = create(config, topic, CreateMode::Create).await?;
            wait_for_topic(&config.kafka, topic).await?;
            Ok(is_created.then(|| format!("created witness topic {topic}, which keeps a copy of the position outside the database")))
        }
        WitnessConfig::File(path) => check_writable(path, &config.postgres.slot).map(|()| None),
        _ => Ok(None),
    }
}

/// Checks that the witness topic could be created, without creating it.
pub(crate) async fn validate_creation(config: &Config, topic: &str) -> Result<()> {
    create(config, topic, CreateMode::ValidateOnly)
        .await
        .map(drop)
}

/// Returns the error with which the broker would reject the creation of the witness topic, if any.
/// Creates nothing.
pub(crate) async fn creation_error(
    config: &Config,
    topic: &str,
) -> Result<Option<RDKafkaErrorCode>> {
    let answer = request(config, topic, CreateMode::ValidateOnly).await?;
    Ok(answer.err().filter(|code| *code != TopicAlreadyExists))
}

/// Returns `false` if a concurrent `init` has just created the topic.
async fn create(config: &Config, topic: &str, mode: CreateMode) -> Result<bool> {
    let code = match request(config, topic, mode).await? {
        Ok(()) => return Ok(true),
        Err(TopicAlreadyExists) => return Ok(false),
        Err(code) => code,
    };
    let cannot = Error::usage(format!("witness topic {topic} cannot be created")).because(code);
    Err(cannot.with_hint("create it manually (one partition, cleanup.policy=compact), or set witness.kind to store the copy of the position elsewhere"))
}

/// Requests a topic with one partition, because one reader reads all of it.
async fn request(config: &Config, topic: &str, mode: CreateMode) -> Result<Answer> {
    let minimal = || single_partition_topic(topic, vec![("cleanup.policy", "compact")]);
    // Some brokers enforce a higher minimum for `segment.bytes`, such as 50 MiB; the topic is then
    // compacted later.
    let preferred = minimal()
        .set("segment.bytes", "1048576")
        .set("min.cleanable.dirty.ratio", "0.1");
    let cluster = Cluster::new(&config.kafka);
    let requested = cluster
        .create_with_fallback(&[preferred, minimal()], mode)
        .await;
    if requested.is_err() {
        // If Kafka is unreachable altogether, the preflight gives a more specific cause.
        preflight(&config.kafka, config.topics()).await?;
    }
    Ok(requested?.0)
}
