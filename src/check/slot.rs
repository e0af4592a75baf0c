//! Checks that the server's settings and sessions allow the replication slot to be created, streamed and
//! retained, and that it would survive a failover to each standby server in `postgres.url`.
//!
//! From PostgreSQL 17 on, a standby can synchronize the primary's slots. After a switchover the old
//! primary still has its own slot of that name, and does not synchronize it ("exiting from slot
//! synchronization because same name slot already exists on the standby", slotsync.c).
//!
//! The configuration of Patroni and CloudNativePG cannot be read through SQL, so their checks rely on
//! its effects.

use std::time::Duration;

use futures_util::future::join_all;
use postgres_protocol::escape::escape_literal;
use serde_json::json;
use tokio::time::timeout;

use super::grants::Purpose;
use super::kinds::{Fault, Note, Warning};
use super::server::{Platform, Server};
use crate::config::PostgresConfig;
use crate::core::quote::{Command, quoted_identifier};
use crate::core::{plural::counted_as, start_check::Slot};
use crate::error::Result;
use crate::postgres::catalog::synchronous_standby::matches_worker;
use crate::postgres::{self, APPLICATION_NAME, Query, SqlSession};
use crate::setup::open_transactions;

/// The first PostgreSQL version that synchronizes slots to standby servers.
const SLOT_SYNC_VERSION: i32 = 170_000;

const READ_STANDBY: &str = "read the replication slots of the standby server";

/// The shortest `idle_replication_slot_timeout` that lets a worker be down over a weekend.
const IDLE_TIMEOUT_MIN_SECONDS: i64 = 3 * 24 * 3600;

/// The newest major version of PostgreSQL that the tests run on.
const NEWEST_TESTED_VERSION: i64 = 19;

pub(super) async fn settings(server: &Server) -> Result<()> {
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
            Fault::SynchronousStandby,
            format!("{setting} is {names}, which also matches the worker's replication connection: the worker does not stream, because it would let commits succeed that no standby server has"),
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
    // PostgreSQL 19 writes logical WAL for as long as it has a valid logical slot (`logicalctl.c`).
    let is_dynamic = level == "replica" && server.sql.version >= 190_000;
    if level != "logical" && !is_dynamic {
        server.report(
            Fault::WalLevel,
            format!("wal_level is {level}"),
            "logical, or from PostgreSQL 19 on also replica",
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

pub(super) async fn wal_limit(server: &Server) -> Result<()> {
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

/// Notes the server's other inactive slots that retain more WAL than `max_wal_size`. Their consumers
/// might only be paused, and would lose changes with their slots, so the advice is never to drop one.
pub(super) async fn inactive_slots(server: &Server) -> Result<()> {
    let sql = "SELECT slot_name::text, coalesce(plugin || ', database ' || database, slot_type), pg_size_pretty(retained), max_wal_size
               FROM pg_replication_slots, pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn) retained, current_setting('max_wal_size') max_wal_size
               WHERE slot_name <> $1 AND NOT active AND wal_status <> 'lost' AND retained > pg_size_bytes(max_wal_size)
               ORDER BY retained DESC, slot_name";
    let (client, ours) = (&server.sql.client, &server.config.postgres.slot);
    let slots: Vec<(String, String, String, String)> = client
        .rows("read the replication slots", sql, &[ours])
        .await?;
    for (name, kind, retained, limit) in slots {
        server.report(
            Note::InactiveSlot,
            format!("replication slot {name} ({kind}) is inactive and retains {retained} of WAL, which is more than max_wal_size ({limit})"),
            "a running consumer for every slot, because retained WAL can fill the disk",
            "whether the consumer or standby server that uses this slot will resume",
        );
    }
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
                "{setting} is {max}, and {} in use, which leaves too few free",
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

/// Reports the risks to a slot that is currently usable.
pub(super) async fn check_usable(server: &Server, slot: &Slot) -> Result<()> {
    let name = &server.config.postgres.slot;
    if slot.wal_status.as_deref() == Some("unreserved") {
        let raise = server
            .platform
            .reload_with(&[("max_slot_wal_keep_size", "-1")], "");
        server.report(
            Fault::SlotUnreserved,
            format!("replication slot {name} retains more WAL than max_slot_wal_keep_size: the next checkpoint may invalidate it"),
            "a worker that catches up before the next checkpoint",
            format!("start the worker, or raise the limit: {raise}"),
        );
    }
    if failover_option(server).await? == Some(false) {
        let database = conninfo_value(&server.database);
        let psql = Command::new("psql").operand(format!("dbname={database} replication=database"));
        server.report(
            Warning::SlotFailover,
            format!("replication slot {name} is not synchronized to standby servers: a failover would lose it"),
            "a slot with failover = true, or postgres.failover = false if there are no standby servers",
            format!("ALTER_REPLICATION_SLOT {} (FAILOVER true); -- with the worker stopped, in {psql}", quoted_identifier(name)),
        );
    }
    Ok(())
}

/// Returns the slot's `failover` option, or `None` if it has none or the configuration wants none.
async fn failover_option(server: &Server) -> Result<Option<bool>> {
    let settings = &server.config.postgres;
    let sql = "SELECT (SELECT (to_jsonb(s)->>'failover')::boolean FROM pg_replication_slots s WHERE slot_name = $1)";
    let option: Option<bool> = server
        .sql
        .client
        .one("read the replication slots", sql, &[&settings.slot])
        .await?;
    Ok(option.filter(|_| settings.failover != Some(false)))
}

/// Quotes a value of a connection string (PostgreSQL manual, "Connection Strings").
fn conninfo_value(value: &str) -> String {
    if value.contains(|c: char| c.is_whitespace() || matches!(c, '\'' | '\\')) {
        format!("'{}'", value.replace('\\', r"\\").replace('\'', r"\'"))
    } else {
        value.to_owned()
    }
}

/// The reason why a failover to one standby server would lose the slot, and the fix.
#[derive(serde::Serialize)]
pub(crate) struct FailoverRisk {
    pub host: String,
    pub found: String,
    pub fix: String,
}

/// The settings with which a standby synchronizes slots: the name, the condition on its value, and the value to suggest.
#[rustfmt::skip]
const SYNC_SETTINGS: [(&str, &str, &str); 4] = [
    ("sync_replication_slots", "= 'on'", "on"),
    ("hot_standby_feedback",   "= 'on'", "on"),
    ("primary_slot_name",      "<> ''",  "'<its slot on the primary>'"),
    ("primary_conninfo", r"~ '(^|\s)dbname\s*=|^postgres(ql)?://[^/]*/[^?]'", "'<current value, plus dbname=postgres>'"),
];

/// Returns the risk on one standby, or `None` if it has a synchronized slot or its version cannot
/// synchronize slots.
async fn failover_risk(standby: &SqlSession, slot: &str) -> Result<Option<FailoverRisk>> {
    if standby.version < SLOT_SYNC_VERSION {
        return Ok(None);
    }
    let sql = "SELECT (to_jsonb(s)->>'synced')::boolean IS TRUE, temporary, to_jsonb(s)->>'invalidation_reason'
               FROM pg_replication_slots s WHERE slot_name = $1";
    let copy: Option<(bool, bool, Option<String>)> =
        standby.client.optional(READ_STANDBY, sql, &[&slot]).await?;
    let mut steps = Vec::new();
    let state = match copy {
        Some((false, ..)) => {
            steps.push(format!(
                "SELECT pg_drop_replication_slot({});",
                escape_literal(slot)
            ));
            "on this standby is left over from before a switchover and is not synchronized: the next failover may lose events"
        }
        None => "does not exist on this standby: a failover would lose it",
        Some((.., Some(reason))) => {
            &format!("is invalidated on this standby ({reason}): a failover would lose it")
        }
        Some((_, true, _)) => {
            "is not fully synchronized to this standby yet: a failover now would lose it"
        }
        _ => return Ok(None),
    };
    let found = format!("replication slot {slot} {state}");
    let mut wrong = Vec::new();
    for (name, condition, value) in SYNC_SETTINGS {
        // A setting that the role may not see has no row.
        let sql = format!("SELECT setting {condition} FROM pg_settings WHERE name = '{name}'");
        if let Some(Some(false)) = standby.client.optional(READ_STANDBY, &sql, &[]).await? {
            wrong.push((name, value));
        }
    }
    if !wrong.is_empty() {
        steps.push(Platform::of(standby).await.reload_with(&wrong, ""));
    }
    let host = standby.endpoint.to_string();
    let fix = if steps.is_empty() {
        "wait a minute with the worker running, then see the standby's log; on an idle primary, run SELECT pg_log_standby_snapshot();".to_owned()
    } else {
        steps.join(" ") + " -- on " + &host
    };
    Ok(Some(FailoverRisk { host, found, fix }))
}

/// Checks all standby servers in `postgres.url` concurrently. Hosts that do not respond within
/// `limit` are ignored.
pub(crate) async fn failover_risks(
    settings: &PostgresConfig,
    limit: Duration,
) -> Vec<FailoverRisk> {
    let endpoints = postgres::endpoints(settings);
    if endpoints.len() < 2 || settings.failover == Some(false) {
        return Vec::new();
    }
    let mut settings = settings.clone();
    settings.connect_timeout = settings.connect_timeout.min(limit);
    let ask = async |endpoint| match postgres::connect_to(&settings, endpoint).await {
        Ok((standby, true)) => failover_risk(&standby, &settings.slot).await.ok()?,
        _ => None,
    };
    let limit = limit + settings.password_timeout();
    let answers = join_all(
        endpoints
            .iter()
            .map(|endpoint| timeout(limit, ask(endpoint))),
    )
    .await;
    answers.into_iter().flatten().flatten().collect()
}

/// Checks the connected standby servers and the cluster manager, and notes further standbys.
pub(super) async fn check_failover(
    server: &Server,
    standbys: &[SqlSession],
    has_slot: bool,
) -> Result<()> {
    let slot = &server.config.postgres.slot;
    // Another check reports a slot without the failover option.
    if failover_option(server).await? == Some(true) {
        for standby in standbys {
            if let Some(FailoverRisk { host, found, fix }) = failover_risk(standby, slot).await? {
                server.report(
                    Warning::StandbySlot,
                    format!("standby {host}: {found}"),
                    "a slot that the standby synchronizes from the primary",
                    fix,
                );
            }
        }
        // This is an upper bound, because tools such as pg_receivewal also use physical replication.
        let sql = "SELECT greatest(
                     (SELECT count(*) FROM pg_stat_replication r LEFT JOIN pg_replication_slots s ON s.active_pid = r.pid
                      WHERE s.slot_type IS DISTINCT FROM 'logical' AND r.application_name <> $1 AND coalesce(r.state, 'streaming') IN ('streaming', 'catchup')),
                     (SELECT count(*) FROM pg_replication_slots WHERE slot_type = 'physical'))";
        let attached: i64 = server
            .sql
            .client
            .one(
                "read the connected standby servers",
                sql,
                &[&APPLICATION_NAME],
            )
            .await?;
        let reached = standbys.len() as i64;
        if attached > reached {
            server.report(
                Note::StandbysNotAsked,
                format!("could not verify on every standby server that replication slot {slot} survives a failover: up to {attached} may be attached, and {reached} could be reached through postgres.url"),
                "a slot on each standby that is synced, not temporary and not invalidated",
                format!("SELECT synced, temporary, invalidation_reason FROM pg_replication_slots WHERE slot_name = {}; -- on each standby; or add its host to postgres.url", escape_literal(slot)),
            );
        }
    }
    match server.platform {
        Platform::Patroni => patroni(server, standbys, has_slot).await,
        Platform::CloudNativePg => cloudnativepg(server).await,
        _ => Ok(()),
    }
}

/// Patroni drops every inactive slot that its configuration does not list, except for failover slots since version 4.1
/// (`_drop_incorrect_slots` and `load_replication_slots` in patroni/postgresql/slots.py).
async fn patroni(server: &Server, standbys: &[SqlSession], has_slot: bool) -> Result<()> {
    let PostgresConfig { slot, failover, .. } = &server.config.postgres;
    if server.sql.version >= SLOT_SYNC_VERSION && *failover != Some(false) {
        server.report(
            Note::PatroniSlot,
            format!("Patroni manages this server, and its version is unknown: before 4.1, it drops failover slots such as {slot}"),
            "Patroni 4.1 or later, and a callback that drops the former primary's slot after a switchover",
            "\"Patroni\" in docs/cluster-managers.md",
        );
        return Ok(());
    }
    // Patroni turns hot_standby_feedback on while it has a permanent logical slot, and copies that slot to its standbys.
    let has_feedback = server.text("hot_standby_feedback") != "off";
    if has_slot && has_feedback {
        for standby in standbys {
            let sql = "SELECT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = $1)";
            if standby.client.one(READ_STANDBY, sql, &[slot]).await? {
                return Ok(());
            }
        }
    }
    let is_unknown = !has_slot || (has_feedback && standbys.is_empty());
    let found = if is_unknown {
        format!(
            "drops replication slot {slot} unless it is a permanent slot, which can only be verified on a standby server in postgres.url"
        )
    } else {
        format!(
            "does not keep replication slot {slot} as a permanent slot: a restart can drop it, and a failover loses it"
        )
    };
    // JSON is also YAML, and quotes any database name.
    let entry = json!({ "slots": { slot: { "type": "logical", "database": server.database, "plugin": "pgoutput" } } });
    server.report(
        Warning::PatroniSlot.note_if(is_unknown),
        format!("Patroni manages this server, and {found}"),
        "an entry under `slots` in Patroni's dynamic configuration",
        format!("once the slot exists, add this with `patronictl edit-config`: {entry}"),
    );
    Ok(())
}

/// All instances of a Cluster have the same settings, so the primary shows whether its standbys synchronize the slot
/// ("Logical Decoding Slot Synchronization" in CloudNativePG's manual).
async fn cloudnativepg(server: &Server) -> Result<()> {
    let PostgresConfig { slot, failover, .. } = &server.config.postgres;
    let (is_kept, parameters) = if server.sql.version >= SLOT_SYNC_VERSION {
        (
            server.text("sync_replication_slots") == "on"
                && server.text("hot_standby_feedback") == "on"
                && !server.text("synchronized_standby_slots").is_empty(),
            "sync_replication_slots = 'on'",
        )
    } else {
        (
            server
                .settings
                .keys()
                .any(|name| name.starts_with("pg_failover_slots.")),
            "a pg_failover_slots parameter, which loads that extension,",
        )
    };
    let has_standbys = "EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'physical')
                        OR EXISTS (SELECT FROM pg_stat_replication WHERE usename = 'streaming_replica')";
    if !is_kept && *failover != Some(false) && server.is_true(has_standbys).await? {
        server.report(
            Warning::CloudnativepgSlot.note_if(server.config.recover.automatic),
            format!("CloudNativePG manages this server, and does not synchronize replication slot {slot} to its standby servers: a failover or a switchover can lose it"),
            "synchronization of logical slots, or recover.automatic",
            format!("in the Cluster, set spec.replicationSlots.highAvailability.synchronizeLogicalDecoding = true, and set hot_standby_feedback = 'on' and {parameters} under spec.postgresql.parameters"),
        );
    }
    Ok(())
}
