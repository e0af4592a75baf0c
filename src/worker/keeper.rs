//! The task that moves the position, and looks whether it still may.
//!
//! Row and publication are compared with what was accepted in each statement that moves the position, and every few
//! seconds besides: on a quiet server there may be nothing to move it to for hours.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tokio_postgres::Statement;

use crate::catalog::descriptor::{DESCRIPTOR_SQL, Descriptor, IN_FLIGHT_SQL, table_parameters};
use crate::catalog::synchronous_standby::Waits;
use crate::config::Config;
use crate::core::aside::{Aside, Asides};
use crate::core::line::Advance;
use crate::core::{Lsn, Place};
use crate::error::{Error, Result};
use crate::postgres::{STATEMENT_TIMEOUT, Sql, sql_error};
use crate::state::aside::{self, ADOPT_SQL, DISCARD_STAGED_SQL};
use crate::state::position::{FROM_SQL, MOVE_SQL};

mod advance;
mod invisible_commit;
mod notes;
mod publication_change;
mod waits;

pub(crate) use notes::{NoteWriter, SessionNotes};

/// How soon a worker that has nothing to write notices that the row was taken from it, or that it is asked for what is
/// parked.
const OURS_INTERVAL: Duration = Duration::from_secs(1);
/// How soon it notices that the publication was changed. Whoever lets the position stay for longer has this wait,
/// too, up to the maximum.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);
const LOOK_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// What became of one attempt to move the position.
#[derive(Debug)]
pub(crate) enum Moved {
    /// Committed, or left alone there because nobody waits for more; `wal_end` is how far the server's log was
    /// when it was last asked.
    To { lsn: Lsn, wal_end: Lsn },
    /// Not now: the row is locked, or a change of the publication is under way. Nothing was moved.
    Busy(String),
    /// The events that are set aside are staged in the database, up to this one.
    Staged(Place),
    /// An operator wants something done about what is parked.
    Asked,
    /// An operator has skipped the event that blocks the stream.
    Skipped,
}

/// Where the position is to be moved to, and what is set aside before that.
#[derive(Debug)]
pub(crate) struct Request {
    pub advance: Advance,
    pub asides: Vec<Arc<Aside>>,
}

/// Moves the position in a task of its own, so that a slow write never holds up the stream.
pub(crate) struct Keeper {
    pub requests: mpsc::Sender<Request>,
    pub results: mpsc::Receiver<Result<Moved>>,
    staging: mpsc::Sender<Vec<Arc<Aside>>>,
    /// Whether [`Moved::Staged`] is still to come.
    pub is_staging: bool,
    /// `worker.window_events` and `worker.window_bytes`.
    window: (usize, u64),
}

impl Keeper {
    /// The task ends with the SQL session, with the first error, or when the keeper is dropped.
    /// `shared`: a command may take the row away to give the outbox back to pollers.
    ///
    /// # Errors
    /// When the statements cannot be prepared.
    pub(crate) async fn start(
        sql: Sql,
        config: &Config,
        epoch: i64,
        confirmed: Lsn,
        accepted: Descriptor,
        shared: bool,
        mut notes: NoteWriter,
    ) -> Result<Self> {
        let mut store = Store::new(sql, config, epoch, confirmed, accepted).await?;
        let (requests, mut wanted) = mpsc::channel::<Request>(1);
        let (staging, mut to_stage) = mpsc::channel::<Vec<Arc<Aside>>>(1);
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

    /// Returns whether the events that are set aside only in memory fill the window. The stream must then not be read.
    pub(crate) fn is_full(&self, asides: &Asides) -> bool {
        let (events, bytes) = asides.unstored();
        events >= self.window.0 || bytes >= self.window.1
    }

    /// Has those events staged ahead of the position, unless that is under way. There must be at least one.
    pub(crate) fn stage(&mut self, asides: &Asides) {
        if !std::mem::replace(&mut self.is_staging, true) {
            let _ = self.staging.try_send(asides.to_store()); // if the task has ended, its result says why
        }
    }
}

fn every(period: Duration) -> Interval {
    let mut interval = interval_at(Instant::now() + period, period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}

/// What is known of the position and of those who wait for it.
struct Store {
    sql: Sql,
    slot: String,
    publication: String,
    schemas: Vec<String>,
    tables: Vec<String>,
    epoch: i64,
    confirmed: Lsn,
    accepted: Descriptor,
    answer_timeout: Duration,
    /// How far the server's log was at the last look.
    wal_end: Lsn,
    /// `synchronous_standby_names` counts us; told once.
    is_standby: bool,
    waits: Waits,
    written: Instant,
    /// Since when a change of the publication is under way, and when the log is looked into for it.
    change: Option<(Instant, Instant)>,
    /// The transaction of the change, once the position stands at its commit: nothing behind it may be passed before the
    /// change shows.
    held_at: Option<String>,
    /// A change may have been committed before this session began: its commit is not in what the log shows any more.
    knows_log: bool,
    /// No watermark can be taken; told once.
    is_blind: bool,
    /// Events can be parked here, and an operator asks for them now and then.
    may_be_asked: bool,
    in_flight: Statement,
    look: Statement,
    advance: Statement,
    /// The same with what is set aside.
    advance_and_keep: Option<Statement>,
    /// See [`aside::staging_name`].
    staging_name: String,
    last_staged: Option<Place>,
    watermark_interval: Duration,
    /// The last watermark, and when it was asked for.
    watermark: Option<(Lsn, Instant)>,
}

impl Store {
    async fn new(
        sql: Sql,
        config: &Config,
        epoch: i64,
        confirmed: Lsn,
        accepted: Descriptor,
    ) -> Result<Self> {
        let now = format!("WITH now AS MATERIALIZED (SELECT {DESCRIPTOR_SQL} AS descriptor)");
        let found = "now.descriptor, p.epoch, p.confirmed_lsn, p.descriptor,
                     current_setting('synchronous_standby_names'), pg_current_wal_flush_lsn()";
        let look = format!("{now} SELECT {found} {FROM_SQL}");
        // Descriptor and position in one statement, so under one snapshot: if the comparison holds,
        // nothing visible has changed, and `in_flight` before it excludes what is not visible yet.
        let advance = |besides: &str| {
            format!(
                "{now}, moved AS ({MOVE_SQL}){besides} SELECT {found}, EXISTS (SELECT FROM moved) {FROM_SQL}"
            )
        };
        let may_be_asked = aside::is_there(&sql.client).await?;
        let keep = if may_be_asked { Some(sql.client.prepare(&advance(ADOPT_SQL)).await) } else { None };
        let prepared = |e| sql_error("could not prepare the statements that update the position row", e);
        if may_be_asked {
            let discarded = sql.client.execute(DISCARD_STAGED_SQL, &[&config.postgres.slot, &epoch]).await;
            discarded.map_err(|e| sql_error("could not write to outbox_tailer.set_aside", e))?;
        }
        let (schemas, tables) = table_parameters(&config.tables);
        let wal_end = sql.client.query_one("SELECT pg_current_wal_flush_lsn()", &[]).await;
        Ok(Store {
            in_flight: sql.client.prepare(IN_FLIGHT_SQL).await.map_err(prepared)?,
            look: sql.client.prepare(&look).await.map_err(prepared)?,
            advance: sql.client.prepare(&advance("")).await.map_err(prepared)?,
            advance_and_keep: keep.transpose().map_err(prepared)?,
            staging_name: aside::staging_name(&config.postgres.slot, epoch),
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
            waits: Waits::default(),
            written: Instant::now(),
            change: None,
            held_at: None,
            knows_log: false,
            is_blind: false,
            watermark_interval: config.worker.watermark_interval,
            watermark: None,
        })
    }

    /// A session that says nothing, not even that the statement took too long, is given up: the stream
    /// may live on while this connection leads nowhere.
    async fn answered<T>(
        &self,
        query: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, AdvanceError> {
        Ok(self.in_time(query).await??)
    }

    /// Fails if the statements of `work` are not answered in time.
    async fn in_time<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        let silent = |_| {
            let limit = self.answer_timeout.as_secs();
            Error::wait(format!("PostgreSQL did not answer within {limit} s on the connection that updates the position row"))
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
