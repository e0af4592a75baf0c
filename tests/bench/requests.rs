//! Counts Produce requests by the brokers' own metrics, because a proxy would change the latency.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, Stdio};

use crate::support::servers::{self, ROOT};

pub struct RequestCounter(Child);

impl RequestCounter {
    pub fn attach(broker_pids: impl Iterator<Item = i32>) -> Self {
        let mut java = servers::jdk("java");
        java.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"])
            .arg(Path::new(ROOT).join("tests/bench/ProduceRequests.java"))
            .args(broker_pids.map(|pid| pid.to_string()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        RequestCounter(java.spawn().unwrap())
    }

    /// Returns the number of requests since the brokers started.
    pub fn total(&mut self) -> u64 {
        writeln!(self.0.stdin.as_mut().unwrap()).unwrap();
        let mut line = String::new();
        let mut output = BufReader::new(self.0.stdout.as_mut().unwrap());
        output.read_line(&mut line).unwrap();
        line.trim().parse().expect("the brokers report a count")
    }
}

impl Drop for RequestCounter {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
