//! The `[schema_registry]` section.

use std::path::PathBuf;
use std::time::Duration;

use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use serde::Deserialize;

use super::http_url::HttpUrl;
use super::secret::{Secret, read_secret};
use super::validation::{millis, reject_if, reject_with_hint, reject_zero, usage_error};
use crate::error::{Error, Result};

const MIN_REFRESH_INTERVAL_MS: u128 = 100;

/// The settings for a schema registry that has Confluent's REST API.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RegistryConfig {
    url: String,
    user: Option<String>,
    password: Option<Secret>,
    pub(super) password_file: Option<PathBuf>,
    token: Option<Secret>,
    pub(super) token_file: Option<PathBuf>,
    /// The key `headers`. Validation takes it, because `Debug` would print its values.
    #[serde(rename = "headers")]
    header_table: Option<toml::Value>,
    pub(crate) tls_ca_file: Option<PathBuf>,
    tls_certificate_file: Option<PathBuf>,
    tls_key_file: Option<PathBuf>,
    /// The time limit of one request to one instance.
    #[serde(rename = "timeout_ms", deserialize_with = "millis")]
    pub timeout: Duration,
    /// The pause between two requests for the latest version of a subject.
    #[serde(rename = "refresh_interval_ms", deserialize_with = "millis")]
    pub refresh_interval: Duration,
    /// Whether a key whose schema is `bytes` begins with its length. `None` keeps what the slot has used.
    pub(crate) key_length_prefix: Option<bool>,
    /// Whether the application already encrypts the fields that a schema's rules select.
    pub(crate) application_encrypts: bool,

    /// The instances of the registry. There is at least one.
    #[serde(skip)]
    pub(crate) urls: Vec<HttpUrl>,
    /// The extra headers of each request. They are marked as sensitive, so `Debug` hides their values.
    #[serde(skip)]
    pub(crate) headers: HeaderMap,
    /// The files of the client's certificate and of its key.
    #[serde(skip)]
    pub(crate) tls_identity: Option<(PathBuf, PathBuf)>,
}

impl RegistryConfig {
    /// Returns `None` if no URL is set.
    pub(super) fn validate(mut self) -> Result<Option<Self>> {
        reject_zero(self.timeout, "schema_registry.timeout_ms")?;
        let refresh_ms = self.refresh_interval.as_millis();
        reject_if(
            refresh_ms < MIN_REFRESH_INTERVAL_MS,
            format!(
                "schema_registry.refresh_interval_ms = {refresh_ms}: must be at least {MIN_REFRESH_INTERVAL_MS}"
            ),
        )?;
        if self.url.trim().is_empty() {
            return Ok(None);
        }
        reject_with_hint(
            self.url.contains('@'),
            "schema_registry.url must not contain credentials",
            "set schema_registry.user and schema_registry.password instead",
        )?;
        // The error does not quote the URL, because it might contain a password.
        let urls: Option<_> = self.url.split(',').map(HttpUrl::parse).collect();
        self.urls = urls.ok_or(usage_error(
            "schema_registry.url is not an HTTP or HTTPS URL without a query",
            r#"write a URL such as "https://registry.example.com:8081""#,
        ))?;
        self.user.take_if(|user| user.is_empty());
        if let Some(problem) = self.conflict() {
            return Err(Error::usage(format!("schema_registry: {problem}")));
        }
        if let Some(table) = self.header_table.take() {
            self.headers = headers(&table).map_err(|problem| {
                usage_error(
                    format!("schema_registry.headers {problem}"),
                    r#"write headers = { target-sr-cluster = "lsrc-123" }"#,
                )
            })?;
        }
        self.tls_identity = self
            .tls_certificate_file
            .take()
            .zip(self.tls_key_file.take());
        Ok(Some(self))
    }

    /// Returns why the credentials or the TLS settings do not go together.
    fn conflict(&self) -> Option<&str> {
        let passwords = self.password.iter().len() + self.password_file.iter().len();
        let tokens = self.token.iter().len() + self.token_file.iter().len();
        let has_certificate = self.tls_certificate_file.is_some();
        Some(if passwords + tokens > 1 {
            "set only one of password, password_file, token and token_file"
        } else if self.user.is_some() != (passwords == 1) {
            "basic authentication requires both user and either password or password_file"
        } else if self.user.as_ref().is_some_and(|user| user.contains(':')) {
            // RFC 7617, section 2.
            "user must not contain a colon; put the part after it in password"
        } else if has_certificate != self.tls_key_file.is_some() {
            "tls_certificate_file and tls_key_file must be set together"
        } else if (has_certificate || self.tls_ca_file.is_some())
            && self.urls.iter().any(|url| !url.uses_tls)
        {
            "the TLS files require that every url begins with https://"
        } else {
            return None;
        })
    }

    pub(crate) fn has_credentials(&self) -> bool {
        self.user.is_some() || self.token.is_some() || self.token_file.is_some()
    }

    /// Returns the value of the `Authorization` header. Each call reads the secret's file again.
    pub(crate) fn authorization(&self) -> Result<Option<Secret>> {
        let Some(user) = &self.user else {
            let token = read_secret(&self.token, &self.token_file, "schema_registry.token_file")?;
            return Ok(token.map(|token| Secret(format!("Bearer {}", token.0.trim()))));
        };
        let password = read_secret(
            &self.password,
            &self.password_file,
            "schema_registry.password_file",
        )?;
        let pair = format!("{user}:{}", password.as_ref().map_or("", Secret::reveal));
        let encoded = openssl::base64::encode_block(pair.as_bytes());
        Ok(Some(Secret(format!("Basic {encoded}"))))
    }
}

/// Validates `headers`. Errors quote nothing but a valid name, because the rest might be a secret.
fn headers(table: &toml::Value) -> Result<HeaderMap, String> {
    let mut headers = HeaderMap::new();
    for (name, value) in table.as_table().ok_or("is not a table")? {
        let name = HeaderName::try_from(name).or(Err("has an invalid name"))?;
        let value = value.as_str().and_then(|text| text.parse().ok());
        let mut value: HeaderValue = value.ok_or(format!("needs one line of text for {name}"))?;
        value.set_sensitive(true);
        if let "authorization" | "connection" | "content-length" | "host" | "transfer-encoding" =
            name.as_str()
        {
            return Err(format!("cannot set {name}"));
        }
        if !matches!(headers.try_insert(&name, value), Ok(None)) {
            return Err(format!("has {name} twice, or too many entries"));
        }
    }
    Ok(headers)
}

#[cfg(test)]
mod tests {
    use super::super::tests::{BASE, error_of, with};

    fn file(keys: &str) -> String {
        format!("{BASE}[schema_registry]\n{keys}")
    }

    #[test]
    fn urls_may_have_a_port_a_path_and_an_ipv6_address() {
        assert!(with(BASE, &[]).unwrap().schema_registry.is_none());
        let keys = "url = 'https://r/apis/ccompat/v7/, http://[::1]:8081'";
        let config = with(&file(keys), &[]).unwrap().schema_registry.unwrap();
        assert_eq!(
            Vec::from_iter(config.urls.iter().map(ToString::to_string)).join(", "),
            "https://r/apis/ccompat/v7, http://[::1]:8081"
        );
        let hosts = Vec::from_iter(config.urls.iter().map(|url| (&*url.host, url.port)));
        assert_eq!(hosts, [("r", 443), ("::1", 8081)]);
    }

    #[test]
    fn invalid_settings_are_rejected_without_showing_a_secret() {
        for (keys, expected) in [
            ("url = 'r:8081'", "not an HTTP or HTTPS URL"),
            ("url = 'http://r:S3cr3t'", "not an HTTP or HTTPS URL"),
            ("url = 'http://r:70000'", "not an HTTP or HTTPS URL"),
            ("url = 'http://r/?key=S3cr3t'", "without a query"),
            ("url = 'http://u:S3cr3t,@r'", "must not contain credentials"),
            ("url = 'http://r'\npassword = 'S3cr3t'", "requires both"),
            ("url = 'http://r'\nuser = 'u'\ntoken = 't'", "requires both"),
            (
                "url = 'http://r'\nuser = 'u:S3cr3t'\npassword = ''",
                "colon",
            ),
            (
                "url = 'http://r'\ntoken = 't'\ntoken_file = 'f'",
                "only one",
            ),
            ("url = 'https://r'\ntls_key_file = 'f'", "set together"),
            ("url = 'http://r'\ntls_ca_file = 'f'", "https://"),
            ("url = 'http://r'\nheaders = 'a: S3cr3t'", "not a table"),
            ("url = 'http://r'\nheaders.'a: S3cr3t' = ''", "invalid name"),
            ("url = 'http://r'\nheaders.a = \"S3cr3t\\n\"", "one line"),
            ("url = 'http://r'\nheaders.a = ['S3cr3t']", "one line"),
            ("url = 'http://r'\nheaders.Host = 'S3cr3t'", "cannot set"),
            ("url = 'http://r'\nheaders = { a = '', A = '' }", "twice"),
            ("refresh_interval_ms = 99", "at least 100"),
            ("timeout_ms = 0", "at least 1"),
        ] {
            let message = error_of(&file(keys), &[]);
            assert!(
                message.contains(expected) && !message.contains("S3cr3t"),
                "{keys}: {message}"
            );
        }
    }

    #[test]
    fn a_variable_replaces_the_password_file() {
        let keys = "url = 'http://r'\nuser = 'Aladdin'\npassword_file = '/no/file'";
        let env = [
            ("OUTBOX_TAILER_SCHEMA_REGISTRY_PASSWORD", "open sesame"),
            (
                "OUTBOX_TAILER_SCHEMA_REGISTRY_HEADERS",
                "{ X-Key = 'sesame' }",
            ),
        ];
        let config = with(&file(keys), &env).unwrap().schema_registry.unwrap();
        let header = config.authorization().unwrap().unwrap();
        assert_eq!(header.reveal(), "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==");
        assert_eq!(config.headers["x-key"], "sesame");
        assert!(!format!("{config:?}").contains("sesame"));
    }
}
