//! The task that updates the position row and checks that the worker still owns it.
//!
//! Each update also checks the epoch and the publication definition. They are checked every few
//! seconds as well, because on an idle server the position might not move for hours.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tokio_postgres::Statement;

use crate::catalog::descriptor::{DESCRIPTOR_SQL, Descriptor, DDL_IN_PROGRESS_SQL, table_parameters};
use crate::catalog::synchronous_standby::SyncCommitTracker;
use crate::config::Config;
use crate::core::quarantine::{QuarantinedEvent, Quarantine};
use crate::core::session_state::Advance;
use crate::core::{Lsn, EventPosition};
use crate::error::{Error, Result};
use crate::postgres::{STATEMENT_TIMEOUT, SqlSession, sql_error};
use crate::state::quarantine::{self, ADOPT_SQL, DISCARD_STAGED_SQL};
use crate::state::position::{FROM_SQL, MOVE_SQL};

mod advance;
mod invisible_commit;
mod notes;
mod publication_change;
mod waits;

pub(crate) use notes::{NoteWriter, SessionNotes};

/// How often an idle worker checks that it still owns the position row, and polls for requests
/// about parked events.
const OURS_INTERVAL: Duration = Duration::from_secs(1);
/// How often the publication is checked for changes. A longer `worker.position_interval` extends
/// this, up to the maximum.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);
const LOOK_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// A result or notification that the position writer sends to the session.
#[derive(Debug)]
pub(crate) enum Moved {
    /// The position row is committed at `lsn`, which is unchanged if an optional update was not
    /// needed. `wal_end` is the last known end of the WAL.
    To { lsn: Lsn, wal_end: Lsn },
    /// The position was not moved, because the row is locked or a publication change is in
    /// progress.
    Busy(String),
    /// The quarantined events up to this one are staged in the database.
    Staged(EventPosition),
    /// An operator has asked to retry or skip parked events.
    Asked,
    /// An operator has skipped the event that blocks the stream.
    Skipped,
}

/// A new position, with the quarantined events that must be stored together with it.
#[derive(Debug)]
pub(crate) struct Request {
    pub advance: Advance,
    pub asides: Vec<Arc<QuarantinedEvent>>,
}

/// Updates the position row in a separate task, so that a slow write never delays the stream.
pub(crate) struct Keeper {
    pub requests: mpsc::Sender<Request>,
    pub results: mpsc::Receiver<Result<Moved>>,
    staging: mpsc::Sender<Vec<Arc<QuarantinedEvent>>>,
    /// Whether a [`WriterEvent::Staged`] is outstanding.
    pub is_staging: bool,
    /// `worker.window_events` and `worker.window_bytes`.
    window: (usize, u64),
}

impl Keeper {
    /// Spawns the task, which ends when the SQL session closes, at the first error, or when the
    /// writer is dropped.
    ///
    /// Set `shared` if the outbox is shared with pollers, so that the task promptly notices when
    /// `handback` takes the row.
    pub(crate) async fn start(
        sql: SqlSession,
        config: &Config,
        epoch: i64,
        confirmed: Lsn,
        accepted: Descriptor,
        shared: bool,
        mut notes: NoteWriter,
    ) -> Result<Self> {
        let mut store = Store::new(sql, config, epoch, confirmed, accepted).await?;
        let (requests, mut wanted) = mpsc::channel::<Request>(1);
        let (staging, mut to_stage) = mpsc::channel::<Vec<Arc<QuarantinedEvent>>>(1);
        let (done, results) = mpsc::channel(1);
        let mut ours = every(OURS_INTERVAL);
        let mut asked = every(OURS_INTERVAL);
        let mut noting = every(OURS_INTERVAL);
        let mut looks = every(config.worker.position_interval.clamp(LOOK_INTERVAL, LOOK_INTERVAL_MAX));
        tokio::spawn(async move {
            loop {
                let before = store.confirmed;
                let result = tokio::select! {
                    ended = store.sql.closed() => Err(ended),
                    advance = wanted.recv() => match advance {
                        None => return,
                        Some(request) => match store.in_time(notes.store_offsets(&store.sql.client, &store.slot)).await {
                            Ok(()) => store.advance(request).await,
                            Err(e) => Err(e),
                        },
                    },
                    Some(asides) = to_stage.recv() => match store.stage(&asides).await {
                        Ok(()) => Ok(Moved::Staged(asides[asides.len() - 1].place)),
                        Err(e) => Err(e.during("could not write to outbox_tailer.set_aside")),
                    },
                    _ = noting.tick() => match store.in_time(notes.refresh(&store.sql.client, &store.slot)).await {
                        Ok(false) => continue,
                        Ok(true) => Ok(Moved::Skipped),
                        Err(e) => Err(e),
                    },
                    _ = looks.tick() => match store.look().await {
                        Ok(()) => continue,
                        Err(e) => Err(e),
                    },
                    _ = ours.tick(), if shared => match store.is_ours().await {
                        Ok(()) => continue,
                        Err(e) => Err(e),
                    },
                    _ = asked.tick(), if store.may_be_asked => match store.is_asked().await {
                        Ok(false) => continue,
                        Ok(true) => Ok(Moved::Asked),
                        Err(e) => Err(e),
                    },
                };
                let over = result.is_err();
                if done.send(result).await.is_err() || over {
                    return;
                }
                if store.confirmed > before {
                    looks.reset();
                    store.watch(store.confirmed).await;
                    store.note_who_waits().await;
                }
            }
        });
        let window = (config.worker.window_events, config.worker.window_bytes as u64);
        Ok(Keeper { requests, results, staging, is_staging: false, window })
    }

    /// Returns whether the quarantined events that exist only in memory fill the in-flight window.
    /// If so, the caller must stop reading the stream.
    pub(crate) fn is_full(&self, asides: &Quarantine) -> bool {
        let (events, bytes) = asides.unstaged();
        events >= self.window.0 || bytes >= self.window.1
    }

    /// Starts staging the unstored quarantined events, unless that is in progress. There must be at
    /// least one.
    pub(crate) fn stage(&mut self, asides: &Quarantine) {
        if !std::mem::replace(&mut self.is_staging, true) {
            let _ = self.staging.try_send(asides.to_stage()); // if the task has ended, its result says why
        }
    }
}

fn every(period: Duration) -> Interval {
    let mut interval = interval_at(Instant::now() + period, period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}

/// The position writer's SQL session, prepared statements and state.
struct Store {
    sql: SqlSession,
    slot: String,
    publication: String,
    schemas: Vec<String>,
    tables: Vec<String>,
    epoch: i64,
    confirmed: Lsn,
    accepted: Descriptor,
    answer_timeout: Duration,
    /// The end of the WAL at the last query.
    wal_end: Lsn,
    /// Whether `synchronous_standby_names` matches this worker.
    is_standby: bool,
    waits: SyncCommitTracker,
    written: Instant,
    /// When a publication change was first seen in progress, and when to search the WAL for its
    /// commit next.
    change: Option<(Instant, Instant)>,
    /// The xid of the publication change, once the position has reached its commit. The position
    /// stays there until the change is visible.
    held_at: Option<String>,
    /// Whether this session has seen a moment with no publication change in progress. Until then, a
    /// change might have committed before the position, where the slot no longer shows it.
    knows_log: bool,
    /// Whether the failure to record a watermark has been logged.
    is_blind: bool,
    /// Whether the quarantine table exists, and must therefore be polled for operators' requests.
    may_be_asked: bool,
    in_flight: Statement,
    look: Statement,
    advance: Statement,
    /// The variant of `advance` that also commits the staged quarantined events.
    advance_and_keep: Option<Statement>,
    /// The value of column `slot` in the quarantine rows that this session stages.
    staging_name: String,
    last_staged: Option<EventPosition>,
    watermark_interval: Duration,
    /// The LSN of the last watermark, and when it was requested.
    watermark: Option<(Lsn, Instant)>,
}

impl Store {
    async fn new(
        sql: SqlSession,
        config: &Config,
        epoch: i64,
        confirmed: Lsn,
        accepted: Descriptor,
    ) -> Result<Self> {
        let now = format!("WITH now AS MATERIALIZED (SELECT {DESCRIPTOR_SQL} AS descriptor)");
        let found = "now.descriptor, p.epoch, p.confirmed_lsn, p.descriptor,
                     current_setting('synchronous_standby_names'), pg_current_wal_flush_lsn()";
        let look = format!("{now} SELECT {found} {FROM_SQL}");
        // One statement compares the publication definition and moves the position, so both use one
        // snapshot. That rules out visible changes, and the preceding `in_flight` query rules out
        // changes that are not visible yet.
        let advance = |besides: &str| {
            format!(
                "{now}, moved AS ({MOVE_SQL}){besides} SELECT {found}, EXISTS (SELECT FROM moved) {FROM_SQL}"
            )
        };
        let may_be_asked = quarantine::table_exists(&sql.client).await?;
        let keep = if may_be_asked { Some(sql.client.prepare(&advance(ADOPT_SQL)).await) } else { None };
        let prepared = |e| sql_error("could not prepare the statements that update the position row", e);
        if may_be_asked {
            let discarded = sql.client.execute(DISCARD_STAGED_SQL, &[&config.postgres.slot, &epoch]).await;
            discarded.map_err(|e| sql_error("could not write to outbox_tailer.set_aside", e))?;
        }
        let (schemas, tables) = table_parameters(&config.tables);
        let wal_end = sql.client.query_one("SELECT pg_current_wal_flush_lsn()", &[]).await;
        Ok(Store {
            in_flight: sql.client.prepare(DDL_IN_PROGRESS_SQL).await.map_err(prepared)?,
            look: sql.client.prepare(&look).await.map_err(prepared)?,
            advance: sql.client.prepare(&advance("")).await.map_err(prepared)?,
            advance_and_keep: keep.transpose().map_err(prepared)?,
            staging_name: quarantine::staging_name(&config.postgres.slot, epoch),
            last_staged: None,
            may_be_asked,
            wal_end: wal_end.map_err(prepared)?.get(0),
            sql,
            slot: config.postgres.slot.clone(),
            publication: config.postgres.publication.clone(),
            schemas,
            tables,
            epoch,
            confirmed,
            accepted,
            answer_timeout: STATEMENT_TIMEOUT + config.postgres.silence_timeout,
            is_standby: false,
            waits: SyncCommitTracker::default(),
            written: Instant::now(),
            change: None,
            held_at: None,
            knows_log: false,
            is_blind: false,
            watermark_interval: config.worker.watermark_interval,
            watermark: None,
        })
    }

    /// Runs a query with a client-side timeout, because this connection can be dead while the
    /// replication connection still works.
    async fn answered<T>(
        &self,
        query: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, AdvanceError> {
        Ok(self.in_time(query).await??)
    }

    /// Fails if `work` does not finish within `answer_timeout`.
    async fn in_time<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        let silent = |_| {
            let limit = self.answer_timeout.as_secs();
            Error::transient(format!("PostgreSQL did not answer within {limit} s on the connection that updates the position row"))
        };
        tokio::time::timeout(self.answer_timeout, work).await.map_err(silent)
    }
}

enum AdvanceError {
    Sql(tokio_postgres::Error),
    Other(Error),
}

impl AdvanceError {
    fn during(self, context: &str) -> Error {
        match self {
            AdvanceError::Sql(e) => sql_error(context, e),
            AdvanceError::Other(e) => e,
        }
    }
}

impl From<tokio_postgres::Error> for AdvanceError {
    fn from(e: tokio_postgres::Error) -> Self {
        AdvanceError::Sql(e)
    }
}

impl From<Error> for AdvanceError {
    fn from(e: Error) -> Self {
        AdvanceError::Other(e)
    }
}
