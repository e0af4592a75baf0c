//! Raises the replication of new topics, because Kafka's default of one replica loses acknowledged
//! records with a single disk.

use rdkafka::admin::{ConfigResource, NewTopic, TopicReplication::Fixed};

const REPLICAS: i32 = 3;
const MIN_IN_SYNC: (&str, &str) = ("min.insync.replicas", "2");

/// A cluster's defaults for a topic that does not specify its replication.
pub(super) struct TopicDefaults {
    /// Those that are running. Kafka also assigns replicas to a broker that is down.
    brokers: usize,
    /// This and `min_in_sync` are `None` if the broker does not report them.
    replicas: Option<i32>,
    min_in_sync: Option<i32>,
}

impl TopicDefaults {
    /// Reads a broker's settings, which have no entries without the DescribeConfigs ACL on the cluster.
    pub(super) fn new(brokers: usize, settings: Option<&ConfigResource>) -> Self {
        let number = |name| settings?.get(name)?.value.as_ref()?.parse().ok();
        TopicDefaults {
            brokers,
            replicas: number("default.replication.factor"),
            min_in_sync: number(MIN_IN_SYNC.0),
        }
    }

    pub(super) fn has_one_broker(&self) -> bool {
        self.brokers == 1
    }

    pub(super) fn are_known(&self) -> bool {
        self.replicas.is_some()
    }

    /// Returns the topic with at least three replicas, of which two must be in sync. It leaves a
    /// setting alone if the default might be higher.
    pub(super) fn raise<'a>(&self, topic: &NewTopic<'a>) -> NewTopic<'a> {
        // A known default is requested explicitly, because a separate controller applies its own.
        let replicas = match self.replicas {
            Some(default) => default.max(REPLICAS),
            None if self.brokers <= REPLICAS as usize => REPLICAS,
            None => -1,
        };
        let mut config = topic.config.clone();
        if self.min_in_sync == Some(1) && replicas >= REPLICAS {
            config.push(MIN_IN_SYNC);
        }
        NewTopic {
            config,
            ..NewTopic::new(topic.name, topic.num_partitions, Fixed(replicas))
        }
    }
}

/// Returns a copy of a topic that [`uses_defaults`].
pub(super) fn with_defaults<'a>(topic: &NewTopic<'a>) -> NewTopic<'a> {
    NewTopic {
        config: topic.config.clone(),
        ..NewTopic::new(topic.name, topic.num_partitions, Fixed(-1))
    }
}

/// Returns whether the topic specifies neither its replicas nor how many must be in sync.
pub(super) fn uses_defaults(topic: &NewTopic<'_>) -> bool {
    matches!(topic.replication, Fixed(-1))
        && topic.config.iter().all(|(name, _)| *name != MIN_IN_SYNC.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_default_is_raised_and_never_lowered() {
        let raised = |brokers, replicas, min_in_sync| {
            let defaults = TopicDefaults {
                brokers,
                replicas,
                min_in_sync,
            };
            let topic = defaults.raise(&NewTopic::new("t", 1, Fixed(-1)));
            let Fixed(replicas) = topic.replication else {
                unreachable!()
            };
            (replicas, topic.config == [MIN_IN_SYNC])
        };
        assert_eq!(raised(3, Some(1), Some(1)), (3, true));
        assert_eq!(raised(2, Some(1), Some(1)), (3, true));
        assert_eq!(raised(6, Some(5), Some(1)), (5, true));
        assert_eq!(raised(6, Some(2), Some(3)), (3, false));
        assert_eq!(raised(3, Some(1), None), (3, false));
        // An unknown default cannot exceed the number of brokers.
        assert_eq!(raised(3, None, None), (3, false));
        assert_eq!(raised(4, None, None), (-1, false));
    }

    #[test]
    fn either_setting_of_the_user_is_final() {
        let topic = |replicas| NewTopic::new("t", 1, Fixed(replicas));
        assert!(uses_defaults(&topic(-1).set("retention.ms", "1")));
        assert!(!uses_defaults(&topic(1)));
        assert!(!uses_defaults(&topic(-1).set("min.insync.replicas", "1")));
    }
}
