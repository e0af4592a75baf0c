//! Splits a connection string into parameters. It accepts libpq's two formats (PostgreSQL manual,
//! "Connection Strings") and the variants that drivers use.
//!
//! Errors never quote the input, because part of a password could be anywhere in it.

use percent_encoding::percent_decode_str;

use super::validation::{reject_with_hint, usage_error};
use crate::error::Result;

const FORM: &str =
    "write postgres://user:password@host:5432/database, or host=... user=... dbname=...";
const ENCODE: &str = "percent-encode special characters in the password: %40 for @, %2F for /, %3A for :, %3F for ?, %26 for &, %25 for %";

/// The parameters of a connection string in their original order, under libpq's names where those
/// exist.
#[derive(Default)]
pub(super) struct ParsedConnectionString {
    pub parameters: Vec<Parameter>,
    /// Whether the string is a JDBC URL. JDBC drivers ignore unknown parameters.
    pub jdbc: bool,
}

pub(super) struct Parameter {
    pub name: String,
    /// The value as bytes, because a password need not be UTF-8.
    pub value: Vec<u8>,
    /// Whether a message may show the name. This is false if the name might be part of a password.
    pub is_name_printable: bool,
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

/// Parses a connection string in `key=value` format, or a URL with `postgres://` or a driver's variant
/// of that scheme.
pub(super) fn parse(text: &str) -> Result<ParsedConnectionString> {
    // Secrets in files and variables often end with a line break.
    let text = text.trim();
    reject_with_hint(
        text.starts_with(['"', '\'']),
        "the connection string starts with a quote",
        "remove the surrounding quotes",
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
