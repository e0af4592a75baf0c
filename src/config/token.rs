//! Provides OAUTHBEARER tokens from a file or a command, and refreshes them before they expire.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use parking_lot::Mutex;
use rdkafka::client::OAuthToken;
use serde::Deserialize;

use super::secret::{Secret, SecretCommand};
use super::text::read_limited;
use crate::core::plural::counted;
use crate::error::{Error, Result};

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
                (key, read_limited(path).map_err(failed)?)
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
                .contains("ls failed with exit status: 2: ls: ")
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
