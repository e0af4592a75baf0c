//! Events that wait for an operator, and what he wants done about them. The worker does it.

use std::time::SystemTime;

use serde_json::Value;
use tokio_postgres::{Client, GenericClient, Row};

use crate::core::pgoutput::texts;
use crate::core::quote;
use crate::error::{Error, Result};
use crate::postgres::sql_error;

/// An event that is to be published again.
pub(crate) struct Parked {
    pub id: i64,
    pub committed_at: SystemTime,
    /// pgoutput's Relation and Insert.
    pub relation: Vec<u8>,
    pub message: Vec<u8>,
}

/// Those of a key, or one without a key.
#[derive(Debug, Clone)]
pub(crate) struct Key {
    pub table: u32,
    pub key: Option<Vec<u8>>,
    /// The oldest of its events.
    pub first: i64,
}

const OF_KEY: &str =
    "slot = $1 AND way = 'parked' AND table_oid = $2 AND (key = $3 OR key IS NULL AND id = $4)";

fn failed(e: tokio_postgres::Error) -> Error {
    sql_error("cannot read what is parked", e)
}

/// Whether something is wanted.
///
/// # Errors
/// By SQLSTATE.
pub(crate) async fn is_wanted(client: &Client, slot: &str) -> Result<bool, tokio_postgres::Error> {
    let sql = "SELECT EXISTS (SELECT FROM outbox_tailer.set_aside WHERE slot = $1 AND wanted IS NOT NULL)";
    Ok(client.query_one(sql, &[&slot]).await?.get(0))
}

/// The keys of which something is wanted, the one that waits longest first.
///
/// # Errors
/// By SQLSTATE.
pub(crate) async fn wanted(client: &Client, slot: &str) -> Result<Vec<Key>> {
    let sql = "SELECT table_oid::oid, key, min(id) FROM outbox_tailer.set_aside
               WHERE slot = $1 AND way = 'parked'
               GROUP BY table_oid::oid, key, CASE WHEN key IS NULL THEN id END
               HAVING bool_or(wanted IS NOT NULL) ORDER BY 3";
    let found = client.query(sql, &[&slot]).await.map_err(failed)?;
    let key = |row: &Row| Key { table: row.get(0), key: row.get(1), first: row.get(2) };
    Ok(found.iter().map(key).collect())
}

impl Key {
    /// Its oldest events.
    ///
    /// # Errors
    /// By SQLSTATE.
    pub(crate) async fn events(&self, client: &Client, slot: &str, limit: i64) -> Result<Vec<Parked>> {
        let sql = format!(
            "SELECT id, committed_at, relation, message
             FROM outbox_tailer.set_aside WHERE {OF_KEY} ORDER BY id LIMIT $5"
        );
        let found = client.query(&sql, &[&slot, &self.table, &self.key, &self.first, &limit]).await;
        let parked = |row: &Row| Parked {
            id: row.get(0),
            committed_at: row.get(1),
            relation: self.on_this_server(row.get(2)),
            message: self.on_this_server(row.get(3)),
        };
        Ok(found.map_err(failed)?.iter().map(parked).collect())
    }

    /// A dump gives the table another OID, which both messages begin with, after their type.
    fn on_this_server(&self, message: Option<Vec<u8>>) -> Vec<u8> {
        let mut message = message.unwrap_or_default();
        if let Some(oid) = message.get_mut(1..5) {
            oid.copy_from_slice(&self.table.to_be_bytes());
        }
        message
    }

    /// It stays parked: the event is why.
    ///
    /// # Errors
    /// By SQLSTATE.
    pub(crate) async fn stays(&self, client: &Client, slot: &str, event: i64, why: &str) -> Result<()> {
        let sql = format!(
            "UPDATE outbox_tailer.set_aside SET why = CASE WHEN id = $5 THEN $6 ELSE why END, wanted = NULL
             WHERE {OF_KEY}"
        );
        let parameters: [&(dyn tokio_postgres::types::ToSql + Sync); 6] =
            [&slot, &self.table, &self.key, &self.first, &event, &why];
        client.execute(&sql, &parameters).await.map(drop).map_err(failed)
    }
}

/// The statement that forgets some of them; a worker of an older epoch (`$2`) does not.
fn forgetting(condition: &str) -> String {
    format!(
        "WITH ours AS MATERIALIZED (SELECT FROM outbox_tailer.position WHERE slot = $1 AND epoch = $2 FOR UPDATE)
         DELETE FROM outbox_tailer.set_aside WHERE slot = $1 AND {condition} AND EXISTS (SELECT FROM ours)"
    )
}

/// They are delivered.
///
/// # Errors
/// A wait when the position was taken from this worker.
pub(crate) async fn done(client: &Client, slot: &str, epoch: i64, events: &[i64]) -> Result<()> {
    let deleted = client.execute(&forgetting("id = ANY ($3)"), &[&slot, &epoch, &events]).await;
    if deleted.map_err(failed)? == 0 && !events.is_empty() {
        return Err(Error::wait(format!("the position of slot {slot} was taken from this worker")));
    }
    Ok(())
}

/// Leaves out what an operator has given up.
///
/// # Errors
/// By SQLSTATE.
pub(crate) async fn forget_given_up(client: &Client, slot: &str, epoch: i64) -> Result<()> {
    let sql = forgetting("wanted = 'give_up'");
    client.execute(&sql, &[&slot, &epoch]).await.map(drop).map_err(failed)
}

/// An event, as it is listed.
pub(crate) struct Listed {
    pub table: String,
    pub event_id: String,
    pub key: Option<String>,
    pub is_parked: bool,
    /// Its bytes are here, and not in a dead letter.
    pub is_kept: bool,
    /// `None`: it waits behind an earlier one of its key.
    pub why: Option<String>,
    /// In UTC.
    pub committed_at: String,
    pub age_seconds: f64,
    pub bytes: i64,
    /// The worker has not done yet what was asked for.
    pub is_asked_for: bool,
}

fn key_text(key: Option<&[u8]>) -> Option<String> {
    key.map(|key| texts::display(key).into_owned())
}

/// What is parked, and the dead letters that are still known, oldest first.
///
/// # Errors
/// By SQLSTATE.
pub(crate) async fn list(client: &Client, slot: &str) -> Result<Vec<Listed>> {
    let sql = "SELECT coalesce(n.nspname || '.' || c.relname, a.table_oid::oid::text), a.event_id, a.key,
                      a.way = 'parked', a.why, to_char(a.committed_at AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS'),
                      extract(epoch FROM now() - a.committed_at)::float8, a.bytes, a.wanted IS NOT NULL, a.message IS NOT NULL
               FROM outbox_tailer.set_aside a
                 LEFT JOIN pg_class c ON c.oid = a.table_oid LEFT JOIN pg_namespace n ON n.oid = c.relnamespace
               WHERE a.slot = $1 AND a.way <> 'refused' ORDER BY a.id";
    let found = client.query(sql, &[&slot]).await.map_err(failed)?;
    let listed = |row: &Row| Listed {
        table: row.get(0),
        event_id: row.get(1),
        key: key_text(row.get(2)),
        is_parked: row.get(3),
        why: row.get(4),
        committed_at: row.get(5),
        age_seconds: row.get(6),
        bytes: row.get(7),
        is_asked_for: row.get(8),
        is_kept: row.get(9),
    };
    Ok(found.iter().map(listed).collect())
}

/// Asks the worker to deliver a key, or all of them; gives how many events wait there.
///
/// # Errors
/// By SQLSTATE.
pub(crate) async fn retry(client: &impl GenericClient, slot: &str, key: Option<&str>) -> Result<u64> {
    // Only here can a key that is not UTF-8 be compared with the text that is listed for it.
    let parked = "SELECT DISTINCT key FROM outbox_tailer.set_aside WHERE slot = $1 AND way = 'parked' AND key IS NOT NULL";
    let parked = client.query(parked, &[&slot]).await.map_err(not_asked)?;
    let is_meant = |stored: &&[u8]| key.is_some_and(|key| texts::display(stored) == key);
    let keys: Vec<&[u8]> = parked.iter().map(|row| row.get(0)).filter(is_meant).collect();
    let sql = "UPDATE outbox_tailer.set_aside SET wanted = coalesce(wanted, 'retry')
               WHERE slot = $1 AND way = 'parked' AND ($2::text IS NULL OR key = ANY ($3) OR event_id = $2)";
    client.execute(sql, &[&slot, &key, &keys]).await.map_err(not_asked)
}

/// Asks the worker to leave an event out, and to deliver the others of its key. Gives what is left out, for the audit record.
/// `event_id`: with the table's name and a slash before it, where two tables count alike.
///
/// # Errors
/// A mistake when several events are meant; else by SQLSTATE.
pub(crate) async fn give_up(
    client: &impl GenericClient,
    slot: &str,
    event_id: &str,
) -> Result<Option<Value>> {
    let meant = "SELECT a.id, n.nspname || '.' || c.relname || '/' || a.event_id FROM outbox_tailer.set_aside a
                   LEFT JOIN pg_class c ON c.oid = a.table_oid LEFT JOIN pg_namespace n ON n.oid = c.relnamespace
                 WHERE a.slot = $1 AND a.message IS NOT NULL
                   AND $2 IN (a.event_id, n.nspname || '.' || c.relname || '/' || a.event_id)";
    let meant = client.query(meant, &[&slot, &event_id]).await.map_err(not_asked)?;
    let id: i64 = match &meant[..] {
        [] => return Ok(None),
        [one] => one.get(0),
        several => {
            let name = |row: &Row| quote::value(row.get::<_, Option<&str>>(1).unwrap_or_default());
            let names = several.iter().map(name).collect::<Vec<_>>().join(" or ");
            return Err(Error::mistake(format!(
                "several events have the id {}: say {names}",
                quote::value(event_id)
            )));
        }
    };
    let sql = "WITH given_up AS (
                 UPDATE outbox_tailer.set_aside SET wanted = 'give_up' WHERE id = $2 RETURNING *),
               others AS (
                 UPDATE outbox_tailer.set_aside a SET wanted = coalesce(a.wanted, 'retry') FROM given_up g
                 WHERE a.slot = $1 AND a.way = 'parked' AND a.table_oid = g.table_oid AND a.key = g.key AND a.id <> g.id)
               SELECT jsonb_build_object('event_id', g.event_id, 'table', n.nspname || '.' || c.relname,
                                         'commit_lsn', g.commit_lsn::text, 'ordinal', g.ordinal, 'why', g.why), g.key
               FROM given_up g LEFT JOIN pg_class c ON c.oid = g.table_oid LEFT JOIN pg_namespace n ON n.oid = c.relnamespace";
    let found = client.query_opt(sql, &[&slot, &id]).await.map_err(not_asked)?;
    Ok(found.map(|row| {
        let mut detail: Value = row.get(0);
        detail["key"] = key_text(row.get(1)).into();
        detail
    }))
}

fn not_asked(e: tokio_postgres::Error) -> Error {
    sql_error("cannot ask for what is parked", e)
}
