//! Reads the settings by which a topic deletes records.

use std::collections::BTreeMap;
use std::sync::Once;

use rdkafka::admin::ConfigResource;

use super::client::REQUEST_TIMEOUT;
use super::cluster::{Cluster, TopicConfigs};
use super::topics::setting;
use crate::config::KafkaConfig;
use crate::error::Result;

/// A topic's cleanup settings. A limit is `None` if it does not apply.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Retention {
    pub is_compacted: bool,
    pub max_age_ms: Option<i64>,
    pub max_bytes: Option<i64>,
}

impl Retention {
    fn parse(resource: &ConfigResource) -> Option<Self> {
        let policy: String = setting(resource, "cleanup.policy")?;
        // Kafka's manual, topic configs: -1 means no limit, and both apply only to the `delete` policy.
        let limit =
            |name| setting(resource, name).filter(|limit| *limit >= 0 && policy.contains("delete"));
        Some(Retention {
            is_compacted: policy.contains("compact"),
            max_age_ms: limit("retention.ms"),
            max_bytes: limit("retention.bytes"),
        })
    }
}

/// Returns the settings of those topics that exist and whose configuration this user may read.
pub(crate) async fn read(
    kafka: &KafkaConfig,
    topics: &[String],
) -> Result<BTreeMap<String, Retention>> {
    static UNKNOWN: Once = Once::new();
    if !kafka.brokers_report_limits {
        return Ok(BTreeMap::new());
    }
    let failure = "could not read the retention settings of the topics";
    let described = Cluster::new(kafka)
        .describe_configs(topics, 4 * REQUEST_TIMEOUT, failure)
        .await?;
    let TopicConfigs::Described(described) = described else {
        UNKNOWN.call_once(|| {
            tracing::warn!(
                "the topics' retention settings are unknown, because DescribeConfigs is not available: an absent record is not reported as missing if retention or compaction might have removed it"
            );
        });
        return Ok(BTreeMap::new());
    };
    let settings = topics
        .iter()
        .zip(described)
        .filter_map(|(topic, resource)| Some((topic.clone(), Retention::parse(&resource.ok()?)?)));
    Ok(settings.collect())
}
