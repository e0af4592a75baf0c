//! Detects metadata that comes from a fenced broker.
//!
//! A broker that is cut off from the controller keeps claiming to lead its partitions, with the end
//! offsets of that moment. It still lists itself among the brokers, but the others do not.

use std::collections::BTreeSet;
use std::time::Duration;

use rdkafka::client::{Client, ClientContext};
use rdkafka::metadata::{Metadata, MetadataBroker};

use super::metadata;
use crate::config::KafkaConfig;

pub(super) const TIMEOUT: Duration = Duration::from_secs(2);
/// A new client is often answered by another broker than its bootstrap server.
const ATTEMPTS: usize = 5;

/// Returns whether the client gets its metadata from a fenced broker. Blocks.
pub(super) fn is_misled(
    client: &Client<impl ClientContext>,
    kafka: &KafkaConfig,
    topic: Option<&str>,
    timeout: Duration,
) -> bool {
    let view = client.fetch_metadata(topic, timeout);
    view.is_ok_and(|view| newer_brokers(&view, kafka, topic).is_some())
}

/// Asks another broker than the one that sent `view`. If it lists fewer brokers, returns the
/// configuration with those as bootstrap servers.
///
/// `topic` keeps the responses small. Blocks.
pub(super) fn newer_brokers(
    view: &Metadata,
    kafka: &KafkaConfig,
    topic: Option<&str>,
) -> Option<KafkaConfig> {
    let with_brokers = |brokers: &[MetadataBroker]| {
        let address = |broker: &MetadataBroker| match broker.host() {
            host if host.contains(':') => format!("[{host}]:{}", broker.port()),
            host => format!("{host}:{}", broker.port()),
        };
        let mut kafka = kafka.clone();
        kafka.brokers = Vec::from_iter(brokers.iter().map(address)).join(",");
        kafka
    };
    let ask = |broker| {
        let client = metadata::connect(&with_brokers(broker)).ok()?;
        metadata::fetch(&client, topic, TIMEOUT).ok()
    };
    let mut answered = BTreeSet::from([view.orig_broker_id()]);
    let others = view.brokers().chunks(1);
    let others =
        others.filter(|broker| view.brokers().len() > 1 && broker[0].id() != view.orig_broker_id());
    for other in others.cycle().take(ATTEMPTS).filter_map(ask) {
        if (1..view.brokers().len()).contains(&other.brokers().len()) {
            return Some(with_brokers(other.brokers()));
        }
        // A bootstrap server's id is -1.
        answered.insert(other.orig_broker_id());
        if answered.range(0..).count() > 1 {
            break;
        }
    }
    None
}
