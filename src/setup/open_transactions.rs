//! Lists and waits for open transactions, which block slot creation and prevent WAL from being
//! recycled.

use std::time::Duration;

use tokio_postgres::Client;

use crate::core::quote;
use crate::error::{Error, Result};
use crate::output::Waiter;
use crate::postgres::Query;
use crate::state::context::Context;

/// An open or prepared transaction that has a transaction id.
pub(crate) struct OpenTransaction {
    pub description: String,
    pub prepared: bool,
    /// The SQL statement that terminates or rolls back the transaction.
    pub end: String,
    /// Whether this role cannot see the transaction's start time, and its transaction id does not
    /// show that it is old.
    pub hidden: bool,
}

/// Returns the transactions that have been, or might have been, open for at least `open_for`. Slot
/// creation waits for them, and existing slots retain WAL from their start.
pub(crate) async fn open_transactions(
    client: &Client,
    open_for: Duration,
) -> Result<Vec<OpenTransaction>> {
    // Without pg_read_all_stats, a role sees the user of another session but not its transaction's
    // start time.
    let sql = "SELECT 'PID ' || pid || coalesce(' (' || nullif(concat_ws(', ', usename, state,
                      'open for ' || date_trunc('second', clock_timestamp() - xact_start)), '') || ')', ''),
                      false, 'SELECT pg_terminate_backend(' || pid || ');', xact_start IS NULL AND $1 > 0::double precision AND age(backend_xid) <= 1000000
               FROM pg_stat_activity
               WHERE backend_xid IS NOT NULL AND pid <> pg_backend_pid()
                 AND coalesce(clock_timestamp() - xact_start >= make_interval(secs => $1), true)
               UNION ALL
               SELECT 'prepared transaction ' || quote_literal(gid) || ' (in database ' || database || ', prepared at ' || prepared || ')',
                      true, 'ROLLBACK PREPARED ' || quote_literal(gid) || ';', false
               FROM pg_prepared_xacts WHERE clock_timestamp() - prepared >= make_interval(secs => $1)";
    let rows = client
        .rows("read pg_stat_activity", sql, &[&open_for.as_secs_f64()])
        .await?;
    let open = |(description, prepared, end, hidden): (String, _, String, _)| OpenTransaction {
        description: quote::text(&description).into_owned(),
        prepared,
        end: quote::sql(&end),
        hidden,
    };
    Ok(rows.into_iter().map(open).collect())
}

/// Returns a transaction id above those of all open transactions. A snapshot's `xmax` is only above
/// those that have ended.
pub(crate) async fn xid_after_open_transactions(client: &Client) -> Result<String> {
    let sql = "SELECT pg_current_xact_id()::text";
    client.one("read the open transactions", sql, &[]).await
}

/// Waits for the transactions that are open now, because slot creation blocks until they end.
/// Nothing has been created at this point, so a timeout leaves nothing to clean up.
pub(crate) async fn wait_for_open_transactions(ctx: &Context<'_>) -> Result<()> {
    let (client, what) = (ctx.client(), "read the open transactions");
    let next = xid_after_open_transactions(client).await?;
    let is_open = "SELECT pg_snapshot_xmin(pg_current_snapshot()) < $1::text::xid8";
    let mut waiting = slot_waiter(ctx);
    while client.one(what, is_open, &[&next]).await? {
        if waiting.has_timed_out() || waiting.needs_note(Duration::from_secs(1)) {
            report_blockers(ctx, &mut waiting).await?;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Starts a wait for the transactions that block the creation of a slot.
pub(super) fn slot_waiter(ctx: &Context<'_>) -> Waiter {
    Waiter::new(ctx.wait.max(Duration::from_secs(1))) // a busy server always has an open transaction
}

/// Prints the open transactions, or fails if the wait has timed out.
pub(super) async fn report_blockers(ctx: &Context<'_>, waiting: &mut Waiter) -> Result<()> {
    let open = open_transactions(ctx.client(), Duration::ZERO).await?;
    let (ends, open): (String, Vec<_>) = open
        .into_iter()
        .map(|open| (open.end, open.description))
        .unzip();
    let what = if open.is_empty() {
        "a transaction"
    } else {
        &open.join(", ")
    };
    if waiting.has_timed_out() {
        return Err(Error::transient(format!(
            "could not create replication slot {}",
            ctx.slot_name()
        ))
        .because(format!(
            "gave up after {} s waiting for {what}",
            ctx.wait.as_secs()
        ))
        .with_hint("end that transaction, or run this command again once it has ended"));
    }
    if !open.is_empty() {
        waiting.note_once(&ends, || {
            format!("waiting for older transactions to end: {what}")
        });
    }
    Ok(())
}

/// Waits until the transactions that have written to this database so far have ended.
///
/// Emitting a logical decoding message takes no table lock, but it does assign a transaction id
/// (`LogLogicalMessage` in `message.c`). Call this before locking a table that they might write to.
pub(crate) async fn wait_for_emitters(client: &Client, wait: Duration) -> Result<()> {
    let sql = "SELECT xid::text, name FROM (
                 SELECT backend_xid, 'PID ' || pid FROM pg_stat_activity
                 WHERE datname = current_database() AND backend_xid IS NOT NULL AND pid <> pg_backend_pid()
                 UNION ALL
                 SELECT transaction, 'prepared transaction ' || quote_literal(gid) FROM pg_prepared_xacts
                 WHERE database = current_database()) writing(xid, name)
               WHERE $1::text[] IS NULL OR xid::text = ANY ($1)";
    let mut waiting = Waiter::new(wait);
    let mut xids: Option<Vec<String>> = None;
    loop {
        let open: Vec<(String, String)> =
            client.rows("read pg_stat_activity", sql, &[&xids]).await?;
        if open.is_empty() {
            return Ok(());
        }
        let names = Vec::from_iter(open.iter().map(|(_, name)| quote::text(name))).join(", ");
        xids = Some(open.into_iter().map(|(xid, _)| xid).collect());
        let what = format!("open transactions that might have emitted a message: {names}");
        if waiting.needs_note(Duration::from_secs(5)) {
            waiting.note_once("", || format!("waiting for {what}"));
        }
        let given_up = || format!("timed out waiting for {what}");
        waiting
            .pause(Duration::from_millis(100), given_up)
            .await
            .map_err(|e| e.with_hint("run this command again when they have ended"))?;
    }
}
