//! Checks whether the brokers are reachable, the Kafka user's ACLs and the partitioning of keys, through
//! clients that are configured like the worker's.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use rdkafka::error::{KafkaResult, RDKafkaErrorCode};
use rdkafka::message::{BorrowedMessage, Message as _};
use rdkafka::producer::Producer as _;
use rdkafka::{Offset, TopicPartitionList};
use tokio::time::timeout;

use super::finding::{Finding, Findings};
use super::kinds::{Fault, Note, Warning};
use crate::config::{Config, KafkaConfig, TableConfig};
use crate::core::plural::counted;
use crate::kafka::admin::metadata::{self, find_topic, probe_leaders, with_client};
use crate::kafka::admin::tools;
use crate::kafka::client::REQUEST_TIMEOUT;
use crate::kafka::client::broker_errors::ConnectionFailure;
use crate::kafka::client::broker_errors::ConnectionFailureKind::{Login, Protocol, Tls};
use crate::kafka::producer::polled::PolledProducer;
use crate::kafka::producer::previous_prefix::PreviousPrefix;
use crate::kafka::producer::transactions::transactional_id;
use crate::kafka::workarounds::watchdog::reading;
use crate::kafka::{self, ClusterMetadata, TopicDescription, witness};
use crate::outbox::key_sample::KeySample;
use crate::postgres::{self, replication::ReplicationSession};
use crate::state::slot::diagnosis;
use crate::state::slot::position::PositionRow;
use crate::state::slot::snapshot::identify_by_sql;

/// How long to wait for a producer id. librdkafka normally obtains one in half a second.
const PRODUCER_ID_TIMEOUT: Duration = Duration::from_secs(3);

/// A transaction timeout that no broker accepts. The broker rejects it after checking the ACLs and
/// before assigning a producer id (Kafka, `KafkaApis.handleInitProducerIdRequest` and
/// `TransactionCoordinator.handleInitProducerId`).
const TOO_LONG_MS: &str = "2147483647";

/// The timeout for initializing a transaction. A cluster's first one has to wait until `__transaction_state`
/// exists and has leaders.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(30);

const ALL_ACKS: (&str, &str) = ("acks", "all");
const IDEMPOTENCE: (&str, &str) = ("enable.idempotence", "true");

/// The metadata that later checks need from the brokers.
#[derive(Default)]
pub(super) struct Brokers {
    /// The cluster id and the existing topics, including the witness topic.
    pub current: ClusterMetadata,
    /// For each existing topic, the fewest replicas and in-sync replicas of any partition.
    pub replicas: BTreeMap<String, (usize, usize)>,
    pub missing: Vec<String>,
    pub count: usize,
}

/// What the Kafka checks share.
#[derive(Clone)]
pub(super) struct KafkaCheck {
    pub config: Config,
    pub findings: Findings,
    /// Whether the command consumes the event topics, and so needs the Read ACL.
    pub reads: bool,
}

impl KafkaCheck {
    /// Checks the connection, and the ACLs on the configured and the `routed` topics. Returns `None` if
    /// no metadata could be fetched.
    pub(super) async fn brokers(&self, routed: &BTreeSet<String>) -> Option<Brokers> {
        let mut names = routed.clone();
        names.extend(self.config.topics());
        names.extend(self.config.witness.topic().map(str::to_owned));
        // The thread outlives a timeout, and must not add findings after that.
        let findings = Findings::default();
        let check = KafkaCheck {
            findings: findings.clone(),
            ..self.clone()
        };
        // An idempotent producer obtains a producer id only if the user may write, which tests the ACLs.
        let settings = &[ALL_ACKS, IDEMPOTENCE, ("statistics.interval.ms", "100")];
        let probe = move |producer: &_| check.probe(producer, names);
        match with_client(&self.config.kafka, settings, probe).await {
            Ok(Ok(brokers)) => {
                self.findings.list().extend(findings.take());
                return Some(brokers);
            }
            Ok(Err(cause)) => self.connection_failure(cause),
            Err(e) => self.findings.add(
                Fault::KafkaSettings,
                e.line(),
                "client settings that librdkafka accepts",
                "correct the [kafka] section of the configuration",
            ),
        }
        None
    }

    /// Fetches the metadata of the topics and waits for a producer id. Blocks the calling thread.
    fn probe(
        &self,
        producer: &PolledProducer,
        names: BTreeSet<String>,
    ) -> Result<Brokers, ConnectionFailure> {
        let client = producer.client();
        let (mut brokers, mut leaders) = (Brokers::default(), BTreeSet::new());
        for name in names {
            let metadata = metadata::fetch(producer, Some(&name), REQUEST_TIMEOUT)?;
            brokers.count = metadata.brokers().len();
            match find_topic(&metadata, &name) {
                Ok(topic) => {
                    probe_leaders(producer, topic, &mut leaders, REQUEST_TIMEOUT)?;
                    let (mut all, mut in_sync) = (usize::MAX, usize::MAX);
                    for partition in topic.partitions() {
                        all = all.min(partition.replicas().len());
                        in_sync = in_sync.min(if partition.leader() < 0 {
                            0
                        } else {
                            partition.isr().len()
                        });
                    }
                    let partitions = topic.partitions().len() as i32;
                    brokers.current.topics.insert(
                        name.clone(),
                        TopicDescription {
                            partitions,
                            leaders: metadata::leaders(topic),
                            ..TopicDescription::default()
                        },
                    );
                    brokers.replicas.insert(name, (all, in_sync));
                }
                // How serious this is depends on whether `init` has been run, which is not known yet.
                Err(RDKafkaErrorCode::UnknownTopicOrPartition) => brokers.missing.push(name),
                Err(RDKafkaErrorCode::TopicAuthorizationFailed) => self.findings.add(
                    Fault::TopicDenied,
                    format!("the Kafka user is not authorized to describe topic {name}"),
                    "the Write, Describe and DescribeConfigs ACLs on the topic",
                    self.allow(&name, self.reads),
                ),
                Err(code) => self.findings.add(
                    Fault::TopicBroken,
                    format!("the brokers report an error for topic {name}: {code}"),
                    "a topic whose metadata has no error",
                    "see the brokers' logs",
                ),
            }
        }
        brokers.current.cluster = client.fetch_cluster_id(REQUEST_TIMEOUT).unwrap_or_default();
        let until = Instant::now() + PRODUCER_ID_TIMEOUT;
        while !producer.statistics().has_producer_id {
            // An authorization failure for the producer id is a fatal error (librdkafka,
            // `rd_kafka_idemp_check_error`).
            if let Some((_, why)) = client.fatal_error() {
                self.findings.add(
                    Fault::KafkaWrite,
                    format!("the Kafka user is not authorized to write to any topic: {why}"),
                    "the Write ACL on the topics",
                    self.allow_all(),
                );
                break;
            }
            if Instant::now() > until {
                self.connection_failure(producer.context().broker_errors.cause(true));
                break;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(brokers)
    }

    /// Reports a failed request, distinguishing a rejected connection from an unreachable broker.
    fn connection_failure(&self, cause: ConnectionFailure) {
        let (kind, needed) = match cause.kind {
            Login | Tls | Protocol => (Fault::KafkaRefused, "a connection that the brokers accept"),
            _ => (
                Fault::KafkaUnreachable,
                "brokers that are reachable at their bootstrap and advertised addresses",
            ),
        };
        let found = cause.no_answer(&self.config.kafka.brokers);
        self.findings.explain(kind, &found, needed);
    }

    /// Returns the shell command that adds the ACLs for a topic.
    pub(super) fn allow(&self, topic: &str, reads: bool) -> String {
        tools::allow_topic(&self.config.kafka, topic, reads).to_string()
    }

    /// Returns a shell command that adds the ACLs for every table's topics and for the witness topic.
    fn allow_all(&self) -> String {
        let allow = |topic: &str| self.allow(topic, self.reads);
        let of_table =
            |table: &TableConfig| match (table.topic.named().next(), table.topic.prefix()) {
                (Some(_), _) => Vec::from_iter(table.topic.named().map(allow)),
                (None, Some(prefix)) => vec![allow(prefix) + " --resource-pattern-type prefixed"],
                (None, None) => vec![allow("<each topic>")],
            };
        let of_tables = BTreeSet::from_iter(self.config.outboxes().flat_map(of_table));
        Vec::from_iter(
            of_tables
                .into_iter()
                .chain(self.config.witness.topic().map(allow)),
        )
        .join(" && ")
    }

    /// Tests the ACLs that `delivery = "exactly_once"` requires on the configured prefix of transactional ids, and on a
    /// previous one that the next worker must fence. Kafka may be slow to respond, so call this outside the timeout of the
    /// PostgreSQL checks.
    pub(super) async fn transactions(&self) -> Option<Finding> {
        let config = &self.config;
        let system = timeout(TRANSACTION_TIMEOUT, system_identifier(config))
            .await
            .ok()??;
        let prefix = &config.kafka.transactional_id_prefix;
        let denied = format!(
            "the Kafka user is not authorized to use the worker's transactional ids, which begin with {prefix}"
        );
        if let Some(finding) = self.try_prefix(prefix, &system, denied).await {
            return Some(finding);
        }
        // Another check reports an unreadable witness record.
        let record = witness::read(config, &system).await.ok()?;
        let previous = PreviousPrefix::of(&config.kafka, record.as_ref())
            .filter(|prefix| prefix.is_certain)?;
        self.try_prefix(&previous.prefix, &system, previous.denied().cause())
            .await
    }

    /// Tests a prefix with a transactional id that no worker uses, so that no producer is fenced. `denied` describes a missing ACL.
    async fn try_prefix(&self, prefix: &str, system: &str, denied: String) -> Option<Finding> {
        let id = transactional_id(prefix, system, &self.config.postgres.slot) + "/check";
        let settings = [
            ALL_ACKS,
            IDEMPOTENCE,
            ("transactional.id", &*id),
            ("transaction.timeout.ms", TOO_LONG_MS),
        ];
        let initialize = |producer: &PolledProducer| {
            // Another check reports unreachable brokers.
            producer.client().fetch_cluster_id(REQUEST_TIMEOUT)?;
            producer.inner.init_transactions(TRANSACTION_TIMEOUT).err()
        };
        let error = with_client(&self.config.kafka, &settings, initialize)
            .await
            .ok()??;
        Some(match error.rdkafka_error_code() {
            Some(RDKafkaErrorCode::InvalidTransactionTimeout) => return None,
            Some(RDKafkaErrorCode::TransactionalIdAuthorizationFailed) => Finding::new(
                Fault::TransactionsDenied,
                denied,
                "the Write and Describe ACLs on these transactional ids, for delivery = \"exactly_once\"",
                tools::allow(&self.config.kafka, &["Write", "Describe"])
                    .option("--transactional-id", prefix)
                    .flag("--resource-pattern-type prefixed"),
            ),
            _ => Finding::new(
                Fault::TransactionsSilent,
                format!("could not initialize a Kafka transaction: {error}"),
                "an available transaction coordinator, for delivery = \"exactly_once\"",
                "verify that topic __transaction_state has enough replicas (transaction.state.log.replication.factor, transaction.state.log.min.isr)",
            ),
        })
    }
}

/// Returns the note for `delivery = "exactly_once"`, if the brokers call for it.
pub(super) async fn commit_markers(config: &Config) -> Option<Finding> {
    let needed = "brokers without the bug KAFKA-20734, or delivery = \"at_least_once\"";
    let risk = crate::kafka::commit_markers::risk(config).await?;
    Some(Finding::of(Note::CommitMarkers, &risk, needed))
}

/// Returns PostgreSQL's system identifier, which is part of the transactional id. Other checks
/// report an unreachable server.
async fn system_identifier(config: &Config) -> Option<String> {
    let sql = postgres::connect(&config.postgres).await.ok()?;
    if let Ok(server) = identify_by_sql(&sql.client).await {
        return Some(server.system.identifier);
    }
    let mut replication = ReplicationSession::connect(&config.postgres, &sql.endpoint)
        .await
        .ok()?;
    Some(replication.identify_system().await.ok()?.identifier)
}

/// The maximum number of topics sampled for a different partitioner, and the time for each.
const READ_TOPICS: usize = 10;
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of most recent records sampled from each partition.
const NEWEST: i64 = 3;

/// Checks that keys stay in their partitions: the cluster, the partition counts and the partitioner are
/// the recorded ones, and other producers of a topic choose the same partitions as the worker.
pub(super) async fn partitioning(
    check: &KafkaCheck,
    now: &ClusterMetadata,
    row: Option<&PositionRow>,
) {
    let KafkaCheck {
        config, findings, ..
    } = check;
    let mut own = vec![config.kafka.partitioner];
    if let Some(row) = row {
        findings.list().extend(
            diagnosis::kafka(config, row, now)
                .into_iter()
                .map(Finding::from),
        );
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
        if config.witness.topic() == Some(topic) || placed > partitions {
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
        let mut sample = KeySample::new(own.clone());
        let read = move || {
            read_newest(&kafka, &name, partitions, |record| {
                sample.add(record.key(), record.partition(), placed)
            })?;
            KafkaResult::Ok(
                sample
                    .disagreement()
                    .map(|found| (found, partitioner_advice(&sample))),
            )
        };
        match reading("samples the keys", read).await {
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

/// Says what to do about the records of another partitioner.
fn partitioner_advice(sample: &KeySample) -> String {
    let names = sample.matching.iter().map(|by| format!("{:?}", by.name()));
    match Vec::from_iter(names).join(" or ").as_str() {
        "" => "no value of kafka.partitioner matches all of them, so let consumers catch up before the worker takes over".to_owned(),
        names => format!("set kafka.partitioner = {names}, which matches all of them; if the replication slot exists, also run `outbox-tailer init --accept-kafka`"),
    }
}

/// Passes the most recent records of a topic to `take`. Blocks the calling thread.
fn read_newest(
    kafka: &KafkaConfig,
    topic: &str,
    partitions: i32,
    mut take: impl FnMut(&BorrowedMessage<'_>),
) -> KafkaResult<()> {
    let mut newest = TopicPartitionList::new();
    for partition in 0..partitions {
        newest.add_partition_offset(topic, partition, Offset::OffsetTail(NEWEST))?;
    }
    let Ok(reader) = kafka::consumer(kafka, &[]) else {
        return Ok(());
    };
    // Without a known leader, librdkafka waits 500 ms before it asks for the offsets
    // (`rd_kafka_toppar_offset_request`).
    reader.fetch_metadata(Some(topic), READ_TIMEOUT)?;
    let until = Instant::now() + READ_TIMEOUT;
    reader.read(&newest, READ_TIMEOUT, |message| {
        take(message);
        // Stop at the deadline, because reading a busy topic might never reach its end.
        if Instant::now() < until {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })
}
