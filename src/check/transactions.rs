//! Checks that the Kafka user may use the worker's transactional ids, which `delivery =
//! "exactly_once"` requires.

use std::time::Duration;

use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::producer::Producer as _;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::check::Finding;
use crate::check::brokers::{REQUEST_TIMEOUT, producer_with};
use crate::config::Config;
use crate::kafka::previous_prefix::PreviousPrefix;
use crate::kafka::transactions::transactional_id;
use crate::kafka::{tools, witness};
use crate::postgres::{self, replication};
use crate::state::facts::identify_by_sql;

/// A transaction timeout that no broker accepts. The broker rejects it after checking the ACLs and
/// before assigning a producer id (Kafka, `KafkaApis.handleInitProducerIdRequest` and
/// `TransactionCoordinator.handleInitProducerId`).
const TOO_LONG_MS: &str = "2147483647";

/// The timeout for the request. A cluster's first one has to wait until `__transaction_state`
/// exists and has leaders.
const FIRST_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns PostgreSQL's system identifier, which is part of the transactional id. Other checks
/// report an unreachable server.
async fn system_identifier(config: &Config) -> Option<String> {
    let sql = postgres::connect(&config.postgres).await.ok()?;
    if let Ok(server) = identify_by_sql(&sql.client).await {
        return Some(server.system.identifier);
    }
    let mut replication = replication::ReplicationSession::connect(&config.postgres, &sql.endpoint)
        .await
        .ok()?;
    Some(replication.identify_system().await.ok()?.identifier)
}

/// Tests the ACLs on the configured prefix, and on a previous one that the next worker must fence. Kafka may be slow to respond,
/// so call this outside the timeout of the PostgreSQL checks.
pub(crate) async fn check(config: &Config) -> Option<Finding> {
    let system = timeout(FIRST_TIMEOUT, system_identifier(config))
        .await
        .ok()??;
    let prefix = &config.kafka.transactional_id_prefix;
    let denied = format!(
        "the Kafka user is not authorized to use the worker's transactional ids, which begin with {prefix}"
    );
    if let Some(finding) = probe(config, prefix, &system, denied).await {
        return Some(finding);
    }
    // Another check reports an unreadable witness record.
    let record = witness::read(config, &system).await.ok()?;
    let previous =
        PreviousPrefix::of(&config.kafka, record.as_ref()).filter(|prefix| prefix.is_certain)?;
    probe(config, &previous.prefix, &system, previous.denied().cause()).await
}

/// Tests a prefix with a transactional id that no worker uses, so that no producer is fenced. `denied` describes a missing ACL.
async fn probe(config: &Config, prefix: &str, system: &str, denied: String) -> Option<Finding> {
    let id = transactional_id(prefix, system, &config.postgres.slot) + "/check";
    let settings = [
        ("transactional.id", &*id),
        ("transaction.timeout.ms", TOO_LONG_MS),
    ];
    let producer = producer_with(&config.kafka, &settings).ok()?;
    let asked = spawn_blocking(move || {
        // Another check reports unreachable brokers.
        let is_there = producer
            .client()
            .fetch_cluster_id(REQUEST_TIMEOUT)
            .is_some();
        let result = if is_there {
            producer.init_transactions(FIRST_TIMEOUT)
        } else {
            Ok(())
        };
        spawn_blocking(move || drop(producer)); // destroying a client blocks
        result
    });
    let error = asked.await.ok()?.err()?;
    let code = match &error {
        KafkaError::Transaction(e) => Some(e.code()),
        other => other.rdkafka_error_code(),
    };
    match code {
        Some(RDKafkaErrorCode::InvalidTransactionTimeout) => None,
        Some(RDKafkaErrorCode::TransactionalIdAuthorizationFailed) => {
            let needed = "the Write and Describe ACLs on these transactional ids, for delivery = \"exactly_once\"";
            let fix = tools::allow(&config.kafka, &["Write", "Describe"])
                .option("--transactional-id", prefix)
                .flag("--resource-pattern-type prefixed")
                .to_string();
            Some(Finding::fault("transactions_denied", denied, needed, fix))
        }
        _ => {
            let found = format!("could not initialize a Kafka transaction: {error}");
            let needed = "an available transaction coordinator, for delivery = \"exactly_once\"";
            let fix = "verify that topic __transaction_state has enough replicas (transaction.state.log.replication.factor, transaction.state.log.min.isr)";
            Some(Finding::fault("transactions_silent", found, needed, fix))
        }
    }
}
