//! Builds the commands for Kafka's own tools that messages suggest.

use crate::config::KafkaConfig;
use crate::core::{Diagnostic, Step, quote::Command, record::Unpublishable};

const ACL_TOOL: &str = "kafka-acls.sh";

/// Starts a command line for a Kafka tool, with the connection options. Secured brokers need an
/// administrator's credentials file.
pub(crate) fn command(kafka: &KafkaConfig, program: &'static str) -> Command {
    let command = Command::new(program).option("--bootstrap-server", &kafka.brokers);
    let protocol = kafka
        .properties
        .get("security.protocol")
        .map(|protocol| protocol.to_lowercase());
    match protocol.as_deref() {
        None | Some("plaintext") => command,
        Some(_) => command.flag("--command-config admin.properties"),
    }
}

/// Starts the `kafka-acls.sh` command that grants these operations, such as `Write`, to the
/// worker's user. The caller appends the resource.
pub(crate) fn allow(kafka: &KafkaConfig, operations: &[&str]) -> Command {
    let user = kafka
        .properties
        .get("sasl.username")
        .map_or("...", String::as_str);
    let command = command(kafka, ACL_TOOL).flag("--add");
    let command = command.quoted_option("--allow-principal", &format!("User:{user}"));
    operations.iter().fold(command, |command, operation| {
        command.option("--operation", operation)
    })
}

/// Returns the command that grants what the worker and its commands need on a topic. `reads`: a
/// command will consume its events.
pub(crate) fn allow_topic(kafka: &KafkaConfig, topic: &str, reads: bool) -> Command {
    let mut operations = vec!["Write", "Describe", "DescribeConfigs"];
    if kafka.witness_topic.as_deref() == Some(topic) {
        operations.extend(["Read", "Create"]);
    } else if reads || kafka.reads_events {
        operations.push("Read");
    }
    allow(kafka, &operations).option("--topic", topic)
}

/// Returns a topic size limit for a record of `bytes`. The margin is for the headers and the batch,
/// which a rejection does not count.
pub(crate) fn limit_for(bytes: usize) -> usize {
    (bytes + 4096).next_multiple_of(1 << 16)
}

/// Returns the `kafka-configs.sh` command that applies settings, such as `a=1,b=2`, to a topic.
pub(crate) fn alter_topic(kafka: &KafkaConfig, topic: &str, settings: String) -> Command {
    command(kafka, "kafka-configs.sh")
        .flag("--alter")
        .option("--topic", topic)
        .option("--add-config", settings)
}

/// Returns the step that applies higher size limits to a topic.
pub(crate) fn raise_step(kafka: &KafkaConfig, topic: &str, limits: String) -> Step {
    let lead = format!("raise the limit of topic {topic} with");
    Step::with(&lead, alter_topic(kafka, topic, limits))
}

/// Returns the step that raises the limit of `topic`, if that is the limit which the event exceeds.
pub(crate) fn raise_limit(
    kafka: &KafkaConfig,
    topic: Option<&str>,
    why: &Unpublishable,
) -> Option<Step> {
    let (Some(topic), &Unpublishable::TooLarge { bytes, limits }) = (topic, why) else {
        return None;
    };
    limits.exceeded_topic_limit(bytes)?;
    let limit = format!("max.message.bytes={}", limit_for(bytes));
    Some(raise_step(kafka, topic, limit))
}

/// Returns whether the remedy for a problem is a command of [`allow`].
pub(crate) fn needs_acl(problem: &Diagnostic) -> bool {
    (problem.commands().iter()).any(|command| command.to_string().starts_with(ACL_TOOL))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::{BASE, with};

    #[test]
    fn read_is_granted_if_the_worker_reads_its_events() {
        for (section, reads) in [
            ("", false),
            ("[verify]\ninterval = '1h'", true),
            ("[prune]\nretention = '7d'", true),
            ("[prune]\nretention = '7d'\nverify = false", false),
            ("[recover]\nautomatic = true", true),
        ] {
            let kafka = with(&format!("{BASE}{section}"), &[]).unwrap().kafka;
            let command = allow_topic(&kafka, "orders", false).to_string();
            assert_eq!(command.contains("--operation Read"), reads, "{section}");
        }
    }
}
