//! Reads the [`Facts`] of a cutover.

use tokio_postgres::Client;

use super::args::CutoverArgs;
use super::facts::{Facts, RowFacts, TableFacts};
use super::flag_values::FlagValues;
use super::privileges;
use crate::config::Config;
use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::catalog::descriptor::{Descriptor, check_table_kinds};
use crate::setup::existing_rows::count_left;
use crate::setup::trigger::{CutoverTable, has_cutover_trigger, is_outdated};
use crate::state::context::Context;
use crate::state::rows::ownership::{self, Ownership, OwnershipPhase, POLLERS_COLUMN};
use crate::state::slot::updates::{Intent, UpdateFacts};
use crate::state::{audit, schema};

/// Returns the column of `--column`. Without that option, it is that of an earlier cutover, or the default.
pub(super) async fn ownership_column(ctx: &Context<'_>, args: &CutoverArgs) -> Result<String> {
    if let Some(column) = &args.column {
        return Ok(column.clone());
    }
    if schema::exists(ctx.client()).await?
        && let Some(ownership) = Ownership::read(ctx.client(), ctx.slot_name()).await?
        && let Some(column) = ownership.columns.values().next()
    {
        return Ok(column.name().to_owned());
    }
    Ok(POLLERS_COLUMN.to_owned())
}

/// Returns a usage error if a table cannot have the cutover trigger.
pub(super) async fn facts(ctx: &Context<'_>, args: &CutoverArgs, column: &str) -> Result<Facts> {
    let (config, client, slot) = (ctx.config, ctx.client(), ctx.slot_name());
    let now = ctx.describe().await?;
    let mut facts = Facts {
        has_slot: ctx.slot().await?.is_some(),
        active_pid: ctx.active_pid().await?,
        row: ctx.row().await?.map(|row| RowFacts {
            table_oids: row.descriptor.table_oids(),
            has_halted_at_bypass: row.refusal.is_some_and(|it| it.is_unmarked_row()),
        }),
        missing: privileges::read(client, config).await?,
        ..of_configuration(config)
    };
    if schema::exists(client).await? {
        facts.ownership = Ownership::read(client, slot).await?;
        facts.other_owner = ownership::other_owner(client, slot, &now.table_oids()).await?;
        facts.previous_flag = audit::last_cutover(client, slot).await?.flag;
    }
    facts.tables = tables(client, config, &now, args, column, facts.is_first()).await?;
    if !facts.is_first() {
        let updates = UpdateFacts::read(client, config, Intent::Continue).await?;
        // A repeated cutover restores a stream that has begun, whatever has become of its tables.
        if !updates.has_streamed() {
            facts.updates_obstacle = updates.require().err().map(|e| e.diagnostic());
        }
    }
    if let Some(ownership) = &facts.ownership
        && ownership.phase == OwnershipPhase::Streaming
    {
        facts.bypassing_rows = ownership.pending(client).await?;
    }
    Ok(facts)
}

/// Works like [`facts`] for a first cutover by a role that has all privileges. It needs only SELECT on the tables.
pub(super) async fn facts_as_reader(
    client: &Client,
    config: &Config,
    now: &Descriptor,
    args: &CutoverArgs,
    column: &str,
) -> Result<Facts> {
    Ok(Facts {
        tables: tables(client, config, now, args, column, true).await?,
        ..of_configuration(config)
    })
}

fn of_configuration(config: &Config) -> Facts {
    Facts {
        slot_name: config.postgres.slot.clone(),
        has_row_filter: config.postgres.row_filter,
        ..Facts::default()
    }
}

async fn tables(
    client: &Client,
    config: &Config,
    now: &Descriptor,
    args: &CutoverArgs,
    column: &str,
    is_first: bool,
) -> Result<Vec<TableFacts>> {
    check_table_kinds(now)?;
    let given = args.flag.to_flag();
    let mut all = Vec::new();
    for mut table in CutoverTable::all(client, &config.tables, now, column, given.as_ref()).await? {
        table.leave_unpublished.clone_from(&args.leave_unpublished);
        let left_rows = match &args.leave_unpublished {
            Some(condition) => {
                Some(count_left(client, &table.config, condition, &table.is_undelivered()).await?)
            }
            None => None,
        };
        let flag = match FlagValues::new(client, &table).filter(|_| is_first) {
            Some(values) => Some(values.facts().await?),
            None => None,
        };
        all.push(TableFacts {
            has_trigger: has_cutover_trigger(client, table.oid).await?,
            is_trigger_outdated: is_outdated(client, table.oid).await?,
            likely_flag: likely_flag(client, &table).await?,
            left_rows,
            flag,
            table,
        });
    }
    Ok(all)
}

/// The pollers' queries are unknown, so this is only a guess.
async fn likely_flag(client: &Client, table: &CutoverTable) -> Result<Option<String>> {
    let sql = "SELECT quote_ident(attname) FROM pg_attribute WHERE attrelid = $1 AND attname::text <> $2
               AND attname ~* '(^|_|^is)(status|state|processed|published|sent|delivered|dispatched)$' ORDER BY attnum LIMIT 1";
    let what = "read the columns of the outbox table";
    client
        .optional(what, sql, &[&table.oid, &table.column.name()])
        .await
}
