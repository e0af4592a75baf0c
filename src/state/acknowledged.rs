//! Determines which stored rows are certainly in Kafka, so that `prune` may delete them.
//!
//! A row is proven when both conditions hold:
//!
//! - **The stream must have included the row.** Its [`Standing`] says so, it matches a row filter, and
//!   it is not in a partition that already had rows when the worker first saw it. `xmin` cannot
//!   show this, because an UPDATE or a rewriting ALTER gives an old row a new one.
//! - **Its transaction ended before a watermark that the slot has confirmed** (see
//!   [`crate::state::watermark`]).
//!
//! With continuous verification, `prune` also requires that a pass has found the row's record.

use std::{collections::BTreeMap, time::Duration};

use tokio_postgres::Client;

use super::diagnosis::StartProblem;
use super::position::{self, PositionRow};
use super::snapshot::{SnapshotScope, StateSnapshot};
use super::standing::{Standing, Standings};
use super::unverified;
use super::verification::{self, VerificationCursor, VerifiedTable};
use super::watermark::Watermark;
use crate::config::TableConfig;
use crate::core::Lsn;
use crate::error::{Error, Refusal, Result};
use crate::postgres::Query;
use crate::postgres::catalog::{
    delayed, descriptor::Descriptor, members::MemberSql, row_filters::RowFilters,
};

/// A replication slot and its position row, which have passed the start check.
#[derive(Debug, Clone)]
pub(crate) struct SlotState {
    pub slot: String,
    pub row: PositionRow,
    /// The slot's `confirmed_flush_lsn`, which never exceeds the position or the witness record.
    pub confirmed: Lsn,
}

impl SlotState {
    /// Reads the configured slot and every other slot that streams one of its tables. Fails if
    /// [`Self::find`] fails for any.
    pub(crate) async fn all(client: &Client, slot: &str) -> Result<Vec<Self>> {
        let mut all = vec![Self::find(client, slot).await?];
        let sql = "SELECT slot FROM outbox_tailer.position WHERE slot <> $1 ORDER BY slot";
        for name in client
            .rows::<String>("read the position rows", sql, &[&slot])
            .await?
        {
            let row = position::read(client, &name).await?;
            if row.is_some_and(|row| row.descriptor.shares_table(&all[0].row.descriptor)) {
                all.push(Self::find(client, &name).await?);
            }
        }
        Ok(all)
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
    /// The partition's key in the publication definition, or `None` for an unpartitioned table.
    leaf: Option<String>,
    /// The SQL condition, never NULL, for a row that is meant for later.
    pub is_delayed: String,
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
        let sql = "SELECT oid, oid::regclass::text, pg_relation_size(oid) / current_setting('block_size')::bigint
                   FROM pg_class WHERE oid = ANY ($1::oid[]) ORDER BY 2";
        let rows = client
            .rows("read the partitions of the outbox table", sql, &[&oids])
            .await?;
        let members = MemberSql::read(client, table).await?;
        let is_delayed = delayed::condition(client, table, &members).await?;
        let heap = |(oid, name, pages): (_, _, Option<i64>)| {
            Ok(Heap {
                oid,
                root: root.oid,
                name,
                pages: pages.ok_or_else(missing)?.try_into().unwrap_or(u32::MAX),
                leaf: leaves.get(&oid).cloned(),
                is_delayed: is_delayed.as_deref().unwrap_or("false").to_owned(),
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

    pub(crate) fn is_partition(&self) -> bool {
        self.leaf.is_some()
    }
}

/// The data needed to decide whether a stored row is certainly in Kafka.
#[derive(Debug, Clone)]
pub(crate) struct DeliveryProof {
    pub watermark: Watermark,
    slots: Vec<SlotState>,
    /// The row filters of all the slots' publications. A row that matches none of them was never
    /// published.
    pub filters: RowFilters,
    /// Whether the rows in `outbox_tailer.unverified` are unproven.
    excludes_unverified: bool,
}

/// How continuous verification restricts a proof.
pub(crate) struct VerifiedRows {
    /// The tables that every slot has verified.
    pub tables: Vec<VerifiedTable>,
    /// Whether the proof would cover newer rows without verification.
    pub is_behind: bool,
    /// The slots that have events which need an operator.
    pub slots_with_problems: Vec<String>,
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
        let publications = Vec::from_iter(slots.iter().map(|state| &*state.row.publication));
        Ok(Some(Self {
            watermark,
            slots: slots.to_vec(),
            filters: RowFilters::read(client, &publications).await?,
            excludes_unverified: false,
        }))
    }

    /// Restricts the proof to the rows that every slot has verified, if any of them verifies or
    /// `is_configured`. The database decides, so that a command with another configuration file
    /// cannot delete unverified rows.
    pub(crate) async fn require_verification(
        &mut self,
        client: &Client,
        is_configured: bool,
    ) -> Result<Option<VerifiedRows>> {
        let mut is_required = is_configured;
        let mut slots_with_problems = Vec::new();
        let mut cursors = Vec::new();
        for SlotState { slot, row, .. } in &self.slots {
            let mut cursor = VerificationCursor::default();
            if let Some(found) = verification::read(client, slot).await? {
                is_required = true;
                if found.status.problem().is_some() {
                    slots_with_problems.push(slot.clone());
                }
                if found.cursor.system_identifier == row.system_identifier {
                    cursor = found.cursor;
                }
            }
            cursors.push(cursor);
        }
        if !is_required {
            return Ok(None);
        }
        let mut tables = cursors[0].tables.clone();
        for (cursor, state) in cursors.iter().zip(&self.slots) {
            tables.retain(|table| {
                cursor.tables.contains(table) || state.row.descriptor.by_oid(table.oid).is_none()
            });
        }
        // A slot without a pass has no verified tables.
        cursors.retain(|cursor| !cursor.tables.is_empty());
        let verified_before = cursors
            .iter()
            .map(|cursor| cursor.verified_before)
            .min()
            .unwrap_or(0);
        let is_behind = verified_before < self.watermark.xid;
        self.watermark.xid = self.watermark.xid.min(verified_before);
        self.excludes_unverified = true;
        Ok(Some(VerifiedRows {
            tables,
            is_behind,
            slots_with_problems,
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

    /// Returns an SQL condition, never NULL, that row `r` of a table is in Kafka. It is valid only
    /// for the heaps that [`Self::covers`] accepts.
    pub(crate) async fn proven(
        &self,
        client: &Client,
        table: &TableConfig,
        oid: u32,
    ) -> Result<String> {
        let slots = Vec::from_iter(self.slots.iter().map(|state| &*state.slot));
        let standings = Standings::read(client, &slots, table, oid).await?;
        if let Some(entries) = &standings.not_streamed {
            entries.check_ids(client, &table.name()).await?;
        }
        let is_delivered = standings.any("true", |standing| match standing {
            Standing::Acknowledged | Standing::Polled | Standing::DeadLetter => true,
            Standing::Parked
            | Standing::Skipped
            | Standing::PartialDeadLetter
            | Standing::Pollers
            | Standing::NotStreamed
            | Standing::Bypassed
            | Standing::Unproven
            | Standing::Disputed => false,
        });
        let id = &standings.event.id;
        let is_unverified = match self.excludes_unverified {
            true => unverified::is_listed(&slots, oid, id),
            false => "false".to_owned(),
        };
        Ok(format!(
            "({} AND {} AND {id} IS NOT NULL AND {is_delivered} AND NOT {is_unverified})",
            self.watermark.covers("r"),
            self.filters.condition(oid),
        ))
    }
}
