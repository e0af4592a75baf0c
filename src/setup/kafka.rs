//! The Kafka part of a slot's setup: creates topics, prepares the witness record, and records the
//! cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::sleep;

use crate::config::Config;
use crate::core::quote;
use crate::error::{Error, ErrorKind, Result};
use crate::kafka::admin::topics::is_other_cluster;
use crate::kafka::{self, witness};
use crate::outbox::topics::{too_many_topics, topics_of_rows};
use crate::output::{note, outln};
use crate::state::audit::{self, AcceptKafkaDetail, Destinations};
use crate::state::context::Context;
use crate::state::slot::position;
use crate::state::slot::position::destinations::describe_route;
use crate::state::undelivered::lost_topics;

const EARLIER_EVENTS: &str = "note: after this change, verification cannot find earlier events, so prune keeps the rows that no pass has proven until you release them; only verify under the old configuration compares them";

/// Returns the dead-letter topics, and the other configured topics that `kafka.new_topics` has a
/// setup create, because the worker needs them at startup.
fn topics_to_create(config: &Config) -> (BTreeSet<&str>, Vec<String>) {
    let dead_letters = BTreeSet::from_iter(config.dead_letter_topics());
    let mut named = config.topics();
    named.retain(|topic| config.kafka.new_topics.is_some() && !dead_letters.contains(&**topic));
    (dead_letters, named)
}

/// Fails if a configured topic is missing that a setup does not create. Returns the first that it
/// has yet to create.
pub(crate) async fn require_topics(config: &Config) -> Result<Option<String>> {
    let (dead_letters, named) = topics_to_create(config);
    let found = kafka::existing_topics(&config.kafka, config.topics()).await?;
    let missing = (config.topics().into_iter()).filter(|topic| !found.topics.contains_key(topic));
    let (created, required): (Vec<_>, Vec<_>) =
        missing.partition(|topic| dead_letters.contains(&**topic) || named.contains(topic));
    if !required.is_empty() {
        kafka::preflight(&config.kafka, required).await?;
    }
    Ok(created.into_iter().next())
}

/// Checks that Kafka would accept every missing topic, before any of them is created.
pub(crate) async fn validate_new_topics(ctx: &Context<'_>) -> Result<()> {
    let (config, kafka) = (ctx.config, &ctx.config.kafka);
    let (dead_letters, named) = topics_to_create(config);
    let creates_on_demand = kafka.new_topics.is_some() && kafka.has_dynamic_topics;
    if ctx.dry_run {
        if let Err(e) = kafka::existing_topics(kafka, Vec::new()).await {
            note(&format!(
                "could not check whether Kafka would create the missing topics: {}",
                e.line()
            ));
            return Ok(());
        }
    } else if dead_letters.is_empty() && named.is_empty() && !creates_on_demand {
        return Ok(()); // only the witness topic is needed, and it is created first
    }
    let witness = config.witness.topic();
    let wanted = dead_letters
        .iter()
        .copied()
        .chain(witness)
        .map(str::to_owned);
    let found = kafka::existing_topics(kafka, wanted.chain(named.clone()).collect()).await?;
    let is_missing = |topic: &str| !found.topics.contains_key(topic);
    if let Some(topic) = witness.filter(|topic| is_missing(topic)) {
        witness::validate_creation(config, topic).await?;
    }
    for topic in dead_letters.iter().filter(|topic| is_missing(topic)) {
        kafka::validate_dead_letter_topic(kafka, topic).await?;
    }
    for topic in named.iter().filter(|topic| is_missing(topic)) {
        kafka::validate_topic(kafka, topic).await?;
    }
    if creates_on_demand {
        kafka::validate_new_topics(kafka).await?;
    }
    Ok(())
}

/// Checks that the witness record can be written, before anything is dropped. Returns an epoch
/// above that of any record left by an earlier slot of this name, so that the old record cannot
/// halt the new worker. With `overwrite`, a record that the worker would refuse is ignored.
pub(crate) async fn prepare_witness(ctx: &Context<'_>, overwrite: bool) -> Result<i64> {
    if let Some(created) = witness::prepare(ctx.config).await? {
        outln!("{created}");
    }
    let system = ctx.replication().await?.identify_system().await?;
    let waiting = ctx.waiter();
    loop {
        match witness::read(ctx.config, &system.identifier).await {
            Err(e) if overwrite && matches!(e.kind, ErrorKind::Refusal(_)) => {
                outln!("{}; --start-over overwrites the witness record", e.line());
                return Ok(0);
            }
            // Metadata of a new topic reaches the brokers at different times, and each client may
            // ask a different broker.
            Err(e) if e.kind == ErrorKind::Transient && !waiting.has_timed_out() => {
                sleep(Duration::from_millis(100)).await;
            }
            earlier => return Ok(earlier?.map_or(0, |record| record.epoch + 1)),
        }
    }
}

/// Prints the topics of [`prepare_witness`] and [`create_topics`].
pub(super) fn print_new_topics(config: &Config) {
    let (dead_letters, named) = topics_to_create(config);
    if let Some(topic) = config.witness.topic() {
        outln!("-- create the witness topic {topic} in Kafka if it does not exist");
    }
    for topic in dead_letters {
        outln!("-- create the dead-letter topic {topic} in Kafka if it does not exist");
    }
    for topic in named {
        outln!(
            "-- create topic {topic} in Kafka, as specified by kafka.new_topics, if it does not exist"
        );
    }
}

pub(super) async fn create_topics(config: &Config) -> Result<()> {
    let kafka = &config.kafka;
    let (dead_letters, named) = topics_to_create(config);
    for topic in dead_letters {
        if kafka::create_dead_letter_topic(kafka, topic).await? {
            outln!("created dead-letter topic {topic}");
        }
    }
    for topic in &named {
        if !kafka::exists(kafka, topic).await? {
            kafka::create_topic(kafka, topic).await?;
            kafka::wait_for_topic(kafka, topic).await?;
            outln!("created topic {topic}, as specified by kafka.new_topics");
        }
    }
    Ok(())
}

/// Fails if existing outbox rows are routed to more topics than `kafka.topics_max`.
pub(super) async fn check_topic_count(ctx: &Context<'_>) -> Result<()> {
    let count = topics_of_rows(ctx.client(), ctx.config).await?.len();
    if count > ctx.config.kafka.topics_max {
        return Err(Error::usage(too_many_topics(ctx.config, count)));
    }
    Ok(())
}

/// Prints the missing topics that the configuration names, and those that existing outbox rows are
/// routed to, because future events will probably need them too.
pub(crate) async fn report_missing_topics(ctx: &Context<'_>) -> Result<()> {
    let config = ctx.config;
    let routed = topics_of_rows(ctx.client(), config).await?;
    let wanted = routed.iter().cloned().chain(config.topics()).collect();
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
    let is_missing = |topic: &String| !found.contains_key(topic);
    for topic in config.topics().into_iter().filter(is_missing) {
        note(&format!(
            "warning: topic {topic} does not exist; the worker waits until you create it"
        ));
    }
    let then = match config.kafka.new_topics {
        Some(_) => "the worker will create it when the next event is routed to it",
        None => "create it, or streaming will stall when the next event is routed to it",
    };
    for topic in routed.into_iter().filter(is_missing) {
        outln!("existing outbox rows are routed to topic {topic}, which does not exist; {then}");
    }
    Ok(())
}

/// Records the topic settings, unless they are the recorded ones. In a stream that `is_new`, no event
/// has gone to an earlier topic.
pub(super) async fn accept_topics(ctx: &Context<'_>, is_new: bool) -> Result<()> {
    let (config, client, slot) = (ctx.config, ctx.client(), ctx.slot_name());
    let Some(row) = ctx.row().await? else {
        return Ok(()); // a dry run has created none
    };
    let recorded = Destinations::read(client, slot).await?;
    let (changed, accepted) = if is_new {
        (Vec::new(), Destinations::initial(config))
    } else {
        let changed = recorded.changed(client, config, &row).await?;
        let accepted = recorded.with_routes(client, config, &row, &changed).await?;
        (changed, accepted)
    };
    let mut outcome = "recorded";
    if ctx.dry_run {
        outcome = "-- record";
    } else if accepted != recorded {
        recorded.copy_starts(client, config).await?;
        accepted.record(client, slot).await?;
    }
    if !changed.is_empty() || (!is_new && !recorded.reformatted(config).is_empty()) {
        note(EARLIER_EVENTS);
    }
    for table in changed {
        outln!("{outcome} the change of topic: {}", describe_route(table));
    }
    for table in recorded.reformatted(config).iter().filter(|_| !is_new) {
        let entry = table.entry();
        outln!(
            "{outcome} the change of key or id header in {}",
            quote::text(&entry)
        );
    }
    Ok(())
}

/// Records the present cluster, partition counts and partitioner, for `--accept-kafka`.
pub(crate) async fn accept(ctx: &Context<'_>) -> Result<()> {
    let (config, client, slot) = (ctx.config, ctx.client(), ctx.slot_name());
    let mut now = kafka::preflight(&config.kafka, config.topics()).await?;
    let row = ctx.row().await?;
    if let Some(row) = &row {
        let discovered = kafka::existing_topics(&config.kafka, row.discovered_topics(config));
        now.topics.extend(discovered.await?.topics);
    }
    let partitions = now
        .topics
        .into_iter()
        .map(|(name, topic)| (name, topic.partitions))
        .collect();
    let (cluster, partitioner) = (now.cluster, config.kafka.partitioner);
    let counts = format!(
        "partition counts {partitions:?} for partitioner {}",
        partitioner.name()
    );
    if ctx.dry_run {
        outln!("-- record Kafka cluster {cluster} and {counts}");
        return Ok(());
    }
    if ctx.active_pid().await?.is_some() {
        return Err(Error::usage(format!(
            "cannot apply --accept-kafka while replication slot {slot} is in use"
        ))
        .because("the running worker partitions keys by the recorded partition counts")
        .with_hint("stop the worker first"));
    }
    if let Some(row) = &row
        && is_other_cluster(row.kafka_cluster.as_deref().unwrap_or_default(), &cluster)
    {
        let recorded = Destinations::read(client, slot).await?;
        note(EARLIER_EVENTS);
        let accepted = recorded.with_other_cluster(client, row).await?;
        accepted.record(client, slot).await?;
        lost_topics::delete_offsets(client, slot).await?;
    }
    let earlier = row.map(|row| row.partitioners).unwrap_or_default();
    position::accept_kafka(client, slot, &cluster, &partitions).await?;
    audit::record_partitioner(client, slot, &earlier, partitioner).await?;
    // A worker that has read the old counts and not started yet must read them again.
    position::increment_epoch(client, slot).await?;
    let detail = AcceptKafkaDetail {
        cluster: cluster.clone(),
        partitions,
    };
    audit::record(client, slot, &detail).await?;
    outln!("recorded Kafka cluster {cluster} with {counts}");
    Ok(())
}
