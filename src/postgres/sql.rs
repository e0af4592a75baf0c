//! Opens SQL sessions on the primary server.

use std::time::Duration;

use futures_util::FutureExt as _;
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, NoTls, RowStream, Transaction};

use crate::config::{PostgresConfig, TlsMode};
use crate::core::Diagnostic;
use crate::error::{Error, ErrorKind, Result};
use crate::postgres::credentials::Credentials;
use crate::postgres::endpoint::{
    AFTER_LOGIN, Endpoint, endpoints, options, should_retry_without_tls,
};
use crate::postgres::errors::{login_kind, server_text};
use crate::postgres::login::{self, SessionKind};
use crate::postgres::{socket, sql_error, tls};

/// The `statement_timeout` of SQL sessions. It must match the value in `endpoint::SQL_OPTIONS`.
pub(crate) const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) const CONNECT_DIRECTLY: &str =
    "set postgres.url to the host and port of the server itself";

pub(crate) use crate::core::start_check::WORKER_NAME as APPLICATION_NAME;

/// An SQL session on the primary. `closed` resolves when the server ends it, which in a fast
/// shutdown happens before the walsender waits for the worker.
pub(crate) struct SqlSession {
    pub client: Client,
    pub endpoint: Endpoint,
    /// The server's `server_version_num`.
    pub version: i32,
    driver: tokio::task::JoinHandle<Result<(), tokio_postgres::Error>>,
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
    Err(login::error(kind, diagnostic.unwrap_or_default(), sqlstate))
}

/// Appends the failure of another host: its cause to the detail, and its hint to the hint.
fn append(earlier: Diagnostic, next: Diagnostic) -> Diagnostic {
    let both = earlier.with_detail_after("; ", next.cause());
    next.hint().into_iter().fold(both, Diagnostic::with_hint)
}

/// Connects to one host, and also returns whether it is in recovery. Every SQL session starts here,
/// and none is returned unless its startup options are in effect.
pub(crate) async fn connect_to(
    settings: &PostgresConfig,
    endpoint: &Endpoint,
) -> Result<(SqlSession, bool)> {
    login::attempt(
        settings,
        endpoint,
        SessionKind::Sql,
        Box::pin(log_in(settings, endpoint)),
    )
    .await
}

async fn log_in(settings: &PostgresConfig, endpoint: &Endpoint) -> Result<(SqlSession, bool)> {
    let credentials = Credentials::read(settings, endpoint).await?;
    let settings = &credentials.settings;
    let mode = endpoint.tls_mode(settings);
    match connect_with(&credentials, endpoint, mode).await {
        Err(e) if should_retry_without_tls(mode, &e) => {
            connect_with(&credentials, endpoint, TlsMode::Disable).await
        }
        // The connection failed before any PostgreSQL response, so check for a permanent cause such
        // as a wrong port.
        Err(e) if e.sqlstate().is_none() && std::error::Error::source(&e).is_some() => {
            Err(socket::probe_for_misconfiguration(settings, endpoint)
                .await
                .unwrap_or(e))
        }
        connected => connected,
    }
}

async fn connect_with(
    Credentials { settings, password }: &Credentials,
    endpoint: &Endpoint,
    mode: TlsMode,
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
        .options(options(settings, false))
        .connect_timeout(settings.connect_timeout)
        .keepalives_idle(Duration::from_secs(10))
        .keepalives_interval(Duration::from_secs(5))
        .keepalives_retries(3)
        .tcp_user_timeout(settings.silence_timeout);
    if let Some(password) = password {
        config.password(password);
    }
    config.ssl_mode(match mode {
        TlsMode::Disable => SslMode::Disable,
        TlsMode::Prefer => SslMode::Prefer,
        TlsMode::Require | TlsMode::VerifyCa | TlsMode::VerifyFull => SslMode::Require,
    });
    let failed = |e| connect_error(settings, endpoint, e);
    let connecting = async {
        if mode == TlsMode::Disable {
            let (client, connection) = config.connect(NoTls).await.map_err(failed)?;
            Ok((client, tokio::spawn(connection)))
        } else {
            let tls = tls::connector(&settings.tls, mode)?;
            let (client, connection) = config.connect(tls).await.map_err(failed)?;
            Ok((client, tokio::spawn(connection)))
        }
    };
    let timed_out = |_| {
        let message = format!("could not connect to PostgreSQL at {endpoint}");
        Error::transient(Diagnostic::new(message).with_detail("timed out"))
    };
    // connect_timeout covers the TCP handshake only.
    let (client, driver) = tokio::time::timeout(settings.connect_timeout, connecting)
        .await
        .map_err(timed_out)??;
    let mut sql = SqlSession {
        client,
        endpoint: endpoint.clone(),
        version: 0,
        driver,
    };
    let asking = async {
        sql.client.batch_execute(AFTER_LOGIN).await?;
        let facts = "SELECT current_setting('server_version_num')::int, pg_is_in_recovery(),
                            current_setting('row_security') = 'off' AND current_setting('search_path') = 'pg_catalog'";
        sql.client.query_one(facts, &[]).await
    };
    let row = tokio::time::timeout(settings.connect_timeout, asking)
        .await
        .map_err(timed_out)?
        .map_err(failed)?;
    sql.version = row.get(0);
    if !row.get::<_, bool>(2) {
        return Err(pooler_error(
            endpoint,
            "the startup options did not reach the server",
        ));
    }
    if sql.version < 140_000 {
        return Err(Error::usage(format!(
            "PostgreSQL at {endpoint} has server_version_num {}, but version 14 or newer is required",
            sql.version
        )));
    }
    Ok((sql, row.get(1)))
}

/// Returns the error for a session without its startup options. Row-level security could hide rows
/// from such a session, and its values would not be formatted like streamed ones.
///
/// The SQLSTATE is that of a pooler which rejects the options, whether this one rejects or drops them.
fn pooler_error(endpoint: &Endpoint, detail: &str) -> Error {
    let problem = Diagnostic::new(format!("cannot use the connection pooler at {endpoint}"));
    Error::usage(
        problem
            .with_detail(server_text(detail))
            .with_hint(CONNECT_DIRECTLY),
    )
    .with_sqlstate(SqlState::PROTOCOL_VIOLATION.code())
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
        if db.message().contains("startup parameter") {
            return pooler_error(endpoint, db.message());
        }
        let kind = login_kind(db.code().code(), db.message());
        if let Some(file) = settings
            .password_file()
            .filter(|_| *db.code() == SqlState::INVALID_PASSWORD)
        {
            what += &format!(" with the password in {}", file.display());
        }
        let mut error = sql_error(&what, e);
        error.kind = kind;
        return error;
    }
    let cause = std::error::Error::source(&e).and_then(|cause| cause.downcast_ref());
    cause
        .and_then(|cause| tls::configuration_error(&what, cause))
        .unwrap_or_else(|| sql_error(&what, e))
}

/// Runs a query whose values are formatted with the walsender's `search_path`, so that they match
/// streamed values. The query is parsed earlier with the session's own path, so that no user can
/// inject a function into it.
pub(crate) async fn rows_as_streamed(
    transaction: &Transaction<'_>,
    sql: &str,
) -> Result<RowStream, tokio_postgres::Error> {
    let statement = transaction.prepare(sql).await?;
    let portal = transaction.bind(&statement, &[]).await?;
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
) -> Result<(), tokio_postgres::Error> {
    let path = if streamed {
        "\"$user\", public"
    } else {
        "pg_catalog"
    };
    transaction
        .batch_execute(&format!("SET LOCAL search_path = {path}"))
        .await
}
