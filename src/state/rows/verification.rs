//! Table `outbox_tailer.verification`: how far verification has come, and its result.
//!
//! Implicit verification has its rows under the name `<slot>/implicit`, in this table and in
//! `outbox_tailer.unverified`.
//!
//! The cursor consists of transaction ids, so it does not count once logical replication or a dump
//! has copied the row. The first element of `tables` has the id of the row's last writer, which is
//! then no longer its `xmin`.

use std::{collections::BTreeMap, ops::Range, time::SystemTime};

use postgres_protocol::escape::escape_literal;
use serde::{Deserialize, Serialize};
use tokio_postgres::types::Json;

use crate::config::{Config, TableConfig};
use crate::core::{Diagnostic, Step, plural::counted_as, quote::Command};
use crate::error::{Error, Result};
use crate::postgres::xid::{FullXid, full_xid};
use crate::postgres::{Query, catalog::columns::read_columns};

const WRITE: &str = "write to outbox_tailer.verification";

/// The limit for [`VerifiedHeap::earlier`].
const EARLIER_RANGES_MAX: usize = 16;

/// Why a slot's events are verified.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum VerificationMode {
    /// `verify.interval` is set, and `prune` deletes only verified rows.
    #[default]
    Explicit,
    /// Rows are pruned, and `prune` keeps those that are missing from Kafka.
    Implicit,
}

impl VerificationMode {
    /// Returns the value of the column `slot` for this mode's rows.
    pub(crate) fn name(self, slot: &str) -> String {
        match self {
            Self::Explicit => slot.to_owned(),
            Self::Implicit => format!("{slot}/implicit"),
        }
    }
}

/// A table that passes have covered.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct VerifiedTable {
    pub oid: u32,
    id_column: Option<String>,
    /// Whether a pass has ever seen the server count an UPDATE. A crash resets that counter.
    #[serde(default)]
    pub has_updates: bool,
    /// Whether the server's present statistics count an UPDATE, or cannot.
    #[serde(skip)]
    is_update_counted: bool,
    /// The number of updates, and when the statistics were reset. It changes if a row might have been updated.
    #[serde(default)]
    update_counter: String,
    /// Whether old rows might have got new transaction ids before the last pass: they were updated,
    /// rewritten or copied. That transaction can be one that only the next pass covers.
    #[serde(default)]
    pub has_changed_xids: bool,
    /// The table itself, or its leaf partitions.
    #[serde(default)]
    pub heaps: Vec<VerifiedHeap>,
}

/// A relation that stores rows of a [`VerifiedTable`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct VerifiedHeap {
    pub oid: u32,
    /// The `xmin` of a partition's row in `pg_inherits`, which changes when it is attached again.
    attached_by: Option<String>,
    /// The `relfilenode`, which changes when the relation is rewritten.
    file: u32,
    /// Passes have compared the rows from this transaction id on.
    pub since: FullXid,
    /// The transaction ids that passes had compared before they skipped a backlog.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<Range<FullXid>>,
}

impl VerifiedTable {
    /// Reads the table's present state, in which no row has been compared.
    pub(crate) async fn of(client: &impl Query, table: &TableConfig, oid: u32) -> Result<Self> {
        let what = "read the partitions of the outbox table";
        let sql = "WITH RECURSIVE tree (oid, attached_by) AS (
                     SELECT $1::oid, NULL::text
                     UNION ALL SELECT i.inhrelid, i.xmin::text FROM tree JOIN pg_inherits i ON i.inhparent = tree.oid AND NOT i.inhdetachpending)
                   SELECT oid, attached_by, relfilenode FROM tree JOIN pg_class USING (oid) WHERE relkind = 'r' ORDER BY oid";
        let heaps = client.rows(what, sql, &[&oid]).await?;
        let heap = |(oid, attached_by, file)| VerifiedHeap {
            oid,
            attached_by,
            file,
            since: FullXid::MAX,
            earlier: Vec::new(),
        };
        let heaps = Vec::from_iter(heaps.into_iter().map(heap));
        // A crash resets all statistics, including those of the background writer.
        let sql = "SELECT coalesce(sum(pg_stat_get_tuples_updated(t)), 0) > 0 OR NOT current_setting('track_counts')::boolean,
                          concat_ws(' ', sum(pg_stat_get_tuples_updated(t)),
                            (SELECT extract(epoch FROM stats_reset) FROM pg_stat_bgwriter),
                            (SELECT extract(epoch FROM stats_reset) FROM pg_stat_database WHERE datname = current_database()),
                            CASE WHEN NOT current_setting('track_counts')::boolean THEN now() END)
                   FROM unnest($1::oid[]) t";
        let oids = Vec::from_iter(heaps.iter().map(|heap| heap.oid));
        let (has_updates, update_counter) = client.one(what, sql, &[&oids]).await?;
        let columns = read_columns(client, table).await?;
        let exists = |name: &&String| columns.iter().any(|column| column.name == **name);
        let id_column = match table.member(&table.id) {
            None => table.id.0.iter().find(exists).cloned(),
            Some(member) => {
                let mut names = member.column.iter().flat_map(|column| &column.0);
                let path = |column| serde_json::json!([column, member.paths]).to_string();
                names.find(exists).map(path)
            }
        };
        Ok(VerifiedTable {
            oid,
            id_column,
            has_updates,
            is_update_counted: has_updates,
            update_counter,
            has_changed_xids: false,
            heaps,
        })
    }

    /// Takes over what passes have recorded of this table. The heaps that they have not seen count
    /// as compared from transaction `since` on.
    pub(crate) fn inherit(&mut self, recorded: Option<&Self>, since: FullXid) {
        self.has_updates |= recorded.is_some_and(|table| table.has_updates);
        for heap in &mut self.heaps {
            let known = recorded.and_then(|table| table.heap(heap.oid));
            let known = known.filter(|known| known.attached_by == heap.attached_by);
            heap.since = known.map_or(since, |known| known.since);
            heap.earlier = known.map_or_else(Vec::new, |known| known.earlier.clone());
        }
    }

    /// Records that the rows of these transactions are not compared, although earlier ones were.
    pub(crate) fn skip(&mut self, skipped: Range<FullXid>) {
        for heap in &mut self.heaps {
            if heap.since < skipped.start {
                heap.earlier.push(heap.since..skipped.start);
            }
            let excess = heap.earlier.len().saturating_sub(EARLIER_RANGES_MAX);
            heap.earlier.drain(..excess);
            heap.since = skipped.end;
        }
    }

    /// Returns whether an UPDATE or a rewrite might have given rows new transaction ids since `recorded`.
    pub(crate) fn is_changed_since(&self, recorded: &Self) -> bool {
        let is_rewritten = |heap: &VerifiedHeap| {
            let known = recorded.heap(heap.oid);
            known.is_some_and(|known| known.file != heap.file)
        };
        // A reset of the statistics can hide an UPDATE, but that is likely only if the last pass saw one.
        let might_be_hidden = recorded.has_updates && recorded.has_changed_xids;
        let is_updated = (self.is_update_counted || might_be_hidden)
            && self.update_counter != recorded.update_counter;
        is_updated || self.heaps.iter().any(is_rewritten)
    }

    pub(crate) fn heap(&self, oid: u32) -> Option<&VerifiedHeap> {
        let at = self.heaps.binary_search_by_key(&oid, |heap| heap.oid);
        self.heaps.get(at.ok()?)
    }
}

/// The point up to which rows have been compared with their topics.
#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct VerificationCursor {
    pub system_identifier: String,
    pub timeline: u32,
    pub tables: Vec<VerifiedTable>,
    /// The rows of `tables` with a smaller transaction id have been compared.
    pub verified_before: FullXid,
    /// The records of all other rows are at or after these offsets.
    pub offsets: BTreeMap<String, Vec<i64>>,
}

impl VerificationCursor {
    /// Returns what passes have recorded of a table. With another id column it counts as another
    /// table, because the ids in `outbox_tailer.unverified` no longer identify its rows.
    pub(crate) fn table(&self, now: &VerifiedTable) -> Option<&VerifiedTable> {
        let mut tables = self.tables.iter();
        tables.find(|table| table.oid == now.oid && table.id_column == now.id_column)
    }
}

/// The result so far, as `status` and `/status.json` show it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct VerificationStatus {
    pub mode: VerificationMode,
    /// The Unix time before which all committed events have been compared. `None` before the first pass.
    pub verified_until: Option<f64>,
    pub compared_events: u64,
    pub last_pass_events: u64,
    /// Events were published, but their rows were deleted before a pass could read them.
    pub nothing_to_compare: bool,
    /// The number of events that need an operator, by verdict.
    pub unverified_events: BTreeMap<String, u64>,
    pub failure: Option<String>,
}

impl VerificationStatus {
    /// Returns whether the result is still of interest to a worker with this configuration.
    pub(crate) fn is_relevant(&self, config: &Config) -> bool {
        self.mode == VerificationMode::Explicit
            || config.verifies_implicitly()
            || self.unverified_total() > 0
    }

    pub(crate) fn unverified_total(&self) -> u64 {
        self.unverified_events.values().sum()
    }

    /// Returns the step that unlists the events whose records Kafka has. Nothing clears a wrong order.
    pub(crate) fn clearing_step(&self) -> Option<Step> {
        let has = |verdict: &str| self.unverified_events.contains_key(verdict);
        if has("missing") {
            return Some(repair_step().followed_by("; it also clears the events that Kafka has"));
        }
        (has("different") || has("cannot_tell")).then(|| {
            let lead = "to clear those that Kafka has, for example after correcting the configuration, run";
            Step::with(lead, Command::tailer("repair"))
                .giving_up("also publishes any missing events, after newer ones of their key")
        })
    }

    /// Describes the events that need an operator, if there are any.
    pub(crate) fn problem(&self) -> Option<Diagnostic> {
        let total = self.unverified_total();
        let by_verdict = self.unverified_events.iter();
        let by_verdict =
            by_verdict.map(|(verdict, count)| format!("{count} {}", verdict.replace('_', " ")));
        (total > 0).then(|| {
            Diagnostic::new(format!(
                "{} not be verified in Kafka ({})",
                counted_as(total, "event could", "events could"),
                Vec::from_iter(by_verdict).join(", ")
            ))
            .with_step(list_step())
            .with_steps(self.clearing_step())
            .with_step(release_step(Command::tailer("unverified --release")))
        })
    }
}

/// Returns the step that lists the events which need an operator.
pub(crate) fn list_step() -> Step {
    Step::run(Command::tailer("unverified")).followed_by(" to list them")
}

/// Returns the step for missing events. Records that expired under an earlier retention setting cannot
/// be distinguished from lost ones.
pub(crate) fn repair_step() -> Step {
    Step::run(Command::tailer("repair")).followed_by(
        " to publish the missing events again, behind newer ones, unless their records expired before the topic's retention was raised",
    ).lossy()
}

/// Returns the step that runs `release`, which is `unverified --release` with its selection.
pub(crate) fn release_step(release: Command) -> Step {
    let release = release.option("--reason", "not needed");
    Step::with(
        "if consumers have the events or do not need them, run",
        release,
    )
    .giving_up("lets prune delete what might be their last copy")
}

/// A slot's row in `outbox_tailer.verification`.
#[derive(Debug, Clone)]
pub(crate) struct VerificationRow {
    /// The value of the column `slot`: see [`VerificationMode::name`].
    pub name: String,
    pub cursor: VerificationCursor,
    pub status: VerificationStatus,
    /// When the last complete pass ended, by the server's clock.
    pub finished_at: Option<SystemTime>,
}

/// A complete pass.
pub(crate) struct FinishedPass {
    pub cursor: VerificationCursor,
    pub started_at: SystemTime,
    pub compared_events: u64,
    /// Whether the worker is known to have published an event that the pass should have seen.
    pub had_events: bool,
}

/// Returns whether the role may store the results of implicit verification.
pub(crate) async fn may_store(client: &impl Query) -> Result<bool> {
    let sql = "SELECT bool_and(has_table_privilege('outbox_tailer.' || name, privilege))
               FROM (VALUES ('verification', '{INSERT,UPDATE}'::text[]), ('unverified', '{SELECT,INSERT,UPDATE,DELETE}')) t (name, privileges),
                    unnest(privileges) privilege";
    client.one("read the role's privileges", sql, &[]).await
}

/// Returns the error for a role that may not store the results of implicit verification.
pub(crate) fn not_prepared() -> Error {
    Error::usage("this role cannot record the results of verification")
        .because("outbox_tailer.verification and outbox_tailer.unverified are not granted to it")
        .with_step(
            Step::run(Command::tailer("init --worker-role ROLE"))
                .followed_by(" as the owner, with prune.retention set"),
        )
}

/// Returns SQL for a row's `system_identifier`, which is empty in a copy. Earlier releases did not
/// record the writer, but it cannot be older than the transactions that it has verified.
pub(in crate::state) fn origin_sql() -> String {
    format!(
        "CASE WHEN coalesce(tables->0->>'written_by' = xmin::text, {} >= verified_before) THEN system_identifier ELSE '' END",
        full_xid("xmin")
    )
}

/// Returns SQL for a value of the column `tables` that names this transaction as the writer.
pub(in crate::state) fn with_writer_sql(tables: &str) -> String {
    format!("jsonb_set({tables}, '{{0,written_by}}', to_jsonb(pg_current_xact_id()::xid::text))")
}

/// Returns the assignments that every UPDATE needs which leaves the cursor as it is.
pub(in crate::state) fn keep_origin_sql() -> String {
    let (origin, tables) = (origin_sql(), with_writer_sql("tables"));
    format!("system_identifier = {origin}, tables = {tables}")
}

/// Returns the state of explicit verification, or else that of implicit verification, if there is any.
pub(crate) async fn read(client: &impl Query, slot: &str) -> Result<Option<VerificationRow>> {
    // The fields of the cursor and of the status are named like their columns.
    let sql = format!(
        "SELECT to_jsonb(v) || jsonb_build_object('system_identifier', {}),
                to_jsonb(v) || jsonb_build_object('mode', CASE slot WHEN $1 THEN 'explicit' ELSE 'implicit' END),
                extract(epoch FROM started_at)::float8, finished_at
         FROM outbox_tailer.verification v WHERE slot IN ($1, $2) ORDER BY slot = $2 LIMIT 1",
        origin_sql()
    );
    let implicit = VerificationMode::Implicit.name(slot);
    let found = client
        .optional("read outbox_tailer.verification", &sql, &[&slot, &implicit])
        .await?;
    let Some((Json(cursor), Json(status), verified_until, finished_at)) = found else {
        return Ok(None);
    };
    let status = VerificationStatus {
        verified_until,
        ..status
    };
    Ok(Some(VerificationRow {
        name: status.mode.name(slot),
        cursor,
        status,
        finished_at,
    }))
}

/// Returns the statement that turns verification on. `name` is a [`VerificationMode::name`], as in
/// the functions below.
pub(crate) fn insert_sql(name: &str) -> String {
    format!(
        "INSERT INTO outbox_tailer.verification (slot) VALUES ({}) ON CONFLICT DO NOTHING",
        escape_literal(name)
    )
}

pub(crate) async fn insert(client: &impl Query, name: &str) -> Result<()> {
    client.script(WRITE, &insert_sql(name)).await
}

/// Returns the statements that turn verification off, and forget the unverified events.
pub(crate) fn delete_sql(name: &str) -> String {
    let name = escape_literal(name);
    format!(
        "DELETE FROM outbox_tailer.unverified WHERE slot = {name};\nDELETE FROM outbox_tailer.verification WHERE slot = {name}"
    )
}

/// Forgets the results of implicit verification, once an explicit pass has compared all rows again.
pub(crate) async fn reset_implicit(client: &impl Query, slot: &str) -> Result<()> {
    let sql = "WITH forgotten AS (DELETE FROM outbox_tailer.unverified WHERE slot = $1)
               UPDATE outbox_tailer.verification SET system_identifier = '', unverified_events = '{}' WHERE slot = $1";
    let name = VerificationMode::Implicit.name(slot);
    client.write(WRITE, sql, &[&name]).await
}

/// Advances the cursor. The pass's unverified rows must be stored first, because `prune` may then
/// delete all others.
pub(crate) async fn finish_pass(
    client: &impl Query,
    name: &str,
    pass: &FinishedPass,
) -> Result<()> {
    let sql = format!(
        "UPDATE outbox_tailer.verification
         SET system_identifier = $2, timeline = $3, tables = {}, verified_before = $5, offsets = $6, started_at = $7,
             finished_at = now(), compared_events = compared_events + $8, last_pass_events = $8,
             nothing_to_compare = $8 = 0::bigint AND ($9 OR nothing_to_compare), failure = NULL
         WHERE slot = $1",
        with_writer_sql("$4::jsonb")
    );
    let cursor = &pass.cursor;
    let timeline = i64::from(cursor.timeline);
    let compared = pass.compared_events.cast_signed();
    client
        .write(
            WRITE,
            &sql,
            &[
                &name,
                &cursor.system_identifier,
                &timeline,
                &Json(&cursor.tables),
                &cursor.verified_before.0,
                &Json(&cursor.offsets),
                &pass.started_at,
                &compared,
                &pass.had_events,
            ],
        )
        .await
}

/// Records why the current pass has failed or is waiting.
pub(crate) async fn record_failure(client: &impl Query, name: &str, failure: &str) -> Result<()> {
    let sql = format!(
        "UPDATE outbox_tailer.verification SET failure = $2, {} WHERE slot = $1 AND failure IS DISTINCT FROM $2",
        keep_origin_sql()
    );
    client.write(WRITE, &sql, &[&name, &failure]).await
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn repair_is_advised_before_a_release_if_it_can_clear_the_events() {
        let second_command = |verdict: &str| {
            let status = VerificationStatus {
                unverified_events: [(verdict.to_owned(), 1)].into(),
                ..VerificationStatus::default()
            };
            status.problem().unwrap().steps()[1].command().cloned()
        };
        let repair = Some(Command::tailer("repair"));
        for verdict in ["missing", "different", "cannot_tell"] {
            assert_eq!(second_command(verdict), repair);
        }
        assert_ne!(second_command("out_of_order"), repair);
    }

    #[test]
    fn a_skipped_backlog_keeps_the_rows_that_were_compared_before_it() {
        let stored = json!({ "oid": 1, "heaps": [{ "oid": 1, "file": 1, "since": 10 }] });
        let mut table: VerifiedTable = serde_json::from_value(stored).unwrap();
        let mut next = table.clone();
        for (start, end) in [(20, 30), (30, 40), (50, 60)] {
            table.skip(FullXid(start)..FullXid(end));
        }
        next.inherit(Some(&table), FullXid(70));
        let stored = json!(next.heaps[0]);
        let earlier = json!([{ "start": 10, "end": 20 }, { "start": 40, "end": 50 }]);
        assert_eq!(stored["earlier"], earlier);
        assert_eq!(stored["since"], 60);
    }
}
