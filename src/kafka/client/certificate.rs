//! Detects a renewed client certificate. librdkafka reads the files only when a client is created.

use std::time::Duration;

use sha2::{Digest as _, Sha256};

use crate::config::KafkaConfig;
use crate::error::blocking;
use crate::kafka::admin::metadata;

/// The properties that name the files of a client certificate and its key.
const FILE_PROPERTIES: [&str; 3] = [
    "ssl.certificate.location",
    "ssl.key.location",
    "ssl.keystore.location",
];
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The contents of the client certificate's files at one time.
#[derive(PartialEq)]
pub(crate) struct ClientCertificate {
    /// A digest for each configured file; `None` if it is unreadable.
    digests: Vec<Option<[u8; 32]>>,
}

impl ClientCertificate {
    /// Reads the files. Call this before creating the clients that will use them.
    pub(crate) async fn read(kafka: &KafkaConfig) -> Self {
        let mut digests = Vec::new();
        for name in FILE_PROPERTIES {
            if let Some(path) = kafka.properties.get(name).cloned() {
                let read = move || Some(Sha256::digest(std::fs::read(path).ok()?).into());
                let digest = blocking("reads the client certificate", read).await;
                digests.push(digest.ok().flatten());
            }
        }
        ClientCertificate { digests }
    }

    /// Completes once the files have changed, and a client can be created with them. That fails if
    /// the key does not match the certificate, as between the replacement of one and of the other.
    pub(crate) async fn renewed(self, kafka: &KafkaConfig) {
        if self.digests.is_empty() {
            return std::future::pending().await;
        }
        let mut rejected = None;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let current = Self::read(kafka).await;
            if current == self || rejected.as_ref() == Some(&current) {
                continue;
            }
            match metadata::with_client(kafka, &[], |_| ()).await {
                Ok(()) => return,
                Err(e) => tracing::warn!(
                    "the files of the Kafka client certificate have changed, but cannot be used yet: {}",
                    e.line()
                ),
            }
            rejected = Some(current);
        }
    }
}
