//! Turns continuous verification on or off in the database, as the configuration says.

use crate::core::{Step, quote::Command};
use crate::error::{Error, Result};
use crate::output::{note, outln};
use crate::state::audit::{self, StopVerifyingDetail};
use crate::state::rows::verification::{self, VerificationMode, VerificationRow};
use crate::state::{context::Context, schema};
use crate::verification::pass::start_implicit;

/// Fails if turning verification off would let `prune` delete rows that could not be verified.
pub(crate) async fn validate(ctx: &Context<'_>) -> Result<()> {
    let explicit = read_explicit(ctx).await?;
    match explicit.and_then(|row| row.status.problem()) {
        Some(problem) if ctx.config.verify.is_none() => {
            Err(Error::usage("cannot turn continuous verification off")
                .because(format!(
                    "the configuration has no verify.interval, but {}",
                    problem.message()
                ))
                .with_hint("set verify.interval")
                .with_step(
                    Step::with("or resolve the events that", Command::tailer("unverified"))
                        .followed_by(" lists"),
                ))
        }
        _ => Ok(()),
    }
}

pub(crate) async fn set_up(ctx: &Context<'_>) -> Result<()> {
    set_up_explicit(ctx).await?;
    set_up_implicit(ctx).await
}

async fn set_up_explicit(ctx: &Context<'_>) -> Result<()> {
    let slot = ctx.slot_name();
    let (statements, done) = match (ctx.config.verify, read_explicit(ctx).await?) {
        (Some(_), None) => (
            verification::insert_sql(slot),
            "on; prune now keeps the worker's rows until they are verified",
        ),
        (None, Some(row)) => {
            let detail = StopVerifyingDetail {
                compared_events: row.status.compared_events,
            };
            let audit = audit::insert_sql(slot, &detail);
            (
                format!("{};\n{audit}", verification::delete_sql(slot)),
                "off, because the configuration has no verify.interval",
            )
        }
        _ => return Ok(()),
    };
    ctx.execute("write to outbox_tailer.verification", &statements)
        .await?;
    if !ctx.dry_run {
        outln!("turned continuous verification {done}");
    }
    Ok(())
}

/// Starts implicit verification, so that it covers the rows that are written before a worker runs.
/// Otherwise the worker starts it.
pub(crate) async fn set_up_implicit(ctx: &Context<'_>) -> Result<()> {
    let (config, client) = (ctx.config, ctx.client());
    if ctx.dry_run || !config.verifies_implicitly() || !verification::may_store(client).await? {
        return Ok(());
    }
    let stored = verification::read(client, ctx.slot_name()).await?;
    if stored.is_none_or(|row| row.cursor.system_identifier.is_empty())
        && let Err(e) = start_implicit(config, client).await
    {
        note(&format!(
            "verification will start with the worker, because it cannot start now: {}",
            e.line()
        ));
    }
    Ok(())
}

async fn read_explicit(ctx: &Context<'_>) -> Result<Option<VerificationRow>> {
    if !schema::exists(ctx.client()).await? {
        return Ok(None);
    }
    let row = verification::read(ctx.client(), ctx.slot_name()).await?;
    Ok(row.filter(|row| row.status.mode == VerificationMode::Explicit))
}
