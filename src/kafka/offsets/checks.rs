//! Asks the brokers whether topics still reach the offsets that they have acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use rdkafka::error::RDKafkaErrorCode::{self, UnknownTopicOrPartition};
use serde::{Deserialize, Serialize};

use self::OffsetComparison::{Intact, Missing, Shorter, Unknown};
use super::{AcknowledgedOffsets, HIGH_WATERMARK, OffsetMark, TrackedTopic};
use crate::config::KafkaConfig;
use crate::error::{Error, Result};
use crate::kafka::cluster::existing_topics;
use crate::kafka::fenced::newer_brokers;
use crate::kafka::metadata::with_client;
use crate::kafka::polled_producer::PolledProducer;
use crate::kafka::producer::Producer;
use crate::kafka::topics::is_other_cluster;
use crate::output::note;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_TIMEOUT: Duration = Duration::from_secs(3);

/// How a topic's current end offset compares with its [`OffsetMark`].
enum OffsetComparison {
    Intact,
    Missing,
    Shorter,
    /// The broker answered with an error, for example during a leader election, or it is fenced.
    Unknown,
}

impl Producer {
    /// Returns the offsets that brokers have acknowledged to the current client.
    pub(crate) fn offsets(&self) -> Arc<AcknowledgedOffsets> {
        self.client.queue().offsets.clone()
    }

    /// Starts polling the topics' end offsets to detect lost records, for as long as the producer
    /// lives. `marks` are the offsets saved by earlier sessions. Call this before the first record
    /// is sent.
    pub(crate) fn watch_offsets(
        &self,
        marks: &BTreeMap<String, OffsetMark>,
    ) -> Arc<AcknowledgedOffsets> {
        let offsets = self.offsets();
        for (name, mark) in marks {
            let mut topics = offsets.0.lock();
            let topic = topics.get(name);
            topic.advance(*mark);
            topic.stored = Some((mark.end, Instant::now()));
        }
        let client = Arc::downgrade(&self.client);
        tokio::spawn(async move {
            let mut missing = BTreeSet::new();
            while client.strong_count() > 0 {
                let (client, offsets) = (client.clone(), offsets.clone());
                let poll = tokio::task::spawn_blocking(move || offsets.poll(&client, &missing));
                missing = poll.await.unwrap_or_default();
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        self.offsets()
    }
}

impl AcknowledgedOffsets {
    /// Compares every topic's end offset with its [`OffsetMark`], and returns the topics that do
    /// not exist. Blocks.
    ///
    /// A broker may learn of a new topic late, so a topic counts as deleted only if it was also in `missing_before`.
    fn poll(
        &self,
        client: &Weak<PolledProducer>,
        missing_before: &BTreeSet<String>,
    ) -> BTreeSet<String> {
        // Read the marks first: one that is acknowledged after the broker's answer would be ahead
        // of that answer.
        let marked = |topic: &TrackedTopic| Some((topic.name.clone(), topic.mark()?, topic.losses));
        let marks: Vec<_> = self.0.lock().all.iter().filter_map(marked).collect();
        let mut missing = BTreeSet::new();
        for (name, mark, losses) in marks {
            let is_lost = match client
                .upgrade()
                .and_then(|client| compare(&client, &name, mark, POLL_TIMEOUT))
            {
                None => break,
                Some(Intact | Unknown) => false,
                Some(Shorter) => true,
                Some(Missing) => {
                    missing.insert(name.clone());
                    missing_before.contains(&name)
                }
            };
            let mut topics = self.0.lock();
            let topic = topics.get(&name);
            if is_lost && topic.losses == losses {
                topic.record_loss();
            }
        }
        missing
    }
}

/// Compares a topic's end offset with `mark`, or returns `None` if no broker answers. Blocks. Needs
/// only the Describe ACL.
fn compare(
    producer: &PolledProducer,
    topic: &str,
    mark: OffsetMark,
    timeout: Duration,
) -> Option<OffsetComparison> {
    let client = producer.client();
    let metadata = client.fetch_metadata(Some(topic), timeout).ok()?;
    let Some(found) = metadata.topics().iter().find(|found| found.name() == topic) else {
        return Some(Unknown);
    };
    let partition = found
        .partitions()
        .iter()
        .find(|partition| partition.id() == mark.partition);
    let comparison = match (found.error().map(RDKafkaErrorCode::from), partition) {
        (Some(UnknownTopicOrPartition), _) => Missing,
        // Partitions cannot be removed from a topic.
        (None, None) if !found.partitions().is_empty() => Shorter,
        // A new leader answers with an error until its high watermark has caught up (KIP-207).
        (None, Some(partition)) if partition.leader() >= 0 => {
            match client.fetch_watermarks(topic, mark.partition, timeout) {
                Ok((_, end)) if end < mark.end => Shorter,
                Ok(_) => Intact,
                Err(_) => Unknown,
            }
        }
        _ => Unknown,
    };
    Some(match comparison {
        Missing | Shorter if newer_brokers(&metadata, &producer.kafka, Some(topic)).is_some() => {
            Unknown
        }
        comparison => comparison,
    })
}

/// The result of comparing the topics' end offsets with the offsets that were acknowledged earlier.
#[derive(Debug, Default)]
pub(crate) struct ComparedTopics {
    /// The topics that do not exist, or that end before an offset that was acknowledged earlier.
    pub lost: BTreeSet<String>,
    /// The topics for which Kafka gave no offset in time.
    pub unknown: BTreeSet<String>,
}

/// Compares each topic's end offset once with its [`OffsetMark`], and gives up after about `limit`.
pub(crate) async fn compare_all(
    kafka: &KafkaConfig,
    marks: BTreeMap<String, OffsetMark>,
    limit: Duration,
) -> Result<ComparedTopics> {
    if marks.is_empty() {
        return Ok(ComparedTopics::default());
    }
    with_client(kafka, &[HIGH_WATERMARK], move |client| {
        let deadline = Instant::now() + limit;
        let mut compared = ComparedTopics::default();
        let mut answers = true;
        for (topic, mark) in marks {
            let comparison = deadline
                .checked_duration_since(Instant::now())
                .filter(|_| answers)
                .and_then(|left| compare(client, &topic, mark, left.min(POLL_INTERVAL)));
            answers = comparison.is_some();
            match comparison.unwrap_or(Unknown) {
                Intact => continue,
                Missing | Shorter => compared.lost.insert(topic),
                Unknown => compared.unknown.insert(topic),
            };
        }
        compared
    })
    .await
}

/// Where a resumable command has published so far. It is stored with the command's progress, which
/// counts only while the records are still there.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Destination {
    pub cluster: String,
    pub offsets: BTreeMap<String, OffsetMark>,
}

impl Destination {
    /// Returns whether the cluster is the same and no topic has lost records. Prints a note if not.
    pub(crate) async fn is_intact(&self, kafka: &KafkaConfig) -> Result<bool> {
        if self.offsets.is_empty() {
            return Ok(true);
        }
        let compared = compare_all(kafka, self.offsets.clone(), RESUME_TIMEOUT).await?;
        let cluster = existing_topics(kafka, Vec::new()).await?.cluster;
        let change = match (compared.lost.first(), compared.unknown.first()) {
            _ if is_other_cluster(&self.cluster, &cluster) => {
                "the Kafka cluster has changed".to_owned()
            }
            (Some(topic), _) => format!("topic {topic} was deleted, recreated or truncated"),
            (None, Some(topic)) => {
                return Err(Error::transient(format!(
                    "could not read the offsets of topic {topic}"
                )));
            }
            (None, None) => return Ok(true),
        };
        note(&format!(
            "starting from the beginning, because {change} since the interrupted run"
        ));
        Ok(false)
    }
}
