//! Checks that the hosts of `postgres.url` are reachable and accept the login.

use futures_util::future::join_all;
use tokio_postgres::error::SqlState;

use crate::check::server::start_time;
use crate::check::{Finding, Severity};
use crate::config::PostgresConfig;
use crate::core::quote;
use crate::error::{Error, ErrorKind};
use crate::postgres::{self, Endpoint, SqlSession, credentials, tls};

pub(crate) const UNREACHABLE: &str = "postgres_unreachable";

/// Connects to all hosts concurrently. Returns the connection to the primary and those to the
/// standby servers.
pub(crate) async fn connect(
    settings: &PostgresConfig,
    findings: &mut Vec<Finding>,
) -> Option<(SqlSession, Vec<SqlSession>)> {
    if tls::accepts_any_public_certificate(&settings.tls) {
        // A warning would change the exit code for a deployment that has not changed.
        findings.push(Finding::new(
            Severity::Note,
            "tls_verify_ca",
            tls::ANY_PUBLIC_CERTIFICATE,
            "verification that the certificate belongs to this server",
            tls::ANY_PUBLIC_CERTIFICATE_HINT,
        ));
    }
    let endpoints = postgres::endpoints(settings);
    let logins = Vec::from_iter(
        endpoints
            .iter()
            .map(|endpoint| postgres::connect_to(settings, endpoint)),
    );
    let mut primaries: Vec<SqlSession> = Vec::new();
    let mut others = Vec::new();
    let mut standbys = Vec::new();
    for (endpoint, answer) in endpoints.iter().zip(join_all(logins).await) {
        match answer {
            Ok((sql, false)) => primaries.push(sql),
            Ok((sql, true)) => {
                standbys.push(sql);
                others.push(Finding::fault(
                    "standby_endpoint",
                    format!("{endpoint} is a standby server (in recovery)"),
                    "a connection to the primary server",
                    "add the primary's host to postgres.url; if it lists several hosts, the primary is selected automatically",
                ));
            }
            Err(e) => others.push(login_failure(settings, endpoint, &e)),
        }
    }
    if !primaries.is_empty() {
        // Once a primary is found, standby servers are expected, and an unreachable host is only a
        // warning.
        others.retain(|finding| finding.name != "standby_endpoint");
        others
            .iter_mut()
            .for_each(|finding| finding.severity = Severity::Warning);
    }
    findings.extend(others);
    let mut primaries = primaries.into_iter();
    let first = primaries.next()?;
    for other in primaries {
        // Two addresses may belong to the same server.
        if start_time(&first).await.ok() != start_time(&other).await.ok() {
            findings.push(Finding::fault(
                "several_primaries",
                format!(
                    "{} and {} are different servers, and both accept writes",
                    first.endpoint, other.endpoint
                ),
                "one primary among the hosts of postgres.url",
                "shut down the former primary that is still running after the last failover",
            ));
        }
    }
    Some((first, standbys))
}

fn login_failure(settings: &PostgresConfig, endpoint: &Endpoint, e: &Error) -> Finding {
    let found = e.line();
    if is_pooler(e) {
        return pooler(e.cause());
    }
    if credentials::are_unavailable(e) && e.kind == ErrorKind::Transient {
        return Finding::fault(
            "postgres_credentials",
            found,
            "a user and a password for each login",
            "correct postgres.password_command, or the files that [postgres] refers to",
        );
    }
    let fix = match e.sqlstate() {
        Some(code) if code == SqlState::INSUFFICIENT_PRIVILEGE.code() => {
            let current = settings.reread();
            let settings = current.as_ref().unwrap_or(settings);
            let user = settings.url.get_user().unwrap_or_default();
            let database = settings.url.get_dbname().unwrap_or(user);
            let [database, user] = [database, user].map(quote::quoted_identifier);
            &format!("GRANT CONNECT ON DATABASE {database} TO {user};")
        }
        _ if e.kind != ErrorKind::Usage => return unreachable_finding(found),
        Some(_) => "correct postgres.url and the password, or the server's pg_hba.conf",
        None => "correct that setting in [postgres], or the file that it refers to",
    };
    let needed = format!("a successful login at {endpoint}");
    Finding::fault("postgres_refused", found, needed, fix)
}

pub(crate) fn unreachable_finding(found: impl Into<String>) -> Finding {
    let fix =
        "start the server, or correct postgres.url; a running worker reconnects automatically";
    Finding::fault(UNREACHABLE, found, "a reachable PostgreSQL server", fix)
}

/// Returns whether the error says that a connection pooler has rejected or dropped a startup
/// parameter.
pub(crate) fn is_pooler(e: &Error) -> bool {
    e.sqlstate() == Some(SqlState::PROTOCOL_VIOLATION.code())
}

pub(crate) fn pooler(found: impl Into<String>) -> Finding {
    Finding::fault(
        "pooler",
        found,
        "a direct connection: a connection pooler does not preserve startup parameters, session state or replication connections",
        postgres::CONNECT_DIRECTLY,
    )
}
