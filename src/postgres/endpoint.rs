//! The configured PostgreSQL hosts, and the settings that each session starts with.

use std::{fmt, net::IpAddr};

use tokio_postgres::config::Host;

use crate::config::{PostgresConfig, TlsMode};

/// Settings for every session, so that no role, database or server default changes the text output
/// of values or ends the session early. They follow the options in the URL and so override them.
///
/// `transaction_timeout` is omitted because servers before version 17 reject it (see
/// [`AFTER_LOGIN`]). `lc_monetary` is omitted because it determines an amount's decimals and so
/// belongs to the data (PostgreSQL manual, "Monetary Types"). `GMT` prints the same times as `UTC`,
/// and is the only zone that a server without a time zone database knows.
const PINNED_OPTIONS: &str = "-c DateStyle=ISO,MDY -c TimeZone=GMT -c IntervalStyle=postgres \
     -c extra_float_digits=1 -c bytea_output=hex -c standard_conforming_strings=on -c quote_all_identifiers=off \
     -c client_min_messages=warning -c default_transaction_isolation=read\\ committed \
     -c statement_timeout=0 -c lock_timeout=0 -c idle_in_transaction_session_timeout=0 -c idle_session_timeout=0 \
     -c tcp_user_timeout=0"; // the worker stops reading during a Kafka outage, and a zero window counts toward this timeout (tcp(7))

/// Additional settings for SQL sessions. Position writes must succeed while
/// `default_transaction_read_only` is on (some services turn it on when the disk fills), and must
/// not wait for a synchronous standby server, which can be down. A row security policy must raise
/// an error, because hidden rows would count as published. Compiling our large expressions takes
/// longer than evaluating them.
pub(super) const SQL_OPTIONS: &str = "-c default_transaction_read_only=off -c synchronous_commit=local -c statement_timeout=30s \
     -c lock_timeout=20s -c idle_in_transaction_session_timeout=60s -c search_path=pg_catalog \
     -c row_security=off -c jit=off";

/// Additional settings for walsenders: PostgreSQL's default `search_path`, which determines the
/// output of `reg...` columns, and LOG messages, which report a slot's consistent point.
pub(super) const STREAM_OPTIONS: &str =
    "-c search_path=\"$user\",public -c client_min_messages=log";

/// The first statement of every session, which turns off `transaction_timeout` on servers that have
/// it. The walsender decodes each transaction, including those on other tables, inside a
/// transaction of its own, which that timeout would abort.
pub(crate) const AFTER_LOGIN: &str = "SELECT set_config('transaction_timeout', '0', false) WHERE current_setting('transaction_timeout', true) IS NOT NULL";

/// Returns the startup options, with [`SQL_OPTIONS`] or [`STREAM_OPTIONS`].
pub(super) fn options(settings: &PostgresConfig, additional: &str) -> String {
    format!(
        "{} {PINNED_OPTIONS} {additional}",
        settings.url.get_options().unwrap_or_default()
    )
}

/// One of the configured PostgreSQL hosts, with its port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub host: Host,
    pub port: u16,
}

impl Endpoint {
    /// Returns the host's name or address, or the directory of its Unix socket.
    pub(super) fn host_name(&self) -> String {
        match &self.host {
            Host::Tcp(name) => name.clone(),
            Host::Unix(path) => path.display().to_string(),
        }
    }

    /// Returns the TLS mode for this host. The default for a remote host is verify-full.
    pub(crate) fn tls_mode(&self, settings: &PostgresConfig) -> TlsMode {
        let Host::Tcp(name) = &self.host else {
            return TlsMode::Disable;
        };
        let is_local = name == "localhost" || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        let default = if is_local && settings.tls.ca_file.is_none() {
            TlsMode::Prefer
        } else {
            TlsMode::VerifyFull
        };
        settings.tls.mode.unwrap_or(default)
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host_name(), self.port)
    }
}

/// Returns the configured hosts in order.
pub(crate) fn endpoints(settings: &PostgresConfig) -> Vec<Endpoint> {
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
