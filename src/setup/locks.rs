//! The lock on the outbox tables that no writer in flight can pass, and who is in its way.

use std::time::Duration;

use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, GenericClient, SimpleQueryMessage};

use crate::catalog::descriptor::table_parameters;
use crate::config::{TableConfig, qualified};
use crate::error::{Error, Result};
use crate::output::Waiting;
use crate::postgres::sql_error;

pub(crate) fn lock_command(tables: &[TableConfig]) -> String {
    let names: Vec<String> = tables.iter().map(qualified).collect();
    format!("LOCK TABLE {} IN SHARE ROW EXCLUSIVE MODE", names.join(", "))
}

pub(crate) async fn lock_tables(
    client: &impl GenericClient,
    tables: &[TableConfig],
    patience: &Patience,
) -> Result<(), tokio_postgres::Error> {
    client.batch_execute(&format!("{}; {}", patience.limit(), lock_command(tables))).await
}

/// Begins a transaction in which nobody can write to the tables, and nobody who has written is still at
/// it. It ends with ROLLBACK or the session.
///
/// # Errors
/// A wait when a writer does not come to its end in time.
pub(crate) async fn lock_out_writers(client: &Client, tables: &[TableConfig], wait: Duration) -> Result<()> {
    let failed = |e| sql_error("could not lock the outbox table", e);
    let mut patience = Patience::new(wait);
    loop {
        let begin = "BEGIN; SET LOCAL idle_in_transaction_session_timeout = 0";
        client.batch_execute(begin).await.map_err(failed)?;
        let Err(e) = lock_tables(client, tables, &patience).await else { return Ok(()) };
        client.batch_execute("ROLLBACK").await.map_err(failed)?;
        patience.blocked(client, tables, BESIDE_LOCK, e).await?;
    }
}

/// Runs statements in one transaction as soon as nobody is in the way; who comes meanwhile waits for a moment
/// only. Gives the number of rows that were changed.
///
/// # Errors
/// A wait when somebody does not come to an end in time.
pub(crate) async fn change(
    client: &Client,
    tables: &[TableConfig],
    wait: Duration,
    harmless: Harmless,
    statements: &str,
) -> Result<u64> {
    let mut patience = Patience::new(wait);
    loop {
        let all = format!("BEGIN; {}; {statements}; COMMIT", patience.limit());
        let e = match client.simple_query(&all).await {
            Ok(answers) => return Ok(answers.iter().map(rows_changed).sum()),
            Err(e) => e,
        };
        let rolled_back = client.batch_execute("ROLLBACK").await;
        rolled_back.map_err(|e| sql_error("could not roll back the transaction", e))?;
        patience.blocked(client, tables, harmless, e).await?;
    }
}

fn rows_changed(answer: &SimpleQueryMessage) -> u64 {
    if let SimpleQueryMessage::CommandComplete(rows) = answer { *rows } else { 0 }
}

/// Locks that others may hold on a table without being in our way.
type Harmless = &'static [&'static str];
/// While we lock writers out.
pub(crate) const BESIDE_LOCK: Harmless = &["AccessShareLock", "RowShareLock"];
/// While we update rows, which somebody else may have locked.
pub(crate) const BESIDE_UPDATE: Harmless = &["AccessShareLock"];
/// While we change the table itself.
pub(crate) const BESIDE_ALTER: Harmless = &[];

/// How long others are waited for, and whom of them the operator knows already.
pub(crate) struct Patience {
    waiting: Waiting,
    lock_timeout_ms: i32,
}

/// Below `deadlock_timeout` (1 s): writers queue behind a waiting lock no longer than that.
const LOCK_TIMEOUT_MS: i32 = 800;

impl Patience {
    pub(crate) fn new(wait: Duration) -> Self {
        Patience { waiting: Waiting::new(wait), lock_timeout_ms: LOCK_TIMEOUT_MS }
    }

    fn limit(&self) -> String {
        format!("SET LOCAL lock_timeout = {}", self.lock_timeout_ms)
    }

    /// Names who is in the way and waits a little; an error when it was no lock, or time is up.
    pub(crate) async fn blocked(
        &mut self,
        client: &Client,
        tables: &[TableConfig],
        harmless: Harmless,
        e: tokio_postgres::Error,
    ) -> Result<()> {
        if e.code() != Some(&SqlState::LOCK_NOT_AVAILABLE) {
            return Err(sql_error("could not lock or modify the outbox table", e));
        }
        let (schemas, names) = table_parameters(tables);
        // Whoever was in the way for 800 ms is older than that; who came later has waited behind us.
        // A role without pg_read_all_stats sees of others who they are; only what works for the server itself is nobody.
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
        let rows = client.query(sql, &[&schemas, &names, &harmless]).await;
        let rows = rows.map_err(|e| sql_error("could not read pg_locks", e))?;
        let holders: Vec<String> = rows.iter().map(|row| row.get(1)).collect();
        let holders = if holders.is_empty() { "another session".to_owned() } else { holders.join(", ") };
        let given_up =
            || format!("the outbox table is locked by {holders}; run this command again once the lock is released");
        if self.waiting.is_over() {
            return Err(Error::wait(given_up()));
        }
        // The server ends an autovacuum for whoever has waited for `deadlock_timeout`.
        let cleans_up = !rows.is_empty() && rows.iter().all(|row| row.get(2));
        self.lock_timeout_ms =
            if cleans_up { deadlock_timeout_ms(client).await? + 1000 } else { LOCK_TIMEOUT_MS };
        let pids: Vec<Option<i32>> = rows.iter().map(|row| row.get(0)).collect();
        self.waiting.say(&format!("{pids:?}"), || format!("waiting for a lock on the outbox table, held by {holders}"));
        self.waiting.pause(Duration::from_millis(500), given_up).await
    }
}

async fn deadlock_timeout_ms(client: &Client) -> Result<i32> {
    let sql = "SELECT setting::integer FROM pg_settings WHERE name = 'deadlock_timeout'"; // milliseconds
    let row = client.query_one(sql, &[]).await;
    Ok(row.map_err(|e| sql_error("could not read deadlock_timeout", e))?.get(0))
}
