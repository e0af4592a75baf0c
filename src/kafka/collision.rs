//! Topic names that Kafka will never accept because they collide with an existing topic.
//!
//! Kafka does not create a topic whose name differs from an existing one only in `.` and `_`, and answers
//! INVALID_TOPIC_EXCEPTION (`Topic.hasCollision`, `ReplicationControlManager.validateNewTopicNames`).

use std::collections::BTreeSet;

use super::client::with_properties;
use super::polled_producer::{PolledProducer, ReportQueue};
use super::topics::REQUEST_TIMEOUT;
use crate::config::KafkaConfig;

/// Returns the name that `name` shares with all names that collide with it.
pub(super) fn unified(name: &str) -> String {
    name.replace('.', "_")
}

/// Returns the names of all topics that this user may see, or `None` if Kafka does not answer.
pub(super) async fn visible_topics(kafka: &KafkaConfig) -> Option<BTreeSet<String>> {
    let client = PolledProducer::start(
        &with_properties(kafka).ok()?,
        kafka,
        &ReportQueue::new(kafka),
    )
    .ok()?;
    let found = tokio::task::spawn_blocking(move || {
        let metadata = client.client().fetch_metadata(None, REQUEST_TIMEOUT).ok();
        tokio::task::spawn_blocking(move || drop(client)); // destroying a client blocks
        let metadata = metadata?;
        Some(
            metadata
                .topics()
                .iter()
                .map(|topic| topic.name().to_owned())
                .collect(),
        )
    });
    found.await.ok()?
}

/// Explains why an event for topic `name` cannot be published. `other` is the colliding topic, if this user may see it.
pub(crate) fn describe(name: &str, other: Option<&str>) -> String {
    let other = other.map_or("an existing topic".to_owned(), |other| {
        format!("topic {other}")
    });
    format!(
        "its topic {name} collides with {other}: Kafka treats '.' and '_' in topic names as the same character"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_dots_and_underscores_collide() {
        let collide = |a, b| unified(a) == unified(b);
        assert!(collide("a.b", "a_b") && collide("a_b.c", "a.b_c"));
        assert!(!collide("a.b", "a-b") && !collide("a.b", "A_b") && !collide("a.b", "a_b_"));
    }
}
