//! The previous entry point of [`Cluster::describe_configs`].

use super::cluster::Cluster;

pub(crate) struct MetadataClient(Cluster);

impl MetadataClient {
    pub(crate) fn new(kafka: &crate::config::KafkaConfig) -> crate::error::Result<Self> {
        Ok(MetadataClient(Cluster::new(kafka)))
    }

    pub(crate) async fn preflight(
        &self,
        topics: Vec<String>,
    ) -> crate::error::Result<super::topics::ClusterMetadata> {
        self.0.preflight(topics).await
    }
}
