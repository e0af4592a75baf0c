//! Checks that the built-in sender reaches the leaders, or suggests it where it would help. All other
//! checks of Kafka use librdkafka.

use super::finding::Finding;
use super::kinds::{Fault, Note};
use crate::config::{Config, SenderKind};
use crate::core::quote::Command;
use crate::core::{Diagnostic, Step};
use crate::kafka::client::broker_errors::ConnectionFailure;
use crate::kafka::client::broker_errors::ConnectionFailureKind::{Login, Protocol, Tls};
use crate::kafka::{ClusterMetadata, is_pool_full, try_builtin_sender};

const NEEDED: &str =
    "a connection of the built-in sender to each leader, or kafka.sender = \"librdkafka\"";

/// Tests the connections to the leaders of the topics in `cluster`, if that sender is configured.
pub(super) async fn check(config: &Config, cluster: &ClusterMetadata) -> Vec<Finding> {
    if config.kafka.sender != SenderKind::Builtin {
        return Vec::from_iter(suggestion(config, cluster));
    }
    let topics = Vec::from_iter(cluster.topics.keys().map(|name| name.as_str().into()));
    match try_builtin_sender(config, &topics).await {
        Ok(failures) => Vec::from_iter(failures.into_iter().map(|cause| finding(config, cause))),
        Err(e) => vec![Finding::of(Fault::KafkaSettings, &e.diagnostic(), NEEDED)],
    }
}

/// Returns a note if no sender was chosen, and librdkafka's batches would queue for its connections.
fn suggestion(config: &Config, cluster: &ClusterMetadata) -> Option<Finding> {
    let kafka = &config.kafka;
    if !kafka.could_use_builtin_sender() {
        return None;
    }
    let topics = cluster.topics.iter();
    let leaders = topics
        .filter(|(name, _)| config.witness.topic() != Some(name.as_str()))
        .flat_map(|(_, topic)| topic.leaders.iter().copied());
    let limit = if kafka.exactly_once {
        "exactly_once has only one producer"
    } else if is_pool_full(kafka, leaders) {
        "the worker's pool of producers is full"
    } else {
        return None;
    };
    let removal = match kafka.producers {
        Some(2..) => "remove kafka.producers, ",
        _ => "",
    };
    let switch = format!("to try it, {removal}set kafka.sender to \"builtin\", and run");
    let found = Diagnostic::new(format!("librdkafka sends one request for each partition, and {limit}"))
        .with_detail("the built-in sender combines a broker's partitions, which lowers the latency if there are many");
    let note = Finding::of(
        Note::BuiltinSender,
        &found,
        "nothing, if the latency is low enough",
    );
    Some(note.advising(vec![
            Step::with(&switch, Command::tailer("check"))
                .followed_by(" again before you restart the worker"),
            Step::new("or set kafka.sender to \"librdkafka\", which removes this note"),
        ]))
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config;
    use crate::kafka::TopicDescription;

    /// Returns the advice for these settings of `[kafka]`, if three brokers share the partitions.
    fn advice(settings: &str, variables: &[(&str, &str)], partitions: i32) -> Option<String> {
        let file = format!(
            "postgres.url = 'host=127.0.0.1 user=u'
             outbox = [{{ table = 'public.outbox', topic = 'events' }}]
             [kafka]
             brokers = 'b'
             {settings}"
        );
        let variables = (variables.iter()).map(|&(name, value)| (name.into(), value.into()));
        let config = config::parse(Some(&file), String::new(), variables, &Default::default());
        let topic = TopicDescription {
            leaders: (0..partitions).map(|partition| partition % 3).collect(),
            ..TopicDescription::default()
        };
        let cluster = ClusterMetadata {
            topics: [("events".to_owned(), topic)].into(),
            ..ClusterMetadata::default()
        };
        suggestion(&config.unwrap(), &cluster).map(|note| note.fix())
    }

    #[test]
    fn the_builtin_sender_is_suggested_for_exactly_once_or_a_full_pool() {
        const ONCE: &str = "delivery = 'exactly_once'";
        for (settings, partitions, is_suggested) in [
            ("", 63, false),
            ("", 64, true),
            ("producers = 1", 64, false),
            (ONCE, 1, true),
            ("sender = 'librdkafka'", 64, false),
            ("properties.'linger.ms' = 5", 64, true),
            ("properties.'api.version.request' = false", 64, false),
        ] {
            let found = advice(settings, &[], partitions);
            assert_eq!(found.is_some(), is_suggested, "{settings}, {partitions}");
        }
        let chosen = [("OUTBOX_TAILER_KAFKA_SENDER", "librdkafka")];
        assert_eq!(advice(ONCE, &chosen, 1), None);
        let with_pool = advice("producers = 8", &[], 24).unwrap();
        assert!(with_pool.contains("remove kafka.producers"), "{with_pool}");
    }
}
