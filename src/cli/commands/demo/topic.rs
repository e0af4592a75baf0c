//! Creates, consumes and deletes the demo's Kafka topic.

use std::time::Duration;

use rdkafka::admin::{AdminOptions, NewTopic, TopicReplication};
use rdkafka::error::RDKafkaErrorCode::TopicAlreadyExists;
use rdkafka::{Message, Offset, TopicPartitionList};
use tokio::sync::mpsc;

use crate::config::KafkaConfig;
use crate::error::{Error, Result};
use crate::kafka::{self, Cluster};
use crate::outbox::topic::header;

/// The name of the demo's consumer group, database, replication slot and publication.
pub(super) const NAME: &str = "outbox_tailer_demo";
pub(super) const TOPIC: &str = "demo.outbox.event.order";
pub(super) const PARTITIONS: i32 = 6;

/// The fields of one Kafka message that the demo verifies and prints.
pub(super) struct ConsumedEvent {
    pub id: String,
    pub key: String,
    pub revision: u64,
    pub line: String,
}

/// Consumes the topic from its beginning on a separate thread.
pub(super) fn consume(kafka: &KafkaConfig) -> Result<mpsc::Receiver<ConsumedEvent>> {
    let consumer = kafka::consumer(kafka, &[("group.id", NAME)])?;
    let mut from = TopicPartitionList::new();
    from.add_partition_range(TOPIC, 0, PARTITIONS - 1);
    from.set_all_offsets(Offset::Beginning)
        .and_then(|()| consumer.assign(&from))
        .map_err(|e| Error::transient("could not start the demo's consumer").with_source(e))?;
    let (sender, receiver) = mpsc::channel(1024);
    std::thread::spawn(move || {
        while !sender.is_closed() {
            let Some(Ok(message)) = consumer.poll(Duration::from_millis(100)) else {
                continue;
            };
            let text = |bytes: Option<&[u8]>| {
                String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned()
            };
            let header = |name| text(header(&message, name));
            let key = text(message.key());
            let _ = sender.blocking_send(ConsumedEvent {
                id: header("id"),
                revision: header("revision").parse().unwrap_or(0),
                line: format!(
                    "{TOPIC}[{}]@{}  key {key}  {}  {}",
                    message.partition(),
                    message.offset(),
                    header("eventType"),
                    text(message.payload())
                ),
                key,
            });
        }
    });
    Ok(receiver)
}

pub(super) async fn create(kafka: &KafkaConfig) -> Result<()> {
    let failure = "could not create the demo's topic";
    let cluster = Cluster::new(kafka);
    // Unlike the admin client, this request reports why no broker responds.
    let reached = cluster.existing_topics(Vec::new()).await;
    reached.map_err(|e| Error::new(e.kind, format!("{failure}: {}", e.line())))?;
    let topic = NewTopic::new(TOPIC, PARTITIONS, TopicReplication::Fixed(-1));
    for is_retry in [false, true] {
        let admin = cluster.admin().await?;
        let created = admin.create_topics([&topic], &options()).await;
        match created
            .map_err(|e| Error::transient(failure).with_source(e))?
            .pop()
        {
            // An interrupted demo left the topic behind.
            Some(Err((_, TopicAlreadyExists))) if !is_retry => delete(kafka).await,
            Some(Err((_, code))) => {
                return Err(Error::transient(format!(
                    "could not create topic {TOPIC}: {code}"
                )));
            }
            _ => break,
        }
    }
    Ok(())
}

pub(super) async fn delete(kafka: &KafkaConfig) {
    if let Ok(admin) = Cluster::new(kafka).admin().await {
        let _ = admin.delete_topics(&[TOPIC], &options()).await;
    }
}

fn options() -> AdminOptions {
    let limit = Some(Duration::from_secs(10));
    AdminOptions::new()
        .operation_timeout(limit)
        .request_timeout(limit)
}
