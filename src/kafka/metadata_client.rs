//! Sends repeated metadata requests over the same connections, because connecting takes longer than
//! a request.

use std::sync::Arc;

use rdkafka::admin::AdminClient;
use rdkafka::client::DefaultClientContext;

use super::client::{admin, with_properties};
use super::polled_producer::{PolledProducer, ReportQueue};
use super::topics::{ClusterMetadata, OnMissingTopic, REQUEST_TIMEOUT, fetch_cluster_metadata};
use crate::config::KafkaConfig;
use crate::error::{Error, Result};

pub(crate) struct MetadataClient {
    kafka: KafkaConfig,
    /// Always `Some`, except during `drop`.
    clients: Option<(Arc<PolledProducer>, AdminClient<DefaultClientContext>)>,
}

impl MetadataClient {
    pub(crate) fn new(kafka: &KafkaConfig) -> Result<Self> {
        let served =
            PolledProducer::start(&with_properties(kafka)?, kafka, &ReportQueue::new(kafka))?;
        Ok(MetadataClient {
            clients: Some((served, admin(kafka)?)),
            kafka: kafka.clone(),
        })
    }

    /// Works like [`super::preflight`], but reuses this client's connections.
    pub(crate) async fn preflight(&self, topics: Vec<String>) -> Result<ClusterMetadata> {
        let (served, admin) = self
            .clients
            .as_ref()
            .ok_or_else(|| Error::bug("the Kafka metadata clients were used after being closed"))?;
        let asked = fetch_cluster_metadata(
            Arc::clone(served),
            Some(admin),
            &self.kafka,
            topics,
            REQUEST_TIMEOUT,
            OnMissingTopic::Fail,
        );
        asked.await.map(|(_, facts, _)| facts)
    }
}

impl Drop for MetadataClient {
    fn drop(&mut self) {
        let clients = self.clients.take();
        std::thread::spawn(move || drop(clients)); // destroying a client blocks
    }
}
