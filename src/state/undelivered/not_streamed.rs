//! Table `outbox_tailer.not_streamed`, the events that the slot will never stream. They
//! were written before the slot was created, before their table was added, or in a gap that an
//! operator accepted. Or a poller has passed them without leaving a record. Rows that `init` has published itself are not among them.

pub(crate) mod published_rows;
pub(crate) mod released;

use std::fmt;

use postgres_protocol::escape::escape_literal;
use tokio_postgres::types::Json;

use crate::config::PostgresConfig;
use crate::core::quote::{self, Command};
use crate::core::{Diagnostic, Step, plural::counted_as};
use crate::error::{Error, Refusal, Result};
use crate::postgres::Query;
use crate::postgres::catalog::event::{EventSql, output};
use crate::postgres::xid::is_older;
use crate::state::audit::{
    AdoptSlotDetail, AuditAction, BackfillDetail, BackfillSelection, InitDetail, actions_sql,
    with_keys,
};
use crate::state::chronology::Chronology;
use crate::state::dating;
use crate::state::privileges::{self, RECORD_NOT_STREAMED};

const READ: &str = "read outbox_tailer.not_streamed";
const UPDATE: &str = "update outbox_tailer.not_streamed";

/// Returns the step that publishes the events that were not streamed.
pub(crate) fn remedy() -> Step {
    Step::run(Command::tailer("backfill --not-streamed"))
        .followed_by(" to publish those that are still in the outbox table")
        .giving_up("puts them behind newer events and repeats any that the topic has")
}

/// Returns the step that releases a table's entries.
pub(crate) fn release_step(table: &str) -> Step {
    let release = Command::tailer("unverified --release --verdict not_streamed")
        .option("--table", table)
        .option("--reason", "not needed");
    let lead = format!(
        "to release all never streamed rows of {}, including any that you have not selected, run",
        quote::text(table)
    );
    Step::with(&lead, release).giving_up("lets prune delete them unpublished")
}

/// Counting stops here, so that `status` answers in time.
const COUNT_MAX: i64 = 1_000_000;

/// Returns SQL for the audit records of slot `$1` that concern its present entries. Both `drop` and `handback` delete them all.
fn current_records() -> String {
    let ends = actions_sql(AuditAction::ends_stream);
    format!("FROM outbox_tailer.audit WHERE slot = $1
    AND id > (SELECT coalesce(max(id), 0) FROM outbox_tailer.audit WHERE slot = $1 AND action IN ({ends}))")
}

/// Returns an SQL aggregate for the number of entries that audit records account for. Every action
/// that changes them has the same key, except a backfill.
fn audited_count() -> String {
    with_keys!(InitDetail { rows_not_streamed }, BackfillDetail { selection }, BackfillSelection { not_streamed } =>
        "coalesce(sum(CASE WHEN action <> 'backfill' THEN (detail->>'{rows_not_streamed}')::bigint
                           WHEN detail->'{selection}'->>'{not_streamed}' = 'true' THEN -(SELECT published FROM outbox_tailer.backfill b WHERE b.id = audit.id) END), 0)::bigint"
    )
}

/// Column `event_key` has this much of a key.
pub(in crate::state) const KEY_CHARACTERS: usize = 100;

/// The number of a slot's events in `outbox_tailer.not_streamed`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct NotStreamedCount {
    pub events: u64,
    /// False if the number is an estimate from the audit table.
    pub is_exact: bool,
}

impl fmt::Display for NotStreamedCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let events = counted_as(self.events, "event was", "events were");
        let source = if self.is_exact {
            ""
        } else {
            "; estimated from outbox_tailer.audit"
        };
        write!(
            f,
            "{events} not streamed by this replication slot (ids in outbox_tailer.not_streamed{source})"
        )
    }
}

/// Counts the events that a slot did not stream.
///
/// If they are too many, the result is the number that the audit records report as recorded, minus the number
/// that `backfill --not-streamed` has published.
pub(crate) async fn count(client: &impl Query, slot: &str) -> Result<NotStreamedCount> {
    let sql = "SELECT count(*) FROM (SELECT FROM outbox_tailer.not_streamed WHERE slot = $1 LIMIT $2) events";
    let mut events: i64 = client.one(READ, sql, &[&slot, &COUNT_MAX]).await?;
    let is_exact = events < COUNT_MAX;
    if !is_exact {
        let sql = format!("SELECT {} {}", audited_count(), current_records());
        events = events.max(client.one(READ, &sql, &[&slot]).await?);
    }
    Ok(NotStreamedCount {
        events: events.unsigned_abs(),
        is_exact,
    })
}

/// Describes a slot's entries, if it has any. Rows that predate the stream get no [`remedy`], because
/// another publisher has delivered them or an operator has left them out.
pub(crate) async fn describe(
    client: &impl Query,
    settings: &PostgresConfig,
    count: NotStreamedCount,
) -> Option<Diagnostic> {
    if count.events == 0 {
        return None;
    }
    let found = Diagnostic::new(count.to_string());
    Some(match all_predate_stream(client, settings, count).await {
        Ok(true) => found.with_detail(
            "their rows were already there when outbox-tailer was set up for their table",
        ),
        Ok(false) | Err(_) => found.with_step(remedy()),
    })
}

/// Returns whether the audit records attribute every entry to `init`, an added table, or an adoption
/// that split no slot. The entries themselves record no origin.
async fn all_predate_stream(
    client: &impl Query,
    settings: &PostgresConfig,
    count: NotStreamedCount,
) -> Result<bool> {
    // A record without a count might have added entries. Those of a start-over are counted by the `init` that follows it.
    // Earlier releases did not record a split, which needs a row filter and is never the work of `adopt`.
    let sql = with_keys!(AdoptSlotDetail { rows_not_streamed, split_from } =>
        "SELECT {audited_count},
                bool_or(coalesce((detail->>'{rows_not_streamed}')::bigint > 0, true)
                        AND (action IN ({can_leave_gap}) OR detail ? '{split_from}' OR (action = 'cutover' AND detail ? '{rows_not_streamed}')))
                OR ($2 AND bool_or(action = 'adopt-slot' AND NOT detail ? '{split_from}') AND NOT bool_or(action = 'adopt'))
         {current_records}",
        audited_count = audited_count(),
        current_records = current_records(),
        can_leave_gap = actions_sql(AuditAction::can_leave_gap)
    );
    let (audited, has_other_origin): (i64, Option<bool>) = client
        .one(READ, &sql, &[&settings.slot, &settings.row_filter])
        .await?;
    // An interrupted recovery leaves entries without a record.
    Ok(has_other_origin == Some(false) && count.events.cast_signed() <= audited)
}

/// Returns whether a slot has entries for any of these tables.
pub(crate) async fn has_entries(client: &impl Query, slot: &str, tables: &[u32]) -> Result<bool> {
    let sql = "SELECT EXISTS (SELECT FROM outbox_tailer.not_streamed WHERE slot = $1 AND table_oid = ANY ($2))";
    Ok(!tables.is_empty() && client.one(READ, sql, &[&slot, &tables]).await?)
}

/// Fails if this role cannot change the entries, which most recoveries need not do.
pub(crate) async fn require_writable(client: &impl Query) -> Result<()> {
    let purpose = "record the events that stay unpublished";
    let allowed = privileges::require(client, &[&RECORD_NOT_STREAMED], purpose).await;
    allowed.map_err(|e| {
        e.with_hint(
            "or name another role, such as the table's owner, in OUTBOX_TAILER_DATABASE_URL",
        )
    })
}

/// Returns the message that `init` prints when it has recorded `rows` existing rows as not
/// streamed.
pub(crate) fn announcement(rows: u64) -> String {
    let rows = counted_as(rows, "row that is", "rows that are");
    format!(
        "{rows} already in the outbox table will not be published (recorded in outbox_tailer.not_streamed); {}",
        remedy().text()
    )
}

/// Returns the start of column `event_key`. It names the column, because the setting `key` can change.
fn key_prefix(event: &EventSql) -> String {
    escape_literal(&format!("{}=", event.key_name))
}

/// Returns the values of the columns `event_id`, `event_key` and `content` for row `r`.
fn values(event: &EventSql) -> [String; 3] {
    let (prefix, key) = (key_prefix(event), output(&event.key));
    let is_random = event.has_random_id();
    [
        format!("({}::text COLLATE \"default\")", event.id),
        format!("CASE WHEN {is_random} THEN '' ELSE {prefix} || left({key}, {KEY_CHARACTERS}) END"),
        format!("hashtextextended({}, 0)", event.content()),
    ]
}

/// Returns the condition that entry `n` belongs to one of the slots.
fn of_slots(slots: &[&str]) -> String {
    let names = Vec::from_iter(slots.iter().map(|slot| escape_literal(slot)));
    format!("n.slot IN ({})", names.join(", "))
}

/// Returns the select list of the entry for row `r`, as [`record`] takes it.
pub(crate) fn entry(event: &EventSql) -> String {
    let [id, key, content] = values(event);
    let table = event.table;
    format!("{table}::oid AS table_oid, {id} AS event_id, {key} AS event_key, {content} AS content")
}

/// Records events as not streamed, and returns how many entries were new. `events` is a query whose
/// columns include those of [`entry`]. A released event stays released.
pub(crate) async fn record(client: &impl Query, slot: &str, events: &str) -> Result<u64> {
    let columns = "table_oid, event_id, event_key, content";
    // Inserting in index order is four times as fast.
    let sql = format!(
        "INSERT INTO outbox_tailer.not_streamed (slot, {columns})
         SELECT $1::text, {columns} FROM ({events}) events
         WHERE NOT EXISTS (SELECT FROM outbox_tailer.released_row n WHERE n.slot = $1 AND n.table_oid = events.table_oid
                             AND n.event_id = events.event_id AND n.event_key = events.event_key AND n.content = events.content)
         ORDER BY {columns} ON CONFLICT DO NOTHING"
    );
    client
        .run(
            "record events in outbox_tailer.not_streamed",
            &sql,
            &[&slot],
        )
        .await
}

/// An entry's `event_id`, `event_key` and `content`.
pub(crate) type Entry = (String, String, i64);

/// The entries of one outbox table.
pub(crate) struct Entries {
    event: EventSql,
    /// The condition for these entries, on the alias `n`.
    of_table: String,
    /// The FROM and WHERE clauses for the entries that can name row `r`.
    pub of_row: String,
    /// See [`Chronology::are_copies_recent`].
    are_copies_recent: bool,
}

impl Entries {
    /// Returns `None` if none of the slots has an entry for the table.
    pub(crate) async fn read(
        client: &impl Query,
        slots: &[&str],
        event: &EventSql,
    ) -> Result<Option<Self>> {
        let of_table = format!("{} AND n.table_oid = {}::oid", of_slots(slots), event.table);
        let all = format!("FROM outbox_tailer.not_streamed n WHERE {of_table}");
        let sql = format!("SELECT EXISTS (SELECT {all})");
        if !client.one::<bool>(READ, &sql, &[]).await? {
            return Ok(None);
        }
        let [id, key, _] = values(event);
        let mut of_row = format!("{all} AND n.event_id = {id}");
        if !event.is_id_unique {
            let is_other = format!("NOT starts_with(n.event_key, {})", key_prefix(event));
            let sql = format!("SELECT EXISTS (SELECT {all} AND n.event_key <> '' AND {is_other})");
            of_row += &match client.one(READ, &sql, &[]).await? {
                true => format!(" AND (n.event_key = {key} OR {is_other})"),
                false => format!(" AND n.event_key = ANY (ARRAY['', {key}])"), // can use the index
            };
        }
        Ok(Some(Entries {
            are_copies_recent: Chronology::read(client).await?.are_copies_recent(),
            event: event.clone(),
            of_table,
            of_row,
        }))
    }

    /// Returns the condition that row `r` existed when entry `n` was written.
    pub(crate) fn existed(&self) -> String {
        let [.., content] = values(&self.event);
        let after = format!("{} + 1", dating::covered_until("n", self.are_copies_recent));
        format!("{} OR n.content = {content}", is_older("r", after))
    }

    /// Returns a query for each [`Entry`] that can name row `r`, as JSON.
    pub(crate) fn select(&self) -> String {
        format!(
            "SELECT jsonb_build_array(n.event_id, n.event_key, n.content) {}",
            self.of_row
        )
    }

    /// Returns a query for the id, the key and the writer of all entries. The key begins with `=`, or is
    /// empty if it is unknown.
    pub(in crate::state) fn identities(&self) -> String {
        let prefix = key_prefix(&self.event);
        format!(
            "SELECT n.event_id, CASE WHEN starts_with(n.event_key, {prefix}) THEN substr(n.event_key, length({prefix})) ELSE '' END, {}
             FROM outbox_tailer.not_streamed n WHERE {}",
            dating::latest("n"),
            self.of_table
        )
    }

    pub(crate) async fn delete(&self, client: &impl Query, entries: &[Entry]) -> Result<u64> {
        let sql = format!(
            "DELETE FROM outbox_tailer.not_streamed n USING jsonb_array_elements($1) e
             WHERE {} AND n.event_id = e->>0 AND n.event_key = e->>1 AND n.content = (e->>2)::bigint",
            self.of_table
        );
        client.run(UPDATE, &sql, &[&Json(entries)]).await
    }

    /// Deletes the entries that name a row `r` of the FROM item `from`.
    pub(crate) async fn delete_for_rows(&self, client: &impl Query, from: &str) -> Result<()> {
        let sql = format!(
            "DELETE FROM outbox_tailer.not_streamed
             WHERE ctid IN (SELECT place FROM {from}, LATERAL (SELECT n.ctid {} AND ({})) e (place))",
            self.of_row,
            self.existed()
        );
        client.write(UPDATE, &sql, &[]).await
    }

    /// Fails if the id column's current type would print a recorded id differently.
    ///
    /// After a change to uuid, for example, an id recorded in upper case would no longer match its
    /// row.
    pub(crate) async fn check_ids(&self, client: &impl Query, table: &str) -> Result<()> {
        let EventSql {
            id_name, id_type, ..
        } = &self.event;
        let sql = format!(
            "SELECT n.event_id FROM outbox_tailer.not_streamed n
             WHERE {} AND n.event_id::{id_type}::text IS DISTINCT FROM n.event_id LIMIT 1",
            self.of_table
        );
        let example = match client.optional::<String>(READ, &sql, &[]).await {
            Ok(None) => return Ok(()),
            Ok(Some(id)) => format!(", such as {id}"),
            // SQLSTATE class 22 (data exception): a recorded id is not a valid value of the type.
            Err(e) if e.sqlstate().is_some_and(|code| code.starts_with("22")) => String::new(),
            Err(e) => return Err(e),
        };
        Err(Error::refusal(
            Refusal::Columns,
            format!(
                "column {id_name} of {table} now has type {id_type}, which does not preserve the text of the ids in outbox_tailer.not_streamed{example}: rows that were never streamed cannot be identified"
            ),
        )
        .with_hint("if a migration has changed or replaced the id column, publish the rows that consumers need with `outbox-tailer backfill --id`")
        .with_step(release_step(table)))
    }
}

/// Deletes all entries of these outbox tables, and returns the number of those that were not released.
pub(crate) async fn delete_tables(client: &impl Query, slot: &str, tables: &[u32]) -> Result<u64> {
    let sql = "WITH released AS (DELETE FROM outbox_tailer.released_row WHERE slot = $1 AND table_oid = ANY ($2))
               DELETE FROM outbox_tailer.not_streamed WHERE slot = $1 AND table_oid = ANY ($2)";
    client.run(UPDATE, sql, &[&slot, &tables]).await
}
