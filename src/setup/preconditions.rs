//! Checks that run before a setup changes anything, so that it does not fail halfway.

use tokio_postgres::types::Json;

use crate::config::{Config, TableConfig};
use crate::core::{
    Diagnostic, Step, outbox_config::prefix_name, quote::Command, start_check::Slot,
};
use crate::error::{Destructive, Error, ErrorKind, Result};
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::synchronous_standby::require_no_match;
use crate::postgres::{Query, catalog::slot::database};
use crate::setup::errors::{handback_unfinished, slot_in_use};
use crate::setup::{existing_rows, options::InitOptions};
use crate::state::context::Context;
use crate::state::rows::ownership;
use crate::state::schema;
use crate::state::slot::diagnosis::{self, StartProblem};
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

/// Checks the options against the existing slot, position row, publication and rows.
pub(super) async fn check(
    ctx: &Context<'_>,
    args: &InitOptions,
    row: Option<&PositionRow>,
    slot: Option<&Slot>,
) -> Result<()> {
    refuse_unsafe_server(ctx).await?;
    let (config, name) = (ctx.config, ctx.slot_name());
    let is_complete =
        slot.is_some() || (row.is_some() && audit::was_completed(ctx.client(), name).await?);
    if let Some(adopted) = &args.adopt_slot {
        if adopted != name {
            return Err(Error::usage(format!(
                "--adopt-slot {adopted} does not match the configured replication slot {name}"
            ))
            .with_hint(format!("set postgres.slot or --slot to {adopted}")));
        }
        if slot.is_none() {
            return Err(Error::usage(format!(
                "cannot apply --adopt-slot: replication slot {adopted} does not exist"
            )));
        }
    }
    let now = ctx.describe().await?;
    // What halts a worker is a usage error here if another option or slot name avoids it.
    let usage = |problem: StartProblem| Error::usage(problem.error().diagnostic());
    match diagnosis::existing(name, slot, row.is_some(), &database(ctx.client()).await?) {
        None => {}
        Some(problem @ StartProblem::SlotKind { .. }) => return Err(usage(problem)),
        Some(_) if args.start_over => {}
        // An interrupted setup leaves a position row whose slot never existed.
        Some(StartProblem::SlotMissing(_)) if !is_complete => {}
        Some(StartProblem::SlotMissing(what) | StartProblem::SlotLost(what))
            if config.recover.automatic =>
        {
            return Err(Error::transient(what)
                .with_hint("a running worker recovers by itself (recover.automatic), so run this command again afterwards")
                .with_step(Step::with("if it has declined,", Command::tailer("status")).followed_by(" says why")));
        }
        Some(problem @ StartProblem::SlotMissing(_)) => {
            return Err(usage(problem).with_step(Step::new("to abandon the events that were not streamed yet instead, add --start-over --from-now").lossy()));
        }
        // Without its publication the slot cannot be adopted, which is reported below.
        Some(StartProblem::PositionMissing { .. })
            if args.adopt_slot.is_some() || now.publication.is_none() => {}
        Some(problem @ StartProblem::PositionMissing { .. }) => return Err(usage(problem)),
        Some(problem) => return Err(problem.error()),
    }
    // Like a first setup, `--start-over` accepts any suitable existing publication.
    let needs_new_row = row.is_none() || args.start_over;
    if needs_new_row && let Some(pid) = slot.and_then(|slot| slot.active_pid) {
        return Err(slot_in_use(name, pid));
    }
    if args.start_over && row.is_none() && slot.is_none() {
        return Err(Error::usage(format!(
            "cannot apply --start-over: neither replication slot {name} nor its position row exists"
        )));
    }
    match (now.problem_message(ctx.publication()), &now.publication) {
        (Some(problem), None) if now.filtered => return Err(Error::usage(problem)),
        (Some(problem), Some(_)) if needs_new_row => {
            return Err(Error::usage(problem).with_hint(
                "then run this command again, which does not alter an existing publication itself",
            ));
        }
        _ => {}
    }
    if slot.is_some()
        && row.is_none()
        && let Some(problem) = diagnosis::missing_publication(config, false, &now)
    {
        return Err(problem.error());
    }
    if slot.is_none() || args.start_over {
        existing_rows::fail_with_all(existing_rows::check(ctx, args, &config.tables).await?)?;
    }
    Ok(())
}
