//! Queries PostgreSQL, Kafka and the worker concurrently. Each has a short timeout, after which it is
//! reported as unreachable.

mod kafka;
mod postgres;
mod probe;
mod timeouts;

use std::collections::BTreeSet;
use std::time::SystemTime;

use self::timeouts::{CONNECT_LIMIT, TIME_LIMIT};
use super::facts::lag::STALLED_AFTER;
use super::facts::postgres::PostgresStatus;
use super::facts::{Facts, LAG_SECONDS, SlotProgress};
use crate::check::pass_cost;
use crate::check::slot::failover_risks;
use crate::config::Config;
use crate::core::Diagnostic;
use crate::error::{Error, Result};
use crate::kafka::ClusterMetadata;
use crate::kafka::admin::topics::is_other_cluster;
use crate::state::rows::ownership::OwnershipPhase::Draining;
use crate::state::undelivered::lost_topics;
use crate::verification::advice;
use crate::worker_status::{WorkerStatus, fetch_status};

/// Collects the facts for the `status` command.
pub(crate) async fn gather(config: &Config, lag_seconds_max: f64) -> Facts<'_> {
    let mut worker_is_frozen = false;
    let ((server, kafka, lost_topics), worker, mut failover_risks, missing_witness, pass_cost) = tokio::join!(
        servers(config),
        fetch_status(config, &mut worker_is_frozen),
        failover_risks(&config.postgres, CONNECT_LIMIT),
        kafka::missing_witness(config),
        pass_cost::of_worker(config, CONNECT_LIMIT)
    );
    let has_slot = server
        .as_ref()
        .is_ok_and(|server| server.sample.slot.is_some());
    failover_risks.retain(|_| has_slot);
    let facts = Facts {
        config,
        at: SystemTime::now(),
        lag_seconds_max,
        worker: own_worker(worker, &server),
        server,
        kafka,
        worker_is_frozen,
        progress: Ok(SlotProgress::Advancing),
        failover_risks,
        missing_witness,
        lost_topics,
        losses: Vec::new(),
        deleted_topic: None,
        unverified: None,
        pass_cost,
    };
    investigate(facts).await
}

/// Collects only what determines the level. A worker that is ready watches Kafka itself, so it
/// needs no further clients.
pub(super) async fn gather_in_worker(config: &Config, worker: WorkerStatus) -> Facts<'_> {
    let ((server, kafka, lost_topics), missing_witness) = if worker.ready {
        let server = Box::pin(postgres::read_in_time(config)).await;
        let lost = server
            .iter()
            .flat_map(|it| it.topic_notes.lost.clone())
            .collect();
        ((server, Ok(ClusterMetadata::default()), lost), None)
    } else {
        tokio::join!(Box::pin(servers(config)), kafka::missing_witness(config))
    };
    let facts = Facts {
        config,
        at: SystemTime::now(),
        lag_seconds_max: LAG_SECONDS as f64,
        worker: own_worker(Ok(worker), &server),
        server,
        kafka,
        worker_is_frozen: false,
        progress: Ok(SlotProgress::Advancing),
        failover_risks: Vec::new(),
        missing_witness,
        lost_topics,
        losses: Vec::new(),
        deleted_topic: None,
        unverified: None,
        pass_cost: None,
    };
    investigate(facts).await
}

/// Runs the queries that only some responses call for.
async fn investigate(mut facts: Facts<'_>) -> Facts<'_> {
    let config = facts.config;
    if let Ok(server) = &mut facts.server {
        let not_streamed;
        (
            facts.deleted_topic,
            facts.losses,
            facts.unverified,
            not_streamed,
        ) = tokio::join!(
            kafka::deleted_topic(config, server, &facts.kafka, &facts.lost_topics),
            lost_topics::describe_remaining(config, &facts.lost_topics, TIME_LIMIT),
            async { advice::describe_unverified(config, server.verification.as_ref()?).await },
            async { Some(advice::revise_not_streamed(config, server.not_streamed.clone()?).await) }
        );
        server.not_streamed = not_streamed;
    }
    // The usual advice for a missing topic is for one that never existed.
    if let (Err(missing), Some(create)) = (&facts.kafka, facts.recreating_step()) {
        let other = "if it was not deleted, correct kafka.brokers and restart the worker";
        let missing = Error::transient(missing.cause());
        facts.kafka = Err(missing.with_step(create).with_hint(other));
    }
    // Probing decodes WAL, so skip it if the worker is known to be halted, blocked or caught up.
    let lag = facts
        .worker_slot_metrics()
        .and_then(|slot| slot.lag_seconds);
    let keeps_up = facts.worker().is_some_and(|worker| worker.ready)
        && lag.is_some_and(|lag| lag < STALLED_AFTER.as_secs_f64());
    if let Ok(server) = &facts.server
        && server.slot().is_some()
        && !keeps_up
        && server.recovery.is_none()
        && !facts.is_stopped(server)
        && server.phase != Some(Draining)
    {
        facts.progress = probe::probe(config, &server.sample).await;
    }
    facts.at = SystemTime::now();
    facts
}

/// Returns the state in PostgreSQL, the metadata of the configured topics, and the topics that have
/// lost acknowledged events. A missing topic is a transient error.
async fn servers(
    config: &Config,
) -> (
    Result<PostgresStatus>,
    Result<ClusterMetadata>,
    BTreeSet<String>,
) {
    let server = async {
        let server = postgres::read_in_time(config).await;
        let mut lost = BTreeSet::new();
        if let Ok(server) = &server {
            lost = server
                .topic_notes
                .compare_offsets(config, CONNECT_LIMIT)
                .await
                .lost;
        }
        (server, lost)
    };
    let ((server, mut lost), kafka) = tokio::join!(server, kafka::configured_topics(config));
    // Recorded offsets cannot be compared with those of a different cluster.
    if let (Ok(server), Ok(kafka)) = (&server, &kafka)
        && is_other_cluster(
            server.cluster.as_deref().unwrap_or_default(),
            &kafka.cluster,
        )
    {
        lost.clone_from(&server.topic_notes.lost);
    }
    (server, kafka, lost)
}

/// Returns the worker's status unless it is about another database: workers of two databases may run
/// on one machine and use the same slot name.
pub(super) fn own_worker(
    worker: Result<WorkerStatus>,
    server: &Result<PostgresStatus>,
) -> Result<WorkerStatus> {
    let mut worker = worker?;
    if let Ok(server) = server
        && worker.ready
        && !server.was_acquired_by(&worker)
    {
        return Err(Error::transient(
            "the worker at observe.listen belongs to another database",
        ));
    }
    worker.diagnostic = match server {
        // A halted worker still advises the recovery that is running.
        Ok(server) if server.recovery.is_some() => Diagnostic::new(worker.diagnostic.cause()),
        _ => worker.diagnostic.without_advice_to_run("status"),
    };
    Ok(worker)
}
