//! The locks that a recovery holds, the watermarks that it keeps, and the audit records of automatic
//! recoveries.

use std::time::Duration;

use tokio::time::sleep;

use super::position::WRITTEN_BY_SQL;
use crate::config::Config;
use crate::core::{Diagnostic, Lsn};
use crate::error::{Error, Result};
use crate::postgres::xid::{FullXid, Xid};
use crate::postgres::{Query, apply, from_row};
use crate::state::audit::{self, RecoverDetail, with_keys};
use crate::state::chronology::Chronology;
use crate::state::dating::{DATE_ANEW, is_copy};
use crate::state::rows::pruning;

/// The key of the advisory lock of slot `$1`.
const LOCK_KEY: &str = "hashtextextended('outbox-tailer recover ' || $1::text, 0)";

/// Takes the slot's recovery lock until the session ends. Returns false if another session has it.
pub(crate) async fn try_lock(client: &impl Query, slot: &str) -> Result<bool> {
    let sql = format!("SELECT pg_try_advisory_lock({LOCK_KEY})");
    client
        .one("acquire the advisory lock for a recovery", &sql, &[&slot])
        .await
}

/// Keeps workers from recovering automatically while a command runs. Fails with a transient error
/// if one is recovering.
pub(crate) async fn lock(client: &impl Query, config: &Config) -> Result<()> {
    if !config.recover.automatic {
        return Ok(());
    }
    let slot = &config.postgres.slot;
    // A process that has just exited can still hold the lock.
    for _ in 0..20 {
        if try_lock(client, slot).await? {
            return Ok(());
        }
        sleep(Duration::from_millis(100)).await;
    }
    let hint = "wait until that has finished, or stop the worker that is recovering";
    Err(Error::transient(in_progress(slot).with_hint(hint)))
}

pub(crate) fn in_progress(slot: &str) -> Diagnostic {
    Diagnostic::new(format!(
        "another worker or a command is recovering or changing replication slot {slot}"
    ))
}

/// Returns the FROM and WHERE clauses for the sessions that hold the advisory lock `key`. The
/// manual's page on `pg_locks` describes how a 64-bit key is displayed.
pub(in crate::state) fn holders_sql(key: &str) -> String {
    format!(
        "FROM pg_locks WHERE locktype = 'advisory' AND granted AND objsubid = 1
           AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
           AND (classid::bigint << 32) | objid::bigint = {key}"
    )
}

/// Returns whether any session holds the slot's recovery lock.
pub(crate) async fn is_locked(client: &impl Query, slot: &str) -> Result<bool> {
    let sql = format!("SELECT EXISTS (SELECT {})", holders_sql(LOCK_KEY));
    client.one("read pg_locks", &sql, &[&slot]).await
}

/// The key of the lock that marks the session which shows the progress of slot `$1`'s recovery. It
/// excludes nothing, and unlike [`LOCK_KEY`], no other command takes it.
const ANNOUNCER_KEY: &str = "hashtextextended('outbox-tailer recovering ' || $1::text, 0)";

/// Marks this session, until it ends, as the one that shows the progress of the slot's recovery.
pub(crate) async fn announce(client: &impl Query, slot: &str) -> Result<()> {
    let sql = format!("SELECT pg_advisory_lock_shared({ANNOUNCER_KEY})");
    client.write("announce the recovery", &sql, &[&slot]).await
}

/// Returns the `application_name` of the session that has called [`announce`], if there is one.
pub(crate) async fn announcer_name(client: &impl Query, slot: &str) -> Result<Option<String>> {
    let sql = format!(
        "SELECT max(application_name) FROM pg_stat_activity WHERE pid IN (SELECT pid {})",
        holders_sql(ANNOUNCER_KEY)
    );
    client.one("read pg_locks", &sql, &[&slot]).await
}

/// The stored facts that determine whether a slot can be recovered automatically.
pub(crate) struct RecoveryFacts {
    /// The number of automatic recoveries that have started in the last 24 hours, not counting
    /// those before an operator's recovery.
    pub started: u32,
    /// The name of the database in which the position row was created.
    pub database: Option<String>,
    /// Whether `prune` or the worker has pruned in this database, the stream is older than
    /// `prune.retention`, or the worker of another slot might prune.
    pub may_be_pruned: bool,
}

impl RecoveryFacts {
    pub(crate) async fn read(client: &impl Query, config: &Config) -> Result<Self> {
        let slot = &config.postgres.slot;
        let retention = config.prune.retention.map(|time| time.as_secs_f64());
        let is_automatic = is_automatic();
        let sql = &format!("SELECT (SELECT count(*) FROM outbox_tailer.audit
                           WHERE slot = $1 AND action = 'recover-start' AND at > now() - interval '24 hours'
                             AND id > (SELECT coalesce(max(id), 0) FROM outbox_tailer.audit
                                       WHERE slot = $1 AND action = 'recover' AND NOT {is_automatic})),
                          (SELECT database FROM outbox_tailer.position WHERE slot = $1),
                          EXISTS (SELECT FROM outbox_tailer.audit WHERE action = 'prune' OR at < now() - make_interval(secs => $2))
                            OR EXISTS (SELECT FROM outbox_tailer.position WHERE slot <> $1)");
        let (started, database, may_be_pruned): (i64, _, _) =
            client.one(audit::READ, sql, &[slot, &retention]).await?;
        Ok(Self {
            started: started.try_into().unwrap_or(u32::MAX),
            database,
            may_be_pruned: may_be_pruned || pruning::has_deleted(client, slot).await?,
        })
    }

    /// Says so if the position row was not created in the database named `current`.
    pub(crate) fn other_database(&self, current: &str) -> Option<Diagnostic> {
        let name = self.database.as_ref().filter(|name| *name != current)?;
        Some(format!("the position row was created in database {name}").into())
    }
}

/// A table or partition that has got a new data file since it was created.
pub(crate) struct RewrittenTable {
    /// The outbox table that it is or belongs to.
    pub root: u32,
    pub oid: u32,
    /// The last writer of its catalog row. That is the rewrite, or a later transaction.
    pub changed_by: FullXid,
    /// Whether that transaction began after the position last moved.
    pub is_after_position: bool,
}

/// Returns those of these tables and their partitions that were truncated or rewritten.
pub(crate) async fn rewritten_tables(
    client: &impl Query,
    slot: &str,
    tables: &[u32],
) -> Result<Vec<RewrittenTable>> {
    let sql = format!(
        "SELECT tree.root, c.oid, c.xmin, (SELECT ({WRITTEN_BY_SQL})::xid FROM outbox_tailer.position WHERE slot = $1)
         FROM (SELECT t, t FROM unnest($2::oid[]) t
               UNION SELECT t, relid::oid FROM unnest($2::oid[]) t, pg_partition_tree(t::regclass)) tree(root, member)
         JOIN pg_class c ON c.oid = tree.member AND c.relkind = 'r' AND c.relfilenode <> c.oid"
    );
    let found: Vec<(u32, u32, Xid, Option<Xid>)> = client
        .rows("read the system catalogs", &sql, &[&slot, &tables])
        .await?;
    if found.is_empty() {
        return Ok(Vec::new());
    }
    let chronology = Chronology::read(client).await?;
    let date = |(root, oid, xmin, position): (_, _, _, Option<Xid>)| {
        let changed_by = chronology.of_catalog_row(xmin);
        RewrittenTable {
            root,
            oid,
            changed_by,
            is_after_position: position.is_some_and(|xid| changed_by >= chronology.recent(xid)),
        }
    };
    Ok(found.into_iter().map(date).collect())
}

/// Deletes the slot's watermarks, except those that this server, or one whose WAL it has replayed,
/// has taken before `position`. `prune` needs those to know the age of rows.
pub(crate) async fn delete_foreign_watermarks(
    client: &impl Query,
    slot: &str,
    is_same_cluster: bool,
    position: Lsn,
) -> Result<()> {
    let what = "delete old watermarks";
    let sql = format!(
        "DELETE FROM outbox_tailer.watermark w WHERE slot = $1 AND (NOT $2 OR lsn > $3 OR {})",
        is_copy("w")
    );
    client
        .write(what, &sql, &[&slot, &is_same_cluster, &position])
        .await
}

/// Gives the events that are recorded as not streamed to the table of which theirs has become a partition.
pub(crate) async fn move_not_streamed(
    client: &impl Query,
    slot: &str,
    partition: u32,
    table: u32,
) -> Result<()> {
    let sql = &format!(
        "UPDATE outbox_tailer.not_streamed SET table_oid = $3::oid, {DATE_ANEW} WHERE slot = $1 AND table_oid = $2::oid"
    );
    let what = "update outbox_tailer.not_streamed";
    client.write(what, sql, &[&slot, &partition, &table]).await
}

/// Returns an SQL condition that a worker has written a `recover` record.
fn is_automatic() -> String {
    with_keys!(RecoverDetail { automatic } => "detail @> jsonb_build_object('{automatic}', true)")
}

/// A completed automatic recovery, from its audit record.
#[apply(from_row)]
#[derive(Debug, Clone, serde::Serialize)]
pub(crate) struct PastRecovery {
    /// When it ended, in seconds since 1970.
    pub at: f64,
    pub published: i64,
    pub cause: String,
}

/// Returns the slot's most recent automatic recovery.
pub(crate) async fn last_automatic(
    client: &impl Query,
    slot: &str,
) -> Result<Option<PastRecovery>> {
    let sql = audit::last_sql(
        &with_keys!(RecoverDetail { published, why } =>
            "extract(epoch FROM at)::float8 AS at, coalesce((detail->>'{published}')::bigint, 0) AS published, coalesce(detail->>'{why}', '') AS cause"
        ),
        &format!("action = 'recover' AND {}", is_automatic()),
    );
    client.optional(audit::READ, &sql, &[&slot]).await
}
