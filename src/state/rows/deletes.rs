//! The deletes from outbox tables that the server's statistics have counted.
//!
//! They include rolled-back ones, such as those with which `cutover` tests its trigger, and only a
//! superuser can reset them. So a cutover records the counts in its audit record, and only later
//! deletes are evidence. That also covers the dry runs and failed runs before it.

use std::fmt;

use serde_json::Value;
use tokio_postgres::types::Json;

use super::ownership::{Ownership, OwnershipPhase};
use crate::core::plural::counted;
use crate::error::Result;
use crate::postgres::{Query, apply, from_row};
use crate::state::audit::{CutoverDetail, DeleteBaseline, with_keys};

const READ: &str = "read the statistics of the outbox tables";

/// A FROM item for the tables `$1` and their partitions.
const RELATIONS_SQL: &str = "(SELECT t FROM unnest($1::oid[]) t
  UNION SELECT relid::oid FROM unnest($1::oid[]) t, pg_partition_tree(t::regclass)) tree (oid)";

/// Identifies the period that the counters cover. A reset changes the time of the database's
/// statistics, a crash also that of the archiver's, and a standby server has times of its own.
const PERIOD_SQL: &str =
    "(SELECT concat(extract(epoch FROM a.stats_reset), '/', extract(epoch FROM d.stats_reset))
  FROM pg_stat_archiver a, pg_stat_database d WHERE d.datname = current_database())";

/// A table or partition from which rows were deleted.
#[apply(from_row)]
pub(crate) struct CountedDeletes {
    pub oid: u32,
    /// The relation's name, quoted for SQL.
    name: String,
    rows: i64,
}

impl fmt::Display for CountedDeletes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "PostgreSQL has counted {} in table {} (the count includes deletes that were rolled back, and inserts that ON CONFLICT DO NOTHING has withdrawn in a race)",
            counted(self.rows, "deleted row"),
            self.name
        )
    }
}

/// Returns the current counts, including those that this session has not reported yet. Call it with
/// writers locked out, before the cutover LSN is set.
///
/// The result is `None` if an unfinished cutover is repeated, because a deleted row might then be one
/// that the stream has yet to publish.
pub(crate) async fn baseline(
    client: &impl Query,
    slot: &str,
    tables: &[u32],
) -> Result<Option<DeleteBaseline>> {
    let ownership = Ownership::read(client, slot).await?;
    if ownership.is_some_and(|o| o.phase == OwnershipPhase::Draining && o.cutover_lsn.is_some()) {
        return Ok(None);
    }
    let sql = with_keys!(DeleteBaseline { period, rows } =>
        "SELECT jsonb_build_object('{period}', {PERIOD_SQL}, '{rows}', jsonb_object_agg(oid::text, rows) FILTER (WHERE rows > 0))
         FROM (SELECT oid, pg_stat_get_tuples_deleted(oid) + pg_stat_get_xact_tuples_deleted(oid) AS rows FROM {RELATIONS_SQL}) counts"
    );
    let Json(baseline) = client.one(READ, &sql, &[&tables]).await?;
    Ok(Some(baseline))
}

/// Returns the deletes from these tables and their partitions since the last cutover. It is
/// meaningful only where `prune` has deleted nothing. A crash or a failover resets the statistics,
/// so an empty result proves nothing.
pub(crate) async fn unexplained_deletes(
    client: &impl Query,
    tables: &[u32],
) -> Result<Vec<CountedDeletes>> {
    let sql = format!(
        "SELECT * FROM (
           SELECT oid, oid::regclass::text AS name, pg_stat_get_tuples_deleted(oid) - coalesce(($2::jsonb->>oid::text)::bigint, 0) AS rows
           FROM {RELATIONS_SQL}) counts
         WHERE rows > 0 ORDER BY name"
    );
    let recorded = recorded_counts(client).await?;
    client.rows(READ, &sql, &[&tables, &recorded]).await
}

/// Returns the counts of the last baseline by OID, unless the statistics were reset since.
async fn recorded_counts(client: &impl Query) -> Result<Option<Value>> {
    // `check` also runs before `init`.
    let is_readable = "SELECT EXISTS (SELECT FROM pg_class WHERE relnamespace = to_regnamespace('outbox_tailer') AND relname = 'audit'
                         AND has_schema_privilege(relnamespace, 'USAGE') AND has_table_privilege(oid, 'SELECT'))";
    if !client.one::<bool>(READ, is_readable, &[]).await? {
        return Ok(None);
    }
    let sql = with_keys!(CutoverDetail { counted_deletes }, DeleteBaseline { period, rows } =>
        "SELECT detail->'{counted_deletes}'->'{rows}' FROM outbox_tailer.audit
         WHERE action = 'cutover' AND detail->'{counted_deletes}'->>'{period}' = {PERIOD_SQL} ORDER BY id DESC LIMIT 1"
    );
    client.optional(READ, &sql, &[]).await
}
