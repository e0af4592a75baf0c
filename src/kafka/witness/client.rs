//! The client that writes to the witness topic, and why a write failed or will never be acknowledged.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::metadata::Metadata;
use rdkafka::producer::{FutureProducer, Producer as _};

use crate::config::KafkaConfig;
use crate::error::{Error, Result};
use crate::kafka::client::{ClientState, Detached, ErrorContext, with_properties};
use crate::kafka::producer::connections::{self, Connections, Partition, Probed};
use crate::kafka::producer::delivery_errors::witness_denied;
use crate::kafka::producer::{fenced, statistics};
use crate::kafka::workarounds::broker_loss::STATISTICS_INTERVAL_MS;

/// How often a pending witness write checks whether its client has lost all brokers.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a pending witness write asks whether its client follows a fenced broker.
const SUSPICION_INTERVAL: Duration = Duration::from_secs(10);

/// Why a client will never get a write acknowledged.
pub(super) enum Loss {
    NoBrokers,
    FencedBroker,
}

/// The client that writes to the witness topic.
pub struct WitnessClient {
    pub(super) producer: Detached<FutureProducer<ErrorContext>>,
    pub(super) topic: String,
    pub(super) kafka: KafkaConfig,
    state: Arc<ClientState>,
    /// Whether the client has started from other brokers than `kafka.brokers`, and so cannot return to those.
    avoids_bootstrap_servers: bool,
    watched_with: OnceLock<Arc<Mutex<Connections>>>,
}

impl WitnessClient {
    pub(super) fn new(kafka: &KafkaConfig, topic: &str) -> Result<Arc<Self>> {
        let mut client = with_properties(kafka)?;
        // Witness records are small and written one at a time, so neither lingering nor
        // compression helps.
        client
            .set("acks", "all")
            .set("linger.ms", "0")
            .set("compression.type", "none");
        statistics::enable(&mut client, STATISTICS_INTERVAL_MS);
        let context = ErrorContext::new(kafka);
        Ok(Arc::new(WitnessClient {
            state: context.state.clone(),
            avoids_bootstrap_servers: client.get("bootstrap.servers") != Some(&kafka.brokers),
            producer: Detached::new(kafka, client.create_with_context(context))?,
            topic: topic.to_owned(),
            kafka: kafka.clone(),
            watched_with: OnceLock::new(),
        }))
    }

    pub(super) fn watch_with(self: &Arc<Self>, connections: &Arc<Mutex<Connections>>) {
        let watched = Arc::downgrade(self);
        connections.lock().witness = Some((watched, self.topic.clone()));
        self.watched_with.get_or_init(|| connections.clone());
    }

    /// Returns a new client, which is watched instead of this one.
    pub(super) fn successor(&self) -> Result<Arc<Self>> {
        let successor = Self::new(&self.kafka, &self.topic)?;
        if let Some(connections) = self.watched_with.get() {
            successor.watch_with(connections);
        }
        Ok(successor)
    }

    /// Completes only if the client has permanently lost its brokers, or follows a fenced one.
    pub(super) async fn wait_for_broker_loss(self: &Arc<Self>) -> Loss {
        let check = async {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                if self.state.statistics.lock().has_no_brokers {
                    return Loss::NoBrokers;
                }
            }
        };
        let suspect = async {
            loop {
                tokio::time::sleep(SUSPICION_INTERVAL).await;
                if self.avoids_bootstrap_servers && self.state.statistics.lock().is_disconnected {
                    return Loss::NoBrokers;
                }
                let this = self.clone();
                let is_misled = tokio::task::spawn_blocking(move || {
                    fenced::is_misled(
                        this.producer.client(),
                        &this.state,
                        &this.kafka,
                        Some(&this.topic),
                    )
                });
                if is_misled.await.unwrap_or(false) {
                    return Loss::FencedBroker;
                }
            }
        };
        tokio::select! {
            loss = check => loss,
            loss = suspect => loss,
        }
    }

    /// Describes a failed write.
    pub(super) fn failure(&self, e: KafkaError) -> Error {
        match e.rdkafka_error_code() {
            Some(RDKafkaErrorCode::TopicAuthorizationFailed) => {
                Error::transient(witness_denied(&self.kafka, &self.topic))
            }
            _ => Error::transient(format!("could not write to witness topic {}", self.topic))
                .with_source(e),
        }
    }
}

impl Probed for WitnessClient {
    fn state(&self) -> &ClientState {
        &self.state
    }

    fn metadata(&self, topic: &str) -> Option<Metadata> {
        connections::metadata_of(self.producer.client(), topic)
    }

    fn ask_leader(&self, partition: &Partition) -> bool {
        connections::ask_leader(self.producer.client(), partition)
    }
}
