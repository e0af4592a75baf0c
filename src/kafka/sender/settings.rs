//! Reads the properties that the sender implements; `config::sender` rejects the others.
//!
//! librdkafka parses the values and supplies the defaults, so they mean the same to both senders.

use std::fmt;
use std::time::Duration;

use kafka_protocol::messages::TransactionalId;
use kafka_protocol::protocol::StrBytes;
use rdkafka::ClientConfig;

use super::messages::text;
use super::records::Format;
use super::tls::Tls;
use crate::config::{KafkaConfig, split_broker};
use crate::core::batches::BatchLimits;
use crate::core::sender::{Backoff, Limits};
use crate::error::Result;
use crate::kafka::client::property_error;

pub(super) const SAFE_REQUEST_BYTES: usize = 1_000_000;
/// An upper bound on the fixed fields of a Produce request.
const REQUEST_OVERHEAD_BYTES: usize = 64;

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Address {
    pub host: String,
    pub port: u16,
}

impl Address {
    pub(super) fn new(host: &str, port: i32) -> Option<Self> {
        Some(Address {
            host: host.trim_matches(['[', ']']).to_owned(),
            port: port.try_into().ok()?,
        })
    }

    fn parse_all(list: &str) -> impl Iterator<Item = Self> {
        let given = list.split(',').map(str::trim).filter(|it| !it.is_empty());
        given.filter_map(|broker| {
            let (_, host, port) = split_broker(broker);
            Address::new(host, port.parse().ok()?)
        })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

pub(super) struct Settings {
    pub kafka: KafkaConfig,
    /// The cluster id, which is empty if the brokers report none.
    pub cluster: String,
    /// The brokers that are known to be healthy, and then the configured ones.
    pub bootstrap: Vec<Address>,
    pub client_id: StrBytes,
    pub transactional_id: Option<TransactionalId>,
    pub transaction_timeout_ms: i32,
    pub limits: Limits,
    pub message_bytes: usize,
    pub format: Format,
    /// How long a broker waits for its followers.
    pub replication_timeout_ms: i32,
    /// How long the sender waits for an answer.
    pub request_timeout: Duration,
    pub setup_timeout: Duration,
    pub reconnect: Backoff,
    pub socket: SocketOptions,
    pub tls: Option<Tls>,
    /// The SASL mechanism.
    pub mechanism: Option<String>,
}

pub(super) struct SocketOptions {
    pub keepalive: bool,
    pub no_delay: bool,
    /// The sizes of the buffers. With 0, the system chooses.
    pub send_bytes: u32,
    pub receive_bytes: u32,
    pub allows_ipv4: bool,
    pub allows_ipv6: bool,
}

impl Settings {
    /// Blocks, because it reads the certificates.
    pub(super) fn read(
        config: &ClientConfig,
        batches: BatchLimits,
        kafka: KafkaConfig,
        cluster: String,
    ) -> Result<Self> {
        let native = config.create_native_config();
        let native = native.map_err(|e| property_error(&kafka, e))?;
        let value = |name: &str| native.get(name).unwrap_or_default();
        let number = |name| value(name).parse::<u32>().unwrap_or(0);
        let time = |name| Duration::from_millis(number(name).into());
        let backoff = |first, max| Backoff {
            first: time(first).max(Duration::from_millis(1)),
            max: time(max).max(Duration::from_millis(1)),
        };
        let (client_id, protocol) = (value("client.id"), value("security.protocol"));
        let transactional_id = config.get("transactional.id");
        let overhead =
            REQUEST_OVERHEAD_BYTES + client_id.len() + transactional_id.map_or(0, str::len);
        let message_bytes = number("message.max.bytes") as usize;
        // The value that the worker computes from the topics' limits says nothing about requests.
        let request_bytes = match kafka.properties.contains_key("message.max.bytes") {
            true => message_bytes,
            false => message_bytes.min(SAFE_REQUEST_BYTES),
        };
        let metadata_age = match time("topic.metadata.refresh.interval.ms") {
            Duration::ZERO => time("metadata.max.age.ms"),
            interval => interval.min(time("metadata.max.age.ms")),
        };
        let request_timeout = match transactional_id {
            Some(_) => time("socket.timeout.ms").min(time("transaction.timeout.ms")),
            None => time("socket.timeout.ms"),
        };
        let mut bootstrap = Vec::from_iter(Address::parse_all(&value("bootstrap.servers")));
        for configured in Address::parse_all(&kafka.brokers) {
            if !bootstrap.contains(&configured) {
                bootstrap.push(configured);
            }
        }
        let tls = protocol.ends_with("ssl").then(|| Tls::new(&value));
        Ok(Settings {
            cluster,
            bootstrap,
            client_id: text(&client_id),
            transactional_id: transactional_id.map(|id| TransactionalId(text(id))),
            transaction_timeout_ms: number("transaction.timeout.ms") as i32,
            limits: Limits {
                batch_records: batches.records,
                batch_bytes: batches.bytes,
                request_bytes: request_bytes.saturating_sub(overhead),
                safe_request_bytes: SAFE_REQUEST_BYTES.saturating_sub(overhead),
                linger: batches.linger,
                backoff: backoff("retry.backoff.ms", "retry.backoff.max.ms"),
                metadata_age,
                missing_topic: time("topic.metadata.propagation.max.ms"),
                first_sequence: 0,
            },
            message_bytes,
            format: Format {
                codec: value("compression.codec").parse().ok(),
                level: value("compression.level").parse().ok(),
                is_transactional: transactional_id.is_some(),
            },
            replication_timeout_ms: number("request.timeout.ms") as i32,
            request_timeout,
            setup_timeout: time("socket.connection.setup.timeout.ms"),
            reconnect: backoff("reconnect.backoff.ms", "reconnect.backoff.max.ms"),
            socket: SocketOptions {
                keepalive: value("socket.keepalive.enable") == "true",
                no_delay: value("socket.nagle.disable") == "true",
                send_bytes: number("socket.send.buffer.bytes"),
                receive_bytes: number("socket.receive.buffer.bytes"),
                allows_ipv4: value("broker.address.family") != "v6",
                allows_ipv6: value("broker.address.family") != "v4",
            },
            tls: tls.transpose()?,
            mechanism: protocol
                .starts_with("sasl")
                .then(|| value("sasl.mechanisms")),
            kafka,
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::kafka::client::with_properties;
    use crate::kafka::sender::records::Codec;

    pub(crate) fn read(properties: &[(&str, &str)]) -> Settings {
        let kafka = KafkaConfig::for_test("a, PLAINTEXT://[::1]:7,");
        let mut config = with_properties(&kafka).unwrap();
        config.set("bootstrap.servers", "healthy:1,a:9092");
        for &(name, value) in properties {
            config.set(name, value);
        }
        let batches = BatchLimits {
            records: 1,
            bytes: 1,
            in_flight: 1,
            linger: Duration::ZERO,
        };
        Settings::read(&config, batches, kafka, String::new()).unwrap()
    }

    #[test]
    fn the_defaults_are_those_of_librdkafka() {
        let settings = read(&[]);
        let bootstrap = Vec::from_iter(settings.bootstrap.iter().map(Address::to_string));
        assert_eq!(bootstrap, ["healthy:1", "a:9092", "[::1]:7"]);
        assert_eq!(settings.replication_timeout_ms, 30_000);
        assert_eq!(settings.request_timeout.as_secs(), 60);
        assert_eq!(settings.limits.metadata_age.as_secs(), 300);
        assert!(settings.socket.keepalive && settings.socket.no_delay);
        assert!(settings.tls.is_none() && settings.mechanism.is_none());
        assert_eq!((settings.format.codec, settings.format.level), (None, None));
    }

    #[test]
    fn a_computed_message_size_does_not_enlarge_requests() {
        let limits = read(&[("message.max.bytes", "100000000")]).limits;
        assert_eq!(limits.request_bytes, limits.safe_request_bytes);
    }

    #[test]
    fn values_are_read_as_librdkafka_reads_them() {
        let settings = read(&[
            ("security.protocol", "SASL_ssl"),
            ("enable.ssl.certificate.verification", "0"),
            ("sasl.mechanism", " PLAIN"),
            ("compression.type", "ZSTD"),
            ("compression.level", "7"),
            ("request.timeout.ms", "0x10"),
            ("metadata.max.age.ms", "180000"),
        ]);
        assert!(settings.tls.is_some());
        assert_eq!(settings.mechanism.as_deref(), Some("PLAIN"));
        assert_eq!(settings.format.codec, Some(Codec::Zstd));
        assert_eq!(settings.format.level, Some(7));
        assert_eq!(settings.replication_timeout_ms, 16);
        assert_eq!(settings.limits.metadata_age.as_secs(), 180);
    }
}
