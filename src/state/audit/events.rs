//! The details of the actions that skip, republish, release or delete stored events.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::detail::detail_of;
use crate::postgres::apply;

#[apply(detail_of)]
/// Written for one event by `skip`, `parked --give-up` or `recover --skip`. A split copies it to
/// the new slot. Write it with [`crate::state::undelivered::skips::record`].
#[action(Skip)]
pub(crate) struct SkipDetail {
    pub event_id: String,
    /// The table's name at that time, or `prefix:` and a prefix.
    pub table: String,
    pub key: Option<String>,
    /// `0/0` if the event was not streamed, but read from the table.
    pub commit_lsn: String,
    pub ordinal: u64,
    /// Why the event could not be published.
    pub why: Option<String>,
    /// The operator's reason, or [`Self::BY_RECOVER`].
    pub reason: String,
    /// The other facts that the worker has stored about the event, such as its size.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

impl SkipDetail {
    /// The reason of a skip that applies to all rows with the id and the key.
    pub(crate) const BY_RECOVER: &str = "recover --skip";
}

#[apply(detail_of)]
/// Written by `backfill` when it starts. [`super::BackfillRun`] has its progress.
#[action(Backfill)]
pub(crate) struct BackfillDetail {
    /// The `topic` setting of each table. Earlier releases did not record them.
    pub routes: Option<Vec<String>>,
    pub selection: Option<BackfillSelection>,
}

/// The arguments that select a backfill's events.
///
/// A run resumes an earlier one only if the stored JSON is equal, so a new field must be omitted
/// while it has its default.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct BackfillSelection {
    pub tables: Vec<String>,
    pub topic: Option<String>,
    pub keys: Vec<String>,
    pub from_key: Option<String>,
    pub to_key: Option<String>,
    pub ids: Vec<String>,
    pub from_revision: Option<String>,
    pub to_revision: Option<String>,
    pub since: Option<String>,
    pub until: Option<String>,
    pub time_column: Option<String>,
    pub not_streamed: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub include_skipped: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub include_dead_letters: bool,
}

#[apply(detail_of)]
/// Written by the command `prune` if it has deleted rows. The worker's own
/// pruning writes none.
#[action(Prune)]
pub(crate) struct PruneDetail {
    /// The time before which all deleted rows were committed.
    pub before: Option<String>,
    pub rows: u64,
    pub partitions: Vec<String>,
    /// Only earlier releases have written these two, because they deleted rows without proof.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub without_record: Option<u64>,
    /// Why the rows were deleted without proof.
    pub unchecked: Option<String>,
}

#[apply(detail_of)]
/// Written by `unverified --release`, which lets `prune` delete rows that could not be verified.
#[action(ReleaseUnverified)]
pub(crate) struct ReleaseUnverifiedDetail {
    pub reason: Option<String>,
    pub count: u64,
    /// The first events, as `unverified --json` lists them.
    pub events: Value,
    pub selection: ReleaseSelection,
}

/// The arguments that select the released events.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ReleaseSelection {
    pub table: Option<String>,
    pub id: Vec<String>,
    pub verdict: Vec<String>,
    /// Whether it releases the rows that can no longer be compared, instead of listed events.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub incomparable: bool,
}

#[apply(detail_of)]
/// Written by `unverified --release --verdict not_streamed`, in addition to its other record.
#[action(ReleaseNotStreamed)]
pub(crate) struct ReleaseNotStreamedDetail {
    /// The growth of `outbox_tailer.not_streamed`, which is negative.
    pub rows_not_streamed: i64,
}
