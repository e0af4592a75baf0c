//! Checks that the server's settings and sessions allow a logical replication slot to be created,
//! streamed and retained.

use std::time::Duration;

use super::grants::Purpose;
use super::kinds::{Fault, Note, Warning};
use super::server::{Platform, Server};
use crate::core::plural::counted_as;
use crate::error::Result;
use crate::postgres::{Query, catalog::synchronous_standby::matches_worker};
use crate::setup::open_transactions;

/// The shortest `idle_replication_slot_timeout` that lets a worker be down over a weekend.
const IDLE_TIMEOUT_MIN_SECONDS: i64 = 3 * 24 * 3600;

/// The newest major version of PostgreSQL that the tests run on.
const NEWEST_TESTED_VERSION: i64 = 19;

pub(super) async fn check(server: &Server) -> Result<()> {
    // A new major version can change the catalogs and logical decoding in ways that the worker does not notice.
    let major = server.number("server_version_num").unwrap_or(0) / 10_000;
    if major > NEWEST_TESTED_VERSION {
        server.report(
            Warning::UntestedVersion,
            format!("this version of outbox-tailer has not been tested with PostgreSQL {major}"),
            &format!("PostgreSQL 14 to {NEWEST_TESTED_VERSION}"),
            "upgrade outbox-tailer to a version that supports this server",
        );
    }
    wal_level(server);
    let setting = "idle_replication_slot_timeout";
    if let Some(seconds @ 1..IDLE_TIMEOUT_MIN_SECONDS) = server.number(setting) {
        server.report(
            Warning::IdleTimeout,
            format!(
                "{setting} is {seconds} s: the slot is invalidated if the worker is down for longer"
            ),
            "0, or at least 3 days",
            server.platform.reload_with(&[(setting, "0")], ""),
        );
    }
    let setting = "synchronous_standby_names";
    let names = server.text(setting);
    if matches_worker(names) {
        server.report(
            Warning::SynchronousStandby,
            format!("{setting} is {names}, which also matches the worker's replication connection: commits may wait for Kafka, or be considered replicated although no standby server has them"),
            "a list that names only the real standby servers",
            server.platform.reload_with(&[(setting, "<the names of your standbys, or ''>")], ""),
        );
    }
    failover_slots(server);
    wal_limit(server).await?;
    synchronized_standbys(server).await
}

pub(super) fn wal_level(server: &Server) {
    let level = server.text("wal_level");
    let remark = match server.platform {
        Platform::SelfManaged => {
            "managed services have their own parameter, such as rds.logical_replication"
        }
        _ => "",
    };
    if level != "logical" {
        server.report(
            Fault::WalLevel,
            format!("wal_level is {level}"),
            "logical",
            server
                .platform
                .restart_with("wal_level", "'logical'", remark),
        );
    }
}

pub(super) fn failover_slots(server: &Server) {
    let major = server.sql.version / 10_000;
    if server.config.postgres.failover == Some(true) && major < 17 {
        server.report(
            Fault::FailoverUnsupported,
            format!(
                "postgres.failover is true, but PostgreSQL {major} does not support failover slots"
            ),
            "PostgreSQL 17 or later",
            "remove postgres.failover",
        );
    }
}

async fn wal_limit(server: &Server) -> Result<()> {
    let setting = "max_slot_wal_keep_size";
    let checkpoint = server.number("max_wal_size").unwrap_or(0);
    let (kind, found, needed) = match server.number(setting) {
        Some(..0) if server.config.observe.wal_budget_bytes.is_none() => (
            Warning::WalUnlimited,
            format!(
                "{setting} is -1: while no worker is running, WAL accumulates until the disk is full"
            ),
            "a limit on retained WAL, or observe.wal_budget_bytes as a threshold for alerts",
        ),
        Some(limit @ 0..) if limit < checkpoint => (
            Warning::WalLimit,
            format!(
                "{setting} ({limit} MB) is below max_wal_size ({checkpoint} MB): the slot can be invalidated if the worker is down for a single checkpoint cycle"
            ),
            "a limit above the amount of WAL written between two checkpoints",
        ),
        _ => return Ok(()),
    };
    // Suggest a limit well above what any slot retains now, or applying it would invalidate that slot.
    let sql = "SELECT coalesce(max(pg_current_wal_lsn() - restart_lsn), 0)::bigint / 1048576 FROM pg_replication_slots";
    let retained: i64 = server
        .sql
        .client
        .one("read how much WAL the replication slots retain", sql, &[])
        .await?;
    let limit = checkpoint.max(retained).saturating_mul(2).max(51_200);
    let remark = format!("or as much as the disk can spare; {retained} MB are currently retained");
    server.report(
        kind,
        found,
        needed,
        server
            .platform
            .reload_with(&[(setting, &format!("'{limit}MB'"))], &remark),
    );
    Ok(())
}

/// Reports inactive slots in `synchronized_standby_slots`. PostgreSQL sends no changes from a
/// failover slot while one is inactive.
async fn synchronized_standbys(server: &Server) -> Result<()> {
    let setting = "synchronized_standby_slots";
    let mut listed = Vec::from_iter(server.text(setting).split(',').map(str::trim));
    if listed == [""] || server.config.postgres.failover == Some(false) {
        return Ok(());
    }
    let what = "read the replication slots of the standby servers";
    let sql = "SELECT slot_name::text FROM pg_replication_slots WHERE active AND slot_name = ANY($1::text[])";
    let active: Vec<String> = server.sql.client.rows(what, sql, &[&listed]).await?;
    listed.retain(|name| !active.iter().any(|active| active == name));
    if !listed.is_empty() {
        let active = format!("'{}'", active.join(", ")); // slot names: a-z, 0-9 and _
        server.report(
            Fault::SynchronizedStandby,
            format!("{setting} lists {}, which no standby server is using: PostgreSQL sends no events to the worker until one does", listed.join(", ")),
            "a connected standby server for every listed slot",
            server.platform.reload_with(&[(setting, &active)], "or start the standby"),
        );
    }
    Ok(())
}

pub(super) async fn free_slots(server: &Server, has_slot: bool) -> Result<()> {
    let sql = "SELECT count(*) FROM pg_replication_slots";
    let taken: i64 = server
        .sql
        .client
        .one("read the replication slots", sql, &[])
        .await?;
    let (total, needed) = if has_slot {
        (
            taken + 1,
            "one free slot, for `outbox-tailer peek` and for recreating the slot",
        )
    } else {
        (
            taken + 2,
            "two free slots: one for the worker, and a temporary one while that is created",
        )
    };
    let setting = "max_replication_slots";
    if let Some(max) = server.number(setting)
        && total > max
    {
        server.report(
            Warning::ReplicationSlots.fault_if(!has_slot),
            format!(
                "{setting} is {max}, and {} in use",
                counted_as(taken, "slot is", "slots are")
            ),
            needed,
            server.platform.restart_with(setting, total.max(10), ""),
        );
    }
    Ok(())
}

/// Returns whether a walsender is free. A running worker already has its own, so then the shortage
/// is only a warning.
pub(super) async fn free_senders(server: &Server, is_streaming: bool) -> Result<bool> {
    let sql = "SELECT count(*) FROM pg_stat_replication";
    let taken: i64 = server
        .sql
        .client
        .one("read the walsenders", sql, &[])
        .await?;
    let setting = "max_wal_senders";
    let Some(max) = server.number(setting).filter(|max| taken >= *max) else {
        return Ok(true);
    };
    server.report(
        Warning::WalSenders.fault_if(!is_streaming),
        format!(
            "{setting} is {max}, and {} in use",
            counted_as(taken, "walsender is", "walsenders are")
        ),
        "one free walsender, for a worker that starts or takes over",
        // A hot standby stops replaying WAL if its max_wal_senders is below the primary's.
        server.platform.restart_with(
            setting,
            (taken + 2).max(10),
            "do this on every standby server first",
        ),
    );
    Ok(false)
}

/// Reports the transactions that have been open for at least `open_for`.
pub(super) async fn open_transactions(
    server: &Server,
    open_for: Duration,
    purpose: Purpose,
) -> Result<()> {
    let mut hidden = Vec::new();
    for open in open_transactions::open_transactions(&server.sql.client, open_for).await? {
        if open.hidden {
            hidden.push(open.description);
            continue;
        }
        let (kind, alternative) = if open.prepared {
            (
                Warning::PreparedTransaction,
                " -- or COMMIT PREPARED, depending on its transaction manager's decision",
            )
        } else {
            (Warning::OldTransaction, "")
        };
        server.report(
            kind,
            open.description
            + ": until it ends, PostgreSQL retains all WAL since it began and cannot create a logical replication slot",
            "no long-running transactions",
            open.end + alternative,
        );
    }
    if purpose.creates_slot() && !hidden.is_empty() {
        let role = &server.role;
        server.report(
            Note::TransactionsHidden,
            format!("role {role} cannot see how long these transactions have been open, and creating a replication slot waits for them to end: {}", hidden.join(", ")),
            "a role that can see other sessions in pg_stat_activity",
            format!("GRANT pg_read_all_stats TO {role};"),
        );
    }
    Ok(())
}
