//! The deletes from outbox tables that the server's statistics have counted, and that pruning does not explain.
//!
//! A row that is deleted during a gap takes its event with it. So each watermark stores the server's count,
//! and pruning records its rows before it deletes them. Whatever the difference has gained since a watermark
//! that the position has passed is evidence. A reset of the statistics ends that comparison.
//!
//! The count includes rolled-back deletes, such as those with which `cutover` tests its trigger. So a cutover
//! records the counts in its audit record, and only later deletes are evidence. That also covers the dry runs
//! and failed runs before it.
//!
//! # Signs of deleted rows
//!
//! A recovery looks for a truncated table, for missing revisions, and at the count of deletes in PostgreSQL's
//! statistics. The worker takes a missing revision for a deleted row, unless a delivered row skips a revision too.
//!
//! The `init` or `adopt` that begins a stream stores the count too, which excludes a former poller's deletes.
//!
//! PostgreSQL reports deletes up to a minute late, so a count from the minute after pruning can be too low. A
//! recovery then also considers the earlier counts, back to one without recent pruning, and uses the highest. The
//! count also includes rows that moved to another partition, and each `ON CONFLICT DO NOTHING`
//! that has lost a race.
//!
//! No stored count applies after a reset of the statistics, as by a crash or a failover, or after a change of the
//! slot's tables. All deletes since the reset or the last cutover are then a sign, unless pruning could explain
//! them, which is in any of these cases:
//!
//! - `prune` has run.
//! - The installation is older than `prune.retention`.
//! - The database has a second slot of outbox-tailer, whose worker might prune.
//!
//! They still count for an unpartitioned table that has just replaced the outbox, because nothing has pruned that
//! yet.
//!
//! After a worker has declined for such a sign, `recover` stops even if the sign has disappeared, because a crash
//! can erase one.

use std::fmt;

use serde_json::Value;
use tokio_postgres::types::Json;

use super::ownership::{Ownership, OwnershipPhase};
use crate::config::{Config, qualified};
use crate::core::plural::counted;
use crate::core::{Lsn, quote};
use crate::error::Result;
use crate::postgres::{Query, apply, from_row, query::Params};
use crate::state::audit::{CutoverDetail, DeleteBaseline, with_keys};
use crate::state::schema;

const READ: &str = "read the statistics of the outbox tables";

/// A FROM item for the tables `$1` and their partitions.
const RELATIONS_SQL: &str = "(SELECT t FROM unnest($1::oid[]) t
  UNION SELECT relid::oid FROM unnest($1::oid[]) t, pg_partition_tree(t::regclass)) tree (oid)";

/// Identifies the period that the counters cover. A reset changes the time of the database's
/// statistics, a crash also that of the archiver's, and a standby server has times of its own.
const PERIOD_SQL: &str =
    "(SELECT concat(extract(epoch FROM a.stats_reset), '/', extract(epoch FROM d.stats_reset))
  FROM pg_stat_archiver a, pg_stat_database d WHERE d.datname = current_database())";

/// A query for the OIDs of the tables of slot `$1`.
pub(super) const RECORDED_TABLES_SQL: &str = "SELECT (value->>'oid')::oid FROM outbox_tailer.position, jsonb_each(descriptor->'tables') WHERE slot = $1 AND value ? 'oid'";

/// The deletes from all tables of a slot, at one time.
#[apply(from_row)]
#[derive(Debug, Clone)]
pub(crate) struct DeleteCount {
    /// The end of the WAL after the count. Each deleted row was committed before it.
    lsn: Lsn,
    /// Only counts with the same value can be compared. It identifies the tables and the [`PERIOD_SQL`].
    period: String,
    /// The server's count, less the rows that pruning has recorded. A DELETE that fails makes it too low.
    unexplained: i64,
    /// Whether nothing was pruned in the last minute. A session can take that long to report its deletes.
    is_settled: bool,
}

/// Returns a query for the [`DeleteCount`] of the `tables`, which are a query for OIDs. It locks none of them.
pub(super) fn count_sql(tables: &str) -> String {
    format!(
        "WITH RECURSIVE root (oid) AS ({tables}),
         tree (oid) AS (SELECT oid FROM root UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = tree.oid),
         pruned AS (SELECT * FROM outbox_tailer.pruned_rows WHERE table_oid IN (TABLE tree))
         SELECT {PERIOD_SQL} || ' ' || (SELECT md5(concat(array_agg(oid ORDER BY oid))) FROM root) AS period,
                (coalesce(sum(pg_stat_get_tuples_deleted(oid)), 0) - (SELECT coalesce(sum(rows), 0) FROM pruned))::bigint AS unexplained,
                NOT EXISTS (SELECT FROM pruned WHERE last_batch_at > now() - interval '1 minute') AS is_settled,
                pg_current_wal_insert_lsn() AS lsn
         FROM tree"
    )
}

impl DeleteCount {
    /// Counts the deletes from the configured tables.
    pub(crate) async fn read(client: &impl Query, config: &Config) -> Result<Self> {
        let sql = count_sql(
            "SELECT oid FROM unnest($1::text[]) name, LATERAL (SELECT to_regclass(name)::oid) t (oid) WHERE oid IS NOT NULL",
        );
        let names = Vec::from_iter(config.tables.iter().map(qualified));
        client.one(READ, &sql, &[&names]).await
    }

    /// Stores the count with which a stream begins, so that earlier deletes stop no recovery.
    pub(crate) async fn store_first(&self, client: &impl Query, slot: &str) -> Result<()> {
        let sql = "WITH replaced AS (DELETE FROM outbox_tailer.delete_count WHERE slot = $1 AND is_first AND lsn <> $2)
                   INSERT INTO outbox_tailer.delete_count VALUES ($1, true, $2, $3, $4, $5) ON CONFLICT DO NOTHING";
        let params: Params = &[
            &slot,
            &self.lsn,
            &self.period,
            &self.unexplained,
            &self.is_settled,
        ];
        client
            .write("record the count of deleted rows", sql, params)
            .await
    }

    /// Returns the number of deletes since `position`, or `None` if none of the `earlier` counts shows it.
    fn since(&self, mut earlier: Vec<DeleteCount>, position: Lsn) -> Option<i64> {
        earlier.retain(|count| count.period == self.period && count.lsn <= position);
        earlier.sort_by_key(|count| count.lsn);
        // A count is too low until the deletes of pruning are reported.
        let settled = earlier.iter().rposition(|count| count.is_settled)?;
        let baseline = earlier[settled..].iter().map(|count| count.unexplained);
        Some(self.unexplained - baseline.max()?)
    }
}

/// Records that pruning is about to delete up to this many rows of a table or partition. The server counts
/// them even if the DELETE is rolled back, so this must commit first.
pub(crate) async fn record_pruning(
    client: &impl Query,
    slot: &str,
    heap: u32,
    rows: i64,
) -> Result<()> {
    let sql = "WITH dropped AS (
                 DELETE FROM outbox_tailer.pruned_rows WHERE slot = $1 AND NOT EXISTS (SELECT FROM pg_class WHERE oid = table_oid))
               INSERT INTO outbox_tailer.pruned_rows AS stored (slot, table_oid, rows) VALUES ($1, $2, $3)
               ON CONFLICT (table_oid, slot) DO UPDATE SET rows = stored.rows + $3, last_batch_at = now()";
    let what = "record the count of pruned rows";
    client.write(what, sql, &[&slot, &heap, &rows]).await
}

/// Deletes that might have taken unpublished events with them.
pub(crate) struct CountedDeletes {
    place: String,
    rows: i64,
    /// The tables and partitions whose counts remain evidence until a superuser resets them. It is empty
    /// if the next watermark makes that unnecessary.
    pub lasting: Vec<u32>,
}

#[apply(from_row)]
struct HeapDeletes {
    oid: u32,
    /// The relation's name, quoted for SQL.
    name: String,
    rows: i64,
}

impl fmt::Display for CountedDeletes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "PostgreSQL has counted {} in {} (the count includes deletes that were rolled back, and inserts that ON CONFLICT DO NOTHING has withdrawn in a race)",
            counted(self.rows, "deleted row"),
            self.place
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

/// Returns the deletes from the `tables` of the configured slot that pruning does not explain, and that can
/// have followed its `position`.
///
/// Without a stored count, it returns those since the last cutover, except from the relations that
/// `may_be_pruned`. A crash or a failover resets the statistics, so `None` proves nothing.
pub(crate) async fn unexplained_deletes(
    client: &impl Query,
    config: &Config,
    tables: &[u32],
    position: Option<Lsn>,
    may_be_pruned: impl Fn(u32) -> bool,
) -> Result<Option<CountedDeletes>> {
    let mut heaps = deletes_since_cutover(client, tables).await?;
    if let Some(position) = position.filter(|_| !heaps.is_empty()) {
        let sql = "SELECT * FROM outbox_tailer.delete_count WHERE slot = $1";
        let earlier = client.rows(READ, sql, &[&config.postgres.slot]).await?;
        let now = DeleteCount::read(client, config).await?;
        if let Some(rows) = now.since(earlier, position) {
            let place = match &config.tables[..] {
                [table] => format!("table {}", quote::text(&table.name())),
                _ => "the outbox tables".to_owned(),
            };
            let lasting = Vec::new();
            return Ok((rows > 0).then_some(CountedDeletes {
                place,
                rows,
                lasting,
            }));
        }
    }
    heaps.retain(|heap| !may_be_pruned(heap.oid));
    Ok(heaps.first().map(|first| CountedDeletes {
        place: format!("table {}", first.name),
        rows: first.rows,
        lasting: heaps.iter().map(|heap| heap.oid).collect(),
    }))
}

/// Returns the deletes from these tables and their partitions since the last cutover.
async fn deletes_since_cutover(client: &impl Query, tables: &[u32]) -> Result<Vec<HeapDeletes>> {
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
    if !schema::exists(client).await? {
        return Ok(None);
    }
    let sql = with_keys!(CutoverDetail { counted_deletes }, DeleteBaseline { period, rows } =>
        "SELECT detail->'{counted_deletes}'->'{rows}' FROM outbox_tailer.audit
         WHERE action = 'cutover' AND detail->'{counted_deletes}'->>'{period}' = {PERIOD_SQL} ORDER BY id DESC LIMIT 1"
    );
    client.optional(READ, &sql, &[]).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(lsn: u64, unexplained: i64, is_settled: bool) -> DeleteCount {
        DeleteCount {
            lsn: lsn.into(),
            period: "1/".to_owned(),
            unexplained,
            is_settled,
        }
    }

    fn since(earlier: &[DeleteCount], position: u64) -> Option<i64> {
        count(99, 101, true).since(earlier.to_vec(), position.into())
    }

    #[test]
    fn only_a_count_that_the_position_has_passed_excuses_deletes() {
        let earlier = [count(20, 101, true), count(10, 100, true)];
        assert_eq!(
            [5, 15, 25].map(|position| since(&earlier, position)),
            [None, Some(1), Some(0)]
        );
        let mut before_a_reset = count(10, 100, true);
        before_a_reset.period.clear();
        assert_eq!(since(&[before_a_reset], 25), None);
    }

    #[test]
    fn deletes_that_pruning_has_not_reported_yet_are_no_evidence() {
        assert_eq!(
            since(&[count(10, 101, true), count(20, -899, false)], 25),
            Some(0)
        );
        assert_eq!(since(&[count(20, -899, false)], 25), None);
    }

    #[test]
    fn a_failed_delete_hides_nothing_after_the_next_settled_count() {
        assert_eq!(
            since(&[count(10, 500, true), count(20, 100, true)], 25),
            Some(1)
        );
    }
}
