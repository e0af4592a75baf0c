//! Moves the position, or determines why it could not be moved.

use std::sync::Arc;

use tokio::time::Instant;
use tokio_postgres::Row;
use tokio_postgres::types::{Json, ToSql};

use crate::core::Lsn;
use crate::core::pgoutput::texts;
use crate::core::quarantine::{Disposition, QuarantinedEvent};
use crate::core::session_state::Advance;
use crate::error::{Error, Result};
use crate::postgres::catalog::descriptor::{Descriptor, DescriptorDiff};
use crate::postgres::sql_error;
use crate::postgres::time::system_time;
use crate::state::parked;
use crate::state::position::{HAS_EPOCH_SQL, accept_leaves};
use crate::state::problem::StartProblem;
use crate::state::quarantine;
use crate::state::watermark;
use crate::worker::position_writer::{
    AdvanceError, AdvanceRequest, PositionStore, WriterEvent, is_busy,
};

/// The position row and the current publication definition, as one statement read them.
struct ObservedRow {
    now: Descriptor,
    epoch: Option<i64>,
    confirmed: Option<Lsn>,
    accepted: Option<Descriptor>,
}

impl PositionStore {
    pub(super) async fn advance(&mut self, request: AdvanceRequest) -> Result<WriterEvent> {
        match self.try_advance(&request).await {
            Err(AdvanceError::Sql(e)) if is_busy(&e) => Ok(WriterEvent::Busy(
                sql_error("the position row is locked", e).line(),
            )),
            moved => moved.map_err(|e| e.during("could not update the position row")),
        }
    }

    /// Stages the quarantined events that are not staged yet.
    pub(super) async fn stage(
        &mut self,
        quarantine: &[Arc<QuarantinedEvent>],
    ) -> Result<(), AdvanceError> {
        let mut rest = &quarantine[quarantine
            .partition_point(|quarantined| Some(quarantined.place) <= self.last_staged)..];
        while !rest.is_empty() {
            let count = self
                .query_in_time(quarantine::insert_batch(
                    &self.sql.client,
                    &self.staging_name,
                    rest,
                ))
                .await?;
            self.last_staged = Some(rest[count - 1].place);
            rest = &rest[count..];
        }
        Ok(())
    }

    async fn try_advance(&mut self, request: &AdvanceRequest) -> Result<WriterEvent, AdvanceError> {
        let Advance {
            position,
            if_awaited,
        } = request.advance;
        let is_optional = if_awaited && !self.matched.awaits(self.confirmed);
        if is_optional && !self.is_awaited(position.lsn).await? {
            return Ok(WriterEvent::Committed {
                lsn: self.confirmed,
                wal_end: self.wal_end,
            });
        }
        self.stage(&request.quarantined).await?;
        for _ in 0..3 {
            let mut lsn = position.lsn;
            if self.is_changing().await? {
                match self.safe_lsn_during_change(lsn).await? {
                    Ok(before) => lsn = before,
                    Err(why) => return Ok(WriterEvent::Busy(why)),
                }
            }
            // The commit time belongs to the requested position, so an earlier LSN does not store
            // it.
            let committed_at = position
                .commit_time_micros
                .filter(|_| lsn == position.lsn)
                .map(system_time);
            let absent = self.matched.absent();
            let mut parameters: Vec<&(dyn ToSql + Sync)> = vec![
                &self.publication,
                &self.schemas,
                &self.tables,
                &self.slot,
                &self.epoch,
                &self.confirmed,
                &lsn,
                &committed_at,
                &absent,
            ];
            let mut statement = &self.advance;
            if !request.quarantined.is_empty() {
                statement =
                    self.advance_with_quarantine.as_ref().ok_or_else(|| Error::bug("cannot quarantine events, because table outbox_tailer.set_aside does not exist"))?;
                parameters.push(&self.staging_name);
            }
            let row = self
                .query_in_time(self.sql.client.query_one(statement, &parameters))
                .await?;
            self.note_server(&row);
            if row.get(6) {
                request
                    .quarantined
                    .iter()
                    .filter(|quarantined| quarantined.place.commit_lsn < lsn)
                    .for_each(|quarantined| log_quarantined(quarantined));
                self.confirmed = lsn;
                self.written = Instant::now();
                return Ok(WriterEvent::Committed {
                    lsn,
                    wal_end: self.wal_end,
                });
            }
            let found = self.observe(&row)?;
            self.diagnose(found).await?;
        }
        Ok(WriterEvent::Busy(
            "the publication definition changed during each attempt to update the position row"
                .to_owned(),
        ))
    }

    /// Fails if the position row or the publication has changed. It writes only to record new table
    /// partitions.
    pub(super) async fn check(&mut self) -> Result<()> {
        match self.try_check().await {
            // If the catalogs are locked, the next periodic check tries again.
            Err(AdvanceError::Sql(e)) if !is_busy(&e) => {
                Err(sql_error("could not check the publication for changes", e))
            }
            Err(AdvanceError::Other(e)) => Err(e),
            _ => Ok(()),
        }
    }

    async fn try_check(&mut self) -> Result<(), AdvanceError> {
        if self.is_changing().await? {
            return Ok(());
        }
        let parameters: [&(dyn ToSql + Sync); 4] =
            [&self.publication, &self.schemas, &self.tables, &self.slot];
        let row = self
            .query_in_time(self.sql.client.query_one(&self.check, &parameters))
            .await?;
        self.note_server(&row);
        let found = self.observe(&row)?;
        self.diagnose(found).await
    }

    fn note_server(&mut self, row: &Row) {
        self.note_standby(row.get(4));
        self.wal_end = row.get(5);
    }

    fn observe(&self, row: &Row) -> Result<ObservedRow, AdvanceError> {
        let Json(now): Json<Descriptor> = row.try_get(0)?;
        let now = now.with_schemas(&self.schemas, &self.tables);
        let accepted: Option<Json<Descriptor>> = row.try_get(3)?;
        Ok(ObservedRow {
            now,
            epoch: row.get(1),
            confirmed: row.get(2),
            accepted: accepted.map(|Json(d)| d),
        })
    }

    /// Returns whether an operator has asked to retry or skip parked events.
    pub(super) async fn has_parked_request(&self) -> Result<bool> {
        self.in_time(parked::has_request(&self.sql.client, &self.slot))
            .await?
    }

    /// Fails if another worker or a command has taken over the position row.
    pub(super) async fn check_epoch(&self) -> Result<()> {
        match self
            .query_in_time(
                self.sql
                    .client
                    .query_one(HAS_EPOCH_SQL, &[&self.slot, &self.epoch]),
            )
            .await
        {
            Ok(row) if row.get(0) => Ok(()),
            Ok(_) => Err(Error::transient(format!(
                "another worker or a command has taken over the position of replication slot {}",
                self.slot
            ))),
            Err(AdvanceError::Sql(e)) => Err(sql_error("could not read the position row", e)),
            Err(AdvanceError::Other(e)) => Err(e),
        }
    }

    /// Records a watermark for `prune` once the position has passed the previous one.
    ///
    /// Streaming does not depend on watermarks, so a failure is logged once and retried later.
    pub(super) async fn record_watermark(&mut self, reached: Lsn) {
        let due =
            |(lsn, at): (Lsn, Instant)| lsn <= reached && at.elapsed() >= self.watermark_interval;
        if !self.watermark.is_none_or(due) {
            return;
        }
        let asked = Instant::now();
        let taken = self
            .query_in_time(watermark::take(&self.sql.client, &self.slot))
            .await;
        let lsn = match taken {
            Ok(lsn) => lsn,
            Err(e) => {
                let error = e.during("could not record a watermark");
                if !std::mem::replace(&mut self.has_watermark_warning, true) {
                    tracing::warn!(
                        "`outbox-tailer prune` will find nothing to delete: {}",
                        error.line()
                    );
                }
                Lsn::from(0)
            }
        };
        self.watermark = Some((lsn, asked));
    }

    /// Fails with the reason why the position must not move. `Ok` means that the caller can try
    /// again.
    async fn diagnose(&mut self, found: ObservedRow) -> Result<(), AdvanceError> {
        let ObservedRow {
            now,
            epoch,
            confirmed,
            accepted,
        } = found;
        let (Some(epoch), Some(confirmed), Some(accepted)) = (epoch, confirmed, accepted) else {
            return Err(StartProblem::Gap(format!(
                "the position row of replication slot {} was deleted",
                self.slot
            ))
            .error()
            .into());
        };
        if epoch != self.epoch {
            return Err(Error::transient(format!(
                "another worker or a command has taken over the position of replication slot {} (its epoch is now {epoch}, this worker's is {})",
                self.slot, self.epoch
            ))
            .into());
        }
        if confirmed != self.confirmed {
            return Err(StartProblem::ModifiedExternally(format!(
                "the position row of replication slot {} was modified externally, from {} to {confirmed}",
                self.slot, self.confirmed
            ))
            .error()
            .into());
        }
        self.accepted = accepted;
        let changes = self.table_changes(&now).await?;
        let [accepted, now] =
            [&self.accepted, &now].map(|all| all.without(|name| changes.names.contains(name)));
        match accepted.difference(&now, &self.publication) {
            DescriptorDiff::None => {} // a table was dropped, or the change was recorded between the two queries
            DescriptorDiff::Changed(what) => {
                return Err(StartProblem::publication_changed(what).error().into());
            }
            DescriptorDiff::NewPartitions(leaves) => {
                accept_leaves(&self.sql.client, &self.slot, &leaves).await?;
            }
        }
        changes.restart.map_or(Ok(()), |why| Err(why.into()))
    }
}

/// Logs a quarantined event, unless it is only parked behind an earlier event with the same key.
fn log_quarantined(quarantined: &QuarantinedEvent) {
    let Some(why) = &quarantined.why else { return };
    let then = match quarantined.way {
        Disposition::Parked if quarantined.key.is_none() => {
            "it was parked; see `outbox-tailer parked`"
        }
        Disposition::Parked => {
            "it was parked, and later events with the same key are parked behind it; see `outbox-tailer parked`"
        }
        Disposition::DeadLetter => "it was sent to the dead-letter topic",
    };
    let key = quarantined.key.as_deref().map(texts::display);
    tracing::warn!(
        table = quarantined.table_name,
        event_id = quarantined.event_id,
        key = key.as_deref(),
        "an event cannot be published: {why}; {then}"
    );
}
