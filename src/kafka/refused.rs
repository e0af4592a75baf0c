//! Classifies the errors with which a broker rejects a batch, and describes them.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{Headers, Message};

use super::topic_settings::Settings;
use crate::core::Diagnostic;
use crate::core::session_state::DeliveryError;
use crate::core::progress::Seq;
use crate::core::quote::Command;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// The record or its batch is too large.
    Size,
    Record,
    Time,
    /// The user lacks an ACL that writing requires.
    Rights,
    /// The configuration of the topic or the client makes every write fail.
    Settings,
    /// The broker throttles the client or enforces a policy; the error code does not say which.
    Policy,
    /// An error that may not recur with a new producer.
    Passing,
}

/// All errors of a `ProduceResponse` that librdkafka passes on (Kafka, `Errors.java`; thrown by
/// `UnifiedLog.append`, `LogValidator`, `ReplicaManager.appendRecords` and
/// `KafkaApis.handleProduceRequest`).
const FAULTS: &[(RDKafkaErrorCode, Fault)] = &[
    (RDKafkaErrorCode::MessageSizeTooLarge, Fault::Size),
    // A batch must fit into one log segment (`segment.bytes`).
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
    // librdkafka retries these indefinitely (`rd_kafka_err_action`).
    (RDKafkaErrorCode::InvalidMessage, Fault::Passing),
    (RDKafkaErrorCode::UnknownTopicOrPartition, Fault::Passing),
    (RDKafkaErrorCode::LeaderNotAvailable, Fault::Passing),
    (RDKafkaErrorCode::NotLeaderForPartition, Fault::Passing),
    (RDKafkaErrorCode::RequestTimedOut, Fault::Passing),
    (RDKafkaErrorCode::NotEnoughReplicas, Fault::Passing),
    (RDKafkaErrorCode::NotEnoughReplicasAfterAppend, Fault::Passing),
    (RDKafkaErrorCode::KafkaStorageError, Fault::Passing),
    (RDKafkaErrorCode::ThrottlingQuotaExceeded, Fault::Passing),
    // The broker's state for this producer is lost or inconsistent; a new producer starts afresh.
    (RDKafkaErrorCode::OutOfOrderSequenceNumber, Fault::Passing),
    (RDKafkaErrorCode::DuplicateSequenceNumber, Fault::Passing),
    (RDKafkaErrorCode::UnknownProducerId, Fault::Passing),
    (RDKafkaErrorCode::InvalidProducerEpoch, Fault::Passing),
    (RDKafkaErrorCode::InvalidProducerIdMapping, Fault::Passing),
    (RDKafkaErrorCode::InvalidTransactionalState, Fault::Passing),
    (RDKafkaErrorCode::ConcurrentTransactions, Fault::Passing),
];

/// The error codes, from the broker or from librdkafka, for a topic or partition that does not
/// exist.
const GONE: [RDKafkaErrorCode; 3] = [
    RDKafkaErrorCode::UnknownTopicOrPartition,
    RDKafkaErrorCode::UnknownTopic,
    RDKafkaErrorCode::UnknownPartition,
];

fn fault(code: RDKafkaErrorCode) -> Fault {
    FAULTS.iter().find(|(known, _)| *known == code).map_or(Fault::Passing, |(_, fault)| *fault)
}

/// How a record's timestamp compares with the local clock. A topic can limit the difference
/// (`message.timestamp.before.max.ms`, `message.timestamp.after.max.ms`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Age {
    Fresh,
    Old,
    /// The timestamp is in the future and came from a column, so the event is at fault rather than
    /// a clock.
    Ahead,
}

impl Age {
    /// Packs the age and `seq` into the opaque value that librdkafka returns in the delivery
    /// report.
    pub(crate) fn with(self, seq: Seq) -> usize {
        ((seq as usize) << 2) | self as usize
    }

    pub(crate) fn of(opaque: usize) -> (Seq, Self) {
        let age = [Age::Fresh, Age::Old, Age::Ahead].into_iter().find(|age| *age as usize == opaque & 3);
        ((opaque >> 2) as Seq, age.unwrap_or(Age::Fresh))
    }
}

/// The topic limits and the ACL command that error messages about rejected records mention.
#[derive(Debug, Default)]
pub(crate) struct Known {
    pub topics: BTreeMap<String, Settings>,
    /// librdkafka's `message.max.bytes`.
    pub client_bytes: usize,
    /// The `kafka-acls.sh` command that grants the Write ACL to the worker's user, without its
    /// `--topic` option.
    pub allow: Command,
    /// The diagnostic of the first write that an ACL denied. [`DeliveryError`] can carry only its
    /// text.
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

    /// Names the topic setting that makes the broker reject a timestamp, with its value if that is
    /// known.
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
        // A current timestamp is rejected only if the clock of the worker, the database or the
        // broker is wrong, so the event is retried.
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
