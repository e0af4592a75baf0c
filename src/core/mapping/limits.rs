//! The size limits for a record, and their description.

/// The size limits for a record, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The topic's `max.message.bytes`, which applies to a batch as the broker receives it. It is
    /// `None` if the worker lacks the ACL to read the topic's configuration.
    pub topic: Option<usize>,
    /// librdkafka's `message.max.bytes`.
    pub client: usize,
    /// Whether batches are compressed, in which case only the broker can decide whether one fits
    /// the topic's limit.
    pub compressed: bool,
}

impl Limits {
    /// Returns the topic's limit if that is the one to raise for a record of `bytes`. The client's
    /// limit follows the topics', unless the operator has set a lower one.
    pub(crate) fn exceeded_topic_limit(&self, bytes: usize) -> Option<usize> {
        self.topic
            .filter(|limit| bytes > *limit && (!self.compressed || self.client >= *limit))
    }

    /// Returns whether the topic's limit is exceeded, and the operator has set a client's limit that
    /// would not follow it.
    pub(crate) fn needs_both_raised(&self, bytes: usize) -> bool {
        (self.exceeded_topic_limit(bytes)).is_some_and(|limit| self.client <= limit)
    }

    pub(in crate::core) fn describe_exceeded(&self, bytes: usize) -> String {
        match self.exceeded_topic_limit(bytes) {
            Some(_) if self.needs_both_raised(bytes) => self.to_string(),
            Some(limit) => format!("the topic's max.message.bytes is {limit}"),
            None => format!("the client's message.max.bytes is {}", self.client),
        }
    }
}

impl std::fmt::Display for Limits {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let topic = self
            .topic
            .map_or("unknown".to_owned(), |limit| limit.to_string());
        write!(
            f,
            "the topic's max.message.bytes is {topic}, the client's message.max.bytes is {}",
            self.client
        )
    }
}
