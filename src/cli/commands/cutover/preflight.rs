//! Checks for the later steps of a cutover. They run before its first change, and in a dry run too.

use std::collections::BTreeMap;

use super::publishable;
use tokio_postgres::types::ToSql;

use crate::config::{TableConfig, WitnessConfig};
use crate::core::Diagnostic;
use crate::core::quote::Command;
use crate::error::{Error, Result};
use crate::kafka::{self, Producer, witness};
use crate::outbox::reading::{disable_timeouts, unreadable};
use crate::outbox::rows::StoredTable;
use crate::outbox::schemas::SchemaFetcher;
use crate::outbox::topics::topics_of_matching_rows;
use crate::postgres::catalog::descriptor::table_parameters;
use crate::postgres::catalog::tables::{tables, topic};
use crate::postgres::encoding::Utf8Converter;
use crate::postgres::{self, replication, sql_error};
use crate::setup::init::Init;

/// `$1` and `$2`: schemas and names of the outbox tables, `$3`: the publication, `$4`: whether triggers are changed.
const MISSING_PRIVILEGES: &str = "
WITH missing AS (SELECT NOT EXISTS (SELECT FROM pg_publication WHERE pubname::text = $3) AS publication)
SELECT 'ownership of table ' || c.oid::regclass
FROM missing, unnest($1::text[], $2::text[]) AS w(schema, name)
JOIN pg_namespace n ON n.nspname = w.schema JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = w.name
WHERE ($4 OR missing.publication) AND NOT pg_has_role(c.relowner, 'USAGE')
UNION ALL
SELECT 'CREATE on database ' || quote_ident(current_database()) FROM missing
WHERE (missing.publication OR to_regnamespace('outbox_tailer') IS NULL) AND NOT has_database_privilege(current_database(), 'CREATE')
UNION ALL
SELECT w.privilege || ' on outbox_tailer.' || w.name
FROM (VALUES ('audit', 'INSERT'), ('position', 'UPDATE')) AS w(name, privilege)
JOIN pg_class c ON c.relnamespace = to_regnamespace('outbox_tailer') AND c.relname = w.name
WHERE NOT has_table_privilege(c.oid, w.privilege)";

/// Fails if the role lacks a privilege that the cutover needs.
pub(crate) async fn privileges(init: &Init<'_>, changes_triggers: bool) -> Result<()> {
    let (schemas, tables) = table_parameters(&init.config.tables);
    let parameters: [&(dyn ToSql + Sync); _] =
        [&schemas, &tables, &init.publication(), &changes_triggers];
    require_none(init, MISSING_PRIVILEGES, &parameters).await
}

/// Fails if the role cannot mark the rows that `--drain` publishes.
pub(crate) async fn may_update(init: &Init<'_>) -> Result<()> {
    let sql = "SELECT 'UPDATE on table ' || c.oid::regclass FROM unnest($1::text[], $2::text[]) AS w(schema, name)
               JOIN pg_namespace n ON n.nspname = w.schema JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = w.name
               WHERE NOT has_any_column_privilege(c.oid, 'UPDATE')";
    let (schemas, tables) = table_parameters(&init.config.tables);
    require_none(init, sql, &[&schemas, &tables]).await
}

/// `sql` lists the missing privileges.
async fn require_none(
    init: &Init<'_>,
    sql: &str,
    parameters: &[&(dyn ToSql + Sync)],
) -> Result<()> {
    let rows = init.sql.client.query(sql, parameters).await;
    let rows = rows.map_err(|e| sql_error("could not read the role's privileges", e))?;
    let missing: Vec<&str> = rows.iter().map(|row| row.get(0)).collect();
    if missing.is_empty() {
        return Ok(());
    }
    Err(Error::usage(
        Diagnostic::new("permission denied")
            .with_detail(format!("the role lacks {}", missing.join(", ")))
            .with_hint("run `outbox-tailer check --for cutover` to list every missing privilege, or set OUTBOX_TAILER_DATABASE_URL to connect as the table's owner")
            .suggesting(Command::tailer("check --for cutover")),
    ))
}

/// Fails if the witness record cannot be read or the witness file cannot be written. A dry run
/// needs this check; a real run detects both in its first step.
pub(crate) async fn witness(init: &Init<'_>) -> Result<()> {
    let config = init.config;
    match &config.witness {
        WitnessConfig::Kafka { topic } if !kafka::exists(&config.kafka, topic).await? => {
            return Ok(());
        }
        WitnessConfig::File(_) => drop(witness::prepare(config).await?),
        WitnessConfig::Kafka { .. } | WitnessConfig::None => {}
    }
    let mut session =
        replication::ReplicationSession::connect(&config.postgres, &init.sql.endpoint).await?;
    witness::read(config, &session.identify_system().await?.identifier)
        .await
        .map(drop)
}

/// Checks the rows that the command will publish itself. Fails if their order is unknown, a topic
/// is missing, or one is unpublishable. `condition` selects them from the table, aliased as `r`.
pub(crate) async fn stored_events(
    init: &Init<'_>,
    table: &TableConfig,
    condition: &str,
) -> Result<()> {
    let config = init.config;
    let now = init.describe().await?;
    let Some(oid) = now.table(&table.name()).map(|found| found.oid) else {
        return Err(Error::usage(format!(
            "table {} does not exist",
            table.name()
        )));
    };
    let mut reader = postgres::connect(&config.postgres).await?;
    let stored = StoredTable::describe(&reader.client, table, oid).await?;
    let transaction = reader.client.transaction().await.map_err(unreadable)?;
    disable_timeouts(&transaction).await?;
    stored
        .check_order(config, &transaction, condition, |_| true)
        .await?;
    let topics =
        topics_of_matching_rows(&transaction, config, &stored.topic, &stored.from, condition)
            .await?;
    // This producer has no transactional id, so it can never fence a running worker.
    let (producer, mut facts) =
        Producer::with_transactions(&config.kafka, &config.worker, config.topics(), None).await?;
    let found = match config.kafka.new_topics {
        Some(_) => kafka::existing_topics(&config.kafka, topics.into_iter().collect()).await?,
        None => kafka::preflight(&config.kafka, topics.into_iter().collect()).await?,
    };
    facts.topics.extend(found.topics);
    // In another server encoding, a row that cannot be converted to UTF-8 would fail the whole
    // query without being identified.
    if Utf8Converter::of(&config.postgres).await?.is_none() {
        let limit = producer.max_message_bytes;
        let sources = tables(
            &init.sql.client,
            config,
            &now,
            &facts,
            &BTreeMap::new(),
            limit,
        )
        .await?;
        // The brokers decide the partitions and the size limit of a topic that is yet to be created.
        let new_topic = |name: &str| topic(config, name, i32::MAX, None, limit);
        let schemas = SchemaFetcher::new(config);
        publishable::check(
            &transaction,
            &stored,
            condition,
            sources,
            &schemas,
            new_topic,
        )
        .await?;
    }
    transaction.rollback().await.map_err(unreadable)
}
