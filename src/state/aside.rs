//! Events that are set aside, as the database keeps them: see [`crate::core::aside`].

use std::collections::HashSet;
use std::sync::Arc;

use postgres_protocol::escape::escape_literal;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, GenericClient};

use crate::config::Config;
use crate::core::aside::{Aside, Asides, Limit, Way};
use crate::core::quote::Command;
use crate::core::{Diagnostic, Lsn, Place, Poison};
use crate::error::{Error, Result};
use crate::postgres::sql_error;
use crate::postgres::time::{postgres_micros, system_time};

/// In `way`, until the stream has come to the event again.
const REFUSED: &str = "refused";

fn name(way: Way) -> &'static str {
    match way {
        Way::Parked => "parked",
        Way::DeadLetter => "dead_letter",
    }
}

/// Returns a query for the id and `way` of each parked event and dead letter of slot `$1` in a table.
pub(crate) fn ids_with_way(table_oid: u32) -> String {
    format!(
        "SELECT event_id, way FROM outbox_tailer.set_aside
         WHERE slot = $1 AND table_oid = {table_oid}::oid AND way <> 'refused'"
    )
}

fn unreadable(e: tokio_postgres::Error) -> Error {
    sql_error("cannot read outbox_tailer.set_aside", e)
}

/// Whether this database can hold any.
///
/// # Errors
/// By SQLSTATE.
pub(crate) async fn is_there(client: &impl GenericClient) -> Result<bool> {
    let sql = "SELECT to_regclass('outbox_tailer.set_aside') IS NOT NULL";
    Ok(client.query_one(sql, &[]).await.map_err(unreadable)?.get(0))
}

/// # Errors
/// A mistake when the configuration asks for what this database cannot hold.
pub(crate) async fn check(client: &Client, config: &Config) -> Result<()> {
    if config.sets_aside() && !is_there(client).await? {
        let missing = Diagnostic::new("on_poison needs table outbox_tailer.set_aside, which is not there");
        return Err(Error::mistake(missing.run(Command::tailer("init"))));
    }
    Ok(())
}

/// What a stream has to know before its first event. Nobody else moves the position meanwhile.
///
/// # Errors
/// By SQLSTATE.
pub(crate) async fn read(client: &Client, slot: &str, limit: Limit) -> Result<Asides> {
    let mut asides = Asides::new(limit);
    if !is_there(client).await? {
        return Ok(asides);
    }
    let sql = "SELECT table_oid::oid, way, key, bytes, commit_lsn, ordinal, event_id, coalesce(why, ''), committed_at
               FROM outbox_tailer.set_aside
               WHERE slot = $1 AND (way <> 'dead_letter' OR committed_at > now() - interval '1 day') ORDER BY id";
    for row in client.query(sql, &[&slot]).await.map_err(unreadable)? {
        let bytes = row.get::<_, i64>(3).unsigned_abs();
        match row.get::<_, &str>(1) {
            "parked" => asides.remember(row.get(0), row.get(2), bytes),
            REFUSED => {
                let place = Place { commit_lsn: row.get(4), ordinal: row.get::<_, i64>(5).unsigned_abs() };
                asides.remember_refused(place, row.get(6), row.get(7));
            }
            _ => asides.remember_letter(postgres_micros(row.get(8)), bytes),
        }
    }
    Ok(asides)
}

/// The commit record of the last event before `position` that is kept here. What lies behind is of a history that is gone.
///
/// # Errors
/// By SQLSTATE.
pub(crate) async fn last_kept(client: &Client, slot: &str, position: Lsn) -> Result<Option<Lsn>> {
    if !is_there(client).await? {
        return Ok(None);
    }
    let sql = "SELECT max(commit_lsn) FROM outbox_tailer.set_aside WHERE slot = $1 AND message IS NOT NULL AND commit_lsn < $2";
    Ok(client.query_one(sql, &[&slot, &position]).await.map_err(unreadable)?.get(0))
}

/// Table and id of each event that is set aside. `only_kept`: without those of which a dead letter has everything.
///
/// # Errors
/// By SQLSTATE.
pub(crate) async fn ids(
    client: &impl GenericClient,
    slot: &str,
    only_kept: bool,
) -> Result<Vec<(u32, String)>> {
    if !is_there(client).await? {
        return Ok(Vec::new());
    }
    let sql = "SELECT table_oid::oid, event_id FROM outbox_tailer.set_aside
               WHERE slot = $1 AND way <> 'refused' AND (message IS NOT NULL OR NOT $2)";
    let found = client.query(sql, &[&slot, &only_kept]).await.map_err(unreadable)?;
    Ok(found.iter().map(|row| (row.get(0), row.get(1))).collect())
}

/// The keys whose events wait, with their tables.
///
/// # Errors
/// By SQLSTATE.
pub(crate) async fn parked_keys(client: &Client, slot: &str) -> Result<HashSet<(u32, Vec<u8>)>> {
    if !is_there(client).await? {
        return Ok(HashSet::new());
    }
    let sql = "SELECT DISTINCT table_oid::oid, key FROM outbox_tailer.set_aside
               WHERE slot = $1 AND way = 'parked' AND key IS NOT NULL";
    let found = client.query(sql, &[&slot]).await.map_err(unreadable)?;
    Ok(found.iter().map(|row| (row.get(0), row.get(1))).collect())
}

/// How many events wait for an operator.
///
/// # Errors
/// By SQLSTATE.
pub(crate) async fn waiting(client: &Client, slot: &str) -> Result<i64> {
    if !is_there(client).await? {
        return Ok(0);
    }
    let sql = "SELECT count(*) FROM outbox_tailer.set_aside WHERE slot = $1 AND way = 'parked'";
    Ok(client.query_one(sql, &[&slot]).await.map_err(unreadable)?.get(0))
}

/// The statement that removes all that a slot has set aside.
pub(crate) fn forgetting(slot: &str) -> String {
    format!("DELETE FROM outbox_tailer.set_aside WHERE slot = {}", escape_literal(slot))
}

/// Keeps events that wait behind a parked one of their key, and that no stream brings.
///
/// # Errors
/// By SQLSTATE.
pub(crate) async fn keep(client: &impl GenericClient, slot: &str, asides: &[Arc<Aside>]) -> Result<()> {
    if asides.is_empty() {
        return Ok(());
    }
    let sql = "INSERT INTO outbox_tailer.set_aside
                 (slot, table_oid, event_id, key, commit_lsn, ordinal, committed_at, way, why, bytes, relation, message)
               SELECT $1, a.oid::regclass, a.id, a.key, a.lsn, a.ordinal, a.at, a.way, a.why, a.bytes, a.relation, a.message
               FROM unnest($2::oid[], $3::text[], $4::bytea[], $5::pg_lsn[], $6::bigint[], $7::timestamptz[], $8::text[],
                           $9::text[], $10::bigint[], $11::bytea[], $12::bytea[])
                 WITH ORDINALITY AS a (oid, id, key, lsn, ordinal, at, way, why, bytes, relation, message, n)
               ORDER BY a.n";
    let columns = Columns::new(asides);
    let parameters: Vec<&(dyn ToSql + Sync)> =
        [&slot as &(dyn ToSql + Sync)].into_iter().chain(columns.parameters()).collect();
    let kept = client.execute(sql, &parameters).await;
    kept.map(drop).map_err(|e| sql_error("cannot write outbox_tailer.set_aside", e))
}

/// Notes that the broker has refused an event: the next stream sets it aside there.
///
/// # Errors
/// By SQLSTATE.
pub(crate) async fn refuse(client: &Client, slot: &str, poison: &Poison) -> Result<()> {
    let sql = "INSERT INTO outbox_tailer.set_aside
                 (slot, table_oid, event_id, commit_lsn, ordinal, committed_at, way, why, bytes)
               SELECT $1, c.oid, $3, $4, $5, now(), 'refused', $6, 0
               FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
               WHERE n.nspname || '.' || c.relname = $2 AND c.relkind IN ('r', 'p')";
    let Place { commit_lsn, ordinal } = poison.place;
    let parameters: [&(dyn ToSql + Sync); 6] =
        [&slot, &poison.table, &poison.event_id, &commit_lsn, &(ordinal as i64), &poison.why.to_string()];
    let noted = client.execute(sql, &parameters).await;
    noted.map(drop).map_err(|e| sql_error("cannot note that an event is refused", e))
}

/// Part of the statement that moves the position: keeps what is set aside before the new one (`$7`), if `moved` has a row.
/// The parameters are those of [`Columns`].
pub(crate) const KEEP_SQL: &str = ",
kept AS (
  INSERT INTO outbox_tailer.set_aside
    (slot, table_oid, event_id, key, commit_lsn, ordinal, committed_at, way, why, bytes, relation, message)
  SELECT $4, a.oid::regclass, a.id, a.key, a.lsn, a.ordinal, a.at, a.way, a.why, a.bytes, a.relation, a.message
  FROM moved, unnest($9::oid[], $10::text[], $11::bytea[], $12::pg_lsn[], $13::bigint[], $14::timestamptz[], $15::text[],
                     $16::text[], $17::bigint[], $18::bytea[], $19::bytea[])
    WITH ORDINALITY AS a (oid, id, key, lsn, ordinal, at, way, why, bytes, relation, message, n)
  WHERE a.lsn < $7 ORDER BY a.n),
forgotten AS (
  DELETE FROM outbox_tailer.set_aside a USING moved
  WHERE a.slot = $4 AND a.commit_lsn < $7
    AND (a.way = 'refused' OR a.way = 'dead_letter' AND a.message IS NULL AND a.committed_at < now() - interval '30 days'))";

/// What is set aside, column by column.
#[derive(Default)]
pub(crate) struct Columns {
    tables: Vec<u32>,
    ids: Vec<String>,
    keys: Vec<Option<Vec<u8>>>,
    lsns: Vec<Lsn>,
    ordinals: Vec<i64>,
    times: Vec<std::time::SystemTime>,
    ways: Vec<&'static str>,
    whys: Vec<Option<String>>,
    bytes: Vec<i64>,
    relations: Vec<Option<Vec<u8>>>,
    messages: Vec<Option<Vec<u8>>>,
}

impl Columns {
    pub(crate) fn new(asides: &[Arc<Aside>]) -> Self {
        let mut columns = Columns::default();
        for aside in asides {
            let text = |text: &str| text.replace('\0', "\u{fffd}"); // which no text of PostgreSQL's holds
            columns.tables.push(aside.table);
            columns.ids.push(text(&aside.event_id));
            columns.keys.push(aside.key.clone());
            columns.lsns.push(aside.place.commit_lsn);
            columns.ordinals.push(aside.place.ordinal as i64);
            columns.times.push(system_time(aside.commit_time_micros));
            columns.ways.push(name(aside.way));
            columns.whys.push(aside.why.as_deref().map(text));
            columns.bytes.push(aside.bytes as i64);
            let (relation, message) = aside.messages.clone().unzip();
            columns.relations.push(relation);
            columns.messages.push(message);
        }
        columns
    }

    pub(crate) fn parameters(&self) -> [&(dyn ToSql + Sync); 11] {
        [
            &self.tables,
            &self.ids,
            &self.keys,
            &self.lsns,
            &self.ordinals,
            &self.times,
            &self.ways,
            &self.whys,
            &self.bytes,
            &self.relations,
            &self.messages,
        ]
    }
}
