//! Grants the worker's role the privileges that [`crate::check`] finds missing.

use serde::Serialize;
use tokio_postgres::{Client, error::SqlState};

use crate::check::grants::{RolePrivileges, missing_role};
use crate::check::{Finding, server::Server};
use crate::core::quote::quoted_identifier;
use crate::error::{Error, Result};
use crate::output::{out_sql, outln};
use crate::postgres::CouldNot;
use crate::setup::options::InitOptions;
use crate::state::context::Context;

/// What a command has done for the worker's role.
#[derive(Serialize)]
pub(crate) struct WorkerGrants {
    name: String,
    /// The privileges that the role did not have before, in GRANT syntax.
    granted: Vec<String>,
    /// The privileges and attributes that the role still lacks.
    missing: Vec<Finding>,
}

fn worker_role<'a>(ctx: &Context<'a>, args: &'a InitOptions) -> Option<&'a str> {
    args.worker_role
        .as_deref()
        .or(ctx.config.postgres.worker_role.as_deref())
}

/// Fails if the worker's role is named and does not exist.
pub(crate) async fn require_worker_role(ctx: &Context<'_>, args: &InitOptions) -> Result<()> {
    let missing = missing_role(ctx.client(), worker_role(ctx, args)).await?;
    missing.map(Error::usage).map_or(Ok(()), Err)
}

/// Grants the missing privileges if the worker's role is named, and prints them. Schema
/// `outbox_tailer` must exist, except in a dry run. Nothing is revoked, because other commands and slots
/// may share the role.
pub(crate) async fn grant_to_worker(
    ctx: &Context<'_>,
    args: &InitOptions,
) -> Result<Option<WorkerGrants>> {
    let Some(name) = worker_role(ctx, args) else {
        return Ok(None);
    };
    let server = Server::connect(ctx.config).await?;
    let client = &server.sql.client;
    let role = quoted_identifier(name);
    let worker = RolePrivileges::to_grant(&server, name);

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
        match &granted[..] {
            [] => {}
            [privileges] => outln!("granted {privileges} to role {role}"),
            all => outln!(
                "granted the worker's privileges to role {role}, in {} statements",
                all.len()
            ),
        }
    }

    let missing = worker.findings_after_granting(name, &denied).await?;
    for finding in &missing {
        let (found, fix) = (&finding.found, finding.fix());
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

/// Prints the grants on the ownership column, which a dry run of a first cutover has not recorded.
pub(crate) async fn print_column_grants(
    ctx: &Context<'_>,
    args: &InitOptions,
    tables: &[u32],
) -> Result<()> {
    let Some((name, column)) = worker_role(ctx, args).zip(args.ownership_column.as_deref()) else {
        return Ok(());
    };
    let server = Server::connect(ctx.config).await?;
    let worker = RolePrivileges::to_grant(&server, name);
    for privileges in worker
        .lacked_on_columns(tables, &vec![column; tables.len()])
        .await?
    {
        out_sql!("{}", worker.grant(&privileges));
    }
    Ok(())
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
