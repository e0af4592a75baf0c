//! Creates, consumes and deletes the demo's Kafka topic.

use std::time::Duration;

use rdkafka::admin::{AdminOptions, NewTopic, TopicReplication};
use rdkafka::consumer::Consumer;
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::message::{Headers, Message};
use rdkafka::{Offset, TopicPartitionList};
use tokio::sync::mpsc;

use crate::cli::commands::demo::database::NAME;
use crate::config::Config;
use crate::error::{Error, Result};
use crate::kafka;

pub(crate) const TOPIC: &str = "demo.outbox.event.order";

pub(crate) const PARTITIONS: i32 = 6;

/// The fields of one Kafka message that the demo verifies and prints.
pub(crate) struct ConsumedEvent {
    pub id: String,
    pub key: String,
    pub revision: u64,
    pub line: String,
}

/// Consumes the topic from its beginning on a separate thread.
pub(crate) fn consume(config: &Config) -> Result<mpsc::Receiver<ConsumedEvent>> {
    let failed = |e| Error::transient("could not start the demo's consumer").with_source(e);
    let consumer = kafka::consumer(&config.kafka, &[("group.id", NAME)])?;
    let mut from = TopicPartitionList::new();
    for partition in 0..PARTITIONS {
        from.add_partition_offset(TOPIC, partition, Offset::Beginning)
            .map_err(failed)?;
    }
    consumer.assign(&from).map_err(failed)?;
    let (sender, receiver) = mpsc::channel(1024);
    std::thread::spawn(move || {
        while !sender.is_closed() {
            let Some(Ok(message)) = consumer.poll(Duration::from_millis(100)) else {
                continue;
            };
            let header = |name: &str| {
                let value = message.headers()?.iter().find(|h| h.key == name)?.value?;
                Some(String::from_utf8_lossy(value).into_owned())
            };
            let text = |bytes: Option<&[u8]>| {
                String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned()
            };
            let key = text(message.key());
            let line = format!(
                "{TOPIC}[{}]@{}  key {key}  {}  {}",
                message.partition(),
                message.offset(),
                header("eventType").unwrap_or_default(),
                text(message.payload())
            );
            let seen = ConsumedEvent {
                id: header("id").unwrap_or_default(),
                revision: header("revision").and_then(|r| r.parse().ok()).unwrap_or(0),
                key,
                line,
            };
            if sender.blocking_send(seen).is_err() {
                return;
            }
        }
    });
    Ok(receiver)
}

pub(crate) async fn create_topic(config: &Config) -> Result<()> {
    // Unlike the admin client, this request reports why no broker responds.
    let silent = |e: Error| {
        Error::new(
            e.kind,
            format!("could not create the demo's topic: {}", e.line()),
        )
    };
    kafka::existing_topics(&config.kafka, Vec::new())
        .await
        .map_err(silent)?;
    let cluster = kafka::Cluster::new(&config.kafka);
    let admin = cluster.admin()?;
    let topic = NewTopic::new(TOPIC, PARTITIONS, TopicReplication::Fixed(-1));
    for again in [false, true] {
        let created = admin.create_topics([&topic], &options()).await;
        match created
            .map_err(|e| Error::transient("could not create the demo's topic").with_source(e))?
            .into_iter()
            .next()
        {
            // An interrupted demo left the topic behind.
            Some(Err((_, RDKafkaErrorCode::TopicAlreadyExists))) if !again => {
                delete_topic(config).await
            }
            Some(Err((name, code))) => {
                return Err(Error::transient(format!(
                    "could not create topic {name}: {code}"
                )));
            }
            _ => break,
        }
    }
    Ok(())
}

pub(crate) async fn delete_topic(config: &Config) {
    if let Ok(admin) = kafka::Cluster::new(&config.kafka).admin() {
        let _ = admin.delete_topics(&[TOPIC], &options()).await;
    }
}

fn options() -> AdminOptions {
    let limit = Some(Duration::from_secs(10));
    AdminOptions::new()
        .operation_timeout(limit)
        .request_timeout(limit)
}
