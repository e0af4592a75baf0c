//! Read-only checks of the worker's preconditions. Each problem becomes a [`Finding`] that says
//! what was found, what is needed, and which statement or setting fixes it.
//!
//! [`kinds`] lists the findings, and `grants` the privileges of each command. [`run`] and [`postgres`]
//! order the checks, which the other files hold by subject.

pub(crate) mod brokers;
mod finding;
mod grants;
pub(crate) mod hazards;
pub(crate) mod kinds;
pub(crate) mod postgres;
pub(crate) mod publication;
pub(crate) mod schemas;
mod server;
pub(crate) mod slot;
pub(crate) mod tables;
mod topics;
mod undelivered;
pub(crate) mod worker;
pub(crate) mod worker_role;

pub(crate) use finding::{Finding, Severity, without_advice_to_run};
pub(crate) use grants::Purpose;

use std::cmp::Reverse;

use tokio::time::timeout;

use crate::config::{Config, WitnessConfig};
use crate::kafka::topics::is_other_cluster;
use crate::state::diagnosis::NOT_SET_UP;
use crate::state::tables::{Scope, expand_connecting};
use brokers::KafkaCheck;
use finding::Findings;
use kinds::{Fault, Warning};
use postgres::{CheckScope, TIME_LIMIT};

/// Runs all checks, and returns their findings, the most severe first.
pub(crate) async fn run(config: &Config, scope: CheckScope<'_>) -> Vec<Finding> {
    // The PostgreSQL checks report why the patterns could not be expanded.
    let expanded = expand_connecting(config, Scope::Streamed).await;
    let config = expanded.as_ref().unwrap_or(config);
    let purpose = scope.purpose;
    let kafka = &KafkaCheck {
        config: config.clone(),
        findings: Findings::default(),
        reads: matches!(purpose, Some(Purpose::Cutover | Purpose::Recover)),
    };
    let routed = topics::routed(config, &kafka.findings).await;
    let brokers = timeout(TIME_LIMIT, async {
        let brokers = kafka.brokers(&routed.all).await?;
        if config.kafka.brokers_report_limits {
            topics::settings(kafka, &brokers).await;
        }
        Some(brokers)
    });
    let brokers = brokers.await.unwrap_or_else(|_| {
        kafka.findings.add(
            Fault::KafkaUnreachable,
            format!("no answer from Kafka at {}: some requests timed out", config.kafka.brokers),
            "a reachable broker",
            "start the brokers, or correct kafka.brokers and the security settings; a running worker reconnects automatically",
        );
        None
    });
    let cluster = brokers.as_ref().map(|brokers| &brokers.current);
    let has_witness = match &config.witness {
        WitnessConfig::Kafka { topic } => {
            cluster.is_some_and(|cluster| cluster.topics.contains_key(topic))
        }
        other => *other != WitnessConfig::None,
    };

    let findings = Findings::default();
    let row = postgres::check(config, &scope, has_witness, &findings).await;
    let row = row.as_ref();
    let mut findings = findings.take();
    if brokers.is_some()
        && !findings
            .iter()
            .any(|finding| finding.is(Fault::PostgresUnreachable))
    {
        if config.kafka.exactly_once {
            findings.extend(kafka.transactions().await);
        }
        // Whether a setup publishes the stored rows depends on its options, so it judges them itself.
        findings.extend(match purpose {
            Some(Purpose::Init | Purpose::Cutover) => hazards::check(config, |_| None).await,
            _ => hazards::check_stream(config, row).await,
        });
    }
    findings.extend(kafka.findings.take());
    if (config.verify.is_some() || matches!(purpose, Some(Purpose::Verify | Purpose::Backfill)))
        && let Err(e) = tempfile::tempfile()
    {
        findings.push(Finding::new(
            Warning::TemporaryDirectory,
            format!(
                "could not create a file in {}: {e}",
                std::env::temp_dir().display()
            ),
            "temporary files, to compare more than about 50,000 events with Kafka",
            "mount a writable volume there, or set TMPDIR to one",
        ));
    }
    if config.uses_avro() {
        findings.extend(schemas::check(config, &routed, cluster).await);
    }
    if let Some(brokers) = &brokers {
        topics::missing(kafka, &routed, brokers, row.is_some()).await;
        brokers::partitioning(kafka, &brokers.current, row).await;
        // Recorded offsets cannot be compared with those of a different cluster.
        if let Some(row) = row
            && !is_other_cluster(
                row.kafka_cluster.as_deref().unwrap_or_default(),
                &brokers.current.cluster,
            )
        {
            topics::lost(kafka).await;
        }
        findings.extend(kafka.findings.take());
    }
    if !findings.iter().any(Finding::is_fault) {
        findings.extend(worker::blocked(config).await);
    }
    // List the advice to run `init` last, because `init` would fail on the other faults.
    findings.sort_by_key(|finding| (Reverse(finding.severity), finding.name == NOT_SET_UP));
    findings
}
