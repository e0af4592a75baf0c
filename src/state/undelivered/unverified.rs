//! Table `outbox_tailer.unverified`: the rows that continuous verification has passed without
//! finding their record, and that `prune` therefore keeps.
//!
//! An event that is parked or was not streamed is listed too, so that it is verified once it has
//! been published. It needs no operator meanwhile.

use std::time::SystemTime;

use postgres_protocol::escape::escape_literal;
use tokio_postgres::Row;

use super::not_streamed::{Entries, KEY_CHARACTERS, released};
use crate::config::TableConfig;
use crate::error::Result;
use crate::postgres::catalog::event::EventSql;
use crate::postgres::xid::FullXid;
use crate::postgres::{CouldNot, FromRow, Query, SqlResult, apply, from_row, query::Params};
use crate::state::dating::{self, DATE_ANEW};
use crate::state::rows::verification;

const ACCESS: &str = "access outbox_tailer.unverified";

/// The number of events that one statement should store or delete.
pub(crate) const BATCH: usize = 5_000;

/// The entries that need an operator.
const IS_PROBLEM: &str = "u.verdict IN ('missing', 'different', 'out_of_order', 'cannot_tell')";

/// The verdict of a listed row that can no longer be compared. It needs no operator until it expires.
pub(crate) const NOT_FOUND: &str = "not_found";

#[apply(from_row)]
#[derive(Debug, Clone, serde::Serialize)]
pub(crate) struct UnverifiedEvent {
    #[serde(skip)]
    pub table_oid: u32,
    pub table: String,
    pub id: String,
    pub key: String,
    pub verdict: String,
    pub reason: Option<String>,
}

impl UnverifiedEvent {
    /// Runs a query for events whose column `count` has their number. Returns that, and the first `limit` of them.
    pub(super) async fn first(
        client: &impl Query,
        sql: &str,
        params: Params<'_>,
        limit: u32,
    ) -> Result<(u64, Vec<Self>)> {
        let sql = format!("{sql} LIMIT {}", limit.max(1));
        let what = "read or release the unverified events";
        let rows: Vec<Row> = client.rows(what, &sql, params).await?;
        let count = rows
            .first()
            .map_or(0, |row| i64::unsigned_abs(row.get("count")));
        let events = rows.into_iter().take(limit as usize).map(Self::from_row);
        Ok((count, events.collect::<SqlResult<_>>().could_not(what)?))
    }
}

/// The entries that a pass compares again.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Recheck {
    /// Events that were parked or not streamed, and no longer are.
    Due,
    /// Events for which `repair` might have published a record. Nothing repairs an order.
    Repairable,
    Missing,
    /// Events that this transaction or a later one has listed as missing.
    MissingSince(FullXid),
}

impl Recheck {
    fn condition(self) -> String {
        match self {
            Recheck::Due => "u.verdict = 'due'".to_owned(),
            Recheck::Repairable => {
                "u.verdict IN ('missing', 'different', 'cannot_tell')".to_owned()
            }
            Recheck::Missing => "u.verdict = 'missing'".to_owned(),
            Recheck::MissingSince(xid) => {
                format!("u.verdict = 'missing' AND {} >= {xid}", dating::latest("u"))
            }
        }
    }

    /// Returns when the oldest of these entries was listed, or `None` if there is none.
    pub(crate) async fn oldest(
        self,
        client: &impl Query,
        slot: &str,
    ) -> Result<Option<SystemTime>> {
        let sql = format!(
            "SELECT min(found_at) FROM outbox_tailer.unverified u WHERE u.slot = $1 AND {}",
            self.condition()
        );
        client.one(ACCESS, &sql, &[&slot]).await
    }

    /// Returns an SQL condition for these rows of an outbox table. `id` and `key` are SQL expressions.
    /// Without a key, any matches.
    pub(crate) fn rows(self, slot: &str, table: u32, id: &str, key: Option<&str>) -> String {
        format!(
            "EXISTS (SELECT FROM outbox_tailer.unverified u WHERE u.slot = {} AND u.table_oid = {table}::oid AND {}
                       AND u.id_hash = {} AND {})",
            escape_literal(slot),
            self.condition(),
            hash(id),
            key.map_or("true".to_owned(), |key| format!("u.key_hash = {}", hash(key)))
        )
    }
}

/// Returns the SQL expression for the `id_hash` or `key_hash` of a column.
pub(crate) fn hash(column: &str) -> String {
    format!("hashtextextended(format('%s', {column}) COLLATE \"default\", 0)")
}

/// A kind of entries.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Listed {
    /// Those that need an operator.
    Problem,
    /// The same, for a table whose id column was replaced. Only the key still leads to their rows.
    ProblemOfKey,
    /// Those that a later pass will compare.
    Postponed,
    Incomparable,
}

impl Listed {
    /// Returns an SQL condition that a row has such an entry. `id` and `key` are SQL expressions.
    ///
    /// A problem also keeps the rows of other keys with its id, because the key's column or text can have changed.
    pub(crate) fn rows(self, slot: &str, table: u32, id: &str, key: &str) -> String {
        let has_id = format!("u.id_hash = {}", hash(id));
        let has_key = format!("u.key_hash = {}", hash(key));
        let condition = match self {
            Listed::Problem => format!("{has_id} AND {IS_PROBLEM}"),
            Listed::ProblemOfKey => format!("{has_key} AND {IS_PROBLEM}"),
            Listed::Postponed => {
                format!("{has_id} AND {has_key} AND u.verdict IN ('accounted_for', 'due')")
            }
            Listed::Incomparable => format!("{has_id} AND u.verdict = '{NOT_FOUND}'"),
        };
        format!(
            "EXISTS (SELECT FROM outbox_tailer.unverified u WHERE u.slot = {} AND u.table_oid = {table}::oid AND {condition})",
            escape_literal(slot)
        )
    }
}

/// Returns whether a table has an entry.
pub(crate) async fn has_entries(client: &impl Query, slot: &str, table: u32) -> Result<bool> {
    let sql = "SELECT EXISTS (SELECT FROM outbox_tailer.unverified WHERE slot = $1 AND table_oid = $2::oid)";
    client.one(ACCESS, sql, &[&slot, &table]).await
}

/// Returns a text that changes when any slot lists or unlists an event, and when an operator releases rows.
pub(crate) async fn version(client: &impl Query) -> Result<String> {
    let sql = "SELECT concat((SELECT max(id) FROM outbox_tailer.audit), array_agg(counts ORDER BY counts))
               FROM (SELECT slot, verdict, count(*) FROM outbox_tailer.unverified GROUP BY 1, 2) counts";
    client.one(ACCESS, sql, &[]).await
}

/// Deletes the [`NOT_FOUND`] entries, so that `prune` may delete their rows.
pub(crate) async fn release_incomparable(client: &impl Query, slot: &str) -> Result<()> {
    let sql =
        format!("DELETE FROM outbox_tailer.unverified WHERE slot = $1 AND verdict = '{NOT_FOUND}'");
    client.write(ACCESS, &sql, &[&slot]).await
}

/// Marks the events that are no longer parked or recorded as not streamed.
pub(crate) async fn mark_due(client: &impl Query, slot: &str) -> Result<()> {
    let sources = [
        ("not_streamed", "not_streamed", "true"),
        ("parked", "set_aside", "t.way = 'parked'"),
    ];
    for (reason, table, condition) in sources {
        let sql = format!(
            "UPDATE outbox_tailer.unverified u SET verdict = 'due', {DATE_ANEW}
             WHERE u.slot = $1 AND u.verdict = 'accounted_for' AND u.reason = '{reason}' AND NOT EXISTS (
               SELECT FROM outbox_tailer.{table} t
               WHERE t.slot = $1 AND t.table_oid = u.table_oid AND t.event_id = u.event_id AND {condition})"
        );
        client.run(ACCESS, &sql, &[&slot]).await?;
    }
    Ok(())
}

/// Marks a table's events that [`mark_due`] has left because another key's entry has their id. That
/// entry can stay for ever, if its row was deleted.
pub(crate) async fn mark_due_by_key(
    client: &impl Query,
    slot: &str,
    table: &TableConfig,
    oid: u32,
) -> Result<()> {
    let is_waiting = format!(
        "u.slot = $1 AND u.table_oid = {oid}::oid AND u.verdict = 'accounted_for' AND u.reason = 'not_streamed'"
    );
    let sql = format!("SELECT EXISTS (SELECT FROM outbox_tailer.unverified u WHERE {is_waiting})");
    if !client.one::<bool>(ACCESS, &sql, &[&slot]).await? {
        return Ok(());
    }
    // The listed id and key stand in for the row's.
    let mut event = EventSql::read(client, table, oid).await?;
    [event.id, event.id_type, event.key] = ["u.event_id", "text", "u.key"].map(String::from);
    let entries = Entries::read(client, &[slot], &event).await?;
    let Some(Entries { of_row, .. }) = entries.filter(|_| !event.is_id_unique) else {
        return Ok(());
    };
    // For EXISTS, the planner might compare all entries of an id with each other.
    let sql = format!(
        "UPDATE outbox_tailer.unverified u SET verdict = 'due', {DATE_ANEW} WHERE {is_waiting} AND (SELECT count(*) {of_row}) = 0"
    );
    client.write(ACCESS, &sql, &[&slot]).await
}

/// Deletes the events that are still due after their comparison, which stores all others again.
pub(crate) async fn delete_due(client: &impl Query, slot: &str) -> Result<()> {
    let sql = "DELETE FROM outbox_tailer.unverified WHERE slot = $1 AND verdict = 'due'";
    client.write(ACCESS, sql, &[&slot]).await
}

/// Returns the table, id and key of the events as three arrays.
fn identities(events: &[UnverifiedEvent]) -> (Vec<u32>, Vec<&str>, Vec<&str>) {
    (
        events.iter().map(|event| event.table_oid).collect(),
        events.iter().map(|event| &*event.id).collect(),
        events.iter().map(|event| &*event.key).collect(),
    )
}

/// Lists the events, or replaces their verdicts.
pub(crate) async fn store(
    client: &impl Query,
    slot: &str,
    events: &[UnverifiedEvent],
) -> Result<()> {
    if events.is_empty() {
        return Ok(());
    }
    // Several rows can have the same id and key, but one statement must not update an entry twice.
    let sql = &format!("INSERT INTO outbox_tailer.unverified (slot, table_oid, event_id, key, verdict, reason)
               SELECT DISTINCT ON (e.table_oid, e.id, e.key) $1::text, e.*
               FROM unnest($2::oid[], $3::text[], $4::text[], $5::text[], $6::text[]) e (table_oid, id, key, verdict, reason)
               ORDER BY e.table_oid, e.id, e.key, e.verdict DESC
               ON CONFLICT (slot, table_oid, id_hash, key_hash) DO UPDATE SET verdict = excluded.verdict, reason = excluded.reason, {DATE_ANEW}");
    let (tables, ids, keys) = identities(events);
    let verdicts = Vec::from_iter(events.iter().map(|event| &*event.verdict));
    let reasons = Vec::from_iter(events.iter().map(|event| event.reason.as_deref()));
    client
        .write(
            ACCESS,
            sql,
            &[&slot, &tables, &ids, &keys, &verdicts, &reasons],
        )
        .await
}

/// Deletes the entries of events whose records have been found, and returns the number of those events.
/// In the tables `rekeyed`, an entry can have any key.
pub(crate) async fn delete_all(
    client: &impl Query,
    slot: &str,
    rekeyed: &[u32],
    mut events: impl Iterator<Item = Result<UnverifiedEvent>>,
) -> Result<u64> {
    let sql = "DELETE FROM outbox_tailer.unverified u USING unnest($2::oid[], $3::text[], $4::text[]) e (table_oid, id, key)
               WHERE u.slot = $1 AND u.table_oid = e.table_oid AND u.id_hash = hashtextextended(e.id, 0)
                 AND (u.key_hash = hashtextextended(e.key, 0) OR e.table_oid = ANY ($5))";
    let mut count = 0;
    loop {
        let batch = events.by_ref().take(BATCH).collect::<Result<Vec<_>>>()?;
        if batch.is_empty() {
            return Ok(count);
        }
        let (tables, ids, keys) = identities(&batch);
        client
            .write(ACCESS, sql, &[&slot, &tables, &ids, &keys, &rekeyed])
            .await?;
        count += batch.len() as u64;
    }
}

/// Copies the numbers of events that need an operator to the slot's row in `outbox_tailer.verification`.
pub(crate) async fn recount(client: &impl Query, slot: &str) -> Result<()> {
    let sql = format!(
        "UPDATE outbox_tailer.verification v SET {}, unverified_events = (
           SELECT coalesce(jsonb_object_agg(verdict, count), '{{}}') FROM (
             SELECT u.verdict, count(*) FROM outbox_tailer.unverified u WHERE u.slot = $1 AND {IS_PROBLEM} GROUP BY 1) counts)
         WHERE slot = $1",
        verification::keep_origin_sql()
    );
    client.write(ACCESS, &sql, &[&slot]).await
}

/// Selects among the events that `unverified` lists. An empty list selects all.
#[derive(Default)]
pub(crate) struct UnverifiedFilter<'a> {
    /// The OID and the name of a table.
    pub table: Option<(u32, &'a str)>,
    pub ids: &'a [String],
    /// Verdicts and reasons.
    pub verdicts: &'a [String],
}

impl UnverifiedFilter<'_> {
    /// Returns the number of selected events that need an operator, and the first `limit` of them.
    ///
    /// `release` deletes their entries, so that `prune` may delete their rows. Call [`recount`] in the same transaction.
    pub(crate) async fn select(
        &self,
        client: &impl Query,
        slot: &str,
        limit: u32,
        release: bool,
    ) -> Result<(u64, Vec<UnverifiedEvent>)> {
        let (verb, returning) = if release {
            ("DELETE", "RETURNING *")
        } else {
            ("SELECT *", "")
        };
        let sql = format!(
            r#"WITH selected AS (
                 {verb} FROM outbox_tailer.unverified u
                 WHERE {IS_PROBLEM} AND slot = $1 AND coalesce(table_oid = $2::oid, true)
                   AND (cardinality($3::text[]) = 0 OR event_id = ANY ($3))
                   AND (cardinality($4::text[]) = 0 OR verdict = ANY ($4) OR reason = ANY ($4)) {returning})
               SELECT (SELECT count(*) FROM selected), table_oid::oid, table_oid::text AS "table", event_id AS id, key, verdict, reason
               FROM selected ORDER BY selected.id"#
        );
        let table = self.table.map(|(oid, _)| oid);
        let params: Params = &[&slot, &table, &self.ids, &self.verdicts];
        UnverifiedEvent::first(client, &sql, params, limit).await
    }

    /// Works like [`Self::select`] for the rows that were never streamed. Their keys are cut, and are empty if any
    /// key matches.
    ///
    /// `release` moves their entries to [`released`]. If the slot `has_passes`, it also deletes those in this table,
    /// which would keep their rows. A copy covers fewer rows once it is released, so the next pass compares its rows
    /// again instead.
    pub(crate) async fn select_not_streamed(
        &self,
        client: &impl Query,
        slot: &str,
        has_passes: bool,
        limit: u32,
        release: bool,
    ) -> Result<(u64, Vec<UnverifiedEvent>)> {
        let columns = "table_oid, event_id, substr(event_key, strpos(event_key, '=') + 1) AS key";
        let rows = "FROM outbox_tailer.not_streamed n
                    WHERE slot = $1 AND coalesce(table_oid = $2::oid, true) AND (cardinality($3::text[]) = 0 OR event_id = ANY ($3))";
        let mut selected = match release {
            false => format!("selected AS NOT MATERIALIZED (SELECT {columns} {rows})"),
            true => format!(
                "deleted AS (DELETE {rows} RETURNING {}),
                 released AS ({}),
                 selected AS (SELECT {columns}, dated_exactly FROM deleted)",
                released::returning_sql(),
                released::insert_sql("deleted")
            ),
        };
        // Without passes, the role needs no privileges on this table.
        if release && has_passes {
            selected += &format!(
                ", unlisted AS (
                   DELETE FROM outbox_tailer.unverified u USING selected s
                   WHERE s.dated_exactly AND u.slot = $1 AND u.table_oid = s.table_oid AND u.id_hash = hashtextextended(s.event_id, 0)
                     AND u.verdict = 'accounted_for' AND u.reason = 'not_streamed' AND s.key IN ('', left(u.key, {KEY_CHARACTERS})))"
            );
        }
        let sql = format!(
            r#"WITH {selected}
               SELECT (SELECT count(*) FROM selected), table_oid::oid, table_oid::text AS "table", event_id AS id, key,
                      'accounted_for' AS verdict, 'not_streamed' AS reason
               FROM selected ORDER BY selected.table_oid, event_id"#
        );
        let table = self.table.map(|(oid, _)| oid);
        UnverifiedEvent::first(client, &sql, &[&slot, &table, &self.ids], limit).await
    }
}
