//! An advisory lock that lets only one setup command run in a database at a time.

use std::time::Duration;

use tokio::time::sleep;
use tokio_postgres::Client;

use crate::config::Config;
use crate::core::Diagnostic;
use crate::error::{Error, Result};
use crate::output::Waiter;
use crate::postgres::{self, sql_error};
use crate::setup::init::{Init, InitOptions};

impl<'a> Init<'a> {
    /// Connects and, except in a dry run, acquires the lock that serializes setup commands.
    pub(crate) async fn connect(config: &'a Config, args: &'a InitOptions) -> Result<Self> {
        let init = Init {
            config,
            args,
            sql: postgres::connect(&config.postgres).await?,
            epoch: 0,
            ownership_column: None,
        };
        if !args.dry_run {
            init.acquire_command_lock().await?;
        }
        Ok(init)
    }

    /// Acquires the session-level lock that serializes setup commands. Without it, one command
    /// would treat another's unfinished work as the remains of an interrupted run.
    pub(crate) async fn acquire_command_lock(&self) -> Result<()> {
        let mut waiting = Waiter::new(Duration::from_secs(self.args.wait));
        loop {
            if Self::try_command_lock(&self.sql.client).await? {
                return Ok(());
            }
            // Stay quiet for a second, because a command that has just exited can still hold the
            // lock.
            if waiting.has_timed_out() || waiting.needs_note(Duration::from_secs(1)) {
                let what = self.other_command().await?;
                if waiting.has_timed_out() {
                    return Err(Error::transient(
                        Diagnostic::new(what).with_hint("wait for it to finish; a waiting cutover or handback can safely be interrupted and run again later"),
                    ));
                }
                waiting.note_once(&what, || format!("waiting: {what}"));
            }
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// Acquires that lock for this session. Returns false if another session has it.
    pub(crate) async fn try_command_lock(client: &Client) -> Result<bool> {
        let sql = "SELECT pg_try_advisory_lock(hashtextextended('outbox-tailer init', 0))";
        let what = "could not acquire the advisory lock that serializes setup commands";
        let row = client.query_one(sql, &[]).await;
        Ok(row.map_err(|e| sql_error(what, e))?.get(0))
    }

    pub(crate) async fn other_command(&self) -> Result<String> {
        let sql = "SELECT ' (backend PID ' || min(pid) || ')' FROM pg_locks
                   WHERE locktype = 'advisory' AND granted AND objsubid = 1
                     AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
                     AND (classid::bigint << 32) | objid::bigint = hashtextextended('outbox-tailer init', 0)";
        let row = self.sql.client.query_one(sql, &[]).await;
        let pid: Option<String> = row
            .map_err(|e| sql_error("could not read pg_locks", e))?
            .get(0);
        let pid = pid.unwrap_or_default();
        Ok(format!(
            "another outbox-tailer command is running in this database{pid}"
        ))
    }
}
