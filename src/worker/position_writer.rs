//! The task that updates the position row and checks that the worker still owns it.
//!
//! Each update also checks the epoch, the publication definition and `synchronous_standby_names`.
//! They are checked every few seconds as well, because on an idle server the position might not
//! move for hours.

mod advance;
mod ages;
mod connection;
pub(super) mod notes;
mod observed_row;
mod partitions;
mod staging;
pub(super) mod tables;
mod transaction_status;
mod waiters;
mod watermarks;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, timeout};

use super::incidents::CatalogWatch;
use crate::config::Config;
use crate::core::fallback::ServerProgress;
use crate::core::quarantine::{Quarantine, QuarantinedEvent};
use crate::core::session_state::Advance;
use crate::core::{EventPosition, Lsn};
use crate::error::{Error, Result};
use crate::postgres::SqlSession;
use crate::state::undelivered::parked;
use advance::PositionStore;
use connection::{Connection, is_busy};
use notes::NoteWriter;
use watermarks::Watermarks;

/// How often the writer polls for an operator's commands.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the publication is checked for changes. A longer `worker.position_interval` extends
/// this, up to the maximum.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// How long the end of a session waits for its last offsets to be stored.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

/// A request to the position writer. The session has at most one of each kind outstanding.
pub(super) enum Request {
    /// Moves the position, and stores these quarantined events together with it. The last value is the oldest
    /// transaction that has updated older rows since the previous request.
    Advance(Advance, Vec<Arc<QuarantinedEvent>>, Option<u32>),
    /// Writes quarantined events ahead of the position. There must be at least one.
    Stage(Vec<Arc<QuarantinedEvent>>),
    Subtransactions(Vec<u32>),
    /// Reads the server's progress, and whether this transaction is still open.
    ServerProgress(Option<u32>),
    CheckTables,
    /// Checks that the publication has not lost its updates.
    CheckPublication,
}

/// A result or notification that the position writer sends to the session.
pub(super) enum WriterEvent {
    /// The position row is committed at `lsn`, which is unchanged if an optional update was not
    /// needed. `wal_end` is the last known end of the WAL.
    Committed {
        lsn: Lsn,
        wal_end: Lsn,
    },
    /// The position was not moved, because the row is locked or a publication change is in
    /// progress.
    Busy(String),
    /// The quarantined events up to this one are staged in the database.
    Staged(EventPosition),
    /// Whether it is certain that none of the queried subtransactions was rolled back.
    Subtransactions(bool),
    ServerProgress(ServerProgress),
    /// The position row has no table that the session does not know.
    TablesKnown,
    /// The publication has kept its updates up to this LSN.
    PublicationUnchanged(Lsn),
    /// Dropped tables were removed from the position row.
    TablesForgotten,
    /// The position has passed the last event of a detached partition, which still exists.
    PartitionDetached,
    /// An operator has asked to retry or skip parked events.
    ParkedRequest,
    /// An operator has skipped the event that blocks the stream.
    Skipped,
}

/// Updates the position row in a separate task, so that a slow write never delays the stream.
pub(super) struct PositionWriter {
    requests: mpsc::UnboundedSender<Request>,
    results: mpsc::Receiver<Result<WriterEvent>>,
    is_staging: bool,
    is_reading_progress: bool,
    window_events: usize,
    window_bytes: u64,
}

impl PositionWriter {
    /// Spawns the task, which ends when the SQL session closes, at the first error, or when the
    /// writer is finished or dropped.
    ///
    /// Set `has_pollers` if the outbox is shared with pollers, so that the task promptly notices
    /// when `handback` takes the row. `catalog` is needed only if the worker verifies.
    pub(super) async fn start(
        sql: SqlSession,
        config: &Config,
        epoch: i64,
        confirmed: Lsn,
        has_pollers: bool,
        notes: NoteWriter,
        catalog: Option<CatalogWatch>,
    ) -> Result<Self> {
        let worker = &config.worker;
        let mut task = WriterTask {
            store: PositionStore::new(&sql.client, config, epoch, confirmed).await?,
            connection: Connection::new(sql, config),
            watermarks: Watermarks::new(worker.watermark_interval),
            notes,
            has_pollers,
            catalog,
        };
        // Verification starts with the session, so a pass covers the changes before the first read.
        task.watch_catalog().await?;
        let (requests, mut incoming) = mpsc::unbounded_channel();
        let (outgoing, results) = mpsc::channel(1);
        let mut polls = every(POLL_INTERVAL);
        let mut catalog_checks = every(CHECK_INTERVAL);
        let mut checks =
            every((worker.position_interval).clamp(CHECK_INTERVAL, CHECK_INTERVAL_MAX));
        tokio::spawn(async move {
            loop {
                let before = task.store.confirmed;
                let result = tokio::select! {
                    ended = task.connection.sql.closed() => Err(ended),
                    request = incoming.recv() => match request {
                        None if outgoing.is_closed() => return,
                        None => return task.store_offsets().await,
                        Some(request) => task.answer(request).await.map(Some),
                    },
                    _ = polls.tick() => task.poll().await,
                    _ = checks.tick() => task.store.check(&task.connection).await.map(|()| None),
                    _ = catalog_checks.tick() => task.watch_catalog().await.map(|()| None),
                };
                let Some(result) = result.transpose() else {
                    continue;
                };
                let has_failed = result.is_err();
                if outgoing.send(result).await.is_err() || has_failed {
                    return;
                }
                if task.store.confirmed > before {
                    checks.reset();
                    if task.watermarks.is_due(task.store.confirmed) {
                        task.store_offsets().await;
                        task.watermarks.record(&task.connection).await;
                    }
                }
            }
        });
        Ok(PositionWriter {
            requests,
            results,
            is_staging: false,
            is_reading_progress: false,
            window_events: worker.window_events,
            window_bytes: worker.window_bytes as u64,
        })
    }

    /// Lets the task store the last offsets, and waits briefly for its end. Call this while the
    /// session still has the slot, because commands that delete the offsets wait for its release.
    pub(super) async fn finish(mut self) {
        drop(self.requests);
        let ended = async { while self.results.recv().await.is_some() {} };
        let _ = timeout(FINISH_TIMEOUT, ended).await;
    }

    pub(super) fn request(&self, request: Request) {
        let _ = self.requests.send(request); // if the task has ended, its result says why
    }

    /// Waits for the next result or notification. This is cancel-safe.
    pub(super) async fn next_event(&mut self) -> Result<WriterEvent> {
        let ended = || Error::bug("the position writer task ended unexpectedly");
        let event = self.results.recv().await.ok_or_else(ended)??;
        match event {
            WriterEvent::Staged(_) => self.is_staging = false,
            WriterEvent::ServerProgress(_) => self.is_reading_progress = false,
            _ => {}
        }
        Ok(event)
    }

    /// Returns whether the quarantined events that exist only in memory fill the in-flight window.
    /// If so, the caller must stop reading the stream.
    pub(super) fn is_full(&self, quarantine: &Quarantine) -> bool {
        let (events, bytes) = quarantine.unstaged();
        events >= self.window_events || bytes >= self.window_bytes
    }

    /// Starts staging the unstored quarantined events, unless that is in progress.
    pub(super) fn stage(&mut self, quarantine: &Quarantine) {
        if !std::mem::replace(&mut self.is_staging, true) {
            self.request(Request::Stage(quarantine.to_stage()));
        }
    }

    /// Asks for the server's progress, unless the last request is still unanswered.
    pub(super) fn read_progress(&mut self, xid: Option<u32>) {
        if !std::mem::replace(&mut self.is_reading_progress, true) {
            self.request(Request::ServerProgress(xid));
        }
    }
}

struct WriterTask {
    connection: Connection,
    store: PositionStore,
    notes: NoteWriter,
    watermarks: Watermarks,
    has_pollers: bool,
    catalog: Option<CatalogWatch>,
}

impl WriterTask {
    async fn answer(&mut self, request: Request) -> Result<WriterEvent> {
        let (connection, store) = (&self.connection, &mut self.store);
        Ok(match request {
            Request::Advance(advance, quarantined, updater) => {
                self.notes.ages.add_updater(updater);
                connection
                    .in_time(self.notes.store_urgent(connection))
                    .await?;
                match store.advance(connection, advance, &quarantined).await? {
                    None => WriterEvent::Committed {
                        lsn: store.confirmed,
                        wal_end: store.wal_end,
                    },
                    Some(why) => WriterEvent::Busy(why),
                }
            }
            Request::Stage(events) => {
                let db = connection.to("write to outbox_tailer.set_aside");
                store.staging.stage(db, &events).await?;
                WriterEvent::Staged(events[events.len() - 1].place)
            }
            Request::Subtransactions(xids) => WriterEvent::Subtransactions(
                transaction_status::are_intact(connection, &xids).await?,
            ),
            Request::ServerProgress(xid) => {
                WriterEvent::ServerProgress(transaction_status::progress(connection, xid).await?)
            }
            Request::CheckTables => {
                store.tables.check_known(connection).await?;
                WriterEvent::TablesKnown
            }
            Request::CheckPublication => {
                WriterEvent::PublicationUnchanged(store.check_updates(connection).await?)
            }
        })
    }

    async fn watch_catalog(&self) -> Result<()> {
        let Some(catalog) = &self.catalog else {
            return Ok(());
        };
        let connection = &self.connection;
        let observed = catalog.observe(connection.client());
        match connection.in_time(observed).await? {
            Err(e) if is_busy(&e) => Ok(()), // the next check finds the same change
            result => result,
        }
    }

    async fn store_offsets(&mut self) {
        let connection = &self.connection;
        // If the connection is dead, the next statement reports that.
        let _ = connection.in_time(self.notes.store_all(connection)).await;
    }

    /// Does the periodic work, and returns the first reason to restart the session that it finds.
    async fn poll(&mut self) -> Result<Option<WriterEvent>> {
        let (connection, store) = (&self.connection, &mut self.store);
        if self.has_pollers {
            observed_row::check_epoch(connection, store.epoch).await?;
        }
        if connection.in_time(self.notes.refresh(connection)).await? {
            return Ok(Some(WriterEvent::Skipped));
        }
        let db = connection.to("forget a dropped outbox table or partition");
        match store
            .tables
            .forget_dropped(db, store.epoch, store.confirmed)
            .await
        {
            Ok(true) => return Ok(Some(WriterEvent::TablesForgotten)),
            Err(e) if !is_busy(&e) => return Err(e),
            _ => {}
        }
        let is_requested = connection
            .in_time(parked::has_request(db.client, db.slot))
            .await??;
        if is_requested {
            return Ok(Some(WriterEvent::ParkedRequest));
        }
        let has_detach = std::mem::take(&mut store.tables.partitions.has_detach);
        Ok(has_detach.then_some(WriterEvent::PartitionDetached))
    }
}

fn every(period: Duration) -> Interval {
    let mut interval = interval_at(Instant::now() + period, period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}
