//! Writes witness records durably, one at a time.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::producer::FutureRecord;
use tokio::sync::mpsc;

use super::client::WitnessClient;
use super::file::{read_file, write_file};
use super::record::WitnessRecord;
use crate::config::{Config, WitnessConfig};
use crate::core::Lsn;
use crate::core::batches::is_acknowledgement;
use crate::core::start_check::Checkpoint;
use crate::error::{Error, Result, blocking};
use crate::kafka::client::{Detached, ErrorContext, with_properties};
use crate::kafka::producer::delivery_errors::unacknowledged;
use crate::kafka::producer::{Producer, statistics};
use crate::kafka::workarounds::broker_loss::STATISTICS_INTERVAL_MS;

/// The timeout of a command's witness write. A Kafka cluster can take half a minute to elect a
/// leader.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The destination of witness records: a file or a Kafka topic.
pub enum WitnessSink {
    File(PathBuf),
    Kafka(Arc<WitnessClient>),
}

impl WitnessSink {
    /// Creates the configured sink, or returns `None` if the witness is disabled.
    pub fn new(config: &Config) -> Result<Option<Self>> {
        let topic = match &config.witness {
            WitnessConfig::None => return Ok(None),
            WitnessConfig::File(path) => return Ok(Some(WitnessSink::File(path.clone()))),
            WitnessConfig::Kafka { topic } => topic.clone(),
        };
        let mut client = with_properties(&config.kafka)?;
        // Witness records are small and written one at a time, so neither lingering nor
        // compression helps.
        client
            .set("acks", "all")
            .set("linger.ms", "0")
            .set("compression.type", "none");
        statistics::enable(&mut client, STATISTICS_INTERVAL_MS);
        let context = ErrorContext::new(&config.kafka);
        Ok(Some(WitnessSink::Kafka(Arc::new(WitnessClient {
            state: context.state.clone(),
            avoids_bootstrap_servers: client.get("bootstrap.servers")
                != Some(&config.kafka.brokers),
            producer: Detached::new(&config.kafka, client.create_with_context(context))?,
            topic,
            kafka: config.kafka.clone(),
        }))))
    }

    /// Has the client's connections watched together with those of `producer`.
    pub(crate) fn watch_with(&self, producer: &Producer) {
        if let WitnessSink::Kafka(client) = self {
            let watched = Arc::downgrade(client);
            producer.observer.connections.lock().witness = Some((watched, client.topic.clone()));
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

    async fn wait_for_broker_loss(&self) -> Error {
        match self {
            WitnessSink::File(_) => std::future::pending().await,
            WitnessSink::Kafka(client) => client.wait_for_broker_loss().await,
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
    pub fn start(sink: WitnessSink, slot: String) -> Self {
        let (requests, mut receiver) = mpsc::channel::<Box<Checkpoint>>(1);
        let (done, results) = mpsc::channel(1);
        tokio::spawn(async move {
            while let Some(checkpoint) = receiver.recv().await {
                let lsn = checkpoint.lsn;
                let record = WitnessRecord::new(&slot, *checkpoint, false);
                let written = tokio::select! {
                    written = sink.write(&record) => written.map(|()| lsn),
                    // If the abandoned record still arrives, the next session's record outranks it:
                    // see `newer_record`.
                    error = sink.wait_for_broker_loss() => Err(error),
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
