//! Checks that keys stay in their partitions: the cluster, the partition counts and the partitioner are
//! the recorded ones, and other producers of a topic choose the same partitions as the worker.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use rdkafka::error::{KafkaResult, RDKafkaErrorCode};
use rdkafka::message::{BorrowedMessage, Message as _};
use rdkafka::{Offset, TopicPartitionList};
use tokio::task::spawn_blocking;

use super::kinds::{Fault, Warning};
use super::{brokers::KafkaCheck, finding::Finding};
use crate::config::KafkaConfig;
use crate::core::{plural::counted, router::Partitioner};
use crate::kafka::{self, ClusterMetadata, tools};
use crate::state::{diagnosis, position::PositionRow};

/// The maximum number of topics sampled for a different partitioner, and the time for each.
const READ_TOPICS: usize = 10;
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of most recent records sampled from each partition.
const NEWEST: i64 = 3;

pub(super) async fn check(check: &KafkaCheck, now: &ClusterMetadata, row: Option<&PositionRow>) {
    let KafkaCheck {
        config, findings, ..
    } = check;
    let mut own = vec![config.kafka.partitioner];
    if let Some(row) = row {
        findings
            .list()
            .extend(diagnosis::kafka(row, now).into_iter().map(Finding::from));
        if let Err(e) = row.check_partitioner(config) {
            findings.explain(
                Fault::PartitionerChanged,
                &e.diagnostic(),
                "the recorded partitioner",
            );
        }
        own = row.partitioners.clone();
    }
    let mut topics = 0;
    for (topic, found) in &now.topics {
        let partitions = found.partitions;
        let placed = *row
            .and_then(|row| row.partitions.get(topic))
            .unwrap_or(&partitions);
        // Fewer partitions than recorded are reported above.
        if check.witness_topic() == Some(topic) || placed > partitions {
            continue;
        }
        if placed < partitions {
            findings.add(
                Warning::PartitionsGrown,
                format!("topic {topic} has {}, but the partitioner uses the recorded count of {placed}", counted(partitions, "partition")),
                "an unchanged partition count",
                "none is required, since every key keeps its partition; to use all partitions, let consumers catch up, stop the worker and run `outbox-tailer init --accept-kafka`",
            );
        }
        topics += 1;
        let has_partition_column = config
            .outboxes()
            .any(|table| table.partition.is_some() && table.topic.may_route_to(topic));
        if topics > READ_TOPICS || has_partition_column {
            continue;
        }
        let (kafka, name) = (config.kafka.clone(), topic.clone());
        let sample = KeySample::new(placed, own.clone());
        match spawn_blocking(move || sample.of_newest(&kafka, &name, partitions)).await {
            Ok(Ok(Some((found, fix)))) => findings.add(
                Warning::Partitioner,
                format!("topic {topic} has records from a producer with a different partitioner: {found}"),
                "the same partitioner in every producer for this topic",
                fix,
            ),
            Ok(Err(e)) if check.reads && e.rdkafka_error_code() == Some(RDKafkaErrorCode::TopicAuthorizationFailed) => findings.add(
                Fault::KafkaRead,
                format!("the Kafka user is not authorized to read topic {topic}, which is necessary to find out which events were already delivered"),
                "the Read ACL on the topic",
                tools::allow(&config.kafka, &["Read"]).option("--topic", topic),
            ),
            _ => {}
        }
    }
}

/// Compares the partitions of a topic's records with those that each partitioner would choose.
pub(crate) struct KeySample {
    partitions: i32,
    /// The partitioners whose choices are expected.
    own: Vec<Partitioner>,
    /// The partitioners that agree with every record.
    matching: Vec<Partitioner>,
    keys: u64,
    moved: u64,
}

impl KeySample {
    pub(crate) fn new(partitions: i32, own: Vec<Partitioner>) -> Self {
        KeySample {
            partitions,
            own,
            matching: Partitioner::ALL.into(),
            keys: 0,
            moved: 0,
        }
    }

    pub(crate) fn add(&mut self, record: &BorrowedMessage<'_>) {
        // librdkafka puts an empty key in a random partition.
        let Some(key) = record.key().filter(|key| !key.is_empty()) else {
            return;
        };
        let agrees = |by: &Partitioner| by.partition(key, self.partitions) == record.partition();
        self.keys += 1;
        self.moved += u64::from(!self.own.iter().any(agrees));
        self.matching.retain(agrees);
    }

    /// Returns what was found and what to do, if a record is in an unexpected partition.
    pub(crate) fn disagreement(&self) -> Option<(String, String)> {
        let KeySample { keys, moved, .. } = self;
        let found = format!(
            "the worker's partitioner ({}) chooses another partition for {moved} of {keys} sampled recent messages",
            self.own.last()?.name()
        );
        let names = self.matching.iter().map(|by| format!("{:?}", by.name()));
        let fix = match Vec::from_iter(names).join(" or ").as_str() {
            "" => "no value of kafka.partitioner matches all of them, so let consumers catch up before the worker takes over".to_owned(),
            names => format!("set kafka.partitioner = {names}, which matches all of them; if the replication slot exists, also run `outbox-tailer init --accept-kafka`"),
        };
        (*moved > 0).then_some((found, fix))
    }

    /// Adds the most recent records of a topic, and returns [`Self::disagreement`]. Blocks the calling thread.
    fn of_newest(
        mut self,
        kafka: &KafkaConfig,
        topic: &str,
        partitions: i32,
    ) -> KafkaResult<Option<(String, String)>> {
        let mut newest = TopicPartitionList::new();
        for partition in 0..partitions {
            newest.add_partition_offset(topic, partition, Offset::OffsetTail(NEWEST))?;
        }
        let Ok(reader) = kafka::consumer(kafka, &[("auto.offset.reset", "earliest")]) else {
            return Ok(None);
        };
        let until = Instant::now() + READ_TIMEOUT;
        let read = reader.read(&newest, READ_TIMEOUT, |message| {
            self.add(message);
            // Stop at the deadline, because reading a busy topic might never reach its end.
            if Instant::now() < until {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        spawn_blocking(move || drop(reader)); // destroying a client blocks
        read.map(|_| self.disagreement())
    }
}
