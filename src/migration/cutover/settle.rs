//! Waits until the pollers have delivered their remaining rows, or has `--drain` deliver them.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::drain;
use super::flag_values::FlagValues;
use super::shared::{flagged_rows, mark_delivered};
use crate::core::plural::{counted, counted_as};
use crate::error::{Error, Result};
use crate::output::{ProgressMeter, note, outln};
use crate::postgres::Query;
use crate::predecessor;
use crate::setup::trigger::CutoverTable;
use crate::signals::interruptible;
use crate::state::context::Context;
use crate::state::rows::ownership::Ownership;

/// If the pollers deliver nothing for this long, the command warns that they might not be running.
const IDLE_POLLERS: Duration = Duration::from_secs(30);
/// The maximum number of passes that set a table's delivery timestamps. A rewrite during a pass
/// (VACUUM FULL, CLUSTER) can move rows to pages that were already processed.
const PASSES: usize = 3;

/// Returns once every poller-owned row is delivered and has its timestamp, or is delayed.
pub(super) async fn pollers_rows(
    ctx: &mut Context<'_>,
    tables: &[CutoverTable],
    ownership: &Ownership,
    drain: bool,
) -> Result<()> {
    // The pollers delivered these rows after the first timestamps were set. The trigger sets the
    // timestamp of later ones.
    for (table, which) in flagged_rows(tables) {
        let mut passes = 0;
        while let rows @ 1.. = table.count(ctx.client(), &which).await? {
            if passes == PASSES {
                let rows = counted(rows, "delivered event");
                return Err(Error::transient(format!("could not set the delivery timestamp of {rows} in {}", table.table))
                    .with_hint("check for a trigger, rule or policy that suppresses updates of the table, or a concurrent VACUUM FULL or CLUSTER")
                    .with_hint("then run this command again"));
            }
            mark_delivered(ctx, table, &which).await?;
            passes += 1;
        }
    }
    for hold in tables.iter().filter_map(CutoverTable::hold_delayed_sql) {
        let held = ctx
            .client()
            .run("leave the delayed rows to the pollers", &hold, &[])
            .await?;
        outln!("left {} to the pollers", counted(held, "delayed event"));
    }
    interruptible(finish_pollers(ctx, ownership, tables, drain)).await
}

/// Waits until no poller-owned row is pending. With `--drain`, delivers those rows first.
async fn finish_pollers(
    ctx: &mut Context<'_>,
    ownership: &Ownership,
    tables: &[CutoverTable],
    drain: bool,
) -> Result<()> {
    let all = ownership.pending(ctx.client()).await?;
    outln!(
        "{} still to be delivered by the pollers",
        counted_as(all, "event is", "events are")
    );
    if drain && all > 0 {
        let delivered = drain::deliver(ctx, tables, ownership, all).await?;
        outln!(
            "delivered {} on behalf of the pollers",
            counted(delivered, "event")
        );
    }
    let mut progress = ProgressMeter::new("events delivered by the pollers", Some(all));
    let (mut before, mut idle_since) = (all, Instant::now());
    loop {
        let began = Instant::now();
        let left = ownership.pending(ctx.client()).await?;
        if left == 0 {
            return Ok(());
        }
        if left != before {
            progress.update(all.saturating_sub(left));
            (before, idle_since) = (left, Instant::now());
        } else if idle_since.elapsed() >= IDLE_POLLERS {
            note(&format!(
                "no poller has delivered an event for {} s, and {} still pending; restart the pollers, or stop them all and run this command with --drain; if they have abandoned an event, interrupt this command, and repeat it with --leave-unpublished",
                IDLE_POLLERS.as_secs(),
                counted_as(left, "event is", "events are")
            ));
            for values in FlagValues::of(ctx.client(), tables) {
                values.note_stuck_rows().await?;
            }
            idle_since = Instant::now();
        }
        sleep(predecessor::pause_after(began.elapsed())).await;
    }
}
