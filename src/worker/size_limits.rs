//! Follows the topics' size limits, which a session reads only when it starts.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::sleep;

use super::refused::HALTED_POLL_INTERVAL;
use crate::config::KafkaConfig;
use crate::core::record::Unpublishable;
use crate::core::{Step, UnpublishableEvent};
use crate::error::{Error, park_instead, poison_error};
use crate::kafka::admin::cluster::current_settings;
use crate::kafka::admin::tools;

/// A key in a refusal's detail: the topic that is too small for the event, with its limit.
const SMALL_TOPIC: &str = "small_topic";
const STREAMING_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// A batch size that was learned from a rejection is tried out again after this long, which can duplicate events.
const LEARNED_LIFETIME: Duration = Duration::from_secs(3600);
/// A topic with at least this limit takes the producer's largest batches.
const FULL_BATCH_BYTES: usize = 1_000_000;

/// An event that has halted the stream because of a size limit of its topic.
pub(crate) struct Oversized {
    event: UnpublishableEvent,
    topic: String,
    bytes: usize,
    /// Whether setting `on_poison` would end the halt. It would not if the limit on parked events is reached.
    could_be_parked: bool,
}

impl Oversized {
    pub(crate) fn new(
        event: &UnpublishableEvent,
        topic: Option<&str>,
        bytes: usize,
        could_be_parked: bool,
    ) -> Option<Self> {
        Some(Oversized {
            event: event.clone(),
            topic: topic?.to_owned(),
            bytes,
            could_be_parked,
        })
    }

    /// Returns the refusal, with the command that raises the limit. Returns `None` if the limit was
    /// raised during the session.
    pub(crate) async fn refusal(&self, kafka: &KafkaConfig) -> Option<Error> {
        let Oversized { event, topic, .. } = self;
        let settings = current_settings(kafka, std::slice::from_ref(topic))
            .await
            .remove(topic)
            .unwrap_or_default();
        if let Unpublishable::TooLarge { limits, .. } = event.why
            && settings.max_message_bytes > limits.topic
        {
            return None;
        }
        let needed = tools::limit_for(self.bytes);
        let is_below = |limit: Option<usize>| limit.is_some_and(|limit| limit < needed);
        let change = match [settings.max_message_bytes, settings.segment_bytes].map(is_below) {
            [true, true] => format!("max.message.bytes={needed},segment.bytes={needed}"),
            [false, true] => format!("segment.bytes={needed}"),
            [_, false] => format!("max.message.bytes={needed}"),
        };
        let raise = tools::raise_step(kafka, topic, change);
        let limit = settings.batch_bytes();
        let remedy = match limit {
            _ if matches!(event.why, Unpublishable::TooLarge { bytes, limits } if limits.needs_both_raised(bytes)) =>
            {
                vec![
                    raise,
                    Step::new(
                        "then raise message.max.bytes in [kafka.properties] too, and restart the worker",
                    ),
                ]
            }
            Some(_) => vec![raise.followed_by(", after which a halted worker resumes by itself")],
            None => vec![
                raise,
                Step::new("then restart the worker, which cannot read the limit"),
            ],
        };
        let mut error = poison_error(
            event,
            remedy
                .into_iter()
                .chain(self.could_be_parked.then(park_instead)),
        );
        if let Some(limit) = limit {
            error.detail[SMALL_TOPIC] = serde_json::json!({ topic: limit });
        }
        Some(error)
    }
}

/// Returns once the limit that has caused `refusal` is raised. Never returns for any other refusal.
pub(crate) async fn limit_raised(kafka: &KafkaConfig, refusal: &Error) {
    let limits = serde_json::from_value(refusal.detail[SMALL_TOPIC].clone());
    raised(kafka, limits.unwrap_or_default(), HALTED_POLL_INTERVAL).await;
}

/// Returns once a new session might send larger batches than one that has these limits.
pub(crate) async fn batches_may_grow(
    kafka: &KafkaConfig,
    mut limits: BTreeMap<String, usize>,
    has_learned: bool,
) {
    limits.retain(|_, limit| *limit < FULL_BATCH_BYTES);
    tokio::select! {
        () = raised(kafka, limits, STREAMING_POLL_INTERVAL) => {}
        () = sleep(LEARNED_LIFETIME), if has_learned => {}
    }
}

async fn raised(kafka: &KafkaConfig, mut limits: BTreeMap<String, usize>, interval: Duration) {
    let topics = Vec::from_iter(limits.keys().cloned());
    while !topics.is_empty() {
        sleep(interval).await;
        for (topic, settings) in current_settings(kafka, &topics).await {
            if let Some(bytes) = settings.batch_bytes()
                && limits.insert(topic.clone(), bytes) < Some(bytes)
            {
                tracing::info!(topic, bytes, "the topic's size limit was raised");
                // The leader can apply a limit later than another broker reports it.
                return sleep(HALTED_POLL_INTERVAL).await;
            }
        }
    }
    std::future::pending().await
}
