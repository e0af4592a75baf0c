//! What every client of ours begins with, whoever made it.

use std::sync::Arc;

use rdkafka::admin::AdminClient;
use rdkafka::client::{DefaultClientContext, OAuthToken};
use rdkafka::config::{ClientConfig, RDKafkaLogLevel};
use rdkafka::consumer::ConsumerContext;
use rdkafka::error::KafkaError;
use rdkafka::{ClientContext, Statistics};

use super::heard::{Heard, is_login_rejected};
use super::lost::Lost;
use super::offsets::Offsets;
use crate::config::Kafka;
use crate::config::token::Tokens;
use crate::core::Diagnostic;
use crate::error::{Error, Kind, Result};

/// Ours, without the operator's properties.
///
/// # Errors
/// When the password file cannot be read.
pub(crate) fn client_config(kafka: &Kafka) -> Result<ClientConfig> {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", &kafka.brokers).set("client.id", "outbox-tailer");
    config.set("socket.keepalive.enable", "true").set("allow.auto.create.topics", "false");
    // A client whose linger.ms is larger than this would not be made at all.
    config.set("message.timeout.ms", "0");
    // Reconnect quickly at first, so that a broker's restart costs little.
    // After a rejected login, try only once within `ASK_TIMEOUT`: librdkafka's jitter takes off at most a quarter.
    let (first_ms, max_ms) = if is_login_rejected() { ("8000", "8000") } else { ("50", "2000") };
    config.set("reconnect.backoff.ms", first_ms).set("reconnect.backoff.max.ms", max_ms);
    if let Some(password) = kafka.sasl_password()? {
        // librdkafka would refuse to create the client, without naming the file.
        if let Some(file) = kafka.empty_password_file().filter(|_| needs_password(kafka)) {
            let empty = format!("kafka.sasl_password_file {} is empty", file.display());
            let diagnostic = Diagnostic::new("could not authenticate to Kafka").with_detail(empty);
            return Err(Error::mistake(diagnostic.with_hint("write the password into that file")));
        }
        config.set("sasl.password", password.reveal());
    }
    // That a broker hangs up, which a wrong protocol looks like, is said in passing.
    config.set_log_level(RDKafkaLogLevel::Info);
    Ok(config)
}

/// Returns whether the login uses SASL with PLAIN or SCRAM.
fn needs_password(kafka: &Kafka) -> bool {
    let starts = |name: &str, prefix: &str| {
        kafka.properties.get(name).is_some_and(|value| value.to_ascii_uppercase().starts_with(prefix))
    };
    starts("security.protocol", "SASL")
        && (starts("sasl.mechanism", "PLAIN") || starts("sasl.mechanism", "SCRAM"))
}

/// With the operator's properties.
///
/// # Errors
/// When the password file cannot be read.
pub(crate) fn with_properties(kafka: &Kafka) -> Result<ClientConfig> {
    let mut config = client_config(kafka)?;
    for (name, value) in &kafka.properties {
        config.set(name, value);
    }
    Ok(config)
}

/// What librdkafka says of the operator's properties, without a client.
///
/// # Errors
/// A mistake for the first that it refuses.
pub(crate) fn check_properties(kafka: &Kafka) -> Result<()> {
    with_properties(kafka)?.create_native_config().map(drop).map_err(property_error)
}

pub(crate) fn property_error(e: KafkaError) -> Error {
    let text = match &e {
        // Without the value, which may be a secret.
        KafkaError::ClientConfig(_, reason, name, _) => {
            format!("kafka.properties: {name}: {}", reason.trim())
        }
        other => format!("kafka: {other}"),
    };
    Error::new(Kind::Mistake, text)
}

/// What a client hears, and where it gets its tokens.
#[derive(Default)]
pub struct Ears {
    pub heard: Heard,
    pub lost: Arc<Lost>,
    pub offsets: Arc<Offsets>,
    tokens: Option<Arc<Tokens>>,
}

impl Ears {
    pub fn of(kafka: &Kafka) -> Self {
        Ears { heard: Heard::of(&kafka.brokers), tokens: kafka.tokens.clone(), ..Ears::default() }
    }

    /// For librdkafka, which asks whenever most of the last token's time is over.
    ///
    /// # Errors
    /// Why there is none.
    pub fn token(&self) -> std::result::Result<OAuthToken, Box<dyn std::error::Error>> {
        let none = "no OAuth token source is configured; set kafka.oauth_token_file, kafka.oauth_token_command or sasl.oauthbearer.method = \"oidc\"";
        Ok(self.tokens.as_ref().ok_or(none)?.token()?)
    }
}

/// For clients of which only the results count.
pub struct Quiet(pub Ears);

impl ClientContext for Quiet {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        self.0.heard.log(level, facility, message);
    }

    fn stats(&self, statistics: Statistics) {
        self.0.lost.hear(&statistics);
    }

    fn error(&self, error: KafkaError, reason: &str) {
        self.0.heard.error(&error, reason);
    }

    fn generate_oauth_token(
        &self,
        _: Option<&str>,
    ) -> std::result::Result<OAuthToken, Box<dyn std::error::Error>> {
        self.0.token()
    }
}

impl ConsumerContext for Quiet {}

/// For topics and their settings, with the operator's properties. rdkafka never polls such a client, so it gets no
/// token from a file or a command (librdkafka's OIDC has a thread of its own).
///
/// # Errors
/// A mistake for a property that librdkafka refuses.
pub(crate) fn admin(kafka: &Kafka) -> Result<AdminClient<DefaultClientContext>> {
    with_properties(kafka)?.create().map_err(property_error)
}
