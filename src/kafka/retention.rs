//! Reads the settings by which a topic deletes records.

use std::collections::BTreeMap;

use rdkafka::admin::{AdminOptions, ConfigResource, OwnedResourceSpecifier, ResourceSpecifier};

use super::client::admin;
use super::topics::REQUEST_TIMEOUT;
use crate::config::KafkaConfig;
use crate::error::{Error, Result};

/// A topic's cleanup settings. A limit is `None` if it does not apply.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Retention {
    pub is_compacted: bool,
    pub max_age_ms: Option<i64>,
    pub max_bytes: Option<i64>,
}

impl Retention {
    fn parse(resource: &ConfigResource) -> Option<Self> {
        let setting = |name| resource.get(name)?.value.as_deref();
        let policy = setting("cleanup.policy")?;
        // Kafka's manual, topic configs: -1 means no limit, and both apply only to the `delete` policy.
        let limit = |name| {
            setting(name)?
                .parse()
                .ok()
                .filter(|limit| *limit >= 0 && policy.contains("delete"))
        };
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
    // The admin client cannot use an OAuth token from a file or a command: see `admin`.
    if kafka.tokens.is_some() || !kafka.brokers_report_limits || topics.is_empty() {
        return Ok(BTreeMap::new());
    }
    let resources = Vec::from_iter(topics.iter().map(|topic| ResourceSpecifier::Topic(topic)));
    let options = AdminOptions::new().request_timeout(Some(4 * REQUEST_TIMEOUT));
    let admin = admin(kafka)?;
    let described = admin.describe_configs(&resources, &options).await;
    tokio::task::spawn_blocking(move || drop(admin));
    let described = described.map_err(|e| {
        Error::transient("could not read the retention settings of the topics").with_source(e)
    })?;
    let settings = described
        .iter()
        .flatten()
        .filter_map(|resource| match &resource.specifier {
            OwnedResourceSpecifier::Topic(topic) => {
                Some((topic.clone(), Retention::parse(resource)?))
            }
            _ => None,
        });
    Ok(settings.collect())
}
