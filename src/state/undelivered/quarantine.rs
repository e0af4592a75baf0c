//! Stores quarantined events (parked events and dead letters) in table `outbox_tailer.set_aside`.

use std::{collections::BTreeMap, sync::Arc, time::SystemTime};

use tokio_postgres::Row;

use crate::core::quarantine::{Disposition, Limit, Quarantine, QuarantinedEvent};
use crate::core::{EventPosition, Lsn, UnpublishableEvent};
use crate::error::Result;
use crate::postgres::encoding::{is_untranslatable, storable};
use crate::postgres::time::postgres_micros;
use crate::postgres::{CouldNot, Query, copy::BinaryCopy};
use crate::state::dating::DATE_ANEW;
use crate::state::schema::SETUP_KEY;

const READ: &str = "read outbox_tailer.set_aside";
const WRITE: &str = "write to outbox_tailer.set_aside";
const BATCH_BYTES: u64 = 4 << 20;

/// The session or the recovery that has staged a row.
///
/// A transaction can quarantine more events than fit in memory, and the position cannot move before its
/// commit. So the rows are first stored without a slot, where no query for one sees them.
#[derive(Debug, Clone, Copy)]
pub(crate) enum StagedBy {
    /// The session with this epoch, which assigns them with [`adopt_sql`].
    Worker(i64),
    /// The recovery that began at this time, which assigns them with [`adopt`]. The server can still complete a
    /// statement of an earlier one that was killed.
    Recovery(SystemTime),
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
    for row in client.rows::<Row>(READ, sql, &[&slot]).await? {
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
        client.rows::<(u32, u32)>(READ, sql, &[&slot]).await?,
    ))
}

/// Assigns the events of [`replaced_tables`] to their successors. Call it in the transaction that
/// replaces the recorded publication definition, before it does so.
pub(in crate::state) async fn follow_replaced_tables(
    client: &impl Query,
    slot: &str,
) -> Result<()> {
    let sql = &format!(
        "UPDATE outbox_tailer.set_aside SET table_oid = $3::oid, {DATE_ANEW} WHERE slot = $1 AND table_oid = $2::oid"
    );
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
    let sql = "SELECT max(commit_lsn) FROM outbox_tailer.set_aside WHERE slot = $1 AND has_copy AND commit_lsn < $2";
    client.one(READ, sql, &[&slot, &position]).await
}

/// Returns the number of parked events.
pub(crate) async fn count_parked(client: &impl Query, slot: &str) -> Result<i64> {
    let sql = "SELECT count(*) FROM outbox_tailer.set_aside WHERE slot = $1 AND way = 'parked'";
    client.one(READ, sql, &[&slot]).await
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

/// Stages events in their order, with several statements if they are large.
pub(crate) async fn stage(
    client: &impl Query,
    slot: &str,
    by: StagedBy,
    mut quarantine: &[Arc<QuarantinedEvent>],
) -> Result<()> {
    while !quarantine.is_empty() {
        quarantine = &quarantine[stage_batch(client, slot, by, quarantine).await?..];
    }
    Ok(())
}

/// Stages as many of the events as fit into one statement, and returns their number.
pub(crate) async fn stage_batch(
    client: &impl Query,
    slot: &str,
    by: StagedBy,
    quarantine: &[Arc<QuarantinedEvent>],
) -> Result<usize> {
    let batch = &quarantine[..batch_len(quarantine.iter().map(|quarantined| quarantined.bytes))];
    match insert_all(client, slot, by, batch).await {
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
    insert_all(client, slot, by, &escaped).await
}

/// Replaces NUL, which PostgreSQL's text cannot hold.
fn text(text: &str) -> String {
    text.replace('\0', "\u{fffd}")
}

/// Uses COPY, which can send a large row in pieces. As a parameter, it would be copied twice more.
async fn insert_all(
    client: &impl Query,
    slot: &str,
    by: StagedBy,
    batch: &[Arc<QuarantinedEvent>],
) -> Result<usize> {
    let sql = "COPY outbox_tailer.set_aside
                 (staged_for, staged_epoch, staged_recovery, table_oid, event_id, key, commit_lsn, ordinal, committed_at, way, why, bytes, relation, message)
               FROM STDIN (FORMAT binary)";
    let (epoch, recovery) = match by {
        StagedBy::Worker(epoch) => (Some(epoch.to_be_bytes()), None),
        StagedBy::Recovery(began) => (None, Some(postgres_micros(began).to_be_bytes())),
    };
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
            epoch.as_ref().map(|bytes| &bytes[..]),
            recovery.as_ref().map(|bytes| &bytes[..]),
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

/// Deletes what earlier sessions and recoveries of slot `$1` have staged. The test of epoch `$2` protects the rows of a newer
/// session. A running recovery holds the lock that serializes setup commands, which protects its rows.
pub(crate) fn discard_staged_sql() -> String {
    format!(
        "DELETE FROM outbox_tailer.set_aside
WHERE staged_for = $1 AND EXISTS (SELECT FROM outbox_tailer.position WHERE slot = $1 AND epoch = $2)
  AND CASE WHEN staged_for = $1 AND staged_recovery IS NOT NULL THEN pg_try_advisory_xact_lock_shared({SETUP_KEY}) ELSE true END"
    )
}

/// Deletes what earlier recoveries have staged. The caller must hold the lock that serializes setup
/// commands.
pub(crate) async fn discard_earlier_recoveries(client: &impl Query, slot: &str) -> Result<()> {
    let sql =
        "DELETE FROM outbox_tailer.set_aside WHERE staged_for = $1 AND staged_recovery IS NOT NULL";
    client.write(WRITE, sql, &[&slot]).await
}

/// The assignments that give a staged row to its slot.
const ASSIGN: &str =
    "slot = staged_for, staged_for = NULL, staged_epoch = NULL, staged_recovery = NULL";

/// Assigns the rows of the recovery that `began` at this time to the slot, and returns their number.
pub(crate) async fn adopt(client: &impl Query, slot: &str, began: SystemTime) -> Result<u64> {
    let sql = format!(
        "UPDATE outbox_tailer.set_aside SET {ASSIGN}, {DATE_ANEW} WHERE staged_for = $1 AND staged_recovery = $2"
    );
    client.run(WRITE, &sql, &[&slot, &began]).await
}

/// Returns a part of the statement that moves the position of slot `$4`. If `moved` has a row, it assigns the rows
/// that epoch `$5` has staged and that precede the new position `$7`.
pub(crate) fn adopt_sql() -> String {
    format!(
        ",
adopted AS (
  UPDATE outbox_tailer.set_aside a SET {ASSIGN}, {DATE_ANEW} FROM moved
  WHERE a.staged_for = $4 AND a.staged_epoch = $5 AND a.commit_lsn < $7),
forgotten AS (
  DELETE FROM outbox_tailer.set_aside a USING moved
  WHERE a.slot = $4 AND a.commit_lsn < $7
    AND (a.way = 'refused' OR a.way = 'dead_letter' AND NOT a.has_copy AND a.committed_at < now() - interval '30 days'))"
    )
}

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
