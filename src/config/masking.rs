//! Decides what may be printed of a setting. A value is masked unless it is known to be harmless, so
//! a new key or Kafka property cannot leak.

use std::path::Path;

use tokio_postgres::config::Host;
use toml::Value;

use super::connection;
use super::validation::is_listed;

const MASK: &str = "***";

/// Validation rejects credentials in `kafka.brokers` and `schema_registry.url`.
const HARMLESS_KEYS: &str = "
    *_file *_ms *_bytes
    postgres.tls_mode postgres.slot postgres.publication postgres.worker_role postgres.row_filter postgres.failover
    postgres.updates postgres.messages_from_any_role postgres.accept_partitions_on_14
    kafka.brokers kafka.delivery kafka.sender kafka.partitioner kafka.transactional_id_prefix kafka.producers kafka.topics_max
    kafka.new_topics.partitions kafka.new_topics.replication_factor
    schema_registry.url schema_registry.key_length_prefix schema_registry.application_encrypts
    outbox[* witness.* worker.* observe.* prune.* recover.* verify.*";

/// The harmless properties of librdkafka, and settings of topics.
const HARMLESS_PROPERTIES: &str = "
    *.ms *.bytes *.kbytes *.messages *.location batch.size broker.address.family cleanup.policy client.id client.rack
    compression.codec compression.level compression.type debug enable.ssl.certificate.verification max.in.flight
    max.in.flight.requests.per.connection message.timestamp.type min.insync.replicas sasl.mechanism sasl.mechanisms
    sasl.oauthbearer.method security.protocol ssl.endpoint.identification.algorithm
    acks allow.auto.create.topics delivery.report.only.error enable.gapless.guarantee enable.idempotence
    message.send.max.retries queuing.strategy request.required.acks retries";

/// Returns the validated `value` of the setting at `path`, without anything that might be secret.
pub(super) fn masked(path: &str, value: &Value) -> Value {
    let tables = ["kafka.properties.", "kafka.new_topics.settings."];
    let shown = match tables.iter().find_map(|table| path.strip_prefix(table)) {
        Some(name) => is_listed(HARMLESS_PROPERTIES, name).then(|| value.clone()),
        None if path.starts_with("schema_registry.headers") => None,
        None if path == "postgres.url" => servers(value),
        None if path.ends_with("_command") => program(value),
        None if is_listed("outbox[*].headers outbox[*].envelope", path) => {
            without_constants(value.clone())
        }
        None => is_listed(HARMLESS_KEYS, path).then(|| value.clone()),
    };
    shown
        .filter(|_| !is_listed("*_file *.location", path) || names_a_file(value))
        .unwrap_or_else(|| MASK.into())
}

/// Returns whether a value is certainly a path, and not the secret that belongs in the file.
fn names_a_file(value: &Value) -> bool {
    let is_known = |name| matches!(name, "system" | "probe") || Path::new(name).exists();
    value.as_str().is_some_and(is_known)
}

/// Returns whether a name lacks the punctuation that a misplaced credential would bring.
fn is_plain(name: &str) -> bool {
    name.chars()
        .all(|c| c.is_alphanumeric() || "_-./".contains(c))
}

/// Rebuilds a connection string from only its hosts, ports and database.
fn servers(value: &Value) -> Option<Value> {
    let url = connection::parse(value.as_str()?).ok()?.url;
    let ports = url.get_ports();
    let hosts = url.get_hosts().iter().enumerate().map(|(at, host)| {
        let port = ports.get(at).or(ports.first()).unwrap_or(&5432);
        match host {
            Host::Tcp(address) if address.contains(':') => format!("[{address}]:{port}"),
            Host::Tcp(name) => format!("{name}:{port}"),
            Host::Unix(path) => format!("{}:{port}", path.display()).replace('/', "%2F"),
        }
    });
    let hosts = Vec::from_iter(hosts).join(",");
    let database = url.get_dbname().unwrap_or_default();
    is_plain(database).then(|| format!("postgres://{MASK}@{hosts}/{database}").into())
}

fn program(command: &Value) -> Option<Value> {
    let words = command.as_array()?;
    let mut shown = vec![words.first()?.as_str().filter(|name| is_plain(name))?];
    shown.resize(words.len(), MASK);
    Some(shown.into())
}

fn without_constants(mut headers: Value) -> Option<Value> {
    for header in headers.as_array_mut()? {
        for (key, value) in header.as_table_mut()? {
            match (&**key, value) {
                ("value" | "default", constant) => *constant = MASK.into(),
                ("map", Value::Table(map)) => {
                    for (_, constant) in map {
                        *constant = MASK.into();
                    }
                }
                _ => {}
            }
        }
    }
    Some(headers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_values_of_a_mapped_header_are_masked() {
        let headers = |text: &str| {
            let file = format!(
                "headers = [{{ name = 'n', map = {{ a = '{text}' }}, default = '{text}' }}]"
            );
            file.parse::<toml::Table>().unwrap()["headers"].clone()
        };
        assert_eq!(
            masked("outbox[0].headers", &headers("secret")),
            headers(MASK)
        );
    }

    #[test]
    fn a_connection_string_keeps_only_its_servers_and_database() {
        for (given, shown) in [
            (
                "postgres://u:p%40ss@a:1,[::1]/d?sslpassword=p",
                "postgres://***@a:1,[::1]:5432/d",
            ),
            ("postgres://u:p@ss@a/d", "postgres://***@a:5432/d"),
            (
                "jdbc:postgresql://a/d?token=t&user=u&password=p",
                "postgres://***@a:5432/d",
            ),
            (
                "host=/run user=u password='p q' options='-c x=p'",
                "postgres://***@%2Frun:5432/",
            ),
            ("host=a user=u dbname=postgres://u:p@a/d", "***"),
        ] {
            assert_eq!(masked("postgres.url", &given.into()).as_str(), Some(shown));
        }
    }

    #[test]
    fn a_value_is_masked_unless_it_is_known_to_be_harmless() {
        for path in [
            "postgres.new_key",
            "kafka.properties.new.property",
            "schema_registry.headers.key_file",
        ] {
            assert_eq!(masked(path, &"secret".into()).as_str(), Some(MASK));
        }
        for program in ["get --token secret", "TOKEN=secret"] {
            let shown = masked("postgres.password_command", &vec![program].into());
            assert_eq!(shown.as_str(), Some(MASK));
        }
    }
}
