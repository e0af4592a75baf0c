//! The configuration and callbacks that all Kafka clients share.
//!
//! - [`broker_errors`]: reduces librdkafka's connection errors to one cause and a hint.
//! - `bootstrap`: keeps new clients away from a fenced broker.
//! - [`certificate`]: detects a renewed client certificate. `keystore`: recognizes one in Java's format.

pub(super) mod bootstrap;
pub(crate) mod broker_errors;
pub(crate) mod certificate;
pub(super) mod keystore;

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::client::OAuthToken;
use rdkafka::config::{ClientConfig, RDKafkaLogLevel};
use rdkafka::consumer::ConsumerContext;
use rdkafka::error::KafkaError;
use rdkafka::{ClientContext, Statistics};

use self::broker_errors::{BrokerErrors, is_login_rejected};
use self::keystore::java_keystore;
use super::producer::statistics::{Connection, ProducerStatistics};
use crate::config::KafkaConfig;
use crate::config::TokenProvider;
use crate::core::Diagnostic;
use crate::error::{Error, Result};

/// The timeout of one request to the brokers.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a client waits before it repeats a rejected login.
pub(super) const REJECTED_LOGIN_PAUSE: Duration = Duration::from_secs(8);

/// Why a producer stops. The next session compares the cluster id with the recorded one, and halts.
pub(super) const OTHER_CLUSTER: &str =
    "a broker belongs to another Kafka cluster than at the start of the stream";

/// The property that makes a client return to the bootstrap servers when all its brokers are down.
pub(super) const RECOVERY_STRATEGY: &str = "metadata.recovery.strategy";

/// Returns the base client configuration with `[kafka.properties]` applied. Fails if a property
/// is invalid, the login is incomplete, or the password file is unreadable.
pub(crate) fn with_properties(kafka: &KafkaConfig) -> Result<ClientConfig> {
    let mut config = ClientConfig::new();
    config
        .set("bootstrap.servers", &kafka.brokers)
        .set("client.id", "outbox-tailer")
        .set("socket.keepalive.enable", "true")
        .set("allow.auto.create.topics", "false");
    if let Some(healthy) = bootstrap::healthy(kafka) {
        // This list becomes outdated, so a client that loses its brokers must be replaced.
        config
            .set("bootstrap.servers", healthy)
            .set(RECOVERY_STRATEGY, "none");
    }
    // librdkafka refuses to create a client whose linger.ms exceeds a nonzero message.timeout.ms.
    config.set("message.timeout.ms", "0");
    // Reconnect quickly at first, so that a broker's restart costs little.
    // After a rejected login, try only once per `REQUEST_TIMEOUT`: librdkafka's jitter subtracts at
    // most a quarter. A client that bootstraps again forgets its backoff, so turn that off.
    let (first_ms, max_ms) = if is_login_rejected() {
        config.set(RECOVERY_STRATEGY, "none");
        let pause_ms = REJECTED_LOGIN_PAUSE.as_millis();
        (pause_ms, pause_ms)
    } else {
        (50, 2000)
    };
    config
        .set("reconnect.backoff.ms", first_ms.to_string())
        .set("reconnect.backoff.max.ms", max_ms.to_string());
    kafka.check_rejected_properties()?;
    kafka.check_login()?;
    if let Some(password) = kafka.sasl_password()? {
        config.set("sasl.password", password.reveal());
    }
    // librdkafka logs a disconnect, the symptom of a wrong security.protocol, only at level Info.
    config.set_log_level(RDKafkaLogLevel::Info);
    config.extend(kafka.properties.clone());
    Ok(config)
}

/// Has librdkafka validate the name and the value of each property. Reads no password.
pub(crate) fn check_properties(kafka: &KafkaConfig) -> Result<()> {
    kafka.check_rejected_properties()?;
    ClientConfig::from_iter(kafka.properties.clone())
        .create_native_config()
        .map(drop)
        .map_err(|e| property_error(kafka, e))
}

pub(crate) fn property_error(kafka: &KafkaConfig, e: KafkaError) -> Error {
    match e {
        // The value is omitted because it may be a secret.
        KafkaError::ClientConfig(_, reason, name, _) => Error::usage(format!(
            "kafka.properties: {name}: {}",
            reason.trim()
        ))
        .with_hint(
            "correct or remove that property in [kafka.properties], which takes librdkafka's names",
        ),
        other => Error::usage(java_keystore(kafka, &other.to_string()).unwrap_or_else(|| {
            Diagnostic::new("could not create a Kafka client")
                .with_detail(other)
                .with_hint("correct [kafka.properties]")
        })),
    }
}

/// What a client's callbacks have learned from its errors and its latest statistics.
#[derive(Default)]
pub(crate) struct ClientState {
    pub broker_errors: BrokerErrors,
    pub(super) statistics: Mutex<ProducerStatistics>,
    /// The open connections, by the broker's id.
    pub(super) connected: Mutex<BTreeMap<i32, Connection>>,
    is_other_cluster: AtomicBool,
}

impl ClientState {
    /// Returns whether the cluster id in the client's metadata has ever changed.
    pub(super) fn is_other_cluster(&self) -> bool {
        self.is_other_cluster.load(Ordering::Relaxed)
    }
}

/// The context of a Kafka client. `D` receives a producer's delivery reports.
pub(crate) struct ErrorContext<D = ()> {
    /// It is shared, because a `FutureProducer` does not expose its context.
    pub(super) state: Arc<ClientState>,
    pub(super) deliveries: D,
    tokens: Option<Arc<TokenProvider>>,
}

impl<D: Default> ErrorContext<D> {
    pub(crate) fn new(kafka: &KafkaConfig) -> Self {
        ErrorContext {
            state: Arc::new(ClientState {
                broker_errors: BrokerErrors::new(kafka),
                ..ClientState::default()
            }),
            deliveries: D::default(),
            tokens: kafka.tokens.clone(),
        }
    }
}

impl<D> Deref for ErrorContext<D> {
    type Target = ClientState;

    fn deref(&self) -> &ClientState {
        &self.state
    }
}

impl<D: Send + Sync> ClientContext for ErrorContext<D> {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        // librdkafka only warns of a new id (`rd_kafka_parse_Metadata0`). Polling for the id instead
        // would leak it each time (`fetch_cluster_id` in the `rdkafka` crate).
        if matches!((level, facility), (RDKafkaLogLevel::Warning, "CLUSTERID")) {
            self.is_other_cluster.store(true, Ordering::Relaxed);
        }
        self.broker_errors.log(level, facility, message);
    }

    fn stats(&self, statistics: Statistics) {
        self.broker_errors.statistics(&statistics);
        *self.statistics.lock() = ProducerStatistics::of(&statistics);
        let mut connected = self.connected.lock();
        *connected = Connection::all(&statistics, &connected);
    }

    fn error(&self, error: KafkaError, reason: &str) {
        self.broker_errors.error(&error, reason);
    }

    /// librdkafka asks for a token when most of the previous token's lifetime has passed.
    fn generate_oauth_token(
        &self,
        _: Option<&str>,
    ) -> Result<OAuthToken, Box<dyn std::error::Error>> {
        let none = "no OAuth token source is configured; set kafka.oauth_token_file, kafka.oauth_token_command or sasl.oauthbearer.method = \"oidc\"";
        Ok(self.tokens.as_ref().ok_or(none)?.token()?)
    }
}

impl ConsumerContext for ErrorContext {}

/// A librdkafka client that is never destroyed on the runtime's thread, because that blocks.
pub(crate) struct Detached<T: Send + 'static>(Option<T>);

impl<T: Send> Detached<T> {
    pub(crate) fn new(kafka: &KafkaConfig, created: Result<T, KafkaError>) -> Result<Self> {
        let client = created.map_err(|e| property_error(kafka, e))?;
        Ok(Detached(Some(client)))
    }
}

impl<T: Send> Deref for Detached<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("only `drop` takes the client")
    }
}

impl<T: Send> Drop for Detached<T> {
    fn drop(&mut self) {
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let client = self.0.take();
            runtime.spawn_blocking(move || drop(client));
        }
    }
}
