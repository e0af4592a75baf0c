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

use std::time::Duration;

use tokio_postgres::Client;

use crate::config::TableConfig;
use crate::error::Result;
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::row_filters::RowFilters;
use crate::state::heap::Heap;
use crate::state::position::PositionRow;
use crate::state::slot_state::SlotState;
use crate::state::standing::{Standing, Standings};
use crate::state::verification::VerifiedTable;
use crate::state::watermark::Watermark;
use crate::state::{unverified, verification};

/// The data needed to decide whether a stored row is certainly in Kafka.
#[derive(Debug, Clone)]
pub(crate) struct DeliveryProof {
    pub watermark: Watermark,
    slots: Vec<String>,
    accepted: Vec<PositionRow>,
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
        let Some(first) = slots.first() else {
            return Ok(None);
        };
        let confirmed = slots
            .iter()
            .map(|slot_state| slot_state.confirmed.min(slot_state.row.confirmed))
            .min();
        let confirmed = confirmed.unwrap_or(first.confirmed);
        let Some(watermark) = Watermark::find(client, &first.slot, confirmed, retention).await?
        else {
            return Ok(None);
        };
        let publications: Vec<&str> = slots
            .iter()
            .map(|slot_state| &*slot_state.row.publication)
            .collect();
        Ok(Some(DeliveryProof {
            watermark,
            slots: slots
                .iter()
                .map(|slot_state| slot_state.slot.clone())
                .collect(),
            accepted: slots
                .iter()
                .map(|slot_state| slot_state.row.clone())
                .collect(),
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
        let mut rows = Vec::new();
        for slot in &self.slots {
            rows.push(verification::read(client, slot).await?);
        }
        if !is_configured && rows.iter().all(Option::is_none) {
            return Ok(None);
        }
        let mut slots_with_problems = Vec::new();
        for (slot, row) in self.slots.iter().zip(&rows) {
            slots_with_problems.extend(
                row.as_ref()
                    .and_then(|row| row.status.problem())
                    .map(|_| slot.clone()),
            );
        }
        let cursors = rows.into_iter().zip(&self.accepted).map(|(row, position)| {
            let cursor = row.map(|row| row.cursor);
            cursor
                .filter(|cursor| cursor.system_identifier == position.system_identifier)
                .unwrap_or_default()
        });
        let cursors = Vec::from_iter(cursors);
        let is_verified = |table: &VerifiedTable| {
            let mut slots = cursors.iter().zip(&self.accepted);
            slots.all(|(cursor, position)| {
                let mut streamed = position.descriptor.tables.values().flatten();
                cursor.tables.contains(table) || !streamed.any(|streamed| streamed.oid == table.oid)
            })
        };
        let tables = cursors[0]
            .tables
            .iter()
            .filter(|table| is_verified(table))
            .cloned()
            .collect();
        // A slot without a pass has no verified tables.
        let passed = cursors.iter().filter(|cursor| !cursor.tables.is_empty());
        let verified_before = passed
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
        let root = now
            .tables
            .values()
            .flatten()
            .find(|table| table.oid == heap.root);
        let first = self.accepted.first();
        first
            .zip(root)
            .is_some_and(|(first, root)| first.carries(root))
            && self
                .accepted
                .iter()
                .all(|accepted| heap.is_traced(accepted, now))
    }

    /// Returns an SQL condition, never NULL, that row `r` of a table is in Kafka. It is valid only
    /// for the heaps that [`Self::covers`] accepts.
    pub(crate) async fn proven(
        &self,
        client: &Client,
        table: &TableConfig,
        oid: u32,
    ) -> Result<String> {
        let slots = Vec::from_iter(self.slots.iter().map(String::as_str));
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
