//! Finds the broker that has left a request for metadata unanswered. librdkafka does not say which one it
//! has asked, and a frozen broker causes no connection error.

use std::time::{Duration, Instant};

use super::polled::PolledProducer;
use super::statistics::Connection;
use crate::kafka::admin::metadata;
use crate::kafka::client::broker_errors::ConnectionFailure;

const TIMEOUT: Duration = Duration::from_secs(2);

/// Asks each broker to which `client` is connected, through a new client that knows no other. Names those
/// that are silent, if another one answers. Blocks.
pub(super) fn silent_brokers(client: &PolledProducer) -> Option<ConnectionFailure> {
    let connected = client.context().connected.lock().clone();
    if connected.len() < 2 || connected.values().any(Connection::is_throttled) {
        return None;
    }
    let mut silent = Vec::new();
    for (broker, connection) in &connected {
        let mut kafka = client.kafka.clone();
        kafka.brokers.clone_from(&connection.address);
        silent.push((*broker, metadata::connect(&kafka).ok()?));
    }
    // The clients connect at the same time, and each fetches the cluster id by itself.
    let deadline = Instant::now() + TIMEOUT;
    silent.retain(|(_, asker)| {
        let left = deadline.saturating_duration_since(Instant::now());
        asker.client().fetch_cluster_id(left).is_none()
    });
    let (first, _) = silent.first().filter(|_| silent.len() < connected.len())?;
    let mut cause = client.context().broker_errors.cause_at(*first);
    for (broker, asker) in &silent {
        cause = cause.at(*broker, Some(&asker.kafka.brokers));
    }
    Some(cause)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rdkafka::mocking::MockCluster;

    use super::*;
    use crate::config::KafkaConfig;

    #[test]
    fn only_the_frozen_broker_is_named() {
        const LONG: Duration = Duration::from_secs(60);
        let mock = MockCluster::new(2).unwrap();
        mock.create_topic("t", 2, 1).unwrap();
        for partition in 0..2 {
            mock.partition_leader("t", partition, Some(partition + 1))
                .unwrap();
        }
        let mut kafka = KafkaConfig::for_test(&mock.bootstrap_servers());
        kafka
            .properties
            .insert("statistics.interval.ms".into(), "50".into());
        let client = metadata::connect(&kafka).unwrap();
        let view = metadata::fetch(&client, Some("t"), LONG).unwrap();
        let probe = |timeout| {
            metadata::probe_leaders(&client, &view.topics()[0], &mut BTreeSet::new(), timeout)
        };
        probe(LONG).unwrap();
        let began = Instant::now();
        while client.context().connected.lock().len() < 2 {
            assert!(began.elapsed() < LONG, "the statistics lack a connection");
            std::thread::sleep(Duration::from_millis(10));
        }

        mock.broker_round_trip_time(1, LONG).unwrap();
        let (frozen, healthy) = kafka.brokers.split_once(',').unwrap();
        // On a busy machine, the healthy broker can be late too.
        let asked = (0..10).find_map(|_| silent_brokers(&client));
        for cause in [asked, probe(Duration::from_millis(100)).err()] {
            let text = cause.unwrap().no_answer(&kafka.brokers).to_string();
            assert!(
                text.starts_with("no answer from Kafka at broker 1"),
                "{text}"
            );
            assert!(text.contains(frozen) && !text.contains(healthy), "{text}");
        }
    }
}
