//! What a broker answers to a batch that it does not take, by whose fault it is.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{Headers, Message};

use super::topic_settings::Settings;
use crate::core::Diagnostic;
use crate::core::line::DeliveryError;
use crate::core::progress::Seq;
use crate::core::quote::Command;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// The event's, or that of its batch.
    Size,
    Record,
    Time,
    /// The user may not write.
    Rights,
    /// The topic, or the client, is set up so that it takes nothing.
    Settings,
    /// Throttling or a rule of the broker's operator; the error code does not distinguish them.
    Policy,
    /// Anything that a new producer may get past.
    Passing,
}

/// All errors of a `ProduceResponse` that librdkafka hands on (Kafka, `Errors.java`; thrown by `UnifiedLog.append`,
/// `LogValidator`, `ReplicaManager.appendRecords` and `KafkaApis.handleProduceRequest`).
const FAULTS: &[(RDKafkaErrorCode, Fault)] = &[
    (RDKafkaErrorCode::MessageSizeTooLarge, Fault::Size),
    // A batch must fit into one file of the log: `segment.bytes`.
    (RDKafkaErrorCode::MessageBatchTooLarge, Fault::Size),
    (RDKafkaErrorCode::InvalidRecord, Fault::Record),
    // Another record of the batch is the invalid one.
    (RDKafkaErrorCode::InvalidDifferentRecord, Fault::Record),
    // Apache Kafka never answers Produce with it. Azure Event Hubs does while it throttles, and accepts the same records
    // later (<https://github.com/vectordotdev/vector/issues/22026>).
    (RDKafkaErrorCode::PolicyViolation, Fault::Policy),
    (RDKafkaErrorCode::InvalidTimestamp, Fault::Time),
    (RDKafkaErrorCode::TopicAuthorizationFailed, Fault::Rights),
    (RDKafkaErrorCode::ClusterAuthorizationFailed, Fault::Rights),
    (RDKafkaErrorCode::TransactionalIdAuthorizationFailed, Fault::Rights),
    (RDKafkaErrorCode::InvalidTopic, Fault::Settings),
    (RDKafkaErrorCode::UnsupportedCompressionType, Fault::Settings),
    (RDKafkaErrorCode::UnsupportedForMessageFormat, Fault::Settings),
    (RDKafkaErrorCode::UnsupportedVersion, Fault::Settings),
    (RDKafkaErrorCode::InvalidRequiredAcks, Fault::Settings),
    // librdkafka sends again by itself, for as long as it takes (`rd_kafka_err_action`).
    (RDKafkaErrorCode::InvalidMessage, Fault::Passing),
    (RDKafkaErrorCode::UnknownTopicOrPartition, Fault::Passing),
    (RDKafkaErrorCode::LeaderNotAvailable, Fault::Passing),
    (RDKafkaErrorCode::NotLeaderForPartition, Fault::Passing),
    (RDKafkaErrorCode::RequestTimedOut, Fault::Passing),
    (RDKafkaErrorCode::NotEnoughReplicas, Fault::Passing),
    (RDKafkaErrorCode::NotEnoughReplicasAfterAppend, Fault::Passing),
    (RDKafkaErrorCode::KafkaStorageError, Fault::Passing),
    (RDKafkaErrorCode::ThrottlingQuotaExceeded, Fault::Passing),
    // What it knows of the producer is gone, or does not fit: a new one begins anew.
    (RDKafkaErrorCode::OutOfOrderSequenceNumber, Fault::Passing),
    (RDKafkaErrorCode::DuplicateSequenceNumber, Fault::Passing),
    (RDKafkaErrorCode::UnknownProducerId, Fault::Passing),
    (RDKafkaErrorCode::InvalidProducerEpoch, Fault::Passing),
    (RDKafkaErrorCode::InvalidProducerIdMapping, Fault::Passing),
    (RDKafkaErrorCode::InvalidTransactionalState, Fault::Passing),
    (RDKafkaErrorCode::ConcurrentTransactions, Fault::Passing),
];

/// By the broker's word, and by librdkafka's.
const GONE: [RDKafkaErrorCode; 3] = [
    RDKafkaErrorCode::UnknownTopicOrPartition,
    RDKafkaErrorCode::UnknownTopic,
    RDKafkaErrorCode::UnknownPartition,
];

fn fault(code: RDKafkaErrorCode) -> Fault {
    FAULTS.iter().find(|(known, _)| *known == code).map_or(Fault::Passing, |(_, fault)| *fault)
}

/// How a record's time stands to the clock, which the topic may mind (`message.timestamp.before.max.ms`, `after`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Age {
    Fresh,
    Old,
    /// Out of a column: the event's own fault.
    Ahead,
}

impl Age {
    /// Both in one number, which librdkafka gives back with the answer.
    pub(crate) fn with(self, seq: Seq) -> usize {
        ((seq as usize) << 2) | self as usize
    }

    pub(crate) fn of(opaque: usize) -> (Seq, Self) {
        let age = [Age::Fresh, Age::Old, Age::Ahead].into_iter().find(|age| *age as usize == opaque & 3);
        ((opaque >> 2) as Seq, age.unwrap_or(Age::Fresh))
    }
}

/// What the topics say of their limits, for the texts.
#[derive(Debug, Default)]
pub(crate) struct Known {
    pub topics: BTreeMap<String, Settings>,
    /// librdkafka's `message.max.bytes`.
    pub client_bytes: usize,
    /// What lets the worker's user write, but for the topic.
    pub allow: Command,
    /// The first write that an ACL has denied. [`DeliveryError`] can carry only its line.
    pub denied: OnceLock<Diagnostic>,
}

impl Known {
    fn size_limits(&self, topic: &str) -> String {
        let named = |name: &str, limit: Option<usize>| match limit {
            Some(limit) => format!("the topic's {name} is {limit}"),
            None => format!("the topic's {name} is unknown"),
        };
        let settings = self.topics.get(topic);
        format!(
            "{}, {}, the client's message.max.bytes is {}",
            named("max.message.bytes", settings.and_then(|s| s.max_message_bytes)),
            named("segment.bytes", settings.and_then(|s| s.segment_bytes)),
            self.client_bytes
        )
    }

    /// The setting by which a broker refuses a time, with what is to be done about it.
    fn time_limit(&self, topic: &str, age: Age) -> String {
        let settings = self.topics.get(topic);
        let (name, limit) = if age == Age::Old {
            ("message.timestamp.before.max.ms", settings.and_then(|s| s.before_max_ms))
        } else {
            ("message.timestamp.after.max.ms", settings.and_then(|s| s.after_max_ms))
        };
        match limit {
            Some(limit) => format!("{name} of topic {topic} (currently {limit})"),
            None => format!("{name} of topic {topic}"),
        }
    }
}

pub(crate) fn delivery_error(
    error: &KafkaError,
    message: &impl Message,
    age: Age,
    known: &Known,
) -> DeliveryError {
    let topic = message.topic();
    let Some(code) = error.rdkafka_error_code() else {
        return DeliveryError::Other(format!("could not deliver an event to Kafka: {error}"));
    };
    let fault = fault(code);
    let reason = match fault {
        Fault::Size => format!("{code}: {}", known.size_limits(topic)),
        Fault::Record => code.to_string(),
        Fault::Time if age != Age::Fresh => format!(
            "{} for the topic; raise {}, then restart the worker",
            if age == Age::Old { "its timestamp is too old" } else { "its timestamp is too far in the future" },
            known.time_limit(topic, age)
        ),
        // The clock of this machine, of the database or of the broker is wrong: that passes.
        Fault::Time => {
            return DeliveryError::Untaken(format!(
                "Kafka rejected the timestamp of an event as invalid; check the clocks of the worker, the database and the broker, and {}",
                known.time_limit(topic, age)
            ));
        }
        Fault::Rights => {
            let message = format!("this Kafka user is not authorized to write to topic {topic} (the Write ACL is required)");
            let allow = known.allow.clone().option("--topic", topic);
            let denied =
                known.denied.get_or_init(|| Diagnostic::new(message).with_detail(code).fixed_by(allow));
            return DeliveryError::Untaken(denied.to_string());
        }
        Fault::Settings => {
            return DeliveryError::Untaken(format!(
                "Kafka rejects all events for topic {topic}: {code}; check the topic's configuration and [kafka.properties]"
            ));
        }
        Fault::Policy => {
            return DeliveryError::Untaken(format!(
                "Kafka rejects events for topic {topic} with POLICY_VIOLATION: the broker is throttling this client or enforcing a policy"
            ));
        }
        Fault::Passing if GONE.contains(&code) => {
            return DeliveryError::Other(format!(
                "topic {topic} or one of its partitions does not exist and might have been deleted ({code})"
            ));
        }
        Fault::Passing => return DeliveryError::Other(format!("could not deliver an event to Kafka: {error}")),
    };
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let id = message.headers().and_then(|headers| headers.iter().next()?.value.map(text));
    DeliveryError::Rejected {
        size: fault == Fault::Size,
        event_id: id.unwrap_or_default(),
        key: message.key().map(text),
        bytes: message.payload().map_or(0, <[u8]>::len) + message.key().map_or(0, <[u8]>::len),
        reason,
    }
}
