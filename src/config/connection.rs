//! Parses and interprets connection strings. It accepts libpq's two formats (PostgreSQL manual,
//! "Connection Strings" and "Parameter Key Words") and the variants that drivers use.
//!
//! Errors never quote the input, because part of a password could be anywhere in it.

use std::path::PathBuf;
use std::time::Duration;

use percent_encoding::percent_decode_str;
use tokio_postgres::config::ChannelBinding;

use super::tls::{TlsConfig, TlsMode};
use super::validation::{
    did_you_mean, is_host_name, is_listed, reject_if, reject_with_hint, usage_error, within,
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
        let given = split(text)?;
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
            let why = match IGNORED.iter().find(|(_, names)| is_listed(names, &lower)) {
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
            // The server would repeat the name, and with it the password, in its error.
            "user" | "username" | "dbname" | "database"
                if value.to_lowercase().contains("password=") =>
            {
                return Err(usage_error(
                    format!("the value of {name} contains a password parameter"),
                    "begin the parameters of a URL with ?, and separate them with &",
                ));
            }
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
            return usage_error(
                format!("unknown parameter `{name}`"),
                did_you_mean(name, SUPPORTED),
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

const FORM: &str =
    "write postgres://user:password@host:5432/database, or host=... user=... dbname=...";
const ENCODE: &str = "percent-encode special characters in the password: %40 for @, %2F for /, %3A for :, %3F for ?, %26 for &, %25 for %";

/// The parameters of a connection string in their original order, under libpq's names where those
/// exist.
#[derive(Default)]
pub(super) struct ParsedConnectionString {
    parameters: Vec<Parameter>,
    /// Whether the string is a JDBC URL. JDBC drivers ignore unknown parameters.
    jdbc: bool,
}

struct Parameter {
    name: String,
    /// The value as bytes, because a password need not be UTF-8.
    value: Vec<u8>,
    /// Whether a message may show the name. This is false if the name might be part of a password.
    is_name_printable: bool,
}

impl ParsedConnectionString {
    /// Returns the last value of a parameter, which is the one that libpq uses.
    pub(super) fn last(&self, name: &str) -> Option<&[u8]> {
        Some(
            &self
                .parameters
                .iter()
                .rfind(|parameter| parameter.name == name)?
                .value,
        )
    }

    fn push(&mut self, name: &str, value: impl Into<Vec<u8>>) {
        // The name that follows a password might really be the rest of that password.
        let follows_password = self
            .parameters
            .last()
            .is_some_and(|last| last.name == "password");
        let is_word = name
            .chars()
            .all(|c| c.is_ascii_alphabetic() || "-_.".contains(c));
        self.parameters.push(Parameter {
            name: name.to_owned(),
            value: value.into(),
            is_name_printable: !follows_password && name.len() <= 40 && is_word,
        });
    }
}

/// Splits a connection string in `key=value` format, or a URL with `postgres://` or a driver's variant
/// of that scheme.
pub(super) fn split(text: &str) -> Result<ParsedConnectionString> {
    // Secrets in files and variables often end with a line break.
    let text = text.trim();
    reject_with_hint(
        text.starts_with(['"', '\'']),
        "the connection string starts with a quote",
        "remove the surrounding quotes",
    )?;
    reject_if(
        text.starts_with('$'),
        "the connection string is an unexpanded variable",
    )?;
    let jdbc = text
        .get(..5)
        .is_some_and(|start| start.eq_ignore_ascii_case("jdbc:"));
    let url = if jdbc { &text[5..] } else { text };
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    if scheme.is_empty()
        || !scheme
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
    {
        reject_with_hint(
            jdbc,
            "invalid JDBC URL",
            "write jdbc:postgresql://host:5432/database?user=...&password=...",
        )?;
        return parse_pairs(text);
    }
    match scheme.to_ascii_lowercase().split('+').next() {
        Some("postgres" | "postgresql" | "postgis") => parse_url(rest, jdbc),
        _ => Err(usage_error("the URL scheme is not a PostgreSQL one", FORM)),
    }
}

fn parse_url(rest: &str, jdbc: bool) -> Result<ParsedConnectionString> {
    let mut given = ParsedConnectionString {
        jdbc,
        parameters: Vec::new(),
    };
    let decoded = |text: &str| Vec::from_iter(percent_decode_str(text));
    let (login, rest) = split_credentials(rest);
    let user = login.and_then(|login| login.split(':').next());
    let password = login.and_then(|login| Some(login.split_once(':')?.1));
    let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (hosts, database) = location.split_once('/').unwrap_or((location, ""));
    // With such an @, the apparent host is really part of the password.
    reject_with_hint(
        password.is_some() && database.contains('@'),
        "the URL has an @ after the host",
        ENCODE,
    )?;
    let (mut names, mut ports) = (Vec::new(), Vec::new());
    for host in hosts.split(',') {
        let with_port = host
            .rsplit_once(':')
            .filter(|(_, port)| !port.contains(']'));
        let (name, port) = with_port.unwrap_or((host, ""));
        names.push(name.trim_matches(['[', ']']));
        ports.push(port);
    }
    for (name, value) in [
        ("host", &*names.join(",")),
        ("port", &ports.join(",")),
        ("dbname", database),
    ] {
        if !value.is_empty() {
            given.push(name, decoded(value));
        }
    }
    if let Some(user) = user {
        given.push("user", decoded(user));
    }
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        reject_with_hint(
            !jdbc && !pair.contains('='),
            "a query parameter has no value",
            password.map_or("", |_| ENCODE),
        )?;
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        // pgjdbc uses `URLDecoder`, which decodes + as a space; libpq does not.
        let value = value.replace('+', if jdbc { " " } else { "+" });
        given.push(
            &percent_decode_str(name).decode_utf8_lossy(),
            decoded(&value),
        );
    }
    for parameter in &mut given.parameters {
        // An @ in the query might precede the real host, in which case the text before it is a password.
        parameter.is_name_printable &= !query.contains('@');
    }
    if let (Some(password), None) = (password, given.last("password")) {
        given.push("password", decoded(password));
    }
    Ok(given)
}

/// Splits `user:password@` off the rest of a URL. If the password contains an @, the last @ before
/// the end of the host is the separator, as in most URL libraries. A password without an @ may
/// contain / or ?.
fn split_credentials(rest: &str) -> (Option<&str>, &str) {
    let authority = rest.split(['/', '?']).next().unwrap_or_default();
    let later_at = || {
        let (at, (_, port)) = (rest.find('@')?, authority.rsplit_once(':')?);
        let is_in_query = rest.split_once('?').is_some_and(|(before, query)| {
            before.len() < at && query.split('&').all(|pair| pair.contains('='))
        });
        (!is_in_query || port.parse::<u16>().is_err()).then_some(at)
    };
    match authority.rfind('@').or_else(later_at) {
        Some(at) => (Some(&rest[..at]), &rest[at + 1..]),
        None => (None, rest),
    }
}

/// Parses `key=value` pairs. A value with spaces is in single quotes, and a backslash escapes ' and
/// \.
fn parse_pairs(mut text: &str) -> Result<ParsedConnectionString> {
    let mut given = ParsedConnectionString::default();
    while !text.is_empty() {
        let is_first = given.parameters.is_empty();
        let (name, rest) = text.split_once('=').unwrap_or_default();
        let (name, rest) = (name.trim_end(), rest.trim_start());
        reject_with_hint(
            !text.contains('=') || name.contains(char::is_whitespace),
            "expected a URL or key=value pairs",
            if is_first {
                FORM
            } else {
                "put a value that contains spaces in quotes: password='two words'"
            },
        )?;
        let quoted = rest.strip_prefix('\'');
        let mut chars = quoted.unwrap_or(rest).chars();
        let mut value = String::new();
        loop {
            match (chars.next(), quoted) {
                (Some('\\'), _) => value.extend(chars.next()),
                (Some('\''), Some(_)) | (None, None) => break,
                (Some(c), None) if c.is_whitespace() => break,
                (Some(c), _) => value.push(c),
                (None, Some(_)) => {
                    return Err(usage_error(
                        "unterminated quoted value",
                        r"write \' for a ' inside a value",
                    ));
                }
            }
        }
        reject_with_hint(
            is_first && name != "password" && value.contains(';') && value.contains('='),
            "parameters cannot be separated by semicolons",
            FORM,
        )?;
        given.push(name, value);
        text = chars.as_str().trim_start();
    }
    Ok(given)
}
