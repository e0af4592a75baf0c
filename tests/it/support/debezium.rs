//! Runs Kafka Connect with Debezium's PostgreSQL connector.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::servers::{self, ROOT};

/// Downloads Connect (`libs`) and Debezium (`plugins`) and returns their directory, or the reason
/// why they are unavailable.
pub fn fetch() -> Result<PathBuf, String> {
    let output = Command::new(format!("{ROOT}/scripts/install/connect.sh"))
        .arg("fetch")
        .output();
    let output = output.map_err(|e| e.to_string())?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    let fetched = text(&output.stdout).lines().last().map(PathBuf::from);
    fetched
        .filter(|_| output.status.success())
        .ok_or_else(|| text(&output.stderr))
}

/// The settings for one Kafka Connect process, which runs in its own directory.
pub struct Connect<'a> {
    pub fetched: &'a Path,
    pub folder: &'a Path,
    pub brokers: &'a str,
    /// Additional properties for the Connect worker. With a `group.id`, it runs in distributed mode,
    /// and takes connectors only through its REST API.
    pub worker: &'a str,
    pub connectors: &'a [PathBuf],
    /// JVM options.
    pub java: &'a [&'a str],
}

impl Connect<'_> {
    /// Writes the Connect worker's configuration, and returns the command that starts it with the
    /// connectors.
    pub fn command(&self) -> Command {
        let Connect {
            fetched,
            folder,
            brokers,
            ..
        } = self;
        let (mode, offsets) = if self.worker.contains("\ngroup.id=") {
            ("Distributed", String::new())
        } else {
            let file = format!("offset.storage.file.filename={}/offsets", folder.display());
            ("Standalone", file)
        };
        let worker = format!(
            "bootstrap.servers={brokers}
{offsets}
offset.flush.interval.ms=1000
plugin.path={plugins}
plugin.discovery=service_load
listeners=http://127.0.0.1:{port}
{more}",
            plugins = fetched.join("plugins").display(),
            port = servers::free_port(),
            more = self.worker,
        );
        // Log only errors: once Debezium's statistics queue is full, it logs a warning for every
        // event.
        let logs = "appender.out.type=Console
appender.out.name=out
appender.out.layout.type=PatternLayout
appender.out.layout.pattern=[%d] %p %m (%c)%n
rootLogger.level=ERROR
rootLogger.appenderRef.out.ref=out
";
        std::fs::write(self.worker_file(), worker).unwrap();
        let logging = folder.join("log4j2.properties");
        std::fs::write(&logging, logs).unwrap();
        let mut command = servers::jdk("java");
        command
            .args(self.java)
            .arg(format!("-Dlog4j2.configurationFile={}", logging.display()))
            .arg("-cp")
            .arg(format!("{}/*", fetched.join("libs").display()))
            .arg(format!("org.apache.kafka.connect.cli.Connect{mode}"))
            .arg(self.worker_file())
            .args(self.connectors)
            .current_dir(folder);
        command
    }

    pub fn worker_file(&self) -> PathBuf {
        self.folder.join("worker.properties")
    }
}
