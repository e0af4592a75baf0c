//! Keeps a prefix from being added while every role may emit logical decoding messages, and so
//! publish its events.

use crate::config::Config;
use crate::core::quote::{Command, quoted_identifier};
use crate::core::{Diagnostic, Step, step::Role};
use crate::error::{Error, Result};
use crate::postgres::Query;
use crate::state::slot::position::PositionRow;

const READ: &str = "read the system catalogs";

/// Returns whether the configuration has a prefix that the position row does not record.
pub(crate) fn adds_prefix(config: &Config, row: Option<&PositionRow>) -> bool {
    let is_recorded = |prefix| row.is_some_and(|row| row.descriptor.prefixes.contains_key(prefix));
    !config.prefix_ids().keys().all(is_recorded)
}

/// Fails if a prefix is new, and [`unrestricted`] finds a problem.
pub(crate) async fn refuse_new_prefix(
    client: &impl Query,
    config: &Config,
    row: Option<&PositionRow>,
) -> Result<()> {
    if adds_prefix(config, row)
        && let Some(problem) = unrestricted(client, config).await?
    {
        return Err(Error::usage(problem));
    }
    Ok(())
}

/// Describes that PUBLIC may emit messages, unless the configuration accepts that.
pub(crate) async fn unrestricted(
    client: &impl Query,
    config: &Config,
) -> Result<Option<Diagnostic>> {
    if config.postgres.messages_from_any_role {
        return Ok(None);
    }
    let sql = "SELECT string_agg(oid::regprocedure::text, ', ' ORDER BY oid) FROM pg_proc
               WHERE proname = 'pg_logical_emit_message' AND pronamespace = 'pg_catalog'::regnamespace
                 AND has_function_privilege('public', oid, 'EXECUTE')";
    let Some(functions): Option<String> = client.one(READ, sql, &[]).await? else {
        return Ok(None);
    };
    // Commands emit messages while they wait for the worker. The owner of a publication runs them.
    // A worker emits some too, and its role is known by its privilege on the position row.
    let sql = "SELECT rolname::text FROM pg_roles
               WHERE rolname IN (current_user, $1::text)
                  OR oid IN (SELECT pubowner FROM pg_publication WHERE pubname = $2::text)
                  OR oid IN (SELECT grantee FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace, aclexplode(relacl)
                             WHERE nspname = 'outbox_tailer' AND relname = 'position' AND privilege_type = 'UPDATE')
               ORDER BY 1";
    let postgres = &config.postgres;
    let ours: Vec<String> = client
        .rows(READ, sql, &[&postgres.worker_role, &postgres.publication])
        .await?;
    let ours = Vec::from_iter(ours.iter().map(|role| quoted_identifier(role))).join(", ");
    // In one transaction, a placeholder that was not replaced cannot lock the application out.
    let statements = format!(
        "BEGIN; GRANT EXECUTE ON FUNCTION {functions} TO APPLICATION_ROLE, {ours}; REVOKE EXECUTE ON FUNCTION {functions} FROM PUBLIC; COMMIT;"
    );
    let lead = "as a superuser, with every role that emits messages in this database in place of APPLICATION_ROLE, run";
    let names = Vec::from_iter(config.prefixes.iter().map(|entry| entry.name())).join(", ");
    Ok(Some(
        Diagnostic::new(format!(
            "every role that can connect to this database could publish events of {names}"
        ))
        .with_detail("PUBLIC may call pg_logical_emit_message, even in a read-only transaction")
        .with_step(Step::with(lead, Command::sql(&statements)).by(Role::Superuser))
        .with_step(
            Step::new(
                "if your service does not allow that, set postgres.messages_from_any_role = true",
            )
            .giving_up("lets every role publish events"),
        ),
    ))
}

/// Describes how to restore the default privileges, if they would make `pg_upgrade` fail. It replays them
/// for the old signatures, and PostgreSQL 17 has given the functions another argument.
pub(crate) async fn obstacle_to_upgrade(client: &impl Query) -> Result<Option<Diagnostic>> {
    let sql = "SELECT string_agg(DISTINCT p.oid::regprocedure::text, ', '),
                      string_agg(DISTINCT grantee::regrole::text, ', ') FILTER (WHERE grantee NOT IN (0, proowner))
               FROM pg_proc p, aclexplode(proacl)
               WHERE proname = 'pg_logical_emit_message' AND pronamespace = 'pg_catalog'::regnamespace
                 AND pronargs = 3 AND NOT (proacl @> acldefault('f', proowner) AND proacl <@ acldefault('f', proowner))";
    let (functions, roles): (Option<String>, Option<String>) = client.one(READ, sql, &[]).await?;
    Ok(functions.map(|functions| {
        let mut undo = format!("GRANT EXECUTE ON FUNCTION {functions} TO PUBLIC;");
        if let Some(roles) = roles {
            undo += &format!(" REVOKE EXECUTE ON FUNCTION {functions} FROM {roles};");
        }
        let lead = "just before such an upgrade, restore the default privileges with";
        Diagnostic::new("pg_upgrade to PostgreSQL 17 or later fails while pg_logical_emit_message has privileges of its own")
            .with_step(Step::with(lead, Command::sql(&undo)).by(Role::Superuser))
            .with_hint("restrict the function again before the applications start; `outbox-tailer handover --accept` prints how")
    }))
}
