//! Locks the outbox tables against writers, with retries, and reports the sessions that block the
//! lock.

use std::time::Duration;

use tokio_postgres::{Client, SimpleQueryMessage, error::SqlState};

use crate::config::{TableConfig, qualified};
use crate::error::{Error, Result};
use crate::output::Waiter;
use crate::postgres::{CouldNot, Query, catalog::descriptor::table_parameters};
use crate::state::context::Context;

const MODIFY: &str = "lock or modify the outbox table";

/// Returns the qualified names of the tables, quoted for SQL.
pub(super) fn names(tables: &[TableConfig]) -> Vec<String> {
    tables.iter().map(qualified).collect()
}

pub(crate) fn lock_command(tables: &[TableConfig]) -> String {
    if tables.is_empty() {
        return "SELECT 'there is no outbox table to lock'".to_owned();
    }

    format!(
        "LOCK TABLE {} IN SHARE ROW EXCLUSIVE MODE",
        names(tables).join(", ")
    )
}

/// Begins a transaction that locks the tables against writers, after open writers have finished.
/// The lock is held until the caller ends the transaction or the session. Returns a transient error
/// if `wait` expires.
pub(crate) async fn lock_out_writers(
    client: &Client,
    tables: &[TableConfig],
    wait: Duration,
) -> Result<()> {
    let lock = format!(
        "SET LOCAL idle_in_transaction_session_timeout = 0; {}",
        lock_command(tables)
    );
    begin_with_retry(client, tables, wait, COMPATIBLE_WITH_LOCK, &lock)
        .await
        .map(drop)
}

/// Runs statements that alter the outbox tables in one transaction. It waits for the table locks as
/// long as `--wait` allows.
pub(crate) async fn alter_tables(ctx: &Context<'_>, statements: &str) -> Result<()> {
    // Every lock mode blocks a schema change.
    execute_with_retry(ctx.client(), &ctx.config.tables, ctx.wait, &[], statements)
        .await
        .map(drop)
}

/// Runs statements in one transaction and returns the number of changed rows. Returns a transient
/// error if `wait` expires.
pub(crate) async fn execute_with_retry(
    client: &Client,
    tables: &[TableConfig],
    wait: Duration,
    compatible: CompatibleLocks,
    statements: &str,
) -> Result<u64> {
    begin_with_retry(
        client,
        tables,
        wait,
        compatible,
        &format!("{statements}; COMMIT"),
    )
    .await
}

/// Begins a transaction with these statements. It retries with a short lock timeout, so that other
/// sessions queue behind it only briefly.
async fn begin_with_retry(
    client: &Client,
    tables: &[TableConfig],
    wait: Duration,
    compatible: CompatibleLocks,
    statements: &str,
) -> Result<u64> {
    let rows_changed = |answer| match answer {
        SimpleQueryMessage::CommandComplete(rows) => rows,
        _ => 0,
    };
    let mut retry = LockRetry::new(wait);
    loop {
        let e = match client
            .simple_query(&format!("BEGIN; {}", retry.limited(statements)))
            .await
        {
            Ok(answers) => return Ok(answers.into_iter().map(rows_changed).sum()),
            Err(e) => e,
        };
        client.script(MODIFY, "ROLLBACK").await?;
        retry.blocked(client, tables, compatible, e).await?;
    }
}

/// Table lock modes that other sessions can hold without blocking an operation, as named in
/// `pg_locks`.
type CompatibleLocks = &'static [&'static str];
/// The lock modes that do not block locking a table against writers.
pub(crate) const COMPATIBLE_WITH_LOCK: CompatibleLocks = &["AccessShareLock", "RowShareLock"];
/// The lock modes whose holders cannot block an UPDATE, because they hold no row locks.
pub(crate) const COMPATIBLE_WITH_UPDATE: CompatibleLocks = &["AccessShareLock"];

/// The state of a retry loop for a table lock: its deadline, the next lock timeout, and the
/// blocking sessions already reported.
pub(crate) struct LockRetry {
    waiting: Waiter,
    lock_timeout_ms: i32,
}

/// The lock timeout of one attempt, which bounds how long writers queue behind it. It is below the
/// default `deadlock_timeout` of 1 s.
const LOCK_TIMEOUT_MS: i32 = 800;

impl LockRetry {
    pub(crate) fn new(wait: Duration) -> Self {
        LockRetry {
            waiting: Waiter::new(wait),
            lock_timeout_ms: LOCK_TIMEOUT_MS,
        }
    }

    /// Returns the statements of one attempt, preceded by its lock timeout.
    pub(super) fn limited(&self, statements: &str) -> String {
        format!(
            "SET LOCAL lock_timeout = {}; {statements}",
            self.lock_timeout_ms
        )
    }

    /// Handles a failed attempt: reports the blocking sessions and pauses before the retry. Fails
    /// if `e` is not a lock timeout or the deadline has passed.
    pub(crate) async fn blocked(
        &mut self,
        client: &Client,
        tables: &[TableConfig],
        compatible: CompatibleLocks,
        e: tokio_postgres::Error,
    ) -> Result<()> {
        if e.code() != Some(&SqlState::LOCK_NOT_AVAILABLE) {
            return Err(e).could_not(MODIFY);
        }
        let (schemas, names) = table_parameters(tables);
        // A transaction that blocked us for 800 ms is at least that old; newer ones were queued
        // behind us. Without pg_read_all_stats, other sessions' roles are still visible, and only
        // server processes such as autovacuum have none.
        let sql = "SELECT DISTINCT l.pid,
                     CASE WHEN l.pid IS NULL THEN 'a prepared transaction'
                          WHEN a.pid IS NOT NULL AND a.usesysid IS NULL THEN 'PID ' || a.pid || ' (autovacuum)'
                          ELSE 'PID ' || l.pid || coalesce(' (' || nullif(concat_ws(', ', a.usename, nullif(a.application_name, ''), a.state,
                               'open for ' || date_trunc('second', now() - a.xact_start)), '') || ')', '') END,
                     a.pid IS NOT NULL AND a.usesysid IS NULL
                   FROM unnest($1::text[], $2::text[]) AS w(schema, name)
                   JOIN pg_namespace n ON n.nspname = w.schema JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = w.name
                   JOIN pg_locks l ON l.locktype = 'relation' AND l.granted AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
                     AND (l.relation = c.oid OR l.relation IN (SELECT relid::oid FROM pg_partition_tree(c.oid)))
                   LEFT JOIN pg_stat_activity a ON a.pid = l.pid
                   WHERE l.pid IS DISTINCT FROM pg_backend_pid() AND coalesce(now() - a.xact_start > '800ms', true)
                     AND l.mode <> ALL ($3::text[]) ORDER BY 1";
        let rows: Vec<(Option<i32>, String, bool)> = client
            .rows("read pg_locks", sql, &[&schemas, &names, &compatible])
            .await?;
        let (pids, holders, is_autovacuum): (Vec<_>, Vec<_>, Vec<_>) = rows.into_iter().collect();
        let holders = if holders.is_empty() {
            "another session".to_owned()
        } else {
            holders.join(", ")
        };
        if self.waiting.has_timed_out() {
            return Err(
                Error::transient(format!("the outbox table is locked by {holders}"))
                    .with_hint("run this command again once the lock is released"),
            );
        }
        // The server cancels an autovacuum only for a session that has waited for
        // `deadlock_timeout`.
        self.lock_timeout_ms = if !pids.is_empty() && !is_autovacuum.contains(&false) {
            let sql =
                "SELECT setting::integer + 1000 FROM pg_settings WHERE name = 'deadlock_timeout'"; // milliseconds
            client.one("read deadlock_timeout", sql, &[]).await?
        } else {
            LOCK_TIMEOUT_MS
        };
        self.waiting.note_once(&format!("{pids:?}"), || {
            format!("waiting for a lock on the outbox table, held by {holders}")
        });
        tokio::time::sleep(Duration::from_millis(500)).await;
        Ok(())
    }
}
