//! Logs in for both SQL sessions and replication sessions: reads the current credentials, and limits retries after a
//! rejection.
//!
//! The worker opens sessions from several tasks, each on its own schedule. Servers and directories lock a role out after too
//! many failed logins, so the limit on retries is here, where all of those tasks share it.
//!
//! If `user_file` and `password_file` are replaced one after the other, a login in between is
//! rejected. Both belong in one Kubernetes Secret, whose files change together, or in `url_file`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::endpoint::{Endpoint, endpoints};
use crate::config::{PostgresConfig, TlsMode, likely_mistake};
use crate::error::{Cause, Error, ErrorKind, Result, blocking};

/// How often the credentials are read before a user that keeps changing is an error.
const READS_MAX: usize = 3;

/// The time between two attempts after a rejection, for each configured host. With `sslmode=prefer` an attempt can be two
/// logins.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// The kind of a session. A server may accept one kind and reject the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SessionKind {
    Sql,
    Replication,
}

/// The last rejection and the time of the next attempt, by endpoint and kind of session.
type Rejections = BTreeMap<(String, SessionKind), (Error, Instant)>;

/// `None` while retries are not limited.
static REJECTIONS: Mutex<Option<Rejections>> = Mutex::new(None);

/// Limits how often this process retries a rejected login. Only the worker needs this: a command exits instead.
pub(crate) fn limit_retries() {
    REJECTIONS.lock().get_or_insert_default();
}

/// The parameters of one connection.
#[derive(Clone)]
pub(super) struct Login {
    pub settings: PostgresConfig,
    pub endpoint: Endpoint,
    pub password: Option<Vec<u8>>,
    pub tls_mode: TlsMode,
}

impl Login {
    /// Reads the user before and after the password, so that a rotation in between does not pair the old user with the new password.
    fn read(configured: &PostgresConfig, endpoint: Endpoint) -> Result<Self> {
        for _ in 0..READS_MAX {
            let settings = configured.reread()?;
            // The password of another server must not be sent to this one.
            if !endpoints(&settings).contains(&endpoint) {
                return Err(Error::transient(format!(
                    "postgres.url_file no longer lists {endpoint}"
                )));
            }
            let password = settings.password_for(&endpoint.host_name(), endpoint.port)?;
            if configured.reread()?.url.get_user() == settings.url.get_user() {
                return Ok(Self {
                    tls_mode: endpoint.tls_mode(&settings),
                    settings,
                    endpoint,
                    password,
                });
            }
        }
        Err(Error::transient(
            "the PostgreSQL user changed each time that its password was read",
        ))
    }
}

/// Returns whether a login failed because its credentials could not be read.
pub(crate) fn are_unavailable(e: &Error) -> bool {
    e.typed_cause() == Some(&Cause::CredentialsUnavailable)
}

/// Opens a session with `connect`, unless the server has just rejected a login. In that case it returns the same error at once.
pub(super) async fn attempt<T, F: Future<Output = Result<T>>>(
    settings: &PostgresConfig,
    endpoint: &Endpoint,
    kind: SessionKind,
    connect: fn(Login) -> F,
) -> Result<T> {
    let key = (endpoint.to_string(), kind);
    let next_attempt = || Instant::now() + RETRY_INTERVAL * settings.url.get_hosts().len() as u32;
    if let Some((error, retry_at)) = REJECTIONS.lock().as_mut().and_then(|all| all.get_mut(&key)) {
        if Instant::now() < *retry_at {
            return Err(copy(error));
        }
        *retry_at = next_attempt(); // no other task tries during this attempt
    }
    let result = Box::pin(log_in(settings.clone(), endpoint.clone(), connect)).await;
    let result = result.map_err(|e| mention_password_mistake(settings, e));
    if let Some(all) = &mut *REJECTIONS.lock() {
        match &result {
            // A server that is down or starting is retried quickly. The codes are too_many_connections, and that of
            // "database is not currently accepting connections" (`CheckMyDatabase` in postinit.c).
            Err(e)
                if e.kind == ErrorKind::Usage
                    || matches!(e.sqlstate(), Some("53300" | "55000")) =>
            {
                all.insert(key, (copy(e), next_attempt()))
            }
            _ => all.remove(&key),
        };
    }
    result
}

async fn log_in<T, F: Future<Output = Result<T>>>(
    settings: PostgresConfig,
    endpoint: Endpoint,
    connect: fn(Login) -> F,
) -> Result<T> {
    // A password command can take seconds.
    let mut login = blocking("reads the credentials", move || {
        Login::read(&settings, endpoint)
    })
    .await?
    .map_err(|e| e.with_cause(Cause::CredentialsUnavailable))?;
    loop {
        match connect(login.clone()).await {
            // invalid_authorization_specification: `pg_hba.conf` might allow only unencrypted connections, and libpq
            // retries likewise.
            Err(e) if login.tls_mode == TlsMode::Prefer && e.sqlstate() == Some("28000") => {
                login.tls_mode = TlsMode::Disable
            }
            result => return result,
        }
    }
}

/// Adds to an authentication failure what looks wrong with the password, if anything does.
fn mention_password_mistake(settings: &PostgresConfig, e: Error) -> Error {
    // Class 28 is "Invalid Authorization Specification". PgBouncer reports every rejection as a protocol violation.
    let is_authentication = |code: &str| code.starts_with("28") || code == "08P01";
    if e.kind != ErrorKind::Usage || !e.sqlstate().is_some_and(is_authentication) {
        return e;
    }
    let mistake = || likely_mistake(&settings.password().ok()??);
    match (settings.empty_password_file(), mistake()) {
        (Some(file), _) => e.with_hint(format!(
            "postgres.password_file {} is empty, so write the password into it",
            file.display()
        )),
        (None, Some(mistake)) => e.with_hint(mistake),
        (None, None) => e,
    }
}

fn copy(e: &Error) -> Error {
    e.sqlstate()
        .into_iter()
        .fold(Error::new(e.kind, e.diagnostic()), Error::with_sqlstate)
}
