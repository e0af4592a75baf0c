//! Checks that the built-in sender reaches the leaders. All other checks of Kafka use librdkafka.

use super::finding::Finding;
use super::kinds::Fault;
use crate::config::{Config, SenderKind};
use crate::core::Diagnostic;
use crate::kafka::client::broker_errors::ConnectionFailure;
use crate::kafka::client::broker_errors::ConnectionFailureKind::{Login, Protocol, Tls};
use crate::kafka::{ClusterMetadata, try_builtin_sender};

const NEEDED: &str =
    "a connection of the built-in sender to each leader, or kafka.sender = \"librdkafka\"";

/// Tests the connections to the leaders of the topics in `cluster`, if that sender is configured.
pub(super) async fn check(config: &Config, cluster: &ClusterMetadata) -> Vec<Finding> {
    if config.kafka.sender != SenderKind::Builtin {
        return Vec::new();
    }
    let topics = Vec::from_iter(cluster.topics.keys().map(|name| name.as_str().into()));
    match try_builtin_sender(config, &topics).await {
        Ok(failures) => Vec::from_iter(failures.into_iter().map(|cause| finding(config, cause))),
        Err(e) => vec![Finding::of(Fault::KafkaSettings, &e.diagnostic(), NEEDED)],
    }
}

fn finding(config: &Config, cause: ConnectionFailure) -> Finding {
    let kind = match cause.kind {
        Login | Tls | Protocol => Fault::KafkaRefused,
        _ => Fault::KafkaUnreachable,
    };
    let silent = cause.no_answer(&config.kafka.brokers);
    let found = Diagnostic::new("librdkafka reaches the brokers, but the built-in sender does not")
        .with_detail(silent.cause())
        .with_steps(silent.steps());
    Finding::of(kind, &found, NEEDED)
}
