//! Opens SQL sessions on the primary server.

use std::{error::Error as _, time::Duration};

use futures_util::FutureExt as _;
use tokio::time::timeout;
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::{Client, IsolationLevel, NoTls, Portal, RowStream, Transaction};

use super::endpoint::{AFTER_LOGIN, Endpoint, SQL_OPTIONS, endpoints, options};
use super::errors::missing_password;
use super::errors::{CONNECT_DIRECTLY, is_shared_session, login_kind, server_text, sql_error};
use super::login::{self, Login, SessionKind};
use super::query::{CouldNot, FromRow, SqlResult};
use super::{socket, tls};
use crate::config::{PostgresConfig, TlsMode};
use crate::core::Diagnostic;
use crate::error::{Error, ErrorKind, Result};

/// The `statement_timeout` of SQL sessions. It must match the value in `endpoint::SQL_OPTIONS`.
pub(crate) const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) use crate::core::start_check::WORKER_NAME as APPLICATION_NAME;

/// An SQL session on the primary. `closed` resolves when the server ends it, which in a fast
/// shutdown happens before the walsender waits for the worker.
pub(crate) struct SqlSession {
    pub client: Client,
    pub endpoint: Endpoint,
    /// The server's `server_version_num`.
    pub version: i32,
    /// The strength of the weakest key in the server's certificate chain, or `None` without TLS.
    pub security_bits: Option<u32>,
    driver: tokio::task::JoinHandle<SqlResult<()>>,
}

impl SqlSession {
    /// Waits until the session has ended and returns the reason. It is cancel-safe.
    pub(crate) async fn closed(&mut self) -> Error {
        match (&mut self.driver).await {
            Ok(Err(e)) => sql_error("lost the SQL connection to PostgreSQL", e),
            _ => Error::transient("PostgreSQL closed the SQL connection"),
        }
    }
}

impl Drop for SqlSession {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// Connects to the first configured host that is not in recovery.
///
/// The error lists the failure of each host. It is a configuration error if any of them is (a wrong
/// password, an unknown database), and transient otherwise.
pub(crate) async fn connect(settings: &PostgresConfig) -> Result<SqlSession> {
    let mut errors = Vec::new();
    for endpoint in endpoints(&settings.reread()?) {
        match connect_to(settings, &endpoint).await {
            Ok((sql, false)) => return Ok(sql),
            Ok((_, true)) => errors.push(Error::transient(format!(
                "PostgreSQL at {endpoint} is a standby server (in recovery)"
            ))),
            Err(e) => errors.push(e),
        }
    }
    let kind = if errors.iter().any(|e| e.kind == ErrorKind::Usage) {
        ErrorKind::Usage
    } else {
        ErrorKind::Transient
    };
    let diagnostic = errors.iter().map(Error::diagnostic).reduce(append);
    let sqlstate = errors.iter().find_map(Error::sqlstate);
    let error = Error::new(kind, diagnostic.unwrap_or_default());
    Err(sqlstate.into_iter().fold(error, Error::with_sqlstate))
}

/// Appends the failure of another host: its cause to the detail, and its steps to the steps.
fn append(earlier: Diagnostic, next: Diagnostic) -> Diagnostic {
    let both = earlier.with_detail_after("; ", next.cause());
    both.with_steps(next.steps())
}

/// Connects to one host, and also returns whether it is in recovery. Every SQL session starts here,
/// and none is returned unless its startup options are in effect.
pub(crate) async fn connect_to(
    settings: &PostgresConfig,
    endpoint: &Endpoint,
) -> Result<(SqlSession, bool)> {
    login::attempt(settings, endpoint, SessionKind::Sql, log_in).await
}

async fn log_in(login: Login) -> Result<(SqlSession, bool)> {
    match open(&login).await {
        // The connection failed before any PostgreSQL response, so check for a permanent cause such
        // as a wrong port.
        Err(e) if e.sqlstate().is_none() && e.source().is_some() => {
            Err(socket::probe_for_misconfiguration(&login)
                .await
                .unwrap_or(e))
        }
        opened => opened,
    }
}

async fn open(
    Login {
        settings,
        endpoint,
        password,
        tls_mode,
    }: &Login,
) -> Result<(SqlSession, bool)> {
    let given = &settings.url;
    let mut config = tokio_postgres::Config::new();
    match &endpoint.host {
        Host::Tcp(name) => config.host(name),
        Host::Unix(path) => config.host_path(path),
    };
    config
        .port(endpoint.port)
        .user(given.get_user().unwrap_or_default())
        .dbname(given.get_dbname().or(given.get_user()).unwrap_or_default())
        .application_name(APPLICATION_NAME)
        .channel_binding(given.get_channel_binding())
        .options(options(settings, SQL_OPTIONS))
        .connect_timeout(settings.connect_timeout)
        .keepalives_idle(Duration::from_secs(10))
        .keepalives_interval(Duration::from_secs(5))
        .keepalives_retries(3)
        .tcp_user_timeout(settings.silence_timeout);
    if let Some(password) = password {
        config.password(password);
    }
    config.ssl_mode(match tls_mode {
        TlsMode::Disable => SslMode::Disable,
        TlsMode::Prefer => SslMode::Prefer,
        _ => SslMode::Require,
    });
    let failed = |e| connect_error(settings, endpoint, e);
    let timed_out = |_| {
        Error::transient(format!("could not connect to PostgreSQL at {endpoint}"))
            .because("timed out")
    };
    let connecting = async {
        if *tls_mode == TlsMode::Disable {
            let (client, connection) = config.connect(NoTls).await.map_err(failed)?;
            Ok((client, tokio::spawn(connection), None))
        } else {
            let tls = tls::connector(&settings.tls, *tls_mode, endpoint)?;
            let (client, connection) = config.connect(tls.clone()).await.map_err(failed)?;
            let security_bits = tls.security_bits.get().copied();
            Ok((client, tokio::spawn(connection), security_bits))
        }
    };
    // connect_timeout covers the TCP handshake only.
    let (client, driver, security_bits) = timeout(settings.connect_timeout, connecting)
        .await
        .map_err(timed_out)??;
    let mut sql = SqlSession {
        client,
        endpoint: endpoint.clone(),
        version: 0,
        security_bits,
        driver,
    };
    let asking = async {
        sql.client.batch_execute(AFTER_LOGIN).await?;
        let facts = "SELECT current_setting('server_version_num')::int, pg_is_in_recovery(),
                            current_setting('row_security') = 'off' AND current_setting('search_path') = 'pg_catalog'";
        FromRow::from_row(sql.client.query_one(facts, &[]).await?)
    };
    let (version, is_standby, has_options): (_, _, bool) =
        timeout(settings.connect_timeout, asking)
            .await
            .map_err(timed_out)?
            .map_err(failed)?;
    if !has_options {
        return Err(pooler_error(
            endpoint,
            "the startup options did not reach the server",
        ));
    }
    if version < 140_000 {
        return Err(Error::usage(format!(
            "PostgreSQL at {endpoint} has server_version_num {version}, but version 14 or newer is required"
        )));
    }
    sql.version = version;
    Ok((sql, is_standby))
}

/// Returns the error for a session without its startup options. Row-level security could hide rows
/// from such a session, and its values would not be formatted like streamed ones.
///
/// The SQLSTATE is that of a pooler which rejects the options, whether this one rejects or drops them.
fn pooler_error(endpoint: &Endpoint, detail: &str) -> Error {
    Error::usage(format!("cannot use the connection pooler at {endpoint}"))
        .because(server_text(detail))
        .with_hint(CONNECT_DIRECTLY)
        .with_sqlstate("08P01")
}

/// Converts a failed connection attempt to an [`Error`], classified by whether a retry might
/// succeed.
fn connect_error(
    settings: &PostgresConfig,
    endpoint: &Endpoint,
    e: tokio_postgres::Error,
) -> Error {
    let mut what = format!("could not connect to PostgreSQL at {endpoint}");
    if let Some(db) = e.as_db_error() {
        if db.message().contains("startup parameter") || is_shared_session(db.code().code()) {
            return pooler_error(endpoint, db.message());
        }
        let code = db.code().code();
        let kind = login_kind(code, db.message());
        // invalid_password
        if code == "28P01"
            && let Some(file) = settings.password_file()
        {
            what += &format!(" with the password in {}", file.display());
        }
        let mut error = sql_error(&what, e);
        error.kind = kind;
        if error.cause().contains("channel binding check failed") {
            return error
                .because("something between this program and the server ends the TLS connection")
                .with_hint(CONNECT_DIRECTLY);
        }
        if kind == ErrorKind::Usage && error.diagnostic().hint().is_none() {
            return error
                .with_hint("correct postgres.url (or the variable that replaces it), the password, or the server's pg_hba.conf");
        }
        return error;
    }
    if e.source()
        .is_some_and(|cause| cause.to_string() == "password missing")
    {
        return missing_password(endpoint);
    }
    let cause = e.source().and_then(|cause| cause.downcast_ref());
    cause
        .and_then(|cause| tls::configuration_error(&what, cause))
        .unwrap_or_else(|| sql_error(&what, e))
}

/// Begins a transaction whose statements share one snapshot.
pub(crate) async fn repeatable_read<'a>(
    client: &'a mut Client,
    what: &str,
) -> Result<Transaction<'a>> {
    let builder = client
        .build_transaction()
        .isolation_level(IsolationLevel::RepeatableRead);
    builder.start().await.could_not(what)
}

/// Runs a query whose values are formatted with the walsender's `search_path`, so that they match
/// streamed values. The query was parsed earlier with the session's own path, so that no user can
/// inject a function into it.
pub(crate) async fn rows_as_streamed(
    transaction: &Transaction<'_>,
    portal: Portal,
) -> SqlResult<RowStream> {
    use_walsender_search_path(transaction, true).await?;
    let rows = transaction.query_portal_raw(&portal, 0).await?;
    // This statement is sent now, and runs after the last row.
    let _ = use_walsender_search_path(transaction, false).now_or_never();
    Ok(rows)
}

/// Switches `search_path` to the walsender's or back to `pg_catalog`. Turn it on only after binding
/// portals, and off before preparing the next statement.
pub(crate) async fn use_walsender_search_path(
    transaction: &Transaction<'_>,
    streamed: bool,
) -> SqlResult<()> {
    let path = if streamed {
        "\"$user\", public"
    } else {
        "pg_catalog"
    };
    transaction
        .batch_execute(&format!("SET LOCAL search_path = {path}"))
        .await
}
