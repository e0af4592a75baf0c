//! Runs librdkafka's mock broker in a separate process, and a worker with the features that this
//! broker lacks turned off. Both are this program, started with a different first argument.

use std::io::{BufRead as _, BufReader, Read as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use outbox_tailer::internal::config::Overrides;
use outbox_tailer::internal::{self, config};
use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;

use crate::arrivals::PARTITIONS;

/// The mock broker's process, which is killed when this is dropped.
pub struct MockBroker {
    child: Child,
    pub brokers: String,
}

impl MockBroker {
    pub fn start(topic: &str) -> Self {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["mock-broker", topic])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut brokers = String::new();
        BufReader::new(child.stdout.take().unwrap())
            .read_line(&mut brokers)
            .unwrap();
        MockBroker {
            child,
            brokers: brokers.trim().to_owned(),
        }
    }

    pub fn pid(&self) -> i32 {
        self.child.id().cast_signed()
    }
}

impl Drop for MockBroker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs the mock broker until standard input is closed.
pub fn serve(topic: &str) {
    let cluster: MockCluster<'static, DefaultProducerContext> = MockCluster::new(1).unwrap();
    cluster.create_topic(topic, PARTITIONS, 1).unwrap();
    println!("{}", cluster.bootstrap_servers());
    let _ = std::io::stdin().read(&mut [0]);
}

/// Runs the worker until it is killed.
pub fn work(config_file: &Path) {
    let mut config =
        config::load(Some(config_file), std::iter::empty(), &Overrides::default()).unwrap();
    config.kafka.brokers_report_limits = false;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    let (_stop, stopped) = tokio::sync::watch::channel(false);
    runtime.block_on(internal::run(&config, stopped)).unwrap();
}
