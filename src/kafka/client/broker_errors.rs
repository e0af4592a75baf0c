//! Collects librdkafka's connection errors and reduces them to one cause, with a hint for the
//! operator. The built-in sender's failures get the same words.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use rdkafka::Statistics;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::error::KafkaError;
use rdkafka::error::RDKafkaErrorCode::{
    AllBrokersDown, Authentication, BrokerTransportFailure, DestroyBroker, GaplessGuarantee,
    OperationTimedOut, Resolve, SSL, UnknownPartition,
};

use self::ConnectionFailureKind::{Advertised, Dns, Login, Protocol, Timeout, Tls, Unreachable};
use crate::config::{KafkaConfig, likely_mistake};
use crate::core::{Diagnostic, Step};
use crate::error::Error;

/// How long a connection error counts as current. librdkafka repeats an identical error only after
/// 30 s (`rd_kafka_broker_set_error`).
const ERROR_LIFETIME: Duration = Duration::from_secs(35);
const NO_RESPONSE: &str = "no broker responded in time";
const TIMEOUT_HINT: &str =
    "check whether the broker is overloaded or frozen, or blocked by a firewall";
pub(in crate::kafka) const RAISE_CONNECTION_LIMIT: &str = "raise the limit on connections, such as the broker's max.connections.per.ip, or that of a firewall or load balancer";

/// The latest connection error of each broker, keyed by librdkafka's name for it (`host:port/id` or
/// `host:port/bootstrap`).
#[derive(Default)]
pub(crate) struct BrokerErrors {
    /// The bootstrap servers, from `kafka.brokers`.
    brokers: String,
    /// What looks wrong with the SASL password, if anything does.
    password_mistake: Option<&'static str>,
    lines: Mutex<BTreeMap<String, (Instant, String)>>,
    /// Notified when `lines` gets an error.
    recorded: Condvar,
    /// When a broker last throttled this client because of a quota, and for how long.
    throttle: Mutex<Option<(Instant, Duration)>>,
    /// The first topic that a Kafka transaction could not add for lack of the Write ACL.
    pub(in crate::kafka) denied_topic: OnceLock<String>,
    /// Whether errors other than connection errors are logged as warnings. No caller would report
    /// them.
    warns: AtomicBool,
}

/// The reason why Kafka is unreachable, with the steps that resolve it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConnectionFailure {
    pub kind: ConnectionFailureKind,
    /// A description of the problem, including librdkafka's error text.
    description: String,
    steps: Vec<Step>,
    /// The brokers that do not answer, if others might.
    silent: Vec<String>,
}

/// The kinds of connection failure. If several brokers fail differently, the earliest variant is
/// reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ConnectionFailureKind {
    Login,
    Tls,
    Protocol,
    /// The bootstrap server answers, but advertises a broker address that is unreachable.
    Advertised,
    Dns,
    Unreachable,
    Timeout,
}

/// What a client has observed of a failed connection.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(in crate::kafka) enum Symptom {
    /// The broker has closed a connection that worked.
    Closed,
    /// The broker has closed a new connection.
    HangsUp,
    OtherProtocol,
    /// The broker lacks a request that the built-in sender needs.
    Unsupported,
    NoCredentials,
    LoginRejected,
    CertificateRejected,
    CertificateUnverified,
    Tls,
    Unresolved,
    Refused,
    Silent,
}

impl Symptom {
    /// Recognizes the text of an OpenSSL error.
    pub(in crate::kafka) fn of_tls(reason: &str) -> Option<Self> {
        let mentions = |texts: &[&str]| texts.iter().any(|text| reason.contains(text));
        // An alert comes from the peer (RFC 8446, 6.2).
        if mentions(&[
            "alert certificate",
            "alert bad certificate",
            "alert unknown ca",
        ]) {
            Some(Symptom::CertificateRejected)
        } else if mentions(&["certificate verify failed"]) {
            Some(Symptom::CertificateUnverified)
        } else if mentions(&NOT_TLS) {
            Some(Symptom::OtherProtocol)
        } else {
            (!mentions(&["imed out"]) && mentions(&["SSL", "certificate"])).then_some(Symptom::Tls)
        }
    }
}

/// What OpenSSL says about a peer that does not speak TLS.
const NOT_TLS: [&str; 2] = ["wrong version number", "packet length too long"];

/// When a broker last rejected the login of any client of this process.
static LAST_REJECTION: Mutex<Option<Instant>> = Mutex::new(None);

/// Returns whether a broker has recently rejected the login of any client of this process.
pub(crate) fn is_login_rejected() -> bool {
    LAST_REJECTION
        .lock()
        .is_some_and(|at| at.elapsed() < ERROR_LIFETIME)
}

/// Returns whether a request failed because it reached no broker. Once all brokers are down,
/// librdkafka forgets them and bootstraps again, which fails the requests for their partitions with
/// one of the last two codes (`rd_kafka_rebootstrap_tmr_cb`).
pub(in crate::kafka) fn is_connection_error(error: &KafkaError) -> bool {
    matches!(
        error.rdkafka_error_code(),
        Some(
            AllBrokersDown
                | BrokerTransportFailure
                | OperationTimedOut
                | Resolve
                | DestroyBroker
                | UnknownPartition
        )
    )
}

impl ConnectionFailureKind {
    fn with(self, description: String, hint: &str) -> ConnectionFailure {
        ConnectionFailure {
            kind: self,
            description,
            steps: vec![Step::new(hint)],
            silent: Vec::new(),
        }
    }
}

impl ConnectionFailure {
    /// Adds this failure to `problem`, as its detail and its steps.
    pub(crate) fn explain(self, problem: impl Into<Diagnostic>) -> Diagnostic {
        let problem = problem.into().with_detail(self.description);
        problem.with_steps(self.steps)
    }

    /// Attributes this failure to a broker instead of the whole cluster.
    pub(in crate::kafka) fn at(mut self, broker: i32, address: Option<&str>) -> Self {
        self.silent.push(match address {
            Some(address) => format!("broker {broker} ({address})"),
            None => format!("broker {broker}"),
        });
        if self.description == NO_RESPONSE {
            self.description = "a request was not answered in time".to_owned();
        }
        self
    }

    /// Reports that Kafka does not answer. It names the silent brokers if they are known, and otherwise `brokers`.
    pub(crate) fn no_answer(self, brokers: &str) -> Diagnostic {
        let place = match self.silent.is_empty() {
            true => brokers.to_owned(),
            false => self.silent.join(", "),
        };
        self.explain(format!("no answer from Kafka at {place}"))
    }

    pub(crate) fn into_error(self, message: String) -> Error {
        Error::transient(self.explain(message))
    }

    fn or(mut self, step: impl Into<Step>) -> Self {
        self.steps.push(step.into());
        self
    }
}

impl BrokerErrors {
    pub(crate) fn new(kafka: &KafkaConfig) -> Self {
        let password = kafka.sasl_password().ok().flatten();
        BrokerErrors {
            brokers: kafka.brokers.clone(),
            password_mistake: password.and_then(|text| likely_mistake(text.reveal().as_bytes())),
            ..BrokerErrors::default()
        }
    }

    /// Starts logging errors as warnings. Until then the caller of a failed request reports them.
    pub(crate) fn enable_warnings(&self) {
        self.warns.store(true, Ordering::Relaxed);
    }

    /// Handles a line of librdkafka's log. Connection errors are only recorded, and reported when a
    /// request fails: an outage causes several per second, and closing an idle connection looks the
    /// same.
    pub(crate) fn log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        use RDKafkaLogLevel::{Alert, Critical, Emerg, Error};
        // FATAL is also passed to the error callback.
        const CONNECTION_FACILITIES: &[&str] = &[
            "FAIL",
            "ERROR",
            "SSL",
            "SSLCERTVRFY",
            "SASLREFRESH",
            "APIVERSION",
            "FATAL",
        ];
        if facility == "FAIL" {
            self.record(message);
        }
        // The records of that transaction are only reported as purged (`rd_kafka_txn_handle_AddPartitionsToTxn`).
        if facility == "ADDPARTS"
            && message.ends_with("Topic authorization failed")
            && let Some(topic) = message.split('"').nth(1)
        {
            let _ = self.denied_topic.set(topic.to_owned());
        }
        // The session reports a denied transaction itself.
        let is_serious =
            matches!(level, Emerg | Alert | Critical | Error) && self.denied_topic.get().is_none();
        if is_serious
            && !CONNECTION_FACILITIES.contains(&facility)
            && self.warns.load(Ordering::Relaxed)
        {
            tracing::warn!(facility, message, "librdkafka");
        } else {
            tracing::debug!(?level, facility, message, "librdkafka");
        }
    }

    /// Handles an error from librdkafka's error callback.
    pub(crate) fn error(&self, error: &KafkaError, reason: &str) {
        match error.rdkafka_error_code() {
            // These follow from another failure, whose own error or delivery report gives the
            // cause.
            Some(AllBrokersDown | GaplessGuarantee) => {}
            Some(Authentication | BrokerTransportFailure | OperationTimedOut | Resolve | SSL) => {
                self.record(reason);
            }
            _ if self.warns.load(Ordering::Relaxed) => {
                tracing::warn!(%error, reason, "Kafka");
                return;
            }
            _ => {}
        }
        tracing::debug!(%error, reason, "Kafka");
    }

    /// Records a connection error of the form `[thrd:NAME]: BROKER: REASON (after 3ms in state
    /// CONNECT)`.
    fn record(&self, message: &str) {
        let message = match message.split_once("]: ") {
            Some((thread, rest)) if thread.starts_with("[thrd:") => rest,
            _ => message,
        };
        // Some errors, such as a missing OAuth token, name no broker. A coordinator has its own
        // connection.
        let of_broker = message
            .split_once(": ")
            .filter(|(broker, _)| broker.contains('/') || COORDINATORS.contains(broker));
        let (broker, reason) = of_broker.unwrap_or(("", message));
        let broker = broker
            .split_once("://")
            .map_or(broker, |(_, broker)| broker);
        if !broker.is_empty() && self.classify(broker, reason).kind == Login {
            *LAST_REJECTION.lock() = Some(Instant::now());
        }
        self.lines
            .lock()
            .insert(broker.to_owned(), (Instant::now(), reason.to_owned()));
        self.recorded.notify_all();
    }

    /// Blocks until a current connection error is recorded, or until `deadline`.
    pub(in crate::kafka) fn wait_for_error(&self, deadline: Instant) {
        self.recorded.wait_while_until(
            &mut self.lines.lock(),
            |lines| lines.values().all(|(at, _)| at.elapsed() >= ERROR_LIFETIME),
            deadline,
        );
    }

    /// Returns librdkafka's text of the last connection error.
    pub(in crate::kafka) fn latest(&self) -> Option<String> {
        let lines = self.lines.lock();
        let (_, reason) = lines.values().max_by_key(|(at, _)| *at)?;
        let without_state = reason.rsplit_once(" (after ");
        Some(
            without_state
                .map_or(&**reason, |(reason, _)| reason)
                .to_owned(),
        )
    }

    /// Returns whether a connection to this broker has failed recently.
    pub(crate) fn has_recent_error(&self, broker: i32) -> bool {
        let id = format!("/{broker}");
        self.lines
            .lock()
            .iter()
            .any(|(name, (at, _))| name.ends_with(&id) && at.elapsed() < ERROR_LIFETIME)
    }

    /// Records quota throttling from librdkafka's statistics (STATISTICS.md: `throttle`, in
    /// milliseconds).
    pub(crate) fn statistics(&self, statistics: &Statistics) {
        let throttles = statistics
            .brokers
            .values()
            .filter_map(|broker| broker.throttle.as_ref());
        let ms = throttles.map(|throttle| throttle.max).fold(0, i64::max);
        self.throttled(Duration::from_millis(ms as u64));
    }

    /// Records the pause that a broker has announced, if there is one.
    pub(in crate::kafka) fn throttled(&self, pause: Duration) {
        if !pause.is_zero() {
            *self.throttle.lock() = Some((Instant::now(), pause));
        }
    }

    /// Describes the quota that has recently throttled this client, if one has.
    pub(in crate::kafka) fn throttling(&self) -> Option<ConnectionFailure> {
        let (at, pause) = (*self.throttle.lock())?;
        let description = format!(
            "a Kafka quota is throttling this client for up to {:.1} s at a time",
            pause.as_secs_f64()
        );
        // A response has only the time, not the kind of quota.
        let raise = "raise the producer_byte_rate or the request_percentage quota of this user or client id, whichever is set (kafka-configs.sh)";
        let send_fewer = "or, for request_percentage, send fewer requests with a higher linger.ms in [kafka.properties]";
        (at.elapsed() < pause + ERROR_LIFETIME)
            .then(|| Timeout.with(description, raise).or(send_fewer))
    }

    /// Returns the most likely reason why Kafka does not answer. If `has_metadata`, the bootstrap
    /// succeeded and a broker from the metadata failed, so errors of advertised addresses take
    /// precedence.
    pub(crate) fn cause(&self, has_metadata: bool) -> ConnectionFailure {
        self.cause_among(has_metadata, |_| true)
    }

    /// Returns why a broker from the metadata does not answer.
    pub(in crate::kafka) fn cause_at(&self, broker: i32) -> ConnectionFailure {
        let id_in = |name: &str| name.rsplit_once('/')?.1.parse::<i32>().ok();
        self.cause_among(true, |name| id_in(name).is_none_or(|id| id == broker))
    }

    fn cause_among(
        &self,
        has_metadata: bool,
        is_relevant: impl Fn(&str) -> bool,
    ) -> ConnectionFailure {
        let lines = self.lines.lock();
        // librdkafka forgets a broker when it bootstraps again, so the broker's last error is never
        // replaced. It is out of date once its address has refused a connection.
        let address = |broker: &str| broker.rsplit_once('/').map(|(at, _)| at.to_owned());
        let is_superseded = |broker: &str, at: &Instant| {
            lines.iter().any(|(other, (then, reason))| {
                then > at && reason.contains("refused") && address(other) == address(broker)
            })
        };
        let current = lines.iter().filter(|(broker, (at, _))| {
            at.elapsed() < ERROR_LIFETIME && is_relevant(broker) && !is_superseded(broker, at)
        });
        let cause = current
            .map(|(broker, (_, reason))| self.classify(broker, reason))
            .min_by_key(|cause| ((cause.kind == Advertised) != has_metadata, cause.kind))
            .unwrap_or_else(|| Timeout.with(NO_RESPONSE.to_owned(), TIMEOUT_HINT));
        let throttling = self.throttling().filter(|_| cause.kind == Timeout);
        throttling.unwrap_or(cause)
    }

    /// Classifies one connection error by its text, which comes from librdkafka's `rdkafka_broker.c`,
    /// `rdkafka_transport.c` or `rdkafka_ssl.c`.
    fn classify(&self, broker: &str, error: &str) -> ConnectionFailure {
        let (reason, state) = error.rsplit_once(" (after ").unwrap_or((error, ""));
        let is_timeout = reason.contains("imed out");
        let mentions = |texts: &[&str]| texts.iter().any(|text| reason.contains(text));
        let (address, id) = broker.rsplit_once('/').unwrap_or((broker, ""));
        let is_bootstrap = self
            .brokers
            .split(',')
            .any(|given| given.trim().ends_with(address));
        let is_advertised =
            !is_bootstrap && !id.is_empty() && id.bytes().all(|b| b.is_ascii_digit());
        let symptom = if !is_timeout && expects_another_protocol(reason, state) {
            // Warnings are enabled only after the brokers have answered, so the protocol is known
            // to be right.
            if self.warns.load(Ordering::Relaxed) && error.contains("in state UP") {
                Symptom::Closed
            } else if hangs_up(reason, state) {
                Symptom::HangsUp
            } else {
                Symptom::OtherProtocol
            }
        } else if broker.is_empty() {
            Symptom::NoCredentials
        } else if !is_timeout && mentions(&["SASL", "uthentication"]) {
            Symptom::LoginRejected
        } else if let Some(symptom) = Symptom::of_tls(reason) {
            symptom
        } else if mentions(&["resolve"]) {
            Symptom::Unresolved
        } else if mentions(&["refused", "No route", "unreachable"]) {
            Symptom::Refused
        } else {
            Symptom::Silent
        };
        self.describe(symptom, address, is_advertised, reason)
    }

    /// Describes a failed connection to `address`, which `is_advertised` if only the metadata names it.
    pub(in crate::kafka) fn describe(
        &self,
        symptom: Symptom,
        address: &str,
        is_advertised: bool,
        reason: &str,
    ) -> ConnectionFailure {
        let correct =
            "correct security.protocol in [kafka.properties], or the port in kafka.brokers";
        let other_protocol = format!("the listener at {address} expects another protocol");
        let (kind, problem, hint) = match symptom {
            Symptom::Closed => {
                return Protocol.with(
                    format!("broker {address} closed the connection"),
                    "check the broker's log, and whether a request exceeds its socket.request.max.bytes",
                );
            }
            Symptom::HangsUp => {
                let problem =
                    format!("{other_protocol}, or accepts no further connection ({reason})");
                return Protocol
                    .with(problem, correct)
                    .or(format!("if those are right, {RAISE_CONNECTION_LIMIT}"));
            }
            Symptom::OtherProtocol => (Protocol, other_protocol, correct),
            Symptom::Unsupported => (
                Protocol,
                format!("the built-in sender cannot use broker {address}"),
                "set kafka.sender to \"librdkafka\"",
            ),
            Symptom::NoCredentials => (
                Login,
                "could not authenticate".to_owned(),
                "correct sasl.* in [kafka.properties], or the OAuth token source",
            ),
            Symptom::LoginRejected => (
                Login,
                format!("broker {address} rejected the login"),
                "correct sasl.* in [kafka.properties], and the password or token",
            ),
            Symptom::CertificateRejected => (
                Tls,
                format!("broker {address} rejected the client certificate"),
                "correct ssl.* in [kafka.properties]; ssl.certificate.location must name a certificate that has not expired, from a CA that the broker trusts",
            ),
            Symptom::CertificateUnverified => return unverified_certificate(address, reason),
            Symptom::Tls => (
                Tls,
                format!("could not establish a TLS connection to {address}"),
                "correct security.protocol and ssl.* in [kafka.properties], or see the broker's log",
            ),
            _ if is_advertised => (
                Advertised,
                format!(
                    "the cluster advertises broker address {address} (advertised.listeners), which is unreachable"
                ),
                "start that broker, or set its advertised.listeners to an address that is reachable from this host",
            ),
            Symptom::Unresolved => (
                Dns,
                format!("could not resolve the host name in {address}"),
                "correct kafka.brokers",
            ),
            Symptom::Refused => (
                Unreachable,
                format!("could not connect to {address}"),
                "start the brokers, or correct kafka.brokers",
            ),
            Symptom::Silent => (
                Timeout,
                format!("broker {address} did not respond in time"),
                TIMEOUT_HINT,
            ),
        };
        let password_mistake = self.password_mistake.filter(|_| kind == Login);
        kind.with(
            format!("{problem} ({reason})"),
            password_mistake.unwrap_or(hint),
        )
    }
}

/// Describes a broker's certificate that OpenSSL has rejected. librdkafka does not pass on the reason.
fn unverified_certificate(address: &str, reason: &str) -> ConnectionFailure {
    let description = format!(
        "could not establish a TLS connection to {address}, because its certificate is from an unknown CA, has expired, or lacks that host name ({reason})"
    );
    let unchecked = Step::new("or, as a last resort, set ssl.endpoint.identification.algorithm = \"none\" in [kafka.properties]")
        .giving_up("lets any holder of a certificate from that CA pose as the broker");
    Tls.with(description, "correct ssl.* in [kafka.properties], where ssl.ca.location must name the CA that signed the broker's certificate")
        .or("if that is right, use a host name that the certificate has, in kafka.brokers and the broker's advertised.listeners, or renew the certificate with this one as a subject alternative name; from OpenSSL 4.1 on, the common name does not count")
        .or(unchecked)
}

/// librdkafka's names for its coordinator connections (`rdkafka_txnmgr.c`, `rdkafka_cgrp.c`).
const COORDINATORS: [&str; 2] = ["TxnCoordinator", "GroupCoordinator"];

fn expects_another_protocol(reason: &str, state: &str) -> bool {
    let other_protocol = [
        "might require SASL",
        // A listener without SASL answers the handshake with ILLEGAL_SASL_STATE.
        "handshake failed: Broker: Request not valid in current SASL state",
        "connecting to a SSL listener",
        "ApiVersion",
        "Invalid response size",
        "parsing failed",
        "unexpected eof while reading",
    ];
    let mut texts = other_protocol.iter().chain(&NOT_TLS);
    hangs_up(reason, state) || texts.any(|text| reason.contains(text))
}

/// Returns whether the broker has closed a new connection. It does that if it requires SASL or TLS, or
/// has too many connections. `state` is like `12ms in state UP`.
fn hangs_up(reason: &str, state: &str) -> bool {
    let closed = [
        "Disconnected",
        "Send failed: Broken pipe",
        "Send failed: Connection reset",
    ];
    closed.iter().any(|end| reason.starts_with(end))
        && state.split_once("ms in state ").is_some_and(|(ms, state)| {
            ms.parse().is_ok_and(|ms: u32| ms < 2000)
                && ["UP", "APIVERSION_QUERY"]
                    .iter()
                    .any(|s| state.starts_with(s))
        })
}

#[cfg(test)]
mod tests {
    use rdkafka::mocking::MockCluster;
    use rdkafka::types::RDKafkaApiKey::Metadata;
    use rdkafka::types::RDKafkaRespErr::RD_KAFKA_RESP_ERR__TRANSPORT as CLOSE_CONNECTION;

    use super::*;
    use crate::kafka::admin::metadata;
    use crate::kafka::client::RECOVERY_STRATEGY;

    #[test]
    fn connection_errors_are_classified_by_their_text() {
        let cases = [
            (
                "[thrd:b:9/bootstrap]: b:9/bootstrap: Connect to ipv4#127.0.0.1:9 failed: Connection refused (after 0ms in state CONNECT)",
                ConnectionFailureKind::Unreachable,
                "could not connect to b:9",
            ),
            (
                "TxnCoordinator: Connect to ipv4#127.0.0.1:9 failed: Connection refused (after 0ms in state CONNECT)",
                ConnectionFailureKind::Unreachable,
                "could not connect to TxnCoordinator",
            ),
            (
                "k:7/1: Connect to ipv4#127.0.0.1:7 failed: Connection refused (after 0ms in state CONNECT)",
                ConnectionFailureKind::Advertised,
                "advertises broker address k:7",
            ),
            (
                "k:7/12: Failed to resolve 'k:7': Name or service not known (after 2ms in state CONNECT)",
                ConnectionFailureKind::Advertised,
                "advertised.listeners",
            ),
            (
                "b:9/bootstrap: Failed to resolve 'b:9': Name or service not known (after 2ms in state CONNECT)",
                ConnectionFailureKind::Dns,
                "resolve the host name in b:9",
            ),
            (
                "sasl_plaintext://b:9/bootstrap: SASL authentication error: Authentication failed: Invalid username or password (after 1ms in state AUTH_REQ)",
                ConnectionFailureKind::Login,
                "b:9 rejected the login",
            ),
            (
                "ssl://b:9/bootstrap: SSL handshake failed: error:0A000086:SSL routines::certificate verify failed: broker certificate could not be verified (after 5ms in state SSL_HANDSHAKE)",
                ConnectionFailureKind::Tls,
                "TLS connection to b:9",
            ),
            (
                "ssl://b:9/bootstrap: SSL handshake failed: error:0A00010B:SSL routines::wrong version number (after 5ms in state SSL_HANDSHAKE)",
                ConnectionFailureKind::Protocol,
                "expects another protocol",
            ),
            (
                "b:9/bootstrap: Disconnected: verify that security.protocol is correctly configured, broker might require SASL authentication (after 3ms in state UP)",
                ConnectionFailureKind::Protocol,
                "expects another protocol",
            ),
            (
                "b:9/bootstrap: Disconnected: connection closed by peer: receive 0 after POLLIN (after 3ms in state UP)",
                ConnectionFailureKind::Protocol,
                "expects another protocol",
            ),
            (
                "b:9/bootstrap: Disconnected: connection closed by peer: receive 0 after POLLIN (after 600000ms in state UP)",
                ConnectionFailureKind::Timeout,
                "closed by peer",
            ),
            (
                "b:9/bootstrap: Connection setup timed out in state CONNECT (after 30000ms in state CONNECT)",
                ConnectionFailureKind::Timeout,
                "did not respond in time",
            ),
        ];
        for (message, kind, found) in cases {
            let broker_errors = BrokerErrors {
                brokers: "b:9".into(),
                ..BrokerErrors::default()
            };
            broker_errors.record(message);
            let lines = broker_errors.lines.lock();
            let (broker, (_, reason)) = lines.iter().next().unwrap();
            let cause = broker_errors.classify(broker, reason);
            assert_eq!(cause.kind, kind, "{cause:?}");
            assert!(
                cause.description.contains(found) && !cause.description.contains("in state UP"),
                "{cause:?}"
            );
        }
    }

    #[test]
    fn a_closed_connection_is_reported_even_if_the_polling_thread_is_late() {
        let mock = MockCluster::new(1).unwrap();
        mock.request_errors(Metadata, &[CLOSE_CONNECTION; 1000]);
        // The poll that is in progress ends before the first connection is closed.
        mock.broker_round_trip_time(1, Duration::from_millis(200))
            .unwrap();
        let mut kafka = KafkaConfig::for_test(&mock.bootstrap_servers());
        for (name, value) in [(RECOVERY_STRATEGY, "none"), ("reconnect.backoff.ms", "50")] {
            kafka.properties.insert(name.into(), value.into());
        }
        let client = metadata::connect(&kafka).unwrap();
        // Nobody polls until the request has failed.
        client.set_caller_polls(true);
        std::thread::scope(|scope| {
            let request =
                scope.spawn(|| metadata::fetch(&client, None, Duration::from_secs(60)).err());
            let is_waiting = || client.context().broker_errors.recorded.notify_one();
            while !is_waiting() && !request.is_finished() {
                std::thread::sleep(Duration::from_millis(10));
            }
            client.set_caller_polls(false);
            let cause = request.join().unwrap().unwrap();
            assert!(cause.description.contains("Disconnected"), "{cause:?}");
        });
    }

    #[test]
    fn a_refused_connection_supersedes_a_closed_one() {
        let errors = BrokerErrors {
            brokers: "b:9".into(),
            ..BrokerErrors::default()
        };
        errors.enable_warnings();
        errors.record("b:9/1: Disconnected: connection closed by peer (after 3ms in state UP)");
        assert_eq!(errors.cause(false).kind, Protocol);
        errors.record("b:9/bootstrap: Connect to ipv4#b:9 failed: Connection refused (after 0ms in state CONNECT)");
        assert_eq!(errors.cause(false).kind, Unreachable);
    }
}
