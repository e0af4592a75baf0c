//! Takes the actions of a setup's plan.

use super::options::{InitOptions, SetupOutcome};
use super::plan::{Action, Plan};
use super::publication::publication_may_be_newer;
use super::start_over::StartOver;
use super::{fresh, kafka, migrations, new_slot, new_tables, position, sender, sources, updates};
use crate::core::outbox_config::prefix_name;
use crate::core::{Step, quote::Command};
use crate::error::{Error, Result};
use crate::output::outln;
use crate::state::audit::{self, InitDoneDetail};
use crate::state::context::Context;
use crate::state::slot::renames;
use crate::state::undelivered::not_streamed::published_rows;

/// Returns the epoch for a new position row.
pub(super) async fn topics_and_schema(ctx: &Context<'_>, args: &InitOptions) -> Result<i64> {
    let epoch = kafka::prepare_witness(ctx, args.start_over).await?;
    kafka::create_topics(ctx.config).await?;
    migrations::create(ctx).await?;
    Box::pin(sender::choose(ctx)).await?;
    Ok(epoch)
}

pub(super) async fn run(
    ctx: &mut Context<'_>,
    args: &InitOptions,
    plan: &Plan,
    action: Action,
    epoch: i64,
    outcome: &mut SetupOutcome,
) -> Result<()> {
    let (name, publication) = (ctx.slot_name(), ctx.publication());
    match action {
        Action::StartOver => StartOver::announce(ctx, plan).await?.run(ctx).await?,
        Action::ForgetUnfinished => fresh::forget_unfinished(ctx).await?,
        Action::CreateStream => {
            let created = fresh::create(ctx, args, epoch).await;
            outcome.existing_rows = created.map_err(|e| with_way_forward(e, args))?;
        }
        Action::AdoptSlot => {
            position::adopt(ctx, plan.slot()?, epoch).await?;
            if publication_may_be_newer(ctx.client(), publication, name).await? {
                outln!(
                    "note: publication {publication} might have been created or altered after the position of replication slot {name}; rows committed in between will not be streamed"
                );
            }
        }
        Action::RenameTables => {
            for rename in renames::accept(ctx.config).await? {
                outln!("recorded that {rename}");
            }
        }
        Action::RemoveSources => {
            for source in &plan.changes.removed {
                let removal = sources::Removal::read(ctx, &plan.row()?.descriptor, source).await?;
                removal.run(ctx, args).await?;
            }
        }
        Action::AddTables => new_tables::add(ctx, args, &plan.changes.added, outcome).await?,
        Action::AdjustUpdates => updates::adjust(ctx).await?,
        Action::AddPrefixes => {
            for (prefix, id) in &plan.changes.new_prefixes {
                sources::add_prefix(ctx, plan.row()?, prefix, *id).await?;
                outcome.added.push(prefix_name(prefix));
            }
        }
        Action::ReportKept => plan
            .kept(ctx.config)
            .iter()
            .for_each(|line| outln!("{line}")),
        Action::FinishInterrupted => {
            // The earlier run might have ended before it enabled failover.
            if new_slot::failover_command(ctx).is_some() {
                new_slot::enable_failover(ctx, &mut ctx.replication().await?).await?;
            }
            audit::record(ctx.client(), name, &InitDoneDetail { lsn: None }).await?;
        }
        Action::RecordTopics => {
            kafka::accept_topics(ctx, outcome.created).await?;
            published_rows::forget_finished(ctx.client(), name).await?;
        }
    }
    Ok(())
}

/// Adds the command that continues, if `--start-over` has already dropped the old stream.
fn with_way_forward(error: Error, args: &InitOptions) -> Error {
    let again = match (args.from_now, args.publish_existing) {
        _ if !args.start_over => return error,
        (true, _) => "init --from-now",
        (_, true) => "init --publish-existing",
        _ => "init",
    };
    let gone =
        "the old replication slot and its position row are already dropped, so continue with";
    let step = Step::with(gone, Command::tailer(again)).followed_by(", without --start-over");
    Error::new(error.kind, error.diagnostic().with_step(step))
}
