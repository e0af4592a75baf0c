//! Writes witness records durably, one at a time.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::producer::FutureRecord;
use tokio::sync::mpsc;

use super::client::{Loss, WitnessClient};
use super::file::{read_file, write_file};
use super::record::WitnessRecord;
use crate::config::{Config, WitnessConfig};
use crate::core::Lsn;
use crate::core::batches::is_acknowledgement;
use crate::core::start_check::Checkpoint;
use crate::error::{Error, Result, blocking};
use crate::kafka::producer::Producer;
use crate::kafka::producer::delivery_errors::unacknowledged;
use crate::kafka::workarounds::broker_loss::client_lost;

/// The timeout of a command's witness write. A Kafka cluster can take half a minute to elect a
/// leader.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
const FENCED_BROKER: &str =
    "the witness record is not acknowledged, because its broker is cut off from the controller";

/// The destination of witness records: a file or a Kafka topic.
pub enum WitnessSink {
    File(PathBuf),
    Kafka(Arc<WitnessClient>),
}

impl WitnessSink {
    /// Creates the configured sink, or returns `None` if the witness is disabled.
    pub fn new(config: &Config) -> Result<Option<Self>> {
        Ok(match &config.witness {
            WitnessConfig::None => None,
            WitnessConfig::File(path) => Some(WitnessSink::File(path.clone())),
            WitnessConfig::Kafka { topic } => Some(WitnessSink::Kafka(WitnessClient::new(
                &config.kafka,
                topic,
            )?)),
        })
    }

    /// Has the client's connections watched together with those of `producer`.
    pub(crate) fn watch_with(&self, producer: &Producer) {
        if let WitnessSink::Kafka(client) = self {
            client.watch_with(&producer.observer.connections);
        }
    }

    /// Writes one witness record, which is durable when this returns.
    async fn write(&self, record: &WitnessRecord) -> Result<()> {
        let key =
            |record: &WitnessRecord| WitnessRecord::key(&record.slot, &record.system_identifier);
        let bytes = serde_json::to_vec(record)
            .map_err(|e| Error::bug("could not serialize the witness record").with_source(e))?;
        match self {
            WitnessSink::File(path) => {
                let existing = read_file(path)?.and_then(|bytes| WitnessRecord::parse(&bytes));
                if existing
                    .is_some_and(|there| key(&there) == key(record) && there.rank() > record.rank())
                {
                    return Err(Error::transient(
                        "another worker has written a newer witness record",
                    ));
                }
                let (path, slot) = (path.clone(), record.slot.clone());
                blocking("writes the witness file", move || {
                    write_file(&path, &slot, &bytes)
                })
                .await?
            }
            WitnessSink::Kafka(client) => {
                let (topic, key) = (&client.topic, key(record));
                let message = FutureRecord::to(topic)
                    .partition(0)
                    .key(&key)
                    .payload(&bytes);
                match client.producer.send(message, Duration::ZERO).await {
                    Ok(delivery) if is_acknowledgement(delivery.offset) => Ok(()),
                    Ok(_) => Err(Error::transient(format!(
                        "the witness record in topic {topic} was reported as delivered without an offset"
                    ))),
                    Err((e, _)) => Err(client.failure(e)),
                }
            }
        }
    }

    /// Writes one witness record, unless the client loses its brokers. If an abandoned record still
    /// arrives, later ones outrank it: see `newer_record`.
    async fn write_unless_lost(
        &mut self,
        record: &WitnessRecord,
        mut may_replace: bool,
    ) -> Result<()> {
        loop {
            let WitnessSink::Kafka(client) = &*self else {
                return self.write(record).await;
            };
            let loss = tokio::select! {
                written = self.write(record) => return written,
                loss = client.wait_for_broker_loss() => loss,
            };
            match loss {
                Loss::NoBrokers => return Err(client_lost()),
                Loss::FencedBroker if !may_replace => {
                    return Err(Error::transient(FENCED_BROKER));
                }
                Loss::FencedBroker => {
                    tracing::warn!("{FENCED_BROKER}; writing it with a new client");
                    *self = WitnessSink::Kafka(client.successor()?);
                    may_replace = false;
                }
            }
        }
    }
}

/// Writes one witness record with a temporary client, for a command. Does nothing if the witness is
/// disabled.
pub(crate) async fn write_once(config: &Config, record: &WitnessRecord) -> Result<()> {
    let Some(sink) = WitnessSink::new(config)? else {
        return Ok(());
    };
    let late = "Kafka did not acknowledge the witness record in time";
    let written = tokio::time::timeout(WRITE_TIMEOUT, sink.write(record)).await;
    written.map_err(|_| Error::transient(unacknowledged(late)))?
}

/// Writes witness records in a background task, one at a time. Send a checkpoint to `requests`;
/// `results` yields its LSN once the record is durable.
pub struct WitnessWriter {
    pub requests: mpsc::Sender<Box<Checkpoint>>,
    pub results: mpsc::Receiver<Result<Lsn>>,
}

impl WitnessWriter {
    /// Spawns the task. It ends at the first error, or when the `WitnessWriter` is dropped.
    ///
    /// A client that follows a fenced broker is replaced only if it `is_only_librdkafka_writer`. Other producers of
    /// librdkafka might follow the same broker, so their session must end.
    pub fn start(mut sink: WitnessSink, slot: String, is_only_librdkafka_writer: bool) -> Self {
        let (requests, mut receiver) = mpsc::channel::<Box<Checkpoint>>(1);
        let (done, results) = mpsc::channel(1);
        tokio::spawn(async move {
            while let Some(checkpoint) = receiver.recv().await {
                let lsn = checkpoint.lsn;
                let record = WitnessRecord::new(&slot, *checkpoint, false);
                let written = tokio::select! {
                    written = sink.write_unless_lost(&record, is_only_librdkafka_writer) => written.map(|()| lsn),
                    () = done.closed() => break,
                };
                let has_failed = written.is_err();
                if done.send(written).await.is_err() || has_failed {
                    break;
                }
            }
        });
        WitnessWriter { requests, results }
    }
}
