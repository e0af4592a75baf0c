//! Connects to the hosts of `postgres.url`, recognizes what manages the primary, and holds the
//! connection that the PostgreSQL checks share.

use std::collections::BTreeMap;
use std::fmt::Display;

use futures_util::future::join_all;
use tokio_postgres::error::SqlState;

use super::finding::{Findings, Kind, error_text};
use super::kinds::{Fault, Warning};
use crate::config::{Config, PostgresConfig, TableConfig};
use crate::core::Step;
use crate::core::quote::quoted_identifier;
use crate::error::{Error, ErrorKind, Result};
use crate::postgres::errors::allow_replication;
use crate::postgres::{self, Endpoint, Query, SqlSession, login};
use crate::postgres::{catalog::descriptor::Descriptor, replication::ReplicationSession};
use crate::state::slot::snapshot;
use Platform::{Azure, CloudNativePg, CloudSql, Neon, Other, Patroni, Rds, SelfManaged, Supabase};

/// A connection to the primary, together with its role, database and settings.
pub(crate) struct Server {
    pub config: Config,
    pub sql: SqlSession,
    pub findings: Findings,
    /// The current role, quoted for use in an SQL statement.
    pub role: String,
    pub database: String,
    pub platform: Platform,
    /// The values from `pg_settings`, in their base units. Which settings exist depends on the
    /// PostgreSQL version.
    pub settings: BTreeMap<String, String>,
    started: String,
}

impl Server {
    pub(crate) async fn connect(config: &Config) -> Result<Self> {
        let sql = postgres::connect(&config.postgres).await?;
        Self::new(config, sql, Findings::default()).await
    }

    pub(super) async fn new(config: &Config, sql: SqlSession, findings: Findings) -> Result<Self> {
        let who = "SELECT current_user::text, current_database()::text";
        let (role, database): (String, _) = sql
            .client
            .one("read the current role and database", who, &[])
            .await?;
        let all = "SELECT name, coalesce(setting, '') FROM pg_settings";
        let settings: Vec<(String, String)> = sql
            .client
            .rows("read the server's settings", all, &[])
            .await?;
        Ok(Server {
            config: config.clone(),
            findings,
            role: quoted_identifier(&role),
            database,
            started: start_time(&sql).await?,
            platform: Platform::of(&sql).await,
            settings: BTreeMap::from_iter(settings),
            sql,
        })
    }

    pub(super) fn report(
        &self,
        kind: impl Into<Kind>,
        found: impl Display,
        needed: &str,
        fix: impl Into<Step>,
    ) {
        self.findings.add(kind, found, needed, fix);
    }

    pub(super) async fn is_true(&self, condition: &str) -> Result<bool> {
        let sql = format!("SELECT {condition}");
        self.sql
            .client
            .one("read the system catalogs", &sql, &[])
            .await
    }

    pub(super) fn text(&self, setting: &str) -> &str {
        self.settings.get(setting).map_or("", String::as_str)
    }

    pub(super) fn number(&self, setting: &str) -> Option<i64> {
        self.text(setting).parse().ok()
    }

    /// Returns the outbox tables that exist, with their OIDs.
    pub(super) fn tables(&self, now: &Descriptor) -> Vec<(&TableConfig, u32)> {
        let tables = self.config.tables.iter();
        tables
            .filter_map(|table| Some((table, now.table(&table.name())?.oid)))
            .collect()
    }

    /// Opens and verifies a replication connection, which is the only reliable test of whether the
    /// role may have one. Unless it `is_needed`, a role without REPLICATION is not reported.
    pub(super) async fn replicate(&self, is_needed: bool) -> Option<ReplicationSession> {
        self.try_replicate(is_needed).await.unwrap_or_else(|e| {
            self.report(Fault::ReplicationConnection, error_text(&e), "a replication connection", "allow the role in the server's pg_hba.conf, and connect without a connection pooler");
            None
        })
    }

    async fn try_replicate(&self, is_needed: bool) -> Result<Option<ReplicationSession>> {
        let Server {
            config,
            sql,
            findings,
            role,
            ..
        } = self;
        let may_replicate =
            "SELECT rolreplication OR rolsuper FROM pg_roles WHERE rolname = current_user";
        let mut session = match ReplicationSession::connect(&config.postgres, &sql.endpoint).await {
            Ok(session) => session,
            Err(e) => {
                if is_pooler(&e) {
                    pooler(findings, true, &e.line());
                } else if sql
                    .client
                    .one("read the role's attributes", may_replicate, &[])
                    .await?
                {
                    return Err(e);
                } else if is_needed {
                    self.report(
                        Fault::RoleReplication,
                        e.cause(),
                        "a role with REPLICATION",
                        Step::sql(&allow_replication(role)),
                    );
                }
                return Ok(None);
            }
        };
        let failure = "could not identify the backend of the replication connection";
        let rows = session
            .query(
                failure,
                "SELECT pg_backend_pid(), pg_postmaster_start_time()",
            )
            .await?;
        let field = |i: usize| rows.first()?.get(i)?.as_deref();
        if field(0) != Some(&session.backend_pid.to_string()) {
            let found = "two queries on one connection were answered by different backends, which indicates a connection pooler";
            pooler(findings, true, found);
            return Ok(None);
        }
        if field(1) != Some(&self.started) {
            self.report(
                Fault::DifferentServers,
                format!(
                    "two connections to {} reached different servers",
                    sql.endpoint
                ),
                "an address that always connects to the primary",
                "list the individual hosts in postgres.url; the primary is selected automatically",
            );
            return Ok(None);
        }
        // Later checks report a server that cannot be identified.
        if let Ok(server) = snapshot::identify(&mut session, String::new()).await
            && let Some(found) = snapshot::missing_history(&server)
        {
            self.report(
                Warning::TimelineHistory,
                found,
                "the history file, which shows whether a failover lost published events",
                format!("copy {:08X}.history from the WAL archive or a standby server into pg_wal; a managed service might not allow that", server.system.timeline),
            );
        }
        Ok(Some(session))
    }
}

/// Returns the server's start time, which is precise enough to distinguish two servers.
async fn start_time(sql: &SqlSession) -> Result<String> {
    let query = "SELECT pg_postmaster_start_time()::text";
    sql.client
        .one("read the server's start time", query, &[])
        .await
}

/// Connects to all hosts concurrently. Returns the connection to the primary and those to the
/// standby servers.
pub(super) async fn connect_to_all(
    settings: &PostgresConfig,
    findings: &Findings,
) -> Option<(SqlSession, Vec<SqlSession>)> {
    let endpoints = postgres::endpoints(settings);
    let answers = join_all(
        endpoints
            .iter()
            .map(|endpoint| postgres::connect_to(settings, endpoint)),
    )
    .await;
    // Once a primary is found, standby servers are expected, and an unreachable host is only a warning.
    let has_primary = answers
        .iter()
        .any(|answer| matches!(answer, Ok((_, false))));
    let (mut primaries, mut standbys) = (Vec::new(), Vec::new());
    for (endpoint, answer) in endpoints.iter().zip(answers) {
        match answer {
            Ok((sql, false)) => primaries.push(sql),
            Ok((sql, _)) if has_primary => standbys.push(sql),
            Ok(_) => findings.add(
                Fault::StandbyEndpoint,
                format!("{endpoint} is a standby server (in recovery)"),
                "a connection to the primary server",
                "add the primary's host to postgres.url; if it lists several hosts, the primary is selected automatically",
            ),
            Err(e) => login_failure(findings, !has_primary, settings, endpoint, &e),
        }
    }
    let mut primaries = primaries.into_iter();
    let first = primaries.next()?;
    for other in primaries {
        // Two addresses may belong to the same server.
        if start_time(&first).await.ok() != start_time(&other).await.ok() {
            findings.add(
                Fault::SeveralPrimaries,
                format!(
                    "{} and {} are different servers, and both accept writes",
                    first.endpoint, other.endpoint
                ),
                "one primary among the hosts of postgres.url",
                "shut down the former primary that is still running after the last failover",
            );
        }
    }
    Some((first, standbys))
}

fn login_failure(
    findings: &Findings,
    is_fault: bool,
    settings: &PostgresConfig,
    endpoint: &Endpoint,
    e: &Error,
) {
    if is_pooler(e) {
        return pooler(findings, is_fault, &e.cause());
    }
    if login::are_unavailable(e) && e.kind == ErrorKind::Transient {
        return findings.add(
            Warning::PostgresCredentials.fault_if(is_fault),
            e.line(),
            "a user and a password for each login",
            "correct postgres.password_command, or the files that [postgres] refers to",
        );
    }
    let refused = Warning::PostgresRefused.fault_if(is_fault);
    let needed = &format!("a successful login at {endpoint}");
    let fix = match e.sqlstate() {
        Some(code) if code == SqlState::INSUFFICIENT_PRIVILEGE.code() => {
            let current = settings.reread();
            let url = &current.as_ref().unwrap_or(settings).url;
            let user = url.get_user().unwrap_or_default();
            let [database, user] = [url.get_dbname().unwrap_or(user), user].map(quoted_identifier);
            &format!("GRANT CONNECT ON DATABASE {database} TO {user};")
        }
        _ if e.kind != ErrorKind::Usage => return unreachable(findings, is_fault, &e.line()),
        Some(_) => {
            "correct postgres.url (or the variable that replaces it), the password, or the server's pg_hba.conf"
        }
        None if e.diagnostic().hint().is_some() => {
            return findings.explain(refused, &e.diagnostic(), needed);
        }
        None => "correct that setting in [postgres], or the file that it refers to",
    };
    findings.add(
        refused,
        if e.sqlstate().is_some() {
            e.cause()
        } else {
            e.line()
        },
        needed,
        fix,
    );
}

pub(super) fn unreachable(findings: &Findings, is_fault: bool, found: &str) {
    findings.add(
        Warning::PostgresUnreachable.fault_if(is_fault),
        found,
        "a reachable PostgreSQL server",
        "start the server, or correct postgres.url; a running worker reconnects automatically",
    );
}

/// Returns whether the error says that a connection pooler has rejected or dropped a startup
/// parameter.
fn is_pooler(e: &Error) -> bool {
    e.sqlstate() == Some(SqlState::PROTOCOL_VIOLATION.code())
}

fn pooler(findings: &Findings, is_fault: bool, found: &str) {
    findings.add(
        Warning::Pooler.fault_if(is_fault),
        found,
        "a direct connection: a connection pooler does not preserve startup parameters, session state or replication connections",
        postgres::errors::CONNECT_DIRECTLY,
    );
}

/// What manages a server's settings.
///
/// `ALTER SYSTEM` is the wrong advice under a cluster manager: it changes one member only, Patroni overrides
/// `wal_level` and other settings on the command line ("PostgreSQL parameters controlled by Patroni" in its manual), and
/// CloudNativePG disables the statement by default. Hosted services give no user the superuser that it requires.
#[derive(Clone, Copy, PartialEq)]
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
    pub(super) fn restart_with(self, name: &str, value: impl Display, remark: &str) -> Step {
        let then = |restart| with_remark(self.step(name, &value) + restart, "; ", remark);
        match self {
            SelfManaged => Step::sql(&then(" -- then restart the server")),
            _ => Step::new(then(", which takes effect at a restart")),
        }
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
