//! Notes: small values that the worker stores for its next session and for commands.
//!
//! They are rows of `outbox_tailer.watermark`, the only table into which the worker's role may insert, so they need neither a
//! migration nor a grant. The `slot` column of a note is `<slot>/<kind>/<name>/<value>`. A slot name cannot contain a slash
//! (`ReplicationSlotValidateName`), so no release mistakes a note for a watermark.

use std::{collections::BTreeMap, fmt::Display};

use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tokio_postgres::Client;

use super::slot::refusal::LastRefusal;
use super::{audit, schema};
use crate::core::{Diagnostic, EventPosition, Lsn, UnpublishableEvent, quote};
use crate::error::Result;
use crate::postgres::{CouldNot, Query, encoding::storable_json};

#[derive(Clone, Copy, strum::Display)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum NoteKind {
    /// An offset that a partition has reached: see [`crate::state::undelivered::lost_topics`].
    Offset,
    /// A topic that has lost records.
    Lost,
    /// When a worker first used a `topic` setting.
    Route,
    /// The event that blocks the stream: see [`BlockedEvent`].
    Blocked,
    /// The Avro schema of a subject's keys: see [`KeySchema`].
    KeySchema,
    /// The number of streamed events with an expired timestamp: see [`crate::state::undelivered::expired`].
    Expired,
    /// The result of the worker's last attempt to prune.
    Pruning,
    /// The transaction that wrote a watermark: see [`crate::state::rows::watermark`].
    Origin,
    /// The transaction that wrote a catalog row: see [`crate::state::chronology::catalog`].
    Catalog,
    /// The settings with which a table's records are built: see [`crate::state::slot::mappings`].
    Mapping,
    /// What the stream has shown about the age of rows: see [`crate::state::rows::ages`].
    Ages,
    /// PostgreSQL's count of deletes at a watermark: see [`crate::state::rows::deletes`].
    Deletes,
    /// The number of rows that pruning has tried to delete from a table or partition.
    Pruned,
}

impl NoteKind {
    pub(super) fn prefix(self, slot: &str) -> String {
        format!("{slot}/{self}/")
    }

    /// Returns the purpose of a statement that does `verb` to these notes.
    pub(super) fn what(self, verb: &str) -> String {
        let subject = match self {
            Self::Offset => "the stored offsets of the topics",
            Self::Lost => "the list of topics that have lost events",
            Self::Route => "the topic settings that workers have used",
            Self::Blocked => "the blocked event",
            Self::KeySchema => "the recorded schemas of the keys",
            Self::Expired => "the count of events with expired timestamps",
            Self::Pruning => "the result of pruning",
            Self::Origin => "the origin of the watermarks",
            Self::Catalog => "the age of the catalog rows",
            Self::Mapping => "the settings of the records that workers have published",
            Self::Ages => "the transactions that have updated older rows",
            Self::Deletes => "the count of deleted rows",
            Self::Pruned => "the count of pruned rows",
        };
        format!("{verb} {subject}")
    }

    /// Returns the value of each note, by name.
    pub(crate) async fn read(
        self,
        client: &impl Query,
        slot: &str,
    ) -> Result<BTreeMap<String, String>> {
        let sql = "SELECT substr(slot, length($1) + 1) FROM outbox_tailer.watermark WHERE starts_with(slot, $1)";
        let rows: Vec<String> = client
            .rows(&self.what("read"), sql, &[&self.prefix(slot)])
            .await?;
        let notes = rows.iter().filter_map(|row| row.split_once('/'));
        Ok(notes
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect())
    }

    /// Replaces the notes with these names, in one statement. A name must not contain a slash.
    pub(crate) async fn write(
        self,
        client: &impl Query,
        slot: &str,
        notes: impl IntoIterator<Item = (impl Display, impl Display)>,
    ) -> Result<()> {
        let prefix = self.prefix(slot);
        let (names, rows): (Vec<_>, Vec<_>) = notes
            .into_iter()
            .map(|(name, value)| (name.to_string(), format!("{prefix}{name}/{value}")))
            .unzip();
        if names.is_empty() {
            return Ok(());
        }
        let sql = "WITH replaced AS (
                     DELETE FROM outbox_tailer.watermark
                     WHERE starts_with(slot, $1) AND split_part(slot, '/', 3) = ANY ($2) AND slot <> ALL ($3))
                   INSERT INTO outbox_tailer.watermark (slot, lsn, snapshot, taken_at)
                   SELECT unnest($3::text[]), '0/0', '1:1:', 'epoch' ON CONFLICT DO NOTHING";
        client
            .write(&self.what("record"), sql, &[&prefix, &names, &rows])
            .await
    }

    /// Deletes the notes with these names.
    pub(crate) async fn delete(
        self,
        client: &impl Query,
        slot: &str,
        names: &[&str],
    ) -> Result<()> {
        if names.is_empty() {
            return Ok(());
        }
        let sql = "DELETE FROM outbox_tailer.watermark WHERE starts_with(slot, $1) AND split_part(slot, '/', 3) = ANY ($2)";
        client
            .write(&self.what("delete"), sql, &[&self.prefix(slot), &names])
            .await
    }
}

/// Returns a hash that can stand for any text in a note. A note must fit into an index entry, and its name
/// cannot contain a slash.
pub(super) fn hashed_name(text: &str) -> String {
    let hash = Sha256::digest(text);
    String::from_iter(hash[..16].iter().map(|byte| format!("{byte:02x}")))
}

/// The name of the note of a blocked event; each slot has at most one.
const OLDEST: &str = "oldest";
/// The key is truncated to this length, because a note must fit into an index entry and the key is
/// only displayed.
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
        let event = storable_json(client, json!(self)).await?;
        NoteKind::Blocked
            .write(client, slot, [(OLDEST, event)])
            .await
    }

    /// Deletes the slot's stored event.
    pub(crate) async fn clear(client: &Client, slot: &str) -> Result<()> {
        NoteKind::Blocked.delete(client, slot, &[OLDEST]).await
    }

    /// Returns the stored event, unless `position` has passed it.
    pub(crate) async fn read(client: &Client, slot: &str, position: Lsn) -> Result<Option<Self>> {
        let notes = NoteKind::Blocked.read(client, slot).await?;
        Ok(notes.get(OLDEST).and_then(|note| {
            let event: Self = serde_json::from_str(note).ok()?;
            (event.place()?.commit_lsn >= position).then_some(event)
        }))
    }

    /// Returns whether an operator has skipped the event.
    pub(crate) async fn is_skipped(&self, client: &Client, slot: &str) -> Result<bool> {
        let skips = audit::skips(client, slot).await?;
        Ok(skips.iter().any(|(place, id)| {
            self.place() == Some(*place) && quote::is_stored_as(&self.event_id, id)
        }))
    }
}

/// The end of a key schema's note if the keys omit their length.
const WITHOUT_LENGTH: &str = " without_length";

/// The schema with which a slot encodes the keys of a subject.
///
/// The id of the schema is part of an Avro key's bytes, so another schema would move keys to other
/// partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeySchema {
    pub version: u32,
    pub id: u32,
    /// Whether the schema is `bytes`, and the keys have no length prefix. Earlier releases always wrote one.
    pub omits_length: bool,
}

/// Returns the recorded schema, or `None` if the slot has not published a key of this subject.
pub(crate) async fn key_schema(
    client: &Client,
    slot: &str,
    subject: &str,
) -> Result<Option<KeySchema>> {
    if !schema::exists(client).await? {
        return Ok(None);
    }
    read_key_schema(client, slot, subject).await
}

/// Records `new`, unless another process has changed the record since [`key_schema`] returned
/// `expected`. Returns whether it did.
pub(crate) async fn replace_key_schema(
    client: &mut Client,
    slot: &str,
    subject: &str,
    expected: Option<KeySchema>,
    new: KeySchema,
) -> Result<bool> {
    let what = "record the schema of the keys";
    let transaction = client.transaction().await.could_not(what)?;
    let lock =
        "SELECT pg_advisory_xact_lock(hashtextextended('outbox-tailer keys ' || $1::text, 0))";
    transaction.run(what, lock, &[&slot]).await?;
    if read_key_schema(&transaction, slot, subject).await? != expected {
        return Ok(false);
    }
    let end = if new.omits_length { WITHOUT_LENGTH } else { "" };
    let note = (
        note_name(subject),
        format!("{} {}{end}", new.version, new.id),
    );
    NoteKind::KeySchema
        .write(&transaction, slot, [note])
        .await?;
    transaction.commit().await.could_not(what)?;
    Ok(true)
}

async fn read_key_schema(
    client: &impl Query,
    slot: &str,
    subject: &str,
) -> Result<Option<KeySchema>> {
    let notes = NoteKind::KeySchema.read(client, slot).await?;
    Ok(notes.get(&note_name(subject)).and_then(|note| {
        let (version, id) = note.trim_end_matches(WITHOUT_LENGTH).split_once(' ')?;
        Some(KeySchema {
            version: version.parse().ok()?,
            id: id.parse().ok()?,
            omits_length: note.ends_with(WITHOUT_LENGTH),
        })
    }))
}

fn note_name(subject: &str) -> String {
    subject.replace('%', "%25").replace('/', "%2F")
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// Returns the names and values of the notes of a kind that release 0e46f41c has written.
    fn recorded(kind: NoteKind) -> Vec<String> {
        let text = std::fs::read_to_string("tests/compat/0e46f41c/notes.jsonl").unwrap();
        let of_kind = |line: &str| {
            let row: Value = line.parse().unwrap();
            let note = row["slot"]
                .as_str()?
                .strip_prefix(&kind.prefix("s_{name}"))?;
            Some(note.to_owned())
        };
        text.lines().filter_map(of_kind).collect()
    }

    #[test]
    fn each_kind_has_the_name_that_the_release_has_stored() {
        use NoteKind::*;
        for kind in [
            Offset, Lost, Route, Blocked, KeySchema, Expired, Pruning, Origin,
        ] {
            assert!(!recorded(kind).is_empty(), "{kind}");
        }
    }

    #[test]
    fn a_blocked_event_of_the_release_can_be_skipped() {
        let notes = recorded(NoteKind::Blocked);
        let (name, value) = notes[0].split_once('/').unwrap();
        assert_eq!(name, OLDEST);
        let event: BlockedEvent = serde_json::from_str(value).unwrap();
        assert_eq!(json!(event), value.parse::<Value>().unwrap());
        let skip = event.as_refusal().skip_record("a test");
        assert_eq!(
            (skip.event_id, skip.table, skip.key, skip.commit_lsn),
            (event.event_id, event.table, event.key, event.commit_lsn)
        );
    }
}
