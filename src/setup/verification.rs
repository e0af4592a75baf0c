//! Turns continuous verification on or off in the database, as the configuration says.

use serde_json::json;

use crate::error::{Error, Result};
use crate::output::outln;
use crate::state::schema::SlotRows;
use crate::state::{audit::AuditAction, context::Context, schema, verification};

/// Fails if turning verification off would let `prune` delete rows that could not be verified.
pub(crate) async fn validate(ctx: &Context<'_>) -> Result<()> {
    match read(ctx).await?.and_then(|row| row.status.problem()) {
        Some(problem) if ctx.config.verify.is_none() => Err(Error::usage(
            "cannot turn continuous verification off",
        )
        .because(format!(
            "the configuration has no verify.interval, but {}",
            problem.message()
        ))
        .with_hint(
            "set verify.interval, or resolve the events that `outbox-tailer unverified` lists",
        )),
        _ => Ok(()),
    }
}

pub(crate) async fn set_up(ctx: &Context<'_>) -> Result<()> {
    let slot = ctx.slot_name();
    let (statements, done) = match (ctx.config.verify, read(ctx).await?) {
        (Some(_), None) => (
            verification::insert_sql(slot),
            "on; prune now deletes only verified rows",
        ),
        (None, Some(row)) => {
            let detail = json!({ "compared_events": row.status.compared_events });
            let audit = AuditAction::StopVerifying.insert_sql(slot, Some(&detail));
            (
                format!("{};\n{audit}", SlotRows::Verification.delete_sql(slot)),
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

async fn read(ctx: &Context<'_>) -> Result<Option<verification::VerificationRow>> {
    if !schema::exists(ctx.client()).await? {
        return Ok(None);
    }
    verification::read(ctx.client(), ctx.slot_name()).await
}
