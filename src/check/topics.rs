//! Checks the topics: which ones column values select, their settings, whether `init` or the worker
//! can create those that are missing, and whether they have lost acknowledged events.

use std::{collections::BTreeSet, time::Duration};

use postgres_protocol::escape::{escape_identifier, escape_literal};
use rdkafka::admin::ConfigResource;
use tokio::time::timeout;
use tokio_postgres::{Client, error::SqlState};

use super::brokers::{Brokers, KafkaCheck};
use super::finding::Finding;
use super::finding::Findings;
use super::kinds::{Fault, Note, Warning};
use crate::config::{Config, TableConfig, qualified};
use crate::core::outbox_config::{OnPoison, Time};
use crate::core::{Diagnostic, plural::counted, quote};
use crate::error::{ErrorKind, Result};
use crate::kafka::admin::cluster::TopicConfigs;
use crate::kafka::admin::tools;
use crate::kafka::admin::topics::{DEFAULT_LIMIT_BYTES, TimestampLimit};
use crate::kafka::client::REQUEST_TIMEOUT;
use crate::kafka::{self, Cluster, witness};
use crate::outbox::topics::{
    SAMPLE_ROWS, routing_tables, too_many_topics, topic_columns, topics_of_matching_rows,
    topics_of_rows,
};
use crate::postgres::catalog::{columns::read_columns, members::MemberSql};
use crate::postgres::{self, Query};
use crate::state::slot::position::{self, PositionRow};
use crate::state::undelivered::lost_topics::{self, TopicNotes};
use crate::state::undelivered::skips;

const WEEK_MS: i64 = 7 * 24 * 3600 * 1000;
/// The time limit for finding the routed topics, and for comparing offsets.
const TIME_LIMIT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct RoutedTopics {
    /// The topics of the rows that are stored in the outbox.
    pub stored: BTreeSet<String>,
    /// Those, and the topics that events have already been published to.
    pub all: BTreeSet<String>,
}

/// Returns the topics that column values select. Connection errors are ignored, because other
/// checks report them.
pub(super) async fn routed(config: &Config, findings: &Findings) -> RoutedTopics {
    if config.kafka.has_dynamic_topics
        && let Ok(Some(routed)) = timeout(TIME_LIMIT, query_routed(config, findings)).await
    {
        if routed.all.len() <= config.kafka.topics_max {
            return routed;
        }
        findings.add(
            Fault::TopicsMax,
            too_many_topics(config, routed.all.len()).message(),
            &format!("at most {}", counted(config.kafka.topics_max, "topic")),
            "correct `topic` in [[outbox]], or raise kafka.topics_max",
        );
    }
    RoutedTopics::default()
}

async fn query_routed(config: &Config, findings: &Findings) -> Option<RoutedTopics> {
    let client = &postgres::connect(&config.postgres).await.ok()?.client;
    let stored = topics_of_rows(client, config).await;
    // This is not a fault, because the worker does not read the table.
    if let Err(e) = &stored
        && e.sqlstate() == Some(SqlState::INSUFFICIENT_PRIVILEGE.code())
        && let Ok(role) = client
            .one::<String>(
                "read the current role",
                "SELECT quote_ident(current_user)",
                &[],
            )
            .await
    {
        let grants = routing_tables(config).map(|table| {
            quote::sql(&format!(
                "GRANT USAGE ON SCHEMA {} TO {role}; GRANT SELECT ({}) ON {} TO {role};",
                escape_identifier(&table.schema),
                topic_columns(table),
                qualified(table)
            ))
        });
        findings.add(
            Note::TopicsUnchecked,
            format!("role {role} cannot read the columns that determine the topic: topics that have not received an event yet are not checked"),
            "the SELECT privilege on these columns, or the login of the table's owner",
            Vec::from_iter(grants).join(" "),
        );
    }
    let mut stored = stored.unwrap_or_default();
    // A role that cannot read the ids gets the topics of all rows.
    if let Some(needed) = topics_of_unskipped_rows(client, config).await {
        stored.retain(|topic| needed.contains(topic));
    }
    let mut all = stored.clone();
    if let Ok(Some(row)) = position::read(client, &config.postgres.slot).await {
        all.extend(row.discovered_topics(config));
    }
    Some(RoutedTopics { stored, all })
}

/// Returns the topics of the stored rows that no operator has skipped, or `None` if no event was ever
/// skipped or the rows cannot be read.
async fn topics_of_unskipped_rows(client: &Client, config: &Config) -> Option<BTreeSet<String>> {
    let slot = &config.postgres.slot;
    if skips::read(client, slot).await.ok()?.is_empty() {
        return None;
    }
    let unskipped = format!(
        "NOT {}",
        skips::is_skipped(&escape_literal(slot), "r.outbox_tailer_id")
    );
    let mut topics = BTreeSet::new();
    for table in routing_tables(config) {
        let columns = read_columns(client, table).await.ok()?;
        let is_member = table.member(&table.id).is_some();
        let exists = |id: &&String| is_member || columns.iter().any(|column| column.name == **id);
        let id = table.id.0.iter().find(exists)?;
        let members = MemberSql::read(client, table).await.ok()?;
        let id = format!(", {} AS outbox_tailer_id", members.value(id));
        let from = members.topic_sample(table, &id, SAMPLE_ROWS);
        topics.extend(
            topics_of_matching_rows(client, config, &table.topic, &from, &unskipped)
                .await
                .ok()?,
        );
    }
    Some(topics)
}

/// What verification loses without the settings of a topic.
const KEEPS_ROWS: &str =
    "prune keeps a row whose record compaction might have removed until an operator releases it";

/// Reads and checks the settings of the existing topics.
pub(super) async fn settings(check: &KafkaCheck, brokers: &Brokers) {
    let unknown = |topic: &str, why: &str| {
        let consequence = if check.config.witness.topic() == Some(topic) {
            "cannot verify that this witness topic is compacted"
        } else {
            &format!(
                "its size limit stays unknown until the broker rejects an event, and {KEEPS_ROWS}"
            )
        };
        check.findings.add(
            Warning::TopicSettingsDenied,
            format!("could not read the configuration of topic {topic} ({why}): {consequence}"),
            "the DescribeConfigs ACL on the topic",
            check.allow(topic, false),
        );
    };
    let names = Vec::from_iter(brokers.replicas.keys().cloned());
    let cluster = Cluster::new(&check.config.kafka);
    match cluster
        .describe_configs(&names, REQUEST_TIMEOUT, "no answer from Kafka")
        .await
    {
        Ok(TopicConfigs::Described(described)) => {
            for (name, settings) in &described {
                if settings.entries.is_empty() {
                    unknown(
                        name,
                        "the broker returns no settings to this user, or does not know a new topic yet",
                    );
                } else {
                    topic_settings(check, name, brokers.replicas[name], settings);
                }
            }
        }
        Ok(TopicConfigs::Unsupported) => {
            check.findings.add(
                Warning::TopicSettingsUnsupported,
                format!("the brokers do not support DescribeConfigs, so the topics' size limits, retention, cleanup policy and min.insync.replicas are unknown: an oversized event is detected only when a broker rejects it, and {KEEPS_ROWS}"),
                "event topics that are not compacted, a witness topic that is, and dead letters that do not expire",
                "verify these settings with the service's own tools",
            );
            for (name, replicas) in &brokers.replicas {
                replication(check, name, *replicas, None);
            }
        }
        Err(e) => unknown(&names[0], &e.line()),
    }
}

fn topic_settings(
    check: &KafkaCheck,
    name: &str,
    replicas: (usize, usize),
    settings: &ConfigResource,
) {
    let KafkaCheck {
        config, findings, ..
    } = check;
    let text = |setting| {
        settings
            .get(setting)
            .and_then(|entry| entry.value.as_deref())
            .unwrap_or_default()
    };
    let alter = |setting: &str| tools::alter_topic(&config.kafka, name, setting.to_owned());
    // Redpanda has no such setting.
    replication(
        check,
        name,
        replicas,
        text("min.insync.replicas").parse().ok(),
    );
    if text("unclean.leader.election.enable") == "true" {
        let needed = "unclean.leader.election.enable=false";
        findings.add(Warning::UncleanElection, format!(
            "topic {name} allows an out-of-sync replica to become leader: acknowledged events can be lost"
        ), needed, alter(needed));
    }
    let policy = text("cleanup.policy");
    let is_compacted = policy.contains("compact");
    if config.witness.topic() == Some(name) {
        // With `compact,delete`, retention applies to compacted segments too (Kafka, "Topic Configs").
        let state = match (is_compacted, policy.contains("delete")) {
            (false, _) => "is not compacted",
            (_, true) => &format!("has cleanup.policy={policy}"),
            _ => return,
        };
        let needed = "cleanup.policy=compact";
        return findings.add(Warning::WitnessTopic, format!(
            "witness topic {name} {state}: its last record can expire, and a restored database then goes unnoticed"
        ), needed, alter(needed));
    }
    if is_compacted {
        let needed = "cleanup.policy=delete";
        let fix = format!("{}  # events then expire after retention.ms", alter(needed));
        findings.add(
            Warning::TopicCompacted,
            format!("topic {name} is compacted: only the last event of each key is kept"),
            needed,
            fix,
        );
    }
    if config.dead_letter_topics().any(|topic| topic == name)
        && let Some(limit) = ["retention.ms", "retention.bytes"]
            .into_iter()
            .find(|limit| !matches!(text(limit), "-1" | ""))
    {
        findings.add(
            Warning::DeadLetterRetention,
            format!("dead-letter topic {name} deletes old records ({limit} is {}), possibly before anyone has handled them", text(limit)),
            "unlimited retention, or enough time to handle every dead letter",
            alter("retention.ms=-1,retention.bytes=-1"),
        );
    }
    let limit = text("max.message.bytes")
        .parse()
        .unwrap_or(DEFAULT_LIMIT_BYTES);
    let outcome = if config.outboxes().any(|table| halts_at(table, name)) {
        "a larger event halts the worker"
    } else {
        "a larger event is parked or dead-lettered"
    };
    if let Some(given) = config.kafka.properties.get("message.max.bytes")
        && let Ok(given) = given.parse::<usize>()
        && given < limit
    {
        findings.add(
            Warning::ClientSizeLimit,
            format!("message.max.bytes in kafka.properties is {given}, although topic {name} accepts {limit} bytes: {outcome}"),
            "message.max.bytes in [kafka.properties] at least as large as the topic's max.message.bytes",
            "remove message.max.bytes from [kafka.properties]; the worker then uses the topics' limits",
        );
    }
    // After an outage, records that carry their commit time are as old as the outage.
    if let Some(past) = TimestampLimit::parse(settings, TimestampLimit::PAST)
        && past.ms < WEEK_MS
        && config
            .outboxes()
            .any(|table| table.topic.may_route_to(name) && table.timestamp != Time::Produce)
    {
        findings.add(
            Warning::TopicTimeLimit,
            format!("topic {name} rejects record timestamps that are more than {} s old: after a longer outage, the worker halts at the first event of the backlog", past.ms / 1000),
            &format!("{} above the longest expected outage, or timestamp = \"produce\"", past.name),
            alter(&format!("{}={}", past.name, i64::MAX)),
        );
    }
    if limit < DEFAULT_LIMIT_BYTES {
        findings.add(
            Warning::TopicSizeLimit,
            format!("topic {name} accepts at most {limit} bytes (max.message.bytes): {outcome}"),
            &format!("at least the broker default of {DEFAULT_LIMIT_BYTES} bytes"),
            alter(&format!("max.message.bytes={DEFAULT_LIMIT_BYTES}")),
        );
    }
}

/// Returns whether an unpublishable event of `table` for `topic` halts the worker.
fn halts_at(table: &TableConfig, topic: &str) -> bool {
    table.topic.may_route_to(topic) && table.on_poison == OnPoison::Stop
}

/// Checks the topic's replication factor, and its in-sync replicas against `min.insync.replicas` if that is known.
fn replication(
    check: &KafkaCheck,
    name: &str,
    (replicas, in_sync): (usize, usize),
    min_insync: Option<usize>,
) {
    let KafkaCheck {
        config, findings, ..
    } = check;
    let set_min = |found, needed, min: usize| {
        findings.add(
            Warning::MinInsyncReplicas,
            format!("topic {name} {found}"),
            needed,
            tools::alter_topic(&config.kafka, name, format!("min.insync.replicas={min}")),
        );
    };
    let usual = "min.insync.replicas 2 with replication factor 3";
    match min_insync {
        Some(min) if min > replicas => set_min(
            format!("has replication factor {replicas}, but min.insync.replicas is {min}: older brokers reject every write, and newer ones require only the replicas that exist"),
            "min.insync.replicas below the replication factor",
            replicas.saturating_sub(1).max(1),
        ),
        Some(min) if in_sync < min => findings.add(
            Fault::ReplicasInSync,
            format!("a partition of topic {name} has {}, but min.insync.replicas is {min}: events for it cannot be published", counted(in_sync, "in-sync replica")),
            &counted(replicas, "in-sync replica"),
            "start the brokers that are down",
        ),
        _ if replicas < 3 => findings.add(
            Warning::ReplicationFactor,
            format!("topic {name} has replication factor {replicas}: if a broker fails, events can be lost or delayed"),
            "replication factor 3, min.insync.replicas 2",
            "add replicas to the topic's partitions with kafka-reassign-partitions.sh",
        ),
        Some(min @ ..2) => set_min(format!("can acknowledge an event that only one broker has stored (min.insync.replicas is {min})"), usual, 2),
        Some(min) if min == replicas => set_min(
            format!("rejects writes while any one of its replicas is down (min.insync.replicas is {min}, replication factor {replicas})"),
            usual,
            2,
        ),
        _ => {}
    }
}

/// Reports missing topics. With a position `row`, `init` has been run, so the topics that it creates
/// should exist.
pub(super) async fn missing(
    check: &KafkaCheck,
    routed: &RoutedTopics,
    brokers: &Brokers,
    row: Option<&PositionRow>,
) {
    let is_set_up = row.is_some();
    let KafkaCheck {
        config, findings, ..
    } = check;
    let kafka = &config.kafka;
    // Kafka does not reveal whether a topic exists to a user who may not describe it, so it may
    // still have to be created.
    let hidden = config.witness.topic().filter(|topic| {
        !is_set_up
            && !brokers.replicas.contains_key(*topic)
            && !brokers.missing.iter().any(|missing| missing == topic)
    });
    for topic in brokers.missing.iter().map(String::as_str).chain(hidden) {
        let create = tools::command(kafka, "kafka-topics.sh")
            .flag("--create")
            .option("--topic", topic);
        // Fewer partitions than the recorded ones would halt the worker.
        let recorded = row.and_then(|row| row.partitions.get(topic).copied());
        // The command asks for no more replicas than there are brokers.
        let by_hand = |usual_partitions| {
            let partitions = recorded.unwrap_or(usual_partitions);
            let in_sync = if brokers.count >= 3 {
                " --config min.insync.replicas=2"
            } else {
                ""
            };
            format!(
                "{create} --partitions {partitions} --replication-factor {}{in_sync}",
                brokers.count.clamp(1, 3)
            )
        };
        // `tried` is the result of a validate-only creation request.
        let created_by_init = |shown: &str, tried: Result<()>, should_exist, by_hand| {
            let (found, fix) = match tried {
                Err(e) => (
                    format!(
                        "the topic does not exist and cannot be created: {}",
                        e.cause()
                    ),
                    by_hand,
                ),
                _ if should_exist => (
                    format!("topic {shown} does not exist"),
                    "run `outbox-tailer init` to create it".to_owned(),
                ),
                _ => return,
            };
            findings.add(Fault::TopicMissing, found, "an existing topic", fix);
        };
        let absent = format!("topic {topic} does not exist");
        let is_stored = routed.stored.contains(topic);
        let is_configured = !routed.all.contains(topic);
        if config.witness.topic() == Some(topic) {
            if is_set_up {
                findings.add(
                    Fault::WitnessTopic,
                    format!("witness {absent}"),
                    "the witness topic, where the worker keeps a copy of its position",
                    "run `outbox-tailer init`",
                );
            } else if let Ok(Some(code)) = witness::creation_error(config, topic).await {
                findings.add(
                    Fault::WitnessTopic,
                    format!("witness {absent}, and the Kafka user cannot create it: {code}"),
                    "the Create ACL on the topic, or a topic that is created in advance",
                    format!("{create} --partitions 1 --config cleanup.policy=compact"),
                );
            }
        } else if config.dead_letter_topics().any(|letters| letters == topic) {
            let tried = kafka::validate_dead_letter_topic(kafka, topic).await;
            let by_hand = by_hand(1) + " --config retention.ms=-1";
            created_by_init(
                &format!("{topic} (for dead letters)"),
                tried,
                is_set_up,
                by_hand,
            );
        } else if let Some(why) = kafka::collision(kafka, topic).await {
            let halts = is_stored && config.tables.iter().any(|table| halts_at(table, topic));
            findings.add(
                Warning::TopicMissing.fault_if(is_configured || halts),
                format!("an event for topic {topic} cannot be published: {why}"),
                "a topic name that does not collide with an existing one",
                "use the spelling of the existing topic in the outbox rows or in [[outbox]]",
            );
        } else if kafka.new_topics.is_some() {
            // The worker creates the topics that column values select.
            let tried = kafka::validate_topic(kafka, topic).await;
            created_by_init(topic, tried, is_set_up && is_configured, by_hand(6));
        } else if is_configured {
            findings.add(
                Fault::TopicMissing,
                absent,
                "every configured topic; topics are created only if kafka.new_topics is set",
                by_hand(6),
            );
        } else {
            let source = if is_stored {
                "rows in the outbox are routed to it"
            } else {
                "earlier events were published to it"
            };
            findings.add(
                Warning::TopicMissing.fault_if(is_stored),
                format!("{absent}, but {source}: publishing stops at the next event for this topic"),
                "every topic that events are routed to, or kafka.new_topics so that the worker creates them",
                by_hand(6),
            );
        }
    }
    if kafka.has_dynamic_topics
        && let Err(why) = kafka::validate_new_topics(kafka).await
        && why.kind == ErrorKind::Usage
    {
        findings.add(
            Fault::NewTopics,
            why.cause(),
            "settings with which Kafka can create a topic",
            "correct kafka.new_topics",
        );
    }
}

/// Reports each topic that has lost events. Other checks report an unreachable server.
pub(super) async fn lost(check: &KafkaCheck) {
    let config = &check.config;
    let read = async {
        let sql = postgres::connect(&config.postgres).await?;
        TopicNotes::read(&sql.client, config, &config.postgres.slot).await
    };
    if let Ok(Ok(notes)) = timeout(TIME_LIMIT, read).await {
        let lost = notes.compare(config, TIME_LIMIT).await.lost;
        let losses = lost_topics::describe_remaining(config, &lost, TIME_LIMIT).await;
        check
            .findings
            .list()
            .extend(losses.iter().map(loss_finding));
    }
}

pub(crate) fn lost_topic(config: &Config, topic: &str) -> Finding {
    let tables = Vec::from_iter(config.outboxes().cloned());
    loss_finding(&lost_topics::describe(&tables, topic))
}

fn loss_finding(loss: &Diagnostic) -> Finding {
    let needed = "a topic that still contains the events it has acknowledged";
    Finding::of(Warning::TopicLostEvents, loss, needed)
}
