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
use crate::state::watermark::Watermark;
use crate::state::{audit, quarantine};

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
                quarantine::ids(client, &slot_state.slot, true)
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
        // Skipped ids are in the type's output format, which for some types differs from a cast to
        // text.
        format!(
            "({} AND {} AND {settled} AND r.{id} IS NOT NULL AND format('%s', r.{id}) <> ALL ($3::text[]) AND NOT {})",
            self.watermark.covers("r"),
            self.filters.condition(heap.root),
            is_recorded("ANY ($1::text[])", "$2::oid", &format!("r.{id}"))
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
                    self.id, self.name, self.id_type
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
