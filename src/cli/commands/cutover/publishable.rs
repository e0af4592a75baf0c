//! Builds the Kafka records of outbox rows without sending them, to find unpublishable events in
//! advance.

use std::pin::pin;
use std::time::SystemTime;

use tokio_postgres::Transaction;

use crate::core::Diagnostic;
use crate::core::router::TopicMetadata;
use crate::core::row::EventOrigin;
use crate::core::{Sources, UnpublishableEvent, quote};
use crate::error::{Error, Refusal, Result};
use crate::outbox::reading;
use crate::outbox::records::{NoRecord, RecordBuilder};
use crate::outbox::rows::StoredTable;
use crate::outbox::schemas::{FetchError, SchemaFetcher};
use crate::postgres::time::postgres_micros;

/// Fails at the first row that matches `condition` and is unpublishable. `new_topic` supplies the
/// metadata of a topic that is not in `sources`.
pub(crate) async fn check(
    transaction: &Transaction<'_>,
    table: &StoredTable,
    condition: &str,
    sources: Sources,
    schemas: &SchemaFetcher,
    new_topic: impl Fn(&str) -> TopicMetadata,
) -> Result<()> {
    let mut builder = RecordBuilder::new(sources, table.relation())
        .map_err(|e| Error::refusal(Refusal::Columns, format!("{}: {e}", table.name)))?;
    let commit_time_micros = postgres_micros(SystemTime::now());
    let mut rows = pin!(reading::rows(transaction, &table.select(condition)).await?);
    let mut count = 0;
    while let Some(row) = reading::next(&mut rows).await? {
        count += 1;
        let values = table.values(&row);
        let origin = EventOrigin::stored(count, commit_time_micros);
        loop {
            match builder.build(&values, origin) {
                Ok(_) => break,
                Err(NoRecord::NeedsTopic(name)) => builder.add_topic(new_topic(&name)),
                Err(NoRecord::NeedsSchema(name)) => {
                    let schema = schemas.fetch(&name).await;
                    let schema = schema.map_err(FetchError::into_error)?;
                    builder.add_schema(name, schema);
                }
                Err(NoRecord::Unpublishable(event)) => return Err(unpublishable(&event)),
            }
        }
    }
    Ok(())
}

fn unpublishable(unpublishable: &UnpublishableEvent) -> Error {
    let id = quote::value(&unpublishable.event_id);
    let table = quote::text(&unpublishable.table);
    let why = &unpublishable.why;
    Error::refusal(
        Refusal::Poison,
        Diagnostic::new(format!("event {id} of {table} cannot be published"))
            .with_detail(why)
            .with_hint(
                "remove the cause, or let a poller publish the event; deleting its row loses it",
            ),
    )
}
