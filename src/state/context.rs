//! What every command that reads or changes a slot's state starts from: the configuration, an SQL
//! session with the command's advisory locks, and the options `--dry-run` and `--wait`.

use std::time::Duration;

use tokio::time::sleep;
use tokio_postgres::Client;

use crate::config::Config;
use crate::core::start_check::Slot;
use crate::error::{Cause, Error, Result};
use crate::output::{Waiter, out_sql};
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::slot::{active_pid, read_slot};
use crate::postgres::replication::ReplicationSession;
use crate::postgres::{self, Query, SqlSession};
use crate::state::schema::SETUP_KEY;
use crate::state::slot::position::{self, PositionRow};
use crate::state::slot::recovery;

pub(crate) struct Context<'a> {
    pub config: &'a Config,
    pub sql: SqlSession,
    pub dry_run: bool,
    /// How long each wait for a lock, a transaction or the worker may take.
    pub wait: Duration,
}

/// An advisory lock that a command holds until its session ends.
#[derive(Clone, Copy)]
pub(crate) enum Lock {
    /// Serializes the setup commands in a database. Without it, one command would treat another's
    /// unfinished work as the remains of an interrupted run.
    Setup,
    /// Keeps workers from recovering the slot automatically.
    Recovery,
}

impl<'a> Context<'a> {
    /// Connects, and acquires the locks in the order given. `wait` is in seconds. Fails if the stream
    /// needs an upgrade of the schema.
    pub(crate) async fn open(
        config: &'a Config,
        locks: &[Lock],
        dry_run: bool,
        wait: u64,
    ) -> Result<Self> {
        let ctx = Self::connect_and_lock(config, locks, dry_run, wait).await?;
        // Each command explains a missing schema or privilege in its own way.
        match position::read(ctx.client(), ctx.slot_name()).await {
            Err(e) if e.typed_cause() == Some(&Cause::EarlierSchema) => Err(e),
            _ => Ok(ctx),
        }
    }

    /// Works like [`Self::open`], for a command that upgrades the schema. The session of a dry run is read-only.
    pub(crate) async fn open_to_set_up(
        config: &'a Config,
        locks: &[Lock],
        dry_run: bool,
        wait: u64,
    ) -> Result<Self> {
        let ctx = Self::connect_and_lock(config, locks, dry_run, wait).await?;
        ctx.limit_dry_run(true).await?;
        Ok(ctx)
    }

    /// Runs `trial`, which may write even in a dry run, and must roll back whatever it writes.
    pub(crate) async fn with_trial_writes(
        &self,
        trial: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        self.limit_dry_run(false).await?;
        trial.await?;
        self.limit_dry_run(true).await
    }

    async fn limit_dry_run(&self, is_read_only: bool) -> Result<()> {
        if !self.dry_run {
            return Ok(());
        }
        let sql = format!("SET default_transaction_read_only = {is_read_only}");
        self.client()
            .script("set the access mode of the dry run", &sql)
            .await
    }

    async fn connect_and_lock(
        config: &'a Config,
        locks: &[Lock],
        dry_run: bool,
        wait: u64,
    ) -> Result<Self> {
        let ctx = Context {
            config,
            sql: postgres::connect(&config.postgres).await?,
            dry_run,
            wait: Duration::from_secs(wait),
        };
        for lock in locks {
            ctx.lock(*lock).await?;
        }
        Ok(ctx)
    }

    /// Acquires a lock, except in a dry run.
    pub(crate) async fn lock(&self, lock: Lock) -> Result<()> {
        match lock {
            _ if self.dry_run => Ok(()),
            Lock::Setup => self.lock_setup().await,
            Lock::Recovery => recovery::lock(self.client(), self.config).await,
        }
    }

    async fn lock_setup(&self) -> Result<()> {
        let holders = recovery::holders_sql(SETUP_KEY);
        let holder = &format!("SELECT coalesce(' (backend PID ' || min(pid) || ')', '') {holders}");
        let mut waiting = self.waiter();
        while !self.try_lock_setup().await? {
            // Stay quiet for a second, because a command that has just exited can still hold the
            // lock.
            if waiting.has_timed_out() || waiting.needs_note(Duration::from_secs(1)) {
                let pid: String = self.client().one("read pg_locks", holder, &[]).await?;
                let what =
                    format!("another outbox-tailer command is running in this database{pid}");
                if waiting.has_timed_out() {
                    return Err(Error::transient(what).with_hint("wait for it to finish; a waiting cutover or handback can safely be interrupted and run again later"));
                }
                waiting.note_once(&what, || format!("waiting: {what}"));
            }
            sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }

    /// Acquires [`Lock::Setup`]. Returns false if another session has it.
    pub(crate) async fn try_lock_setup(&self) -> Result<bool> {
        let sql = &format!("SELECT pg_try_advisory_lock({SETUP_KEY})");
        let what = "acquire the advisory lock that serializes setup commands";
        self.client().one(what, sql, &[]).await
    }

    pub(crate) fn client(&self) -> &Client {
        &self.sql.client
    }

    pub(crate) fn slot_name(&self) -> &'a str {
        &self.config.postgres.slot
    }

    pub(crate) fn publication(&self) -> &'a str {
        &self.config.postgres.publication
    }

    /// Starts a wait that times out as `--wait` says.
    pub(crate) fn waiter(&self) -> Waiter {
        Waiter::new(self.wait)
    }

    /// Opens another SQL session.
    pub(crate) async fn connect(&self) -> Result<SqlSession> {
        postgres::connect(&self.config.postgres).await
    }

    /// Opens a replication connection to the server of this session.
    pub(crate) async fn replication(&self) -> Result<ReplicationSession> {
        ReplicationSession::connect(&self.config.postgres, &self.sql.endpoint).await
    }

    /// Turns `statement_timeout` off for the session.
    pub(crate) async fn disable_statement_timeout(&self) -> Result<()> {
        let sql = "SET statement_timeout = 0";
        self.client().script("disable statement_timeout", sql).await
    }

    /// Runs statements, or prints them in a dry run. `what` is as for [`Query`].
    pub(crate) async fn execute(&self, what: &str, statements: &str) -> Result<()> {
        if self.dry_run {
            out_sql!("{statements};");
            return Ok(());
        }
        self.client().script(what, statements).await
    }

    /// Reads the position row, even of an older schema. Returns `None` if the row or the worker's
    /// schema does not exist.
    pub(crate) async fn row(&self) -> Result<Option<PositionRow>> {
        position::read_to_migrate(self.client(), self.slot_name()).await
    }

    pub(crate) async fn slot(&self) -> Result<Option<Slot>> {
        read_slot(self.client(), self.slot_name()).await
    }

    /// Returns the backend that is using the replication slot.
    pub(crate) async fn active_pid(&self) -> Result<Option<i32>> {
        active_pid(self.client(), self.slot_name()).await
    }

    /// Reads the present definition of the publication and the outbox tables.
    pub(crate) async fn describe(&self) -> Result<Descriptor> {
        position::describe(self.client(), self.config).await
    }

    /// Returns whether neither the slot nor the position row exists. A position row that this role
    /// cannot read counts as missing.
    pub(crate) async fn is_fresh(&self) -> Result<bool> {
        Ok(self.slot().await?.is_none() && !self.row().await.is_ok_and(|row| row.is_some()))
    }
}
