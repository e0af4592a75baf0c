//! Reports where a cutover has divided the events between the pollers and the worker.

use super::go_ahead;
use crate::core::plural::counted;
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::output::outln;
use crate::setup::trigger::CutoverTable;
use crate::state::context::Context;
use crate::state::rows::ownership::Ownership;
use crate::state::slot::snapshot::StateSnapshot;

pub(super) const NO_OWNERSHIP: &str = "outbox_tailer.ownership has no row for this cutover";

/// Reads the state of a cutover that has begun.
pub(super) async fn ownership(ctx: &Context<'_>) -> Result<Ownership> {
    let ownership = Ownership::read(ctx.client(), ctx.slot_name()).await?;
    ownership.ok_or_else(|| Error::bug(NO_OWNERSHIP))
}

/// Reports a cutover that this run has completed.
pub(super) async fn report_new(
    ctx: &Context<'_>,
    ownership: &Ownership,
    tables: &[CutoverTable],
) -> Result<()> {
    outln!("{}", boundary(ctx, ownership, tables).await?);
    require_no_gap(ctx).await?;
    let pollers = if has_delayed(tables) {
        ", except delayed ones; keep a poller running for those"
    } else {
        "; now stop the pollers"
    };
    outln!("cutover complete: `outbox-tailer run` publishes all events from now on{pollers}");
    go_ahead::note_if_needed(ctx).await
}

/// Reports a cutover that an earlier run has completed.
pub(super) async fn report_earlier(ctx: &Context<'_>, tables: &[CutoverTable]) -> Result<()> {
    let rest = if go_ahead::is_needed(ctx).await? {
        " until consumers have caught up"
    } else {
        (ctx.active_pid().await?).map_or(" except start the worker", |_| "")
    };
    require_no_gap(ctx).await?;
    let boundary = boundary(ctx, &ownership(ctx).await?, tables).await?;
    outln!("nothing to do{rest}: {boundary}");
    go_ahead::note_if_needed(ctx).await
}

/// Fails with the worker's refusal if the slot was dropped, invalidated or advanced since the cutover
/// began, so that the cutover does not report success.
async fn require_no_gap(ctx: &Context<'_>) -> Result<()> {
    for problem in StateSnapshot::of(ctx.client(), ctx.config, None)
        .await?
        .problems()
    {
        let error = problem.error();
        if error.kind == ErrorKind::Refusal(Refusal::Gap) {
            return Err(error);
        }
    }
    Ok(())
}

fn has_delayed(tables: &[CutoverTable]) -> bool {
    tables.iter().any(|table| !table.delayed.is_empty())
}

async fn boundary(
    ctx: &Context<'_>,
    ownership: &Ownership,
    tables: &[CutoverTable],
) -> Result<String> {
    let ours = ownership.stream_owned(ctx.client()).await?;
    let lsn = ownership
        .cutover_lsn
        .map_or_else(String::new, |lsn| lsn.to_string());
    let due = if has_delayed(tables) {
        " that is not delayed and was"
    } else {
        ""
    };
    Ok(format!(
        "the pollers have delivered every event{due} committed before LSN {lsn}; the worker will publish the later ones ({} so far)",
        counted(ours, "event"),
    ))
}
