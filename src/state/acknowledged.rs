//! Determines which stored rows are certainly in Kafka, so that `prune` may delete them.
//!
//! A row is proven when both conditions hold:
//!
//! - **The stream must have included the row.** Its id is not recorded as not streamed (rows older
//!   than the slot or than
//!   their table's addition, rows of an accepted gap) or as skipped, and it is not in a partition
//!   that already had rows when
//!   the worker first saw it. In a table shared with pollers, the row is stream-owned or a poller
//!   has delivered it. `xmin`
//!   cannot show this, because an UPDATE or a rewriting ALTER gives an old row a new one.
//! - **Its transaction ended before a watermark that the slot has confirmed** (see
//!   [`crate::state::watermark`]).
//!
//! With continuous verification, `prune` also requires that a pass has found the row's record.

use std::time::Duration;

use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, GenericClient};

use crate::catalog::descriptor::Descriptor;
use crate::catalog::row_filters::RowFilters;
use crate::error::{Error, Refusal, Result};
use crate::ownership::OwnerColumn;
use crate::postgres::sql_error;
use crate::state::heap::Heap;
use crate::state::not_streamed::is_recorded;
use crate::state::position::PositionRow;
use crate::state::slot_state::SlotState;
use crate::state::verification::VerifiedTable;
use crate::state::watermark::Watermark;
use crate::state::{audit, quarantine, unverified, verification};

/// The data needed to decide whether a stored row is certainly in Kafka.
#[derive(Debug, Clone)]
pub(crate) struct DeliveryProof {
    pub watermark: Watermark,
    slots: Vec<String>,
    /// The ids of the skipped events and of the quarantined events whose content is kept only in
    /// the database.
    skipped: Vec<String>,
    accepted: Vec<PositionRow>,
    /// The row filters of all the slots' publications. A row that matches none of them was never
    /// published.
    filters: RowFilters,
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
        let mut skipped = Vec::new();
        for slot_state in slots {
            skipped.extend(
                audit::skips(client, &slot_state.slot)
                    .await?
                    .into_iter()
                    .map(|(_, id)| id),
            );
            skipped.extend(
                quarantine::stored_ids(client, &slot_state.slot)
                    .await?
                    .into_iter()
                    .map(|(_, id)| id),
            );
        }
        Ok(Some(DeliveryProof {
            watermark,
            slots: slots
                .iter()
                .map(|slot_state| slot_state.slot.clone())
                .collect(),
            skipped,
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

    /// Returns an SQL condition, never NULL, that row `r` of the heap is in Kafka. It is valid only
    /// if [`Self::covers`] is true.
    pub(crate) fn proven(&self, heap: &Heap) -> String {
        let id = &heap.id;
        let settled = heap
            .owner_column
            .as_ref()
            .map_or("true".to_owned(), OwnerColumn::is_settled);
        let is_unverified = if self.excludes_unverified {
            unverified::is_listed("ANY ($1::text[])", "$2::oid", id)
        } else {
            "false".to_owned()
        };
        // Skipped ids are in the type's output format, which for some types differs from a cast to
        // text.
        format!(
            "({} AND {} AND {settled} AND {id} IS NOT NULL AND format('%s', {id}) <> ALL ($3::text[]) AND NOT {} AND NOT {is_unverified})",
            self.watermark.covers("r"),
            self.filters.condition(heap.root),
            is_recorded("ANY ($1::text[])", "$2::oid", id)
        )
    }

    /// Returns the parameters of the condition from [`Self::proven`].
    pub(crate) fn parameters<'a>(&'a self, heap: &'a Heap) -> [&'a (dyn ToSql + Sync); 3] {
        [&self.slots, &heap.root, &self.skipped]
    }
}

impl Heap {
    /// Fails if the id column's current type would print an id in `outbox_tailer.not_streamed`
    /// differently.
    ///
    /// After a change to uuid, for example, an id recorded in upper case would no longer match its
    /// row.
    pub(crate) async fn check_recorded_ids(
        &self,
        client: &impl GenericClient,
        proof: &DeliveryProof,
    ) -> Result<()> {
        let sql = format!(
            "SELECT n.event_id FROM outbox_tailer.not_streamed n
             WHERE n.slot = ANY ($1::text[]) AND n.table_oid = $2::oid
               AND n.event_id::{}::text IS DISTINCT FROM n.event_id LIMIT 1",
            self.id_type
        );
        let mismatch = client.query_opt(&sql, &[&proof.slots, &self.root]).await;
        let another = |id: &str| {
            Error::refusal(
                Refusal::Columns,
                format!(
                    "column {} of {} now has type {}, which does not preserve the text of the ids in outbox_tailer.not_streamed{id}: rows that were never streamed cannot be identified",
                    self.id_name, self.name, self.id_type
                ),
            )
        };
        match mismatch {
            Ok(None) => Ok(()),
            Ok(Some(row)) => Err(another(&format!(", such as {}", row.get::<_, String>(0)))),
            // SQLSTATE class 22 (data exception): a recorded id is not a valid value of the type.
            Err(e) if e.code().is_some_and(|code| code.code().starts_with("22")) => {
                Err(another(""))
            }
            Err(e) => Err(sql_error("could not read outbox_tailer.not_streamed", e)),
        }
    }
}
