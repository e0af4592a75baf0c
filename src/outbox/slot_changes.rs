//! Lists the events that a replication slot has yet to deliver, and records the stored rows that it
//! never will.

use std::collections::BTreeMap;
use std::ops::Range;

use sha2::{Digest as _, Sha256};
use tokio_postgres::{Client, Transaction};

use crate::config::{Config, DroppedTable, TableConfig};
use crate::core::Lsn;
use crate::core::fork::is_random_id;
use crate::core::outbox_event::ColumnName;
use crate::core::pgoutput::logical::LogicalMessage;
use crate::core::pgoutput::{self, Column, Message, Value};
use crate::core::updates::UpdateError;
use crate::error::{Error, Result};
use crate::outbox::reading::disable_timeouts;
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::event::{EventSql, output};
use crate::postgres::catalog::row_filters::RowFilters;
use crate::postgres::encoding::AS_STORED_SQL;
use crate::postgres::{CouldNot, Query};
use crate::state::rows::acknowledged::{DeliveryProof, Heap};
use crate::state::rows::standing::{Standing, Standings};
use crate::state::schema;
use crate::state::slot::{consistent_point, position, updates};
use crate::state::undelivered::not_streamed;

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

/// What the slot has, besides the events themselves.
struct Decoded {
    count: u64,
    /// The other tables that had an outbox table's name for a time. Their inserts count as events.
    namesakes: Vec<DroppedTable>,
}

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
    format!(
        "CASE WHEN {} AND NOT {} THEN sha256({}) END",
        !event.is_payload_member,
        event.has_random_id(),
        stored_bytes(&event.payload)
    )
}

/// Counts the slot's events from LSN `from` on. It only peeks, but the slot must be inactive. Returns
/// a refusal if the slot skips commits after `from`, which would make the number too low.
pub(crate) async fn count(
    client: &mut Client,
    config: &Config,
    descriptor: &Descriptor,
    from: Lsn,
) -> Result<u64> {
    if let Some(refusal) = consistent_point::find_gap(config, from).await? {
        return Err(refusal);
    }
    let commits = from..Lsn::from(u64::MAX);
    let decoded = decoded_events(client, config, descriptor, commits, async |_| Ok(())).await?;
    Ok(decoded.count)
}

/// Passes the events that the slot decodes to `take`, even if it skips others.
async fn decoded_events(
    client: &mut Client,
    config: &Config,
    descriptor: &Descriptor,
    commits: Range<Lsn>,
    mut take: impl AsyncFnMut(Vec<PendingEvent>) -> Result<()>,
) -> Result<Decoded> {
    let slot = &config.postgres.slot;
    let publication = &config.postgres.publication;
    let what = &format!("peek at the changes in replication slot {slot}");
    // An asynchronous commit is visible before it can be decoded. A synchronous commit flushes it
    // to the WAL on disk.
    match position::confirmed(client, slot).await? {
        Some(_) => position::flush_wal(client, slot).await, // the worker's role may do only this
        None => schema::flush_wal(client).await,
    }?;
    let dropped = config.matches.dropped.iter().map(|dropped| dropped.oid);
    let oids = descriptor.table_oids().into_iter().chain(dropped);
    let mut waiting = updates::waiting_rows(client, config, descriptor, oids).await?;
    let transaction = client.transaction().await.could_not(what)?;
    disable_timeouts(&transaction).await?;
    transaction.script(what, AS_STORED_SQL).await?;
    let peek = "SELECT data FROM pg_logical_slot_peek_binary_changes($1::text::name, NULL, NULL,
                  'proto_version', '1', 'publication_names', quote_ident($2), 'messages', $3::boolean::text)";
    let prefixes = &descriptor.prefixes;
    let portal = transaction
        .bind(peek, &[slot, publication, &!prefixes.is_empty()])
        .await
        .could_not(what)?;
    let mut tables = BTreeMap::new();
    for table in &config.tables {
        tables.extend(
            descriptor
                .table(&table.name())
                .map(|found| (found.oid, table)),
        );
    }
    tables.extend(
        config
            .matches
            .dropped
            .iter()
            .map(|dropped| (dropped.oid, &dropped.table)),
    );
    // Each table with its columns, by OID.
    let mut relations: BTreeMap<u32, (&TableConfig, Vec<Column>)> = BTreeMap::new();
    let mut is_in_range = false;
    let undecodable = |e| {
        Error::transient("could not decode a pgoutput message from the replication slot")
            .with_source(e)
    };
    let (mut count, mut namesakes) = (0, Vec::new());
    loop {
        let rows = transaction
            .query_portal(&portal, FETCH_SIZE)
            .await
            .could_not(what)?;
        let mut events = Vec::new();
        for passed in waiting.pass(rows.iter().map(|row| row.get(0))) {
            let bytes = match &passed {
                Ok(bytes) => &**bytes,
                // The worker halts there, and the event is listed with the values that it has so far.
                Err(UpdateError::Unmatched(_)) => continue,
                Err(e) => {
                    return Err(Error::transient(e.to_string())
                        .with_hint("make room there, or set TMPDIR to a writable directory"));
                }
            };
            if let [b'M', body @ ..] = bytes {
                let message = LogicalMessage::decode(body).map_err(undecodable)?;
                if is_in_range
                    && message.is_transactional
                    && let Ok(prefix) = str::from_utf8(message.prefix)
                    && let Some(&id) = prefixes.get(prefix)
                {
                    events.push((id, Vec::new(), Vec::new(), None));
                }
                continue;
            }
            match pgoutput::decode(bytes).map_err(undecodable)? {
                Message::Begin(begin) => is_in_range = commits.contains(&begin.commit_lsn),
                Message::Relation(relation) => {
                    let has_name = |table: &&TableConfig| {
                        table.schema == relation.schema && table.table == relation.name
                    };
                    if !tables.contains_key(&relation.oid)
                        && let Some(table) = tables.values().copied().find(has_name)
                    {
                        tables.insert(relation.oid, table);
                        namesakes.push(DroppedTable {
                            table: table.clone(),
                            oid: relation.oid,
                        });
                    }
                    let Some(&table) = tables.get(&relation.oid) else {
                        continue;
                    };
                    relations.insert(relation.oid, (table, relation.columns));
                }
                Message::Insert { relation, new } if is_in_range => {
                    let Some((table, columns)) = relations.get(&relation) else {
                        continue;
                    };
                    let position = |column: &ColumnName| {
                        let named =
                            |name: &String| columns.iter().position(|has| has.name == *name);
                        column.0.iter().find_map(named)
                    };
                    let text = |at| match new.values().nth(at)? {
                        Value::Text(text) => Some(text),
                        _ => None,
                    };
                    // An event without one of the columns still counts.
                    let value =
                        |column| table.value_in(column, &position, &text).unwrap_or_default();
                    let id = value(&table.id);
                    let is_compared = table.member(&table.payload).is_none() && !is_random_id(&id);
                    let hash = is_compared.then(|| Sha256::digest(value(&table.payload)).to_vec());
                    events.push((relation, id, value(&table.key), hash));
                }
                _ => {}
            }
        }
        count += events.len() as u64;
        take(events).await?;
        if rows.len() < FETCH_SIZE as usize {
            return Ok(Decoded { count, namesakes });
        }
    }
}

/// Stores the slot's events with these commit LSNs in the temporary table `pg_temp.coming`, until
/// the transaction ends. Returns the other tables that had an outbox table's name, whose events it stores too.
pub(crate) async fn store_pending_ids(
    transaction: &Transaction<'_>,
    reader: &mut Client,
    config: &Config,
    descriptor: &Descriptor,
    commits: Range<Lsn>,
) -> Result<Vec<DroppedTable>> {
    let what = "store the ids of the replication slot's pending events in a temporary table";
    disable_timeouts(transaction).await?;
    transaction.script(what, CREATE_COMING).await?;
    if commits.is_empty() {
        return Ok(Vec::new());
    }
    let add = "INSERT INTO pg_temp.coming SELECT oid, id, id || decode('00', 'hex') || key, payload
               FROM unnest($1::oid[], $2::bytea[], $3::bytea[], $4::bytea[]) coming (oid, id, key, payload)";
    let add = transaction.prepare(add).await.could_not(what)?;
    let take = async |coming: Vec<PendingEvent>| {
        let (tables, ids, keys, payloads): (Vec<_>, Vec<_>, Vec<_>, Vec<_>) =
            coming.into_iter().collect();
        transaction
            .execute(&add, &[&tables, &ids, &keys, &payloads])
            .await
            .map(drop)
            .could_not(what)
    };
    let decoded = decoded_events(reader, config, descriptor, commits, take).await?;
    Ok(decoded.namesakes)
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
    descriptor: &Descriptor,
    from: Option<Lsn>,
    proof: Option<&DeliveryProof>,
) -> Result<u64> {
    let slot = &config.postgres.slot;
    let what = "record which rows the replication slot will not stream";
    disable_timeouts(transaction).await?;
    let create = "CREATE TEMPORARY TABLE stored (table_oid oid, event_id text, event_key text, content bigint, identity bytea) ON COMMIT DROP";
    transaction.script(what, create).await?;
    let mut stored = 0;
    let mut tables = Vec::new();
    let filters = RowFilters::of(transaction, config).await?;
    for table in &config.tables {
        let heaps = Heap::of(transaction, table, descriptor).await?;
        let Some(root) = heaps.first().map(|heap| heap.root) else {
            continue;
        };
        let standings = Standings::read(transaction, &[slot], table, root).await?;
        let event = &standings.event;
        for heap in heaps {
            let proof = proof.filter(|proof| proof.covers(&heap, descriptor));
            let is_covered = proof.map_or("false".into(), |proof| proof.watermark.covers("r"));
            let is_owed = standings.any(&is_covered, |standing| match standing {
                Standing::Unproven
                | Standing::Parked
                | Standing::Skipped
                | Standing::PartialDeadLetter => true,
                Standing::Pollers
                | Standing::NotStreamed
                | Standing::DeadLetter
                | Standing::Released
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
            stored += transaction.run(what, &insert, &[]).await?;
        }
        tables.push(standings);
    }
    // Read the slot only after the rows, so that it includes every commit that the scan of the rows
    // saw.
    let end = Lsn::from(u64::MAX);
    let commits = from.filter(|_| stored > 0).unwrap_or(end)..end;
    store_pending_ids(transaction, reader, config, descriptor, commits).await?;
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
        recorded += not_streamed::record(transaction, slot, &rest).await?;
    }
    Ok(recorded)
}
