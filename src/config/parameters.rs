//! Interprets the parameters of a connection string (PostgreSQL manual, "Parameter Key Words").

use std::path::PathBuf;
use std::time::Duration;

use tokio_postgres::config::ChannelBinding;

use super::connection::{self, ParsedConnectionString};
use super::tls::{TlsConfig, TlsMode};
use super::validation::{
    did_you_mean, is_host_name, reject_if, reject_with_hint, usage_error, within,
};
use crate::error::{Error, Result};

const FOR_DRIVERS: &str = "only an application's driver or connection pool uses this";

/// The parameters that are safe to ignore, in lower case and grouped by the reason.
const IGNORED: &[(&str, &str)] = &[
    (
        "the worker uses its own settings",
        "application_name applicationname client_encoding encoding fallback_application_name
         keepalives keepalives_count keepalives_idle keepalives_interval keepalives_retries
         replication sockettimeout socket_timeout tcp_user_timeout tcpkeepalive",
    ),
    (
        "the schema is part of outbox.table",
        "currentschema schema schema_search_path search_path",
    ),
    (
        "the worker tries the hosts in order to find the primary",
        "load_balance_hosts loadbalancehosts target_session_attrs targetservertype",
    ),
    (
        "the worker always uses standard protocol and TLS negotiation",
        "gssdelegation gssencmode gsslib krbsrvname max_protocol_version min_protocol_version
         requiressl ssl_max_protocol_version sslcompression sslkeylogfile sslnegotiation sslsni
         uselibpqcompat",
    ),
    ("encrypted keys are not supported", "sslpassword"),
    (
        FOR_DRIVERS,
        "adapter async_fallback binary_parameters charset checkout_timeout command_timeout
         conn_health_checks conn_max_age connection_limit default_query_exec_mode
         default_transaction_read_only description_cache_capacity
         idle_in_transaction_session_timeout idle_timeout lock_timeout max_connections max_overflow
         max_size min_size pgbouncer pool pool_health_check_period pool_max_conn_idle_time
         pool_max_conn_lifetime pool_max_conns pool_min_conns pool_mode pool_size pool_timeout
         prepared_statement_cache_size prepared_statements reaping_frequency single_use_connections
         statement-cache-capacity statement_cache_capacity statement_cache_size statement_limit
         statement_timeout timeout timezone",
    ),
];

/// The parameter names to suggest for an unknown name.
const SUPPORTED: &str = "host hostaddr port dbname user password passfile options connect_timeout
                         channel_binding sslmode sslrootcert sslcert sslkey sslcertmode";

/// The settings that a connection string specifies.
#[derive(Default)]
pub(super) struct ConnectionParameters {
    /// The hosts, ports, user, database and password.
    pub url: tokio_postgres::Config,
    pub passfile: Option<PathBuf>,
    pub connect_timeout: Option<Duration>,
    pub tls: TlsConfig,
    /// Whether `hostaddr` is given together with `host`, so that the host names are not resolved.
    pub has_host_and_address: bool,
    /// Each reason to ignore a parameter, with the names that it applies to, for the log.
    pub ignored: Vec<(&'static str, String)>,
}

/// Parses and validates a connection string. Errors name the parameter but omit its value, which
/// might be secret.
pub(super) fn parse(text: &str) -> Result<ConnectionParameters> {
    let mut parameters = ConnectionParameters::default();
    within("postgres.url", parameters.apply_all(text))?;
    reject_if(
        parameters.url.get_hosts().is_empty(),
        "postgres.url does not specify a host",
    )?;
    Ok(parameters)
}

impl ConnectionParameters {
    fn apply_all(&mut self, text: &str) -> Result<()> {
        let given = connection::parse(text)?;
        for (at, parameter) in given.parameters.iter().enumerate() {
            let name = &parameter.name;
            let is_repeated = given.parameters[at + 1..]
                .iter()
                .any(|later| later.name == *name);
            if is_repeated || (parameter.value.is_empty() && name != "sslmode") {
                continue; // the last value applies, and an empty value means unset
            }
            if name == "password" {
                self.url.password(&parameter.value);
                continue;
            }
            let shown = if parameter.is_name_printable {
                name
            } else {
                "..."
            };
            let value = str::from_utf8(&parameter.value)
                .map_err(|_| Error::usage(format!("the value of {shown} is not valid UTF-8")))?;
            let lower = name.to_ascii_lowercase();
            if self.apply(&lower, value, given.jdbc)? {
                continue;
            }
            let why = match IGNORED
                .iter()
                .find(|(_, names)| names.split_whitespace().any(|name| name == lower))
            {
                Some((why, _)) => why,
                None if given.jdbc && parameter.is_name_printable => FOR_DRIVERS,
                None => return Err(unsupported(&lower, parameter.is_name_printable)),
            };
            match self.ignored.iter_mut().find(|(known, _)| *known == why) {
                Some((_, names)) => *names += &format!(", {name}"),
                None => self.ignored.push((why, name.clone())),
            }
        }
        if given.last("sslcertmode") == Some(b"disable") {
            (self.tls.certificate_file, self.tls.key_file) = (None, None);
        }
        self.apply_hosts(&given)
    }

    /// Applies one parameter, and returns whether it is supported.
    fn apply(&mut self, name: &str, value: &str, jdbc: bool) -> Result<bool> {
        let file = Some(value.into());
        match name {
            "host" | "hostaddr" | "port" => {} // handled together in `apply_hosts`
            "user" | "username" => _ = self.url.user(value),
            "dbname" | "database" => _ = self.url.dbname(value),
            "options" => _ = self.url.options(value),
            "passfile" => self.passfile = file,
            "connect_timeout" | "connecttimeout" | "logintimeout" => {
                let invalid = |_| Error::usage(format!("{name} must be a whole number of seconds"));
                let seconds: i64 = value.trim().parse().map_err(invalid)?;
                // Zero or less means no limit in libpq. Here the configured timeout applies.
                self.connect_timeout =
                    (seconds > 0).then_some(Duration::from_secs(seconds.unsigned_abs()));
            }
            "channel_binding" | "channelbinding" => {
                self.url.channel_binding(match value {
                    "disable" => ChannelBinding::Disable,
                    "prefer" => ChannelBinding::Prefer,
                    "require" => ChannelBinding::Require,
                    _ => {
                        return Err(Error::usage(
                            "channel_binding must be disable, prefer or require",
                        ));
                    }
                });
            }
            "sslmode" => self.tls.mode = Some(sslmode(value)?),
            "ssl" => _ = self.tls.mode.get_or_insert(ssl(value, jdbc)?),
            "sslrootcert" => self.tls.ca_file = file,
            "sslcert" => self.tls.certificate_file = file,
            "sslkey" => self.tls.key_file = file,
            "sslcertmode" if matches!(value, "disable" | "allow") => {} // applied after all other parameters
            // The client never uses a version older than TLS 1.2.
            "ssl_min_protocol_version" => reject_with_hint(
                value == "TLSv1.3",
                "ssl_min_protocol_version=TLSv1.3 is not supported, because the client cannot disable TLS 1.2",
                "set ssl_min_protocol_version on the server instead",
            )?,
            "gssencmode" if value == "require" => {
                return Err(usage_error(
                    "gssencmode=require is not supported",
                    "remove it, and use TLS instead of GSSAPI",
                ));
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn apply_hosts(&mut self, given: &ParsedConnectionString) -> Result<()> {
        let list = |name| match given.last(name).map(str::from_utf8) {
            None | Some(Ok("")) => Ok(Vec::new()),
            Some(Ok(list)) => Ok(list.split(',').collect()),
            Some(Err(_)) => Err(Error::usage(format!("{name} is not valid UTF-8"))),
        };
        let (names, addresses, ports): (Vec<&str>, _, _) =
            (list("host")?, list("hostaddr")?, list("port")?);
        reject_with_hint(
            addresses
                .iter()
                .any(|address| address.parse::<std::net::IpAddr>().is_err()),
            "hostaddr must be a list of IP addresses, such as 10.1.2.3",
            "use host for a host name",
        )?;
        self.has_host_and_address = !names.is_empty() && !addresses.is_empty();
        let hosts = if addresses.is_empty() {
            names
        } else {
            addresses
        };
        if hosts.is_empty() {
            return Ok(());
        }
        for &host in &hosts {
            // Do not print the host, which might be the end of the password.
            reject_with_hint(
                !host.starts_with('/') && !is_host_name(host),
                "invalid host name",
                "if the password contains @ : /, write them as %40 %3A %2F",
            )?;
            self.url.host(host);
        }
        reject_if(
            ports.len() > 1 && ports.len() != hosts.len(),
            "there must be either one port, or one port for each host",
        )?;
        for port in ports {
            let number = if port.is_empty() {
                5432
            } else {
                port.parse().unwrap_or(0)
            };
            // Do not print the port: in a URL without a host, it is the password.
            reject_with_hint(
                number == 0,
                "the port must be a number from 1 to 65535",
                "write postgres://user:password@host:5432/database, with @ : / in the password as %40 %3A %2F",
            )?;
            self.url.port(number);
        }
        Ok(())
    }
}

/// Reports a parameter that is neither applied nor ignored. Ignoring one of the known ones would
/// silently drop a requirement of the user.
fn unsupported(name: &str, is_printable: bool) -> Error {
    let hint = match name {
        "oauth_client_id" | "oauth_issuer" => "use password or certificate authentication",
        "require_auth" => {
            "use channel_binding=require to ensure that only the real server can request the password"
        }
        "requirepeer" => "remove it",
        "scram_client_key" | "scram_server_key" => "provide the password instead",
        "service" | "servicefile" => {
            "copy the parameters from the service file into the connection string"
        }
        "sslcrl" | "sslcrldir" => "remove it, because certificate revocation lists are not checked",
        "sslcertmode" => {
            return usage_error(
                "this value of parameter sslcertmode is not supported",
                "use sslcertmode=disable or sslcertmode=allow",
            );
        }
        _ if is_printable => {
            let known = Vec::from_iter(SUPPORTED.split_whitespace());
            return usage_error(
                format!("unknown parameter `{name}`"),
                did_you_mean(name, &known),
            );
        }
        _ => {
            return usage_error(
                "unknown parameter, not shown because it might be part of a password",
                "percent-encode special characters in a URL's password (%26 for &, %40 for @), or put the password in quotes in key=value form",
            );
        }
    };
    usage_error(format!("parameter {name} is not supported"), hint)
}

/// Parses `sslmode`. It also accepts `allow`, and node-postgres's `no-verify`.
fn sslmode(text: &str) -> Result<TlsMode> {
    Ok(match text.to_ascii_lowercase().as_str() {
        "disable" => TlsMode::Disable,
        "allow" | "prefer" => TlsMode::Prefer,
        "require" | "no-verify" => TlsMode::Require,
        "verify-ca" => TlsMode::VerifyCa,
        "verify-full" => TlsMode::VerifyFull,
        _ => {
            // After a missing value or an unbalanced quote, the text might include the password.
            let is_word = text
                .chars()
                .all(|c| c.is_ascii_alphabetic() || "-_".contains(c));
            let shown = if is_word { text } else { "..." };
            return Err(Error::usage(format!(
                "sslmode={shown} is not one of disable, prefer, require, verify-ca, verify-full"
            )));
        }
    })
}

/// Parses the `ssl` parameter. `ssl=true` means `sslmode=require` in libpq URLs and `verify-full`
/// in pgjdbc. Other drivers accept a mode name.
fn ssl(value: &str, jdbc: bool) -> Result<TlsMode> {
    match value.to_ascii_lowercase().as_str() {
        "true" | "1" | "on" => Ok(if jdbc {
            TlsMode::VerifyFull
        } else {
            TlsMode::Require
        }),
        "false" | "0" | "off" => Ok(TlsMode::Prefer),
        _ => sslmode(value)
            .map_err(|_| usage_error("ssl must be true or false", "use sslmode for finer control")),
    }
}
