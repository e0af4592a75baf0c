//! Moves the position, or determines why it could not be moved.

use std::sync::Arc;

use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Statement};

use super::connection::{Connection, Operation, is_busy};
use super::observed_row::{ObservedRow, observe_sql};
use super::staging::{Staging, log_committed};
use super::tables::SessionTables;
use super::waiters::Waiters;
use crate::config::Config;
use crate::core::Lsn;
use crate::core::quarantine::QuarantinedEvent;
use crate::core::session_state::Advance;
use crate::error::{Error, ErrorKind, Result};
use crate::postgres::catalog::descriptor::ddl_in_progress_sql;
use crate::postgres::catalog::synchronous_standby::{reject_match, require_no_match};
use crate::postgres::time::system_time;
use crate::postgres::{CouldNot, Query};
use crate::state::slot::position::{self, MOVE_SQL};
use crate::state::undelivered::quarantine;

pub(super) struct PositionStore {
    pub epoch: i64,
    /// The position that is committed in the row.
    pub confirmed: Lsn,
    /// The end of the WAL at the last query.
    pub wal_end: Lsn,
    pub tables: SessionTables,
    pub staging: Staging,
    waiters: Waiters,
    ddl_in_progress: Statement,
    check: Statement,
    advance: Statement,
    /// The variant of `advance` that also commits the staged quarantined events.
    advance_with_quarantine: Statement,
}

impl PositionStore {
    pub(super) async fn new(
        client: &Client,
        config: &Config,
        epoch: i64,
        confirmed: Lsn,
    ) -> Result<Self> {
        // One statement compares the publication definition and moves the position, so both use one
        // snapshot. That rules out visible changes, and the preceding `ddl_in_progress` query rules
        // out changes that are not visible yet.
        let advance = |besides: &str| {
            observe_sql(
                config,
                &format!(", moved AS ({MOVE_SQL}){besides}"),
                "EXISTS (SELECT FROM moved)",
            )
        };
        let what = "prepare the statements that update the position row";
        let prepare = |sql: String| async move { client.prepare(&sql).await.could_not(what) };
        let staging = Staging::new(epoch);
        let discard = quarantine::discard_staged_sql();
        let slot = &config.postgres.slot;
        (client.run(
            "write to outbox_tailer.set_aside",
            &discard,
            &[slot, &epoch],
        ))
        .await?;
        // The session confirms the position at once, and its start might have taken long.
        require_no_match(client, ErrorKind::Transient).await?;
        Ok(PositionStore {
            epoch,
            confirmed,
            wal_end: client
                .one(what, "SELECT pg_current_wal_flush_lsn()", &[])
                .await?,
            ddl_in_progress: prepare(ddl_in_progress_sql()).await?,
            check: prepare(observe_sql(config, "", "false")).await?,
            advance: prepare(advance("")).await?,
            advance_with_quarantine: prepare(advance(&quarantine::adopt_sql())).await?,
            staging,
            tables: SessionTables::new(config),
            waiters: Waiters::default(),
        })
    }

    /// Moves the position. Returns the reason if it must stay for now.
    pub(super) async fn advance(
        &mut self,
        connection: &Connection,
        advance: Advance,
        quarantined: &[Arc<QuarantinedEvent>],
    ) -> Result<Option<String>> {
        let db = connection.to("update the position row");
        match self.try_advance(db, advance, quarantined).await {
            Err(e) if is_busy(&e) => {
                let why = e.diagnostic();
                Ok(Some(format!(
                    "the position row is locked: {}",
                    why.detail().unwrap_or_default()
                )))
            }
            result => result,
        }
    }

    async fn try_advance(
        &mut self,
        db: Operation<'_>,
        Advance {
            position,
            if_awaited,
        }: Advance,
        quarantined: &[Arc<QuarantinedEvent>],
    ) -> Result<Option<String>> {
        let is_optional = if_awaited && !self.tables.awaits(self.confirmed);
        if is_optional
            && !self
                .waiters
                .wait_for(db, self.confirmed, position.lsn)
                .await?
        {
            return Ok(None);
        }
        self.staging.stage(db, quarantined).await?;
        let (lsn, committed_at) = (position.lsn, position.commit_time_micros.map(system_time));
        for _ in 0..3 {
            if self.is_changing(db).await? {
                return Ok(Some(format!(
                    "a transaction that changes publication {} is still in progress",
                    self.tables.publication
                )));
            }
            let absent = self.tables.absent();
            let mut params = self.tables.params();
            params.extend::<[&(dyn ToSql + Sync); 6]>([
                &db.slot,
                &self.epoch,
                &self.confirmed,
                &lsn,
                &committed_at,
                &absent,
            ]);
            let mut statement = &self.advance;
            if !quarantined.is_empty() {
                statement = &self.advance_with_quarantine;
            }
            let row = db.one(statement, &params).await?;
            if self.evaluate(db, row).await? {
                log_committed(quarantined, lsn);
                self.confirmed = lsn;
                return Ok(None);
            }
        }
        Ok(Some(
            "the publication definition changed during each attempt to update the position row"
                .into(),
        ))
    }

    /// Fails if the position row or the publication has changed. It writes only to record new table
    /// partitions.
    pub(super) async fn check(&mut self, connection: &Connection) -> Result<()> {
        let db = connection.to("check the publication for changes");
        let checked = async {
            if !self.is_changing(db).await? {
                let mut params = self.tables.params();
                params.push(&db.slot);
                let row = db.one(&self.check, &params).await?;
                self.evaluate(db, row).await?;
            }
            Ok(())
        };
        match checked.await {
            Err(e) if is_busy(&e) => Ok(()), // the next periodic check tries again
            result => result,
        }
    }

    /// Fails if the publication might have lost its updates. Returns an LSN up to which it has not.
    ///
    /// Events wait for this, so it reads only the publication's own catalog row unless that has changed.
    pub(super) async fn check_updates(&mut self, connection: &Connection) -> Result<Lsn> {
        let db = connection.to("check the publication for changes");
        if !db
            .run(position::may_lack_updates(db.client, db.slot))
            .await?
        {
            return Ok(self.wal_end);
        }
        self.check(connection).await?;
        Err(Error::transient(format!(
            "publication {} is being changed",
            self.tables.publication
        )))
    }

    /// Returns whether a publication change is written but not visible yet. The position must not
    /// pass it, because it might have committed and wait for a synchronous standby server.
    async fn is_changing(&self, db: Operation<'_>) -> Result<bool> {
        let is_changing: bool = db.one(&self.ddl_in_progress, &self.tables.params()).await?;
        if is_changing {
            // The statement that otherwise reads the setting does not run.
            (db.run(require_no_match(db.client, ErrorKind::Transient))).await?;
        }
        Ok(is_changing)
    }

    /// Returns whether the statement has moved the position, or fails with the reason why it must
    /// not move. After `false` the caller can try again.
    async fn evaluate(&mut self, db: Operation<'_>, row: ObservedRow) -> Result<bool> {
        // The session then ends without learning of the new position, so it does not confirm that.
        reject_match(&row.standby_names, ErrorKind::Transient)?;
        self.wal_end = row.wal_end;
        if row.is_moved {
            return Ok(true);
        }
        let (accepted, now) = row.require_unchanged(db.slot, self.epoch, self.confirmed)?;
        self.tables.compare(db, accepted, now).await?;
        Ok(false)
    }
}
