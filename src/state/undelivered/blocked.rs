//! Table `outbox_tailer.blocked_event`: the event that blocks a stream whose worker has not halted.

use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio_postgres::{Client, types::Json};

use super::skips;
use crate::core::{Diagnostic, EventPosition, Lsn, UnpublishableEvent, quote};
use crate::error::Result;
use crate::postgres::{Query, encoding::storable_json};
use crate::state::slot::refusal::LastRefusal;

const WRITE: &str = "record the blocked event";
/// The key is truncated to this length, because it is only displayed.
const KEY_CHARACTERS: usize = 100;
/// From this size on, the description mentions the broker's request limit.
const LARGE_BYTES: u32 = 65_536;

/// The oldest event that Kafka does not accept, when nothing proves that the event is at fault. It
/// serializes to the detail of a `skip` audit record.
///
/// The worker keeps retrying and never applies `on_poison` to such an event. It stores it so that an operator can `skip` it,
/// but never suggests that: in an outage, the oldest event is a healthy one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BlockedEvent {
    pub event_id: String,
    pub table: String,
    pub key: Option<String>,
    commit_lsn: String,
    ordinal: u64,
    /// The size of key, value and headers; `None` if the record was not built yet.
    bytes: Option<u32>,
}

impl BlockedEvent {
    pub(crate) fn new(event: &UnpublishableEvent, bytes: Option<u32>) -> Self {
        // A binary key may contain NUL, which jsonb cannot store.
        let shown = |key: &String| {
            key.chars()
                .filter(|c| *c != '\0')
                .take(KEY_CHARACTERS)
                .collect()
        };
        BlockedEvent {
            event_id: event.event_id.clone(),
            table: event.table.clone(),
            key: event.key.as_ref().map(shown),
            commit_lsn: event.place.commit_lsn.to_string(),
            ordinal: event.place.ordinal,
            bytes,
        }
    }

    fn place(&self) -> Option<EventPosition> {
        Some(EventPosition {
            commit_lsn: self.commit_lsn.parse().ok()?,
            ordinal: self.ordinal,
        })
    }

    /// Appends the event's description to the reason why publishing is blocked.
    pub(crate) fn append_to(&self, reason: impl Into<Diagnostic>) -> Diagnostic {
        reason.into().with_detail_after("; ", self.describe())
    }

    /// Names the event and its size.
    pub(crate) fn describe(&self) -> String {
        let size = match self.bytes {
            None => String::new(),
            Some(bytes @ ..LARGE_BYTES) => format!(" ({bytes} bytes)"),
            Some(bytes) => format!(
                " ({bytes} bytes; a broker closes the connection if a request exceeds socket.request.max.bytes)"
            ),
        };
        format!(
            "the oldest blocked event is {} of {}{size}",
            quote::value(&self.event_id),
            quote::text(&self.table)
        )
    }

    /// Returns the event in the format that `skip` takes from a halted worker.
    pub(crate) fn as_refusal(&self) -> LastRefusal {
        LastRefusal::read(json!({ "kind": "poison", "detail": self }))
    }

    /// Replaces the slot's stored event.
    pub(crate) async fn store(&self, client: &Client, slot: &str) -> Result<()> {
        let sql = r#"INSERT INTO outbox_tailer.blocked_event
                     SELECT $1::text, * FROM jsonb_to_record($2) e ("table" text, event_id text, key text, commit_lsn pg_lsn, ordinal bigint, bytes bigint)
                     ON CONFLICT (slot) DO UPDATE SET (table_name, event_id, key, commit_lsn, ordinal, bytes) =
                       (excluded.table_name, excluded.event_id, excluded.key, excluded.commit_lsn, excluded.ordinal, excluded.bytes)"#;
        let event = storable_json(client, json!(self)).await?;
        client.write(WRITE, sql, &[&slot, &event]).await
    }

    /// Deletes the slot's stored event.
    pub(crate) async fn clear(client: &Client, slot: &str) -> Result<()> {
        let sql = "DELETE FROM outbox_tailer.blocked_event WHERE slot = $1";
        client.write(WRITE, sql, &[&slot]).await
    }

    /// Returns the stored event, unless `position` has passed it.
    pub(crate) async fn read(client: &Client, slot: &str, position: Lsn) -> Result<Option<Self>> {
        let sql = "SELECT to_jsonb(e) || jsonb_build_object('table', table_name) FROM outbox_tailer.blocked_event e
                   WHERE slot = $1 AND commit_lsn >= $2";
        let what = "read the blocked event";
        let found = client.optional(what, sql, &[&slot, &position]).await?;
        Ok(found.map(|Json(event)| event))
    }

    /// Returns whether an operator has skipped the event.
    pub(crate) async fn is_skipped(&self, client: &Client, slot: &str) -> Result<bool> {
        let skips = skips::read(client, slot).await?;
        Ok(skips.iter().any(|(place, id)| {
            self.place() == Some(*place) && quote::is_stored_as(&self.event_id, id)
        }))
    }
}
