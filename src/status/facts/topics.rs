//! The topics' partition counts, and how to recreate a deleted topic.

use std::collections::BTreeMap;

use super::Facts;
use crate::config::Config;
use crate::core::{Diagnostic, Step, plural::counted, quote::Command};
use crate::error::Error;
use crate::kafka::admin::tools;

/// A topic's current partition count, and the count that the partitioner uses.
#[derive(serde::Serialize)]
pub(crate) struct Partitions {
    pub partitions: i32,
    pub placed: i32,
}

impl Facts<'_> {
    pub(crate) fn topics(&self) -> Result<BTreeMap<&String, Partitions>, &Error> {
        let topics = self.kafka.as_ref()?.topics.iter().map(|(name, topic)| {
            let partitions = topic.partitions;
            let recorded = self
                .server()
                .and_then(|server| server.partition_counts.get(name));
            (
                name,
                Partitions {
                    partitions,
                    placed: *recorded.unwrap_or(&partitions),
                },
            )
        });
        Ok(topics.collect())
    }

    /// Returns the step that creates the deleted topic again, if there is one.
    pub(crate) fn recreating_step(&self) -> Option<Step> {
        let topic = self.deleted_topic.as_ref()?;
        let partitions = *self.server()?.partition_counts.get(topic)?;
        Some(recreate_topic(self.config, topic, partitions))
    }

    /// Begins the steps of `problem` with [`Self::recreating_step`], unless they have it.
    pub(crate) fn after_recreating(&self, problem: Diagnostic) -> Diagnostic {
        match self.recreating_step() {
            Some(step) if !problem.steps().contains(&step) => {
                problem.with_step_before(step, |_| true)
            }
            _ => problem,
        }
    }
}

/// Returns the step that creates a deleted topic. With fewer `partitions`, the worker would halt.
fn recreate_topic(config: &Config, topic: &str, partitions: i32) -> Step {
    let lead = format!(
        "to recreate topic {topic}, which had {}, run",
        counted(partitions, "partition")
    );
    // `init` knows the settings of the topics that it creates.
    if config.dead_letter_topics().any(|it| it == topic)
        || config.kafka.new_topics.is_some() && config.topics().iter().any(|it| it == topic)
    {
        return Step::with(&lead, Command::tailer("init"));
    }
    let create = tools::command(&config.kafka, "kafka-topics.sh")
        .flag("--create")
        .option("--topic", topic)
        .option("--partitions", partitions);
    Step::with(&lead, create).followed_by(", with its former --replication-factor and --config unless those were the brokers' defaults")
}
