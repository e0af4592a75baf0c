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
    Incomparable,
    AwaitingVerification,
    Partition,
    RowFilter,
    Delayed,
    Referenced,
    Rejected,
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
            Self::Incomparable => {
                release_step(Command::tailer("unverified --release --incomparable"))
            }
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
