//! Passwords and tokens, and the files and commands that provide them, including libpq's password
//! file (PostgreSQL manual, "The Password File"), whose lines are `host:port:database:user:password`.
//!
//! A password command runs for every connection, and a standby or disconnected worker connects
//! repeatedly. An expensive command should therefore cache its result.

use std::fmt;
use std::io::{ErrorKind, Read};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant, UNIX_EPOCH};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use parking_lot::Mutex;
use rdkafka::client::OAuthToken;
use serde::Deserialize;
use tokio_postgres::config::Host;

use super::text;
use super::validation::reject_with_hint;
use crate::core::plural::counted;
use crate::error::{Error, Result};

pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the output of a command that has exited. One of its background processes might keep the pipes open.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);

/// A string whose `Debug` output is redacted.
#[derive(Clone, Deserialize)]
#[serde(try_from = "toml::Value")]
pub struct Secret(pub(super) String);

/// serde's default error would print a password that was written as a number.
impl TryFrom<toml::Value> for Secret {
    type Error = &'static str;

    fn try_from(value: toml::Value) -> Result<Self, &'static str> {
        let text = value.as_str().ok_or("a password must be a quoted string")?;
        Ok(Secret(text.to_owned()))
    }
}

impl Secret {
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<secret>")
    }
}

/// Returns the content of `file` if there is one, and `value` otherwise. `key` names the file in
/// errors.
pub(super) fn read_secret(
    value: &Option<Secret>,
    file: &Option<PathBuf>,
    key: &str,
) -> Result<Option<Secret>> {
    let Some(path) = file else {
        return Ok(value.clone());
    };
    let text = text::read(path, key)?;
    // Editors and secret stores end a file with a line break.
    let line = text.strip_suffix("\r\n").or(text.strip_suffix('\n'));
    Ok(Some(Secret(line.unwrap_or(&text).to_owned())))
}

/// Returns the file if it can be read and is empty. That is valid, because a server may not ask for a password.
pub(super) fn if_empty(file: &Option<PathBuf>) -> Option<&Path> {
    let secret = read_secret(&None, file, "").ok()??;
    file.as_deref().filter(|_| secret.0.is_empty())
}

/// Returns a hint for a rejected login if the password looks like a mistake. It reveals no part of the password.
pub(crate) fn likely_mistake(password: &[u8]) -> Option<&'static str> {
    if password.last()?.is_ascii_whitespace() {
        Some("the password ends with whitespace, and only one line break is removed from a file")
    } else if password.starts_with(b"${") && password.ends_with(b"}") {
        Some(
            "the password looks like ${VARIABLE}, but variables in the configuration are not expanded",
        )
    } else {
        None
    }
}

/// A program that prints a secret, followed by its arguments.
#[derive(Debug, Clone, Deserialize)]
#[serde(transparent)]
pub(super) struct SecretCommand(pub Vec<String>);

impl SecretCommand {
    /// Fails if the command of the configuration key `key` is empty.
    pub(super) fn validate(&self, key: &str, example: &str) -> Result<()> {
        reject_with_hint(
            self.0.first().is_none_or(String::is_empty),
            format!("{key} does not name a program"),
            format!("write a list such as {example}"),
        )
    }

    /// Runs the validated command without a shell, and returns its standard output. Blocks. `variables` are added to its environment.
    ///
    /// A program that does not exist or is not executable is a configuration error. Every other failure is transient.
    pub(super) fn output(&self, variables: &[(&str, &str)], key: &str) -> Result<Vec<u8>> {
        // Errors are served without authentication. Arguments can be secret, also if they were written
        // into the program's name by mistake, and so can the command's output.
        let program = self.0[0].split_whitespace().next().unwrap_or_default();
        let failed = |e: std::io::Error| {
            let message = format!("{key}: could not run {program}");
            match e.kind() {
                ErrorKind::NotFound if program != self.0[0] => {
                    Error::usage(message).with_hint("write each argument as a string of its own")
                }
                ErrorKind::NotFound | ErrorKind::PermissionDenied => Error::usage(message)
                    .with_hint("correct the program's path, or make it executable by this user"),
                _ => Error::transient(message),
            }
            .with_source(e)
        };
        let mut child = Command::new(&self.0[0])
            .args(&self.0[1..])
            .envs(variables.iter().copied())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(failed)?;
        let stdout = read_in_background(child.stdout.take());
        let stderr = read_in_background(child.stderr.take());
        let until = Instant::now() + COMMAND_TIMEOUT;
        let status = loop {
            if let Some(status) = child.try_wait().map_err(failed)? {
                break status;
            }
            if Instant::now() > until {
                let _ = child.kill();
                let _ = child.wait();
                let seconds = COMMAND_TIMEOUT.as_secs();
                return Err(Error::transient(format!(
                    "{key}: {program} did not exit within {seconds} s"
                )));
            }
            std::thread::sleep(Duration::from_millis(10));
        };
        if status.success() {
            return Ok(stdout());
        }
        let stderr = String::from_utf8_lossy(&stderr()).into_owned();
        let last = stderr.trim().lines().last().unwrap_or_default();
        tracing::debug!("{key} printed: {last}");
        Err(
            Error::transient(format!("{key}: {program} failed with {status}"))
                .with_hint("--log debug shows its message"),
        )
    }
}

/// Starts to read a pipe, and returns a function that waits briefly for its content.
fn read_in_background(pipe: Option<impl Read + Send + 'static>) -> impl Fn() -> Vec<u8> {
    let (done, output) = mpsc::channel();
    // Above the limit the pipe is closed, which ends the command.
    std::thread::spawn(move || done.send(text::read_to_limit(pipe?).ok()?).ok());
    move || output.recv_timeout(OUTPUT_TIMEOUT).unwrap_or_default()
}

/// Returns the password for the URL's hosts. Fails if the file is unreadable, has no matching
/// entry, or has different passwords for the hosts.
pub(super) fn password_from_passfile(path: &Path, url: &tokio_postgres::Config) -> Result<Vec<u8>> {
    let text = text::read(path, "postgres.url passfile")?;
    let user = url.get_user().unwrap_or_default();
    let database = url.get_dbname().unwrap_or(user);
    let ports = url.get_ports();
    let mut found = Vec::new();
    for (at, host) in url.get_hosts().iter().enumerate() {
        let host = match host {
            Host::Tcp(name) => name.clone(),
            Host::Unix(path) => path.display().to_string(),
        };
        let port = ports.get(at).or(ports.first()).unwrap_or(&5432).to_string();
        found.extend(
            text.lines()
                .find_map(|line| entry(line, [&host, &port, database, user])),
        );
    }
    found.dedup();
    let problem = match found.len() {
        0 => "no entry for this host, port, database and user",
        1 => return Ok(found.remove(0).into_bytes()),
        _ => {
            "different passwords for the listed hosts, but the worker needs the same password for all of them"
        }
    };
    Err(Error::usage(format!(
        "postgres.url: passfile {} has {problem}",
        path.display()
    )))
}

/// Returns the password from `~/.pgpass`. Like libpq, it ignores that file if other users have
/// access to it.
pub(super) fn password_from_pgpass(home: &Path, url: &tokio_postgres::Config) -> Option<Vec<u8>> {
    let path = home.join(".pgpass");
    let is_private = path.metadata().ok()?.permissions().mode() & 0o077 == 0;
    is_private.then(|| password_from_passfile(&path, url).ok())?
}

/// Returns the password in a line, if the line matches the wanted host, port, database and user.
fn entry(line: &str, wanted: [&str; 4]) -> Option<String> {
    let mut chars = line.trim_end_matches('\r').chars();
    for wanted in wanted {
        let is_wildcard = chars.as_str().starts_with("*:");
        let field = unescape_until(&mut chars, Some(':'));
        // In a password file, `localhost` also matches Unix sockets.
        if !(is_wildcard || field == wanted || (wanted.starts_with('/') && field == "localhost")) {
            return None;
        }
    }
    Some(unescape_until(&mut chars, None))
        .filter(|password| !password.is_empty() && !line.starts_with('#'))
}

/// Consumes and returns the text up to an unescaped `end`.
fn unescape_until(chars: &mut std::str::Chars<'_>, end: Option<char>) -> String {
    let mut plain = String::new();
    while let Some(c) = chars.next().filter(|c| Some(*c) != end) {
        plain.push(if c == '\\' {
            chars.next().unwrap_or(c)
        } else {
            c
        });
    }
    plain
}

/// The lifetime assumed for a token without an expiry claim. Some tokens are not JWTs, such as MSK
/// IAM tokens, which last 15 minutes.
const DEFAULT_LIFETIME_MS: i64 = 300_000;
/// The remaining lifetime above which the cached token is returned, and any refresh runs in the
/// background.
const MIN_REMAINING_MS: i64 = 10_000;

/// Provides OAUTHBEARER tokens. All Kafka clients of a configuration share one provider.
#[derive(Debug)]
pub struct TokenProvider {
    source: TokenSource,
    cache: Mutex<TokenCache>,
}

#[derive(Debug)]
pub(super) enum TokenSource {
    File(PathBuf),
    Command(SecretCommand),
}

#[derive(Debug, Default)]
struct TokenCache {
    token: Option<BearerToken>,
    /// Whether the token command is running in the background.
    is_renewing: bool,
}

#[derive(Debug, Clone)]
struct BearerToken {
    text: Secret,
    principal: String,
    fetched_ms: i64,
    expires_ms: i64,
}

/// The JWT claims (RFC 7519) that give a token's expiry and principal.
#[derive(Default, Deserialize)]
struct Claims {
    exp: Option<f64>,
    sub: Option<String>,
}

impl TokenProvider {
    pub(super) fn new(source: TokenSource) -> Arc<Self> {
        Arc::new(TokenProvider {
            source,
            cache: Mutex::default(),
        })
    }

    /// Returns an unexpired token. librdkafka asks again after 80% of the remaining lifetime, so
    /// the cached token may be returned once more while its replacement is being fetched.
    pub fn token(self: &Arc<Self>) -> Result<OAuthToken> {
        let token = match self.source {
            TokenSource::File(_) => self.source.fetch()?,
            TokenSource::Command(_) => self.cached()?,
        };
        Ok(OAuthToken {
            token: token.text.0,
            principal_name: token.principal,
            lifetime_ms: token.expires_ms,
        })
    }

    fn cached(self: &Arc<Self>) -> Result<BearerToken> {
        let mut cache = self.cache.lock();
        let now = now_ms();
        let Some(token) = cache
            .token
            .clone()
            .filter(|token| token.expires_ms - now > MIN_REMAINING_MS)
        else {
            // Hold the lock, so that other clients wait for this token instead of running the command too.
            return Ok(cache.token.insert(self.source.fetch()?).clone());
        };
        // A new client also calls this, so the cached token might be too recent to need a refresh.
        if !cache.is_renewing && now - token.fetched_ms > token.expires_ms - now {
            cache.is_renewing = true;
            let provider = Arc::clone(self);
            std::thread::spawn(move || provider.renew());
        }
        Ok(token)
    }

    fn renew(&self) {
        let renewed = self.source.fetch();
        let mut cache = self.cache.lock();
        cache.is_renewing = false;
        match renewed {
            Ok(token) => cache.token = Some(token),
            Err(e) => tracing::warn!("{}; using the previous token until it expires", e.line()),
        }
    }
}

impl TokenSource {
    fn fetch(&self) -> Result<BearerToken> {
        let (key, bytes) = match self {
            TokenSource::File(path) => {
                let key = "kafka.oauth_token_file";
                let failed = |e| {
                    Error::transient(format!("{key}: could not read {}", path.display()))
                        .with_source(e)
                };
                (key, text::read_limited(path).map_err(failed)?)
            }
            TokenSource::Command(command) => {
                let key = "kafka.oauth_token_command";
                (key, command.output(&[], key)?)
            }
        };
        let text = String::from_utf8_lossy(&bytes).trim().to_owned();
        // librdkafka would accept an invalid token (RFC 6750, b64token), and the broker would
        // disconnect without an error.
        if text.is_empty()
            || !text
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-._~+/=".contains(c))
        {
            let size = counted(text.len(), "byte");
            return Err(Error::transient(format!(
                "{key} did not provide a valid bearer token (got {size})"
            )));
        }
        let claims = claims(&text).unwrap_or_default();
        let fetched_ms = now_ms();
        let expires_ms = claims.exp.map_or(fetched_ms + DEFAULT_LIFETIME_MS, |exp| {
            (exp * 1000.0) as i64
        });
        if expires_ms <= fetched_ms {
            return Err(Error::transient(format!("{key} provided an expired token")));
        }
        Ok(BearerToken {
            text: Secret(text),
            principal: claims.sub.unwrap_or("outbox-tailer".to_owned()),
            fetched_ms,
            expires_ms,
        })
    }
}

fn now_ms() -> i64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64
}

fn claims(token: &str) -> Option<Claims> {
    let (payload, _signature) = token.split_once('.')?.1.split_once('.')?;
    let json = BASE64_URL_SAFE_NO_PAD.decode(payload.trim_end_matches('='));
    serde_json::from_slice(&json.ok()?).ok()
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn pgpass_is_used_only_if_it_is_private() {
        let home = std::env::temp_dir().join(format!("outbox-tailer-home-{}", std::process::id()));
        std::fs::create_dir_all(&home).unwrap();
        let (file, url) = (home.join(".pgpass"), "postgres://u@h/d".parse().unwrap());
        assert_eq!(password_from_pgpass(&home, &url), None);
        std::fs::write(&file, "other:*:*:*:y\nh:*:d:u:x\n").unwrap();
        for (mode, password) in [(0o600, Some(b"x".to_vec())), (0o640, None)] {
            std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(password_from_pgpass(&home, &url), password, "{mode:o}");
        }
        std::fs::remove_dir_all(home).unwrap();
    }

    #[test]
    fn a_line_applies_if_its_four_fields_match() {
        let of = |line: &str| entry(line, ["::1", "5432", "shop", "tailer"]);
        assert_eq!(
            of(r"\:\:1:5432:shop:tailer:a\:b\\c:d").as_deref(),
            Some(r"a:b\c:d")
        );
        assert_eq!(of("*:*:*:tailer:x\r").as_deref(), Some("x"));
        for line in [
            "",
            "# a:b:c:d:e",
            "*:5433:*:*:x",
            "*:*:*:other:x",
            "*:*:*:*:",
            "*:*:*:*",
        ] {
            assert_eq!(of(line), None, "{line}");
        }
        assert_eq!(
            entry("localhost:*:*:*:x", ["/run/postgresql", "1", "d", "u"]).as_deref(),
            Some("x")
        );
    }

    fn command(words: &[&str]) -> Arc<TokenProvider> {
        TokenProvider::new(TokenSource::Command(SecretCommand(
            words.iter().map(|word| (*word).to_owned()).collect(),
        )))
    }

    #[test]
    fn expiry_and_principal_come_from_the_jwt_claims() {
        // {"alg":"none"} . {"sub":"tailer","exp":4102444800}
        let jwt = "eyJhbGciOiJub25lIn0.eyJzdWIiOiJ0YWlsZXIiLCJleHAiOjQxMDI0NDQ4MDB9.";
        let token = command(&["echo", jwt]).token().unwrap();
        assert_eq!(
            (&*token.token, &*token.principal_name, token.lifetime_ms),
            (jwt, "tailer", 4_102_444_800_000)
        );
        // A token that is not a JWT gets the default lifetime.
        let token = command(&["echo", "aHR0cHM6Ly9rYWZrYQ=="]).token().unwrap();
        let left = token.lifetime_ms - now_ms();
        assert!(
            token.principal_name == "outbox-tailer" && (290_000..=300_000).contains(&left),
            "{left}"
        );
    }

    #[test]
    fn failures_to_get_a_token_are_explained() {
        let error_line =
            |tokens: Arc<TokenProvider>| tokens.token().map(|_| ()).unwrap_err().line();
        assert!(
            error_line(command(&["/nowhere/signer"])).contains("could not run /nowhere/signer")
        );
        assert!(
            error_line(command(&["ls", "/nowhere"]))
                .contains("ls failed with exit status: 2; --log debug")
        );
        assert!(error_line(command(&["true"])).contains("valid bearer token (got 0 bytes)"));
        assert!(
            error_line(command(&["echo", "not a token"]))
                .contains("valid bearer token (got 11 bytes)")
        );
        // {"exp":1}
        assert!(error_line(command(&["echo", "e30.eyJleHAiOjF9."])).contains("expired token"));
        let file = TokenProvider::new(TokenSource::File("/nowhere/token".into()));
        assert!(error_line(file).contains("kafka.oauth_token_file: could not read /nowhere/token"));
    }
}
