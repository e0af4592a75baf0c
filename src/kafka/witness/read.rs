//! Reads a replication slot's witness record.

use std::ops::ControlFlow;
use std::time::Duration;

use rdkafka::consumer::Consumer;
use rdkafka::error::KafkaError;
use rdkafka::error::RDKafkaErrorCode::{
    TopicAuthorizationFailed, UnknownPartition, UnknownTopic, UnknownTopicOrPartition,
};
use rdkafka::message::Message;
use rdkafka::{Offset, TopicPartitionList};

use super::file::read_file;
use super::record::{WitnessRecord, newer_record};
use crate::config::{Config, KafkaConfig, WitnessConfig};
use crate::core::Diagnostic;
use crate::core::quote::{self, Command};
use crate::error::{Error, Refusal, Result, with_wrong_server_hint};
use crate::kafka::admin::tools;
use crate::kafka::client::REQUEST_TIMEOUT;
use crate::kafka::client::broker_errors::is_connection_error;
use crate::kafka::reading::offsets::ask_twice;
use crate::kafka::reading::reader::{IfUnknown, PartitionReader, current_consumer};
use crate::kafka::workarounds::watchdog::reading;

/// Reading the witness topic fails if nothing arrives for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// How many records at the end of the witness topic are searched first. Each further pass searches
/// ten times as many.
const TAIL_RECORDS: i64 = 1_000;

/// Reads the witness record of the configured slot, or returns `None` if there is none or the
/// witness is disabled. An unparsable record is a refusal.
pub(crate) async fn read(
    config: &Config,
    system_identifier: &str,
) -> Result<Option<WitnessRecord>> {
    read_record(config, system_identifier, OnOpenTransaction::Ignore).await
}

/// Works like [`read`], but returns a transient error while an open Kafka transaction may hold a
/// newer record. A caller that resumes publishing needs the previous worker's final record.
pub(crate) async fn read_final(
    config: &Config,
    system_identifier: &str,
) -> Result<Option<WitnessRecord>> {
    read_record(config, system_identifier, OnOpenTransaction::Fail).await
}

/// What to do if an open Kafka transaction may hold a newer witness record.
#[derive(PartialEq)]
enum OnOpenTransaction {
    Ignore,
    Fail,
}

async fn read_record(
    config: &Config,
    system_identifier: &str,
    open: OnOpenTransaction,
) -> Result<Option<WitnessRecord>> {
    let slot = &config.postgres.slot;
    let bytes = match &config.witness {
        WitnessConfig::File(path) => read_file(path)?,
        _ => read_key(config, &WitnessRecord::key(slot, system_identifier), open).await?,
    };
    let Some(bytes) = bytes else { return Ok(None) };
    let record: WitnessRecord = serde_json::from_slice(&bytes).map_err(|e| {
        let unreadable = Diagnostic::new(format!(
            "could not parse the witness record of replication slot {slot}"
        ));
        Error::refusal(
            Refusal::Identity,
            with_wrong_server_hint(unreadable.with_detail(quote::text(&e.to_string()))),
        )
    })?;
    // This happens if the workers of two slots share a witness file.
    if record.slot != *slot {
        let other = format!(
            "the witness record belongs to replication slot {}, not to {slot}",
            record.slot
        );
        return Err(Error::usage(other).with_hint("give each worker its own witness file"));
    }
    Ok((record.system_identifier == system_identifier).then_some(record))
}

/// Returns the latest value of a key in the witness topic. A value with `"in_transaction": true`
/// counts only once its transaction has committed.
pub(crate) async fn read_value(config: &Config, key: &str) -> Result<Option<Vec<u8>>> {
    read_key(config, key, OnOpenTransaction::Fail).await
}

/// Reads the latest value of `key` from the witness topic's only partition.
async fn read_key(config: &Config, key: &str, open: OnOpenTransaction) -> Result<Option<Vec<u8>>> {
    let WitnessConfig::Kafka { topic } = &config.witness else {
        return Ok(None);
    };
    // An outdated record would make `exactly_once` publish events again.
    let if_unknown = if config.kafka.exactly_once {
        IfUnknown::Retry
    } else {
        IfUnknown::Read
    };
    let newest = |level: &'static str| {
        let (kafka, topic, key) = (config.kafka.clone(), topic.clone(), key.to_owned());
        reading("reads the witness record", move || {
            let settings = [("isolation.level", level)];
            let failure = format!("could not read witness topic {topic}");
            let consumer = current_consumer(&kafka, &settings, Some(&topic), if_unknown, &failure)?;
            newest(&consumer, &kafka, &topic, &key)
        })
    };
    let NewestValue { at, value, .. } = newest("read_uncommitted").await??;
    let json = serde_json::from_slice::<serde_json::Value>(value.as_deref().unwrap_or_default());
    if json.unwrap_or_default()["in_transaction"] != true {
        return Ok(value);
    }
    // The record's transaction may be open or aborted. Any open transaction, even another worker's,
    // hides later records.
    let NewestValue { end, value, .. } = newest("read_committed").await??;
    if Some(end) <= at && open == OnOpenTransaction::Fail {
        return Err(Error::transient(format!(
            "a Kafka transaction is still open in witness topic {topic}; it stays open until its worker ends it or the broker aborts it after transaction.timeout.ms"
        )));
    }
    Ok(value)
}

struct NewestValue {
    /// The offset up to which the consumer can read the topic.
    end: i64,
    /// The offset of the key's last record.
    at: Option<i64>,
    /// The value of the key's highest-ranking record. It is `None` after a tombstone.
    value: Option<Vec<u8>>,
}

/// Searches the topic for the key, in growing ranges from its end. Compaction keeps the last record
/// rather than the highest-ranking one, but it affects only closed segments, and by then the slot's
/// current worker has written again. Blocks.
fn newest(
    consumer: &PartitionReader,
    kafka: &KafkaConfig,
    topic: &str,
    key: &str,
) -> Result<NewestValue> {
    let failed = |e: KafkaError| {
        let message = format!("could not read witness topic {topic}");
        match e.rdkafka_error_code() {
            _ if is_connection_error(&e) => consumer.cause().into_error(message),
            Some(TopicAuthorizationFailed) => {
                let denied = Diagnostic::new(format!(
                    "this Kafka user is not authorized to read witness topic {topic} (the Read and Describe ACLs are required)"
                ));
                Error::transient(denied.fixed_by(tools::allow_topic(kafka, topic, true)))
            }
            _ => Error::transient(message).with_source(e),
        }
    };
    let watermarks = ask_twice(|| {
        consumer.call(|consumer| consumer.fetch_watermarks(topic, 0, REQUEST_TIMEOUT))
    });
    let (low, high) = watermarks.map_err(|e| match e.rdkafka_error_code() {
        Some(UnknownPartition | UnknownTopicOrPartition | UnknownTopic) => {
            let message = format!("witness topic {topic} does not exist, or this Kafka user lacks the Describe ACL on it");
            Error::transient(Diagnostic::new(message).run(Command::tailer("init")))
        }
        _ => failed(e),
    })?;
    let (mut at, mut value) = (None, None);
    let (mut from, mut tail) = (high, TAIL_RECORDS);
    while from > low && at.is_none() {
        let end = from;
        from = (high - tail).max(low);
        tail = tail.saturating_mul(10);
        let mut start = TopicPartitionList::new();
        start
            .add_partition_offset(topic, 0, Offset::Offset(from))
            .map_err(failed)?;
        let read = consumer.read(&start, IDLE_TIMEOUT, |message| {
            if message.offset() < end && message.key() == Some(key.as_bytes()) {
                at = Some(message.offset());
                value = message
                    .payload()
                    .map(|next| newer_record(value.take(), next.to_vec()));
            }
            if message.offset() + 1 < end {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        read.map_err(failed)?;
    }
    Ok(NewestValue {
        end: high,
        at,
        value,
    })
}
