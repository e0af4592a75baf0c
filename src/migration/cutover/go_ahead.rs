//! `cutover --consumers-caught-up`: lets a waiting worker stream after a cutover that moves keys.

use crate::error::{Error, Result};
use crate::output::{note, outln};
use crate::state::context::Context;
use crate::state::rows::ownership;
use crate::state::takeover::Unfinished;

/// Records the go-ahead. Fails before the cutover is complete, because the pollers still write records.
pub(super) async fn give(ctx: &Context<'_>) -> Result<()> {
    match Unfinished::read(ctx.client(), ctx.slot_name()).await? {
        Some(Unfinished::NotBegun | Unfinished::Cutover) => {
            return Err(Error::usage("the cutover is not complete")
                .because("consumers cannot have read the pollers' last records yet")
                .with_hint("first run cutover without --consumers-caught-up"));
        }
        Some(Unfinished::Consumers) if ctx.dry_run => outln!("would let the worker stream"),
        Some(Unfinished::Consumers) => {
            ownership::record_consumers_caught_up(ctx.client(), ctx.slot_name()).await?;
            outln!("recorded that consumers have caught up; a waiting worker now streams");
        }
        Some(Unfinished::Setup) | None => outln!("nothing to do: no worker waits for consumers"),
    }
    Ok(())
}

/// Returns whether a complete cutover still needs the go-ahead.
pub(super) async fn is_needed(ctx: &Context<'_>) -> Result<bool> {
    let stage = Unfinished::read(ctx.client(), ctx.slot_name()).await?;
    Ok(matches!(stage, Some(Unfinished::Consumers)))
}

/// Prints the remaining step if a complete cutover needs the go-ahead.
pub(super) async fn note_if_needed(ctx: &Context<'_>) -> Result<()> {
    if is_needed(ctx).await? {
        let other = "start a worker without worker.wait_for_takeover only then";
        note(&format!(
            "warning: {}",
            Unfinished::Consumers.describe().with_hint(other)
        ));
    }
    Ok(())
}
