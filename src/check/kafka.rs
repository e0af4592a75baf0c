//! Checks Kafka: whether the brokers are reachable, the user's ACLs, and the topics with their
//! configuration.

use std::collections::{BTreeMap, BTreeSet};

use rdkafka::admin::ConfigResource;
use rdkafka::error::RDKafkaErrorCode;
use tokio::task::spawn_blocking;

use crate::check::brokers::{
    ProducerIdFailure, REQUEST_TIMEOUT, TopicReplicas, fetch_metadata, producer,
};
use crate::check::finding::{Finding, Severity};
use crate::check::partitioner::{KeySample, other_partitioner};
use crate::check::purpose::Purpose;
use crate::check::slot::fault;
use crate::check::topics::RoutedTopics;
use crate::config::{Config, TableConfig, WitnessConfig};
use crate::core::event::{OnPoison, Time};
use crate::core::plural::counted;
use crate::error::Result;
use crate::kafka::broker_errors::{ConnectionFailure, ConnectionFailureKind};
use crate::kafka::describe_configs::{TopicConfigs, describe_topics};
use crate::kafka::{ClusterMetadata, TopicDescription, tools};
use crate::state::diagnosis;
use crate::state::position::PositionRow;

pub(crate) const UNREACHABLE: &str = "kafka_unreachable";
/// The maximum number of topics sampled for a different partitioner. Each takes up to two seconds.
const READ_TOPICS: usize = 10;
/// The broker default of `max.message.bytes`.
const DEFAULT_LIMIT_BYTES: usize = 1_048_588;

/// The metadata that later checks need from the brokers.
pub(crate) struct KafkaInspection {
    /// The cluster id and the existing topics, including the witness topic.
    pub current: ClusterMetadata,
    pub missing: Vec<String>,
    pub count: usize,
}

/// Checks the brokers, ACLs and topic settings. Returns `None` if no metadata could be fetched.
pub(crate) async fn check(
    config: &Config,
    routed: &RoutedTopics,
    purpose: Option<Purpose>,
    findings: &mut Vec<Finding>,
) -> Option<KafkaInspection> {
    let mut names: Vec<String> = config.topics();
    names.extend(routed.stored.union(&routed.published).cloned());
    names.extend(witness_topic(config).map(str::to_owned));
    names.sort_unstable();
    names.dedup();
    let producer = match producer(&config.kafka) {
        Ok(producer) => producer,
        Err(e) => {
            let needed = "client settings that librdkafka accepts";
            findings.push(Finding::fault(
                "kafka_settings",
                e.line(),
                needed,
                "correct the [kafka] section of the configuration",
            ));
            return None;
        }
    };
    let asked = spawn_blocking(move || {
        let metadata = fetch_metadata(&producer, &names);
        spawn_blocking(move || drop(producer)); // destroying a client blocks
        metadata
    });
    let metadata = match asked.await {
        Ok(Ok(told)) => told,
        Ok(Err(cause)) => {
            findings.push(connection_failure(config, &cause));
            return None;
        }
        Err(e) => {
            findings.push(unreachable_finding(config, &e.to_string()));
            return None;
        }
    };
    let mut topics = BTreeMap::new();
    let mut readable = Vec::new();
    let mut missing = Vec::new();
    for (name, topic) in &metadata.topics {
        match topic {
            Ok(topic) => {
                topics.insert(
                    name.clone(),
                    TopicDescription {
                        partitions: topic.partitions,
                        ..TopicDescription::default()
                    },
                );
                readable.push((name.as_str(), topic));
            }
            // How serious a missing topic is depends on whether `init` has been run, which is not
            // known yet.
            Err(RDKafkaErrorCode::UnknownTopicOrPartition) => missing.push(name.clone()),
            Err(code) => findings.push(topic_error(config, name, *code, purpose)),
        }
    }
    match metadata.producer_id_failure {
        None => {}
        Some(ProducerIdFailure::Denied(why)) => {
            let found = format!("the Kafka user is not authorized to write to any topic: {why}");
            let needed = "the Write ACL on the topics";
            findings.push(Finding::fault(
                "kafka_write",
                found,
                needed,
                allow_all(config, purpose),
            ));
        }
        Some(ProducerIdFailure::TimedOut(cause)) => {
            findings.push(connection_failure(config, &cause))
        }
    }
    if config.kafka.brokers_report_limits {
        findings.extend(settings(config, &readable).await);
    }
    Some(KafkaInspection {
        current: ClusterMetadata {
            cluster: metadata.cluster,
            topics,
        },
        missing,
        count: metadata.brokers,
    })
}

/// Returns the finding for a failed request, distinguishing a rejected connection from an
/// unreachable broker.
fn connection_failure(config: &Config, cause: &ConnectionFailure) -> Finding {
    let found = format!(
        "no answer from Kafka at {}: {}",
        config.kafka.brokers, cause.description
    );
    let (name, needed) = match cause.kind {
        ConnectionFailureKind::Login
        | ConnectionFailureKind::Tls
        | ConnectionFailureKind::Protocol => {
            ("kafka_refused", "a connection that the brokers accept")
        }
        ConnectionFailureKind::Advertised
        | ConnectionFailureKind::Dns
        | ConnectionFailureKind::Unreachable
        | ConnectionFailureKind::Timeout => (
            UNREACHABLE,
            "brokers that are reachable at their bootstrap and advertised addresses",
        ),
    };
    Finding::fault(name, found, needed, cause.hint)
}

pub(crate) fn unreachable_finding(config: &Config, message: &str) -> Finding {
    let found = format!(
        "no answer from Kafka at {}: {message}",
        config.kafka.brokers
    );
    let fix = "start the brokers, or correct kafka.brokers and the security settings; a running worker reconnects automatically";
    Finding::fault(UNREACHABLE, found, "a reachable broker", fix)
}

pub(crate) fn witness_topic(config: &Config) -> Option<&str> {
    match &config.witness {
        WitnessConfig::Kafka { topic } => Some(topic),
        WitnessConfig::File(_) | WitnessConfig::None => None,
    }
}

fn topic_error(
    config: &Config,
    name: &str,
    code: RDKafkaErrorCode,
    purpose: Option<Purpose>,
) -> Finding {
    match code {
        RDKafkaErrorCode::TopicAuthorizationFailed => Finding::fault(
            "topic_denied",
            format!("the Kafka user is not authorized to describe topic {name}"),
            "the Write, Describe and DescribeConfigs ACLs on the topic",
            allow(config, name, purpose),
        ),
        code => Finding::fault(
            "topic_broken",
            format!("the brokers report an error for topic {name}: {code}"),
            "a topic whose metadata has no error",
            "see the brokers' logs",
        ),
    }
}

/// Returns whether the command consumes the event topics, and so needs the Read ACL.
fn reads(purpose: Option<Purpose>) -> bool {
    matches!(purpose, Some(Purpose::Cutover | Purpose::Recover))
}

fn allow(config: &Config, topic: &str, purpose: Option<Purpose>) -> String {
    let mut operations = tools::TOPIC_OPERATIONS.to_vec();
    if witness_topic(config) == Some(topic) || reads(purpose) {
        operations.push("Read");
    }
    tools::allow(&config.kafka, &operations)
        .option("--topic", topic)
        .to_string()
}

/// Returns a shell command that adds the ACLs for every table's topics and for the witness topic.
fn allow_all(config: &Config, purpose: Option<Purpose>) -> String {
    let of_table = |table: &TableConfig| match (table.topic.fixed(), table.topic.prefix()) {
        (Some(topic), _) => allow(config, topic, purpose),
        (None, Some(prefix)) => {
            allow(config, prefix, purpose) + " --resource-pattern-type prefixed"
        }
        (None, None) => allow(config, "<each topic>", purpose),
    };
    let of_tables: BTreeSet<String> = config.outboxes().map(of_table).collect();
    let of_witness = witness_topic(config).map(|topic| allow(config, topic, purpose));
    Vec::from_iter(of_tables.into_iter().chain(of_witness)).join(" && ")
}

fn alter(config: &Config, topic: &str, setting: &str) -> String {
    let alter = tools::command(&config.kafka, "kafka-configs.sh").flag("--alter");
    alter
        .option("--topic", topic)
        .option("--add-config", setting)
        .to_string()
}

/// Reads the configuration of the topics and returns the findings about it.
async fn settings(config: &Config, topics: &[(&str, &TopicReplicas)]) -> Vec<Finding> {
    let unknown = |topic: &str, why: &dyn std::fmt::Display| {
        let follows = if witness_topic(config) == Some(topic) {
            "cannot verify that this witness topic is compacted"
        } else {
            "its size limit stays unknown until the broker rejects an event"
        };
        Finding::warning(
            "topic_settings_denied",
            format!("could not read the configuration of topic {topic} ({why}): {follows}"),
            "the DescribeConfigs ACL on the topic",
            allow(config, topic, None),
        )
    };
    let names = Vec::from_iter(topics.iter().map(|(name, _)| (*name).to_owned()));
    let failure = "no answer from Kafka";
    let described =
        match describe_topics(&config.kafka, None, &names, REQUEST_TIMEOUT, failure).await {
            Ok(TopicConfigs::Described(described)) => described,
            Ok(TopicConfigs::Unsupported) => return without_settings(topics),
            Ok(TopicConfigs::NoLogin) => {
                let why = "the admin client does not support OAuth tokens from a file or a command";
                return vec![unknown(topics[0].0, &why)];
            }
            Err(e) => return vec![unknown(topics[0].0, &e.line())],
        };
    let check_described =
        |(&(name, topic), described): (&(&str, &TopicReplicas), Result<ConfigResource, _>)| {
            match described {
                // This is the response to a user without the DescribeConfigs ACL.
                Ok(settings) if settings.entries.is_empty() => vec![unknown(
                    name,
                    &"the broker returns no settings to this user",
                )],
                Ok(settings) => check_topic_config(config, name, topic, &settings),
                Err(e) => vec![unknown(name, &e)],
            }
        };
    topics
        .iter()
        .zip(described)
        .flat_map(check_described)
        .collect()
}

/// Returns the findings for brokers that do not implement DescribeConfigs: what is unknown, and what the metadata shows.
fn without_settings(topics: &[(&str, &TopicReplicas)]) -> Vec<Finding> {
    let unknown = Finding::warning(
        "topic_settings_unsupported",
        "the brokers do not support DescribeConfigs, so the topics' size limits, retention, cleanup policy and min.insync.replicas are unknown: an oversized event is detected only when a broker rejects it",
        "event topics that are not compacted, a witness topic that is, and dead letters that do not expire",
        "verify these settings with the service's own tools",
    );
    let replicas = topics
        .iter()
        .filter_map(|(name, topic)| replication_factor(name, topic.replicas));
    std::iter::once(unknown).chain(replicas).collect()
}

fn check_topic_config(
    config: &Config,
    name: &str,
    topic: &TopicReplicas,
    settings: &ConfigResource,
) -> Vec<Finding> {
    let text = |setting: &str| {
        settings
            .get(setting)
            .and_then(|entry| entry.value.as_deref())
            .unwrap_or_default()
    };
    let mut findings = Vec::from_iter(match text("min.insync.replicas").parse() {
        Ok(min_insync) => replicas(config, name, topic, min_insync),
        // Redpanda has no such setting.
        Err(_) => replication_factor(name, topic.replicas),
    });
    if text("unclean.leader.election.enable") == "true" {
        findings.push(Finding::warning(
            "unclean_election",
            format!(
                "topic {name} allows an out-of-sync replica to become leader: acknowledged events can be lost"
            ),
            "unclean.leader.election.enable=false",
            alter(config, name, "unclean.leader.election.enable=false"),
        ));
    }
    let compacted = text("cleanup.policy").contains("compact");
    if witness_topic(config) == Some(name) {
        if let Some(found) = witness_expires(name, text("cleanup.policy")) {
            findings.push(Finding::warning(
                "witness_topic",
                found,
                "cleanup.policy=compact",
                alter(config, name, "cleanup.policy=compact"),
            ));
        }
        return findings;
    }
    if compacted {
        findings.push(Finding::warning(
            "topic_compacted",
            format!("topic {name} is compacted: only the last event of each key is kept"),
            "cleanup.policy=delete",
            alter(config, name, "cleanup.policy=delete")
                + "  # events then expire after retention.ms",
        ));
    }
    if config.dead_letter_topics().any(|topic| topic == name) {
        findings.extend(dead_letter_retention(config, name, &text));
    }
    let limit = text("max.message.bytes")
        .parse()
        .unwrap_or(DEFAULT_LIMIT_BYTES);
    findings.extend(client_limit(config, name, limit));
    findings.extend(time_limit(
        config,
        name,
        text("message.timestamp.before.max.ms"),
    ));
    findings.extend(topic_limit(config, name, limit));
    findings
}

/// Returns why the witness topic can lose its last record. With `compact,delete`, retention applies
/// to compacted segments too (Kafka, "Topic Configs", `cleanup.policy`).
fn witness_expires(name: &str, policy: &str) -> Option<String> {
    if !policy.contains("compact") {
        return Some(format!(
            "witness topic {name} is not compacted: its last record can expire, and a restored database then goes unnoticed"
        ));
    }
    policy.contains("delete").then(|| {
        format!("witness topic {name} has cleanup.policy={policy}: its last record can expire, and a restored database then goes unnoticed")
    })
}

/// Warns if a dead-letter topic has limited retention, because a dead letter could expire before
/// anyone handles it.
fn dead_letter_retention<'a>(
    config: &Config,
    name: &str,
    text: &dyn Fn(&str) -> &'a str,
) -> Option<Finding> {
    let limit = ["retention.ms", "retention.bytes"]
        .into_iter()
        .find(|setting| !matches!(text(setting), "-1" | ""))?;
    let found = format!(
        "dead-letter topic {name} deletes old records ({limit} is {}), possibly before anyone has handled them",
        text(limit)
    );
    let fix = alter(config, name, "retention.ms=-1,retention.bytes=-1");
    Some(Finding::warning(
        "dead_letter_retention",
        found,
        "unlimited retention, or enough time to handle every dead letter",
        fix,
    ))
}

/// Checks the topic's replication factor and in-sync replicas against `min.insync.replicas`.
fn replicas(
    config: &Config,
    name: &str,
    topic: &TopicReplicas,
    min_insync: usize,
) -> Option<Finding> {
    let TopicReplicas {
        replicas, in_sync, ..
    } = *topic;
    if min_insync > replicas {
        let found = format!(
            "topic {name} has replication factor {replicas}, but min.insync.replicas is {min_insync}: older brokers reject every write, and newer ones require only the replicas that exist"
        );
        let fix = alter(
            config,
            name,
            &format!("min.insync.replicas={}", replicas.saturating_sub(1).max(1)),
        );
        return Some(Finding::warning(
            "min_insync_replicas",
            found,
            "min.insync.replicas below the replication factor",
            fix,
        ));
    }
    if in_sync < min_insync {
        let in_sync = counted(in_sync, "in-sync replica");
        let found = format!(
            "a partition of topic {name} has {in_sync}, but min.insync.replicas is {min_insync}: events for it cannot be published"
        );
        return Some(Finding::fault(
            "replicas_in_sync",
            found,
            counted(replicas, "in-sync replica"),
            "start the brokers that are down",
        ));
    }
    if let Some(too_few) = replication_factor(name, replicas) {
        return Some(too_few);
    }
    let found = match min_insync {
        0 | 1 => format!(
            "topic {name} can acknowledge an event that only one broker has stored (min.insync.replicas is {min_insync})"
        ),
        _ if min_insync == replicas => format!(
            "topic {name} rejects writes while any one of its replicas is down (min.insync.replicas is {min_insync}, replication factor {replicas})"
        ),
        _ => return None,
    };
    Some(Finding::warning(
        "min_insync_replicas",
        found,
        "min.insync.replicas 2 with replication factor 3",
        alter(config, name, "min.insync.replicas=2"),
    ))
}

fn replication_factor(name: &str, replicas: usize) -> Option<Finding> {
    (replicas < 3).then(|| {
        Finding::warning(
            "replication_factor",
            format!(
                "topic {name} has replication factor {replicas}: if a broker fails, events can be lost or delayed"
            ),
            "replication factor 3, min.insync.replicas 2",
            "add replicas to the topic's partitions with kafka-reassign-partitions.sh",
        )
    })
}

/// Describes what happens to an event that exceeds the size limit of `topic`.
fn oversize_outcome(config: &Config, topic: &str) -> &'static str {
    let stops =
        |table: &TableConfig| table.topic.may_route_to(topic) && table.on_poison == OnPoison::Stop;
    if config.outboxes().any(stops) {
        "a larger event halts the worker"
    } else {
        "a larger event is parked or dead-lettered"
    }
}

fn client_limit(config: &Config, name: &str, limit: usize) -> Option<Finding> {
    let given: usize = config
        .kafka
        .properties
        .get("message.max.bytes")?
        .parse()
        .ok()?;
    (given < limit).then(|| {
        Finding::warning(
            "client_size_limit",
            format!(
                "message.max.bytes in kafka.properties is {given}, although topic {name} accepts {limit} bytes: {}",
                oversize_outcome(config, name)
            ),
            "message.max.bytes in [kafka.properties] at least as large as the topic's max.message.bytes",
            "remove message.max.bytes from [kafka.properties]; the worker then uses the topics' limits",
        )
    })
}

/// Warns if the topic rejects old timestamps. After an outage, records that carry their commit time
/// are as old as the outage.
fn time_limit(config: &Config, name: &str, limit: &str) -> Option<Finding> {
    const WEEK_MS: u64 = 7 * 24 * 3600 * 1000;
    let of_commit = config
        .outboxes()
        .any(|table| table.topic.may_route_to(name) && table.timestamp != Time::Produce);
    let limit: u64 = limit
        .parse()
        .ok()
        .filter(|limit| of_commit && *limit < WEEK_MS)?;
    Some(Finding::warning(
        "topic_time_limit",
        format!(
            "topic {name} rejects record timestamps that are more than {} s old: after a longer outage, the worker halts at the first event of the backlog",
            limit / 1000
        ),
        "message.timestamp.before.max.ms above the longest expected outage, or timestamp = \"produce\"",
        alter(
            config,
            name,
            "message.timestamp.before.max.ms=9223372036854775807",
        ),
    ))
}

fn topic_limit(config: &Config, name: &str, limit: usize) -> Option<Finding> {
    (limit < DEFAULT_LIMIT_BYTES).then(|| {
        Finding::warning(
            "topic_size_limit",
            format!(
                "topic {name} accepts at most {limit} bytes (max.message.bytes): {}",
                oversize_outcome(config, name)
            ),
            format!("at least the broker default of {DEFAULT_LIMIT_BYTES} bytes"),
            alter(
                config,
                name,
                &format!("max.message.bytes={DEFAULT_LIMIT_BYTES}"),
            ),
        )
    })
}

fn unreadable(
    config: &Config,
    topic: &str,
    code: RDKafkaErrorCode,
    purpose: Option<Purpose>,
) -> Option<Finding> {
    (reads(purpose) && code == RDKafkaErrorCode::TopicAuthorizationFailed).then(|| {
        let found = format!("the Kafka user is not authorized to read topic {topic}, which is necessary to find out which events were already delivered");
        let fix = tools::allow(&config.kafka, &["Read"]).option("--topic", topic).to_string();
        Finding::fault("kafka_read", found, "the Read ACL on the topic", fix)
    })
}

/// Compares the cluster id and partition counts with those in the position row, and samples topics
/// for a different partitioner.
pub(crate) async fn compare(
    config: &Config,
    now: &ClusterMetadata,
    row: Option<&PositionRow>,
    purpose: Option<Purpose>,
) -> Vec<Finding> {
    let problems = row.into_iter().flat_map(|row| diagnosis::kafka(row, now));
    let mut findings: Vec<Finding> = problems.map(fault).collect();
    if let Some(Err(e)) = row.map(|row| row.check_partitioner(config)) {
        let (name, needed) = ("partitioner_changed", "the recorded partitioner");
        findings.push(Finding::of(Severity::Fault, name, &e.diagnostic(), needed));
    }
    let own = row.map_or(vec![config.kafka.partitioner], |row| {
        row.partitioners.clone()
    });
    let recorded = |topic: &str| row.and_then(|row| row.partitions.get(topic)).copied();
    let mut read = 0;
    for (topic, &TopicDescription { partitions, .. }) in &now.topics {
        if witness_topic(config) == Some(topic) {
            continue;
        }
        let placed = recorded(topic).unwrap_or(partitions);
        if placed > partitions {
            continue; // reported above
        }
        if placed < partitions {
            let has = counted(partitions, "partition");
            let found = format!(
                "topic {topic} has {has}, but the partitioner uses the recorded count of {placed}"
            );
            let fix = "none is required, since every key keeps its partition; to use all partitions, let consumers catch up, stop the worker and run `outbox-tailer init --accept-kafka`";
            findings.push(Finding::warning(
                "partitions_grown",
                found,
                "an unchanged partition count",
                fix,
            ));
        }
        if read < READ_TOPICS {
            read += 1;
            let sample = KeySample::new(placed, own.clone());
            match other_partitioner(config, topic, partitions, sample).await {
                Ok(found) => findings.extend(found),
                Err(code) => findings.extend(unreadable(config, topic, code, purpose)),
            }
        }
    }
    findings
}
