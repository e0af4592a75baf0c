//! Lists and waits for open transactions, which block slot creation and prevent WAL from being
//! recycled.

use std::time::Duration;

use tokio_postgres::Client;

use crate::core::quote::{self, Command};
use crate::core::{Step, step::Role};
use crate::error::{Error, Result};
use crate::output::Waiter;
use crate::postgres::{APPLICATION_NAME, Query, apply, from_row, query::Params};
use crate::state::context::Context;

/// A shorter wait for a transaction is normal.
const BLOCKED_AFTER: Duration = Duration::from_secs(3);

/// An open or prepared transaction that has a transaction id.
#[apply(from_row)]
#[derive(Default)]
pub(crate) struct OpenTransaction {
    pub description: String,
    pub prepared: bool,
    /// The SQL statement that terminates or rolls back the transaction.
    pub end: String,
    /// A variant of `end` that spares a later transaction of the same session.
    pub guarded_end: String,
    /// Whether this role cannot see the transaction's start time, and its transaction id does not
    /// show that it is old.
    pub hidden: bool,
}

impl OpenTransaction {
    /// Returns the step that ends the transaction.
    pub(crate) fn step(&self) -> Step {
        let name = &self.description;
        let lead = match self.prepared {
            true => format!(
                "have the transaction manager finish {name}; only if it has decided against a commit, connect to that database and run"
            ),
            false => format!(
                "have the client of {name} finish its transaction; if that is forgotten, roll it back with"
            ),
        };
        Step::with(&lead, Command::sql(&self.guarded_end)).by(Role::Superuser)
    }
}

/// Returns the transactions `t` that meet `condition`, the oldest first. It can use `pid`, `xid` and `began`.
async fn select(
    client: &Client,
    condition: &str,
    params: Params<'_>,
) -> Result<Vec<OpenTransaction>> {
    // Without pg_read_all_stats, a role sees the user of another session but not its transaction's
    // start time.
    let sql = format!(
        "SELECT description, pid IS NULL AS prepared, statement || ';' AS \"end\", concat(statement, guard, ';') AS guarded_end,
                began IS NULL AND age(xid) <= 1000000 AS hidden
         FROM (SELECT a.pid, backend_xid, xact_start,
                      'PID ' || a.pid || coalesce(' (' || nullif(concat_ws(', ', usename, state,
                          'open for ' || date_trunc('second', clock_timestamp() - xact_start)), '') || ')', ''),
                      'SELECT pg_terminate_backend(' || a.pid || ')',
                      ' FROM pg_stat_activity WHERE pid = ' || a.pid || ' AND backend_xid = ' || quote_literal(backend_xid::text)
               FROM pg_stat_activity a WHERE a.pid <> pg_backend_pid()
               UNION ALL
               SELECT NULL, transaction, prepared,
                      'prepared transaction ' || quote_literal(gid) || ' (in database ' || database || ', prepared at ' || prepared || ')',
                      'ROLLBACK PREPARED ' || quote_literal(gid), NULL
               FROM pg_prepared_xacts) t (pid, xid, began, description, statement, guard)
         WHERE xid IS NOT NULL AND {condition} ORDER BY age(xid) DESC"
    );
    let mut found: Vec<OpenTransaction> =
        client.rows("read pg_stat_activity", &sql, params).await?;
    for open in &mut found {
        open.description = quote::text(&open.description).into_owned();
        open.end = quote::sql(&open.end);
    }
    Ok(found)
}

/// Returns the transactions that have been, or might have been, open for at least `open_for`. Slot
/// creation waits for them, and existing slots retain WAL from their start.
pub(crate) async fn open_transactions(
    client: &Client,
    open_for: Duration,
) -> Result<Vec<OpenTransaction>> {
    let is_old = "coalesce(clock_timestamp() - began >= make_interval(secs => $1), true)";
    let mut found = select(client, is_old, &[&open_for.as_secs_f64()]).await?;
    for open in &mut found {
        open.hidden &= !open_for.is_zero();
    }
    Ok(found)
}

/// Returns the transactions that keep session `pid` waiting for a lock, or without one, any session
/// of this program in this database. Slot creation waits in that way (`SnapBuildWaitSnapshot` in snapbuild.c).
pub(crate) async fn blocking(client: &Client, pid: Option<i32>) -> Result<Vec<OpenTransaction>> {
    let is_blocking = "NOT EXISTS (SELECT FROM pg_stat_activity own WHERE own.pid = t.pid AND own.application_name = $1)
        AND EXISTS (WITH waits AS MATERIALIZED (
                        SELECT transactionid, pg_blocking_pids(l.pid) AS pids FROM pg_locks l JOIN pg_stat_activity a ON a.pid = l.pid
                        WHERE application_name = $1 AND datname = current_database() AND coalesce(l.pid = $2, true)
                          AND waitstart <= now() - make_interval(secs => $3))
                    SELECT FROM waits WHERE transactionid = t.xid OR t.pid = ANY (pids))";
    select(
        client,
        is_blocking,
        &[&APPLICATION_NAME, &pid, &BLOCKED_AFTER.as_secs_f64()],
    )
    .await
}

/// Returns the transactions that are older than most of those which a slot still retains. Every role
/// can see transaction ids, unlike start times.
pub(crate) async fn holding_back(client: &Client, slot: &str) -> Result<Vec<OpenTransaction>> {
    let is_old = "age(xid) > (SELECT age(catalog_xmin) / 2 FROM pg_replication_slots WHERE slot_name = $1::text)";
    select(client, is_old, &[&slot]).await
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
        let blocking = blocking(ctx.client(), None).await.unwrap_or_default();
        return Err(Error::transient(format!(
            "could not create replication slot {}",
            ctx.slot_name()
        ))
        .because(format!(
            "gave up after {} s waiting for {what}",
            ctx.wait.as_secs()
        ))
        .with_hint("end that transaction, or run this command again once it has ended")
        .with_steps(blocking.iter().map(OpenTransaction::step)));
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
