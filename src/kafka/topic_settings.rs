//! The settings of a topic that a record may break.

use rdkafka::admin::ConfigResource;

/// The topic's settings that a record may break.
#[derive(Debug, Clone, Default)]
pub(crate) struct Settings {
    pub max_message_bytes: Option<usize>,
    pub segment_bytes: Option<usize>,
    pub before_max_ms: Option<i64>,
    pub after_max_ms: Option<i64>,
    /// It is not compacted.
    pub keeps_middle: bool,
}

impl Settings {
    /// `None` where they were not told: a user without DescribeConfigs gets an answer with no entries, and rdkafka
    /// leaves out the error beside it.
    pub(crate) fn of(resource: &ConfigResource) -> Option<Self> {
        fn number<T: std::str::FromStr>(resource: &ConfigResource, name: &str) -> Option<T> {
            resource.get(name)?.value.as_ref()?.parse().ok()
        }
        (!resource.entries.is_empty()).then(|| Settings {
            max_message_bytes: number(resource, "max.message.bytes"),
            segment_bytes: number(resource, "segment.bytes"),
            before_max_ms: number(resource, "message.timestamp.before.max.ms"),
            after_max_ms: number(resource, "message.timestamp.after.max.ms"),
            keeps_middle: resource
                .get("cleanup.policy")
                .is_some_and(|policy| policy.value.as_deref() == Some("delete")),
        })
    }

    /// The largest batch that the topic takes: it must fit into one file of its log, too.
    pub(crate) fn batch_bytes(&self) -> Option<usize> {
        self.max_message_bytes.map(|bytes| self.segment_bytes.map_or(bytes, |segment| segment.min(bytes)))
    }
}
