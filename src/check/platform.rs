//! Recognizes what manages a PostgreSQL server, and says how to change a setting there.
//!
//! `ALTER SYSTEM` is the wrong advice under a cluster manager: it changes one member only, Patroni overrides
//! `wal_level` and other settings on the command line ("PostgreSQL parameters controlled by Patroni" in its manual), and
//! CloudNativePG disables the statement by default. Hosted services give no user the superuser that it requires.

use std::fmt::Display;

use crate::postgres::{Query, SqlSession};
use Platform::{Azure, CloudNativePg, CloudSql, Neon, Other, Patroni, Rds, SelfManaged, Supabase};

/// What manages a server's settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Platform {
    SelfManaged,
    Patroni,
    CloudNativePg,
    Rds,
    CloudSql,
    Azure,
    Neon,
    Supabase,
    /// Something else that has turned `allow_alter_system` off.
    Other,
}

/// Each platform, the condition that identifies it, and where its settings are changed. Any role may evaluate the
/// conditions. The first match counts: a cluster manager comes before the administrative role of a hosted service, which
/// a dump can carry to another server.
#[rustfmt::skip]
const MANAGED: [(Platform, &str, &str); 8] = [
    // `CNPGConfigSha256` in pkg/postgres/configuration.go.
    (CloudNativePg, "current_setting('cnpg.config_sha256', true) <> ''", "under spec.postgresql.parameters of the Cluster"),
    // Patroni keeps a connection to each member (patroni/postgresql/connection.py).
    (Patroni,  "EXISTS (SELECT FROM pg_stat_activity WHERE application_name IN ('Patroni', 'Patroni heartbeat'))",
               "under postgresql.parameters with `patronictl edit-config`"),
    (Rds,      "to_regrole('rds_superuser') IS NOT NULL",     "in the parameter group"),
    (CloudSql, "to_regrole('cloudsqlsuperuser') IS NOT NULL", "in the instance's database flags"),
    (Azure,    "to_regrole('azure_pg_admin') IS NOT NULL",    "in the server parameters"),
    (Neon,     "to_regrole('neon_superuser') IS NOT NULL",    "through Neon's support"),
    (Supabase, "to_regrole('supabase_admin') IS NOT NULL",    "with `supabase postgres-config update`"),
    (Other,    "current_setting('allow_alter_system', true) = 'off'", "with the tool that manages this server's configuration"),
];

impl Platform {
    /// Returns the server's platform. It only selects advice, so a server that rejects the query counts as self-managed.
    pub(super) async fn of(sql: &SqlSession) -> Self {
        let conditions = MANAGED.map(|(_, condition, _)| condition).join(", ");
        let query = format!("SELECT array_position(ARRAY[{conditions}], true)");
        match sql
            .client
            .one::<Option<i32>>("identify the platform", &query, &[])
            .await
        {
            Ok(Some(position)) => MANAGED[position as usize - 1].0,
            _ => SelfManaged,
        }
    }

    /// Returns the advice for changing settings that take effect at a reload, each given as a name and an SQL value,
    /// followed by `remark` unless that is empty. For a self-managed server, the advice can be run in psql.
    pub(super) fn reload_with(self, settings: &[(&str, &str)], remark: &str) -> String {
        let steps = Vec::from_iter(settings.iter().map(|(name, value)| self.step(name, value)));
        match self {
            SelfManaged => with_remark(
                steps.join(" ") + " SELECT pg_reload_conf();",
                " -- ",
                remark,
            ),
            _ => with_remark(steps.join("; "), "; ", remark),
        }
    }

    /// Works like [`Self::reload_with`], for a setting that takes effect at a restart.
    pub(super) fn restart_with(self, name: &str, value: impl Display, remark: &str) -> String {
        let restart = match self {
            SelfManaged => " -- then restart the server",
            _ => ", which takes effect at a restart",
        };
        with_remark(self.step(name, value) + restart, "; ", remark)
    }

    fn step(self, name: &str, value: impl Display) -> String {
        let Some((_, _, place)) = MANAGED.iter().find(|managed| managed.0 == self) else {
            return format!("ALTER SYSTEM SET {name} = {value};");
        };
        // The platform derives these settings from other ones.
        let indirect = match (self, name) {
            (Rds, "wal_level") => "set rds.logical_replication = 1 in the parameter group",
            (CloudSql, "wal_level") => {
                "set cloudsql.logical_decoding = on in the instance's database flags"
            }
            (Neon, "wal_level") => "enable logical replication in the project's settings",
            (Patroni, "synchronous_standby_names") => {
                "set synchronous_mode with `patronictl edit-config`, and keep a standby server running: without one, synchronous_mode_strict uses *"
            }
            (Patroni, "primary_slot_name") => {
                "set postgresql.use_slots = true with `patronictl edit-config`"
            }
            (Patroni, "primary_conninfo") => {
                "upgrade to Patroni 4.1 or later, which adds dbname to primary_conninfo"
            }
            (CloudNativePg, "synchronous_standby_names") => {
                "list only real standby servers under spec.postgresql.synchronous of the Cluster"
            }
            (CloudNativePg, "synchronized_standby_slots") => {
                "remove the missing instance from the Cluster"
            }
            (CloudNativePg, "primary_slot_name" | "primary_conninfo") => {
                "set enabled and synchronizeLogicalDecoding under spec.replicationSlots.highAvailability of the Cluster"
            }
            _ => return format!("set {name} = {value} {place}"),
        };
        indirect.to_owned()
    }
}

fn with_remark(advice: String, separator: &str, remark: &str) -> String {
    if remark.is_empty() {
        advice
    } else {
        advice + separator + remark
    }
}
