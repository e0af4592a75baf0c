//! Checks that the server's settings allow a logical replication slot to be created, streamed and
//! retained.

use crate::check::platform::{Activation, Platform};
use crate::check::server::InspectedServer;
use crate::check::{Finding, Severity};
use crate::core::plural::counted_as;
use crate::core::start_check::Slot;
use crate::error::Result;
use crate::postgres::catalog::synchronous_standby::matches_worker;

/// The shortest `idle_replication_slot_timeout` that lets a worker be down over a weekend.
const IDLE_TIMEOUT_MIN_SECONDS: i64 = 3 * 24 * 3600;

/// The newest major version of PostgreSQL that the tests run on.
const NEWEST_TESTED_VERSION: i64 = 19;

impl InspectedServer<'_> {
    pub(crate) async fn settings(&self) -> Result<Vec<Finding>> {
        let all = [
            self.untested_version(),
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
                format!(
                    "this version of outbox-tailer has not been tested with PostgreSQL {major}"
                ),
                format!("PostgreSQL 14 to {NEWEST_TESTED_VERSION}"),
                "upgrade outbox-tailer to a version that supports this server",
            )
        })
    }

    pub(super) fn wal_level(&self) -> Option<Finding> {
        let level = self.text("wal_level");
        let remark = match self.platform {
            Platform::SelfManaged => {
                "managed services have their own parameter, such as rds.logical_replication"
            }
            _ => "",
        };
        (level != "logical").then(|| {
            Finding::fault(
                "wal_level",
                format!("wal_level is {level}"),
                "logical",
                self.restart_with("wal_level", "'logical'", remark),
            )
        })
    }

    async fn wal_limit(&self) -> Result<Option<Finding>> {
        let limits = (
            self.number("max_slot_wal_keep_size"),
            self.number("max_wal_size"),
        );
        let (Some(limit), Some(checkpoint)) = limits else {
            return Ok(None);
        };
        let (name, found, needed) = if limit < 0 && self.config.observe.wal_budget_bytes.is_none() {
            let found = "max_slot_wal_keep_size is -1: while no worker is running, WAL accumulates until the disk is full";
            (
                "wal_unlimited",
                found.to_owned(),
                "a limit on retained WAL, or observe.wal_budget_bytes as a threshold for alerts",
            )
        } else if (0..checkpoint).contains(&limit) {
            let found = format!(
                "max_slot_wal_keep_size ({limit} MB) is below max_wal_size ({checkpoint} MB): the slot can be invalidated if the worker is down for a single checkpoint cycle"
            );
            (
                "wal_limit",
                found,
                "a limit above the amount of WAL written between two checkpoints",
            )
        } else {
            return Ok(None);
        };
        // Suggest a limit well above what any slot retains now, or applying it would invalidate
        // that slot.
        let sql = "SELECT coalesce(max(pg_current_wal_lsn() - restart_lsn), 0)::bigint / 1048576 FROM pg_replication_slots";
        let retained: i64 = self
            .value("how much WAL the replication slots retain", sql, &[])
            .await?;
        let limit = 51_200
            .max(checkpoint.saturating_mul(2))
            .max(retained.saturating_mul(2));
        let fix = self.reload_with(
            "max_slot_wal_keep_size",
            &format!("'{limit}MB'"),
            &format!("or as much as the disk can spare; {retained} MB are currently retained"),
        );
        Ok(Some(Finding::warning(name, found, needed, fix)))
    }

    fn idle_timeout(&self) -> Option<Finding> {
        let seconds = self.number("idle_replication_slot_timeout")?;
        (1..IDLE_TIMEOUT_MIN_SECONDS).contains(&seconds).then(|| {
            Finding::warning(
                "idle_timeout",
                format!("idle_replication_slot_timeout is {seconds} s: the slot is invalidated if the worker is down for longer"),
                "0, or at least 3 days",
                self.reload_with("idle_replication_slot_timeout", "0", ""),
            )
        })
    }

    fn synchronous_standby(&self) -> Option<Finding> {
        let names = self.text("synchronous_standby_names");
        matches_worker(names).then(|| {
            Finding::warning(
                "synchronous_standby",
                format!("synchronous_standby_names is {names}, which also matches the worker's replication connection: commits may wait for Kafka, or be considered replicated although no standby server has them"),
                "a list that names only the real standby servers",
                self.reload_with("synchronous_standby_names", "<the names of your standbys, or ''>", ""),
            )
        })
    }

    pub(super) fn failover_slots(&self) -> Option<Finding> {
        let version = self.sql.version;
        (self.config.postgres.failover == Some(true) && version < 170_000).then(|| {
            let found = format!(
                "postgres.failover is true, but PostgreSQL {} does not support failover slots",
                version / 10_000
            );
            Finding::fault(
                "failover_unsupported",
                found,
                "PostgreSQL 17 or later",
                "remove postgres.failover",
            )
        })
    }

    /// Reports inactive slots in `synchronized_standby_slots`. PostgreSQL sends no changes from a
    /// failover slot while one is inactive.
    async fn synchronized_standbys(&self) -> Result<Option<Finding>> {
        let listed: Vec<&str> = self
            .text("synchronized_standby_slots")
            .split(',')
            .map(str::trim)
            .collect();
        if listed == [""] || self.config.postgres.failover == Some(false) {
            return Ok(None);
        }
        let sql = "SELECT ARRAY(SELECT slot_name::text FROM pg_replication_slots WHERE active AND slot_name = ANY($1::text[]))";
        let active: Vec<String> = self
            .value(
                "the replication slots of the standby servers",
                sql,
                &[&listed],
            )
            .await?;
        let away: Vec<&str> = listed
            .into_iter()
            .filter(|name| !active.iter().any(|a| a == name))
            .collect();
        Ok((!away.is_empty()).then(|| {
            Finding::fault(
                "synchronized_standby",
                format!("synchronized_standby_slots lists {}, which no standby server is using: PostgreSQL sends no events to the worker until one does", away.join(", ")),
                "a connected standby server for every listed slot",
                self.reload_with(
                    "synchronized_standby_slots",
                    &format!("'{}'", active.join(", ")), // slot names: a-z, 0-9 and _
                    "or start the standby",
                ),
            )
        }))
    }

    pub(crate) async fn free_slots(&self, has_slot: bool) -> Result<Option<Finding>> {
        let taken: i64 = self
            .value(
                "the replication slots",
                "SELECT count(*) FROM pg_replication_slots",
                &[],
            )
            .await?;
        let Some(max) = self.number("max_replication_slots") else {
            return Ok(None);
        };
        let (severity, needed, what) = if has_slot {
            (
                Severity::Warning,
                1,
                "one free slot, for `outbox-tailer peek` and for recreating the slot",
            )
        } else {
            (
                Severity::Fault,
                2,
                "two free slots: one for the worker, and a temporary one while that is created",
            )
        };
        Ok((taken + needed > max).then(|| {
            let found = format!(
                "max_replication_slots is {max}, and {} in use",
                counted_as(taken, "slot is", "slots are")
            );
            Finding::new(
                severity,
                "replication_slots",
                found,
                what,
                self.restart_with(
                    "max_replication_slots",
                    &(taken + needed).max(10).to_string(),
                    "",
                ),
            )
        }))
    }

    pub(crate) async fn free_senders(&self, slot: Option<&Slot>) -> Result<Option<Finding>> {
        let taken: i64 = self
            .value(
                "the walsenders",
                "SELECT count(*) FROM pg_stat_replication",
                &[],
            )
            .await?;
        let Some(max) = self.number("max_wal_senders") else {
            return Ok(None);
        };
        // A running worker already has its walsender, so the shortage is only a warning.
        let works = slot.is_some_and(|slot| slot.active_pid.is_some());
        let severity = if works {
            Severity::Warning
        } else {
            Severity::Fault
        };
        Ok((taken >= max).then(|| {
            let found = format!(
                "max_wal_senders is {max}, and {} in use",
                counted_as(taken, "walsender is", "walsenders are")
            );
            let needed = "one free walsender, for a worker that starts or takes over";
            // A hot standby stops replaying WAL if its max_wal_senders is below the primary's.
            let fix = self.restart_with(
                "max_wal_senders",
                &(taken + 2).max(10).to_string(),
                "do this on every standby server first",
            );
            Finding::new(severity, "wal_senders", found, needed, fix)
        }))
    }

    fn reload_with(&self, name: &str, value: &str, remark: &str) -> String {
        self.platform
            .advise(&[(name, value)], Activation::Reload, remark)
    }

    fn restart_with(&self, name: &str, value: &str, remark: &str) -> String {
        self.platform
            .advise(&[(name, value)], Activation::Restart, remark)
    }
}
