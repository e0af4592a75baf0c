//! The replication session: it connects, authenticates, runs replication commands and starts
//! streaming.
//!
//! One task owns the socket and both reads and writes. The session is built on the protocol layer
//! of `pgwire-replication` and on `postgres-protocol` rather than on a client library, for three
//! reasons: it must see NOTICEs and SQLSTATEs (PostgreSQL 18 reports skipped rows only in a
//! WARNING), the socket needs timeouts, and every status update must set the written, flushed and
//! applied LSNs explicitly.

mod messages;
mod notices;
mod stream;

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use pgwire_replication::protocol::messages::{ErrorFields, auth, parse_auth_request};
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{
    ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256,
};
use postgres_protocol::escape::escape_identifier;
use postgres_protocol::message::frontend;
use tokio::time::timeout;
use tokio_postgres::error::SqlState;

use messages::{TextRow, data_row, server_error, take_message};

use crate::config::{PostgresConfig, TlsMode};
use crate::core::Lsn;
use crate::core::start_check::System;
use crate::error::{Error, Result};
use crate::postgres::credentials::Credentials;
use crate::postgres::login::{self, SessionKind};
use crate::postgres::socket::Socket;
use crate::postgres::{
    AFTER_LOGIN, APPLICATION_NAME, Endpoint, login_kind, options, should_retry_without_tls,
};

pub(crate) use stream::{Preamble, ReplicationStream};
pub use stream::{StreamMessage, take};

/// The progress of authentication.
enum AuthState {
    /// The server has not begun a SCRAM exchange.
    Started,
    Scram(Box<ScramSha256>),
    /// The server has proved that it knows the password.
    ServerVerified,
    Accepted,
}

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
        login::attempt(
            settings,
            endpoint,
            SessionKind::Replication,
            Box::pin(Self::log_in(settings, endpoint)),
        )
        .await
    }

    async fn log_in(settings: &PostgresConfig, endpoint: &Endpoint) -> Result<Self> {
        let credentials = Credentials::read(settings, endpoint).await?;
        let mode = endpoint.tls_mode(&credentials.settings);
        match Self::connect_with(&credentials, endpoint, mode).await {
            Err(e) if should_retry_without_tls(mode, &e) => {
                Self::connect_with(&credentials, endpoint, TlsMode::Disable).await
            }
            connected => connected,
        }
    }

    async fn connect_with(
        Credentials { settings, password }: &Credentials,
        endpoint: &Endpoint,
        mode: TlsMode,
    ) -> Result<Self> {
        let limit = settings.connect_timeout;
        let opening = async {
            let socket = Socket::open(settings, endpoint, mode).await?;
            let mut session = ReplicationSession {
                socket,
                buffer: BytesMut::new(),
                endpoint: endpoint.clone(),
                connect_timeout: limit,
                backend_pid: 0,
                missing_history: None,
            };
            session.start_up(settings, password.as_deref()).await?;
            let sql = format!("{AFTER_LOGIN}; SELECT pg_catalog.pg_backend_pid()");
            let rows = session
                .query("could not apply the session settings", &sql)
                .await?;
            let pid = rows
                .last()
                .and_then(|row| row.first()?.as_ref()?.parse().ok());
            session.backend_pid =
                pid.ok_or_else(|| session.protocol_error("it did not report its process id"))?;
            Ok(session)
        };
        timeout(limit, opening).await.map_err(|_| {
            Error::transient(format!(
                "could not open a replication connection to {endpoint}: no response within {} s",
                limit.as_secs()
            ))
        })?
    }

    async fn start_up(&mut self, settings: &PostgresConfig, password: Option<&[u8]>) -> Result<()> {
        let url = &settings.url;
        let user = url.get_user().unwrap_or_default();
        let options = options(settings, true);
        let parameters = [
            ("user", user),
            ("database", url.get_dbname().unwrap_or(user)),
            ("replication", "database"),
            ("client_encoding", "UTF8"),
            ("application_name", APPLICATION_NAME),
            ("options", options.as_str()),
        ];
        self.write(|out| frontend::startup_message(parameters, out))
            .await?;
        let mut login = AuthState::Started;
        loop {
            let (tag, body) = self.message().await?;
            match tag {
                b'R' => {
                    self.authenticate(settings, &body, user, password, &mut login)
                        .await?
                }
                b'E' => {
                    let fields = ErrorFields::parse(&body);
                    let code = fields.code.as_deref().unwrap_or_default();
                    let mut error =
                        self.error_response("rejected the replication connection", &body);
                    error.kind = login_kind(code, fields.message.as_deref().unwrap_or_default());
                    return Err(error);
                }
                b'Z' if matches!(login, AuthState::Accepted) => return Ok(()),
                b'Z' => {
                    return Err(
                        self.protocol_error("it reported ready before authentication had finished")
                    );
                }
                _ => {} // parameters, notices, the cancellation key
            }
        }
    }

    async fn authenticate(
        &mut self,
        settings: &PostgresConfig,
        body: &[u8],
        user: &str,
        password: Option<&[u8]>,
        login: &mut AuthState,
    ) -> Result<()> {
        let (kind, data) =
            parse_auth_request(body).map_err(|e| self.protocol_error(&e.to_string()))?;
        let endpoint = self.endpoint.to_string();
        let needed = || {
            Error::usage(format!(
                "PostgreSQL at {endpoint} requires a password, but none is configured"
            ))
        };
        let broken = |e| {
            Error::transient(format!(
                "SCRAM authentication with PostgreSQL at {endpoint} failed"
            ))
            .with_source(e)
        };
        let authentication = |e| {
            Error::usage(format!(
                "SCRAM authentication with PostgreSQL at {endpoint} failed"
            ))
            .with_source(e)
        };
        // With channel_binding=require, send no response to any other method, as in libpq
        // (`check_expected_areq` in `fe-auth.c`).
        let bound =
            settings.url.get_channel_binding() == tokio_postgres::config::ChannelBinding::Require;
        let unbound = |what: &str| {
            Error::usage(format!(
                "channel_binding=require, but PostgreSQL at {endpoint} {what}"
            ))
        };
        let in_order = match login {
            AuthState::Started => true,
            AuthState::Scram(_) => matches!(kind, auth::SASL_CONTINUE | auth::SASL_FINAL),
            AuthState::ServerVerified => kind == auth::OK,
            AuthState::Accepted => false,
        };
        if !in_order {
            return Err(self.protocol_error("an authentication message arrived out of order"));
        }
        match kind {
            auth::OK if bound && matches!(login, AuthState::Started) => Err(unbound(
                "accepted the replication connection without SCRAM authentication",
            )),
            auth::OK => {
                *login = AuthState::Accepted;
                Ok(())
            }
            auth::CLEARTEXT_PASSWORD if bound => Err(unbound(
                "requested a cleartext password for the replication connection",
            )),
            auth::MD5_PASSWORD if bound => Err(unbound(
                "requested an MD5 password for the replication connection",
            )),
            auth::CLEARTEXT_PASSWORD => {
                let password = password.ok_or_else(needed)?;
                self.write(|out| frontend::password_message(password, out))
                    .await
            }
            auth::MD5_PASSWORD => {
                let salt: [u8; 4] = data
                    .try_into()
                    .map_err(|_| self.protocol_error("the MD5 salt is not four bytes long"))?;
                let hash = md5_hash(user.as_bytes(), password.ok_or_else(needed)?, salt);
                self.write(|out| frontend::password_message(hash.as_bytes(), out))
                    .await
            }
            auth::SASL => {
                let offered: Vec<&[u8]> = data.split(|b| *b == 0).collect();
                let offers = |name: &str| offered.contains(&name.as_bytes());
                let (mechanism, binding) = match self.socket.channel_binding() {
                    Some(digest) if offers(SCRAM_SHA_256_PLUS) => (
                        SCRAM_SHA_256_PLUS,
                        ChannelBinding::tls_server_end_point(digest),
                    ),
                    Some(_) => (SCRAM_SHA_256, ChannelBinding::unrequested()),
                    None => (SCRAM_SHA_256, ChannelBinding::unsupported()),
                };
                if bound && mechanism != SCRAM_SHA_256_PLUS {
                    return Err(unbound(
                        "does not offer channel binding on the replication connection",
                    ));
                }
                if !offers(mechanism) {
                    return Err(Error::usage(format!(
                        "PostgreSQL at {endpoint} does not offer SCRAM-SHA-256 authentication"
                    )));
                }
                let state = ScramSha256::new(password.ok_or_else(needed)?, binding);
                let first = state.message().to_vec();
                *login = AuthState::Scram(Box::new(state));
                self.write(|out| frontend::sasl_initial_response(mechanism, &first, out))
                    .await
            }
            auth::SASL_CONTINUE => {
                let AuthState::Scram(state) = login else {
                    return Err(self.protocol_error("a SASL message arrived out of order"));
                };
                state.update(data).map_err(authentication)?;
                let next = state.message().to_vec();
                self.write(|out| frontend::sasl_response(&next, out)).await
            }
            // This message proves that the server knows the password too.
            auth::SASL_FINAL => {
                let AuthState::Scram(state) = login else {
                    return Err(self.protocol_error("a SASL message arrived out of order"));
                };
                state.finish(data).map_err(broken)?;
                *login = AuthState::ServerVerified;
                Ok(())
            }
            other => Err(Error::usage(format!(
                "PostgreSQL at {endpoint} requested authentication method {other}, which is not supported"
            ))),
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
        let field = |i: usize| rows.first().and_then(|row| row.get(i)).cloned().flatten();
        let system = || {
            Some(System {
                identifier: field(0)?,
                timeline: field(1)?.parse().ok()?,
                wal_end: field(2)?.parse().ok()?,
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
            Err(e) if e.sqlstate() == Some(SqlState::UNDEFINED_FILE.code()) => {
                self.missing_history = Some(timeline);
                Vec::new()
            }
            rows => rows?,
        };
        let content = rows
            .into_iter()
            .next()
            .and_then(|mut row| row.pop().flatten())
            .unwrap_or_default();
        let line = |line: &str| {
            let mut fields = line.split_whitespace();
            Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
        };
        Ok(content.lines().filter_map(line).collect())
    }

    /// Returns this session's `wal_sender_timeout`, or `None` if it is disabled.
    pub(crate) async fn wal_sender_timeout(&mut self) -> Result<Option<Duration>> {
        let sql = "SELECT setting FROM pg_settings WHERE name = 'wal_sender_timeout'"; // milliseconds
        let rows = self
            .query_with_timeout("the query for wal_sender_timeout", sql)
            .await?;
        let ms = rows
            .first()
            .and_then(|row| row.first()?.as_ref()?.parse().ok())
            .unwrap_or(60_000);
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

    /// Starts reading committed transactions from a pgoutput slot, as [`Self::start_with`] does.
    pub(crate) async fn start(
        self,
        slot: &str,
        publication: &str,
        from: Lsn,
    ) -> Result<ReplicationStream> {
        self.start_with(Protocol::Committed, false, slot, publication, from)
            .await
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
        let command = format!(
            "START_REPLICATION SLOT {} LOGICAL {from} ({options}{messages}, publication_names {})",
            escape_identifier(slot),
            option_value(&escape_identifier(publication)),
        );
        let limit = self.connect_timeout;
        let starting = async {
            self.write(|out| frontend::query(&command, out)).await?;
            let mut restart = None;
            loop {
                let (tag, body) = self.message().await?;
                match tag {
                    b'W' => return Ok(restart),
                    b'N' => restart = restart.or_else(|| notices::restart_lsn(&body)),
                    b'E' => {
                        return Err(self.error_response(
                            &format!("could not start streaming from replication slot {slot}"),
                            &body,
                        ));
                    }
                    _ => {}
                }
            }
        };
        let restart = timeout(limit, starting)
            .await
            .map_err(|_| Error::transient(format!("could not start streaming from replication slot {slot}: PostgreSQL did not respond in time")))??;
        Ok(ReplicationStream::new(
            self.socket,
            self.buffer,
            self.backend_pid,
            restart,
        ))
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
        ))
    }
}

/// Quotes a string for a replication command, whose grammar has doubled quotes but no `E'...'`
/// syntax (`repl_scanner.l`).
fn option_value(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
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
