//! Checks on each standby server in `postgres.url` whether the replication slot would survive a
//! failover.
//!
//! From PostgreSQL 17 on, a standby can synchronize the primary's slots. After a switchover the old
//! primary still has its own slot of that name, and does not synchronize it ("exiting from slot
//! synchronization because same name slot already exists on the standby", slotsync.c).

use std::fmt;
use std::time::Duration;

use futures_util::future::join_all;
use postgres_protocol::escape::escape_literal;
use tokio::time::timeout;

use crate::check::finding::{Finding, Severity};
use crate::check::platform::{Activation, Platform};
use crate::check::server::InspectedServer;
use crate::config::PostgresConfig;
use crate::error::Result;
use crate::postgres::{self, APPLICATION_NAME, SqlSession, sql_error};

/// The first PostgreSQL version that synchronizes slots to standby servers.
pub(super) const SLOT_SYNC_VERSION: i32 = 170_000;

/// The reason why a failover to one standby server would lose the slot, and the fix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FailoverRisk {
    pub host: String,
    pub problem: String,
    pub fix: String,
}

impl fmt::Display for FailoverRisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "standby {}: {}", self.host, self.problem)
    }
}

/// Reads the standby's copy of the slot and its synchronization settings. A setting that the role
/// may not see is NULL.
const SQL: &str = "
WITH setting AS (SELECT name, setting FROM pg_settings)
SELECT s.slot_name IS NOT NULL, coalesce((to_jsonb(s)->>'synced')::boolean, false), coalesce(s.temporary, false),
       to_jsonb(s)->>'invalidation_reason',
       (SELECT setting = 'on' FROM setting WHERE name = 'sync_replication_slots'),
       (SELECT setting = 'on' FROM setting WHERE name = 'hot_standby_feedback'),
       (SELECT setting <> '' FROM setting WHERE name = 'primary_slot_name'),
       (SELECT setting ~ '(^|\\s)dbname\\s*=|^postgres(ql)?://[^/]*/[^?]' FROM setting WHERE name = 'primary_conninfo')
FROM (VALUES ($1::text)) wanted(name) LEFT JOIN pg_replication_slots s ON s.slot_name = wanted.name";

/// Returns the risk on one standby, or `None` if it has a synchronized slot or its version cannot
/// synchronize slots.
pub(crate) async fn check_standby(
    standby: &SqlSession,
    slot: &str,
) -> Result<Option<FailoverRisk>> {
    if standby.version < SLOT_SYNC_VERSION {
        return Ok(None);
    }
    let row = standby.client.query_one(SQL, &[&slot]).await;
    let row = row.map_err(|e| {
        sql_error(
            "could not read the replication slots of the standby server",
            e,
        )
    })?;
    let (exists, synced, temporary): (bool, bool, bool) = (row.get(0), row.get(1), row.get(2));
    let invalid: Option<String> = row.get(3);
    let host = standby.endpoint.to_string();
    let is_off = |column: usize| row.get::<_, Option<bool>>(column) == Some(false);
    let mut settings: Vec<(&str, &str)> = Vec::new();
    for (column, name, value) in [
        (4, "sync_replication_slots", "on"),
        (5, "hot_standby_feedback", "on"),
        (6, "primary_slot_name", "'<its slot on the primary>'"),
        (
            7,
            "primary_conninfo",
            "'<current value, plus dbname=postgres>'",
        ),
    ] {
        if is_off(column) {
            settings.push((name, value));
        }
    }
    let (what, mut fix) = if exists && !synced {
        (
            format!(
                "replication slot {slot} on this standby is left over from before a switchover and is not synchronized: the next failover may lose events"
            ),
            vec![format!(
                "SELECT pg_drop_replication_slot({});",
                escape_literal(slot)
            )],
        )
    } else if !exists {
        (
            format!(
                "replication slot {slot} does not exist on this standby: a failover would lose it"
            ),
            Vec::new(),
        )
    } else if let Some(reason) = invalid {
        (
            format!(
                "replication slot {slot} is invalidated on this standby ({reason}): a failover would lose it"
            ),
            Vec::new(),
        )
    } else if temporary {
        (
            format!(
                "replication slot {slot} is not fully synchronized to this standby yet: a failover now would lose it"
            ),
            Vec::new(),
        )
    } else {
        return Ok(None);
    };
    if !settings.is_empty() {
        let platform = Platform::of(standby).await;
        fix.push(platform.advise(&settings, Activation::Reload, ""));
    }
    let fix = if fix.is_empty() {
        "wait a minute with the worker running, then see the standby's log; on an idle primary, run SELECT pg_log_standby_snapshot();".to_owned()
    } else {
        format!("{} -- on {host}", fix.join(" "))
    };
    Ok(Some(FailoverRisk {
        host,
        problem: what,
        fix,
    }))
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
        Ok((standby, true)) => check_standby(&standby, &settings.slot).await.ok()?,
        _ => None,
    };
    let limit = limit + settings.password_timeout();
    let answers = join_all(
        endpoints
            .iter()
            .map(|endpoint| timeout(limit, ask(endpoint))),
    )
    .await;
    answers
        .into_iter()
        .filter_map(|answer| answer.ok()?)
        .collect()
}

/// Returns the findings for the connected standby servers, and a note if the primary has further
/// standbys.
pub(crate) async fn check(
    server: &InspectedServer<'_>,
    standbys: &[SqlSession],
) -> Result<Vec<Finding>> {
    let settings = &server.config.postgres;
    let slot = &settings.slot;
    let kept = "SELECT EXISTS (SELECT FROM pg_replication_slots s WHERE slot_name = $1 AND to_jsonb(s)->>'failover' = 'true')";
    let is_kept: bool = server.value("the replication slots", kept, &[slot]).await?;
    if settings.failover == Some(false) || !is_kept {
        return Ok(Vec::new()); // another check reports a slot without the failover option
    }
    let mut findings = Vec::new();
    for standby in standbys {
        findings.extend(check_standby(standby, slot).await?.map(|danger| {
            let needed = "a slot that the standby synchronizes from the primary";
            Finding::warning("standby_slot", danger.to_string(), needed, danger.fix)
        }));
    }
    // This is an upper bound, because tools such as pg_receivewal also use physical replication.
    let attached = "SELECT greatest(
                      (SELECT count(*) FROM pg_stat_replication r LEFT JOIN pg_replication_slots s ON s.active_pid = r.pid
                       WHERE s.slot_type IS DISTINCT FROM 'logical' AND r.application_name <> $1 AND coalesce(r.state, 'streaming') IN ('streaming', 'catchup')),
                      (SELECT count(*) FROM pg_replication_slots WHERE slot_type = 'physical'))";
    let attached: i64 = server
        .value(
            "the connected standby servers",
            attached,
            &[&APPLICATION_NAME],
        )
        .await?;
    if attached > standbys.len() as i64 {
        findings.push(Finding::new(
            Severity::Note,
            "standbys_not_asked",
            format!(
                "could not verify on every standby server that replication slot {slot} survives a failover: up to {attached} may be attached, and {} could be reached through postgres.url",
                standbys.len()
            ),
            "a slot on each standby that is synced, not temporary and not invalidated",
            format!(
                "SELECT synced, temporary, invalidation_reason FROM pg_replication_slots WHERE slot_name = {}; -- on each standby; or add its host to postgres.url",
                escape_literal(slot)
            ),
        ));
    }
    Ok(findings)
}
