//! The details of the actions that create, change and remove a slot's setup.
//!
//! Wherever a detail has `rows_not_streamed`, that is the growth of `outbox_tailer.not_streamed`.
//! Their sum estimates a number of entries that is too large to count. `expired_events` are summed too.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::detail::detail_of;
use super::owed::OwedCounts;
use crate::config::SenderChoice;
use crate::kafka::reading::offsets::checks::Destination;
use crate::postgres::apply;

#[apply(detail_of)]
/// Written by `init` together with the position row, before the slot exists.
#[action(Init)]
pub(crate) struct InitDetail {
    pub lsn: String,
    pub rows_not_streamed: i64,
    pub rows_published: u64,
    pub expired_events: u64,
}

#[apply(detail_of)]
/// Written by `init` once it has created the slot.
#[action(InitDone)]
pub(crate) struct InitDoneDetail {
    /// Where the stream begins. A run that completes an interrupted one does not know that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lsn: Option<String>,
}

#[apply(detail_of)]
/// Written by `init --start-over`, once the old slot is gone.
#[action(StartOver)]
pub(crate) struct StartOverDetail {
    pub position: Option<String>,
    pub slot_confirmed: Option<String>,
    /// The number of events that were discarded with the slot, if it could be read.
    pub undelivered: Option<u64>,
    pub owed: OwedCounts,
}

#[apply(detail_of)]
/// Written by `init`, in the transaction that adds tables to the publication.
#[action(AddTable)]
pub(crate) struct AddTableDetail {
    pub tables: Vec<String>,
    pub rows_not_streamed: i64,
    pub rows_published: u64,
    pub expired_events: u64,
}

#[apply(detail_of)]
/// Written by `init` when it removes a table. It ends the table's earlier skips.
#[action(RemoveTable)]
pub(crate) struct RemoveTableDetail {
    pub table: String,
    pub owed: OwedCounts,
    pub rows_not_streamed: i64,
}

#[apply(detail_of)]
/// Written by a worker or `init` when it accepts a table's new name. The slot can still have rows with the old one.
#[action(RenameTable)]
pub(crate) struct RenameTableDetail {
    pub oid: u32,
    pub old: String,
    pub new: String,
}

#[apply(detail_of)]
/// Written by `init` when it adds a prefix of logical decoding messages.
#[action(AddPrefix)]
pub(crate) struct AddPrefixDetail {
    pub prefix: String,
    /// The position after which its messages are published.
    pub from: String,
}

#[apply(detail_of)]
/// Written by `init` when it removes a prefix.
#[action(RemovePrefix)]
pub(crate) struct RemovePrefixDetail {
    pub prefix: String,
    pub abandoned_messages: u64,
    pub owed: OwedCounts,
}

#[apply(detail_of)]
/// Written by `init` for each batch of existing rows that it has published: see
/// [`crate::state::undelivered::not_streamed::published_rows`].
#[action(PublishExisting)]
pub(crate) struct PublishExistingDetail {
    #[serde(flatten)]
    pub destination: Destination,
}

#[apply(detail_of)]
/// Written by `init --accept-kafka`.
#[action(AcceptKafka)]
pub(crate) struct AcceptKafkaDetail {
    pub cluster: String,
    /// The partition count, by topic.
    pub partitions: BTreeMap<String, i32>,
}

#[apply(detail_of)]
/// Written by `init --accept-kafka` if the partitioner has changed, and with a new position row if
/// that is not the default one.
#[action(Partitioner)]
pub(crate) struct PartitionerDetail {
    /// The partitioners that the slot has used. The last is the current one.
    pub used: Vec<String>,
}

#[apply(detail_of)]
/// Written by the command that creates a stream, before the position row, if it chooses the sender.
#[action(Sender)]
pub(crate) struct SenderDetail {
    pub choice: Option<SenderChoice>,
}

#[apply(detail_of)]
/// Written by `init` when it accepts topics, formats or another cluster, and with a new position
/// row: see [`crate::state::slot::position::destinations`].
#[action(Destinations)]
#[derive(Clone, PartialEq)]
pub(crate) struct Destinations {
    /// The accepted route, by entry.
    pub routes: BTreeMap<String, String>,
    /// The last change, by entry.
    pub changes: BTreeMap<String, AcceptedChange>,
    /// The accepted format, by entry. Earlier releases recorded none.
    pub formats: BTreeMap<String, String>,
    pub format_changes: BTreeMap<String, AcceptedChange>,
    /// Rows of older transactions were published to another cluster.
    pub cluster_since_xid: Option<i64>,
}

/// A change of an entry's route or format.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct AcceptedChange {
    /// The routes or formats that were accepted before, as far as they are known.
    pub earlier: BTreeSet<String>,
    /// The next transaction id when the change was accepted.
    pub xid: i64,
    /// The worker session that had last acquired the position row by then.
    pub instance: Option<String>,
}

#[apply(detail_of)]
/// Written by `drop`, before it drops the slot.
#[action(Drop)]
pub(crate) struct DropDetail {
    /// The slot's confirmed LSN with `--keep-slot`, which leaves the next three fields empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slot_kept_at: Option<String>,
    pub position: Option<String>,
    pub undelivered: Option<u64>,
    /// Why the undelivered events could not be counted.
    pub doubt: Option<String>,
    pub reason: String,
    pub owed: OwedCounts,
}
