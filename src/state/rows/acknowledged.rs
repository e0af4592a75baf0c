//! Determines which stored rows are certainly in Kafka, so that `prune` may delete them.
//!
//! A row is proven when both conditions hold:
//!
//! - **The stream must have included the row.** Its [standing](super::standing::Standing) says so, it matches a row filter, and
//!   it is not in a partition that already had rows when the worker first saw it. `xmin` cannot
//!   show this, because an UPDATE or a rewriting ALTER gives an old row a new one.
//! - **Its transaction ended before a watermark that the slot has confirmed** (see
//!   [`crate::state::rows::watermark`]).
//!
//! `prune` applies further rules, and compares the rows with Kafka.

use std::{collections::BTreeMap, time::Duration};

use tokio_postgres::Client;

use super::condition::Condition;
use super::watermark::Watermark;
use crate::config::TableConfig;
use crate::core::Lsn;
use crate::error::{Error, Refusal, Result};
use crate::postgres::Query;
use crate::postgres::catalog::{delayed, descriptor::Descriptor, members::MemberSql};
use crate::state::slot::diagnosis::StartProblem;
use crate::state::slot::position::{self, PositionRow};
use crate::state::slot::snapshot::{SnapshotScope, StateSnapshot};

/// A replication slot and its position row, which have passed the start check.
#[derive(Debug, Clone)]
pub(crate) struct SlotState {
    pub slot: String,
    pub row: PositionRow,
    /// The slot's `confirmed_flush_lsn`, which never exceeds the position or the witness record.
    pub confirmed: Lsn,
}

impl SlotState {
    /// Returns the name and the position row of every other slot that streams one of this slot's tables.
    pub(crate) async fn others(&self, client: &Client) -> Result<Vec<(String, PositionRow)>> {
        let mut others = Vec::new();
        for name in position::other_slots(client, &self.slot).await? {
            let row = position::read(client, &name).await?;
            let row = row.filter(|row| row.descriptor.shares_table(&self.row.descriptor));
            others.extend(row.map(|row| (name, row)));
        }
        Ok(others)
    }

    /// Reads one slot. Fails if it is missing, is invalidated, has a gap, or its worker has halted
    /// because of possible data loss.
    pub(crate) async fn find(client: &Client, name: &str) -> Result<Self> {
        let snapshot = StateSnapshot::read(client, name, SnapshotScope::default()).await?;
        for problem in snapshot.problems() {
            if !matches!(problem, StartProblem::Recorded(_)) {
                return Err(problem.error());
            }
        }
        let found = snapshot
            .row
            .zip(snapshot.slot.and_then(|slot| slot.confirmed));
        let (row, confirmed) = found.ok_or_else(|| {
            Error::bug("the start check passed although the replication slot or its position row is missing")
        })?;
        if let Some(refusal) = &row.refusal
            && let Some(kind) = refusal.kind()
            // These refusals concern an event after the position, and cast no doubt on earlier ones.
            && !matches!(kind, Refusal::Poison | Refusal::Columns | Refusal::Fence)
        {
            let halted = format!(
                "the worker of replication slot {name} has halted: {}",
                refusal.message()
            );
            return Err(Error::refusal(kind, halted));
        }
        Ok(Self {
            slot: name.to_owned(),
            row,
            confirmed,
        })
    }
}

/// A relation that stores rows: an unpartitioned outbox table, or a leaf partition of one.
#[derive(Debug, Clone)]
pub(crate) struct Heap {
    pub oid: u32,
    /// The OID of the outbox table, under which `outbox_tailer.not_streamed` records ids.
    pub root: u32,
    /// The relation's name, quoted for SQL.
    pub name: String,
    /// The relation's size in pages.
    pub pages: u32,
    /// The file that had this size. A rewrite creates another one.
    pub filenode: Option<u32>,
    /// The partition's key in the publication definition, or `None` for an unpartitioned table.
    leaf: Option<String>,
    /// The SQL condition, never NULL, for a row that is meant for later.
    pub is_delayed: Condition,
}

impl Heap {
    /// Returns the heaps of an outbox table, ordered by name. Fails if the table does not exist.
    pub(crate) async fn of(
        client: &impl Query,
        table: &TableConfig,
        now: &Descriptor,
    ) -> Result<Vec<Self>> {
        let name = table.name();
        let missing = || Error::usage(table.not_found());
        let root = now.table(&name).ok_or_else(missing)?;
        let leaves: BTreeMap<_, _> = now
            .partitions_of(&name)
            .filter_map(|(oid, key, leaf)| (leaf.kind == "r").then_some((oid, key.to_owned())))
            .collect();
        let oids = if root.kind == "p" {
            leaves.keys().collect()
        } else {
            vec![&root.oid]
        };
        let sql = "SELECT oid, oid::regclass::text, pg_relation_filenode(oid), pg_relation_size(oid) / current_setting('block_size')::bigint
                   FROM pg_class WHERE oid = ANY ($1::oid[]) ORDER BY 2";
        let rows = client
            .rows("read the partitions of the outbox table", sql, &[&oids])
            .await?;
        let members = MemberSql::read(client, table).await?;
        let is_delayed = delayed::condition(client, table, &members).await?;
        let heap = |(oid, name, filenode, pages): (_, _, _, Option<i64>)| {
            Ok(Heap {
                oid,
                root: root.oid,
                name,
                pages: pages.ok_or_else(missing)?.try_into().unwrap_or(u32::MAX),
                filenode,
                leaf: leaves.get(&oid).cloned(),
                is_delayed: is_delayed.as_ref().map_or(Condition::FALSE, Condition::new),
            })
        };
        rows.into_iter().map(heap).collect()
    }

    /// Returns whether the slot must have streamed every row of this heap, except those recorded as
    /// not streamed.
    pub(crate) fn is_traced(&self, accepted: &PositionRow, now: &Descriptor) -> bool {
        let is_traced = |leaf: &String| {
            now.leaves
                .get(leaf)
                .is_some_and(|now| accepted.traces(leaf, now))
        };
        accepted.descriptor.by_oid(self.root).is_some() && self.leaf.iter().all(is_traced)
    }

    /// Returns whether the rows have moved to another file since the heap was read.
    pub(crate) async fn is_rewritten(&self, client: &impl Query) -> Result<bool> {
        let sql = "SELECT pg_relation_filenode($1::oid) IS DISTINCT FROM $2::oid";
        let what = "read the filenode of the outbox table";
        client.one(what, sql, &[&self.oid, &self.filenode]).await
    }

    pub(crate) fn is_partition(&self) -> bool {
        self.leaf.is_some()
    }
}

/// The data needed to decide whether a stored row is certainly in Kafka.
#[derive(Debug, Clone)]
pub(crate) struct DeliveryProof {
    pub watermark: Watermark,
    slots: Vec<SlotState>,
}

impl DeliveryProof {
    /// Returns `None` if no watermark is both older than `retention` and confirmed by all the
    /// slots.
    pub(crate) async fn new(
        client: &Client,
        slots: &[SlotState],
        retention: Duration,
    ) -> Result<Option<Self>> {
        let confirmed = slots
            .iter()
            .map(|state| state.confirmed.min(state.row.confirmed));
        let Some(confirmed) = confirmed.min() else {
            return Ok(None);
        };
        let Some(watermark) = Watermark::find(client, &slots[0].slot, confirmed, retention).await?
        else {
            return Ok(None);
        };
        Ok(Some(Self {
            watermark,
            slots: slots.to_vec(),
        }))
    }

    /// Returns whether the stream must have included every row of the heap, except those recorded
    /// as not streamed.
    ///
    /// The caller must hold a lock that has kept the heap from being reattached since `now` was
    /// read.
    pub(crate) fn covers(&self, heap: &Heap, now: &Descriptor) -> bool {
        // `now` has only the row filters of the first slot's publication.
        now.by_oid(heap.root)
            .is_some_and(|root| self.slots[0].row.carries(root))
            && self
                .slots
                .iter()
                .all(|state| heap.is_traced(&state.row, now))
    }
}
