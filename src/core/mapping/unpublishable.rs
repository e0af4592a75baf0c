//! The reasons why an event cannot be published, and their messages.

use crate::core::formats::convert::ConvertError;
use crate::core::mapping::limits::Limits;
use crate::core::mapping::outbox_event::ColumnName;
use crate::core::text::plural::counted;
use crate::core::text::quote;
use crate::core::wal::event_position::EventPosition;

/// An event that cannot be published however often it is retried, and the reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnpublishableEvent {
    pub table: String,
    /// The event's id, or its WAL position if the id is NULL.
    pub event_id: String,
    pub key: Option<String>,
    pub place: EventPosition,
    pub why: Unpublishable,
}

/// The reason why an event cannot be published, however often it is retried.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unpublishable {
    #[error("the event id is NULL")]
    NullId,
    #[error(r#"the event key is NULL; null_key = "spread" publishes such events, in no particular order"#)]
    NullKey,
    #[error("column {column} contains bytes that cannot be converted to UTF-8")]
    NoText { column: ColumnName },
    #[error("column {column:?} is NULL, but the topic name is built from it")]
    NoTopic { column: String },
    #[error("destination topic {} {why}", quote::text(&format!("{topic:?}")))]
    Topic { topic: String, why: &'static str },
    #[error(
        "the partition column contains {}, but topic {topic} has {}",
        quote::value(partition),
        counted(partitions, "partition")
    )]
    Partition {
        partition: String,
        topic: String,
        partitions: i32,
    },
    #[error("the payload cannot be converted to the configured payload_format: {0}")]
    Payload(ConvertError),
    #[error(
        "{} cannot be converted to the configured format: {source}",
        describe_header(header)
    )]
    Header {
        header: String,
        source: ConvertError,
    },
    #[error("the record is too large ({bytes} bytes): {}", limits.describe_exceeded(*bytes))]
    TooLarge { bytes: usize, limits: Limits },
    #[error(
        "the broker rejected the record ({} of key and value): {}",
        counted(bytes, "byte"),
        quote::text(reason)
    )]
    Rejected { bytes: usize, reason: String },
    /// A reason that is already formatted, such as an earlier rejection by the broker.
    #[error("{0}")]
    Refused(String),
}

/// Names the part of a record that [`Unpublishable::Header`] refers to.
fn describe_header(header: &str) -> String {
    match header {
        "key" => "the key".to_owned(),
        "" => "the headers".to_owned(),
        name => format!("header {name}"),
    }
}
