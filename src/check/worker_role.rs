//! Grants the worker's role the privileges that [`grants`] lists for `run`, and reports what the
//! current role cannot give it. Nothing is revoked, because other commands and slots may share the role.

use std::collections::BTreeSet;

use serde::Serialize;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use crate::check::finding::{Finding, Severity};
use crate::check::grants;
use crate::check::server::InspectedServer;
use crate::core::{Diagnostic, quote};
use crate::error::{Error, Result};
use crate::output::{out_sql, outln};
use crate::postgres::{self, sql_error};
use crate::setup::init::Init;

/// What a command has done for the worker's role.
#[derive(Serialize)]
pub(crate) struct WorkerGrants {
    name: String,
    /// The privileges that the role did not have before, in GRANT syntax.
    granted: Vec<String>,
    /// The privileges and attributes that the role still lacks.
    missing: Vec<Finding>,
}

/// The attributes of a role, which GRANT cannot give.
struct Attributes {
    can_log_in: bool,
    can_replicate: bool,
}

impl Attributes {
    async fn of(client: &Client, role: &str) -> Result<Option<Self>> {
        let sql = "SELECT r.rolcanlogin, r.rolreplication OR r.rolsuper OR EXISTS (
                     SELECT FROM pg_roles g WHERE g.rolname = 'rds_replication' AND pg_has_role(r.oid, g.oid, 'MEMBER'))
                   FROM pg_roles r WHERE r.rolname::text = $1";
        let row = client.query_opt(sql, &[&role]).await;
        let row =
            row.map_err(|e| sql_error("could not read the attributes of the worker's role", e))?;
        Ok(row.map(|row| Attributes {
            can_log_in: row.get(0),
            can_replicate: row.get(1),
        }))
    }

    fn finding(&self, role: &str) -> Option<Finding> {
        let needed = "a login role with REPLICATION";
        let who = "requires a superuser or the managed service's admin role; on RDS and Aurora, GRANT rds_replication to the role instead";
        if !self.can_log_in {
            return Some(Finding::new(
                Severity::Note,
                "role_login",
                format!(
                    "role {role} cannot log in, and its members do not inherit the REPLICATION attribute"
                ),
                needed,
                format!(
                    "create each role that the worker logs in as with LOGIN REPLICATION IN ROLE {role}"
                ),
            ));
        }
        (!self.can_replicate).then(|| {
            Finding::fault(
                "role_replication",
                format!("role {role} lacks the REPLICATION attribute, which GRANT cannot give"),
                needed,
                format!("ALTER ROLE {role} REPLICATION; -- {who}"),
            )
        })
    }
}

fn name<'a>(init: &Init<'a>) -> Option<&'a str> {
    let configured = init.config.postgres.worker_role.as_deref();
    init.args.worker_role.as_deref().or(configured)
}

fn no_such_role(role: &str) -> Diagnostic {
    let role = quote::quoted_identifier(role);
    Diagnostic::new(format!("the worker's role {role} does not exist")).with_hint(format!(
        "correct --worker-role or postgres.worker_role, or have a superuser run `CREATE ROLE {role} LOGIN REPLICATION;`"
    ))
}

/// Fails if the worker's role is named and does not exist.
pub(crate) async fn require(init: &Init<'_>) -> Result<()> {
    match name(init) {
        Some(role) if Attributes::of(&init.sql.client, role).await?.is_none() => {
            Err(Error::usage(no_such_role(role)))
        }
        _ => Ok(()),
    }
}

/// Works like [`require`], for `check`.
pub(super) async fn check(server: &InspectedServer<'_>) -> Result<Option<Finding>> {
    let Some(role) = &server.config.postgres.worker_role else {
        return Ok(None);
    };
    let exists = Attributes::of(&server.sql.client, role).await?.is_some();
    let needed = "the role that postgres.worker_role names";
    Ok((!exists).then(|| Finding::of(Severity::Fault, "worker_role", &no_such_role(role), needed)))
}

/// Grants the missing privileges if the worker's role is named, and prints them. Schema
/// `outbox_tailer` must exist, except in a dry run.
pub(crate) async fn grant(init: &Init<'_>) -> Result<Option<WorkerGrants>> {
    let Some(name) = name(init) else {
        return Ok(None);
    };
    let config = init.config;
    let server = InspectedServer::new(config, postgres::connect(&config.postgres).await?).await?;
    let client = &server.sql.client;
    let role = quote::quoted_identifier(name);
    let statement = |privileges: &String| format!("GRANT {privileges} TO {role};");

    let mut granted = grants::lacked_by_worker(&server, name).await?;
    let mut denied = Vec::new();
    if init.args.dry_run {
        for privileges in &granted {
            out_sql!("{}", statement(privileges));
        }
    } else if !granted.is_empty() {
        // One transaction is the usual case. Otherwise, grant as much as possible.
        if !try_grant(client, &granted.iter().map(statement).collect::<String>()).await? {
            for privileges in &granted {
                try_grant(client, &statement(privileges)).await?;
            }
        }
        // Without the grant option, GRANT can also succeed with only a warning (PostgreSQL manual, "GRANT").
        denied = grants::lacked_by_worker(&server, name).await?;
        let object = |privileges: &str| Some(privileges.split_once(" ON ")?.1.to_owned());
        let incomplete: BTreeSet<_> = denied.iter().map(|privileges| object(privileges)).collect();
        granted.retain(|privileges| !incomplete.contains(&object(privileges)));
        for privileges in &granted {
            outln!("granted {privileges} to role {role}");
        }
    }

    let attributes = Attributes::of(client, name).await?;
    let mut missing = Vec::from_iter(attributes.and_then(|found| found.finding(&role)));
    if !denied.is_empty() {
        missing.push(Finding::fault(
            "privileges",
            format!(
                "role {} cannot grant these privileges to role {role}: {}",
                server.role,
                denied.join("; ")
            ),
            "the privileges that `outbox-tailer run` uses",
            Vec::from_iter(denied.iter().map(statement)).join(" ")
                + " -- as the owner of each object",
        ));
    }
    missing.extend(grants::hidden_from_worker(&server, name).await?);
    for finding in &missing {
        let Finding { found, fix, .. } = finding;
        match finding.severity {
            Severity::Note => outln!("note: {found}; {fix}"),
            _ => outln!("warning: the worker cannot run yet: {found}; to fix this: {fix}"),
        }
    }
    Ok(Some(WorkerGrants {
        name: name.to_owned(),
        granted,
        missing,
    }))
}

/// Returns `false` if the current role may not run the statements.
async fn try_grant(client: &Client, statements: &str) -> Result<bool> {
    match client.batch_execute(statements).await {
        Ok(()) => Ok(true),
        Err(e) if e.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => Ok(false),
        Err(e) => Err(sql_error(
            "could not grant privileges to the worker's role",
            e,
        )),
    }
}
