//! Runs Kafka Connect for Debezium. For drains, one process runs a new connector each time, so that
//! its JVM stays warm.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::contenders::Running;
use crate::site::BenchEnv;
use crate::support::debezium::Connect;
use crate::support::{eventually, servers};

/// The values of `poll.interval.ms` from which a latency table takes the better one. All other
/// runs use the first.
pub const POLL_INTERVALS_MS: [u32; 2] = [10, 1];
/// The worker's properties for a drain, and for every other run.
const FOR_THROUGHPUT: &str = "producer.linger.ms=5";
pub const FOR_LATENCY: &str = "producer.linger.ms=0";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the properties of a distributed worker that commits a Kafka transaction after each poll.
///
/// A Produce request fails if the previous transaction's markers take long, and the default backoff
/// would then add 100 ms. The group's timeouts outlast the suspension in the others' rounds.
pub fn exactly_once(group: &str) -> String {
    format!(
        "{FOR_LATENCY}
producer.retry.backoff.ms=5
exactly.once.source.support=enabled
group.id={group}
session.timeout.ms=300000
rebalance.timeout.ms=300000
config.storage.topic={group}_configs
config.storage.replication.factor=-1
offset.storage.topic={group}_offsets
offset.storage.replication.factor=-1
offset.storage.partitions=1
status.storage.topic={group}_status
status.storage.replication.factor=-1
status.storage.partitions=1"
    )
}

/// Returns the command for Kafka Connect, with the fastest settings found that lose no safety.
pub fn command(
    site: &BenchEnv,
    folder: &Path,
    brokers: &str,
    properties: &str,
    connectors: &[PathBuf],
) -> Command {
    let fetched = site.connect.as_ref();
    let fetched = fetched.expect("Debezium is planned only if Kafka Connect is available");
    let worker = format!(
        "key.converter=org.apache.kafka.connect.storage.StringConverter
value.converter=org.apache.kafka.connect.storage.StringConverter
topic.creation.enable=false
producer.acks=all
producer.enable.idempotence=true
producer.batch.size=262144
{properties}
"
    );
    Connect {
        fetched,
        folder,
        brokers,
        worker: &worker,
        connectors,
        java: &["-Xms256m", "-Xmx1g"],
    }
    .command()
}

/// Starts a process without a connector, which drains backlogs to the shared broker.
pub fn start_for_drains(site: &BenchEnv) -> Running {
    let folder = servers::folder("connect");
    let command = command(site, &folder, &site.kafka.brokers(), FOR_THROUGHPUT, &[]);
    Running::start(command, &folder)
}

/// The REST API of a Kafka Connect process.
pub struct RestApi {
    address: String,
}

impl RestApi {
    /// Waits until the process has started.
    pub fn of(process: &Running) -> Self {
        let file = process.folder().join("worker.properties");
        let properties = std::fs::read_to_string(file).unwrap();
        let address = parse(&properties)["listeners"].replace("http://", "");
        let api = RestApi { address };
        eventually("Kafka Connect responds", || {
            assert!(!process.has_ended(), "{}", process.last_log_line());
            api.request("GET", "/health", "").ok()
        });
        api
    }

    /// Creates or restarts a connector, from the text of a properties file.
    pub fn put_connector(&self, properties: &str) {
        let config = parse(properties);
        let path = format!("/connectors/{}/config", config["name"]);
        let body = serde_json::to_string(&config).unwrap();
        self.request("PUT", &path, &body).unwrap();
    }

    pub fn delete_connector(&self, name: &str) {
        let path = format!("/connectors/{name}");
        self.request("DELETE", &path, "").unwrap();
    }

    /// Sends a request. Unless its status is 2xx, the response is returned as the error.
    fn request(&self, method: &str, path: &str, body: &str) -> io::Result<()> {
        let mut stream = TcpStream::connect(&self.address)?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: {}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            self.address,
            body.len()
        );
        stream.write_all(request.as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let status = response.split(' ').nth(1).unwrap_or_default();
        if status.starts_with('2') {
            Ok(())
        } else {
            Err(io::Error::other(response))
        }
    }
}

/// Parses a properties file that has no comments or escapes. The last value of a name applies.
fn parse(properties: &str) -> BTreeMap<&str, &str> {
    let lines = properties.lines();
    lines.filter_map(|line| line.split_once('=')).collect()
}
