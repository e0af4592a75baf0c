//! Splits a connection string into parameters. It accepts libpq's two formats (PostgreSQL manual,
//! "Connection Strings") and the variants that drivers use.
//!
//! Errors never quote the input, because part of a password could be anywhere in it.

use percent_encoding::percent_decode_str;

use crate::core::Diagnostic;

const FORM: &str =
    "write postgres://user:password@host:5432/database, or host=... user=... dbname=...";
const ENCODE: &str = "percent-encode special characters in the password: %40 for @, %2F for /, %3A for :, %3F for ?, %26 for &, %25 for %";

/// Starts a diagnostic about the connection string.
pub(super) fn url_problem(problem: impl std::fmt::Display) -> Diagnostic {
    Diagnostic::new(format!("postgres.url: {problem}"))
}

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
    pub(crate) fn last(&self, name: &str) -> Option<&[u8]> {
        let found = self
            .parameters
            .iter()
            .rev()
            .find(|parameter| parameter.name == name)?;
        Some(&found.value)
    }

    fn push(&mut self, name: &str, value: impl Into<Vec<u8>>) {
        // The name that follows a password might really be the rest of that password.
        let follows_password = self
            .parameters
            .last()
            .is_some_and(|last| last.name == "password");
        let word = |c: char| c.is_ascii_alphabetic() || matches!(c, '-' | '_' | '.');
        let nameable = !follows_password && name.len() <= 40 && name.chars().all(word);
        self.parameters.push(Parameter {
            name: name.to_owned(),
            value: value.into(),
            is_name_printable: nameable,
        });
    }
}

/// Parses a connection string in URL or `key=value` format.
pub(super) fn parse(text: &str) -> Result<ParsedConnectionString, Diagnostic> {
    // Secrets in files and variables often end with a line break.
    let text = text.trim();
    if text.starts_with(['"', '\'']) {
        return Err(url_problem("the connection string starts with a quote")
            .with_hint("remove the surrounding quotes"));
    }
    match strip_scheme(text)? {
        Some((rest, jdbc)) => parse_url(rest, jdbc),
        None => parse_pairs(text),
    }
}

/// Returns the text after `postgres://` or a driver's variant of that scheme, and whether the URL
/// is a JDBC URL. Returns `None` if the text is not a URL.
fn strip_scheme(text: &str) -> Result<Option<(&str, bool)>, Diagnostic> {
    let plain = text
        .get(..5)
        .filter(|start| start.eq_ignore_ascii_case("jdbc:"))
        .map(|_| &text[5..]);
    let jdbc = plain.is_some();
    let is_scheme = |scheme: &str| {
        !scheme.is_empty()
            && scheme
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || matches!(c, '+' | '-' | '.'))
    };
    match plain.unwrap_or(text).split_once("://") {
        Some((scheme, rest)) if is_scheme(scheme) => {
            let family = scheme
                .split('+')
                .next()
                .unwrap_or_default()
                .to_ascii_lowercase();
            if !["postgres", "postgresql", "postgis"].contains(&family.as_str()) {
                return Err(url_problem("the URL scheme is not a PostgreSQL one").with_hint(FORM));
            }
            Ok(Some((rest, jdbc)))
        }
        _ if jdbc => Err(url_problem("invalid JDBC URL")
            .with_hint("write jdbc:postgresql://host:5432/database?user=...&password=...")),
        _ => Ok(None),
    }
}

fn parse_url(rest: &str, jdbc: bool) -> Result<ParsedConnectionString, Diagnostic> {
    let mut given = ParsedConnectionString {
        jdbc,
        ..ParsedConnectionString::default()
    };
    let (login, rest) = split_credentials(rest);
    let decoded = |text: &str| percent_decode_str(text).collect::<Vec<u8>>();
    let (user, password) = login.map_or((None, None), |login| match login.split_once(':') {
        Some((user, password)) => (Some(user), Some(password)),
        None => (Some(login), None),
    });
    let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (hosts, database) = location.split_once('/').unwrap_or((location, ""));
    if password.is_some() && database.contains('@') {
        // The apparent host is really part of the password.
        return Err(url_problem("the URL has an @ after the host").with_hint(ENCODE));
    }
    let mut names = Vec::new();
    let mut ports = Vec::new();
    for host in hosts.split(',') {
        let colon = host
            .rfind(':')
            .filter(|colon| !host[*colon..].contains(']'));
        let (name, port) = colon.map_or((host, ""), |colon| (&host[..colon], &host[colon + 1..]));
        names.push(name.trim_matches(['[', ']']));
        ports.push(port);
    }
    for (name, value) in [
        ("host", names.join(",")),
        ("port", ports.join(",")),
        ("dbname", database.to_owned()),
    ] {
        if !value.is_empty() {
            given.push(name, decoded(&value));
        }
    }
    if let Some(user) = user {
        given.push("user", decoded(user));
    }
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = match pair.split_once('=') {
            Some(pair) => pair,
            None if jdbc => (pair, ""),
            None => {
                let problem = url_problem("a query parameter has no value");
                return Err(if password.is_some() {
                    problem.with_hint(ENCODE)
                } else {
                    problem
                });
            }
        };
        // pgjdbc uses `URLDecoder`, which decodes + as a space; libpq does not.
        let value = if jdbc {
            value.replace('+', " ")
        } else {
            value.to_owned()
        };
        given.push(&String::from_utf8_lossy(&decoded(name)), decoded(&value));
    }
    if query.contains('@') {
        // This @ might precede the real host, in which case the text before it is a password.
        given
            .parameters
            .iter_mut()
            .for_each(|parameter| parameter.is_name_printable = false);
    }
    if let Some(password) = password.filter(|_| given.last("password").is_none()) {
        given.push("password", decoded(password));
    }
    Ok(given)
}

/// Splits `user:password@` off the rest of a URL. If the password contains an @, the last @ before
/// the end of the host is the separator, as in most URL libraries. A password without an @ may
/// contain / or ?.
fn split_credentials(rest: &str) -> (Option<&str>, &str) {
    let end = rest.find(['/', '?']).unwrap_or(rest.len());
    if let Some(at) = rest[..end].rfind('@') {
        return (Some(&rest[..at]), &rest[at + 1..]);
    }
    let port = rest[..end].rsplit_once(':').map(|(_, port)| port);
    let is_query = |at: usize| {
        let query = rest.find('?').filter(|query| *query < at);
        port.is_some_and(|port| port.parse::<u16>().is_ok())
            && query
                .is_some_and(|query| rest[query + 1..].split('&').all(|pair| pair.contains('=')))
    };
    match rest.find('@').filter(|at| port.is_some() && !is_query(*at)) {
        Some(at) => (Some(&rest[..at]), &rest[at + 1..]),
        None => (None, rest),
    }
}

/// Parses `key=value` pairs. A value with spaces is in single quotes, and a backslash escapes ' and
/// \.
fn parse_pairs(text: &str) -> Result<ParsedConnectionString, Diagnostic> {
    let mut given = ParsedConnectionString::default();
    let mut chars = text.chars().peekable();
    loop {
        while chars.next_if(|c| c.is_whitespace()).is_some() {}
        if chars.peek().is_none() {
            return Ok(given);
        }
        let mut name = String::new();
        let mut value = String::new();
        while let Some(c) = chars.next_if(|c| *c != '=' && !c.is_whitespace()) {
            name.push(c);
        }
        while chars.next_if(|c| c.is_whitespace()).is_some() {}
        if chars.next_if_eq(&'=').is_none() {
            let quote = "put a value that contains spaces in quotes: password='two words'";
            let hint = if given.parameters.is_empty() {
                FORM
            } else {
                quote
            };
            return Err(url_problem("expected a URL or key=value pairs").with_hint(hint));
        }
        while chars.next_if(|c| c.is_whitespace()).is_some() {}
        let quoted = chars.next_if_eq(&'\'').is_some();
        while let Some(c) = chars.next_if(|c| {
            if quoted {
                *c != '\''
            } else {
                !c.is_whitespace()
            }
        }) {
            value.extend(if c == '\\' { chars.next() } else { Some(c) });
        }
        if quoted && chars.next().is_none() {
            return Err(url_problem("unterminated quoted value")
                .with_hint("write \\' for a ' inside a value"));
        }
        if value.contains(';')
            && value.contains('=')
            && given.parameters.is_empty()
            && name != "password"
        {
            return Err(url_problem("parameters cannot be separated by semicolons").with_hint(FORM));
        }
        given.push(&name, value);
    }
}
