//! Checks that Patroni or CloudNativePG keeps the replication slot. Their own configuration cannot be read through SQL,
//! so these checks rely on its effects.

use serde_json::json;

use crate::check::finding::{Finding, Severity};
use crate::check::platform::Platform;
use crate::check::server::InspectedServer;
use crate::check::standbys::SLOT_SYNC_VERSION;
use crate::error::Result;
use crate::postgres::{SqlSession, sql_error};

const PATRONI_SLOT: &str = "patroni_slot";

/// Returns the finding about the slot under the server's cluster manager, if there is one.
pub(crate) async fn check(
    server: &InspectedServer<'_>,
    standbys: &[SqlSession],
    has_slot: bool,
) -> Result<Option<Finding>> {
    match server.platform {
        Platform::Patroni => patroni(server, standbys, has_slot).await,
        Platform::CloudNativePg => cloudnativepg(server).await,
        _ => Ok(None),
    }
}

/// Patroni drops every inactive slot that its configuration does not list, except for failover slots since version 4.1
/// (`_drop_incorrect_slots` and `load_replication_slots` in patroni/postgresql/slots.py).
async fn patroni(
    server: &InspectedServer<'_>,
    standbys: &[SqlSession],
    has_slot: bool,
) -> Result<Option<Finding>> {
    let slot = &server.config.postgres.slot;
    if server.sql.version >= SLOT_SYNC_VERSION && server.config.postgres.failover != Some(false) {
        return Ok(Some(Finding::new(
            Severity::Note,
            PATRONI_SLOT,
            format!(
                "Patroni manages this server, and its version is unknown: before 4.1, it drops failover slots such as {slot}"
            ),
            "Patroni 4.1 or later, and a callback that drops the former primary's slot after a switchover",
            "\"Patroni\" in docs/cluster-managers.md",
        )));
    }
    // Patroni turns hot_standby_feedback on while it has a permanent logical slot, and copies that slot to its standbys.
    let is_listed = if !has_slot {
        None
    } else if server.text("hot_standby_feedback") == "off" {
        Some(false)
    } else if standbys.is_empty() {
        None
    } else {
        Some(is_on_any(standbys, slot).await?)
    };
    let (severity, found) = match is_listed {
        Some(true) => return Ok(None),
        Some(false) => (
            Severity::Warning,
            format!(
                "Patroni manages this server, and does not keep replication slot {slot} as a permanent slot: a restart can drop it, and a failover loses it"
            ),
        ),
        None => (
            Severity::Note,
            format!(
                "Patroni manages this server, and drops replication slot {slot} unless it is a permanent slot, which can only be verified on a standby server in postgres.url"
            ),
        ),
    };
    // JSON is also YAML, and quotes any database name.
    let entry = json!({ "slots": { slot: { "type": "logical", "database": server.database, "plugin": "pgoutput" } } });
    Ok(Some(Finding::new(
        severity,
        PATRONI_SLOT,
        found,
        "an entry under `slots` in Patroni's dynamic configuration",
        format!("once the slot exists, add this with `patronictl edit-config`: {entry}"),
    )))
}

async fn is_on_any(standbys: &[SqlSession], slot: &str) -> Result<bool> {
    for standby in standbys {
        let sql = "SELECT FROM pg_replication_slots WHERE slot_name = $1";
        let row = standby.client.query_opt(sql, &[&slot]).await;
        let failed = |e| {
            sql_error(
                "could not read the replication slots of the standby server",
                e,
            )
        };
        if row.map_err(failed)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// All instances of a Cluster have the same settings, so the primary shows whether its standbys synchronize the slot
/// ("Logical Decoding Slot Synchronization" in CloudNativePG's manual).
async fn cloudnativepg(server: &InspectedServer<'_>) -> Result<Option<Finding>> {
    let settings = &server.config.postgres;
    let (is_kept, parameters) = if server.sql.version >= SLOT_SYNC_VERSION {
        (
            server.text("sync_replication_slots") == "on"
                && server.text("hot_standby_feedback") == "on"
                && !server.text("synchronized_standby_slots").is_empty(),
            "sync_replication_slots = 'on'",
        )
    } else {
        let mut names = server.settings.keys();
        (
            names.any(|name| name.starts_with("pg_failover_slots.")),
            "a pg_failover_slots parameter, which loads that extension,",
        )
    };
    let has_standbys = "EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'physical')
                        OR EXISTS (SELECT FROM pg_stat_replication WHERE usename = 'streaming_replica')";
    if is_kept || settings.failover == Some(false) || !server.is_true(has_standbys).await? {
        return Ok(None);
    }
    let severity = if server.config.recover.automatic {
        Severity::Note
    } else {
        Severity::Warning
    };
    Ok(Some(Finding::new(
        severity,
        "cloudnativepg_slot",
        format!(
            "CloudNativePG manages this server, and does not synchronize replication slot {} to its standby servers: a failover or a switchover can lose it",
            settings.slot
        ),
        "synchronization of logical slots, or recover.automatic",
        format!(
            "in the Cluster, set spec.replicationSlots.highAvailability.synchronizeLogicalDecoding = true, and set hot_standby_feedback = 'on' and {parameters} under spec.postgresql.parameters"
        ),
    )))
}
