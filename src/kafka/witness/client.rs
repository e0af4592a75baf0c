//! Diagnoses the client that writes to the witness topic: why a write failed, or will never be
//! acknowledged.

use std::sync::Arc;
use std::time::Duration;

use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::metadata::Metadata;
use rdkafka::producer::{FutureProducer, Producer as _};

use crate::config::KafkaConfig;
use crate::error::Error;
use crate::kafka::client::{ClientState, Detached, ErrorContext};
use crate::kafka::producer::connections::{self, Partition, Probed};
use crate::kafka::producer::delivery_errors::witness_denied;
use crate::kafka::producer::fenced;
use crate::kafka::workarounds::broker_loss::client_lost;

/// How often a pending witness write checks whether its client has lost all brokers.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a pending witness write asks whether its client follows a fenced broker.
const SUSPICION_INTERVAL: Duration = Duration::from_secs(10);

/// The client that writes to the witness topic.
pub struct WitnessClient {
    pub(super) producer: Detached<FutureProducer<ErrorContext>>,
    pub(super) topic: String,
    pub(super) kafka: KafkaConfig,
    pub(super) state: Arc<ClientState>,
    /// Whether the client has started from other brokers than `kafka.brokers`, and so cannot return to those.
    pub(super) avoids_bootstrap_servers: bool,
}

impl WitnessClient {
    /// Completes only if the client has permanently lost its brokers, or follows a fenced one.
    pub(super) async fn wait_for_broker_loss(self: &Arc<Self>) -> Error {
        let check = async {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                if self.state.statistics.lock().has_no_brokers {
                    return client_lost();
                }
            }
        };
        let suspect = async {
            loop {
                tokio::time::sleep(SUSPICION_INTERVAL).await;
                if self.avoids_bootstrap_servers && self.state.statistics.lock().is_disconnected {
                    return client_lost();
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
                    return Error::transient(
                        "the witness record is not acknowledged, because its broker is cut off from the controller",
                    );
                }
            }
        };
        tokio::select! {
            error = check => error,
            error = suspect => error,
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
