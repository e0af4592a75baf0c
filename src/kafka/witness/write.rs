//! Writes witness records durably, one at a time.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode;
use rdkafka::producer::{FutureProducer, FutureRecord, Producer as _};
use tokio::sync::mpsc;

use super::file::{read_file, temporary_path, write_file};
use super::record::{WitnessRecord, witness_unavailable};
use crate::config::{Config, KafkaConfig, WitnessConfig as Settings};
use crate::core::Diagnostic;
use crate::core::Lsn;
use crate::core::batches::is_acknowledgement;
use crate::core::quote::Command;
use crate::core::start_check::Checkpoint;
use crate::error::{Error, Result};
use crate::kafka::broker_loss::BrokerLoss;
use crate::kafka::client::{ErrorContext, QuietContext, with_properties};
use crate::kafka::{self, fenced, tools};

/// The timeout of a command's witness write. A Kafka cluster can take half a minute to elect a
/// leader.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a pending witness write checks whether its client has lost all brokers.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a pending witness write asks whether its client follows a fenced broker.
const SUSPICION_INTERVAL: Duration = Duration::from_secs(10);
/// The client has one connection, on which that question waits until the broker has timed out the
/// write (`request.timeout.ms`, 30 s).
const SUSPICION_TIMEOUT: Duration = Duration::from_secs(40);

/// Writes one witness record, which is durable when this returns.
pub(crate) async fn write(writer: &WitnessSink, record: &WitnessRecord) -> Result<()> {
    let bytes = serde_json::to_vec(record)
        .map_err(|e| Error::bug("could not serialize the witness record").with_source(e))?;
    match writer {
        WitnessSink::File(path) => {
            let existing = read_file(path)?
                .and_then(|there| serde_json::from_slice::<WitnessRecord>(&there).ok());
            let key = |record: &WitnessRecord| {
                WitnessRecord::key(&record.slot, &record.system_identifier)
            };
            if existing
                .is_some_and(|there| key(&there) == key(record) && there.rank() > record.rank())
            {
                return Err(Error::transient(
                    "another worker has written a newer witness record",
                ));
            }
            let (path, shown) = (path.clone(), path.display().to_string());
            let temporary = temporary_path(&path, &record.slot);
            let written =
                tokio::task::spawn_blocking(move || write_file(&path, &temporary, &bytes)).await;
            let written = written.map_err(|e| {
                Error::bug("the task that writes the witness file failed").with_source(e)
            })?;
            written.map_err(|e| {
                witness_unavailable(&format!("could not write witness file {shown}"), e)
            })
        }
        WitnessSink::Kafka {
            producer,
            topic,
            allow,
            ..
        } => {
            let key = WitnessRecord::key(&record.slot, &record.system_identifier);
            let message = FutureRecord::to(topic)
                .partition(0)
                .key(&key)
                .payload(&bytes);
            let sent = producer.send(message, Duration::ZERO).await;
            if sent
                .as_ref()
                .is_ok_and(|delivery| !is_acknowledgement(delivery.offset))
            {
                return Err(Error::transient(format!(
                    "the witness record in topic {topic} was reported as delivered without an offset"
                )));
            }
            sent.map(drop)
                .map_err(|(e, _)| match e.rdkafka_error_code() {
                    Some(code @ RDKafkaErrorCode::TopicAuthorizationFailed) => {
                        let message = format!(
                            "could not write to witness topic {topic} (the Write ACL is required)"
                        );
                        Error::transient(
                            Diagnostic::new(message)
                                .with_detail(code)
                                .fixed_by(allow.clone()),
                        )
                    }
                    _ => {
                        witness_unavailable(&format!("could not write to witness topic {topic}"), e)
                    }
                })
        }
    }
}

/// Writes one witness record with a temporary client, for a command. Does nothing if the witness is
/// disabled.
pub(crate) async fn write_once(config: &Config, record: &WitnessRecord) -> Result<()> {
    let Some(writer) = WitnessSink::new(config)? else {
        return Ok(());
    };
    let written = tokio::time::timeout(WRITE_TIMEOUT, write(&writer, record)).await;
    tokio::task::spawn_blocking(move || drop(writer)); // destroying a client blocks
    written.map_err(|_| {
        Error::transient("could not write the witness record: Kafka did not acknowledge it in time")
    })?
}

/// The destination of witness records: a file or a Kafka topic.
#[derive(Clone)]
pub enum WitnessSink {
    File(PathBuf),
    /// A witness topic. `allow` is the `kafka-acls.sh` command that grants the Write ACL on it.
    Kafka {
        producer: FutureProducer<QuietContext>,
        topic: String,
        allow: Command,
        lost: Arc<BrokerLoss>,
        kafka: Arc<KafkaConfig>,
    },
}

impl WitnessSink {
    /// Creates the configured sink, or returns `None` if the witness is disabled.
    pub fn new(config: &Config) -> Result<Option<Self>> {
        Ok(match &config.witness {
            Settings::None => None,
            Settings::File(path) => Some(WitnessSink::File(path.clone())),
            Settings::Kafka { topic } => {
                let mut client = with_properties(&config.kafka)?;
                // Witness records are small and written one at a time, so neither lingering nor
                // compression helps.
                client
                    .set("acks", "all")
                    .set("linger.ms", "0")
                    .set("compression.type", "none");
                BrokerLoss::enable_statistics(&mut client);
                let context = ErrorContext::new(&config.kafka);
                let lost = Arc::clone(&context.broker_loss);
                let producer = client
                    .create_with_context(QuietContext(context))
                    .map_err(kafka::property_error)?;
                let allow = tools::allow(&config.kafka, &["Write"]).option("--topic", topic);
                Some(WitnessSink::Kafka {
                    producer,
                    topic: topic.clone(),
                    allow,
                    lost,
                    kafka: Arc::new(config.kafka.clone()),
                })
            }
        })
    }

    /// Completes only if the Kafka client has permanently lost its brokers, or follows a fenced one.
    async fn wait_for_broker_loss(&self) -> Error {
        let WitnessSink::Kafka {
            producer,
            topic,
            lost,
            kafka,
            ..
        } = self
        else {
            return std::future::pending().await;
        };
        let check = async {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                if let Err(e) = lost.check() {
                    return e;
                }
            }
        };
        let suspect = async {
            loop {
                tokio::time::sleep(SUSPICION_INTERVAL).await;
                let (producer, topic, kafka) = (producer.clone(), topic.clone(), Arc::clone(kafka));
                let is_misled = tokio::task::spawn_blocking(move || {
                    fenced::is_misled(producer.client(), &kafka, Some(&topic), SUSPICION_TIMEOUT)
                });
                if is_misled.await.is_ok_and(|is_misled| is_misled) {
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
}

/// Writes witness records in a background task, one at a time. Send a checkpoint to `requests`;
/// `results` yields its LSN once the record is durable.
pub struct WitnessWriter {
    pub requests: mpsc::Sender<Box<Checkpoint>>,
    pub results: mpsc::Receiver<Result<Lsn>>,
}

impl WitnessWriter {
    /// Spawns the task. It ends at the first error, or when the `WitnessWriter` is dropped.
    pub fn start(writer: WitnessSink, slot: String) -> Self {
        let (requests, mut receiver) = mpsc::channel::<Box<Checkpoint>>(1);
        let (done, results) = mpsc::channel(1);
        tokio::spawn(async move {
            while let Some(checkpoint) = receiver.recv().await {
                let lsn = checkpoint.lsn;
                let record = WitnessRecord::new(&slot, *checkpoint, false);
                let written = tokio::select! {
                    written = write(&writer, &record) => written.map(|()| lsn),
                    // If the abandoned record still arrives, the next session's record outranks it:
                    // see `newer_record`.
                    error = writer.wait_for_broker_loss() => Err(error),
                    () = done.closed() => break,
                };
                let has_failed = written.is_err();
                if done.send(written).await.is_err() || has_failed {
                    break;
                }
            }
            tokio::task::spawn_blocking(move || drop(writer)); // destroying a client blocks
        });
        WitnessWriter { requests, results }
    }
}
