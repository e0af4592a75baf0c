//! The details of the actions that take an outbox over, hand it back, or move it to another server.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::detail::detail_of;
use super::owed::OwedCounts;
use crate::postgres::{apply, catalog::descriptor::Descriptor};

#[apply(detail_of)]
/// Written by `adopt` while the slot still belongs to the Debezium connector.
#[action(Adopt)]
pub(crate) struct AdoptDetail {
    /// The barrier LSN.
    pub fence: String,
    /// The worker's publication when the barrier was taken.
    pub accepted: Option<Descriptor>,
    /// The connector's publication at that time.
    pub publication: Option<PublicationVersion>,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PublicationVersion {
    pub name: String,
    /// A fingerprint of its catalog rows, or `None` if it does not exist.
    pub version: Option<String>,
}

#[apply(detail_of)]
/// Written by `adopt` and `init --adopt-slot`, together with the position row of an existing slot.
#[action(AdoptSlot)]
pub(crate) struct AdoptSlotDetail {
    pub confirmed_lsn: String,
    /// The slot that this one was split off. Queries test whether the key exists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub split_from: Option<String>,
    /// The undelivered events and lost topics that it has taken over from that slot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owed: Option<OwedCounts>,
    pub rows_not_streamed: u64,
}

#[apply(detail_of)]
/// Written by `cutover` together with its trigger, and by `cutover --after-id` before it publishes.
#[action(Cutover)]
pub(crate) struct CutoverDetail {
    /// The column that marks each row's publisher, or that `after_id` refers to.
    pub column: Option<String>,
    /// The last id that the poller has published. Queries test whether the key exists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after_id: Option<String>,
    /// The lowest transaction id that a row up to `after_id` appeared to have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_xid: Option<i64>,
    /// The number of delivered rows that the comparison has found without a record, and of those
    /// that `--leave-unpublished` has selected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rows_not_streamed: Option<u64>,
    /// The cutover LSN, if there is a trigger.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fence: Option<String>,
    /// The command-line options that identified the pollers' flag column.
    pub flag: Option<String>,
    /// Whether the pollers' partitioner assigns keys to different partitions than the worker's.
    pub keys_move: bool,
    pub counted_deletes: Option<DeleteBaseline>,
}

/// The deletes that PostgreSQL had counted at a cutover: see [`crate::state::rows::deletes`].
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DeleteBaseline {
    /// Identifies the period that the statistics cover.
    pub period: Option<String>,
    /// The deleted rows, by the OID of the table or partition.
    pub rows: Option<BTreeMap<String, i64>>,
}

#[apply(detail_of)]
/// Written by `cutover --for-good`, in the transaction that removes the trigger.
#[action(CutoverForGood)]
pub(crate) struct CutoverForGoodDetail {}

#[apply(detail_of)]
/// Written by `handback`, in the transaction that deletes the position row.
#[action(Handback)]
pub(crate) struct HandbackDetail {
    pub owed: OwedCounts,
}

#[apply(detail_of)]
/// Written twice by `handover --seal`: to stop the worker, and when everything is delivered.
#[action(Seal)]
pub(crate) struct SealDetail {
    /// A checksum of each table's rows, by table name. The first record has none.
    pub held: Option<BTreeMap<String, String>>,
}

#[apply(detail_of)]
/// Written by `handover --seal` if it finds late events, so that the worker publishes them.
#[action(Unseal)]
pub(crate) struct UnsealDetail {}

#[apply(detail_of)]
/// Written by `handover --accept` on the new server, if its slot holds every event since the seal.
#[action(Handover)]
pub(crate) struct HandoverDetail {
    pub position: String,
    pub owed: OwedCounts,
}
