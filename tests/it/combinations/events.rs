//! The events that a scenario writes, and the records that they must become.

use fastrand::Rng;

use super::options::Options;
use crate::support::oracle::Message;

pub const TABLE: &str =
    "CREATE TABLE outbox_event (event_id text PRIMARY KEY, order_id text, revision bigint NOT NULL,
    event_type text NOT NULL, payload text NOT NULL)";
/// The values of `event_type`. Each key has one, so that its events share a topic.
pub const TYPES: [&str; 2] = ["a", "b"];
const KEYS: usize = 4;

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
}

impl EventKind {
    pub fn is_never_publishable(self) -> bool {
        matches!(self, EventKind::NullKey | EventKind::NotUtf8)
    }
}

pub struct Event {
    pub id: String,
    pub kind: EventKind,
    pub key: Option<String>,
    pub event_type: &'static str,
    revision: usize,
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
        let key = rng.usize(..KEYS);
        Event {
            id: format!("e{revision}"),
            kind,
            key: (kind != EventKind::NullKey).then(|| format!("ké{key}")),
            event_type: TYPES[key % TYPES.len()],
            revision,
            payload: format!(r#"{{"n":{revision},"note":"é{note}"}}"#),
        }
    }

    pub fn insert_statement(&self) -> String {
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

    pub fn assert_is_record(&self, record: &Message, options: &Options) {
        let id = &self.id;
        assert!(
            !self.kind.is_never_publishable(),
            "{id} ({:?}) was published",
            self.kind
        );
        // The payload is compact JSON without anything that `expanded` drops.
        let value = match options.payload_format {
            "json" => serde_json::to_string(&self.payload).unwrap(),
            _ => self.payload.clone(),
        };
        assert!(
            record.value.as_deref() == Some(value.as_bytes()),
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

    pub fn assert_is_dead_letter(&self, record: &Message) {
        let id = &self.id;
        assert_ne!(
            self.kind,
            EventKind::Ordinary,
            "{id} is a dead letter: {:?}",
            record.headers
        );
        assert!(record.header("dead_letter_reason").is_some(), "{id}");
        let row = if self.kind == EventKind::NotUtf8 {
            b"c\x81"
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
