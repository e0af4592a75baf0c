//! Describes failed deliveries.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use parking_lot::Mutex;
use rdkafka::client::{Client, ClientContext};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};

use super::rejections::{FailedRecord, Rejection, TimestampAge};
use crate::config::KafkaConfig;
use crate::core::quote::Command;
use crate::core::session_state::DeliveryError;
use crate::core::{Diagnostic, Step};
use crate::kafka::admin::tools;
use crate::kafka::admin::topics::{TimestampLimit, TopicDescription};

/// What the messages about one client's rejected records mention, and what it has found out.
#[derive(Default)]
pub(in crate::kafka) struct RejectionContext {
    pub topics: BTreeMap<String, TopicDescription>,
    /// The `kafka-acls.sh` command that grants the Write ACL to the worker's user, without its
    /// `--topic` option.
    pub allow: Command,
    /// The diagnostic of each failure that is no fault of the event, by its text. [`DeliveryError`] can
    /// carry only that text.
    pub diagnostics: Mutex<BTreeMap<String, Diagnostic>>,
    /// The first topic that has rejected a batch for its size.
    pub too_large_for: OnceLock<String>,
    /// The remedy for the first record that a topic has rejected for its timestamp.
    pub timestamp_remedy: OnceLock<Step>,
}

impl RejectionContext {
    /// Keeps a diagnostic for [`Producer::diagnose`](crate::kafka::Producer::diagnose), and returns its text.
    pub(in crate::kafka) fn remember(&self, why: Diagnostic) -> String {
        let text = why.to_string();
        self.diagnostics.lock().insert(text.clone(), why);
        text
    }

    /// Describes a missing Write ACL.
    pub(in crate::kafka) fn denied(&self, topic: &str, code: RDKafkaErrorCode) -> String {
        let message = format!(
            "this Kafka user is not authorized to write to topic {topic} (the Write ACL is required)"
        );
        let allow = self.allow.clone().option("--topic", topic);
        self.remember(Diagnostic::new(message).with_detail(code).fixed_by(allow))
    }

    /// Describes a record for `topic` that librdkafka does not accept, although its size is allowed.
    pub(in crate::kafka) fn not_accepted(
        &self,
        client: &Client<impl ClientContext>,
        topic: &str,
        error: &KafkaError,
    ) -> DeliveryError {
        let code = error
            .rdkafka_error_code()
            .unwrap_or(RDKafkaErrorCode::Unknown);
        let why = match (
            client.fatal_error(),
            Rejection::of(code, TimestampAge::Current),
        ) {
            (Some((code, reason)), _) => undelivered(topic, code).with_detail(reason),
            (None, Rejection::Missing) => missing(topic, code),
            (None, _) => undelivered(topic, code),
        };
        DeliveryError::Other(self.remember(why))
    }

    pub(in crate::kafka) fn describe(
        &self,
        code: RDKafkaErrorCode,
        record: &FailedRecord<'_>,
        age: TimestampAge,
    ) -> DeliveryError {
        let topic = record.topic;
        let settings = self.topics.get(topic).cloned().unwrap_or_default();
        let (problem, usual_name, limit) = match age {
            TimestampAge::Old => ("too old", TimestampLimit::PAST, settings.past_limit),
            _ => (
                "too far in the future",
                TimestampLimit::FUTURE,
                settings.future_limit,
            ),
        };
        let name = limit.map_or(usual_name, |limit| limit.name);
        let current = limit.map(|limit| format!(" (currently {})", limit.ms));
        let time_limit = format!("{name} of topic {topic}{}", current.unwrap_or_default());
        let rejection = Rejection::of(code, age);
        let reason = match rejection {
            Rejection::Size => {
                self.too_large_for.get_or_init(|| topic.to_owned());
                let (name, limit) = match code {
                    RDKafkaErrorCode::MessageBatchTooLarge => {
                        ("segment.bytes", settings.segment_bytes)
                    }
                    _ => ("max.message.bytes", settings.max_message_bytes),
                };
                let limit = limit.map_or("unknown".to_owned(), |limit| limit.to_string());
                format!("{code}: the topic's {name} is {limit}")
            }
            Rejection::Record => code.to_string(),
            Rejection::Timestamp => {
                let raise = || Step::new(format!("raise {time_limit}, then restart the worker"));
                self.timestamp_remedy.get_or_init(raise);
                format!("its timestamp is {problem} for the topic's {name}")
            }
            Rejection::Clock => self.remember(
                Diagnostic::new("Kafka rejected the timestamp of an event as invalid")
                    .with_hint(format!("check the clocks of the worker, the database and the broker, and {time_limit}")),
            ),
            Rejection::Authorization => self.denied(topic, code),
            Rejection::Settings => self.remember(
                Diagnostic::new(format!("Kafka rejects all events for topic {topic}"))
                    .with_detail(code)
                    .with_hint("check the topic's configuration and [kafka.properties]"),
            ),
            Rejection::Policy => format!(
                "Kafka rejects events for topic {topic} with POLICY_VIOLATION: the broker is throttling this client or enforcing a policy"
            ),
            Rejection::Missing => self.remember(missing(topic, code)),
            Rejection::Transient => self.remember(undelivered(topic, code)),
        };
        rejection.into_error(record, reason)
    }
}

pub(in crate::kafka) fn without_offset(topic: &str, partition: i32) -> String {
    format!(
        "a record for topic {topic}, partition {partition}, was reported as delivered without an offset; it might not have been written and will be sent again"
    )
}

pub(super) fn missing(topic: &str, code: RDKafkaErrorCode) -> Diagnostic {
    let message = format!(
        "topic {topic} or one of its partitions does not exist and might have been deleted"
    );
    Diagnostic::new(message).with_detail(code)
}

fn undelivered(topic: &str, code: RDKafkaErrorCode) -> Diagnostic {
    Diagnostic::new(format!("could not deliver an event to Kafka topic {topic}")).with_detail(code)
}

/// Describes a missing Write ACL on the witness topic.
pub(in crate::kafka) fn witness_denied(kafka: &KafkaConfig, topic: &str) -> Diagnostic {
    let grant = tools::allow(kafka, &["Write"]).option("--topic", topic);
    Diagnostic::new(format!(
        "could not write to witness topic {topic} (the Write ACL is required)"
    ))
    .with_detail(RDKafkaErrorCode::TopicAuthorizationFailed)
    .fixed_by(grant)
}

/// Describes a write that Kafka leaves unacknowledged for no known reason.
pub(crate) fn unacknowledged(message: impl Into<String>) -> Diagnostic {
    Diagnostic::new(message)
        .with_detail("the likely causes are too few in-sync replicas (min.insync.replicas), a partition without a leader, a quota, or a limit on connections")
        .with_step(Step::run(Command::tailer("check")).followed_by(" to find the cause"))
}
