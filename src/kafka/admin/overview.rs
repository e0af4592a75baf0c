//! Looks up many topics in one round trip. The `rdkafka` crate can request the metadata of only one
//! topic or of all.

use std::collections::HashMap;
use std::time::Duration;

use rdkafka::metadata::{Metadata, MetadataTopic};

use super::metadata;
use crate::kafka::producer::polled::PolledProducer;

/// Up to this many topics are requested one by one, because a shared cluster can have far more.
const FEW_TOPICS: usize = 10;

/// The metadata of all topics that this user may describe. It is only a shortcut: the caller
/// requests a topic that it lacks by name, which also gives the reason.
#[derive(Default)]
pub(in crate::kafka) struct Overview {
    metadata: Option<Metadata>,
    indexes: HashMap<String, usize>,
}

impl Overview {
    /// Fetches the overview for a caller that needs `wanted` topics. It is empty if those are few, or
    /// if no broker answers. Blocks.
    pub(in crate::kafka) fn fetch(
        client: &PolledProducer,
        wanted: usize,
        timeout: Duration,
    ) -> Self {
        if wanted <= FEW_TOPICS {
            return Overview::default();
        }
        let metadata = metadata::fetch(client, None, timeout).ok();
        let topics = metadata.iter().flat_map(Metadata::topics).enumerate();
        let indexes = topics
            .filter(|(_, topic)| topic.error().is_none() && !topic.partitions().is_empty())
            .map(|(index, topic)| (topic.name().to_owned(), index))
            .collect();
        Overview { metadata, indexes }
    }

    pub(in crate::kafka) fn find(&self, topic: &str) -> Option<&MetadataTopic> {
        let index = *self.indexes.get(topic)?;
        self.metadata.as_ref()?.topics().get(index)
    }
}
