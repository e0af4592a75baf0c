//! Table `outbox_tailer.pruning`: the result of the worker's last attempt to prune, for `status` and the metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};
use tokio_postgres::{Client, types::Json};

use super::{verification::release_step, watermark};
use crate::core::{Diagnostic, Step, quote::Command};
use crate::error::Result;
use crate::postgres::{Query, encoding::storable, time::now_ms};
use crate::state::audit::{PruneDetail, with_keys};

const READ: &str = "read the result of pruning";
const WRITE: &str = "record the result of pruning";
/// A reason is truncated to this length, because `status` shows it on one line.
const REASON_CHARACTERS: usize = 450;

/// Why a row is kept although it is older than the retention period.
///
/// The variants' comments are part of `docs/reference.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum KeepReason {
    /// The row's table publishes to a topic that has lost events. Follow the steps that `status` prints. For a
    /// dead-letter topic, first copy the rows that `parked` lists, because a backfill omits them.
    LostTopic,
    /// Another slot streams the table, and has not confirmed the row. Run `status` for that slot.
    OtherSlot,
    /// `init --from-now`, `adopt`, `accept-gap` or a cutover has left the row unpublished. Run `backfill
    /// --not-streamed` if consumers lack it, or else `unverified --release --verdict not_streamed`.
    NotStreamed,
    /// An operator has skipped the event, or its dead letter lacks the payload. Run `backfill --id` with
    /// `--include-skipped` or `--include-dead-letters`, or else `unverified --release --verdict skipped`.
    Skipped,
    /// The event is parked. Remove the cause that `parked` shows, and run `parked --retry`.
    Parked,
    /// A poller has not published the row yet, or the row has no id.
    Undelivered,
    /// The row has the id and key of a skipped, parked, dead-lettered or never streamed event, and might be that
    /// event. Run `verify`, and delete the row only if it is `present` or not needed.
    RepeatedId,
    /// Verification has found no matching record. `unverified` lists the event with its verdict.
    Unverified,
    /// The row's record can be gone for a harmless reason, such as the topic's retention, so a loss cannot be ruled
    /// out. If consumers have had the event, run `unverified --release --incomparable`.
    Incomparable,
    /// Verification has not reached the row yet. Nothing needs doing.
    AwaitingVerification,
    /// The row is a poller's, in a table partition that had rows when the worker first saw it. With `prune.verify =
    /// false`, this applies to every such row whose record was not found. Run `verify`, and delete the rows
    /// yourself.
    Partition,
    /// The row is a poller's, and an update might have moved it into the row filter. That is possible if the filter
    /// uses other columns than the key, and the table has updates or the row precedes a crash or promotion of
    /// PostgreSQL. On a server that was ever promoted, a restart counts too. With `prune.verify = false`, this
    /// applies to every such row whose record was not found. Run `verify`, and delete the rows yourself.
    RowFilter,
    /// The setting `delayed` marks the row as meant for later. Delete it yourself when it is done.
    Delayed,
    /// A foreign key references the row.
    Referenced,
    /// PostgreSQL rejects the DELETE, for example in a trigger.
    Rejected,
    /// Another session has locked the row, or one in the same range of pages. Nothing needs doing.
    Locked,
}

/// The numbers of kept rows, by the name of their [`KeepReason`].
pub(crate) type KeptRows = BTreeMap<String, u64>;

impl KeepReason {
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }

    pub(crate) fn describe(self) -> Diagnostic {
        Diagnostic::new(self.cause()).with_steps(self.step())
    }

    fn cause(self) -> &'static str {
        match self {
            Self::LostTopic => "a topic has lost events",
            Self::OtherSlot => "another replication slot has not confirmed them yet",
            Self::NotStreamed => "never streamed",
            Self::Skipped => "skipped, or replaced by a dead letter without the payload",
            Self::Parked => "parked",
            Self::Undelivered => "left to the pollers, or without an id",
            Self::RepeatedId => "possibly the row of a skipped, parked or never streamed event",
            Self::Unverified => "not found in Kafka",
            Self::Incomparable => {
                "can no longer be compared with Kafka, because retention or compaction might have removed their records, or they precede a change or a takeover"
            }
            Self::AwaitingVerification => "no verification pass has compared them yet",
            Self::Partition => {
                "cannot determine which rows were delivered, because the partition already held rows when the worker first saw it, and their records were not found"
            }
            Self::RowFilter => {
                "rows might have been updated, an update into the row filter is not published, and their records were not found"
            }
            Self::Delayed => "marked as delayed, and possibly not sent",
            Self::Referenced => "referenced by a foreign key",
            Self::Rejected => "the server rejects the DELETE",
            Self::Locked => "another session has locked a row in their range of pages",
        }
    }

    fn step(self) -> Option<Step> {
        let list = |subcommand| Step::with("to list them, run", Command::tailer(subcommand));
        Some(match self {
            Self::NotStreamed => Step::with(
                "if consumers lack them, run",
                Command::tailer("backfill --not-streamed"),
            )
            .giving_up("puts them behind newer events"),
            Self::Parked => list("parked"),
            Self::RepeatedId => Step::run(Command::tailer("verify")),
            Self::Unverified => list("unverified"),
            Self::Incomparable => release_step(Command::tailer(
                "unverified --release --incomparable",
            ))
            .followed_by(", such as that of an event that was lost around an UPDATE of older rows"),
            _ => return None,
        })
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PruningStatus {
    pub kept: KeptRows,
    /// Why the last attempt has failed for a table or partition, or why passes do not prove its rows.
    pub failure: Option<String>,
    /// The time until the oldest watermark is older than the retention period, unless it is already.
    /// Only [`Self::read_with_beginning`] sets it.
    pub begins_in_seconds: Option<u64>,
}

impl PruningStatus {
    /// Returns `None` if no worker has pruned yet.
    pub(crate) async fn read(client: &impl Query, slot: &str) -> Result<Option<Self>> {
        let sql = "SELECT kept, failure FROM outbox_tailer.pruning WHERE slot = $1";
        let found = client.optional(READ, sql, &[&slot]).await?;
        Ok(found.map(|(Json(kept), failure)| PruningStatus {
            kept,
            failure,
            begins_in_seconds: None,
        }))
    }

    /// Works like [`Self::read`], and determines when pruning can begin.
    pub(crate) async fn read_with_beginning(
        client: &impl Query,
        slot: &str,
        retention: Duration,
    ) -> Result<Option<Self>> {
        let times = watermark::times(client, slot).await?;
        let age_ms = times.first().map_or(0, |(_, at_ms)| now_ms() - at_ms);
        let left = retention.as_secs_f64() - age_ms as f64 / 1e3;
        let status = Self::read(client, slot).await?;
        Ok(status.map(|status| PruningStatus {
            begins_in_seconds: (left > 0.0).then_some(left.ceil() as u64),
            ..status
        }))
    }

    /// Replaces the stored result.
    pub(crate) async fn store(&self, client: &Client, slot: &str) -> Result<()> {
        let mut failure = None;
        if let Some(text) = &self.failure {
            let text = String::from_iter(text.chars().take(REASON_CHARACTERS));
            failure = Some(storable(client, &text).await?);
        }
        let sql = "INSERT INTO outbox_tailer.pruning AS stored (slot, kept, failure) VALUES ($1, $2, $3)
                   ON CONFLICT (slot) DO UPDATE SET kept = $2, failure = $3 WHERE (stored.kept, stored.failure) IS DISTINCT FROM ($2, $3)";
        client
            .write(WRITE, sql, &[&slot, &Json(&self.kept), &failure])
            .await
    }
}

/// Records that a worker has pruned rows, which explains the deletes that PostgreSQL has counted.
pub(crate) async fn record_deletes(client: &impl Query, slot: &str) -> Result<()> {
    let sql = "INSERT INTO outbox_tailer.pruning AS stored (slot, has_deleted) VALUES ($1, true)
               ON CONFLICT (slot) DO UPDATE SET has_deleted = true WHERE NOT stored.has_deleted";
    client.write(WRITE, sql, &[&slot]).await
}

pub(in crate::state) async fn has_deleted(client: &impl Query, slot: &str) -> Result<bool> {
    let sql = "SELECT EXISTS (SELECT FROM outbox_tailer.pruning WHERE slot = $1 AND has_deleted)";
    client.one(READ, sql, &[&slot]).await
}

/// Returns whether `prune` or a worker has recorded that it deleted rows of the slot's tables. `false`
/// proves nothing, because an interrupted run records nothing.
pub(crate) async fn is_known_to_have_pruned(client: &Client, slot: &str) -> Result<bool> {
    let sql = &with_keys!(PruneDetail { rows, partitions } =>
        "SELECT EXISTS (SELECT FROM outbox_tailer.audit WHERE slot = $1 AND action = 'prune'
                          AND (detail->'{rows}' <> '0' OR detail->'{partitions}' <> '[]'))"
    );
    let by_command = client
        .one("read the records of prune", sql, &[&slot])
        .await?;
    Ok(by_command || has_deleted(client, slot).await?)
}
