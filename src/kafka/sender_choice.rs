//! Decides which sender suits a stream.
//!
//! If a column determines the topic, the partitions of every existing topic that fits the pattern count, and so
//! does `kafka.new_topics.partitions`. The copy of a slot keeps the sender of its origin.

use std::collections::BTreeMap;

use super::ClusterMetadata;
use super::producer::setup::{is_writing_slow, try_builtin_sender};
use crate::config::{Config, SenderChoice, SenderKind, SenderReason};
use crate::error::Result;

/// librdkafka sends a request for each partition. That costs little with this many partitions on one broker, or
/// with [`FEW_PER_BROKER`] on each of several. With six on each of three saturated ones, it multiplies the latency.
const FEW_IN_ALL: usize = 6;
const FEW_PER_BROKER: usize = 2;

/// Returns why librdkafka would be slow for the topics of `cluster`, if it would.
pub(crate) fn need_for_builtin(config: &Config, cluster: &ClusterMetadata) -> Option<SenderReason> {
    if config.kafka.exactly_once {
        return Some(SenderReason::ExactlyOnce);
    }
    let has_events = |name: &str| {
        config.witness.topic() != Some(name) && config.dead_letter_topics().all(|it| it != name)
    };
    let mut led = BTreeMap::<i32, usize>::new();
    for (_, topic) in cluster.topics.iter().filter(|(name, _)| has_events(name)) {
        for leader in topic.leaders.iter().filter(|leader| **leader >= 0) {
            *led.entry(*leader).or_default() += 1;
        }
    }
    let has_many = led.values().sum::<usize>() > FEW_IN_ALL
        && led.values().any(|count| *count > FEW_PER_BROKER);
    let new_topics = (config.kafka.new_topics.as_ref()).filter(|_| config.kafka.has_dynamic_topics);
    let will_have_many = new_topics.is_some_and(|topics| topics.partitions > FEW_IN_ALL as i32);
    (has_many || will_have_many).then_some(SenderReason::ManyPartitions)
}

/// Chooses the built-in sender if it is needed and suits the brokers. Fails if its trial does.
pub(crate) async fn choose(config: &Config, cluster: &ClusterMetadata) -> Result<SenderChoice> {
    let Some(reason) = need_for_builtin(config, cluster) else {
        return Ok(SenderChoice::librdkafka(SenderReason::FewPartitions));
    };
    let witness = config.witness.topic();
    let topics = cluster.topics.keys().map(String::as_str).chain(witness);
    let topics = Vec::from_iter(topics.map(Into::into));
    for leader in try_builtin_sender(config, &topics).await? {
        let leader = leader.map_err(|cause| cause.into_error("a broker is unusable".into()))?;
        if !leader.has_codec {
            return Ok(SenderChoice::librdkafka(SenderReason::MissingCodec));
        }
        if leader.is_slow {
            return Ok(SenderChoice::librdkafka(SenderReason::SlowBrokers));
        }
    }
    // A broker that stores in object storage is slow only when it writes.
    if let Some(topic) = witness
        && is_writing_slow(config, topic).await?
    {
        return Ok(SenderChoice::librdkafka(SenderReason::SlowBrokers));
    }
    let kind = SenderKind::Builtin;
    Ok(SenderChoice { kind, reason })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config;
    use crate::kafka::TopicDescription;

    #[test]
    fn the_partitions_of_all_event_topics_count_for_each_broker() {
        let file = "postgres.url = 'host=127.0.0.1 user=u'
            kafka.brokers = 'b'
            witness.topic = 'witness'
            outbox = [{ table = 'public.o', topic = 'a', on_poison = 'dead_letter', dead_letter_topic = 'dead' }]";
        let config = config::parse(
            Some(file),
            String::new(),
            std::iter::empty(),
            &Default::default(),
        );
        let config = config.unwrap();
        let is_needed = |own: &[i32], name: &str, leaders: &[i32]| {
            let topic = |leaders: &[i32]| TopicDescription {
                leaders: leaders.to_vec(),
                ..TopicDescription::default()
            };
            let topics = [
                ("a".to_owned(), topic(own)),
                (name.to_owned(), topic(leaders)),
            ];
            let cluster = ClusterMetadata {
                topics: topics.into(),
                ..ClusterMetadata::default()
            };
            need_for_builtin(&config, &cluster).is_some()
        };
        let (on_one, on_three) = ([1; 6], [1, 2, 3, 1, 2, 3]);
        for own in [on_one, on_three] {
            assert!(is_needed(&own, "b", &[1]));
            assert!(!is_needed(&own, "b", &[]));
            assert!(!is_needed(&own, "b", &[-1; 3]));
            assert!(!is_needed(&own, "witness", &[1]) && !is_needed(&own, "dead", &[1]));
        }
        assert!(!is_needed(&on_three, "b", &[4, 4, 5, 5]));
    }
}
