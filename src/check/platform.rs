//! Recognizes what manages a PostgreSQL server, and says how to change a setting there.
//!
//! `ALTER SYSTEM` is the wrong advice under a cluster manager: it changes one member only, Patroni overrides
//! `wal_level` and other settings on the command line ("PostgreSQL parameters controlled by Patroni" in its manual), and
//! CloudNativePG disables the statement by default. Hosted services give no user the superuser that it requires.

use crate::postgres::SqlSession;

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

/// What puts a changed setting into effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Activation {
    Reload,
    Restart,
}

/// The condition that identifies each platform, which any role may evaluate. The first match counts: a cluster manager
/// comes before the administrative role of a hosted service, which a dump can carry to another server.
const SIGNS: [(Platform, &str); 8] = [
    // `CNPGConfigSha256` in pkg/postgres/configuration.go.
    (
        Platform::CloudNativePg,
        "current_setting('cnpg.config_sha256', true) <> ''",
    ),
    // Patroni keeps a connection to each member (patroni/postgresql/connection.py).
    (
        Platform::Patroni,
        "EXISTS (SELECT FROM pg_stat_activity WHERE application_name IN ('Patroni', 'Patroni heartbeat'))",
    ),
    (Platform::Rds, "to_regrole('rds_superuser') IS NOT NULL"),
    (
        Platform::CloudSql,
        "to_regrole('cloudsqlsuperuser') IS NOT NULL",
    ),
    (Platform::Azure, "to_regrole('azure_pg_admin') IS NOT NULL"),
    (Platform::Neon, "to_regrole('neon_superuser') IS NOT NULL"),
    (
        Platform::Supabase,
        "to_regrole('supabase_admin') IS NOT NULL",
    ),
    (
        Platform::Other,
        "current_setting('allow_alter_system', true) = 'off'",
    ),
];

impl Platform {
    /// Returns the server's platform. It only selects advice, so a server that rejects the query counts as self-managed.
    pub(crate) async fn of(sql: &SqlSession) -> Self {
        let query = format!("SELECT {}", SIGNS.map(|(_, sign)| sign).join(", "));
        let Ok(row) = sql.client.query_one(&query, &[]).await else {
            return Platform::SelfManaged;
        };
        (0..SIGNS.len())
            .find(|column| row.get::<_, Option<bool>>(*column) == Some(true))
            .map_or(Platform::SelfManaged, |column| SIGNS[column].0)
    }

    /// Returns the advice for changing settings, each given as a name and an SQL value, followed by `remark` unless that
    /// is empty. For a self-managed server, the advice can be run in psql.
    pub(crate) fn advise(
        self,
        settings: &[(&str, &str)],
        activation: Activation,
        remark: &str,
    ) -> String {
        let steps: Vec<String> = settings
            .iter()
            .map(|(name, value)| self.step(name, value))
            .collect();
        let (advice, separator) = match (self, activation) {
            (Platform::SelfManaged, Activation::Reload) => (
                format!("{} SELECT pg_reload_conf();", steps.join(" ")),
                " -- ",
            ),
            (Platform::SelfManaged, Activation::Restart) => (
                format!("{} -- then restart the server", steps.join(" ")),
                "; ",
            ),
            (_, Activation::Reload) => (steps.join("; "), "; "),
            (_, Activation::Restart) => (
                format!("{}, which takes effect at a restart", steps.join("; ")),
                "; ",
            ),
        };
        if remark.is_empty() {
            advice
        } else {
            format!("{advice}{separator}{remark}")
        }
    }

    fn step(self, name: &str, value: &str) -> String {
        if let Some(step) = self.indirect_step(name) {
            return step.to_owned();
        }
        let place = match self {
            Platform::SelfManaged => return format!("ALTER SYSTEM SET {name} = {value};"),
            Platform::Patroni => "under postgresql.parameters with `patronictl edit-config`",
            Platform::CloudNativePg => "under spec.postgresql.parameters of the Cluster",
            Platform::Rds => "in the parameter group",
            Platform::CloudSql => "in the instance's database flags",
            Platform::Azure => "in the server parameters",
            Platform::Neon => "through Neon's support",
            Platform::Supabase => "with `supabase postgres-config update`",
            Platform::Other => "with the tool that manages this server's configuration",
        };
        format!("set {name} = {value} {place}")
    }

    /// Returns how to influence a setting that the platform derives from another one.
    fn indirect_step(self, name: &str) -> Option<&'static str> {
        Some(match (self, name) {
            (Platform::Rds, "wal_level") => {
                "set rds.logical_replication = 1 in the parameter group"
            }
            (Platform::CloudSql, "wal_level") => {
                "set cloudsql.logical_decoding = on in the instance's database flags"
            }
            (Platform::Neon, "wal_level") => "enable logical replication in the project's settings",
            (Platform::Patroni, "synchronous_standby_names") => {
                "set synchronous_mode with `patronictl edit-config`, and keep a standby server running: without one, synchronous_mode_strict uses *"
            }
            (Platform::Patroni, "primary_slot_name") => {
                "set postgresql.use_slots = true with `patronictl edit-config`"
            }
            (Platform::Patroni, "primary_conninfo") => {
                "upgrade to Patroni 4.1 or later, which adds dbname to primary_conninfo"
            }
            (Platform::CloudNativePg, "synchronous_standby_names") => {
                "list only real standby servers under spec.postgresql.synchronous of the Cluster"
            }
            (Platform::CloudNativePg, "synchronized_standby_slots") => {
                "remove the missing instance from the Cluster"
            }
            (Platform::CloudNativePg, "primary_slot_name" | "primary_conninfo") => {
                "set enabled and synchronizeLogicalDecoding under spec.replicationSlots.highAvailability of the Cluster"
            }
            _ => return None,
        })
    }
}
