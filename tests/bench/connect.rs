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

/// The `linger.ms` of Debezium's producer in a drain.
const DRAIN_LINGER_MS: u32 = 5;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the command for standalone Kafka Connect, with the fastest settings found that lose no
/// safety.
pub fn command(
    site: &BenchEnv,
    folder: &Path,
    brokers: &str,
    linger_ms: u32,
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
producer.linger.ms={linger_ms}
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

/// A Kafka Connect process that publishes to the shared broker. It is killed when dropped.
pub struct ConnectWorker {
    pub process: Running,
    /// The address of its REST API.
    address: String,
}

impl ConnectWorker {
    /// Starts the process without a connector, and waits for its REST API.
    pub fn start(site: &BenchEnv) -> Self {
        let folder = servers::folder("connect");
        let command = command(site, &folder, &site.kafka.brokers(), DRAIN_LINGER_MS, &[]);
        let properties = std::fs::read_to_string(folder.join("worker.properties")).unwrap();
        let address = parse(&properties)["listeners"].replace("http://", "");
        let process = Running::start(command, &folder);
        let worker = ConnectWorker { process, address };
        eventually("Kafka Connect responds", || {
            let process = &worker.process;
            assert!(!process.has_ended(), "{}", process.last_log_line());
            worker.request("GET", "/connectors", "").ok()
        });
        worker
    }

    /// Creates a connector from the text of a properties file.
    pub fn create_connector(&self, properties: &str) {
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

/// Parses a properties file that has no comments or escapes.
fn parse(properties: &str) -> BTreeMap<&str, &str> {
    let lines = properties.lines();
    lines.filter_map(|line| line.split_once('=')).collect()
}
