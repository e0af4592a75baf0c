//! Where the servers are, and the settings of each session there.

use tokio_postgres::config::Host;
use tokio_postgres::error::SqlState;

use crate::config::{Postgres, TlsMode};
use crate::error::Error;

/// Settings of every session, so that no role, database or server makes another text of a value, or ends the session
/// half way. They come last: who writes some of them into the URL does not undo them.
///
/// `transaction_timeout` is missing: before version 17 the server refuses whoever names it (see [`AFTER_LOGIN`]). So is
/// `lc_monetary`: it says how many decimals an amount has, and belongs to the data (PostgreSQL manual, "Monetary Types").
const PINNED_OPTIONS: &str = "-c DateStyle=ISO,MDY -c TimeZone=UTC -c IntervalStyle=postgres \
     -c extra_float_digits=1 -c bytea_output=hex -c standard_conforming_strings=on -c quote_all_identifiers=off \
     -c client_min_messages=warning -c default_transaction_isolation=read\\ committed \
     -c statement_timeout=0 -c lock_timeout=0 -c idle_in_transaction_session_timeout=0 -c idle_session_timeout=0 \
     -c tcp_user_timeout=0"; // with Kafka away we read nothing for long (tcp(7): it counts a window of zero, too)

/// For SQL sessions: the position must move while `default_transaction_read_only` is on (some
/// services turn it on when the disk fills), and must not wait for a standby that is ourselves. A policy
/// that hides rows from us is an error: what is not seen would count as delivered.
const SQL_OPTIONS: &str = "-c default_transaction_read_only=off -c synchronous_commit=local -c statement_timeout=30s \
     -c lock_timeout=20s -c idle_in_transaction_session_timeout=60s -c search_path=pg_catalog \
     -c row_security=off";

/// For walsenders: PostgreSQL's own default, by which `reg...` columns name what they stand for; and LOG messages,
/// which announce a slot's consistent point.
const STREAM_OPTIONS: &str = "-c search_path=\"$user\",public -c client_min_messages=log";

/// The first statement of every session sets what could not be named before. The walsender runs each transaction that
/// it decodes, also those of other tables, inside one of its own, which `transaction_timeout` would end.
pub(crate) const AFTER_LOGIN: &str =
    "SELECT set_config(name, '0', false) FROM pg_settings WHERE name = 'transaction_timeout'";

/// The start-up options of a SQL session, or of a walsender.
pub(crate) fn options(settings: &Postgres, walsender: bool) -> String {
    let given = settings.url.get_options().unwrap_or_default();
    format!("{given} {PINNED_OPTIONS} {}", if walsender { STREAM_OPTIONS } else { SQL_OPTIONS })
}

/// One of the configured hosts.
#[derive(Debug, Clone)]
pub(crate) struct Endpoint {
    pub host: Host,
    pub port: u16,
}

impl Endpoint {
    pub(crate) fn is_local(&self) -> bool {
        match &self.host {
            Host::Unix(_) => true,
            Host::Tcp(name) => {
                name == "localhost"
                    || name
                        .trim_matches(['[', ']'])
                        .parse()
                        .is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
            }
        }
    }

    /// Off this machine, TLS is verified unless the operator says otherwise.
    pub(crate) fn tls_mode(&self, settings: &Postgres) -> TlsMode {
        match settings.tls.mode {
            _ if matches!(self.host, Host::Unix(_)) => TlsMode::Disable,
            Some(mode) => mode,
            None if settings.tls.ca_file.is_some() => TlsMode::VerifyFull,
            None if self.is_local() => TlsMode::Prefer,
            None => TlsMode::VerifyFull,
        }
    }
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.host {
            Host::Unix(path) => write!(f, "{}:{}", path.display(), self.port),
            Host::Tcp(name) => write!(f, "{name}:{}", self.port),
        }
    }
}

/// The configured hosts, in their order.
pub(crate) fn endpoints(settings: &Postgres) -> Vec<Endpoint> {
    let ports = settings.url.get_ports();
    let hosts = settings.url.get_hosts().iter().enumerate();
    hosts
        .map(|(i, host)| Endpoint {
            // tokio-postgres keeps the brackets of an IPv6 address.
            host: match host {
                Host::Tcp(name) => Host::Tcp(name.trim_matches(['[', ']']).to_owned()),
                Host::Unix(path) => Host::Unix(path.clone()),
            },
            port: ports.get(i).or(ports.first()).copied().unwrap_or(5432),
        })
        .collect()
}

/// The server's rules may let somebody in only without TLS. libpq then tries that, too (`sslmode=prefer`).
pub(crate) fn plain_is_left(mode: TlsMode, e: &Error) -> bool {
    mode == TlsMode::Prefer && e.sqlstate() == Some(SqlState::INVALID_AUTHORIZATION_SPECIFICATION.code())
}
