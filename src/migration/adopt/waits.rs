//! Waits until Debezium has published every event that precedes the worker's publication, and has stopped.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::core::quote::Command;
use crate::core::start_check::{Slot, WORKER_NAME};
use crate::core::{Lsn, Step};
use crate::debezium::plan::AdoptionPlan;
use crate::error::{Error, Result};
use crate::output::{print, visible};
use crate::postgres::Query;
use crate::postgres::catalog::descriptor::DescriptorDiff;
use crate::postgres::catalog::slot::database;
use crate::setup::open_transactions::{open_transactions, xid_after_open_transactions};
use crate::setup::publication;
use crate::state::audit::{self, AdoptDetail};
use crate::state::context::Context;
use crate::state::slot::diagnosis::StartProblem;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Prints text and a line break. Unlike `outln!`, this fails if the output cannot be written.
pub(super) fn say(text: &str) -> Result<()> {
    print(&format!("{text}\n")).map(drop)
}

/// Reads Debezium's replication slot, and fails if it cannot be taken over.
pub(super) async fn connector_slot(ctx: &Context<'_>) -> Result<Slot> {
    let name = ctx.slot_name();
    let slot = ctx.slot().await?.ok_or_else(|| {
        Error::usage(format!(
            "replication slot {name} does not exist on {}",
            ctx.sql.endpoint
        ))
        .with_hint("check that postgres.url names the server that the connector reads from")
    })?;
    if let Some(what) = slot.kind_mismatch(name, &database(ctx.client()).await?) {
        return Err(Error::usage(format!("{what}, so it cannot be taken over")));
    }
    slot.lost(name)
        .map_or(Ok(slot), |lost| Err(StartProblem::from(lost).error()))
}

/// Returns Debezium's slot once that is confirmed past the barrier LSN, and is no longer in use.
pub(super) async fn wait_for_handover(ctx: &Context<'_>, plan: &AdoptionPlan) -> Result<Slot> {
    let name = ctx.slot_name();
    wait_until_delivered(ctx, barrier_lsn(ctx, plan).await?).await?;
    say(&format!(
        "stop the Debezium connector {} now, and do not start it again",
        visible(&plan.connector)
    ))?;
    let mut pause = pacer(ctx);
    while let Some(holder) = holder(ctx, &connector_slot(ctx).await?).await? {
        pause(format!(
            "waiting for replication slot {name} to be released by {holder}"
        ))
        .await?;
    }
    connector_slot(ctx).await
}

/// Returns a function that paces a polling loop. It prints the reason for waiting once, sleeps until the
/// next poll, and fails after `--wait`.
fn pacer(ctx: &Context<'_>) -> impl AsyncFnMut(String) -> Result<()> + use<> {
    let (waiter, mut polls) = (ctx.waiter(), 0_u64);
    async move |what| {
        if waiter.has_timed_out() {
            return Err(Error::transient(format!(
                "timed out {what}; nothing has changed for Debezium"
            )));
        }
        polls += 1;
        // Most waits are short, so the first poll prints nothing.
        if polls == 2 {
            say(&what)?;
        }
        sleep(POLL_INTERVAL).await;
        Ok(())
    }
}

/// Returns the barrier LSN, before which every transaction older than the worker's publication
/// has ended.
///
/// The barrier of an earlier run is reused if neither publication has changed, because Debezium
/// might be stopped by now.
async fn barrier_lsn(ctx: &Context<'_>, plan: &AdoptionPlan) -> Result<Lsn> {
    let client = ctx.client();
    let last = audit::newest::<AdoptDetail>(client, &plan.slot).await?;
    let now = ctx.describe().await?;
    let theirs = publication::record(client, &plan.publication).await?;
    if let Some(last) = last
        && let Ok(barrier) = last.fence.parse()
        && let Some(accepted) = last.accepted
        && !matches!(
            accepted.difference(&now, ctx.publication()),
            DescriptorDiff::Changed(_)
        )
        && last.publication.as_ref() == Some(&theirs)
    {
        return Ok(barrier);
    }
    let barrier = wait_for_older_transactions(ctx).await?;
    // Committing the audit row also flushes the WAL up to the barrier.
    let detail = AdoptDetail {
        fence: barrier.to_string(),
        accepted: Some(now),
        publication: Some(theirs),
    };
    audit::record(client, &plan.slot, &detail).await?;
    Ok(barrier)
}

/// Waits until all transactions that are open now have ended, and returns the end of the WAL.
async fn wait_for_older_transactions(ctx: &Context<'_>) -> Result<Lsn> {
    let (client, what) = (ctx.client(), "check for open transactions");
    let next = xid_after_open_transactions(client).await?;
    let began = Instant::now();
    let mut pause = pacer(ctx);
    loop {
        let sql = "SELECT pg_snapshot_xmin(pg_current_snapshot()) >= $1::text::xid8, pg_current_wal_insert_lsn()";
        if let (true, end) = client.one(what, sql, &[&next]).await? {
            return Ok(end);
        }
        let open = open_transactions(client, began.elapsed()).await?;
        let open = Vec::from_iter(open.into_iter().map(|open| open.description)).join(", ");
        pause(format!(
            "waiting for transactions that are older than publication {}: {open}",
            ctx.publication()
        ))
        .await?;
    }
}

/// Waits until Debezium has confirmed the slot past `barrier`. A slot without pending changes
/// would prove nothing, because the slot does not cover rows that a snapshot has yet to
/// publish.
async fn wait_until_delivered(ctx: &Context<'_>, barrier: Lsn) -> Result<()> {
    // A recreated slot is confirmed up to its creation LSN while Debezium is still taking a new
    // snapshot, so it must also have decoded a transaction.
    let has_streamed = "SELECT coalesce(sum(total_txns), 0) > 0 FROM pg_stat_replication_slots WHERE slot_name = $1";
    let name = ctx.slot_name();
    let mut pause = pacer(ctx);
    loop {
        let slot = connector_slot(ctx).await?;
        if slot.confirmed >= Some(barrier)
            && ctx
                .client()
                .one("read pg_stat_replication_slots", has_streamed, &[&name])
                .await?
        {
            return Ok(());
        }
        let why = if slot.active_pid.is_some() {
            "Debezium confirms an event only when later events arrive; an idle outbox needs two more"
        } else {
            "the slot is inactive: Debezium is stopped or is still taking a snapshot"
        };
        let confirmed = slot.confirmed.unwrap_or(0.into());
        pause(format!("waiting until Debezium has confirmed all WAL before {barrier}; replication slot {name} is confirmed up to {confirmed} ({why})"))
            .await?;
    }
}

/// Fails if another client, probably a restarted connector, uses or has advanced the slot since
/// the takeover.
pub(super) async fn check_no_other_client(ctx: &Context<'_>) -> Result<()> {
    let slot = connector_slot(ctx).await?;
    let position = ctx.row().await?.map(|row| row.confirmed);
    let what = match (holder(ctx, &slot).await?, slot.confirmed) {
        (Some(holder), _) if slot.holder.as_deref() != Some(WORKER_NAME) => {
            format!("is in use again by {holder}")
        }
        (_, Some(confirmed)) if slot.confirmed > position => {
            format!(
                "was used by another client after the takeover, and is confirmed up to {confirmed}"
            )
        }
        _ => return Ok(()),
    };
    let drop = Command::tailer("drop --keep-slot");
    Err(
        Error::transient(format!("replication slot {} {what}", ctx.slot_name())).with_step(
            Step::with("stop the Debezium connector permanently, then run", drop),
        ),
    )
}

/// Describes the session that is using the slot, if any.
async fn holder(ctx: &Context<'_>, slot: &Slot) -> Result<Option<String>> {
    let Some(pid) = slot.active_pid else {
        return Ok(None);
    };
    let sql = "SELECT concat_ws(', ', 'PID ' || pid, nullif(application_name, ''), usename || coalesce(' from ' || host(client_addr), ''))
                   FROM pg_stat_activity WHERE pid = $1";
    let session = ctx
        .client()
        .optional("read pg_stat_activity", sql, &[&pid])
        .await?;
    Ok(Some(
        visible(&session.unwrap_or(format!("PID {pid}"))).into(),
    ))
}
