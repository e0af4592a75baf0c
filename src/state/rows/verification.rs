//! Table `outbox_tailer.verification`: how far verification has come, and its result.
//!
//! The cursor consists of transaction ids, so it does not count once the row is a
//! [copy](crate::state::dating). Its ranges of incomparable rows are in table `outbox_tailer.incomparable`.

mod table;

use std::{collections::BTreeMap, time::SystemTime};

use serde::{Deserialize, Serialize};
use tokio_postgres::types::Json;

use self::table::StoredRange;
pub(crate) use self::table::VerifiedTable;
use crate::config::Config;
use crate::core::{Diagnostic, Step, plural::counted_as, quote::Command};
use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::xid::FullXid;
use crate::state::audit::{ReleaseSelection, ReleaseUnverifiedDetail, with_keys};
use crate::state::dating::is_copy;

const READ: &str = "read outbox_tailer.verification";
const WRITE: &str = "write to outbox_tailer.verification";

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
    /// Returns a transaction id before which all rows have been compared, or `None` if no pass has run.
    pub(crate) fn compared_before(&self) -> Option<FullXid> {
        match self.tables.iter().any(VerifiedTable::has_backlog) {
            true => Some(FullXid::ZERO),
            false => Some(self.verified_before).filter(|xid| *xid != FullXid::ZERO),
        }
    }

    /// Returns what passes have recorded of a table. With another id column it counts as another
    /// table, because the ids in `outbox_tailer.unverified` no longer identify its rows.
    pub(crate) fn table(&self, now: &VerifiedTable) -> Option<&VerifiedTable> {
        let mut tables = self.tables.iter();
        tables.find(|table| table.oid == now.oid && table.has_id_of(now))
    }
}

/// The result so far, as `status` and `/status.json` show it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct VerificationStatus {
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
        config.verifies() || self.unverified_total() > 0
    }

    pub(crate) fn unverified_total(&self) -> u64 {
        self.unverified_events.values().sum()
    }

    /// Describes the events that need an operator, if there are any, with the step that lists them.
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
        })
    }
}

/// Returns the step that lists the events which need an operator.
pub(crate) fn list_step() -> Step {
    Step::run(Command::tailer("unverified")).followed_by(" to list them")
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
    pub cursor: VerificationCursor,
    pub status: VerificationStatus,
    /// When the last complete pass ended, by the server's clock.
    pub finished_at: Option<SystemTime>,
}

/// A complete pass.
pub(crate) struct FinishedPass {
    pub started_at: SystemTime,
    pub compared_events: u64,
    /// Whether the worker is known to have published an event that the pass should have seen.
    pub had_events: bool,
}

/// Returns the first other slot that streams one of the slot's tables, and has had no pass for a day.
pub(crate) async fn slot_without_passes(client: &impl Query, slot: &str) -> Result<Option<String>> {
    let sql = "SELECT min(other.slot) FROM outbox_tailer.position own, outbox_tailer.position other
               WHERE own.slot = $1 AND other.slot <> $1
                 AND EXISTS (SELECT FROM jsonb_each(own.descriptor->'tables') a, jsonb_each(other.descriptor->'tables') b
                             WHERE a.value->'oid' = b.value->'oid')
                 AND NOT EXISTS (SELECT FROM outbox_tailer.verification v
                                 WHERE v.slot = other.slot AND finished_at > now() - interval '1 day')";
    client.one(READ, sql, &[&slot]).await
}

/// Describes a slot that [`slot_without_passes`] has returned.
pub(crate) fn describe_slot_without_passes(slot: &str) -> Diagnostic {
    Diagnostic::new(format!("replication slot {slot} streams the same table, and has no recent pass"))
        .with_hint("set verify.interval in its configuration, run init --worker-role with that, and restart its worker")
}

/// Adds the second remedy to the reason why passes do not prove rows.
pub(crate) fn or_prune_without_proof(cause: Diagnostic) -> Diagnostic {
    let first = cause
        .steps()
        .is_empty()
        .then(|| Step::new("remove the cause"));
    let way_out = Step::new("or set prune.verify = false, which can delete an event's only copy");
    cause.with_steps(first).with_step(way_out.lossy())
}

/// Returns the id of the slot's last audit record of `unverified --release --incomparable`, or 0.
pub(crate) async fn last_release(client: &impl Query, slot: &str) -> Result<i64> {
    let sql = format!("SELECT {}", last_release_sql());
    client.one("read outbox_tailer.audit", &sql, &[&slot]).await
}

/// Returns an SQL expression for the [`last_release`] of slot `$1`.
pub(in crate::state) fn last_release_sql() -> String {
    with_keys!(ReleaseUnverifiedDetail { selection }, ReleaseSelection { incomparable } =>
        "(SELECT coalesce(max(id), 0) FROM outbox_tailer.audit
          WHERE slot = $1 AND action = 'release-unverified' AND detail->'{selection}'->'{incomparable}' = 'true')"
    )
}

/// Returns SQL for the `system_identifier` of row `v`, which is empty in a copy.
pub(in crate::state) fn origin_sql() -> String {
    format!(
        "CASE WHEN {} THEN '' ELSE system_identifier END",
        is_copy("v")
    )
}

/// The assignments that name the present transaction as the writer.
const SIGN: &str = "written_by = DEFAULT, written_to = DEFAULT";

/// Returns the assignments that every UPDATE of row `v` needs which leaves the cursor as it is.
pub(in crate::state) fn keep_origin_sql() -> String {
    format!("system_identifier = {}, {SIGN}", origin_sql())
}

/// Returns the slot's row, if a pass has ever begun.
pub(crate) async fn read(client: &impl Query, slot: &str) -> Result<Option<VerificationRow>> {
    // The fields of the cursor and of the status are named like their columns.
    let sql = format!(
        "SELECT to_jsonb(v) || jsonb_build_object('system_identifier', {}, 'tables', verified_tables),
                to_jsonb(v) || jsonb_build_object('verified_until', extract(epoch FROM started_at)::float8), finished_at,
                to_jsonb(ARRAY(SELECT jsonb_build_array(table_oid::bigint, first_xid, end_xid, after_release)
                               FROM outbox_tailer.incomparable WHERE slot = $1 ORDER BY first_xid))
         FROM outbox_tailer.verification v WHERE slot = $1",
        origin_sql()
    );
    let found = client.optional(READ, &sql, &[&slot]).await?;
    let Some((Json(cursor), Json(status), finished_at, Json::<Vec<StoredRange>>(ranges))) = found
    else {
        return Ok(None);
    };
    let mut row = VerificationRow {
        cursor,
        status,
        finished_at,
    };
    for table in &mut row.cursor.tables {
        for &(_, first, end, release) in ranges.iter().filter(|range| range.0 == table.oid) {
            table.incomparable.add(first..end, release);
        }
    }
    Ok(Some(row))
}

/// Inserts the slot's row, unless it has one.
pub(crate) async fn insert(client: &impl Query, slot: &str) -> Result<()> {
    let sql = "INSERT INTO outbox_tailer.verification (slot) VALUES ($1) ON CONFLICT DO NOTHING";
    client.write(WRITE, sql, &[&slot]).await
}

/// Advances the cursor. The unverified rows before it must be stored first, because `prune` may then
/// delete all others.
pub(crate) async fn advance(
    client: &impl Query,
    slot: &str,
    cursor: &VerificationCursor,
) -> Result<()> {
    let sql = format!(
        "WITH ranges AS (SELECT (r->>0)::oid, (r->1)::bigint, (r->2)::bigint, (r->3)::bigint FROM jsonb_array_elements($7) r),
         deleted AS (DELETE FROM outbox_tailer.incomparable WHERE slot = $1 AND (table_oid, first_xid, end_xid, after_release) NOT IN (TABLE ranges)),
         added AS (INSERT INTO outbox_tailer.incomparable SELECT $1, * FROM ranges ON CONFLICT DO NOTHING)
         UPDATE outbox_tailer.verification
         SET system_identifier = $2, timeline = $3, verified_tables = $4, verified_before = $5, offsets = $6, failure = NULL, {SIGN}
         WHERE slot = $1"
    );
    let ranges = Vec::from_iter(cursor.tables.iter().flat_map(VerifiedTable::stored_ranges));
    let timeline = i64::from(cursor.timeline);
    client
        .write(
            WRITE,
            &sql,
            &[
                &slot,
                &cursor.system_identifier,
                &timeline,
                &Json(&cursor.tables),
                &cursor.verified_before.0,
                &Json(&cursor.offsets),
                &Json(ranges),
            ],
        )
        .await
}

/// Records the times and counts of a pass that has advanced the cursor.
pub(crate) async fn finish_pass(
    client: &impl Query,
    slot: &str,
    pass: &FinishedPass,
) -> Result<()> {
    let sql = format!(
        "UPDATE outbox_tailer.verification v
         SET {}, started_at = greatest(started_at, $2), finished_at = now(),
             compared_events = compared_events + $3, last_pass_events = $3,
             nothing_to_compare = $3 = 0::bigint AND ($4 OR nothing_to_compare)
         WHERE slot = $1",
        keep_origin_sql()
    );
    let compared = pass.compared_events.cast_signed();
    client
        .write(
            WRITE,
            &sql,
            &[&slot, &pass.started_at, &compared, &pass.had_events],
        )
        .await
}

/// Records why the current pass has failed or is waiting.
pub(crate) async fn record_failure(client: &impl Query, slot: &str, failure: &str) -> Result<()> {
    let sql = format!(
        "UPDATE outbox_tailer.verification v SET failure = $2, {} WHERE slot = $1 AND failure IS DISTINCT FROM $2",
        keep_origin_sql()
    );
    client.write(WRITE, &sql, &[&slot, &failure]).await
}
