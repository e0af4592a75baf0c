//! Grants the worker's role the privileges that [`super::grants`] lists for `run`, and reports what the
//! current role cannot give it. Nothing is revoked, because other commands and slots may share the role.

use serde::Serialize;
use tokio_postgres::{Client, error::SqlState};

use super::finding::Finding;
use super::grants::{Purpose, RolePrivileges};
use super::kinds::{Fault, Note};
use super::server::{REPLICATION_ADVICE, Server};
use crate::core::{Diagnostic, quote::quoted_identifier};
use crate::error::{Error, Result};
use crate::output::{out_sql, outln};
use crate::postgres::{CouldNot, Query};
use crate::{setup::options::InitOptions, state::context::Context};

/// What a command has done for the worker's role.
#[derive(Serialize)]
pub(crate) struct WorkerGrants {
    name: String,
    /// The privileges that the role did not have before, in GRANT syntax.
    granted: Vec<String>,
    /// The privileges and attributes that the role still lacks.
    missing: Vec<Finding>,
}

/// Whether row-level security applies to `$ROLE` on table `c` (PostgreSQL manual, "Row Security Policies").
const HAS_ROW_SECURITY: &str = "
c.relrowsecurity AND (c.relforcerowsecurity OR NOT pg_has_role($ROLE, c.relowner, 'USAGE'))
AND NOT (SELECT rolbypassrls OR rolsuper FROM pg_roles WHERE rolname = $ROLE)";

/// Returns whether the role can log in and whether it can replicate, or `None` if it does not exist.
async fn attributes(client: &Client, role: &str) -> Result<Option<(bool, bool)>> {
    let sql = "SELECT r.rolcanlogin, r.rolreplication OR r.rolsuper OR EXISTS (
                 SELECT FROM pg_roles g WHERE g.rolname = 'rds_replication' AND pg_has_role(r.oid, g.oid, 'MEMBER'))
               FROM pg_roles r WHERE r.rolname::text = $1";
    client
        .optional("read the attributes of the worker's role", sql, &[&role])
        .await
}

fn name<'a>(ctx: &Context<'a>, args: &'a InitOptions) -> Option<&'a str> {
    args.worker_role
        .as_deref()
        .or(ctx.config.postgres.worker_role.as_deref())
}

/// Describes the problem if the worker's role is named and does not exist.
pub(super) async fn missing(client: &Client, role: Option<&str>) -> Result<Option<Diagnostic>> {
    let role = match role {
        Some(role) if attributes(client, role).await?.is_none() => quoted_identifier(role),
        _ => return Ok(None),
    };
    Ok(Some(Diagnostic::new(format!("the worker's role {role} does not exist")).with_hint(format!(
        "correct --worker-role or postgres.worker_role, or have a superuser run `CREATE ROLE {role} LOGIN REPLICATION;`"
    ))))
}

/// Fails if the worker's role is named and does not exist.
pub(crate) async fn require(ctx: &Context<'_>, args: &InitOptions) -> Result<()> {
    let missing = missing(ctx.client(), name(ctx, args)).await?;
    missing.map(Error::usage).map_or(Ok(()), Err)
}

/// Grants the missing privileges if the worker's role is named, and prints them. Schema
/// `outbox_tailer` must exist, except in a dry run.
pub(crate) async fn grant(ctx: &Context<'_>, args: &InitOptions) -> Result<Option<WorkerGrants>> {
    let Some(name) = name(ctx, args) else {
        return Ok(None);
    };
    let server = Server::connect(ctx.config).await?;
    let client = &server.sql.client;
    let role = quoted_identifier(name);
    let worker = RolePrivileges::new(&server, Purpose::Run, Some(name));

    let mut granted = worker.lacked_by_worker().await?;
    let mut denied = Vec::new();
    if ctx.dry_run {
        for privileges in &granted {
            out_sql!("{}", worker.grant(privileges));
        }
    } else if !granted.is_empty() {
        // One transaction is the usual case. Otherwise, grant as much as possible.
        if !try_grant(client, &worker.grants(&granted)).await? {
            for privileges in &granted {
                try_grant(client, &worker.grant(privileges)).await?;
            }
        }
        // Without the grant option, GRANT can also succeed with only a warning (PostgreSQL manual, "GRANT").
        denied = worker.lacked_by_worker().await?;
        let object = |privileges: &str| Some(privileges.split_once(" ON ")?.1.to_owned());
        granted.retain(|wanted| denied.iter().all(|lacked| object(lacked) != object(wanted)));
        for privileges in &granted {
            outln!("granted {privileges} to role {role}");
        }
    }

    let needed = "a login role with REPLICATION";
    match attributes(client, name).await? {
        Some((false, _)) => server.report(
            Note::RoleLogin,
            format!("role {role} cannot log in, and its members do not inherit the REPLICATION attribute"),
            needed,
            format!("create each role that the worker logs in as with LOGIN REPLICATION IN ROLE {role}"),
        ),
        Some((_, false)) => server.report(
            Fault::RoleReplication,
            format!("role {role} lacks the REPLICATION attribute, which GRANT cannot give"),
            needed,
            format!("ALTER ROLE {role} REPLICATION; -- {REPLICATION_ADVICE}"),
        ),
        _ => {}
    }
    if !denied.is_empty() {
        server.report(
            Fault::Privileges,
            format!(
                "role {} cannot grant these privileges to role {role}: {}",
                server.role,
                denied.join("; ")
            ),
            "the privileges that `outbox-tailer run` uses",
            worker.grants(&denied) + " -- as the owner of each object",
        );
    }
    worker.check_row_security(HAS_ROW_SECURITY).await?;
    let missing = server.findings.take();
    for finding @ Finding { found, fix, .. } in &missing {
        if finding.is_fault() {
            outln!("warning: the worker cannot run yet: {found}; to fix this: {fix}");
        } else {
            outln!("note: {found}; {fix}");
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
        Err(e) if e.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => Ok(false),
        result => result
            .map(|()| true)
            .could_not("grant privileges to the worker's role"),
    }
}
