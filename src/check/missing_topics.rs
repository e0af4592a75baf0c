//! Reports missing topics, taking into account whether `init` or the worker can create them.

use crate::check::finding::{Finding, Severity};
use crate::check::kafka::{KafkaInspection, witness_topic};
use crate::check::topics::RoutedTopics;
use crate::config::{Config, TableConfig};
use crate::core::event::OnPoison;
use crate::error::{Error, ErrorKind, Result};
use crate::kafka::{self, tools, witness};

/// Returns the findings for missing topics. `set_up` means that `init` has been run, so the topics
/// that it creates should exist.
pub(crate) async fn missing(
    config: &Config,
    routed: &RoutedTopics,
    brokers: &KafkaInspection,
    set_up: bool,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    // Kafka does not reveal whether a topic exists to a user who may not describe it, so it may
    // still have to be created.
    let is_hidden = |topic: &&str| {
        !brokers.current.topics.contains_key(*topic)
            && !brokers.missing.iter().any(|missing| missing == topic)
    };
    let hidden = witness_topic(config).filter(|topic| !set_up && is_hidden(topic));
    for topic in brokers.missing.iter().map(String::as_str).chain(hidden) {
        let finding = if witness_topic(config) == Some(topic) {
            witness_topic_finding(config, topic, set_up).await
        } else if config.dead_letter_topics().any(|letters| letters == topic) {
            let tried = kafka::validate_dead_letter_topic(&config.kafka, topic).await;
            let by_hand = create(config, brokers.count, topic, 1, &["retention.ms=-1"]);
            created_by_init(
                &format!("{topic} (for dead letters)"),
                tried,
                set_up,
                by_hand,
            )
        } else {
            event_topic_finding(config, routed, brokers.count, topic, set_up).await
        };
        findings.extend(finding);
    }
    if config.kafka.has_dynamic_topics
        && let Err(why) = kafka::validate_new_topics(&config.kafka).await
        && why.kind == ErrorKind::Usage
    {
        let needed = "settings with which Kafka can create a topic";
        findings.push(Finding::fault(
            "new_topics",
            why.cause(),
            needed,
            "correct kafka.new_topics",
        ));
    }
    findings
}

/// Returns the shell command that creates a topic, with no more replicas than there are brokers.
fn create(
    config: &Config,
    brokers: usize,
    topic: &str,
    partitions: u32,
    settings: &[&str],
) -> String {
    let create = tools::command(&config.kafka, "kafka-topics.sh")
        .flag("--create")
        .option("--topic", topic);
    let create = create
        .option("--partitions", partitions)
        .option("--replication-factor", brokers.clamp(1, 3));
    let in_sync = (brokers >= 3).then_some("min.insync.replicas=2");
    in_sync
        .iter()
        .chain(settings)
        .fold(create, |create, setting| create.option("--config", setting))
        .to_string()
}

/// Returns the finding for a missing topic that `init` creates. `tried` is the result of a
/// validate-only creation request.
fn created_by_init(
    topic: &str,
    tried: Result<()>,
    set_up: bool,
    create_command: String,
) -> Option<Finding> {
    let fault = |found, fix| Finding::fault("topic_missing", found, "an existing topic", fix);
    match tried {
        Err(e) => Some(fault(creation_failure(&e), create_command)),
        Ok(()) if set_up => Some(fault(
            format!("topic {topic} does not exist"),
            "run `outbox-tailer init` to create it".to_owned(),
        )),
        Ok(()) => None,
    }
}

fn creation_failure(why: &Error) -> String {
    format!(
        "the topic does not exist and cannot be created: {}",
        why.cause()
    )
}

/// Returns the finding for a missing event topic. If `kafka.new_topics` is set, the worker creates
/// those that column values select.
async fn event_topic_finding(
    config: &Config,
    routed: &RoutedTopics,
    brokers: usize,
    topic: &str,
    set_up: bool,
) -> Option<Finding> {
    let by_hand = create(config, brokers, topic, 6, &[]);
    let stored = routed.stored.contains(topic);
    let before = routed.published.contains(topic);
    let is_configured = !stored && !before;
    if let Some(why) = kafka::collision(&config.kafka, topic).await {
        let stops = |table: &TableConfig| {
            table.topic.may_route_to(topic) && table.on_poison == OnPoison::Stop
        };
        let is_fault = is_configured || (stored && config.tables.iter().any(stops));
        let severity = if is_fault {
            Severity::Fault
        } else {
            Severity::Warning
        };
        let found = format!("an event for topic {topic} cannot be published: {why}");
        let fix = "use the spelling of the existing topic in the outbox rows or in [[outbox]]";
        return Some(Finding::new(
            severity,
            "topic_missing",
            found,
            "a topic name that does not collide with an existing one",
            fix,
        ));
    }
    if config.kafka.new_topics.is_some() {
        let tried = kafka::validate_topic(&config.kafka, topic).await;
        return created_by_init(topic, tried, set_up && is_configured, by_hand);
    }
    let found = format!("topic {topic} does not exist");
    if is_configured {
        let needed = "every configured topic; topics are created only if kafka.new_topics is set";
        return Some(Finding::fault("topic_missing", found, needed, by_hand));
    }
    let who = if stored {
        "rows in the outbox are routed to it"
    } else {
        "earlier events were published to it"
    };
    let found = format!("{found}, but {who}: publishing stops at the next event for this topic");
    let needed = "every topic that events are routed to, or kafka.new_topics so that the worker creates them";
    let severity = if stored {
        Severity::Fault
    } else {
        Severity::Warning
    };
    Some(Finding::new(
        severity,
        "topic_missing",
        found,
        needed,
        by_hand,
    ))
}

async fn witness_topic_finding(config: &Config, topic: &str, set_up: bool) -> Option<Finding> {
    if set_up {
        let found = format!("witness topic {topic} does not exist");
        let needed = "the witness topic, where the worker keeps a copy of its position";
        return Some(Finding::fault(
            "witness_topic",
            found,
            needed,
            "run `outbox-tailer init`",
        ));
    }
    if config.kafka.tokens.is_some() {
        return None; // the admin client cannot use these tokens, which `init` reports
    }
    let code = witness::creation_error(config, topic).await.ok()??;
    Some(Finding::fault(
        "witness_topic",
        format!(
            "witness topic {topic} does not exist, and the Kafka user cannot create it: {code}"
        ),
        "the Create ACL on the topic, or a topic that is created in advance",
        tools::command(&config.kafka, "kafka-topics.sh")
            .flag("--create")
            .option("--topic", topic)
            .flag("--partitions 1 --config cleanup.policy=compact")
            .to_string(),
    ))
}
