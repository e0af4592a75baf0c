//! Table `outbox_tailer.verification`: how far continuous verification has come, and its result.

use std::{collections::BTreeMap, time::SystemTime};

use postgres_protocol::escape::escape_literal;
use serde::{Deserialize, Serialize};
use tokio_postgres::types::Json;

use super::schema;
use crate::config::{Config, TableConfig};
use crate::core::{Diagnostic, plural::counted_as};
use crate::error::Result;
use crate::postgres::{Query, catalog::columns::read_columns};

const WRITE: &str = "write to outbox_tailer.verification";

/// A table that passes have covered. With another id column it counts as another table, because
/// the ids in `outbox_tailer.unverified` no longer identify its rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VerifiedTable {
    pub oid: u32,
    id_column: Option<String>,
}

impl VerifiedTable {
    pub(crate) async fn of(client: &impl Query, table: &TableConfig, oid: u32) -> Result<Self> {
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
        Ok(VerifiedTable { oid, id_column })
    }
}

/// The point up to which rows have been compared with their topics.
#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct VerificationCursor {
    pub system_identifier: String,
    pub timeline: u32,
    pub tables: Vec<VerifiedTable>,
    /// The rows of `tables` with a smaller transaction id have been compared.
    pub verified_before: i64,
    /// The records of all other rows are at or after these offsets.
    pub offsets: BTreeMap<String, Vec<i64>>,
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
    pub(crate) fn unverified_total(&self) -> u64 {
        self.unverified_events.values().sum()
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
            .with_hint("run `outbox-tailer unverified` to list them")
        })
    }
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
    pub cursor: VerificationCursor,
    pub started_at: SystemTime,
    pub compared_events: u64,
    /// Whether the worker is known to have published an event that the pass should have seen.
    pub had_events: bool,
}

/// Fails with a configuration error if `[verify]` needs the table and that is missing.
pub(crate) async fn check(client: &impl Query, config: &Config) -> Result<()> {
    if config.verify.is_some() {
        schema::require_table(client, "verification", "verify.interval").await?;
    }
    Ok(())
}

/// Returns `None` if continuous verification is off for the slot.
pub(crate) async fn read(client: &impl Query, slot: &str) -> Result<Option<VerificationRow>> {
    if !schema::has_table(client, "verification").await? {
        return Ok(None);
    }
    // The fields of the cursor and of the status are named like their columns.
    let sql = "SELECT to_jsonb(v), to_jsonb(v), extract(epoch FROM started_at)::float8, finished_at
               FROM outbox_tailer.verification v WHERE slot = $1";
    let found = client
        .optional("read outbox_tailer.verification", sql, &[&slot])
        .await?;
    Ok(found.map(
        |(Json(cursor), Json(status), verified_until, finished_at)| VerificationRow {
            cursor,
            status: VerificationStatus {
                verified_until,
                ..status
            },
            finished_at,
        },
    ))
}

/// Returns the statement that turns continuous verification on for a slot.
pub(crate) fn insert_sql(slot: &str) -> String {
    format!(
        "INSERT INTO outbox_tailer.verification (slot) VALUES ({}) ON CONFLICT DO NOTHING",
        escape_literal(slot)
    )
}

/// Advances the cursor. The pass's unverified rows must be stored first, because `prune` may then
/// delete all others.
pub(crate) async fn finish_pass(
    client: &impl Query,
    slot: &str,
    pass: &FinishedPass,
) -> Result<()> {
    let sql = "UPDATE outbox_tailer.verification
               SET system_identifier = $2, timeline = $3, tables = $4, verified_before = $5, offsets = $6, started_at = $7,
                   finished_at = now(), compared_events = compared_events + $8, last_pass_events = $8,
                   nothing_to_compare = $8 = 0::bigint AND ($9 OR nothing_to_compare), failure = NULL
               WHERE slot = $1";
    let cursor = &pass.cursor;
    let timeline = i64::from(cursor.timeline);
    let compared = pass.compared_events.cast_signed();
    client
        .write(
            WRITE,
            sql,
            &[
                &slot,
                &cursor.system_identifier,
                &timeline,
                &Json(&cursor.tables),
                &cursor.verified_before,
                &Json(&cursor.offsets),
                &pass.started_at,
                &compared,
                &pass.had_events,
            ],
        )
        .await
}

/// Records why the current pass has failed or is waiting.
pub(crate) async fn record_failure(client: &impl Query, slot: &str, failure: &str) -> Result<()> {
    let sql = "UPDATE outbox_tailer.verification SET failure = $2 WHERE slot = $1 AND failure IS DISTINCT FROM $2";
    client.write(WRITE, sql, &[&slot, &failure]).await
}
