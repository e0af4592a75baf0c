//! A watermark is a snapshot and the end of the WAL, read after it. Every transaction older than
//! the snapshot's `xmin` has its commit record before that LSN.
//!
//! `pg_visible_in_snapshot` cannot be used: a snapshot lists no subtransactions, so those of an
//! open transaction would count as ended.

use std::time::{Duration, SystemTime};

use super::deletes;
use crate::config::Config;
use crate::core::{Diagnostic, Lsn};
use crate::error::Result;
use crate::postgres::xid::{FullXid, is_older};
use crate::postgres::{Query, apply, from_row};
use crate::state::dating::is_copy;

const READ: &str = "read the watermarks";

/// A query for the time at which the statistics of this database were last reset.
pub(crate) const STATISTICS_RESET: &str = "SELECT greatest(a.stats_reset, d.stats_reset) FROM pg_stat_archiver a, pg_stat_database d WHERE d.datname = current_database()";

/// Returns the SQL condition that row `w` is a watermark of slot `$1`. A copy proves nothing.
fn is_own() -> String {
    format!("(w.slot = $1 AND NOT {})", is_copy("w"))
}

/// Records a watermark and returns its LSN. The statement's snapshot is taken before the function
/// reads the end of the WAL.
///
/// It also stores the [count of deletes](super::deletes), which is read before that LSN. It deletes copies,
/// and thins out old watermarks, so that the interval between two stays near a twentieth of their age.
pub(crate) async fn take(client: &impl Query, slot: &str) -> Result<Lsn> {
    let sql = format!(
        "WITH own AS (SELECT lsn, taken_at FROM outbox_tailer.watermark w WHERE {}),
         counted AS MATERIALIZED ({}),
         kept AS (
           SELECT * FROM own WHERE lsn NOT IN (
             SELECT lsn FROM (
               SELECT lsn, lag(taken_at) OVER by_lsn AS before, lead(taken_at) OVER by_lsn AS after
               FROM own WINDOW by_lsn AS (ORDER BY lsn)) neighbours
             WHERE after - before < (now() - after) / 20 ORDER BY lsn LIMIT 1)),
         thinned AS (DELETE FROM outbox_tailer.watermark WHERE slot = $1 AND lsn NOT IN (SELECT lsn FROM kept)),
         uncounted AS (DELETE FROM outbox_tailer.delete_count WHERE slot = $1 AND NOT is_first AND lsn NOT IN (SELECT lsn FROM kept)),
         taken AS (
           INSERT INTO outbox_tailer.watermark (slot, lsn, snapshot)
           SELECT $1, pg_current_wal_insert_lsn(), pg_current_snapshot() FROM counted RETURNING lsn),
         stored AS (
           INSERT INTO outbox_tailer.delete_count
           SELECT $1, false, taken.lsn, period, unexplained, is_settled FROM taken, counted ON CONFLICT DO NOTHING)
         SELECT lsn FROM taken",
        is_own(),
        deletes::count_sql(deletes::RECORDED_TABLES_SQL)
    );
    client.one("record a watermark", &sql, &[&slot]).await
}

/// Returns whether some of the slot's watermarks are copies.
pub(crate) async fn has_copies(client: &impl Query, slot: &str) -> Result<bool> {
    let sql = format!(
        "SELECT EXISTS (SELECT FROM outbox_tailer.watermark w WHERE slot = $1 AND NOT {})",
        is_own()
    );
    client.one(READ, &sql, &[&slot]).await
}

/// Says so if nothing has pruned for 2^31 transactions. After 2^32, an old row's `xmin` appears to be
/// recent: see [`is_older`].
pub(crate) async fn check_age(client: &impl Query, config: &Config) -> Result<Option<Diagnostic>> {
    if config.prune.retention.is_some() {
        return Ok(None);
    }
    let sql = format!(
        "SELECT coalesce(max(taken_at) > (SELECT coalesce(max(at), '-infinity') FROM outbox_tailer.audit WHERE action = 'prune'), false)
         FROM outbox_tailer.watermark w
         WHERE {} AND pg_snapshot_xmax(pg_current_snapshot())::text::bigint - pg_snapshot_xmin(snapshot)::text::bigint >= 2147483648",
        is_own()
    );
    let slot = &config.postgres.slot;
    let is_old: bool = client.one(READ, &sql, &[slot]).await?;
    Ok(is_old.then(|| {
        Diagnostic::new("nothing has pruned the outbox for 2^31 transactions")
            .with_detail("after 2^32, old rows can appear to be new, so a recovery repeats their expired events, and verification calls them missing")
            .with_hint("set prune.retention")
    }))
}

/// The time since a watermark, and the number of transaction ids that the server has used in it.
#[apply(from_row)]
pub(crate) struct WatermarkAge {
    pub seconds: f64,
    pub xids: f64,
}

/// Returns the age of each watermark, starting with the newest.
pub(crate) async fn ages(client: &impl Query, slot: &str) -> Result<Vec<WatermarkAge>> {
    let sql = format!(
        "SELECT extract(epoch FROM now() - taken_at)::float8 AS seconds,
                pg_snapshot_xmax(pg_current_snapshot())::text::float8 - pg_snapshot_xmin(snapshot)::text::float8 AS xids
         FROM outbox_tailer.watermark w WHERE {} AND taken_at < now() ORDER BY seconds",
        is_own()
    );
    client.rows(READ, &sql, &[&slot]).await
}

/// Returns a transaction id before which the server's statistics are incomplete, if they were reset
/// or the server was promoted while the slot had watermarks. A crash resets them all, and a standby
/// server does not count the changes that it replays.
pub(crate) async fn statistics_since(client: &impl Query, slot: &str) -> Result<Option<FullXid>> {
    // After a restart, SQL shows only that a promotion has happened at some time before it.
    let precedes_promotion = "coalesce(lsn <= $2::pg_lsn,
        taken_at <= pg_postmaster_start_time() AND (SELECT timeline_id > 1 FROM pg_control_checkpoint()))";
    let sql = format!(
        "WITH mine AS (
           SELECT pg_snapshot_xmax(snapshot)::text::bigint AS next_xid,
                  (taken_at <= ({STATISTICS_RESET}) OR {precedes_promotion}) IS TRUE AS is_earlier
           FROM outbox_tailer.watermark w WHERE {})
         SELECT CASE WHEN bool_or(is_earlier) THEN
                  coalesce(min(next_xid) FILTER (WHERE NOT is_earlier),
                           pg_snapshot_xmax(pg_current_snapshot())::text::bigint) END
         FROM mine",
        is_own()
    );
    let replayed = end_of_replay(client).await?;
    client.one(READ, &sql, &[&slot, &replayed]).await
}

/// Returns the LSN up to which the server has replayed WAL, if it has done so since it started.
async fn end_of_replay(client: &impl Query) -> Result<Option<Lsn>> {
    let what = "determine whether the server was promoted";
    match client
        .one::<Option<Lsn>>(what, "SELECT pg_last_wal_replay_lsn()", &[])
        .await
    {
        // A hosted service might not support the function, or deny it.
        Err(e) if matches!(e.sqlstate(), Some("0A000" | "42883" | "42501")) => Ok(None),
        result => result,
    }
}

/// Returns the `xmin` and the LSN of a watermark without recording it.
pub(crate) async fn observe(client: &impl Query) -> Result<(FullXid, Lsn)> {
    let sql =
        "SELECT pg_snapshot_xmin(pg_current_snapshot())::text::bigint, pg_current_wal_insert_lsn()";
    client.one("take a snapshot", sql, &[]).await
}

/// Proves that every committed transaction older than `xid` has its commit record before `lsn`.
#[apply(from_row)]
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Watermark {
    pub lsn: Lsn,
    pub xid: FullXid,
    /// When the watermark was taken, formatted for display.
    pub taken_at: String,
}

impl Watermark {
    /// Returns the newest watermark that is older than `retention` and at or before `confirmed`.
    pub(crate) async fn find(
        client: &impl Query,
        slot: &str,
        confirmed: Lsn,
        retention: Duration,
    ) -> Result<Option<Self>> {
        // A wrong clock might have stored times that are too old, so every watermark after a recent
        // one counts as recent.
        let sql = format!(
            "WITH mine AS (
               SELECT lsn, snapshot, taken_at, taken_at > now() - make_interval(secs => $3) AS young
               FROM outbox_tailer.watermark w WHERE {} AND taken_at <= now())
             SELECT lsn, pg_snapshot_xmin(snapshot)::text::bigint AS xid, date_trunc('second', taken_at)::text AS taken_at
             FROM mine WHERE lsn <= $2 AND lsn < ALL (SELECT lsn FROM mine WHERE young)
             ORDER BY lsn DESC LIMIT 1",
            is_own()
        );
        client
            .optional(READ, &sql, &[&slot, &confirmed, &retention.as_secs_f64()])
            .await
    }

    /// Returns an SQL condition that the transaction which wrote a row had ended before the
    /// watermark. `row` is the table's alias.
    pub(crate) fn covers(&self, row: &str) -> String {
        is_older(row, self.xid)
    }

    /// Returns the latest known time at which only transactions covered by this watermark had
    /// started.
    pub(crate) async fn proves_all_until(
        &self,
        client: &impl Query,
        slot: &str,
    ) -> Result<Option<SystemTime>> {
        let sql = format!(
            "SELECT max(taken_at) FROM outbox_tailer.watermark w
             WHERE {} AND pg_snapshot_xmax(snapshot)::text::bigint <= $2",
            is_own()
        );
        client.one(READ, &sql, &[&slot, &self.xid.0]).await
    }
}

/// The snapshot of a watermark, and its time.
#[apply(from_row)]
pub(crate) struct WatermarkTime {
    /// A transaction with a smaller id has ended before that time.
    pub xmin: FullXid,
    /// A transaction with this id or a greater one has ended after that time.
    pub xmax: FullXid,
    /// The time in milliseconds since 1970.
    pub at_ms: i64,
}

/// Returns the slot's watermarks in ascending order.
pub(crate) async fn snapshots(client: &impl Query, slot: &str) -> Result<Vec<WatermarkTime>> {
    let sql = format!(
        "SELECT pg_snapshot_xmin(snapshot)::text::bigint AS xmin, pg_snapshot_xmax(snapshot)::text::bigint AS xmax,
                floor(extract(epoch FROM taken_at) * 1000)::bigint AS at_ms
         FROM outbox_tailer.watermark w WHERE {} ORDER BY 2, 3",
        is_own()
    );
    client.rows(READ, &sql, &[&slot]).await
}

/// Returns the `xmax` of each watermark with its time in milliseconds since 1970, in ascending order.
pub(crate) async fn times(client: &impl Query, slot: &str) -> Result<Vec<(FullXid, i64)>> {
    let snapshots = snapshots(client, slot).await?;
    Ok(snapshots.iter().map(|it| (it.xmax, it.at_ms)).collect())
}
