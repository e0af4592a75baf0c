//! Classifies the errors with which a broker rejects a batch.

use std::time::UNIX_EPOCH;

use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::message::Headers;
use strum::FromRepr;

use crate::core::progress::Seq;
use crate::core::session_state::{DeliveryError, Objection};

/// What the report of a failed delivery says about its record.
pub(in crate::kafka) struct FailedRecord<'a> {
    pub topic: &'a str,
    /// The value of the first header.
    pub id: &'a [u8],
    pub key: Option<&'a [u8]>,
    /// The size of the key and the value.
    pub bytes: usize,
    pub header_bytes: usize,
}

impl<'a> FailedRecord<'a> {
    /// Describes one of librdkafka's messages.
    pub(in crate::kafka) fn new(
        topic: &'a str,
        key: Option<&'a [u8]>,
        value: Option<&[u8]>,
        headers: Option<&'a impl Headers>,
    ) -> Self {
        let length = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
        let headers = || headers.into_iter().flat_map(Headers::iter);
        FailedRecord {
            topic,
            id: headers().next().and_then(|id| id.value).unwrap_or_default(),
            key,
            bytes: length(key) + length(value),
            header_bytes: headers().map(|it| it.key.len() + length(it.value)).sum(),
        }
    }

    /// Returns the error of a record that exceeds the client's `message.max.bytes`.
    pub(in crate::kafka) fn too_large(&self) -> DeliveryError {
        DeliveryError::TooLarge {
            event_id: text(self.id),
            key: text(self.key.unwrap_or_default()),
            bytes: self.bytes + self.header_bytes,
        }
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[derive(Clone, Copy, PartialEq)]
pub(in crate::kafka) enum Rejection {
    /// The record or its batch is too large.
    Size,
    Record,
    /// The record's timestamp is outside the topic's limits.
    Timestamp,
    /// A current timestamp is rejected only if the clock of the worker, the database or the broker
    /// is wrong.
    Clock,
    /// The user lacks an ACL that writing requires.
    Authorization,
    /// The configuration of the topic or the client makes every write fail.
    Settings,
    /// The broker throttles the client or enforces a policy; the error code does not say which.
    Policy,
    /// The topic or the partition does not exist.
    Missing,
    /// An error that may not recur with a new producer.
    Transient,
}

impl Rejection {
    /// Classifies an error of a `ProduceResponse` (Kafka, `Errors.java`; thrown by
    /// `UnifiedLog.append`, `LogValidator`, `ReplicaManager.appendRecords` and
    /// `KafkaApis.handleProduceRequest`).
    pub(in crate::kafka) fn of(code: Code, age: TimestampAge) -> Self {
        match code {
            // A batch must also fit into one log segment (`segment.bytes`).
            Code::MessageSizeTooLarge | Code::MessageBatchTooLarge => Self::Size,
            // With the second code, another record of the batch is the invalid one.
            Code::InvalidRecord | Code::InvalidDifferentRecord => Self::Record,
            Code::InvalidTimestamp if age == TimestampAge::Current => Self::Clock,
            Code::InvalidTimestamp => Self::Timestamp,
            Code::TopicAuthorizationFailed
            | Code::ClusterAuthorizationFailed
            | Code::TransactionalIdAuthorizationFailed => Self::Authorization,
            Code::InvalidTopic
            | Code::UnsupportedCompressionType
            | Code::UnsupportedForMessageFormat
            | Code::UnsupportedVersion
            | Code::InvalidRequiredAcks => Self::Settings,
            // Apache Kafka never answers Produce with it. Azure Event Hubs does while it throttles, and accepts the same records
            // later (<https://github.com/vectordotdev/vector/issues/22026>).
            Code::PolicyViolation => Self::Policy,
            Code::UnknownTopicOrPartition | Code::UnknownTopic | Code::UnknownPartition => {
                Self::Missing
            }
            // librdkafka retries the errors of leaders and replicas indefinitely
            // (`rd_kafka_err_action`). The others mean that the broker's state for this producer
            // is lost or inconsistent; a new producer starts afresh.
            _ => Self::Transient,
        }
    }

    /// Returns whether the broker objects to what a record contains.
    pub(in crate::kafka) fn blames_content(self) -> bool {
        matches!(self, Self::Record | Self::Timestamp | Self::Clock)
    }

    /// Returns the outcome for the session. Only a fault of the record itself can lead to its
    /// quarantine; after any other, it is sent again.
    pub(in crate::kafka) fn into_error(
        self,
        record: &FailedRecord<'_>,
        reason: String,
    ) -> DeliveryError {
        match self {
            Self::Size | Self::Record | Self::Timestamp => DeliveryError::Rejected {
                objection: match self {
                    Self::Size => Objection::Size,
                    Self::Timestamp => Objection::Timestamp,
                    _ => Objection::Other,
                },
                event_id: text(record.id),
                key: record.key.map(text),
                bytes: record.bytes,
                reason,
            },
            Self::Clock => DeliveryError::Clock(reason),
            Self::Authorization | Self::Settings | Self::Policy => DeliveryError::Untaken(reason),
            Self::Missing | Self::Transient => DeliveryError::Other(reason),
        }
    }
}

/// How a record's timestamp compares with the local clock. A topic can limit the difference
/// (`message.timestamp.before.max.ms`, `message.timestamp.after.max.ms`).
#[derive(Clone, Copy, PartialEq, FromRepr)]
pub(in crate::kafka) enum TimestampAge {
    Current,
    Old,
    /// The timestamp is in the future and came from a column, so the event is at fault rather than
    /// a clock.
    Future,
}

impl TimestampAge {
    /// Compares a timestamp with the local clock, with a tolerance of 5 s.
    pub(in crate::kafka) fn of(timestamp_ms: i64, is_from_column: bool) -> Self {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        match timestamp_ms.saturating_sub(now.as_millis() as i64) {
            ..=-5000 => Self::Old,
            5000.. if is_from_column => Self::Future,
            _ => Self::Current,
        }
    }

    /// Packs the age and `seq` into the opaque value that librdkafka returns in the delivery
    /// report, which lacks the timestamp of a failed record.
    pub(in crate::kafka) fn pack(self, seq: Seq) -> usize {
        ((seq as usize) << 2) | self as usize
    }

    pub(in crate::kafka) fn unpack(opaque: usize) -> (Seq, Self) {
        (
            (opaque >> 2) as Seq,
            Self::from_repr(opaque & 3).unwrap_or(Self::Current),
        )
    }
}
