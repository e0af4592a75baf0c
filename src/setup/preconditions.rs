//! Checks that run before a setup changes anything, so that it does not fail halfway.

use tokio_postgres::types::Json;

use crate::config::{Config, TableConfig};
use crate::core::{Diagnostic, Step, outbox_config::prefix_name, quote::Command};
use crate::error::{Destructive, Error, ErrorKind, Result};
use crate::postgres::Query;
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::synchronous_standby::require_no_match;
use crate::setup::errors::handback_unfinished;
use crate::state::context::Context;
use crate::state::rows::ownership;
use crate::state::schema;
use crate::state::slot::position::PositionRow;
use crate::state::{audit, tables};

/// Fails if the outbox was handed back to pollers, because streaming as well would publish every
/// event twice. If their column was dropped, the pollers are assumed to be gone.
pub(crate) async fn refuse_after_handback(ctx: &Context<'_>) -> Result<()> {
    let name = ctx.slot_name();
    if schema::exists(ctx.client()).await?
        && let Some(left) = ownership::returned(ctx.client(), name, &ctx.config.tables).await?
    {
        if left.has_row {
            return Err(handback_unfinished());
        }
        let error = Error::usage("the outbox was handed back to the pollers")
            .because("streaming alongside them would publish every event twice")
            .with_step(Step::with(
                "to take over from them, run",
                Command::tailer("cutover"),
            ));
        return Err(if left.has_slot {
            error.or_give_up("before that", Destructive::DropSlot(name))
        } else {
            error
        });
    }
    Ok(())
}

/// Fails if the slot streams for another service, as happens when two use the default names. That
/// is assumed if the configuration has none of the stream's tables, prefixes and topics.
pub(crate) async fn refuse_other_stream(ctx: &Context<'_>) -> Result<()> {
    let (config, client, slot) = (ctx.config, ctx.client(), ctx.slot_name());
    let Some(row) = ctx.row().await? else {
        return Ok(());
    };
    let (recorded, now) = (&row.descriptor, ctx.describe().await?);
    if recorded.shares_table(&now)
        || recorded
            .tables
            .keys()
            .any(|name| now.tables.contains_key(name) || config.pattern_for(name).is_some())
        || recorded
            .prefixes
            .keys()
            .any(|prefix| now.prefixes.contains_key(prefix))
        || config
            .entries()
            .filter_map(TableConfig::own_topic)
            .any(|topic| row.partitions.contains_key(topic))
    {
        return Ok(());
    }
    // A table that was dropped or renamed shows that its own service has moved on.
    let sql = "SELECT t.key FROM jsonb_each($1) t JOIN pg_class c ON c.oid = (t.value->>'oid')::oid
               JOIN pg_namespace n ON n.oid = c.relnamespace WHERE t.key = n.nspname || '.' || c.relname";
    let mut streamed = client
        .rows("read the system catalogs", sql, &[&Json(&recorded.tables)])
        .await?;
    streamed.extend(recorded.prefixes.keys().map(|prefix| prefix_name(prefix)));
    let is_set_up = ctx.slot().await?.is_some() || audit::was_completed(client, slot).await?;
    if streamed.is_empty() || !is_set_up {
        return Ok(());
    }
    Err(Error::usage(format!("replication slot {slot} already streams another outbox ({})", tables::list(&streamed)))
        .because("this configuration shares neither a table nor a topic with it")
        .with_hint("set postgres.slot and postgres.publication to other names")
        .with_hint("to replace that outbox on purpose, add the new one in one run of init, and remove the old one in the next"))
}

/// Fails if streaming from this server could lose data.
pub(crate) async fn refuse_unsafe_server(ctx: &Context<'_>) -> Result<()> {
    require_no_match(ctx.client(), ErrorKind::Usage).await?;
    refuse_new_partitioned(ctx).await
}

/// Fails for a table that [`new_partitioned`] finds, if the server [`refuses_partitions`].
pub(crate) async fn refuse_new_partitioned(ctx: &Context<'_>) -> Result<()> {
    if refuses_partitions(ctx.config, ctx.sql.version)
        && let Some(problem) = new_partitioned(ctx.row().await?.as_ref(), &ctx.describe().await?)
    {
        return Err(Error::usage(problem));
    }
    Ok(())
}

/// Returns whether no partitioned outbox may be added on a server of this version.
///
/// The `pgoutput` of PostgreSQL 14 remembers that a table is unpublished, even after it has become a
/// partition (`rel_sync_cache_relation_cb`). Reconnecting is no cure. The new walsender can decode the
/// same earlier write, and later events of a key can be published before the worker sees the partition.
pub(crate) fn refuses_partitions(config: &Config, version: i32) -> bool {
    version < 150_000 && !config.postgres.accept_partitions_on_14
}

/// Describes the risk of the first partitioned table that the slot does not stream as such yet.
pub(crate) fn new_partitioned(row: Option<&PositionRow>, now: &Descriptor) -> Option<Diagnostic> {
    let is_partitioned =
        |tables: &Descriptor, name: &str| tables.table(name).is_some_and(|table| table.kind == "p");
    let name = now.tables.keys().find(|name| {
        is_partitioned(now, name) && row.is_none_or(|row| !is_partitioned(&row.descriptor, name))
    })?;
    let accept = Step::new(
        "or set postgres.accept_partitions_on_14 = true, and add partitions only as in docs/changes.md#attaching-a-partition-on-postgresql-14",
    );
    Some(
        Diagnostic::new(format!("outbox table {name} is partitioned, which is unsafe on PostgreSQL 14"))
            .with_detail("if a table is written to and then attached as a partition, the server omits its later events from the stream")
            .with_hint("upgrade to PostgreSQL 15 or later, or use a table without partitions")
            .with_step(accept.giving_up("loses the events of a partition that is added otherwise")),
    )
}
