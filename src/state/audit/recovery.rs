//! The details of the actions that concern a gap in the stream, or a topic that has lost records.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::detail::detail_of;
use crate::core::fork::Fork;
use crate::postgres::apply;

#[apply(detail_of)]
/// Written by `accept-gap` together with the new position. `--json` prints it too.
#[action(AcceptGap)]
pub(crate) struct AcceptGapDetail {
    /// The cause of the gap.
    pub gap: String,
    pub from: String,
    pub to: String,
    pub rows_not_streamed: u64,
    pub reason: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_messages: Option<MessageGap>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub departed_partitions: Option<String>,
}

/// The prefixes whose messages after an LSN might not have been published.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MessageGap {
    pub prefixes: Vec<String>,
    pub after: String,
}

#[apply(detail_of)]
/// Written by a worker before an automatic recovery publishes. `recover.max_per_day` counts these.
#[action(RecoverStart)]
pub(crate) struct RecoverStartDetail {
    pub instance: String,
    pub why: Option<String>,
    /// The number of events to publish.
    pub missing: u64,
}

#[apply(detail_of)]
/// Written together with the new position by `recover`, an automatic recovery, and the commands
/// that use it: `cutover --after-id` and `handover --accept`.
///
/// The untyped fields are parts of the report of `recover --json`, which only operators read.
#[action(Recover)]
pub(crate) struct RecoverDetail {
    pub position: Option<String>,
    pub position_before: Option<String>,
    pub why: Option<String>,
    pub published: u64,
    pub expired_events: u64,
    pub superseded: u64,
    pub since: Option<String>,
    pub assumed_delivered: u64,
    pub rows_not_streamed: u64,
    pub doubts: Value,
    pub dropped_tables: Vec<String>,
    pub lost_messages: Value,
    pub automatic: bool,
    /// The first ranges of missing revisions.
    pub missing: Value,
}

#[apply(detail_of)]
/// Written by a recovery before it publishes, even if it has found no fork: see
/// [`crate::state::slot::forks`].
#[action(Fork)]
pub(crate) struct ForkDetail {
    #[serde(flatten)]
    pub discovery: ForkDiscovery,
    pub forks: Vec<Fork>,
}

/// The state of the server when forks were found. While it is unchanged, no further history can have been lost.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ForkDiscovery {
    pub system_identifier: String,
    pub timeline: u32,
    pub server_started_ms: i64,
    /// A dump can be restored without a restart; that changes this OID.
    pub position_table: u32,
    /// The witness record's epoch, which a worker on another copy of the database increases.
    pub witness_epoch: i64,
}

#[apply(detail_of)]
/// Written by `init --accept-lost-topic`.
#[action(AcceptLostTopic)]
pub(crate) struct AcceptLostTopicDetail {
    pub topic: String,
}
