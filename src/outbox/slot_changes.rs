//! Lists the events that a replication slot has yet to deliver, and records the stored rows that it
//! never will.

use std::collections::BTreeMap;
use std::ops::Range;

use sha2::{Digest as _, Sha256};
use tokio_postgres::{Client, Transaction};

use crate::config::Config;
use crate::core::fork::is_random_id;
use crate::core::outbox::ColumnName;
use crate::core::pgoutput::logical::LogicalMessage;
use crate::core::pgoutput::{self, Message, Value};
use crate::core::{Lsn, Outbox};
use crate::error::{Error, Result};
use crate::outbox::reading::disable_timeouts;
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::event::{EventSql, output};
use crate::postgres::catalog::row_filters::RowFilters;
use crate::postgres::encoding::AS_STORED_SQL;
use crate::postgres::sql_error;
use crate::state::acknowledged::DeliveryProof;
use crate::state::consistent_point;
use crate::state::heap::Heap;
use crate::state::standing::{Standing, Standings};
use crate::state::{not_streamed, position, schema};

/// The number of pgoutput messages that are fetched at a time.
const FETCH_SIZE: i32 = 10_000;

/// Creates the temporary table for the slot's pending events. Merge joins are disabled because the
/// planner has no statistics for it and would sort both sides.
const CREATE_COMING: &str = "
SET LOCAL enable_mergejoin = off;
DROP TABLE IF EXISTS pg_temp.coming;
CREATE TEMPORARY TABLE coming (table_oid oid, id bytea, event bytea, payload bytea) ON COMMIT DROP";

/// An event that the slot has yet to deliver: its table's OID, its id and its key, as pgoutput prints
/// them in the database's encoding, and a hash of its payload. A logical decoding message has only the
/// id of its prefix.
type PendingEvent = (u32, Vec<u8>, Vec<u8>, Option<Vec<u8>>);

fn stored_bytes(value: &str) -> String {
    format!("convert_to({}, getdatabaseencoding())", output(value))
}

/// Returns the value that column `event` of `pg_temp.coming` has for row `r`: the id, NUL and the key.
pub(crate) fn event_of_row(event: &EventSql) -> String {
    let (id, key) = (stored_bytes(&event.id), stored_bytes(&event.key));
    format!("({id} || decode('00', 'hex') || {key})")
}

/// Returns a column of `pg_temp.coming` that identifies an event, and its value for row `r`. The
/// key can be updated, so it counts only if ids can repeat.
pub(crate) fn identity(event: &EventSql) -> (&'static str, String) {
    match event.is_id_unique {
        true => ("id", stored_bytes(&event.id)),
        false => ("event", event_of_row(event)),
    }
}

/// Returns the value that column `payload` of `pg_temp.coming` has for row `r`. It is NULL for a
/// random id, which needs none, and for a member, whose text SQL does not reproduce.
pub(crate) fn payload_of_row(event: &EventSql) -> String {
    let hash = format!("sha256({})", stored_bytes(&event.payload));
    let is_compared = format!(
        "{} AND NOT {}",
        !event.is_payload_member,
        event.has_random_id()
    );
    format!("CASE WHEN {is_compared} THEN {hash} END")
}

/// Counts the slot's events from LSN `from` on. It only peeks, but the slot must be inactive. Returns
/// a refusal if the slot skips commits after `from`, which would make the number too low.
pub(crate) async fn count(
    client: &mut Client,
    config: &Config,
    publication_definition: &Descriptor,
    from: Lsn,
) -> Result<u64> {
    if let Some(refusal) = consistent_point::find_gap(config, from).await? {
        return Err(refusal);
    }
    let commits = from..Lsn::from(u64::MAX);
    decoded_events(
        client,
        config,
        publication_definition,
        commits,
        async |_| Ok(()),
    )
    .await
}

/// Passes the events that the slot decodes to `take`, even if it skips others, and returns their number.
async fn decoded_events(
    client: &mut Client,
    config: &Config,
    publication_definition: &Descriptor,
    commits: Range<Lsn>,
    mut take: impl AsyncFnMut(Vec<PendingEvent>) -> Result<()>,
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
        columns: BTreeMap::new(),
        is_in_range: false,
        commits,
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
        let events = events.collect::<Result<Vec<PendingEvent>>>()?;
        all += events.len() as u64;
        take(events).await?;
        if is_last {
            return Ok(all);
        }
    }
}

/// Extracts the ids and keys of inserted events from pgoutput messages.
struct InsertDecoder<'a> {
    tables: BTreeMap<u32, &'a Outbox>,
    prefixes: &'a BTreeMap<String, u32>,
    /// The indexes of the columns that are or contain the id, the key and the payload, by table OID.
    columns: BTreeMap<u32, [Option<usize>; 3]>,
    /// Whether the current transaction is one of `commits`.
    is_in_range: bool,
    commits: Range<Lsn>,
}

impl InsertDecoder<'_> {
    fn message(&mut self, bytes: &[u8]) -> Result<Option<PendingEvent>> {
        let unreadable = |e| {
            Error::transient("could not decode a pgoutput message from the replication slot")
                .with_source(e)
        };
        if let [b'M', body @ ..] = bytes {
            let message = LogicalMessage::decode(body).map_err(unreadable)?;
            let prefix = std::str::from_utf8(message.prefix).ok();
            let id = prefix.and_then(|prefix| self.prefixes.get(prefix));
            let id = id.filter(|_| self.is_in_range && message.is_transactional);
            return Ok(id.map(|id| (*id, Vec::new(), Vec::new(), None)));
        }
        match pgoutput::decode(bytes).map_err(unreadable)? {
            Message::Begin(begin) => self.is_in_range = self.commits.contains(&begin.commit_lsn),
            Message::Relation(relation) => {
                let Some(table) = self.tables.get(&relation.oid) else {
                    return Ok(None);
                };
                let place = |column: &ColumnName| {
                    let member = table.member(column);
                    let column = member.map_or(Some(column), |member| member.column.as_ref())?;
                    let columns = || relation.columns.iter();
                    let named = |name: &String| columns().position(|has| has.name == *name);
                    column.0.iter().find_map(named)
                };
                let places = [&table.id, &table.key, &table.payload].map(place);
                self.columns.insert(relation.oid, places);
            }
            Message::Insert { relation, new } if self.is_in_range => {
                let Some(&[id, key, payload]) = self.columns.get(&relation) else {
                    return Ok(None);
                };
                let table = self.tables[&relation];
                // An event without one of the columns still counts.
                let value = |at: Option<usize>, column| match (
                    at.and_then(|at| new.values().nth(at)),
                    table.member(column),
                ) {
                    (Some(Value::Text(text)), None) => text.to_vec(),
                    (Some(Value::Text(json)), Some(member)) => {
                        member.value_in(Some(json)).unwrap_or_default()
                    }
                    _ => Vec::new(),
                };
                let (id, key) = (value(id, &table.id), value(key, &table.key));
                let is_compared = table.member(&table.payload).is_none() && !is_random_id(&id);
                let hash = || Sha256::digest(value(payload, &table.payload)).to_vec();
                return Ok(Some((relation, id, key, is_compared.then(hash))));
            }
            _ => {}
        }
        Ok(None)
    }
}

/// Stores the slot's events with these commit LSNs in the temporary table `pg_temp.coming`, until
/// the transaction ends.
pub(crate) async fn store_pending_ids(
    transaction: &Transaction<'_>,
    reader: &mut Client,
    config: &Config,
    publication_definition: &Descriptor,
    commits: Range<Lsn>,
) -> Result<()> {
    let failed = |e| {
        sql_error(
            "could not store the ids of the replication slot's pending events in a temporary table",
            e,
        )
    };
    disable_timeouts(transaction).await?;
    let created = transaction.batch_execute(CREATE_COMING).await;
    created.map_err(failed)?;
    if commits.is_empty() {
        return Ok(());
    }
    let add = "INSERT INTO pg_temp.coming SELECT oid, id, id || decode('00', 'hex') || key, payload
               FROM unnest($1::oid[], $2::bytea[], $3::bytea[], $4::bytea[]) coming (oid, id, key, payload)";
    let add = transaction.prepare(add).await.map_err(failed)?;
    let take = async |coming: Vec<PendingEvent>| {
        let (tables, ids, keys, payloads): (Vec<_>, Vec<_>, Vec<_>, Vec<_>) =
            coming.into_iter().collect();
        let added = transaction
            .execute(&add, &[&tables, &ids, &keys, &payloads])
            .await;
        added.map(drop).map_err(failed)
    };
    let stored = decoded_events(reader, config, publication_definition, commits, take);
    stored.await.map(drop)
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
    let create = "CREATE TEMPORARY TABLE stored (table_oid oid, event_id text, event_key text, content bigint, identity bytea) ON COMMIT DROP";
    transaction.batch_execute(create).await.map_err(failed)?;
    let mut stored = 0;
    let mut tables = Vec::new();
    let filters = RowFilters::read(transaction, &[&config.postgres.publication]).await?;
    for table in &config.tables {
        let heaps = Heap::of(transaction, table, publication_definition).await?;
        let Some(root) = heaps.first().map(|heap| heap.root) else {
            continue;
        };
        let standings = Standings::read(transaction, &[slot], table, root).await?;
        let event = &standings.event;
        for heap in heaps {
            let proof = proof.filter(|proof| proof.covers(&heap, publication_definition));
            let is_covered = proof.map_or("false".into(), |proof| proof.watermark.covers("r"));
            let is_owed = standings.any(&is_covered, |standing| match standing {
                Standing::Unproven
                | Standing::Parked
                | Standing::Skipped
                | Standing::PartialDeadLetter => true,
                Standing::Pollers
                | Standing::NotStreamed
                | Standing::DeadLetter
                | Standing::Bypassed
                | Standing::Polled
                | Standing::Disputed
                | Standing::Acknowledged => false,
            });
            let insert = format!(
                "INSERT INTO pg_temp.stored SELECT {}, {} FROM ONLY {} r WHERE {} IS NOT NULL AND {} AND {is_owed}",
                not_streamed::entry(event),
                identity(event).1,
                heap.name,
                event.id,
                filters.condition(root),
            );
            stored += transaction.execute(&insert, &[]).await.map_err(failed)?;
        }
        tables.push(standings);
    }
    // Read the slot only after the rows, so that it includes every commit that the scan of the rows
    // saw.
    let end = Lsn::from(u64::MAX);
    let commits = from.filter(|_| stored > 0).unwrap_or(end)..end;
    store_pending_ids(transaction, reader, config, publication_definition, commits).await?;
    let mut recorded = 0;
    for Standings { event, .. } in &tables {
        // If the slot has only some of the rows with one identity, any of them can be the missing one.
        let rest = format!(
            "SELECT s.* FROM (SELECT *, count(*) OVER (PARTITION BY identity) AS rows FROM pg_temp.stored WHERE table_oid = {table}) s
             LEFT JOIN (SELECT {} AS identity, count(*) AS rows FROM pg_temp.coming WHERE table_oid = {table} GROUP BY 1) c USING (identity)
             WHERE s.rows > coalesce(c.rows, 0)",
            identity(event).0,
            table = event.table
        );
        let new = not_streamed::record(transaction, slot, &rest).await;
        recorded += new.map_err(failed)?;
    }
    Ok(recorded)
}
