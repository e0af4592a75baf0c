//! The result of the worker's last attempt to prune, as a [note](super::notes) for `status` and the metrics.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::json;
use strum::{IntoStaticStr, VariantArray};
use tokio_postgres::Client;

use super::notes::NoteKind;
use crate::error::Result;
use crate::postgres::{Query, encoding::storable_json};

const RESULT: &str = "result";
const WITHOUT_RECORD: &str = "without_record";
/// A reason is truncated to this length, because a note must fit into an index entry.
const REASON_CHARACTERS: usize = 300;

/// Why a row is kept although it is older than the retention period.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum KeepReason {
    LostTopic,
    OtherSlot,
    NotStreamed,
    Skipped,
    Parked,
    Undelivered,
    RepeatedId,
    Unverified,
    UnmatchedEntry,
    AwaitingVerification,
    Partition,
    RowFilter,
    Delayed,
    Referenced,
    Rejected,
}

/// The numbers of kept rows, by the name of their [`KeepReason`].
pub(crate) type KeptRows = BTreeMap<String, u64>;

impl KeepReason {
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }

    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::LostTopic => "a topic has lost events",
            Self::OtherSlot => "another replication slot has not confirmed them yet",
            Self::NotStreamed => "never streamed; run `outbox-tailer backfill --not-streamed`",
            Self::Skipped => "skipped, or replaced by a dead letter without the payload",
            Self::Parked => "parked; `outbox-tailer parked` lists them",
            Self::Undelivered => "left to the pollers, or without an id",
            Self::RepeatedId => {
                "possibly the row of a skipped, parked or never streamed event; run `outbox-tailer verify`"
            }
            Self::Unverified => "not found in Kafka; `outbox-tailer unverified` lists them",
            Self::UnmatchedEntry => {
                "no row has the id and the key of an event that is missing from Kafka, so any might be its row; once it is resolved, run `outbox-tailer unverified --release`"
            }
            Self::AwaitingVerification => "newer than the last verification pass",
            Self::Partition => {
                "cannot determine which rows were delivered, because the partition already held rows when the worker first saw it, and their records were not found"
            }
            Self::RowFilter => {
                "rows were updated, an update into the row filter is not published, and their records were not found"
            }
            Self::Delayed => "marked as delayed, and possibly not sent",
            Self::Referenced => "referenced by a foreign key",
            Self::Rejected => "the server rejects the DELETE",
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PruningStatus {
    pub kept: KeptRows,
    /// Why the last attempt has failed, for at least one table or partition.
    pub failure: Option<String>,
    /// Why it may have deleted rows that implicit verification had not compared.
    pub unchecked: Option<String>,
    /// The number of events for which implicit passes have found no matching record, without being
    /// able to call them missing.
    pub without_record: u64,
}

impl PruningStatus {
    /// Returns `None` if no worker has pruned yet.
    pub(crate) async fn read(client: &impl Query, slot: &str) -> Result<Option<Self>> {
        let notes = NoteKind::Pruning.read(client, slot).await?;
        if notes.is_empty() {
            return Ok(None);
        }
        let result = notes.get(RESULT);
        let result = result.and_then(|note| serde_json::from_str(note).ok());
        let without_record = notes.get(WITHOUT_RECORD).and_then(|n| n.parse().ok());
        Ok(Some(PruningStatus {
            without_record: without_record.unwrap_or(0),
            ..result.unwrap_or_default()
        }))
    }

    /// Replaces the stored result, except for [`Self::without_record`].
    pub(crate) async fn store(&self, client: &Client, slot: &str) -> Result<()> {
        let shorten = |text: &String| String::from_iter(text.chars().take(REASON_CHARACTERS));
        let [failure, unchecked] =
            [&self.failure, &self.unchecked].map(|why| why.as_ref().map(shorten));
        let result = json!({ "kept": self.kept, "failure": failure, "unchecked": unchecked });
        let result = storable_json(client, result).await?;
        NoteKind::Pruning
            .write(client, slot, [(RESULT, result)])
            .await
    }
}

/// Adds to [`PruningStatus::without_record`].
pub(crate) async fn add_without_record(client: &impl Query, slot: &str, events: u64) -> Result<()> {
    if events == 0 {
        return Ok(());
    }
    let status = PruningStatus::read(client, slot).await?;
    let count = status.unwrap_or_default().without_record + events;
    NoteKind::Pruning
        .write(client, slot, [(WITHOUT_RECORD, count)])
        .await
}
