//! Creates schema `outbox_tailer`, or upgrades that of an earlier release.

use std::ops::ControlFlow;
use std::time::Duration;

use tokio_postgres::error::SqlState;

use crate::core::{Diagnostic, Step, quote::Command};
use crate::error::{Error, ErrorKind, Result};
use crate::output::{outln, print_lines};
use crate::postgres::Query;
use crate::postgres::catalog::{columns::check_columns, slot::database};
use crate::setup::preconditions::{refuse_other_stream, refuse_unsafe_server};
use crate::state::context::Context;
use crate::state::rows::ownership::{Ownership, OwnershipPhase};
use crate::state::schema::{self, Shape, VERSION, files};
use crate::state::slot::{diagnosis, position};

const SAMPLE: &str = include_str!("../../migrations/sample/orders.sql");

/// Creates the schema if it is missing.
pub(super) async fn create(ctx: &Context<'_>) -> Result<()> {
    if !schema::exists(ctx.client()).await? {
        let what = "create schema outbox_tailer";
        ctx.client().script(what, &files::creation_sql()).await?;
        outln!("created schema outbox_tailer, version {VERSION}");
    }
    Ok(())
}

/// Prints the statements of [`create`], or only a comment if `is_brief`.
pub(super) async fn print_schema(ctx: &Context<'_>, is_brief: bool) -> Result<()> {
    if !schema::exists(ctx.client()).await? {
        match is_brief {
            true => outln!("-- create schema outbox_tailer, version {VERSION}"),
            false => print_lines(&files::creation_sql()),
        }
    }
    Ok(())
}

/// Upgrades the schema of an earlier release. The workers of that release then no longer verify or prune, and halt
/// at the latest when they reconnect. `allowed` are the other slots whose workers may halt.
///
/// For a healthy stream, `check` must first fail wherever the command would fail later. Any other stream is
/// upgraded before its checks, because the commands that repair it need the new tables. A dry run must end after
/// an upgrade, because the other steps read them too.
pub(crate) async fn upgrade(
    ctx: &Context<'_>,
    allowed: &[String],
    check: impl AsyncFnOnce() -> Result<()>,
) -> Result<ControlFlow<()>> {
    if Shape::read(ctx.client()).await? != Shape::Earlier {
        return Ok(ControlFlow::Continue(()));
    }
    check_configuration(ctx).await?;
    let others = position::other_slots(ctx.client(), ctx.slot_name()).await?;
    refuse_other_slots(ctx.row().await?.is_some(), &others, allowed)?;
    if is_healthy(ctx).await? {
        match check().await {
            // The stream is not healthy after all.
            Err(e) if matches!(e.kind, ErrorKind::Refusal(_)) => {}
            checked => checked?,
        }
    }
    let script = files::upgrade_sql(schema::version(ctx.client()).await?);
    if ctx.dry_run {
        print_lines(&script);
        outln!("-- the other steps can be shown only after this upgrade");
        return Ok(ControlFlow::Break(()));
    }
    convert(ctx, &script).await?;
    outln!(
        "upgraded schema outbox_tailer to version {VERSION}; replace the workers of earlier releases now, because they no longer verify or prune, and can halt at any time"
    );
    Ok(ControlFlow::Continue(()))
}

/// Works like [`upgrade`] for a command that takes an outbox over. It leaves a healthy stream to `init`.
pub(crate) async fn upgrade_for_takeover(ctx: &Context<'_>) -> Result<ControlFlow<()>> {
    upgrade(ctx, &[], async || Shape::Earlier.require_current()).await
}

/// Fails unless the workers of all `others` may halt. `has_stream` says whether the configured slot is set up.
fn refuse_other_slots(has_stream: bool, others: &[String], allowed: &[String]) -> Result<()> {
    if others.is_empty() || (has_stream && others.iter().all(|slot| allowed.contains(slot))) {
        return Ok(());
    }
    let error = Error::usage(format!(
        "schema outbox_tailer needs an upgrade, but other replication slots use it: {}",
        others.join(", ")
    ))
    .because("their workers could halt, and would neither verify nor prune, until they are replaced with this release");
    if !has_stream {
        return Err(error.with_hint("first run init with the configuration of one of those slots"));
    }
    let allow = |init: Command, slot: &String| init.option("--also-upgrade", slot);
    let init = others.iter().fold(Command::tailer("init"), allow);
    Err(error.with_step(Step::with("once you can replace all of them, run", init)))
}

/// Returns whether a worker can stream from the slot, as far as the position row and the slot show.
async fn is_healthy(ctx: &Context<'_>) -> Result<bool> {
    let (client, name) = (ctx.client(), ctx.slot_name());
    let Some(row) = ctx.row().await? else {
        return Ok(false);
    };
    let (slot, database) = (ctx.slot().await?, database(client).await?);
    let ownership = Ownership::read(client, name).await?;
    Ok(row.refusal.is_none()
        && row.seal.is_none()
        && diagnosis::existing(name, slot.as_ref(), true, &database).is_none()
        && ownership.is_none_or(|it| it.phase == OwnershipPhase::Streaming))
}

/// Runs the upgrade. Workers queue behind its locks, so it waits only briefly for each, and tries again.
async fn convert(ctx: &Context<'_>, script: &str) -> Result<()> {
    // Above the default `deadlock_timeout`, after which the server cancels an autovacuum.
    let sql =
        format!("SET LOCAL statement_timeout = 0; SET LOCAL lock_timeout = '1500ms';\n{script}");
    let is_in_use =
        "schema outbox_tailer is in use, as by pg_dump, a backfill, a verification pass or pruning";
    let mut waiting = ctx.waiter();
    loop {
        let Err(e) = ctx
            .client()
            .script("upgrade schema outbox_tailer", &sql)
            .await
        else {
            return Ok(());
        };
        match e.sqlstate().map(SqlState::from_code) {
            Some(SqlState::INSUFFICIENT_PRIVILEGE) => {
                return Err(needs_owner(e.cause(), &schema::owner(ctx.client()).await?));
            }
            Some(SqlState::LOCK_NOT_AVAILABLE | SqlState::T_R_DEADLOCK_DETECTED) => {}
            _ => return Err(e),
        }
        let given_up = || {
            Diagnostic::new(format!("nothing was upgraded: {is_in_use}"))
                .with_hint("run this command again once that has ended, or stop the workers first")
        };
        waiting.pause(Duration::from_secs(1), given_up).await?;
        waiting.note_once("", || format!("waiting: {is_in_use}"));
    }
}

fn needs_owner(cause: String, owner: &str) -> Error {
    Error::usage(cause)
        .with_hint(format!(
            "run this command as role {owner}, which owns that schema's tables, or as a superuser"
        ))
        .with_step(Step::with(
            "or let that role apply the output of",
            Command::tailer("init --dry-run"),
        ))
}

/// Fails if the configuration is another service's, or names a table or a column that does not exist.
/// A streamed table that was dropped does not count, because `drop` needs the upgrade too.
async fn check_configuration(ctx: &Context<'_>) -> Result<()> {
    refuse_other_stream(ctx).await?;
    refuse_unsafe_server(ctx).await?;
    let mut tables = ctx.config.tables.clone();
    if let Some(row) = ctx.row().await? {
        let now = ctx.describe().await?;
        let is_dropped =
            |name: &str| row.descriptor.table(name).is_some() && now.table(name).is_none();
        tables.retain(|table| !is_dropped(&table.name()));
    }
    check_columns(ctx.client(), &tables).await.map(drop)
}

pub(crate) async fn create_sample(ctx: &Context<'_>) -> Result<()> {
    if ctx.dry_run {
        print_lines(SAMPLE);
        return Ok(());
    }
    let sql = format!("SET LOCAL search_path = public;\n{SAMPLE}");
    let what = "create the sample tables";
    ctx.client().script(what, &sql).await?;
    outln!("created the sample tables sales_order and outbox_event");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_halts_only_the_other_slots_that_are_named() {
        let others = ["a", "b"].map(String::from);
        assert!(refuse_other_slots(false, &[], &[]).is_ok());
        assert!(refuse_other_slots(true, &others, &others).is_ok());
        let one_named = refuse_other_slots(true, &others, &others[..1]).unwrap_err();
        assert!(
            one_named
                .line()
                .contains("init --also-upgrade a --also-upgrade b")
        );
        // The checks of a new stream would follow the upgrade.
        assert!(refuse_other_slots(false, &others, &others).is_err());
    }
}
