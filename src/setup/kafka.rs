//! The Kafka part of a slot's setup: creates topics, prepares the witness record, and records the
//! cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::config;
use crate::core::Diagnostic;
use crate::error::{Error, ErrorKind, Result};
use crate::kafka::topics::is_other_cluster;
use crate::kafka::{self, witness};
use crate::outbox::topics::{too_many_topics, topics_of_rows};
use crate::output::{note, outln};
use crate::postgres::catalog::slot::read_slot;
use crate::postgres::{replication, sql_error};
use crate::setup::init::Init;
use crate::state::audit::{self, AuditAction};
use crate::state::{lost_topics, position};

impl Init<'_> {
    /// Checks that Kafka would accept every missing topic, before any of them is created.
    pub(crate) async fn validate_new_topics(&self) -> Result<()> {
        let config = self.config;
        let kafka = &self.config.kafka;
        let witness = match &config.witness {
            config::WitnessConfig::Kafka { topic } => Some(topic.as_str()),
            config::WitnessConfig::File(_) | config::WitnessConfig::None => None,
        };
        let dead_letter_topics: BTreeSet<&str> = config.dead_letter_topics().collect();
        let named = if kafka.new_topics.is_some() {
            config.topics()
        } else {
            Vec::new()
        };
        let creates_on_demand = kafka.new_topics.is_some() && kafka.has_dynamic_topics;
        if !self.args.dry_run
            && dead_letter_topics.is_empty()
            && named.is_empty()
            && !creates_on_demand
        {
            return Ok(()); // only the witness topic is needed, and it is created first
        }
        if self.args.dry_run
            && let Err(e) = kafka::existing_topics(kafka, Vec::new()).await
        {
            note(&format!(
                "could not check whether Kafka would create the missing topics: {}",
                e.line()
            ));
            return Ok(());
        }
        let wanted = dead_letter_topics
            .iter()
            .copied()
            .chain(witness)
            .map(str::to_owned)
            .chain(named.iter().cloned());
        let there = kafka::existing_topics(kafka, wanted.collect())
            .await?
            .topics;
        let is_missing = |topic: &str| !there.contains_key(topic);
        if let Some(topic) = witness.filter(|topic| is_missing(topic)) {
            witness::validate_creation(config, topic).await?;
        }
        for topic in dead_letter_topics.iter().filter(|topic| is_missing(topic)) {
            kafka::validate_dead_letter_topic(kafka, topic).await?;
        }
        for topic in named
            .iter()
            .filter(|topic| is_missing(topic) && !dead_letter_topics.contains(topic.as_str()))
        {
            kafka::validate_topic(kafka, topic).await?;
        }
        if creates_on_demand {
            kafka::validate_new_topics(kafka).await?;
        }
        Ok(())
    }

    /// Checks that the witness record can be written, before anything is dropped. Also chooses an
    /// epoch above that of any record left by an earlier slot of this name, so that the old record
    /// cannot halt the new worker.
    pub(crate) async fn prepare_witness(&mut self) -> Result<()> {
        if self.args.dry_run {
            if let config::WitnessConfig::Kafka { topic } = &self.config.witness {
                outln!("-- create the witness topic {topic} in Kafka if it does not exist");
            }
            return Ok(());
        }
        if let Some(created) = witness::prepare(self.config).await? {
            outln!("{created}");
        }
        let mut replication =
            replication::ReplicationSession::connect(&self.config.postgres, &self.sql.endpoint)
                .await?;
        let system = replication.identify_system().await?;
        let deadline = self.deadline();
        let earlier = loop {
            match witness::read(self.config, &system.identifier).await {
                Err(e) if self.args.start_over && matches!(e.kind, ErrorKind::Refusal(_)) => {
                    outln!("{}; --start-over overwrites the witness record", e.line());
                    break None;
                }
                // Metadata of a new topic reaches the brokers at different times, and each client
                // may ask a different broker.
                Err(e) if e.kind == ErrorKind::Transient && Instant::now() < deadline => {
                    sleep(Duration::from_millis(100)).await;
                }
                earlier => break earlier?,
            }
        };
        self.epoch = earlier.map_or(0, |record| record.epoch + 1);
        Ok(())
    }

    /// Creates the dead-letter topics that do not exist.
    pub(crate) async fn prepare_dead_letters(&self) -> Result<()> {
        for topic in self.config.dead_letter_topics().collect::<BTreeSet<_>>() {
            if self.args.dry_run {
                outln!("-- create the dead-letter topic {topic} in Kafka if it does not exist");
            } else if kafka::create_dead_letter_topic(&self.config.kafka, topic).await? {
                outln!("created dead-letter topic {topic}");
            }
        }
        Ok(())
    }

    /// Creates the missing configured topics if `kafka.new_topics` is set, because the worker needs
    /// them at startup.
    pub(crate) async fn prepare_topics(&self) -> Result<()> {
        let kafka = &self.config.kafka;
        let letters: BTreeSet<&str> = self.config.dead_letter_topics().collect(); // already created
        let named = self.config.topics();
        let is_wanted =
            |topic: &&String| kafka.new_topics.is_some() && !letters.contains(topic.as_str());
        for topic in named.iter().filter(is_wanted) {
            if self.args.dry_run {
                outln!(
                    "-- create topic {topic} in Kafka, as specified by kafka.new_topics, if it does not exist"
                );
            } else if !kafka::exists(kafka, topic).await? {
                kafka::create_topic(kafka, topic).await?;
                kafka::wait_for_topic(kafka, topic).await?;
                outln!("created topic {topic}, as specified by kafka.new_topics");
            }
        }
        Ok(())
    }

    /// Returns the topics that existing outbox rows are routed to. Fails if they exceed `kafka.topics_max`.
    pub(crate) async fn routed_topics(&self) -> Result<BTreeSet<String>> {
        if self.args.dry_run {
            return Ok(BTreeSet::new());
        }
        let topics = topics_of_rows(&self.sql.client, self.config).await?;
        if topics.len() > self.config.kafka.topics_max {
            return Err(Error::usage(too_many_topics(self.config, topics.len())));
        }
        Ok(topics)
    }

    /// Prints the missing topics that the configuration names, and those that existing outbox rows
    /// are routed to, because future events will probably need them too.
    pub(crate) async fn report_missing_topics(&self) -> Result<()> {
        let config = self.config;
        if self.args.dry_run {
            return Ok(());
        }
        let topics = topics_of_rows(&self.sql.client, config).await?;
        let wanted = topics.iter().cloned().chain(config.topics()).collect();
        let found = match kafka::existing_topics(&config.kafka, wanted).await {
            Ok(found) => found.topics,
            Err(e) => {
                note(&format!(
                    "could not check whether the topics exist: {}",
                    e.line()
                ));
                return Ok(());
            }
        };
        for missing in config
            .topics()
            .iter()
            .filter(|topic| !found.contains_key(*topic))
        {
            note(&format!(
                "warning: topic {missing} does not exist; the worker waits until you create it"
            ));
        }
        for missing in topics.iter().filter(|topic| !found.contains_key(*topic)) {
            let then = match config.kafka.new_topics {
                Some(_) => "the worker will create it when the next event is routed to it",
                None => "create it, or streaming will stall when the next event is routed to it",
            };
            outln!(
                "existing outbox rows are routed to topic {missing}, which does not exist; {then}"
            );
        }
        Ok(())
    }

    pub(crate) async fn accept_kafka(&self) -> Result<()> {
        let mut now = kafka::preflight(&self.config.kafka, self.config.topics()).await?;
        let partitioner = self.config.kafka.partitioner;
        let row = self.row().await?;
        if let Some(row) = &row {
            now.topics.extend(
                kafka::existing_topics(&self.config.kafka, row.discovered_topics(self.config))
                    .await?
                    .topics,
            );
        }
        let partitions = now
            .topics
            .iter()
            .map(|(name, facts)| (name.clone(), facts.partitions))
            .collect();
        if self.args.dry_run {
            outln!(
                "-- record Kafka cluster {} and partition counts {partitions:?} for partitioner {}",
                now.cluster,
                partitioner.name()
            );
            return Ok(());
        }
        if read_slot(&self.sql.client, self.slot_name())
            .await?
            .is_some_and(|slot| slot.active_pid.is_some())
        {
            return Err(Error::usage(
                Diagnostic::new(format!(
                    "cannot apply --accept-kafka while replication slot {} is in use",
                    self.slot_name()
                ))
                .with_detail("the running worker partitions keys by the recorded partition counts")
                .with_hint("stop the worker first"),
            ));
        }
        let recorded = row.map(|row| (row.kafka_cluster, row.partitioners));
        let (recorded, earlier) = recorded.unwrap_or_default();
        if recorded.is_some_and(|recorded| is_other_cluster(&recorded, &now.cluster)) {
            lost_topics::delete_offsets(&self.sql.client, self.slot_name()).await?;
        }
        position::accept_kafka(
            &self.sql.client,
            self.slot_name(),
            &now.cluster,
            &partitions,
        )
        .await?;
        audit::record_partitioner(&self.sql.client, self.slot_name(), &earlier, partitioner)
            .await?;
        // A worker that has read the old counts and not started yet must read them again.
        let failed = |e| sql_error("could not increment the epoch in the position row", e);
        position::increment_epoch(&self.sql.client, self.slot_name())
            .await
            .map_err(failed)?;
        let detail = json!({ "cluster": now.cluster, "partitions": partitions });
        AuditAction::AcceptKafka
            .record(&self.sql.client, self.slot_name(), &detail)
            .await?;
        outln!(
            "recorded Kafka cluster {} with partition counts {partitions:?} for partitioner {}",
            now.cluster,
            partitioner.name()
        );
        Ok(())
    }
}
