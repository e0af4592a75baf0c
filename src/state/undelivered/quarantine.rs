//! Stores quarantined events (parked events and dead letters) in table `outbox_tailer.set_aside`.

use std::{collections::BTreeMap, sync::Arc, time::SystemTime};

use tokio_postgres::Row;

use crate::core::quarantine::{Disposition, Limit, Quarantine, QuarantinedEvent};
use crate::core::{EventPosition, Lsn, UnpublishableEvent};
use crate::error::Result;
use crate::postgres::encoding::{is_untranslatable, storable};
use crate::postgres::time::postgres_micros;
use crate::postgres::{CouldNot, FromRow, Query, copy::BinaryCopy, query::Params};
use crate::state::schema::SETUP_KEY;

const READ: &str = "read outbox_tailer.set_aside";
const WRITE: &str = "write to outbox_tailer.set_aside";
const BATCH_BYTES: u64 = 4 << 20;

/// Returns whether the table has no page, and so no row in any snapshot taken before this call.
///
/// The table holds payloads, so a command's role need not be allowed to read it while it is unused.
pub(crate) async fn is_unused(client: &impl Query) -> Result<bool> {
    let sql = "SELECT pg_relation_size('outbox_tailer.set_aside') = 0";
    client.one(READ, sql, &[]).await
}

/// Fails unless the role may use the table as a worker does. A session needs it only after it has
/// taken over the position row, which a worker that cannot stream must not do.
pub(crate) async fn require_access(client: &impl Query) -> Result<()> {
    let sql = "DELETE FROM outbox_tailer.set_aside WHERE id IS NULL AND false";
    client.script(WRITE, sql).await
}

/// Runs a query on the table, or returns no rows if that [`is_unused`].
pub(in crate::state) async fn select<T: FromRow>(
    client: &impl Query,
    sql: &str,
    params: Params<'_>,
) -> Result<Vec<T>> {
    if is_unused(client).await? {
        return Ok(Vec::new());
    }
    client.rows(READ, sql, params).await
}

/// Loads the slot's quarantine before a session streams. No other process may move the position
/// meanwhile.
pub(crate) async fn read(client: &impl Query, slot: &str, limit: Limit) -> Result<Quarantine> {
    read_replacing(client, slot, limit, &BTreeMap::new()).await
}

/// Works like [`read`], but attributes the events of [`replaced_tables`] to their successors.
pub(crate) async fn read_replacing(
    client: &impl Query,
    slot: &str,
    limit: Limit,
    successors: &BTreeMap<u32, u32>,
) -> Result<Quarantine> {
    let mut quarantine = Quarantine::new(limit);
    let sql = "SELECT table_oid::oid, way, key, bytes, commit_lsn, ordinal, event_id, coalesce(why, '') AS why, committed_at
               FROM outbox_tailer.set_aside
               WHERE slot = $1 AND (way <> 'dead_letter' OR committed_at > now() - interval '1 day') ORDER BY id";
    for row in select::<Row>(client, sql, &[&slot]).await? {
        let number = |column| i64::unsigned_abs(row.get(column));
        match row.get("way") {
            "parked" => {
                let table: u32 = row.get("table_oid");
                let table = successors.get(&table).copied().unwrap_or(table);
                quarantine.record_parked(table, row.get("key"), number("bytes"))
            }
            // The broker has rejected the event, and no session has reached it since.
            "refused" => {
                let place = EventPosition {
                    commit_lsn: row.get("commit_lsn"),
                    ordinal: number("ordinal"),
                };
                quarantine.record_rejection(place, row.get("event_id"), row.get("why"));
            }
            _ => quarantine
                .record_dead_letter(postgres_micros(row.get("committed_at")), number("bytes")),
        }
    }
    Ok(quarantine)
}

/// Returns the OID of each recorded table that has quarantined events and whose name another table has
/// taken, with that table's OID.
pub(crate) async fn replaced_tables(client: &impl Query, slot: &str) -> Result<BTreeMap<u32, u32>> {
    // A restored dump has the tables' new OIDs in its events, and one can equal the recorded OID of another table.
    let sql = "WITH named AS MATERIALIZED (
                 SELECT (t.value->>'oid')::oid AS recorded, c.oid AS successor
                 FROM outbox_tailer.position p, jsonb_each(p.descriptor->'tables') t, pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
                 WHERE p.slot = $1 AND t.key = n.nspname || '.' || c.relname AND c.relkind IN ('r', 'p'))
               SELECT recorded, successor FROM named
               WHERE recorded NOT IN (SELECT successor FROM named)
                 AND recorded IN (SELECT table_oid::oid FROM outbox_tailer.set_aside WHERE slot = $1)";
    Ok(BTreeMap::from_iter(
        select::<(u32, u32)>(client, sql, &[&slot]).await?,
    ))
}

/// Assigns the events of [`replaced_tables`] to their successors. Call it in the transaction that
/// replaces the recorded publication definition, before it does so.
pub(in crate::state) async fn follow_replaced_tables(
    client: &impl Query,
    slot: &str,
) -> Result<()> {
    let sql = "UPDATE outbox_tailer.set_aside SET table_oid = $3::oid WHERE slot = $1 AND table_oid = $2::oid";
    for (replaced, successor) in replaced_tables(client, slot).await? {
        client
            .write(WRITE, sql, &[&slot, &replaced, &successor])
            .await?;
    }
    Ok(())
}

/// Returns the commit LSN of the last event before `position` whose content is stored in the
/// quarantine table.
///
/// Rows after `position` are from a history that the database has lost.
pub(crate) async fn last_stored_lsn(
    client: &impl Query,
    slot: &str,
    position: Lsn,
) -> Result<Option<Lsn>> {
    let sql = "SELECT max(commit_lsn) FROM outbox_tailer.set_aside WHERE slot = $1 AND message IS NOT NULL AND commit_lsn < $2";
    Ok(select(client, sql, &[&slot, &position])
        .await?
        .pop()
        .flatten())
}

/// Returns the number of parked events.
pub(crate) async fn count_parked(client: &impl Query, slot: &str) -> Result<i64> {
    let sql = "SELECT count(*) FROM outbox_tailer.set_aside WHERE slot = $1 AND way = 'parked'";
    Ok(select(client, sql, &[&slot]).await?.pop().unwrap_or(0))
}

/// Returns the OIDs of the tables that have parked events.
pub(crate) async fn parked_tables(client: &impl Query, slot: &str) -> Result<Vec<u32>> {
    let sql = "SELECT DISTINCT table_oid::oid FROM outbox_tailer.set_aside WHERE slot = $1 AND way = 'parked'";
    client
        .rows("forget a dropped outbox table", sql, &[&slot])
        .await
}

/// Returns how many of the events with these sizes fit into one statement of [`BATCH_BYTES`], but
/// at least one.
pub(crate) fn batch_len(sizes: impl Iterator<Item = u64>) -> usize {
    let mut total = 0;
    let fits = |size: &u64| {
        total += size;
        total <= BATCH_BYTES
    };
    sizes.take_while(fits).count().max(1)
}

/// Inserts events in their order, with several statements if they are large.
pub(crate) async fn insert(
    client: &impl Query,
    slot: &str,
    mut quarantine: &[Arc<QuarantinedEvent>],
) -> Result<()> {
    while !quarantine.is_empty() {
        quarantine = &quarantine[insert_batch(client, slot, quarantine).await?..];
    }
    Ok(())
}

/// Inserts as many of the events as fit into one statement, and returns their number.
pub(crate) async fn insert_batch(
    client: &impl Query,
    slot: &str,
    quarantine: &[Arc<QuarantinedEvent>],
) -> Result<usize> {
    let batch = &quarantine[..batch_len(quarantine.iter().map(|quarantined| quarantined.bytes))];
    match insert_all(client, slot, batch).await {
        Err(e) if is_untranslatable(&e) => {}
        inserted => return inserted,
    }
    let mut escaped = Vec::new();
    for event in batch {
        let mut event = QuarantinedEvent::clone(event);
        for field in std::iter::once(&mut event.event_id).chain(&mut event.why) {
            *field = storable(client, &text(field)).await?;
        }
        escaped.push(Arc::new(event));
    }
    insert_all(client, slot, &escaped).await
}

/// Replaces NUL, which PostgreSQL's text cannot hold.
fn text(text: &str) -> String {
    text.replace('\0', "\u{fffd}")
}

/// Uses COPY, which can send a large row in pieces. As a parameter, it would be copied twice more.
async fn insert_all(
    client: &impl Query,
    slot: &str,
    batch: &[Arc<QuarantinedEvent>],
) -> Result<usize> {
    let sql = "COPY outbox_tailer.set_aside
                 (slot, table_oid, event_id, key, commit_lsn, ordinal, committed_at, way, why, bytes, relation, message)
               FROM STDIN (FORMAT binary)";
    let mut copy = BinaryCopy::start(client, sql).await.could_not(WRITE)?;
    for event in batch {
        let (id, why) = (text(&event.event_id), event.why.as_deref().map(text));
        let way = match event.way {
            Disposition::Parked => "parked",
            Disposition::DeadLetter => "dead_letter",
        };
        let messages = event.messages.as_ref();
        copy.write(&[
            Some(slot.as_bytes()),
            Some(&event.table.to_be_bytes()),
            Some(id.as_bytes()),
            event.key.as_deref(),
            Some(&u64::from(event.place.commit_lsn).to_be_bytes()),
            Some(&event.place.ordinal.to_be_bytes()),
            Some(&event.commit_time_micros.to_be_bytes()),
            Some(way.as_bytes()),
            why.as_deref().map(str::as_bytes),
            Some(&event.bytes.to_be_bytes()),
            messages.map(|(relation, _)| &relation[..]),
            messages.map(|(_, message)| &message[..]),
        ])
        .await
        .could_not(WRITE)?;
    }
    copy.finish().await.could_not(WRITE)?;
    Ok(batch.len())
}

/// Returns the value of column `slot` in the rows that a session has staged.
///
/// A transaction can quarantine more events than fit in memory, and the position cannot move before
/// its commit. So rows are staged under a name that no slot can have (PostgreSQL manual,
/// "Replication Slots": no `/`), where no query of any release sees them. [`ADOPT_SQL`] later
/// assigns them to the slot.
pub(crate) fn staging_name(slot: &str, epoch: i64) -> String {
    format!("{slot}/{epoch}")
}

/// Deletes what earlier sessions and recoveries of slot `$1` have staged. The test of epoch `$2` protects the rows of a newer
/// session. A running recovery holds the lock that serializes setup commands, which protects its rows.
pub(crate) fn discard_staged_sql() -> String {
    format!(
        "DELETE FROM outbox_tailer.set_aside
WHERE EXISTS (SELECT FROM outbox_tailer.position WHERE slot = $1 AND epoch = $2)
  AND CASE WHEN starts_with(slot, $1 || '/recovery/')
    THEN pg_try_advisory_xact_lock_shared({SETUP_KEY})
    ELSE starts_with(slot, $1 || '/') END"
    )
}

/// Works like [`staging_name`], for a recovery that starts now. Each run has its own name, because
/// the server can still complete a statement of a killed one.
pub(crate) fn recovery_staging_name(slot: &str) -> String {
    format!("{slot}/recovery/{}", postgres_micros(SystemTime::now()))
}

/// Deletes what earlier recoveries have staged. The caller must hold the lock that serializes setup
/// commands.
pub(crate) async fn discard_earlier_recoveries(client: &impl Query, slot: &str) -> Result<()> {
    let sql = "DELETE FROM outbox_tailer.set_aside WHERE starts_with(slot, $1 || '/recovery/')";
    client.write(WRITE, sql, &[&slot]).await
}

/// Assigns the rows that are staged as `name` to the slot, and returns their number.
pub(crate) async fn adopt(client: &impl Query, name: &str, slot: &str) -> Result<u64> {
    let sql = "UPDATE outbox_tailer.set_aside SET slot = $2 WHERE slot = $1";
    client.run(WRITE, sql, &[&name, &slot]).await
}

/// Part of the statement that moves the position: if `moved` has a row, adopts the rows that are staged as `$10` and precede the
/// new position `$7`.
pub(crate) const ADOPT_SQL: &str = ",
adopted AS (UPDATE outbox_tailer.set_aside a SET slot = $4 FROM moved WHERE a.slot = $10 AND a.commit_lsn < $7),
forgotten AS (
  DELETE FROM outbox_tailer.set_aside a USING moved
  WHERE a.slot = $4 AND a.commit_lsn < $7
    AND (a.way = 'refused' OR a.way = 'dead_letter' AND a.message IS NULL AND a.committed_at < now() - interval '30 days'))";

/// Records that the broker rejected an event, so that the next session quarantines it.
pub(crate) async fn record_rejection(
    client: &impl Query,
    slot: &str,
    event: &UnpublishableEvent,
) -> Result<()> {
    let sql = "INSERT INTO outbox_tailer.set_aside
                 (slot, table_oid, event_id, commit_lsn, ordinal, committed_at, way, why, bytes)
               SELECT p.slot, known.id::oid, $3, $4, $5, now(), 'refused', $6, 0
               FROM outbox_tailer.position p, LATERAL (
                 SELECT coalesce(p.descriptor->'tables'->$2::text->>'oid',
                   (SELECT value FROM jsonb_each_text(p.descriptor->'prefixes') WHERE 'prefix:' || key = $2::text))) known(id)
               WHERE p.slot = $1 AND known.id IS NOT NULL";
    let what = "record that the broker rejected an event";
    let id = storable(client, &event.event_id).await?;
    let why = storable(client, &event.why.to_string()).await?;
    let ordinal = event.place.ordinal as i64;
    client
        .write(
            what,
            sql,
            &[
                &slot,
                &event.table,
                &id,
                &event.place.commit_lsn,
                &ordinal,
                &why,
            ],
        )
        .await
}
