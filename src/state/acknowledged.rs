//! Which stored rows are in Kafka for certain: what `prune` may delete.
//!
//! A row is proven when two things hold.
//!
//! - **The stream must have carried it.** Its id is not on record (rows older than the slot or than
//!   their table's part in it, rows of an accepted gap, skipped events), and it does not lie in a
//!   partition that held rows when it was first seen. Where pollers have a part in the table, the row says
//!   that it is ours, or a poller has delivered it. `xmin` tells nothing here: an UPDATE or a
//!   rewriting ALTER gives an old row a new one.
//! - **Its transaction had ended before a watermark that the slot has confirmed** (see [`crate::state::watermark`]).

use std::time::Duration;

use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, GenericClient};

use crate::catalog::descriptor::Descriptor;
use crate::catalog::row_filters::RowFilters;
use crate::error::{Error, Refusal, Result};
use crate::ownership::OwnerColumn;
use crate::postgres::sql_error;
use crate::state::carrier::Carrier;
use crate::state::heap::Heap;
use crate::state::not_streamed::is_on_record;
use crate::state::position::PositionRow;
use crate::state::watermark::Watermark;
use crate::state::{aside, audit};

/// What the rule is applied with.
#[derive(Debug, Clone)]
pub(crate) struct Proof {
    pub watermark: Watermark,
    slots: Vec<String>,
    /// Events that an operator has given up, and those that wait for one.
    skipped: Vec<String>,
    accepted: Vec<PositionRow>,
    /// With several slots each has carried its part; what is in none of them was never published.
    filters: RowFilters,
}

impl Proof {
    /// `None` while no watermark is old enough and confirmed.
    pub(crate) async fn new(
        client: &Client,
        carriers: &[Carrier],
        retention: Duration,
    ) -> Result<Option<Self>> {
        let Some(first) = carriers.first() else { return Ok(None) };
        let confirmed = carriers.iter().map(|carrier| carrier.confirmed.min(carrier.row.confirmed)).min();
        let confirmed = confirmed.unwrap_or(first.confirmed);
        let Some(watermark) = Watermark::find(client, &first.slot, confirmed, retention).await? else {
            return Ok(None);
        };
        let publications: Vec<&str> = carriers.iter().map(|carrier| &*carrier.row.publication).collect();
        let mut skipped = Vec::new();
        for carrier in carriers {
            skipped.extend(audit::skips(client, &carrier.slot).await?.into_iter().map(|(_, id)| id));
            skipped.extend(aside::ids(client, &carrier.slot, true).await?.into_iter().map(|(_, id)| id));
        }
        Ok(Some(Proof {
            watermark,
            slots: carriers.iter().map(|carrier| carrier.slot.clone()).collect(),
            skipped,
            accepted: carriers.iter().map(|carrier| carrier.row.clone()).collect(),
            filters: RowFilters::read(client, &publications).await?,
        }))
    }

    /// Whether the stream must have carried every row of the heap that is not on record. The heap must
    /// be locked against being attached again since `now` was read.
    pub(crate) fn covers(&self, heap: &Heap, now: &Descriptor) -> bool {
        // `now` has the filters of the first slot's publication; the others carry other parts.
        let root = now.tables.values().flatten().find(|table| table.oid == heap.root);
        let first = self.accepted.first();
        first.zip(root).is_some_and(|(first, root)| first.carries(root))
            && self.accepted.iter().all(|accepted| heap.is_traced(accepted, now))
    }

    /// The condition that row `r` of the heap is in Kafka; never NULL. Holds only where
    /// [`Proof::covers`] does.
    pub(crate) fn proven(&self, heap: &Heap) -> String {
        let id = &heap.id;
        let settled = heap.shared.as_ref().map_or("true".to_owned(), OwnerColumn::is_settled);
        // Skipped ids are as the stream prints them, which for some types is not how they are cast.
        format!(
            "({} AND {} AND {settled} AND r.{id} IS NOT NULL AND format('%s', r.{id}) <> ALL ($3::text[]) AND NOT {})",
            self.watermark.covers("r"),
            self.filters.condition(heap.root),
            is_on_record("ANY ($1::text[])", "$2::oid", &format!("r.{id}"))
        )
    }

    /// The parameters of [`Proof::proven`].
    pub(crate) fn parameters<'a>(&'a self, heap: &'a Heap) -> [&'a (dyn ToSql + Sync); 3] {
        [&self.slots, &heap.root, &self.skipped]
    }
}

impl Heap {
    /// An id column that was given another type may print the ids on record in another way, as uuid does
    /// with capitals: then they would not be found.
    ///
    /// # Errors
    /// A refusal that names an id.
    pub(crate) async fn check_record(&self, client: &impl GenericClient, proof: &Proof) -> Result<()> {
        let sql = format!(
            "SELECT n.event_id FROM outbox_tailer.not_streamed n
             WHERE n.slot = ANY ($1::text[]) AND n.table_oid = $2::oid
               AND n.event_id::{}::text IS DISTINCT FROM n.event_id LIMIT 1",
            self.id_type
        );
        let odd = client.query_opt(&sql, &[&proof.slots, &self.root]).await;
        let another = |id: &str| {
            Error::refusal(
                Refusal::Columns,
                format!(
                    "column {} of {} now has type {}, which does not preserve the text of the ids in outbox_tailer.not_streamed{id}: rows that were never streamed cannot be identified",
                    self.id, self.name, self.id_type
                ),
            )
        };
        match odd {
            Ok(None) => Ok(()),
            Ok(Some(row)) => Err(another(&format!(", such as {}", row.get::<_, String>(0)))),
            // Class 22, data exception: it is no value of that type.
            Err(e) if e.code().is_some_and(|code| code.code().starts_with("22")) => Err(another("")),
            Err(e) => Err(sql_error("could not read outbox_tailer.not_streamed", e)),
        }
    }
}
