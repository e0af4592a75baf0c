//! What a slot still brings, and, of the stored rows, those that it does not.

use std::collections::BTreeMap;

use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Transaction};

use crate::catalog::descriptor::Descriptor;
use crate::catalog::row_filters::RowFilters;
use crate::config::Config;
use crate::core::Lsn;
use crate::core::outbox::ColumnName;
use crate::core::pgoutput::{self, Message, Value};
use crate::error::{Error, Result};
use crate::ownership::OwnerColumn;
use crate::postgres::encoding::AS_STORED_SQL;
use crate::postgres::sql_error;
use crate::state::acknowledged::Proof;
use crate::state::consistent_point;
use crate::state::heap::Heap;
use crate::state::{not_streamed, schema};
use crate::stored::reading::without_limits;

/// Messages that are taken at a time.
const PORTION: i32 = 10_000;

/// The rows that are stored, and the events that the slot brings. The planner knows nothing of them yet, and would
/// sort both.
const STORED_AND_COMING: &str = "
SET LOCAL enable_mergejoin = off;
CREATE TEMPORARY TABLE stored (table_oid oid, event_id text) ON COMMIT DROP;
CREATE TEMPORARY TABLE coming (table_oid oid, event_id text) ON COMMIT DROP";

pub(crate) use crate::stored::catch_up::wait_until_published;

/// An event that is still to come: the table's OID and its id, as the stream prints it.
pub(crate) type Coming = (u32, String);

/// Gives all events that the slot brings from `from` on to `take`, in portions; their number at the end.
/// Nothing is taken out of the slot, which nobody else may be using.
///
/// # Errors
/// A refusal when the slot skips commits after `from`, so that the number would be too low; else by SQLSTATE, and what
/// `take` says.
pub(crate) async fn events(
    client: &mut Client,
    config: &Config,
    now: &Descriptor,
    from: Lsn,
    take: impl AsyncFnMut(Vec<Coming>) -> Result<()>,
) -> Result<u64> {
    match consistent_point::find_gap(config, from).await? {
        Some(refusal) => Err(refusal),
        None => decoded_events(client, config, now, from, take).await,
    }
}

/// Passes the events that the slot decodes to `take`, even if it skips others, and returns their number.
async fn decoded_events(
    client: &mut Client,
    config: &Config,
    now: &Descriptor,
    from: Lsn,
    mut take: impl AsyncFnMut(Vec<Coming>) -> Result<()>,
) -> Result<u64> {
    let (slot, publication) = (&config.postgres.slot, &config.postgres.publication);
    let failed = |e| sql_error(&format!("could not peek at the changes in replication slot {slot}"), e);
    // A commit that waited for no disk is visible before it can be decoded; the next one that does takes
    // it along.
    schema::flush_log(client).await.map_err(failed)?;
    let transaction = client.transaction().await.map_err(failed)?;
    without_limits(&transaction).await?;
    transaction.batch_execute(AS_STORED_SQL).await.map_err(failed)?;
    let peek = "SELECT data FROM pg_logical_slot_peek_binary_changes($1::text::name, NULL, NULL,
                  'proto_version', '1', 'publication_names', quote_ident($2))";
    let portal = transaction.bind(peek, &[slot, publication]).await.map_err(failed)?;
    let tables = config.tables.iter().filter_map(|table| Some((now.table(&table.name())?.oid, &table.id)));
    let mut inserts = Inserts { tables: tables.collect(), ids: BTreeMap::new(), counts: false, from };
    let mut all = 0;
    loop {
        let rows = transaction.query_portal(&portal, PORTION).await.map_err(failed)?;
        let is_last = rows.len() < PORTION.unsigned_abs() as usize;
        let events = rows.iter().filter_map(|row| inserts.message(row.get(0)).transpose());
        let events = events.collect::<Result<Vec<Coming>>>()?;
        all += events.len() as u64;
        take(events).await?;
        if is_last {
            return Ok(all);
        }
    }
}

/// Finds the ids of inserted events in the messages of the stream.
struct Inserts<'a> {
    tables: BTreeMap<u32, &'a ColumnName>,
    /// Where the id is in the rows of a table.
    ids: BTreeMap<u32, usize>,
    /// Whether the present transaction is committed after `from`.
    counts: bool,
    from: Lsn,
}

impl Inserts<'_> {
    fn message(&mut self, bytes: &[u8]) -> Result<Option<Coming>> {
        let unreadable = |e| Error::wait("could not decode a pgoutput message from the replication slot").because(e);
        match pgoutput::decode(bytes).map_err(unreadable)? {
            Message::Begin(begin) => self.counts = begin.commit_lsn >= self.from,
            Message::Relation(relation) => {
                let names = self.tables.get(&relation.oid).map_or(&[][..], |id| &id.0);
                let place = |name: &String| relation.columns.iter().position(|column| column.name == *name);
                if let Some(at) = names.iter().find_map(place) {
                    self.ids.insert(relation.oid, at);
                }
            }
            Message::Insert { relation, new } if self.counts => {
                let Some(&at) = self.ids.get(&relation) else { return Ok(None) };
                let id = match new.values().nth(at) {
                    Some(Value::Text(id)) => String::from_utf8_lossy(id).into_owned(),
                    _ => String::new(),
                };
                return Ok(Some((relation, id)));
            }
            _ => {}
        }
        Ok(None)
    }
}

/// Keeps what the slot brings from `from` on in `pg_temp.coming`, as long as the transaction lasts.
pub(crate) async fn keep(
    transaction: &Transaction<'_>,
    reader: &mut Client,
    config: &Config,
    now: &Descriptor,
    from: Lsn,
) -> Result<()> {
    let failed = |e| sql_error("could not store the ids of the replication slot's pending events in a temporary table", e);
    without_limits(transaction).await?;
    transaction.batch_execute(STORED_AND_COMING).await.map_err(failed)?;
    fill(transaction, reader, config, now, from).await
}

async fn fill(
    transaction: &Transaction<'_>,
    reader: &mut Client,
    config: &Config,
    now: &Descriptor,
    from: Lsn,
) -> Result<()> {
    let failed = |e| sql_error("could not store the ids of the replication slot's pending events in a temporary table", e);
    let add = "INSERT INTO pg_temp.coming SELECT * FROM unnest($1::oid[], $2::text[])";
    let add = transaction.prepare(add).await.map_err(failed)?;
    decoded_events(reader, config, now, from, async |coming| {
        let (tables, ids): (Vec<u32>, Vec<String>) = coming.into_iter().unzip();
        transaction.execute(&add, &[&tables, &ids]).await.map_err(failed).map(drop)
    })
    .await
    .map(drop)
}

/// Puts on record every stored row of the slot's that nobody will publish: that is not proven to be
/// delivered, and that the slot does not bring from `from` on. `None`: nothing that is stored now will
/// come. Gives their number.
///
/// Of both there may be millions, so they are compared all at once.
pub(crate) async fn record_rest(
    transaction: &Transaction<'_>,
    reader: &mut Client,
    config: &Config,
    now: &Descriptor,
    from: Option<Lsn>,
    proof: Option<&Proof>,
) -> Result<u64> {
    let slot = &config.postgres.slot;
    let failed = |e| sql_error("could not record which rows the replication slot will not stream", e);
    without_limits(transaction).await?;
    transaction.batch_execute(STORED_AND_COMING).await.map_err(failed)?;
    let mut stored = 0;
    let filters = RowFilters::read(transaction, &[&config.postgres.publication]).await?;
    for table in &config.tables {
        for heap in Heap::of(transaction, table, now).await? {
            let (condition, parameters): (String, Vec<&(dyn ToSql + Sync)>) = match proof {
                Some(proof) if proof.covers(&heap, now) => {
                    (format!("NOT {}", proof.proven(&heap)), proof.parameters(&heap).to_vec())
                }
                _ => ("true".to_owned(), Vec::new()),
            };
            // Those of pollers are not for us to publish.
            let ours = heap.shared.as_ref().map_or("true".to_owned(), OwnerColumn::is_ours);
            let look = format!(
                "INSERT INTO pg_temp.stored
                 SELECT {}, r.{id}::text FROM ONLY {} r WHERE r.{id} IS NOT NULL AND {ours} AND {} AND {condition}",
                heap.root,
                heap.name,
                filters.condition(heap.root),
                id = heap.id,
            );
            stored += transaction.execute(&look, &parameters).await.map_err(failed)?;
        }
    }
    // Only after the look at the rows: what was committed before it is in the slot's log by now.
    if let Some(from) = from.filter(|_| stored > 0) {
        fill(transaction, reader, config, now, from).await?;
    }
    not_streamed::take_off(transaction, slot, "pg_temp.coming").await.map_err(failed)?;
    let rest = "SELECT table_oid, event_id FROM pg_temp.stored s
                WHERE NOT EXISTS (SELECT FROM pg_temp.coming c WHERE c.table_oid = s.table_oid AND c.event_id = s.event_id)
                ORDER BY table_oid, event_id"; // as the index has them: four times as fast
    not_streamed::record(transaction, slot, rest).await.map_err(failed)
}
