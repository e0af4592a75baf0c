//! Compares the worker's records with the pollers', and tests the rows that a cutover will publish itself.

use std::collections::BTreeMap;
use std::time::SystemTime;

use super::drain::begin;
use crate::config::{TableConfig, WitnessConfig, accept::Accepted};
use crate::core::quote;
use crate::core::{Step, row::EventOrigin};
use crate::error::{Error, Refusal, Result};
use crate::kafka::{self, Producer, witness};
use crate::migration::differences;
use crate::outbox::rows::{StoredTable, null_key_remedy};
use crate::outbox::schemas::{FetchError, SchemaFetcher};
use crate::outbox::topics::{check_topic_count, topics_of_matching_rows, topics_of_rows};
use crate::outbox::{reading::READ_TABLE, records::RecordBuilder};
use crate::output::{closing_note, note};
use crate::postgres::catalog::tables::{tables, topic};
use crate::postgres::{CouldNot, encoding::Utf8Converter, time::postgres_micros};
use crate::predecessor::{self, BacklogRequest, Poller, PublishedTable};
use crate::setup::kafka::require_topics;
use crate::setup::trigger::CutoverTable;
use crate::state::context::Context;

/// Prints how the worker's records differ from the pollers', and returns that review.
/// Fails if the rows are routed to too many topics, or if consumers would notice the takeover and
/// that is not accepted.
pub(super) async fn records(
    ctx: &Context<'_>,
    tables: Vec<PublishedTable>,
    accepted: &Accepted,
) -> Result<predecessor::Review> {
    check_topic_count(ctx.config, &topics_of_rows(ctx.client(), ctx.config).await?)?;
    let review = predecessor::review(ctx, tables, None, accepted).await?;
    review
        .report
        .lines
        .iter()
        .for_each(|line| closing_note(line));
    differences::refuse(&review.report.differences, accepted)?;
    Ok(review)
}

/// Works like [`records`] before the first cutover trigger, and also reads all pending rows. Fails if
/// the pollers will not deliver some of them soon.
pub(super) async fn rows_and_records(
    ctx: &Context<'_>,
    tables: &[CutoverTable],
    drain: bool,
    accepted: &Accepted,
) -> Result<predecessor::Review> {
    let mut published = Vec::new();
    for table in tables {
        let request = BacklogRequest {
            table: &table.config,
            is_delivered: table.is_delivered(),
            is_undelivered: table.is_pending(),
            is_suspect: "false".to_owned(), // `flag_values` has waited for rows with a third value
            poller: match drain {
                true => Poller::Stopped(None),
                false => Poller::Running(ctx.wait),
            },
        };
        let mut polled = polled(table, &request.is_delivered);
        polled.backlog = Some(request.read_all(ctx.config, ctx.client()).await?);
        published.push(polled);
    }
    let review = records(ctx, published, accepted).await?;
    match drain {
        true => differences::refuse(&review.stuck_rows(), accepted)?,
        false => differences::refuse_stuck_rows(&review.stuck)?,
    }
    Ok(review)
}

/// Describes a table for the comparison with its pollers' records.
pub(super) fn polled(table: &CutoverTable, is_delivered: &str) -> PublishedTable {
    let mut polled = PublishedTable::new(&table.config, is_delivered);
    polled.late_columns = vec![table.column.name().to_owned()];
    (polled.late_columns).extend(table.flag.iter().map(|flag| flag.column.clone()));
    polled
}

/// Fails if the witness record cannot be read or the witness file cannot be written. A dry run
/// needs this check; a real run detects both in its first step.
pub(super) async fn witness(ctx: &Context<'_>) -> Result<()> {
    let config = ctx.config;
    match &config.witness {
        WitnessConfig::Kafka { topic } if !kafka::exists(&config.kafka, topic).await? => {
            return Ok(());
        }
        WitnessConfig::File(_) => drop(witness::prepare(config).await?),
        _ => {}
    }
    let system = ctx.replication().await?.identify_system().await?;
    witness::read(config, &system.identifier).await.map(drop)
}

/// Checks the rows that the command will publish itself. Fails if their order is unknown, a topic
/// is missing, or one is unpublishable. `condition` selects them from the table, aliased as `r`.
/// Returns false if their records cannot be built until the setup has created a topic.
pub(super) async fn stored_events(
    ctx: &Context<'_>,
    table: &TableConfig,
    condition: &str,
) -> Result<bool> {
    let config = ctx.config;
    let now = ctx.describe().await?;
    let oid = now.require_oid(&table.name())?;
    let mut reader = ctx.connect().await?;
    let mut stored = StoredTable::describe(&reader.client, table, oid).await?;
    let transaction = begin(&mut reader.client).await?;
    stored
        .check_order(config, &transaction, condition, |_| true)
        .await?;
    let topics =
        topics_of_matching_rows(&transaction, config, &stored.topic, &stored.from, condition)
            .await?;
    let topics = Vec::from_iter(topics);
    if let Some(topic) = require_topics(config).await? {
        if ctx.dry_run {
            note(&format!(
                "note: did not test whether the pending rows can be published, because topic {topic} does not exist yet"
            ));
        }
        return Ok(false);
    }
    // This producer has no transactional id, so it can never fence a running worker.
    let (producer, mut cluster) = Producer::connect(config, None).await?;
    let found = match config.kafka.new_topics {
        Some(_) => kafka::existing_topics(&config.kafka, topics).await,
        None => kafka::preflight(&config.kafka, topics).await,
    };
    cluster.topics.extend(found?.topics);
    // In another server encoding, a row that cannot be converted to UTF-8 would fail the whole
    // query without being identified.
    if Utf8Converter::of(&config.postgres).await?.is_none() {
        let limit = producer.max_message_bytes;
        let sources = tables(
            ctx.client(),
            config,
            &now,
            &cluster,
            &BTreeMap::new(),
            limit,
        )
        .await?;
        let mut builder = RecordBuilder::new(sources, stored.relation())
            .map_err(|e| Error::refusal(Refusal::Columns, format!("{}: {e}", stored.name)))?;
        // The brokers decide the partitions and the size limit of a topic that is yet to be created.
        let new_topic = |name: String| Ok(topic(config, &name, i32::MAX, None, limit));
        let schemas = SchemaFetcher::new(config);
        let schema = async |name| schemas.fetch(&name).await.map_err(FetchError::into_error);
        let (mut count, commit_time) = (0, postgres_micros(SystemTime::now()));
        let mut rows = stored.scan(&transaction, condition).await?;
        while let Some(row) = rows.next().await? {
            count += 1;
            let origin = EventOrigin::stored(count, commit_time);
            if let Err(event) = builder
                .with_record(&stored.values(&row), origin, new_topic, schema, |_| ())
                .await?
            {
                let raise = kafka::admin::tools::raise_limit(
                    &config.kafka,
                    builder.driver.halted_topic(),
                    &event.why,
                );
                let remedy = raise.or_else(|| null_key_remedy(&event.why)).unwrap_or_else(|| {
                    Step::new(
                        "correct the row so that it can be published, and run this command again",
                    )
                });
                let (id, table) = (quote::value(&event.event_id), quote::text(&event.table));
                return Err(Error::refusal(
                    Refusal::Poison,
                    format!("event {id} of {table} cannot be published"),
                )
                .because(&event.why)
                .with_step(remedy)
                .with_hint("or let a poller publish the event (deleting its row would lose it)"));
            }
        }
    }
    transaction.rollback().await.could_not(READ_TABLE)?;
    Ok(true)
}
