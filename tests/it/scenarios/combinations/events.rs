//! The events that a scenario writes, and the records that they must become.

use fastrand::Rng;
use serde_json::{Value, json};

use super::options::Options;
use crate::support::oracle::Message;

pub const TABLE: &str =
    "CREATE TABLE outbox_event (event_id text PRIMARY KEY, order_id text, revision bigint NOT NULL,
    event_type text NOT NULL, payload text NOT NULL)";
/// The values of `event_type`. Each key has one, so that its events share a topic.
pub const TYPES: [&str; 2] = ["a", "b"];
const KEYS: usize = 4;
/// The prefix of the logical messages.
pub const PREFIX: &str = "orders";

/// Returns a version of the payload's Avro schema. Only the default of its last field differs.
pub fn schema(version: usize) -> String {
    let schema = json!({ "type": "record", "name": "Event", "fields": [
        { "name": "n", "type": "long" },
        { "name": "note", "type": "string" },
        { "name": "version", "type": "int", "default": version },
    ]});
    schema.to_string()
}

/// Encodes a number that is not negative as an Avro `long`.
fn long(number: usize) -> Vec<u8> {
    let (mut rest, mut bytes) = (number * 2, Vec::new());
    while rest >= 0x80 {
        bytes.push((rest % 0x80) as u8 | 0x80);
        rest /= 0x80;
    }
    bytes.push(rest as u8);
    bytes
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    Ordinary,
    /// The record is so close to the size limit that it might be accepted or rejected.
    NearLimit,
    /// The record exceeds the size limit, even when compressed, until the limit is raised.
    TooLarge,
    NullKey,
    /// The payload has a byte for which WIN1252 has no character.
    NotUtf8,
    /// The payload does not fit the Avro schema.
    Misfit,
}

impl EventKind {
    pub fn is_never_publishable(self) -> bool {
        matches!(
            self,
            EventKind::NullKey | EventKind::NotUtf8 | EventKind::Misfit
        )
    }
}

pub struct Event {
    pub id: String,
    pub kind: EventKind,
    pub key: Option<String>,
    pub event_type: &'static str,
    /// Whether the event is a logical message. Each key has one source, because a parked key holds
    /// back only the events of its own outbox.
    pub is_message: bool,
    revision: usize,
    note: String,
    payload: String,
}

impl Event {
    pub fn draw(revision: usize, kind: EventKind, options: &Options, rng: &mut Rng) -> Self {
        let bytes = match kind {
            EventKind::NearLimit => options.limit_bytes - rng.usize(100..200),
            EventKind::TooLarge => options.limit_bytes * 3 / 2,
            _ => rng.usize(..500),
        };
        let note: String = (0..bytes).map(|_| rng.alphanumeric()).collect();
        let note = format!("é{note}");
        let key = match kind {
            EventKind::NotUtf8 => rng.usize(..KEYS / 2), // the keys of rows
            _ => rng.usize(..KEYS),
        };
        let n = match kind {
            EventKind::Misfit => "true".to_owned(),
            _ => revision.to_string(),
        };
        Event {
            id: format!("e{revision}"),
            kind,
            key: (kind != EventKind::NullKey).then(|| format!("ké{key}")),
            event_type: TYPES[key % TYPES.len()],
            is_message: options.source == "messages"
                || (options.source == "both" && key >= KEYS / 2),
            revision,
            payload: format!(r#"{{"n":{n},"note":"{note}"}}"#),
            note,
        }
    }

    /// Returns the content of the event's logical message.
    fn content(&self, options: &Options) -> String {
        // Only the format `json` distinguishes an object from a string that contains it.
        let payload = if options.payload_format == "json" || self.revision % 2 == 1 {
            Value::from(&*self.payload).to_string()
        } else {
            self.payload.clone()
        };
        format!(
            r#"{{"event_id": "{}", "order_id": {}, "revision": {}, "event_type": "{}", "payload": {payload}}}"#,
            self.id,
            json!(self.key),
            self.revision,
            self.event_type
        )
    }

    /// Returns the statement that writes the event.
    pub fn statement(&self, options: &Options) -> String {
        if self.is_message {
            return format!(
                "SELECT pg_logical_emit_message(true, '{PREFIX}', convert_to('{}', 'UTF8'));",
                self.content(options)
            );
        }
        let Event {
            id,
            revision,
            event_type,
            ..
        } = self;
        let key = self
            .key
            .as_ref()
            .map_or("NULL".to_owned(), |key| format!("'{key}'"));
        let payload = match self.kind {
            EventKind::NotUtf8 => r"convert_from('\x6381', 'WIN1252')".to_owned(),
            _ => format!("'{}'", self.payload),
        };
        format!(
            "INSERT INTO outbox_event VALUES ('{id}', {key}, {revision}, '{event_type}', {payload});"
        )
    }

    /// `schema_ids` has the id of each version of the Avro schema.
    pub fn assert_is_record(&self, record: &Message, options: &Options, schema_ids: &[u32]) {
        let id = &self.id;
        assert!(
            !self.kind.is_never_publishable(),
            "{id} ({:?}) was published",
            self.kind
        );
        // The payload is compact JSON without anything that `expanded` drops.
        let values = match options.payload_format {
            "json" => vec![serde_json::to_vec(&self.payload).unwrap()],
            "avro" => Vec::from_iter(schema_ids.iter().enumerate().map(|(version, id)| {
                [
                    &[0][..],
                    &id.to_be_bytes(),
                    &long(self.revision),
                    &long(self.note.len()),
                    self.note.as_bytes(),
                    &long(version),
                ]
                .concat()
            })),
            _ => vec![self.payload.clone().into_bytes()],
        };
        assert!(
            record
                .value
                .as_ref()
                .is_some_and(|value| values.contains(value)),
            "the value of {id} was altered"
        );
        assert_eq!(Some(record.key()), self.key, "{id}");
        assert_eq!(
            record.header("eventType").as_deref(),
            Some(self.event_type),
            "{id}"
        );
        assert_eq!(
            record.header("revision"),
            Some(self.revision.to_string()),
            "{id}"
        );
    }

    pub fn assert_is_dead_letter(&self, record: &Message, options: &Options) {
        let id = &self.id;
        assert_ne!(
            self.kind,
            EventKind::Ordinary,
            "{id} is a dead letter: {:?}",
            record.headers
        );
        assert!(record.header("dead_letter_reason").is_some(), "{id}");
        let content = self.content(options);
        let row = if self.kind == EventKind::NotUtf8 {
            b"c\x81"
        } else if self.is_message {
            content.as_bytes()
        } else {
            self.payload.as_bytes()
        };
        let value = record
            .header("dead_letter_kept_in")
            .is_none()
            .then_some(row);
        assert!(
            record.value.as_deref() == value,
            "the dead letter of {id} was altered"
        );
    }
}
