//! Topic names that Kafka will never accept because they collide with an existing topic.
//!
//! Kafka does not create a topic whose name differs from an existing one only in `.` and `_`, and answers
//! INVALID_TOPIC_EXCEPTION (`Topic.hasCollision`, `ReplicationControlManager.validateNewTopicNames`).

use super::client::with_properties;
use super::polled_producer::{PolledProducer, ReportQueue};
use super::topics::REQUEST_TIMEOUT;
use crate::config::KafkaConfig;

fn collide(a: &str, b: &str) -> bool {
    let unified = |byte: u8| if byte == b'.' { b'_' } else { byte };
    a != b && a.bytes().map(unified).eq(b.bytes().map(unified))
}

/// Returns the existing topic that `name` collides with; `None` also if Kafka does not answer or hides that topic.
pub(crate) async fn colliding_topic(kafka: &KafkaConfig, name: &str) -> Option<String> {
    if !name.contains(['.', '_']) {
        return None;
    }
    let client = PolledProducer::start(
        &with_properties(kafka).ok()?,
        kafka,
        &ReportQueue::new(kafka),
    )
    .ok()?;
    let name = name.to_owned();
    let found = tokio::task::spawn_blocking(move || {
        let metadata = client.client().fetch_metadata(None, REQUEST_TIMEOUT).ok();
        tokio::task::spawn_blocking(move || drop(client)); // destroying a client blocks
        let metadata = metadata?;
        let names = || metadata.topics().iter().map(|topic| topic.name());
        let other = names().find(|other| collide(&name, other))?;
        names()
            .all(|existing| existing != name)
            .then(|| other.to_owned())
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
        assert!(collide("a.b", "a_b") && collide("a_b.c", "a.b_c"));
        assert!(
            !collide("a.b", "a.b")
                && !collide("a.b", "a-b")
                && !collide("a.b", "A_b")
                && !collide("a.b", "a_b_")
        );
    }
}
