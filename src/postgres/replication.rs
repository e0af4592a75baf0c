//! The replication session: it connects, authenticates, runs replication commands and starts
//! streaming.
//!
//! One task owns the socket and both reads and writes. The session is built on the protocol layer
//! of `pgwire-replication` and on `postgres-protocol` rather than on a client library, for three
//! reasons: it must see NOTICEs and SQLSTATEs (PostgreSQL 18 reports skipped rows only in a
//! WARNING), the socket needs timeouts, and every status update must set the written, flushed and
//! applied LSNs explicitly.

mod messages;
mod stream;
mod trim;

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use pgwire_replication::protocol::messages::{ErrorFields, auth, parse_auth_request};
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{
    ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256,
};
use postgres_protocol::{escape::escape_identifier, message::frontend};
use tokio::time::timeout;

use self::messages::{TextRow, data_row, restart_lsn, server_error, take_message};
use super::endpoint::{AFTER_LOGIN, Endpoint, STREAM_OPTIONS, options};
use super::errors::{allow_replication, missing_password};
use super::login::{self, Login, SessionKind};
use super::{APPLICATION_NAME, errors::login_kind, socket::Socket};
use crate::config::PostgresConfig;
use crate::core::quote::{Command, quoted_identifier};
use crate::core::{Lsn, Step, start_check::System};
use crate::error::{Error, Result};

pub(crate) use stream::ReplicationStream;
pub use stream::{StreamMessage, take};

const OUT_OF_ORDER: &str = "an authentication message arrived out of order";

/// A walsender session that is not streaming yet.
pub(crate) struct ReplicationSession {
    socket: Socket,
    buffer: BytesMut,
    endpoint: Endpoint,
    connect_timeout: Duration,
    /// The process id of the walsender, as the server reports it. A proxy can put any number into BackendKeyData.
    pub backend_pid: i32,
    /// The timeline whose history file the server has reported as missing.
    missing_history: Option<u32>,
}

/// The pgoutput protocol version, with its options.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Protocol {
    /// Version 1 sends only committed transactions, one at a time.
    Committed,
    /// Version 2 also sends large transactions while they are open.
    Streaming,
}

impl ReplicationSession {
    /// Opens a walsender session to the configured database. `endpoint` is the host that the SQL
    /// session found to be the primary.
    pub(crate) async fn connect(settings: &PostgresConfig, endpoint: &Endpoint) -> Result<Self> {
        login::attempt(settings, endpoint, SessionKind::Replication, Self::log_in).await
    }

    async fn log_in(login: Login) -> Result<Self> {
        let limit = login.settings.connect_timeout;
        let opening = async {
            let mut session = Self {
                socket: Socket::open(&login).await?,
                buffer: BytesMut::new(),
                endpoint: login.endpoint.clone(),
                connect_timeout: limit,
                backend_pid: 0,
                missing_history: None,
            };
            session.authenticate(&login).await?;
            match session.startup_message().await {
                Ok(None) => {}
                Ok(Some(_)) => return Err(session.protocol_error(OUT_OF_ORDER)),
                // insufficient_privilege. The role has an SQL session, so it does not lack CONNECT.
                Err(e) if e.sqlstate() == Some("42501") => {
                    let role = login.settings.url.get_user().unwrap_or_default();
                    let statement = Command::sql(&allow_replication(&quoted_identifier(role)));
                    return Err(e.with_step(Step::run(statement)));
                }
                Err(e) => return Err(e),
            }
            let sql = format!("{AFTER_LOGIN}; SELECT pg_catalog.pg_backend_pid()");
            let rows = session
                .query("could not apply the session settings", &sql)
                .await?;
            session.backend_pid = field(&rows, 0)
                .ok_or_else(|| session.protocol_error("it did not report its process id"))?;
            Ok(session)
        };
        timeout(limit, opening).await.map_err(|_| {
            Error::transient(format!(
                "could not open a replication connection to {}: no response within {} s",
                login.endpoint,
                limit.as_secs()
            ))
        })?
    }

    /// Returns the kind and data of the next authentication request, or `None` when the server is ready.
    async fn startup_message(&mut self) -> Result<Option<(i32, Vec<u8>)>> {
        loop {
            match self.message().await? {
                (b'R', body) => {
                    let (kind, data) = parse_auth_request(&body)
                        .map_err(|e| self.protocol_error(&e.to_string()))?;
                    return Ok(Some((kind, data.to_vec())));
                }
                (b'E', body) => {
                    let ErrorFields { code, message, .. } = ErrorFields::parse(&body);
                    let mut error =
                        self.error_response("rejected the replication connection", &body);
                    error.kind =
                        login_kind(&code.unwrap_or_default(), &message.unwrap_or_default());
                    return Err(error);
                }
                (b'Z', _) => return Ok(None),
                _ => {} // parameters, notices, the cancellation key
            }
        }
    }

    async fn auth_request(&mut self) -> Result<(i32, Vec<u8>)> {
        self.startup_message().await?.ok_or_else(|| {
            self.protocol_error("it reported ready before authentication had finished")
        })
    }

    /// Sends the startup message, and answers requests until the server accepts the login.
    async fn authenticate(
        &mut self,
        Login {
            settings,
            endpoint,
            password,
            ..
        }: &Login,
    ) -> Result<()> {
        let url = &settings.url;
        let user = url.get_user().unwrap_or_default();
        let parameters = [
            ("user", user),
            ("database", url.get_dbname().unwrap_or(user)),
            ("replication", "database"),
            ("client_encoding", "UTF8"),
            ("application_name", APPLICATION_NAME),
            ("options", &options(settings, STREAM_OPTIONS)),
        ];
        self.write(|out| frontend::startup_message(parameters, out))
            .await?;
        let unusable = |what: &str| Error::usage(format!("PostgreSQL at {endpoint} {what}"));
        let password = || {
            password
                .as_deref()
                .ok_or_else(|| missing_password(endpoint))
        };
        // With channel_binding=require, send no response to any other method, as in libpq
        // (`check_expected_areq` in `fe-auth.c`).
        let allow_unbound = |what| match url.get_channel_binding() {
            tokio_postgres::config::ChannelBinding::Require => Err(Error::usage(format!(
                "channel_binding=require, but PostgreSQL at {endpoint} {what}"
            ))
            .with_hint("connect over TLS with scram-sha-256 in pg_hba.conf")
            .with_hint("or, if you trust the network, remove channel_binding from postgres.url")),
            _ => Ok(()),
        };
        loop {
            let (kind, data) = self.auth_request().await?;
            let response = match kind {
                auth::OK => {
                    return allow_unbound(
                        "accepted the replication connection without SCRAM authentication",
                    );
                }
                auth::CLEARTEXT_PASSWORD => {
                    allow_unbound("requested a cleartext password for the replication connection")?;
                    password()?.to_vec()
                }
                auth::MD5_PASSWORD => {
                    allow_unbound("requested an MD5 password for the replication connection")?;
                    let salt = data
                        .try_into()
                        .map_err(|_| self.protocol_error("the MD5 salt is not four bytes long"))?;
                    md5_hash(user.as_bytes(), password()?, salt).into()
                }
                auth::SASL => {
                    let offers = |name: &str| {
                        data.split(|byte| *byte == 0)
                            .any(|offer| offer == name.as_bytes())
                    };
                    let (mechanism, binding) = match self.socket.channel_binding() {
                        Some(digest) if offers(SCRAM_SHA_256_PLUS) => (
                            SCRAM_SHA_256_PLUS,
                            ChannelBinding::tls_server_end_point(digest),
                        ),
                        Some(_) => (SCRAM_SHA_256, ChannelBinding::unrequested()),
                        None => (SCRAM_SHA_256, ChannelBinding::unsupported()),
                    };
                    if mechanism == SCRAM_SHA_256 {
                        allow_unbound(
                            "does not offer channel binding on the replication connection",
                        )?;
                    }
                    if !offers(mechanism) {
                        return Err(unusable("does not offer SCRAM-SHA-256 authentication"));
                    }
                    return self
                        .scram(mechanism, ScramSha256::new(password()?, binding))
                        .await;
                }
                auth::SASL_CONTINUE | auth::SASL_FINAL => {
                    return Err(self.protocol_error(OUT_OF_ORDER));
                }
                other => {
                    return Err(unusable(&format!(
                        "requested authentication method {other}, which is not supported"
                    )));
                }
            };
            self.write(|out| frontend::password_message(&response, out))
                .await?;
        }
    }

    /// Runs a SCRAM exchange. The server's acceptance counts only after it has proved that it knows the password too.
    async fn scram(&mut self, mechanism: &str, mut scram: ScramSha256) -> Result<()> {
        let failed = &format!(
            "SCRAM authentication with PostgreSQL at {} failed",
            self.endpoint
        );
        self.write(|out| frontend::sasl_initial_response(mechanism, scram.message(), out))
            .await?;
        let mut is_verified = false;
        loop {
            match self.auth_request().await? {
                (auth::SASL_CONTINUE, data) if !is_verified => {
                    scram
                        .update(&data)
                        .map_err(|e| Error::usage(failed).with_source(e))?;
                    self.write(|out| frontend::sasl_response(scram.message(), out))
                        .await?;
                }
                (auth::SASL_FINAL, data) if !is_verified => {
                    scram
                        .finish(&data)
                        .map_err(|e| Error::transient(failed).with_source(e))?;
                    is_verified = true;
                }
                (auth::OK, _) if is_verified => return Ok(()),
                _ => return Err(self.protocol_error(OUT_OF_ORDER)),
            }
        }
    }

    /// Runs one replication command or simple query and returns its rows. If the server reports an
    /// error, the message is "PostgreSQL at HOST {what}", so `what` should be a phrase such as
    /// "could not drop the slot".
    pub(crate) async fn query(&mut self, what: &str, command: &str) -> Result<Vec<TextRow>> {
        self.write(|out| frontend::query(command, out)).await?;
        let mut rows = Vec::new();
        let mut error = None;
        loop {
            let (tag, body) = match self.message().await {
                Ok(message) => message,
                Err(lost) => return Err(error.unwrap_or(lost)), // the server closes the connection after a FATAL error
            };
            match tag {
                b'D' => rows.push(
                    data_row(&body)
                        .ok_or_else(|| self.protocol_error("it sent a malformed data row"))?,
                ),
                b'E' => error = Some(self.error_response(what, &body)),
                b'Z' => return error.map_or(Ok(rows), Err),
                _ => {}
            }
        }
    }

    /// Runs `IDENTIFY_SYSTEM` (PostgreSQL manual, "Streaming Replication Protocol").
    pub(crate) async fn identify_system(&mut self) -> Result<System> {
        let rows = self
            .query_with_timeout("IDENTIFY_SYSTEM", "IDENTIFY_SYSTEM")
            .await?;
        let system = || {
            Some(System {
                identifier: field(&rows, 0)?,
                timeline: field(&rows, 1)?,
                wal_end: field(&rows, 2)?,
            })
        };
        system()
            .ok_or_else(|| self.protocol_error("it sent an unexpected response to IDENTIFY_SYSTEM"))
    }

    /// Reads a timeline's history file as (ancestor timeline, LSN at which it ended), oldest first.
    /// The result is empty if the server lacks the file, which it does not need in order to run.
    pub(crate) async fn timeline_history(&mut self, timeline: u32) -> Result<Vec<(u32, Lsn)>> {
        // Timeline 1 has no history file. A missing one is not requested again, because any error drops the session's
        // temporary slots.
        if timeline == 1 || self.missing_history == Some(timeline) {
            return Ok(Vec::new());
        }
        let rows = match self
            .query_with_timeout("TIMELINE_HISTORY", &format!("TIMELINE_HISTORY {timeline}"))
            .await
        {
            // undefined_file
            Err(e) if e.sqlstate() == Some("58P01") => {
                self.missing_history = Some(timeline);
                Vec::new()
            }
            rows => rows?,
        };
        let content: String = field(&rows, 1).unwrap_or_default();
        let line = |line: &str| {
            let mut fields = line.split_whitespace();
            Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
        };
        Ok(content.lines().filter_map(line).collect())
    }

    /// Returns the configured `wal_sender_timeout`, or `None` if it is disabled.
    ///
    /// Without it, a walsender keeps its slot long after its client has been cut off. So this
    /// session then gets PostgreSQL's default, unless the user's connection options have disabled it.
    pub(crate) async fn ensure_sender_timeout(&mut self) -> Result<Option<Duration>> {
        let sql = "SELECT setting, CASE WHEN setting = '0' AND source <> 'client' THEN pg_catalog.set_config(name, '60s', false) END
                   FROM pg_catalog.pg_settings WHERE name = 'wal_sender_timeout'";
        let rows = self
            .query_with_timeout("the query for wal_sender_timeout", sql)
            .await?;
        let ms = field(&rows, 0).unwrap_or(60_000);
        Ok((ms > 0).then(|| Duration::from_millis(ms)))
    }

    async fn query_with_timeout(&mut self, what: &str, command: &str) -> Result<Vec<TextRow>> {
        let limit = self.connect_timeout;
        timeout(limit, self.query(&format!("could not run {what}"), command))
            .await
            .map_err(|_| {
                Error::transient(format!("PostgreSQL did not respond to {what} in time"))
            })?
    }

    /// Starts streaming from a pgoutput slot in text format. `with_messages` requests logical
    /// decoding messages too.
    ///
    /// SQLSTATE 55006 (another worker is using the slot) is a transient error.
    pub(crate) async fn start_with(
        mut self,
        protocol: Protocol,
        with_messages: bool,
        slot: &str,
        publication: &str,
        from: Lsn,
    ) -> Result<ReplicationStream> {
        let options = match protocol {
            Protocol::Committed => "proto_version '1'",
            Protocol::Streaming => "proto_version '2', streaming 'on'",
        };
        let messages = if with_messages {
            ", messages 'true'"
        } else {
            ""
        };
        // The grammar of replication commands has doubled quotes but no `E'...'` syntax (`repl_scanner.l`).
        let command = format!(
            "START_REPLICATION SLOT {} LOGICAL {from} ({options}{messages}, publication_names '{}')",
            escape_identifier(slot),
            escape_identifier(publication).replace('\'', "''"),
        );
        let failed = &format!("could not start streaming from replication slot {slot}");
        let limit = self.connect_timeout;
        let starting = async {
            self.write(|out| frontend::query(&command, out)).await?;
            let mut restart = None;
            loop {
                match self.message().await? {
                    (b'W', _) => {
                        return Ok(ReplicationStream::new(
                            self.socket,
                            self.buffer,
                            self.backend_pid,
                            restart,
                        ));
                    }
                    (b'N', body) => restart = restart.or(restart_lsn(&body)),
                    (b'E', body) => return Err(self.error_response(failed, &body)),
                    _ => {}
                }
            }
        };
        timeout(limit, starting).await.map_err(|_| {
            Error::transient(format!("{failed}: PostgreSQL did not respond in time"))
        })?
    }

    async fn write(
        &mut self,
        message: impl FnOnce(&mut BytesMut) -> std::io::Result<()>,
    ) -> Result<()> {
        let mut out = BytesMut::new();
        message(&mut out).map_err(|e| {
            Error::usage("could not encode a name or password for PostgreSQL").with_source(e)
        })?;
        self.socket
            .write_all(&out)
            .await
            .map_err(|e| connection_lost(&self.endpoint, e))
    }

    async fn message(&mut self) -> Result<(u8, Bytes)> {
        loop {
            if let Some(message) = take_message(&mut self.buffer)? {
                return Ok(message);
            }
            self.socket
                .fill(&mut self.buffer)
                .await
                .map_err(|e| connection_lost(&self.endpoint, e))?;
        }
    }

    /// Converts an ErrorResponse message to an [`Error`].
    fn error_response(&self, what: &str, body: &[u8]) -> Error {
        server_error(&format!("PostgreSQL at {} {what}", self.endpoint), body)
    }

    fn protocol_error(&self, what: &str) -> Error {
        Error::transient(format!(
            "PostgreSQL at {} violated the protocol: {what}",
            self.endpoint
        )).with_hint("if this recurs, check that postgres.url leads directly to PostgreSQL, and not to a proxy or another service")
    }
}

/// Parses a column of the last row.
fn field<T: std::str::FromStr>(rows: &[TextRow], column: usize) -> Option<T> {
    rows.last()?.get(column)?.as_ref()?.parse().ok()
}

fn connection_lost(endpoint: &Endpoint, e: std::io::Error) -> Error {
    let hint = match e.kind() {
        std::io::ErrorKind::UnexpectedEof => {
            " (it might be a connection pooler that does not support the replication protocol)"
        }
        _ => "",
    };
    Error::transient(format!(
        "lost the connection to PostgreSQL at {endpoint}{hint}"
    ))
    .with_source(e)
}
