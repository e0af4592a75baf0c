//! Classifies PostgreSQL errors as configuration errors or transient errors.

use std::sync::OnceLock;

use crate::core::Step;
use crate::core::quote;
use crate::core::quote::Command;
use crate::error::{Error, ErrorKind};

pub(crate) const CONNECT_DIRECTLY: &str =
    "set postgres.url to the host and port of the server itself";

/// Classifies an error that the server returned during login.
pub(crate) fn login_kind(code: &str, message: &str) -> ErrorKind {
    match code {
        // feature_not_supported (the protocol's version), invalid_parameter_value (in the URL's options)
        "0A000" | "22023" => ErrorKind::Usage,
        // protocol_violation. PgBouncer uses this code for every rejection, including transient
        // ones (`disconnect_client` in its source).
        "08P01"
            if TRANSIENT_POOLER_ERRORS
                .iter()
                .any(|text| message.contains(text)) =>
        {
            ErrorKind::Transient
        }
        "08P01" => ErrorKind::Usage,
        code => sqlstate_kind(code),
    }
}

const TRANSIENT_POOLER_ERRORS: [&str; 9] = [
    "server login",
    "cannot connect",
    "connect failed",
    "server conn",
    "connections",
    "timeout",
    "shut",
    "memory",
    "resources",
];

/// The name of the running command, if `check --for` accepts it.
pub(crate) static COMMAND: OnceLock<String> = OnceLock::new();

tokio::task_local! {
    /// Set while [`setting_up`] runs a command.
    static SETTING_UP: ();
}

/// Runs a command that sets up the database. Meanwhile [`sql_error`] does not advise running such a
/// command.
pub(crate) async fn setting_up<T>(command: impl Future<Output = T>) -> T {
    SETTING_UP.scope((), command).await
}

pub(super) fn missing_password(server: impl std::fmt::Display) -> Error {
    Error::usage(format!(
        "PostgreSQL at {server} requires a password, but none is configured"
    ))
    .with_hint("set postgres.password_file to a file that holds it, or add it to postgres.url")
}

/// Converts a tokio-postgres error, classifying it by SQLSTATE. `what` becomes the primary message.
pub(crate) fn sql_error(what: &str, e: tokio_postgres::Error) -> Error {
    let Some(db) = e.as_db_error() else {
        // The client does not support the authentication method.
        let text = e.to_string();
        let is_usage =
            text.contains("authentication error") || text.contains("invalid configuration");
        return if is_usage {
            Error::usage(what)
        } else {
            Error::transient(what)
        }
        .with_source(e);
    };
    let code = db.code().code();
    let detail = db.detail().map_or(String::new(), |d| format!(" ({d})"));
    let error = Error::new(sqlstate_kind(code), what)
        .because(server_text(&format!(
            "{}{detail} (SQLSTATE {code})",
            db.message()
        )))
        .with_sqlstate(code);
    match code {
        "42501" if db.routine() == Some("check_enable_rls") => error.with_hint(
            "connect as a role that row-level security exempts, or have a superuser give this one the attribute BYPASSRLS",
        ),
        "42501" => error.with_steps(privilege_steps()),
        _ if is_shared_session(code) => error.because("a connection pooler probably shares this session with other clients").with_hint(CONNECT_DIRECTLY),
        "42P01" | "3F000" if SETTING_UP.try_with(|()| ()).is_err() => error.with_hint(
            "check that this database has been set up, by `outbox-tailer init` or, when migrating from a poller, by `outbox-tailer cutover`",
        ),
        _ => error,
    }
}

/// Returns the command that lists the privileges which the running one lacks.
pub(crate) fn check_command() -> Command {
    Command::tailer("check").option("--for", COMMAND.get().map_or("init", String::as_str))
}

/// Returns the statement that gives REPLICATION to `role`, a quoted identifier. GRANT cannot give a role attribute.
pub(crate) fn allow_replication(role: &str) -> String {
    format!(
        "ALTER ROLE {role} REPLICATION; -- requires a superuser or the managed service's admin role; on RDS and Aurora, GRANT rds_replication to the role instead"
    )
}

/// Returns the general advice for a role that lacks a privilege.
pub(crate) fn privilege_steps() -> [Step; 3] {
    [
        Step::new("grant the missing privileges as the table's owner"),
        Step::with("to list them, run", check_command()),
        Step::new("or, for one command, set OUTBOX_TAILER_DATABASE_URL to connect as that owner"),
    ]
}

/// Returns whether `error` has only that general advice. Its SQLSTATE would not show that, because
/// row-level security and a missing REPLICATION attribute have the same one.
pub(crate) fn is_missing_privilege(error: &Error) -> bool {
    error.diagnostic().steps() == privilege_steps()
}

/// Returns whether an SQLSTATE says that a prepared statement already exists, or does not. The client
/// names each one only once, so another client has used the server's session in between.
pub(super) fn is_shared_session(code: &str) -> bool {
    matches!(code, "42P05" | "26000")
}

/// Puts a server's message, which may quote row data, on one line and escapes it.
pub(crate) fn server_text(message: &str) -> String {
    quote::text(
        &message
            .lines()
            .map(str::trim)
            .collect::<Vec<_>>()
            .join("; "),
    )
    .into_owned()
}

/// Classifies a SQLSTATE (PostgreSQL manual, appendix A).
pub(crate) fn sqlstate_kind(code: &str) -> ErrorKind {
    match code {
        // invalid_authorization, invalid_password, invalid_catalog_name, insufficient_privilege,
        // undefined_table, undefined_column, undefined_function, invalid_schema_name,
        // undefined_object, syntax_error
        "28000" | "28P01" | "3D000" | "42501" | "42P01" | "42703" | "42883" | "3F000" | "42704"
        | "42601" => ErrorKind::Usage,
        _ => ErrorKind::Transient,
    }
}
