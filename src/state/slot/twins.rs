//! Finds another slot that publishes the same rows to the same topic.

use tokio_postgres::types::Json;

use super::position;
use crate::config::{Config, TableConfig};
use crate::core::{Diagnostic, quote};
use crate::error::{Error, ErrorKind, Result};
use crate::postgres::{Query, catalog::descriptor::Descriptor};
use crate::state::audit::Destinations;

/// Fails if there is such a slot.
pub(crate) async fn refuse(client: &impl Query, config: &Config, now: &Descriptor) -> Result<()> {
    let Some(twin) = find(client, config, now).await? else {
        return Ok(());
    };
    let accept =
        "if the second slot is intended, as for another Kafka cluster, add --accept second-slot";
    Err(Error::new(ErrorKind::Usage, twin.with_hint(accept)))
}

/// Describes the first such slot. Slots with row filters divide a table on purpose.
pub(crate) async fn find(
    client: &impl Query,
    config: &Config,
    now: &Descriptor,
) -> Result<Option<Diagnostic>> {
    let sql = "SELECT slot, descriptor FROM outbox_tailer.position JOIN pg_replication_slots ON slot_name::text = slot
               WHERE slot <> $1 ORDER BY 1";
    let others: Vec<(String, Json<Descriptor>)> = client
        .rows("read the position rows", sql, &[&config.postgres.slot])
        .await?;
    for (slot, Json(theirs)) in others {
        let is_shared = |table: &&TableConfig| {
            let ours = now.table(&table.name());
            ours.is_some_and(|ours| theirs.by_oid(ours.oid).is_some())
        };
        let shared = Vec::from_iter(config.tables.iter().filter(is_shared));
        if shared.is_empty() || theirs.filtered || now.filtered {
            continue;
        }
        let row = position::require(client, &slot).await?;
        let routes = Destinations::read(client, &slot).await?;
        let has_same_topic = |table: &&TableConfig| {
            routes.has_route(table).unwrap_or_else(|| {
                let mut used = row.partitions.keys();
                row.partitions.is_empty() || used.any(|topic| table.topic.may_route_to(topic))
            })
        };
        if let Some(table) = shared.into_iter().find(has_same_topic) {
            let (name, topic) = (table.name(), table.topic.to_string());
            let found = format!(
                "replication slot {slot} already streams table {} to {}",
                quote::text(&name),
                quote::text(&topic)
            );
            let hint = format!(
                "to continue that stream, set postgres.slot to {slot} and postgres.publication to {}",
                quote::value(&row.publication)
            );
            return Ok(Some(
                Diagnostic::new(found)
                    .with_detail("with a second slot, every event is published twice")
                    .with_hint(hint)
                    .with_hint("with Helm, set the stream's slot and publication"),
            ));
        }
    }
    Ok(None)
}
