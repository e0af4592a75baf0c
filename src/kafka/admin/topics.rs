//! What the brokers report about a cluster and its topics, and how that is compared with the
//! recorded values.

use std::collections::BTreeMap;
use std::str::FromStr;

use rdkafka::admin::ConfigResource;

use super::tools;
use crate::config::KafkaConfig;
use crate::core::plural::counted;
use crate::core::quote::{self, Command};
use crate::core::{Diagnostic, Step};
use crate::error::{Error, Refusal, Result};

/// Kafka's default `max.message.bytes`.
pub(crate) const DEFAULT_LIMIT_BYTES: usize = 1_048_588;

/// A topic's partition count and settings. A setting is `None` if it cannot be read.
#[derive(Debug, Clone, Default)]
pub(crate) struct TopicDescription {
    /// The partition count, or 0 if only the settings were requested.
    pub partitions: i32,
    /// The leader of each partition, or -1 if it has none. Empty if only the settings were requested.
    pub leaders: Vec<i32>,
    pub max_message_bytes: Option<usize>,
    pub segment_bytes: Option<usize>,
    pub past_limit: Option<TimestampLimit>,
    pub future_limit: Option<TimestampLimit>,
    /// Whether the topic is known not to be compacted, so that only retention removes records.
    pub is_uncompacted: bool,
    /// `retention.ms`, if the topic deletes records by the timestamp that the producer sets.
    pub retention_ms: Option<i64>,
}

/// The setting that limits how far a record's timestamp may be from the broker's clock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TimestampLimit {
    pub name: &'static str,
    pub ms: i64,
}

impl TimestampLimit {
    pub(crate) const PAST: &str = "message.timestamp.before.max.ms";
    pub(crate) const FUTURE: &str = "message.timestamp.after.max.ms";

    /// Returns the setting `name`, or the one for both directions if that applies. Kafka has only
    /// the latter before 3.6, and until 4.0 uses it while `name` is unlimited (KIP-937).
    pub(crate) fn parse(resource: &ConfigResource, name: &'static str) -> Option<Self> {
        let read = |name| setting(resource, name).map(|ms| TimestampLimit { name, ms });
        match read(name) {
            Some(limit) if limit.ms < i64::MAX => Some(limit),
            unlimited => read("message.timestamp.difference.max.ms").or(unlimited),
        }
    }
}

/// A topic's cleanup settings. A limit is `None` if it does not apply.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Retention {
    pub is_compacted: bool,
    pub max_age_ms: Option<i64>,
    pub max_bytes: Option<i64>,
    /// The value of `delete.retention.ms`, for which compaction keeps a tombstone.
    pub tombstone_ms: Option<i64>,
}

impl Retention {
    pub(in crate::kafka) fn parse(resource: &ConfigResource) -> Option<Self> {
        let policy: String = setting(resource, "cleanup.policy")?;
        // Kafka's manual, topic configs: -1 means no limit, and both apply only to the `delete` policy.
        let limit =
            |name| setting(resource, name).filter(|limit| *limit >= 0 && policy.contains("delete"));
        Some(Retention {
            is_compacted: policy.contains("compact"),
            max_age_ms: limit("retention.ms"),
            max_bytes: limit("retention.bytes"),
            tombstone_ms: setting(resource, "delete.retention.ms"),
        })
    }
}

/// Returns the value of a setting in a DescribeConfigs result.
fn setting<T: FromStr>(resource: &ConfigResource, name: &str) -> Option<T> {
    resource.get(name)?.value.as_ref()?.parse().ok()
}

impl TopicDescription {
    /// Parses a DescribeConfigs result.
    pub(in crate::kafka) fn parse(resource: &ConfigResource) -> Self {
        let is =
            |name, value| setting::<String>(resource, name).is_some_and(|found| found == value);
        let retention = Retention::parse(resource).unwrap_or_default();
        TopicDescription {
            partitions: 0,
            leaders: Vec::new(),
            max_message_bytes: setting(resource, "max.message.bytes"),
            segment_bytes: setting(resource, "segment.bytes"),
            past_limit: TimestampLimit::parse(resource, TimestampLimit::PAST),
            future_limit: TimestampLimit::parse(resource, TimestampLimit::FUTURE),
            is_uncompacted: is("cleanup.policy", "delete"),
            retention_ms: retention
                .max_age_ms
                .filter(|_| !is("message.timestamp.type", "LogAppendTime")),
        }
    }

    /// Returns the leaders of the first `count` partitions, which are those that the partitioner uses.
    pub(crate) fn leaders_of(&self, count: i32) -> Vec<i32> {
        let leaders = self.leaders.iter().copied();
        leaders.take(count.unsigned_abs() as usize).collect()
    }

    /// Returns the largest batch size that the topic accepts. A batch must also fit into one log
    /// segment.
    pub(crate) fn batch_bytes(&self) -> Option<usize> {
        Some(
            self.max_message_bytes?
                .min(self.segment_bytes.unwrap_or(usize::MAX)),
        )
    }
}

#[derive(Debug, Default)]
pub(crate) struct ClusterMetadata {
    /// The cluster id. It is empty if the brokers report none, and is then neither recorded nor
    /// compared.
    pub cluster: String,
    pub topics: BTreeMap<String, TopicDescription>,
}

impl ClusterMetadata {
    pub(crate) fn retention_ms(&self) -> BTreeMap<String, Option<i64>> {
        let topics = self.topics.iter();
        BTreeMap::from_iter(topics.map(|(name, topic)| (name.clone(), topic.retention_ms)))
    }
}

/// A key in a refusal's detail: the topic that lacks partitions, and its recorded count.
pub(crate) const MISSING_PARTITIONS: &str = "missing_partitions";

/// Returns the refusal for a topic that has fewer partitions than the partitioner's recorded count.
pub(crate) fn fewer_partitions(
    kafka: &KafkaConfig,
    topic: &str,
    found: i32,
    recorded: i32,
) -> Error {
    let fewer = format!(
        "topic {topic} has {} instead of the recorded {recorded}",
        counted(found, "partition")
    );
    let restore = tools::command(kafka, "kafka-topics.sh")
        .flag("--alter")
        .option("--topic", topic)
        .option("--partitions", recorded);
    let accept = Command::tailer("init --accept-kafka");
    Error::refusal(Refusal::Kafka, fewer)
        .because("the topic might have been recreated")
        .with_step(
            Step::with("restore its partitions with", restore)
                .followed_by(", after which a halted worker resumes by itself"),
        )
        .with_step(
            Step::with("or, if this change is intended, run", accept)
                .giving_up("moves keys to other partitions"),
        )
        .with_detail(serde_json::json!({ MISSING_PARTITIONS: [topic, recorded] }))
}

/// Returns the refusal for a change that moves keys or events, and that an operator must accept.
pub(crate) fn kafka_changed(change: Diagnostic) -> Error {
    let accept = Command::tailer("init --accept-kafka");
    let accept = Step::with("if this change is intended, run", accept)
        .giving_up("lets new events overtake the unconsumed ones of their key");
    Error::refusal(Refusal::Kafka, change).with_step(accept)
}

/// Returns a refusal if the cluster id has changed.
pub(crate) fn check_cluster(recorded_cluster: Option<&str>, now: &ClusterMetadata) -> Result<()> {
    if let Some(cluster) = recorded_cluster
        && is_other_cluster(cluster, &now.cluster)
    {
        let found = quote::text(&now.cluster);
        let changed = format!(
            "the brokers belong to Kafka cluster {found}, but earlier events were published to cluster {cluster}"
        );
        let revert = "set kafka.brokers to the earlier cluster, and restart the worker";
        return Err(kafka_changed(Diagnostic::new(changed).with_hint(revert)));
    }
    Ok(())
}

/// Returns the partition count that the partitioner uses for each topic: the recorded one, or the
/// current one for a new topic. Returns a refusal if a topic has fewer partitions than recorded.
pub(crate) fn check_partition_counts(
    kafka: &KafkaConfig,
    recorded: &BTreeMap<String, i32>,
    now: &ClusterMetadata,
) -> Result<BTreeMap<String, i32>> {
    let mut placement = BTreeMap::new();
    for (topic, &TopicDescription { partitions, .. }) in &now.topics {
        let recorded = *recorded.get(topic).unwrap_or(&partitions);
        if recorded > partitions {
            return Err(fewer_partitions(kafka, topic, partitions, recorded));
        }
        if recorded < partitions {
            tracing::warn!(
                topic,
                partitions,
                recorded,
                "partitions were added to the topic; the partitioner keeps using the recorded partition count, so that no key changes partition"
            );
        }
        placement.insert(topic.clone(), recorded);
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
        let now = |cluster: &str| ClusterMetadata {
            cluster: cluster.to_owned(),
            topics: BTreeMap::new(),
        };
        let passes = |recorded, cluster| check_cluster(recorded, &now(cluster)).is_ok();
        assert!(
            passes(Some("a"), "")
                && passes(Some(""), "a")
                && passes(None, "")
                && passes(Some("a"), "a")
        );
        assert!(!passes(Some("a"), "b"));
    }
}
