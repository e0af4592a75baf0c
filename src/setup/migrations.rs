//! Creates schema `outbox_tailer`, or upgrades that of an earlier release.

use std::ops::ControlFlow;

use tokio_postgres::error::SqlState;

use crate::core::{Step, quote::Command};
use crate::error::{Error, Result};
use crate::output::{outln, print_lines};
use crate::postgres::Query;
use crate::postgres::catalog::columns::check_columns;
use crate::setup::preconditions::{refuse_other_stream, refuse_unsafe_server};
use crate::state::context::Context;
use crate::state::schema::{self, Shape, VERSION};

const SCHEMA: &str = include_str!("../../migrations/worker/schema.sql");
const SAMPLE: &str = include_str!("../../migrations/sample/orders.sql");

/// Creates the schema if it is missing. The dry run of a cutover prints a summary, not the SQL.
pub(crate) async fn create(ctx: &Context<'_>, is_cutover: bool) -> Result<()> {
    if schema::exists(ctx.client()).await? {
        return Ok(());
    }
    if !ctx.dry_run {
        let what = "create schema outbox_tailer";
        ctx.client().script(what, SCHEMA).await?;
        outln!("created schema outbox_tailer, version {VERSION}");
    } else if is_cutover {
        outln!("-- create schema outbox_tailer, version {VERSION}");
    } else {
        print_lines(SCHEMA);
    }
    Ok(())
}

/// Upgrades the schema of an earlier release, if the configuration belongs to this database.
///
/// Call it before any check of the stream. A halted stream fails those checks, and the commands that
/// repair it need the upgrade. A dry run must end after an upgrade, because they read the new tables.
pub(crate) async fn upgrade(ctx: &Context<'_>) -> Result<ControlFlow<()>> {
    if Shape::read(ctx.client()).await? != Shape::Earlier {
        return Ok(ControlFlow::Continue(()));
    }
    check_configuration(ctx).await?;
    if ctx.dry_run {
        print_lines(SCHEMA);
        outln!("-- the other steps can be shown only after this upgrade");
        return Ok(ControlFlow::Break(()));
    }
    // The new primary key of `not_streamed` can take long.
    let sql = format!("SET LOCAL statement_timeout = 0;\n{SCHEMA}");
    let what = "upgrade schema outbox_tailer";
    if let Err(e) = ctx.client().script(what, &sql).await {
        return Err(
            match e.sqlstate() == Some(SqlState::INSUFFICIENT_PRIVILEGE.code()) {
                true => needs_owner(e.cause(), &schema::owner(ctx.client()).await?),
                false => e,
            },
        );
    }
    outln!("upgraded schema outbox_tailer to version {VERSION}");
    Ok(ControlFlow::Continue(()))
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
