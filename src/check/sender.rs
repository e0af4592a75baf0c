//! Checks that the built-in sender reaches the leaders, or suggests it where it would help. All other
//! checks of Kafka use librdkafka.

use super::finding::Finding;
use super::kinds::{Fault, Note};
use crate::config::{Config, SenderChoice, SenderKind, SenderReason};
use crate::core::quote::Command;
use crate::core::{Diagnostic, Step};
use crate::kafka::client::broker_errors::ConnectionFailure;
use crate::kafka::client::broker_errors::ConnectionFailureKind::{Login, Protocol, Tls};
use crate::kafka::sender_choice::need_for_builtin;
use crate::kafka::{ClusterMetadata, try_builtin_sender};

const NEEDED: &str =
    "a connection of the built-in sender to each leader, or kafka.sender = \"librdkafka\"";

/// Tests the leaders of the topics in `cluster` with the built-in sender, if that is the `sender`.
pub(super) async fn check(
    config: &Config,
    sender: SenderChoice,
    cluster: &ClusterMetadata,
) -> Vec<Finding> {
    if sender.kind != SenderKind::Builtin {
        return Vec::from_iter(suggestion(config, sender.reason, cluster));
    }
    let topics = Vec::from_iter(cluster.topics.keys().map(|name| name.as_str().into()));
    match try_builtin_sender(config, &topics).await {
        Ok(leaders) => {
            let failures = leaders.into_iter().filter_map(Result::err);
            Vec::from_iter(failures.map(|cause| finding(config, cause)))
        }
        Err(e) => vec![Finding::of(Fault::KafkaSettings, &e.diagnostic(), NEEDED)],
    }
}

/// Returns a note if librdkafka is slow for this stream, and nothing is known to speak against a switch.
fn suggestion(config: &Config, why: SenderReason, cluster: &ClusterMetadata) -> Option<Finding> {
    use SenderReason::{ExactlyOnce, FewPartitions, NotChosen, TrialFailed};

    if !matches!(why, NotChosen | FewPartitions | TrialFailed) {
        return None;
    }
    let limit = match need_for_builtin(config, cluster)? {
        ExactlyOnce => "exactly_once has only one producer",
        _ => "a broker leads many",
    };
    let switch = "to try it, set kafka.sender to \"builtin\", and run";
    let found = Diagnostic::new(format!("librdkafka sends one request for each partition, and {limit}"))
        .with_detail("the built-in sender combines a broker's partitions, which lowers the latency if there are many");
    let note = Finding::of(
        Note::BuiltinSender,
        &found,
        "nothing, if the latency is low enough",
    );
    Some(note.advising(vec![
            Step::with(switch, Command::tailer("check"))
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

    #[test]
    fn a_switch_is_suggested_unless_something_speaks_against_it() {
        use SenderReason::*;

        const ONCE: &str = "delivery = 'exactly_once'";
        for (settings, why, partitions, is_suggested) in [
            ("", NotChosen, 2, false),
            ("", NotChosen, 24, true),
            ("", FewPartitions, 24, true),
            (ONCE, NotChosen, 1, true),
            (ONCE, TrialFailed, 1, true),
            (ONCE, Configured, 24, false),
            (ONCE, SlowBrokers, 24, false),
            (ONCE, MissingCodec, 24, false),
        ] {
            let file = format!(
                "postgres.url = 'host=127.0.0.1 user=u'
                 outbox = [{{ table = 'public.outbox', topic = 'events' }}]
                 [kafka]
                 brokers = 'b'
                 {settings}"
            );
            let config = config::parse(
                Some(&file),
                String::new(),
                std::iter::empty(),
                &Default::default(),
            );
            let topic = TopicDescription {
                leaders: vec![1; partitions],
                ..TopicDescription::default()
            };
            let cluster = ClusterMetadata {
                topics: [("events".to_owned(), topic)].into(),
                ..ClusterMetadata::default()
            };
            let found = suggestion(&config.unwrap(), why, &cluster);
            assert_eq!(found.is_some(), is_suggested, "{why:?}, {partitions}");
        }
    }
}
