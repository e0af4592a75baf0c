//! The server's settings: whether a slot can be made, read and kept under them.

use crate::catalog::synchronous_standby::counts_us;
use crate::core::start_check::Slot;
use crate::error::Result;
use crate::inspect::login::pooler;
use crate::inspect::server::Server;
use crate::inspect::{Finding, Severity};
use crate::postgres::sql_error;

/// A worker may be down over a weekend.
const IDLE_TIMEOUT_MIN_SECONDS: i64 = 3 * 24 * 3600;

/// The newest major version of PostgreSQL that the tests run on.
const NEWEST_TESTED_VERSION: i64 = 18;

impl Server<'_> {
    pub(crate) async fn settings(&self) -> Result<Vec<Finding>> {
        let all = [
            self.untested_version(),
            self.lost_options(),
            self.wal_level(),
            self.idle_timeout(),
            self.synchronous_standby(),
            self.failover_slots(),
            self.wal_limit().await?,
            self.synchronized_standbys().await?,
        ];
        Ok(all.into_iter().flatten().collect())
    }

    /// A new major version can change the catalogs and logical decoding in ways that the worker does not notice.
    fn untested_version(&self) -> Option<Finding> {
        let major = self.number("server_version_num")? / 10_000;
        (major > NEWEST_TESTED_VERSION).then(|| {
            Finding::warning(
                "untested_version",
                format!("this version of outbox-tailer has not been tested with PostgreSQL {major}"),
                format!("PostgreSQL 14 to {NEWEST_TESTED_VERSION}"),
                "upgrade outbox-tailer to a version that supports this server",
            )
        })
    }

    /// Every session of ours asks for this path when it starts.
    fn lost_options(&self) -> Option<Finding> {
        let path = self.text("search_path");
        (path != "pg_catalog").then(|| {
            pooler(format!("the session's settings were dropped on the way (search_path is {path})"))
        })
    }

    pub(super) fn wal_level(&self) -> Option<Finding> {
        let level = self.text("wal_level");
        (level != "logical").then(|| {
            Finding::fault(
                "wal_level",
                format!("wal_level is {level}"),
                "logical",
                "ALTER SYSTEM SET wal_level = 'logical'; -- then restart the server; managed services have a switch of their own, such as rds.logical_replication",
            )
        })
    }

    async fn wal_limit(&self) -> Result<Option<Finding>> {
        let limits = (self.number("max_slot_wal_keep_size"), self.number("max_wal_size"));
        let (Some(limit), Some(checkpoint)) = limits else { return Ok(None) };
        let (name, found, needed) = if limit < 0 && self.config.observe.wal_budget_bytes.is_none() {
            let found =
                "max_slot_wal_keep_size is -1: while no worker runs, the log grows until the disk is full";
            ("wal_unlimited", found.to_owned(), "a limit, or observe.wal_budget_bytes to be warned by")
        } else if (0..checkpoint).contains(&limit) {
            let found = format!(
                "max_slot_wal_keep_size is {limit} MB, max_wal_size is {checkpoint} MB: a worker that is away for one checkpoint may lose its slot"
            );
            ("wal_limit", found, "more than what is written between two checkpoints")
        } else {
            return Ok(None);
        };
        // A limit below what a slot retains now would cost it its log.
        let sql = "SELECT coalesce(max(pg_current_wal_lsn() - restart_lsn), 0)::bigint / 1048576 FROM pg_replication_slots";
        let retained = self.sql.client.query_one(sql, &[]).await;
        let retained: i64 = retained.map_err(|e| sql_error("cannot read what the slots retain", e))?.get(0);
        let limit = 51_200.max(checkpoint.saturating_mul(2)).max(retained.saturating_mul(2));
        let fix = format!(
            "ALTER SYSTEM SET max_slot_wal_keep_size = '{limit}MB'; SELECT pg_reload_conf(); -- or what the disk can spare; {retained} MB are retained now"
        );
        Ok(Some(Finding::warning(name, found, needed, fix)))
    }

    fn idle_timeout(&self) -> Option<Finding> {
        let seconds = self.number("idle_replication_slot_timeout")?;
        (1..IDLE_TIMEOUT_MIN_SECONDS).contains(&seconds).then(|| {
            Finding::warning(
                "idle_timeout",
                format!("idle_replication_slot_timeout is {seconds} s: a worker that is away for longer loses its slot"),
                "0, or at least 3 days",
                "ALTER SYSTEM SET idle_replication_slot_timeout = 0; SELECT pg_reload_conf();",
            )
        })
    }

    fn synchronous_standby(&self) -> Option<Finding> {
        let names = self.text("synchronous_standby_names");
        counts_us(names).then(|| {
            Finding::warning(
                "synchronous_standby",
                format!("synchronous_standby_names is {names}, which counts a worker as a standby: commits may wait until Kafka has what was committed before, or count as replicated because of it"),
                "the names of the standbys that are meant",
                "ALTER SYSTEM SET synchronous_standby_names = <the names of your standbys, or ''>; SELECT pg_reload_conf();",
            )
        })
    }

    pub(super) fn failover_slots(&self) -> Option<Finding> {
        let version = self.sql.version;
        (self.config.postgres.failover == Some(true) && version < 170_000).then(|| {
            let found = format!("postgres.failover is true, and this is PostgreSQL {}", version / 10_000);
            Finding::fault("failover_unsupported", found, "PostgreSQL 17", "remove postgres.failover")
        })
    }

    /// With one of them away the server sends nothing of a slot that is kept on standbys.
    async fn synchronized_standbys(&self) -> Result<Option<Finding>> {
        let listed: Vec<&str> = self.text("synchronized_standby_slots").split(',').map(str::trim).collect();
        if listed == [""] || self.config.postgres.failover == Some(false) {
            return Ok(None);
        }
        let sql =
            "SELECT slot_name::text FROM pg_replication_slots WHERE active AND slot_name = ANY($1::text[])";
        let active = self.sql.client.query(sql, &[&listed]).await;
        let active = active.map_err(|e| sql_error("cannot read the standbys' slots", e))?;
        let active: Vec<String> = active.iter().map(|row| row.get(0)).collect();
        let away: Vec<&str> = listed.into_iter().filter(|name| !active.iter().any(|a| a == name)).collect();
        Ok((!away.is_empty()).then(|| {
            Finding::fault(
                "synchronized_standby",
                format!("synchronized_standby_slots lists {}, which no standby uses: the server sends no event until it does", away.join(", ")),
                "every listed standby at work",
                format!(
                    "ALTER SYSTEM SET synchronized_standby_slots = '{}'; SELECT pg_reload_conf(); -- or start the standby",
                    active.join(", ") // slot names: a-z, 0-9 and _
                ),
            )
        }))
    }

    pub(crate) async fn free_slots(&self, has_slot: bool) -> Result<Option<Finding>> {
        let row = self.sql.client.query_one("SELECT count(*) FROM pg_replication_slots", &[]).await;
        let taken: i64 = row.map_err(|e| sql_error("cannot count the slots", e))?.get(0);
        let Some(max) = self.number("max_replication_slots") else { return Ok(None) };
        let (severity, needed, what) = if has_slot {
            (Severity::Warning, 1, "a free one, for `peek` and for starting over")
        } else {
            (Severity::Fault, 2, "two free ones, for the slot and while it is made")
        };
        Ok((taken + needed > max).then(|| {
            let found = format!("max_replication_slots is {max}, and {taken} are taken");
            Finding::new(
                severity,
                "replication_slots",
                found,
                what,
                raise("max_replication_slots", taken + needed),
            )
        }))
    }

    pub(crate) async fn free_senders(&self, slot: Option<&Slot>) -> Result<Option<Finding>> {
        let row = self.sql.client.query_one("SELECT count(*) FROM pg_stat_replication", &[]).await;
        let taken: i64 = row.map_err(|e| sql_error("cannot count the walsenders", e))?.get(0);
        let Some(max) = self.number("max_wal_senders") else { return Ok(None) };
        // A worker at work has one.
        let works = slot.is_some_and(|slot| slot.active_pid.is_some());
        let severity = if works { Severity::Warning } else { Severity::Fault };
        Ok((taken >= max).then(|| {
            let found = format!("max_wal_senders is {max}, and {taken} are taken");
            let needed = "a free one, for a worker that starts or takes over";
            // A hot standby with less than the primary stops to replay.
            let fix = format!(
                "ALTER SYSTEM SET max_wal_senders = {}; -- then restart the server; first all that on every standby",
                (taken + 2).max(10)
            );
            Finding::new(severity, "wal_senders", found, needed, fix)
        }))
    }
}

fn raise(setting: &str, least: i64) -> String {
    format!("ALTER SYSTEM SET {setting} = {}; -- then restart the server", least.max(10))
}
