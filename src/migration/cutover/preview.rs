//! The refusals of a cutover's plan, for the commands that report them in advance.

use tokio_postgres::{Client, error::SqlState};

use super::args::CutoverArgs;
use super::gather;
use super::plan::{Check, Plan};
use crate::config::Config;
use crate::error::{Error, ErrorKind, Result};
use crate::output::note;
use crate::postgres::Query;
use crate::postgres::catalog::descriptor::describe;
use crate::setup::init;
use crate::setup::preconditions::refuse_other_stream;
use crate::setup::trigger::{self, FlagArgs};
use crate::state::context::Context;

/// How long a reader searches a table for rows with a wrong flag.
const SCAN_TIME: &str = "2s";

/// Returns what `cutover` would refuse before it locks or waits, for `check`.
pub(crate) async fn refusals(ctx: &Context<'_>, args: &CutoverArgs) -> Result<Vec<Error>> {
    let found = async {
        refuse_other_stream(ctx).await?;
        let column = gather::ownership_column(ctx, args).await?;
        let facts = gather::facts(ctx, args, &column).await?;
        // Such a slot is the subject of `adopt` or `accept-gap`, whose privileges have the same name.
        if facts.has_slot && facts.ownership.is_none() {
            return Ok(Vec::new());
        }
        let plan = Plan::new(&facts, args);
        if plan.refusals.is_empty() && plan.checks.contains(&Check::Setup) {
            init::plan(ctx, &args.setup(&column)).await?;
        }
        Ok(plan.refusals)
    };
    with_usage_error(found.await)
}

/// Returns those refusals of a first cutover that a role can find with SELECT on the tables, for `compare`.
pub(crate) async fn refusals_as_reader(
    client: &Client,
    config: &Config,
    column: &str,
    flag: FlagArgs,
) -> Result<Vec<Error>> {
    let now = describe(client, config).await?;
    let mut is_testable = true;
    for table in &config.tables {
        let oid = now.require_oid(&table.name())?;
        if let Some(why) =
            trigger::conflict(client, oid, column, None, flag.to_flag().as_ref()).await?
        {
            return Ok(vec![trigger::refusal(table, &why)]);
        }
        // The steps of `compare` add a missing column, and a policy that binds this role need not bind the owner.
        let sql = "SELECT NOT row_security_active($1::oid) AND EXISTS (
                     SELECT FROM pg_attribute WHERE attrelid = $1 AND attname::text = $2 AND NOT attisdropped)";
        is_testable &= client
            .one::<bool>("read the system catalogs", sql, &[&oid, &column])
            .await?;
    }
    if !is_testable {
        return Ok(Vec::new());
    }
    let args = &CutoverArgs {
        flag,
        ..CutoverArgs::default()
    };
    let what = "limit the search of the outbox table";
    client
        .script(what, &format!("SET statement_timeout = '{SCAN_TIME}'"))
        .await?;
    let facts = gather::facts_as_reader(client, config, &now, args, column).await;
    client.script(what, "RESET statement_timeout").await?;
    match facts {
        Err(e) if e.sqlstate() == Some(SqlState::QUERY_CANCELED.code()) => {
            note(
                "note: the table is too large to test the flag of every row here; cutover --dry-run does that",
            );
            Ok(Vec::new())
        }
        facts => with_usage_error(facts.map(|facts| Plan::new(&facts, args).refusals)),
    }
}

/// Takes a usage error for a refusal.
fn with_usage_error(refusals: Result<Vec<Error>>) -> Result<Vec<Error>> {
    match refusals {
        Err(e) if e.kind == ErrorKind::Usage => Ok(vec![e]),
        refusals => refusals,
    }
}
