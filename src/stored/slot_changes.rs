//! Lists the events that a replication slot has yet to deliver, and records the stored rows that it
//! never will.

use std::collections::BTreeMap;

use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Transaction};

use crate::catalog::descriptor::Descriptor;
use crate::catalog::row_filters::RowFilters;
use crate::config::Config;
use crate::core::pgoutput::logical::LogicalMessage;
use crate::core::pgoutput::{self, Message, Value};
use crate::core::{Lsn, Outbox};
use crate::error::{Error, Result};
use crate::ownership::OwnerColumn;
use crate::postgres::encoding::AS_STORED_SQL;
use crate::postgres::sql_error;
use crate::state::acknowledged::DeliveryProof;
use crate::state::consistent_point;
use crate::state::heap::Heap;
use crate::state::{not_streamed, position, schema};
use crate::stored::reading::disable_timeouts;

/// The number of pgoutput messages that are fetched at a time.
const FETCH_SIZE: i32 = 10_000;

/// Creates temporary tables for the ids of the stored rows and of the slot's pending events. Merge
/// joins are disabled because the planner has no statistics for these tables and would sort both.
const CREATE_ID_TABLES: &str = "
SET LOCAL enable_mergejoin = off;
CREATE TEMPORARY TABLE stored (table_oid oid, event_id text) ON COMMIT DROP;
CREATE TEMPORARY TABLE coming (table_oid oid, event_id text) ON COMMIT DROP";

/// An event that the slot has yet to deliver: its table's OID and its id, as pgoutput prints it. A
/// logical decoding message has the id of its prefix, and an empty event id.
pub(crate) type PendingEventId = (u32, String);

/// Passes the slot's events from LSN `from` on to `take`, in batches, and returns their number. It
/// only peeks, but the slot must be inactive. Returns a refusal if the slot skips commits after
/// `from`, which would make the number too low.
pub(crate) async fn events(
    client: &mut Client,
    config: &Config,
    publication_definition: &Descriptor,
    from: Lsn,
    take: impl AsyncFnMut(Vec<PendingEventId>) -> Result<()>,
) -> Result<u64> {
    match consistent_point::find_gap(config, from).await? {
        Some(refusal) => Err(refusal),
        None => decoded_events(client, config, publication_definition, from, take).await,
    }
}

/// Passes the events that the slot decodes to `take`, even if it skips others, and returns their number.
async fn decoded_events(
    client: &mut Client,
    config: &Config,
    publication_definition: &Descriptor,
    from: Lsn,
    mut take: impl AsyncFnMut(Vec<PendingEventId>) -> Result<()>,
) -> Result<u64> {
    let slot = &config.postgres.slot;
    let publication = &config.postgres.publication;
    let failed = |e| {
        sql_error(
            &format!("could not peek at the changes in replication slot {slot}"),
            e,
        )
    };
    // An asynchronous commit is visible before it can be decoded. A synchronous commit flushes it
    // to the WAL on disk.
    let flushed = match position::confirmed(client, slot).await? {
        Some(_) => position::flush_wal(client, slot).await, // the worker's role may do only this
        None => schema::flush_wal(client).await,
    };
    flushed.map_err(failed)?;
    let transaction = client.transaction().await.map_err(failed)?;
    disable_timeouts(&transaction).await?;
    transaction
        .batch_execute(AS_STORED_SQL)
        .await
        .map_err(failed)?;
    let peek = "SELECT data FROM pg_logical_slot_peek_binary_changes($1::text::name, NULL, NULL,
                  'proto_version', '1', 'publication_names', quote_ident($2), 'messages', $3::boolean::text)";
    let prefixes = &publication_definition.prefixes;
    let portal = transaction
        .bind(peek, &[slot, publication, &!prefixes.is_empty()])
        .await
        .map_err(failed)?;
    let tables = config.tables.iter().filter_map(|table| {
        Some((
            publication_definition.table(&table.name())?.oid,
            &table.outbox,
        ))
    });
    let dropped = config.matches.dropped.iter();
    let mut inserts = InsertDecoder {
        tables: tables
            .chain(dropped.map(|dropped| (dropped.oid, &dropped.table.outbox)))
            .collect(),
        prefixes,
        ids: BTreeMap::new(),
        is_in_range: false,
        from,
    };
    let mut all = 0;
    loop {
        let rows = transaction
            .query_portal(&portal, FETCH_SIZE)
            .await
            .map_err(failed)?;
        let is_last = rows.len() < FETCH_SIZE.unsigned_abs() as usize;
        let events = rows
            .iter()
            .filter_map(|row| inserts.message(row.get(0)).transpose());
        let events = events.collect::<Result<Vec<PendingEventId>>>()?;
        all += events.len() as u64;
        take(events).await?;
        if is_last {
            return Ok(all);
        }
    }
}

/// Extracts the ids of inserted events from pgoutput messages.
struct InsertDecoder<'a> {
    tables: BTreeMap<u32, &'a Outbox>,
    prefixes: &'a BTreeMap<String, u32>,
    /// The index of the column that is or contains the id, by table OID.
    ids: BTreeMap<u32, usize>,
    /// Whether the current transaction committed at or after `from`.
    is_in_range: bool,
    from: Lsn,
}

impl InsertDecoder<'_> {
    fn message(&mut self, bytes: &[u8]) -> Result<Option<PendingEventId>> {
        let unreadable = |e| {
            Error::transient("could not decode a pgoutput message from the replication slot")
                .with_source(e)
        };
        if let [b'M', body @ ..] = bytes {
            let message = LogicalMessage::decode(body).map_err(unreadable)?;
            let prefix = std::str::from_utf8(message.prefix).ok();
            let id = prefix.and_then(|prefix| self.prefixes.get(prefix));
            let id = id.filter(|_| self.is_in_range && message.is_transactional);
            return Ok(id.map(|id| (*id, String::new())));
        }
        match pgoutput::decode(bytes).map_err(unreadable)? {
            Message::Begin(begin) => self.is_in_range = begin.commit_lsn >= self.from,
            Message::Relation(relation) => {
                let column = self.tables.get(&relation.oid).and_then(|table| {
                    let member = table.member(&table.id);
                    member.map_or(Some(&table.id), |member| member.column.as_ref())
                });
                let names = column.map_or(&[][..], |column| &column.0);
                let place = |name: &String| {
                    relation
                        .columns
                        .iter()
                        .position(|column| column.name == *name)
                };
                // An event without the id column still counts, with an empty id.
                if !names.is_empty() {
                    let at = names
                        .iter()
                        .find_map(place)
                        .unwrap_or(relation.columns.len());
                    self.ids.insert(relation.oid, at);
                }
            }
            Message::Insert { relation, new } if self.is_in_range => {
                let Some(&at) = self.ids.get(&relation) else {
                    return Ok(None);
                };
                let table = self.tables[&relation];
                let id = match (new.values().nth(at), table.member(&table.id)) {
                    (Some(Value::Text(id)), None) => id.to_vec(),
                    (Some(Value::Text(json)), Some(id)) => {
                        id.value_in(Some(json)).unwrap_or_default()
                    }
                    _ => Vec::new(),
                };
                let id = String::from_utf8_lossy(&id).into_owned();
                return Ok(Some((relation, id)));
            }
            _ => {}
        }
        Ok(None)
    }
}

/// Stores the ids of the slot's events from LSN `from` on in the temporary table `pg_temp.coming`,
/// until the transaction ends.
pub(crate) async fn store_pending_ids(
    transaction: &Transaction<'_>,
    reader: &mut Client,
    config: &Config,
    publication_definition: &Descriptor,
    from: Lsn,
) -> Result<()> {
    let failed = |e| {
        sql_error(
            "could not store the ids of the replication slot's pending events in a temporary table",
            e,
        )
    };
    disable_timeouts(transaction).await?;
    transaction
        .batch_execute(CREATE_ID_TABLES)
        .await
        .map_err(failed)?;
    fill(transaction, reader, config, publication_definition, from).await
}

async fn fill(
    transaction: &Transaction<'_>,
    reader: &mut Client,
    config: &Config,
    publication_definition: &Descriptor,
    from: Lsn,
) -> Result<()> {
    let failed = |e| {
        sql_error(
            "could not store the ids of the replication slot's pending events in a temporary table",
            e,
        )
    };
    let add = "INSERT INTO pg_temp.coming SELECT * FROM unnest($1::oid[], $2::text[])";
    let add = transaction.prepare(add).await.map_err(failed)?;
    decoded_events(
        reader,
        config,
        publication_definition,
        from,
        async |coming| {
            let (tables, ids): (Vec<u32>, Vec<String>) = coming.into_iter().unzip();
            transaction
                .execute(&add, &[&tables, &ids])
                .await
                .map_err(failed)
                .map(drop)
        },
    )
    .await
    .map(drop)
}

/// Records the stored rows that will never be published, and returns their number: those that are
/// neither proven delivered nor pending in the slot from LSN `from` on. If `from` is `None`, no
/// stored row is pending.
///
/// Both sets can hold millions of rows, so they are compared in one statement.
pub(crate) async fn record_not_streamed(
    transaction: &Transaction<'_>,
    reader: &mut Client,
    config: &Config,
    publication_definition: &Descriptor,
    from: Option<Lsn>,
    proof: Option<&DeliveryProof>,
) -> Result<u64> {
    let slot = &config.postgres.slot;
    let failed = |e| {
        sql_error(
            "could not record which rows the replication slot will not stream",
            e,
        )
    };
    disable_timeouts(transaction).await?;
    transaction
        .batch_execute(CREATE_ID_TABLES)
        .await
        .map_err(failed)?;
    let mut stored = 0;
    let filters = RowFilters::read(transaction, &[&config.postgres.publication]).await?;
    for table in &config.tables {
        for heap in Heap::of(transaction, table, publication_definition).await? {
            let (condition, parameters): (String, Vec<&(dyn ToSql + Sync)>) = match proof {
                Some(proof) if proof.covers(&heap, publication_definition) => (
                    format!("NOT {}", proof.proven(&heap)),
                    proof.parameters(&heap).to_vec(),
                ),
                _ => ("true".to_owned(), Vec::new()),
            };
            // Poller-owned rows are not the worker's to publish.
            let stream_owned = heap
                .owner_column
                .as_ref()
                .map_or("true".to_owned(), OwnerColumn::is_stream_owned);
            let insert = format!(
                "INSERT INTO pg_temp.stored
                 SELECT {}, {id}::text FROM ONLY {} r WHERE {id} IS NOT NULL AND {stream_owned} AND {} AND {condition}",
                heap.root,
                heap.name,
                filters.condition(heap.root),
                id = heap.id,
            );
            stored += transaction
                .execute(&insert, &parameters)
                .await
                .map_err(failed)?;
        }
    }
    // Read the slot only after the rows, so that it includes every commit that the scan of the rows
    // saw.
    if let Some(from) = from.filter(|_| stored > 0) {
        fill(transaction, reader, config, publication_definition, from).await?;
    }
    not_streamed::delete(transaction, slot, "pg_temp.coming")
        .await
        .map_err(failed)?;
    let rest = "SELECT table_oid, event_id FROM pg_temp.stored s
                WHERE NOT EXISTS (SELECT FROM pg_temp.coming c WHERE c.table_oid = s.table_oid AND c.event_id = s.event_id)
                ORDER BY table_oid, event_id"; // inserting in index order is four times as fast
    not_streamed::record(transaction, slot, rest)
        .await
        .map_err(failed)
}
