//! Makes the checks of a cutover's plan.

use std::collections::BTreeMap;

use super::args::CutoverArgs;
use super::flag_values::FlagValues;
use super::plan::{Check, Plan};
use super::{preflight, rerun, trial};
use crate::check::hazards;
use crate::config::{TableConfig, accept::Accepted};
use crate::error::Result;
use crate::kafka;
use crate::migration::bypass::warn_of_overtaken_keys;
use crate::output::note;
use crate::predecessor::Review;
use crate::setup::kafka::require_topics;
use crate::setup::open_transactions::wait_for_open_transactions;
use crate::setup::trigger::CutoverTable;
use crate::setup::{init, options::InitOptions};
use crate::signals::interruptible;
use crate::state::context::Context;

/// What the checks have found that the actions need.
#[derive(Default)]
pub(super) struct Checked<'a> {
    /// The tables whose pending rows can be tested only once the setup has created a topic.
    pub untested: Vec<&'a CutoverTable>,
    pub keys_move: bool,
    /// The ids of the delivered rows that have no record, by the name of their table.
    pub unrecorded: BTreeMap<String, Vec<String>>,
}

impl Checked<'_> {
    fn keep(&mut self, review: Review) {
        self.keys_move = review.report.keys_move;
        self.unrecorded = review.unrecorded;
    }
}

pub(super) async fn run<'a>(
    ctx: &Context<'_>,
    plan: &'a Plan,
    args: &CutoverArgs,
    setup: &InitOptions,
) -> Result<Checked<'a>> {
    let mut checked = Checked::default();
    // The notes on a flag's values would distract from a refusal of rows with a third value.
    let is_first = |check: &Check| *check == Check::RowsInProgress;
    let (first, others) = plan.checks.split_at(plan.checks.partition_point(is_first));
    make(ctx, plan, first, args, setup, &mut checked).await?;
    plan.notes.iter().for_each(|line| note(line));
    make(ctx, plan, others, args, setup, &mut checked).await?;
    Ok(checked)
}

async fn make<'a>(
    ctx: &Context<'_>,
    plan: &'a Plan,
    checks: &[Check],
    args: &CutoverArgs,
    setup: &InitOptions,
    checked: &mut Checked<'a>,
) -> Result<()> {
    let (config, tables) = (ctx.config, &plan.tables[..]);
    for check in checks {
        match check {
            Check::RowsInProgress => {
                for values in FlagValues::of(ctx.client(), tables) {
                    values.wait_for_rows_in_progress(ctx.waiter()).await?;
                }
            }
            Check::TopicsOfNewStream => drop(require_topics(config).await?),
            Check::Topics => drop(kafka::preflight(&config.kafka, config.topics()).await?),
            Check::Hazards => {
                let to_drain = |table: &TableConfig| {
                    let polled = tables.iter().find(|it| it.config.name() == table.name())?;
                    args.drain.then(|| polled.is_pending())
                };
                hazards::warn(hazards::check(config, to_drain).await);
            }
            Check::StreamCaughtUp => rerun::require_stream_caught_up(ctx).await?,
            Check::DrainOrder => {
                rerun::check_order(ctx, tables).await?;
                rerun::check_parked_keys(ctx, tables).await?;
            }
            Check::OvertakenKeys => warn_of_overtaken_keys(ctx.client(), config, !args.drain).await,
            Check::Setup => drop(init::plan(ctx, setup).await?),
            Check::PendingEvents => {
                for table in tables {
                    if !preflight::stored_events(ctx, &table.config, &table.is_pending()).await? {
                        checked.untested.push(table);
                    }
                }
            }
            Check::Witness => preflight::witness(ctx).await?,
            Check::OpenTransactions => interruptible(wait_for_open_transactions(ctx)).await?,
            Check::Trigger => ctx.with_trial_writes(trial::rehearse(ctx, tables)).await?,
            Check::Takeover => checked
                .keep(preflight::rows_and_records(ctx, tables, args.drain, &args.accepted).await?),
            Check::Records => {
                let polled = tables.iter().map(|table| preflight::polled(table, "false"));
                checked.keep(preflight::records(ctx, polled.collect(), &Accepted::ALL).await?);
            }
        }
    }
    Ok(())
}
