//! Prints the actions of a setup's plan as SQL and comments, for a dry run.

use super::options::{InitOptions, SetupOutcome};
use super::plan::{Action, Plan};
use super::start_over::StartOver;
use super::{fresh, kafka, migrations, new_tables, position, sender, sources, updates};
use crate::core::outbox_config::prefix_name;
use crate::error::Result;
use crate::output::outln;
use crate::state::context::Context;

pub(super) async fn topics_and_schema(ctx: &Context<'_>, args: &InitOptions) -> Result<()> {
    kafka::print_new_topics(ctx.config);
    migrations::print_schema(ctx, args.ownership_column.is_some()).await?;
    if sender::has_choice(ctx).await? {
        outln!("-- choose the sender");
    }
    Ok(())
}

pub(super) async fn print(
    ctx: &mut Context<'_>,
    args: &InitOptions,
    plan: &Plan,
    action: Action,
    outcome: &mut SetupOutcome,
) -> Result<()> {
    match action {
        Action::StartOver => StartOver::announce(ctx, plan).await?.print(ctx),
        Action::ForgetUnfinished => fresh::forget_unfinished(ctx).await?,
        Action::CreateStream => fresh::print(ctx, args).await?,
        Action::AdoptSlot => position::print_adoption(ctx, plan.slot()?).await?,
        Action::RenameTables => {
            for rename in &plan.facts.renames {
                outln!("-- record that {rename}");
            }
        }
        Action::RemoveSources => {
            for source in &plan.changes.removed {
                sources::Removal::read(ctx, &plan.row()?.descriptor, source)
                    .await?
                    .print();
            }
        }
        Action::AddTables => {
            let added = &plan.changes.added;
            new_tables::print(ctx, args, added).await?;
            outcome.added.extend(added.iter().map(|table| table.name()));
        }
        Action::AdjustUpdates => updates::adjust(ctx).await?,
        Action::AddPrefixes => {
            for prefix in plan.changes.new_prefixes.keys() {
                outln!("-- record prefix {prefix:?} in the position row");
                outcome.added.push(prefix_name(prefix));
            }
        }
        Action::ReportKept => plan
            .kept(ctx.config)
            .iter()
            .for_each(|line| outln!("{line}")),
        Action::FinishInterrupted => outln!("-- complete the interrupted init"),
        Action::RecordTopics => kafka::accept_topics(ctx, outcome.created).await?,
    }
    Ok(())
}
