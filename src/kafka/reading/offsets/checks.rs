//! Asks the brokers whether topics still reach the offsets that they have acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use rdkafka::Offset;
use rdkafka::error::RDKafkaErrorCode::{self, UnknownTopicOrPartition};
use serde::{Deserialize, Serialize};

use self::OffsetComparison::{Intact, Missing, Shorter, Unknown};
pub(crate) use super::ComparedTopics;
use super::list::PartitionsByLeader;
use super::{AcknowledgedOffsets, HIGH_WATERMARK, OffsetMark, PartitionOffsets, offset_of};
use crate::config::KafkaConfig;
use crate::error::{Error, Result};
use crate::kafka::admin::cluster::existing_topics;
use crate::kafka::admin::metadata::with_client;
use crate::kafka::admin::overview::Overview;
use crate::kafka::admin::topics::is_other_cluster;
use crate::kafka::producer::Producer;
use crate::kafka::producer::fenced::{self, Freshness};
use crate::kafka::producer::polled::PolledProducer;
use crate::output::note;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the first record waits for the comparison. A partition without a leader must not hold up
/// the others, and its first acknowledgement is compared anyway.
const FIRST_POLL_WAIT: Duration = Duration::from_secs(1);

/// How a topic's current end offsets compare with the known ones.
enum OffsetComparison {
    Intact,
    Missing,
    Shorter,
    /// The broker answered with an error, for example during a leader election, or it might be fenced.
    Unknown,
}

impl Producer {
    /// Returns the offsets that brokers have acknowledged to the current client.
    pub(crate) fn offsets(&self) -> Arc<AcknowledgedOffsets> {
        self.reports.offsets.clone()
    }

    /// Compares the topics with the offsets that are `stored` in the database, and makes the client
    /// compare its acknowledgements with them. Call this before the first record is sent.
    pub(crate) async fn compare_offsets(&self, stored: &PartitionOffsets) {
        let (client, offsets) = (Arc::downgrade(&self.observer.client()), self.offsets());
        offsets.load(stored);
        let stored = stored.clone();
        let poll = tokio::task::spawn_blocking(move || {
            let intact = client
                .upgrade()
                .map(|client| intact_topics(&client, &stored));
            offsets.poll(&client, &intact.unwrap_or_default(), &BTreeSet::new())
        });
        let _ = tokio::time::timeout(FIRST_POLL_WAIT, poll).await;
    }

    /// Starts polling the topics' end offsets to detect lost records, for as long as the producer lives.
    pub(crate) fn watch_offsets(&self) {
        let (observer, offsets) = (Arc::downgrade(&self.observer), self.offsets());
        tokio::spawn(async move {
            let mut missing = BTreeSet::new();
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                let Some(client) = observer.upgrade().map(|it| Arc::downgrade(&it.client())) else {
                    return;
                };
                let offsets = offsets.clone();
                let poll = tokio::task::spawn_blocking(move || {
                    offsets.poll(&client, &BTreeSet::new(), &missing)
                });
                missing = poll.await.unwrap_or_default();
            }
        });
    }
}

impl AcknowledgedOffsets {
    /// Compares every partition's end offset with the known one, and returns the topics that do
    /// not exist. Skips the `intact` ones. Blocks.
    ///
    /// A broker may learn of a new topic late, so a topic counts as deleted only if it was also in `missing_before`.
    fn poll(
        &self,
        client: &Weak<PolledProducer>,
        intact: &BTreeSet<String>,
        missing_before: &BTreeSet<String>,
    ) -> BTreeSet<String> {
        // Read the known offsets first: one that is acknowledged after the broker's answer would be
        // ahead of that answer.
        let (mut known, mut resets) = (PartitionOffsets::new(), BTreeMap::new());
        for topic in &self.0.lock().all {
            let ends = topic.ends(|known| known.acknowledged.max(known.stored));
            if !ends.is_empty() && !intact.contains(&topic.name) {
                known.insert(topic.name.clone(), ends);
                resets.insert(topic.name.clone(), topic.resets);
            }
        }
        let mut missing = BTreeSet::new();
        for (name, comparison) in compare(|| Some((client.upgrade()?, POLL_TIMEOUT)), &known) {
            let is_other_cluster =
                (client.upgrade()).is_some_and(|client| client.context().is_other_cluster());
            let is_lost = match comparison {
                _ if is_other_cluster => false,
                Intact | Unknown => false,
                Shorter => true,
                Missing => {
                    missing.insert(name.to_owned());
                    missing_before.contains(name)
                }
            };
            let mut topics = self.0.lock();
            let topic = topics.get(name);
            if is_lost && topic.resets == resets[name] {
                topic.record_loss();
            }
        }
        missing
    }
}

/// Returns topics that reach their `known` end offsets, without a request for each of them. It proves
/// nothing about the others. Blocks.
fn intact_topics(client: &PolledProducer, known: &PartitionOffsets) -> BTreeSet<String> {
    let overview = Overview::fetch(client, known.len(), POLL_TIMEOUT);
    let mut partitions = PartitionsByLeader::default();
    for found in known.keys().filter_map(|topic| overview.find(topic)) {
        for partition in found.partitions() {
            partitions.add(found.name(), partition);
        }
    }
    let now = partitions.offsets(client.client(), Offset::End, POLL_TIMEOUT);
    let intact = known.iter().filter(|(topic, ends)| {
        (ends.iter()).all(|(partition, end)| offset_of(&now, topic, *partition) >= Some(*end))
    });
    intact.map(|(topic, _)| topic.clone()).collect()
}

/// Requests the end offsets, and does so [again](super::ask_twice) if one is below the `known` one. Blocks.
fn end_offsets(
    partitions: &PartitionsByLeader,
    producer: &PolledProducer,
    known: &PartitionOffsets,
    timeout: Duration,
) -> PartitionOffsets {
    let ask = || partitions.offsets(producer.client(), Offset::End, timeout);
    let first = ask();
    let is_shorter = first.iter().any(|(topic, ends)| {
        (ends.iter()).any(|(partition, end)| Some(*end) < offset_of(known, topic, *partition))
    });
    if is_shorter { ask() } else { first }
}

/// Compares the topics' end offsets with the `known` ones, and omits the topics for which no broker
/// answers. Blocks. Needs only the Describe ACL.
///
/// `next_request` returns the client and the timeout for a request, or `None` to give up.
fn compare<C: Deref<Target = PolledProducer>>(
    next_request: impl Fn() -> Option<(C, Duration)>,
    known: &PartitionOffsets,
) -> BTreeMap<&str, OffsetComparison> {
    let mut views = Vec::new();
    let mut partitions = PartitionsByLeader::default();
    for (topic, ends) in known {
        let view = next_request().and_then(|(producer, timeout)| {
            producer.client().fetch_metadata(Some(topic), timeout).ok()
        });
        let Some(view) = view else { break };
        for found in view.topics().iter().filter(|found| found.name() == topic) {
            let marked = found.partitions().iter();
            for partition in marked.filter(|partition| ends.contains_key(&partition.id())) {
                partitions.add(topic, partition);
            }
        }
        views.push((topic.as_str(), view));
    }
    let Some((producer, timeout)) = next_request() else {
        return BTreeMap::new();
    };
    partitions.skip_throttled(producer.context());
    let now = end_offsets(&partitions, &producer, known, timeout);
    let mut compared = BTreeMap::new();
    let mut is_in_doubt = false;
    for (topic, view) in views {
        let Some(found) = view.topics().iter().find(|found| found.name() == topic) else {
            continue;
        };
        let count = found.partitions().len() as i32;
        let end_of = |partition: &i32| offset_of(&now, topic, *partition);
        // Partitions cannot be removed from a topic.
        let is_shorter = |(partition, known): (&i32, &i64)| {
            (1..=*partition).contains(&count) || end_of(partition).is_some_and(|end| end < *known)
        };
        let comparison = match found.error().map(RDKafkaErrorCode::from) {
            Some(UnknownTopicOrPartition) => Missing,
            None if known[topic].iter().any(is_shorter) => Shorter,
            None if known[topic]
                .keys()
                .all(|partition| end_of(partition).is_some()) =>
            {
                Intact
            }
            _ => Unknown,
        };
        let is_loss = matches!(comparison, Missing | Shorter);
        // After one doubt the other topics are not checked, because that can take several timeouts.
        is_in_doubt = is_in_doubt
            || is_loss
                && !matches!(
                    fenced::check(&view, &producer.kafka, timeout),
                    Freshness::Current
                );
        compared.insert(
            topic,
            if is_loss && is_in_doubt {
                Unknown
            } else {
                comparison
            },
        );
    }
    compared
}

/// Compares the topics' end offsets once with the `known` ones, and gives up after about `limit`.
pub(crate) async fn compare_all(
    kafka: &KafkaConfig,
    known: PartitionOffsets,
    limit: Duration,
) -> Result<ComparedTopics> {
    if known.is_empty() {
        return Ok(ComparedTopics::default());
    }
    with_client(kafka, &[HIGH_WATERMARK], move |client| {
        let deadline = Instant::now() + limit;
        let next_request = || {
            let left = deadline.checked_duration_since(Instant::now())?;
            Some((client, left.min(POLL_INTERVAL)))
        };
        let comparisons = compare(next_request, &known);
        let mut compared = ComparedTopics::default();
        for topic in known.keys() {
            match comparisons.get(topic.as_str()).unwrap_or(&Unknown) {
                Intact => continue,
                Missing | Shorter => compared.lost.insert(topic.clone()),
                Unknown => compared.unknown.insert(topic.clone()),
            };
        }
        compared
    })
    .await
}

/// Where a resumable command has published so far. It is stored with the command's progress, which
/// counts only while the records are still there.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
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
        let marks = self.offsets.iter();
        let known = marks.map(|(topic, mark)| (topic.clone(), [(mark.partition, mark.end)].into()));
        let compared = compare_all(kafka, known.collect(), RESUME_TIMEOUT).await?;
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
